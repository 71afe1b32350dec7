"""`Subscription` over a fake feed: errors, stale replicas, gaps and backpressure."""

import asyncio
from collections.abc import Callable
from datetime import UTC, datetime

import pytest

from allsource.common.subscriptions import subscription as module
from allsource.common.subscriptions.subscription import Subscription
from allsource.storage.model.errors import (
    AllsourceError,
    Corrupt,
    HistoryChanged,
    NoOwner,
    NotFound,
    Unavailable,
)
from allsource.storage.model.events import Event
from allsource.storage.model.history import FOUNDED, Fork, current_history
from allsource.storage.model.reads.subscriptions import EventSource, Selection, Span, write_cursor
from tests.support.cursors import cursor_after
from tests.waiting import until


class Log:
    """Partitions of numbered events, each timestamped with its position in seconds. Tests can alter
    responses."""

    def __init__(self, partitions: int = 1) -> None:
        self.partition_count = partitions
        self.is_closed = False
        self.events: list[list[Event]] = [[] for _ in range(partitions)]
        self.news = asyncio.Event()
        self.asked: list[tuple[int, int]] = []
        self.page = 10
        self.spoil: Callable[[Span], Span] = lambda span: span

    def append(self, partition: int, count: int, size: int = 1, metadata: bytes = b"") -> None:
        of = self.events[partition]
        for position in range(len(of) + 1, len(of) + count + 1):
            raw, time_us = b"x" * size, position * 10**6
            of.append(
                Event("s", position, partition, position, time_us, bytes(16), "T", raw, metadata, 1, 0)
            )
        self.news.set()
        self.news = asyncio.Event()

    async def follow(
        self,
        source: EventSource,
        first: int,
        selection: Selection,
        limit: int,
        *,
        waits: bool,
        history: int,
    ) -> Span:
        self.asked.append((source.partition, first))
        of = self.events[source.partition]
        while len(of) < first:
            await self.news.wait()
        found = of[first - 1 : first - 1 + min(limit, self.page)]
        return self.spoil(Span(first, first + len(found), len(of), found))

    async def newest(self, source: EventSource) -> int:
        return len(self.events[source.partition])

    async def lineage(self, source, known=()):
        return ()

    async def time_at(self, source: EventSource, number: int) -> int:
        return self.events[source.partition][number - 1].timestamp_us


async def take(subscription: Subscription, count: int) -> list[tuple[int, int]]:
    found: list[tuple[int, int]] = []
    async with asyncio.timeout(60):
        async for event in subscription:
            found.append((event.partition, event.position))
            if len(found) == count:
                break
    return found


def positions(first: int, last: int, partition: int = 0) -> list[tuple[int, int]]:
    return [(partition, position) for position in range(first, last + 1)]


async def test_a_subscription_resumes_after_the_last_delivered_event() -> None:
    log = Log()
    log.append(0, 25)
    async with Subscription(log, Selection()) as events:
        assert await take(events, 13) == positions(1, 13)
        cursor = cursor_after(events)
    async with Subscription(log, Selection(), after=cursor) as events:
        later = asyncio.create_task(take(events, 14))
        await until(lambda: log.asked[-1] == (0, 26))
        log.append(0, 2)
        assert await later == positions(14, 27)


async def test_iterating_again_after_a_break_misses_nothing() -> None:
    log = Log()
    log.append(0, 25)
    async with Subscription(log, Selection()) as events:
        assert await take(events, 3) == positions(1, 3)
        assert await take(events, 3) == positions(4, 6)
        batch = await anext(events.batches())
        assert [event.position for event in batch.events] == [7, 8, 9, 10]
        assert await take(events, 15) == positions(11, 25)


async def test_start_positions() -> None:
    log = Log(2)
    log.append(0, 25)
    log.append(1, 3)
    for start, firsts in (
        ("beginning", (1, 1)),
        ("end", (26, 4)),
        (datetime.fromtimestamp(3, UTC), (3, 3)),
        (datetime.fromtimestamp(3.5, UTC), (4, 4)),
        (datetime.fromtimestamp(0, UTC), (1, 1)),
        (datetime.fromtimestamp(99, UTC), (26, 4)),
    ):
        log.asked.clear()
        async with Subscription(log, Selection(), start=start):  # type: ignore[arg-type]  # its type is wider
            await until(lambda: {partition for partition, _ in log.asked} == {0, 1})
            assert dict(reversed(log.asked)) == dict(enumerate(firsts)), start


