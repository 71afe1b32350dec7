"""The last step of deciding an append: what it does to timers (rules 120 to 125). Every backend uses this
code.

`decision.decide` decides on the events, marks and expectations, and `with_timers` continues from its
result:

1. Recognize a retry, which normally changes no timer. An append with events is a retry if its event ids are
   known. One without events is a retry if its first stream remembers the request's digest, its *key*.
2. Reject a retry whose success would mislead the caller: the original did not make these changes, or a
   timer was moved since.
3. Apply the cancellations, unless a timer has fired, and then the new timers, unless a limit is exceeded.

The request of a group's handler has a `cause`: the events being handled. The changes that an earlier
delivery has made are skipped (rule 124). Deletions and firings also change timers, and have their own
functions below.

The generators yield after each stream, so that the caller can do other work. `StepEnds` asks the caller to
decide again later, with what `TimerScan` has cached.
"""

from __future__ import annotations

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
from allsource.storage.model.deletion.deletions import INTACT, Deletion
from allsource.storage.model.entry import Append, NewAppend, Place
from allsource.storage.model.errors import EventIdConflict, MarkRefused, NotFound, Rejected, StreamDeleted
from allsource.storage.model.expected import ANY
from allsource.storage.model.part_labels import label_bytes
from allsource.storage.model.timer_rules.timer_changes import Asked, asked_in, request_keys
from allsource.storage.model.timer_state import timer_records
from allsource.storage.model.timer_state.timer_records import (
    Change,
    StreamTimers,
    Undated,
    newest,
)
from allsource.storage.model.timer_state.timer_scan import Pausing, StepEnds, TimerScan, finished
from allsource.storage.model.timers import (
    TIMER_BYTES_MAX,
    Firing,
    too_many_timer_bytes,
)

Decision = NewAppend | DuplicateIds | ExpectationFailed | Unfinished
"""An append to write, a retry of a stored one, a rejection with the log index on which it rests, or a
request to decide again later."""

TIMERS_UNCHANGED = "timers_unchanged"
"""The `reason` of a conflict whose events were stored without some of its changes of timers."""
TIMER_MOVED = "timer_moved"
"""The `reason` of a conflict that repeats an append whose timer was then moved with the same event."""

NOTHING_OWED = "the timers need no change"
"""The message of `NotFound` if a handler repeats the changes of a stored append, and none is left to
make."""

_FIRED_AT_ONCE = 256
_DIGESTS_MAX = 8192
"""Bounds the work of `Asked.moved_back` for one request."""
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
    changes = _Changes(request, log, scan or TimerScan(), now_us, max(0, bytes_max - used))
    while True:
        try:
            return (yield from changes.decide(decision))
        except StepEnds:
            if scan is not None:
                return Unfinished(checked_to=0)


class Draft(NamedTuple):
    """An append with its changes of timers, as they would be at `now_us`."""

    new: NewAppend
    changes: list[tuple[Change, Undated]]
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
        timer_records.with_records(draft.new, changes, draft.log, draft.spare_bytes), draft.newest_index
    )


