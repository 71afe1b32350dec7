"""Saved positions across a restore, a forced recovery and a new founding: valid up to the fork only."""

import asyncio
import json
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from datetime import UTC, datetime

import aiohttp
import pytest
import structlog

from allsource import RocksDBEventStreamRepository
from allsource.cli.app import run
from allsource.cli.control.ports import free_ports
from allsource.cli.transfer.importer.export_mark import ExportMark, Section
from allsource.client import Backoff, HandlerFailed, HistoryChanged, NewEvent, SqliteTable
from allsource.client.consuming import consumer as consumer_module
from allsource.cluster.consumer_groups import coordinator
from allsource.config.load import load_settings
from allsource.node.replica import assembly
from allsource.storage.model.history import ORIGIN
from allsource.storage.model.partition import partition_of
from allsource.storage.model.reads.subscriptions import Selection, read_cursor, write_cursor
from tests.support.consumers import Running
from tests.support.cursors import OTHER, SELECTIONS, STREAM, check_cursors, cursors, follow, write
from tests.support.nodes import Nodes
from tests.waiting import until

pytestmark = pytest.mark.long


class Store:
    """A single-node cluster that can be rolled back to a saved point."""

    def __init__(self, directory, how, partitions=1):
        self._directory, self._how, self._partitions = directory, how, partitions
        self._ports = free_ports(2)
        self._file = self._write("first")

    def _write(self, name):
        port, http_port = self._ports
        node = {"id": "n1", "host": "127.0.0.1", "port": port, "http_port": http_port, "data_dir": name}
        file = self._directory / f"{name}.yaml"
        cluster = {
            "cluster_name": name,
            "secret": "not a secret",
            "auth": {"anonymous": "allow"},
            "partitions": self._partitions,
            "nodes": [node],
        }
        file.write_text(json.dumps(cluster))
        return file

    async def start(self):
        self.nodes = Nodes(load_settings(self._file))
        await self.nodes.start()
        await self.nodes.ready()

    async def save(self):
        data = self.nodes.settings.node("n1").data_dir
        if self._how == "restore":
            assert (await self.nodes.http("n1", "/v1/checkpoints", {"name": "saved"}))[0] == 201
            data /= "checkpoints/saved"
        await self.nodes.stop()
        shutil.copytree(data, self._directory / "saved")
        await self.start()

    async def re_create(self):
        await self.nodes.stop()
        shutil.rmtree(self._directory / "first")
        await self.start()

    async def go_back(self):
        await self.nodes.stop()
        saved = self._directory / "saved"
        if self._how == "restore":
            self._file = self._write("next")
            shutil.rmtree(self._directory / "next", ignore_errors=True)
            command = ["restore", str(saved), "--into", str(self._file)]
        else:
            shutil.rmtree(self._directory / "first")
            shutil.copytree(saved, self._directory / "first")
            command = ["unsafe-recover", str(self._file), "--id", "n1", "--partitions", "0", "--yes"]
        if self._how != "copy":
            assert await asyncio.to_thread(run, command) == 0
        await self.start()


@pytest.fixture(params=["restore", "recover", "copy"])
async def store(request, tmp_path, monkeypatch):
    monkeypatch.setattr(consumer_module, "BEAT_S", 0.05)
    monkeypatch.setattr(coordinator, "SETTLING_US", 100_000)
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())
    store = Store(tmp_path, request.param)
    await store.start()
    yield store
    await store.nodes.stop()


async def check_rejected(source, foreign):
    for selection, cursor in zip(SELECTIONS, foreign, strict=True):
        with pytest.raises(HistoryChanged):
            await follow(source, selection, after=cursor)


async def count(store, db, until_events):
    """Run a consumer with a table, until the table has this many events."""
    async with store.nodes.client() as client, Running() as running:

        @client.consumer("totals", prefix="order-", table=(table := SqliteTable(db)))
        async def handle(event, context):
            with db:
                db.execute("INSERT INTO seen VALUES (?)", [event.json()])
                table.advance(context)

        task = running.start(handle)
        await until(lambda: task.done() or len(seen(db)) >= until_events)
        handle.stop()
        await task


def seen(db):
    return [era for (era,) in db.execute("SELECT * FROM seen")]


