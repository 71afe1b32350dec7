"""Decides whether an append is accepted, and assigns its versions. Every backend and API uses this code.

The order of the checks is part of the contract (RULES.md rule 27):

1. *Is it well formed?* `partition_of_append` checks the streams, and `check_append` everything else. They
   raise `InvalidRequest` or `TooLarge` regardless of what is stored, even for a retry.
2. *Is it a retry?* Each part is identified by its first event id. A retry gets the original result, even if
   its expected version is long out of date. Its marks are ignored, because they moved with the original.
   The same ids with other events or labels are a conflict (`result_of_retry`). Once all events of an
   append have been deleted for the deduplication window, its ids count as unused. An append of marks alone
   has no event ids: it is a retry if every mark already has exactly the requested value.
3. *Are the expectations met?* Each mark must move forward (`moves`), then the tag must be at its expected
   number, then the checks and the condition must hold (`conditions`), then each stream must be at its
   expected version. The first failure rejects the whole append.
4. Each part gets `first_version = version + 1`, and its events get the next numbers of its tag. If a stream
   appears more than once, its parts apply in sequence.

`timed_append` then decides what the append does to timers.

A deletion is an append to a deletion stream (`deletions`). Its step 3 concerns the stream that it removes
events from.

`decide` checks 2 and 3 against a `DecisionLog`, whose contents the caller defines. A partition's leader
includes uncommitted entries, and an embedded repository unsynced ones (both with `reading.log_view`).
PostgreSQL uses what a transaction sees while it holds the partition's lock. In the first two cases
the entry that decided the outcome can still be lost, so the decision names that entry
(`DuplicateIds.place`, `ExpectationFailed.index`) and the caller responds once it is safe.

The writer of the log assigns positions, because it knows where the log ends.

This module is pure and runs for every append: measure before and after a change.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Sequence
from dataclasses import dataclass
from hashlib import blake2b
from typing import Annotated, Any, NamedTuple, Protocol

import msgspec

from allsource.config import compat
from allsource.storage.model.answers import AppendedStream, AppendResult
from allsource.storage.model.arguments import NUMBER_MAX, describe_value
from allsource.storage.model.batches import rows_of
from allsource.storage.model.chunks import (
    CheckedEvents,
    Chunk,
    PackedEvent,
    check_chunks,
    check_events,
    check_in_steps,
    compress_chunks,
    pack_chunks,
    same_content,
    unpack_chunks,
)
from allsource.storage.model.conditions import Matched, Unfinished, check_condition
from allsource.storage.model.deletions import (
    TYPES,
    Deletion,
    DeletionState,
    applied,
    command_in,
    record_marks,
    record_of,
)
from allsource.storage.model.entry import (
    Append,
    LabelledPart,
    Mark,
    NewAppend,
    Part,
    Place,
    StoredAppend,
    chunk_heads,
    with_content,
)
from allsource.storage.model.errors import (
    AllsourceError,
    ConditionFailed,
    EventIdConflict,
    InvalidRequest,
    MarkRefused,
    NotFound,
    Rejected,
    StreamDeleted,
    TooLarge,
    WrongExpectedTag,
    WrongExpectedVersion,
)
from allsource.storage.model.events import JSON, SAME_ID, Events, too_many_events
from allsource.storage.model.expected import ANY, EXISTS, Expectation, is_met, parse_expected, show_expected
from allsource.storage.model.labels import Condition, Labels, Match
from allsource.storage.model.log import MarkAt
from allsource.storage.model.packing import PARTITION_MAX, Natural, new_tuple
from allsource.storage.model.part_labels import (
    check_labels,
    check_labels_in_steps,
    check_not_erased,
    label_bytes,
    may_have_had,
    repeats_labels,
)
from allsource.storage.model.partition import (
    DELETIONS,
    DOT_SEGMENTS,
    POLICY_STREAM,
    SYSTEM_PREFIX,
    check_name,
    check_own_stream,
    check_stream_id,
    deletions_stream,
    may_create_reserved,
    partition_of,
    tag_of,
)
from allsource.storage.model.retention import Policies, policies_in, policy_chunks
from allsource.storage.model.timer_records import TimerLog
from allsource.storage.model.timers import (
    TIMERS_MAX,
    CancelTimer,
    FiredTimers,
    Firing,
    SetTimer,
    check_may_have_timers,
    check_timers,
)

SKIPPED_TYPE = "$Skipped"
"""See `skipped_versions`."""
MARKS_MAX = 1024
"""Marks that one append may move."""
STREAMS_MAX = 1024
"""The maximum number of streams in one append. It must stay within 4096, the array limit of a small frame
(`codec`), so that a node can forward any append that it accepts."""
_PART_OVERHEAD = 64
"""Approximate size of a part's header or of a mark, without its names."""

_OptionalNatural = Natural | None
_OptionalCondition = Condition | None
_OptionalFiring = Firing | None
_OptionalFired = FiredTimers | None
"""Aliases, because mypyc would reduce a union in a field's annotation to `type`."""


class AppendPart(NamedTuple):
    """Events for one stream: packed as in `model.chunks`, `expected` as in `model.expected`."""

    stream: str
    expected: Annotated[int, msgspec.Meta(ge=EXISTS, le=NUMBER_MAX)]
    chunks: tuple[Chunk, ...]

    @property
    def size(self) -> int:
        """Bytes of its chunks, compressed or not, whichever is more."""
        return size_of(self.chunks)


