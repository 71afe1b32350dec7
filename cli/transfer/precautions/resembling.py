"""Rejects an input whose rows resemble events that an earlier import has stored under other ids (rule 140).

This module reads the input and the cluster, and leaves the comparisons to `repeats`, `id_changes` and
`input_mark`. It has three steps:

1. `add` remembers the *doubtful* rows: those that an earlier import can have stored.
2. `check_options` looks for a changed `--id`, `--encoding` or other option.
3. `check_rows` reads the streams of the doubtful rows. A stream is *suspect* if it lacks a row, and has or
   had imported events that match no row. Its rows are then read again, and compared with those events.

A row without an id gets a *derived* one: a hash of the row and of the previous derived id in its stream. If
`--undelete` stores a row again, the new id begins with the `copy_key` of the row's id.
"""

from __future__ import annotations

import asyncio
import pickle
import struct
import tempfile
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Sequence, Set
from contextlib import aclosing, suppress
from functools import partial
from itertools import filterfalse
from typing import IO, NamedTuple

from allsource.cli.event_text.event_fields import Fields, fields_of
from allsource.cli.event_text.records import Place, Record
from allsource.cli.transfer.destination import Destination, Head, at_line
from allsource.cli.transfer.export_format.lines import Stored
from allsource.cli.transfer.inputs.events import NO_ID, Derivation, EventReader, is_derived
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
    keys_of,
    shifted_ids,
)
from allsource.cli.transfer.precautions.text_encodings import StreamNames
from allsource.cli.transfer.stream_state.deleted_copies import COPY_KEY_BYTES
from allsource.cli.transfer.stream_state.deletions import copy_key
from allsource.client import AccessDenied, InvalidRequest
from allsource.storage.concurrency.tasks import for_each
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.errors import Rejected
from allsource.storage.model.partition import is_reserved, partition_of

