"""Rejects an input whose rows resemble events that an earlier import has stored under other ids (rule 140).

This module passes the rows to the checks, and runs those in order. Call `add` with each row, then
`check_options`, and then `check_rows`. Both raise `InvalidRequest`.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Set
from contextlib import suppress

from allsource.cli.event_text.event_fields import Fields, fields_of
from allsource.cli.event_text.records import Record
from allsource.cli.transfer.destination import Destination
from allsource.cli.transfer.export_format.lines import Stored
from allsource.cli.transfer.inputs.events import EventReader
from allsource.cli.transfer.precautions.dated_rows import DatedRows
from allsource.cli.transfer.precautions.equal_data import check_equal_data
from allsource.cli.transfer.precautions.forgotten import Forgotten
from allsource.cli.transfer.precautions.id_changes import IdChanges
from allsource.cli.transfer.precautions.input_mark import InputMark
from allsource.cli.transfer.precautions.other_reading import OtherReading
from allsource.cli.transfer.precautions.rows import Fingerprints, InputRow
from allsource.cli.transfer.precautions.undated_rows import check_undated
from allsource.client import InvalidRequest
from allsource.storage.concurrency.tasks import for_each
from allsource.storage.model.partition import is_reserved, partition_of

_SAMPLES = 100
"""Options apply to all rows, so the first rows of this many streams show whether they have changed."""
Batches = Callable[[], Iterable[Iterable[Record]]]
"""Reads the input from its beginning, as batches of records."""


class ResemblingRows:
    """`new_reader` returns a reader for each further pass over the input. `is_unused` says that the cluster
    has never had an event. With `new_events`, a row counts as imported only if that is certain."""

    def __init__(
        self,
        new_reader: Callable[[], EventReader],
        mark: InputMark,
        forgotten: Forgotten,
        *,
        is_unused: bool,
        is_sorted: bool,
        new_events: bool,
    ) -> None:
        self._new_reader, self._mark, self._forgotten = new_reader, mark, forgotten
        self._is_unused, self._new_events = is_unused, new_events
        self._rows_count = 0
        self._streams: set[str] = set()
        """The streams of the rows. Empty if the cluster is unused."""
        id_field = new_reader().id_field
        self._id_changes = IdChanges(id_field, new_events=new_events, undelete=forgotten.undelete)
        self._dated = DatedRows(is_sorted=is_sorted, new_events=new_events)
        self._undated: dict[str, Fingerprints] = defaultdict(Fingerprints)
        self._samples: dict[str, OtherReading] = {}
        """By stream, the search for its first row under other options."""

    def add(
        self, item: Stored, reader: EventReader, record: Record, fields: Fields, *, is_passed: bool | None
    ) -> None:
        """Remember the row that `reader` has just read. `is_passed` says whether its partition has an event
        of the row's time or later, and is None if the row gets a new time."""
        derivation = reader.derivation
        self._rows_count += 1
        self._mark.note(record, item.stream, derivation)
        if self._is_unused:
            return
        if len(self._samples) < _SAMPLES and item.stream not in self._samples:
            row = InputRow(item, derivation, record, fields)
            self._samples[item.stream] = OtherReading(row, has_time_format=reader.has_time_format)
        # A stream with a reserved name may be renamed, so it cannot be looked up.
        if is_reserved(item.stream):
            return
        self._streams.add(item.stream)
        self._id_changes.sample.offer(item, fields)
        if reader.id_field:
            time_us = _time_of(item, reader, record, fields)
            self._id_changes.add(item, fields, time_us, is_wrapped=reader.wraps)
        elif is_passed:  # no earlier import can have stored a row that is newer than its whole partition
            self._dated.add(item)
        elif is_passed is None and derivation is not None:
            rows = self._dated if derivation.is_dated else self._undated[item.stream]
            rows.add(item)

    async def check_options(
        self, destination: Destination, again: Batches, complete: Set[str], *, is_whole: bool
    ) -> None:
        """Look for signs that other options have read this input. The `complete` streams have all their
        rows, and are skipped. `is_whole` is false if only the beginning of a pipe was added."""
        self._mark.end_check(self._rows_count, is_whole=is_whole)
        for stream in complete:
            self._dated.skip_complete(stream)
            self._undated.pop(stream, None)
            self._samples.pop(stream, None)
        if self._is_unused:
            return
        if earlier_fields := await self._id_changes.earlier_fields(destination):
            async for row in self._rows(again):
                self._id_changes.add_earlier(row.item, row.fields, earlier_fields)
        await self._id_changes.check(destination, complete)
        await for_each(self._samples.values(), lambda sample: sample.check(destination))
        await check_equal_data(destination, self._mark, self._streams, self._rows(again))

    async def check_rows(self, destination: Destination, again: Batches, *, has_export: bool) -> list[str]:
        """Look for edited, reordered and overlapping rows, and return warnings. `has_export` says that the
        input contains an export."""
        if not has_export:
            await self._dated.find_suspects(destination)
        await check_undated(destination, self._undated, new_events=self._new_events)
        warnings = await self._dated.check_suspects(destination, self._rows(again))
        await self._note_forgotten(destination, again)
        return warnings

    async def _note_forgotten(self, destination: Destination, again: Batches) -> None:
        """Pass the rows of the streams that have lost events to `Forgotten`."""
        forgotten, reader, number = self._forgotten, self._new_reader(), 0
        partitions: Collection[int] = range(destination.partitions)
        if not self._mark.has_unchecked_rows:  # those could be in any partition
            partitions = {partition_of(stream, destination.partitions) for stream in self._streams}
        await forgotten.load(destination, partitions)
        if self._streams.isdisjoint(forgotten.streams):
            return
        async for item, derivation, record, fields in self._rows(again):
            number += 1
            if item.stream in forgotten.streams:
                time_us = _time_of(item, reader, record, fields)
                forgotten.add(item, number, time_us, is_derived=derivation is not None)

    async def _rows(self, again: Batches) -> AsyncIterator[InputRow]:
        """Read the rows once more. This costs nothing unless a check iterates over them."""
        reader = self._new_reader()
        for records in again():
            for record in records:
                fields = fields_of(record)
                if "allsource_export" in fields:  # the header of an export ends the rows
                    return
                if not reader.is_event(fields, record, in_export=False):
                    continue
                if (item := reader.read(record, fields)) is not None:
                    yield InputRow(item, reader.derivation, record, fields)
            await asyncio.sleep(0)  # for signals and the client's connections


def _time_of(item: Stored, reader: EventReader, record: Record, fields: Fields) -> int:
    """The row's time, or 0 if it has none."""
    if reader.is_undated:
        return 0
    with suppress(InvalidRequest):
        return item.timestamp_us or reader.time_of(record, fields, in_export=False)
    return 0
