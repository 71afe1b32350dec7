"""The last step of deciding an append: what it does to timers. Every backend and API uses this code.

`decision.decide` decides on the events, marks and expectations, and `with_timers` continues from its
result:

1. An append with events is a retry if its event ids are known. Its timers are then ignored, because they
   changed with the original. An append without events is a retry if its streams remember its key,
   or all that it imports.
   Either is a conflict if the records show that the caller would be misled (`_unmade`, `_moved_back`).
2. Its cancellations apply, unless a timer has fired. Then its new timers apply, unless a limit is exceeded.
   Those of its `repeated_timers` that were already set are left as they are, and so are the changes that
   its `cause` shows to be repetitions (`timer_causes`).

A deletion and a firing change timers too (`timer_records`).
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from msgspec.structs import replace

from allsource.storage.model import timer_causes, timer_records
from allsource.storage.model.append import AppendLimits, AppendPart, AppendRequest, deletion_in
from allsource.storage.model.chunks import pack_chunks, unpack_chunks
from allsource.storage.model.conditions import Unfinished
from allsource.storage.model.decision import DecisionLog, DuplicateIds, ExpectationFailed, deletion_record
from allsource.storage.model.deletions import INTACT, Deletion
from allsource.storage.model.entry import Append, NewAppend, Place
from allsource.storage.model.errors import EventIdConflict, MarkRefused, NotFound, Rejected, StreamDeleted
from allsource.storage.model.expected import ANY
from allsource.storage.model.part_labels import label_bytes
from allsource.storage.model.timer_history import Life, life_in
from allsource.storage.model.timer_plan import Plan
from allsource.storage.model.timer_records import (
    NOWHERE,
    Change,
    StoredTimer,
    StreamTimers,
    key_of,
    newest,
)
from allsource.storage.model.timers import (
    TIMER_BYTES_MAX,
    Cause,
    FiredTimers,
    Firing,
    SetTimer,
    too_many_timer_bytes,
)

Decision = NewAppend | DuplicateIds | ExpectationFailed | Unfinished

TIMERS_UNCHANGED = "timers_unchanged"
"""The `reason` of a conflict whose events were stored without some of its changes of timers."""
TIMER_MOVED = "timer_moved"
"""The `reason` of a conflict that repeats an append whose timer was then moved with the same event."""

BATCH_OVERLAPS = "batch_overlaps"
"""The `reason` of a conflict whose cancellation may belong to the events of an earlier, shorter batch."""

_FIRED_AT_ONCE = 256
_DIGESTS_MAX = 8192
"""Bounds the work of `_moved_back`."""


def with_timers(
    request: AppendRequest, decision: Decision, log: DecisionLog, now_us: int, bytes_max: int = 0
) -> Decision:
    """Complete the result of `decide` for a request that `may_change_timers`. `now_us` is the time from
    which delays count. It must not be before any timestamp of the log. `bytes_max` is `append_bytes_max`:
    the histories of timers may take what the request leaves of it."""
    if (command := deletion_in(request)) is not None:
        return _deleting(request, command, decision, log)
    if request.firing is not None:
        if isinstance(decision, DuplicateIds):
            return _already_stored(request, decision, log)
        return _firing(request, request.firing, decision, log) if type(decision) is NewAppend else decision
    key = b"" if request.parts else _key_of(request)
    spare_bytes = max(
        0, bytes_max - sum([part.size for part in request.parts]) - label_bytes(request.labels)
    )
    if key and (repeated := _repetition(request, key, log, now_us, spare_bytes)) is not None:
        return repeated
    if key and isinstance(decision, DuplicateIds):  # its marks are in place, but it has not moved them
        return ExpectationFailed(MarkRefused(*request.marks[0]), decision.place.index)
    if isinstance(decision, DuplicateIds):
        return _unmade(request, decision.place, log) or decision
    if not isinstance(decision, NewAppend):
        return decision
    return _changing(_asked_in(request), decision, key, log, now_us, spare_bytes)


def _repetition(
    request: AppendRequest, key: bytes, log: DecisionLog, now_us: int, spare_bytes: int
) -> Decision | None:
    """The decision for a request without events, if it repeats an earlier one."""
    if (place := _place_of_import(request, log)) is not None:
        return DuplicateIds(place)
    first = timed_streams(request)[0]
    timers, place = log.timers(first)
    if key not in timers.requests:
        return None
    every = _asked_in(request, is_known=True) if request.cause is not None else {}
    if behind := {name: each for name, each in every.items() if any(each.behind(newest(log, name)[0]))}:
        return _changing(behind, NewAppend(Append(()), ()), b"", log, now_us, spare_bytes)
    return _moved_back(request, first, timers.requests[::-1].index(key), log) or DuplicateIds(place)


@dataclass(slots=True)
class _Asked:
    """What a request asks for in one stream. The timers are listed by name."""

    cause: Cause | None
    has_events: bool
    """A request with events has `repeated` timers only if some of its original events were stored."""
    is_known: bool
    """Whether the stream remembers the whole request."""
    cancelled: list[str] = field(default_factory=list)
    new: dict[str, SetTimer] = field(default_factory=dict)
    repeated: dict[str, SetTimer] = field(default_factory=dict)
    imported: FiredTimers | None = None

    def is_idle(self, stream: str, log: DecisionLog) -> bool:
        """Whether it surely changes nothing, so that the stream's record need not be decoded."""
        if (
            self.cause is not None and not self.has_events
        ):  # only its row shows that a cancellation was made
            return False
        return not (self.new or self.imported or log.may_have_timers(stream, self.cancelled))

    def import_keys(self) -> dict[str, bytes]:
        """The digests of what an import stores: its timers by name, or else the state of the ended ones."""
        keys = {name: timer_records.import_key(timer) for name, timer in self.new.items()}
        return keys or {"": key_of(self.imported)}

    def applied(self, timers: StreamTimers, now_us: int) -> StreamTimers | Rejected:
        made = {*self.new, *self.cancelled} if self.is_known else set()
        if self.imported is not None:
            keys = self.import_keys()
            made = {name for name in self.new if keys[name] in timers.imported}
            timers = timer_records.remembering_import(timers, keys.values())
            timers = timer_records.with_copies(timers, self.new.values(), self.imported)
            if not self.new:
                timers = timer_records.with_imported(timers, self.imported)
        if self.repeated:
            made |= timer_records.was_set(timers, self.repeated.values(), is_repetition=self.has_events)
        cancelled = [name for name in self.cancelled if name not in made]
        new = [timer for name, timer in self.new.items() if name not in made]
        if self.cause is not None:
            if isinstance(plan := self._plan(self.cause, timers, made), Rejected):
                return plan
            cancelled, new = plan.cancelled, plan.new
            timers = replace(timers, causes=timer_causes.with_rows(timers.causes, plan.rows))
        after = timer_records.cancelled(timers, dict.fromkeys(cancelled))
        return (
            timer_records.with_set(after, new, now_us) if new and not isinstance(after, Rejected) else after
        )

    def _plan(self, cause: Cause, timers: StreamTimers, made: set[str]) -> Plan | Rejected:
        plan = Plan(timers, cause, has_events=self.has_events)
        cancelled = dict.fromkeys(self.cancelled)
        for name, timer in self.new.items():
            if name in made:
                plan.repeat(timer)
            elif not (
                cause.is_partial and plan.repeat(timer)
            ):  # it may be sent only because it is `behind`
                plan.set(timer, cancels=name in cancelled)
        for name in cancelled:
            if name not in self.new and not plan.cancel(name, is_known=name in made):
                return EventIdConflict(
                    f"a shorter batch may have cancelled timer {name!r} of stream {timers.stream!r}. Let"
                    " this error leave the handler, which then gets the events one at a time",
                    stream=timers.stream,
                    reason=BATCH_OVERLAPS,
                )
        return plan

    def behind(self, timers: StreamTimers) -> Iterator[str]:
        """The names that a repetition must change, or whose rows it must change, because of its cause."""
        if self.cause is not None:
            plan = Plan(timers, self.cause, has_events=False)
            yield from (name for name, timer in self.new.items() if plan.repeat(timer))
            if self.is_known:
                names = [name for name in self.cancelled if name not in self.new]
                yield from (name for name in names if plan.follows_own_timer(name))

    def unmade(self, timers: StreamTimers, original: Place) -> Iterator[str]:
        """The names that the append at `original` did not change like this, nor any later one."""
        fired = set(timers.fired)
        pending = {timer.name: timer for timer in timers.pending}
        for name in {*self.cancelled, *self.new}:
            key = key_of(name)
            life = life_in(timers.history, key)
            changed_at = life.set_at if life.has_fired else max(life.set_at, life.ended_at)
            if changed_at == NOWHERE:
                changed_at = timers.history_after
            if name not in self.new:
                is_made = name not in pending and key not in fired
            elif name in self.repeated:  # an append before `original` may have set it
                is_made = name not in pending or not _differs(self.new[name], pending[name], life)
            else:
                is_made = changed_at == original and (name in pending or life.has_fired or key in fired)
            if changed_at <= original and not is_made:
                yield name
        if self.repeated:
            yield from self.behind(timers)


