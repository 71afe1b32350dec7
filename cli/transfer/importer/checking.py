"""Checks an input before `import` writes any of it.

An import that stops midway may be impossible to complete: a stored event dates its partition, and a
correction can change the derived ids of stored events. A pipe can be read only once. Unless it is sorted,
only its ids are checked first (`piped`).

If a stream lacks a row, but has or had events that could be that row under another id (`repeats`), a second
pass over the input collects that stream's rows in a temporary file.
"""

from __future__ import annotations

import asyncio
import pickle
import struct
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Sequence
from contextlib import aclosing, suppress
from functools import partial
from itertools import filterfalse
from typing import IO, NamedTuple

from allsource.cli.event_fields import Fields, fields_of
from allsource.cli.records import Place, Record
from allsource.cli.transfer.destination import CALL_S, Destination, Head, at_line
from allsource.cli.transfer.export_format.completeness import Completeness
from allsource.cli.transfer.export_format.lines import Stored, header_in, section_end_in
from allsource.cli.transfer.importer.reused_ids import ReusedIds
from allsource.cli.transfer.inputs.events import NO_ID, Derivation, EventReader
from allsource.cli.transfer.precautions.forgotten import Forgotten
from allsource.cli.transfer.precautions.id_changes import IdChanges
from allsource.cli.transfer.precautions.input_mark import InputMark, RereadRows
from allsource.cli.transfer.precautions.repeats import (
    EditedRows,
    Other,
    OtherReading,
    Row,
    UndatedRows,
    content_of,
    first_stored,
    is_derived,
    keys_of,
    shifted_ids,
)
from allsource.cli.transfer.precautions.text_encodings import StreamNames
from allsource.cli.transfer.stream_state.deleted_copies import COPY_KEY_BYTES
from allsource.cli.transfer.stream_state.deletions import copy_key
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
_OTHER_OPTIONS = (
    "But if you imported this input with other options before, repeat those: ids depend on them"
)
_SAME_OPTIONS = (
    "with the same options. That import may also need --new-times, and --new-events if its events resemble"
    " imported ones"
)
_LATE_EVENT = (
    "stream {stream!r} lacks this event, but has later ones of this input, which would now get other ids"
    " and be stored twice. If you have edited this event since its import, undo that. Otherwise move it"
    f" into a file of its own, repeat the import, and then import that file {_SAME_OPTIONS}."
    f" {_OTHER_OPTIONS}"
)
_CHANGED_IDS = (
    "stream {stream!r} has or had this event under another id, so the import would store it again. If you"
    " have added or dropped --sort or another option since the earlier import, repeat the earlier options."
    " Otherwise the input has gained, lost or changed an earlier event of the stream: remove the imported"
    f" events of the stream from the input, and import the rest {_SAME_OPTIONS}. If this is another event"
    " that only looks the same, give it other data, and add --new-events"
)
_MAY_BE_DELETED = (
    "stream {stream!r} has lost events of this input, and this can be one of them if the input has gained"
    " an earlier event since. Remove the stream's events from the input, and import those that are new from"
    f" a file of their own, {_SAME_OPTIONS}"
)
_SAME_TIME = "stream {stream!r} has an imported event with the type and the time of this one"
_EDITED = (
    f"{_SAME_TIME}. If the input was edited since that import, as by a new column, the event would be"
    " stored twice: remove the imported events from the input, and repeat the command. If these are"
    " different events, add --new-events"
)
_CONTINUES = (
    f"{_SAME_TIME}. The input begins at that time, so the import takes them for different events. That is"
    " correct unless you have edited this event since its import"
)
_MAY_BE_EDITED = (
    "stream {stream!r} has an erased event of this type from another input. The import takes this event for"
    " a new one. If it is that event after an edit, repeat the erasure"
)
_OTHER_READING = (
    "stream {stream!r} has this event from an import with another --stream, --stream-name, --type, --time,"
    " --date, --time-format, --encoding or --schema-version, so these options would store it twice. Repeat"
    " the earlier options, with --new-times if the cluster cannot take the times. If they cannot read the"
    " new events, import only those, from a file of their own. To replace the imported events, delete their"
    " streams first, and add --new-times --undelete. The original times need another cluster"
)
_OTHER_NAME = (
    "stream {earlier!r} may have this event, because another --encoding reads the name {stream!r} that way."
    " If these are other events that only look the same, give each a new UUID in a field 'id', and repeat"
    " the import. If you have imported this input before, repeat the earlier --encoding. Only if that was"
    " wrong, delete the streams that it has misread, such as {earlier!r}, and add --new-times --undelete."
    " The original times need another cluster"
)
_SIMILAR_NAME = (
    "{place}: stream {earlier!r} may have an equal event, and another --encoding reads the name {stream!r}"
    " that way. The import takes them for different streams. That is correct unless you have imported these"
    " events with another --encoding before"
)
_MAY_BE_ERASED = (
    "this input was imported with other options, and stream {stream!r} has an erased event that may be this"
    " one. Repeat the earlier options. If they did not write to this stream, move another event to the"
    " beginning of the file, so that it counts as another input"
)
_UNREADABLE = (
    "this input was imported with other options, so these may store its events twice. Repeat the earlier"
    " options, or import as a user who may read stream {stream!r}"
)
_UNDATED = (
    "stream {stream!r} has events of an earlier import, and this input begins it in the same way and then"
    " differs, or repeats its events here. Without ids or times, the import would store events twice or"
    " skip them. Import only the new events, from a file of their own. If they may equal imported ones,"
    " pass --new-events, or else give them ids, or add metadata or a field that tells the files apart."
    " With --id FIELD, later inputs can overlap"
)
_SAMPLES = 100
"""Options apply to all rows, so the first rows of this many streams show whether they have changed."""
_DOUBTFUL = struct.Struct("<16s4q")
_Batches = Callable[[], Iterable[Iterable[Record]]]


