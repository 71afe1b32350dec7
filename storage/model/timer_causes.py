"""Which changes of a timer a handler has already made, when its events are delivered again.

A timer is recognized by the id of its event. A cancellation has no such id, and a handler that makes only
the last change of a batch sets other timers when the batch is divided. So the client library sends the
`Cause` of each change, and a stream's record has a row for each name and consumer with the causes of the
last changes. A change is skipped only if that consumer has made it, or if the timer that it would cancel
belongs to a later event and has fired.

The rows are a string of fixed-size values, oldest first, as in `timer_history`.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from enum import Enum, auto
from hashlib import blake2b
from typing import NamedTuple

from allsource.storage.model.timer_history import offset_of
from allsource.storage.model.timers import HISTORY_MAX, KEY_BYTES, POINT_BYTES, Cause

_STAMP = struct.Struct(f">{POINT_BYTES}s{POINT_BYTES}sI")
_ROW = struct.Struct(f">{KEY_BYTES}s{_STAMP.size}s{KEY_BYTES}s{_STAMP.size}s{KEY_BYTES}s?")
_NEVER = bytes(_STAMP.size)
NO_TIMER = bytes(KEY_BYTES)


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


class Row(NamedTuple):
    """The last changes that one consumer made to one name. A stamp is a packed `Cause`."""

    key: bytes
    changed: bytes = _NEVER
    """The stamp of the last change."""
    timer: bytes = NO_TIMER
    """The digest of the timer that this change has set."""
    cancelled: bytes = _NEVER
    """The stamp of the latest cancellation, even if that found no timer."""
    displaced: bytes = NO_TIMER
    """The digest of a timer that gave way to a change which may precede it. It is set again in its turn."""
    has_displaced_fired: bool = False

    def cancellation(self, cause: Cause, current: Current, *, has_events: bool) -> Action:
        """The action for a cancellation that may be a repetition. `has_events` says that its append has new
        events, besides those that an earlier delivery has stored."""
        if not (current.is_pending or current.has_fired) or self.is_after(cause, current):
            return Action.MAKE
        if has_events:
            return Action.MAKE if cause.first == cause.last else Action.DIVIDE
        if not _follows(cause, self.cancelled):
            return Action.SKIP if _is_covered(cause, self.cancelled) else Action.DIVIDE
        return Action.SKIP if current.has_fired and self.is_before(cause, current) else Action.MAKE

    def is_after(self, cause: Cause, current: Current) -> bool:
        """Whether the consumer has set the current timer, and a change with this cause follows that."""
        return current.digest == self.timer and _follows(cause, self.changed)

    def is_before(self, cause: Cause, current: Current) -> bool:
        """Whether the consumer has set the current timer, and a change with this cause may precede that."""
        return current.digest == self.timer and _is_covered(cause, self.changed)

    def owes(self, cause: Cause, digest: bytes) -> bool:
        """Whether this timer was displaced, and its turn has come."""
        return digest == self.displaced and _follows(cause, self.changed)

    def seen_again(self, cause: Cause, digest: bytes) -> Row:
        """The row after the repetition of a timer. In a batch that is cut differently, that shows which
        changes follow the timer."""
        is_cut_again = _STAMP.unpack(self.changed)[:2] != (cause.first, cause.last)
        if digest == self.timer and is_cut_again and not _follows(cause, self.changed):
            return self._replace(changed=_stamp_of(cause))
        return self

    def after_change(self, cause: Cause, before: Current, digest: bytes = NO_TIMER) -> Row:
        """The row after the timer with this digest was set, or else after a cancellation."""
        row = self._replace(changed=_stamp_of(cause), timer=digest)
        if digest == NO_TIMER and not _is_covered(cause, self.cancelled):
            row = row._replace(cancelled=row.changed)
        if (
            (before.is_pending or before.has_fired)
            and self.is_before(cause, before)
            and digest != self.timer
        ):
            return row._replace(displaced=self.timer, has_displaced_fired=before.has_fired)
        return row.settled() if digest == self.displaced != NO_TIMER else row

    def settled(self) -> Row:
        """The row without its displaced timer."""
        return self._replace(displaced=NO_TIMER, has_displaced_fired=False)


def _stamp_of(cause: Cause) -> bytes:
    return _STAMP.pack(cause.first, cause.last, cause.step)


def _follows(cause: Cause, stamp: bytes) -> bool:
    """Whether the handler makes this change after the other one, however the batches are cut."""
    first, last, step = _STAMP.unpack(stamp)
    return bool(cause.first > last or ((cause.first, cause.last) == (first, last) and cause.step > step))


def _is_covered(cause: Cause, stamp: bytes) -> bool:
    """Whether the change may precede the other one, and has no event that is newer than all of its."""
    return not _follows(cause, stamp) and cause.last <= _STAMP.unpack(stamp)[1]


def row_in(rows: bytes, cause: Cause, name_key: bytes) -> Row:
    """The row of a name and a consumer, or an empty one."""
    key = blake2b(cause.consumer + name_key, digest_size=KEY_BYTES).digest()
    at = offset_of(rows, key, _ROW.size)
    return Row(key) if at < 0 else Row(*_ROW.unpack_from(rows, at))


def with_rows(rows: bytes, new: Sequence[Row]) -> bytes:
    """The rows with new ones, which replace those of their keys."""
    for row in new:
        if (at := offset_of(rows, row.key, _ROW.size)) >= 0:
            rows = rows[:at] + rows[at + _ROW.size :]
    return (rows + b"".join([_ROW.pack(*row) for row in new]))[-HISTORY_MAX * _ROW.size :]


def without_displaced(rows: bytes) -> bytes:
    """The rows after a deletion, which no displaced timer outlasts."""
    return b"".join([_ROW.pack(*Row(*each).settled()) for each in _ROW.iter_unpack(rows)])
