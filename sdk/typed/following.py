"""A subscription that brings values."""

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
    """Go on behind these events with `after=cursor`."""
    caught_up: bool


class TypedSubscription(Generic[V]):
    """What `Typed.subscribe` returns; used as the `Subscription` that `base` is.

    An event that cannot be read ends the iteration with `UnreadableEvent`. The cursor is behind it then, so
    whoever begins again with it goes on with the next one.
    """

    def __init__(self, base: Subscription, types: EventTypes[V]) -> None:
        self.base = base
        self._types = types

    async def __aenter__(self) -> Self:
        await self.base.__aenter__()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.base.__aexit__(kind, error, trace)

    @property
    def cursor(self) -> str:
        """Where it stands: behind the event, or the batch, that was given out last."""
        return self.base.cursor

    async def __aiter__(self) -> AsyncGenerator[Recorded[V], None]:
        async with aclosing(aiter(self.base)) as events:
            async for event in events:
                yield self._types.recorded(event)

    async def batches(self) -> AsyncGenerator[TypedBatch[V], None]:
        """Events by the handful, with the cursor behind them."""
        base = self.base
        while True:
            track, span = await base.next_unpassed()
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
                    break  # first what came before it
            base.passed(track, following)
            yield TypedBatch(values, base.cursor, following == span.next and base.is_caught_up)