class _Doubtful(NamedTuple):
    """An event of the input, as `_DOUBTFUL` packs it."""

    id: bytes
    content: int
    time_us: int
    line: int
    item: int

    @property
    def place(self) -> Place:
        return Place(self.line, self.item)


class _Search(NamedTuple):
    """What a stream has of its doubtful events."""

    missing: list[_Doubtful]
    others: list[Other]
    """Those that are erased, or have the content of a missing event."""
    may_be_lost: bool
    """Whether the first missing events may be deleted ones."""
    ids: Sequence[bytes] = ()
    """The stream's derived ids."""
    has_lost: bool = False
    """Whether the stream's first events are deleted."""
    unmatched: Collection[bytes] = ()
    """Those of the `ids` that the input lacks."""
    has_rows: bool = False
    """Whether the stream has one of the doubtful events."""

    @property
    def is_suspect(self) -> bool:
        """Whether the stream may have or have had a missing event under another id."""
        return any(is_derived(each.id) for each in self.missing) and bool(
            self.may_be_lost or self.unmatched
        )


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
        "Add --new-times, and keep the other options, to store the remaining events with the current time."
        f" {_OTHER_OPTIONS}"
    )


async def newest_times(destination: Destination) -> list[int]:
    """The time of each partition's newest event; 0 if it has none that the user may read."""

    async def newest(partition: int) -> int:
        with suppress(AccessDenied):
            page = await destination.retrying(
                destination.client.read_partition, partition, backward=True, limit=1, timeout_s=CALL_S
            )
            return page.events[0].timestamp_us if page.events else 0
        return 0

    return await asyncio.gather(*map(newest, range(destination.partitions)))


async def is_unused(destination: Destination) -> bool:
    """Whether the cluster is known never to have had an event."""

    async def has_none(partition: int) -> bool:
        with suppress(AccessDenied):
            page = await destination.retrying(
                destination.client.read_partition, partition, backward=True, limit=1, timeout_s=CALL_S
            )
            return not page.last_position
        return False

    return all(await asyncio.gather(*map(has_none, range(destination.partitions))))


