"""The receipt of an erasure, through the commands, Python and HTTP, against nodes in this process."""

import asyncio
import json
import re
import shlex
import sqlite3
from contextlib import asynccontextmanager, closing
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import aiohttp
import pytest
import structlog

from allsource import Client, NewEvent, SqliteTable, Timer, open_repository
from allsource.cli.app import run
from allsource.cli.backup.archive import Archive
from allsource.cli.control.cluster import write_config
from allsource.cli.deletion import receipt as command
from allsource.cli.deletion.next_steps import connection_options
from allsource.config.load import load_settings
from allsource.node.erasure_receipts import ErasureReceipts
from allsource.node.replica.scavenger import Scavenger
from allsource.storage.model.errors import AccessDenied, InvalidRequest, StorageFault
from tests.client.consuming.members import running
from tests.node.users import grant, listed, token_of, write_users
from tests.support.erased_timers import leave_timers
from tests.support.nodes import Nodes
from tests.support.s3 import FakeS3, use_endpoint
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.long

MARKER = "q8Zr1Lw5Xc7Vb3Nm"
SETTINGS = {
    "cluster_name": "shop",
    "secret": "a cluster secret",
    "client_secret": "a client secret",
    "partitions": 2,
    "suspicion_timeout": "3s",
}


class Shop(Nodes):
    """A cluster with a user who may only erase customers, and one who may only read."""

    def __init__(self, directory, capsys, size):
        users = listed("eraser", [grant("delete", streams="customer*")]), listed("reader", [grant("read")])
        auth = {"users_file": str(write_users(directory / "users.yaml", *users)), "anonymous": "allow"}
        self.config = write_config(directory, [f"n{n + 1}" for n in range(size)], auth=auth, **SETTINGS)
        super().__init__(load_settings(self.config))
        self.directory, self._capsys = directory, capsys

    async def run(self, *words, connects=True):
        """The exit status of a command. `output` has what it has printed."""
        self._capsys.readouterr()
        target = ["--config", self.config, "--timeout", DEADLINE_S] if connects else []
        status = await asyncio.to_thread(run, [*map(str, (*words, *target))])
        self.output = self._capsys.readouterr()
        return status

    async def receipt(self, *words):
        """The JSON receipt of a command, whose exit status must agree with it."""
        status = await self.run(*words, "--json")
        assert self.output.out, self.output.err
        document = json.loads(self.output.out)
        receipt = document.get("receipt", document)
        assert (status == 0) == receipt["complete"] == all(copy["clear"] for copy in receipt["copies"])
        assert all(copy["clear"] != bool(copy["next_step"]) for copy in receipt["copies"])
        return receipt

    async def store_marker(self, stream="customer"):
        async with self.client() as client:
            await client.append(stream, NewEvent.json("T", MARKER), labels=[f"label:{MARKER}"])

    async def erase(self, *options, stream="customer"):
        return await self.receipt("erase", stream, "--yes", "--wait", *options)

    async def take_down_n3(self):
        """Stop the node, and wait until both of its peers know."""
        await self.stop("n3")
        for node in ("n1", "n2"):
            await self.shows(node, lambda view: view["nodes"][2]["state"] == "down")

    def holders(self):
        files = [path for path in self.directory.rglob("*") if path.is_file()]
        return [path for path in files if MARKER.encode() in path.read_bytes()]

    def client_of(self, user):
        node = self.settings.node("n1")
        return Client(f"{node.host}:{node.port}", secret=token_of(user).text, timeout_s=DEADLINE_S)


@asynccontextmanager
async def opened(directory, capsys, monkeypatch, size):
    monkeypatch.setattr("allsource.cli.loop._until_signal", lambda main, received: main)  # in a thread
    monkeypatch.setattr(command, "POLL_S", 0.05)
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())
    shop = Shop(directory, capsys, size)
    try:
        await shop.start()
        await shop.settled()
        await shop.store_marker()
        yield shop
    finally:
        await shop.stop()


@pytest.fixture
async def shop(tmp_path, capsys, monkeypatch):
    async with opened(tmp_path, capsys, monkeypatch, 1) as shop:
        yield shop


@pytest.fixture
async def three(tmp_path, capsys, monkeypatch):
    async with opened(tmp_path, capsys, monkeypatch, 3) as shop:
        yield shop


def remaining(receipt):
    return [(copy["kind"], copy["name"]) for copy in receipt["copies"] if not copy["clear"]]


def kinds(receipt):
    return [kind for kind, _ in remaining(receipt)]


