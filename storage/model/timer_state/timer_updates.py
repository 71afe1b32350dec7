"""The basic changes to a stream's timer record: timers are set, are cancelled, fire, or are deleted.

Each function returns a new record, which also remembers the change (rule 123). Its `history` has a row for
the newest timer of each name, under the `key_of` the name. A timer that loses its row leaves a digest in
`former`. `HERE` stands for the place in the log that the new record will get.
"""

from collections.abc import Collection, Iterable, Sequence
from operator import attrgetter
from typing import NamedTuple

from msgspec.structs import replace

from allsource.storage.model.chunks import unpack_chunks
from allsource.storage.model.command_keys import without_fingerprints
from allsource.storage.model.deletion.deletions import Deletion
from allsource.storage.model.errors import NotFound, Rejected, TimerFired, TooLarge
from allsource.storage.model.packing import new_tuple, pack
from allsource.storage.model.timer_state import timer_causes, timer_history
from allsource.storage.model.timer_state.timer_history import HERE, NOWHERE, HistoryRow, row_in, settings_in
from allsource.storage.model.timer_state.timer_records import (
    StoredTimer,
    StreamTimers,
    copy_id_of,
    digest_of_setting,
    history_row_of,
    key_of,
    stored_id_of,
)
from allsource.storage.model.timers import (
    FIRED_MAX,
    HISTORY_MAX,
    KEY_BYTES,
    TIMER_BYTES_MAX,
    TIMERS_MAX,
    SetTimer,
)


class Undated(NamedTuple):
    """A stream's timers after an append whose time is not known yet."""

    timers: StreamTimers
    """Its `pending` timers lack the new ones."""
    new: Sequence[tuple[StoredTimer, bool]] = ()
    """The timers that the append sets, each with whether its `due_us` is still a delay."""

    def at(self, now_us: int) -> StreamTimers | Rejected:
        """The timers if delays count from this time, or the limit that they exceed."""
        timers = self.timers
        if not self.new:
            return timers
        pending = list(timers.pending)
        for (name, due_us, event, labels), is_delay in self.new:
            time_us = now_us + due_us if is_delay else due_us
            pending.append(new_tuple(StoredTimer, (name, time_us, event, labels)))
        for what, limit, actual in (
            ("pending timers", TIMERS_MAX, len(pending)),
            ("bytes of pending timers", TIMER_BYTES_MAX, len(pack(pending))),
        ):
            if actual > limit:
                return TooLarge(
                    f"stream {timers.stream!r} can have at most {limit} {what}; spread them over more"
                    " streams",
                    limit=limit,
                    actual=actual,
                )
        pending.sort(key=attrgetter("due_us"))
        # The stream is queued no earlier than now, unless it is already queued (not 0) at an earlier time.
        return with_pending(replace(timers, queued_us=min(timers.queued_us or now_us, now_us)), pending)


def with_set(timers: StreamTimers, new: Sequence[SetTimer], *, are_exported: bool = False) -> Undated:
    """The timers with new ones, which replace those of their names."""
    if not new:
        return Undated(timers)
    names = {timer.name for timer in new}
    kept = tuple([timer for timer in timers.pending if timer.name not in names])
    rows = list(map(history_row_of, new))
    keys = {row.name_key for row in rows}
    fired = tuple(key for key in timers.fired if key not in keys)
    return Undated(
        replace(
            with_history_rows(timers, rows, timer_count=len(kept) + len(new)), pending=kept, fired=fired
        ),
        [(_stored(timer, timers.revision, are_exported), timer.is_delay) for timer in new],
    )


def _stored(timer: SetTimer, revision: int, is_exported: bool) -> StoredTimer:
    """The stored form of a new timer. The event gets an id of its own, because a caller may use one
    `NewEvent` for many timers."""
    ((event_id, event_type, data, metadata, encoding),) = unpack_chunks(timer.chunks)
    id_of = copy_id_of if is_exported else stored_id_of
    event = id_of(event_id, timer, revision), event_type, data, metadata, encoding
    return StoredTimer(timer.name, timer.due_us, event, timer.labels)


def cancelled(timers: StreamTimers, names: Collection[str]) -> StreamTimers | Rejected:
    """The timers without those that have these names, or the reason why it is too late."""
    if names and timers.fired:
        fired_keys = set(timers.fired)
        if too_late := [name for name in dict.fromkeys(names) if key_of(name) in fired_keys]:
            return TimerFired(timers.stream, too_late)
    return with_ended(timers, names)


