"""The last step of deciding an append: what it does to timers (rules 120 to 125). Every backend uses this
code.

`decision.decide` decides on the events, marks and expectations, and `with_timers` continues from its
result:

1. Recognize a retry, which normally changes no timer. An append with events is a retry if its event ids are
   known. One without events is a retry if its first stream remembers the request's digest, its *key*,
   or the command that has sent it (rule 153).
2. Reject a retry whose success would mislead the caller: the original did not make these changes, or a
   timer was moved since.
3. Apply the cancellations, unless a timer has fired, and then the new timers, unless a limit is exceeded.

The request of a group's handler has a `cause`: the events being handled. The changes that an earlier
delivery has made are skipped (rule 124). Deletions and firings also change timers, and have their own
functions below.

An append can concern a thousand streams, so the work can be interrupted. A `Pausing` generator yields after
each stream. `TimerScan.examine` calls a function for each stream, and caches the results under the name of
a question. When it has read too much, it raises `StepEnds`, and the decision starts again with that cache.
"""

from dataclasses import dataclass
from typing import NamedTuple

from allsource.storage.model.appends.append import AppendLimits, AppendPart, AppendRequest, deletion_in
from allsource.storage.model.appends.conditions import Unfinished
from allsource.storage.model.appends.decision import (
    DecisionLog,
    DuplicateIds,
    ExpectationFailed,
    deletion_record,
)
from allsource.storage.model.chunks import pack_chunks, unpack_chunks
from allsource.storage.model.command_keys import with_rows
from allsource.storage.model.deletion.deletions import INTACT, Deletion
from allsource.storage.model.entry import Append, NewAppend, Place
from allsource.storage.model.errors import EventIdConflict, MarkRefused, NotFound, Rejected, StreamDeleted
from allsource.storage.model.expected import ANY
from allsource.storage.model.part_labels import label_bytes
from allsource.storage.model.timer_rules.timer_changes import StreamChanges, changes_by_stream, request_keys
from allsource.storage.model.timer_state import past_timers, timer_updates, timer_writes
from allsource.storage.model.timer_state.timer_records import StreamTimers, newest
from allsource.storage.model.timer_state.timer_scan import Pausing, StepEnds, TimerScan, finished
from allsource.storage.model.timer_state.timer_updates import Undated
from allsource.storage.model.timer_state.timer_writes import Change
from allsource.storage.model.timers import TIMER_BYTES_MAX, TIMERS_UNCHANGED, Firing, too_many_timer_bytes

Decision = NewAppend | DuplicateIds | ExpectationFailed | Unfinished
"""An append to write, a retry of a stored one, a rejection with the log index on which it rests, or a
request to decide again later."""

TIMER_MOVED = "timer_moved"
"""The `reason` of a conflict that repeats an append whose timer was then moved with the same event."""

NOTHING_OWED = "the timers need no change"
"""The message of `NotFound` if a handler repeats the changes of a stored append, and none is left to
make."""

_FIRED_AT_ONCE = 256
_DIGESTS_MAX = 8192
"""Bounds the work of `StreamChanges.moved_timer` for one request."""
_IDLE_BYTES = 400
"""An upper bound for what a stream without timers takes of an append's limit, with its name and marks."""


def with_timers(
    request: AppendRequest,
    decision: Decision,
    log: DecisionLog,
    now_us: int,
    bytes_max: int = 0,
    scan: TimerScan | None = None,
) -> Decision:
    """Complete the result of `decide` for a request that `may_change_timers`. `now_us` is the time from
    which delays count. It must not be before any timestamp of the log. `bytes_max` is `append_bytes_max`:
    the histories of timers may take what the request leaves of it. With a `scan`, the result is
    `Unfinished` while there are many records left to read."""
    return dated(finished(drafting(request, decision, log, now_us, bytes_max, scan)), now_us)