OTHER_OPTIONS = "But if you imported this input with other options before, repeat those: ids depend on them"
_SAME_OPTIONS = (
    "with the same options. That import may also need --new-times, and --new-events if its events resemble"
    " imported ones"
)
_LATE_EVENT = (
    "stream {stream!r} lacks this event, but has later ones of this input, which would now get other ids"
    " and be stored twice. If you have edited this event since its import, undo that. Otherwise move it"
    f" into a file of its own, repeat the import, and then import that file {_SAME_OPTIONS}."
    f" {OTHER_OPTIONS}"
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
    " the earlier options, with --new-times if the store cannot take the times. If they cannot read the"
    " new events, import only those, from a file of their own. To replace the imported events, delete their"
    " streams first, and add --new-times --undelete. The original times need another store"
)
_OTHER_NAME = (
    "stream {earlier!r} may have this event, because another --encoding reads the name {stream!r} that way."
    " If these are other events that only look the same, give each a new UUID in a field 'id', and repeat"
    " the import. If you have imported this input before, repeat the earlier --encoding. Only if that was"
    " wrong, delete the streams that it has misread, such as {earlier!r}, and add --new-times --undelete."
    " The original times need another store"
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
_SAME_BEGINNING = (
    "this input begins stream {stream!r} like an earlier one, and differs from it here. Without ids or"
    " times, the import takes the equal beginning for the stored events. If it is, import only the new"
    " events, from a file of their own. If it is not, add a field that tells the files apart, such as a"
    " date. With --id FIELD, later inputs can overlap"
)
_UNDATED = (
    "this input repeats events of stream {stream!r} from an earlier import here. Without ids or times, the"
    " import would store them twice. Import only the new events, from a file of their own. If these are"
    " other events that only look the same, pass --new-events. With --id FIELD, later inputs can overlap"
)
_SAMPLES = 100
"""Options apply to all rows, so the first rows of this many streams show whether they have changed."""
_DOUBTFUL = struct.Struct("<16s4q")
Batches = Callable[[], Iterable[Iterable[Record]]]
"""Reads the input from its beginning, as batches of records."""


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
    """The result of searching a stream for its doubtful rows."""

    missing: list[_Doubtful]
    others: list[Other]
    """The unmatched events that are erased, or have the content of a missing row."""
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


class ResemblingRows:
    """The check of one input. Its `check_` methods raise `InvalidRequest`.

    `new_reader` returns a reader for each further pass. `is_unused` says that the cluster has never had an
    event. With `new_events`, a row counts as imported only if that is certain.
    """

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
        self._new_reader = new_reader
        self._id_field = new_reader().id_field
        self._mark = mark
        self._forgotten = forgotten
        self._rows_count = 0
        self._streams: set[str] = set()
        """The streams of the rows. Empty if the cluster is unused."""
        self._may_be_imported = not is_unused
        self._is_sorted = is_sorted
        self._new_events = new_events
        self._id_changes = IdChanges(self._id_field, new_events=new_events, undelete=forgotten.undelete)
        self._has_stored_rows = False
        self._earliest_us = NUMBER_MAX
        """After `_collect`, the time of the oldest row."""
        self._warnings: dict[str, Stored] = {}
        """By message, a row that counts as new although it resembles a stored event."""
        self._doubtful: dict[str, bytearray] = {}
        """By stream, the rows that an earlier run may have stored under other ids."""
        self._undated: dict[str, bytearray] = {}
        """The same for the rows that have a derived id and no time."""
        self._samples: dict[str, OtherReading] = {}
        """By stream, the search for its first row under other options."""
        self._suspects: dict[str, list[int]] = {}
        """By stream, the offsets of its rows in the temporary file."""

    def add(
        self, item: Stored, reader: EventReader, record: Record, fields: Fields, *, is_passed: bool | None
    ) -> None:
        """Remember the row that `reader` has just read. `is_passed` says whether its partition has an event
        of the row's time or later, and is None if the row gets a new time."""
        derivation = reader.derivation
        self._rows_count += 1
        self._mark.note(record, item.stream, derivation)
        if not self._may_be_imported:
            return
        if len(self._samples) < _SAMPLES and item.stream not in self._samples:
            self._samples[item.stream] = OtherReading(
                item, record, fields, derivation, reader.has_time_format
            )
        # A stream with a reserved name may be renamed, so it cannot be looked up.
        if is_reserved(item.stream):
            return
        self._streams.add(item.stream)
        self._id_changes.sample(item, fields)
        if reader.id_field:
            time_us = _time_of(item, reader, record, fields)
            self._id_changes.add(item, fields, time_us, is_wrapped=reader.wraps)
        elif is_passed:
            _add_to(self._doubtful, item)
        elif is_passed is None and derivation is not None:
            _add_to(self._doubtful if derivation.is_dated else self._undated, item)

    async def check_options(
        self, destination: Destination, again: Batches, complete: Set[str], *, is_whole: bool
    ) -> None:
        """Look for signs that other options have read this input. The `complete` streams have all their
        rows, and are skipped. `is_whole` is false if only the beginning of a pipe was added."""
        self._mark.checked_rows, self._mark.is_unchecked = self._rows_count, not is_whole
        self._has_stored_rows = not complete.isdisjoint(self._doubtful)
        for stream in complete:
            for rows in (self._doubtful, self._undated, self._samples):
                rows.pop(stream, None)
        if not self._may_be_imported:
            return
        if earlier := await self._id_changes.earlier_fields(destination):
            async for item, _, _, fields in self._rows(again):
                self._id_changes.add_earlier(item, fields, earlier)
        await self._id_changes.check(destination, complete)
        await for_each(self._samples.values(), partial(_check_options, destination))
        await self._check_reread(destination, again)

    async def check_rows(self, destination: Destination, again: Batches, *, has_export: bool) -> list[str]:
        """Look for edited, reordered and overlapping rows. Returns the warnings for an import that goes
        on."""
        if not has_export:
            await for_each(self._doubtful, partial(self._check_stream, destination))
        await _check_undated(destination, self._undated, may_guess=not self._new_events)
        if self._suspects:
            with tempfile.TemporaryFile() as file:
                await self._collect(again, file)
                await for_each(self._suspects, partial(self._check_ids, destination, file))
        await self._note_forgotten(destination, again)
        return [_refusal(item, warning).message for warning, item in self._warnings.items()]

    async def _note_forgotten(self, destination: Destination, again: Batches) -> None:
        """Pass the rows of streams with deleted events to `Forgotten`, which takes another pass over the
        input."""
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
        """Search a stream for its doubtful rows. The result is empty if the stream is deleted forever or
        unreadable."""
        doubtful = _unpacked(self._doubtful[stream])
        with suppress(AccessDenied):
            if (head := await destination.head(stream)) is not None:
                return await _search(destination, stream, head, doubtful)
        return _Search(missing=[], others=[], may_be_lost=False)

    async def _check_stream(self, destination: Destination, stream: str) -> None:
        """Add the stream to `_suspects` if it may have a missing row under another id."""
        search = await self._search(destination, stream)
        self._has_stored_rows |= search.has_rows
        if search.is_suspect:
            self._suspects[stream] = []

    async def _rows(
        self, again: Batches
    ) -> AsyncIterator[tuple[Stored, Derivation | None, Record, Fields]]:
        """Read the rows once more."""
        reader = self._new_reader()
        for records in again():
            for record in records:
                fields = fields_of(record)
                if "allsource_export" in fields:  # the header of an export ends the rows
                    return
                if not reader.is_event(fields, record, in_export=False):
                    continue
                if (item := reader.read(record, fields)) is not None:
                    yield item, reader.derivation, record, fields
            await asyncio.sleep(0)  # for signals and the client's connections

    async def _collect(self, again: Batches, file: IO[bytes]) -> None:
        """Write the rows of the suspect streams to the file."""
        async for item, derivation, _, _ in self._rows(again):
            if time_us := item.timestamp_us or (derivation and derivation.time_us):
                self._earliest_us = min(self._earliest_us, time_us)
            if derivation is not None and item.stream in self._suspects:
                self._suspects[item.stream].append(file.tell())
                pickle.dump(Row(item, derivation), file)

    async def _earlier_streams(self, destination: Destination, *, is_marked: bool) -> dict[str, list[str]]:
        """For each stream, the streams in which other options may have stored its rows. Listing the
        cluster's streams is costly, so it needs a reason: other recorded options (`is_marked`), or a new
        name that is not ASCII."""
        if not (is_marked or await _is_one_new(destination, [*filterfalse(str.isascii, self._streams)])):
            return {}
        names = StreamNames(self._streams, self._mark.codec, is_any_codec=is_marked)
        earlier = {stream: [stream] for stream in self._streams if is_marked}
        async for other in destination.streams("" if earlier else names.common_prefix, names.prefixes):
            for stream in names.read_as(other):
                earlier.setdefault(stream, []).append(other)
        return earlier

    async def _check_reread(self, destination: Destination, again: Batches) -> None:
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
        stored_row = first_stored(
            rows, search.others, search.ids, may_guess=may_guess, has_lost=search.has_lost
        )
        if stored_row is not None and (search.may_be_lost or stored_row is rows[0] or not self._is_sorted):
            raise _refusal(stored_row.item, _CHANGED_IDS)
        if stored_row is not None:
            # Sorting has put a new row before stored ones, which changes their ids.
            raise _refusal(rows[0].item, _LATE_EVENT)
        if search.may_be_lost:
            with suppress(AccessDenied):  # the append reports that with its line
                await _check_deleted(destination, rows, is_sorted=self._is_sorted)
        if search.unmatched and not self._new_events:
            await self._check_edits(destination, stream, EditedRows(rows), search.unmatched)

    async def _check_edits(
        self, destination: Destination, stream: str, rows: EditedRows, unmatched: Collection[bytes]
    ) -> None:
        """Raise `InvalidRequest` if an `unmatched` event has the type and time of a missing row, which may
        have been edited. Only warn if a new file with the same fields begins at that time, as is usual if
        times are dates."""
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
    """Whether any of these streams has no events."""
    new: list[str] = []

    async def look(stream: str) -> None:
        with suppress(AccessDenied):
            if not new and (head := await destination.head(stream)) is not None and not head.has_events:
                new.append(stream)

    await for_each(streams, look)
    return bool(new)


def _time_of(item: Stored, reader: EventReader, record: Record, fields: Fields) -> int:
    """The row's time, or 0 if it has none."""
    if reader.is_undated:
        return 0
    with suppress(InvalidRequest):
        return item.timestamp_us or reader.time_of(record, fields, in_export=False)
    return 0


def _add_to(streams: dict[str, bytearray], item: Stored) -> None:
    packed = _DOUBTFUL.pack(item.event.id, content_of(item.event), item.timestamp_us, *item.place)
    streams.setdefault(item.stream, bytearray()).extend(packed)


def _unpacked(packed: bytearray) -> list[_Doubtful]:
    return list(map(_Doubtful._make, _DOUBTFUL.iter_unpack(packed)))


async def _check_undated(
    destination: Destination, streams: dict[str, bytearray], *, may_guess: bool
) -> None:
    """Raise `InvalidRequest` if a stream's rows without a time are those of a changed input. The error that
    advises `--new-events` is raised only if no stream has an error which that option would not resolve."""
    repeating: list[tuple[Place, str]] = []

    async def check(stream: str) -> None:
        rows = _unpacked(streams[stream])
        undated = UndatedRows(stream, [row.id for row in rows], [row.content for row in rows])
        with suppress(AccessDenied):
            if (head := await destination.head(stream)) is None:
                return
            async with aclosing(destination.events(stream, head.first_version, head.version)) as events:
                async for event in events:
                    undated.add(event)
                    if undated.are_stored:
                        return
        if (number := undated.first_in_doubt(may_guess=False)) is not None:
            raise at_line(rows[number].place, InvalidRequest(_SAME_BEGINNING.format(stream=stream)))
        if may_guess and (number := undated.first_in_doubt(may_guess=True)) is not None:
            repeating.append((rows[number].place, stream))

    await for_each(streams, check)
    if repeating:
        place, stream = min(repeating)
        raise at_line(place, InvalidRequest(_UNDATED.format(stream=stream)))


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
    """Raise `InvalidRequest` if one of these rows may be deleted, but the import would store it again.

    The import skips as many rows as each deleted part had, from the part's first id on. The remaining rows
    are suspicious in two cases. The cluster may know one by the id that it had in another order. Or sorting
    may have inserted a row into the last part, and pushed a deleted row out of its count.
    """
    start, last = 0, None
    parts = await destination.parts_from([row.item for row in rows])
    while start < len(rows) and (part := parts.get(rows[start].item.event.id)) is not None:
        start, last = start + part.last + 1 - part.first, part
    if not (rest := rows[start:]):
        return
    numbers = {event_id: number for number, event_id in shifted_ids(rest)}
    for row in rows[:start]:  # these ids belong to the skipped rows, so they prove nothing
        numbers.pop(row.item.event.id, None)
    ids = list(numbers)
    if (known := await destination.first_known(rest[0].item.stream, ids)) is not None:
        raise _refusal(rest[numbers[ids[known]]].item, _CHANGED_IDS)
    # The second case: the last part had several rows, and the next row is not newer than that part.
    if is_sorted and last and last.first < last.last and rest[0].item.timestamp_us <= last.timestamp_us:
        raise _refusal(rest[0].item, _MAY_BE_DELETED)


async def _search(destination: Destination, stream: str, head: Head, doubtful: list[_Doubtful]) -> _Search:
    """Read a stream, and match its events with the doubtful rows. After a deletion, rows before a stored
    one do not count as missing."""
    wanted = {each.id: index for index, each in enumerate(doubtful)}
    found: set[int] = set()
    others: list[Other] = []
    unmatched: set[bytes] = set()
    has_lost = head.first_version > 1
    previous, ids = None if has_lost else NO_ID, list[bytes]()
    copied = {copy_key(stream, each): index for each, index in wanted.items()} if has_lost else {}
    contents = {None, *(each.content for each in doubtful)}  # None stands for an erased event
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
    return _Search(
        missing,
        others,
        may_be_lost=has_lost and not found,
        ids=ids,
        has_lost=has_lost,
        unmatched=unmatched,
        has_rows=bool(found),
    )
