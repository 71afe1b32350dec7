"""Decides whether a handler's change of a timer is new, or repeats one from an earlier delivery (rule 124).

Suppose that event 1 cancels a timer, and event 2 sets it again. If event 1 is redelivered, its cancellation
must not end the new timer. A cancellation has no id, so the client sends the *cause* of each change: the
events that the handler was called with. A `Stamp` is a cause in a form that can be compared. The stream's
timer record has a `Row` with the last stamps for each timer name and *consumer*: a group in one partition,
or an ordered group with batches. A *call* is one invocation of the handler, and its changes are numbered
*steps*. `timer_plan` applies the decisions to an append.

A cancellation is skipped if the consumer has already made one for the same or later events, or if the timer
belongs to a later event and has fired. Other changes are made. Four cases need more:

- **Displaced timers.** A change may end a timer that a later event has set. That timer is then *owed*: the
  row remembers it, and it is set again when the later event is redelivered.
- **Claims.** A batch can fail at any event, so its stamp may cover events that it has not handled. Its
  events then arrive singly, and each that cancels *claims* one of the batch's counted cancellations. The
  last claim shows how far the batch got. A parked event counts as a repetition only while a cancellation is
  unclaimed.
- **Superseded changes.** Once a stream may have forgotten old timers, it also skips any change of a name
  that the consumer has changed for a later event. This holds even after a reset with new handler code,
  unless the group or the timer is renamed.
- **Reaches.** After an import, or a switch to or from ordered batches, the group is a new consumer without
  rows. The `Reach` of its old rows says up to which event it has made its cancellations.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from enum import Enum, auto
from hashlib import blake2b
from itertools import islice
from typing import NamedTuple

import msgspec

from allsource.storage.model.errors import Corrupt
from allsource.storage.model.packing import pack
from allsource.storage.model.timer_state.timer_stamps import NEVER, Stamp
from allsource.storage.model.timers import GROUP_KEY_BYTES, HISTORY_MAX, KEY_BYTES, POINT_BYTES, point_of

Rows = dict[bytes, bytes]
"""The packed rows of a stream by their keys, oldest first."""

NO_TIMER = bytes(KEY_BYTES)
_NO_NAME = bytes(KEY_BYTES)
_NO_STATE = bytes(KEY_BYTES + 1)
_REACH = struct.Struct(f">{GROUP_KEY_BYTES}sH{POINT_BYTES}s")

ALL_PARTITIONS = 0x7FFF
"""Stands in for the partition of an ordered group with batches, and of a group after an import into another
number of partitions."""
_IMPORTED = 0x8000
"""A flag in the key of a row that an import or a restore has made. No consumer has such a key, so the row
acts only as a reach."""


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


class Reach(NamedTuple):
    """A group has made its cancellations of one name up to the event at `point`: a packed time, partition
    and position.

    `key` is a digest of the group and the name. Under a `_superseded_key`, the reach instead says that the
    group's changes up to `point` are superseded.
    """

    key: bytes
    partition: int
    point: bytes

    @property
    def timestamp_us(self) -> int:
        return _event_at(self.point)[0]

    @property
    def event_partition(self) -> int:
        return _event_at(self.point)[1]

    @property
    def position(self) -> int:
        return _event_at(self.point)[2]

    def cancellation(self, cause: Stamp, own: int) -> Action:
        """The action for a cancellation by another consumer of the group, whose partition is `own`."""
        # An ordered group's batch spans partitions, but this reach covers only one.
        if own == ALL_PARTITIONS != self.partition and cause.is_batch:
            return Action.DIVIDE if cause.first <= self.point else Action.MAKE  # its partitions are unknown
        if self._covers(cause.last):
            return Action.SKIP
        return Action.DIVIDE if self._covers(cause.first) else Action.MAKE

    def _covers(self, point: bytes) -> bool:
        """Whether the event at `point` is within the reach. Across partitions, only times can be
        compared."""
        timestamp_us, partition, position = _event_at(point)
        if partition == self.event_partition:
            return timestamp_us <= self.timestamp_us and position <= self.position
        return self.partition == ALL_PARTITIONS and timestamp_us <= self.timestamp_us


class Row(NamedTuple):
    """The last changes that one consumer made to one name. In the methods, `cause` is the stamp of the
    requested change, and `current` is the name's newest timer."""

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
    name_key: bytes = _NO_NAME
    """The digest of the timer's name; `_NO_NAME` in an imported row."""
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

    def cancellation(self, cause: Stamp, current: Current, *, has_events: bool) -> Action:
        """The action for a cancellation that may be a repetition. `has_events` says that its append has new
        events, besides those that an earlier delivery has stored."""
        # Without a timer, making the cancellation only records it in the row.
        if not (current.exists or has_events):
            return Action.SKIP if self._is_redelivery(cause) else Action.MAKE
        if not current.exists or self.ends_own(cause, current):
            return Action.MAKE
        if has_events:
            return Action.DIVIDE if cause.is_batch else Action.MAKE
        if self.yields(cause, current):
            return Action.SKIP
        # The remaining cases compare the cause with the last cancellation, which needs events in order.
        is_unknown = cause.is_parked and not (self.may_claim(cause) or cause.call == self.cancelled.call)
        if is_unknown or not (cause.is_in_order or self.cancelled.is_in_order):
            return Action.MAKE  # only the key of the append can show that it was made
        if not cause.follows(self.cancelled):
            return Action.SKIP if cause.is_covered_by(self.cancelled) else Action.DIVIDE
        return Action.SKIP if current.has_fired and self.is_before(cause, current) else Action.MAKE

    def setting(self, cause: Stamp, current: Current, *, may_be_forgotten: bool) -> Action:
        """The action for setting a timer that the stream does not remember, in an append without events.
        With `may_be_forgotten`, an earlier delivery may have set it before the bounded history
        overflowed."""
        is_other_call = cause.call != self.changed.call
        if may_be_forgotten and is_other_call and self.supersedes(cause):
            return Action.SKIP
        is_left_out = self.yields(cause, current) or (self.is_repeating and self._is_redelivery(cause))
        if cause.is_batch and is_other_call and (is_left_out or may_be_forgotten):
            return Action.DIVIDE if cause.overlaps(self.frontier) else Action.MAKE
        return Action.SKIP if is_left_out else Action.MAKE

    def supersedes(self, cause: Stamp) -> bool:
        """Whether the change is superseded: the last change was for a later event, or this call has already
        cancelled the name at this step or later. The replay of a parked event is late on purpose, and is
        never superseded."""
        if cause.is_parked or not cause.precedes(self.changed):
            return False
        return cause.call != self.changed.call or cause.precedes(self.cancelled)

    def may_claim(self, cause: Stamp) -> bool:
        """Whether the last cancelling batch has unclaimed cancellations, and may have had this event."""
        return self.unclaimed > 0 and self.cancelled.may_hold(cause)

    def claims(self, cause: Stamp, *, is_known: bool) -> bool:
        """Whether this cancellation makes a claim. An event claims only once, which `claimed` shows. If
        events are handled out of order, that is reliable only when the stream remembers the append
        (`is_known`)."""
        is_exact = is_known or cause.is_in_order or cause.call == self.claimed.call
        return self.may_claim(cause) and not (is_exact and cause.is_covered_by(self.claimed))

    def after_claim(self, cause: Stamp) -> Row:
        """The row after a cancellation that `claims`."""
        claimed = cause.including(self.claimed)
        if self.unclaimed > 1:
            return self._replace(unclaimed=self.unclaimed - 1, claimed=claimed)
        # This is the last claim, so the batch's stamp shrinks to the events that have claimed.
        frontier = claimed if self.frontier.ends_with(self.cancelled) else self.frontier
        return self._replace(unclaimed=0, claimed=NEVER, cancelled=claimed, frontier=frontier)

    def counting(self, cause: Stamp) -> Row:
        """The row with one more unclaimed cancellation, if the cause is a batch of new events."""
        is_new = cause.is_batch and (self.unclaimed > 0 or not cause.overlaps(self.claimed))
        return self._replace(unclaimed=self.unclaimed + 1) if is_new else self

    def may_end_own(self, cause: Stamp, current: Current) -> bool:
        """Whether the consumer has set the current timer, and a change with this cause may follow that."""
        return current.digest == self.timer and not cause.precedes(self.changed)

    def is_after(self, cause: Stamp, current: Current) -> bool:
        """Whether the consumer has set the current timer, and a change with this cause follows that."""
        return (
            current.digest == self.timer and cause.follows(self.changed) and not self._was_overtaken(cause)
        )

    def may_be_after(self, cause: Stamp, current: Current) -> bool:
        """Whether a cancellation `ends_own`, or is the row's first and `may_end_own`."""
        is_first = cause.is_in_order and self.cancelled == NEVER and self.may_end_own(cause, current)
        return is_first or self.ends_own(cause, current)

    def ends_own(self, cause: Stamp, current: Current) -> bool:
        """Whether a cancellation must end the consumer's own timer, even if it was made before."""
        is_undone = self.is_undone and cause.is_in_order and self.may_end_own(cause, current)
        return is_undone or self.is_after(cause, current)

    def _was_overtaken(self, cause: Stamp) -> bool:
        """Whether the last change was made out of order, as for a parked event, after the consumer had got
        the events of `cause`."""
        return cause.is_in_order and not self.changed.is_in_order and cause.overlaps(self.frontier)

    def is_before(self, cause: Stamp, current: Current) -> bool:
        """Whether the consumer has set the current timer, and a change with this cause may precede that."""
        return cause.is_in_order and current.digest == self.timer and cause.is_covered_by(self.changed)

    def is_straddled_by(self, cause: Stamp) -> bool:
        """Whether a batch mixes redelivered events with new ones."""
        return cause.overlaps(self.frontier) and not cause.is_within(self.frontier)

    def yields(self, cause: Stamp, current: Current) -> bool:
        """Whether a redelivered change gives way to a timer that another writer has set since."""
        return current.exists and current.digest != self.timer and self._is_redelivery(cause)

    def _is_redelivery(self, cause: Stamp) -> bool:
        """Whether an earlier change covers all these events, and this is not just a later step of the same
        call."""
        last = self.changed if cause.call == self.changed.call else self.frontier
        is_next = cause.call == last.call and cause.follows(last)
        return cause.is_in_order and not is_next and cause.is_within(self.frontier)

    def outdates(self, cause: Stamp, current: Current) -> bool:
        """Whether repeating an old timer must cancel the current one. That is so if this redelivery has set
        the current timer for an earlier event (`is_interim`), because the old timer would have replaced
        it."""
        is_interim = self.is_interim and current.is_pending and cause.overlaps(self.frontier)
        return is_interim and self.is_after(cause, current)

    def owed(self, cause: Stamp, digests: Collection[bytes], current: Current) -> Current | None:
        """The displaced timer that this repetition brings back, in its state at the time. None if no
        displaced timer has one of these digests, if the cause precedes the last change, or if another
        writer has set the name since."""
        if current.exists and current.digest != self.timer:
            return None
        for state in () if cause.precedes(self.changed) else (self.displaced, self.displaced_other):
            # A state is the timer's digest, and a last byte that is 1 if the timer has fired.
            if state[:-1] in digests:
                return Current(state[:-1], is_pending=not state[-1], has_fired=bool(state[-1]))
        return None

    def seen_again(self, cause: Stamp, digests: Collection[bytes], current: Current) -> Row:
        """The row after the handler has repeated a timer with one of these digests. If that is the row's
        timer or the current one, the repetition shows more exactly which events have set it, so the stamps
        are updated."""
        if self.timer not in digests:
            if not current.exists or current.digest not in digests:
                return self
            changed, frontier = cause.replacing(self.changed), cause.including(self.frontier)
            return self._replace(changed=changed, timer=current.digest, frontier=frontier)
        if cause.call == self.changed.call:  # the call has fewer steps if it has lost an event
            return self._replace(changed=self.changed._replace(step=min(cause.step, self.changed.step)))
        if cause.follows(self.changed) or self._was_overtaken(cause):
            return self
        row = self._ending_at(cause)
        # If the timer was set after the cancellation, an ordered group's redelivery may reverse the two.
        is_reordered = cause.overlaps(self.cancelled) and not self.changed.overlaps(self.cancelled)
        return row._replace(changed=self.changed) if is_reordered else row

    def seen_stored(self, cause: Stamp) -> Row:
        """The row after the handler has repeated a cancellation whose append has stored events. If that was
        the last change of a batch, the stamps shrink to this event."""
        batch = self.changed
        is_last = self.timer == NO_TIMER and batch.is_batch and not cause.is_batch and batch.may_hold(cause)
        return self._ending_at(cause) if is_last and not self.unclaimed else self

    def _ending_at(self, cause: Stamp) -> Row:
        """The row with its stamps ending at `cause`. That call has repeated a batch's last change, so the
        batch changed nothing for later events."""
        changed = cause.replacing(self.changed)
        end = changed.including(NEVER)
        frontier = end if self.frontier.ends_with(self.changed) else cause.including(self.frontier)
        is_same = self.cancelled.call == self.changed.call and not self.unclaimed
        return self._replace(
            changed=changed, frontier=frontier, cancelled=end if is_same else self.cancelled
        )

    def after_change(self, cause: Stamp, before: Current, digest: bytes = NO_TIMER) -> Row:
        """The row after the timer with this digest was set, or else after a cancellation."""
        row = self._replace(changed=cause.replacing(self.changed), timer=digest)
        if cause.call != self.changed.call:
            is_interim = cause.is_in_order and cause.is_within(self.frontier)
            row = row._replace(frontier=cause.including(self.frontier), is_interim=is_interim)
            row = row._replace(first_timer=b"", is_repeating=False)
        if cause.is_batch and digest != NO_TIMER and not row.first_timer:
            row = row._replace(first_timer=digest)
        is_undone = digest != NO_TIMER and cause.is_in_order and not cause.follows(self.cancelled)
        row = row._replace(is_undone=is_undone)
        if digest == NO_TIMER and not cause.is_covered_by(self.cancelled):
            row = row._replace(cancelled=row.changed.including(self.cancelled))
            if cause.call != self.cancelled.call:
                row = row._replace(unclaimed=0, claimed=self.cancelled if cause.is_batch else NEVER)
        # Remember the timer that this change displaces, if any.
        if not before.exists or digest == before.digest:
            return row
        if before.digest != self.timer:
            return row._replace(displaced_other=before.state)
        if self.is_before(cause, before) and self.changed.last >= self.displaced_for:
            return row._replace(displaced=before.state, displaced_for=self.changed.last)
        return row

    def settled(self, owed: Current | None = None) -> Row:
        """The row without this displaced timer, by default without any."""
        row = self
        if owed is None or owed.state == self.displaced:
            row = row._replace(displaced=_NO_STATE, displaced_for=b"")
        if owed is None or owed.state == self.displaced_other:
            row = row._replace(displaced_other=_NO_STATE)
        return row


