"""`Subscription`: the events of one track, or of all partitions merged, from a cursor on and without end.

Each track has a task that asks its `Feed` for the next span, from where the last one ended, and again when
there was trouble: the death of a node is a pause, never a gap. Spans are handed out in the order in which
they came, so events of one partition (so of one stream, of one tag) are in order, and those of several mix.

Each request names the history that the track follows. When a restore or a forced recovery has started
another one, the subscription fetches the track's lineage. It continues if everything that it has read still
exists, and raises `HistoryChanged` if not.

What was fetched and not taken yet is bounded: tracks ask no further while more than `HELD_BYTES_MAX` waits.
Each of them may have a page on its way then.
"""

from __future__ import annotations

import asyncio
import random
from collections import deque
from collections.abc import AsyncGenerator
from datetime import datetime
from types import TracebackType
from typing import Literal, NamedTuple, Protocol, Self, TypeAlias

from allsource.storage.model.arguments import shown
from allsource.storage.model.errors import (
    AllsourceError,
    Corrupt,
    HistoryChanged,
    InvalidRequest,
    Unavailable,
)
from allsource.storage.model.events import Event
from allsource.storage.model.history import Lineage, common_end, current_history
from allsource.storage.model.subscriptions import (
    Cursor,
    Selection,
    Span,
    Track,
    read_cursor_and_lineages,
    write_cursor,
)
from allsource.storage.model.times import as_microseconds

Start: TypeAlias = Literal["beginning", "end"] | datetime

HELD_BYTES_MAX = 16 << 20
"""Of events that were fetched and not taken yet, as they lie in memory."""
PAGE_EVENTS = 1000
"""Events that are asked for at a time."""

_EVENT_BYTES = 400
"""About what an event takes in memory besides its data and metadata; a span without any takes no more."""
_BACKOFF_S = 0.02
_BACKOFF_MAX_S = 1.0
_UNREADABLE_MAX = 8
"""Spans in a row that did not cover what was asked for. Another replica may have them whole."""


class Feed(Protocol):
    """Where spans come from."""

    @property
    def partition_count(self) -> int: ...

    @property
    def is_closed(self) -> bool:
        """Whether nothing will ever come again."""
        ...

    async def follow(
        self, track: Track, first: int, selection: Selection, limit: int, *, waits: bool, history: int
    ) -> Span:
        """What there is at or behind the number `first`, at most `limit` events. If there is nothing: an
        empty span at once, or, if it `waits`, what comes, or an empty span after a while. Raises
        `Unavailable` for what may pass, and `HistoryChanged` unless `history` is the current one."""
        ...

    async def lineage(self, track: Track, known: Lineage = ()) -> Lineage:
        """The track's forks, including every one from before this call. May return `known` if that ends in
        the current history."""
        ...

    async def newest(self, track: Track) -> int:
        """The number of the newest event, with every append seen that was acknowledged before; 0: none."""
        ...

    async def time_at(self, track: Track, number: int) -> int:
        """When the event of this number was appended, in microseconds since 1970."""
        ...


class Batch(NamedTuple):
    """Events of one partition, in order, perhaps none: then only the cursor has moved."""

    events: list[Event]
    cursor: str
    """Go on behind these events with `after=cursor`."""
    caught_up: bool
    """Whether there was nothing further when it was made."""


