"""`EventTypes`: which class is which event type, and how events become its values.

The version of the data's schema stands in the metadata (`"schema_version"`; version 1 is not written), not
in the type's name: a filter by type then finds the old events too, and events that other programs wrote,
over HTTP for instance, are of version 1 without knowing it.
"""

from __future__ import annotations

import functools
import json
import sys
from collections.abc import Callable, Mapping
from typing import Annotated, Any, Generic, NamedTuple, TypeVar
from uuid import UUID

import msgspec

from allsource.storage.model.arguments import is_async, shown, whole_number
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import JSON, Event, NewEvent, check_event_type
from allsource.storage.model.json_text import json_of
from allsource.typed.codecs import Codec, codec_for, encoded, fault
from allsource.typed.errors import UnreadableEvent
from allsource.typed.upcasting import Schema, Step, Upcaster, Way, plan

SCHEMA_VERSION = "schema_version"
"""The key in an event's metadata."""

V = TypeVar("V")
C = TypeVar("C")
F = TypeVar("F", bound=Upcaster)
X = TypeVar("X")


class Recorded(NamedTuple, Generic[V]):
    """A stored event and its value."""

    value: V
    event: Event


class _Registered(NamedTuple):
    """A class and what it was registered as."""

    cls: type[Any]
    schema: Schema
    codec: Codec[Any] | None
    """As given; None: to be found."""


class _Versioned(msgspec.Struct):
    """All that reading an event wants of its metadata."""

    schema_version: Annotated[int, msgspec.Meta(ge=1)] = 1


_version_in = msgspec.json.Decoder(_Versioned).decode


