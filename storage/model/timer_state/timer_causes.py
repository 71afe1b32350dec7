"""Decides whether a handler's change of a timer is new, or repeats one from an earlier delivery (rule 124).

Suppose that event 1 cancels a timer, and event 2 sets it again. If event 1 is redelivered, its cancellation
must not end the new timer. A cancellation has no id, so the client sends the *cause* of each change: the
events of the handler's *call*, and a *step* that numbers the call's changes. The stream's timer record has
a `Row` with the last causes for each timer name and *consumer*: a group in one partition, or an ordered
group with batches. `HandlerChange` compares a change with that row, and `timer_plan` applies the result.

Causes are compared as `Stamp`s. A change for event 5, compared with one for the batch

    1-4   `follows` it
    3-7   `overlaps` it: the order of the two changes is unknown
    6-9   `precedes` it, and also `overlaps` it, because event 5 had been delivered by then

`a.overlaps(b)` says that any event of `a` had been delivered when `b` was made. `is_within` and
`is_covered_by` say that all had. `a.including(b)` is `a`, extended to the events that `b` covers. A cause
`is_in_order` if all earlier events were handled before its call.

A cancellation is skipped if the consumer has already made one for the same or later events, or if the timer
belongs to a later event and has fired. Other changes are made. Three cases need more:

- **Displaced timers.** Event 2 has set a timer, and a redelivered event 1 ends it. The row remembers that
  timer, which is now *owed*: it is set again when event 2 is redelivered.
- **Claims.** The batch 1-9 cancels for events 2 and 4, and fails at event 5. Its stamp says 1-9, so a
  cancellation for event 7 would pass for a repetition. The row therefore counts the two cancellations. When
  the events arrive singly, 2 and 4 each *claim* one, and the stamp shrinks to end at 4. A parked event
  counts as a repetition only while a cancellation is unclaimed.
- **Superseded changes.** Once a stream may have forgotten old timers, it also skips any change of a name
  that the consumer has changed for a later event. This holds even after a reset with new handler code,
  unless the group or the timer is renamed.
"""

from collections.abc import Collection, Sequence
from enum import Enum, auto
from hashlib import blake2b
from itertools import islice
from typing import NamedTuple

import msgspec

from allsource.storage.model.errors import Corrupt
from allsource.storage.model.packing import pack
from allsource.storage.model.timer_state.timer_stamps import NEVER, Stamp
from allsource.storage.model.timers import GROUP_KEY_BYTES, HISTORY_MAX, KEY_BYTES

Rows = dict[bytes, bytes]
"""The packed rows of a stream by their keys, oldest first."""

NO_TIMER = bytes(KEY_BYTES)
NO_NAME = bytes(KEY_BYTES)
_NO_STATE = bytes(KEY_BYTES + 1)

ALL_PARTITIONS = 0x7FFF
"""Stands in for the partition of an ordered group with batches, and of a group after an import into another
number of partitions."""


class Action(Enum):
    """What becomes of a change."""

    MAKE = auto()
    SKIP = auto()
    DIVIDE = auto()
    """It depends on which event of the batch caused the change, so the events must be handled singly."""


class Current(NamedTuple):
    """The newest timer of a name: its digest, and its state."""

    digest: bytes
    is_pending: bool
    has_fired: bool

    @property
    def exists(self) -> bool:
        """Whether a cancellation would have an effect."""
        return self.is_pending or self.has_fired

    @property
    def state(self) -> bytes:
        """The digest, and a byte that says whether the timer has fired."""
        return self.digest + bytes([self.has_fired])

    @classmethod
    def from_state(cls, state: bytes) -> Current:
        has_fired = bool(state[-1])
        return cls(state[:-1], is_pending=not has_fired, has_fired=has_fired)


