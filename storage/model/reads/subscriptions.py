"""The value types of subscriptions: selections, spans and cursors.

Events have three kinds of gapless numbers: positions in a partition, versions in a stream, and tag numbers.
Each such sequence is an `EventSource`. A subscription follows one source, or the sources of all partitions.
It requests the events from some number on, and gets a `Span`: the matching events from `first` up to but
excluding `next`. A span also covers filtered-out events, so the cursor advances even if the filter never
matches. Each span starts where the previous one ended, so a gap is always detected (`Span.check`). A span
counts the deleted events that it covers.

A `Cursor` holds the next number of each source. Subscribers store it as text, which also records the
history of each source's last event. A restore reuses numbers, so a number alone is ambiguous.
"""

import base64
import zlib
from binascii import b2a_base64
from collections.abc import Iterable, Mapping, Sequence
from itertools import islice, pairwise
from operator import attrgetter, lt
from typing import Any, Literal, NamedTuple

import msgpack
from msgspec import UNSET, UnsetType

from allsource.storage.model.arguments import NUMBER_MAX, describe_value, flag, whole_number
from allsource.storage.model.errors import Corrupt, InvalidRequest, TooLarge
from allsource.storage.model.events import Event, check_event_type
from allsource.storage.model.history import FOUNDED, HISTORY_MAX, ORIGIN, Fork, Lineage, history_at
from allsource.storage.model.packing import pack
from allsource.storage.model.partition import (
    SYSTEM_PREFIX,
    check_stream_id,
    check_tag,
    partition_of,
    partition_of_tag,
)
from allsource.storage.model.printable import pluralize
from allsource.storage.model.reads.notices import Notice, is_record
from allsource.storage.model.reads.pages import TYPES_MAX, PageRead, ReadPartition, ReadStream, ReadTag
from allsource.storage.model.stream_names.prefixes import Prefix, each_prefix, empty_refused, given_prefix

type Types = Iterable[str] | None
"""A filter by event type, as a caller gives it. None and the default `()` mean no filter."""
Kind = Literal["partition", "stream", "tag"]

EVENT_BYTES = 400
"""The approximate memory use of an event without its data and metadata, or of an empty span."""
EVENT_BYTES_AT_FIRST = 2048
"""The size that a reader assumes of a partition's events before the first have arrived. It is high, because
a page that is too small costs one more request, and one that is too large is read twice."""

_NUMBER_OF = {
    "partition": attrgetter("position"),
    "stream": attrgetter("version"),
    "tag": attrgetter("tag_number"),
}
_data_of, _metadata_of = attrgetter("data"), attrgetter("metadata")


class EventSource(NamedTuple):
    """A gapless sequence of events. `name` is the stream or tag, and is empty for a partition."""

    kind: Kind
    partition: int
    name: str = ""

    def number_of(self, event: Event) -> int:
        """The event's number on this source."""
        if self.kind == "partition":
            return event.position
        return event.version if self.kind == "stream" else event.tag_number

    def read(self, first: int = 0, limit: int = 1, *, forward: bool = True) -> PageRead:
        """An unfiltered read from the number `first` on; 0 starts at the first or the newest event."""
        if self.kind == "partition":
            return ReadPartition(self.partition, first, limit, forward)
        return (ReadStream if self.kind == "stream" else ReadTag)(self.name, first, limit, forward)

    def __str__(self) -> str:
        return f"{self.kind} {self.name!r}" if self.name else f"partition {self.partition}"


