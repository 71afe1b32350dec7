"""One run of `import`: checks the input, stores it, and records the progress (rule 136).

1. **Check.** A file is read once without writing (`_check_first`). Of a pipe, only the beginning is
   checked. With `--sort`, the whole input is sorted first.
2. **Read.** The input is divided into `InputPart` buffers: one for any leading rows, and one for each
   export. Rows that the check has cached are not parsed again.
3. **Store.** The buffer is written after each block of text. An export that gets new times is instead
   queued until it ends, and then stored in causal order (rule 135).
4. **Set the timers** of each export, after its events.

When all events of an export's section are stored, a mark moves to the section's end. A later import skips
the lines before the mark, except in streams from which the cluster has since deleted events. The mark
includes a checksum, because two copies of an export can be continued differently.

Rows, and exports that another program has rewritten, have no mark. Each of their events is compared with
its stream.
"""

from __future__ import annotations

import asyncio
import functools
import os
import stat
from collections.abc import Callable, Iterable, Iterator, Set
from contextlib import suppress
from io import BufferedReader
from itertools import chain
from typing import NotRequired, TypedDict, Unpack

from allsource.cli.event_text.event_fields import Fields, fields_of
from allsource.cli.event_text.records import Record, RecordTooLarge, Splitter, text_bytes_max
from allsource.cli.output import note, say
from allsource.cli.targets import Target
from allsource.cli.transfer.destination import Destination
from allsource.cli.transfer.export_format.completeness import Completeness, LinesMissing
from allsource.cli.transfer.export_format.lines import (
    EVENT_LINES,
    Stored,
    event_key_in,
    header_in,
    is_export_of,
    other_bytes,
    section_end_in,
)
from allsource.cli.transfer.importer.causes import CausalOrder
from allsource.cli.transfer.importer.checked_rows import CheckedRows
from allsource.cli.transfer.importer.checking import (
    OUT_OF_ORDER,
    InputCheck,
    Newest,
    TimeDecreases,
    advice,
    newest_of,
)
from allsource.cli.transfer.importer.export_mark import ExportMark, Section
from allsource.cli.transfer.importer.input_part import InputPart
from allsource.cli.transfer.importer.piped import HeldPipe
from allsource.cli.transfer.importer.report import ImportReport, warn
from allsource.cli.transfer.importer.sorting import SortedInput
from allsource.cli.transfer.importer.storing import Index, Storing
from allsource.cli.transfer.inputs.reading import Reading
from allsource.cli.transfer.inputs.source import ReadAhead
from allsource.cli.transfer.precautions.interface import NO_ASSUMPTIONS, Assumptions, Batches, Precautions
from allsource.cli.transfer.progress import ProgressLine
from allsource.cli.transfer.stream_state.deletions import InputStreams, Removal
from allsource.cli.transfer.stream_state.later_lines import LaterLines
from allsource.cli.transfer.stream_state.timers import TIMER_LINES, InputTimers
from allsource.client import Client, InvalidRequest
from allsource.client.client import limits_of
from allsource.storage.model.deletion.deletions import INTACT
from allsource.storage.model.partition import is_reserved
from allsource.storage.model.printable import pluralize

_HELD_BYTES_MAX = 1 << 30
"""Lines after a gap in a stream's versions are buffered until their section ends. This limit exceeds any
real section."""
_PAUSE_S = 1.0
"""If a pipe is silent for this long after a finished export, the export is stored. More runs may follow."""
_READ_AGAIN = (b'{"deletion":', b'{"deleted_events":', *TIMER_LINES)
"""The prefixes of deletion and timer lines, which a resumed import applies again even before the mark."""
_MANY_TIMES = 20_000
"""With more distinct timestamps, causal order is slow enough for a warning."""
_EVENTS_ONLY = (
    "--undelete brings back no timers. To set one again, run `allsource append STREAM --no-event --timer"
    " JSON`, with the object under `timer` in its line of the input, but without `stream` and the event's"
    " `id`. If it is overdue, first check that it has not fired"
)


class _StoringOptions(TypedDict):
    """The options that are passed on to `Storing`."""

    behind: bool
    unverified: NotRequired[bool]
    index: NotRequired[Index]
    keep_ids: NotRequired[bool | None]


