"""Timers in an embedded store: reopening, and the removal of their data from the files."""

import asyncio
from datetime import timedelta
from random import Random

import pytest

from allsource import InMemoryEventStreamRepository, NewEvent, Timer, open_repository
from allsource.storage.model.errors import Corrupt
from allsource.storage.model.events import BINARY
from allsource.storage.model.partition import partition_of
from allsource.storage.upkeep import scheduler
from tests.storage.repository_backend import Clock
from tests.storage.timer_contract import NEVER, NOW, after_firing, event, names, timer
from tests.storage.timer_log_contract import records_in
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.long


@pytest.mark.parametrize("operation", ["erase", "delete", "erase_by_label"])
async def test_no_file_holds_the_timers_of_a_removed_stream(tmp_path, operation):
    markers = [Random(seed).randbytes(24) for seed in range(4)]
    pending, fired, cancelled, kept = (NewEvent("Due", data, encoding=BINARY) for data in markers)

    def stored():
        content = b"".join(path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())
        return [marker in content for marker in markers]

    async with open_repository(f"rocksdb://{tmp_path}") as events:
        timers = [("pending", NEVER, pending), ("fired", NOW, fired), ("cancelled", NEVER, cancelled)]
        await events.append("a{1}", [], timers=[Timer(*fields, ["ada"]) for fields in timers])
        await events.append("b{1}", [], timers=[Timer("kept", NEVER, kept)])
        await events.append("a{1}", [], cancel_timers=["cancelled"])
        await after_firing(events, "a{1}", "pending")
        assert stored() == [True] * 4
        await getattr(events, operation)(["ada"] if operation == "erase_by_label" else "a{1}")
        await events.scavenge()
        assert stored() == [False, False, False, True]


@pytest.mark.parametrize("lookup", ["mark_names", "place_of_append"])
async def test_a_corrupt_partition_does_not_hold_up_the_timers_of_others(monkeypatch, caplog, lookup):
    monkeypatch.setattr("allsource.storage.embedded.firing.AFTER_FAILURE_S", 0.01)
    damaged, intact = sorted("ab", key=partition_of)
    clock, events = Clock(), open_repository("memory://")
    events._engine._clock_us = clock
    async with events:
        for stream in (damaged, intact):
            await events.append(stream, [], timers=[timer("t", timedelta(milliseconds=10))])
        original = getattr(events._engine._storage, lookup)

        def failing(partition, *arguments):
            if partition == partition_of(damaged):
                raise Corrupt("a damaged index")
            return original(partition, *arguments)

        with monkeypatch.context() as patch:
            patch.setattr(type(events._engine._storage), lookup, staticmethod(failing))
            clock.now += timedelta(hours=1)
            assert len(await after_firing(events, intact)) == 1
            assert await names(events, damaged) == ["t"]
        assert len(await after_firing(events, damaged)) == 1
    assert "a damaged index" in caplog.text


async def test_superseded_timer_records_are_removed_in_the_background(monkeypatch):
    monkeypatch.setattr(scheduler, "INTERVAL_S", 0.01)
    async with InMemoryEventStreamRepository(deduplication_window_s=0) as events:
        for name in "abc":
            await events.append("a", [], timers=[timer(name)])
        async with asyncio.timeout(DEADLINE_S):
            while len(records_in(events._engine._storage.entries(partition_of("a"), 1, 99, 1 << 20))) > 1:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        assert await names(events, "a") == ["a", "b", "c"]


async def test_a_checkpoint_fires_no_timer_whether_it_is_read_or_restored(tmp_path, caplog):
    clock = Clock()
    names_of_stores = "original", "copy", "copy?restore=true"
    original, read, copy = (open_repository(f"rocksdb://{tmp_path}/{name}") for name in names_of_stores)
    original._engine._clock_us = read._engine._clock_us = copy._engine._clock_us = clock
    async with original:
        hours = [timer(str(count), timedelta(hours=count)) for count in (1, 2)]
        await original.append("a", event(), timers=hours)
        await original.checkpoint(tmp_path / "copy")
    clock.now += timedelta(hours=1)
    async with read:
        assert read._engine._firing._task is None
    for store in (copy, read):
        async with store:
            await store.append("b", event())
            await store._engine._firing.round()
            assert (await names(store, "a"), await store.is_retention_suspended()) == (["1", "2"], True)
    assert "timers are due" in caplog.text


async def test_a_process_whose_clock_is_ahead_fires_nothing_early_in_postgres(postgres_url):
    async with open_repository(postgres_url) as events:
        await events.append("a", [], timers=[timer("now", NOW), timer("hour", timedelta(hours=1))])
        await events.append("b", [], timers=[timer("hour", timedelta(hours=1))])
        true_us = events._engine._clock_us
        events._engine._clock_us = lambda: true_us() + 86_400 * 10**6
        await events._engine._firing.round()
        assert len(await after_firing(events, "a", "hour")) == 1
        assert await names(events, "b") == ["hour"]


async def test_a_delay_from_a_process_whose_clock_is_behind_is_not_shortened_in_postgres(postgres_url):
    async with open_repository(postgres_url) as events:
        true_us = events._engine._clock_us
        events._engine._clock_us = lambda: true_us() - 86_400 * 10**6
        began_us = true_us()
        await events.append("a", [], timers=[timer("hour", timedelta(hours=1))])
        (pending,) = await events.timers("a")
        assert pending.due.timestamp() * 1e6 >= began_us + 3600 * 10**6


async def test_an_erasure_by_label_removes_a_cancelled_timer_without_a_notice(tmp_path):
    data = Random(0).randbytes(24)
    async with open_repository(f"rocksdb://{tmp_path}") as events:
        await events.append(
            "a", [], timers=[Timer("t", NEVER, NewEvent("Due", data, encoding=BINARY), ["ada"])]
        )
        await events.append("a", [], cancel_timers=["t"])
        await events.erase_by_label(["ada"])
        await events.scavenge()
        assert not any(data in path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())
        await events.append("a", event())
        async with events.subscribe(notices=True) as subscription:
            assert (await anext(aiter(subscription))).stream == "a"


@pytest.mark.parametrize("operation", ["erase", "delete", "erase_by_label"])
async def test_the_removal_of_a_stream_with_only_timers_has_the_current_time(operation):
    async with InMemoryEventStreamRepository() as events:
        first = await events.append("a", [], timers=[timer("t", labels=["ada"])])
        await getattr(events, operation)(["ada"] if operation == "erase_by_label" else "a")
        times = [
            each.timestamp_us for each in events._engine._storage.entries(first.partition, 1, 99, 1 << 20)
        ]
        assert times == sorted(times)
        assert times[-1] > first.timestamp_us


async def test_scavenging_that_is_due_while_a_store_closes_logs_no_failure(monkeypatch, caplog):
    monkeypatch.setattr(scheduler, "INTERVAL_S", 0)
    async with open_repository("memory://") as events:
        await events.append("a", [], timers=[timer("pending", NEVER)])  # it starts both background tasks
    assert not caplog.records
