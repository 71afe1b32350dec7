"""Subscriptions to an application's sequence, for threads and for asyncio."""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from types import TracebackType
from typing import Self

from eventsourcing.persistence import ApplicationRecorder, Notification, Subscription

from allsource.common.subscriptions.subscription import Subscription as Following
from allsource.eventsourcing.mapping import notification
from allsource.eventsourcing.notification_ids import NotificationIds
from allsource.eventsourcing.sequences import Sequences
from allsource.eventsourcing.sharing import Lease
from allsource.repository.api import EventStreamRepository, feed_of
from allsource.storage.model.errors import Unavailable
from allsource.storage.model.events import Event
from allsource.storage.model.history import current_history
from allsource.storage.model.reads.subscriptions import write_cursor

RETRY_S = 0.2
"""The delay before a request to an unavailable store is repeated."""


async def _when_available[T](
    events: EventStreamRepository, call: Callable[..., Awaitable[T]], *arguments: object
) -> T:
    """Like the subscription itself, this waits for an unavailable store."""
    while True:
        try:
            return await call(events, *arguments)
        except Unavailable:
            if feed_of(events).is_closed:
                raise
        await asyncio.sleep(RETRY_S)


class SequenceFetcher[Item](ABC):
    """Fetches the events after a notification id in batches, with bounded prefetching.

    One caller takes from `ready`, and any thread may `stop` it. A cancelled `fetch` loses nothing: its
    result is kept for the next one.
    """

    def __init__(self, sequences: Sequences, after: int | None, topics: Sequence[str]) -> None:
        self.ready: list[Item] = []
        """Reversed: the next item is the last."""
        self.is_stopped = False
        self._sequences = sequences
        self._after = max(0, after or 0)
        self._ids = NotificationIds(sequences.tag)
        self._topics = tuple(topics)
        self._loop: asyncio.AbstractEventLoop | None = None
        self._following: Following | None = None
        self._coming: asyncio.Task[list[Item]] | None = None
        self._ending: asyncio.Task[None] | None = None

    def stop(self) -> None:
        """Stop it and wake a waiting caller. Does not block."""
        self.is_stopped = True
        if self._loop is not None:
            with suppress(RuntimeError):  # the loop is closed, and nobody waits
                self._loop.call_soon_threadsafe(self._end)

    # -- in the repository's loop

    async def fetch(self, events: EventStreamRepository) -> None:
        """Return as soon as something is `ready`, or it is stopped."""
        self._loop = (
            asyncio.get_running_loop()
        )  # from here on `stop` schedules a callback; before, its flag is checked
        while not self.ready and not self.is_stopped:
            if self._coming is None:
                self._coming = asyncio.create_task(self._next(events))
            coming = self._coming
            await asyncio.wait((coming,))
            self._coming = None
            if not coming.cancelled():
                self.ready = coming.result()

    async def _next(self, events: EventStreamRepository) -> list[Item]:
        sequences = self._sequences
        if self._following is None:
            source = sequences.source(events)
            self._ids = await _when_available(events, sequences.notification_ids)
            first = self._ids.tracked_number(self._after) + 1
            after = write_cursor({source: first}, {source: self._ids.lineage})
            following = events.subscribe(tag=sequences.tag, types=self._topics, after=after)
            self._following = await following.__aenter__()
        source, span = await self._following.next_unpassed()  # after an error, the same one again
        if self._following.history_of(source) != current_history(self._ids.lineage):
            self._ids = await _when_available(events, sequences.notification_ids)
        delivered = await _when_available(
            events, sequences.deliverable, span.first, span.next - 1, span.events, span.deleted
        )
        self._following.passed(source, span.next)
        return self._converted(delivered)[::-1]

    @abstractmethod
    def _converted(self, events: Sequence[Event]) -> list[Item]:
        """What the subscriber receives for these events."""

    def _end(self) -> None:
        if self._ending is None:
            self._ending = asyncio.create_task(self._leave())

    async def _leave(self) -> None:
        if self._coming is not None:
            self._coming.cancel()
            await asyncio.gather(self._coming, return_exceptions=True)
        if self._following is not None:
            await self._following.__aexit__(None, None, None)


class NotificationFetcher(SequenceFetcher[Notification]):
    """Fetches an application's notifications."""

    def _converted(self, events: Sequence[Event]) -> list[Notification]:
        return [notification(event, self._sequences.prefix, self._ids) for event in events]


class AllsourceSubscription(Subscription[ApplicationRecorder]):
    """The library's subscription. One thread iterates, and any thread may `stop` it."""

    def __init__(
        self,
        recorder: ApplicationRecorder,
        repository: Lease,
        sequences: Sequences,
        *,
        gt: int | None,
        topics: Sequence[str],
    ) -> None:
        super().__init__(recorder=recorder, gt=gt, topics=topics)
        self._repository = repository
        self._tail = NotificationFetcher(sequences, gt, topics)

    def stop(self) -> None:
        """End the iteration, even if it is waiting. Does not block."""
        super().stop()
        self._tail.stop()

    def __next__(self) -> Notification:
        if not self._tail.ready:
            self._repository.call(self._tail.fetch)
        if self._tail.is_stopped:
            raise StopIteration
        return self._tail.ready.pop()


class AsyncAllsourceSubscription:
    """The subscription for asyncio. One coroutine iterates, and cancelling its wait skips nothing."""

    def __init__(
        self, repository: Lease, sequences: Sequences, *, gt: int | None, topics: Sequence[str]
    ) -> None:
        self._repository = repository
        self._tail = NotificationFetcher(sequences, gt, topics)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.stop()

    def stop(self) -> None:
        """End the iteration, even if it is waiting. Does not block."""
        self._tail.stop()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Notification:
        if not self._tail.ready:
            await self._repository.call_async(self._tail.fetch)
        if self._tail.is_stopped:
            raise StopAsyncIteration
        return self._tail.ready.pop()
