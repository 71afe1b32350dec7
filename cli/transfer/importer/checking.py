"""Checks an input before `import` writes any of it: its syntax, sizes, completeness, times and ids.

An import that stops midway may be impossible to complete. A partition accepts no time before that of its
newest event, and correcting a row can change the derived ids of rows that are already stored.

Suppose that a partition's newest event is dated 10:00. With `--keep-times`, an input event of 10:00 or
earlier is then *old*, and the cluster may reject it. That is harmless if an earlier import has stored the
event, so the check looks for it in its stream. An old event that is missing there is *late*.

A pipe can be read only once. Without `--sort`, only the ids at its beginning are checked (`piped`).
"""

import asyncio
import time
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from allsource.cli.event_text.event_fields import Fields, fields_of
from allsource.cli.event_text.records import Place, Record
from allsource.cli.transfer.destination import CALL_S, Destination, at_line
from allsource.cli.transfer.export_format.completeness import Completeness
from allsource.cli.transfer.export_format.lines import Stored, header_in, section_end_in
from allsource.cli.transfer.importer.checked_rows import CheckedRows
from allsource.cli.transfer.importer.options import Options
from allsource.cli.transfer.importer.reused_ids import ReusedIds
from allsource.cli.transfer.importer.stored_rows import StoredRows
from allsource.cli.transfer.inputs.events import EventReader, IdSource
from allsource.cli.transfer.stream_state.timers import check_timer_line
from allsource.client import AccessDenied, InvalidRequest
from allsource.storage.concurrency.tasks import for_each
from allsource.storage.model.errors import Rejected
from allsource.storage.model.events import event_too_large
from allsource.storage.model.partition import is_reserved, partition_of
from allsource.storage.model.times import rfc3339, time_of_append

CLOCK_TOLERANCE_US = 300_000_000
"""How far this machine's clock may be behind the cluster's."""
OUT_OF_ORDER = "time_out_of_order"
"""The reason of an error for a time that a partition cannot take."""


class TimeDecreases(InvalidRequest):
    """The input is not sorted by time."""


def time_decreases(partition: int, before: Stored, item: Stored) -> Rejected:
    """The error for an event that is older than the one before it."""
    error = TimeDecreases(
        f"its time {rfc3339(item.timestamp_us)} is before that of {before.place}, which is also in"
        f" partition {partition}. Times never decrease in a partition",
        reason=OUT_OF_ORDER,
    )
    return at_line(item.place, error)


def advice(*, can_sort: bool) -> str:
    """What to do about a time that cannot be kept, without storing an event twice."""
    if can_sort:
        return "Add --sort to keep the times, or --new-times to store the events with the current time"
    return (
        "Add --new-times, and keep the other options, to store the remaining events with the current time"
    )


class Newest(NamedTuple):
    """What a cluster has before an import."""

    times_us: list[int]
    """The time of each partition's newest event; 0 if it has none that the user may read."""
    is_unused: bool
    """Whether the cluster is known never to have had an event."""


async def newest_of(destination: Destination) -> Newest:
    """Read the newest event of each partition."""

    async def read(partition: int) -> tuple[int, bool]:
        with suppress(AccessDenied):
            page = await destination.retrying(
                destination.client.read_partition, partition, backward=True, limit=1, timeout_s=CALL_S
            )
            is_unused = not page.last_position
            return (page.events[0].timestamp_us if page.events else 0), is_unused
        return 0, False

    results = await asyncio.gather(*map(read, range(destination.partitions)))
    return Newest([time_us for time_us, _ in results], all(is_unused for _, is_unused in results))