class Selection(NamedTuple):
    """The events that a subscription selects: one stream, one tag, one partition or everything, filtered by
    stream `prefix`, `types` (if not empty) and `not_types`. With `notices`, it also selects the deletion
    records of the streams with the prefix, whatever the types."""

    stream: str = ""
    tag: str = ""
    partition: int = -1
    """-1 if no single partition is selected."""
    prefix: Prefix = ""
    types: tuple[str, ...] = ()
    not_types: tuple[str, ...] = ()
    notices: bool = False
    ordered: bool = False
    """Whether the partitions are merged into one order (`ordering`)."""
    since_us: int = 0
    until_us: int = 0
    """The times of an ordered scan, as in `ReadPartition`. Only nodes apply them."""

    def sources(self, partition_count: int) -> list[EventSource]:
        """The sources that hold the selected events. Raises `InvalidRequest` for an unknown partition."""
        if self.stream:
            return [EventSource("stream", partition_of(self.stream, partition_count), self.stream)]
        if self.tag:
            return [EventSource("tag", partition_of_tag(self.tag, partition_count), self.tag)]
        if self.partition >= 0:
            return [
                EventSource("partition", whole_number("partition", self.partition, 0, partition_count - 1))
            ]
        return [EventSource("partition", partition) for partition in range(partition_count)]

    @property
    def matches_all(self) -> bool:
        """Whether there is no filter, so that spans have every event of their sources, including deletion
        records."""
        return not (self.prefix or self.types or self.not_types or self.since_us or self.until_us)

    @property
    def hides_records(self) -> bool:
        """Whether its sources can hold deletion records that the subscriber did not ask for."""
        # Either all prefixes name system streams or none does, so the first decides.
        is_system = each_prefix(self.prefix)[0].startswith(SYSTEM_PREFIX)
        return not (self.notices or self.stream or self.tag or is_system)

    def matches(self, event: Event) -> bool:
        """Whether an event of its sources is wanted."""
        if self.notices and is_record(event):
            notice = Notice.of(event)
            return notice is not None and notice.stream.startswith(self.prefix)
        return (
            event.stream.startswith(self.prefix)
            and (not self.types or event.type in self.types)
            and event.type not in self.not_types
        )


def stated(
    stream: str | UnsetType | None,
    tag: str | UnsetType | None,
    partition: int | UnsetType | None,
    prefix: str | Iterable[str] | UnsetType | None,
) -> tuple[str | None, str | None, int | None, str | Iterable[str] | None]:
    """A subscription's sources, with None for those that were omitted. None may come from a missing
    parameter of a request, so it raises `InvalidRequest` unless another argument selects the streams."""
    given: dict[str, Any] = {"stream": stream, "tag": tag, "partition": partition, "prefix": prefix}
    values = {name: value for name, value in given.items() if value is not UNSET and value is not None}
    missing = [name for name, value in given.items() if value is None]
    if missing and not values.keys() - {"partition"}:
        raise InvalidRequest(
            f"{missing[0]} is None: give it a value, or omit it to subscribe to all streams"
        )
    return values.get("stream"), values.get("tag"), values.get("partition"), values.get("prefix")


def selection_of(
    stream: str | None,
    tag: str | None,
    partition: int | None,
    prefix: str | Iterable[str] | None,
    types: Types,
    not_types: Types,
    *,
    types_max: int | None = TYPES_MAX,
    notices: bool = False,
    ordered: bool = False,
) -> Selection:
    """Validate the arguments of a subscription. Raises `InvalidRequest`. A caller that can filter locally
    passes `types_max=None` to allow more types than a node accepts."""
    given = {"stream": stream, "tag": tag, "partition": partition, "prefix": prefix}
    named = [name for name, value in given.items() if value is not None]
    if len(named) > 1 and named != ["partition", "prefix"]:
        raise InvalidRequest(f"{' and '.join(named)}: a subscription follows one of them, or everything")
    if stream is not None:
        check_stream_id(stream)
    if tag is not None:
        check_tag(tag)
    if prefix == "":
        raise empty_refused("prefix")
    if flag("notices", notices) and (stream is not None or tag is not None):
        raise InvalidRequest(
            "a subscription to a stream or tag cannot deliver notices, which have no version or tag number;"
            " subscribe to a prefix, a partition or everything"
        )
    return Selection(
        stream or "",
        tag or "",
        -1 if partition is None else whole_number("partition", partition, 0),
        "" if prefix is None else given_prefix(prefix),
        types_of("types", types, types_max),
        types_of("not_types", not_types),
        notices,
        flag("ordered", ordered) and named in ([], ["prefix"]),  # a single source is in order anyway
    )


