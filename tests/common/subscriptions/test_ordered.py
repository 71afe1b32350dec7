"""`OrderedSubscription` over a fake feed: unavailable partitions, restores, idleness and closing."""

import asyncio
import logging
import time

import pytest

from allsource.common.subscriptions import ordered
from allsource.common.subscriptions.ordered import OrderedSubscription
from allsource.common.subscriptions.subscription import Subscription
from allsource.storage.model.errors import AccessDenied, HistoryChanged, NoOwner
from allsource.storage.model.events import JSON, Event
from allsource.storage.model.history import CONTINUED, Fork, current_history
from allsource.storage.model.reads.subscriptions import EventSource, Selection, Span
from tests.storage.ordering_contract import numbers_in, take
from tests.waiting import until


class Store:
    """Three partitions. The data of each event is its timestamp."""

    partition_count = 3
    is_closed = False

    def __init__(self) -> None:
        self.logs: list[list[Event]] = [[], [], []]
        self.lineages: list[tuple[Fork, ...]] = [(), (), ()]
        self.errors: dict[int, Exception] = {}
        self.reads = self.polls = 0
        self._changed = asyncio.Event()

    def append(self, partition: int, *times: int) -> None:
        for time_us in times:
            at = len(self.logs[partition]) + 1
            self.logs[partition].append(
                Event("s", at, partition, at, time_us, bytes(16), "T", b"%d" % time_us, b"", JSON)
            )
        self._changed.set()
        self._changed = asyncio.Event()

    def restore(self, partition: int, kept: int) -> None:
        del self.logs[partition][kept:]
        self.lineages[partition] = (Fork(kept, 77, CONTINUED),)
        self.append(partition)

    async def follow(self, source, first, selection, limit, *, waits, history) -> Span:
        partition, log = source.partition, self.logs[source.partition]
        self.reads, self.polls = self.reads + (not waits), self.polls + waits
        while True:
            if partition in self.errors:
                raise self.errors[partition]
            if history != current_history(self.lineages[partition]):
                raise HistoryChanged("restored")
            if not waits or first <= len(log):
                events = log[first - 1 :][:limit]
                return Span(first, first + len(events), len(log), events)
            await self._changed.wait()

    async def newest(self, source: EventSource) -> int:
        return len(self.logs[source.partition])

    async def lineage(self, source, known=()):
        return self.lineages[source.partition]

    def subscribe(self, **options) -> OrderedSubscription:
        return OrderedSubscription(self, Selection(ordered=True), **options)


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch) -> Store:
    monkeypatch.setattr("allsource.storage.ordered_reader.LATE_S", 0.02)
    monkeypatch.setattr(ordered, "_RESTART_S", 0.0)
    return Store()


async def test_a_reader_waits_for_an_unavailable_partition_and_says_so(store, caplog) -> None:
    store.append(0, 2)
    store.append(1, 1)
    store.errors[1] = NoOwner("no leader")
    async with store.subscribe() as events:
        taking = asyncio.create_task(take(events, 2))
        await until(lambda: events.waiting_for == (1,) and bool(caplog.records))
        assert (taking.done(), events.trouble is not None) == (False, True)
        store.errors.clear()
        assert numbers_in(await taking) == [1, 2]
        assert (events.waiting_for, events.trouble) == ((), None)
    [warning] = [record for record in caplog.records if record.levelno == logging.WARNING]
    assert (warning.name, "partition 1" in warning.getMessage()) == ("allsource.reader", True)


async def test_a_caller_that_blocks_the_loop_gets_no_warning(store, caplog, monkeypatch) -> None:
    follow = store.follow

    async def slow(*arguments, **options) -> Span:
        for _ in range(5):
            await asyncio.sleep(0)
        return await follow(*arguments, **options)

    monkeypatch.setattr(store, "follow", slow)
    monkeypatch.setattr("allsource.storage.ordered_reader.LATE_S", 0.3)
    store.append(0, 1, 2)
    async with store.subscribe(page=1) as events:
        await take(events, 1)
        time.sleep(0.31)  # noqa: ASYNC251
        await take(events, 1)
    assert caplog.records == []