async def test_cursors_and_tokens_are_valid_up_to_the_fork(store):
    async with store.nodes.client() as client:
        kept_token, kept = await write(client.append, "old", 2), await cursors(client)
    await store.save()
    async with store.nodes.client() as client:
        lost_token, lost = await write(client.append, "lost", 2), await cursors(client)
    await store.go_back()
    async with store.nodes.client() as client:
        with pytest.raises(HistoryChanged):  # before any event has taken its position
            await follow(client, {}, after=lost[0])
        new_token = await write(client.append, "new", 3)
        await check_cursors(client, kept, lost)
        for consistency in ("local", "linearizable"):
            for token in (kept_token, new_token):
                page = await client.read_stream(STREAM, consistency=consistency, token=token)
                assert page.current_version == 5
            with pytest.raises(HistoryChanged):
                await client.read_stream(STREAM, consistency=consistency, token=lost_token)
        event = NewEvent.json("T", "retried")
        assert (await client.append(OTHER, event)).token == (await client.append(OTHER, event)).token
    status, body = await store.nodes.http("n1", f"/v1/streams/other?consistency=local&token={lost_token}")
    assert (status, body["error"]) == (409, "history_changed")
    url = f"http://127.0.0.1:{store.nodes.settings.node('n1').http_port}/v1/subscribe?after={lost[0]}"
    async with aiohttp.ClientSession() as session, session.get(url) as response:
        text = await response.text()
    assert "event: end" in text
    assert '"history_changed"' in text
    assert '"new"' not in text


async def test_a_second_continuation_of_the_same_point_is_another_history(store):
    async with store.nodes.client() as client:
        await write(client.append, "old", 2)
    await store.save()
    await store.go_back()
    async with store.nodes.client() as client:
        _, before_fork = await follow(client, {})
        token = await write(client.append, "lost", 2)
        _, after_fork = await follow(client, {})
    await store.go_back()
    async with store.nodes.client() as client:
        await write(client.append, "new", 3)
        assert (await follow(client, {}, after=before_fork))[0] == ["new"] * 3
        with pytest.raises(HistoryChanged) as refused:
            await follow(client, {}, after=after_fork)
        assert refused.value.details["cursor"] is None
        with pytest.raises(HistoryChanged):
            await client.read_stream(STREAM, consistency="local", token=token)


async def test_a_table_is_valid_up_to_the_fork(store):
    async def add(era, events):
        async with store.nodes.client() as client:
            await write(client.append, era, events)

    with closing(sqlite3.connect(":memory:")) as ahead, closing(sqlite3.connect(":memory:")) as kept:
        ahead.execute("CREATE TABLE seen (era)")
        await add("old", 2)
        await count(store, ahead, 2)
        ahead.backup(kept)
        await store.save()
        await add("lost", 2)
        await count(store, ahead, 4)
        await store.go_back()
        await add("new", 3)
        await count(store, kept, 5)
        await add("newer", 1)
        await count(store, kept, 6)
        assert seen(kept) == ["old"] * 2 + ["new"] * 3 + ["newer"]
        with pytest.raises(HandlerFailed) as refused:
            await count(store, ahead, 5)
        assert refused.value.details["reason"] == "history_changed"
        with ahead:
            ahead.execute(
                "UPDATE allsource_marks SET position = ?", [refused.value.details["last_position"]]
            )
        await count(store, ahead, 8)
        assert seen(ahead) == ["old"] * 2 + ["lost"] * 2 + ["new"] * 3 + ["newer"]


@pytest.mark.parametrize("store", ["recover"], indirect=True)
async def test_a_member_that_outlives_a_recovery_skips_no_new_event(store):
    handled, released = [], asyncio.Event()
    async with store.nodes.client() as client, Running() as running:

        @client.consumer("billing", prefix="order-")
        async def handle(event, context):
            handled.append(event.json())
            if handled.count("lost") == 2:  # it will move the mark to a lost position, after the recovery
                await released.wait()

        running.start(handle)
        await write(client.append, "old", 1)
        await until(lambda: handled == ["old"])
        await store.save()
        await write(client.append, "lost", 2)
        await until(lambda: handled.count("lost") == 2)
        await store.go_back()
        await write(client.append, "new", 3)
        released.set()
        await until(lambda: handled.count("new") >= 3)


@pytest.mark.parametrize("store", ["recover"], indirect=True)
async def test_a_group_that_started_at_the_end_skips_nothing_if_a_recovery_loses_its_start(store):
    handled, released = [], asyncio.Event()
    async with store.nodes.client() as client, Running() as running:
        await write(client.append, "old", 1)
        await store.save()

        @client.consumer("billing", prefix="order-", start="end")
        async def handle(event, context):
            handled.append(event.json())
            await released.wait()

        running.start(handle)
        await until(lambda: handle.partitions)
        await write(client.append, "lost", 1)
        await until(lambda: handled)
        await store.go_back()
        await write(client.append, "new", 3)
        released.set()
        await until(lambda: handled == ["lost", "new", "new", "new"])


