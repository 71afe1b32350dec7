"""How an embedded store groups its appends into writes and syncs, and where it syncs and compresses."""

import asyncio
import threading
from collections.abc import Sequence
from contextlib import ExitStack
from datetime import timedelta
from functools import partial
from itertools import count
from socket import socketpair

import pytest

from allsource import BlockingRepository, Condition, Match, NewEvent, StreamAppend, Timer, open_repository
from allsource.storage.embedded import group_sync, log_engine
from allsource.storage.embedded.group_sync import LONE_SYNCS_MIN, QUICK_US
from allsource.storage.embedded.log_writer import ENTRY_APPENDS_MAX
from allsource.storage.memory import MemoryStorage
from allsource.storage.model.chunks import ZSTD, pack_events
from allsource.storage.model.deletion.deletions import decode_state
from allsource.storage.model.deletion.retention import RetentionPolicy
from allsource.storage.model.errors import (
    ConditionFailed,
    DiskFull,
    InvalidRequest,
    OutcomeUnknown,
    StorageFault,
    WrongExpectedVersion,
)
from allsource.storage.model.log import PartitionWrite
from allsource.storage.model.partition import PARTITION_COUNT, deletions_stream, partition_of
from allsource.storage.model.times import as_datetime
from tests.support.backends import log_repository
from tests.waiting import DEADLINE_S, block_calls, until


class Disk(MemoryStorage):
    """Records its writes, and the thread of each sync. Its clock advances only during a sync."""

    sync_is_short = False
    now_us = 1
    sync_us = 100
    refusals = 0
    sync_error: BaseException | None = None

    def __init__(self) -> None:
        super().__init__()
        self.writes: list[Sequence[PartitionWrite]] = []
        self.syncs: list[str] = []

    def write(self, writes: Sequence[PartitionWrite]) -> None:
        if self.refusals:
            self.refusals -= 1
            raise DiskFull("nothing was written")
        super().write(writes)
        if writes[0].entries[0].appends:
            self.writes.append(writes)

    def sync(self) -> None:
        self.syncs.append("thread" if threading.current_thread().name == "allsource-sync" else "loop")
        self.now_us += self.sync_us
        error, self.sync_error = self.sync_error, None
        if error is not None:
            raise error
        super().sync()

    def last_entries(self):
        return [entry for write in self.writes[-1] for entry in write.entries]


@pytest.fixture
def disk(monkeypatch) -> Disk:
    disk = Disk()
    monkeypatch.setattr(group_sync, "_now_us", lambda: disk.now_us)
    return disk


def event() -> NewEvent:
    return NewEvent.json("Tested", 1)


def large() -> list[NewEvent]:
    return [NewEvent.json("Tested", "x" * 1000) for _ in range(300)]


def many(count: int = 5000) -> list[NewEvent]:
    return [event() for _ in range(count)]


async def outcomes(*calls):
    return await asyncio.gather(*calls, return_exceptions=True)


# -- one write for all appends that wait


async def test_concurrent_appends_share_one_write_and_one_sync(disk):
    async with log_repository(lambda: disk) as events:
        results = await asyncio.gather(*(events.append(f"s-{n}", event()) for n in range(64)))
        assert (len(disk.writes), len(disk.syncs)) == (1, 1)
        assert len(disk.last_entries()) == len({result.partition for result in results})


async def test_appends_of_one_write_build_on_each_other_in_small_entries(disk):
    async with log_repository(lambda: disk) as events:
        sent = [event() for _ in range(2 * ENTRY_APPENDS_MAX + 1)]
        results = await asyncio.gather(*(events.append("a{t}", each, n) for n, each in enumerate(sent)))
        assert len(disk.writes) == 1
        assert [len(entry.appends) for entry in disk.last_entries()] == [ENTRY_APPENDS_MAX] * 2 + [1]
        assert [(e.id, e.position, e.tag_number, e.timestamp_us) for e in await events.read_tag("t")] == [
            (each.id, result.first_position, result.tag_number, result.timestamp_us)
            for each, result in zip(sent, results, strict=True)
        ]


async def test_a_decision_sees_the_appends_that_are_not_written_yet(disk):
    async with log_repository(lambda: disk) as events:
        sent, unused = event(), Condition(Match(["seat"]))
        first, again = await outcomes(events.append("a", sent, 0), events.append("a", sent, 0))
        assert (again.duplicate, again.first_position) == (True, first.first_position)
        _, lost = await outcomes(*(events.append("b", event(), 0) for _ in range(2)))
        assert isinstance(lost, WrongExpectedVersion)
        _, lost = await outcomes(
            *(events.append(f"{n}{{t}}", event(), labels=["seat"], fail_if=unused) for n in range(2))
        )
        assert isinstance(lost, ConditionFailed)
        assert len(disk.syncs) == 3, "a rejection waits for the sync of its cause, and needs no other"
        await asyncio.gather(
            events.append("c", event()), events.delete("c"), events.append("c", event(), "no_stream")
        )
        assert [each.version for each in await events.read_stream("c")] == [2]
        assert len(disk.writes) == 4
        [record] = await events.read_stream(deletions_stream(partition_of("c"), PARTITION_COUNT))
        assert [each.type for each in decode_state(record.metadata).taken] == [sent.type]


