"""Recognizes a handler's repeated change of a timer after its group has become another consumer (rule 124).

`timer_causes` keeps a `Row` for each timer name and *consumer*: a group in one partition, or an ordered
group with batches. After an import, or a switch to or from ordered batches, the group is a new consumer,
and has no rows. Its old rows still say how far it had got. Suppose that it has last cancelled a timer for
event 7. That is its *reach*: if event 5 is redelivered and cancels the timer, the cancellation is skipped.

There are two kinds of reaches, with different keys:

- The reach of *cancellations* ends at the last event for which the group has cancelled the name.
- The reach of *superseded* changes ends just before the last event for which it has changed the name. It
  keeps an older event from setting a timer again that the stream has forgotten.

Exports carry reaches. An import stores each one, of either kind, as a row with only a `cancelled` stamp.
"""

import struct
from collections.abc import Callable, Iterable, Iterator
from hashlib import blake2b
from typing import NamedTuple

from allsource.storage.model.timer_state.timer_causes import (
    ALL_PARTITIONS,
    NO_NAME,
    Action,
    Row,
    Rows,
    row_with_key,
    unpacked_row,
    with_rows,
)
from allsource.storage.model.timer_state.timer_stamps import NEVER, Stamp
from allsource.storage.model.timers import GROUP_KEY_BYTES, HISTORY_MAX, POINT_BYTES, point_of

_REACH = struct.Struct(f">{GROUP_KEY_BYTES}sH{POINT_BYTES}s")
_IMPORTED = 0x8000
"""A flag in the key of a row that an import or a restore has made. No consumer has such a key, so the row
acts only as a reach."""


class _Event(NamedTuple):
    timestamp_us: int
    partition: int
    position: int


def _event_at(point: bytes) -> _Event:
    """The inverse of `point_of`."""
    return _Event(int.from_bytes(point[:8]), int.from_bytes(point[8:10]), int.from_bytes(point[10:]))


class Reach(NamedTuple):
    """How far one consumer has got with its changes of one timer name."""

    key: bytes
    """A digest of the group and the name, or the `_superseded_key` of that."""
    partition: int
    """The consumer's partition, or `ALL_PARTITIONS`."""
    point: bytes
    """The last event within the reach, packed by `point_of`."""

    @property
    def timestamp_us(self) -> int:
        return _event_at(self.point).timestamp_us

    @property
    def event_partition(self) -> int:
        return _event_at(self.point).partition

    @property
    def position(self) -> int:
        return _event_at(self.point).position

    def action_for(self, cause: Stamp, consumer_partition: int) -> Action:
        """The action for a change by another consumer of the group. `DIVIDE` means that the reach may end
        inside the batch, whose events must then be handled singly."""
        spans_partitions = cause.is_batch and consumer_partition == ALL_PARTITIONS
        if spans_partitions and self.partition != ALL_PARTITIONS:
            # It is unknown which events of the batch are in the partition of this reach.
            return Action.DIVIDE if cause.first <= self.point else Action.MAKE
        if self._covers(cause.last):
            return Action.SKIP
        return Action.DIVIDE if self._covers(cause.first) else Action.MAKE

    def _covers(self, point: bytes) -> bool:
        """Whether this event is within the reach. Across partitions, only times can be compared."""
        event, end = _event_at(point), _event_at(self.point)
        if event.partition == end.partition:
            return event.timestamp_us <= end.timestamp_us and event.position <= end.position
        return self.partition == ALL_PARTITIONS and event.timestamp_us <= end.timestamp_us


def cancellation_by_others(rows: Rows, new_row: Row, cause: Stamp) -> Action:
    """The action for a cancellation. `new_row` belongs to the consumer that requests it, and the group's
    other rows for that name decide."""
    prefix, partition = new_row.key[:GROUP_KEY_BYTES], _partition_in(new_row.key)
    others = [unpacked_row(rows[key]) for key in rows if key.startswith(prefix) and key != new_row.key]
    return _action_by(_reaches_of(others, partition), cause, partition)