def drafting(
    request: AppendRequest,
    decision: Decision,
    log: DecisionLog,
    now_us: int,
    bytes_max: int,
    scan: TimerScan | None,
) -> Pausing[Decision | Draft]:
    """The slow part of `with_timers`, which can pause. Pass its result to `dated`, with the time by then,
    before the log changes."""
    if (command := deletion_in(request)) is not None:
        return _deleting(request, command, decision, log)
    if request.firing is not None:
        if isinstance(decision, DuplicateIds):
            return _already_stored(request, decision, log)
        return _firing(request, request.firing, decision, log) if type(decision) is NewAppend else decision
    used = sum([part.size for part in request.parts]) + label_bytes(request.labels)
    decider = _Decider(request, log, scan or TimerScan(), now_us, max(0, bytes_max - used))
    while True:
        try:
            return (yield from decider.decide(decision))
        except StepEnds:
            if scan is not None:
                return Unfinished(checked_to=0)


class Draft(NamedTuple):
    """An append with its changes of timers, as they would be at `now_us`."""

    new: NewAppend
    changes: list[tuple[Change, Undated]]
    """For each stream, its change at `now_us`, and the means to compute it for another time."""
    now_us: int
    log: DecisionLog
    spare_bytes: int
    newest_index: int
    """The log index of the newest record that it has read."""


def dated(draft: Decision | Draft, now_us: int) -> Decision:
    """The decision for a result of `drafting`, with delays that count from `now_us`."""
    if not isinstance(draft, Draft):
        return draft
    changes = []
    for (before, drafted), undated in draft.changes:
        after = drafted if now_us == draft.now_us else undated.at(now_us)
        if isinstance(after, Rejected):
            return ExpectationFailed(after, draft.newest_index)
        changes.append(Change(before, after))
    return _decision(
        timer_writes.with_records(draft.new, changes, draft.log, draft.spare_bytes), draft.newest_index
    )


class _Repetition(NamedTuple):
    """What a repeated request means for one stream."""

    has_effect: bool = False
    moved_timer: str | None = None


