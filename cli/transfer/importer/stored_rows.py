"""Compares the rows of an input with their streams before they are written, by `row_rules`.

A file is compared at once. A pipe and an export are compared in batches, each before its first write.

Times never decrease in a partition, so an import with `--keep-times` could fail midway. A row is
*old* if its partition already has an event of that time or later. That is harmless if the row is stored or
deleted. Otherwise the row is *late*, and `checking` can reject the input in advance.
"""

from __future__ import annotations

import asyncio
import struct
from collections import defaultdict
from collections.abc import Container, Iterable, Iterator
from contextlib import aclosing, suppress
from typing import NamedTuple

from allsource.cli.event_text.event_fields import Fields
from allsource.cli.event_text.records import Place
from allsource.cli.transfer.destination import Destination, Head
from allsource.cli.transfer.export_format.lines import Stored
from allsource.cli.transfer.importer.options import Options
from allsource.cli.transfer.importer.row_rules import Held, Loss, Row, StreamRules, is_copy
from allsource.cli.transfer.inputs.events import EventReader, IdSource, content_digest
from allsource.cli.transfer.inputs.id_field import is_from_field
from allsource.client import AccessDenied, Event
from allsource.storage.concurrency.tasks import for_each
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.partition import partition_of
from allsource.storage.model.stream_names.snapshots import is_snapshot_stream

_ROW = struct.Struct("<16sB6q")
"""A `Row`, packed to save memory. It begins with the id."""


class LateRow(NamedTuple):
    """The first late row of a stream."""

    place: Place
    time_us: int
    partition: int
    earliest_us: int
    """The earliest time of the stream's late rows."""