class InputCheck:
    """Takes all records with `add`, and then gives its verdict in `end`. Both raise `InvalidRequest`.
    `newest` are the cluster's `newest_times`, or empty if the events get new times. `new_reader` returns a
    reader for each pass. With `new_events`, an event counts as imported only if that is certain."""

    def __init__(
        self,
        new_reader: Callable[[], EventReader],
        newest: list[int],
        event_bytes_max: int,
        mark: InputMark,
        forgotten: Forgotten,
        *,
        partitions: int,
        is_unused: bool,
        is_partial: bool,
        is_sorted: bool,
        new_events: bool,
    ) -> None:
        self.is_done = False
        """Whether the rest needs no check. An export with new times is checked while it is put in order."""
        self.unindexed: set[Place] = set()
        """After `end`, the result of `ReusedIds.take` for the rows and all exports."""
        self._reused: ReusedIds | None = None
        self._new_reader = new_reader
        self._reader = new_reader()
        self._newest, self._partitions = newest, partitions
        self._mark = mark
        self._forgotten = forgotten
        self._marked_rows = 0
        self._streams: set[str] = set()
        """Those of the rows, unless the cluster is unused."""
        self._may_be_imported = not is_unused
        self._bytes_max = event_bytes_max
        self._latest_us = time.time_ns() // 1000 + CLOCK_TOLERANCE_US
        self._is_partial = is_partial
        self._is_sorted = is_sorted
        self._new_events = new_events
        self._id_changes = IdChanges(
            self._reader.id_field, new_events=new_events, undelete=forgotten.undelete
        )
        self._has_stored_rows = False
        self._earliest_us = self._latest_us
        """After `_collect`, the time of the oldest row."""
        self._warnings: dict[str, Stored] = {}
        """By message, a row that counts as new although it resembles a stored event."""
        self._completeness = Completeness()
        self._in_export = False
        self._last_line = 0
        self.records = 0
        """How many were taken without an error."""
        self._has_several_parts = False
        self._last: dict[int, Stored] = {}
        self._first_new_us: dict[int, int] = {}
        """By partition, the input's earliest time after the newest event."""
        self._is_overtaken = False
        """Whether an event is older than the newest of its partition."""
        self._doubtful: dict[str, bytearray] = {}
        """By stream, the events that may be a fault unless an earlier run has stored them: their partition
        has reached their time, or their ids may have changed."""
        self._undated: dict[str, bytearray] = {}
        """The same for the events that have a derived id and no time."""
        self._samples: dict[str, OtherReading] = {}
        self._suspects: dict[str, list[int]] = {}
        """By stream, the offsets of its rows in the temporary file."""
        self._overtaken: Rejected | None = None
        """The error for a time that the cluster cannot take. Its advice presumes unchanged ids."""
        self._decrease: Rejected | None = None

    @property
    def can_sort(self) -> bool:
        """Whether the cluster would take the sorted input."""
        return not (self._is_overtaken or self._has_several_parts)

    def add(self, records: Iterable[Record]) -> int:
        """Returns how many records there were."""
        before = self.records
        for record in records:
            fields = fields_of(record)
            if "allsource_export" in fields and not self._newest:
                self.is_done = True
                break
            try:
                self._add_record(record, fields)
            except InvalidRequest as error:
                raise InvalidRequest(f"{record.place}: {error.message}") from None
            self.records += 1
            self._last_line = record.place.line
        return self.records - before

    def check_version_field(self) -> None:
        """After the whole input, reject a field of `--schema-version` that no event has."""
        if complaint := self._reader.schema_versions.complaint:
            raise InvalidRequest(f"{complaint}: correct the option, or drop it")

    def _add_record(self, record: Record, fields: Fields) -> None:
        reader, completeness = self._reader, self._completeness
        if "allsource_export" in fields:
            header_in(record.text)
            self._end_export()
            self._in_export, self._has_several_parts, self._last = True, self.records > 0, {}
            if not self._is_partial:
                completeness.header()
        elif "cursor" in fields and (end := section_end_in(record.text)):
            if not self._is_partial:
                completeness.section_end(end)
        elif reader.is_timer(fields, in_export=self._in_export):
            check_timer_line(record)
            completeness.timer()
        elif reader.is_deletion(fields, in_export=self._in_export):
            reader.read_deletion(record, fields)
            completeness.deletion()
        else:
            if (item := reader.read(record, fields, in_export=self._in_export)) is not None:
                self._add_event(item)
                self._sample(item, record, fields)
                if not self._in_export:
                    self._note_row(item, record, fields)
            completeness.event()

    def _note_row(self, item: Stored, record: Record, fields: Fields) -> None:
        reader = self._reader
        self._marked_rows += 1
        self._mark.note(record, item.stream, reader.derivation)
        if self._may_be_imported and not is_reserved(item.stream):
            self._streams.add(item.stream)
            self._id_changes.sample(item, fields)
            if reader.id_field:
                time_us = _time_of(item, reader, record, fields)
                self._id_changes.add(item, fields, time_us, is_wrapped=reader.wraps)

    def _end_export(self) -> None:
        if self._reused is not None:
            self.unindexed |= self._reused.take()
        self.close()

    def close(self) -> None:
        """Remove the temporary file."""
        if self._reused is not None:
            self._reused.close()
            self._reused = None

    def _add_event(self, item: Stored) -> None:
        if (size := len(item.event.data) + len(item.event.metadata)) > self._bytes_max:
            raise event_too_large(self._bytes_max, size)
        if is_reserved(item.stream):  # that name may change, and so its partition
            return
        if (derivation := self._reader.derivation) is None:
            self._reused = self._reused or ReusedIds(self._partitions)
            self._reused.add([item])
        if self._newest:
            self._add_time(item)
        elif self._may_be_imported and derivation is not None:
            _add_to(self._doubtful if derivation.is_dated else self._undated, item)

    def _sample(self, item: Stored, record: Record, fields: Fields) -> None:
        if len(self._samples) < _SAMPLES and item.stream not in self._samples and not self._in_export:
            reading = OtherReading(
                item, record, fields, self._reader.derivation, self._reader.has_time_format
            )
            self._samples[item.stream] = reading

    def _add_time(self, item: Stored) -> None:
        if item.timestamp_us > self._latest_us:
            raise InvalidRequest(
                f"its time {rfc3339(item.timestamp_us)} is in the future. Correct it, or the clock of this"
                " machine"
            )
        partition = partition_of(item.stream, self._partitions)
        before = self._last.get(partition, item)
        if item.timestamp_us < before.timestamp_us and self._decrease is None:
            self._decrease = time_decreases(partition, before, item)
        if item.timestamp_us <= self._newest[partition]:
            self._is_overtaken |= item.timestamp_us < self._newest[partition]
            _add_to(self._doubtful, item)
        elif self._may_be_imported:
            self._first_new_us[partition] = min(
                item.timestamp_us, self._first_new_us.get(partition, self._latest_us)
            )
        self._last[partition] = item

    async def end(self, destination: Destination, again: _Batches, *, is_whole: bool = True) -> None:
        """The input has ended, or else its beginning. `again` yields it for each further pass."""
        self._mark.checked_rows, self._mark.is_unchecked = self._marked_rows, not is_whole
        self._end_export()
        try:
            self._completeness.end()
        except InvalidRequest as error:
            raise InvalidRequest(f"line {self._last_line}: {error.message}") from None
        if self._may_be_imported:
            if earlier := await self._id_changes.earlier_fields(destination):
                async for item, _, _, fields in self._rows(again):
                    self._id_changes.add_earlier(item, fields, earlier)
            await self._id_changes.check(destination)
            await for_each(self._samples.values(), partial(_check_options, destination))
            await self._check_reread(destination, again)
        if self._decrease is not None:
            if self._reader.id_field:  # sorting changes no id, so only the missing rows count
                self._is_overtaken = False
                await for_each(self._doubtful, partial(self._note_overtaken, destination))
            await for_each(self._first_new_us, partial(self._note_later_deletion, destination))
            raise self._decrease
        await for_each(self._doubtful, partial(self._check_stream, destination))
        await for_each(
            self._undated.items(), partial(_check_undated, destination, may_guess=not self._new_events)
        )
        if self._suspects:
            with tempfile.TemporaryFile() as file:
                await self._collect(again, file)
                await for_each(self._suspects, partial(self._check_ids, destination, file))
        if self._overtaken is not None:
            raise self._overtaken
        await self._note_forgotten(destination, again)
        for warning, item in self._warnings.items():
            self._mark.warn(_refusal(item, warning).message)

    async def _note_forgotten(self, destination: Destination, again: _Batches) -> None:
        """Read the input once more if one of its streams has lost events."""
        forgotten, reader, number = self._forgotten, self._new_reader(), 0
        count = destination.partitions
        used = {partition_of(each, count) for each in self._streams}
        await forgotten.load(destination, range(count) if self._mark.is_unchecked else used)
        if self._streams.isdisjoint(forgotten.streams):
            return
        async for item, derivation, record, fields in self._rows(again):
            number += 1
            if item.stream in forgotten.streams:
                time_us = _time_of(item, reader, record, fields)
                forgotten.add(item, number, time_us, is_derived=derivation is not None)

    async def _search(self, destination: Destination, stream: str) -> _Search:
        """If the stream is deleted forever, or the user cannot read it, the cluster decides later."""
        doubtful = _unpacked(self._doubtful[stream])
        with suppress(AccessDenied):
            if (head := await destination.head(stream)) is not None:
                return await _search(destination, stream, head, doubtful)
        return _Search([], [], False)

    async def _check_stream(self, destination: Destination, stream: str) -> None:
        """Check the time of the first doubtful event that the stream lacks, unless it may have lost it."""
        search = await self._search(destination, stream)
        self._has_stored_rows |= search.has_rows
        if search.is_suspect and not self._in_export and self._reader.id_field is None:
            self._suspects[stream] = []
        if self._newest and search.missing and not search.may_be_lost:
            partition, first = partition_of(stream, self._partitions), search.missing[0]
            try:
                time_of_append(partition, first.time_us, self._newest[partition], self._latest_us)
            except InvalidRequest as error:
                self._overtaken = self._overtaken or at_line(first.place, error)

    async def _note_overtaken(self, destination: Destination, stream: str) -> None:
        search, partition = await self._search(destination, stream), partition_of(stream, self._partitions)
        if not search.has_lost and any(each.time_us < self._newest[partition] for each in search.missing):
            self._is_overtaken = True

    async def _note_later_deletion(self, destination: Destination, partition: int) -> None:
        """A deletion advances its partition's time, as an event does."""
        with suppress(AccessDenied):
            records = (await destination.records(partition)).records
            if records and records[-1].timestamp_us > self._first_new_us[partition]:
                self._is_overtaken = True

    async def _rows(
        self, again: _Batches
    ) -> AsyncIterator[tuple[Stored, Derivation | None, Record, Fields]]:
        """Read the rows once more."""
        reader = self._new_reader()
        for records in again():
            for record in records:
                fields = fields_of(record)
                if "allsource_export" in fields:
                    return
                if (
                    ("cursor" in fields and section_end_in(record.text))
                    or reader.is_timer(fields, in_export=False)
                    or reader.is_deletion(fields, in_export=False)
                ):
                    continue
                if (item := reader.read(record, fields)) is not None:
                    yield item, reader.derivation, record, fields
            await asyncio.sleep(0)  # for signals and the client's connections

    async def _collect(self, again: _Batches, file: IO[bytes]) -> None:
        """Write the rows of the suspect streams to the file."""
        async for item, derivation, _, _ in self._rows(again):
            if time_us := item.timestamp_us or (derivation and derivation.time_us):
                self._earliest_us = min(self._earliest_us, time_us)
            if derivation is not None and item.stream in self._suspects:
                self._suspects[item.stream].append(file.tell())
                pickle.dump(Row(item, derivation), file)

    async def _earlier_streams(self, destination: Destination, *, is_marked: bool) -> dict[str, list[str]]:
        """For each stream, those in which other options may have stored its rows. Without a mark that says
        so, only a new name that is not ASCII is a reason to list the cluster's streams."""
        if not (is_marked or await _is_one_new(destination, [*filterfalse(str.isascii, self._streams)])):
            return {}
        names = StreamNames(self._streams, self._mark.codec, is_any_codec=is_marked)
        earlier = {stream: [stream] for stream in self._streams if is_marked}
        async for other in destination.streams("" if earlier else names.common_prefix, names.prefixes):
            for stream in names.read_as(other):
                earlier.setdefault(stream, []).append(other)
        return earlier

    async def _check_reread(self, destination: Destination, again: _Batches) -> None:
        """Raise `InvalidRequest` if earlier options may have given a row another id or stream name."""
        is_marked = await self._mark.has_other_options(destination)
        if not (earlier := await self._earlier_streams(destination, is_marked=is_marked)):
            return
        rows, similar = RereadRows(self._mark.codec, is_marked=is_marked), list[tuple[Place, str, str]]()
        async for item, _, record, fields in self._rows(again):
            if item.stream in earlier:
                rows.add(item, record, fields)

        async def check(stream: str) -> None:
            try:
                found = await rows.first_stored_otherwise(destination, stream, earlier[stream])
            except AccessDenied:
                raise InvalidRequest(_UNREADABLE.format(stream=stream)) from None
            if found is not None and found.may_be_chance:
                similar.append((found.place, stream, found.stream))
            elif found is not None:
                why = _MAY_BE_ERASED if found.is_erased else _OTHER_READING
                why = why if found.stream == stream else _OTHER_NAME
                raise at_line(found.place, InvalidRequest(why.format(stream=stream, earlier=found.stream)))

        await for_each(rows.streams, check)
        if similar:
            place, stream, other = min(similar)
            self._mark.warn(_SIMILAR_NAME.format(place=place, stream=stream, earlier=other))

    async def _check_ids(self, destination: Destination, file: IO[bytes], stream: str) -> None:
        """Raise `InvalidRequest` if the stream has or had a missing row under another id."""
        search = await self._search(destination, stream)
        missing, rows = {each.id for each in search.missing}, []
        for offset in self._suspects[stream]:
            file.seek(offset)
            if (row := pickle.load(file)).item.event.id in missing:
                rows.append(row)
        may_guess = self._is_sorted and not self._new_events
        again = first_stored(rows, search.others, search.ids, may_guess=may_guess, has_lost=search.has_lost)
        if again is not None and (search.may_be_lost or again is rows[0] or not self._is_sorted):
            raise _refusal(again.item, _CHANGED_IDS)
        if again is not None:
            raise _refusal(rows[0].item, _LATE_EVENT)
        if search.may_be_lost:
            with suppress(AccessDenied):  # the append reports that with its line
                await _check_deleted(destination, rows, is_sorted=self._is_sorted)
        if search.unmatched and not self._new_events:
            await self._check_edits(destination, stream, EditedRows(rows), search.unmatched)

    async def _check_edits(
        self, destination: Destination, stream: str, rows: EditedRows, unmatched: Collection[bytes]
    ) -> None:
        """Raise `InvalidRequest` if one of these events may be a row that was edited since. A new file with
        the same fields may begin at the time of a stored event, as is usual if times are dates."""
        if (head := await destination.head(stream)) is None:
            return
        previous = NO_ID
        async with aclosing(destination.events(stream, head.first_version, head.version)) as events:
            async for event in events:
                if event.id in unmatched and (row := rows.row_of(event, previous)) is not None:
                    begins_file = not self._has_stored_rows and row.derivation.time_us == self._earliest_us
                    if event.erased or not begins_file or keys_of(event) != keys_of(row.item.event):
                        raise _refusal(row.item, _EDITED)
                    self._warnings.setdefault(_CONTINUES, row.item)
                elif event.id in unmatched and event.erased and (row := rows.older_than(event)):
                    self._warnings.setdefault(_MAY_BE_EDITED, row.item)
                if is_derived(event.id):
                    previous = event.id