class Row(NamedTuple):
    """The last changes that one consumer made to one name. The order of the fields is stored."""

    key: bytes
    """A digest of the group and the name, followed by the consumer's partition."""
    changed: Stamp = NEVER
    """The stamp of the last change."""
    timer: bytes = NO_TIMER
    """The digest of the timer that the last change has set; `NO_TIMER` after a cancellation."""
    cancelled: Stamp = NEVER
    """The stamp of the latest cancellation, even if that found no timer."""
    displaced_for: bytes = b""
    """The newest event of the call that had set the `displaced` timer."""
    displaced: bytes = _NO_STATE
    """The `Current.state` of the latest timer of this consumer that was displaced."""
    displaced_other: bytes = _NO_STATE
    """The same for a timer that the row did not know. This consumer may have set it before an import or an
    upgrade."""
    name_key: bytes = NO_NAME
    """The digest of the timer's name; `NO_NAME` in an imported row."""
    frontier: Stamp = NEVER
    """A stamp that covers the events of all changes so far."""
    is_interim: bool = False
    """Whether `timer` was set during a redelivery, so that a later redelivered event may replace it."""
    is_undone: bool = False
    """Whether `timer` has undone the last cancellation: it was set afterwards, but for an event that may be
    earlier."""
    unclaimed: int = 0
    """If `cancelled` is a batch: how many of its cancellations are still unclaimed. Only appends without
    events count."""
    claimed: Stamp = NEVER
    """A stamp that covers the cancellations before that batch, and the claims so far."""
    first_timer: bytes = b""
    """The digest of the first timer that the batch of `changed` has set."""
    is_repeating: bool = False
    """Whether the handler has asked for `first_timer` again after the stream forgot it, and so is repeating
    that batch."""

    def after_batch_cancellation(self, cause: Stamp) -> Row:
        """The row with one more unclaimed cancellation, if the cause is a batch of new events."""
        is_new = cause.is_batch and (self.unclaimed > 0 or not cause.overlaps(self.claimed))
        return self._replace(unclaimed=self.unclaimed + 1) if is_new else self

    def after_claim(self, cause: Stamp) -> Row:
        claimed = cause.including(self.claimed)
        if self.unclaimed > 1:
            return self._replace(unclaimed=self.unclaimed - 1, claimed=claimed)
        # This is the last claim, so the batch's stamp shrinks to the events that have claimed.
        frontier = claimed if self.frontier.ends_with(self.cancelled) else self.frontier
        return self._replace(unclaimed=0, claimed=NEVER, cancelled=claimed, frontier=frontier)

    def shrunk_to(self, cause: Stamp) -> Row:
        """The row with its stamps ending at `cause`. If event 4 repeats the last change of the batch 1-9,
        that batch has changed nothing for the events 5 to 9."""
        changed = cause.replacing(self.changed)
        end = changed.including(NEVER)  # the same stamp without the positions before its call
        frontier = end if self.frontier.ends_with(self.changed) else cause.including(self.frontier)
        batch_has_cancelled = self.cancelled.call == self.changed.call
        cancelled = end if batch_has_cancelled and not self.unclaimed else self.cancelled
        return self._replace(changed=changed, frontier=frontier, cancelled=cancelled)

    def without_owed(self, owed: Current) -> Row:
        row = self
        if owed.state == self.displaced:
            row = row._replace(displaced=_NO_STATE, displaced_for=b"")
        if owed.state == self.displaced_other:
            row = row._replace(displaced_other=_NO_STATE)
        return row


