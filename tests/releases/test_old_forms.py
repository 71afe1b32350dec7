"""Each row of `allsource.config.compat` works, and warns the program that uses it."""

import dataclasses
import importlib
import os
import subprocess
import sys
import warnings

import msgspec
import pytest

from allsource.cli.consumers.groups import states_of_groups
from allsource.client import BlockingClient, InvalidRequest, NewEvent, NotFound, WrongExpectedVersion
from allsource.cluster.membership.registry import Node, NodeRegistry, Readiness
from allsource.cluster.membership.router import Forward, RequestRouter
from allsource.config import compat
from allsource.repository import open_repository
from allsource.storage.model import blobs
from allsource.storage.model.errors import TooLarge
from allsource.storage.model.history import stamped, unstamped
from allsource.testing.node import MemoryNode
from tests.releases.builds import FORMAT_1, FORMAT_2, ROOT, build_of
from tests.releases.surface import PUBLIC_MODULES


def three():
    return [NewEvent.json("Counted", number) for number in (1, 2, 3)]


def versions(found):
    return [event.version for event in getattr(found, "events", found)]


# -- modules and names


@pytest.mark.parametrize("old", compat.MODULES)
def test_an_old_module_has_the_objects_of_its_successors(old):
    module = importlib.import_module(f"allsource.{old}")
    assert module.__spec__.origin is None, "a real module has this name again: remove the row"
    for new in compat.MODULES[old].split():
        importlib.import_module(f"allsource.{new}")
    first = importlib.import_module(f"allsource.{compat.MODULES[old].split()[0]}")
    name = next(name for name in reversed(vars(first)) if not name.startswith("_"))
    with pytest.warns(DeprecationWarning, match=f"{first.__name__}.{name}"):
        assert getattr(module, name) is getattr(first, name)
    assert not hasattr(module, "NoSuchName")


@pytest.mark.parametrize(("old", "new"), compat.NAMES.items())
def test_an_old_name_is_the_new_object(old, new):
    def find(path):
        module, _, name = f"allsource.{path}".rpartition(".")
        return getattr(importlib.import_module(module), name)

    with pytest.warns(DeprecationWarning, match=new):
        assert find(old) is find(new)


@pytest.mark.tooling
@pytest.mark.parametrize(
    "line",
    [
        "from allsource.storage.events import NewEvent",
        "from allsource.storage.errors import *; NotFound",
        "from allsource.node import queue; queue.LockFreeEventQueue",
        "from allsource.node.cli.control.ports import free_ports",
        "from allsource.storage.following.subscription import Subscription",
        "import allsource.cluster.router as router; router.RequestRouter",
        "import allsource.client; allsource.storage.partition.EntityId",
    ],
)
def test_an_old_import_works_as_the_first_line_of_a_program_and_blames_that_line(line):
    done = subprocess.run([sys.executable, "-c", line], capture_output=True, text=True, check=True)
    assert done.stderr.startswith("<string>:1: DeprecationWarning: allsource.")


def test_a_module_that_never_existed_is_not_found():
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("allsource.storage.no_such_module")


@pytest.mark.completeness
def test_the_compatibility_page_has_every_form_and_every_public_module():
    page = (ROOT / "docs" / "reference" / "compatibility.md").read_text()
    rows = [f"| {form.old} | {form.new} |" for form in compat.FORMS.values()]
    moved = sorted(compat.MODULES.keys() & " ".join(PUBLIC_MODULES.values()).split())
    rows += [f"| `{old}` | `{compat.MODULES[old].split()[0]}` |" for old in moved]
    rows += [f"| `{old}` | `{new}` |" for old, new in compat.NAMES.items()]
    assert [row for row in rows if row not in page] == []


# -- values


def test_a_new_event_works_with_the_functions_for_dataclasses():
    event = NewEvent.json("Placed", 1)
    changed = dataclasses.replace(event, data=b"2")
    assert (changed.type, changed.data, changed.id) == ("Placed", b"2", event.id)
    assert dataclasses.astuple(event) == ("Placed", b"1", b"", 0, event.id)
    assert NewEvent(**dataclasses.asdict(event)) == event
    with pytest.raises(InvalidRequest):
        dataclasses.replace(event, type="")
    assert msgspec.msgpack.encode(event) == msgspec.msgpack.encode(tuple(event))


@pytest.mark.tooling
def test_blobs_are_those_of_the_release():
    line = "from allsource.storage.events import *; print(encode_blob([NewEvent('T', id=b'i' * 16)]).hex())"
    blob = bytes.fromhex(build_of(FORMAT_1).run("-c", line))
    assert blobs.encode_blob([NewEvent("T", id=b"i" * 16)]) == blob
    many = [NewEvent.json("T", number) for number in range(1000)]
    blob = blobs.encode_blob(many)
    assert blobs.check_blob(blob, events_max=1000, event_bytes_max=10) == (1000, many[0].id)
    assert blobs.blob_ids(blob) == [event.id for event in many]
    assert not blobs.same_content(blob, blobs.encode_blob(many[1:]))
    events = blobs.decode_blob(
        blob, stream="s", partition=1, first_version=2, first_position=5, timestamp_us=9
    )
    assert (events[-1][:5], events[-1].json()) == (("s", 1001, 1, 1004, 9), 999)
    with pytest.raises(TooLarge):
        blobs.check_blob(blob, events_max=999, event_bytes_max=10)
    for bad in (b"", b"\x90", b"\x91\x01", blob[:-1]):
        with pytest.raises(InvalidRequest):
            blobs.check_blob(bad, events_max=1000, event_bytes_max=10)


