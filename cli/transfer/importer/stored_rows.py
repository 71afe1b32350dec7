"""Finds out, before an import's first write, which rows of the input their streams already have.

Times never decrease in a partition, so an import with `--keep-times` could fail midway at an old row. A row
is *passed* if its partition already has an event of that time or later. That is harmless if the row is
stored. Otherwise the row is *late*, and `checking` can reject the input in advance.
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
_PASSED = struct.Struct("<16s3q")
"""A passed row: its id, its time, and the two numbers of its `Place` in the input."""


class LateRow(NamedTuple):
    """The first late row of a stream."""

    place: Place
    time_us: int
    partition: int
    earliest_us: int
    """The earliest time of the stream's late rows."""
    has_lost: bool
    """Whether the stream's first events are deleted."""
    may_be_lost: bool
    """Whether the row may be missing only because it was deleted."""


class StoredRows:
    """Call `add` with each row, and then `read`, which fills in `complete`, `shared` and `late`. They omit
    a stream that is deleted forever or that the user may not read; the append reports any error for it."""

    def __init__(self) -> None:
        self.complete: set[str] = set()
        """The streams that have all their rows."""
        self.shared: set[str] = set()
        """The streams that lack a row of this input, and seem to have a row of another: an event with a
        derived id that this input lacks. A timer's event has a similar id, so only the input's types
        count."""
        self.late: list[LateRow] = []
        self._ids: dict[str, bytearray] = {}
        self._passed: dict[str, bytearray] = {}
        self._types: set[str] = set()

    def add(self, item: Stored, *, is_passed: bool) -> None:
        """Remember a row's id, and also its time and line if it is passed."""
        self._ids.setdefault(item.stream, bytearray()).extend(item.event.id)
        self._types.add(item.event.type)
        if is_passed:
            packed = _PASSED.pack(item.event.id, item.timestamp_us, *item.place)
            self._passed.setdefault(item.stream, bytearray()).extend(packed)

    async def read(self, destination: Destination) -> None:
        await for_each(list(self._ids), partial(self._read_stream, destination))

    async def _read_stream(self, destination: Destination, stream: str) -> None:
        """Read a stream, and match its events with the rows by id. An undeleted event has a new id,
        which begins with the `copy_key` of the row's id."""
        ids, passed = set(_split(self._ids.pop(stream))), self._passed.pop(stream, b"")
        found, copied, is_shared = set[bytes](), set[bytes](), False
        with suppress(AccessDenied):
            if (head := await destination.head(stream)) is None:
                return
            has_lost = head.first_version > 1
            copies = {copy_key(stream, each): each for each in ids} if has_lost else {}
            async with aclosing(destination.events(stream, head.first_version, head.version)) as events:
                async for event in events:
                    if event.id in ids:
                        found.add(event.id)
                    elif original := copies.get(event.id[:COPY_KEY_BYTES]):
                        copied.add(original)
                    elif is_derived(event.id) and event.type in self._types:
                        is_shared = True
                    # Without passed rows, none can be late, so it is enough to know that the stream is
                    # shared.
                    if len(found) == len(ids) or (is_shared and not passed):
                        break
            if len(found) == len(ids):
                self.complete.add(stream)
            elif is_shared:
                self.shared.add(stream)
            partition = partition_of(stream, destination.partitions)
            self.late += _late_row(passed, found | copied, partition, has_lost=has_lost)


def _split(ids: bytearray) -> Iterator[bytes]:
    packed = bytes(ids)
    return (packed[at : at + _ID_BYTES] for at in range(0, len(packed), _ID_BYTES))


def _late_row(
    passed: bytes | bytearray, found: set[bytes], partition: int, *, has_lost: bool
) -> list[LateRow]:
    """The stream's first late row, as a list of at most one. If the stream's first events are deleted
    (`has_lost`), a missing row before a stored one counts as deleted and not as late."""
    rows = list(_PASSED.iter_unpack(passed))  # each is (id, time, line, item)
    present = [at for at, (id_, _, _, _) in enumerate(rows) if id_ in found]
    start = max(present, default=0) if has_lost else 0
    if not (missing := [row for row in rows[start:] if row[0] not in found]):
        return []
    _, time_us, *place = missing[0]
    earliest_us = min(row[1] for row in missing)
    may_be_lost = has_lost and not present
    return [LateRow(Place(*place), time_us, partition, earliest_us, has_lost, may_be_lost)]
