"""`Typed`: a client or a repository that takes and returns values of event classes."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Iterable, Mapping, Sequence
from contextlib import aclosing
from typing import Any, Generic, Literal, TypeAlias, TypeVar, overload

from allsource.storage.model.answers import AppendResult, StreamAppend
from allsource.storage.model.arguments import whole_number
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import NewEvent
from allsource.storage.model.expected import Expectation
from allsource.storage.model.notices import Notice
from allsource.storage.subscriptions.subscription import OnDeleted, Start
from allsource.typed.bases import Base, append, checked_base, pages
from allsource.typed.following import TypedSubscription
from allsource.typed.registry import EventTypes, Recorded

V = TypeVar("V")
C = TypeVar("C")

Values: TypeAlias = V | NewEvent | Sequence[V | NewEvent]
"""One value or several. A `NewEvent` from `EventTypes.to_event` is appended unchanged."""


class Typed(Generic[V]):
    """Appends and reads values. For other calls, use `base` and convert with `types`::

        orders = Typed(client, types)  # or a repository
        await orders.append("order-1", OrderPlaced(42, "EUR"), "no_stream")
        for order in await orders.read_stream("order-1"):
            print(order.event.version, order.value)

    It does not open or close the store, but it closes `types` for registration. It raises the store's
    errors, `InvalidRequest` for a value of an unregistered class, and `UnreadableEvent`.
    """

    def __init__(
        self,
        events: Base,
        types: EventTypes[V],
        *,
        metadata: Callable[[], Mapping[str, Any]] | None = None,
    ) -> None:
        """`events` is a `Client` or an `EventStreamRepository`. `metadata` returns the metadata for every
        new event, such as the current user or trace (`allsource.telemetry.trace_context`). Raises
        `InvalidRequest` if the types are inconsistent."""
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
        """Append one or more values to a stream atomically, each with `metadata`.

        After `OutcomeUnknown` it is safe to append the same *events* again, but not the same values,
        because each call gives them new ids. To retry, create the events once with `types.to_event` and
        append those. An exact `expected_version` rejects the new events if the first ones were stored, but
        a caller that then decides again acts twice.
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
        """Append `(stream, values, expected_version)` for several streams of one `{tag}` atomically. The
        other arguments are as in `append`."""
        packed = [
            StreamAppend(stream, self._events(values, metadata), expected)
            for stream, values, expected in parts
        ]
        return await append(self.base, packed, expected_tag, marks)

    def _events(self, values: Values[V], metadata: Mapping[str, Any] | None) -> list[NewEvent]:
        several: Sequence[Any]
        if isinstance(values, NewEvent) or self.types.knows(values):  # first: a value may be a tuple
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
        """Read up to `limit` events (None: all) of a stream. Raises `NotFound`."""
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
        """Iterate over every event of a stream with `async for`."""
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
        on_deleted: OnDeleted = "skip",
        notices: Literal[False] = False,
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
        on_deleted: OnDeleted = "skip",
        notices: Literal[False] = False,
    ) -> TypedSubscription[V]: ...

    @overload
    def subscribe(
        self,
        *classes: type[V],
        partition: int | None = None,
        prefix: str | None = None,
        after: str = "",
        start: Start = "beginning",
        on_deleted: OnDeleted = "skip",
        notices: bool,
    ) -> TypedSubscription[V | Notice]: ...

    def subscribe(
        self,
        *classes: type[Any],
        stream: str | None = None,
        tag: str | None = None,
        partition: int | None = None,
        prefix: str | None = None,
        after: str = "",
        start: Start = "beginning",
        on_deleted: OnDeleted = "skip",
        notices: bool = False,
    ) -> TypedSubscription[Any]:
        """Subscribe to the events of these classes (by default all registered ones). The other arguments
        are as in the store's `subscribe`. With `notices`, a value can be a `Notice`."""
        base = self.base.subscribe(
            stream=stream,
            tag=tag,
            partition=partition,
            prefix=prefix,
            types=self.types.event_types(*classes),
            after=after,
            start=start,
            on_deleted=on_deleted,
            notices=notices,
        )
        return TypedSubscription(base, self.types)
