"""`Subscription`: an endless iterator over the events of one source, or of all partitions merged.

Each source has a task that requests the next span from its `Feed` and retries after errors, so a node
failure causes a pause, never a gap. Spans are delivered in arrival order. Events of one partition, and
therefore of one stream or tag, stay in order; events of different partitions interleave.

Each request names the history that the source follows. When a restore or a forced recovery has started
another one, the subscription fetches the source's lineage. It continues if everything that it has read
still exists, and raises `HistoryChanged` if not. It raises the same for a cursor of another store, and for
one that is past the end of its source.

Deleted events are covered and counted like any others (`Span.deleted`). Feeds supply deletion records as
events, so that coverage stays exact; the subscription removes them unless its selection asks for notices.
It reports no deleted events where it can tell that none of them is a loss (`losses`).

Backpressure: sources stop fetching while more than `HELD_BYTES_MAX` is buffered. Each may still have one
page in flight.
"""

import asyncio
import random
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from datetime import datetime
from functools import partial
from types import TracebackType
from typing import Literal, NamedTuple, Protocol, Self

from allsource.common.subscriptions.loops import AsyncLoop, Unfinished
from allsource.common.subscriptions.losses import Losses
from allsource.storage.model.arguments import describe_value, whole_number
from allsource.storage.model.backoff import backoff_s
from allsource.storage.model.errors import (
    AllsourceError,
    Corrupt,
    EventsDeleted,
    HistoryChanged,
    InvalidRequest,
    Overloaded,
    Unavailable,
)
from allsource.storage.model.events import Event
from allsource.storage.model.history import (
    ORIGIN,
    Lineage,
    common_end,
    current_history,
    founding_of,
    lineage_in,
)
from allsource.storage.model.partition import SYSTEM_PREFIX
from allsource.storage.model.printable import pluralize
from allsource.storage.model.reads.notices import only_notices, without_records
from allsource.storage.model.reads.subscriptions import (
    Cursor,
    Delivery,
    EventSource,
    Selection,
    Span,
    names_history,
    read_cursor_and_lineages,
    size_of,
    write_cursor,
    write_cursors,
)
from allsource.storage.model.stream_names.prefixes import each_prefix
from allsource.storage.model.times import as_microseconds

type Start = Literal["beginning", "end"] | datetime

type OnDeleted = Literal["skip", "raise"]

HELD_BYTES_MAX = 16 << 20
"""The memory limit for events that are fetched but not yet delivered."""
PAGE_EVENTS = 1000
"""The number of events per request."""

_BACKOFF_S = 0.02
_BACKOFF_MAX_S = 1.0
_UNREADABLE_MAX = 8
"""How many invalid spans in a row are retried. Another replica may have the data intact."""


class Feed(Protocol):
    """Where spans come from."""

    @property
    def partition_count(self) -> int: ...

    @property
    def is_closed(self) -> bool:
        """Whether the feed is permanently closed."""
        ...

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
        """Return at most `limit` events from the number `first` on.

        If there are none, return an empty span: at once, or after a long poll if `waits` is true. Raises
        `Unavailable` for temporary errors, and `HistoryChanged` unless `history` is the current one.
        """
        ...

    async def lineage(self, source: EventSource, known: Lineage = ()) -> Lineage:
        """The source's forks, including every one from before this call. May return `known` if that ends in
        the current history."""
        ...

    async def newest(self, source: EventSource) -> int:
        """The number of the newest event, or 0. It reflects every append acknowledged before this call."""
        ...

    async def time_at(self, source: EventSource, number: int) -> int:
        """When the first event from this number on that is not deleted was appended, in microseconds since
        1970. `NUMBER_MAX` if there is none."""
        ...

    async def deletion_records(
        self, partition: int, version: int, limit: int, history: int
    ) -> tuple[list[Event], int]:
        """A linearizable page of the partition's deletion records, backward from `version` (0: the newest),
        and the version at which the next page starts (0: none). It omits the records of streams that the
        user may not read. Raises `HistoryChanged` like `follow`, and `NotFound` if there never was one."""
        ...


