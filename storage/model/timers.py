"""Timers: events that are appended to a stream when they are due.

This module has what callers and requests hold. `timer_rules` decides what an append does to the timers.

A stream remembers its past timers only by short digests, called *keys* (rule 123). The types that end in
`Keys` carry those keys through an export.

Each change stores all timers of the stream in a new *timer record*, and *revisions* number these records.
A record's *history* says what became of the newest timer of each name. An import sets a *copy* of each
timer that is pending in the *source*, the exporting cluster.
"""

from collections.abc import Iterable, Sequence
from datetime import datetime, timedelta
from typing import Annotated, Any, NamedTuple

from msgspec import Meta

from allsource.storage.model.arguments import describe_value
from allsource.storage.model.chunks import Chunk, PackedEvent, check_chunks, pack_chunks, unpack_chunks
from allsource.storage.model.errors import InvalidRequest, TooLarge
from allsource.storage.model.events import NewEvent, new_event_id
from allsource.storage.model.labels import Labels, labels_of
from allsource.storage.model.packing import Natural
from allsource.storage.model.partition import DOT_SEGMENTS, SYSTEM_PREFIX, check_name
from allsource.storage.model.times import LAST_US, as_datetime, as_microseconds

TIMERS_MAX = 1024
"""The most timers that one append sets, the most that it cancels, and the most that a stream has."""
TIMER_BYTES_MAX = 256 << 10
"""The most bytes of a stream's pending timers together. Each change of them stores all of them again."""
FIRED_MAX = 1024
"""How many names of fired timers a stream remembers, to reject their cancellation."""
KEY_BYTES = 8
"""The size of a key: the digest by which a stream remembers a name, a timer or a request."""
HISTORY_MAX = 256
"""How many names the history of a stream holds."""
POINT_BYTES = 18
GROUP_KEY_BYTES = 6
"""The size of a group's digest. The digest and a two-byte partition number make up `KEY_BYTES`."""

Point = Annotated[bytes, Meta(min_length=POINT_BYTES, max_length=POINT_BYTES)]
"""An event's time, partition and position, packed by `point_of`."""
Positions = Annotated[tuple[Natural, ...], Meta(max_length=1024)]
"""One position for each partition."""
NameKeys = Annotated[
    tuple[Annotated[bytes, Meta(min_length=KEY_BYTES, max_length=KEY_BYTES)], ...],
    Meta(max_length=FIRED_MAX),
]
SettingKeys = Annotated[
    tuple[Annotated[bytes, Meta(min_length=3 * KEY_BYTES, max_length=3 * KEY_BYTES)], ...],
    Meta(max_length=HISTORY_MAX),
]
"""For each timer, the keys of its name, of its event's id and of its time or delay."""
FormerKeys = Annotated[bytes, Meta(max_length=KEY_BYTES * TIMERS_MAX)]
"""The digests of the timers that have left a stream's history, joined."""
OmittedKeys = Annotated[bytes, Meta(max_length=2 * KEY_BYTES * TIMERS_MAX)]
"""For each pending timer that an export's filter leaves out, the keys of its name and of its event's id."""
Reaches = Annotated[bytes, Meta(max_length=(KEY_BYTES + POINT_BYTES) * HISTORY_MAX)]
"""How far each consumer group has got with its cancellations: for each group and timer name, the `Point` of
the last event whose handler has cancelled that timer."""

TIMERS_UNCHANGED = "timers_unchanged"
"""The `reason` of a conflict whose events were stored without some of its changes of timers."""


class Timer(NamedTuple):
    """An event that the store appends to a stream, when it is due. It has these `labels`, and those of the
    stream's events in the append that sets the timer. `due` is a time with a time zone, or a delay from
    that append. `name` is unique in the stream.
    In `allsource.typed`, `event` may be a value of a registered class."""

    name: str
    due: datetime | timedelta
    event: NewEvent | Any
    labels: Iterable[str] = ()


class PendingTimer(NamedTuple):
    """A timer that has not fired yet. `event` has the id with which it will be stored. `due_us` is in
    microseconds since 1970 (UTC), and is also available as a `datetime`."""

    stream: str
    name: str
    due_us: int
    event: NewEvent
    labels: tuple[str, ...]

    @property
    def due(self) -> datetime:
        """When it is due."""
        return as_datetime(self.due_us)