class StoredRows:
    """Call `add` with each row of a batch, and then `compare`. It passes over a stream that is deleted
    forever or that the user may not read; the append reports any error for it."""

    def __init__(self, options: Options, id_field: str | None = None) -> None:
        self.late: list[LateRow] = []
        self.last_place = Place(0)
        """Where the last row is in the input."""
        self._options, self._id_field = options, id_field
        self._rows: defaultdict[str, bytearray] = defaultdict(bytearray)
        self._types: set[str] = set()
        self._has_contents = False
        """Whether any row has a digest to compare."""
        self._rules: dict[str, StreamRules] = {}
        """The streams of earlier batches."""
        self._deleted: dict[str, set[bytes]] = {}
        self._first_versions: dict[str, int] = {}
        """For each stream that had lost events when it was compared, its first version then."""
        self._losses: dict[int, dict[str, tuple[int, int]]] = {}
        """By partition and stream, the time of the last deletion and the lowest erased version, or 0."""
        self._reading_losses = asyncio.Lock()
        self._is_field_known = False
        """Whether the store has shown an id from `id_field`."""

    def add(self, item: Stored, reader: EventReader, fields: Fields, *, is_old: bool = False) -> None:
        """Remember the row that `reader` has just read from these fields."""
        event, content = item.event, 0
        if reader.id_source != IdSource.DERIVED and event.data:  # an erased line equals any event
            # A CloudEvent that is delivered again may have other attributes, such as `traceparent`.
            content = content_digest(event, item.labels, with_metadata="specversion" not in fields)
            self._has_contents = True
        whole_row, other_id = hash(event.data) if reader.wraps else 0, hash(reader.other_id(item, fields))
        time_us = item.timestamp_us if is_old else 0
        self._rows[item.stream] += _ROW.pack(
            event.id, reader.id_source, content, whole_row, other_id, time_us, *item.place
        )
        self._types.add(event.type)
        self.last_place = item.place

    def add_exported(self, item: Stored) -> None:
        """Remember an event of an export, with its original time if that was read."""
        packed = _ROW.pack(item.event.id, IdSource.EXPORT, 0, 0, 0, item.timestamp_us, *item.place)
        self._rows[item.stream] += packed

    def is_deleted(self, item: Stored, first_version: int) -> bool | None:
        """Whether a missing row is a lost event. None if its stream, which now begins at `first_version`,
        has lost events since it was compared."""
        if item.event.id in self._deleted.get(item.stream, ()):
            return True
        return False if self._first_versions.get(item.stream) == first_version else None

    async def compare(self, destination: Destination, *, is_last: bool, imported_lines: int = 0) -> None:
        """Apply the rules to the batch, and fill in `late`. Raises `StreamMismatch` if the user must
        choose. `imported_lines` is how many lines an earlier import has stored."""
        if not self._rows:
            return
        destination.finds_kept_ids = self._options.keep_ids is not False
        errors = []

        async def compare_stream(stream: str) -> None:
            rows = self._rows.pop(stream)
            with suppress(AccessDenied):
                if rules := self._rules.get(stream) or await self._read(destination, stream, rows, is_last):
                    await self._apply(destination, rules, rows, imported_lines)
                    if rules.relies_on_field:
                        errors.append(rules.relies_on_field)

        await for_each(list(self._rows), compare_stream)
        if errors and not self._is_field_known:
            raise errors[0]

    async def find_late(self, destination: Destination) -> None:
        """Only fill in `late`, for the old events of an export. The import decides on its deleted events
        later, so here a missing event counts as deleted unless it follows a present one."""

        async def find(stream: str) -> None:
            rows = self._rows.pop(stream)
            with suppress(AccessDenied):
                if rules := await self._read(destination, stream, rows, is_last=True):
                    present = rules.match(_unpacked(rows))
                    if rules.loss is not None:
                        found = (at for at, row in enumerate(_unpacked(rows)) if row.id in present)
                        rows = rows[max(found) * _ROW.size :] if present else bytearray()
                    self._note_late(destination, stream, _unpacked(rows, without=present))

        await for_each(list(self._rows), find)

    async def _apply(
        self, destination: Destination, rules: StreamRules, rows: bytearray, imported_lines: int
    ) -> None:
        stream, present = rules.stream, rules.match(_unpacked(rows))
        known: Container[bytes] = present
        if rules.loss is not None and not is_snapshot_stream(stream):
            first_version = self._first_versions[stream]
            found = await destination.parts_from(stream, (row.id for row in _unpacked(rows, present)))
            parts = {
                id_: min(part.last + 1, first_version) - part.first
                for id_, part in found.items()
                if part.first < first_version
            }
            self._is_field_known |= any(map(self._is_from_field, parts))
            keeps_ids = stream in destination.with_kept_ids
            deleted = rules.deleted(
                list(_unpacked(rows)), present, parts, keeps_ids=keeps_ids, imported_lines=imported_lines
            )
            self._deleted.setdefault(stream, set()).update(deleted)
            known = deleted.union(present)
        rules.check_new(_unpacked(rows, without=known))
        if self._options.keep_times:
            self._note_late(destination, stream, _unpacked(rows, without=known))

    def _note_late(self, destination: Destination, stream: str, missing: Iterable[Row]) -> None:
        if old := [row for row in missing if row.time_us]:
            partition = partition_of(stream, destination.partitions)
            self.late.append(LateRow(old[0].place, old[0].time_us, partition, min(r.time_us for r in old)))

    def _is_from_field(self, event_id: bytes) -> bool:
        return self._id_field is not None and is_from_field(event_id, self._id_field)

    async def _read(
        self, destination: Destination, stream: str, rows: bytearray, is_last: bool
    ) -> StreamRules | None:
        """Read a stream before the import writes to it. None if it is deleted forever.

        A repeated import finds its first rows stored in their order. Those are removed from `rows` at once,
        so that their events take no memory.
        """
        if (head := await destination.head(stream)) is None:
            return None
        rules = StreamRules(stream, self._options, self._id_field, self._types)
        if head.first_version > 1:
            rules.loss = await self._loss_of(destination, stream, head)
            self._first_versions[stream] = head.first_version
        hashes: set[int] = set()
        async with aclosing(destination.events(stream, head.first_version, head.version)) as events:
            async for event in events:
                self._is_field_known = self._is_field_known or self._is_from_field(event.id)
                if rules.loss is None and rows.startswith(event.id):
                    row = Row._make(_ROW.unpack_from(rows))
                    rules.check_present(row, _held(event, is_compared=bool(row.content)))
                    del rows[: _ROW.size]
                    if is_last and not rows:
                        break
                elif not is_last or is_copy(event.id):
                    rules.hold(event.id, _held(event, is_compared=self._has_contents))
                else:
                    hashes = hashes or _hashes_in(rows)
                    if hashes.isdisjoint((hash(event.id), hash(event.data))):
                        rules.count(event.id, _held(event, is_compared=False))
                    else:
                        rules.hold(event.id, _held(event, is_compared=self._has_contents))
        if not is_last:
            self._rules[stream] = rules
        return rules

    async def _loss_of(self, destination: Destination, stream: str, head: Head) -> Loss:
        partition, lost = partition_of(stream, destination.partitions), head.first_version - 1
        async with self._reading_losses:
            if stream not in self._losses.get(partition, ()):
                self._losses[partition] = await _losses_in(destination, partition)
        until_us, first_erased = self._losses[partition].get(stream, (NUMBER_MAX, 0))
        return Loss(lost, has_erased=0 < first_erased <= lost, until_us=until_us)


def _unpacked(rows: bytearray, without: Container[bytes] = ()) -> Iterator[Row]:
    """The rows, except those with these ids."""
    return (Row._make(values) for values in _ROW.iter_unpack(rows) if values[0] not in without)


def _hashes_in(rows: bytearray) -> set[int]:
    """The hashes of the ids and the data by which an event can be related to one of the rows."""
    return {each for row in _unpacked(rows) for each in (hash(row.id), row.whole_row, row.other_id) if each}


async def _losses_in(destination: Destination, partition: int) -> dict[str, tuple[int, int]]:
    """By stream, the time of its last deletion record, and its lowest erased version or 0."""
    losses: dict[str, tuple[int, int]] = {}
    for record in (await destination.records(partition)).records:
        _, earlier = losses.get(record.stream, (0, 0))
        lowest = [low for low, _ in record.state.erased[:1] + record.erased_deleted[:1]]
        losses[record.stream] = record.timestamp_us, min(filter(None, [earlier, *lowest]), default=0)
    return losses


def _held(event: Event, *, is_compared: bool) -> Held:
    contents: tuple[int, ...] = ()
    if is_compared and event.data:
        contents = (content_digest(event, event.labels),)
        if event.metadata:  # a row without metadata loses nothing if the event has some
            contents += (content_digest(event, event.labels, with_metadata=False),)
    return Held(event.type, hash(event.data), event.erased, contents)
