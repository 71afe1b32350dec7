"""Applies an append's changes of timers to one stream's timer record, except those that were already made.

A change can have been made by the original of a retry, by an earlier import (rule 139), or by a group's
handler in an earlier delivery (rule 124). The record recognizes requests and timers by short digests,
called *keys*. Its *history* has a row for the newest timer of each name, with the places in the log at
which that timer was set and ended.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field

from msgspec.structs import replace

from allsource.storage.model.appends.append import AppendRequest
from allsource.storage.model.chunks import pack_chunks, unpack_chunks
from allsource.storage.model.command_keys import with_rows
from allsource.storage.model.entry import Place
from allsource.storage.model.errors import InvalidRequest, Rejected
from allsource.storage.model.timer_rules import timer_imports
from allsource.storage.model.timer_rules.timer_plan import Plan
from allsource.storage.model.timer_state import past_timers, timer_causes, timer_updates
from allsource.storage.model.timer_state.timer_history import HistoryRow, row_in, setting_of
from allsource.storage.model.timer_state.timer_records import (
    NOWHERE,
    REQUESTS_MAX,
    StoredTimer,
    StreamTimers,
    TimerLog,
    has_event_of,
    history_row_of,
    key_of,
)
from allsource.storage.model.timer_state.timer_stamps import stamp_of
from allsource.storage.model.timers import Cause, FiredTimers, SetTimer

BATCH_OVERLAPS = "batch_overlaps"
"""The `reason` of an error for a change that may belong to the events of an earlier batch."""


@dataclass(slots=True)
class StreamChanges:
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
    """The `new` timers that an earlier delivery may have set. The client lists them when it finds events of
    a batch already stored, and sends the append again without those events."""
    imported: FiredTimers | None = None
    """For an import, the source and what it remembers of past timers."""
    ignores_metadata: bool = False
    """Whether a retry may differ in metadata and labels."""
    commands: bytes = b""
    """The rows of the commands that the stream must remember."""

    def is_idle(self, stream: str, log: TimerLog) -> bool:
        """Whether the request only cancels timers that the stream certainly lacks. The stream's record then
        need not be decoded."""
        has_additions = self.new or self.imported or self.commands
        return not (has_additions or log.may_have_timers(stream, self.cancelled))

    def import_keys(self) -> list[bytes]:
        """The keys by which an import is remembered: one for each `new` timer, or else a single one."""
        return [timer_imports.import_key(timer) for timer in self.new.values()] or [key_of(self.imported)]

    def applied(self, timers: StreamTimers) -> timer_updates.Undated | Rejected:
        """The stream's timers after the request, with delays not yet converted to times."""
        if self.commands:
            timers = replace(timers, commands=with_rows(timers.commands, self.commands))
        if self.imported is not None:
            return self._apply_import(timers, self.imported)
        return self._apply(timers, already_made={*self.new, *self.cancelled} if self.is_known else set())

    def _apply_import(self, timers: StreamTimers, export: FiredTimers) -> timer_updates.Undated | Rejected:
        """A request of an import either sets copies of pending timers, or merges the source's past ones."""
        keys = self.import_keys()
        already_made = {name for name, key in zip(self.new, keys, strict=False) if key in timers.imported}
        already_made |= timer_imports.already_pending(timers, self.new.values())
        unknown = [timer for name, timer in self.new.items() if name not in already_made]
        if (error := timer_imports.rejection(timers, unknown, export)) is not None:
            return error
        timers = timer_imports.remembering_import(timers, keys)  # to recognize a repeated import
        # This only records the source of the copies. `_apply` sets them.
        timers = timer_imports.with_copies(timers, self.new.values(), export)
        if not self.new:  # merge the source's past timers
            timers = timer_imports.with_imported(timers, export)
        return self._apply(timers, already_made)

    def _apply(self, timers: StreamTimers, already_made: set[str]) -> timer_updates.Undated | Rejected:
        """Cancel and then set the timers, except for the names whose change was made before."""
        already_made = already_made | self._set_by_earlier_delivery(timers)
        if self.cause is None:
            cancelled = [name for name in self.cancelled if name not in already_made]
            new = [timer for name, timer in self.new.items() if name not in already_made]
        else:
            plan = self._plan(self.cause, timers, already_made)
            if isinstance(plan, Rejected):
                return plan
            cancelled, new = plan.cancelled, plan.new
            timers = replace(timers, causes=timer_causes.with_rows(timers.causes, plan.rows))
        after = timer_updates.cancelled(timers, dict.fromkeys(cancelled))
        if isinstance(after, Rejected):
            return after
        return timer_updates.with_set(after, new, are_exported=bool(self.imported and self.imported.source))

    def _set_by_earlier_delivery(self, timers: StreamTimers) -> set[str]:
        """The names of the `new` timers that a handler has set before, in another request."""
        names: set[str] = set()
        if self.repeated:
            # With events, the request is the rest of a partly stored append, and so certainly a repetition.
            names = past_timers.was_set(timers, self.repeated.values(), is_repetition=self.has_events)
        if self.cause is None or self.has_events:
            return names
        # After an import, a restore or an overflow, the stream may know a timer but not its request.
        if timers.imported or timers.salvaged or past_timers.may_have_forgotten(timers):
            names |= past_timers.was_set(timers, self.new.values(), is_repetition=False)
        return names

    def _plan(self, cause: Cause, timers: StreamTimers, already_made: set[str]) -> Plan | Rejected:
        """Decide which of a handler's changes to make. `plan.set` and `plan.cancel` return False if they
        cannot decide that for a whole batch."""
        plan = Plan(timers, cause, self.new.values(), has_events=self.has_events)
        cancelled = dict.fromkeys(self.cancelled)
        for name, timer in self.new.items():
            if name in already_made:
                plan.repeat(timer)
            elif not plan.set(timer, cancels=name in cancelled):
                return _overlap(timers.stream, name)
        for name in cancelled:
            # The first loop has dealt with the names that are both cancelled and set.
            if name not in self.new and not plan.cancel(name, is_known=name in already_made):
                return _overlap(timers.stream, name)
        return plan

    def overlap(self, timers: StreamTimers, *, has_stored_events: bool) -> Rejected | None:
        """The error for a batch with a change that may belong either to a redelivered event or to a new
        one. With `has_stored_events`, every change that has an effect is ambiguous in this way."""
        assert self.cause is not None
        plan = Plan(timers, self.cause, (), has_events=False)
        candidates = self.new.values() if has_stored_events else ()
        set_before = past_timers.was_set(timers, candidates, is_repetition=False)
        for name in dict.fromkeys([*self.new, *self.cancelled]):
            change = plan.change_of(name)
            has_effect = name not in set_before if name in self.new else change.current.exists
            if (has_stored_events and has_effect) or change.is_partly_redelivered():
                return _overlap(timers.stream, name)
        return None

    # -- if the request repeats an earlier one

    def repetition_has_effect(self, timers: StreamTimers) -> bool:
        """Whether a handler's remembered request must still change the record. For example, event 1 cancels
        a timer and event 2 sets it. If a redelivery of 1 cancels it again, that of 2 must set it again."""
        if self.cause is None:
            return False
        plan = Plan(timers, self.cause, self.new.values(), has_events=False)
        if any(plan.repeat(timer) for timer in self.new.values()):  # True if it would change the record
            return True
        return any(
            plan.cancelling_again_has_effect(name) for name in self.cancelled if name not in self.new
        )

    def moved_timer(self, timers: StreamTimers, later_requests: int, digests_max: int) -> str | None:
        """The name of a timer that this request has set, and that a later request has *moved*.

        Suppose that a timer was set, and then set again with the same event, but a new time or new labels.
        If the first request arrives again, it may be a late retry or a move back, so the caller rejects it.

        A pending event's id hashes the requested id with the revision that set the timer. That is unknown,
        so this tries the recent revisions, about `digests_max` in all. `later_requests` counts
        the requests that the stream remembers after this one.
        """
        pending_by_name = {timer.name: timer for timer in timers.pending}
        for name in self.new:
            if name not in pending_by_name or digests_max < 0:
                continue
            pending, row = pending_by_name[name], row_in(timers.history, key_of(name))
            requested = self._requested_for(pending)
            has_same_labels = pending.labels == requested.labels
            if has_same_labels and setting_of(row) == setting_of(history_row_of(requested)):
                continue  # the pending timer is this request's own
            if has_same_labels and requested.is_delay:
                # A delay cannot be compared with a stored time, so any later request may have moved it.
                revision_count = later_requests
            elif has_same_labels and requested.due_us == pending.due_us:
                continue  # neither the time nor the labels have changed
            else:
                revision_count = REQUESTS_MAX
            revisions = range(max(0, timers.revision - revision_count), timers.revision)
            digests_max -= len(revisions)
            if has_event_of(pending, requested, revisions):
                return name
        return None

    def unmade(self, timers: StreamTimers, original: Place) -> Iterator[str]:
        """For a retry of the append at `original`: the names whose requested change that append did not
        make, and no later append has overridden."""
        fired = set(timers.fired)
        pending_by_name = {timer.name: timer for timer in timers.pending}
        for name in {*self.cancelled, *self.new}:
            pending, row = pending_by_name.get(name), row_in(timers.history, key_of(name))
            exists = pending is not None or row.name_key in fired
            changed_at = _last_change_by_caller(timers, row)
            if name not in self.new:  # only cancelled
                is_made = not exists
            elif name in self.repeated:  # an append before `original` may have set it
                is_made = pending is None or not _differs(self._requested_for(pending), pending, row)
            else:  # `original` itself must have set the timer, and not cancelled it
                is_made = changed_at == original and (exists or row.has_fired)
            if changed_at <= original and not is_made:
                yield name

    def _requested_for(self, pending: StoredTimer) -> SetTimer:
        """The requested timer to compare with a pending one. Ignored fields get the pending values."""
        timer = self.new[pending.name]
        _, _, _, metadata, _ = pending.event
        return _with_metadata(timer, metadata, pending.labels) if self.ignores_metadata else timer


