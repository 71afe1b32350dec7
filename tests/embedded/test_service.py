"""What a client needs from the embedded store beyond a repository's calls."""

import asyncio
import threading
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest

from allsource import Client, InvalidRequest, NewEvent, OutcomeUnknown, RetentionPolicy, Timer
from allsource.client.arguments import DescribeTimers
from allsource.client.client import without_maintenance
from allsource.client.paging import abandon
from allsource.cluster.protocol.requests import ClusterView, ReadPartition, ReadStream
from allsource.storage.embedded import group_sync, log_engine
from allsource.storage.embedded.log_engine import LogEngine
from allsource.storage.model.deletion.deletions import Deletion
from allsource.storage.model.errors import HistoryChanged, Overloaded
from allsource.storage.model.partition import partition_of
from allsource.storage.model.queries import MarksIn
from allsource.storage.rocksdb.storage import RocksStorage
from tests.support.erased_timers import leave_timers
from tests.waiting import DEADLINE_S, block_calls, until


@pytest.fixture
async def client():
    async with Client("memory://service", timeout_s=DEADLINE_S) as client:
        yield client


async def test_an_append_wakes_only_the_polls_of_its_partition(client, monkeypatch):
    reads, answer = [], LogEngine._answer
    monkeypatch.setattr(
        LogEngine, "_answer", lambda engine, read: reads.append(read) or answer(engine, read)
    )
    polls = [await client._start(ReadPartition(each, 1, local=True, waits=True), 600) for each in range(32)]
    await until(lambda: len(reads) == len(polls))
    await client.move_marks(0, [("mark", 0, 1)])
    partition = (await client.append("s", NewEvent.json("T"))).partition
    assert len((await polls.pop(partition).future).events()) == 1
    assert [read.partition for read in reads[32:]] == [partition]
    assert not any(poll.future.done() for poll in polls)
    abandon(polls)


async def test_a_poll_reports_the_events_that_its_filter_excludes(client, monkeypatch):
    monkeypatch.setattr(log_engine, "PASSED_OVER_S", 0.01)
    poll = await client._start(ReadPartition(partition_of("s"), 1, types=("U",), waits=True), 600)
    await client.cluster()
    await client.append("s", NewEvent.json("T"))
    page = await asyncio.wait_for(poll.future, DEADLINE_S)
    assert (page.slices, page.next_from) == ((), 2)


async def test_reads_and_marks_of_another_history_are_refused(client):
    with pytest.raises(HistoryChanged) as changed:
        await client._fetch(ReadPartition(0, 1, history=0), object)
    ((_, history),) = changed.value.details["forks"]
    with pytest.raises(HistoryChanged):
        await client.move_marks(0, MarksIn(0, [("mark", 0, 1)]))
    await client.move_marks(0, MarksIn(history, [("mark", 0, 1)]))


@pytest.mark.parametrize("stream", ["$cluster", "$audit", "$other"])
async def test_a_client_cannot_create_a_system_stream(client, stream):
    with pytest.raises(InvalidRequest):
        await client.append(stream, NewEvent.json("T"))


async def test_the_partitions_of_a_closed_client_are_free_at_once(client):
    async with Client("memory://service") as first:
        assert len((await first._beat("g", "first")).partitions) == 32
        assert (await client._beat("g", "second")).partitions == ()
    assert len((await client._beat("g", "second")).partitions) == 32


async def test_a_read_needs_no_thread_and_shows_only_durable_events(tmp_path, monkeypatch):
    async def read_without_thread():
        call = await client._start(ReadStream("s"), DEADLINE_S)
        is_sent = bool(client._dispatcher._unsent)
        return not is_sent, len((await call.future).events())

    disk = SimpleNamespace(sync=RocksStorage.sync)
    monkeypatch.setattr(RocksStorage, "sync", lambda storage: disk.sync(storage))
    async with Client(f"rocksdb://{tmp_path}", timeout_s=DEADLINE_S) as client, asyncio.timeout(DEADLINE_S):
        await client.append("s", NewEvent.json("T"))
        while await read_without_thread() != (True, 1):  # noqa: ASYNC110
            await asyncio.sleep(0.001)
        is_syncing, may_end = block_calls(monkeypatch, disk, "sync")
        appending = asyncio.create_task(client.append("s", NewEvent.json("T")))
        await until(is_syncing.is_set)
        reading = asyncio.create_task(read_without_thread())
        await client.cluster()
        assert not reading.done()
        may_end.set()
        assert await reading == (False, 2)
        await appending


