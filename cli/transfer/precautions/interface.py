"""All that the import sees of the precautions."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress

from allsource.cli.event_text.event_fields import Fields
from allsource.cli.event_text.records import Record
from allsource.cli.transfer.destination import Destination
from allsource.cli.transfer.export_format.lines import Stored
from allsource.cli.transfer.inputs.events import EventReader
from allsource.cli.transfer.inputs.reading import Reading
from allsource.cli.transfer.precautions.forgotten import NO_ASSUMPTIONS, Assumptions, Forgotten, Verdict
from allsource.cli.transfer.precautions.input_mark import InputMark
from allsource.cli.transfer.precautions.resembling import OTHER_OPTIONS, Batches, ResemblingRows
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
    """The precautions of one import. It asks them at three points:

    1. The check before the first write passes the rows to the result of `resembling_rows`.
    2. While it reads, it calls `note` for each event, and `record` before it writes any.
    3. `forgotten` decides about the missing events of streams that have lost some.
    """

    def __init__(
        self,
        reading: Reading,
        assumptions: Assumptions,
        warn: Callable[[str], None],
        *,
        keep_times: bool,
        undelete: bool,
    ) -> None:
        self.forgotten = Forgotten(assumptions, warn, undelete=undelete)
        """For the rows before the first export, and then for the current export."""
        self._mark = InputMark(reading, warn, keep_times=keep_times)
        self._assumptions, self._warn, self._keep_times = assumptions, warn, keep_times
        self._in_export = self._by_version = self._is_past_check = self._has_warned = False

    def resembling_rows(
        self, new_reader: Callable[[], EventReader], *, is_unused: bool, is_sorted: bool
    ) -> ResemblingRows:
        return ResemblingRows(
            new_reader,
            self._mark,
            self.forgotten,
            is_unused=is_unused,
            is_sorted=is_sorted,
            new_events=self._assumptions.new_events,
        )

    def end_of_checked_text(self) -> None:
        """A pipe continues after the part that was checked."""
        self._is_past_check = True

    async def begin_export(self, destination: Destination, *, by_version: bool) -> None:
        """With `by_version`, the versions identify the export's events, and nothing needs a guess."""
        self._in_export, self._by_version = True, by_version
        self.forgotten = Forgotten(self._assumptions, self._warn, undelete=self.forgotten.undelete)
        self._mark = InputMark(Reading(), self._warn, keep_times=self._keep_times)
        if not by_version:
            await self.forgotten.load(destination, range(destination.partitions))

    def must_note(self, events: Iterable[Stored]) -> bool:
        """Whether `note` needs one of these events of an export."""
        if not (self._by_version or self._mark.has_rows):
            return True
        return bool(streams := self.forgotten.streams) and any(each.stream in streams for each in events)

    def note(self, event: Stored, number: int, reader: EventReader, record: Record, fields: Fields) -> None:
        """Take the event that the reader has just read, and its number in the input."""
        if not self._by_version:
            self._mark.note(record, event.stream, reader.derivation)
            if self._is_past_check and reader.has_computed_id and not self._has_warned:
                self._has_warned = True
                self._warn(f"{record.place}: {_PIPE_UNCHECKED}")
        if (self._in_export or self._is_past_check) and event.stream in self.forgotten.streams:
            time_us = 0
            with suppress(InvalidRequest):  # with new times, it needs none
                time_us = reader.time_of(record, fields, in_export=self._in_export)
            self.forgotten.add(event, number, time_us, is_derived=reader.derivation is not None)

    @property
    def is_due(self) -> bool:
        """Whether `record` must precede the next write."""
        return self._mark.is_due

    async def record(self, destination: Destination, *, is_resumed: bool) -> None:
        """Record the import's options. Raises `InvalidRequest` if no row may be stored. `is_resumed`: an
        export's own mark says exactly what was imported."""
        rows = await self._mark.record(destination)
        if not is_resumed:
            self.forgotten.imported_rows = rows