async def test_the_right_to_erase_is_enough_for_a_receipt_of_all_replicas(three, monkeypatch):
    assert len(three.holders()) >= 2
    monkeypatch.setenv("ALLSOURCE_SECRET", token_of("eraser").text)
    receipt = await three.erase()
    assert [(copy["name"], copy["clear"]) for copy in receipt["copies"]] == [(f"n{n}", True) for n in "123"]
    assert receipt["unseen"]
    assert not three.holders()
    assert await three.run("receipt", receipt["id"]) == 0
    assert receipt["id"] in three.output.out
    async with three.client_of("reader") as client:
        with pytest.raises(AccessDenied):
            await client.erasure_receipt()


async def test_the_audit_log_has_the_receipt_without_the_erased_values(shop):
    receipt = await shop.receipt("erase", "--label", f"label:{MARKER}", "--yes", "--wait")
    assert json.loads(shop.output.out)["events"] == 1
    async with shop.client() as client, asyncio.timeout(DEADLINE_S):
        records = []
        async with client.subscribe(stream="$audit") as events:
            async for event in events:
                records.append(event.json())
                if records[-1].get("complete"):
                    break
    assert [each["complete"] for each in records if each.get("receipt") == receipt["id"]] == [False, True]
    assert MARKER not in json.dumps(records)
    assert not shop.holders()


async def test_python_and_http_give_the_same_receipt(shop):
    node = shop.settings.node("n1")
    url, headers = f"http://{node.host}:{node.http_port}/v1/erasures/receipt", {}
    headers["Authorization"] = f"Bearer {token_of('eraser').text}"
    async with shop.client_of("eraser") as client, aiohttp.ClientSession(headers=headers) as http:
        assert (await client.erasure_receipt()).is_complete  # nothing was erased
        await client.erase("customer")
        first = await client.erasure_receipt()
        assert [(copy.is_clear, copy.is_in_progress) for copy in first.copies] == [(False, False)]
        async with http.post(url, json={"id": first.receipt_id}) as response:
            assert not (await response.json())["complete"]
        async with asyncio.timeout(DEADLINE_S):
            while not (await client.erasure_receipt(first.receipt_id)).is_complete:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
        assert not shop.holders()
        async with http.get(url, params={"id": first.receipt_id}) as response:
            assert await response.json() == await shop.receipt("receipt", first.receipt_id)
        async with http.get(url, params={"id": ""}) as response:
            assert response.status == 400


async def test_a_plain_scavenge_confirms_an_erasure_also_after_a_restart(shop):
    assert await shop.run("erase", "customer", "--yes") == 0
    assert await shop.run("scavenge", "--wait") == 0
    await shop.stop()
    await shop.start()
    await shop.ready()
    async with shop.client() as client:
        assert (await client.erasure_receipt()).is_complete


async def test_a_receipt_covers_its_own_erasures_and_no_later_ones(shop):
    assert await shop.run("checkpoint", "before") == 0
    first = await shop.erase()
    assert kinds(first) == ["checkpoint"]
    assert await shop.run("checkpoint", "after") == 0
    assert remaining(await shop.receipt("receipt", first["id"])) == remaining(first)
    assert await shop.run("checkpoint", "remove", "before") == 0
    await shop.store_marker("customer-2")
    assert kinds(await shop.erase(stream="customer-2")) == ["checkpoint"]
    assert (await shop.receipt("receipt", first["id"]))["complete"]


async def test_the_id_of_another_store_or_history_is_refused(shop):
    count, time, store = (await shop.erase())["id"].split("-")
    async with shop.client() as client:
        for wrong in (f"{count}-{time}-000000", f"{int(count) + 9}-{time}-{store}", "", "monday"):
            with pytest.raises(InvalidRequest):
                await client.erasure_receipt(wrong)


async def test_bad_options_are_refused_before_anything_is_erased(shop, tmp_path):
    (tmp_path / "empty").mkdir()
    for options in (
        ["--wait", "--backup", tmp_path / "misspelt"],
        ["--wait", "--export", tmp_path / "empty"],
        ["--wait", "--export", shop.config],
        ["--wait", "--dry-run"],
        ["--backup", tmp_path / "empty"],
    ):
        assert await shop.run("erase", "customer", "--yes", *options) != 0
    async with shop.client() as client:
        assert [event.json() async for event in client.stream("customer")] == [MARKER]


@pytest.mark.parametrize("words", [("erase", "customer", "--yes", "--wait"), ("scavenge", "--wait")])
async def test_a_failed_node_is_reported_while_the_others_still_work(three, monkeypatch, words):
    await three.take_down_n3()
    is_reported, serve, loop = asyncio.Event(), Scavenger._serve, asyncio.get_running_loop()

    async def held_serve(self, *arguments):
        await is_reported.wait()
        return await serve(self, *arguments)

    def note(text):
        if text.startswith("n3"):
            loop.call_soon_threadsafe(is_reported.set)

    monkeypatch.setattr(Scavenger, "_serve", held_serve)
    for module in ("receipt", "scavenge"):
        monkeypatch.setattr(f"allsource.cli.deletion.{module}.note", note)
    try:
        assert await asyncio.wait_for(three.run(*words), DEADLINE_S) == 1
    finally:
        is_reported.set()


