"""A subscription that yields decoded values."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from types import TracebackType
from typing import Generic, NamedTuple, Self, TypeVar

from allsource.storage.subscriptions.subscription import Subscription
from allsource.typed.errors import UnreadableEvent
from allsource.typed.registry import EventTypes, Recorded

V = TypeVar("V")


class TypedBatch(NamedTuple, Generic[V]):
    """A `Batch` of values."""

    events: list[Recorded[V]]
    cursor: str
    """Pass it as `after` to resume after these events."""
    caught_up: bool

    @property
    def deleted(self) -> int:
        """See `Batch.deleted`."""
        found: int = getattr(self, "_deleted", 0)
        return found


class _BatchWithDeleted(TypedBatch[V]):
    """Holds the count outside the tuple, which programs unpack into three names."""

    _deleted: int


class TypedSubscription(Generic[V]):
    """The result of `Typed.subscribe`. It is used like `base`, the underlying `Subscription`.

    An event that cannot be decoded ends the iteration with `UnreadableEvent`. The cursor is then after that
    event, so resuming from it skips the event.
    """

    def __init__(self, base: Subscription, types: EventTypes[V]) -> None:
        self.base = base
        self._types = types
        self._unreported = 0
        """The deleted events that no batch has counted yet."""

    async def __aenter__(self) -> Self:
        await self.base.__aenter__()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.base.__aexit__(kind, error, trace)

    async def close(self) -> None:
        """See `Subscription.close`."""
        await self.base.close()

    @property
    def cursor(self) -> str:
        """The resume point after the last event or batch that was yielded."""
        return self.base.cursor

    @property
    def deleted(self) -> int:
        """How many deleted events the subscription has passed over."""
        return self.base.deleted

    async def __aiter__(self) -> AsyncGenerator[Recorded[V], None]:
        async with aclosing(aiter(self.base)) as events:
            async for event in events:
                yield self._types.recorded(event)

    async def batches(self) -> AsyncGenerator[TypedBatch[V], None]:
        """Yield batches of events, each with the cursor after it."""
        base = self.base
        while found := await base.next_unless_closed():
            track, span = found
            self._unreported += span.deleted
            values: list[Recorded[V]] = []
            following = span.next
            for event in span.events:
                try:
                    values.append(self._types.recorded(event))
                except UnreadableEvent:
                    following = track.number_of(event)
                    if not values:
                        base.passed(track, following + 1)
                        raise
                    break  # yield the events before it first
            base.passed(track, following)
            batch = TypedBatch(values, base.cursor, following == span.next and base.is_caught_up)
            if self._unreported:
                batch = counted = _BatchWithDeleted(*batch)
                counted._deleted, self._unreported = self._unreported, 0
            yield batch