@pytest.mark.parametrize("has_worked", [False, True])
async def test_a_mark_elsewhere_tells_a_lost_group_from_a_new_one(tmp_path, has_worked):
    store, handled = Store(tmp_path, "recover", partitions=2), []
    name = next(n for n in map(str, range(99)) if partition_of(n, 2) == partition_of(f"$group/{n}", 2) == 0)
    await store.start()
    try:
        await store.save()
        await store.go_back()
        async with store.nodes.client() as client, Running() as running:
            if has_worked:
                await client.move_marks(1, [(f"group/{name}", 0, 3)])
            await client.append(name, NewEvent.json("T", "before"))

            @client.consumer(name, start="end")
            async def handle(event, context):
                handled.append(event.json())

            running.start(handle)
            await until(lambda: handle.partitions)
            await client.append(name, NewEvent.json("T", "after"))
            await until(lambda: "after" in handled)
            assert ("before" in handled) == has_worked
    finally:
        await store.nodes.stop()


@pytest.mark.parametrize("store", ["recover"], indirect=True)
async def test_the_reset_after_a_recovery_skips_nothing(store):
    async with store.nodes.client() as client:
        await write(client.append, "old", 3)
        await client.group("billing").skip(0, 2)
        for start, position in (("end", 2), ("beginning", 0)):
            await client.group("billing").reset(start, only_back=True)
            assert (await client.read_mark(0, "group/billing")).position == position


@pytest.mark.parametrize(("how", "imported"), [("restore", Section(9, 9)), ("recover", None)])
async def test_the_progress_of_an_import_ends_with_the_recovery_of_any_partition(tmp_path, how, imported):
    store = Store(tmp_path, how, partitions=2)
    await store.start()
    try:
        async with store.nodes.client() as client:
            await ExportMark(client, "file", 2).move(Section(9, 9))
        await store.save()
        await store.go_back()
        async with store.nodes.client() as client:
            assert await ExportMark(client, "file", 2).read(again=False) == imported
    finally:
        await store.nodes.stop()


class Delay:
    """Holds back a client's writes that have a chosen mark, as an outage would. They arrive even if their
    sender has given up, as a member does when another of its writes meets the new history first."""

    def __init__(self, client, is_chosen):
        self.began, self._ends, self._arrived = asyncio.Event(), asyncio.Event(), asyncio.Event()
        send = client._append

        async def delayed(dispatcher, request, *rest, **named):
            if self._ends.is_set() or not any(map(is_chosen, request.marks)):
                return await send(dispatcher, request, *rest, **named)
            self.began.set()
            sending = asyncio.create_task(late(dispatcher, request, *rest, **named))
            await asyncio.shield(asyncio.gather(sending, return_exceptions=True))
            return sending.result()

        async def late(*given, **named):
            await self._ends.wait()
            try:
                return await send(*given, **named)
            finally:
                self._arrived.set()

        client._append = delayed

    async def end_after_recovery(self, store, client):
        await until(self.began.is_set)
        await store.go_back()
        await write(client.append, "new", 5)
        self._ends.set()
        await until(self._arrived.is_set)


@pytest.mark.parametrize("store", ["recover"], indirect=True)
@pytest.mark.parametrize("delayed", ["position", "parking"])
async def test_a_write_of_a_member_that_arrives_after_a_recovery_skips_no_new_event(store, delayed):
    handled, released = [], asyncio.Event()
    async with store.nodes.client() as client, Running() as running:

        @client.consumer("billing", prefix="order-", retry=Backoff(attempts=1), poison="park")
        async def handle(event, context):
            handled.append(event.json())
            if handled == ["lost"] * 3:
                if delayed == "parking":
                    raise ValueError
                await released.wait()

        name = "group/billing" if delayed == "position" else "group/billing/parking"
        delay = Delay(client, lambda mark: len(handled) == 3 and mark.name == name)
        await store.save()
        await write(client.append, "lost", 3)
        running.start(handle)
        await delay.end_after_recovery(store, client)
        released.set()
        await until(lambda: handled.count("new") >= 5)
        assert await client.group("billing").parked() == []


@pytest.mark.parametrize("store", ["recover"], indirect=True)
@pytest.mark.parametrize("change", [("reset", "end"), ("skip", 0, 4)], ids=str)
async def test_a_change_of_a_group_that_arrives_after_a_recovery_is_rejected(store, change):
    await store.save()
    async with store.nodes.client() as client:
        await write(client.append, "lost", 3)
        delay = Delay(client, lambda mark: True)
        changing = asyncio.create_task(getattr(client.group("billing"), change[0])(*change[1:]))
        await delay.end_after_recovery(store, client)
        with pytest.raises(HistoryChanged):
            await changing
        assert (await client.read_mark(0, "group/billing")).position == 0