def types_of(name: str, types: Types, most: int | None = TYPES_MAX) -> tuple[str, ...]:
    """Event types that an argument names, each once; raises `InvalidRequest`."""
    if types is None:
        return ()
    if isinstance(types, str | bytes) or not isinstance(types, Iterable):
        raise InvalidRequest(f"{name} must be a list of event types, not {describe_value(types)}")
    unique = tuple(dict.fromkeys(types))
    if name == "types" and not unique and not isinstance(types, tuple):
        raise InvalidRequest("types is empty: name at least one event type, or pass None for all")
    for type_ in unique:
        check_event_type(type_)
    if most is not None and len(unique) > most:
        raise TooLarge(f"{name} names at most {most} event types", limit=most, actual=len(unique))
    return unique


class Span(NamedTuple):
    """The selected events of a source from `first` up to but excluding `next`.

    `newest` is the number of the newest event that the replica knew. If `next` is greater, it had no more.
    """

    first: int
    next: int
    newest: int
    events: list[Event]
    deleted: int = 0
    """How many of its numbers belong to deleted events. With a filter, it may include events that the
    filter would have excluded, because scavenging removes their names and types."""
    reached_us: int = 0
    """No event from `next` on has a lower timestamp; 0 if that is unknown. It tells an ordered reader how
    far a filtered read has come."""
    omitted: int = 0
    """How many events of the range were read, but are left out of `events`. Only an ordered scan omits any.
    For example, one placeholder there stands for many events that are still packed."""

    @property
    def reaches_the_end(self) -> bool:
        """Whether no later events existed when it was read."""
        return self.next > self.newest

    def check(self, source: EventSource, first: int, selection: Selection) -> None:
        """Raise `Corrupt` unless the span starts at `first`, its events are in order, and, if nothing is
        filtered, its events and deleted events account for every number."""
        if self.first != first or self.next < first:
            raise Corrupt(f"{source}: asked from {first} on, and got {self.first} to before {self.next}")
        if self.next == first and not (self.events or self.deleted):
            return
        numbers = [first - 1, *map(_NUMBER_OF[source.kind], self.events)]
        if not all(map(lt, numbers, islice(numbers, 1, None), strict=False)):
            before, at = next(pair for pair in pairwise(numbers) if pair[0] >= pair[1])
            raise Corrupt(f"{source}: event {at} came where {before + 1} was next")
        if numbers[-1] >= self.next:
            raise Corrupt(f"{source}: a span up to {self.next} ends with event {numbers[-1]}")
        absent = self.next - first - len(self.events) - self.omitted
        # Without a filter, every absent event must be deleted. With one, any number of them may be.
        deleted_min = absent if selection.matches_all else 0
        if not deleted_min <= self.deleted <= absent:
            raise Corrupt(
                f"{source}: a span from {first} to before {self.next} lacks {pluralize(absent, 'event')},"
                f" and reports {self.deleted} as deleted"
            )

    def split_at_deleted(self, source: EventSource, selection: Selection) -> list[Span]:
        """Consecutive spans that each have either events or deleted events. A filter hides where the
        deleted events are, so all of them are then attributed to the first absent numbers.

        For example, 1-6 with the events 1, 2 and 6 becomes 1-2, 3-5 with three deleted events, and 6.
        """
        if not self.deleted:
            return [self]
        pieces: list[Span] = []
        first = number = self.first
        events: list[Event] = []
        unassigned = self.deleted
        for event in (*self.events, None):  # None stands for the end of the span
            at = self.next if event is None else source.number_of(event)
            if unassigned and at > number:
                deleted = at - number if selection.matches_all else unassigned
                pieces += [Span(first, number, self.newest, events)]
                pieces += [Span(number, at, self.newest, [], deleted)]
                first, events, unassigned = at, [], unassigned - deleted
            if event is not None:
                events.append(event)
            number = at + 1
        pieces.append(Span(first, self.next, self.newest, events, 0, self.reached_us))
        return [piece for piece in pieces if piece.next > piece.first]