async def _is_one_new(destination: Destination, streams: Sequence[str]) -> bool:
    new: list[str] = []

    async def look(stream: str) -> None:
        with suppress(AccessDenied):
            if not new and (head := await destination.head(stream)) is not None and not head.has_events:
                new.append(stream)

    await for_each(streams, look)
    return bool(new)


def _time_of(item: Stored, reader: EventReader, record: Record, fields: Fields) -> int:
    """0 if the row has no time, which is valid with new times."""
    with suppress(InvalidRequest):
        return item.timestamp_us or reader.time_of(record, fields, in_export=False)
    return 0


def _add_to(streams: dict[str, bytearray], item: Stored) -> None:
    packed = _DOUBTFUL.pack(item.event.id, content_of(item.event), item.timestamp_us, *item.place)
    streams.setdefault(item.stream, bytearray()).extend(packed)


def _unpacked(packed: bytearray) -> list[_Doubtful]:
    return list(map(_Doubtful._make, _DOUBTFUL.iter_unpack(packed)))


async def _check_undated(
    destination: Destination, of_stream: tuple[str, bytearray], *, may_guess: bool
) -> None:
    """Raise `InvalidRequest` if the stream's rows without a time are those of a changed input."""
    stream, rows = of_stream[0], _unpacked(of_stream[1])
    undated = UndatedRows(stream, [row.id for row in rows], [row.content for row in rows])
    with suppress(AccessDenied):
        if (head := await destination.head(stream)) is None:
            return
        async with aclosing(destination.events(stream, head.first_version, head.version)) as events:
            async for event in events:
                undated.add(event)
                if undated.are_stored:
                    return
    if (number := undated.first_in_doubt(may_guess=may_guess)) is not None:
        raise at_line(rows[number].place, InvalidRequest(_UNDATED.format(stream=stream)))


