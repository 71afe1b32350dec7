"""The history in a timer record: what became of the newest timer of each name (rule 123).

It is a string of fixed-size rows, oldest first. An append decodes only the rows of the names that it
changes, because it may concern a thousand streams with full histories.

A *key* is a short digest. A `Place` identifies an append by its log index and its number in the entry.
"""

import struct
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from allsource.storage.model.entry import Place
from allsource.storage.model.timers import HISTORY_MAX, KEY_BYTES

NOWHERE = Place(0, 0)
"""No place, or an unknown one. Real log indexes start at 1."""
HERE = Place(0, 1)
"""Stands for the place of the record that holds it, which is unknown until the record is written."""

_PLACE = struct.Struct(">QI")
_ROW = struct.Struct(f">{KEY_BYTES}s{KEY_BYTES}s{KEY_BYTES}s{_PLACE.size}s{_PLACE.size}s?")
_PACKED_HERE = b"\xffthis record"
"""The packed form of `HERE`. `placed` finds it by a plain search: it cannot overlap itself, and is too long
to occur by chance."""
_NO_KEY = bytes(KEY_BYTES)
assert len(_PACKED_HERE) == _PLACE.size


class HistoryRow(NamedTuple):
    """What became of the newest timer of a name."""

    name_key: bytes
    id_key: bytes = b""
    """The key of the id that the caller gave its event."""
    due_key: bytes = b""
    """The key of its time or delay."""
    set_at: Place = NOWHERE
    """Where it was set. If that was before the history begins, this is `NOWHERE`, and `id_key` and
    `due_key` are empty."""
    ended_at: Place = NOWHERE
    """Where it fired or was cancelled; `NOWHERE` while it is pending."""
    has_fired: bool = False


def packed(rows: Iterable[HistoryRow]) -> bytes:
    """The history with these rows."""
    return b"".join(
        [
            _ROW.pack(name, event_id, due, _packed_place(set_at), _packed_place(ended_at), has_fired)
            for name, event_id, due, set_at, ended_at, has_fired in rows
        ]
    )


def rows_in(history: bytes) -> list[HistoryRow]:
    """All rows."""
    return [_row_at(history, at) for at in range(0, len(history), _ROW.size)]


def row_in(history: bytes, name_key: bytes) -> HistoryRow:
    """The row of a name, or one in which nothing is known."""
    at = offset_of(history, name_key)
    return HistoryRow(name_key) if at < 0 else _row_at(history, at)


def newest(history: bytes, count: int) -> bytes:
    """The last `count` rows."""
    return history[-count * _ROW.size :]


def placed(history: bytes, place: Place) -> bytes:
    """The history with this place instead of `HERE`."""
    return history.replace(_PACKED_HERE, _PLACE.pack(*place))


def with_rows(history: bytes, new: Sequence[HistoryRow]) -> tuple[bytes, bytes, HistoryRow | None]:
    """Add rows, which replace those of the same names, and evict the oldest beyond `HISTORY_MAX`.

    Returns the new history, the packed rows of the timers that were replaced or evicted, and the newest
    evicted row.
    """
    replaced = []
    for row in new:
        if (at := offset_of(history, row.name_key)) >= 0:
            # An old row with the same setting describes the same timer, which is then only updated.
            if not history.startswith(setting_of(row), at):
                replaced.append(history[at : at + _ROW.size])
            history = history[:at] + history[at + _ROW.size :]
    history += packed(new)
    excess = max(0, len(history) - HISTORY_MAX * _ROW.size)
    newest_evicted = _row_at(history, excess - _ROW.size) if excess else None
    return history[excess:], history[:excess] + b"".join(replaced), newest_evicted


def setting_of(row: HistoryRow) -> bytes:
    """A row's *setting*: the keys of name, event id and due time, which together identify its timer."""
    return row.name_key + row.id_key + row.due_key


def name_key_in(setting: bytes) -> bytes:
    return setting[:KEY_BYTES]


def settings_in(history: bytes) -> list[bytes]:
    """The settings of all rows, except those whose `id_key` is empty (packed as `_NO_KEY`)."""
    return [
        history[at : at + 3 * KEY_BYTES]
        for at in range(0, len(history), _ROW.size)
        if not history.startswith(_NO_KEY, at + KEY_BYTES)
    ]


def offset_of(rows: bytes, key: bytes, size: int = _ROW.size) -> int:
    """The offset of the row that begins with this key, or -1."""
    at = rows.find(key)
    # Skip matches that are not at the start of a row.
    while at > 0 and at % size:
        at = rows.find(key, at + 1)
    return at


def _row_at(history: bytes, at: int) -> HistoryRow:
    name, event_id, due, set_at, ended_at, has_fired = _ROW.unpack_from(history, at)
    if event_id == _NO_KEY:
        event_id = due = b""
    return HistoryRow(name, event_id, due, _place_in(set_at), _place_in(ended_at), has_fired)


def _packed_place(place: Place) -> bytes:
    return _PACKED_HERE if place == HERE else _PLACE.pack(*place)


def _place_in(raw: bytes) -> Place:
    return HERE if raw == _PACKED_HERE else Place(*_PLACE.unpack(raw))