class HandlerChange(NamedTuple):
    """A change of one name that a consumer requests, with its row and the name's newest timer. That timer
    is the consumer's *own* if the row's last change has set it."""

    cause: Stamp
    row: Row
    current: Current

    # -- how the change relates to the consumer's earlier ones

    def is_redelivery(self) -> bool:
        """Whether earlier changes cover all its events, and it is not just the next step of a call."""
        cause, row, _ = self
        last = row.changed if cause.call == row.changed.call else row.frontier
        is_next_step = cause.call == last.call and cause.follows(last)
        return cause.is_in_order and not is_next_step and cause.is_within(row.frontier)

    def is_partly_redelivered(self) -> bool:
        return self.cause.overlaps(self.row.frontier) and not self.cause.is_within(self.row.frontier)

    def is_superseded(self) -> bool:
        """Whether the last change was for a later event, or this call has already cancelled the name at
        this step or later. The replay of a parked event is late on purpose, and is never superseded."""
        cause, row, _ = self
        if cause.is_parked or not cause.precedes(row.changed):
            return False
        return cause.call != row.changed.call or cause.precedes(row.cancelled)

    def _was_overtaken(self) -> bool:
        """Whether the last change was made out of order, after these events had been delivered. If a parked
        event 2 was replayed after event 5, a redelivered event 5 does not count as following it."""
        cause, row, _ = self
        return cause.is_in_order and not row.changed.is_in_order and cause.overlaps(row.frontier)

    def _may_claim(self) -> bool:
        """Whether the last cancelling batch has unclaimed cancellations, and may have had this event."""
        return self.row.unclaimed > 0 and self.row.cancelled.may_hold(self.cause)

    def claims(self, *, is_known: bool) -> bool:
        """Whether this cancellation makes a claim, which an event does only once. `is_known` says that the
        stream remembers its append."""
        cause, row, _ = self
        # Out of order, `claimed` can also cover earlier events that have not claimed yet.
        is_reliable = is_known or cause.is_in_order or cause.call == row.claimed.call
        return self._may_claim() and not (is_reliable and cause.is_covered_by(row.claimed))

    # -- how it relates to the current timer

    def finds_own_timer(self) -> bool:
        return self.current.digest == self.row.timer

    def _finds_other_writers_timer(self) -> bool:
        return self.current.exists and not self.finds_own_timer()

    def _yields_to_other_writer(self) -> bool:
        return self._finds_other_writers_timer() and self.is_redelivery()

    def follows_own_timer(self) -> bool:
        return self.finds_own_timer() and self.cause.follows(self.row.changed) and not self._was_overtaken()

    def may_follow_own_timer(self) -> bool:
        return self.finds_own_timer() and not self.cause.precedes(self.row.changed)

    def may_precede_own_timer(self) -> bool:
        cause, row, _ = self
        return cause.is_in_order and self.finds_own_timer() and cause.is_covered_by(row.changed)

    def must_cancel_own_timer(self) -> bool:
        """Whether this cancellation must be made even if it was made before."""
        is_undone = self.row.is_undone and self.cause.is_in_order and self.may_follow_own_timer()
        return is_undone or self.follows_own_timer()

    def is_first_cancellation_of_own_timer(self) -> bool:
        return self.cause.is_in_order and self.row.cancelled == NEVER and self.may_follow_own_timer()

    def replaces_interim_timer(self) -> bool:
        """Whether repeating an old timer must cancel the current one. If a redelivered event 1 has set the
        current timer, event 2 would replace it, but the timer of event 2 is not set twice."""
        cause, row, current = self
        is_interim = row.is_interim and current.is_pending and cause.overlaps(row.frontier)
        return is_interim and self.follows_own_timer()

    # -- the decisions

    def action_for_cancellation(self, *, has_events: bool) -> Action:
        """The action for a cancellation that may be a repetition. `has_events` says that its append has new
        events, besides those that an earlier delivery has stored."""
        if not self.current.exists:  # making the cancellation only records it in the row
            return Action.SKIP if not has_events and self.is_redelivery() else Action.MAKE
        if self.must_cancel_own_timer():
            return Action.MAKE
        if has_events:
            return Action.DIVIDE if self.cause.is_batch else Action.MAKE
        if self._yields_to_other_writer():
            return Action.SKIP
        return self._action_by_last_cancellation()

    def _action_by_last_cancellation(self) -> Action:
        cause, last = self.cause, self.row.cancelled
        is_late_replay = cause.is_parked and cause.call != last.call and not self._may_claim()
        are_both_out_of_order = not cause.is_in_order and not last.is_in_order
        if is_late_replay or are_both_out_of_order:
            return Action.MAKE  # the stamps cannot show that it was made; only a remembered append can
        if not cause.follows(last):
            return Action.SKIP if cause.is_covered_by(last) else Action.DIVIDE
        return Action.SKIP if self.current.has_fired and self.may_precede_own_timer() else Action.MAKE

    def action_for_new_timer(self, *, may_be_forgotten: bool) -> Action:
        """The action for setting a timer that the stream does not remember, in an append without events.
        With `may_be_forgotten`, an earlier delivery may have set it before the history overflowed."""
        cause, row, _ = self
        is_new_call = cause.call != row.changed.call
        if may_be_forgotten and is_new_call and self.is_superseded():
            return Action.SKIP
        would_skip = self._yields_to_other_writer() or (row.is_repeating and self.is_redelivery())
        if cause.is_batch and is_new_call and (would_skip or may_be_forgotten):
            return Action.DIVIDE if cause.overlaps(row.frontier) else Action.MAKE
        return Action.SKIP if would_skip else Action.MAKE

    def owed_timer(self, digests: Collection[bytes]) -> Current | None:
        """The displaced timer that comes back when the handler repeats a timer with one of these digests.
        It has the state in which it was displaced."""
        if self._finds_other_writers_timer() or self.cause.precedes(self.row.changed):
            return None
        displaced = map(Current.from_state, (self.row.displaced, self.row.displaced_other))
        return next((timer for timer in displaced if timer.digest in digests), None)

    # -- the row afterwards

    def row_after_setting(self, digest: bytes) -> Row:
        cause, row = self.cause, self._row_after_change(digest)
        if cause.is_batch and not row.first_timer:
            row = row._replace(first_timer=digest)
        return row._replace(is_undone=cause.is_in_order and not cause.follows(row.cancelled))

    def row_after_cancelling(self) -> Row:
        cause, last = self.cause, self.row.cancelled
        row = self._row_after_change(NO_TIMER)._replace(is_undone=False)
        if cause.is_covered_by(last):
            return row
        if cause.call != last.call:  # the count of cancellations starts again
            row = row._replace(unclaimed=0, claimed=last if cause.is_batch else NEVER)
        return row._replace(cancelled=row.changed.including(last))

    def _row_after_change(self, digest: bytes) -> Row:
        cause, old, current = self
        row = old._replace(changed=cause.replacing(old.changed), timer=digest)
        if cause.call != old.changed.call:
            row = row._replace(
                frontier=cause.including(old.frontier),
                is_interim=cause.is_in_order and cause.is_within(old.frontier),
                first_timer=b"",
                is_repeating=False,
            )
        # Remember the timer that this change displaces, if any.
        if not current.exists or digest == current.digest:
            return row
        if not self.finds_own_timer():
            return row._replace(displaced_other=current.state)
        # Of several displaced timers of this consumer, the row keeps the one for the latest event.
        if self.may_precede_own_timer() and old.changed.last >= old.displaced_for:
            return row._replace(displaced=current.state, displaced_for=old.changed.last)
        return row

    def row_after_repeated_timer(self, digests: Collection[bytes]) -> Row:
        """The row after the handler has repeated a timer with one of these digests. The timer is not set
        again, but the repetition can show more exactly which events have set it."""
        cause, row, current = self
        if row.timer not in digests:
            if not current.exists or current.digest not in digests:
                return row
            # The current timer turns out to be the consumer's own.
            changed, frontier = cause.replacing(row.changed), cause.including(row.frontier)
            return row._replace(changed=changed, timer=current.digest, frontier=frontier)
        if cause.call == row.changed.call:  # the call has fewer steps if it has lost an event
            return row._replace(changed=row.changed._replace(step=min(cause.step, row.changed.step)))
        if cause.follows(row.changed) or self._was_overtaken():
            return row
        shrunk = row.shrunk_to(cause)
        # If the timer was set after the cancellation, an ordered group's redelivery may reverse the two.
        is_reordered = cause.overlaps(row.cancelled) and not row.changed.overlaps(row.cancelled)
        return shrunk._replace(changed=row.changed) if is_reordered else shrunk

    def row_after_stored_cancellation(self) -> Row:
        """The row after the handler has repeated a cancellation whose append has stored events."""
        cause, row, _ = self
        batch_ended_by_cancelling = row.changed.is_batch and row.timer == NO_TIMER
        repeats_that = batch_ended_by_cancelling and not cause.is_batch and row.changed.may_hold(cause)
        return row.shrunk_to(cause) if repeats_that and not row.unclaimed else row