def _last_change_by_caller(timers: StreamTimers, row: HistoryRow) -> Place:
    """Where the name was last set or cancelled. If the history does not say, assume the latest possible
    place, which is where the history begins."""
    changed_at = row.set_at if row.has_fired else max(row.set_at, row.ended_at)
    return timers.history_after if changed_at == NOWHERE else changed_at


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
    names = [(each.stream, each.name) for each in request.cancelled_timers]
    cancelled: list[object]
    if request.timers:
        cancelled = [*names]
    elif (cause := request.cause) is not None:
        cancelled = [cause.consumer, stamp_of(cause).call, cause.step, *names]
    else:
        cancelled = [*request.cancelled_timers]
    timers = [timer._replace(chunks=()) for timer in request.timers]
    events = [unpack_chunks(timer.chunks) for timer in request.timers]
    # `fired_timers` counts only in a request that sets no timers. Other requests thus keep the keys that
    # are already stored for them.
    imported = [request.fired_timers] if request.fired_timers and not timers else []
    commands = [request.commands] if request.commands else []
    return key_of(timers, events, cancelled, request.marks, request.checks, *imported, *commands)


def _with_metadata(timer: SetTimer, metadata: bytes, labels: tuple[str, ...]) -> SetTimer:
    """The timer with this metadata and these labels in place of its own."""
    event_id, event_type, data, _, encoding = timer.event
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
    """Whether they differ in more than the event's id, which is its first field."""
    if timer.is_delay:
        # Only the history knows the original delay. An empty key means that it is unknown.
        is_moved = row.due_key not in (b"", history_row_of(timer).due_key)
    else:
        is_moved = timer.due_us != pending.due_us
    return is_moved or timer.labels != pending.labels or timer.event[1:] != pending.event[1:]


def changes_by_stream(request: AppendRequest, *, is_known: bool = False) -> dict[str, StreamChanges]:
    """Split a request's changes of timers by stream."""
    changes = {
        stream: StreamChanges(
            request.cause, bool(request.parts), is_known, ignores_metadata=request.compares_data
        )
        for stream in request.timer_streams()
    }
    repeated = set(request.repeated_timers)
    for stream, name, _ in request.cancelled_timers:
        changes[stream].cancelled.append(name)
    for timer in request.timers:
        changes[timer.stream].new[timer.name] = timer
        if (timer.stream, timer.name) in repeated:
            changes[timer.stream].repeated[timer.name] = timer
    if request.fired_timers is not None:
        changes[request.fired_timers.stream].imported = request.fired_timers
    if request.commands is not None:
        changes[request.commands.stream].commands = request.commands.rows
    return changes