async def test_a_failed_write_fails_its_appends_and_decides_nothing(disk):
    async with log_repository(lambda: disk) as events:
        disk.refusals, sent = 1, event()
        one, other, rival = await outcomes(
            events.append("a", event(), 0), events.append("b", sent, 0), events.append("a", event(), 0)
        )
        assert (type(one), type(other), rival.first_position) == (DiskFull, DiskFull, 1)
        assert not (await events.append("b", sent, 0)).duplicate


async def test_a_cancelled_caller_leaves_no_gap(disk):
    async with log_repository(lambda: disk) as events:
        first, second = (asyncio.create_task(events.append("a", event(), n)) for n in range(2))
        await asyncio.sleep(0)
        first.cancel()
        await second
        assert [each.version for each in await events.read_stream("a")] == [1, 2]


async def test_delays_and_given_times_survive_later_appends_of_the_write(disk):
    clock = count(10**15, 10)
    async with log_repository(lambda: disk, clock_us=lambda: next(clock)) as events:
        given, timed, later = await asyncio.gather(
            events.append_many([StreamAppend("a", event())], timestamp=as_datetime(5)),
            events.append("a", event(), timers=[Timer("t", timedelta(seconds=1), event())]),
            events.append("a", event()),
        )
        (timer,) = await events.timers("a")
        assert (given.timestamp_us, timer.due_us) == (5, timed.timestamp_us + 1_000_000)
        assert (later.timestamp_us > timed.timestamp_us, len(disk.writes)) == (True, 1)


@pytest.mark.parametrize("make", [event, large, many])
async def test_closing_stores_the_appends_that_have_begun(disk, make):
    async with log_repository(lambda: disk) as events:
        appending = asyncio.create_task(events.append("a", make()))
        await asyncio.sleep(0)
    assert ((await appending).first_position, len(disk.writes)) == (1, 1)


# -- a lone caller


def run_alone(disk: Disk, scenario) -> None:
    """Run `scenario` on a new loop of asyncio, after a lone caller has begun to sync there."""

    async def main() -> None:
        async with log_repository(lambda: disk) as events:
            for _ in range(LONE_SYNCS_MIN + 1):
                await events.append("a", event())
            assert disk.syncs == ["thread"] * LONE_SYNCS_MIN + ["loop"]
            disk.syncs.clear()
            await scenario(events)

    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        runner.run(main())


@pytest.mark.parametrize("other", ["task", "timer", "callback", "socket", "timeout"])
def test_a_loop_with_other_work_never_waits_for_the_disk(disk, other):
    async def scenario(events) -> None:
        loop = asyncio.get_running_loop()
        with ExitStack() as stack:
            if other == "task":
                stack.callback(asyncio.create_task(asyncio.Event().wait()).cancel)
                await asyncio.sleep(0)
            elif other == "timer":
                loop.call_later(3600, print)
            elif other == "callback":
                loop.call_soon(int)
            elif other == "socket":
                reader, _ = map(stack.enter_context, socketpair())
                loop.add_reader(reader, print)
                stack.callback(loop.remove_reader, reader)
            await events.append("a", event(), timeout_s=DEADLINE_S if other == "timeout" else None)
        assert disk.syncs == ["thread"]

    run_alone(disk, scenario)


def test_a_slow_sync_sends_the_next_ones_to_the_thread(disk):
    async def scenario(events) -> None:
        disk.sync_us = QUICK_US + 1
        for _ in range(2 * LONE_SYNCS_MIN):
            await events.append("a", event())
        assert disk.syncs == ["loop"] + ["thread"] * (2 * LONE_SYNCS_MIN - 1)

    run_alone(disk, scenario)


def test_a_sync_that_fails_on_the_loop_is_never_retried(disk):
    async def scenario(events) -> None:
        disk.sync_error = OSError("EIO")
        with pytest.raises(OutcomeUnknown):
            await events.append("a", event())
        with pytest.raises(StorageFault):
            await events.append("a", event())
        assert disk.syncs == ["loop"]

    run_alone(disk, scenario)


def test_a_sync_that_is_interrupted_on_the_loop_is_left_to_the_thread(disk):
    async def scenario(events) -> None:
        disk.sync_error, sent = KeyboardInterrupt(), event()
        with pytest.raises(KeyboardInterrupt):
            await events.append("a", sent)
        assert (await events.append("a", sent)).duplicate
        assert disk.syncs == ["loop", "thread"]

    run_alone(disk, scenario)


