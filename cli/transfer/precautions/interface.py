"""The importer's entry point to the *precautions*: best-effort checks that no row is stored twice
(rule 140)."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress

from allsource.cli.event_text.event_fields import Fields
from allsource.cli.event_text.records import Record
from allsource.cli.transfer.destination import Destination
from allsource.cli.transfer.export_format.lines import Stored
from allsource.cli.transfer.inputs.events import EventReader
from allsource.cli.transfer.inputs.reading import Reading
from allsource.cli.transfer.precautions.dated_rows import OTHER_OPTIONS
from allsource.cli.transfer.precautions.forgotten import NO_ASSUMPTIONS, Assumptions, Forgotten, Verdict
from allsource.cli.transfer.precautions.input_mark import InputMark
from allsource.cli.transfer.precautions.resembling import Batches, ResemblingRows
from allsource.client import InvalidRequest

__all__ = [
    "NO_ASSUMPTIONS",
    "OTHER_OPTIONS",
    "Assumptions",
    "Batches",
    "Forgotten",
    "Precautions",
    "ResemblingRows",
    "Verdict",
]

_PIPE_UNCHECKED = (
    "the rest of this pipe is not checked for events that an earlier import has stored under other ids. If"
    " the input or the options have changed since one, stop this import, and import a file"
)


class Precautions:
    """The precautions of one import. The importer uses them at three points:

    1. While it checks the input, it passes each row to the object that `resembling_rows` returns.
    2. While it reads for storing, it calls `note` for each event, and `record` before the first write.
    3. If a stream with deletions lacks an event, it asks `forgotten` whether the event is deleted or new.
    """

    def __init__(
        self,
        reading: Reading,
        assumptions: Assumptions,
        warn: Callable[[str], None],
        *,
        undelete: bool,
    ) -> None:
        self.forgotten = Forgotten(assumptions, warn, undelete=undelete)
        """Judges the missing events of its `streams`, which have deletions. Each export gets a new one."""
        self._mark = InputMark(reading, warn)
        """Records in the cluster which options have read this input."""
        self._assumptions, self._warn = assumptions, warn
        self._in_export = self._by_version = self._is_past_check = self._has_warned = False

    def resembling_rows(
        self, new_reader: Callable[[], EventReader], *, is_unused: bool, is_sorted: bool
    ) -> ResemblingRows:
        """A check for rows that are stored under other ids. `is_unused` says that the cluster has never had
        an event."""
        return ResemblingRows(
            new_reader,
            self._mark,
            self.forgotten,
            is_unused=is_unused,
            is_sorted=is_sorted,
            new_events=self._assumptions.new_events,
        )

    def end_of_checked_text(self) -> None:
        """Note that the following events come from the unchecked rest of a pipe."""
        self._is_past_check = True

    async def begin_export(self, destination: Destination, *, by_version: bool) -> None:
        """Start over for the next export in the input. With `by_version`, versions identify its events, so
        it needs no precautions."""
        self._in_export, self._by_version = True, by_version
        self.forgotten = Forgotten(self._assumptions, self._warn, undelete=self.forgotten.undelete)
        self._mark = InputMark(Reading(), self._warn)
        if not by_version:
            await self.forgotten.load(destination, range(destination.partitions))

    def must_note(self, events: Iterable[Stored]) -> bool:
        """Whether these events of an export must go through `note`. If not, the importer may read them in
        bulk."""
        if not self._by_version and not self._mark.has_rows:  # the mark needs the first event
            return True
        return bool(streams := self.forgotten.streams) and any(each.stream in streams for each in events)

    def note(self, event: Stored, number: int, reader: EventReader, record: Record, fields: Fields) -> None:
        """Pass the event that `reader` has just read to the `InputMark`. Also pass it to `forgotten`,
        unless step 1 has done so. `number` is the event's number in the input."""
        if not self._by_version:
            self._mark.note(record, event.stream, reader.derivation)
            if self._is_past_check and reader.has_computed_id and not self._has_warned:
                self._has_warned = True
                self._warn(f"{record.place}: {_PIPE_UNCHECKED}")
        has_skipped_check = self._in_export or self._is_past_check
        if has_skipped_check and event.stream in self.forgotten.streams:
            time_us = 0
            with suppress(InvalidRequest):  # a row that gets a new time need not have a valid one
                time_us = reader.time_of(record, fields, in_export=self._in_export)
            self.forgotten.add(event, number, time_us, is_derived=reader.derivation is not None)

    @property
    def is_due(self) -> bool:
        """Whether `record` must precede the next write."""
        return self._mark.is_due

    async def record(self, destination: Destination, *, is_resumed: bool) -> None:
        """Record the import's options, and tell `forgotten` how many rows an earlier import has read. A
        resumed export does not need that number. Raises `InvalidRequest` if the options have changed and
        the input cannot be checked."""
        rows = await self._mark.record(destination)
        if not is_resumed:
            self.forgotten.imported_rows = rows