async def test_batches_report_when_they_have_caught_up() -> None:
    log = Log(3)
    log.append(0, 25)
    log.append(1, 5)
    log.append(2, 1)
    seen = 0
    async with asyncio.timeout(60), Subscription(log, Selection()) as events:
        async for batch in events.batches():
            seen += len(batch.events)
            assert batch.caught_up == (seen == 31)
            assert batch.cursor == events.cursor
            if batch.caught_up:
                break


@pytest.mark.parametrize("error", [NoOwner("none"), Corrupt("a bad answer")])
async def test_a_transient_error_only_pauses_the_subscription(error: AllsourceError) -> None:
    log = Log()
    log.append(0, 3)
    troubles = [error] * 4

    def fail(span: Span) -> Span:
        if troubles:
            raise troubles.pop()
        return span

    log.spoil = fail
    async with Subscription(log, Selection()) as events:
        await until(lambda: events.trouble is error)
        assert await take(events, 3) == positions(1, 3)
        assert events.trouble is None


async def test_a_cursor_ahead_of_the_store_is_rejected_but_not_one_ahead_of_a_replica() -> None:
    class Lagging(Log):
        lagging = 2

        async def follow(self, source, first, selection, limit, *, waits, history):
            if self.lagging:
                self.lagging -= 1
                return Span(first, first, 3, [])
            return await super().follow(source, first, selection, limit, waits=waits, history=history)

    cursor = write_cursor({EventSource("partition", 0): 10}, {})
    log, older = Lagging(), Lagging()
    log.append(0, 10)
    older.append(0, 8)
    async with Subscription(log, Selection(), after=cursor) as events:
        assert await take(events, 1) == [(0, 10)]
    async with Subscription(older, Selection(), after=cursor) as events:
        with pytest.raises(HistoryChanged) as refused:
            await take(events, 1)
    assert refused.value.details == {"partition": 0, "newest": 8, "cursor": None}


async def test_a_subscription_reads_before_it_long_polls_even_after_a_pause() -> None:
    """A subscriber that has caught up is therefore notified at once."""
    log = Log()

    async def nothing(
        source: EventSource, first: int, selection: Selection, limit: int, *, waits: bool, history: int
    ) -> Span:
        if waits:
            await asyncio.Event().wait()
        return Span(first, first, 0, [])

    log.follow = nothing  # type: ignore[method-assign]
    async with Subscription(log, Selection()) as events, asyncio.timeout(60):
        for _ in range(2):
            await events.next_span()
            assert events.is_caught_up
            await events.pause()
            assert not events.is_caught_up
            events.resume()


@pytest.mark.parametrize("delay", ["backpressure", "outage"])
async def test_events_from_the_time_of_a_delay_do_not_come_from_a_long_poll(delay: str) -> None:
    """Any replica serves a long poll, including one that lacks the newest erasure."""
    errors = [Unavailable("no node is reachable")] * (delay == "outage")

    class Erased(Log):
        async def follow(self, source, first, selection, limit, *, waits, history):
            if waits and errors:
                raise errors.pop()
            span = await super().follow(source, first, selection, limit, waits=waits, history=history)
            return span if waits else span._replace(events=[e._replace(data=b"") for e in span.events])

    log = Erased()
    log.append(0, 1)
    limit = 1 if delay == "backpressure" else None
    async with Subscription(log, Selection(), prefetch_bytes=limit) as events, asyncio.timeout(60):
        await until(lambda: log.asked)
        log.append(0, 1)
        spans = [(await events.next_span())[1] for _ in range(2)]
    assert [event.data for span in spans for event in span.events] == [b"", b""]


async def test_a_permanent_error_is_raised() -> None:
    log = Log()
    log.append(0, 3)

    def fail(span: Span) -> Span:
        raise NotFound("gone")

    log.spoil = fail
    async with Subscription(log, Selection()) as events:
        with pytest.raises(NotFound):
            await take(events, 1)


class Busy(Log):
    """Its first partition always has more events, and the others cannot be read."""

    async def follow(
        self,
        source: EventSource,
        first: int,
        selection: Selection,
        limit: int,
        *,
        waits: bool,
        history: int,
    ) -> Span:
        if source.partition:
            raise NotFound("gone")
        return Span(first, first + 1, first + 1, [])


async def test_a_busy_partition_does_not_hide_a_failing_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(module, "HELD_BYTES_MAX", 10_000)
    async with Subscription(Busy(2), Selection(types=("T",))) as events:

        async def take_spans() -> None:
            for _ in range(1000):
                await events.next_span()
                assert len(events._ready) < 100, "spans without events are bounded too"
                await asyncio.sleep(0)

        with pytest.raises(NotFound):
            await take_spans()