def _differs(timer: SetTimer, pending: StoredTimer, life: Life) -> bool:
    """Whether they differ in more than the id of the event."""
    if timer.is_delay:
        is_moved = life.due_key not in (b"", timer_records.life_of(timer).due_key)
    else:
        is_moved = timer.due_us != pending.due_us
    return is_moved or (unpack_chunks(timer.chunks)[0][1:], timer.labels) != (
        pending.event[1:],
        pending.labels,
    )


def _asked_in(request: AppendRequest, *, is_known: bool = False) -> dict[str, _Asked]:
    """By stream, in the order of `timed_streams`."""
    asked = {
        stream: _Asked(request.cause, bool(request.parts), is_known) for stream in request.timer_streams()
    }
    repeated = set(request.repeated_timers)
    for stream, name, _ in request.cancelled_timers:
        asked[stream].cancelled.append(name)
    for timer in request.timers:
        asked[timer.stream].new[timer.name] = timer
        if timer[:2] in repeated:
            asked[timer.stream].repeated[timer.name] = timer
    if request.fired_timers is not None:
        asked[request.fired_timers.stream].imported = request.fired_timers
    return asked


def _place_of_import(request: AppendRequest, log: DecisionLog) -> Place | None:
    """The place of the stream's record, if the request imports only what that remembers."""
    if request.fired_timers is None or request.marks or len(asked := _asked_in(request)) > 1:
        return None
    stream = request.fired_timers.stream
    timers, place = log.timers(stream)
    return place if all(key in timers.imported for key in asked[stream].import_keys().values()) else None


