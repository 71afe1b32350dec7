"""Ordered readers: they send the reads that an `OrderedMerge` asks for, and deliver what it releases.

`OrderedReader` runs a merge over any function that reads a partition. `OrderedSubscription` runs one over a
`Feed`, with the retries, cursors and history checks of every subscription. Both read only while their
caller waits for events, apart from the pages that are in flight.
"""

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from math import inf
from typing import Any

from allsource.storage.model.errors import HistoryChanged, InvalidRequest, Unavailable
from allsource.storage.model.events import Event
from allsource.storage.model.reads.ordering import Fetch, OrderedMerge
from allsource.storage.model.reads.subscriptions import Delivery, EventSource, Selection, Span
from allsource.storage.subscriptions.subscription import Feed, Subscription

LATE_S = 1.0
"""After this time without a response, a reader says that it waits for the partition."""
_RESTART_S = 0.05
"""The pause before a subscription starts over, in case a lagging replica keeps reporting another
history."""

type Read = Callable[[Fetch], Awaitable[Sequence[Span]]]
"""Reads a partition, and returns one span or several consecutive ones."""

_log = logging.getLogger("allsource.reader")


class OrderedReader:
    """Runs a merge. `read` must be linearizable. `poll` is a long poll; without it, the reader must not be
    used after the merge is complete. `on_late` receives `late` several times a second while reads are in
    flight, and once afterwards."""

    def __init__(
        self,
        merge: OrderedMerge,
        read: Read,
        poll: Read | None = None,
        on_late: Callable[[tuple[int, ...]], None] = lambda partitions: None,
    ) -> None:
        self.merge = merge
        self.is_caught_up = False
        """Whether the last delivery ended the stored events, or left no known event undelivered."""
        self._read = read
        self._poll = poll
        self._on_late = on_late
        self._loop = asyncio.get_running_loop()
        self._reads: dict[int, tuple[float, asyncio.Task[None]]] = {}
        """By partition: when its read was sent, and the task."""
        self._polls: dict[int, asyncio.Task[None]] = {}
        self._waiting_since = inf
        """Since when the caller has waited for the next delivery."""
        self._timer: asyncio.TimerHandle | None = None
        self._changed = asyncio.Event()
        self._ready: Delivery | None = None
        self._was_complete = False
        self._failure: Exception | None = None
        self._is_closed = False

    async def peek(self) -> Delivery:
        """Wait for the next delivery, which stays the next one until `pop`. It is safe to cancel. Raises
        the error of a failed read."""
        while self._ready is None:
            if self._is_closed:
                raise InvalidRequest("this subscription was closed")
            if self._failure is not None:
                raise self._failure
            self._changed.clear()
            self._release()
            has_sent = self._send()
            if self._ready is None:
                self._waiting_since = min(self._waiting_since, self._loop.time())
                await self._changed.wait()
            elif has_sent:
                for _ in range(2):  # the tasks start, and their requests leave, before the caller works
                    await asyncio.sleep(0)
        self._waiting_since = inf
        return self._ready

    def pop(self) -> None:
        """Discard the delivery that `peek` returned."""
        self._ready = None

    def _release(self) -> None:
        merge = self.merge
        self._ready = merge.release()
        completes = not self._was_complete and merge.is_complete
        self._was_complete |= completes
        is_caught_up = completes or merge.is_idle
        if self._ready is None and is_caught_up and not self.is_caught_up:
            self._ready = Delivery([], {})
        if self._ready is not None:
            self.is_caught_up = is_caught_up

    def _send(self) -> bool:
        """Start the reads that are due. Returns whether any of them belong to a round."""
        if self._poll is None and self._was_complete:
            return False
        fetches, now = self.merge.begin_round(), self._loop.time()
        for fetch in fetches:
            task = self._loop.create_task(self._fetch(fetch, self._read, self.merge.add, self._reads))
            self._reads[fetch.partition] = now, task
        if fetches and self._timer is None:
            self._timer = self._loop.call_later(LATE_S / 4, self._check_late)
        if self._poll is not None and self.merge.is_idle:
            for fetch in self.merge.polls():
                if fetch.partition not in self._polls:  # an earlier one still wakes the reader
                    polling = self._fetch(fetch, self._poll, self.merge.add_polled, self._polls)
                    self._polls[fetch.partition] = self._loop.create_task(polling)
        return bool(fetches)

    async def _fetch(
        self, fetch: Fetch, read: Read, add: Callable[..., None], tasks: dict[int, Any]
    ) -> None:
        try:
            add(fetch.partition, *await read(fetch))
        except Exception as error:
            self._failure = self._failure or error
        del tasks[fetch.partition]
        self._changed.set()

    @property
    def late(self) -> tuple[int, ...]:
        """The partitions for whose reads the caller has waited for `LATE_S`. The time that it spends on
        events does not count, because it may block the loop."""
        sent_by = self._loop.time() - LATE_S
        if self._waiting_since > sent_by:
            return ()
        return tuple(
            sorted([number for number, (sent, _) in self._reads.copy().items() if sent <= sent_by])
        )

    def _check_late(self) -> None:
        self._timer = self._loop.call_later(LATE_S / 4, self._check_late) if self._reads else None
        self._on_late(self.late)

    async def close(self) -> None:
        """Cancel the reads, and free the events. A `peek` that waits raises `InvalidRequest`."""
        self._is_closed, self._failure, self._ready = True, None, None
        self.merge.discard()  # the tracebacks of errors and of cancelled reads can keep the reader
        self._changed.set()
        if self._timer is not None:
            self._timer.cancel()
        tasks = [task for _, task in self._reads.values()] + list(self._polls.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def merged_events(merge: Callable[[], OrderedMerge], read: Read) -> AsyncGenerator[Event]:
    """The events of a merge, up to the ends that its partitions have when the iteration begins."""
    reader = OrderedReader(merge(), read)
    try:
        while not reader.is_caught_up:
            events = (await reader.peek()).events
            reader.pop()
            for event in reader.merge.without_later(events) if reader.is_caught_up else events:
                yield event
    finally:
        await reader.close()


class _StartOver(Exception):
    """A partition continues in another history, so what was fetched and not delivered may be lost."""


class OrderedSubscription(Subscription):
    """A subscription to all partitions that delivers every cause before its effects.

    Its cursors are those of any other subscription. A delivery, and so a batch, has events of several
    partitions. It has no spans: use `next_delivery` in place of `next_span`.
    """

    _reader: OrderedReader | None = None
    _begun_delivery: Delivery | None = None
    _reported_delivery: Delivery | None = None
    _reported_late: tuple[int, ...] = ()
    _follows = True
    """Whether it waits for new events."""
    reads_ahead = True
    """Clear it before opening to read a partition only when none of its events are buffered."""

    def resume(self) -> None:
        if not self.is_closed:
            self._trusted = set(self._sources) if self.trusts_cursor else set()
            self._start_at({source.partition: first for source, first in self._cursor.items()})

    def _start_at(self, firsts: dict[int, int]) -> None:
        merge = OrderedMerge(
            firsts, page=self._page, bytes_max=self.held_bytes_max, reads_ahead=self.reads_ahead
        )
        self._reader = OrderedReader(merge, self._read, self._poll if self._follows else None, self._report)
        self._unread = set(firsts)
        self._changed.set()

    async def _stop(self) -> None:
        reader, self._reader, self._begun_delivery = self._reader, None, None
        if reader is not None:
            await reader.close()

    @property
    def is_caught_up(self) -> bool:
        return self._reader is not None and self._reader.is_caught_up

    @property
    def waiting_for(self) -> tuple[int, ...]:
        reader = self._reader
        return () if reader is None else reader.late

    async def next_span(self) -> tuple[EventSource, Span]:
        raise InvalidRequest("an ordered subscription has no spans: iterate over it or over its batches")

    async def next_delivery(self) -> Delivery | None:
        if self.is_closed:
            return None
        if self._begun_delivery is not None:
            events, ends, _ = self._begun_delivery
            firsts = {partition: self._cursor[self._sources[partition]] for partition in ends}
            if firsts != ends:
                return Delivery(
                    [event for event in events if event.position >= firsts[event.partition]], ends
                )
        try:
            self._begun_delivery = await self._next_delivery()
        except InvalidRequest:
            if self.is_closed:
                return None
            raise
        return self._begun_delivery

    async def _next_delivery(self) -> Delivery:
        if self._reader is None:
            raise InvalidRequest("this subscription is not open: iterate over it within its `async with`")
        while True:
            while (reader := self._reader) is None:  # another task has paused or closed it
                if self.is_closed:
                    raise InvalidRequest("this subscription was closed")
                self._changed.clear()
                await self._changed.wait()
            try:
                delivery = await reader.peek()
            except _StartOver:
                await asyncio.sleep(_RESTART_S)
                if self._reader is reader:
                    self._start_at(reader.merge.positions)
                    await reader.close()
            except HistoryChanged as changed:
                await self._add_cursor(changed)
                raise
            except InvalidRequest:
                if self._reader is reader:
                    raise
            else:
                break
        if delivery.deleted and self._raises_on_deleted and delivery is not self._reported_delivery:
            self._reported_delivery = delivery
            [(partition, following)] = delivery.ends.items()
            source = self._sources[partition]
            raise self._deleted_error(
                source, Span(self._cursor[source], following, 0, [], delivery.deleted)
            )
        reader.pop()
        self.deleted += delivery.deleted
        return delivery

    # -- reading

    async def _read(self, fetch: Fetch) -> list[Span]:
        partition, first, limit = fetch
        source, is_first = self._sources[partition], partition in self._unread
        self._unread.discard(partition)
        history = self.history_of(source)
        try:
            span = await self._span(source, first, limit, waits=False, trusted=partition in self._trusted)
        except HistoryChanged:
            if is_first:
                raise
            raise _StartOver from None  # the lost events may not have been delivered
        self._trusted.discard(partition)
        if not is_first and self.history_of(source) != history:
            raise _StartOver  # positions that the merge knows to be committed may be used again
        return self._deliverable(source, span)

    async def _poll(self, fetch: Fetch) -> list[Span]:
        source = self._sources[fetch.partition]
        try:
            span = await self._span(source, fetch.first, fetch.limit, waits=True, trusted=False)
        except HistoryChanged:
            raise _StartOver from None
        return self._deliverable(source, span)

    async def _follow(
        self, source: EventSource, first: int, limit: int, *, waits: bool, trusted: bool
    ) -> Span:
        if not waits:
            return await super()._follow(source, first, limit, waits=False, trusted=trusted)
        # A round may have overtaken this poll, so its position must not decide whether a new history is
        # safe.
        history = self.history_of(source)
        return await self._feed.follow(source, first, self._selection, limit, waits=True, history=history)

    def _report(self, late: tuple[int, ...]) -> None:
        """Set `trouble` while reads are late, and report each change."""
        if late or self._reported_late:
            self.trouble = _waiting_error(late) if late else None
        if late == self._reported_late:
            return
        self._reported_late = late
        if self.on_waiting is not None:
            self.on_waiting(late)
        elif self.trouble is not None:
            _log.warning("%s", self.trouble.message)
        else:
            _log.info("the ordered reader continues")


def _waiting_error(partitions: Sequence[int]) -> Unavailable:
    """The error that says for which partitions an ordered reader waits."""
    named = f"partition{'s' * (len(partitions) > 1)} {', '.join(map(str, partitions))}"
    return Unavailable(
        f"an ordered reader waits for {named}: it can deliver no event until every partition has responded",
        partitions=list(partitions),
    )


def subscription_of(feed: Feed, selection: Selection, **options: Any) -> Subscription:
    """A `Subscription` with these arguments, which is ordered if its selection is."""
    return (OrderedSubscription if selection.ordered else Subscription)(feed, selection, **options)
