"""What each field of an `AppendRequest` costs, which grant it needs, and which paths can serve it.

Budgets, rate limits, authorization, version gates and fast paths read `FIELDS` instead of listing the
fields, so a new field is known to all of them once it has a row. Most appends are plain: they have one
part, and nothing else that matters here. One comparison tells that, and the table is then not consulted.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from enum import Enum, auto
from itertools import compress
from operator import itemgetter, ne
from typing import Any, NamedTuple

from allsource.storage.model.appends.append import AppendPart, AppendRequest, size_of
from allsource.storage.model.command_keys import CommandKeys
from allsource.storage.model.deletion.deleted_parts import Remembered
from allsource.storage.model.labels import Condition
from allsource.storage.model.packing import new_tuple
from allsource.storage.model.part_labels import label_bytes
from allsource.storage.model.partition import tag_of
from allsource.storage.model.timers import KEY_BYTES, CancelTimer, Cause, FiredTimers, SetTimer

ITEM_BYTES = 256
"""Approximate memory of a part, a mark or a check, without its data."""
NAME_BYTES = 64
"""Approximate memory of a label or an event type, without its characters."""
UNDATED_US = 1
"""The `timestamp_us` for an append that must not advance its partition's time, so that an import can still
store old events. The append takes the partition's time instead (`accepts_later_time`)."""


class Grant(Enum):
    """What a user must be allowed to do with a name."""

    APPEND_TO_STREAM = auto()
    MOVE_MARK = auto()
    READ_STREAM = auto()
    READ_TAG = auto()
    ADMINISTER = auto()


class Cost(NamedTuple):
    """What a request, or one of its fields, is charged."""

    size: int = 0
    """Bytes of its data on the wire. A user's `bytes_per_s` counts them."""
    overhead: int = 0
    """Further bytes that it takes in memory."""
    events: int = 0
    """A user's `events_per_s` counts them."""


class Field(NamedTuple):
    """The facts about a field. They apply to a request in which it differs from its default."""

    cost: Callable[[Any], Cost] | None
    """The cost of a value, which need not be valid. None for a value of fixed size."""
    grant: Grant | None
    names: Callable[[AppendRequest], Iterable[str]] = lambda request: ("",)
    """The names for which it needs the grant. "" stands in if the grant concerns no name."""
    is_plain: bool = False
    """Whether a fast path for one part serves it."""
    is_conditional: bool = False
    """Whether it makes the outcome depend on what is stored."""
    format_4: str = ""
    """If it needs log format 4, the name of that feature, such as "labels"."""


def _of_parts(parts: Sequence[AppendPart]) -> Cost:
    size = events = 0
    for part in parts:
        for chunk in part.chunks:
            size += len(chunk.data)
            events += chunk.count
    return new_tuple(Cost, (size, ITEM_BYTES * len(parts), events))


def _of_marks_or_checks(items: Sequence[tuple[Any, ...]]) -> Cost:
    """The names are not validated yet, and may not be strings."""
    names = [item[0] for item in items if isinstance(item[0], str)]
    return Cost(label_bytes([names]), ITEM_BYTES * len(items))


def _of_names(lists: Sequence[Sequence[str]]) -> Cost:
    return new_tuple(Cost, (label_bytes(lists), NAME_BYTES * sum(map(len, lists)), 0))


def _of_condition(condition: Condition) -> Cost:
    return _of_names([names for item in condition.query for names in item])


def _of_timers(timers: Sequence[SetTimer]) -> Cost:
    names = _of_names([(timer.stream, timer.name, *timer.labels) for timer in timers])
    size = names.size + sum([size_of(timer.chunks) for timer in timers])
    return Cost(size, names.overhead + 2 * ITEM_BYTES * len(timers), len(timers))


def _of_cancellations(cancellations: Sequence[CancelTimer]) -> Cost:
    names = _of_names([(each.stream, each.name) for each in cancellations])
    return Cost(names.size, names.overhead + ITEM_BYTES * len(cancellations))


def _of_fired(fired: FiredTimers) -> Cost:
    """The cost of an import's past timers, counted in digests of `KEY_BYTES`. An entry of `ended` has
    three, and each digest is charged two more bytes for its encoding."""
    count = len(fired.keys) + len(fired.former_keys) + len(fired.cancelled)
    joined = fired.earlier, fired.source, fired.reaches, fired.omitted, fired.retired
    count += 3 * len(fired.ended) + sum(map(len, joined)) // KEY_BYTES + len(fired.edition or ())
    return Cost(label_bytes([[fired.stream]]) + (KEY_BYTES + 2) * count, ITEM_BYTES + NAME_BYTES * count)


def _of_commands(commands: CommandKeys) -> Cost:
    return Cost(label_bytes([[commands.stream]]) + len(commands.rows), ITEM_BYTES)


def _of_cause(cause: Cause) -> Cost:
    count = len(cause.before) + len(cause.after)
    return Cost(9 * count, NAME_BYTES * count)  # an encoded position takes up to 9 bytes