class Delivery(NamedTuple):
    """Events in the order in which a subscriber gets them."""

    events: list[Event]
    ends: dict[int, int]
    """By partition, the number at which its source continues after this delivery. It has only the sources
    that the delivery covers, and may lie past events that are filtered out or deleted."""
    deleted: int = 0


def size_of(events: Sequence[Event]) -> int:
    """The approximate memory of a span with these events."""
    content = sum(map(len, map(_data_of, events))) + sum(map(len, map(_metadata_of, events)))
    return content + EVENT_BYTES * max(1, len(events))


# -- cursors

Cursor = dict[EventSource, int]
"""For each source, the number that comes next."""

# A cursor is `[version, kind, scope, *numbers, *histories]`. The version says which histories follow.
_NO_HISTORY = 1
"""No histories follow, and they are unknown."""
_IN_ORIGIN = 1.0
"""No histories follow, because every source is in `ORIGIN`, the history before any fork. It differs from
`_NO_HISTORY` only in being a float."""
_HISTORY_PER_SOURCE = 2
_FOUNDING_HISTORY = 3
"""One history follows, for all sources. It keeps the cursors of a cluster that was never restored short."""
_KINDS = ("everything", "partition", "stream", "tag")
_URL_SAFE = bytes.maketrans(b"+/", b"-_")


def write_cursor(
    cursor: Mapping[EventSource, int], lineages: Mapping[EventSource, Lineage] | None = None
) -> str:
    """Encode a cursor as text that is safe in URLs and headers. `lineages` covers the sources with forks.
    If it is None, the text names no history."""
    version, histories = _histories(cursor, lineages)
    packed: bytes = msgpack.packb([version, *_scope(list(cursor)), *cursor.values(), *histories])
    return base64.urlsafe_b64encode(packed).rstrip(b"=").decode()


def write_cursors(
    cursor: Cursor, lineages: Mapping[EventSource, Lineage] | None, events: Sequence[Event]
) -> tuple[list[str], Cursor]:
    """A fast `write_cursor` for each of the events that follow `cursor`. Returns the text after each event,
    and the last cursor.

    All texts reuse the histories of the first. If the last cursor has other histories, the events cross a
    fork, and each half is encoded separately.
    """
    if not events:
        return [], cursor
    sources, numbers = list(cursor), list(cursor.values())
    offset_of = {source.partition: at for at, source in enumerate(sources)}
    # A system stream from an old store (log format 1) can lie in another partition than its source says. It
    # is then the only source, at offset 0.
    offsets = [offset_of.get(event.partition, 0) for event in events]
    next_numbers = [number + 1 for number in map(_NUMBER_OF[sources[0].kind], events)]
    version, histories = _histories({**cursor, sources[offsets[0]]: next_numbers[0]}, lineages)
    fields, lines = [version, *_scope(sources), *numbers, *histories], []
    for at, next_number in zip(offsets, next_numbers, strict=True):
        # The numbers follow three fields: version, kind and scope.
        fields[3 + at] = numbers[at] = next_number
        lines.append(b2a_base64(pack(fields)))
    last = dict(zip(sources, numbers, strict=True))
    if _histories(last, lineages) == (version, histories):
        return b"".join(lines).translate(_URL_SAFE, b"=").decode().split(), last
    half = len(events) // 2
    earlier, middle = write_cursors(cursor, lineages, events[:half])
    later, _ = write_cursors(middle, lineages, events[half:])
    return earlier + later, last


