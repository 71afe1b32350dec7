"""What an append asks of the timers of one stream, and what that does to the stream's record."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field

from msgspec.structs import replace

from allsource.storage.model.appends.append import AppendRequest
from allsource.storage.model.chunks import pack_chunks, unpack_chunks
from allsource.storage.model.entry import Place
from allsource.storage.model.errors import InvalidRequest, Rejected
from allsource.storage.model.timer_rules import timer_imports
from allsource.storage.model.timer_rules.timer_plan import Plan
from allsource.storage.model.timer_state import timer_causes, timer_records
from allsource.storage.model.timer_state.timer_history import HistoryRow, row_in
from allsource.storage.model.timer_state.timer_records import (
    NOWHERE,
    StoredTimer,
    StreamTimers,
    TimerLog,
    key_of,
)
from allsource.storage.model.timer_state.timer_stamps import stamp_of
from allsource.storage.model.timers import Cause, FiredTimers, SetTimer

BATCH_OVERLAPS = "batch_overlaps"
"""The `reason` of an error for a change that may belong to the events of an earlier batch."""


@dataclass(slots=True)
class Asked:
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
    compares_data: bool = False

    def is_idle(self, stream: str, log: TimerLog) -> bool:
        """Whether it surely changes nothing, so that the stream's record need not be decoded."""
        return not (self.new or self.imported or log.may_have_timers(stream, self.cancelled))

    def import_keys(self) -> dict[str, bytes]:
        """The digests of what an import stores: its timers by name, or else the state of the ended ones."""
        keys = {name: timer_imports.import_key(timer) for name, timer in self.new.items()}
        return keys or {"": key_of(self.imported)}

    def applied(self, timers: StreamTimers) -> timer_records.Undated | Rejected:
        made = {*self.new, *self.cancelled} if self.is_known else set()
        if self.imported is not None:
            keys = self.import_keys()
            made = {name for name in self.new if keys[name] in timers.imported}
            made |= timer_imports.already_pending(timers, self.new.values())
            unknown = [timer for name, timer in self.new.items() if name not in made]
            if (error := timer_imports.rejection(timers, unknown, self.imported)) is not None:
                return error
            timers = timer_imports.remembering_import(timers, keys.values())
            timers = timer_imports.with_copies(timers, self.new.values(), self.imported)
            if not self.new:
                timers = timer_imports.with_imported(timers, self.imported)
        if self.repeated:
            made |= timer_records.was_set(timers, self.repeated.values(), is_repetition=self.has_events)
        # The stream lacks the keys of the appends that preceded an import, or that were scavenged.
        lacks_keys = timers.imported or timers.salvaged or timer_records.may_have_forgotten(timers)
        if self.cause is not None and lacks_keys and not self.has_events:
            made |= timer_records.was_set(timers, self.new.values(), is_repetition=False)
        cancelled = [name for name in self.cancelled if name not in made]
        new = [timer for name, timer in self.new.items() if name not in made]
        if self.cause is not None:
            if isinstance(plan := self._plan(self.cause, timers, made), Rejected):
                return plan
            cancelled, new = plan.cancelled, plan.new
            timers = replace(timers, causes=timer_causes.with_rows(timers.causes, plan.rows))
        after = timer_records.cancelled(timers, dict.fromkeys(cancelled))
        if isinstance(after, Rejected):
            return after
        return timer_records.with_set(after, new, are_exported=bool(self.imported and self.imported.source))

    def _plan(self, cause: Cause, timers: StreamTimers, made: set[str]) -> Plan | Rejected:
        plan = Plan(timers, cause, self.new.values(), has_events=self.has_events)
        cancelled = dict.fromkeys(self.cancelled)
        for name, timer in self.new.items():
            if name in made:
                plan.repeat(timer)
            elif not plan.set(timer, cancels=name in cancelled):
                return _overlap(timers.stream, name)
        for name in cancelled:
            if name not in self.new and not plan.cancel(name, is_known=name in made):
                return _overlap(timers.stream, name)
        return plan

    def is_behind(self, timers: StreamTimers) -> bool:
        """Whether a request that `is_known` still changes a timer or a row, because of its cause."""
        if self.cause is None:
            return False
        plan = Plan(timers, self.cause, self.new.values(), has_events=False)
        names = [name for name in self.cancelled if name not in self.new]
        return any(map(plan.repeat, self.new.values())) or any(map(plan.is_behind, names))

    def overlap(self, timers: StreamTimers, *, is_repeated: bool) -> Rejected | None:
        """The error for a batch that must be divided. `is_repeated`: some of its outputs are stored. That
        says nothing of its changes, because they can belong to other events."""
        assert self.cause is not None
        plan = Plan(timers, self.cause, (), has_events=False)
        new = self.new.values() if is_repeated else ()
        known = timer_records.was_set(timers, new, is_repetition=False)
        for name in dict.fromkeys([*self.new, *self.cancelled]):
            is_new_timer = name not in known if name in self.new else None
            if plan.is_in_doubt(name, is_repeated=is_repeated, is_new_timer=is_new_timer):
                return _overlap(timers.stream, name)
        return None

    def _compared_with(self, pending: StoredTimer) -> SetTimer:
        """The new timer of this name. It takes from the pending one whatever a retry need not repeat."""
        timer = self.new[pending.name]
        return _with_metadata(timer, pending.event[3], pending.labels) if self.compares_data else timer

    def moved_back(self, timers: StreamTimers, later: int, digests_max: int) -> str:
        """The name of a timer that has been moved with the same event since this request, if any. The
        stream remembers `later` requests after it. This computes about `digests_max` digests at most."""
        pending = {timer.name: timer for timer in timers.pending}
        for name in self.new:
            if name not in pending or digests_max < 0:
                continue
            now, row = pending[name], row_in(timers.history, key_of(name))
            timer = self._compared_with(now)
            if row[:3] == timer_records.history_row_of(timer)[:3] and now.labels == timer.labels:
                continue
            revisions = timer_records.revisions_that_moved(timers, now, timer, later)
            digests_max -= len(revisions)
            if timer_records.has_event_of(now, timer, revisions):
                return name
        return ""

    def unmade(self, timers: StreamTimers, original: Place) -> Iterator[str]:
        """The names that the append at `original` did not change like this, nor any later one."""
        fired = set(timers.fired)
        pending = {timer.name: timer for timer in timers.pending}
        for name in {*self.cancelled, *self.new}:
            key = key_of(name)
            row = row_in(timers.history, key)
            changed_at = row.set_at if row.has_fired else max(row.set_at, row.ended_at)
            if changed_at == NOWHERE:
                changed_at = timers.history_after
            if name not in self.new:
                is_made = name not in pending and key not in fired
            elif name in self.repeated:  # an append before `original` may have set it
                is_made = name not in pending or not _differs(
                    self._compared_with(pending[name]), pending[name], row
                )
            else:
                is_made = changed_at == original and (name in pending or row.has_fired or key in fired)
            if changed_at <= original and not is_made:
                yield name