@dataclass(slots=True)
class _Changes:
    """The decision on a request that sets, cancels or imports timers. Its methods raise `StepEnds`."""

    request: AppendRequest
    log: DecisionLog
    scan: TimerScan
    now_us: int
    spare_bytes: int

    def decide(self, decision: Decision) -> Pausing[Decision | Draft]:
        """Run the steps that the module's docstring lists."""
        request = self.request
        keys: tuple[bytes, ...] = (
            () if request.parts else self.scan.once("keys", lambda: request_keys(request))
        )
        is_batch = request.cause is not None and request.cause.is_batch
        is_repeated = not keys and isinstance(decision, DuplicateIds)
        if is_batch and (overlap := (yield from self._overlap(is_repeated))):
            return overlap
        if keys and (repeated := (yield from self._repetition(keys))) is not None:
            return repeated
        # The request is no retry, yet its marks already have the requested values: another append moved
        # them.
        if keys and isinstance(decision, DuplicateIds):
            return ExpectationFailed(MarkRefused(*request.marks[0]), decision.place.index)
        if isinstance(decision, DuplicateIds):
            return DuplicateIds(decision.place, (yield from self._conflict_if_unmade(decision.place)))
        if type(decision) is not NewAppend:
            return decision
        return (yield from self._draft(self._asked_by_stream(), decision, keys))

    def _asked_by_stream(self, *, is_known: bool = False, by_data: bool = False) -> dict[str, Asked]:
        """The requested changes of each stream. With `is_known`, the request is remembered. With `by_data`,
        comparisons ignore metadata and labels."""
        request = self.request._replace(compares_data=True) if by_data else self.request
        return self.scan.once(f"asked {is_known} {by_data}", lambda: asked_in(request, is_known=is_known))

    def _overlap(self, is_repeated: bool) -> Pausing[ExpectationFailed | None]:
        """The rejection of a handler's batch whose changes may be partly repeated and partly new. The
        handler then gets the events singly."""
        log, every = self.log, self._asked_by_stream()

        def examine(stream: str) -> ExpectationFailed | None:
            timers, place = newest(log, stream)
            error = every[stream].overlap(timers, is_repeated=is_repeated)
            return None if error is None else ExpectationFailed(error, place.index)

        found = yield from self.scan.examine(f"overlap {is_repeated}", every, log, examine)
        return next(filter(None, found.values()), None)

    def _repetition(self, keys: tuple[bytes, ...]) -> Pausing[Decision | Draft | None]:
        """The decision for a request without events that repeats an earlier one; None if it is new. A
        handler's repetition can still have an effect, such as setting a timer again that the redelivery has
        cancelled."""
        request, log = self.request, self.log
        if (place := _place_of_import(request, log)) is not None:
            return DuplicateIds(place)
        first = self.scan.once("first", lambda: timed_streams(request)[0])
        timers, place = log.timers(first)
        is_stored = request.cause is not None and request.cause.is_stored
        original, later = timer_records.remembered(timers, keys)
        if not (original or is_stored):
            return None
        later = 0 if is_stored else later
        # `keys[0]` covers the whole request. If only another key has matched, the metadata may differ.
        every = self._asked_by_stream(is_known=True, by_data=bool(original) and original != keys[0])

        # Returns whether the repetition has an effect, and the name of a timer that was moved since.
        def examine(stream: str) -> tuple[bool, str]:
            asked = every[stream]
            # Even without a timer, a stored cancellation shows how far a failed batch has got.
            if not (asked.new or asked.cause) or (not is_stored and asked.is_idle(stream, log)):
                return False, ""
            record = newest(log, stream)[0]
            # Each stream gets its share of the work for `moved_back`; -1 skips that check.
            share = -1 if is_stored else _DIGESTS_MAX * len(asked.new) // max(1, len(request.timers))
            later_requests = later if stream == first else 0  # only the first stream counts them
            return asked.is_behind(record), asked.moved_back(record, later_requests, share)

        found = yield from self.scan.examine("repetition", every, log, examine)
        if behind := {stream: every[stream] for stream, (is_behind, _) in found.items() if is_behind}:
            return (yield from self._draft(behind, NewAppend(Append(()), ()), ()))
        for stream, (_, moved) in found.items():
            if moved:
                return ExpectationFailed(_moved_back(stream, moved), log.timers(stream)[1].index)
        return ExpectationFailed(NotFound(NOTHING_OWED), place.index) if is_stored else DuplicateIds(place)

    def _draft(
        self, every: dict[str, Asked], decision: NewAppend, keys: tuple[bytes, ...]
    ) -> Pausing[Decision | Draft]:
        """Apply the changes to each stream's newest record. The first stream also remembers the request's
        `keys`."""
        log = self.log
        changes: list[tuple[Change, Undated]] = []
        newest_index = size = 0
        for stream, is_optional in (yield from self._streams_to_change(every, remembers=bool(keys))):
            asked = every[stream]
            before, place = newest(log, stream)
            newest_index = max(newest_index, place.index)
            if isinstance(undated := asked.applied(before), Rejected):
                return ExpectationFailed(undated, place.index)
            version, index = log.head(stream)
            # A negative version means that the stream is deleted.
            if version < 0 and undated.new and log.deletion(stream).forever:
                return ExpectationFailed(StreamDeleted(stream), index)
            if keys and not changes:
                undated = Undated(timer_records.remembering(undated.timers, keys), undated.new)
            if isinstance(after := undated.at(self.now_us), Rejected):
                return ExpectationFailed(after, place.index)
            size += timer_records.least_size(after) if after != before else 0
            if is_optional and size + _IDLE_BYTES * (len(changes) + 1) > 2 * TIMER_BYTES_MAX:
                break
            changes.append((Change(before, after), undated))
            if size > 2 * TIMER_BYTES_MAX:  # the other streams may have a thousand times as much
                return ExpectationFailed(too_many_timer_bytes(size), newest_index)
            yield
        return Draft(decision, changes, self.now_us, log, self.spare_bytes, newest_index)

    def _streams_to_change(
        self, every: dict[str, Asked], *, remembers: bool
    ) -> Pausing[list[tuple[str, bool]]]:
        """The streams that get a record, each with whether the record may be left out for lack of room.

        With `remembers`, the first stream always gets one. A stream is *idle* if the request only cancels
        timers that it lacks. Its record is optional, and only notes a handler's cancellation for rule 124.
        """
        log = self.log

        def size_if_idle(stream: str) -> int | None:
            before = log.timer_bytes
            return log.timer_bytes - before if every[stream].is_idle(stream, log) else None

        # As an index, `remembers` is 1 or 0.
        first = list(every)[:remembers]
        sizes = yield from self.scan.examine("idle", list(every)[remembers:], log, size_if_idle)
        needed = first + [stream for stream, size in sizes.items() if size is None]
        idle = sorted([(size, stream) for stream, size in sizes.items() if size is not None])
        # Idle streams need no record if a single event's handler appends events, whose ids identify a
        # repetition.
        cause = self.request.cause
        leaves_rows = cause is not None and (cause.is_batch or not self.request.parts)
        return [(name, False) for name in needed] + [(name, True) for _, name in idle if leaves_rows]

    def _conflict_if_unmade(self, original: Place) -> Pausing[EventIdConflict | None]:
        """The conflict of a request whose events are stored at `original`, if that append lacked some of
        its changes, and no later one has overridden them."""
        log, every = self.log, self._asked_by_stream()

        def names_in(stream: str) -> list[str]:
            asked = every[stream]
            return (
                [] if asked.is_idle(stream, log) else list(asked.unmade(newest(log, stream)[0], original))
            )

        found = yield from self.scan.examine(original, every, log, names_in)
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
    if request.fired_timers is None or request.marks or len(asked := asked_in(request)) > 1:
        return None
    stream = request.fired_timers.stream
    timers, place = log.timers(stream)
    return place if all(key in timers.imported for key in asked[stream].import_keys().values()) else None


