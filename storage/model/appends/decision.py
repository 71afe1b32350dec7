"""Decides whether an append is accepted, and assigns its versions. Every backend and API uses this code.

The order of the checks is part of the contract (replication rule 27):

1. *Is it well formed?* `append.partition_of_append` checks the streams, and `check_append` the rest. They
   raise `InvalidRequest` or `TooLarge` regardless of what is stored, even for a retry.
2. *Is it a retry?* Each part is identified by its first event id, and each id that a caller gave begins a
   part (`append.append_parts`). A retry gets the original result, even if its expected version is long out
   of date. Its marks are ignored, because they moved with the original. The same ids with other events or
   labels are a conflict (`append_results`). Once all events of an append have been deleted for the
   deduplication window, its ids count as unused. An append of marks alone has no event ids: it is a retry
   if every mark already has exactly the requested value.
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

from collections.abc import Sequence
from dataclasses import dataclass
from hashlib import blake2b
from typing import Protocol

import msgspec

from allsource.storage.model.appends.append import AppendRequest, StreamCheck, deletion_in
from allsource.storage.model.appends.conditions import Matched, Unfinished
from allsource.storage.model.appends.kept_ids import keeping
from allsource.storage.model.appends.receipts import SLOTS, Receipt, ReceiptKey, key_reused
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.chunks import CheckedEvents, Chunk, pack_chunks, unpack_chunks
from allsource.storage.model.deletion.deleted_parts import SKIPPED_TYPE, DeletedPart
from allsource.storage.model.deletion.deletions import (
    Deletion,
    DeletionState,
    applied,
    command_in,
    mark_name,
    nothing_to_remove,
    record_marks,
    with_taken,
)
from allsource.storage.model.deletion.taken import Taken, unknown
from allsource.storage.model.entry import (
    Append,
    LabelledPart,
    NewAppend,
    Part,
    Place,
    chunk_heads,
    with_content,
)
from allsource.storage.model.errors import (
    ConditionFailed,
    EventIdConflict,
    HistoryChanged,
    InvalidRequest,
    MarkRefused,
    Rejected,
    StreamDeleted,
    UpgradeRequired,
    WrongExpectedTag,
    WrongExpectedVersion,
)
from allsource.storage.model.events import JSON
from allsource.storage.model.expected import ANY, NEVER_MET, is_met, show_expected
from allsource.storage.model.labels import Match
from allsource.storage.model.log import MarkAt
from allsource.storage.model.part_labels import label_bytes
from allsource.storage.model.partition import DELETIONS, DOT_SEGMENTS, KEPT_IDS_MARK, SYSTEM_PREFIX, tag_of
from allsource.storage.model.stream_names.snapshots import is_snapshot_stream
from allsource.storage.model.timer_state.timer_records import COUNT_MARK, TimerLog

_PART_OVERHEAD = 64
"""Approximate size of a part's header or of a mark, without its names."""


class DecisionLog(TimerLog, Protocol):
    """The view of one partition's log that `decide` needs."""

    def place_of_append(self, first_event_id: bytes) -> Place | None:
        """Locate the append that has a part starting with this event, or return None."""
        ...

    def has_expired(self, place: Place, unless_kept: bool = False) -> bool:
        """Whether all events of the append at `place` were deleted before the deduplication window. With
        `unless_kept`, an append that keeps its ids never expires (`kept_ids`)."""
        ...

    def head(self, stream: str) -> tuple[int, int]:
        """`(version, log index of the last append or deletion)`, or zeros if the stream never existed. The
        version is negated while the stream is deleted (`DeletionState.head_version`)."""
        ...

    def deletion(self, stream: str) -> DeletionState:
        """The effect of the stream's deletions so far."""
        ...

    def taken_by(self, command: Deletion, last: int, *, may_pause: bool) -> tuple[Taken, ...] | None:
        """The stream's events that are not deleted yet, up to the version `last`. None if there are more to
        examine: call it again. Unless it `may_pause`, those count as unknown."""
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