async def test_a_poll_of_another_node_does_not_end_the_wait_while_a_node_is_down(three, monkeypatch):
    await three.take_down_n3()
    start = ErasureReceipts._start_scavenge

    async def unnoticed(self, *_):
        """Only the node that starts a scavenge knows of it, until the others have prepared theirs."""
        monkeypatch.setattr(ErasureReceipts, "_start_scavenge", start)

    monkeypatch.setattr(ErasureReceipts, "_start_scavenge", unnoticed)
    assert remaining(await three.erase()) == [("replicas", "n3")]


async def test_a_removed_directory_remains_until_a_user_says_that_it_is_destroyed(three):
    await three.take_down_n3()
    first = await three.erase()
    assert remaining(first) == [("replicas", "n3")]
    directory = json.loads((three.directory / "n3/FORMAT").read_text())["replica_id"]
    replacing = "cluster", "replace", "n3", "--yes", "--no-wait", "--config", three.config
    assert await three.run(*replacing, connects=False) == 0, three.output
    nodes = (*three.settings.nodes[:2], replace(three.settings.nodes[2], data_dir=three.directory / "new"))
    three.settings = replace(three.settings, nodes=nodes)
    await three.start("n3")
    await three.shows("n1", lambda view: {node["membership"] for node in view["nodes"]} == {"member"})
    await three.ready()
    assert remaining(await three.receipt("receipt", first["id"])) == [("directory", directory)]
    assert await three.run("receipt", "--destroyed", "n3") != 0
    assert (await three.receipt("receipt", first["id"], "--destroyed", directory))["complete"]
    assert (await three.receipt("receipt"))["complete"]


async def test_the_steps_work_as_typed_also_after_a_deletion_forever(shop, tmp_path):
    export = tmp_path / "events.jsonl"
    assert await shop.run("export", export) == 0
    assert await shop.run("delete", "customer", "--forever", "--yes") == 0
    assert await shop.run("erase", "customer", "--yes", "--wait", "--export", export) == 1
    for words in re.findall("`allsource ([^`]*)`", shop.output.out):
        assert await shop.run(*shlex.split(words), connects=False) == 0, shop.output
    assert not shop.holders()


async def test_a_timer_that_was_set_with_erased_events_needs_a_step(shop):
    async with shop.client() as client:
        await leave_timers(client, MARKER)
        assert await shop.run("scavenge", "--wait") == 0
        receipt = await shop.erase()
        (problem,) = [copy["problem"] for copy in receipt["copies"]]
        assert problem.startswith("2 pending timers")
        assert "order" not in problem, "the user may not be allowed to see the stream"
        assert await shop.run("append", "order", "--no-event", "--cancel-timer", "leaks") == 0
        assert not (await shop.receipt("receipt", receipt["id"]))["complete"]
        await client.append("order", [], timers=[Timer("wanted", timedelta(days=1), NewEvent.json("T", 0))])
    assert (await shop.receipt("receipt", receipt["id"]))["complete"]
    assert not shop.holders()


@pytest.mark.parametrize("url", ["postgresql://ada:p@ss@db/shop", "postgresql://ada@db/shop?password=pass"])
def test_a_step_has_no_password(url):
    given = dict.fromkeys(("config", "secret_file", "ca", "cert", "key")) | {"nodes": (url,)}
    assert connection_options(given) == [("--node", "postgresql://ada@db/shop")]


async def test_a_read_model_is_clear_once_it_has_handled_the_notice(shop):
    with closing(sqlite3.connect(":memory:")) as database:
        async with shop.client() as client:
            table = SqliteTable(database)

            async def handle(event, _):
                pass

            def models():
                return [
                    client.read_model("names", table=table, prefix="customer", notices=True)(handle),
                    client.read_model("orders", table=table, prefix="order", notices=True)(handle),
                    client.consumer("mailer")(handle),
                ]

            for name, model in zip(("names", "orders", "mailer"), models(), strict=True):
                async with running(model):
                    await client.group(name).caught_up(timeout_s=DEADLINE_S)
            receipt = await shop.erase()
            assert remaining(receipt) == [("read_model", "names")]
            assert [copy["name"] for copy in receipt["copies"]] == ["n1", "names", "orders"]
            async with running(models()[0]):
                await client.group("names").caught_up(timeout_s=DEADLINE_S)
                assert (await shop.receipt("receipt", receipt["id"]))["complete"]
                await shop.store_marker("customer-2")
                assert (await shop.erase(stream="customer-2"))["complete"]