class Subscription:
    """See the module's page. Use it in `async with`, and iterate over it (`async for event in ...`) or over
    `batches()`, one at a time. After a `break` or a timeout, iterate again: it goes on where it stands."""

    def __init__(
        self,
        feed: Feed,
        selection: Selection,
        *,
        after: str = "",
        start: Start = "beginning",
        page: int = PAGE_EVENTS,
    ) -> None:
        """`after`: a cursor; without one it begins at `start`. `page`: events that are asked for at a time.
        Raises `InvalidRequest`."""
        if not isinstance(after, str):
            raise InvalidRequest(f"after must be a cursor, which is a string, not {shown(after)}")
        check_start(start)
        if after and start != "beginning":
            raise InvalidRequest("a subscription begins after a cursor, or at a start: give one of them")
        self._feed = feed
        self._selection = selection
        self._after = after
        self._page = page
        self._start = start
        self._cursor: Cursor = {}
        self._lineages: dict[Track, Lineage] = {}
        """Of the tracks that have forks."""
        self.trusts_cursor = False
        """Set before it is opened: the numbers in `after` count in the current history, whichever it is."""
        self._tasks: list[asyncio.Task[None]] = []
        self._ready: deque[tuple[Track, Span]] = deque()
        self._begun: tuple[Track, Span] | None = None
        self._news = asyncio.Event()
        self._room = asyncio.Event()
        self._room.set()
        self.held_bytes_max = HELD_BYTES_MAX
        """Less for one of several that share the room."""
        self._held = 0
        self._at_end: set[Track] = set()
        self._failure: Exception | None = None
        self.trouble: AllsourceError | None = None
        """Why nothing comes just now, if something is wrong. It is tried again without end."""

    async def __aenter__(self) -> Self:
        tracks = self._selection.tracks(self._feed.partition_count)
        if self._after:
            self._cursor, self._lineages = read_cursor_and_lineages(self._after, tracks)
        else:
            if self._start != "beginning":  # first: if a fork comes between, the numbers are refused
                found = await asyncio.gather(*[self._feed.lineage(track) for track in tracks])
                self._lineages = {track: one for track, one in zip(tracks, found, strict=True) if one}
            firsts = await asyncio.gather(*[first_of(self._feed, track, self._start) for track in tracks])
            self._cursor = dict(zip(tracks, firsts, strict=True))
        self.go_on()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._stop()

    async def rest(self) -> None:
        """Fetch nothing until `go_on`, and forget what was fetched and not given out yet."""
        await self._stop()
        self._ready.clear()
        self._at_end.clear()
        self._held = 0
        self._room.set()

    def go_on(self) -> None:
        """Fetch what comes behind the cursor."""
        self._tasks = [asyncio.create_task(self._pull(track)) for track in self._cursor]

    async def _stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._tasks = []

    @property
    def cursor(self) -> str:
        """Where it stands: behind the event, or the batch, that was given out last."""
        if not self._cursor:
            raise InvalidRequest("this subscription was not begun: use it in `async with`")
        return write_cursor(self._cursor, self._lineages)

    async def __aiter__(self) -> AsyncGenerator[Event, None]:
        while True:
            track, span = await self.next_unpassed()
            for event in span.events:
                self.passed(track, track.number_of(event) + 1)
                yield event
            self.passed(track, span.next)

    async def batches(self) -> AsyncGenerator[Batch, None]:
        """Events by the handful, with the cursor behind them: quicker than one by one."""
        while True:
            track, span = await self.next_unpassed()
            self.passed(track, span.next)
            yield Batch(span.events, write_cursor(self._cursor, self._lineages), self.is_caught_up)

    @property
    def is_caught_up(self) -> bool:
        """Whether there was nothing further behind what was given out last."""
        return not self._ready and len(self._at_end) == len(self._cursor)

    def history_of(self, track: Track) -> int:
        """The history in which the track continues, as far as the subscription has learned."""
        return current_history(self._lineages.get(track, ()))

    def passed(self, track: Track, following: int) -> None:
        """Everything before the number `following` was given out."""
        self._cursor[track] = following

    async def next_unpassed(self) -> tuple[Track, Span]:
        """As `next_span`, for those who may break off in the middle: what they did not pass comes again."""
        if self._begun is not None:
            track, span = self._begun
            first = self._cursor[track]
            if first < span.next:
                left = [event for event in span.events if track.number_of(event) >= first]
                return track, span._replace(first=first, events=left)
        self._begun = await self.next_span()
        return self._begun

    async def next_span(self) -> tuple[Track, Span]:
        """What comes next, for those who give out its events themselves, and say so (`passed`)."""
        while not self._ready:
            if isinstance(self._failure, HistoryChanged):
                self._failure.details["cursor"] = await self._rewound()
            if self._failure is not None:
                raise self._failure
            if not self._tasks:
                raise InvalidRequest(
                    "this subscription is not open: iterate over it within its `async with`"
                )
            self._news.clear()
            await self._news.wait()
        track, span = self._ready.popleft()
        self._held -= _size_of(span)
        if self._held <= self.held_bytes_max:
            self._room.set()
        return track, span

    async def _rewound(self) -> str | None:
        """The cursor without the events that were lost; None if the feed cannot say which those are."""
        cursor = dict(self._cursor)
        try:
            found = await asyncio.gather(*[self._feed.lineage(track) for track in cursor])
        except Unavailable:
            return None
        lineages = dict(zip(cursor, found, strict=True))
        for track, lineage in lineages.items():
            end = common_end(self._lineages.get(track, ()), cursor[track] - 1, lineage)
            if end is None:
                return None
            cursor[track] = end + 1
        return write_cursor(cursor, lineages)

    # -- fetching

    async def _pull(self, track: Track) -> None:
        first, waits = self._cursor[track], False  # that there is nothing now is news too: `is_caught_up`
        trusted = self.trusts_cursor
        try:
            while True:
                await self._room.wait()
                span = await self._span(track, first, waits=waits, trusted=trusted)
                trusted = False
                first, waits = span.next, span.reaches_the_end
                if span.reaches_the_end:
                    self._at_end.add(track)
                else:
                    self._at_end.discard(track)
                self._held += _size_of(span)
                if self._held > self.held_bytes_max:
                    self._room.clear()
                self._ready.append((track, span))
                self._news.set()
        except Exception as error:
            self._failure = error
            self._news.set()
            for task in self._tasks:  # what they have brought is given out, and then the failure
                if task is not asyncio.current_task():
                    task.cancel()

    async def _span(self, track: Track, first: int, *, waits: bool, trusted: bool) -> Span:
        """The next span, however long it takes. Raises what waiting does not mend."""
        tries = unreadable = 0
        while True:
            try:
                span = await self._follow(track, first, waits=waits, trusted=trusted)
                span.check(track, first, self._selection)
            except (Unavailable, Corrupt) as error:
                unreadable += isinstance(error, Corrupt)
                if self._feed.is_closed or unreadable > _UNREADABLE_MAX:
                    raise
                self.trouble = error
            else:
                self.trouble = None if first <= span.newest + 1 else _ahead_of_store(track, span)
                return span
            await asyncio.sleep(min(_BACKOFF_S * 2**tries, _BACKOFF_MAX_S) * random.uniform(0.5, 1))
            tries = min(tries + 1, 10)

    async def _follow(self, track: Track, first: int, *, waits: bool, trusted: bool) -> Span:
        """One span from the feed, in the current history. Raises `HistoryChanged` if events before `first`
        were lost, unless `first` is `trusted`."""
        while True:
            history = self.history_of(track)
            try:
                return await self._feed.follow(
                    track, first, self._selection, self._page, waits=waits, history=history
                )
            except HistoryChanged:
                pass
            lineage = await self._feed.lineage(track)
            if current_history(lineage) == history:
                raise Unavailable(f"a replica of {track} has not caught up with a restore or recovery yet")
            end = common_end(self._lineages.get(track, ()), first - 1, lineage)
            if end != first - 1 and not trusted:
                raise _history_changed(track, first - 1, end)
            self._lineages[track] = lineage


