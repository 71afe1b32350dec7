"""Compares the rows of an input with their streams before they are written, by `row_rules`.

A file is compared at once. A pipe and an export are compared in batches, each before its first write.

Times never decrease in a partition, so an import with `--keep-times` could fail midway. A row is
*old* if its partition already has an event of that time or later. That is harmless if the row is stored or
deleted. Otherwise the row is *late*, and `checking` can reject the input in advance.
"""

import asyncio
import struct
from bisect import bisect
from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Sequence
from contextlib import aclosing, suppress
from functools import partial
from itertools import islice
from os.path import commonprefix
from typing import NamedTuple

import msgspec

from allsource.cli.event_text.event_fields import Fields, text_of_value
from allsource.cli.event_text.records import Place
from allsource.cli.transfer.destination import Destination, Head, StreamMismatch, at_line
from allsource.cli.transfer.export_format.lines import Stored
from allsource.cli.transfer.importer.options import Options
from allsource.cli.transfer.importer.row_rules import (
    FOREVER,
    VALUE_END,
    Beginning,
    Held,
    Loss,
    Row,
    StreamRules,
    is_copy,
)
from allsource.cli.transfer.importer.verdict import NeedsName, Verdict
from allsource.cli.transfer.inputs.events import (
    EventReader,
    IdSource,
    comparable,
    content_digest,
    is_derived,
    is_derived_from,
)
from allsource.cli.transfer.inputs.foreign import value_at
from allsource.cli.transfer.inputs.id_field import field_id, id_value, is_from_field, plain
from allsource.cli.transfer.inputs.input_names import is_from_input, named_id
from allsource.cli.transfer.records import clipped
from allsource.client import AccessDenied, Event, InvalidRequest
from allsource.cluster.protocol.requests import ReadDeleted
from allsource.node.http import rawjson
from allsource.storage.concurrency.tasks import for_each
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.deletion.deletions import INTACT, DeletionState
from allsource.storage.model.partition import is_reserved, partition_of
from allsource.storage.model.stream_names.snapshots import is_snapshot_stream

_ROW = struct.Struct("<16sB6q2I")
"""A `Row`, packed to save memory. It begins with the id."""


class LateRow(NamedTuple):
    """The first late row of a stream."""

    place: Place
    time_us: int
    partition: int
    earliest_us: int
    """The earliest time of the stream's late rows."""


class _Lost(NamedTuple):
    """The time of a stream's last deletion record, and a state that has only its erased versions."""

    until_us: int
    state: DeletionState