def consumer_of(group: str, partition: int) -> bytes:
    """The `Cause.consumer` of a group."""
    digest = blake2b(group.encode(), digest_size=GROUP_KEY_BYTES).digest()
    return digest + partition.to_bytes(2)


def _partition_in(key: bytes) -> int:
    return int.from_bytes(key[GROUP_KEY_BYTES:]) & ~_IMPORTED


def _event_at(point: bytes) -> tuple[int, int, int]:
    """Unpack a point into its timestamp, partition and position."""
    return int.from_bytes(point[:8]), int.from_bytes(point[8:10]), int.from_bytes(point[10:])


_decode = msgspec.msgpack.Decoder(Row).decode


def _unpacked(row: bytes) -> Row:
    try:
        return _decode(row)
    except ValueError as error:
        raise Corrupt(f"unreadable timer record: {error}") from error


def row_in(rows: Rows, consumer: bytes, name_key: bytes) -> Row:
    """The row of a name and a consumer, or an empty one."""
    group, partition = consumer[:GROUP_KEY_BYTES], consumer[GROUP_KEY_BYTES:]
    row = _row_of(rows, blake2b(group + name_key, digest_size=GROUP_KEY_BYTES).digest() + partition)
    return row._replace(name_key=name_key)


def _row_of(rows: Rows, key: bytes) -> Row:
    return _unpacked(rows[key]) if key in rows else Row(key)