def _history_changed(track: Track, last: int, end: int | None) -> HistoryChanged:
    what = f"event {last}, which the cursor has passed, is of a history that this store does not have"
    if end is not None:
        what = f"events {end + 1} to {last}, which the cursor has passed, were lost"
    return HistoryChanged(
        f"{track} was restored or recovered: {what}. Rebuild what you derived from the events and "
        "subscribe from the beginning; or, to keep it, continue after the `cursor` in this error's details "
        "if there is one",
        partition=track.partition,
    )


def _ahead_of_store(track: Track, span: Span) -> Unavailable:
    """Why nothing may ever come to who begins at this span, unless its replica is only behind."""
    return Unavailable(
        f"{track} ends at {span.newest}, and the next event is to be {span.first}: the cursor is of "
        "another store, or this one is an older copy"
    )


def check_start(start: object) -> None:
    """Raise `InvalidRequest` unless something can begin there."""
    if isinstance(start, datetime):
        as_microseconds(start)
    elif start not in ("beginning", "end"):
        raise InvalidRequest(f'start must be "beginning", "end" or a datetime, not {shown(start)}')


async def first_of(feed: Feed, track: Track, start: Start) -> int:
    """The number of the first event from `start` on; behind the newest if there is none yet."""
    if start == "beginning":
        return 1
    low, high = 1, await feed.newest(track) + 1
    if not isinstance(start, datetime):
        return high
    time_us = as_microseconds(start)
    while low < high:  # times do not go back on a track
        middle = (low + high) // 2
        if await feed.time_at(track, middle) < time_us:
            low = middle + 1
        else:
            high = middle
    return low


def _size_of(span: Span) -> int:
    sizes = [len(event.data) + len(event.metadata) + _EVENT_BYTES for event in span.events]
    return sum(sizes) or _EVENT_BYTES