@dataclass(slots=True)
class _Decider:
    """The decision on a request that sets, cancels or imports timers. Its methods raise `StepEnds`."""

    request: AppendRequest
    log: DecisionLog
    scan: TimerScan
    now_us: int
    spare_bytes: int

    def decide(self, decision: Decision) -> Pausing[Decision | Draft]:
        """Run the steps that the module's docstring lists."""
        request = self.request
        if request.commands is not None:
            timers, place = self.log.timers(request.commands.stream)
            if with_rows(timers.commands, request.commands.rows) == timers.commands:
                return DuplicateIds(place)
        has_stored_events = bool(request.parts) and isinstance(decision, DuplicateIds)
        if request.cause is not None and request.cause.is_batch:
            overlap = yield from self._batch_overlap(has_stored_events)
            if overlap is not None:
                return overlap
        keys: tuple[bytes, ...] = ()
        if not request.parts:
            # Commands alone need no further key, which would displace that of a change of timers.
            if request.commands is None or request.timers or request.cancelled_timers:
                keys = self.scan.once("keys", lambda: request_keys(request))
                if (repetition := (yield from self._decide_repetition(keys))) is not None:
                    return repetition
            if isinstance(decision, DuplicateIds):
                # It is no retry, so another append has moved its marks to the requested values.
                return ExpectationFailed(MarkRefused(*request.marks[0]), decision.place.index)
        if isinstance(decision, DuplicateIds):
            conflict = yield from self._conflict_if_unmade(decision.place)
            return DuplicateIds(decision.place, conflict)
        if type(decision) is not NewAppend:
            return decision
        return (yield from self._draft(self._by_stream(), decision, keys))

    def _by_stream(
        self, *, is_known: bool = False, ignores_metadata: bool = False
    ) -> dict[str, StreamChanges]:
        """The requested changes of each stream. With `is_known`, the request is remembered."""
        request = self.request._replace(compares_data=True) if ignores_metadata else self.request
        cache_key = f"changes {is_known} {ignores_metadata}"
        return self.scan.once(cache_key, lambda: changes_by_stream(request, is_known=is_known))

    def _batch_overlap(self, has_stored_events: bool) -> Pausing[ExpectationFailed | None]:
        """The rejection of a handler's batch whose changes may be partly repeated and partly new. The
        handler then gets the events singly."""
        log, by_stream = self.log, self._by_stream()

        def examine(stream: str) -> ExpectationFailed | None:
            timers, place = newest(log, stream)
            error = by_stream[stream].overlap(timers, has_stored_events=has_stored_events)
            return None if error is None else ExpectationFailed(error, place.index)

        found = yield from self.scan.examine(f"overlap {has_stored_events}", by_stream, log, examine)
        return next(filter(None, found.values()), None)

    def _decide_repetition(self, keys: tuple[bytes, ...]) -> Pausing[Decision | Draft | None]:
        """The decision for a request without events that repeats an earlier one; None if it is new. A
        handler's repetition can still have an effect, such as setting a timer again that the redelivery has
        cancelled."""
        request, log = self.request, self.log
        if (place := _place_of_import(request, log)) is not None:
            return DuplicateIds(place)
        first_stream = self.scan.once("first", lambda: timed_streams(request)[0])
        timers, place = log.timers(first_stream)
        original = past_timers.find_request(timers, keys)
        # A handler that finds the events of its append stored then sends the changes of timers alone.
        is_stored = request.cause is not None and request.cause.is_stored
        if original is None and not is_stored:
            return None
        # `keys[0]` covers the whole request. If only another key has matched, the metadata may differ.
        ignores_metadata = original is not None and original.whole_key != keys[0]
        by_stream = self._by_stream(is_known=True, ignores_metadata=ignores_metadata)

        def examine(stream: str) -> _Repetition:
            changes = by_stream[stream]
            # Even without a timer, a stored cancellation shows how far a failed batch has got.
            if is_stored:
                record, _ = newest(log, stream)
                return _Repetition(changes.repetition_has_effect(record))
            is_plain_cancellation = not changes.new and changes.cause is None
            if is_plain_cancellation or changes.is_idle(stream, log):
                return _Repetition()
            record, _ = newest(log, stream)
            digests_max = _DIGESTS_MAX * len(changes.new) // max(1, len(request.timers))
            later_requests = original.later_requests if original and stream == first_stream else 0
            moved_timer = changes.moved_timer(record, later_requests, digests_max)
            return _Repetition(changes.repetition_has_effect(record), moved_timer)

        found = yield from self.scan.examine("repetition", by_stream, log, examine)
        if affected := {stream: by_stream[stream] for stream in found if found[stream].has_effect}:
            return (yield from self._draft(affected, _empty_append(), keys=()))
        for stream, repetition in found.items():
            if repetition.moved_timer is not None:
                _, moved_at = log.timers(stream)
                return ExpectationFailed(_moved_back(stream, repetition.moved_timer), moved_at.index)
        return ExpectationFailed(NotFound(NOTHING_OWED), place.index) if is_stored else DuplicateIds(place)

    def _draft(
        self, by_stream: dict[str, StreamChanges], decision: NewAppend, keys: tuple[bytes, ...]
    ) -> Pausing[Decision | Draft]:
        """Apply the changes to each stream's newest record. The first stream also remembers the `keys`."""
        log = self.log
        changes: list[tuple[Change, Undated]] = []
        newest_index = size = 0
        required, optional = yield from self._streams_to_change(by_stream, has_keys=bool(keys))
        for number, stream in enumerate(required + optional):
            before, place = newest(log, stream)
            newest_index = max(newest_index, place.index)
            if isinstance(undated := by_stream[stream].applied(before), Rejected):
                return ExpectationFailed(undated, place.index)
            version, index = log.head(stream)
            is_deleted = version < 0
            if is_deleted and undated.new and log.deletion(stream).forever:
                return ExpectationFailed(StreamDeleted(stream), index)
            if keys and number == 0:
                undated = Undated(past_timers.with_request(undated.timers, keys), undated.new)
            if isinstance(after := undated.at(self.now_us), Rejected):
                return ExpectationFailed(after, place.index)
            if after != before:
                size += timer_writes.least_size(after)
            # An append's records may take twice one stream's limit. Optional ones beyond that are dropped.
            is_optional = number >= len(required)
            if is_optional and size + _IDLE_BYTES * (number + 1) > 2 * TIMER_BYTES_MAX:
                break
            changes.append((Change(before, after), undated))
            if size > 2 * TIMER_BYTES_MAX:  # stop early: a thousand more streams may follow
                return ExpectationFailed(too_many_timer_bytes(size), newest_index)
            yield
        return Draft(decision, changes, self.now_us, log, self.spare_bytes, newest_index)

    def _streams_to_change(
        self, by_stream: dict[str, StreamChanges], *, has_keys: bool
    ) -> Pausing[tuple[list[str], list[str]]]:
        """The streams that must get a record, and those that get one if there is room, smallest first.

        The latter are *idle*: the request only cancels timers that they lack. Their records just note a
        handler's cancellation for rule 124.
        """
        log = self.log

        def size_if_idle(stream: str) -> int | None:
            bytes_read = log.timer_bytes  # `is_idle` reads the record, which adds its size
            return log.timer_bytes - bytes_read if by_stream[stream].is_idle(stream, log) else None

        streams = list(by_stream)
        required = [streams.pop(0)] if has_keys else []  # the first stream remembers the keys
        sizes = yield from self.scan.examine("idle", streams, log, size_if_idle)
        required += [stream for stream, size in sizes.items() if size is None]
        cause = self.request.cause
        # If the handler of a single event appends events, their ids identify a repetition.
        if cause is None or (self.request.parts and not cause.is_batch):
            return required, []
        idle = sorted([(size, stream) for stream, size in sizes.items() if size is not None])
        return required, [stream for _, stream in idle]

    def _conflict_if_unmade(self, original: Place) -> Pausing[EventIdConflict | None]:
        """The request's events are already stored, by the append at `original`. Return a conflict if that
        append lacked one of the request's timer changes, unless a later append has overridden it."""
        log, by_stream = self.log, self._by_stream()

        def names_in(stream: str) -> list[str]:
            if by_stream[stream].is_idle(stream, log):
                return []
            timers, _ = newest(log, stream)
            return list(by_stream[stream].unmade(timers, original))

        found = yield from self.scan.examine(original, by_stream, log, names_in)
        if not (unmade := sorted([stream, name] for stream, names in found.items() for name in names)):
            return None
        stream, name = unmade[0]
        return EventIdConflict(
            f"the event ids of this append are already stored, by an append that did not change timer"
            f" {name!r} of stream {stream!r}. Change the timer in an append with new events, or without"
            " events",
            reason=TIMERS_UNCHANGED,
            timers=unmade,
        )