class EventTypes(Generic[V]):
    """A registry of event classes; `V` is what comes back, a union of the classes::

        types: EventTypes[OrderPlaced | OrderPaid] = EventTypes()

        @types.register("OrderPlaced", version=2)
        @dataclass(frozen=True)
        class OrderPlaced:
            total: int
            currency: str

        @types.upcast("OrderPlaced", 1)
        def _with_currency(data: dict[str, Any]) -> dict[str, Any]:
            return {**data, "currency": "EUR"}

    It is closed by its first use, or by `close`, and checked then: whatever does not fit together is
    `InvalidRequest`, at the start of the program and not at the first old event.
    """

    def __init__(self) -> None:
        self._registered: dict[str, _Registered] = {}
        self._types: dict[type[Any], str] = {}
        self._steps: dict[Schema, Step] = {}
        self._ways: dict[Schema, Way] = {}
        self._codecs: dict[str, Codec[Any]] = {}
        self._closed = False

    # -- building it

    def register(
        self, event_type: str, *, version: int = 1, codec: Codec[Any] | None = None
    ) -> Callable[[type[C]], type[C]]:
        """A decorator: values of this class are events of this type, whose data has this version now.

        `codec`: for a class that is none of those that `codecs` knows.
        Raises `InvalidRequest` if the type or the class is registered already.
        """
        self._check_open()
        check_event_type(event_type)
        schema = Schema(event_type, whole_number("version", version))

        def registered(cls: type[C]) -> type[C]:
            self._check_open()
            if event_type in self._registered:
                there = self._registered[event_type].cls.__name__
                raise InvalidRequest(f"event type {event_type!r} is registered already, for {there}")
            if cls in self._types:
                raise InvalidRequest(f"{cls.__name__} is registered already, as {self._types[cls]!r}")
            self._registered[event_type] = _Registered(cls, schema, codec)
            self._types[cls] = event_type
            return cls

        return registered

    def upcast(
        self, event_type: str, version: int, *, to: tuple[str, int] | None = None
    ) -> Callable[[F], F]:
        """A decorator: this function makes the data of this old version into that of the next one.

        It takes the data as a JSON value, which it may change, and returns one. `to`: the type and version
        that it makes, if not the next one of this type: for a type that has another name now.
        """
        self._check_open()
        check_event_type(event_type)
        old = Schema(event_type, whole_number("version", version))
        new = Schema(event_type, version + 1) if to is None else Schema(to[0], whole_number("to", to[1]))

        def registered(upcaster: F) -> F:
            self._check_open()
            if old in self._steps:
                raise InvalidRequest(f"there is an upcaster from {old} already")
            self._steps[old] = Step(upcaster, new)
            return upcaster

        return registered

    def close(self) -> None:
        """Check that everything fits together, and take nothing more. Raises `InvalidRequest`."""
        if self._closed:
            return
        for one in self._registered.values():
            _check_is_in_use(one.cls)
        ways = plan({type_: one.schema.version for type_, one in self._registered.items()}, self._steps)
        codecs = {type_: one.codec or codec_for(one.cls) for type_, one in self._registered.items()}
        for way in ways.values():
            if codecs[way.to.type].encoding != JSON:
                raise InvalidRequest(f"upcasters lift JSON, and the data of {way.to.type} is binary")
        self._ways, self._codecs, self._closed = ways, codecs, True

    def _check_open(self) -> None:
        if self._closed:
            raise InvalidRequest(
                "these event types are in use, and closed: import every module that registers one before"
            )

    # -- using it

    def event_types(self, *classes: type[V]) -> tuple[str, ...]:
        """The types under which events of these classes (of all, without any) are stored, former names
        included: for reads and subscriptions by type."""
        self.close()
        wanted = {self._type_of(cls) for cls in classes} or self._registered.keys()
        former = [old.type for old, way in self._ways.items() if way.to.type in wanted]
        return tuple(sorted({*wanted, *former}))

    def knows(self, value: object) -> bool:
        """Whether this is a value of a registered class."""
        return type(value) in self._types

    def to_event(
        self, value: V, metadata: Mapping[str, Any] | None = None, *, id: UUID | bytes | None = None
    ) -> NewEvent:
        """The value as an event to append. Who keeps it can retry the append safely.

        Raises `InvalidRequest` if the class is not registered, or if the value could not be read again.
        """
        self.close()
        type_ = self._type_of(type(value))
        codec = self._codecs[type_]
        packed = self._metadata(self._registered[type_].schema.version, metadata)
        raw_id = id.bytes if isinstance(id, UUID) else id
        return NewEvent(type_, encoded(codec, value), packed, codec.encoding, raw_id)

    def to_value(self, event: Event | NewEvent) -> V:
        """The event as a value of its class, lifted to the current version; raises `UnreadableEvent`."""
        self.close()
        schema = Schema(event.type, schema_version(event))
        known = self._registered.get(event.type)
        if known is not None and known.schema == schema:
            data = event.data
        else:
            schema, data = self._lifted(event, schema)
        codec = self._codecs[schema.type]
        if event.encoding != codec.encoding:
            raise UnreadableEvent(event, "its data is binary, and should be JSON, or the other way round")
        try:
            value: V = codec.decode(data)
        except Exception as error:  # the class may check it, and raise what it likes
            cls = self._registered[schema.type].cls
            raise UnreadableEvent(event, f"its data is no {cls.__name__}: {fault(error)}") from error
        return value

    def recorded(self, event: Event) -> Recorded[V]:
        """The event beside its value; raises `UnreadableEvent`."""
        return Recorded(self.to_value(event), event)

    def handler(
        self, handle: Callable[[Recorded[Any], X], Any] | Callable[[list[Recorded[Any]], X], Any]
    ) -> Callable[[Any, X], Any]:
        """A decorator: have the handler of a consumer group take `Recorded` in place of events::

            @client.consumer("billing", types=types.event_types(OrderPaid))
            @types.handler
            async def bill(order: Recorded[OrderPaid], context: Context) -> None: ...

        With `batch` it takes a list of them. For a blocking client it is a plain function. An event that
        cannot be read is one at which the handler failed.
        """

        def values_of(given: Event | list[Event]) -> Any:
            if isinstance(given, list):
                return [self.recorded(event) for event in given]
            return self.recorded(given)

        if is_async(handle):

            @functools.wraps(handle)
            async def recorded(given: Event | list[Event], context: X) -> None:
                await handle(values_of(given), context)

            return recorded

        @functools.wraps(handle)
        def recorded_blocking(given: Event | list[Event], context: X) -> None:
            handle(values_of(given), context)

        return recorded_blocking

    def _lifted(self, event: Event | NewEvent, schema: Schema) -> tuple[Schema, bytes]:
        """The data of an old event as that of the current version, and which that is."""
        way = self._ways.get(schema)
        if way is None:
            raise UnreadableEvent(event, self._why_unknown(schema))
        if event.encoding != JSON:
            raise UnreadableEvent(event, "upcasters lift JSON, and its data is binary")
        upcaster: Upcaster = json.loads
        try:
            value = json.loads(event.data)
            for upcaster in way.upcasters:
                value = upcaster(value)
            return way.to, json_of(value, "what the upcasters made")
        except InvalidRequest as error:
            raise UnreadableEvent(event, error.message) from error
        except Exception as error:  # the user's own code, met by data that it did not expect
            name = getattr(upcaster, "__name__", "an upcaster")
            raise UnreadableEvent(event, f"{name} failed with {error!r}") from error

    def _why_unknown(self, schema: Schema) -> str:
        known = self._registered.get(schema.type)
        if known is None:
            return "no class is registered for its type"
        return (
            f"its data has version {schema.version}, and this program knows {known.schema.version}: "
            "a newer one wrote it"
        )

    def _type_of(self, cls: type[Any]) -> str:
        type_ = self._types.get(cls)
        if type_ is None:
            raise InvalidRequest(
                f"{cls.__name__} is not registered as an event: put @types.register(...) above the class, "
                "and above its other decorators"
            )
        return type_

    @staticmethod
    def _metadata(version: int, metadata: Mapping[str, Any] | None) -> bytes:
        if metadata is not None and not isinstance(metadata, Mapping):
            raise InvalidRequest(f"metadata must be a dict, not {shown(metadata)}")
        if metadata and SCHEMA_VERSION in metadata:
            raise InvalidRequest(
                f"metadata must not hold {SCHEMA_VERSION!r}: it is set by the event's class"
            )
        noted = {} if version == 1 else {SCHEMA_VERSION: version}
        return json_of({**noted, **(metadata or {})}, "metadata") if noted or metadata else b""


def _check_is_in_use(cls: type[Any]) -> None:
    """Raise `InvalidRequest` if a decorator above `register` has made another class of this one, as those
    for slots do. What is read would be of a class that the program does not know."""
    present = getattr(sys.modules.get(cls.__module__), cls.__name__, None)
    if present is cls or not isinstance(present, type):
        return
    for name in ("__annotations__", "__annotate_func__"):  # the new class has the same ones
        if name in vars(cls) and vars(present).get(name) is vars(cls)[name]:
            raise InvalidRequest(
                f"{cls.__name__} was registered before it was complete: put @types.register(...) above its "
                "other decorators"
            )


def schema_version(event: Event | NewEvent) -> int:
    """The version of an event's data, as its metadata says; 1 if that says none."""
    if SCHEMA_VERSION.encode() not in event.metadata:  # most often
        return 1
    try:
        return _version_in(event.metadata).schema_version
    except ValueError as error:
        if event.metadata.lstrip().startswith(b"{") and isinstance(error, msgspec.ValidationError):
            raise UnreadableEvent(event, f"its {SCHEMA_VERSION} makes no sense: {error}") from error
        return 1  # metadata may be any bytes
