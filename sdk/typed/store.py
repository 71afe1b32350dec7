"""`Typed`: a client or a repository that takes and returns values of event classes."""

from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import aclosing, nullcontext
from functools import partial
from types import TracebackType
from typing import Any, Literal, NamedTuple, Self, cast, overload

from msgspec import UNSET, UnsetType

from allsource.common.appending.contexts import CONTEXT, check_decided, context
from allsource.common.subscriptions.loops import AsyncLoop
from allsource.common.subscriptions.subscription import OnDeleted, Start, Subscription
from allsource.storage.model.answers import AppendResult, StreamAppend
from allsource.storage.model.arguments import whole_number
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import EventIdConflict, InvalidRequest
from allsource.storage.model.events import Event, NewEvent
from allsource.storage.model.expected import Expectation
from allsource.storage.model.labels import Condition, Match, labels_of, selecting_query
from allsource.storage.model.partition import check_stream_id, tag_of
from allsource.storage.model.reads.matching import matches
from allsource.storage.model.reads.notices import Notice
from allsource.storage.model.reads.whole import ALL
from allsource.storage.model.timers import Timer
from allsource.typed.bases import Base, append, checked_base, pages, read_page
from allsource.typed.commands import Key, KeyedCommand, Repeated
from allsource.typed.equal_retries import as_stored
from allsource.typed.matching_events import read_all, read_newest
from allsource.typed.registry import EventTypes, Recorded, UnreadableEvent
from allsource.typed.runners import Runner
from allsource.typed.updates import ATTEMPTS, Decide, Decision, update
from allsource.typed.updates import Values as Values


class TypedBatch[V](NamedTuple):
    """A `Batch` of values."""

    events: list[Recorded[V]]
    cursor: str
    """Pass it as `after` to resume after these events."""
    caught_up: bool

    @property
    def deleted(self) -> int:
        """See `Batch.deleted`."""
        count: int = getattr(self, "_deleted", 0)
        return count


class _TypedBatchWithDeleted[V](TypedBatch[V]):
    """Holds the count outside the tuple, which programs unpack into three names."""

    _deleted: int


def _is_of[V](types: EventTypes[V], classes: Iterable[type[V]]) -> Callable[[Event], bool]:
    """Checks an event that was selected by `types.event_types(*classes)`. Another version of its type may
    belong to another class."""
    wanted, renames = {types._type_of(cls) for cls in classes}, types._renames
    return lambda event: not wanted or renames.is_read_as(event, wanted)


class TypedSubscription[V]:
    """The result of `Typed.subscribe`. It is used like `base`, the underlying `Subscription`.

    An event that cannot be decoded ends the iteration with `UnreadableEvent`. The cursor stays before that
    event. To skip it, subscribe after the `cursor` in the error's details.
    """

    def __init__(self, base: Subscription, types: EventTypes[V], classes: Iterable[type[V]] = ()) -> None:
        self.base = base
        self._types = types
        self._is_wanted = _is_of(types, classes)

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
        """See `Subscription.cursor`."""
        return self.base.cursor

    @property
    def deleted(self) -> int:
        """How many deleted events the subscription has passed over."""
        return self.base.deleted

    def __aiter__(self) -> AsyncGenerator[Recorded[V]]:
        return AsyncLoop(self.base.unfinished, self._values())

    async def _values(self) -> AsyncGenerator[Recorded[V]]:
        async with aclosing(self.base.each_event()) as events:
            async for event in events:
                if self._is_wanted(event):
                    try:
                        recorded = self._types.recorded(event)
                    except Exception as error:  # the function for erased events may raise anything
                        self._stop_at(event, error)
                        raise
                    yield recorded

    def batches(self) -> AsyncGenerator[TypedBatch[V]]:
        """Yield batches of events, each with the cursor after it."""
        return AsyncLoop(self.base.unfinished, self._batches())

    async def _batches(self) -> AsyncGenerator[TypedBatch[V]]:
        base = self.base
        while delivery := await base.next_for_loop():
            values: list[Recorded[V]] = []
            is_whole = True
            for event in delivery.events:
                try:
                    if self._is_wanted(event):
                        values.append(self._types.recorded(event))
                except Exception as error:
                    if not values:
                        base.passed_event(event)
                        self._stop_at(event, error)
                        raise
                    is_whole = False
                    break  # yield the events before it first
                base.passed_event(event)
            if is_whole:
                base.passed_all(delivery)
            batch = TypedBatch(values, base.cursor, is_whole and base.is_caught_up)
            if delivery.deleted:
                counted: Any = _TypedBatchWithDeleted(*batch)
                batch, counted._deleted = counted, delivery.deleted
            base.unfinished.firsts = base.firsts_of([value.event for value in values])
            yield batch

    def _stop_at(self, event: Event, error: Exception) -> None:
        """Move the cursor back before the event that it has just passed, and that cannot be decoded."""
        after = self.base.take_back(event)
        if isinstance(error, UnreadableEvent):
            error.details["cursor"] = after