def _moved_back(stream: str, name: str) -> EventIdConflict:
    """The conflict of a remembered request whose timer has been moved with the same event since. The
    request may be a late retry or a move back, and either guess could lose a change."""
    return EventIdConflict(
        f"timer {name!r} of stream {stream!r} was already set like this, and was then moved with the same"
        " event. To move it back, give it an event with a new id",
        stream=stream,
        reason=TIMER_MOVED,
    )


def _place_of_import(request: AppendRequest, log: DecisionLog) -> Place | None:
    """If the request repeats an import, the place of the stream's timer record; otherwise None."""
    if request.fired_timers is None or request.marks:  # only an import sends `fired_timers`
        return None
    stream, by_stream = request.fired_timers.stream, changes_by_stream(request)
    if len(by_stream) > 1:
        return None
    timers, place = log.timers(stream)
    return place if all(key in timers.imported for key in by_stream[stream].import_keys()) else None


def timed_streams(request: AppendRequest) -> list[str]:
    """The streams whose timer records `with_timers` looks up."""
    if (command := deletion_in(request)) is not None:
        return [command.stream]
    if request.firing is not None:
        return [part.stream for part in request.parts[:1]]
    return request.timer_streams()


def _empty_append() -> NewAppend:
    return NewAppend(Append(parts=()), data=())