class InputCheck:
    """Call `add` with all records, and then `end`. Both raise `InvalidRequest` if the input must not be
    imported.

    `newest.times_us` is empty if the events get new times. `stored` compares the rows with their streams
    (rule 140). `rows` is a cache that receives the parsed rows.
    """

    def __init__(
        self,
        reader: EventReader,
        newest: Newest,
        event_bytes_max: int,
        stored: StoredRows,
        *,
        partitions: int,
        is_partial: bool,
        rows: CheckedRows | None = None,
    ) -> None:
        self.stopped_at_export = False
        """Whether `add` has stopped at an export that gets new times. The import checks that later."""
        self.unindexed: set[Place] = set()
        """After `end`, the lines whose ids must not be indexed, because other events have the same ids."""
        self.records = 0
        """How many records have passed the check."""
        self.events = 0
        self._reused: ReusedIds | None = None
        self._with_given_ids: list[Stored] = []
        """The events of the current records that `_reused` does not have yet."""
        self._reader, self._rows, self._stored = reader, rows, stored
        self._exported = StoredRows(Options())
        """The old events of exports."""
        self._newest_us, self._partitions = newest.times_us, partitions
        self._keeps_times = bool(newest.times_us)
        self._is_cluster_used = not newest.is_unused
        reader.event_bytes_max = self._bytes_max = event_bytes_max
        self._time_max_us = time.time_ns() // 1000 + CLOCK_TOLERANCE_US
        self._is_partial = is_partial
        self._completeness = Completeness()
        self._in_export = False
        self._last_line = 0
        self._is_concatenated = False
        """Whether an export follows other input, which `--sort` does not accept."""
        self._last: dict[int, Stored] = {}
        """By partition, the input's latest event so far."""
        self._first_new_us: dict[int, int] = {}
        """By partition, the input's earliest time after the newest event."""
        self._is_too_old = False
        """Whether an event is older than its partition's newest, so that sorting would not help."""
        self._order_error: Rejected | None = None
        """The error for the first event that is older than the input's previous one in its partition."""

    @property
    def can_sort(self) -> bool:
        """Whether the cluster would take the sorted input."""
        return not (self._is_too_old or self._is_concatenated)

    def add(self, records: Iterable[Record]) -> int:
        """Check the next records, and return their number."""
        before = self.records
        for record in records:
            fields = fields_of(record)
            try:
                if self._reader.is_event(fields, record, in_export=self._in_export):
                    self._add_event(record, fields)
                else:
                    self._add_other(record, fields)
                    if self.stopped_at_export:
                        break
            except InvalidRequest as error:
                raise InvalidRequest(f"{record.place}: {error.message}") from None
            self.records += 1
            self._last_line = record.place.line
        self._note_given_ids()
        return self.records - before

    def _note_given_ids(self) -> None:
        if self._with_given_ids:
            self._reused = self._reused or ReusedIds(self._partitions)
            self._reused.add(self._with_given_ids)
            self._with_given_ids = []

    def check_version_field(self) -> None:
        """After the whole input, reject a field of `--schema-version` that no event has."""
        if problem := self._reader.schema_versions.problem:
            raise InvalidRequest(f"{problem}: correct the option, or drop it")

    def _add_other(self, record: Record, fields: Fields) -> None:
        """Check a line that is not an event."""
        reader, completeness = self._reader, self._completeness
        if self._rows is not None:
            self._rows.discard()  # the cache can hold only rows
        if "allsource_export" in fields:
            if not self._keeps_times:
                self.stopped_at_export = True
                return
            header_in(record.text)  # only to validate it
            self._end_export()
            self._in_export, self._is_concatenated, self._last = True, self.records > 0, {}
            if not self._is_partial:
                completeness.header()
        elif "cursor" in fields and (end := section_end_in(record.text)):
            if not self._is_partial:
                completeness.section_end(end)
        elif reader.is_timer(fields, in_export=self._in_export):
            check_timer_line(record)
            completeness.timer()
        else:
            reader.read_deletion(record, fields)
            completeness.deletion()

    def _end_export(self) -> None:
        """Add the reused ids of the input so far to `unindexed`. Each export is checked separately."""
        self._note_given_ids()
        if self._reused is not None:
            self.unindexed |= self._reused.take()
        self.close()

    def close(self) -> None:
        """Remove the temporary file."""
        if self._reused is not None:
            self._reused.close()
            self._reused = None

    def _add_event(self, record: Record, fields: Fields) -> None:
        """Check an event's size and time, and hand it to the checks that `end` completes."""
        reader, is_old = self._reader, False
        item = reader.read(record, fields, in_export=self._in_export)
        self._completeness.event()
        self.events += 1
        if item is None:  # it repeats an earlier row
            return
        if (size := len(item.event.data) + len(item.event.metadata)) > self._bytes_max:
            raise event_too_large(self._bytes_max, size)
        is_derived = reader.id_source is IdSource.DERIVED
        # A stream with a reserved name may be renamed, so its partition is not known yet.
        if not is_reserved(item.stream):
            if not is_derived:  # only such an id can occur twice
                self._with_given_ids.append(item)
            if self._keeps_times:
                is_old = self._add_time(item)
            if self._in_export and is_old:
                self._exported.add_exported(item)
            elif not self._in_export:
                self._stored.add(item, reader, fields, is_old=is_old)
        if self._rows is not None:
            self._rows.add(item, record, is_derived=is_derived)

    def _add_time(self, item: Stored) -> bool:
        """Check the event's time, and return whether the event is old."""
        if item.timestamp_us > self._time_max_us:
            raise InvalidRequest(
                f"its time {rfc3339(item.timestamp_us)} is in the future. Correct it, or the clock of this"
                " machine"
            )
        partition = partition_of(item.stream, self._partitions)
        before = self._last.get(partition, item)
        self._last[partition] = item
        if item.timestamp_us < before.timestamp_us and self._order_error is None:
            self._order_error = time_decreases(partition, before, item)
        if item.timestamp_us <= self._newest_us[partition]:
            self._is_too_old |= item.timestamp_us < self._newest_us[partition]
            return True
        if self._is_cluster_used:
            self._first_new_us[partition] = min(
                item.timestamp_us, self._first_new_us.get(partition, self._time_max_us)
            )
        return False

    async def end(self, destination: Destination, *, is_whole: bool = True) -> None:
        """Make the checks that need the cluster. `is_whole` is false if only the beginning of a pipe was
        added. Ids are checked before times, because the advice about times assumes unchanged ids."""
        self._end_export()
        try:
            self._completeness.end()
        except InvalidRequest as error:
            raise InvalidRequest(f"line {self._last_line}: {error.message}") from None
        await self._stored.compare(destination, is_last=is_whole)
        await self._exported.find_late(destination)
        late_rows = sorted(self._stored.late + self._exported.late)
        if self._order_error is not None:
            if self._reader.id_field:  # sorting changes no id, so only the missing rows count
                self._is_too_old = any(
                    late.earliest_us < self._newest_us[late.partition] for late in late_rows
                )
            await for_each(self._first_new_us, partial(self._note_later_deletion, destination))
            raise self._order_error
        for late in late_rows:  # each gets the error that the leader would raise
            newest_us = self._newest_us[late.partition]
            try:
                time_of_append(late.partition, late.time_us, newest_us, self._time_max_us)
            except InvalidRequest as error:
                raise at_line(late.place, error) from None

    async def _note_later_deletion(self, destination: Destination, partition: int) -> None:
        """Note if a deletion has advanced the partition's time beyond a new event of the input."""
        records = (await destination.records(partition)).records
        if records and records[-1].timestamp_us > self._first_new_us[partition]:
            self._is_too_old = True