def _of_remembered(remembered: Remembered) -> Cost:
    parts = remembered.parts
    overhead = ITEM_BYTES * len(parts) + NAME_BYTES * sum([len(part.types) for part in parts])
    return Cost(sum([part.size for part in parts]), overhead, len(parts))


def _names_in(field: str) -> Callable[[AppendRequest], Iterable[str]]:
    """`Field.names` for a field whose items each begin with the name of a stream or a mark."""
    return lambda request: dict.fromkeys([item[0] for item in getattr(request, field)])


def _unless_undated(request: AppendRequest) -> Iterable[str]:
    """`Field.names` of a timestamp, which needs its grant unless it is `UNDATED_US` for marks alone."""
    is_exempt = request.timestamp_us == UNDATED_US and not (request.parts or request.timer_streams())
    return () if is_exempt else ("",)


def _tags(request: AppendRequest) -> Iterable[str]:
    return filter(None, map(tag_of, request.condition_streams()))


def _timer_field(field: str, cost: Callable[[Any], Cost]) -> Field:
    return Field(cost, Grant.APPEND_TO_STREAM, _names_in(field), is_conditional=True, format_4="timers")


FIELDS = {
    # Authorization checks the parts itself, because those of system streams need other grants.
    "parts": Field(_of_parts, None, is_plain=True),
    "expected_tag": Field(None, None, is_conditional=True),
    "marks": Field(_of_marks_or_checks, Grant.MOVE_MARK, _names_in("marks"), is_conditional=True),
    "partition": Field(None, None, is_plain=True),
    "timestamp_us": Field(None, Grant.ADMINISTER, _unless_undated),
    "after_us": Field(None, None, is_plain=True),
    "labels": Field(_of_names, None, format_4="labels"),
    # The outcome of a condition or a check reveals what a read would.
    "condition": Field(_of_condition, Grant.READ_TAG, _tags, is_conditional=True),
    "checks": Field(_of_marks_or_checks, Grant.READ_STREAM, _names_in("checks"), is_conditional=True),
    "timers": _timer_field("timers", _of_timers),
    "cancelled_timers": _timer_field("cancelled_timers", _of_cancellations),
    # The service takes a firing only from a node.
    "firing": Field(None, None, is_conditional=True),
    "condition_history": Field(None, None, is_conditional=True),
    "fired_timers": _timer_field("fired_timers", _of_fired)._replace(names=AppendRequest.timer_streams),
    # These only describe the changes of timers.
    "repeated_timers": Field(_of_names, None),
    "cause": Field(_of_cause, None),
    # It needs no grant of its own: it takes effect only with a deletion that skips versions, or with a
    # `timestamp_us`, and both need grants.
    "remembered": Field(_of_remembered, None),
    "receipt": Field(None, None, is_conditional=True),
    "marks_history": Field(None, None, is_conditional=True),
    "keeps_ids": Field(None, None, is_conditional=True),
    "compares_data": Field(None, None, is_plain=True),
    "own_key": Field(None, None),
    "from_handler": Field(None, None),
    "commands": _timer_field("commands", _of_commands)._replace(names=AppendRequest.timer_streams),
}
assert tuple(FIELDS) == AppendRequest._fields, "each field of an append needs a row, in the same order"

_DEFAULTS = AppendRequest(())
options_of: Callable[[AppendRequest], object] = itemgetter(
    *[number for number, field in enumerate(FIELDS.values()) if not field.is_plain]
)
NO_OPTIONS = options_of(_DEFAULTS)
"""What `options_of` returns if all fields except the plain ones have their defaults. Compiled code makes
that comparison inline, to avoid a call into this interpreted module."""


def is_plain(request: AppendRequest) -> bool:
    """Whether the append has one part, and no field that a fast path would ignore."""
    return len(request.parts) == 1 and options_of(request) == NO_OPTIONS


def options_in(request: AppendRequest) -> list[Field]:
    """The fields that the append uses, except the plain ones."""
    if options_of(request) == NO_OPTIONS:
        return []
    return [field for field, _ in _used(request) if not field.is_plain]


def _used(request: AppendRequest) -> Iterator[tuple[Field, object]]:
    differs = map(ne, request, _DEFAULTS, strict=True)
    return compress(zip(FIELDS.values(), request, strict=True), differs)


def cost_of(request: AppendRequest) -> Cost:
    """The cost of all fields together."""
    if options_of(request) == NO_OPTIONS:
        return _of_parts(request.parts)
    size = overhead = events = 0
    for field, value in _used(request):
        if field.cost is not None:
            cost = field.cost(value)
            size, overhead, events = size + cost.size, overhead + cost.overhead, events + cost.events
    return new_tuple(Cost, (size, overhead, events))


def wire_bytes(request: AppendRequest) -> int:
    """`Cost.size` of the append."""
    return request.data_bytes() if options_of(request) == NO_OPTIONS else cost_of(request).size


def held_bytes(request: AppendRequest) -> int:
    """The memory that the append takes while a node holds it."""
    size, overhead, _ = cost_of(request)
    return size + overhead