class Batch(NamedTuple):
    """Events in order: of one partition, unless the subscription is `ordered`. A batch without events only
    advances the cursor."""

    events: list[Event]
    cursor: str
    """Pass it as `after` to resume after these events."""
    caught_up: bool
    """Whether no later events existed when the batch was created."""

    @property
    def deleted(self) -> int:
        """How many events this batch passed over because they were deleted before they could be read."""
        count: int = getattr(self, "_deleted", 0)
        return count

    def passing_over(self, deleted: int) -> Batch:
        """The same batch with this count of `deleted` events."""
        if deleted == self.deleted:
            return self
        batch = _BatchWithDeleted(*self)
        batch._deleted = deleted
        return batch


class _BatchWithDeleted(Batch):
    """Holds the count outside the tuple, which programs unpack into three names."""

    _deleted: int


class Subscription:
    """An ordered, resumable iterator over stored and new events.

    Use it in `async with`. Iterate over either the subscription or `batches()`, not both at once. After a
    `break` or a timeout, a new iteration continues after the last delivered event. `close` and the end of
    the block end the iteration.

    With `on_deleted="raise"`, the iteration raises `EventsDeleted` when it reaches deleted events. To
    continue, iterate again, or subscribe after the `cursor` in the error's details.
    """

    def __init__(
        self,
        feed: Feed,
        selection: Selection,
        *,
        after: str = "",
        start: Start = "beginning",
        page: int = PAGE_EVENTS,
        on_deleted: OnDeleted = "skip",
        prefetch_bytes: int | None = None,
    ) -> None:
        """Start after the cursor `after`, or else at `start`. `page` is the number of events per request,
        and `prefetch_bytes` replaces `HELD_BYTES_MAX`. Raises `InvalidRequest`."""
        if not isinstance(after, str):
            raise InvalidRequest(f"after must be a cursor, which is a string, not {describe_value(after)}")
        check_start(start)
        check_on_deleted(on_deleted)
        if after and start != "beginning":
            raise InvalidRequest("a subscription begins after a cursor, or at a start: give one of them")
        self._feed = feed
        self._selection = selection
        self._after = after
        self._page = page
        self._start = start
        self._raises_on_deleted = on_deleted == "raise"
        self._located: set[EventSource] = set()
        """The sources in which `_span` has located deleted events."""
        self.separates_deleted = self._raises_on_deleted
        """Set it before opening to get spans that have either events or deleted events."""
        self.counts_all_deleted = any(
            each.startswith(SYSTEM_PREFIX) for each in each_prefix(selection.prefix)
        )
        """Set it before opening to count every deleted position, even that of a snapshot."""
        self.is_loss: Callable[[EventSource, Span], Awaitable[bool]] | None = None
        """Set it before opening to decide whether a span's deleted events are reported."""
        self._losses: dict[EventSource, Losses] = {}
        self._reported: Span | None = None
        """The span for which `EventsDeleted` was raised last."""
        self.deleted = 0
        """How many deleted events the subscription has passed over."""
        self._partition_count = 0
        self._sources: dict[int, EventSource] = {}
        """By partition. No selection has two sources in one."""
        self._cursor: Cursor = {}
        self._lineages: dict[EventSource, Lineage] = {}
        """The lineages of the sources that have forks."""
        self._unnamed: set[EventSource] = set()
        """If the cursor names no history, the sources for which the feed has not responded yet."""
        self.trusts_cursor = False
        """Set it before opening to accept the numbers in `after` in the current history, whichever it
        is."""
        self._founding: Lineage = ()
        """See `expect_founding`."""
        self._tasks: list[asyncio.Task[None]] = []
        self._ready: deque[tuple[EventSource, Span, int]] = deque()
        """The fetched spans, each with its `size_of`."""
        self._begun: tuple[EventSource, Span] | None = None
        self.unfinished = Unfinished()
        """What the application's loop has received last."""
        self._has_read = False
        """Until then, a standby means a wrong address, and not a failover."""
        self._changed = asyncio.Event()
        self._has_capacity = asyncio.Event()
        self._has_capacity.set()
        self.held_bytes_max = prefetch_bytes_of(prefetch_bytes)
        """The buffer limit. Lower it if several subscriptions share a memory budget."""
        self._held = 0
        self._at_end: set[EventSource] = set()
        self._failure: Exception | None = None
        self.is_closed = False
        """Whether `close` was called, or the `async with` has ended."""
        self._stops = 0
        """How often it was paused or closed. That ends the delivery in progress."""
        self.on_waiting: Callable[[tuple[int, ...]], None] | None = None
        """Receives `waiting_for` whenever that changes, in place of the log."""
        self.trouble: AllsourceError | None = None
        """The error that is currently delaying events, if any. The subscription retries indefinitely."""

    async def __aenter__(self) -> Self:
        self.is_closed, self.unfinished.firsts = False, ()
        self._partition_count = self._feed.partition_count
        sources = self._select_sources()
        self._sources = {source.partition: source for source in sources}
        if self._after:
            self._cursor, self._lineages = read_cursor_and_lineages(self._after, sources)
            self._unnamed = set() if names_history(self._after) else set(sources)
            if self._founding:
                self._lineages = dict.fromkeys(sources, self._founding) | self._lineages
        else:
            if self._start != "beginning":  # first, so that a concurrent fork is detected
                lineages = await asyncio.gather(*[self._feed.lineage(source) for source in sources])
                self._lineages = {
                    source: lineage for source, lineage in zip(sources, lineages, strict=True) if lineage
                }
            firsts = await asyncio.gather(
                *[first_of(self._feed, source, self._start) for source in sources]
            )
            self._cursor = dict(zip(sources, firsts, strict=True))
        self.resume()
        return self

    def _select_sources(self) -> list[EventSource]:
        return self._selection.sources(self._partition_count)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.unfinished.loop = None
        await self.close()

    async def close(self) -> None:
        """Stop fetching, and end the iteration, even if it waits in another task. `cursor` stays valid.
        It is safe to call twice."""
        self.is_closed = True
        self._stops += 1
        self._changed.set()
        try:
            await self._stop()
        finally:
            self._discard_buffer()
            self._failure = None  # its traceback holds this subscription

    async def pause(self) -> None:
        """Stop fetching until `resume`, and discard the buffered events."""
        self._stops += 1
        await self._stop()
        self._at_end.clear()
        self._discard_buffer()

    def _discard_buffer(self) -> None:
        self._at_end.difference_update([source for source, _, _ in self._ready])
        self._ready.clear()
        self._begun = None
        self._held = 0
        self._has_capacity.set()

    def resume(self) -> None:
        """Start fetching after the cursor."""
        if not self.is_closed:
            self._tasks = [asyncio.create_task(self._pull(source)) for source in self._cursor]

    async def _stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._tasks = []

    @property
    def cursor(self) -> str:
        """The position after the last delivered event or batch.

        It raises `InvalidRequest` once a loop was left from its body, by `break`, `return` or an exception,
        because that event or batch may not have been handled. The error's details have the cursors `before`
        and `after` it. If a generator iterates over the subscription, read the cursor in that generator.
        """
        if not self._cursor:
            raise InvalidRequest("this subscription is not open: use it in `async with`")
        lineages, unfinished = self._named_lineages(), self.unfinished
        after = write_cursor(self._cursor, lineages)
        if unfinished.firsts and not unfinished.is_caller_in_loop:
            raise unfinished.error(write_cursor(self._cursor | dict(unfinished.firsts), lineages), after)
        return after

    def _named_lineages(self) -> dict[EventSource, Lineage] | None:
        return None if len(self._unnamed) == len(self._cursor) else self._lineages

    def __aiter__(self) -> AsyncGenerator[Event]:
        return AsyncLoop(self.unfinished, self.each_event())

    async def each_event(self) -> AsyncGenerator[Event]:
        """The events, for a wrapper that creates the `AsyncLoop` itself."""
        unfinished = self.unfinished
        while delivery := await self.next_for_loop():
            stops = self._stops
            for event in delivery.events:
                if self._stops != stops:
                    break
                self.hand_out(event)
                yield event
                unfinished.firsts = ()
            else:
                self.passed_all(delivery)

    def batches(self) -> AsyncGenerator[Batch]:
        """Iterate over batches of events, each with its cursor. This is faster than event by event."""
        return AsyncLoop(self.unfinished, self._batches())

    async def _batches(self) -> AsyncGenerator[Batch]:
        while delivery := await self.next_for_loop():
            yield self.hand_out_batch(delivery)

    def hand_out(self, event: Event) -> None:
        """`passed_event` for an event that an application's loop receives next."""
        source = self._sources.get(event.partition) or next(iter(self._cursor))
        number = source.number_of(event)
        self.unfinished.firsts = ((source, number),)
        self._cursor[source] = number + 1

    def hand_out_batch(self, delivery: Delivery) -> Batch:
        """Pass a delivery, and return it as a batch for an application's loop."""
        self.unfinished.firsts = self.firsts_of(delivery.events)
        self.passed_all(delivery)
        cursor = write_cursor(self._cursor, self._named_lineages())
        return Batch(delivery.events, cursor, self.is_caught_up).passing_over(delivery.deleted)

    @property
    def is_caught_up(self) -> bool:
        """Whether no events were known beyond the last delivered one."""
        return not self._ready and len(self._at_end) == len(self._cursor)

    @property
    def waiting_for(self) -> tuple[int, ...]:
        """The partitions that hold up an ordered subscription, because they have not responded for a
        second. It is always empty without `ordered`."""
        return ()

    async def next_delivery(self) -> Delivery | None:
        """The next events, or the rest of a delivery that was only partly passed; None once the
        subscription is closed. The caller delivers them, and reports that with `passed_event` and
        `passed_all`."""
        if (fetched := await self.next_unless_closed()) is None:
            return None
        source, span = fetched
        return Delivery(span.events, {source.partition: span.next}, span.deleted)

    async def next_for_loop(self) -> Delivery | None:
        """`next_delivery` for an application's loop, which thereby has finished with the one before."""
        self.unfinished.firsts = ()
        return await self.next_delivery()

    def take_back(self, event: Event) -> str:
        """Move the cursor before the event that it has just passed, and that cannot be delivered. Returns
        the cursor after that event."""
        self.unfinished.firsts = ()
        after = self.cursor
        self._cursor.update(self.firsts_of([event]))
        return after

    def firsts_of(self, events: Sequence[Event]) -> list[tuple[EventSource, int]]:
        """Where the events of a delivery begin, in each of their sources."""
        if not self._selection.ordered:
            events = events[:1]
        firsts = []
        for partition, event in {event.partition: event for event in reversed(events)}.items():
            source = self._sources.get(partition) or next(iter(self._cursor))
            firsts.append((source, source.number_of(event)))
        return firsts

    def passed_event(self, event: Event) -> None:
        """Record that the next event of the current delivery was delivered."""
        source = self._sources.get(event.partition) or next(iter(self._cursor))  # a format-1 system stream
        self._cursor[source] = source.number_of(event) + 1

    def passed_events(self, events: Sequence[Event]) -> list[str]:
        """Like `passed_event` for each event. Returns the `cursor` after each."""
        if len(events) == 1:
            self.passed_event(events[0])
            return [self.cursor]
        cursors, last = write_cursors(self._cursor, self._named_lineages(), events)
        self._cursor.update(last)
        return cursors

    def passed_all(self, delivery: Delivery) -> None:
        """Record that the whole delivery was delivered."""
        for partition, following in delivery.ends.items():
            self._cursor[self._sources[partition]] = following

    def history_of(self, source: EventSource) -> int:
        """The history in which the source continues, as far as the subscription has learned."""
        return current_history(self._lineages.get(source, ()))

    def passed(self, source: EventSource, following: int) -> None:
        """Record that everything before the number `following` was delivered."""
        self._cursor[source] = following

    async def next_unless_closed(self) -> tuple[EventSource, Span] | None:
        """Like `next_unpassed`, but return None once the subscription is closed."""
        try:
            return None if self.is_closed else await self.next_unpassed()
        except InvalidRequest:
            if self.is_closed:
                return None
            raise

    async def next_unpassed(self) -> tuple[EventSource, Span]:
        """Like `next_span`, but first return the rest of a span that was only partly `passed`."""
        if self._begun is not None:
            source, span = self._begun
            first = self._cursor[source]
            if first < span.next:
                left = [event for event in span.events if source.number_of(event) >= first]
                deleted = span.deleted if first == span.first else 0
                return source, span._replace(first=first, events=left, deleted=deleted)
        self._begun = await self.next_span()
        return self._begun

    async def next_span(self) -> tuple[EventSource, Span]:
        """Return the next span. The caller delivers its events, and reports them with `passed`."""
        while not self._ready:
            if isinstance(self._failure, HistoryChanged):
                await self._add_cursor(self._failure)
            if self._failure is not None:
                raise self._failure
            if self.is_closed or not self._tasks:
                raise InvalidRequest(
                    "this subscription is not open: iterate over it within its `async with`"
                )
            self._changed.clear()
            await self._changed.wait()
            if self.is_closed:  # a span that has arrived meanwhile stays after the cursor
                raise InvalidRequest("this subscription was closed")
        source, span, size = self._ready[0]
        if span.deleted and self._raises_on_deleted and span is not self._reported:
            self._reported = span
            raise self._deleted_error(source, span)
        self._ready.popleft()
        self.deleted += span.deleted
        self._held -= size
        if self._held <= self.held_bytes_max:
            self._has_capacity.set()
        return source, span

    async def next_joined_span(self, events_max: int) -> Span:
        """For a single source: the next span, joined with those that are ready until it has `events_max`
        events. A span with deleted events stays separate."""
        _, span = await self.next_span()
        while (
            self._ready
            and len(span.events) < events_max
            and not (span.deleted or self._ready[0][1].deleted)
        ):
            _, later = await self.next_span()
            span = later._replace(first=span.first, events=span.events + later.events)
        return span

    def _deleted_error(self, source: EventSource, span: Span) -> EventsDeleted:
        after = write_cursor({**self._cursor, source: span.next}, self._lineages)
        return _events_deleted(source, span, after)

    async def _add_cursor(self, changed: HistoryChanged) -> None:
        if "newest" not in changed.details:
            changed.details["cursor"] = await self._rewound()

    async def _rewound(self) -> str | None:
        """The cursor without the events that were lost; None if the feed cannot say which those are."""
        cursor = dict(self._cursor)
        try:
            current = await asyncio.gather(*[self._feed.lineage(source) for source in cursor])
        except Unavailable:
            return None
        lineages = dict(zip(cursor, current, strict=True))
        for source, lineage in lineages.items():
            end = common_end(self._lineages.get(source, ()), cursor[source] - 1, lineage)
            if end is None:
                return None
            cursor[source] = end + 1
        return write_cursor(cursor, lineages)

    # -- fetching

    async def _pull(self, source: EventSource) -> None:
        first, waits = self._cursor[source], False  # no wait at first: `is_caught_up` needs an empty span
        trusted = self.trusts_cursor
        try:
            while True:
                if not self._has_capacity.is_set():
                    await self._has_capacity.wait()
                    waits = False  # events may have been appended and erased meanwhile
                span = await self._span(source, first, self._page, waits=waits, trusted=trusted)
                trusted = False
                first, waits = span.next, span.reaches_the_end
                if span.reaches_the_end:
                    self._at_end.add(source)
                else:
                    self._at_end.discard(source)
                for piece in self._deliverable(source, span):
                    size = size_of(piece.events)
                    self._held += size
                    self._ready.append((source, piece, size))
                if self._held > self.held_bytes_max:
                    self._has_capacity.clear()
                self._changed.set()
        except Exception as error:
            self._failure = error
            self._changed.set()
            for task in self._tasks:  # buffered spans are delivered first, then the failure
                if task is not asyncio.current_task():
                    task.cancel()

    def _deliverable(self, source: EventSource, span: Span) -> list[Span]:
        """A checked span as the subscriber gets it."""
        if span.next == span.first:
            return [span]
        pieces = span.split_at_deleted(source, self._selection) if self.separates_deleted else [span]
        if self._selection.notices:
            return [piece._replace(events=only_notices(piece.events)) for piece in pieces]
        if not self._selection.hides_records:
            return pieces
        count = self._partition_count
        return [
            piece._replace(events=without_records(piece.events, source.partition, count))
            for piece in pieces
        ]

    async def _span(
        self, source: EventSource, first: int, limit: int, *, waits: bool, trusted: bool
    ) -> Span:
        """Fetch the next span. A filter hides where its deleted events are, so it is shortened until
        `EventsDeleted` can name their place: a reader that resumes after that must not meet them again.
        That takes several reads, and a reader that iterates on does not need it for later errors."""
        span = await self._any_span(source, first, limit, waits=waits, trusted=trusted)
        is_filtered = not self._selection.matches_all
        while span.deleted and self._raises_on_deleted and is_filtered and source not in self._located:
            if limit == 1 or not span.events:
                self._located.add(source)
                break
            limit = max(1, min(limit, len(span.events)) // 2)
            span = await self._any_span(source, first, limit, waits=False, trusted=False)
        return span

    async def _any_span(
        self, source: EventSource, first: int, limit: int, *, waits: bool, trusted: bool
    ) -> Span:
        """Fetch the next span, retrying temporary errors indefinitely. Raises permanent errors."""
        failures = unreadable = 0
        while True:
            try:
                span = await self._follow(source, first, limit, waits=waits, trusted=trusted)
                span.check(source, first, self._selection)
                if first > span.newest + 1 and first > (newest := await self._feed.newest(source)) + 1:
                    raise _ahead_of_store(source, first - 1, newest)  # and not only of a lagging replica
                if span.deleted and not await self._may_have_lost(source, span):
                    span = span._replace(deleted=0)
            except (Unavailable, Corrupt) as error:
                unreadable += isinstance(error, Corrupt)
                is_misdirected = error.details.get("reason") == "standby" and not self._has_read
                if self._feed.is_closed or unreadable > _UNREADABLE_MAX or is_misdirected:
                    raise
                self.trouble = error.with_traceback(None)
            else:
                self.trouble, self._has_read = None, True
                if not (failures and waits and span.events) or self._selection.ordered:
                    return span
                waits = False  # a long poll's replica may lack an erasure from during the outage
                continue
            failures += 1
            await asyncio.sleep(backoff_s(failures, _BACKOFF_S, _BACKOFF_MAX_S, random.random()))

    async def _may_have_lost(self, source: EventSource, span: Span) -> bool:
        """Whether the deleted events of a span must be reported."""
        if self.is_loss is not None:
            return await self.is_loss(source, span)
        if self.counts_all_deleted or source.kind != "partition":
            return True
        if source not in self._losses:
            read = partial(self._feed.deletion_records, source.partition)
            self._losses[source] = Losses(read, self._selection.prefix)
        try:
            return await self._losses[source].are_possible(span.first, self._lineages.get(source, ()))
        except Unavailable as error:
            if self._raises_on_deleted or isinstance(error, Overloaded):
                raise  # the span is read again, so that an election does not stop the subscriber
            return True  # a count that is too high is better than no events without a leader

    async def _follow(
        self, source: EventSource, first: int, limit: int, *, waits: bool, trusted: bool
    ) -> Span:
        """One span from the feed, in the current history. Raises `HistoryChanged` if events before `first`
        were lost, unless `first` is `trusted`."""
        while True:
            history = self.history_of(source)
            try:
                span = await self._feed.follow(
                    source, first, self._selection, limit, waits=waits, history=history
                )
            except HistoryChanged as changed:
                changed.__traceback__ = None  # a cycle in the feed may keep it, and so these frames
                # A replica that lags may list fewer forks than the subscription knows.
                lineage = lineage_in(changed.details) if history == ORIGIN else ()
            else:
                self._unnamed.discard(source)
                return span
            lineage = lineage or await self._feed.lineage(source)
            if current_history(lineage) == history:
                raise Unavailable(f"a replica of {source} has not caught up with a restore or recovery yet")
            if source in self._unnamed:  # the other sources most likely have the same founding
                self._lineages.update(dict.fromkeys(self._unnamed, founding_of(lineage)))
                self._unnamed.remove(source)
            end = common_end(self._lineages.get(source, ()), first - 1, lineage)
            if end != first - 1 and not trusted:
                raise _history_changed(source, first - 1, end)
            self._lineages[source] = lineage


def expect_founding(subscription: Subscription, lineage: Lineage) -> None:
    """Before a subscription opens after a cursor, give it a lineage of its store. Otherwise the first read
    of a source for which the cursor has none names no history, and has to be repeated."""
    subscription._founding = founding_of(lineage)


def _history_changed(source: EventSource, last: int, end: int | None) -> HistoryChanged:
    what = f"event {last}, which the cursor has passed, is of a history that this store does not have"
    if end is not None:
        what = f"events {end + 1} to {last}, which the cursor has passed, were lost"
    return HistoryChanged(
        f"{source} was restored, recovered or re-created: {what}. Rebuild what you derived from the events "
        "and subscribe from the beginning; or, to keep it, continue after the `cursor` in this error's "
        "details if there is one",
        partition=source.partition,
    )


def _events_deleted(source: EventSource, span: Span, after: str) -> EventsDeleted:
    return EventsDeleted(
        f"{source}: {pluralize(span.deleted, 'event was', 'events were')} deleted, from number"
        f" {span.first} on, before this subscriber got there. To continue, subscribe after the `cursor` in"
        ' this error\'s details, or with on_deleted="skip"',
        count=span.deleted,
        partition=source.partition,
        last=span.next - 1,
        cursor=after,
    )


def _ahead_of_store(source: EventSource, last: int, newest: int) -> HistoryChanged:
    return HistoryChanged(
        f"{source} ends at {newest}, but the cursor has passed event {last}: the cursor belongs to another"
        " store, or this store is an older copy. Rebuild what you derived from the events and subscribe"
        " from the beginning",
        partition=source.partition,
        newest=newest,
        cursor=None,
    )


def check_start(start: object) -> None:
    """Raise `InvalidRequest` unless `start` is a valid starting point."""
    if isinstance(start, datetime):
        as_microseconds(start)
    elif start not in ("beginning", "end"):
        raise InvalidRequest(f'start must be "beginning", "end" or a datetime, not {describe_value(start)}')


def check_on_deleted(on_deleted: object) -> None:
    """Raise `InvalidRequest` unless `on_deleted` is one of its two values."""
    if on_deleted not in ("skip", "raise"):
        raise InvalidRequest(f'on_deleted must be "skip" or "raise", not {describe_value(on_deleted)}')


def prefetch_bytes_of(prefetch_bytes: int | None) -> int:
    """Validate a reader's memory limit. None means `HELD_BYTES_MAX`."""
    return HELD_BYTES_MAX if prefetch_bytes is None else whole_number("prefetch_bytes", prefetch_bytes)


async def first_of(feed: Feed, source: EventSource, start: Start) -> int:
    """The number of the first event from `start` on, or the next number if there is none yet."""
    if start == "beginning":
        return 1
    low, high = 1, await feed.newest(source) + 1
    if not isinstance(start, datetime):
        return high
    time_us = as_microseconds(start)
    while low < high:  # timestamps never decrease on a source
        middle = (low + high) // 2
        if await feed.time_at(source, middle) < time_us:
            low = middle + 1
        else:
            high = middle
    return low