def _reaches_of(rows: Iterable[Row], partition: int = ALL_PARTITIONS) -> Iterator[Reach]:
    """The reach of each row's cancellations. For an ordered group, it is the exact position in `partition`
    if one is given, and otherwise a timestamp."""
    for row in rows:
        key, stamp = row.key[:GROUP_KEY_BYTES], row.cancelled
        if partition < len(stamp.after):
            point = point_of(_event_at(stamp.newest)[0], partition, stamp.after[partition])
            yield Reach(key, partition, point)
        elif stamp != NEVER:
            yield Reach(key, _partition_in(row.key), stamp.newest)


def cancellation_by_others(rows: Rows, own: Row, cause: Stamp) -> Action:
    """The action for a cancellation, according to the group's other rows for the name of the row `own`."""
    prefix, partition = own.key[:GROUP_KEY_BYTES], _partition_in(own.key)
    others = [_unpacked(rows[key]) for key in rows if key.startswith(prefix) and key != own.key]
    return _action_by(_reaches_of(others, partition), cause, partition)


def setting_by_others(rows: Rows, own: Row, cause: Stamp) -> Action:
    """The action for a timer that the stream may have forgotten, according to the group's other rows."""
    prefixes = own.key[:GROUP_KEY_BYTES], _superseded_key(own)
    others = [_unpacked(rows[key]) for key in rows if key.startswith(prefixes) and key != own.key]
    imported = _reaches_of(row for row in others if row.key.startswith(prefixes[1]))
    return _action_by([*imported, *_superseded_in(others)], cause, _partition_in(own.key))