def request_keys(request: AppendRequest) -> tuple[bytes, ...]:
    """The keys by which a request without events is remembered and recognized. The first one covers the
    whole request. The others leave out its context, or all metadata and labels."""
    keys = [request_key(request)]
    if request.timers and request.fired_timers is None:
        if request.own_key is not None:
            keys.append(request.own_key)
        if request.compares_data:
            timers = [_with_metadata(timer, b"", ()) for timer in request.timers]
            keys.append(request_key(request._replace(timers=tuple(timers))))
    return tuple(dict.fromkeys(keys))


def request_key(request: AppendRequest) -> bytes:
    """A caller repeats an append with the same events, here those of its timers. One that has none is
    repeated by the client library, or by a handler for the same cause."""
    cancelled: list[object] = [each[:2] if request.timers else each for each in request.cancelled_timers]
    if (cause := request.cause) is not None and not request.timers:
        cancelled = [
            cause.consumer,
            stamp_of(cause).call,
            cause.step,
            *[each[:2] for each in request.cancelled_timers],
        ]
    timers = [timer._replace(chunks=()) for timer in request.timers]
    events = [unpack_chunks(timer.chunks) for timer in request.timers]
    # The keys that 0.4 has stored must stay valid, also those of its imports.
    imported = [request.fired_timers] if request.fired_timers and not timers else []
    return key_of(timers, events, cancelled, request.marks, request.checks, *imported)


def _with_metadata(timer: SetTimer, metadata: bytes, labels: tuple[str, ...]) -> SetTimer:
    """The timer with this metadata and these labels in place of its own."""
    event_id, event_type, data, _, encoding = unpack_chunks(timer.chunks)[0]
    chunks = pack_chunks([(event_id, event_type, data, metadata, encoding)], compress=False)
    return timer._replace(chunks=chunks, labels=labels)


def _overlap(stream: str, name: str) -> InvalidRequest:
    """It is not an `EventIdConflict`, which a handler may take to mean that the event is handled."""
    return InvalidRequest(
        f"another batch may have changed timer {name!r} of stream {stream!r}. Let this error leave the"
        " handler, which then gets the events one at a time",
        stream=stream,
        reason=BATCH_OVERLAPS,
    )


def _differs(timer: SetTimer, pending: StoredTimer, row: HistoryRow) -> bool:
    """Whether they differ in more than the id of the event."""
    if timer.is_delay:
        is_moved = row.due_key not in (b"", timer_records.history_row_of(timer).due_key)
    else:
        is_moved = timer.due_us != pending.due_us
    return is_moved or (unpack_chunks(timer.chunks)[0][1:], timer.labels) != (
        pending.event[1:],
        pending.labels,
    )


def asked_in(request: AppendRequest, *, is_known: bool = False) -> dict[str, Asked]:
    """By stream, in the order of `timed_streams`."""
    asked = {
        stream: Asked(request.cause, bool(request.parts), is_known, compares_data=request.compares_data)
        for stream in request.timer_streams()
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
