"""`EventTypes`: maps classes to event types, and converts between values and events.

The schema version is stored in the metadata as `"schema_version"`, and omitted for version 1. It is not
part of the type's name, so a filter by type finds old events too, and events from other programs count as
version 1. A registry that treats events without a version differently (`require_version`, `unversioned`)
stores version 1 too.

Upcasting converts the data of old events to the current schema. A step leads from one version of an event
type to the next, or to a version of another type. Before the first read, `plan` checks that every chain of
steps ends at a current version.
"""

import functools
import json
import sys
from collections.abc import Callable, Iterable, Mapping
from itertools import groupby
from typing import Annotated, Any, NamedTuple, cast
from uuid import UUID

import msgspec

from allsource.storage.model.arguments import describe_value, is_async, whole_number
from allsource.storage.model.errors import InvalidRequest, Rejected
from allsource.storage.model.events import JSON, Event, NewEvent, check_event_type
from allsource.storage.model.json_text import json_of
from allsource.storage.model.reads.notices import Notice
from allsource.typed.codecs import Codec, codec_for, decoded, encoded, fault
from allsource.typed.comparison import other_value
from allsource.typed.renames import Names, Renames

SCHEMA_VERSION = "schema_version"
"""The key in an event's metadata."""
_VERSION_KEY = SCHEMA_VERSION.encode()

_NO_VERSION = (
    "it has no schema version, and this registry requires one. Let its writer set one: schemaVersion in"
    f" TypeScript, --schema-version on the command line, or {SCHEMA_VERSION!r} in the metadata. For events"
    " that are stored already, such as those of version 1 from a registry without require_version, return"
    " their version from a function with @types.unversioned"
)

Upcaster = Callable[[Any], Any]
"""Converts an event's JSON data to that of the next version."""


class UnreadableEvent(Rejected):
    """This program cannot decode an event: its type is unknown, its version is newer, or its data does not
    fit the class. `event` is the stored event."""

    code = "unreadable_event"

    def __init__(self, event: Event | NewEvent, why: str) -> None:
        super().__init__(f"{_name(event)}: {why}", type=event.type)
        self.event = event


class ErasedEvent(UnreadableEvent):
    """The event's data was erased, and no function is registered with `EventTypes.erased`."""

    code = "erased_event"

    def __init__(self, event: Event) -> None:
        super().__init__(event, "its data was erased; register a value for such events with @types.erased")


def _name(event: Event | NewEvent) -> str:
    if isinstance(event, Event):
        return f"event {event.version} of stream {event.stream!r} ({event.type})"
    return f"event {event.type}"


class Schema(NamedTuple):
    """A version of an event type's data."""

    type: str
    version: int

    def __str__(self) -> str:
        return f"{self.type} version {self.version}"


class UpcastStep(NamedTuple):
    """One registered upcaster and its target."""

    upcaster: Upcaster
    to: Schema


class UpcastChain(NamedTuple):
    """The upcasters from an old schema to the current one, in order."""

    upcasters: tuple[Upcaster, ...]
    to: Schema


def plan(current: Mapping[str, int], steps: Mapping[Schema, UpcastStep]) -> dict[Schema, UpcastChain]:
    """Find the chain of upcasters for each old schema. `current` has the newest version of each type with a
    class.

    Raises `InvalidRequest`, which names every gap, cycle and unused step.
    """
    faults = list(_gaps(current, steps))
    ways = {}
    for start in steps:
        if start.version >= current.get(start.type, start.version + 1):
            faults.append(
                f"the upcaster from {start} is never used: the class of this type has no later version"
            )
            continue
        passed, at = [start], steps[start].to
        while at in steps and at not in passed:
            passed.append(at)
            at = steps[at].to
        if at in passed:
            faults.append(f"the upcasters from {start} form a cycle")
        elif current.get(at.type) != at.version:
            faults.append(f"the upcasters from {start} end at {at}, which has no class and no upcaster")
        ways[start] = UpcastChain(tuple(steps[schema].upcaster for schema in passed), at)
    if faults:
        raise InvalidRequest("the event types do not fit together: " + "; ".join(dict.fromkeys(faults)))
    return ways