async def test_a_permanent_error_ends_the_iteration(store) -> None:
    store.append(0, 1)
    store.errors[2] = AccessDenied("no grant")
    async with store.subscribe() as events:
        with pytest.raises(AccessDenied):
            await take(events, 1)


async def test_an_idle_reader_only_polls_and_an_event_costs_one_round(store) -> None:
    async with store.subscribe() as events:
        first = await anext(events.batches())
        assert (first.events, first.caught_up) == ([], True)
        taking = asyncio.create_task(take(events, 1))
        await until(lambda: store.polls == 3)
        assert store.reads == 3
        store.append(1, 5)
        assert numbers_in(await taking) == [5]
        assert (store.reads, store.polls) == (6, 4)


async def test_a_batch_has_several_partitions_and_the_cursor_after_it(store) -> None:
    store.append(0, 1, 4)
    store.append(2, 2, 3)
    async with store.subscribe() as events:
        assert numbers_in(await take(events, 1)) == [1]
        read: list[Event] = []
        async for batch in events.batches():
            read += batch.events
            if batch.caught_up:
                break
    assert numbers_in(read) == [2, 3, 4]
    store.append(1, 5)
    async with store.subscribe(after=batch.cursor) as events:
        assert numbers_in(await take(events, 1)) == [5]


async def test_a_restore_that_loses_delivered_events_raises_with_a_cursor(store) -> None:
    store.append(0, 1, 2)
    async with store.subscribe() as events:
        await take(events, 2)
        store.restore(0, 1)
        store.append(0, 7, 8)
        with pytest.raises(HistoryChanged) as raised:
            await take(events, 1)
    async with store.subscribe(after=raised.value.details["cursor"]) as events:
        assert numbers_in(await take(events, 2)) == [7, 8]


async def test_a_restore_that_loses_only_a_fetched_event_is_not_an_error(store, monkeypatch) -> None:
    follow = store.follow

    async def restoring(*arguments, **options) -> Span:
        span = await follow(*arguments, **options)
        if numbers_in(span.events) == [50]:
            store.restore(0, 1)
            store.append(0, 10)
        return span

    monkeypatch.setattr(store, "follow", restoring)
    store.append(0, 1)
    async with store.subscribe() as events:
        assert numbers_in(await take(events, 1)) == [1]
        store.append(0, 50)
        assert numbers_in(await take(events, 1)) == [10]


async def test_a_timeout_loses_no_event_and_closing_ends_a_waiting_iteration(store) -> None:
    tasks = asyncio.all_tasks()
    for number in range(30):
        store.append(number % 3, number + 1)
    read: list[Event] = []
    async with store.subscribe(page=1) as events:
        while len(read) < 30:
            taking = asyncio.create_task(take(events, 1))
            for _ in range(len(read) % 3 + 1):
                await asyncio.sleep(0)
            taking.cancel()
            [outcome] = await asyncio.gather(taking, return_exceptions=True)
            read += outcome if isinstance(outcome, list) else []
        assert numbers_in(read) == list(range(1, 31))
        rest = asyncio.ensure_future(anext(aiter(events), None))
        await until(lambda: store.polls >= 3)
    assert await rest is None
    await until(lambda: asyncio.all_tasks() <= tasks)


@pytest.mark.parametrize("kind", [Subscription, OrderedSubscription])
async def test_a_pause_within_an_iteration_repeats_no_event(store, kind) -> None:
    store.append(0, 1, 2, 3, 4)
    async with kind(store, Selection()) as subscription:
        events = aiter(subscription)
        read = [await anext(events) for _ in range(2)]
        await subscription.pause()
        subscription.resume()
        await asyncio.sleep(0)  # the fetching starts
        store.append(0, 5)
        read += [await anext(events) for _ in range(3)]
    assert numbers_in(read) == [1, 2, 3, 4, 5]


@pytest.mark.parametrize("resumes", [True, False])
async def test_an_iteration_in_another_task_waits_through_a_pause(store, resumes) -> None:
    async with store.subscribe() as subscription:
        reading = asyncio.ensure_future(anext(aiter(subscription), None))
        await until(lambda: store.polls)
        await subscription.pause()
        store.append(1, 7)
        if resumes:
            subscription.resume()
        else:
            await subscription.close()
        assert await reading == (store.logs[1][0] if resumes else None)