async def test_a_bucket_is_clear_only_without_the_old_versions(shop, monkeypatch, tmp_path):
    with closing(FakeS3()) as s3:
        use_endpoint(monkeypatch, s3.endpoint, tmp_path)
        s3.versioning, destination = "Enabled", "s3://bucket/shop"
        assert await shop.run("backup", destination) == 0, shop.output
        receipt = await shop.erase("--backup", destination)
        prune = "backup", "prune", destination, "--keep=1", "--yes"
        for words in (("backup", destination), ("backup", destination, "--full"), prune):
            assert await shop.run(*words, connects=words != prune) == 0
            assert kinds(await shop.receipt("receipt", receipt["id"], "--backup", destination)) == [
                "backup"
            ]
        assert await shop.run(*prune, "--purge-versions", connects=False) == 0
        assert (await shop.receipt("receipt", receipt["id"], "--backup", destination))["complete"]
        assert not Archive(destination).retained().versions


async def test_the_files_with_a_deleted_labelled_event_are_not_clear(shop, tmp_path):
    destination = tmp_path / "backups"
    assert await shop.run("backup", destination) == 0
    assert await shop.run("checkpoint", "before") == 0
    assert await shop.run("truncate", "customer", "--before", 2, "--yes") == 0
    words = "erase", "--label", f"label:{MARKER}", "--yes", "--wait", "--backup", destination
    assert kinds(await shop.receipt(*words)) == ["checkpoint", "backup"]
    assert await shop.run("checkpoint", "remove", "before") == 0
    assert not [path for path in shop.holders() if not path.is_relative_to(destination)]


async def test_a_backup_that_a_fast_clock_has_dated_is_not_clear(shop, tmp_path):
    destination = tmp_path / "backups"
    assert await shop.run("backup", destination) == 0
    receipt = await shop.erase("--backup", destination)
    archive = Archive(str(destination))
    manifest = archive.manifest(archive.ids()[0])
    manifest.taken = datetime.now(UTC).isoformat()
    archive.save(manifest, "backups")
    assert kinds(await shop.receipt("receipt", receipt["id"], "--backup", destination)) == ["backup"]


@pytest.mark.parametrize("stop", ["graceful", "killed"])
async def test_a_checkpoint_keeps_erased_data_back_if_its_node_stops_at_once(
    shop, tmp_path, monkeypatch, stop
):
    async def nothing():
        pass

    node, checkpoint = shop.running["n1"], tmp_path / "n1/checkpoints/before"
    node.parts.participation.member.tasks.scavenger.before_round.clear()
    assert await shop.run("checkpoint", "before") == 0
    assert await shop.run("erase", "customer", "--yes") == 0
    if stop == "graceful":
        await node.leave(1)
    else:
        monkeypatch.setattr(node.parts._checkpoint_erasures, "record", lambda member: nothing())
    await shop.stop()
    if stop == "graceful":
        checkpoint = checkpoint.rename(tmp_path / "moved")
    (tmp_path / "new").mkdir()
    config = write_config(tmp_path / "new", ["n1"], **SETTINGS | {"cluster_name": "next"})
    assert await shop.run("restore", checkpoint, "--into", config, connects=False) == 2
    assert await shop.run("restore", checkpoint, "--into", config, "--undelete", connects=False) == 0


async def test_a_checkpoint_returns_erased_data_only_on_request(shop, tmp_path):
    assert await shop.run("checkpoint", "before") == 0
    assert await shop.run("erase", "customer", "--yes") == 0
    assert await shop.run("checkpoint", "after") == 0
    async with shop.client() as client:  # a deletion is no erasure
        await client.append("cart", NewEvent.json("T", 1))
        await client.delete("cart")
    await shop.stop()

    async def restore(name, *options):
        (directory := tmp_path / f"restored-{name}").mkdir(exist_ok=True)
        config = write_config(directory, ["n1"], **SETTINGS | {"cluster_name": "next"})
        return await shop.run("restore", checkpoints / name, "--into", config, *options, connects=False)

    checkpoints = tmp_path / "n1/checkpoints"
    assert await restore("before") != 0
    assert not (tmp_path / "restored-before/n1").exists()
    with pytest.raises(StorageFault):
        async with open_repository(f"rocksdb://{checkpoints / 'before'}"):
            pass
    assert await restore("after") == 0
    assert await restore("before", "--undelete") == 0
    (checkpoints / "before/ERASURES").unlink()
    for name, data in (("before", f'"{MARKER}"'.encode()), ("after", b"")):
        async with open_repository(f"rocksdb://{checkpoints / name}") as events:
            assert [event.data for event in await events.read_stream("customer")] == [data]