def _changing(
    every: dict[str, _Asked],
    decision: NewAppend,
    key: bytes,
    log: DecisionLog,
    now_us: int,
    spare_bytes: int,
) -> Decision:
    changes: list[Change] = []
    newest_index = size = 0
    for stream, asked in every.items():
        remembers = bool(key) and not changes
        if not remembers and asked.is_idle(stream, log):
            continue
        version, index = log.head(stream)
        if version < 0 and (asked.new or asked.imported) and log.deletion(stream).forever:
            return ExpectationFailed(StreamDeleted(stream), index)
        before, place = newest(log, stream)
        newest_index = max(newest_index, place.index)
        after = asked.applied(before, now_us)
        if isinstance(after, Rejected):
            return ExpectationFailed(after, place.index)
        if remembers:
            after = timer_records.remembering(after, key)
        changes.append(Change(before, after))
        size += timer_records.least_size(after) if after != before else 0
        if size > 2 * TIMER_BYTES_MAX:  # the other streams may have a thousand times as much
            return ExpectationFailed(too_many_timer_bytes(size), newest_index)
    return _decision(timer_records.with_records(decision, changes, log, spare_bytes), newest_index)


def timed_streams(request: AppendRequest) -> list[str]:
    """The streams whose timer records `with_timers` looks up."""
    if (command := deletion_in(request)) is not None:
        return [command.stream]
    if request.firing is not None:
        return [part.stream for part in request.parts[:1]]
    return request.timer_streams()