class Typed[V]:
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
        new event and timer, such as the current user or trace (`allsource.telemetry.trace_context`). Raises
        `InvalidRequest` if the types are inconsistent."""
        types.close()
        self.base = checked_base(events)
        self.types = types
        self._metadata = metadata
        self._runner = Runner(events)

    async def append(
        self,
        stream: str,
        values: Values[V],
        expected_version: Expectation = "any",
        *,
        metadata: Mapping[str, Any] | None = None,
        expected_tag: int | None = None,
        marks: Iterable[Mark] = (),
        labels: Iterable[str] = (),
        fail_if: Condition | None = None,
        timers: Iterable[Timer] = (),
        cancel_timers: Iterable[str] = (),
    ) -> AppendResult:
        """Append one or more values to a stream atomically, each with `metadata`. The other arguments are
        those of `Client.append`. The event of a timer may be a value too, and gets the `metadata` if the
        append has only timers. A type in `fail_if` must be registered or appended, and includes its
        former names.

        After `OutcomeUnknown` it is safe to append the same *events* again, but not the same values,
        because each call gives them new ids. To retry, create the events once with `types.to_event` and
        append those. An exact `expected_version` rejects the new events if the first ones were stored, but
        a caller that then decides again acts twice.
        """
        events = self._events(values, metadata)
        timers = self._timers(timers, None if events else metadata)
        part = StreamAppend(
            stream, events, expected_version, labels=labels, timers=timers, cancel_timers=cancel_timers
        )
        return await self._append([part], expected_tag, marks, fail_if)

    async def append_many(
        self,
        parts: Iterable[tuple[str, Values[V], Expectation]],
        *,
        metadata: Mapping[str, Any] | None = None,
        expected_tag: int | None = None,
        marks: Iterable[Mark] = (),
        fail_if: Condition | None = None,
    ) -> AppendResult:
        """Append `(stream, values, expected_version)` for several streams of one `{tag}` atomically. A
        `StreamAppend` keeps its labels and timers. The other arguments are as in `append`."""
        packed = []
        for part in parts:
            stream, values, expected = part
            options = vars(part) if isinstance(part, StreamAppend) else {}
            packed.append(StreamAppend(stream, self._events(values, metadata), expected, **options))
        of_timers = None if any(part.events for part in packed) else metadata
        packed = [part._replace(timers=self._timers(part.timers, of_timers)) for part in packed]
        return await self._append(packed, expected_tag, marks, fail_if)

    async def _append(
        self,
        parts: list[StreamAppend],
        expected_tag: int | None,
        marks: Iterable[Mark],
        fail_if: Condition | None,
    ) -> AppendResult:
        """A context adds `metadata` to `NewEvent`s and timers too. A retry may have other values in it."""
        if isinstance(fail_if, Condition):  # the store rejects anything else
            appended = {event.type for part in parts for event in cast("list[NewEvent]", part.events)}
            self.types._renames.check_query(fail_if.query, "fail_if", appended)
            fail_if = fail_if._replace(query=self.types._renames.widened(fail_if.query))
        check_decided(CONTEXT.get())  # the caller has not asked for the `inherit` below
        with context(metadata=self._metadata(), inherit=True) if self._metadata else nullcontext():
            marks = list(marks) if isinstance(marks, Iterator) else marks
            try:
                return await append(self.base, parts, expected_tag, marks, fail_if)
            except EventIdConflict:
                if (repeated := await as_stored(self.base, self.types, parts)) is None:
                    raise
            return await append(self.base, repeated, expected_tag, marks, fail_if)

    async def update(
        self,
        stream: str,
        query: Match | Iterable[Match],
        decide: Decide[list[V], V],
        *,
        last: int | None = None,
        key: Key | UnsetType | None = UNSET,
        fingerprint: str | bytes | None = None,
        attempts: int = ATTEMPTS,
    ) -> AppendResult | None:
        """Read the values that match `query` under the stream's `{tag}`, pass them to `decide`, and append
        its result to the stream unless another event has matched meanwhile. Otherwise start again. A type
        in `query` must be registered, and includes its former names.

        With `last`, `decide` gets only the newest `last` events of each item of the query, oldest first and
        each once. Any new event that matches is still a conflict.

        `decide`, `key`, `fingerprint` and the result are as in `Aggregate.update`, so a repeated call must
        name the same stream. The last of `attempts` conflicts raises `ConditionFailed`. Calls run side by
        side, and wait for each other after a conflict.
        """
        check_stream_id(stream)
        tag, items = tag_of(stream), selecting_query(query)
        if not tag:
            raise InvalidRequest(f"a query applies under a {{tag}}, and stream {stream!r} has none")
        count = None if last is None else whole_number("last", last)
        command = self._command(stream, key, fingerprint, attempts)
        renames = self.types._renames
        renames.check_query(items, "the query")

        async def load() -> tuple[list[V], Condition] | Repeated:
            if count is None:
                found = await read_all(self.base, renames, tag, items)
            else:
                found = await read_newest(self.base, self._runner, renames, tag, items, count)
            # After the read, because `decide` must not see this command's events.
            if command and (earlier := await command.earlier()):
                return earlier
            values = [self.types.to_value(event) for event in found.events]
            return values, Condition(items, found.last_number, history=found.history)

        def store(decision: Decision[V], condition: Condition) -> Awaitable[AppendResult | None]:
            return self._store(stream, decision, command, fail_if=condition)

        distinct = list(dict.fromkeys(items))
        return await update(
            self.base,
            self._runner,
            stream,
            load,
            decide,
            store,
            attempts,
            query=distinct,
            matched_by=partial(self._matched_by, distinct),
        )

    def _command(self, stream: str, key: object, fingerprint: object, attempts: int) -> KeyedCommand | None:
        """None for a call without a key. Raises `InvalidRequest`."""
        if key is UNSET and fingerprint is not None:
            raise InvalidRequest(
                "a fingerprint without a key does not keep a repeated command from acting twice. Pass `key`"
                " too, which may be None"
            )
        if key in (UNSET, None, ""):
            return None
        return KeyedCommand(self.base, stream, key, fingerprint, attempts)

    async def _store(
        self,
        stream: str,
        decision: Decision[V],
        command: KeyedCommand | None,
        expected_version: Expectation = "any",
        fail_if: Condition | None = None,
    ) -> AppendResult | None:
        """Append the decision. With a key, the values become events first, because a retry needs the same
        ids."""
        has_values = type(decision.values) not in (list, tuple) or bool(decision.values)
        is_empty = not (has_values or decision.timers or decision.cancel_timers)
        append = partial(self.append, stream, expected_version=expected_version, fail_if=fail_if)
        if command is None:
            return None if is_empty else await append(**vars(decision))
        if has_values:
            arguments = vars(decision) | {"timers": self._timers(decision.timers), "metadata": None}
            events = self._events(arguments.pop("values"), decision.metadata)
            return await command.store(events, partial(append, **arguments))
        part = StreamAppend(
            stream,
            [],
            expected_version,
            labels=() if is_empty else decision.labels,
            timers=self._timers(decision.timers, decision.metadata),
            cancel_timers=decision.cancel_timers,
        )
        return await command.store_without_events(part, partial(self._append, [part], None, (), fail_if))

    def _matched_by(self, query: Sequence[Match], decision: Decision[V]) -> list[Match]:
        """The items that the decision's events match."""
        types = {event.type for event in self._events(decision.values, None)}
        labels = labels_of("labels", decision.labels)
        return [item for item in query if any(matches([item], labels, type_) for type_ in types)]

    def _timers(self, timers: Any, metadata: Mapping[str, Any] | None = None) -> Any:
        """The timers with events in the place of values. The store rejects an invalid argument."""
        if isinstance(timers, (str, bytes)) or not isinstance(timers, Iterable):
            return timers
        return tuple(
            timer._replace(event=self._event(timer.event, metadata or None))
            if isinstance(timer, Timer)
            else timer
            for timer in ([timers] if isinstance(timers, Timer) else timers)
        )

    def _events(self, values: Any, metadata: Mapping[str, Any] | None) -> list[NewEvent]:
        several: Sequence[Any]
        if isinstance(values, NewEvent) or self.types.knows(values):  # first: a value may be a tuple
            several = [values]
        elif isinstance(values, (list, tuple)):
            several = values
        else:
            several = [values]
        return [self._event(value, metadata) for value in several]

    def _event(self, value: Any, metadata: Mapping[str, Any] | None) -> NewEvent:
        if not isinstance(value, NewEvent):
            return self.types.to_event(value, metadata)
        if metadata is not None:
            raise InvalidRequest("a NewEvent has its own metadata: give it to types.to_event")
        return value

    async def read_stream(
        self,
        stream: str,
        *,
        from_version: int | None = None,
        limit: int | None = ALL,
        backward: bool = False,
    ) -> list[Recorded[V]]:
        """Read a stream's events. `limit` is as in a repository's `read_stream`. Raises `NotFound`."""
        if limit is ALL:  # the store counts the memory as it reads, however large the events are
            whole = await read_page(
                self.base, stream, from_version=from_version, backward=backward, limit=ALL
            )
            return [self.types.recorded(event) for event in whole.events]
        if limit is not None:
            whole_number("limit", limit)
        recorded: list[Recorded[V]] = []
        async with aclosing(pages(self.base, stream, from_version, backward, limit)) as stream_pages:
            async for page in stream_pages:
                recorded += map(self.types.recorded, page)
        return recorded

    async def stream(
        self, stream: str, *, from_version: int | None = None, backward: bool = False
    ) -> AsyncGenerator[Recorded[V]]:
        """Iterate over every event of a stream with `async for`."""
        async with aclosing(pages(self.base, stream, from_version, backward, None)) as stream_pages:
            async for page in stream_pages:
                for event in page:
                    yield self.types.recorded(event)

    async def find(
        self, *classes: type[V], labels: Iterable[str], tag: str | None = None
    ) -> AsyncGenerator[Recorded[V]]:
        """Iterate over the events of these classes (by default all registered ones) that have all the
        `labels`, as the store's `find` does."""
        types, is_wanted = self.types.event_types(*classes), _is_of(self.types, classes)
        async with aclosing(self.base.find(labels, types=types, tag=tag)) as events:
            async for event in events:
                if is_wanted(event):
                    yield self.types.recorded(event)

    @overload
    def subscribe[C](
        self,
        cls: type[C],
        /,
        *,
        stream: str | UnsetType | None = UNSET,
        tag: str | UnsetType | None = UNSET,
        partition: int | UnsetType | None = UNSET,
        prefix: str | Iterable[str] | UnsetType | None = UNSET,
        after: str = "",
        start: Start = "beginning",
        on_deleted: OnDeleted = "skip",
        notices: Literal[False] = False,
        ordered: bool = False,
    ) -> TypedSubscription[C]: ...

    @overload
    def subscribe(
        self,
        *classes: type[V],
        stream: str | UnsetType | None = UNSET,
        tag: str | UnsetType | None = UNSET,
        partition: int | UnsetType | None = UNSET,
        prefix: str | Iterable[str] | UnsetType | None = UNSET,
        after: str = "",
        start: Start = "beginning",
        on_deleted: OnDeleted = "skip",
        notices: Literal[False] = False,
        ordered: bool = False,
    ) -> TypedSubscription[V]: ...

    @overload
    def subscribe(
        self,
        *classes: type[V],
        partition: int | UnsetType | None = UNSET,
        prefix: str | Iterable[str] | UnsetType | None = UNSET,
        after: str = "",
        start: Start = "beginning",
        on_deleted: OnDeleted = "skip",
        notices: bool,
        ordered: bool = False,
    ) -> TypedSubscription[V | Notice]: ...

    def subscribe(
        self,
        *classes: type[Any],
        stream: str | UnsetType | None = UNSET,
        tag: str | UnsetType | None = UNSET,
        partition: int | UnsetType | None = UNSET,
        prefix: str | Iterable[str] | UnsetType | None = UNSET,
        after: str = "",
        start: Start = "beginning",
        on_deleted: OnDeleted = "skip",
        notices: bool = False,
        ordered: bool = False,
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
            ordered=ordered,
        )
        return TypedSubscription(base, self.types, classes)
