"""`Typed`: a client or a repository, with values of event classes where the other has events."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Iterable, Mapping, Sequence
from contextlib import aclosing
from typing import Any, Generic, TypeAlias, TypeVar, overload

from allsource.storage.model.answers import AppendResult, StreamAppend
from allsource.storage.model.arguments import whole_number
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import NewEvent
from allsource.storage.model.expected import Expectation
from allsource.storage.subscriptions.subscription import Start
from allsource.typed.bases import Base, append, checked_base, pages
from allsource.typed.following import TypedSubscription
from allsource.typed.registry import EventTypes, Recorded

V = TypeVar("V")
C = TypeVar("C")

Values: TypeAlias = V | NewEvent | Sequence[V | NewEvent]
"""One value or several; a `NewEvent` (of `EventTypes.to_event`) goes as it is."""


class Typed(Generic[V]):
    """The everyday calls of a store, in values. For all others `base` is there, and `types` converts::

        orders = Typed(client, types)  # or a repository
        await orders.append("order-1", OrderPlaced(42, "EUR"), "no_stream")
        for order in await orders.read_stream("order-1"):
            print(order.event.version, order.value)

    It opens and closes nothing, and closes `types`. Errors are those of the store, `InvalidRequest` for a
    value that is no event, and `UnreadableEvent`.
    """

    def __init__(
        self,
        events: Base,
        types: EventTypes[V],
        *,
        metadata: Callable[[], Mapping[str, Any]] | None = None,
    ) -> None:
        """`events`: a `Client` or an `EventStreamRepository`. `metadata`: makes what goes with every new
        event, as the user at work or the trace (`allsource.telemetry.trace_context`). Raises
        `InvalidRequest` if the types do not fit together."""
        types.close()
        self.base = checked_base(events)
        self.types = types
        self._metadata = metadata or dict

    async def append(
        self,
        stream: str,
        values: Values[V],
        expected_version: Expectation = "any",
        *,
        metadata: Mapping[str, Any] | None = None,
        expected_tag: int | None = None,
        marks: Iterable[Mark] = (),
    ) -> AppendResult:
        """Append one value or several to a stream, all or nothing. `metadata` goes with each of them.

        After `OutcomeUnknown` the same *events* can be appended again safely, and the same values cannot:
        each call makes new events of them. Where that matters, make them once, with `types.to_event`, and
        append those. An exact `expected_version` refuses new ones if the first were stored; but whoever
        decides again then does the same thing twice.
        """
        part = (stream, values, expected_version)
        return await self.append_many([part], metadata=metadata, expected_tag=expected_tag, marks=marks)

    async def append_many(
        self,
        parts: Iterable[tuple[str, Values[V], Expectation]],
        *,
        metadata: Mapping[str, Any] | None = None,
        expected_tag: int | None = None,
        marks: Iterable[Mark] = (),
    ) -> AppendResult:
        """Append `(stream, values, expected_version)` for each of several streams of one `{tag}`, all or
        nothing; the rest as in `append`."""
        packed = [
            StreamAppend(stream, self._events(values, metadata), expected)
            for stream, values, expected in parts
        ]
        return await append(self.base, packed, expected_tag, marks)

    def _events(self, values: Values[V], metadata: Mapping[str, Any] | None) -> list[NewEvent]:
        several: Sequence[Any]
        if isinstance(values, NewEvent) or self.types.knows(values):  # first: some values are tuples
            several = [values]
        elif isinstance(values, list | tuple):
            several = values
        else:
            several = [values]
        if metadata is not None and any(isinstance(value, NewEvent) for value in several):
            raise InvalidRequest("a NewEvent has its own metadata: give it to types.to_event")
        together = {**self._metadata(), **(metadata or {})}
        return [
            value if isinstance(value, NewEvent) else self.types.to_event(value, together)
            for value in several
        ]

    async def read_stream(
        self,
        stream: str,
        *,
        from_version: int | None = None,
        limit: int | None = 1000,
        backward: bool = False,
    ) -> list[Recorded[V]]:
        """Up to `limit` events (None: all) of a stream, from a version or its natural end on; raises
        `NotFound`."""
        if limit is not None:
            whole_number("limit", limit)
        return [
            self.types.recorded(event)
            async for page in pages(self.base, stream, from_version, backward, limit)
            for event in page
        ]

    async def stream(
        self, stream: str, *, from_version: int | None = None, backward: bool = False
    ) -> AsyncGenerator[Recorded[V], None]:
        """Every event of a stream: `async for`; fetched while you iterate."""
        async with aclosing(pages(self.base, stream, from_version, backward, None)) as found:
            async for page in found:
                for event in page:
                    yield self.types.recorded(event)

    @overload
    def subscribe(
        self,
        cls: type[C],
        /,
        *,
        stream: str | None = None,
        tag: str | None = None,
        partition: int | None = None,
        prefix: str | None = None,
        after: str = "",
        start: Start = "beginning",
    ) -> TypedSubscription[C]: ...

    @overload
    def subscribe(
        self,
        *classes: type[V],
        stream: str | None = None,
        tag: str | None = None,
        partition: int | None = None,
        prefix: str | None = None,
        after: str = "",
        start: Start = "beginning",
    ) -> TypedSubscription[V]: ...

    def subscribe(
        self,
        *classes: type[Any],
        stream: str | None = None,
        tag: str | None = None,
        partition: int | None = None,
        prefix: str | None = None,
        after: str = "",
        start: Start = "beginning",
    ) -> TypedSubscription[Any]:
        """The events of these classes (of all that are registered, without any) from some point on, as they
        are appended; the rest as for the store's own `subscribe`."""
        base = self.base.subscribe(
            stream=stream,
            tag=tag,
            partition=partition,
            prefix=prefix,
            types=self.types.event_types(*classes),
            after=after,
            start=start,
        )
        return TypedSubscription(base, self.types)
