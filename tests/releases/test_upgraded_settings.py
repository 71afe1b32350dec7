"""The unchanged file of a cluster that 8472666 created starts it. New clusters keep the later rules."""

import asyncio
import json
from contextlib import asynccontextmanager, nullcontext
from dataclasses import replace
from uuid import UUID

import aiohttp
import msgpack
import pytest
import structlog
import yaml
from structlog.testing import capture_logs

from allsource.cli.control.ports import free_ports
from allsource.cli.targets import find_target
from allsource.client import Client, ConnectionRefused, InvalidRequest, NewEvent
from allsource.config import compat
from allsource.config.load import ConfigFault, load_settings
from allsource.config.rules import contradictions
from allsource.config.schema import derived_client_secret
from allsource.node.running import SettingsRefused, start_node
from tests.releases.builds import FORMAT_1, FORMAT_2, ROOT
from tests.releases.stores import SETTINGS, unpack

pytestmark = pytest.mark.long

ON_A_LAN = "192.0.2.1"  # never contacted: `running` listens on loopback


def write(folder, data_dir, host="127.0.0.1", **more):
    port, http_port = free_ports(2)
    node = {"id": "a", "host": host, "port": port, "http_port": http_port, "data_dir": str(data_dir)}
    folder.mkdir(exist_ok=True)
    (folder / "cluster.yaml").write_text(yaml.safe_dump({**SETTINGS, **more, "nodes": [node]}))
    return folder / "cluster.yaml"


@pytest.fixture
def old_data(tmp_path):
    return unpack(FORMAT_1, "cluster-1", tmp_path) / "a"


@asynccontextmanager
async def running(file):
    """The file's node, on loopback. Yields an HTTP session, the client's address and the warnings."""
    settings = load_settings(file)
    me = replace(settings.nodes[0], host="127.0.0.1")
    with capture_logs() as logged:
        node = await start_node(replace(settings, nodes=(me,)), "a", structlog.get_logger())
        try:
            async with (
                aiohttp.ClientSession(f"http://127.0.0.1:{me.http_port}") as http,
                asyncio.timeout(90),
            ):
                while await status(http, "/health/ready") != 200:  # noqa: ASYNC110
                    await asyncio.sleep(0.01)
                yield http, f"127.0.0.1:{me.port}", [line["event"] for line in logged]
        finally:
            await node.stop()


async def status(http, path, **headers):
    async with http.get(path, headers=headers) as answer:
        return answer.status


LATER_RULES = {
    "insecure": {"host": ON_A_LAN},
    "example_secret": {"host": ON_A_LAN, "secret": "change-me-some-day", "insecure": True},
    "frame_bytes_max": {"limits": {"frame_bytes_max": "11MiB"}},
}


@pytest.mark.parametrize("form", LATER_RULES)
async def test_an_upgraded_node_starts_and_warns_where_a_new_one_is_refused(form, old_data, tmp_path):
    file = write(tmp_path, old_data, **LATER_RULES[form])
    for _ in ("before the migration", "after it"):
        async with running(file) as (_, _, warnings):
            assert compat.notice(form) in warnings
    for other in (tmp_path / "empty", unpack(FORMAT_2, "cluster-3", tmp_path / "later") / "a"):
        with pytest.raises(ConfigFault):
            load_settings(write(tmp_path, other, **LATER_RULES[form]))
    assert find_target(file, (), None, 5.0).addresses, "a command on a machine without the data"


@pytest.mark.parametrize("frame", ["11MiB", "512MiB"])
def test_old_limits_are_raised_to_what_frames_need(frame, old_data, tmp_path):
    settings = load_settings(write(tmp_path, old_data, limits={"frame_bytes_max": frame}))
    assert settings.waived
    assert list(contradictions(settings)) == []


def test_a_limit_that_the_release_refused_too_is_refused(old_data, tmp_path):
    with pytest.raises(ConfigFault):
        load_settings(write(tmp_path, old_data, limits={"frame_bytes_max": "9MiB"}))