def fired(timers: StreamTimers, event_ids: Collection[bytes]) -> StreamTimers | Rejected:
    """The timers after those with these events have fired, or an error if one is no longer pending."""
    names = {timer.name for timer in timers.pending if timer.stored_id in event_ids}
    if len(names) < len(event_ids):
        return NotFound(f"a timer of stream {timers.stream!r} is no longer pending", stream=timers.stream)
    return with_ended(timers, names, has_fired=True)


def after_deletion(timers: StreamTimers, command: Deletion) -> StreamTimers:
    """The timers that remain after a deletion of their stream's events (rules 125 and 153)."""
    timers = replace(timers, commands=without_fingerprints(timers.commands))
    if command.cancels_timers and (timers.pending or timers.fired or timers.history):
        # A timer that a redelivered handler has ended is *displaced*. It must not come back after this.
        causes = timer_causes.without_displaced(timers.causes)
        timers = with_former(timers, map(digest_of_setting, settings_in(timers.history)), TIMERS_MAX)
        return without_pending(replace(without_history(timers), fired=(), causes=causes))
    if labels := set(command.timer_labels):
        ids = set(command.timer_ids)
        names = {
            each.name for each in timers.pending if labels.issubset(each.labels) or each.stored_id in ids
        }
        return with_ended(timers, names)
    return timers


def with_ended(timers: StreamTimers, names: Collection[str], *, has_fired: bool = False) -> StreamTimers:
    """The timers after those that are pending with these names have fired or were cancelled."""
    keys = [key_of(timer.name) for timer in timers.pending if timer.name in names] if names else []
    if not keys:
        return timers
    ended = [row_in(timers.history, key)._replace(ended_at=HERE, has_fired=has_fired) for key in keys]
    if has_fired:
        timers = replace(timers, fired=(*timers.fired, *keys)[-FIRED_MAX:])
    pending = [timer for timer in timers.pending if timer.name not in names]
    return with_pending(with_history_rows(timers, ended, timer_count=len(timers.pending)), pending)


def without_pending(timers: StreamTimers) -> StreamTimers:
    """The timers after a deletion has removed all pending ones."""
    return with_pending(replace(timers, cleared=timers.revision + 1, copies=b""), ())


def with_pending(timers: StreamTimers, pending: Sequence[StoredTimer]) -> StreamTimers:
    """Replace the pending timers with these sorted ones, and queue the stream for the first of them."""
    # At least 1, because 0 means that no timer is pending.
    queued_us = max(pending[0].due_us, timers.queued_us, 1) if pending else 0
    return replace(timers, pending=tuple(pending), queued_us=queued_us)


# -- past timers


def with_history_rows(timers: StreamTimers, new: Sequence[HistoryRow], timer_count: int) -> StreamTimers:
    """The timers with new rows in their history. Timers that leave the history become `former` ones."""
    history, removed_rows, evicted = timer_history.with_rows(timers.history, new)
    timers = with_former(timers, map(digest_of_setting, settings_in(removed_rows)), timer_count)
    if evicted is None:
        return replace(timers, history=history)
    last_change = evicted.set_at if evicted.ended_at == NOWHERE else evicted.ended_at
    return replace(timers, history=history, history_after=last_change)


def without_history(timers: StreamTimers) -> StreamTimers:
    """The timers with a history that begins after their next record."""
    return replace(timers, history=b"", history_after=HERE)


def with_former(timers: StreamTimers, digests: Iterable[bytes], timer_count: int) -> StreamTimers:
    """Add digests to `former`, whose limit depends on `timer_count` (see `_extended`)."""
    new = [each for each in digests if each not in timers.former and each not in timers.imported]
    return replace(timers, former=_extended(timers.former, new, timer_count)) if new else timers


def with_retired(before: StreamTimers, after: StreamTimers) -> StreamTimers:
    """`after`, with the fingerprints of the timers that have ended since `before`. By those, an import
    recognizes an ended timer in any cluster (rule 139)."""
    if not before.pending:
        return after
    # `event[0]` is `stored_id` without a call, because each append runs this for up to 1,024 timers.
    pending_ids = {timer.event[0] for timer in after.pending}
    ended = [timer.fingerprint for timer in before.pending if timer.event[0] not in pending_ids]
    new = [each for each in ended if each not in after.retired]
    return replace(after, retired=_extended(after.retired, new, len(before.pending))) if new else after


def _extended(joined: bytes, digests: Iterable[bytes], timer_count: int) -> bytes:
    """Append digests to `joined`, and drop the oldest beyond the limit. A stream with many timers at once
    (`timer_count`) has a higher limit, and `joined` never shrinks afterwards."""
    limit = TIMERS_MAX if timer_count > HISTORY_MAX else HISTORY_MAX
    size = max(KEY_BYTES * limit, len(joined))
    return (joined + b"".join(digests))[-size:]