def setting_by_others(rows: Rows, new_row: Row, cause: Stamp) -> Action:
    """Like `cancellation_by_others`, for setting a timer that the stream may have forgotten."""
    superseded_key = _superseded_key(new_row)
    prefixes = new_row.key[:GROUP_KEY_BYTES], superseded_key
    others = [unpacked_row(rows[key]) for key in rows if key.startswith(prefixes) and key != new_row.key]
    imported = _reaches_of(row for row in others if row.key.startswith(superseded_key))
    return _action_by([*imported, *_superseded_in(others)], cause, _partition_in(new_row.key))


def _action_by(reaches: Iterable[Reach], cause: Stamp, partition: int) -> Action:
    actions = {reach.action_for(cause, partition) for reach in reaches}
    if Action.SKIP in actions:
        return Action.SKIP
    return Action.DIVIDE if Action.DIVIDE in actions else Action.MAKE


def _reaches_of(rows: Iterable[Row], partition: int = ALL_PARTITIONS) -> Iterator[Reach]:
    """The reach in each row's `cancelled` stamp. An ordered group's stamp has a position in every
    partition, so it gives an exact reach for `partition`, if that is passed."""
    for row in rows:
        key, stamp = row.key[:GROUP_KEY_BYTES], row.cancelled
        has_position = partition < len(stamp.after)
        if has_position:
            point = point_of(_event_at(stamp.newest).timestamp_us, partition, stamp.after[partition])
            yield Reach(key, partition, point)
        elif stamp != NEVER:
            yield Reach(key, _partition_in(row.key), stamp.newest)


def _superseded_in(rows: Iterable[Row]) -> Iterator[Reach]:
    """For each row, the reach of the superseded changes: it ends just before the row's last change."""
    for row in rows:
        timestamp_us, partition, position = _event_at(row.changed.first)
        # Both are 0 in a row without a change, such as an imported one.
        if timestamp_us and position:
            point = point_of(timestamp_us - 1, partition, position - 1)
            yield Reach(_superseded_key(row), _partition_in(row.key), point)


def _superseded_key(row: Row) -> bytes:
    """The key of the row's reach of superseded changes. It differs from the key for its cancellations."""
    return blake2b(row.key[:GROUP_KEY_BYTES], digest_size=GROUP_KEY_BYTES).digest()


def _partition_in(key: bytes) -> int:
    """A row's key is a digest of the group and the name, followed by the consumer's partition."""
    return int.from_bytes(key[GROUP_KEY_BYTES:]) & ~_IMPORTED


# -- export, import and restore


def packed_reaches(reaches: Iterable[Reach]) -> bytes:
    """Encode reaches for a request or a result."""
    return b"".join([_REACH.pack(*reach) for reach in reaches])


def reaches_in(packed: bytes) -> list[Reach]:
    """The inverse of `packed_reaches`."""
    return [Reach(*each) for each in _REACH.iter_unpack(packed[: len(packed) - len(packed) % _REACH.size])]


def exported(rows: Rows, *, may_have_forgotten: bool) -> bytes:
    """The packed reaches of all rows, for an export. If there are too many, those of cancellations are
    kept. Superseded changes matter only if the stream `may_have_forgotten` timers."""
    unpacked = list(map(unpacked_row, rows.values()))
    superseded = _superseded_in(unpacked) if may_have_forgotten else ()
    return packed_reaches([*superseded, *_reaches_of(unpacked)][-HISTORY_MAX:])


def salvaged(rows: Rows, is_settled: Callable[[bytes], bool]) -> bytes:
    """The packed reaches that a restore can take from rows written after its point. `is_settled` says, by
    name key, that the name's timer has not changed since that point. Any later cancellation of that name
    has then found no timer, so it can safely count as made. Imported rows (`NO_NAME`) are all taken."""
    unpacked = map(unpacked_row, rows.values())
    return packed_reaches(
        _reaches_of(row for row in unpacked if row.name_key == NO_NAME or is_settled(row.name_key))
    )


def with_imported(rows: Rows, reaches: bytes) -> Rows:
    """The rows with these packed reaches added. An existing reach never moves back."""
    new: dict[bytes, Row] = {}
    for group_key, partition, point in reaches_in(reaches):
        key = group_key + (partition | _IMPORTED).to_bytes(2)
        row = new.get(key) or row_with_key(rows, key)
        new[key] = row._replace(cancelled=Stamp(newest=max(row.cancelled.newest, point)))
    return with_rows(rows, list(new.values()))