def consumer_of(group: str, partition: int) -> bytes:
    """The `Cause.consumer` of a group."""
    digest = blake2b(group.encode(), digest_size=GROUP_KEY_BYTES).digest()
    return digest + partition.to_bytes(2)


_decode = msgspec.msgpack.Decoder(Row).decode


def unpacked_row(row: bytes) -> Row:
    try:
        return _decode(row)
    except ValueError as error:
        raise Corrupt(f"unreadable timer record: {error}") from error


def row_in(rows: Rows, consumer: bytes, name_key: bytes) -> Row:
    """The row of a name and a consumer, or an empty one."""
    group, partition = consumer[:GROUP_KEY_BYTES], consumer[GROUP_KEY_BYTES:]
    row = row_with_key(rows, blake2b(group + name_key, digest_size=GROUP_KEY_BYTES).digest() + partition)
    return row._replace(name_key=name_key)


def row_with_key(rows: Rows, key: bytes) -> Row:
    return unpacked_row(rows[key]) if key in rows else Row(key)


def with_rows(rows: Rows, new: Sequence[Row]) -> Rows:
    """Add or replace rows by their keys, and keep the newest `HISTORY_MAX`."""
    rows = dict(rows)
    for row in new[-HISTORY_MAX:]:
        rows.pop(row.key, None)
        rows[row.key] = pack(row)
    return rows if len(rows) <= HISTORY_MAX else dict(islice(rows.items(), len(rows) - HISTORY_MAX, None))


def without_displaced(rows: Rows) -> Rows:
    """The rows after a deletion, which no displaced timer outlasts."""
    return {
        key: pack(
            unpacked_row(row)._replace(displaced=_NO_STATE, displaced_for=b"", displaced_other=_NO_STATE)
        )
        for key, row in rows.items()
    }