def timed_streams(request: AppendRequest) -> list[str]:
    """The streams whose timer records `with_timers` looks up."""
    if (command := deletion_in(request)) is not None:
        return [command.stream]
    if request.firing is not None:
        return [part.stream for part in request.parts[:1]]
    return request.timer_streams()


def _decision(outcome: NewAppend | Rejected, index: int) -> Decision:
    return ExpectationFailed(outcome, index) if isinstance(outcome, Rejected) else outcome


def _deleting(request: AppendRequest, command: Deletion, decision: Decision, log: DecisionLog) -> Decision:
    """Add to a deletion the timers that it cancels (rule 125). A stream that has only timers can be deleted
    too."""
    if not (command.cancels_timers or command.timer_labels):
        return decision
    before, place = newest(log, command.stream)
    # The stream has a timer record, but was not found because it has no events.
    if before.revision and isinstance(decision, ExpectationFailed) and type(decision.error) is NotFound:
        if command.forever:
            message = f"stream {command.stream!r} has only had timers; delete it without `forever`"
            return ExpectationFailed(NotFound(message, stream=command.stream), place.index)
        part = request.parts[0]
        decision = deletion_record(part.stream, part.chunks, command, INTACT, log)
    if not isinstance(decision, NewAppend):
        return decision
    change = Change(before, timer_records.after_deletion(before, command))
    return _decision(timer_records.with_records(decision, [change], log), place.index)


def _firing(request: AppendRequest, firing: Firing, new: NewAppend, log: DecisionLog) -> Decision:
    """Add to a firing the record without its timers (rule 122). A firing without events only advances the
    queue's start."""
    if not request.parts:
        return _decision(timer_records.queue_from(firing.queue_from_us, log), 0)
    before, place = newest(log, request.parts[0].stream)
    after = timer_records.fired(before, {part.first_id for part in new.append.parts})
    if isinstance(after, Rejected):
        return ExpectationFailed(after, place.index)
    return _decision(timer_records.with_records(new, [Change(before, after)], log), place.index)


def _already_stored(request: AppendRequest, duplicate: DuplicateIds, log: DecisionLog) -> Decision:
    """The decision for a firing whose event is already stored. The timer then counts as fired, or it would
    block its stream's timers forever. This happens if a caller appends a listed timer's event, or a
    restored log lacks the firing's record."""
    before, place = newest(log, request.parts[0].stream)
    ids = [unpack_chunks(part.chunks)[0][0] for part in request.parts]
    after = timer_records.fired(before, {each for each in ids if log.place_of_append(each) is not None})
    if isinstance(after, Rejected):  # the firing is a repetition
        return duplicate
    nothing = NewAppend(Append(()), ())
    return _decision(timer_records.with_records(nothing, [Change(before, after)], log), place.index)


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