def _key_of(request: AppendRequest) -> bytes:
    """A caller repeats an append with the same events, here those of its timers. Only the client library
    repeats one that has none."""
    cancelled = [each[:2] if request.timers else each for each in request.cancelled_timers]
    timers = [timer._replace(chunks=()) for timer in request.timers]
    events = [unpack_chunks(timer.chunks) for timer in request.timers]
    # The keys that 0.4 has stored must stay valid, also those of its imports.
    imported = [request.fired_timers] if request.fired_timers and not timers else []
    return key_of(timers, events, cancelled, request.marks, request.checks, *imported)


def _moved_back(
    request: AppendRequest, first: str, later: int, log: DecisionLog
) -> ExpectationFailed | None:
    """The conflict of a remembered request, if one of its timers has been moved with the same event since.
    The request may then be a late retry or a move back, and either guess could lose a change. The stream
    `first` remembers `later` requests after this one."""
    records = {stream: log.timers(stream) for stream in {timer.stream for timer in request.timers}}
    pending: dict[tuple[str, str], StoredTimer] = {
        (stream, each.name): each for stream, (timers, _) in records.items() for each in timers.pending
    }
    digests = 0
    for timer in request.timers:
        if (now := pending.get((timer.stream, timer.name))) is None or digests > _DIGESTS_MAX:
            continue
        timers, place = records[timer.stream]
        revisions = timer_records.revisions_that_moved(timers, now, timer, later * (timer.stream == first))
        digests += len(revisions)
        if timer_records.has_event_of(now, timer, revisions):
            message = (
                f"timer {timer.name!r} of stream {timer.stream!r} was already set like this, and was then"
                " moved with the same event. To move it back, give it an event with a new id"
            )
            conflict = EventIdConflict(message, stream=timer.stream, reason=TIMER_MOVED)
            return ExpectationFailed(conflict, place.index)
    return None


def _unmade(request: AppendRequest, original: Place, log: DecisionLog) -> ExpectationFailed | None:
    """The conflict of a request whose events are stored at `original`, if that append lacked some of its
    changes, and no later one has overridden them."""
    unmade = {
        (stream, name)
        for stream, asked in _asked_in(request).items()
        if not asked.is_idle(stream, log)
        for name in asked.unmade(newest(log, stream)[0], original)
    }
    if not unmade:
        return None
    stream, name = min(unmade)
    conflict = EventIdConflict(
        f"the event ids of this append are already stored, by an append that did not change timer {name!r}"
        f" of stream {stream!r}. Change the timer in an append with new events, or without events",
        reason=TIMERS_UNCHANGED,
        timers=[list(each) for each in sorted(unmade)],
    )
    return ExpectationFailed(conflict, original.index)


def _decision(outcome: NewAppend | Rejected, index: int) -> Decision:
    return ExpectationFailed(outcome, index) if isinstance(outcome, Rejected) else outcome


def _deleting(request: AppendRequest, command: Deletion, decision: Decision, log: DecisionLog) -> Decision:
    if not (command.cancels_timers or command.timer_labels):
        return decision
    before, place = newest(log, command.stream)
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
    if not request.parts:
        return _decision(timer_records.queue_from(firing.queue_from_us, log), 0)
    before, place = newest(log, request.parts[0].stream)
    after = timer_records.fired(before, {part.first_id for part in new.append.parts})
    if isinstance(after, Rejected):
        return ExpectationFailed(after, place.index)
    return _decision(timer_records.with_records(new, [Change(before, after)], log), place.index)


def _already_stored(request: AppendRequest, duplicate: DuplicateIds, log: DecisionLog) -> Decision:
    """A pending timer whose event is stored counts as fired, or it would block its stream's timers forever.
    A caller can append the event of a listed timer, and a restored log can lack the record of a firing."""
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