def _refusal(item: Stored, message: str) -> Rejected:
    return at_line(item.place, InvalidRequest(message.format(stream=item.stream)))


async def _check_options(destination: Destination, sample: OtherReading) -> None:
    """Raise `InvalidRequest` if the stream has the row only as other options have read it."""
    item = sample.item
    with suppress(AccessDenied):
        if is_reserved(item.stream) or (head := await destination.head(item.stream)) is None:
            return
        copy = copy_key(item.stream, item.event.id)
        async with aclosing(destination.events(item.stream, head.first_version, head.version)) as events:
            async for event in events:
                if event.id == item.event.id or event.id.startswith(copy):
                    return
                sample.add(event, has_lost=head.first_version > 1)
    if sample.is_found:
        raise _refusal(item, _OTHER_READING)


async def _check_deleted(destination: Destination, rows: list[Row], *, is_sorted: bool) -> None:
    """Raise `InvalidRequest` if the stream has lost one of these rows, and the import would not skip it.

    Of a deleted part, the cluster remembers the first id, the number of events and the time. If a late
    row was sorted in among those events, the last of them follows that number of rows, and is not newer."""
    start, last = 0, None
    parts = await destination.parts_from([row.item for row in rows])
    while start < len(rows) and (part := parts.get(rows[start].item.event.id)) is not None:
        start, last = start + part.last + 1 - part.first, part
    if not (rest := rows[start:]):
        return
    numbers = {event_id: number for number, event_id in shifted_ids(rest)}
    for row in rows[:start]:  # an equal row has that id by right
        numbers.pop(row.item.event.id, None)
    ids = list(numbers)
    if (known := await destination.first_known(rest[0].item.stream, ids)) is not None:
        raise _refusal(rest[numbers[ids[known]]].item, _CHANGED_IDS)
    if is_sorted and last and last.first < last.last and rest[0].item.timestamp_us <= last.timestamp_us:
        raise _refusal(rest[0].item, _MAY_BE_DELETED)