@pytest.mark.parametrize("store", ["recover"], indirect=True)
async def test_an_export_does_not_continue_past_lost_events(store, tmp_path):
    async def export(form):
        command = [
            "export",
            "--format",
            form,
            str(tmp_path / form),
            "--config",
            str(tmp_path / "first.yaml"),
        ]
        command = [sys.executable, "-m", "allsource", *command]
        return await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=120)

    await store.save()
    async with store.nodes.client() as client:
        lost = [(STREAM, [NewEvent.json("T", "lost") for _ in range(3)], "any")]
        await client.append_many(lost, timestamp=datetime(2021, 3, 4, tzinfo=UTC))
        for form in ("jsonl", "parquet"):
            assert (await export(form)).returncode == 0
        shutil.rmtree(max((tmp_path / "parquet").iterdir()))  # as if that export had been killed
        await store.go_back()
        await write(client.append, "new", 1)  # fewer than the export has passed
    for form in ("jsonl", "parquet"):
        refused = await export(form)
        assert refused.returncode != 0
        assert "history_changed" in refused.stderr


@pytest.mark.parametrize("store", ["recover"], indirect=True)
@pytest.mark.parametrize("first_is_released", [False, True])
async def test_a_re_created_cluster_rejects_the_cursors_tokens_and_rows_of_the_old_one(
    store, monkeypatch, first_is_released
):
    if first_is_released:  # such a cluster has no history of its own
        with monkeypatch.context() as patch:
            patch.setattr(assembly, "_founding_history", lambda context: ORIGIN)
            await store.re_create()
    with closing(sqlite3.connect(":memory:")) as db:
        db.execute("CREATE TABLE seen (era)")
        async with store.nodes.client() as client:
            token, old = await write(client.append, "old", 2), await cursors(client)
        await count(store, db, 2)
        await store.re_create()
        async with store.nodes.client() as client:
            await write(client.append, "new", 3)
            await check_rejected(client, old)
            with pytest.raises(HistoryChanged):
                await client.read_stream(STREAM, consistency="local", token=token)
        with pytest.raises(HandlerFailed) as refused:
            await count(store, db, 3)
        assert (refused.value.details["reason"], seen(db)) == ("history_changed", ["old"] * 2)


@pytest.mark.parametrize("store", ["restore"], indirect=True)
async def test_cursors_and_rows_without_a_history_are_valid_in_the_founding_one(store):
    """The library of commit 103af6a stores them so."""

    def unnamed(texts):
        sources = [Selection(**selection).sources(1) for selection in SELECTIONS]
        return [write_cursor(read_cursor(*pair)) for pair in zip(texts, sources, strict=True)]

    with closing(sqlite3.connect(":memory:")) as db:
        db.execute("CREATE TABLE seen (era)")
        async with store.nodes.client() as client:
            await write(client.append, "old", 2)
            kept = unnamed(await cursors(client))
        await count(store, db, 2)
        with db:
            db.execute("UPDATE allsource_marks SET lineage = NULL")
        await store.save()
        async with store.nodes.client() as client:
            await write(client.append, "lost", 2)
            assert (await follow(client, {}, after=kept[0]))[0] == ["lost"] * 2
            lost = unnamed(await cursors(client))
        await store.go_back()
        async with store.nodes.client() as client:
            await write(client.append, "new", 3)
            await check_cursors(client, kept, lost)
        await count(store, db, 5)
        assert seen(db) == ["old"] * 2 + ["new"] * 3


@pytest.mark.parametrize("scavenges", [False, True])
async def test_deleted_events_do_not_move_a_fork(tmp_path, scavenges):
    async with RocksDBEventStreamRepository(tmp_path / "original") as events:
        await write(events.append, "old", 4)
        kept = await cursors(events)
        await events.checkpoint(tmp_path / "copy")
        await write(events.append, "lost", 1)
        lost = await cursors(events)
    async with RocksDBEventStreamRepository(
        tmp_path / "copy", restore=True, deduplication_window_s=0
    ) as events:
        await write(events.append, "deleted", 3)
        await write(events.append, "new", 3)
        await events.truncate(STREAM, before=8)
        if scavenges:
            await events.scavenge()
        await check_cursors(events, kept, lost)


async def test_a_checkpoint_that_is_opened_as_a_repository_starts_a_history(tmp_path):
    async with RocksDBEventStreamRepository(tmp_path / "original") as events:
        await write(events.append_to_stream, "old", 2)
        kept = await cursors(events)
        await events.checkpoint(tmp_path / "copy")
        await write(events.append_to_stream, "lost", 2)
        lost = await cursors(events)
    async with RocksDBEventStreamRepository(tmp_path / "copy", restore=True) as events:
        await write(events.append_to_stream, "new", 3)
        await check_cursors(events, kept, lost)