@pytest.mark.parametrize(("yields", "readiness"), [(True, Readiness.YIELDS), (False, Readiness.WILLING)])
def test_a_node_takes_yields_as_a_keyword_and_in_its_old_position(yields, readiness):
    leaving = Node("a", "h:1", readiness=Readiness.LEAVES)
    for build in (
        lambda: Node("a", "h:1", yields=yields),
        lambda: Node("a", "h:1", True, (), 0, yields),
        lambda: dataclasses.replace(leaving, yields=yields),
    ):
        with pytest.warns(DeprecationWarning, match="readiness"):
            assert build() == Node("a", "h:1", readiness=readiness)


def test_the_registry_and_the_router_keep_their_old_methods():
    registry = NodeRegistry(members=["a", "b", "c"])
    with pytest.warns(DeprecationWarning, match="readiness"):
        registry.set_node_yields("b", True)
    assert registry.readiness("b") is Readiness.YIELDS
    with pytest.warns(DeprecationWarning, match="readiness"):
        assert (registry.yields("a"), registry.yields("b"), registry.get_node("b").yields) == (
            False,
            True,
            True,
        )
    with pytest.warns(DeprecationWarning, match="route_local"):
        routes = [RequestRouter(registry, "x").route_read(0, spread=number) for number in range(3)]
    assert routes == [Forward(node_id) for node_id in registry.replicas_of(0)]


# -- repositories


@pytest.mark.parametrize("backend", ["memory://", "rocksdb://{}"])
async def test_a_repository_reads_from_zero_and_with_limit_zero(backend, tmp_path):
    async with open_repository(backend.format(tmp_path / "store")) as store:
        partition = (await store.append_to_stream("s", three())).partition
        with pytest.warns(DeprecationWarning, match="is deprecated") as caught:
            found = [
                await store.read_stream("s", limit=0),
                await store.read_stream("s", from_version=0, limit=2),
                await store.read_stream("s", from_version=0, backward=True),
                await store.read_partition(partition, limit=0),
                await store.read_partition(partition, from_position=0, limit=2),
                await store.read_partition(partition, from_position=0, backward=True),
            ]
        assert list(map(versions, found)) == [[1, 2, 3], [1, 2], []] * 2
        assert [one.filename for one in caught] == [__file__] * 6
        with warnings.catch_warnings(action="ignore"):
            assert [info.stream for info in await store.list_streams(limit=0)] == ["s"]
            with pytest.raises(NotFound):
                await store.read_stream("missing", from_version=0, backward=True)
            with pytest.raises(InvalidRequest):
                await store.read_stream("s", limit=False)
        with warnings.catch_warnings(action="error"), pytest.raises(InvalidRequest):
            await store.read_stream("s", limit=0)


async def test_a_repository_takes_minus_one_for_any_tag_number():
    async with open_repository("memory://") as store:
        await store.append("{t}s", three())
        with pytest.warns(DeprecationWarning, match="expected_tag=-1"):
            await store.append("{t}s", three(), expected_tag=-1)
        assert len(await store.read_tag("t")) == 6


# -- the client and the command


@pytest.fixture
def node():
    with MemoryNode() as node:
        yield node


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
async def test_the_client_takes_expected_and_reads_from_zero(node):
    async with node.client() as client:
        with pytest.warns(DeprecationWarning, match="expected_version"):
            done = await client.append("s", three(), expected="no_stream")
        with pytest.raises(WrongExpectedVersion):
            await client.append("s", three(), expected=2)
        with pytest.raises(InvalidRequest):
            await client.append("s", three(), expected=None)
        with pytest.raises(InvalidRequest):
            await client.append("s", three(), 3, expected=3)
        assert versions(await client.read_stream("s", from_version=0)) == [1, 2, 3]
        assert versions([one async for one in client.stream("s", from_version=0, backward=True)]) == [
            3,
            2,
            1,
        ]
        assert versions(await client.read_partition(done.partition, from_position=0)) == [1, 2, 3]
        assert sum([run.take async for page in client.scan_pages() for run in page.chunks]) == 3
        assert dataclasses.asdict(done)["last_position"] == 3
        assert dataclasses.asdict(await client.stream_info("s"))["current_version"] == 3


def test_the_blocking_client_takes_expected(node):
    with BlockingClient(node.address, secret=node.secret) as client:
        with pytest.warns(DeprecationWarning, match="expected_version") as caught:
            client.append("s", three(), expected=0)
        assert caught[0].filename == __file__
        with warnings.catch_warnings(action="ignore"), pytest.raises(WrongExpectedVersion):
            client.append("s", three(), expected=0)