def size_of(chunks: Sequence[Chunk]) -> int:
    """`AppendPart.size`."""
    size = 0
    for _, raw_size, _, data in chunks:
        stored = len(data)
        size += raw_size if raw_size > stored else stored
    return size


class StreamCheck(NamedTuple):
    """An expectation about a stream to which the append writes nothing."""

    stream: str
    expected: Annotated[int, msgspec.Meta(ge=EXISTS, le=NUMBER_MAX)]


class AppendRequest(NamedTuple):
    """An atomic append to streams of one partition, which can also move its marks. It is a tuple because
    one is created for every append.

    `expected_tag` is the number of the newest event under the streams' tag, or `ANY`. `partition` is
    required if there are no streams, and is otherwise -1. `timestamp_us` replaces the leader's time, to
    import history. `after_us` is the highest timestamp that the writer has seen, or 0. `labels` has the
    labels of each part, or is empty if no part has any. `condition_history` is `Condition.history`,
    which the condition's tuple does not hold. `repeated_timers` has the streams and names of
    those `timers` that a batch handler may have set with some of its events (`subscriptions.outputs`).
    """

    parts: tuple[AppendPart, ...]
    expected_tag: Annotated[int, msgspec.Meta(ge=ANY, le=NUMBER_MAX)] = ANY
    marks: tuple[Mark, ...] = ()
    partition: Annotated[int, msgspec.Meta(ge=-1, le=PARTITION_MAX)] = -1
    timestamp_us: _OptionalNatural = None
    after_us: Natural = 0
    labels: Annotated[tuple[Labels, ...], msgspec.Meta(max_length=STREAMS_MAX)] = ()
    condition: _OptionalCondition = None
    checks: Annotated[tuple[StreamCheck, ...], msgspec.Meta(max_length=STREAMS_MAX)] = ()
    timers: Annotated[tuple[SetTimer, ...], msgspec.Meta(max_length=TIMERS_MAX)] = ()
    cancelled_timers: Annotated[tuple[CancelTimer, ...], msgspec.Meta(max_length=TIMERS_MAX)] = ()
    firing: _OptionalFiring = None
    condition_history: _OptionalNatural = None
    fired_timers: _OptionalFired = None
    repeated_timers: Annotated[tuple[tuple[str, str], ...], msgspec.Meta(max_length=TIMERS_MAX)] = ()

    def data_bytes(self) -> int:
        """The size of the events of its parts on the wire, in bytes. `append_fields` sizes the rest."""
        size = 0
        for part in self.parts:
            for chunk in part.chunks:
                size += len(chunk.data)
        return size

    def timer_streams(self) -> list[str]:
        """The streams whose timers it changes, sorted."""
        streams = {timer.stream for timer in self.timers}
        if self.fired_timers is not None:
            streams.add(self.fired_timers.stream)
        return sorted(streams.union([each.stream for each in self.cancelled_timers]))


def may_change_timers(request: AppendRequest) -> bool:
    """Whether its decision needs `timed_append.with_timers`."""
    if request.timers or request.cancelled_timers or request.firing is not None:
        return True
    if request.fired_timers is not None:
        return True
    return len(request.parts) == 1 and request.parts[0].stream.startswith(DELETIONS)


class AppendLimits(Protocol):
    """The limits of an append (`config.schema.Limits` has them)."""

    @property
    def append_events_max(self) -> int: ...

    @property
    def append_bytes_max(self) -> int: ...

    @property
    def event_bytes_max(self) -> int: ...


class DecisionLog(TimerLog, Protocol):
    """The view of one partition's log that `decide` needs."""

    def place_of_append(self, first_event_id: bytes) -> Place | None:
        """Locate the append that has a part starting with this event, or return None."""
        ...

    def has_expired(self, place: Place) -> bool:
        """Whether all events of the append at `place` were deleted before the deduplication window."""
        ...

    def head(self, stream: str) -> tuple[int, int]:
        """`(version, log index of the last append or deletion)`, or zeros if the stream never existed. The
        version is negated while the stream is deleted (`DeletionState.head_version`)."""
        ...

    def deletion(self, stream: str) -> DeletionState:
        """The effect of the stream's deletions so far."""
        ...

    def tag(self, tag: str) -> tuple[int, int]:
        """`(newest number, log index of the last append)`, or zeros if the tag has no events."""
        ...

    def mark(self, name: str) -> MarkAt | None:
        """The mark, None if it was never set."""
        ...

    def history(self) -> int:
        """The id of the history in which the log continues (`model.history`)."""
        ...

    def first_match(self, tag: str, query: Sequence[Match], after: int) -> Matched | Unfinished | None:
        """The tag's first event above the number `after` that matches the query, or None."""
        ...


# -- 1. is it well formed?