def test_the_blocking_repository_syncs_on_its_own_loop(disk):
    with BlockingRepository(log_repository(lambda: disk)) as events:
        for _ in range(10 * LONE_SYNCS_MIN):
            events.append("a", event())
        assert "loop" in disk.syncs


# -- large appends


async def test_reads_run_and_later_appends_wait_while_a_large_event_is_compressed(disk, monkeypatch):
    begun, go_on = block_calls(monkeypatch, log_engine, "compress_chunks")

    def huge():
        return [NewEvent.json("Tested", "x" * 100_000) for _ in range(3)]

    async with log_repository(lambda: disk) as events:
        await events.append("b", event())
        sent = huge()
        calls = (
            events.append("a", sent, 0),
            events.append("a", event(), 3),
            events.append("a", huge(), "no_stream"),
            events.append("a", huge(), 4),
            events.truncate("a", 3, expected_version=7),
        )
        tasks = [asyncio.create_task(call) for call in calls]
        try:
            assert await asyncio.to_thread(begun.wait, DEADLINE_S)
            sent.clear()
            tasks.pop(2).cancel()
            assert len(await events.read_stream("b")) == 1
            assert not any(task.done() for task in tasks)
        finally:
            go_on.set()
        await asyncio.gather(*tasks)
        assert len(await events.read_stream("a")) == 5
        first = disk.writes[1][0].entries[0].parts[0]
        assert {chunk.codec for chunk in first.chunks} == {ZSTD}


async def test_other_tasks_run_between_the_chunks_that_are_compressed(disk, monkeypatch):
    turns, at_each_chunk, compress = 0, [], log_engine.compress_chunks

    def counted(chunks):
        at_each_chunk.append(turns)
        return compress(chunks)

    monkeypatch.setattr(log_engine, "compress_chunks", counted)
    async with log_repository(lambda: disk) as events:
        appending = asyncio.create_task(events.append("a", sent := large()))
        while not appending.done():
            turns += 1
            await asyncio.sleep(0)
        assert disk.last_entries()[0].content(0) == [list(pack_events(sent))]
    assert len(set(at_each_chunk)) >= 5


async def test_reads_run_between_the_steps_of_a_large_append_and_see_all_of_it_or_nothing():
    async with open_repository("memory://") as events:
        await events.append("a", event())
        sent, seen = many(), []
        ids = [each.id for each in sent]
        appending = asyncio.gather(events.append("a", sent, 1), events.append("a", event(), 5001))
        while not appending.done():
            await asyncio.sleep(0)
            sent.clear()
            seen.append(len(await events.read_stream("a", limit=None)))
        await appending
        assert seen.count(1) >= 5
        assert set(seen) <= {1, 5001, 5002}
        assert [each.id for each in await events.read_stream("a", limit=None)][1:-1] == ids


@pytest.mark.parametrize("steps", range(1, 9))
async def test_a_large_append_that_is_cancelled_at_any_step_is_atomic(steps):
    async with open_repository("memory://") as events:
        sent = many(3000)
        first, later = (asyncio.create_task(events.append("a", some)) for some in (sent, event()))
        for _ in range(steps):
            await asyncio.sleep(0)
        first.cancel()
        was_stored = {1: False, 3001: True}[(await later).first_position]
        assert (await events.append("a", sent)).duplicate == was_stored
        assert len(await events.read_stream("a", limit=None)) == 3001


async def test_the_steps_do_not_change_the_stored_chunks(disk):
    async with log_repository(lambda: disk) as events:
        parts = {"a{t}": many(2500), "b{t}": many(3), "c{t}": many(1025)}
        await events.append_many([StreamAppend(stream, sent) for stream, sent in parts.items()])
        (entry,) = disk.last_entries()
        assert entry.content(0) == [list(pack_events(sent)) for sent in parts.values()]


@pytest.mark.parametrize("make", [large, many])
async def test_an_invalid_large_append_is_rejected_and_holds_nothing_up(disk, make):
    async with log_repository(lambda: disk) as events:
        refused, stored = await outcomes(events.append("a", make() * 2), events.append("a", event(), 0))
        assert (type(refused), stored.first_position) == (InvalidRequest, 1)


@pytest.mark.parametrize("first_size", [1, 2000])
async def test_no_append_overtakes_the_search_for_a_condition(monkeypatch, first_size):
    monkeypatch.setattr("allsource.storage.reading.conditions.WORK_MAX", 1)
    async with open_repository("memory://") as events:
        for _ in range(20):
            await events.append("old{t}", NewEvent.json("Old"))
        never = Condition([Match(types=["Never"])])
        appends = asyncio.gather(
            events.append("other", [NewEvent.json("T") for _ in range(first_size)]),
            *[
                events.append("a{t}", NewEvent.json("T"), n, fail_if=None if n % 2 else never)
                for n in range(4)
            ],
        )
        await asyncio.sleep(0)
    assert [result.streams[0].last_version for result in (await appends)[1:]] == [1, 2, 3, 4]