@dataclass(slots=True, frozen=True)
class DuplicateIds:
    """Some of these event ids are in the log already; the oldest append that has one is at `place`."""

    place: Place
    unmade: EventIdConflict | None = None
    """The error if that append lacks some of the request's changes of timers."""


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
    `check_append`. With `may_skip`, a deletion may skip versions, and the caller must write its
    `skipped_versions`. `Unfinished` means that the condition or the deletion has more events to examine:
    call again with its `checked_to`. With `NUMBER_MAX` instead, a deletion examines no more."""
    if (known := _earliest_known(request, checked, log)) is not None:
        return _decide_known(request, checked, known)
    has_guards = (
        request.marks or request.expected_tag != ANY or request.checks or request.condition is not None
    )
    has_guards = has_guards or request.receipt is not None
    if has_guards and (settled := _decide_guards(request, log, checked_to)) is not None:
        return settled
    decided: list[Part] = []
    data: list[bytes] = []
    numbers: dict[str, int] = {}  # by tag, the last number that the earlier parts have taken
    versions: dict[str, int] = {}  # by stream, the last such version
    previous, version, index, tag = "", 0, 0, ""
    for stream, expected, chunks in request.parts:
        if stream != previous:  # a stream has a part for each id that the caller has chosen
            if stream.startswith(DELETIONS):
                return _decide_deletion(request, log, may_skip, checked_to != NUMBER_MAX)
            version, index = log.head(stream)
            if decided:
                versions[previous] = decided[-1].last_version
                version = versions.get(stream, version)
            previous, tag = stream, tag_of(stream) if "{" in stream else ""
        count, first_id, types = checked[len(decided)]
        if version < 0 and (refused := _decide_reopening(stream, expected, log)) is not None:
            return ExpectationFailed(refused, index)
        if expected != ANY and version >= 0 and not is_met(expected, version):
            return ExpectationFailed(WrongExpectedVersion(stream, show_expected(expected), version), index)
        version = abs(version)  # reopening a deleted stream continues after its old version
        first_number = 0
        if tag:
            first_number = (numbers.get(tag) or log.tag(tag)[0]) + 1
            numbers[tag] = first_number + count - 1
        decided.append(Part(stream, version + 1, count, first_id, first_number, types, chunk_heads(chunks)))
        for chunk in chunks:
            data.append(chunk.data)
        version += count
    if request.labels:
        decided = [with_content(p, p.chunks, own) for p, own in zip(decided, request.labels, strict=True)]
    # `keeping` advances a mark that flags the append, so that its ids outlast the deduplication window.
    marks = keeping(log.mark(KEPT_IDS_MARK)) if request.keeps_ids else request.marks
    return NewAppend(Append(tuple(decided), marks), tuple(data))


def _decide_known(
    request: AppendRequest, checked: Sequence[CheckedEvents], place: Place
) -> DuplicateIds | ExpectationFailed:
    """An append of the type "?" that cannot succeed is meant as a lookup of its ids. Its sender would
    misread a conflict, which does not list them."""
    if request.parts[0].expected == NEVER_MET and checked[0].types == ("?",):
        message = "nodes no longer support this way of looking up event ids; upgrade the client's allsource"
        return ExpectationFailed(UpgradeRequired(message, nodes=[]), place.index)
    return DuplicateIds(place)


def _earliest_known(
    request: AppendRequest, checked: Sequence[CheckedEvents], log: DecisionLog
) -> Place | None:
    """The earliest append that has the first id of one of the parts, unless its ids count as unused."""
    known: Place | None = None
    expired: Place | None = None  # saves asking again for each part of the same append
    for _, first_id, _ in checked:
        place = log.place_of_append(first_id)
        if place is not None and place != expired and (known is None or place < known):
            if log.has_expired(place, request.keeps_ids):
                expired = place
            else:
                known = place
    return known


def _decide_receipt(request: AppendRequest, key: ReceiptKey, log: DecisionLog) -> ExpectationFailed | None:
    """The rejection of an earlier copy of the request, if that has left a *receipt*: four marks that
    store the idempotency key, a digest of the body, the outcome, and a detail of the outcome."""
    if log.mark(key.ring_mark) is None:
        return None
    for slot in range(SLOTS):
        names = key.marks(slot)
        if (first := log.mark(names[0])) is None or first.position != key.key:
            continue
        values = [mark.position for mark in map(log.mark, names[1:]) if mark is not None]
        if len(values) < len(names) - 1:  # a restore into scavenged history has lost some
            continue
        content, outcome, detail = values
        if content != key.content:
            return ExpectationFailed(key_reused(), first.index)
        stream, expected = _expectation_of(request)
        cancelled = [each.name for each in request.cancelled_timers]
        return ExpectationFailed(
            Receipt(outcome, detail).rejection(stream, expected, cancelled), first.index
        )
    return None


def _expectation_of(request: AppendRequest) -> tuple[str, int]:
    """The stream of a deletion, or the first one of an append, with its expected version."""
    if (command := deletion_in(request)) is not None:
        return command.stream, command.expected
    if request.parts:
        return request.parts[0].stream, request.parts[0].expected
    if request.checks:
        return request.checks[0].stream, request.checks[0].expected
    return "".join(request.timer_streams()[:1]), ANY  # the first stream with timer changes, or ""


def _decide_guards(
    request: AppendRequest, log: DecisionLog, checked_to: int
) -> DuplicateIds | ExpectationFailed | Unfinished | None:
    """Check the *guards*: the receipt, marks, expected tag, checks and condition. None if all pass."""
    if request.receipt is not None and (rejected := _decide_receipt(request, request.receipt, log)):
        return rejected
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
    """The error for an append to a deleted stream, which counts as version 0; None if it may reopen."""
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
    condition, tag = request.condition, tag_of(request.condition_streams()[0])
    assert condition is not None
    after = condition.after
    last, index = log.tag(tag)
    named = request.condition_history
    # A restore starts a new history and reuses tag numbers, so `after` is valid only in the named one.
    if after and named is not None and named != (history := log.history()):
        return ExpectationFailed(ConditionFailed(tag, after, last_number=last, history=history), index)
    if after > last:  # the writer has read events that this log does not have
        return ExpectationFailed(ConditionFailed(tag, after, last_number=last), index)
    found = None if after == last else log.first_match(tag, condition.query, max(after, checked_to))
    if isinstance(found, Matched):
        return ExpectationFailed(ConditionFailed(tag, after, found.number), found.index)
    return found


def _decide_deletion(
    request: AppendRequest, log: DecisionLog, may_skip: bool, may_pause: bool
) -> NewAppend | ExpectationFailed | Unfinished:
    """Return the record to append to the deletion stream, or the reason not to."""
    records, _, chunks = request.parts[0]
    command = command_in(chunks)
    if command.is_timer_barrier:
        return _decide_barrier(chunks, command, log)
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
    # The stream never existed. Skipping versions creates it, unless its name is reserved, "." or "..".
    if version == 0 and (not command.skip_to or stream[:1] == SYSTEM_PREFIX or stream in DOT_SEGMENTS):
        return ExpectationFailed(nothing_to_remove(stream), index)
    state = applied(command, log.deletion(stream), abs(version))
    if isinstance(state, InvalidRequest):
        return ExpectationFailed(state, index)
    # An import backdates this record, so it says separately when the deduplication window begins.
    if request.remembered is not None and request.timestamp_us is not None:
        from_us = max(state.remembered_from_us, request.remembered.from_us)
        state = msgspec.structs.replace(state, remembered_from_us=from_us)
    complete = _with_taken(state, command, records, log, may_pause)
    return Unfinished(0) if complete is None else deletion_record(records, chunks, command, complete, log)


def _with_taken(
    state: DeletionState, command: Deletion, records: str, log: DecisionLog, may_pause: bool
) -> DeletionState | None:
    """Add the types of the deleted events to a new state (rule 154). None if that takes another step."""
    stream = command.stream
    if state.first_version == 1 or is_snapshot_stream(stream):
        return state
    before, previous = log.deletion(stream), log.mark(mark_name(stream))
    last, found = min(state.first_version - 1, abs(log.head(stream)[0])), list[Taken]()
    if last >= before.first_version:
        if (stored := log.taken_by(command, last, may_pause=may_pause)) is None:
            return None
        found += stored
    if last < state.first_version - 1:  # it skips versions
        found.append(unknown())
    earlier = before.taken_in(0 if previous is None else previous.position)
    return with_taken(state, command, earlier, found, log.head(records)[0] + 1)


def _decide_barrier(
    chunks: Sequence[Chunk], command: Deletion, log: DecisionLog
) -> NewAppend | ExpectationFailed:
    """A partition needs a timer barrier only if a timer has changed since its last one (rule 126). A
    *barrier* is a deletion record that makes the timers that ended before it count as deleted data."""
    # Where the log has the last change of timers, and the last barrier (zeros if there is none).
    change, last = log.mark(COUNT_MARK), log.mark(mark_name(command.stream)) or MarkAt(0, 0, 0, 0)
    if change is None or (change.index, change.ordinal) <= (last.index, last.ordinal):
        return ExpectationFailed(nothing_to_remove(command.stream), last.index)
    return deletion_record(command.stream, chunks, command, DeletionState(is_barrier=True), log)


def deletion_record(
    records: str, chunks: Sequence[Chunk], command: Deletion, state: DeletionState, log: DecisionLog
) -> NewAppend:
    """The record of an accepted deletion that leaves its stream in this state (rule 102). `records` is the
    name of the deletion stream, and `chunks` hold the command."""
    event_id, event_type, _, _, _ = unpack_chunks(chunks)[0]
    data = command.as_recorded().encode()
    stored = pack_chunks([(event_id, event_type, data, state.encode(), JSON)], compress=False)
    number = log.head(records)[0] + 1
    # One event at version `number`, without a tag number.
    part = Part(records, number, 1, event_id, 0, (event_type,), chunk_heads(stored))
    marks = record_marks(command.stream, number, state, log.mark)
    return NewAppend(Append((part,), marks), (stored[0].data,))


def skipped_versions(request: AppendRequest, log: DecisionLog) -> list[NewAppend]:
    """The appends that must precede an accepted deletion, in its entry, if it skips versions (rule 106).

    They are what scavenging leaves of deleted events: a hollow part at the stream's first version, one at
    its last, and those that the request has `remembered`. Other versions take no positions.
    """
    command = deletion_in(request)
    if command is None:
        return []
    stream, version = command.stream, abs(log.head(command.stream)[0])
    event_id, tag = unpack_chunks(request.parts[0].chunks)[0][0], tag_of(stream)
    parts = _unknown(request.remembered.parts, version, log) if request.remembered is not None else []
    for end in {1, command.skip_to}:
        is_covered = any(part.first_version <= end <= part.last_version for part in parts)
        if version < end <= command.skip_to and not is_covered:
            first_id = blake2b(event_id + b"%d" % end, digest_size=16).digest()
            parts.append(DeletedPart(end, 1, first_id, (SKIPPED_TYPE,)))
    appends: list[NewAppend] = []
    number = log.tag(tag)[0] + 1 if tag else 0
    for first_version, count, first_id, types in sorted(parts):
        hollow = Part(stream, first_version, count, first_id, number, types, ())
        is_kept = request.keeps_ids and types != (SKIPPED_TYPE,)
        marks = keeping(log.mark(KEPT_IDS_MARK), len(appends)) if is_kept else ()
        appends.append(NewAppend(Append((hollow,), marks), ()))
        number += count if tag else 0
    return appends


def _unknown(parts: Sequence[DeletedPart], version: int, log: DecisionLog) -> list[DeletedPart]:
    """The parts after `version` whose ids are free. An id must keep pointing to the append that has it."""
    by_id: dict[bytes, DeletedPart] = {}
    for part in parts:
        place = log.place_of_append(part.first_id)
        if part.first_version > version and (place is None or log.has_expired(place)):
            by_id[part.first_id] = part
    return list(by_id.values())


def _decide_marks(request: AppendRequest, log: DecisionLog) -> DuplicateIds | ExpectationFailed | None:
    """None if every mark may be moved."""
    if request.marks_history is not None and request.marks_history != log.history():
        return ExpectationFailed(HistoryChanged("the marks are of another history; nothing was written"), 0)
    stored = [log.mark(mark.name) for mark in request.marks]
    # A retry of marks alone: each already has the requested `(position, generation)`.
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
    if marks:  # every timer record has a mark
        for record in new.append.timers:
            size += len(record.mark) + len(record.content)
    return size