def append_part(
    stream: str,
    events: Events,
    expected_version: Expectation,
    *,
    compress: bool = True,
    rows: list[Any] | None = None,
    packed_max: int | None = None,
) -> AppendPart:
    """The events for one stream, packed, from a caller's values; raises `InvalidRequest`. `rows` receives
    the events in the form that `check_append` takes. A part of more than `packed_max` events gets no
    chunks, and the caller must pack its `rows`."""
    check_stream_id(stream)
    expected = ANY if expected_version == "any" else parse_expected(expected_version)
    if may_create_reserved(stream, expected) and not compat.tolerates("reserved_stream"):
        check_own_stream(stream, expected)
    packed = rows_of(events)
    if rows is not None:
        rows.append(packed)
    if packed_max is not None and len(packed) > packed_max:
        return AppendPart(stream, expected, ())
    return new_tuple(AppendPart, (stream, expected, pack_chunks(packed, compress=compress)))


def compressed(request: AppendRequest) -> AppendRequest:
    """An append that was packed without compression, as it would be with compression."""
    parts = [AppendPart(part.stream, part.expected, compress_chunks(part.chunks)) for part in request.parts]
    return request._replace(parts=tuple(parts))


def as_marks(marks: Iterable[object]) -> tuple[Mark, ...]:
    """Convert a caller's values to marks, whose fields `check_marks` validates. Raises `InvalidRequest`."""
    moved = []
    for number, mark in enumerate(marks):
        if not isinstance(mark, tuple | list) or len(mark) != 3:
            raise InvalidRequest(
                f"marks[{number}] must be a Mark, or (name, position, generation), not"
                f" {describe_value(mark)}"
            )
        moved.append(Mark(*mark))
    return tuple(moved)


def deletion_request(command: Deletion, event_id: bytes, partition_count: int) -> AppendRequest:
    """The append that carries a deletion. A retry must use the same `event_id`."""
    stream = deletions_stream(partition_of(command.stream, partition_count), partition_count)
    chunks = pack_chunks(
        [(event_id, TYPES[command.operation], command.encode(), b"", JSON)], compress=False
    )
    return AppendRequest((AppendPart(stream, ANY, chunks),))


def deletion_in(request: AppendRequest) -> Deletion | None:
    """The deletion command that an untrusted append carries, if any. Raises `InvalidRequest`."""
    if not any(part.stream.startswith(DELETIONS) for part in request.parts):
        return None
    part, marks = request.parts[0], request.marks
    expects = request.expected_tag != ANY or request.condition is not None or request.checks
    if len(request.parts) > 1 or marks or part.expected != ANY or expects:
        raise InvalidRequest(f"streams that begin with {DELETIONS} are reserved for deletion records")
    return command_in(part.chunks)


def policy_request(policies: Policies, event_id: bytes, version: int) -> AppendRequest:
    """The append that replaces the retention policies of this version, which is 0 before the first."""
    return AppendRequest((AppendPart(POLICY_STREAM, version, policy_chunks(policies, event_id)),))


def policies_set_by(request: AppendRequest) -> Policies:
    """The policies in an untrusted append to `POLICY_STREAM`. Raises `InvalidRequest`."""
    part = request.parts[0]
    is_alone = len(request.parts) == 1 and not request.marks and request.timestamp_us is None
    is_valid = is_alone and part.stream == POLICY_STREAM and part.expected != EXISTS
    return policies_in(part.chunks if is_valid else ())


def partition_of_append(request: AppendRequest, partition_count: int) -> int:
    """The one partition of an append's streams; raises `InvalidRequest` if there are several, or none."""
    if request.checks:
        return _partition_with_checks(request, partition_count)
    if request.timers or request.cancelled_timers or request.fired_timers is not None:
        return _partition_with_timers(request, partition_count)
    parts = request.parts
    if not parts:
        return _partition_of_marks(request, partition_count)
    if len(parts) > STREAMS_MAX:
        raise TooLarge(
            f"an append can write to at most {STREAMS_MAX} streams; split it",
            limit=STREAMS_MAX,
            actual=len(parts),
        )
    stream = parts[0].stream
    check_stream_id(stream)
    partition = partition_of(stream, partition_count)
    if len(parts) > 1:
        _check_streams(parts, partition, partition_count)
    if len(parts) > 1 or stream.startswith(DELETIONS):
        _check_deletion(request, partition_count)
    if request.partition not in (-1, partition):
        raise InvalidRequest(
            f"stream {stream!r} is in partition {partition}, not {request.partition}",
            reason="cross_partition",
        )
    return partition


def _partition_with_checks(request: AppendRequest, partition_count: int) -> int:
    if len(request.checks) > STREAMS_MAX:
        raise TooLarge(
            f"an append can check at most {STREAMS_MAX} streams",
            limit=STREAMS_MAX,
            actual=len(request.checks),
        )
    deletion_in(request)
    for stream, _ in request.checks:
        check_stream_id(stream)
    unchecked = request._replace(checks=())
    if not request.parts and request.partition == -1:
        unchecked = unchecked._replace(partition=partition_of(request.checks[0].stream, partition_count))
    partition = partition_of_append(unchecked, partition_count)
    for stream, _ in request.checks:
        if (other := partition_of(stream, partition_count)) != partition:
            raise InvalidRequest(
                f"an append is atomic within one partition: it writes to partition {partition}, and checks"
                f" stream {stream!r} in {other}; give the streams a common {{tag}}",
                reason="cross_partition",
            )
    return partition