def _superseded_key(row: Row) -> bytes:
    """The key of the row's reach of superseded changes. It differs from the key for its cancellations."""
    return blake2b(row.key[:GROUP_KEY_BYTES], digest_size=GROUP_KEY_BYTES).digest()


def _superseded_in(rows: Iterable[Row]) -> Iterator[Reach]:
    """For each row, the reach of the superseded changes: it ends just before the row's last change."""
    for row in rows:
        timestamp_us, partition, position = _event_at(row.changed.first)
        # Both are 0 in a row without a change, such as an imported one.
        if timestamp_us and position:
            point = point_of(timestamp_us - 1, partition, position - 1)
            yield Reach(_superseded_key(row), _partition_in(row.key), point)


def _action_by(reaches: Iterable[Reach], cause: Stamp, partition: int) -> Action:
    """Combine the actions of several reaches: SKIP takes precedence over DIVIDE, and DIVIDE over MAKE."""
    actions = {reach.cancellation(cause, partition) for reach in reaches}
    return next((each for each in (Action.SKIP, Action.DIVIDE) if each in actions), Action.MAKE)


def packed_reaches(reaches: Iterable[Reach]) -> bytes:
    """Encode reaches for a request or a result."""
    return b"".join([_REACH.pack(*reach) for reach in reaches])