def _gaps(current: Mapping[str, int], steps: Iterable[Schema]) -> Iterable[str]:
    """The versions that events may have and that no upcaster converts."""
    below = dict(current)
    for schema in steps:
        if schema.type not in current:  # a renamed type, whose last step leads to another type
            below[schema.type] = max(below.get(schema.type, 0), schema.version + 1)
    known = set(steps)
    for type_, end in below.items():
        for version in range(1, end):
            if Schema(type_, version) not in known:
                yield f"there is no upcaster from {Schema(type_, version)}"


class Recorded[V](NamedTuple):
    """A stored event and its value."""

    value: V
    event: Event


class _Registered(NamedTuple):
    """A class and what it was registered as."""

    cls: type[Any]
    schema: Schema
    codec: Codec[Any] | None
    """The codec that was given; None to choose one automatically."""
    write_version: int


class _Versioned(msgspec.Struct):
    """The metadata field that is needed to decode an event."""

    schema_version: Annotated[int, msgspec.Meta(ge=1)] | msgspec.UnsetType = msgspec.UNSET


_version_in = msgspec.json.Decoder(_Versioned).decode


class EventTypes[V]:
    """A registry of event classes; `V` is what comes back, a union of the classes::

        types = EventTypes["OrderPlaced | OrderPaid"]()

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

    def __init__(self, *, require_version: bool = False) -> None:
        """With `require_version`, an event without a schema version raises `UnreadableEvent` instead of
        counting as version 1, and new events of version 1 store theirs. `unversioned` admits old events."""
        self._require_version = require_version
        self._unversioned: Callable[[Event], int | None] | None = None
        self._registered: dict[str, _Registered] = {}
        self._types: dict[type[Any], str] = {}
        self._steps: dict[Schema, UpcastStep] = {}
        self._downcasters: dict[Schema, Upcaster] = {}
        self._upcast_chains: dict[Schema, UpcastChain] = {}
        self._codecs: dict[str, Codec[Any]] = {}
        self._first_versions: dict[str, Codec[Any]] = {}
        """The codecs of the types whose events are current if they have no schema version."""
        self._erased: Callable[[Event], V] | None = None
        self._closed = False

    # -- building it

    def register[C](
        self,
        event_type: str,
        *,
        version: int = 1,
        codec: Codec[Any] | None = None,
        write_version: int | None = None,
    ) -> Callable[[type[C]], type[C]]:
        """A decorator that registers a class as this event type, with its current schema version.

        A class that is not a dataclass, pydantic model, msgspec Struct or attrs class needs a `Codec`.
        With an earlier `write_version`, new events are stored in that version (`downcast`).
        Raises `InvalidRequest` if the type or the class is already registered.
        """
        self._check_open()
        check_event_type(event_type)
        schema = Schema(event_type, whole_number("version", version))
        written = (
            version if write_version is None else whole_number("write_version", write_version, 1, version)
        )

        def registered(cls: type[C]) -> type[C]:
            self._check_open()
            if event_type in self._registered:
                there = self._registered[event_type].cls.__name__
                raise InvalidRequest(f"event type {event_type!r} is registered already, for {there}")
            if cls in self._types:
                raise InvalidRequest(f"{cls.__name__} is registered already, as {self._types[cls]!r}")
            self._registered[event_type] = _Registered(cls, schema, codec, written)
            self._types[cls] = event_type
            return cls

        return registered

    def upcast[F: Upcaster](
        self, event_type: str, version: int, *, to: tuple[str, int] | None = None
    ) -> Callable[[F], F]:
        """A decorator that registers a function to convert data of this version to the next one.

        The function takes a JSON value, which it may modify, and returns one. `to` is the resulting type
        and version if that is not the next version of this type, as for a renamed type.
        """
        self._check_open()
        check_event_type(event_type)
        old = Schema(event_type, whole_number("version", version))
        new = Schema(event_type, version + 1) if to is None else Schema(to[0], whole_number("to", to[1]))

        def registered(upcaster: F) -> F:
            self._check_open()
            if old in self._steps:
                raise InvalidRequest(f"there is an upcaster from {old} already")
            self._steps[old] = UpcastStep(upcaster, new)
            return upcaster

        return registered

    def downcast[F: Upcaster](self, event_type: str, version: int) -> Callable[[F], F]:
        """A decorator that registers a function to convert data of this version to the previous one.

        It is used while the class has an earlier `write_version`, so that older programs can read the new
        events. A value that the upcasters would not restore is rejected.
        """
        self._check_open()
        check_event_type(event_type)
        new = Schema(event_type, whole_number("version", version, 2))

        def registered(downcaster: F) -> F:
            self._check_open()
            if new in self._downcasters:
                raise InvalidRequest(f"there is a downcaster from {new} already")
            self._downcasters[new] = downcaster
            return downcaster

        return registered

    def erased(self, replace: Callable[[Event], V]) -> Callable[[Event], V]:
        """A decorator that registers the function whose result is the value of an erased event.

        The function receives the event, which still has its stream, type and version. Without one, decoding
        an erased event raises `ErasedEvent`.
        """
        self._check_open()
        if self._erased is not None:
            raise InvalidRequest("a function for erased events is registered already")
        self._erased = replace
        return replace

    def unversioned(self, version_of: Callable[[Event], int | None]) -> Callable[[Event], int | None]:
        """A decorator that registers the function that gives the schema version of a stored event without
        one. If it returns None, the event counts as version 1, or is unreadable with `require_version`.

        With such a function, new events of version 1 store their version, so that it is not asked for them.
        """
        self._check_open()
        if self._unversioned is not None:
            raise InvalidRequest("a function for events without a schema version is registered already")
        self._unversioned = version_of
        return version_of

    def close(self) -> None:
        """Check that the registrations are consistent, and accept no more. Raises `InvalidRequest`."""
        if self._closed:
            return
        for registration in self._registered.values():
            _check_is_in_use(registration.cls)
        ways = plan(
            {type_: registration.schema.version for type_, registration in self._registered.items()},
            self._steps,
        )
        codecs = {
            type_: registration.codec or codec_for(registration.cls)
            for type_, registration in self._registered.items()
        }
        for way in ways.values():
            if codecs[way.to.type].encoding != JSON:
                raise InvalidRequest(f"upcasters convert JSON, and the data of {way.to.type} is binary")
        self._check_downcasters()
        if not self._stores_first_version:
            first = [type_ for type_, each in self._registered.items() if each.schema.version == 1]
            self._first_versions = {type_: codecs[type_] for type_ in first}
        self._upcast_chains, self._codecs, self._closed = ways, codecs, True

    def _check_downcasters(self) -> None:
        faults = [
            f"the downcaster from {schema} is never used: no class has that version or a later one"
            for schema in self._downcasters
            if schema.type not in self._registered
            or schema.version > self._registered[schema.type].schema.version
        ]
        for each in self._registered.values():
            missing = [schema for schema in _downcast_from(each) if schema not in self._downcasters]
            faults += [f"there is no downcaster from {schema}" for schema in missing]
        if faults:
            raise InvalidRequest("the event types do not fit together: " + "; ".join(faults))

    def _check_open(self) -> None:
        if self._closed:
            raise InvalidRequest(
                "these event types are in use, and closed: import every module that registers one before"
            )

    # -- using it

    def event_types(self, *classes: type[V]) -> tuple[str, ...]:
        """The stored event types of these classes (by default all), including former names, for filters."""
        self.close()
        wanted = {self._type_of(cls) for cls in classes} or self._registered.keys()
        former = [old.type for old, way in self._upcast_chains.items() if way.to.type in wanted]
        return tuple(sorted({*wanted, *former}))

    @functools.cached_property
    def _renames(self) -> Renames:
        self.close()
        names: dict[str, dict[int, Names]] = {
            type_: {each.schema.version: (type_,)} for type_, each in self._registered.items()
        }
        for old, way in self._upcast_chains.items():
            passed, at = [old.type], old
            while (at := self._steps[at].to) != way.to:
                if at.type not in self._registered:  # otherwise the name now stands for another class
                    passed.append(at.type)
            names.setdefault(old.type, {})[old.version] = tuple(
                name for name, _ in groupby([*passed, at.type])
            )
        return Renames(names, self._known_version)

    def _known_version(self, event: Event) -> int | None:
        try:
            return None if event.erased else _stored_version(event) or self._missing_version(event)
        except UnreadableEvent:
            return None

    def knows(self, value: object) -> bool:
        """Whether this is a value of a registered class."""
        return type(value) in self._types

    def to_event(
        self, value: V, metadata: Mapping[str, Any] | None = None, *, id: UUID | bytes | None = None
    ) -> NewEvent:
        """Encode a value as a new event. Keep the event to retry its append safely.

        Raises `InvalidRequest` if the class is not registered, or if the value could not be decoded again.
        """
        self.close()
        type_ = self._type_of(type(value))
        codec, registration = self._codecs[type_], self._registered[type_]
        packed = self._metadata(registration.write_version, metadata)
        raw_id = id.bytes if isinstance(id, UUID) else id
        event = NewEvent(type_, encoded(codec, value), packed, codec.encoding, raw_id)
        return event if registration.write_version == registration.schema.version else self._downcast(event)

    def _downcast(self, event: NewEvent) -> NewEvent:
        """The event with its data in the `write_version`. Raises `InvalidRequest`."""
        registration, codec = self._registered[event.type], self._codecs[event.type]
        data = json.loads(event.data)
        for schema in _downcast_from(registration):
            try:
                data = self._downcasters[schema](data)
            except Exception as error:  # the user's function may raise anything
                raise InvalidRequest(f"the downcaster from {schema} failed with {error!r}") from error
        old = event._replace(data=json_of(data, "what the downcasters made"))
        try:
            restored = self.to_value(old)
        except UnreadableEvent as error:
            raise InvalidRequest(
                f"what the downcasters made cannot be read again: {error.message}"
            ) from error
        lost = other_value(codec.decode(event.data), restored)
        if lost and not _has_same_json(codec, restored, event.data):
            raise InvalidRequest(
                f"this {registration.cls.__name__} cannot be written as version"
                f" {registration.write_version}: {lost}. Use such values once write_version is raised"
            )
        return old

    def to_value(self, event: Event | NewEvent) -> V:
        """Decode an event, upcasting it to the current version. The value of a deletion record, which only
        a reader that asks for notices gets, is its `Notice`. Raises `UnreadableEvent`."""
        codec = self._first_versions.get(event.type)
        if codec and event.data and event.encoding == codec.encoding and _VERSION_KEY not in event.metadata:
            try:  # the common case, which a command meets for each event of its stream
                return cast("V", codec.decode(event.data))
            except Exception:
                pass  # the full path reports it
        self.close()
        if not event.data and isinstance(event, Event) and event.erased:
            if self._erased is None:
                raise ErasedEvent(event)
            return self._erased(event)
        schema = Schema(event.type, _stored_version(event) or self._missing_version(event))
        known = self._registered.get(event.type)
        if known is not None and known.schema == schema:
            data = event.data
        elif isinstance(event, Event) and (notice := Notice.of(event)) is not None:
            return cast("V", notice)
        else:
            schema, data = self._upcast(event, schema)
        codec = self._codecs[schema.type]
        if event.encoding != codec.encoding:
            raise UnreadableEvent(event, "its data is binary, and should be JSON, or the other way round")
        try:
            # A text that an upcaster has left shows that it expected other values, and "false" is true.
            value: V = decoded(codec, data) if data is event.data else codec.decode(data)
        except Exception as error:  # the class's own validation may raise anything
            cls = self._registered[schema.type].cls
            raise UnreadableEvent(
                event, f"its data is not a valid {cls.__name__}: {fault(error)}"
            ) from error
        return value

    def recorded(self, event: Event) -> Recorded[V]:
        """Return the event together with its value. Raises `UnreadableEvent`."""
        return Recorded(self.to_value(event), event)

    def handler[X](
        self, handle: Callable[[Recorded[Any], X], Any] | Callable[[list[Recorded[Any]], X], Any]
    ) -> Callable[[Any, X], Any]:
        """A decorator that makes a consumer group's handler take `Recorded` instead of events::

            @client.consumer("billing", types=types.event_types(OrderPaid), poison="wait")
            @types.handler
            async def bill(order: Recorded[OrderPaid], context: Context) -> None: ...

        With `batch` it takes a list of them. For a blocking client it is a plain function. An event that
        cannot be decoded counts as a failure of the handler. With `notices`, a value can be a `Notice`.

        The consumer's `types` and `not_types` also apply to the former names of those types. A consumer
        with either closes the registry when it starts to run or rebuild. It then raises `InvalidRequest`
        for `types` that are not registered, or at its declaration if the registry is closed already.
        """

        def values_of(given: Event | list[Event]) -> Any:
            if isinstance(given, list):
                return [self.recorded(event) for event in given]
            return self.recorded(given)

        wraps = functools.wraps(cast("Callable[..., Any]", handle))

        @wraps
        async def recorded(given: Event | list[Event], context: X) -> object:
            return await handle(values_of(given), context)

        @wraps
        def recorded_blocking(given: Event | list[Event], context: X) -> object:
            return handle(values_of(given), context)

        handler = recorded if is_async(handle) else recorded_blocking
        # See `TypeNames` in the client.
        vars(handler)["__type_names__"] = lambda closes: self._renames if closes or self._closed else None
        return handler

    def _missing_version(self, event: Event | NewEvent) -> int:
        """The schema version of an event that has none."""
        if not self._stores_first_version or not (
            event.type in self._registered or Schema(event.type, 1) in self._steps
        ):  # a notice or an unknown type is not the fault of its version
            return 1
        if self._unversioned is not None and isinstance(event, Event):
            try:
                if (version := self._unversioned(event)) is not None:
                    return whole_number("the version", version)
            except Exception as error:  # the user's function may raise anything
                raise UnreadableEvent(event, f"@types.unversioned failed with {error!r}") from error
        if self._require_version:
            raise UnreadableEvent(event, _NO_VERSION)
        return 1

    @property
    def _stores_first_version(self) -> bool:
        return self._require_version or self._unversioned is not None

    def _upcast(self, event: Event | NewEvent, schema: Schema) -> tuple[Schema, bytes]:
        """Upcast an old event's data. Returns the data and its current schema."""
        way = self._upcast_chains.get(schema)
        if way is None:
            raise UnreadableEvent(event, self._why_unknown(schema))
        if event.encoding != JSON:
            raise UnreadableEvent(event, "upcasters convert JSON, and its data is binary")
        upcaster: Upcaster = json.loads
        try:
            value = json.loads(event.data)
            for upcaster in way.upcasters:
                value = upcaster(value)
            return way.to, json_of(value, "what the upcasters made")
        except InvalidRequest as error:
            raise UnreadableEvent(event, error.message) from error
        except Exception as error:  # the user's upcaster may raise anything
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

    def _metadata(self, version: int, metadata: Mapping[str, Any] | None) -> bytes:
        if metadata is not None and not isinstance(metadata, Mapping):
            raise InvalidRequest(f"metadata must be a dict, not {describe_value(metadata)}")
        if metadata and SCHEMA_VERSION in metadata:
            raise InvalidRequest(
                f"metadata must not hold {SCHEMA_VERSION!r}: it is set by the event's class"
            )
        noted = {} if version == 1 and not self._stores_first_version else {SCHEMA_VERSION: version}
        return json_of({**noted, **(metadata or {})}, "metadata") if noted or metadata else b""


def _downcast_from(registration: _Registered) -> list[Schema]:
    """The versions through which a new event passes, newest first."""
    type_, version = registration.schema
    return [Schema(type_, each) for each in range(version, registration.write_version, -1)]


def _has_same_json(codec: Codec[Any], value: object, data: bytes) -> bool:
    """For a value with parts that cannot be compared."""
    return bool(json.loads(codec.encode(value)) == json.loads(data))


def _check_is_in_use(cls: type[Any]) -> None:
    """Raise `InvalidRequest` if a decorator above `register` has replaced this class, as those that add
    slots do. Reads would return instances of a class that the program does not use."""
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
    """The schema version in an event's metadata; 1 if there is none."""
    return _stored_version(event) or 1


def _stored_version(event: Event | NewEvent) -> int | None:
    if _VERSION_KEY not in event.metadata:  # most often
        return None
    try:
        version = _version_in(event.metadata).schema_version
        return None if version is msgspec.UNSET else version
    except ValueError as error:
        if event.metadata.lstrip().startswith(b"{") and isinstance(error, msgspec.ValidationError):
            raise UnreadableEvent(event, f"its {SCHEMA_VERSION} is invalid: {error}") from error
        return None  # metadata may be any bytes