def _partition_with_timers(request: AppendRequest, partition_count: int) -> int:
    for part in request.parts:
        if part.stream.startswith(DELETIONS) or part.stream == POLICY_STREAM:
            raise InvalidRequest(f"an append to {part.stream!r} cannot have timers")
    has_content = request.parts or (request.fired_timers and not (request.timers or request.marks))
    if request.timestamp_us is not None and not has_content:
        raise InvalidRequest("an append without events cannot have a timestamp")
    # The streams of the timers must share the partition as if they got events.
    others = set(request.timer_streams()).difference([part.stream for part in request.parts])
    parts = request.parts + tuple([AppendPart(stream, ANY, ()) for stream in sorted(others)])
    return partition_of_append(AppendRequest(parts, partition=request.partition), partition_count)


def _check_deletion(request: AppendRequest, partition_count: int) -> None:
    command, stream = deletion_in(request), request.parts[0].stream
    if command is None:
        return
    if stream != deletions_stream(partition_of(command.stream, partition_count), partition_count):
        raise InvalidRequest(f"{stream!r} is not the deletion stream of stream {command.stream!r}")


def _partition_of_marks(request: AppendRequest, partition_count: int) -> int:
    if not request.marks and request.firing is None:
        raise InvalidRequest("an append needs at least one stream")
    if request.timestamp_us is not None:
        raise InvalidRequest("an append that only moves marks cannot have a timestamp")
    if not 0 <= request.partition < partition_count:
        raise InvalidRequest(
            f"an append that only moves marks needs a partition from 0 to {partition_count - 1}, not"
            f" {request.partition}"
        )
    return request.partition


def _check_streams(parts: Sequence[AppendPart], partition: int, partition_count: int) -> None:
    for part in parts[1:]:
        check_stream_id(part.stream)
    partitions = {part.stream: partition_of(part.stream, partition_count) for part in parts}
    for stream, other in partitions.items():
        if other != partition:
            raise InvalidRequest(
                f"an append is atomic within one partition: stream {parts[0].stream!r} is in partition "
                f"{partition}, {stream!r} in {other}; give them a common {{tag}}",
                reason="cross_partition",
                partitions=partitions,
            )


def check_append(
    request: AppendRequest,
    limits: AppendLimits,
    *,
    is_system: bool = False,
    events: Sequence[Sequence[PackedEvent]] | None = None,
) -> list[CheckedEvents]:
    """Validate a request, and return a summary of each part's events.

    `is_system` allows reserved stream names. A caller that has just packed the events passes them as
    `events`, to avoid unpacking. Raises `InvalidRequest` or `TooLarge`. `partition_of_append` checks the
    partition.
    """
    if request.labels:
        check_labels([part.stream for part in request.parts], request.labels)
    _check_outside(request, limits, is_system=is_system)
    parts, events_max, event_bytes_max = request.parts, limits.append_events_max, limits.event_bytes_max
    if events is None:
        checked = [
            check_chunks(p.chunks, events_max=events_max, event_bytes_max=event_bytes_max) for p in parts
        ]
    else:
        checked = [
            check_events(some, part.chunks, events_max=events_max, event_bytes_max=event_bytes_max)
            for some, part in zip(events, parts, strict=True)
        ]
    if len(checked) > 1:
        _check_together(checked, events_max)
    if request.labels:
        check_not_erased(request.parts, request.labels)
    return checked


def check_append_in_steps(
    request: AppendRequest, limits: AppendLimits, *, is_system: bool = False
) -> Generator[None, None, list[CheckedEvents]]:
    """Like `check_append`, but yields after each chunk, for large appends."""
    if request.labels:
        yield from check_labels_in_steps([part.stream for part in request.parts], request.labels)
    _check_outside(request, limits, is_system=is_system)
    events_max, event_bytes_max = limits.append_events_max, limits.event_bytes_max
    checked = []
    for part in request.parts:
        steps = check_in_steps(part.chunks, events_max=events_max, event_bytes_max=event_bytes_max)
        checked.append((yield from steps))
    _check_together(checked, events_max)
    for number, own in enumerate(request.labels):
        check_not_erased(request.parts[number : number + 1], [own])
        yield
    return checked


def _check_outside(request: AppendRequest, limits: AppendLimits, *, is_system: bool) -> None:
    """Validate everything except the events and the labels."""
    size = 0
    parts: tuple[tuple[str, object, tuple[Chunk, ...]], ...] = request.parts
    for stream, expected, chunks in parts:
        size += size_of(chunks)
        if type(expected) is not int or not EXISTS <= expected <= NUMBER_MAX:
            raise InvalidRequest(
                'an expected version must be "any", "no_stream", "exists" or a version, not'
                f" {describe_value(expected)}"
            )
        if not is_system and stream[:1] == SYSTEM_PREFIX and deletion_in(request) is None:
            if stream == POLICY_STREAM:
                policies_set_by(request)
            else:
                check_own_stream(stream, expected)
    if request.labels:
        size += label_bytes(request.labels)
    if size > limits.append_bytes_max:
        raise too_many_bytes(limits.append_bytes_max, size)
    if request.marks:
        check_marks(request.marks)
    if _unchecked_tag(request) != ANY:
        check_expected_tag(request)
    if request.condition is not None:
        check_condition(request.condition, [part.stream for part in request.parts])
    if request.timers or request.cancelled_timers:
        check_timers(request.timers, request.cancelled_timers, limits.event_bytes_max)
    if request.fired_timers is not None:
        check_may_have_timers(request.fired_timers.stream)