class SetTimer(NamedTuple):
    """A `Timer` in a request. With `is_delay`, `due_us` counts from the append's timestamp."""

    stream: str
    name: str
    due_us: Natural
    is_delay: bool
    chunks: tuple[Chunk, ...]
    labels: Labels

    @property
    def event(self) -> PackedEvent:
        return unpack_chunks(self.chunks)[0]

    @property
    def event_id(self) -> bytes:
        return self.event[0]


class CancelTimer(NamedTuple):
    """The cancellation of a timer in a request. `id` identifies a retry of an append without any event."""

    stream: str
    name: str
    id: Annotated[bytes, Meta(min_length=16, max_length=16)]


class Cause(NamedTuple):
    """The call of a consumer group's handler that changes timers, by which a redelivery is recognized
    (rule 124).

    `consumer` identifies the group and the partition. `first` and `last` are the oldest and the newest
    event of the call. `step` orders the call's changes of one timer.
    """

    consumer: Annotated[bytes, Meta(min_length=KEY_BYTES, max_length=KEY_BYTES)]
    first: Point
    last: Point
    step: Annotated[int, Meta(ge=0, le=(1 << 32) - 1)]
    is_in_order: bool = True
    """Whether the consumer has handled all earlier events. False for concurrent or parked calls."""
    is_partial: bool = False
    """Whether the client has left events out of this append, because an earlier delivery has stored
    them."""
    is_stored: bool = False
    """Whether all events of the append were already stored, so that only its changes of timers are sent."""
    before: Positions = ()
    after: Positions = ()
    """For an ordered group with batches, its position in each partition before and after the call."""
    is_parked: bool = False
    """Whether the call replays a parked (dead-lettered) event, which later events have overtaken."""

    @property
    def is_batch(self) -> bool:
        return self.first != self.last


def point_of(timestamp_us: int, partition: int, position: int) -> bytes:
    """Bytes that sort events by age. The time comes first, because a restore reuses positions."""
    return timestamp_us.to_bytes(8) + partition.to_bytes(2) + position.to_bytes(8)


class Edition(NamedTuple):
    """The version of a stream's timer record in an export. Later editions are greater. The time comes
    first, because a forced recovery reuses revisions."""

    changed_us: Natural
    revision: Natural


class FiredTimers(NamedTuple):
    """What the source remembers of a stream's fired, cancelled and replaced timers (rule 139).

    Suppose that an import has copied the timer "remind", which then fires in the source. The next import
    sends that name in `keys` and the timer in `ended`, which ends the copy. A request that sets
    copies fills in only `stream`, `source`, `cleared` and `edition`.
    """

    stream: str
    keys: NameKeys
    """The keys of the names whose newest timer has fired."""
    former_keys: NameKeys
    """The names that an earlier run of the export listed as fired, but the latest run does not."""
    number: Natural
    """Numbers the stream's successive states in the export. Without it, a state that equals an earlier one
    would be mistaken for a retry."""
    ended: SettingKeys
    """The source's history: the newest timer of each name, even one that has not ended."""
    earlier: FormerKeys
    """The digests of older timers, which have left the source's history."""
    cancelled: NameKeys = ()
    """The names in `ended` that are neither fired nor pending."""
    source: Annotated[bytes, Meta(max_length=KEY_BYTES)] = b""
    """Identifies the exporting cluster."""
    cleared: Natural = 0
    """The revision at which a deletion last removed all timers in the source, or 0. The import cancels
    the copies of timers that were exported before that deletion."""
    reaches: Reaches = b""
    edition: Edition | None = None
    """Keeps an older export from reviving timers: it can change only those that this one has `omitted`."""
    omitted: OmittedKeys = b""
    retired: FormerKeys = b""
    """For each ended timer, a digest that it shares with its copies. The import ends those copies."""


class Firing(NamedTuple):
    """Marks the store's own request that fires timers: each part is the event of a pending timer. A request
    without parts instead advances the start of the partition's timer queue to `queue_from_us`."""

    queue_from_us: Natural = 0


def timers_of(
    stream: str, timers: object, given: list[Timer] | None = None, labels: tuple[str, ...] = ()
) -> list[SetTimer]:
    """The timers that a caller sets on a stream. Each also gets the `labels` of the stream's new events
    (rule 125). The caller's objects are added to `given`. Raises `InvalidRequest`."""
    if isinstance(timers, Timer):
        timers = [timers]
    if isinstance(timers, (str, bytes)) or not isinstance(timers, Iterable):
        raise InvalidRequest(f"timers must be a list of Timer, not {describe_value(timers)}")
    listed = list(timers)
    if given is not None:
        given += listed
    return [_set_timer(stream, timer, f"timers[{number}]", labels) for number, timer in enumerate(listed)]