class StoredRows:
    """Call `add` with each row of a batch, and then `compare`. It passes over a stream that the user may
    not read; the append reports any error for it. `header_lines` and `input_name` are those of
    `Reading`."""

    def __init__(
        self,
        options: Options,
        id_field: str | None = None,
        header_lines: Sequence[int] = (),
        input_name: bytes = b"",
    ) -> None:
        self.own_name = b""
        """The `EventReader.own_name` of a whole file. A pipe has none, because it may have been cut off."""
        self.is_cluster_used = True
        """If not, only the rows that are `_is_joined` need a check."""
        self.late: list[LateRow] = []
        self.last_place = Place(0)
        """Where the last row is in the input."""
        self._options, self._id_field, self._header_lines = options, id_field, header_lines
        self._input_name = input_name
        self._has_own_name = False
        """Whether an earlier import has stored rows of this file under `own_name`."""
        self._rows: defaultdict[str, bytearray] = defaultdict(bytearray)
        self._first_lines: dict[str, int] = {}
        self._types: list[str] = []
        self._type_indexes: dict[str, int] = {}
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
        self._losses: dict[int, dict[str, _Lost]] = {}
        """By partition and stream."""
        self._erased_ids: dict[tuple[int, str], dict[str, dict[bytes, str]]] = {}
        """By partition and prefix, what `_erased_in` has returned."""
        self._reading_losses = asyncio.Lock()
        self._is_field_known = False
        """Whether the store has shown an id from `id_field`."""

    def add(self, item: Stored, reader: EventReader, fields: Fields, *, is_old: bool = False) -> None:
        """Remember the row that `reader` has just read from these fields."""
        is_joined = reader.id_source == IdSource.DERIVED and self._is_joined(item.stream, item.place.line)
        if not (self.is_cluster_used or is_joined):
            return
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
        if (type_at := self._type_indexes.setdefault(event.type, len(self._types))) == len(self._types):
            self._types.append(event.type)
        self._rows[item.stream] += _ROW.pack(
            event.id, reader.id_source, content, whole_row, other_id, start, time_us, *item.place, type_at
        )
        self.last_place = item.place

    def _is_joined(self, stream: str, line: int) -> bool:
        """Whether a repeated header lies between this row and its stream's first row without an id."""
        first, headers = self._first_lines.setdefault(stream, line), self._header_lines
        return bool(headers) and bisect(headers, first) != bisect(headers, line)

    def add_exported(self, item: Stored) -> None:
        """Remember an event of an export, with its original time if that was read."""
        packed = _ROW.pack(item.event.id, IdSource.EXPORT, 0, 0, 0, 0, item.timestamp_us, *item.place, 0)
        self._rows[item.stream] += packed

    def is_deleted(self, item: Stored, first_version: int) -> bool | None:
        """Whether a missing row is a lost event. None if its stream, which now begins at `first_version`,
        has lost events since it was compared."""
        if item.event.id in self._deleted.get(item.stream, ()):
            return True
        return False if self._first_versions.get(item.stream) == first_version else None

    async def compare(self, destination: Destination, *, is_last: bool, imported_lines: int = 0) -> None:
        """Apply the rules to the batch, and fill in `late`. Raises `StreamMismatch` if the user must
        choose, and `NeedsName`. `imported_lines` is how many lines an earlier import has stored."""
        if not self._rows:
            return
        destination.finds_kept_ids = self._options.keep_ids is not False
        verdict = Verdict(self._options, self.own_name, is_named=bool(self._input_name))

        async def compare_stream(stream: str) -> None:
            rows, rules = self._rows.pop(stream), self._rules.get(stream)
            try:
                if rules := rules or await self._read(destination, stream, rows, is_last):
                    await self._apply(destination, rules, rows, imported_lines)
            except AccessDenied:
                return
            except StreamMismatch as error:  # another stream may show that the rows need other ids
                verdict.errors.append(error)
            if rules:
                verdict.add(rules)

        await for_each(list(self._rows), compare_stream)
        if not self._rows:
            self._values.clear()
        if self._has_own_name:
            raise NeedsName(self.own_name)
        verdict.check(is_field_known=self._is_field_known)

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
        lost_spellings = set[bytes]()
        if rules.loss is not None and not is_snapshot_stream(stream):
            first_version = self._first_versions[stream]
            found = await destination.parts_from(stream, (row.id for row in _unpacked(rows, present)))
            parts = {
                id_: min(part.last + 1, first_version) - part.first
                for id_, part in found.items()
                if part.first < first_version
            }
            self._is_field_known |= any(map(self._is_from_field, [*parts, *rules.loss.erased]))
            if self.own_name and self._options.new_events:  # the stream may have lost all of this file
                ids = (named_id(self.own_name, row.id) for row in islice(_unpacked(rows), 1))
                if await destination.parts_from(stream, ids):
                    self._has_own_name = True
            keeps_ids = stream in destination.with_kept_ids
            deleted = rules.deleted(
                list(_unpacked(rows)), present, parts, keeps_ids=keeps_ids, imported_lines=imported_lines
            )
            self._deleted.setdefault(stream, set()).update(deleted)
            known = deleted.union(present)
            if not self._options.new_events:
                others = (id_ for row in _unpacked(rows, known) for id_ in rules.respelled(row))
                found = await destination.parts_from(stream, others)
                lost = {id_ for id_, part in found.items() if part.first < first_version}
                lost_spellings = lost - self._deleted[stream]
        is_joined = partial(self._is_joined, stream)
        rules.check_missing(partial(_unpacked, rows, known), lost_spellings, is_joined)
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
        first = Row._make(_ROW.unpack_from(rows))
        if (head := await destination.head(stream)) is None:
            if first.source != IdSource.EXPORT and not self._options.skip_deleted:
                raise at_line(first.place, StreamMismatch(FOREVER.format(stream=stream)))
            return None
        rules = StreamRules(stream, self._options, self._id_field, self._types, self._values)
        if self.is_cluster_used:  # or the stream can have only the unchecked rows of this import
            rules.input_name = self._input_name
        if head.first_version > 1:
            rules.loss = await self._loss_of(destination, stream, head, IdSource(first.source))
            self._first_versions[stream] = head.first_version
        hashes, beginning = set[int](), rules.beginning
        async with aclosing(destination.events(stream, head.first_version, head.version)) as events:
            async for event in events:
                self._is_field_known = self._is_field_known or self._is_from_field(event.id)
                self._has_own_name |= bool(self.own_name) and is_from_input(event.id, self.own_name)
                if rules.loss is None and rows.startswith(event.id):
                    row = Row._make(_ROW.unpack_from(rows))
                    beginning.reach(event.id)
                    rules.check_present(row, self._held(event, (), None, is_compared=bool(row.content)))
                    del rows[: _ROW.size]
                    if is_last and not rows and not self._options.new_events:
                        break
                    continue
                id_now = self._id_now(event)
                related = tuple(
                    map(hash, (event.id, event.data, (event.type, event.data), id_now or event.id))
                )
                hashes = hashes or {each for row in _unpacked(rows) for each in row.hashes if each}
                if is_last and first.source == IdSource.DERIVED:
                    self._follow(beginning, event, is_row=hash(event.id) in hashes)
                is_held = not is_last or is_copy(event.id) or not hashes.isdisjoint(related) or event.erased
                held = self._held(event, related, id_now, is_compared=is_held and self._has_contents)
                (rules.hold if is_held else rules.count)(event.id, held)
        if not is_last:
            self._rules[stream] = rules
        return rules

    def _follow(self, beginning: Beginning, event: Event, *, is_row: bool) -> None:
        """Note whether the stream's next event continues the input's rows with one that the input lacks."""
        if is_row:
            beginning.reach(event.id)
        elif beginning.last_id and not beginning.has_sequel and is_derived(event.id):
            beginning.has_sequel = is_derived_from(beginning.last_id, event)

    def _held(
        self, event: Event, hashes: tuple[int, ...], id_now: bytes | None, *, is_compared: bool
    ) -> Held:
        contents: tuple[int, ...] = ()
        if is_compared and event.data:
            contents = (content_digest(event, event.labels),)
            if event.metadata:  # a row without metadata loses nothing if the event has some
                contents += (content_digest(event, event.labels, with_metadata=False),)
        # A whole row includes its type, unlike most events of applications.
        text = comparable(event.data) if b"\\u" in event.data or b"\\/" in event.data else event.data
        is_row = self._has_data or event.erased or msgspec.json.encode(event.type)[1:-1] in text
        return Held(
            event.type, hashes, event.erased, is_row and is_derived(event.id), bool(id_now), contents
        )

    def _id_now(self, event: Event) -> bytes | None:
        """The id that an imported event's row would get with the input's `--id` and `--type`, and with a
        plain number. None if its data lacks those fields."""
        if self._id_field and is_derived(event.id):
            with suppress(InvalidRequest, ValueError):
                row = rawjson.members(event.data) if self._type_field else {"data": event.data}
                type_ = text_of_value(value_at(row, self._type_field)) if self._type_field else event.type
                value = plain(id_value(row, self._id_field))
                return field_id(event.stream, type_, self._id_field, value) if type_ else None
        return None

    async def _loss_of(self, destination: Destination, stream: str, head: Head, source: IdSource) -> Loss:
        """`source` is that of the stream's rows. Only given ids are compared with erased ones."""
        partition, lost = partition_of(stream, destination.partitions), head.first_version - 1
        erased: dict[bytes, str] = {}
        async with self._reading_losses:
            if stream not in self._losses.get(partition, ()):
                self._losses[partition] = await _losses_in(destination, partition)
            until_us, state = self._losses[partition].get(stream, _Lost(NUMBER_MAX, INTACT))
            count = sum(high + 1 - low for low, high in clipped(state.erased, 1, lost))
            if count and source in (IdSource.OWN, IdSource.FIELD) and destination.finds_kept_ids:
                erased = await self._erased_of(destination, partition, stream)
        sources = {*map(self._source_of, erased)} | ({IdSource.DERIVED} if len(erased) < count else set())
        return Loss(lost, until_us, sources, erased)

    def _source_of(self, event_id: bytes) -> IdSource:
        if self._is_from_field(event_id):
            return IdSource.FIELD
        return IdSource.DERIVED if is_derived(event_id) else IdSource.OWN

    async def _erased_of(self, destination: Destination, partition: int, stream: str) -> dict[bytes, str]:
        """By id, the types of the stream's lost erased events, as far as the store knows them. The listing
        scans the partition, so one listing serves all streams if the user's grants allow it."""
        states = {name: each.state for name, each in self._losses[partition].items() if each.state.erased}
        common = commonprefix([name for name in states if not is_reserved(name)])  # noqa: RUF071
        for prefix in common, stream:
            with suppress(AccessDenied):
                if (key := (partition, prefix)) not in self._erased_ids:
                    self._erased_ids[key] = await _erased_in(destination, partition, prefix, states)
                return self._erased_ids[key].pop(stream, {})
        return {}


def _unpacked(rows: bytearray, without: Container[bytes] = ()) -> Iterator[Row]:
    """The rows, except those with these ids."""
    return (Row._make(values) for values in _ROW.iter_unpack(rows) if values[0] not in without)


async def _losses_in(destination: Destination, partition: int) -> dict[str, _Lost]:
    times, erased = dict[str, int](), defaultdict[str, list[tuple[int, int]]](list)
    for record in (await destination.records(partition)).records:
        times[record.stream] = record.timestamp_us
        erased[record.stream] += record.state.erased + record.erased_deleted
    return {stream: _Lost(times[stream], INTACT.with_erased(erased[stream])) for stream in times}


async def _erased_in(
    destination: Destination, partition: int, prefix: str, states: dict[str, DeletionState]
) -> dict[str, dict[bytes, str]]:
    """By stream and id, the types of the deleted events that these states show as erased."""
    erased = defaultdict[str, dict[bytes, str]](dict)
    async for stream, part in destination.deleted_parts(
        ReadDeleted(partition, 1, NUMBER_MAX, prefix=prefix)
    ):
        if states.get(stream, INTACT).blanks(part.first_version, part.first_version):
            erased[stream][part.first_id] = part.types[0]
    return erased