def _histories(
    cursor: Mapping[EventSource, int], lineages: Mapping[EventSource, Lineage] | None
) -> tuple[float, list[int]]:
    """The version of a cursor's text, and the histories that it lists."""
    if lineages is None:
        return _NO_HISTORY, []
    if not lineages:
        return _IN_ORIGIN, []
    if len(cursor) > 1:
        # The short form applies if all sources that have passed an event share one fork: the founding one.
        distinct = {lineages.get(source, ()) for source, next_number in cursor.items() if next_number > 1}
        shared = distinct.pop() if len(distinct) == 1 else ()
        if len(shared) == 1 and shared[0].cause == FOUNDED:
            return _FOUNDING_HISTORY, [shared[0].history]
    histories = [
        history_at(lineages.get(source, ()), next_number - 1) for source, next_number in cursor.items()
    ]
    return (_HISTORY_PER_SOURCE, histories) if any(histories) else (_IN_ORIGIN, [])


def read_cursor(text: str, sources: Sequence[EventSource]) -> Cursor:
    """Decode a cursor for these sources. Raises `InvalidRequest` for any other text."""
    return read_cursor_and_lineages(text, sources)[0]


def read_cursor_and_lineages(
    text: str, sources: Sequence[EventSource]
) -> tuple[Cursor, dict[EventSource, Lineage]]:
    """Like `read_cursor`, and also return the part of each lineage that the text holds: its last
    history."""
    version, kind, scope, numbers, histories = _fields(text)
    if (kind, scope) != _scope(sources) or len(numbers) != len(sources):
        raise InvalidRequest(
            f"the cursor {describe_value(text)} belongs to another subscription: a different stream, tag or"
            " partition, or a cluster with a different number of partitions"
        )
    cause = FOUNDED if version == _FOUNDING_HISTORY else ""
    lineages: dict[EventSource, Lineage] = {
        source: (Fork(0, history, cause),)
        for source, history in zip(sources, histories, strict=True)
        if history
    }
    return dict(zip(sources, numbers, strict=True)), lineages


def names_history(text: str) -> bool:
    """Whether a cursor says which history its events belong to. Raises `InvalidRequest`."""
    version = _fields(text)[0]
    # `_IN_ORIGIN` equals `_NO_HISTORY`, and differs only by being a float.
    return version != _NO_HISTORY or isinstance(version, float)


def _fields(text: str) -> tuple[object, object, object, list[int], list[int]]:
    """The version, kind and scope of a cursor's text, and the number and history of each source."""
    try:
        raw = base64.b64decode(text.encode("ascii") + b"=" * (-len(text) % 4), b"-_", validate=True)
        version, kind, scope, *numbers = msgpack.unpackb(raw)
    except (ValueError, TypeError, AttributeError, msgpack.UnpackException) as error:
        raise _no_cursor(text) from error
    histories = [ORIGIN] * len(numbers)
    if version == _HISTORY_PER_SOURCE:
        numbers, histories = numbers[: len(numbers) // 2], numbers[len(numbers) // 2 :]
    elif version == _FOUNDING_HISTORY and numbers:
        *numbers, shared = numbers
        histories = [ORIGIN if next_number == 1 else shared for next_number in numbers]
    if (
        version not in (_NO_HISTORY, _HISTORY_PER_SOURCE, _FOUNDING_HISTORY)
        or len(histories) != len(numbers)
        or not all(type(value) is int and 1 <= value <= NUMBER_MAX for value in numbers)
        or not all(type(value) is int and 0 <= value <= HISTORY_MAX for value in histories)
    ):
        raise _no_cursor(text)
    return version, kind, scope, numbers, histories


def _scope(sources: Sequence[EventSource]) -> tuple[int, int]:
    """A cursor's kind (an index into `_KINDS`) and scope, which tell selections apart. The scope is the
    number of partitions, the checksum of a name, or the one partition."""
    kind, partition, name = sources[0]
    if len(sources) > 1:
        return 0, len(sources)
    return _KINDS.index(kind), zlib.crc32(name.encode()) if name else partition


def _no_cursor(text: object) -> InvalidRequest:
    return InvalidRequest(f"{describe_value(text)} is not a cursor that a subscription gave")