def _check_together(checked: Sequence[CheckedEvents], events_max: int) -> None:
    count = sum([part.count for part in checked])
    if count > events_max:
        raise too_many_events(events_max, count)
    if len({part.first_id for part in checked}) != len(checked):
        raise InvalidRequest(SAME_ID)


def check_marks(marks: Sequence[tuple[Any, object, object]]) -> None:
    """Raise `InvalidRequest` or `TooLarge` unless these marks are valid for an append."""
    if len(marks) > MARKS_MAX:
        raise too_many_marks(len(marks))
    for name, position, generation in marks:
        check_name(name, "a mark")
        if name[:1] == SYSTEM_PREFIX:
            raise InvalidRequest(
                f"mark {name!r}: names that begin with {SYSTEM_PREFIX} are reserved; choose another name"
            )
        for what, number in (("position", position), ("generation", generation)):
            if type(number) is not int or not 0 <= number <= NUMBER_MAX:
                raise InvalidRequest(
                    f"mark {name!r}: its {what} must be a non-negative integer, not"
                    f" {describe_value(number)}"
                )
    if len({name for name, _, _ in marks}) != len(marks):
        raise InvalidRequest("an append can move each mark only once")


def check_expected_tag(request: AppendRequest) -> None:
    """Raise `InvalidRequest` unless `expected_tag` is valid for this append."""
    expected = _unchecked_tag(request)
    if type(expected) is not int or not 0 <= expected <= NUMBER_MAX:
        raise InvalidRequest(f"expected_tag must be a non-negative integer, not {describe_value(expected)}")
    tags = {tag_of(part.stream) for part in request.parts}
    if len(tags) != 1 or "" in tags:
        raise InvalidRequest("expected_tag requires that all streams of the append have the same {tag}")


def _unchecked_tag(request: Any) -> object:
    """Read the field untyped: compiled code would convert it to `int` before it is validated."""
    return request.expected_tag


def too_many_marks(actual: int) -> TooLarge:
    """The error for an append that moves more than `MARKS_MAX` marks."""
    return TooLarge(f"an append moves at most {MARKS_MAX} marks; split it", limit=MARKS_MAX, actual=actual)


def too_many_bytes(limit: int, actual: int) -> TooLarge:
    """The error for an append that is larger than `append_bytes_max`."""
    return TooLarge(f"an append has at most {limit} bytes; split it", limit=limit, actual=actual)


# -- 2. and 3. is it a retry, and are the expectations met?


@dataclass(slots=True, frozen=True)
class DuplicateIds:
    """Some of these event ids are in the log already; the oldest append that has one is at `place`."""

    place: Place


@dataclass(slots=True, frozen=True)
class ExpectationFailed:
    """An expectation is not met. The caller may report `error` once it is sure that the entry at `index`,
    which caused the rejection, cannot be lost, and that no other leader has appended to this log."""

    error: Rejected
    index: int


def decide(
    request: AppendRequest,
    checked: Sequence[CheckedEvents],
    log: DecisionLog,
    may_skip: bool = False,
    checked_to: int = 0,
) -> NewAppend | DuplicateIds | ExpectationFailed | Unfinished:
    """Return the append with its versions, or the reason not to write it. `checked` is the result of
    `check_append`. `may_skip`: the caller writes the `skipped_versions` of a deletion. `checked_to` is
    that of an earlier decision which was `Unfinished`."""
    if (known := _earliest_known(checked, log)) is not None:
        return DuplicateIds(known)
    has_guards = (
        request.marks or request.expected_tag != ANY or request.checks or request.condition is not None
    )
    if has_guards and (settled := _decide_guards(request, log, checked_to)) is not None:
        return settled
    decided: list[Part] = []
    data: list[bytes] = []
    numbers: dict[str, int] = {}
    versions: dict[str, int] = {}
    several = len(request.parts) > 1
    for stream, expected, chunks in request.parts:
        if stream.startswith(DELETIONS):
            return _decide_deletion(stream, chunks, log, may_skip)
        count, first_id, types = checked[len(decided)]
        version, index = log.head(stream)
        if several:
            version = versions.get(stream, version)
            versions[stream] = abs(version) + count
        if version < 0:  # the stream is deleted; reopening it continues after its old version
            if (refused := _decide_reopening(stream, expected, log)) is not None:
                return ExpectationFailed(refused, index)
            version, expected = -version, ANY
        if expected != ANY and not is_met(expected, version):
            return ExpectationFailed(WrongExpectedVersion(stream, show_expected(expected), version), index)
        first_number = 0
        if "{" in stream and (tag := tag_of(stream)):
            first_number = (numbers.get(tag) or log.tag(tag)[0]) + 1
            numbers[tag] = first_number + count - 1
        decided.append(Part(stream, version + 1, count, first_id, first_number, types, chunk_heads(chunks)))
        for _, _, _, packed in chunks:
            data.append(packed)
    if request.labels:
        decided = [with_content(p, p.chunks, own) for p, own in zip(decided, request.labels, strict=True)]
    return NewAppend(Append(tuple(decided), request.marks), tuple(data))


