"""Applies an append's changes of timers to one stream's timer record, except those that were already made.

A change can have been made by the original of a retry, by an earlier import (rule 139), or by a group's
handler in an earlier delivery (rule 124). The record recognizes requests and timers by short digests,
called *keys*. Its *history* has a row for the newest timer of each name, with the places in the log at
which that timer was set and ended. A packed event is `(id, type, data, metadata, encoding)`.
"""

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
    """The events that a handler was called with; None if no handler sends the request."""
    has_events: bool
    """Whether the request appends events too."""
    is_known: bool
    """Whether the stream remembers the whole request."""
    cancelled: list[str] = field(default_factory=list)
    new: dict[str, SetTimer] = field(default_factory=dict)
    repeated: dict[str, SetTimer] = field(default_factory=dict)
    """The `new` timers that an earlier delivery may have set. A request with events has some only if part
    of its events were already stored."""
    imported: FiredTimers | None = None
    """For an import, the source and what it remembers of past timers."""
    compares_data: bool = False
    """Whether a retry may differ in metadata and labels."""

    def is_idle(self, stream: str, log: TimerLog) -> bool:
        """Whether the request only cancels timers that the stream certainly lacks. The stream's record then
        need not be decoded."""
        return not (self.new or self.imported or log.may_have_timers(stream, self.cancelled))

    def import_keys(self) -> dict[str, bytes]:
        """By name, the keys of the imported timers. An import of past timers alone has one key, under the
        empty name."""
        keys = {name: timer_imports.import_key(timer) for name, timer in self.new.items()}
        return keys or {"": key_of(self.imported)}

    def applied(self, timers: StreamTimers) -> timer_records.Undated | Rejected:
        """The stream's timers after the request, with delays not yet converted to times, or the
        rejection."""
        already_made = {*self.new, *self.cancelled} if self.is_known else set()
        if self.imported is not None:
            keys = self.import_keys()
            already_made = {name for name in self.new if keys[name] in timers.imported}
            already_made |= timer_imports.already_pending(timers, self.new.values())
            unknown = [timer for name, timer in self.new.items() if name not in already_made]
            if (error := timer_imports.rejection(timers, unknown, self.imported)) is not None:
                return error
            timers = timer_imports.remembering_import(timers, keys.values())
            timers = timer_imports.with_copies(timers, self.new.values(), self.imported)
            if not self.new:
                timers = timer_imports.with_imported(timers, self.imported)
        if self.repeated:
            already_made |= timer_records.was_set(
                timers, self.repeated.values(), is_repetition=self.has_events
            )
        # The stream lacks the keys of the appends that preceded an import, or that were scavenged.
        lacks_keys = timers.imported or timers.salvaged or timer_records.may_have_forgotten(timers)
        if self.cause is not None and lacks_keys and not self.has_events:
            already_made |= timer_records.was_set(timers, self.new.values(), is_repetition=False)
        cancelled = [name for name in self.cancelled if name not in already_made]
        new = [timer for name, timer in self.new.items() if name not in already_made]
        if self.cause is not None:
            if isinstance(plan := self._plan(self.cause, timers, already_made), Rejected):
                return plan
            cancelled, new = plan.cancelled, plan.new
            timers = replace(timers, causes=timer_causes.with_rows(timers.causes, plan.rows))
        after = timer_records.cancelled(timers, dict.fromkeys(cancelled))
        if isinstance(after, Rejected):
            return after
        return timer_records.with_set(after, new, are_exported=bool(self.imported and self.imported.source))

    def _plan(self, cause: Cause, timers: StreamTimers, already_made: set[str]) -> Plan | Rejected:
        """Decide each change of a handler by its cause."""
        plan = Plan(timers, cause, self.new.values(), has_events=self.has_events)
        cancelled = dict.fromkeys(self.cancelled)
        for name, timer in self.new.items():
            if name in already_made:
                plan.repeat(timer)
            elif not plan.set(timer, cancels=name in cancelled):
                return _overlap(timers.stream, name)
        for name in cancelled:
            if name not in self.new and not plan.cancel(name, is_known=name in already_made):
                return _overlap(timers.stream, name)
        return plan

    def is_behind(self, timers: StreamTimers) -> bool:
        """Whether a handler's remembered request must still change the record, as when the redelivery has
        cancelled its timer."""
        if self.cause is None:
            return False
        plan = Plan(timers, self.cause, self.new.values(), has_events=False)
        names = [name for name in self.cancelled if name not in self.new]
        return any(map(plan.repeat, self.new.values())) or any(map(plan.is_behind, names))

    def overlap(self, timers: StreamTimers, *, is_repeated: bool) -> Rejected | None:
        """The error for a batch whose changes may be partly repeated and partly new, or None. With
        `is_repeated`, some events of its append are stored, but its changes may belong to the others."""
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
        """The requested timer to compare with a pending one. With `compares_data`, it gets the pending
        one's metadata and labels."""
        timer = self.new[pending.name]
        return _with_metadata(timer, pending.event[3], pending.labels) if self.compares_data else timer

    def moved_back(self, timers: StreamTimers, later: int, digests_max: int) -> str:
        """For a remembered request, the name of a timer that was since set again with the same event, but
        another time or other labels; empty if there is none. `later` counts the requests since then, and
        `digests_max` bounds the work."""
        pending = {timer.name: timer for timer in timers.pending}
        for name in self.new:
            if name not in pending or digests_max < 0:
                continue
            now, row = pending[name], row_in(timers.history, key_of(name))
            timer = self._compared_with(now)
            # A row's first three fields are the keys of the name, the event id and the due time.
            if row[:3] == timer_records.history_row_of(timer)[:3] and now.labels == timer.labels:
                continue
            revisions = timer_records.revisions_that_moved(timers, now, timer, later)
            digests_max -= len(revisions)
            if timer_records.has_event_of(now, timer, revisions):
                return name
        return ""

    def unmade(self, timers: StreamTimers, original: Place) -> Iterator[str]:
        """For a retry of the append at `original`: the names whose requested change that append did not
        make, and no later append has overridden."""
        fired = set(timers.fired)
        pending = {timer.name: timer for timer in timers.pending}
        for name in {*self.cancelled, *self.new}:
            key = key_of(name)
            row = row_in(timers.history, key)
            # Where a caller last changed the name; a firing does not count. If the history does not say,
            # assume the latest possible place, which is where the history begins.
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
        # `own_key` is the key of the request before the client added its context to the metadata.
        if request.own_key is not None:
            keys.append(request.own_key)
        if request.compares_data:
            timers = [_with_metadata(timer, b"", ()) for timer in request.timers]
            keys.append(request_key(request._replace(timers=tuple(timers))))
    return tuple(dict.fromkeys(keys))


