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

import msgspec

from allsource.cli.event_text.event_fields import Fields, text_of_value
from allsource.cli.event_text.records import Place
from allsource.cli.transfer.destination import Destination, Head
from allsource.cli.transfer.export_format.lines import Stored
from allsource.cli.transfer.importer.options import Options
from allsource.cli.transfer.importer.row_rules import VALUE_END, Held, Loss, Row, StreamRules, is_copy
from allsource.cli.transfer.inputs.events import (
    EventReader,
    IdSource,
    comparable,
    content_digest,
    follows,
    is_derived,
)
from allsource.cli.transfer.inputs.foreign import value_at
from allsource.cli.transfer.inputs.id_field import field_id, id_value, is_from_field, plain
from allsource.client import AccessDenied, Event, InvalidRequest
from allsource.node.http import rawjson
from allsource.storage.concurrency.tasks import for_each
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.partition import partition_of
from allsource.storage.model.stream_names.snapshots import is_snapshot_stream

_ROW = struct.Struct("<16sB7q")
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
        self._values = bytearray()
        self._type_field: str | None = None
        self._has_data = False
        """Whether a row has a field `data`. Without one, any import has stored the whole row."""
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
        self._type_field, start = reader.type_field, len(self._values)
        if reader.id_source == IdSource.FIELD:
            self._values += reader.id_value.encode(errors="surrogatepass") + VALUE_END
        self._has_data |= not self._type_field or "data" in fields
        whole_row = hash(event.data) if self._type_field else 0
        if not whole_row and reader.id_source == IdSource.DERIVED:
            whole_row = hash((event.type, event.data))
        other_id = hash(reader.other_id(item, fields))
        time_us = item.timestamp_us if is_old else 0
        self._rows[item.stream] += _ROW.pack(
            event.id, reader.id_source, content, whole_row, other_id, start, time_us, *item.place
        )
        self._types.add(event.type)
        self.last_place = item.place

    def add_exported(self, item: Stored) -> None:
        """Remember an event of an export, with its original time if that was read."""
        packed = _ROW.pack(item.event.id, IdSource.EXPORT, 0, 0, 0, 0, item.timestamp_us, *item.place)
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
                    await self._apply(destination, rules, rows, imported_lines, is_last)
                    if rules.relies_on_field:
                        errors.append(rules.relies_on_field)

        await for_each(list(self._rows), compare_stream)
        if not self._rows:
            self._values.clear()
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
        self,
        destination: Destination,
        rules: StreamRules,
        rows: bytearray,
        imported_lines: int,
        is_last: bool,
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
        rules.check_new(_unpacked(rows, without=known), is_last=is_last)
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
        rules = StreamRules(stream, self._options, self._id_field, self._types, self._values)
        if head.first_version > 1:
            rules.loss = await self._loss_of(destination, stream, head)
            self._first_versions[stream] = head.first_version
        hashes, previous, is_new = set[int](), b"", self._options.new_events
        async with aclosing(destination.events(stream, head.first_version, head.version)) as events:
            async for event in events:
                self._is_field_known = self._is_field_known or self._is_from_field(event.id)
                if rules.loss is None and rows.startswith(event.id):
                    row, previous = Row._make(_ROW.unpack_from(rows)), event.id
                    rules.check_present(row, self._held(event, (), is_compared=bool(row.content)))
                    del rows[: _ROW.size]
                    if is_last and not rows and not is_new:
                        break
                    continue
                if is_new and previous and not self._id_field and follows(event, previous):
                    rules.continued.add(previous)
                keys = event.id, event.data, (event.type, event.data), self._id_now(event)
                related = tuple(map(hash, keys))
                hashes = hashes or {each for row in _unpacked(rows) for each in row.hashes if each}
                if not is_last or is_copy(event.id) or not hashes.isdisjoint(related) or event.erased:
                    rules.hold(event.id, self._held(event, related, is_compared=self._has_contents))
                    previous = event.id if not is_last or related[0] in hashes else previous
                else:
                    rules.count(event.id, self._held(event, related, is_compared=False))
        if not is_last:
            self._rules[stream] = rules
        return rules

    def _held(self, event: Event, hashes: tuple[int, ...], *, is_compared: bool) -> Held:
        contents: tuple[int, ...] = ()
        if is_compared and event.data:
            contents = (content_digest(event, event.labels),)
            if event.metadata:  # a row without metadata loses nothing if the event has some
                contents += (content_digest(event, event.labels, with_metadata=False),)
        # A whole row includes its type, unlike most events of applications.
        text = comparable(event.data) if b"\\u" in event.data or b"\\/" in event.data else event.data
        is_row = self._has_data or event.erased or msgspec.json.encode(event.type)[1:-1] in text
        return Held(event.type, hashes, event.erased, is_row and is_derived(event.id), contents)

    def _id_now(self, event: Event) -> bytes:
        """The id that the event's row would get with a plain number, and with the input's `--type`."""
        if self._id_field and self._type_field and self._is_from_field(event.id):
            with suppress(InvalidRequest):
                row = rawjson.members(event.data)
                type_, value = text_of_value(value_at(row, self._type_field)), id_value(row, self._id_field)
                if (type_, plain(value)) != (event.type, value):
                    return field_id(event.stream, type_, self._id_field, plain(value))
        return event.id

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


async def _losses_in(destination: Destination, partition: int) -> dict[str, tuple[int, int]]:
    """By stream, the time of its last deletion record, and its lowest erased version or 0."""
    losses: dict[str, tuple[int, int]] = {}
    for record in (await destination.records(partition)).records:
        _, earlier = losses.get(record.stream, (0, 0))
        lowest = [low for low, _ in record.state.erased[:1] + record.erased_deleted[:1]]
        losses[record.stream] = record.timestamp_us, min(filter(None, [earlier, *lowest]), default=0)
    return losses