async def test_an_import_can_skip_versions(client):
    await client._remove(Deletion("truncate", "s", before=6, skip_to=5), None)
    await client.append("s", NewEvent.json("T"), 5)
    assert [event.version for event in (await client.read_stream("s")).events] == [6]


async def test_late_timers_are_measured():
    async with without_maintenance(Client("memory://late")) as client:
        assert (await client._fetch(DescribeTimers(), ClusterView)).value == {"late_ms": 0}
        await client.append("s", [], timers=[Timer("t", timedelta(0), NewEvent.json("Due"))])
        client._dispatcher.engine._clock_us = lambda: int((datetime.now(UTC).timestamp() + 3600) * 1e6)
        assert (await client._fetch(DescribeTimers(), ClusterView)).value["late_ms"] >= 3_599_000


async def test_a_receipt_is_complete_when_no_file_has_the_data(tmp_path):
    async def final_receipt():
        receipt = await client.erasure_receipt(scavenge=True)
        while any(copy.is_in_progress for copy in receipt.copies):
            await asyncio.sleep(0.02)
            receipt = await client.erasure_receipt(receipt.receipt_id)
        return receipt

    def files_with_data():
        return [path for path in tmp_path.rglob("*") if path.is_file() and b"personal" in path.read_bytes()]

    address = f"rocksdb://{tmp_path}/store"
    async with Client(address, timeout_s=DEADLINE_S) as client, asyncio.timeout(DEADLINE_S):
        await leave_timers(client, "personal")
        assert not (await client.erasure_receipt()).is_complete
        assert files_with_data()
        (copy,) = (await final_receipt()).copies
        assert copy.problem.endswith(": 'leaks' of stream 'order', 'wanted' of stream 'order'")
        again = Timer("wanted", timedelta(days=1), NewEvent.json("T", 0))
        await client.append("order", [], timers=[again], cancel_timers=["leaks"])
        await client.erase("order", [4])  # it also covers the timers that have ended
        assert (await final_receipt()).copies[0].problem.endswith(": 'partly' of stream 'order'")
        await client.append("order", [], cancel_timers=["partly"])
        assert (await final_receipt()).is_complete
        assert files_with_data() == []
    async with Client(address) as client:
        assert (await client.erasure_receipt()).is_complete


async def test_inherited_policies_are_stored_again(client, monkeypatch):
    policies = [RetentionPolicy("log-", max_count=10)]
    await client.set_retention(policies)
    await client.set_retention(policies)
    monkeypatch.setattr(LogEngine, "has_inherited_policies", lambda _: True)
    await client.set_retention(policies)
    assert (await client._policies(None)).version == 2


async def test_a_hanging_disk_ends_a_lone_writers_append_at_its_timeout(tmp_path, monkeypatch):
    monkeypatch.setattr(group_sync, "LONE_SYNCS_MIN", 1)
    monkeypatch.setattr(group_sync, "QUICK_US", 10**9)
    sync, hangs, may_end = RocksStorage.sync, [], threading.Event()
    monkeypatch.setattr(
        RocksStorage, "sync", lambda self: (hangs and may_end.wait(DEADLINE_S), sync(self))[1]
    )
    async with Client(f"rocksdb://{tmp_path}/store", timeout_s=DEADLINE_S) as client:
        for _ in range(5):
            await client.append("s", NewEvent.json("T"))
        hangs.append(True)
        try:
            with pytest.raises((OutcomeUnknown, Overloaded)):
                await client.append("s", NewEvent.json("T"), timeout_s=0.2)
        finally:
            may_end.set()