async def test_a_node_whose_data_was_not_migrated_refuses_what_the_loader_waived(tmp_path):
    """The loader cannot look into PostgreSQL, and it waives a rule for all nodes of a file."""
    settings = load_settings(write(tmp_path, tmp_path / "empty", host=ON_A_LAN), as_client=True)
    on_loopback = replace(settings, nodes=(replace(settings.nodes[0], host="127.0.0.1"),))
    with capture_logs(), pytest.raises(SettingsRefused, match="insecure"):
        await start_node(on_loopback, "a", structlog.get_logger())


async def test_a_relative_data_dir_is_found_below_the_current_directory(old_data, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    file = write(tmp_path / "config", "cluster-1/a")
    for _ in ("before the migration", "after it"):
        assert load_settings(file).nodes[0].data_dir == old_data
        async with running(file) as (http, _, warnings):
            assert compat.notice("data_dir") in warnings
            async with http.get("/v1/streams") as answer:
                assert (await answer.json())["streams"]
    usual = tmp_path / "config" / "cluster-1" / "a"
    assert not usual.exists()
    assert load_settings(write(file.parent, "cluster-1/a", cluster_name="other")).nodes[0].data_dir == usual
    unpack(FORMAT_1, "cluster-1", file.parent)
    assert load_settings(write(file.parent, "cluster-1/a")).nodes[0].data_dir == usual


@pytest.mark.parametrize("named", [None, "a-key-for-clients", derived_client_secret(SETTINGS["secret"])])
async def test_the_secret_is_a_clients_key_until_the_file_names_one(named, tmp_path):
    file = write(tmp_path, tmp_path / "new", **({"client_secret": named} if named else {}))

    async def is_accepted(address, secret):
        try:
            async with Client(address, secret=secret, timeout_s=60):
                return True
        except ConnectionRefused:
            return False

    async with running(file) as (_, address, _):
        assert await is_accepted(address, SETTINGS["secret"]) == (named is None)
        assert await is_accepted(address, load_settings(file).client_secret)
        assert not await is_accepted(address, "some-other-secret")


@pytest.mark.parametrize("allowed", [None, "events.example"])
async def test_programs_use_any_host_name_until_the_file_lists_names(allowed, old_data, tmp_path):
    file = write(tmp_path, old_data, **({"http": {"allowed_hosts": allowed}} if allowed else {}))
    async with running(file) as (http, _, _):
        assert await status(http, "/v1/cluster", Host="proxy.example") == (403 if allowed else 200)
        for browser in ({"User-Agent": "Mozilla/5.0"}, {"Sec-Fetch-Site": "same-origin"}):
            assert await status(http, "/v1/cluster", Host="proxy.example", **browser) == 403


MSGPACK = {"Content-Type": "application/msgpack", "Accept": "application/msgpack"}


async def post(http, stream, *events):
    body = msgpack.packb({"events": [{"type": "T", **event} for event in events]})
    async with http.post(f"/v1/streams/{stream}/events", data=body, headers=MSGPACK) as answer:
        return answer.status


async def read(http, stream):
    async with http.get(f"/v1/streams/{stream}/events", headers=MSGPACK) as answer:
        assert answer.headers["Content-Type"] == "application/msgpack"
        events = msgpack.unpackb(await answer.read())["events"]
    return [(event["data"], event["metadata"], event.get("encoding")) for event in events]


async def test_msgpack_carries_values_at_an_upgraded_node(old_data, tmp_path):
    async with running(write(tmp_path, old_data, limits={"event_bytes_max": "1KiB"})) as (http, _, _):
        events = [{"data": {"total": [4, 2.5]}, "metadata": {"by": "ü"}}, {"data": None}, {"data": b"\xff"}]
        assert await post(http, "values", *events, {"data": b"[1]", "encoding": "json"}) == 201
        assert await read(http, "values") == [
            ({"total": [4, 2.5]}, {"by": "ü"}, None),
            (None, None, None),
            (b"\xff", None, None),
            ([1], None, None),
        ]
        async with http.get("/v1/streams/values/events") as answer:
            assert json.loads(await answer.read())["events"][0]["data"] == {"total": [4, 2.5]}
        huge = str(2**70).encode()
        assert await post(http, "huge", {"data": huge, "encoding": "json"}) == 201
        assert await read(http, "huge") == [(huge, None, "json")]
        for bad in ({"bytes": b"inside"}, float("nan"), {1: 2}, msgpack.ExtType(1, b"x")):
            assert await post(http, "refused", {"data": bad}) == 400
        assert await post(http, "refused", {"data": [[]] * 100_000}) == 413
        assert await status(http, "/v1/streams/refused") == 404


async def test_the_file_turns_msgpack_values_off(old_data, tmp_path):
    async with running(write(tmp_path, old_data, http={"msgpack_data": "bin"})) as (http, _, warnings):
        assert compat.notice("msgpack_values") not in warnings
        assert await post(http, "text", {"data": {"total": 4}}) == 400
        assert await post(http, "text", {"data": b"[1]", "encoding": "json"}) == 201
        assert await read(http, "text") == [(b"[1]", None, "json")]


async def test_an_upgraded_node_takes_more_checkpoints_than_the_default(old_data, tmp_path):
    async with running(write(tmp_path, old_data)) as (http, _, _):
        for number in range(load_settings(tmp_path / "cluster.yaml").limits.checkpoints_max + 1):
            async with http.post("/v1/checkpoints", data=json.dumps({"name": f"day-{number}"})) as answer:
                assert answer.status == 201


async def post_json(http, stream, body):
    async with http.post(f"/v1/streams/{stream}/events", data=body) as answer:
        return answer.status


@pytest.mark.parametrize("setting", [None, "refuse"])
async def test_an_upgraded_node_creates_streams_with_reserved_names(setting, old_data, tmp_path):
    file = write(tmp_path, old_data, **({"limits": {"reserved_streams": setting}} if setting else {}))
    body = json.dumps({"events": [{"type": "T", "data": 1}]})
    async with running(file) as (http, address, warnings):
        assert (compat.notice("reserved_streams") in warnings) == (setting is None)
        for stream in ("$settings", "$new"):
            assert await post_json(http, stream, body) == (400 if setting else 201)
        for stream in ("$cluster", "$audit"):
            assert await post_json(http, stream, body) == 400
        async with Client(address, secret=SETTINGS["secret"], timeout_s=60) as client:
            for stream, is_refused in (("$newer", bool(setting)), ("$cluster", True)):
                outcome = pytest.raises(InvalidRequest) if is_refused else nullcontext()
                with pytest.warns(DeprecationWarning, match="is deprecated"), outcome:
                    await client.append(stream, NewEvent.json("T"), "no_stream")


async def test_a_retry_matches_the_compact_json_that_the_release_stored(old_data, tmp_path):
    def body(name, **style):
        event = {"id": str(UUID(int=1)), "type": "T", "data": {"name": name}, "metadata": [1, 2]}
        return json.dumps({"events": [event]}, **style).encode()

    async with running(write(tmp_path, old_data)) as (http, _, _):
        assert await post_json(http, "s", body("é", separators=(",", ":"), ensure_ascii=False)) == 201
        assert await post_json(http, "s", body("é")) == 200
        assert await post_json(http, "s", body("e")) == 409
        assert len(await read(http, "s")) == 1


@pytest.mark.parametrize("name", ["one-node", "three-nodes"])
def test_an_example_file_accepts_its_secret_until_it_has_a_private_client_secret(name):
    settings = load_settings(ROOT / "config" / f"{name}.yaml", as_client=True)
    assert settings.secret in settings.deprecated_client_keys
    assert replace(settings, client_secret="a-key-for-clients").deprecated_client_keys == ()
    assert replace(settings, secret="a-key-for-nodes").deprecated_client_keys == ()