def reaches_in(packed: bytes) -> list[Reach]:
    """The inverse of `packed_reaches`."""
    return [Reach(*each) for each in _REACH.iter_unpack(packed[: len(packed) - len(packed) % _REACH.size])]


def exported(rows: Rows, *, may_have_forgotten: bool) -> bytes:
    """The packed reaches of all rows, for an export. If there are too many, those of cancellations are
    kept."""
    every = list(map(_unpacked, rows.values()))
    superseded = _superseded_in(every) if may_have_forgotten else ()
    return packed_reaches([*superseded, *_reaches_of(every)][-HISTORY_MAX:])


def salvaged(rows: Rows, is_settled: Callable[[bytes], bool]) -> bytes:
    """The packed reaches that a restore can take from rows written after its point. `is_settled` says, by
    name key, that the name's timer has not changed since that point. Any later cancellation of that name
    has then found no timer, so it can safely count as made."""
    every = map(_unpacked, rows.values())
    return packed_reaches(
        _reaches_of(row for row in every if row.name_key == _NO_NAME or is_settled(row.name_key))
    )


def with_imported(rows: Rows, reaches: bytes) -> Rows:
    """The rows with these packed reaches added. An existing reach never moves back."""
    new: dict[bytes, Row] = {}
    for group_key, partition, point in reaches_in(reaches):
        key = group_key + (partition | _IMPORTED).to_bytes(2)
        row = new.get(key) or _row_of(rows, key)
        new[key] = row._replace(cancelled=Stamp(newest=max(row.cancelled.newest, point)))
    return with_rows(rows, list(new.values()))


def with_rows(rows: Rows, new: Sequence[Row]) -> Rows:
    """Add or replace rows by their keys, and keep the newest `HISTORY_MAX`."""
    rows = dict(rows)
    for row in new[-HISTORY_MAX:]:
        rows.pop(row.key, None)
        rows[row.key] = pack(row)
    return rows if len(rows) <= HISTORY_MAX else dict(islice(rows.items(), len(rows) - HISTORY_MAX, None))


def without_displaced(rows: Rows) -> Rows:
    """The rows after a deletion, which no displaced timer outlasts."""
    return {key: pack(_unpacked(row).settled()) for key, row in rows.items()}