def test_a_write_from_another_loop_fails_at_once_and_stores_nothing(disk):
    events = log_repository(lambda: disk)
    with asyncio.Runner() as own:
        own.run(events.__aenter__())
        try:
            with pytest.raises(InvalidRequest, match="another event loop"):
                asyncio.run(asyncio.wait_for(events.append("a", NewEvent.json("T")), DEADLINE_S))
            own.run(events.append("a", NewEvent.json("T"), "no_stream"))
            assert len(asyncio.run(events.read_stream("a"))) == 1
        finally:
            own.run(events.__aexit__(None, None, None))


def test_timers_fire_after_the_loop_that_set_the_first_one_has_ended():
    events = asyncio.run(open_repository("memory://").__aenter__())

    async def set_timer(name, delay):
        await events.append("s", [], timers=[Timer(name, delay, NewEvent.json("Due"))])

    async def fire():
        await set_timer("now", timedelta(0))
        async with asyncio.timeout(DEADLINE_S), events.subscribe(stream="s") as fired:
            await anext(aiter(fired))
        await events.__aexit__(None, None, None)

    asyncio.run(set_timer("later", timedelta(days=1)))
    asyncio.run(fire())


def test_loops_can_take_turns_with_a_store_that_needs_no_sync():
    async def append_three():
        await asyncio.gather(*[events.append("a", NewEvent.json("T")) for _ in range(3)])

    events = asyncio.run(open_repository("memory://").__aenter__())
    asyncio.run(append_three())
    assert len(asyncio.run(events.read_stream("a"))) == 3
    asyncio.run(events.__aexit__(None, None, None))


def test_scavenging_continues_in_the_next_loop(tmp_path, monkeypatch):
    monkeypatch.setattr("allsource.storage.upkeep.scheduler.INTERVAL_S", 0.01)
    events = asyncio.run(open_repository(f"rocksdb://{tmp_path}?durability=os").__aenter__())

    async def expire():
        version = (
            (await events.append("s", [NewEvent.json("T") for _ in range(2000)])).streams[0].last_version
        )
        async with asyncio.timeout(DEADLINE_S):
            while (await events.stream_info("s")).first_version < version:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        await events.scavenge()

    try:
        asyncio.run(events.set_retention([RetentionPolicy("s", max_count=1)]))
        for _ in range(2):
            asyncio.run(expire())
    finally:
        asyncio.run(events.__aexit__(None, None, None))


def test_retention_runs_although_each_loop_is_shorter_than_its_interval(monkeypatch):
    now_s = 0
    monkeypatch.setattr("allsource.storage.upkeep.scheduler.INTERVAL_S", 3600)
    monkeypatch.setattr("allsource.storage.upkeep.scheduler.monotonic", lambda: now_s)
    events = asyncio.run(open_repository("memory://").__aenter__())

    async def write():
        await events.append("s", [NewEvent.json("T") for _ in range(2000)])
        await asyncio.sleep(0)

    async def expire():
        await write()
        async with asyncio.timeout(DEADLINE_S):
            while (await events.stream_info("s")).first_version == 1:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        await events.__aexit__(None, None, None)

    asyncio.run(events.set_retention([RetentionPolicy("s", max_count=1)]))
    asyncio.run(write())
    now_s = 3600
    asyncio.run(expire())


def test_a_loop_that_ends_with_large_appends_in_flight_blocks_no_later_one():
    async def interrupted():
        large = [events.append(f"s{n}", [event() for _ in range(2000)]) for n in range(20)]
        await asyncio.gather(events.append("a", event(), 7), *large)

    events = asyncio.run(open_repository("memory://").__aenter__())
    with pytest.raises(WrongExpectedVersion):
        asyncio.run(interrupted())
    assert not asyncio.run(events.append("a", event(), 0, timeout_s=DEADLINE_S)).duplicate
    asyncio.run(events.__aexit__(None, None, None))


async def test_a_second_loop_does_not_wait_behind_a_large_append(disk, monkeypatch):
    begun, go_on = block_calls(monkeypatch, log_engine, "compress_chunks")
    async with log_repository(lambda: disk) as events:
        large = asyncio.create_task(events.append("a", [NewEvent.json("T", "x" * 300_000)]))
        await until(begun.is_set)
        try:
            for write in (partial(events.append, "a", event()), partial(events.delete, "a")):
                with pytest.raises(InvalidRequest):
                    await asyncio.to_thread(asyncio.run, write(timeout_s=DEADLINE_S))
        finally:
            go_on.set()
        await large