def _set_timer(stream: str, timer: object, where: str, inherited: tuple[str, ...]) -> SetTimer:
    if not isinstance(timer, Timer):
        raise InvalidRequest(f"{where} must be a Timer, not {describe_value(timer)}")
    check_name(timer.name, "a timer's name")
    due: object = timer.due
    event: object = timer.event
    if not isinstance(due, (datetime, timedelta)):
        raise InvalidRequest(f"{where}.due must be a datetime or a timedelta, not {describe_value(due)}")
    if not isinstance(event, NewEvent):
        raise InvalidRequest(
            f"{where}.event must be a NewEvent, not {describe_value(event)}; `types.to_event` converts a"
            " typed value"
        )
    is_delay = isinstance(due, timedelta)
    due_us = due // timedelta(microseconds=1) if isinstance(due, timedelta) else as_microseconds(due)
    _check_due(timer.name, due_us)
    chunks, labels = pack_chunks([event], compress=False), labels_of(f"{where}.labels", timer.labels)
    if inherited:
        labels = labels_of(f"{where}.labels, with the labels of its append,", labels + inherited)
    return SetTimer(stream, timer.name, max(0, due_us), is_delay, chunks, labels)


def cancellations_of(stream: str, names: object) -> list[CancelTimer]:
    """The timers of a stream that a caller cancels. Raises `InvalidRequest`."""
    if isinstance(names, (str, bytes)) or not isinstance(names, Iterable):
        raise InvalidRequest(f"cancel_timers must be a list of names, not {describe_value(names)}")
    cancelled = [CancelTimer(stream, name, new_event_id()) for name in names]
    for cancellation in cancelled:
        check_name(cancellation.name, "a timer's name")
    return cancelled


def check_timers(timers: Sequence[SetTimer], cancelled: Sequence[CancelTimer], bytes_max: int) -> None:
    """Validate the untrusted timers of an append. An event may have `bytes_max`. Raises `InvalidRequest` or
    `TooLarge`."""
    for verb, changes in (("set", timers), ("cancel", cancelled)):
        if len(changes) > TIMERS_MAX:
            raise TooLarge(
                f"an append can {verb} at most {TIMERS_MAX} timers; split it",
                limit=TIMERS_MAX,
                actual=len(changes),
            )
        for change in changes:
            check_name(change.name, "a timer's name")
            check_may_have_timers(change.stream)
    if len({(timer.stream, timer.name) for timer in timers}) < len(timers):
        raise InvalidRequest(
            "an append can set each timer of a stream only once; give them different names"
        )
    if (size := sum(chunk.raw_size for timer in timers for chunk in timer.chunks)) > 2 * TIMER_BYTES_MAX:
        raise too_many_timer_bytes(size)
    for timer in timers:
        labels_of(f"the labels of timer {timer.name!r}", timer.labels)
        if len(timer.chunks) != 1 or timer.chunks[0].count != 1:
            raise InvalidRequest(f"timer {timer.name!r} must have exactly one event")
        # A caller may pass an erased event that it has read. With labels, the firing would be rejected.
        labelled = timer.stream if timer.labels else ""
        check_chunks(timer.chunks, events_max=1, event_bytes_max=bytes_max, labelled=labelled)
        _check_due(timer.name, timer.due_us)


def check_may_have_timers(stream: str) -> None:
    """Raises `InvalidRequest` for a reserved name: that of a system stream, `.` or `..`."""
    if stream[:1] == SYSTEM_PREFIX or stream in DOT_SEGMENTS:
        raise InvalidRequest(f"stream {stream!r} cannot have timers: its name is reserved")


def _check_due(name: str, due_us: int) -> None:
    if due_us > LAST_US:
        raise InvalidRequest(f"timer {name!r} is due after the year 9999")


def too_many_timer_bytes(actual: int) -> TooLarge:
    """The error for an append whose timers would not fit into a log entry."""
    limit = 2 * TIMER_BYTES_MAX
    return TooLarge(
        f"the streams whose timers an append changes can have at most {limit} bytes of timers; split it",
        limit=limit,
        actual=actual,
    )
