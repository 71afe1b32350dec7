"""Finds out, before an import's first write, which rows of the input their streams already have.

Times never decrease in a partition, so an import with `--keep-times` could fail midway. A row is
*old* if its partition already has an event of that time or later. That is harmless if the row is stored.
Otherwise the row is *late*, and `checking` can reject the input in advance.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from contextlib import aclosing, suppress
from functools import partial
from typing import NamedTuple

from allsource.cli.event_text.records import Place
from allsource.cli.transfer.destination import Destination
from allsource.cli.transfer.export_format.lines import Stored
from allsource.cli.transfer.inputs.events import is_derived
from allsource.cli.transfer.stream_state.deleted_copies import COPY_KEY_BYTES
from allsource.cli.transfer.stream_state.deletions import copy_key
from allsource.client import AccessDenied
from allsource.storage.concurrency.tasks import for_each
from allsource.storage.model.partition import partition_of

_ID_BYTES = 16
_OLD_ROW = struct.Struct("<16s3q")
"""An old row: its id, its time, and the two numbers of its `Place` in the input."""


class LateRow(NamedTuple):
    """The first late row of a stream."""

    place: Place
    time_us: int
    partition: int
    earliest_us: int
    """The earliest time of the stream's late rows."""
    has_deletions: bool
    """Whether the stream's first events are deleted."""
    may_be_deleted: bool
    """Whether the row may be missing only because it was deleted."""


class StoredRows:
    """Call `add` with each row, and then `read`, which fills in `complete`, `shared` and `late`. They omit
    a stream that is deleted forever or that the user may not read; the append reports any error for it."""

    def __init__(self) -> None:
        self.complete: set[str] = set()
        """The streams that have all their rows."""
        self.shared: set[str] = set()
        """The streams in which this input's new rows join those of another input, for the report."""
        self.late: list[LateRow] = []
        self._ids: dict[str, bytearray] = {}
        self._old: dict[str, bytearray] = {}
        self._types: set[str] = set()

    def add(self, item: Stored, *, is_old: bool) -> None:
        """Remember a row's id, and also its time and line if it is old."""
        self._ids.setdefault(item.stream, bytearray()).extend(item.event.id)
        self._types.add(item.event.type)
        if is_old:
            packed = _OLD_ROW.pack(item.event.id, item.timestamp_us, *item.place)
            self._old.setdefault(item.stream, bytearray()).extend(packed)

    async def read(self, destination: Destination) -> None:
        await for_each(list(self._ids), partial(self._read_stream, destination))

    async def _read_stream(self, destination: Destination, stream: str) -> None:
        """Read a stream, and match its events with the rows by id. An undeleted event has a new id,
        which begins with the `copy_key` of the row's id."""
        ids, old = set(_split(self._ids.pop(stream))), self._old.pop(stream, b"")
        found, undeleted, is_shared = set[bytes](), set[bytes](), False
        with suppress(AccessDenied):
            if (head := await destination.head(stream)) is None:
                return
            has_deletions = head.first_version > 1
            ids_by_copy_key = {copy_key(stream, each): each for each in ids} if has_deletions else {}
            async with aclosing(destination.events(stream, head.first_version, head.version)) as events:
                async for event in events:
                    if event.id in ids:
                        found.add(event.id)
                    elif original := ids_by_copy_key.get(event.id[:COPY_KEY_BYTES]):
                        undeleted.add(original)
                    elif is_derived(event.id) and event.type in self._types:
                        # A row of another input. A timer's event has a similar id, so the type must fit.
                        is_shared = True
                    # Without old rows, none can be late, so the rest of a shared stream does not matter.
                    if len(found) == len(ids) or (is_shared and not old):
                        break
            if len(found) == len(ids):
                self.complete.add(stream)
            elif is_shared:
                self.shared.add(stream)
            partition = partition_of(stream, destination.partitions)
            if late := _late_row(old, found | undeleted, partition, has_deletions=has_deletions):
                self.late.append(late)


def _split(ids: bytearray) -> Iterator[bytes]:
    packed = bytes(ids)
    return (packed[at : at + _ID_BYTES] for at in range(0, len(packed), _ID_BYTES))


def _late_row(
    old: bytes | bytearray, found: set[bytes], partition: int, *, has_deletions: bool
) -> LateRow | None:
    """The stream's first late row. With deletions, a missing row before a stored one counts as deleted."""
    rows = list(_OLD_ROW.iter_unpack(old))  # each is (id, time, line, item)
    present = [at for at, (id_, _, _, _) in enumerate(rows) if id_ in found]
    start = max(present, default=0) if has_deletions else 0
    missing = [(time_us, place) for id_, time_us, *place in rows[start:] if id_ not in found]
    if not missing:
        return None
    first_us, place = missing[0]
    earliest_us = min(time_us for time_us, _ in missing)
    may_be_deleted = has_deletions and not present
    return LateRow(Place(*place), first_us, partition, earliest_us, has_deletions, may_be_deleted)
