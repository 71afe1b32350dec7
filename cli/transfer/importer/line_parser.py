"""Parses the lines of an import into an `InputPart`, and checks that an export lacks none.

An `InputPart` buffers one export of the input, or input without an export's `header`.

A resumed import skips the events before the export's mark (rule 136), except in streams from which the
cluster has since deleted events. The mark has a byte offset and the checksum of the line that ends there.
Both must match, because two copies of an export can be continued differently.
"""

from allsource.cli.event_text.event_fields import Fields, fields_of
from allsource.cli.event_text.records import Record, Splitter
from allsource.cli.output import note
from allsource.cli.transfer.export_format.completeness import Completeness, LinesMissing
from allsource.cli.transfer.export_format.lines import event_key_in, section_end_in
from allsource.cli.transfer.importer.export_mark import Section
from allsource.cli.transfer.importer.input_part import InputPart
from allsource.cli.transfer.importer.options import Options
from allsource.cli.transfer.importer.report import ImportReport
from allsource.cli.transfer.inputs.events import EventReader, IdSource
from allsource.cli.transfer.stream_state.timers import TIMER_LINES
from allsource.client import InvalidRequest
from allsource.storage.model.partition import is_reserved

_READ_AGAIN = (b'{"deletion":', b'{"deleted_events":', *TIMER_LINES)
"""The prefixes of deletion and timer lines, which a resumed import applies again even before the mark."""


class LineParser:
    """Parses all parts of one input, except their headers. Raises `InvalidRequest` at an invalid line."""

    def __init__(self, options: Options, reader: EventReader, report: ImportReport) -> None:
        self.completeness = Completeness()
        """Counts an export's lines, and compares that with the counts in its section ends."""
        self.last_line = 0
        self._options, self._reader, self._report = options, reader, report

    def buffer_event_lines(self, splitter: Splitter, lines: bytes, part: InputPart | None) -> bool:
        """The fast path: parse and buffer many event lines of an export at once. Returns False if they must
        be read one by one."""
        if part is None or part.header is None or part.resumes_after is not None:
            return False  # not in an export, or still before its mark
        # With `--undelete`, `LaterLines` must see each event line, to find the undeleted copies.
        if not splitter.can_skip(lines) or self._options.undelete:
            return False
        events = self._reader.read_exported(lines, splitter.line)
        if events is None:
            return False
        splitter.skip(len(events))
        self.completeness.event(len(events))
        self.last_line = events[-1].place.line
        part.size += len(lines)
        for event in events:
            part.add(event)
        return True

    def buffer_record(self, record: Record, fields: Fields, part: InputPart) -> None:
        """Add an event, a deletion, a timer or a section end to the part."""
        part.size += len(record.text) + 1
        in_export = part.header is not None
        try:
            if "cursor" in fields and (end := section_end_in(record.text)):
                if not self._options.partial:
                    self.completeness.section_end(end)
                part.section_end(end)
                part.last_section = Section.ending(part.size, record.text)
                part.is_finished = not end.continues
                return
            if self._reader.is_timer(fields, in_export=in_export):
                part.timers.add(record, self.completeness.events)
                self.completeness.timer()
                return
            if self._reader.is_deletion(fields, in_export=in_export):
                part.add_deletion(self._reader.read_deletion(record, fields))
                self.completeness.deletion()
                return
            event = self._reader.read(record, fields, in_export=in_export)
        except InvalidRequest as error:
            if isinstance(error, LinesMissing):  # the buffered events' versions may have gaps
                part.items, part.last_section = [], None
            raise InvalidRequest(f"{record.place}: {error.message}") from None
        self.completeness.event()
        if event is not None:
            part.add(event)
            if self._reader.id_source != IdSource.DERIVED:
                part.storing.expect_given_ids()
            is_row = not (in_export or is_reserved(event.stream))  # a reserved name may still change
            if is_row and part.uncompared is not None and event.place > part.uncompared.last_place:
                part.uncompared.add(event, self._reader, fields)

    def skip_imported(self, record: Record, part: InputPart, imported: Section) -> None:
        """Skip an event before the mark, unless its stream has deleted events. On reaching the mark, check
        that this file matches the one that was imported."""
        deleted = part.storing.deleted
        deleted.imported_lines = record.place.line
        key = event_key_in(record.text)  # (stream, version, id), or None for another kind of line
        end = None if key else section_end_in(record.text)
        if key and (stream := key[0]) not in deleted.records.states and not is_reserved(stream):
            part.size += len(record.text) + 1
            part.streams.add(*key)
            part.skipped_events += 1
            self.completeness.event()
        elif key or record.text.startswith(_READ_AGAIN):
            self.buffer_record(record, fields_of(record), part)
        else:
            part.size += len(record.text) + 1
            if end is not None and self.completeness.agrees_with(end):
                part.section_end(end)
        if part.size < imported.size:
            return
        is_same = Section.ending(part.size, record.text) == imported
        if end is None or not is_same or not self.completeness.agrees_with(end):
            raise _differs_from_imported(record.place.line)
        self.completeness.section_end(end)
        self._report.before_mark += part.skipped_events
        part.resumes_after = None

    def check_end(self, part: InputPart | None, *, is_blank: bool) -> None:
        """Raise `InvalidRequest` if the input is empty or cut off."""
        if is_blank:
            raise InvalidRequest("the input is empty; if that is expected, pass --partial")
        if part is not None and part.resumes_after is not None:
            raise _differs_from_imported(self.last_line)  # the input has ended before the mark
        try:
            self.completeness.end()
        except InvalidRequest as error:
            raise InvalidRequest(f"line {self.last_line}: {error.message}") from None
        if self.completeness.in_export and not self.completeness.events:
            note("allsource: the export has no events")


def _differs_from_imported(line: int) -> InvalidRequest:
    return InvalidRequest(
        f"line {line}: this file does not match what was already imported from the same export: it is cut"
        " off, edited or an older copy, or it was continued separately. Pass --again to check every event"
        " and store the missing ones"
    )