def _decision(outcome: NewAppend | Rejected, index: int) -> Decision:
    return ExpectationFailed(outcome, index) if isinstance(outcome, Rejected) else outcome


def _deleting(request: AppendRequest, command: Deletion, decision: Decision, log: DecisionLog) -> Decision:
    """Add to a deletion the timers that it cancels (rule 125). A stream that has only timers can be deleted
    too."""
    if not command.changes_timer_record:
        return decision
    before, place = newest(log, command.stream)
    # The stream has a timer record, but was not found because it has no events.
    is_missing = isinstance(decision, ExpectationFailed) and type(decision.error) is NotFound
    if is_missing and before.revision and (command.cancels_timers or command.timer_labels):
        if command.forever:
            message = f"stream {command.stream!r} has only had timers; delete it without `forever`"
            return ExpectationFailed(NotFound(message, stream=command.stream), place.index)
        part = request.parts[0]
        decision = deletion_record(part.stream, part.chunks, command, INTACT, log)
    if not isinstance(decision, NewAppend):
        return decision
    change = Change(before, timer_updates.after_deletion(before, command))
    return _decision(timer_writes.with_records(decision, [change], log), place.index)


def _firing(request: AppendRequest, firing: Firing, new: NewAppend, log: DecisionLog) -> Decision:
    """Add the stream's new record, which lacks the fired timers (rule 122). A firing without events only
    advances the start of the partition's timer queue."""
    if not request.parts:
        return _decision(timer_writes.queue_from(firing.queue_from_us, log), 0)
    before, place = newest(log, request.parts[0].stream)
    after = timer_updates.fired(before, {part.first_id for part in new.append.parts})
    if isinstance(after, Rejected):
        return ExpectationFailed(after, place.index)
    return _decision(timer_writes.with_records(new, [Change(before, after)], log), place.index)


def _already_stored(request: AppendRequest, duplicate: DuplicateIds, log: DecisionLog) -> Decision:
    """The decision for a firing whose event is already stored. The timer then counts as fired, or it would
    block its stream's timers forever. This happens if a caller appends a listed timer's event, or a
    restored log lacks the firing's record."""
    before, place = newest(log, request.parts[0].stream)
    events = [unpack_chunks(part.chunks)[0] for part in request.parts]
    stored_ids = {event_id for event_id, *_ in events if log.place_of_append(event_id) is not None}
    after = timer_updates.fired(before, stored_ids)
    if isinstance(after, Rejected):  # the firing is a repetition
        return duplicate
    return _decision(timer_writes.with_records(_empty_append(), [Change(before, after)], log), place.index)


class DueStream(NamedTuple):
    """A stream whose time in the queue has come. `changed_us` is the timestamp of its timer record."""

    timers: StreamTimers
    changed_us: int

    def firing(self, now_us: int, limits: AppendLimits) -> AppendRequest:
        """The append of its timers that are due at `now_us`, as far as they fit; at least one. The events'
        timestamp is not before their due times, and after that of the appends that set them."""
        parts: list[AppendPart] = []
        labels, after_us, size = [], self.changed_us, 0
        for timer in self.timers.pending[: min(_FIRED_AT_ONCE, limits.append_events_max)]:
            part = AppendPart(self.timers.stream, ANY, pack_chunks([timer.event], compress=False))
            size += part.size + label_bytes([timer.labels])
            if timer.due_us > now_us or (size > limits.append_bytes_max and parts):
                break
            parts.append(part)
            labels.append(timer.labels)
            after_us = max(after_us, timer.due_us - 1)
        assert parts, "a stream is not queued before its first timer is due"
        return AppendRequest(
            tuple(parts), after_us=after_us, labels=tuple(labels) if any(labels) else (), firing=Firing()
        )