@pytest.mark.tooling
def test_the_command_takes_expected_and_events_without_data(node):
    def append(*arguments, **how):
        command = [sys.executable, "-m", "allsource.cli", "append", "s", "--node", node.address]
        environment = {**os.environ, "ALLSOURCE_SECRET": node.secret}
        done = subprocess.run(
            [*command, *arguments], capture_output=True, text=True, env=environment, **how
        )
        return done.returncode, done.stderr.count("is deprecated")

    assert append("--type", "Shipped", "--expected", "no_stream", stdin=subprocess.DEVNULL) == (0, 2)
    assert append("1", "--expected", "5") == (1, 1)
    assert append("--type", "Shipped", input="") == (2, 0), "the producer of an empty pipe may have failed"
    with BlockingClient(node.address, secret=node.secret) as client:
        stored = [(event.type, event.data) for event in client.stream("s")]
    assert stored == [("Shipped", b"null")]


@pytest.mark.tooling
def test_a_client_library_of_protocol_1_is_told_to_upgrade(node):
    program = (
        "import sys; from allsource.client import BlockingClient, ConnectionRefused\n"
        "try: BlockingClient(sys.argv[1], secret=sys.argv[2]).open()\n"
        "except ConnectionRefused as error: print(error.details['reason'], error.message)"
    )
    told = build_of(FORMAT_1).run("-c", program, node.address, node.secret)
    assert told.startswith("version ")
    assert "upgrade" in told


# -- what 8472666 accepted and 103af6a refused


@pytest.mark.tooling
@pytest.mark.parametrize("value", [{1: "a", None: {2.5: True}}, ["é", "\ud800"]], ids=["keys", "surrogate"])
def test_json_values_are_stored_as_the_release_stored_them(value):
    line = f"from allsource.client import NewEvent; print(NewEvent.json('T', {value!a}).data.hex())"
    stored = bytes.fromhex(build_of(FORMAT_1).run("-c", line))
    with pytest.warns(DeprecationWarning, match="keys"):
        event = NewEvent.json("T", value, value)
    assert (event.data, event.metadata) == (stored, stored)
    with pytest.raises(InvalidRequest):
        NewEvent.json("T", value)


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize("value", [{1: "a", "1": "b"}, {1: float("nan")}, {(1,): 2}, {1: b"bytes"}])
def test_json_values_that_would_lose_something_are_still_refused(value):
    with pytest.raises(InvalidRequest):
        NewEvent.json("T", value)


@pytest.mark.parametrize("stream", ["$snapshot-1", "$audit"])
@pytest.mark.parametrize("backend", ["memory", pytest.param("postgres", marks=pytest.mark.postgres)])
async def test_an_embedded_repository_creates_a_stream_with_a_reserved_name(backend, stream, request):
    url = "memory://"
    if backend == "postgres":
        url = f"{request.getfixturevalue('postgres_server').dsn}&schema=reserved_{len(stream)}"
    async with open_repository(url) as store:
        with pytest.raises(InvalidRequest):
            await store.append_to_stream(stream, three())
        for expected in ("no_stream", "any"):
            with pytest.warns(DeprecationWarning, match="is deprecated"):
                await store.append_to_stream(stream, three(), expected)
        assert versions(await store.read_stream(stream)) == [1, 2, 3, 4, 5, 6]


# -- the client library and the command of 103af6a


@pytest.mark.tooling
def test_the_library_of_103af6a_is_told_that_a_token_has_another_history(node):
    program = (
        "import sys; from allsource.client import BlockingClient, InvalidRequest\n"
        "with BlockingClient(sys.argv[1], secret=sys.argv[2]) as client:\n"
        "    try: client.read_stream('s', token=sys.argv[3])\n"
        "    except InvalidRequest as error: print(error.details['subcode'])"
    )
    with node.blocking_client() as client:
        done = client.append("s", three())
    index, history = unstamped(done.index)
    token = done._replace(index=stamped(index, history ^ 1)).token
    told = build_of(FORMAT_2).run("-c", program, node.address, node.secret, token)
    assert told.strip() == "history_changed"


@pytest.mark.tooling
def test_the_command_of_103af6a_imports_an_export(node, tmp_path, monkeypatch):
    monkeypatch.setenv("ALLSOURCE_SECRET", node.secret)
    monkeypatch.chdir(tmp_path)
    with node.blocking_client() as client:
        client.append("s", three())
    export = [sys.executable, "-m", "allsource.cli", "export", "all.jsonl", "--node", node.address]
    subprocess.run(export, capture_output=True, check=True)
    with MemoryNode() as other, other.blocking_client() as client:
        monkeypatch.setenv("ALLSOURCE_SECRET", other.secret)
        build_of(FORMAT_2).allsource("import", "all.jsonl", "--node", other.address)
        assert versions(client.read_stream("s")) == [1, 2, 3]


async def test_an_applications_stream_with_the_name_of_a_group_is_not_a_group(node):
    async with node.client() as client:
        await client.append("$group/admins", NewEvent.json("MemberAdded"))
        await client.group("billing").pause()
        assert [state.name for state in await states_of_groups(client)] == ["billing"]