def _earliest_known(checked: Sequence[CheckedEvents], log: DecisionLog) -> Place | None:
    """The earliest append within the deduplication window that has the first id of one of the parts."""
    known: Place | None = None
    expired: Place | None = None
    for _, first_id, _ in checked:
        place = log.place_of_append(first_id)
        if place is not None and place != expired and (known is None or place < known):
            if log.has_expired(place):
                expired = place
            else:
                known = place
    return known


def _decide_guards(
    request: AppendRequest, log: DecisionLog, checked_to: int
) -> DuplicateIds | ExpectationFailed | Unfinished | None:
    """The reason not to write that lies outside the append's own streams, if there is one."""
    if request.marks and (settled := _decide_marks(request, log)) is not None:
        return settled
    if request.expected_tag != ANY:
        tag = tag_of(request.parts[0].stream)
        number, index = log.tag(tag)
        if number != request.expected_tag:
            return ExpectationFailed(WrongExpectedTag(tag, request.expected_tag, number), index)
    if request.checks and (failed := _decide_checks(request.checks, log)) is not None:
        return failed
    return None if request.condition is None else _decide_condition(request, log, checked_to)


def _decide_reopening(
    stream: str, expected: int, log: DecisionLog
) -> StreamDeleted | WrongExpectedVersion | None:
    if log.deletion(stream).forever:
        return StreamDeleted(stream)
    return None if is_met(expected, 0) else WrongExpectedVersion(stream, show_expected(expected), 0)


def _decide_checks(checks: Sequence[StreamCheck], log: DecisionLog) -> ExpectationFailed | None:
    """A check fails as an append with its expected version would."""
    for stream, expected in checks:
        version, index = log.head(stream)
        if version < 0 and log.deletion(stream).forever:
            return ExpectationFailed(StreamDeleted(stream), index)
        actual = max(version, 0)
        if not is_met(expected, actual):
            return ExpectationFailed(WrongExpectedVersion(stream, show_expected(expected), actual), index)
    return None


def _decide_condition(
    request: AppendRequest, log: DecisionLog, checked_to: int
) -> ExpectationFailed | Unfinished | None:
    """None if the condition holds."""
    condition, tag = request.condition, tag_of(request.parts[0].stream)
    assert condition is not None
    after = condition.after
    last, index = log.tag(tag)
    named = request.condition_history
    if after and named is not None and named != (history := log.history()):
        return ExpectationFailed(ConditionFailed(tag, after, last_number=last, history=history), index)
    if after > last:  # the writer has read events that this log does not have
        return ExpectationFailed(ConditionFailed(tag, after, last_number=last), index)
    found = None if after == last else log.first_match(tag, condition.query, max(after, checked_to))
    if isinstance(found, Matched):
        return ExpectationFailed(ConditionFailed(tag, after, found.number), found.index)
    return found


def _decide_deletion(
    records: str, chunks: Sequence[Chunk], log: DecisionLog, may_skip: bool
) -> NewAppend | ExpectationFailed:
    """Return the record to append to the deletion stream `records`, or the reason not to."""
    command = command_in(chunks)
    stream, expected = command.stream, command.expected
    version, index = log.head(stream)
    if not is_met(expected, max(version, 0)):
        return ExpectationFailed(
            WrongExpectedVersion(stream, show_expected(expected), max(version, 0)), index
        )
    if command.skip_to and not may_skip:
        return ExpectationFailed(InvalidRequest("only an import into a cluster can skip versions"), index)
    if command.skip_to > abs(version) and log.deletion(stream).forever:
        return ExpectationFailed(StreamDeleted(stream), index)
    if version == 0 and (not command.skip_to or stream[:1] == SYSTEM_PREFIX or stream in DOT_SEGMENTS):
        return ExpectationFailed(
            NotFound(f"no stream {stream!r}: nothing was removed", stream=stream), index
        )
    state = applied(command, log.deletion(stream), abs(version))
    if isinstance(state, InvalidRequest):
        return ExpectationFailed(state, index)
    return deletion_record(records, chunks, command, state, log)


def deletion_record(
    records: str, chunks: Sequence[Chunk], command: Deletion, state: DeletionState, log: DecisionLog
) -> NewAppend:
    """The record of an accepted deletion that leaves its stream in this state."""
    event_id, event_type, _, _, _ = unpack_chunks(chunks)[0]
    data = command.as_recorded().encode()
    stored = pack_chunks([(event_id, event_type, data, state.encode(), JSON)], compress=False)
    number = log.head(records)[0] + 1
    part = Part(records, number, 1, event_id, 0, (event_type,), chunk_heads(stored))
    marks = record_marks(command.stream, number, state, log.mark)
    return NewAppend(Append((part,), marks), (stored[0].data,))