class Import:
    """One run of `import`."""

    def __init__(
        self,
        *,
        again: bool,
        partial: bool = False,
        undelete: bool = False,
        skip_deleted: bool = False,
        skip_timers: bool = False,
        keep_times: bool = False,
        new_times: bool = False,
        assumptions: Assumptions = NO_ASSUMPTIONS,
        unordered: bool = False,
        sort: bool = False,
        reading: Reading | None = None,
        **storing: Unpack[_StoringOptions],
    ) -> None:
        self.progress = ProgressLine("imported")
        self._read_progress = ProgressLine("read", "records")
        """The progress line while input is only collected, for sorting or for causal order."""
        self._expected_events = 0
        """How many events the import will have handled at its end; 0 if that is unknown."""
        self._storing_options = storing
        self._again = again
        self._partial = partial
        self._undelete = undelete
        self._skip_deleted = skip_deleted
        self._skip_timers = skip_timers
        self._is_own_export = False
        """Whether the current export comes from this cluster, whose timers are newer than its lines."""
        self._reading = reading or Reading()
        self._orders_causally = not (keep_times or unordered)
        self._reader = self._reading.reader(
            warn, keep_times=keep_times, new_times=new_times, dates_exports=self._orders_causally
        )
        self._keep_times = keep_times
        self._new_times = new_times
        self._precautions = Precautions(
            self._reading, assumptions, warn, keep_times=keep_times, undelete=undelete
        )
        self._rows = CheckedRows(keep_times=keep_times)
        self._check: InputCheck | None = None
        self._sorted = SortedInput(self._reader, partial=partial) if sort else None
        self._uses_marks = not (partial or keep_times or sort or undelete)
        """Whether a mark records the progress. With `keep_times`, moving the mark would advance its
        partition's time. With `undelete`, the mark would claim that skipped deletions are applied. Partial
        or sorted input lacks the export's sections."""
        self._completeness = Completeness()
        self._later = LaterLines(notes_events=undelete)
        self._part: InputPart | None = None
        self._storings: list[Storing] = []
        self.report = ImportReport(
            self._storings, self._reader, undelete=undelete, new_events=assumptions.new_events
        )
        self._last_line = 0
        self._skipped_text: list[str] = []
        """The warnings about text that the check has ignored, such as titles above a CSV header."""
        self._was_empty = False
        self._shared: Set[str] = frozenset()
        """The streams that already have rows of another input."""

    @property
    def has_begun(self) -> bool:
        """Whether there is anything to report."""
        return bool(self.progress.events or any(storing.removed_from for storing in self._storings))

    def close(self) -> None:
        self._read_progress.end()
        self.progress.end()
        self._rows.discard()
        if self._check is not None:
            self._check.close()
        if self._sorted is not None:
            self._sorted.close()
        if self._part is not None and self._part.order is not None:
            self._part.order.close()

    async def run(self, target: Target, file: BufferedReader) -> None:
        async with target.connect() as client:
            try:
                await self._import(client, file)
            except RecordTooLarge as error:
                raise self._reading.explained(error) from None
            except InvalidRequest as error:
                if error.details.get("reason") != OUT_OF_ORDER:
                    raise
                can_sort = isinstance(error, TimeDecreases) and await self._can_sort(client)
                raise InvalidRequest(f"{error.message}. {advice(can_sort=can_sort)}") from None

    async def _can_sort(self, client: Client) -> bool:
        """Whether to recommend `--sort` for times that are out of order."""
        if self._check is not None:
            return self._check.can_sort
        return not any((await newest_of(await _destination(client))).times_us)

    async def _check_first(self, client: Client, batches: Batches, share: Callable[[int], float]) -> bool:
        """Check the whole input without storing it. `share` converts a number of records to a fraction of
        the input. Returns whether all of it is now cached in `_rows`."""
        destination, warnings = await _destination(client), list[str]()
        newest, is_sorted = await newest_of(destination), self._sorted is not None
        self._was_empty = newest.is_unused
        new_reader = functools.partial(
            self._reading.reader, keep_times=self._keep_times or is_sorted, new_times=self._new_times
        )
        reader = new_reader(warnings.append)
        reader.beginning = self._reader.beginning
        self._check = check = InputCheck(
            reader,
            newest if self._keep_times else newest._replace(times_us=[]),
            (await limits_of(client)).event_bytes_max,
            self._precautions.resembling_rows(new_reader, is_unused=newest.is_unused, is_sorted=is_sorted),
            partitions=destination.partitions,
            is_partial=self._partial,
            rows=self._rows,
        )
        await self._check_all(check, batches, share)
        check.check_version_field()
        for warning in await check.end(destination, batches):
            warn(warning)
        self._shared, self._expected_events = check.stored.shared, 0 if check.is_done else check.events
        if check.is_done and not self._orders_causally:  # the export is stored while it is read
            self._expected_events = await self._look_ahead(batches())
        if self._rows.first is not None:  # the rows are cached, so `_reader` will not see them
            self._reader.repeated = reader.repeated
            for warning in dict.fromkeys(self._skipped_text + warnings):
                warn(warning)
        return self._rows.first is not None

    async def _check_all(self, check: InputCheck, batches: Batches, share: Callable[[int], float]) -> None:
        progress = ProgressLine("checked", "records")
        try:
            for batch in batches():
                progress.passed(check.add(self._later.noting(batch)), share(check.records))
                if check.is_done:
                    break
                await asyncio.sleep(0)  # for signals and the client's connections
        except InvalidRequest:
            if not check.records:  # the skipped text may explain why the first record fails
                for warning in self._skipped_text:
                    warn(warning)
            raise
        finally:
            progress.end()

    async def _look_ahead(self, batches: Iterable[Iterable[Record]]) -> int:
        """Read ahead, so that `_later` knows which events a later line erases. Returns the number of
        records."""
        count = 0
        with suppress(InvalidRequest):  # the import stops when it reaches that line
            for batch in batches:
                count += sum(1 for _ in self._later.noting(batch))
                await asyncio.sleep(0)  # for signals and the client's connections
        return count

    def _batches(self, file: BufferedReader, start: int, bytes_max: int) -> Iterator[Iterable[Record]]:
        """Read the file's records from the offset `start`."""
        file.seek(start)
        splitter = Splitter(bytes_max)
        texts = self._reading.texts(file, bytes_max, self._skipped_text.append)
        try:
            yield from map(splitter.feed, filter(None, texts))
        except InvalidRequest as error:
            raise InvalidRequest(f"line {splitter.line}: {error.message}") from None
        yield splitter.feed(b"", last=True)

    async def _import(self, client: Client, file: BufferedReader) -> None:
        """Run the steps that the module's docstring lists."""
        bytes_max = text_bytes_max(await limits_of(client))
        is_cached = is_blank = False
        if self._sorted is None and _is_regular(file):
            start = file.tell()
            batches = functools.partial(self._batches, file, start, bytes_max)
            self._reader.beginning = lambda: chain.from_iterable(batches())
            is_cached = await self._check_first(client, batches, lambda _: _share_of(file) or 0)
            file.seek(start)
        if not is_cached:
            is_blank = await self._read_all(client, file, bytes_max)
        if (ordered := self._sorted) is not None:
            self._read_progress.end()
            is_cached = await self._check_first(
                client, ordered.batches, lambda n: n / max(1, ordered.count)
            )
            for records in () if is_cached else ordered.batches():
                await self._parse_and_store(client, records)
        if is_cached:
            await self._store_checked(client)
        if problem := self._reader.schema_versions.problem:  # for a file, the check has raised it
            warn(problem)
        if not self._partial:
            self._check_end(is_blank=is_blank)
        await self._store_rest()
        await self._store_in_order()
        if collected := self._sorted or self._part:
            await self._set_timers(client, collected.timers, self._completeness.events, self._is_own_export)

    async def _store_checked(self, client: Client) -> None:
        """Store the rows that the check has cached."""
        assert self._rows.first is not None
        self._part = part = await self._begin_part(client, self._rows.first)
        if self._rows.has_own_ids:
            part.storing.expect_own_ids()
        if self._precautions.is_due:
            await self._record_options(client, part)
        self._completeness.event(self._rows.count)
        for items in self._rows.batches():
            for item in items:
                part.add(item)
            await self._store()

    async def _read_all(self, client: Client, file: BufferedReader, bytes_max: int) -> bool:
        """Pass the input to `_receive` while it arrives. Returns whether it has only white space."""
        readable, loop = asyncio.Event(), asyncio.get_running_loop()

        def notify() -> None:
            with suppress(RuntimeError):  # the loop has ended before the file
                loop.call_soon_threadsafe(readable.set)

        splitter = Splitter(bytes_max)
        source = ReadAhead(self._reading.texts(file, bytes_max, warn), notify)
        self._reader.beginning = lambda: Splitter(bytes_max).feed(source.first_text)
        if self._sorted is None and not _is_regular(file):
            await self._begin_pipe(client, HeldPipe(source, readable, bytes_max), splitter)
        while (text := _next_text(source, splitter)) is not None:
            if text:
                share = _share_of(file)  # the source reads on while this text is handled
                await self._receive(client, self._records(splitter, text))
                self._show_waiting(share)
            else:
                await self._wait_for(readable)
        await self._receive(client, splitter.feed(b"", last=True))
        return splitter.is_blank

    def _show_waiting(self, share: float | None) -> None:
        if self._sorted is not None or (self._part is not None and self._part.order is not None):
            self._read_progress.events = self._sorted.count if self._sorted else self._completeness.events
            self._read_progress.passed(0, share)

    def _show_stored(self) -> None:
        self.progress.events = sum(each.new + each.known + each.undeleted_count for each in self._storings)
        self.progress.passed(
            0, self.report.handled / self._expected_events if self._expected_events else None
        )

    async def _begin_pipe(self, client: Client, held: HeldPipe, splitter: Splitter) -> None:
        """Check and store the beginning of a pipe. That text has left the pipe, so the first signal ends
        the import only after it is stored."""
        beginning = asyncio.create_task(self._store_held(client, held, splitter))
        try:
            await asyncio.wait([beginning])
        except asyncio.CancelledError:
            held.stop()
            if held.texts:
                note("allsource: storing what was read from the pipe; interrupt again to discard it")
            else:
                beginning.cancel()
            await beginning
            raise
        beginning.result()

    async def _store_held(self, client: Client, held: HeldPipe, splitter: Splitter) -> None:
        """Buffer the beginning of a pipe, check it against the cluster, and store it."""
        destination = await _destination(client)
        is_used = not (await newest_of(destination)).is_unused
        # An empty cluster has no rows to compare, and causal order sees an export's erasures in time
        # anyway.
        if self._orders_causally and not is_used:
            return
        check = InputCheck(
            self._reading.reader(),
            Newest([], is_unused=False),
            (await limits_of(client)).event_bytes_max,
            self._precautions.resembling_rows(self._reading.reader, is_unused=False, is_sorted=False),
            partitions=destination.partitions,
            is_partial=True,
        )
        await held.fill(holds_rows=is_used, holds_export=not self._orders_causally)
        if is_used:
            for warning in await held.check(check, destination):
                warn(warning)
            self._shared = check.stored.shared
        await self._look_ahead(held.batches())
        for text in held.texts:
            await self._receive(client, self._records(splitter, text))
        if is_used and not held.has_ended:
            self._precautions.end_of_checked_text()

    async def _wait_for(self, readable: asyncio.Event) -> None:
        """Wait for more input. If the pipe pauses after a finished export, store that export meanwhile."""
        if self._part is not None and self._part.is_finished:
            try:
                await asyncio.wait_for(readable.wait(), _PAUSE_S)
            except TimeoutError:
                await self._store_in_order()
        await readable.wait()
        readable.clear()

    async def _set_timers(self, client: Client, timers: InputTimers, events: int, is_own: bool) -> None:
        """Set the timers of an export that has ended after this many events, unless this cluster has made
        the export (`is_own`). With `--undelete`, also report the timers that do not come back."""
        count = timers.end(events)
        if self._skip_timers or is_own:
            self.report.skipped_timers += count
        else:
            self.report.timers.append(timers)
            is_unordered = not (self._orders_causally or self._keep_times)
            await timers.store(client, keep_times=self._keep_times, is_unordered=is_unordered)
            for storing in self._storings:
                # A stream is *spared* if the input deletes it, but `--undelete` has left that deletion out.
                await storing.removing.record_spared(timers.streams())
        if self._undelete and self._storings and not self._skip_timers:
            spared = {stream for storing in self._storings for stream in storing.removing.spared}
            destination, deleted = await _destination(client), self._storings[-1].deleted
            await asyncio.gather(*map(deleted.load, range(destination.partitions)))
            ended = await timers.left_ended(destination, deleted.emptied | spared)
            for stream, names in sorted(ended.items()):
                count_of = pluralize(len(names), "timer stays", "timers stay")
                say(f"{stream}: {count_of} cancelled or fired: {', '.join(map(repr, sorted(names)))}")
            if ended:
                warn(_EVENTS_ONLY)

    def _check_end(self, *, is_blank: bool) -> None:
        """Raise `InvalidRequest` if the input is empty or cut off."""
        if is_blank:
            raise InvalidRequest("the input is empty; if that is expected, pass --partial")
        if self._part is not None and self._part.imported is not None:
            raise _differs_from_imported(self._last_line)  # the input has ended before the mark
        try:
            self._completeness.end()
        except InvalidRequest as error:
            raise InvalidRequest(f"line {self._last_line}: {error.message}") from None
        if self._completeness.in_export and not self._completeness.events:
            note("allsource: the export has no events")

    def _records(self, splitter: Splitter, text: bytes) -> Iterator[Record]:
        """Yield the records of a text, except the runs of event lines that `_buffer_event_lines`
        accepts."""
        for number, piece in enumerate(EVENT_LINES.split(text)):
            is_event_run = number % 2 == 1  # `split` puts the matches at the odd indexes
            if not (is_event_run and self._buffer_event_lines(splitter, piece)):
                yield from splitter.feed(piece)

    def _buffer_event_lines(self, splitter: Splitter, lines: bytes) -> bool:
        """The fast path: parse and buffer many event lines of an export at once. Returns False if they must
        be read one by one."""
        part = self._part
        if part is None or part.header is None or part.imported is not None or not splitter.can_skip(lines):
            return False
        if self._undelete or (events := self._reader.read_exported(lines, splitter.line)) is None:
            return False
        if self._precautions.must_note(events):  # the precautions need to see each event
            return False
        splitter.skip(len(events))
        self._completeness.event(len(events))
        self._last_line = events[-1].place.line
        part.size += len(lines)
        for event in events:
            part.add(event)
        return True

    async def _receive(self, client: Client, records: Iterator[Record]) -> None:
        """Store the records, or collect them for `--sort`."""
        if self._sorted is None:
            await self._parse_and_store(client, records)
        else:
            self._sorted.add(self._later.noting(records))

    async def _parse_and_store(self, client: Client, records: Iterable[Record]) -> None:
        """Buffer the records, and then store the buffer. An export's header ends the current part and
        begins the next."""
        try:
            for record in self._later.noting(records):
                self._last_line = record.place.line
                if self._part is not None and self._part.imported is not None:
                    self._skip_imported(record, self._part, self._part.imported)
                    continue
                fields = fields_of(record)
                if self._part is None or "allsource_export" in fields:
                    await self._store_rest()
                    if self._completeness.is_whole:
                        await self._store_in_order()
                    ended, events, was_own = self._part, self._completeness.events, self._is_own_export
                    self._part = await self._begin_part(client, record)
                    if ended is not None:
                        if ended.order is not None:
                            ended.order.close()
                        await self._set_timers(client, ended.timers, events, was_own)
                if "allsource_export" not in fields:
                    self._buffer_record(record, fields, self._part)
                    if self._precautions.is_due:
                        await self._record_options(client, self._part)
                elif self._part.header is None:
                    raise InvalidRequest(f"{record.place}: the export's first line cannot be read")
        except InvalidRequest:
            await self._store()  # the events before an invalid line
            raise
        await self._store()

    async def _record_options(self, client: Client, part: InputPart) -> None:
        """Before the first write, record this import's options in the cluster (rule 140)."""
        try:
            is_resumed = bool(part.storing.deleted.imported_lines)
            await self._precautions.record(await _destination(client), is_resumed=is_resumed)
        except InvalidRequest:
            part.items = []  # the first row may be stored under another id too
            raise

    async def _begin_part(self, client: Client, record: Record) -> InputPart:
        """Set up the part that begins with this record, a header or a first row, and read an export's
        mark."""
        try:
            header = header_in(record.text)
            if header is not None and self._reading.has_version:
                raise InvalidRequest("an export's events keep their metadata: drop --schema-version")
            if header is not None and not self._partial:
                self._completeness.header()
        except InvalidRequest as error:
            raise InvalidRequest(f"{record.place}: {error.message}") from None
        view = await client.cluster()
        partitions = len(view["partitions"])
        whole = header is not None and header.has_whole_streams and not self._partial
        storing = Storing(
            client,
            partitions,
            whole=whole,
            undelete=self._undelete,
            skip_deleted=self._skip_deleted,
            **self._storing_options,
        )
        storing.was_empty = self._was_empty and not self._storings
        self._storings.append(storing)
        if header is not None:
            storing.expect_own_ids()
            await self._precautions.begin_export(
                Destination(client, partitions), by_version=storing.deleted.by_version
            )
        else:
            storing.shared = self._shared
        storing.on_progress = self._show_stored
        storing.deleted.forgotten, storing.deleted.later = self._precautions.forgotten, self._later
        storing.deleted.by_field = header is None and self._reading.id_field is not None
        if self._check is not None:
            storing.unindexed |= self._check.unindexed
        self._is_own_export = header is not None and is_export_of(header, view.get("founding_id", ""))
        timers = InputTimers(header, partial=self._partial)
        has_all = header.selects if header is not None and not self._partial else lambda _: False
        streams = InputStreams(has_all, keeps_all=storing.renumbers, undelete=self._undelete)
        part = InputPart(header, storing, streams, whole, timers)
        # The mark holds a byte offset. It is useless if another program has rewritten the export, which
        # shows in a header that differs from its own encoding (`other_bytes`).
        if header is not None and self._uses_marks and other_bytes(header) == record.text + b"\n":
            part.size = len(record.text) + 1
            part.mark = ExportMark(client, header.export, partitions)
            part.imported = await part.mark.read(again=self._again)
            if part.imported and not all(
                await asyncio.gather(*map(storing.deleted.load, range(partitions)))
            ):
                # The user may not read the deletion records, so any stream may have lost events.
                part.mark = part.imported = None
        if header is not None and self._orders_causally:
            part.order = CausalOrder(header.partitions, partitions)
        return part

    def _buffer_record(self, record: Record, fields: Fields, part: InputPart) -> None:
        """Add an event, a deletion, a timer or a section end to the part."""
        part.size += len(record.text) + 1
        try:
            if "cursor" in fields and (end := section_end_in(record.text)):
                if not self._partial:
                    self._completeness.section_end(end)
                part.section_end(end)
                part.ended = Section.ending(part.size, record.text)
                part.is_finished = not end.continues
                return
            if self._reader.is_timer(fields, in_export=part.header is not None):
                part.timers.add(record, self._completeness.events)
                self._completeness.timer()
                return
            if self._reader.is_deletion(fields, in_export=part.header is not None):
                part.add_deletion(self._reader.read_deletion(record, fields))
                self._completeness.deletion()
                return
            event = self._reader.read(record, fields, in_export=part.header is not None)
        except InvalidRequest as error:
            if isinstance(error, LinesMissing):  # the buffered events' versions may have gaps
                part.items, part.ended = [], None
            raise InvalidRequest(f"{record.place}: {error.message}") from None
        self._completeness.event()
        if event is not None:
            part.add(event)
            if self._reader.derivation is None:
                part.storing.expect_own_ids()
            self._precautions.note(event, self._completeness.events, self._reader, record, fields)

    def _skip_imported(self, record: Record, part: InputPart, imported: Section) -> None:
        """Skip an event before the mark, unless its stream has deleted events. On reaching the mark, check
        that this file matches the one that was imported."""
        deleted = part.storing.deleted
        deleted.imported_lines = record.place.line
        key = event_key_in(record.text)  # (stream, version, id), or None for another kind of line
        end = None if key else section_end_in(record.text)
        if key and deleted.state_of(key[0]) is INTACT and not is_reserved(key[0]):
            part.size += len(record.text) + 1
            part.streams.add(*key)
            part.passed += 1
            self._completeness.event()
        elif key or record.text.startswith(_READ_AGAIN):
            self._buffer_record(record, fields_of(record), part)
        else:
            part.size += len(record.text) + 1
            if end is not None and self._completeness.agrees_with(end):
                part.section_end(end)
        if part.size < imported.size:
            return
        is_same = Section.ending(part.size, record.text) == imported
        if end is None or not is_same or not self._completeness.agrees_with(end):
            raise _differs_from_imported(record.place.line)
        self._completeness.section_end(end)
        self.report.passed += part.passed
        part.imported = None

    async def _store(self) -> None:
        """Store the buffer up to its first unconfirmed gap, and move the mark. For causal order, only queue
        the items."""
        if (part := self._part) is None:
            return
        # `held_from` is the index of a gap in a stream's versions. Only the section's end confirms that no
        # line is missing there.
        ready = len(part.items) if part.held_from is None else part.held_from
        items, part.items = part.items[:ready], part.items[ready:]
        part.held_from = None if part.held_from is None else 0
        if part.order is None:
            ended, part.ended = part.ended, None
            await self._store_step(part.storing, items)
            await self._move_mark(part, ended)
        else:
            part.order.add(items)
        if part.held_from is not None and part.size - part.held_at > _HELD_BYTES_MAX:
            raise InvalidRequest(
                f"line {self._last_line}: the export lacks its cursor lines. If you removed them on"
                " purpose, pass --partial"
            )

    async def _store_rest(self) -> None:
        """Like `_store`, after the last line of an export."""
        if self._part is not None:
            self._part.items += self._part.streams.end()
        await self._store()

    async def _store_in_order(self) -> None:
        """Store what waits in the causal order, and then move the mark."""
        if (part := self._part) is None or part.order is None:
            return
        if part.order.times > _MANY_TIMES:
            warn(
                f"storing up to {part.order.times:,} appends one after the other, to keep causes before"
                " their effects. If no reader needs that order, --unordered is much faster"
            )
        self._read_progress.end()
        self._expected_events = self.report.handled + part.order.events
        part.storing.unindexed |= part.order.reused.take()  # the lines whose ids occur twice
        for steps in part.order.batches():
            # An earlier run that has stored the last event has stored its causes too.
            is_repeated = len(steps) > 1 and await part.storing.has(steps[-1][-1])
            for step in [list(chain.from_iterable(steps))] if is_repeated else steps:
                await self._store_step(part.storing, step)
        ended, part.ended = part.ended, None
        await self._move_mark(part, ended)

    async def _store_step(self, storing: Storing, items: list[Stored | Removal]) -> None:
        if not self.progress.events:
            self.progress.restart()
        try:
            await storing.store(self._later.applied(items))
        finally:
            self._show_stored()

    async def _move_mark(self, part: InputPart, ended: Section | None) -> None:
        """Record that a section is imported, unless it has deleted events that the next import must report
        again."""
        if part.mark and ended and (self._skip_deleted or not part.storing.deleted.missing):
            await part.mark.move(ended)


async def _destination(client: Client) -> Destination:
    return Destination(client, len((await client.cluster())["partitions"]))


def _is_regular(file: BufferedReader) -> bool:
    return stat.S_ISREG(os.fstat(file.fileno()).st_mode)


def _share_of(file: BufferedReader) -> float | None:
    """How much of the file was read; None for a pipe."""
    size = os.fstat(file.fileno()).st_size
    return os.lseek(file.fileno(), 0, os.SEEK_CUR) / size if size and _is_regular(file) else None


def _next_text(source: ReadAhead, splitter: Splitter) -> bytes | None:
    try:
        return source.take()
    except InvalidRequest as error:
        raise InvalidRequest(f"line {splitter.line}: {error.message}") from None


def _differs_from_imported(line: int) -> InvalidRequest:
    return InvalidRequest(
        f"line {line}: this file does not match what was already imported from the same export: it is cut"
        " off, edited or an older copy, or it was continued separately. Pass --again to check every event"
        " and store the missing ones"
    )
