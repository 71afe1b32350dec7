"""Which changes of a timer a handler has already made, when its events are delivered again.

A timer is recognized by the id of its event. A cancellation has no such id, and a handler that makes only
the last change of a batch sets other timers when the batch is divided. So the client library sends the
`Cause` of each change, and a stream's record has a row for each name and consumer with the causes of the
last changes. A cancellation is skipped if that consumer has made one for the same or later events, or if
its timer belongs to a later event and has fired. Any other change is made. If it ends a timer that may
belong to a later event, that timer is *displaced*, and is set again when the handler repeats it.

A consumer is a group in one partition, or an ordered group with batches. A group that changes between
these, or whose events are imported into another cluster, is a new consumer. The `Reach` of its other rows
then shows which cancellations it has made.

The rows are a string of fixed-size values, oldest first, as in `timer_history`.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from enum import Enum, auto
from hashlib import blake2b
from typing import NamedTuple

from allsource.storage.model.timer_history import offset_of
from allsource.storage.model.timers import GROUP_KEY_BYTES, HISTORY_MAX, KEY_BYTES, POINT_BYTES, Cause

_STAMP = struct.Struct(f">{POINT_BYTES}s{POINT_BYTES}sI")
_STATE = f"{KEY_BYTES + 1}s"
_ROW = struct.Struct(
    f">{KEY_BYTES}s{_STAMP.size}s{KEY_BYTES}s{_STAMP.size}s{POINT_BYTES}s{_STATE}{_STATE}{KEY_BYTES}s"
)
_NEVER = bytes(_STAMP.size)
NO_TIMER = bytes(KEY_BYTES)
_NO_NAME = bytes(KEY_BYTES)
_NO_STATE = bytes(KEY_BYTES + 1)
_REACH = struct.Struct(f">{GROUP_KEY_BYTES}sH{POINT_BYTES}s")

ALL_PARTITIONS = 0x7FFF
"""The partition of an ordered group, and of any group after an import into other partitions."""
_IMPORTED = 0x8000
"""Added to the partition in the key of a row that an import or a restore has made, so that it is the own
row of no consumer."""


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
    """A group has cancelled a name for the event at this point, and has got the earlier events of the
    partition. `key` is a digest of the group and the name."""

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

    def cancellation(self, cause: Cause) -> Action:
        """The action for a cancellation by another consumer of the group."""
        own = _partition_in(cause.consumer)
        if own == ALL_PARTITIONS != self.partition and cause.first != cause.last:
            return Action.DIVIDE if cause.first <= self.point else Action.MAKE  # its partitions are unknown
        if self._covers(cause.last):
            return Action.SKIP
        return Action.DIVIDE if self._covers(cause.first) else Action.MAKE

    def _covers(self, point: bytes) -> bool:
        timestamp_us, partition, _ = _event_at(point)
        if partition == self.event_partition:
            return point <= self.point
        return self.partition == ALL_PARTITIONS and timestamp_us <= self.timestamp_us


class Row(NamedTuple):
    """The last changes that one consumer made to one name. A stamp is a packed `Cause`."""

    key: bytes
    changed: bytes = _NEVER
    """The stamp of the last change."""
    timer: bytes = NO_TIMER
    """The digest of the timer that this change has set."""
    cancelled: bytes = _NEVER
    """The stamp of the latest cancellation, even if that found no timer."""
    displaced_for: bytes = bytes(POINT_BYTES)
    """The newest event of the call that had set the next one."""
    displaced: bytes = _NO_STATE
    """The `Current.state` of the latest timer of this consumer that was displaced."""
    displaced_other: bytes = _NO_STATE
    """The same for a timer that the row did not know. This consumer may have set it before an import or an
    upgrade."""
    name_key: bytes = _NO_NAME
    """Unknown in an imported row."""

    def cancellation(self, cause: Cause, current: Current, *, has_events: bool) -> Action:
        """The action for a cancellation that may be a repetition. `has_events` says that its append has new
        events, besides those that an earlier delivery has stored."""
        if not current.exists or self.is_after(cause, current):
            return Action.MAKE
        if has_events:
            return Action.MAKE if cause.first == cause.last else Action.DIVIDE
        if not cause.is_in_order:  # only the key of the append can show that it was made
            return Action.MAKE
        if not _follows(cause, self.cancelled):
            return Action.SKIP if _is_covered(cause, self.cancelled) else Action.DIVIDE
        return Action.SKIP if current.has_fired and self.is_before(cause, current) else Action.MAKE

    def may_end_own(self, cause: Cause, current: Current) -> bool:
        """Whether the consumer has set the current timer, and a change with this cause may follow that."""
        return current.digest == self.timer and not _precedes(cause, self.changed)

    def is_after(self, cause: Cause, current: Current) -> bool:
        """Whether the consumer has set the current timer, and a change with this cause follows that."""
        return current.digest == self.timer and _follows(cause, self.changed)

    def may_be_after(self, cause: Cause, current: Current) -> bool:
        """`is_after`, or the consumer has set the current timer since its last cancellation, and that may
        have been for a later event."""
        is_undone = cause.is_in_order and self.cancelled == _NEVER and not _precedes(cause, self.changed)
        return self.is_after(cause, current) or (is_undone and current.digest == self.timer)

    def is_before(self, cause: Cause, current: Current) -> bool:
        """Whether the consumer has set the current timer, and a change with this cause may precede that."""
        return cause.is_in_order and current.digest == self.timer and _is_covered(cause, self.changed)

    def owed(self, cause: Cause, digests: Collection[bytes]) -> Current | None:
        """The displaced timer with one of these digests, as it was then, unless this cause is too early."""
        for state in () if _precedes(cause, self.changed) else (self.displaced, self.displaced_other):
            if state[:-1] in digests:
                return Current(state[:-1], not state[-1], bool(state[-1]))
        return None

    def seen_again(self, cause: Cause, digests: Collection[bytes], current: Current) -> Row:
        """The row after the repetition of a timer. If that is the current one, this shows which changes
        follow it: in a batch that is cut differently, or in a stream that lacks the row."""
        if not current.exists or current.digest not in digests:
            return self
        is_cut_again = _STAMP.unpack(self.changed)[:2] != (cause.first, cause.last)
        if current.digest != self.timer or (is_cut_again and not _follows(cause, self.changed)):
            return self._replace(changed=_stamp_of(cause), timer=current.digest)
        return self

    def after_change(self, cause: Cause, before: Current, digest: bytes = NO_TIMER) -> Row:
        """The row after the timer with this digest was set, or else after a cancellation."""
        row = self._replace(changed=_stamp_of(cause), timer=digest)
        if digest == NO_TIMER and not _is_covered(cause, self.cancelled):
            row = row._replace(cancelled=row.changed)
        elif digest != NO_TIMER and not _follows(cause, self.cancelled):  # it must be made again
            row = row._replace(cancelled=_NEVER)
        if not before.exists or digest == before.digest:
            return row
        if before.digest != self.timer:
            return row._replace(displaced_other=before.state)
        if self.is_before(cause, before) and (last := _STAMP.unpack(self.changed)[1]) >= self.displaced_for:
            return row._replace(displaced=before.state, displaced_for=last)
        return row

    def settled(self, owed: Current | None = None) -> Row:
        """The row without this displaced timer, by default without any."""
        row = self
        if owed is None or owed.state == self.displaced:
            row = row._replace(displaced=_NO_STATE, displaced_for=bytes(POINT_BYTES))
        if owed is None or owed.state == self.displaced_other:
            row = row._replace(displaced_other=_NO_STATE)
        return row


def consumer_of(group: str, partition: int | None) -> bytes:
    """The `Cause.consumer` of a group. `partition` is None if the group is ordered."""
    digest = blake2b(group.encode(), digest_size=GROUP_KEY_BYTES).digest()
    return digest + (ALL_PARTITIONS if partition is None else partition).to_bytes(2)


def _partition_in(key: bytes) -> int:
    return int.from_bytes(key[GROUP_KEY_BYTES:]) & ~_IMPORTED


def _event_at(point: bytes) -> tuple[int, int, int]:
    """The arguments of `point_of`."""
    return int.from_bytes(point[:8]), int.from_bytes(point[8:10]), int.from_bytes(point[10:])


def _stamp_of(cause: Cause) -> bytes:
    return _STAMP.pack(cause.first, cause.last, cause.step)


def _follows(cause: Cause, stamp: bytes) -> bool:
    """Whether the handler makes this change after the other one, however the batches are cut."""
    first, last, step = _STAMP.unpack(stamp)
    return bool(cause.first > last or ((cause.first, cause.last) == (first, last) and cause.step > step))


def _precedes(cause: Cause, stamp: bytes) -> bool:
    """Whether the handler makes this change before the other one, however the batches are cut."""
    first, last, step = _STAMP.unpack(stamp)
    return bool(cause.last < first or ((cause.first, cause.last) == (first, last) and cause.step <= step))


def _is_covered(cause: Cause, stamp: bytes) -> bool:
    """Whether the change may precede the other one, and has no event that is newer than all of its."""
    return not _follows(cause, stamp) and cause.last <= _STAMP.unpack(stamp)[1]


def row_in(rows: bytes, cause: Cause, name_key: bytes) -> Row:
    """The row of a name and a consumer, or an empty one."""
    group, partition = cause.consumer[:GROUP_KEY_BYTES], cause.consumer[GROUP_KEY_BYTES:]
    row = _row_of(rows, blake2b(group + name_key, digest_size=GROUP_KEY_BYTES).digest() + partition)
    return row._replace(name_key=name_key)


def _row_of(rows: bytes, key: bytes) -> Row:
    at = offset_of(rows, key, _ROW.size)
    return Row(key) if at < 0 else Row(*_ROW.unpack_from(rows, at))


def _reaches_of(rows: Iterable[Row]) -> Iterator[Reach]:
    for row in rows:
        if row.cancelled != _NEVER:
            yield Reach(row.key[:GROUP_KEY_BYTES], _partition_in(row.key), _STAMP.unpack(row.cancelled)[1])


def cancellation_by_others(rows: bytes, own: Row, cause: Cause) -> Action:
    """The action for a cancellation, by what the group has done as other consumers than that of `own`."""
    others, key = [], own.key[:GROUP_KEY_BYTES]
    at = rows.find(key)
    while at >= 0:
        if not at % _ROW.size and not rows.startswith(own.key, at):
            others.append(Row(*_ROW.unpack_from(rows, at)))
        at = rows.find(key, at + 1)
    actions = {reach.cancellation(cause) for reach in _reaches_of(others)}
    return next((each for each in (Action.SKIP, Action.DIVIDE) if each in actions), Action.MAKE)


def packed_reaches(reaches: Iterable[Reach]) -> bytes:
    """The form in which requests and results hold them."""
    return b"".join([_REACH.pack(*reach) for reach in reaches])


def reaches_in(packed: bytes) -> list[Reach]:
    """The inverse of `packed_reaches`."""
    return [Reach(*each) for each in _REACH.iter_unpack(packed[: len(packed) - len(packed) % _REACH.size])]


def exported(rows: bytes) -> bytes:
    """The packed reaches of all rows."""
    return packed_reaches(_reaches_of(Row(*each) for each in _ROW.iter_unpack(rows)))


def salvaged(rows: bytes, is_settled: Callable[[bytes], bool]) -> bytes:
    """The packed reaches that a restore can take from later rows: those of the names that have not changed
    since. A later cancellation of such a name has found no timer, so it may count as made."""
    every = (Row(*each) for each in _ROW.iter_unpack(rows))
    return packed_reaches(
        _reaches_of(row for row in every if row.name_key == _NO_NAME or is_settled(row.name_key))
    )


def with_imported(rows: bytes, reaches: bytes) -> bytes:
    """The rows with these packed reaches. None becomes shorter."""
    new: dict[bytes, Row] = {}
    for group_key, partition, point in reaches_in(reaches):
        key = group_key + (partition | _IMPORTED).to_bytes(2)
        row = new.get(key) or _row_of(rows, key)
        new[key] = row._replace(cancelled=max(row.cancelled, _STAMP.pack(point, point, 0)))
    return with_rows(rows, list(new.values())) if new else rows


def with_rows(rows: bytes, new: Sequence[Row]) -> bytes:
    """The rows with new ones, which replace those of their keys."""
    for row in new:
        if (at := offset_of(rows, row.key, _ROW.size)) >= 0:
            rows = rows[:at] + rows[at + _ROW.size :]
    return (rows + b"".join([_ROW.pack(*row) for row in new]))[-HISTORY_MAX * _ROW.size :]


def without_displaced(rows: bytes) -> bytes:
    """The rows after a deletion, which no displaced timer outlasts."""
    return b"".join([_ROW.pack(*Row(*each).settled()) for each in _ROW.iter_unpack(rows)])