async def test_a_closed_feed_ends_the_subscription() -> None:
    log = Log()

    def fail(span: Span) -> Span:
        raise NoOwner("closed")

    log.spoil, log.is_closed = fail, True
    log.append(0, 1)
    async with Subscription(log, Selection()) as events:
        with pytest.raises(NoOwner):
            await take(events, 1)


@pytest.mark.parametrize(
    "spoil",
    [
        lambda span: span._replace(events=span.events[1:]),
        lambda span: span._replace(events=span.events[:-1]),
        lambda span: span._replace(next=span.next + 1),
        lambda span: Span(span.first + 1, span.next, span.newest, span.events[1:]),
    ],
)
async def test_a_gap_is_never_delivered(
    spoil: Callable[[Span], Span], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "_BACKOFF_MAX_S", 0.001)
    log = Log()
    log.append(0, 5)
    log.spoil = spoil
    async with Subscription(log, Selection()) as events:
        with pytest.raises(Corrupt):
            await take(events, 1)


@pytest.mark.parametrize(("data", "metadata"), [(1000, 0), (1, 999)])
async def test_a_slow_reader_bounds_what_is_fetched(
    monkeypatch: pytest.MonkeyPatch, data: int, metadata: int
) -> None:
    monkeypatch.setattr(module, "HELD_BYTES_MAX", 100_000)
    log = Log()
    log.append(0, 1000, size=data, metadata=b"x" * metadata)
    async with Subscription(log, Selection()) as events:
        await until(lambda: len(log.asked) >= 8)
        for _ in range(100):
            await asyncio.sleep(0)
        assert len(log.asked) == 8, "eight pages of ten such events are more than may wait"
        assert await take(events, 1000) == positions(1, 1000)


async def test_events_discarded_during_a_pause_are_fetched_again() -> None:
    log = Log(2)
    log.append(0, 30)
    log.append(1, 30)
    async with Subscription(log, Selection()) as events:
        found = await take(events, 15)
        await events.pause()
        asked = len(log.asked)
        log.append(0, 10)
        assert len(log.asked) == asked, "it rests"
        events.resume()
        found += await take(events, 55)
    assert sorted(found) == positions(1, 40) + positions(1, 30, partition=1)


async def test_a_closed_subscription_leaves_nothing_running() -> None:
    log = Log(4)
    before = len(asyncio.all_tasks())
    async with Subscription(log, Selection()):
        await until(lambda: len(log.asked) == 4)
    assert len(asyncio.all_tasks()) == before


async def test_a_replica_that_has_not_reached_the_fork_does_not_reject_a_cursor():
    class Recovered(Log):
        lagging = 2

        async def follow(self, source, first, selection, limit, *, waits, history):
            if self.lagging:
                self.lagging -= 1
                raise HistoryChanged("this replica knows no such history")
            return await super().follow(source, first, selection, limit, waits=waits, history=history)

        async def lineage(self, source, known=()):
            return (Fork(1, 7),)

    log, source = Recovered(), EventSource("partition", 0)
    log.append(0, 4)
    cursor = write_cursor({source: 4}, {source: await log.lineage(source)})
    async with Subscription(log, Selection(), after=cursor) as events:
        assert await take(events, 1) == [(0, 4)]


async def test_a_cursor_without_a_history_is_valid_in_the_founding_of_each_partition():
    """If founders run different versions, only some partitions start a history."""
    lineages = [(Fork(0, 7, FOUNDED),), (), (Fork(0, 7, FOUNDED),)]

    class Mixed(Log):
        async def follow(self, source, first, selection, limit, *, waits, history):
            if history != current_history(lineages[source.partition]):
                raise HistoryChanged("another history")
            return await super().follow(source, first, selection, limit, waits=waits, history=history)

        async def lineage(self, source, known=()):
            return lineages[source.partition]

    log, sources = Mixed(3), Selection().sources(3)
    for partition in range(3):
        log.append(partition, 3)
    async with Subscription(log, Selection(), after=write_cursor(dict.fromkeys(sources, 3))) as events:
        assert sorted(await take(events, 3)) == [(0, 3), (1, 3), (2, 3)]
        assert cursor_after(events) == write_cursor(
            dict.fromkeys(sources, 4), dict(zip(sources, lineages, strict=True))
        )