def skipped_versions(request: AppendRequest, log: DecisionLog) -> list[NewAppend]:
    """The appends that must precede an accepted deletion, in its entry, if it skips versions.

    They are what scavenging leaves of deleted events: a hollow part at the stream's first version, and one
    at its last. So a skip takes at most two positions, and the nodes of 0.3 can replicate it.
    """
    command = deletion_in(request)
    if command is None:
        return []
    stream, version = command.stream, abs(log.head(command.stream)[0])
    event_id, tag = unpack_chunks(request.parts[0].chunks)[0][0], tag_of(stream)
    appends: list[NewAppend] = []
    for skipped in sorted({1, command.skip_to}):
        if version < skipped <= command.skip_to:
            first_id = blake2b(event_id + b"%d" % skipped, digest_size=16).digest()
            number = log.tag(tag)[0] + len(appends) + 1 if tag else 0
            part = Part(stream, skipped, 1, first_id, number, (SKIPPED_TYPE,), ())
            appends.append(NewAppend(Append((part,)), ()))
    return appends


def _decide_marks(request: AppendRequest, log: DecisionLog) -> DuplicateIds | ExpectationFailed | None:
    """None if every mark may be moved."""
    stored = [log.mark(mark.name) for mark in request.marks]
    if not request.parts and all(
        before is not None and before[:2] == mark[1:]
        for before, mark in zip(stored, request.marks, strict=True)
    ):
        return DuplicateIds(
            max(Place(before.index, before.ordinal) for before in stored if before is not None)
        )
    for before, (name, position, generation) in zip(stored, request.marks, strict=True):
        if before is not None and not moves(before, position, generation):
            return ExpectationFailed(MarkRefused(name, before.position, before.generation), before.index)
    return None


def moves(before: MarkAt, position: int, generation: int) -> bool:
    """Whether an existing mark can move to this value: never backward, and never by an older generation."""
    return generation > before.generation or (
        generation == before.generation and position > before.position
    )


def size_in_record(new: NewAppend) -> int:
    """Approximate bytes that an append adds to a record: its chunks and its headers, which can be
    larger."""
    parts, marks, data = new.append.parts, new.append.marks, new.data
    size = _PART_OVERHEAD * (len(parts) + len(marks))
    for chunk in data:
        size += len(chunk)
    for part in parts:
        size += len(part.stream)
        for type_ in part.types:
            size += len(type_)
        if type(part) is LabelledPart:
            size += label_bytes([part.labels]) + 2 * len(part.labels)
    for mark in marks:
        size += len(mark.name)
    if marks:
        for record in new.append.timers:
            size += len(record.mark) + len(record.content)
    return size


# -- results


def result_of(stored: StoredAppend, *, duplicate: bool) -> AppendResult:
    """The result of a stored append. It lists each stream once, in order of first appearance."""
    position, parts = stored.first_position, stored.parts
    if len(parts) == 1:  # the common case
        part = parts[0]
        count, number = part.count, part.first_tag_number
        streams: tuple[AppendedStream, ...] = (
            new_tuple(AppendedStream, (part.stream, part.first_version, part.first_version + count - 1)),
        )
        number += count - 1 if number else 0
    else:
        count = sum([part.count for part in parts])
        streams, number = _streams_of(parts), _last_tag_number(parts, count)
    last = position + count - 1
    result = new_tuple(
        AppendResult, (stored.partition, stored.index, position, last, streams, duplicate, number)
    )
    result.timestamp_us = stored.timestamp_us
    return result


def _streams_of(parts: Sequence[Part]) -> tuple[AppendedStream, ...]:
    by_stream: dict[str, AppendedStream] = {}
    for part in parts:
        before = by_stream.get(part.stream)
        first = part.first_version if before is None else before.first_version
        by_stream[part.stream] = AppendedStream(part.stream, first, part.last_version)
    return tuple(by_stream.values())


def _last_tag_number(parts: Sequence[Part], count: int) -> int:
    """`AppendResult.tag_number` of an append of `count` events."""
    if not parts or not parts[0].first_tag_number or len({tag_of(part.stream) for part in parts}) > 1:
        return 0
    return min([part.first_tag_number for part in parts]) + count - 1


def result_of_retry(
    request: AppendRequest, stored: StoredAppend, content: Sequence[Sequence[Chunk]]
) -> AppendResult | EventIdConflict:
    """The outcome of an append with `DuplicateIds`. `content` holds the chunks of each stored part, which
    may lack its first events or all of them.

    A retry gets the original result. It must have exactly the same events and labels; the order of its
    streams, labels and marks does not matter. Deleted and erased events are compared by what is left of
    them: no digest of their data is kept, because the data could be guessed from it. Raises `Corrupt` if
    the stored data is corrupt.
    """
    if not request.parts:
        marks = StoredAppend(stored.partition, stored.index, stored.first_position, (), stored.timestamp_us)
        return result_of(marks, duplicate=True)
    parts = request.parts
    before = _by_stream([part.stream for part in stored.parts], content)
    wanted = _by_stream([part.stream for part in parts], [part.chunks for part in parts])
    kept = sum([chunk.count for chunks in content for chunk in chunks])
    is_intact = kept == sum([part.count for part in stored.parts])
    labels: Sequence[Sequence[str]] = request.labels or [() for _ in parts]
    counts = [sum([chunk.count for chunk in part.chunks]) for part in parts]
    labelled = [(parts[at].stream, counts[at], labels[at]) for at in range(len(parts))]
    if (
        before.keys() == wanted.keys()
        and repeats_labels(labelled, stored.parts, content)
        and (
            (is_intact and all(same_content(before[stream], chunks) for stream, chunks in wanted.items()))
            or _matches_what_is_left(wanted, stored.parts, content)
        )
    ):
        return result_of(stored, duplicate=True)
    conflict = EventIdConflict(
        f"the event ids of this append are already stored in partition {stored.partition}, position "
        f"{stored.first_position}, with other content. A retry must repeat the same events "
        "with the same labels, and no others; a new append needs new event ids",
        partition=stored.partition,
        first_position=stored.first_position,
    )
    if not parts[0].stream.startswith(DELETIONS) and (
        repeated := _repeated(parts, labels, stored, content)
    ):
        conflict.details.update(stored=repeated, index=stored.index, timestamp_us=stored.timestamp_us)
        if len(parts) == 1:  # an import asks in this way which of its events a deleted part held
            ends = [part.last_version for part in stored.parts if part.stream == parts[0].stream]
            conflict.details["last_version"] = max(ends)
    return conflict


