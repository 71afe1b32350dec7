"""Sorts the input of `import` by time. A temporary SQLite database holds it, so it may exceed the memory.

Events with equal times keep their order, and so do the events of each stream of an export. An export is
checked for missing lines first. It then gets new section ends, and its deletions follow all its events.
"""

from collections.abc import Iterable, Iterator

from allsource.cli.event_text.event_fields import Fields, fields_of
from allsource.cli.event_text.records import Place, Record
from allsource.cli.transfer.export_format.completeness import Completeness
from allsource.cli.transfer.export_format.lines import SectionEnd, header_in, other_bytes, section_end_in
from allsource.cli.transfer.inputs.events import EventReader
from allsource.cli.transfer.stream_state.timers import InputTimers
from allsource.cli.transfer.temporary import explaining_disk_errors, temporary_database
from allsource.storage.model.errors import InvalidRequest

BATCH_BYTES = 4 << 20
_DELETION_KEY = (1 << 63) - 1
"""An event's sort key is its time, so deletions come last."""
_DELETED_IDS_KEY = -_DELETION_KEY
"""The ids of deleted events come first, because the import needs them when it skips their versions."""


class SortedInput:
    """Collects all records with `add`, and then returns them in `batches`. Both raise `InvalidRequest`."""

    def __init__(self, reader: EventReader, *, partial: bool) -> None:
        self.count = 0
        """How many records are sorted."""
        self._reader = reader
        self._partial = partial
        self._completeness = Completeness()
        """Counts an export's lines, and compares that with the counts in its section ends."""
        self.timers = InputTimers(None, partial=partial)
        """The input's timers. They are not sorted, because they are set after all events."""
        self._header: Record | None = None
        self._last_place: Place | None = None
        self._database = temporary_database()
        self._database.execute("CREATE TABLE records (time, line, item, text)")

    def add(self, records: Iterable[Record]) -> None:
        with explaining_disk_errors():
            for record in records:
                fields = fields_of(record)
                try:
                    key = self._key_of(record, fields)
                except InvalidRequest as error:
                    raise InvalidRequest(f"{record.place}: {error.message}") from None
                self._last_place = record.place
                if key is not None:
                    row = (key, *record.place, record.text)
                    self._database.execute("INSERT INTO records VALUES (?, ?, ?, ?)", row)
                    self.count += 1

    def _key_of(self, record: Record, fields: Fields) -> int | None:
        """The sort key; None for an export's header, section ends and timers."""
        in_export = self._header is not None
        if "allsource_export" in fields:
            if self._last_place is not None:  # a record precedes this header
                raise InvalidRequest("--sort reads only one export, and nothing before it")
            self._header, self.timers = record, InputTimers(header_in(record.text), partial=self._partial)
            self._completeness.header()
            return None
        if "cursor" in fields and (end := section_end_in(record.text)):
            if not self._partial:
                self._completeness.section_end(end)
            self.timers.section_end(end)
            return None
        if self._reader.is_timer(fields, in_export=in_export):
            self.timers.add(record, self._completeness.events)
            self._completeness.timer()
            return None
        if self._reader.is_deletion(fields, in_export=in_export):
            self._completeness.deletion()
            return _DELETION_KEY if "deletion" in fields else _DELETED_IDS_KEY
        self._completeness.event()
        return self._reader.time_of(record, fields, in_export=in_export)

    def batches(self) -> Iterator[list[Record]]:
        with explaining_disk_errors():
            if not self._partial:
                self._completeness.end()
            batch = [self._header] if self._header else []
            size = events = deletions = 0
            rows = self._database.execute("SELECT * FROM records ORDER BY time, rowid")
            for key, line, item, text in rows:
                batch.append(Record(text, Place(line, item)))
                size += len(text)
                if key in (_DELETED_IDS_KEY, _DELETION_KEY):
                    deletions += 1
                else:
                    events += 1
                if size >= BATCH_BYTES:
                    yield self._section(batch, events, deletions)
                    batch, size = [], 0
            yield self._section(batch, events, deletions)

    def _section(self, batch: list[Record], events: int, deletions: int) -> list[Record]:
        """The batch, followed by a section end with these counts if the input is an export."""
        if self._header is None or self._last_place is None:
            return batch
        end = SectionEnd(cursor="", count=events, deletions=deletions)
        return [*batch, Record(other_bytes(end).rstrip(), self._last_place)]

    def close(self) -> None:
        self._database.close()