def request_key(request: AppendRequest) -> bytes:
    """The digest that identifies a request without events.

    If it sets timers, the ids of their events make it unique. If it only cancels, a handler's cause does,
    or else the random ids that the client library gives to cancellations.
    """
    # `each[:2]` is a cancellation's stream and name, without its random id.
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
    # `fired_timers` counts only in a request that sets no timers. Other requests thus keep the keys that
    # release 0.4 has stored for them.
    imported = [request.fired_timers] if request.fired_timers and not timers else []
    return key_of(timers, events, cancelled, request.marks, request.checks, *imported)


def _with_metadata(timer: SetTimer, metadata: bytes, labels: tuple[str, ...]) -> SetTimer:
    """The timer with this metadata and these labels in place of its own."""
    event_id, event_type, data, _, encoding = unpack_chunks(timer.chunks)[0]
    chunks = pack_chunks([(event_id, event_type, data, metadata, encoding)], compress=False)
    return timer._replace(chunks=chunks, labels=labels)


def _overlap(stream: str, name: str) -> InvalidRequest:
    """The error that makes a group deliver a batch's events singly. It is not an `EventIdConflict`, which a
    handler may take for success."""
    return InvalidRequest(
        f"another batch may have changed timer {name!r} of stream {stream!r}. Let this error leave the"
        " handler, which then gets the events one at a time",
        stream=stream,
        reason=BATCH_OVERLAPS,
    )


def _differs(timer: SetTimer, pending: StoredTimer, row: HistoryRow) -> bool:
    """Whether they differ in more than the id of the event."""
    if timer.is_delay:
        # Only the history knows the original delay. An empty key means that it is unknown.
        is_moved = row.due_key not in (b"", timer_records.history_row_of(timer).due_key)
    else:
        is_moved = timer.due_us != pending.due_us
    return is_moved or (unpack_chunks(timer.chunks)[0][1:], timer.labels) != (
        pending.event[1:],
        pending.labels,
    )


def asked_in(request: AppendRequest, *, is_known: bool = False) -> dict[str, Asked]:
    """Split a request's changes of timers by stream."""
    asked = {
        stream: Asked(request.cause, bool(request.parts), is_known, compares_data=request.compares_data)
        for stream in request.timer_streams()
    }
    repeated = set(request.repeated_timers)
    for stream, name, _ in request.cancelled_timers:
        asked[stream].cancelled.append(name)
    for timer in request.timers:
        asked[timer.stream].new[timer.name] = timer
        if (timer.stream, timer.name) in repeated:
            asked[timer.stream].repeated[timer.name] = timer
    if request.fired_timers is not None:
        asked[request.fired_timers.stream].imported = request.fired_timers
    return asked