def _matches_what_is_left(
    wanted: dict[str, list[Chunk]], parts: Sequence[Part], content: Sequence[Sequence[Chunk]]
) -> bool:
    """Whether the events match stored parts whose events are partly deleted or erased, or a deletion
    record."""
    left: dict[str, list[PackedEvent]] = {
        stream: unpack_chunks(chunks) for stream, chunks in wanted.items()
    }
    for part, chunks in zip(parts, content, strict=True):
        events = left[part.stream][: part.count]
        del left[part.stream][: part.count]
        if len(events) != part.count or events[0][0] != part.first_id:
            return False
        if part.types and set(part.types) != {event[1] for event in events}:
            return False
        kept = unpack_chunks(chunks)
        for event, stored in zip(events[part.count - len(kept) :], kept, strict=True):
            if not _is_stored_as(part.stream, event, stored):
                return False
    return not any(left.values())


def _is_stored_as(stream: str, event: PackedEvent, stored: PackedEvent) -> bool:
    """Whether `stored` is this event, possibly erased, or the record of this deletion."""
    if stream.startswith(DELETIONS):
        command = command_in(pack_chunks([event], compress=False))
        return event[0] == stored[0] and command.as_recorded() == record_of(stored[2], stored[3])[0]
    return stored in (event, (event[0], event[1], b"", b"", JSON))


def _repeated(
    parts: Sequence[AppendPart],
    labels: Sequence[Sequence[str]],
    stored: StoredAppend,
    content: Sequence[Sequence[Chunk]],
) -> list[list[int]]:
    """`[part number, version, position, tag number]` for each single-event part that the stored append also
    contains. A client uses these to resend only the other parts."""
    wanted: dict[bytes, tuple[int, PackedEvent]] = {}
    for number, part in enumerate(parts):
        if len(part.chunks) == 1 and part.chunks[0].count == 1:
            event = unpack_chunks(part.chunks)[0]
            wanted[event[0]] = number, event
    if not wanted:
        return []
    repeated: list[list[int]] = []
    position = stored.first_position
    for head, chunks in zip(stored.parts, content, strict=True):
        kept = unpack_chunks(chunks)
        remains = list(enumerate(kept, head.count - len(kept)))
        if len(kept) < head.count and head.first_id in wanted:
            first_type = head.types[0] if head.types else wanted[head.first_id][1][1]
            remains.insert(0, (0, (head.first_id, first_type, b"", b"", JSON)))
        for at, remnant in remains:
            if remnant[0] not in wanted:
                continue
            number, event = wanted[remnant[0]]
            is_same = parts[number].stream == head.stream and _is_stored_as(head.stream, event, remnant)
            if is_same and may_have_had(head, kept, labels[number]):
                tag_number = head.first_tag_number + at if head.first_tag_number else 0
                repeated.append([number, head.first_version + at, position + at, tag_number])
        position += head.count
    return repeated


def _by_stream(streams: Sequence[str], content: Sequence[Sequence[Chunk]]) -> dict[str, list[Chunk]]:
    """The chunks of each stream, in order; a stream may have several parts."""
    by_stream: dict[str, list[Chunk]] = {}
    for stream, chunks in zip(streams, content, strict=True):
        by_stream.setdefault(stream, []).extend(chunks)
    return by_stream


def settles(error: AllsourceError, request: object) -> bool:
    """Whether the leader's rejection also proves that no earlier attempt has succeeded or ever will.

    A delayed duplicate of this request can still reach a leader. It cannot succeed if it expects a version
    or tag number that has been passed, has a condition that an event matches or that names another
    history, moves a mark backward, or uses ids that belong to other content. An attempt that did succeed is
    recognized by its event ids before any other check. The exception is an append without events: it has no
    ids, and its marks and the streams that it checks may have advanced since.
    """
    if isinstance(request, AppendRequest) and not request.parts:
        return False
    if isinstance(error, ConditionFailed):
        # Otherwise the tag can still reach the condition's `after`.
        return "number" in error.details or "history" in error.details
    if isinstance(error, WrongExpectedVersion | WrongExpectedTag):
        expected, actual = error.details.get("expected"), error.details.get("actual")
        if expected == "no_stream":
            expected = 0
        return isinstance(expected, int) and isinstance(actual, int) and expected < actual
    if isinstance(error, MarkRefused):
        return isinstance(request, AppendRequest)
    return isinstance(error, EventIdConflict)
