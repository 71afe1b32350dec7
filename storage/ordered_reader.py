"""Sends the reads that an `OrderedMerge` asks for, and delivers what it releases.

It reads only while its caller waits for events, apart from the pages that are in flight.
"""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from math import inf
from typing import Any

from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import Event
from allsource.storage.model.queries import checked_partition
from allsource.storage.model.reads.ordering import Fetch, OrderedMerge
from allsource.storage.model.reads.subscriptions import Delivery, Span

LATE_S = 1.0
"""After this time without a response, a reader says that it waits for the partition."""

type Read = Callable[[Fetch], Awaitable[Sequence[Span]]]
"""Reads a partition, and returns one span or several consecutive ones."""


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


async def merged_partitions(
    read: Read, chosen: list[int] | None, count: Callable[[], int], page: int, bytes_max: int
) -> AsyncGenerator[Event]:
    """The events of the `chosen` partitions (None: all) by time, up to the ends that these have when the
    iteration begins. It holds about `bytes_max` of them."""
    numbers = range(count()) if chosen is None else [checked_partition(each, count()) for each in chosen]
    reader = OrderedReader(OrderedMerge(dict.fromkeys(numbers, 1), page=page, bytes_max=bytes_max), read)
    try:
        while not reader.is_caught_up:
            events = (await reader.peek()).events
            reader.pop()
            for event in reader.merge.without_later(events) if reader.is_caught_up else events:
                yield event
    finally:
        await reader.close()