async def _search(destination: Destination, stream: str, head: Head, doubtful: list[_Doubtful]) -> _Search:
    wanted = {each.id: index for index, each in enumerate(doubtful)}
    found: set[int] = set()
    others: list[Other] = []
    unmatched: set[bytes] = set()
    has_lost = head.first_version > 1
    previous, ids = None if has_lost else NO_ID, list[bytes]()
    copied = {copy_key(stream, each): index for each, index in wanted.items()} if has_lost else {}
    contents = {None, *(each.content for each in doubtful)}
    async with aclosing(destination.events(stream, head.first_version, head.version)) as events:
        async for event in events:
            if (index := wanted.get(event.id, copied.get(event.id[:COPY_KEY_BYTES]))) is not None:
                found.add(index)
            elif is_derived(event.id):
                unmatched.add(event.id)
                if (content := None if event.erased else content_of(event)) in contents:
                    others.append(Other(event.id, previous, content, event.timestamp_us, len(ids)))
            if is_derived(event.id):
                ids.append(previous := event.id)
            if len(found) == len(wanted):
                break
    start = max(found, default=0) if has_lost else 0
    missing = [each for each in doubtful[start:] if wanted[each.id] not in found]  # an id may recur
    contents = {None, *(each.content for each in missing)}
    others = [each for each in others if each.content in contents]
    return _Search(missing, others, has_lost and not found, ids, has_lost, unmatched, bool(found))
