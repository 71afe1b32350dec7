"""One run of `import`: checks the input, stores it, and records the progress (rule 136).

1. **Check.** A file is read once without writing (`FirstPass`). A pipe is checked in batches, each
   before it is stored. With `--sort`, the whole input is sorted first.
2. **Read.** `LineParser` fills an `InputPart` buffer: one for any leading rows, and one for each
   export. Rows that the check has cached are not parsed again.
3. **Store.** The buffer is written after each block of text. An export that gets new times is instead
   queued until it ends, and then stored in causal order (rule 135).
4. **Set the timers** of each export, after its events.

When all events of an export's section are stored, a mark moves to the section's end. A later import skips
the events before the mark. Rows, and exports that another program has rewritten, have no mark. Each of
their events is compared with its stream.
"""

import asyncio
import functools
import os
import stat
from collections.abc import Iterable, Iterator
from contextlib import suppress
from io import BufferedReader
from itertools import chain
from typing import Any

from allsource.cli.event_text.event_fields import fields_of
from allsource.cli.event_text.records import Record, Splitter, text_bytes_max
from allsource.cli.output import note, say
from allsource.cli.targets import Target
from allsource.cli.transfer.destination import Destination, destination_of
from allsource.cli.transfer.export_format.lines import (
    EVENT_LINES,
    Stored,
    header_in,
    is_export_of,
    other_bytes,
)
from allsource.cli.transfer.importer.causes import CausalOrder
from allsource.cli.transfer.importer.checked_rows import CheckedRows
from allsource.cli.transfer.importer.checking import OUT_OF_ORDER, TimeDecreases, advice
from allsource.cli.transfer.importer.export_mark import ExportMark, Section
from allsource.cli.transfer.importer.first_pass import FirstPass
from allsource.cli.transfer.importer.input_part import InputPart
from allsource.cli.transfer.importer.line_parser import LineParser
from allsource.cli.transfer.importer.options import Options
from allsource.cli.transfer.importer.piped import HeldPipe
from allsource.cli.transfer.importer.report import ImportReport, warn
from allsource.cli.transfer.importer.sorting import SortedInput
from allsource.cli.transfer.importer.stored_rows import StoredRows
from allsource.cli.transfer.importer.storing import Storing
from allsource.cli.transfer.inputs.reading import Reading
from allsource.cli.transfer.inputs.source import ReadAhead
from allsource.cli.transfer.progress import ProgressLine
from allsource.cli.transfer.stream_state.deletions import InputStreams, Removal
from allsource.cli.transfer.stream_state.later_lines import LaterLines
from allsource.cli.transfer.stream_state.timers import InputTimers
from allsource.client import Client, InvalidRequest, QuotaExceeded
from allsource.client.client import limits_of
from allsource.storage.model.printable import pluralize

_HELD_BYTES_MAX = 1 << 30
"""Lines after a gap in a stream's versions are buffered until their section ends. This limit exceeds any
real section."""
_PAUSE_S = 1.0
"""If a pipe is silent for this long after a finished export, the export is stored. More runs may follow."""
_MANY_TIMES = 20_000
"""With more distinct timestamps, causal order is slow enough for a warning."""
_CHOOSE_TIMES = (
    "an export has the original times of its events. Pass --keep-times to keep them, with --sort if the"
    " number of partitions differs, or --new-times to store the events with the current time"
)
_EVENTS_ONLY = (
    "--undelete brings back no timers. To set one again, run `allsource append STREAM --no-event --timer"
    " JSON`, with the object under `timer` in its line of the input, but without `stream` and the event's"
    " `id`. If it is overdue, first check that it has not fired"
)


class Import:
    """One run of `import`. `flags` are the fields of `Options`, and `DeletedEvents` explains
    `skipped_below`."""

    def __init__(
        self,
        *,
        reading: Reading | None = None,
        skipped_below: dict[str, int] | None = None,
        **flags: Any,
    ) -> None:
        self._options = options = Options(**flags)
        self._reading = reading or Reading()
        self._reader = self._reading.reader(
            warn,
            keep_times=options.keep_times,
            new_times=options.has_chosen_times,
            unordered=options.unordered,
            dates_exports=options.orders_causally,
        )
        self._later = LaterLines(notes_events=options.undelete)
        """Sees each line as early as possible, to know which events a later line erases."""
        self._first_pass = FirstPass(options, self._reading, self._reader, self._later)
        self._sorted = SortedInput(self._reader, partial=options.partial) if options.sort else None
        self._part: InputPart | None = None
        self._storings: list[Storing] = []
        self._skipped_below = skipped_below or {}
        self.report = ImportReport(self._storings, self._reader, options)
        self._parser = LineParser(options, self._reader, self.report)
        self.progress = ProgressLine("imported")
        self._read_progress = ProgressLine("read", "records")
        """The progress line while input is only collected, for sorting or for causal order."""
        self._expected_events = 0
        """How many events the import will have handled at its end; 0 if that is unknown."""

    @property
    def has_begun(self) -> bool:
        """Whether there is anything to report."""
        return bool(self.progress.events or any(storing.removed_from for storing in self._storings))

    def close(self) -> None:
        self._read_progress.end()
        self.progress.end()
        self._first_pass.close()
        if self._sorted is not None:
            self._sorted.close()
        if self._part is not None:
            self._part.close()

    async def run(self, target: Target, file: BufferedReader) -> None:
        async with target.connect() as client:
            try:
                await self._import(client, file)
            except InvalidRequest as error:
                if error.details.get("reason") != OUT_OF_ORDER:
                    raise
                can_sort = isinstance(error, TimeDecreases) and await self._first_pass.can_sort(client)
                raise InvalidRequest(f"{error.message}. {advice(can_sort=can_sort)}") from None
            except QuotaExceeded:
                note("allsource: the import is incomplete. Once the namespace has room, repeat the command")
                raise

    async def _import(self, client: Client, file: BufferedReader) -> None:
        limits = await limits_of(client)
        bytes_max, self._reader.event_bytes_max = text_bytes_max(limits), limits.event_bytes_max
        is_blank = False
        if self._sorted is not None:
            is_blank = await self._read_all(client, file, bytes_max)
            await self._check_sorted(client, self._sorted)
        elif _is_regular(file):
            await self._check_file(client, file, bytes_max)

        if (rows := self._first_pass.rows).is_available:  # the check has cached the parsed rows
            await self._store_checked(client, rows)
        elif self._sorted is not None:
            for records in self._sorted.batches():
                await self._parse_and_store(client, records)
        else:
            is_blank = await self._read_all(client, file, bytes_max)

        if problem := self._reader.schema_versions.problem:  # for a file, the check has raised it
            warn(problem)
        if not self._options.partial:
            self._parser.check_end(self._part, is_blank=is_blank)
        await self._store_rest()
        await self._store_in_order()
        if timer_source := self._sorted or self._part:  # `--sort` sets the timers aside
            is_own = self._part is not None and self._part.is_own_export
            await self._set_timers(client, timer_source.timers, self._parser.completeness.events, is_own)

    async def _check_file(self, client: Client, file: BufferedReader, bytes_max: int) -> None:
        start = file.tell()
        batches = functools.partial(self._first_pass.file_batches, file, start, bytes_max)
        # The reader looks at the first rows again when it lists their fields.
        self._reader.beginning = lambda: chain.from_iterable(batches())
        self._expected_events = await self._first_pass.check_input(
            client, batches, lambda _: _share_of(file) or 0
        )
        file.seek(start)

    async def _check_sorted(self, client: Client, ordered: SortedInput) -> None:
        self._read_progress.end()
        self._expected_events = await self._first_pass.check_input(
            client, ordered.batches, lambda records: records / max(1, ordered.count)
        )

    async def _store_checked(self, client: Client, rows: CheckedRows) -> None:
        """Store the rows that the check has cached."""
        assert rows.first is not None
        self._part = part = await self._begin_part(client, rows.first)
        if rows.has_given_ids:
            part.storing.expect_given_ids()
        self._parser.completeness.event(rows.count)
        for items in rows.batches():
            for item in items:
                part.add(item)
            await self._store()

    # -- from text to records

    async def _read_all(self, client: Client, file: BufferedReader, bytes_max: int) -> bool:
        """Pass the input to `_receive` while it arrives. Returns whether it has only white space."""
        readable, loop = asyncio.Event(), asyncio.get_running_loop()

        def notify() -> None:
            with suppress(RuntimeError):  # the loop has ended before the file
                loop.call_soon_threadsafe(readable.set)

        splitter = self._reading.splitter(bytes_max, warn)
        source = ReadAhead(self._reading.texts(file, bytes_max, warn), notify)
        self._reader.beginning = lambda: self._reading.splitter(bytes_max).feed(source.first_text)
        if self._sorted is None and not _is_regular(file):
            held = HeldPipe(source, readable, lambda: self._reading.splitter(bytes_max))
            await self._begin_pipe(client, held, splitter)
        while (text := _next_text(source, splitter)) is not None:
            if text:
                share = _share_of(file)  # the source reads on while this text is handled
                await self._receive(client, self._records(splitter, text))
                self._show_waiting(share)
            else:
                await self._wait_for(readable)
        await self._receive(client, splitter.feed(b"", last=True))
        return splitter.is_blank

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
        await self._first_pass.check_pipe(client, held)
        for text in held.texts:
            await self._receive(client, self._records(splitter, text))

    async def _wait_for(self, readable: asyncio.Event) -> None:
        """Wait for more input. If the pipe pauses after a finished export, store that export meanwhile."""
        if self._part is not None and self._part.is_finished:
            try:
                await asyncio.wait_for(readable.wait(), _PAUSE_S)
            except TimeoutError:
                await self._store_in_order()
        await readable.wait()
        readable.clear()

    def _records(self, splitter: Splitter, text: bytes) -> Iterator[Record]:
        """Yield the records of a text, except the runs of event lines that the parser buffers at once."""
        for number, piece in enumerate(EVENT_LINES.split(text)):
            is_event_run = number % 2 == 1  # `split` puts the matches at the odd indexes
            if not (is_event_run and self._parser.buffer_event_lines(splitter, piece, self._part)):
                yield from splitter.feed(piece)

    async def _receive(self, client: Client, records: Iterator[Record]) -> None:
        """Store the records, or collect them for `--sort`."""
        if self._sorted is None:
            await self._parse_and_store(client, records)
        else:
            self._sorted.add(self._later.noting(records))

    # -- from records to parts

    async def _parse_and_store(self, client: Client, records: Iterable[Record]) -> None:
        """Buffer the records, and then store the buffer. An export's header begins a new part."""
        try:
            for record in self._later.noting(records):
                self._parser.last_line = record.place.line
                part = self._part
                if part is not None and part.resumes_after is not None:
                    self._parser.skip_imported(record, part, part.resumes_after)
                    continue
                fields = fields_of(record)
                is_header = "allsource_export" in fields
                if part is None or is_header:
                    part = await self._next_part(client, record)
                if not is_header:
                    self._parser.buffer_record(record, fields, part)
                elif part.header is None:
                    raise InvalidRequest(f"{record.place}: the export's first line cannot be read")
        except InvalidRequest:
            await self._store()  # the events before an invalid line
            raise
        await self._store()

    async def _next_part(self, client: Client, record: Record) -> InputPart:
        """Finish the current part, if there is one, and begin the next with this record."""
        await self._store_rest()
        if self._parser.completeness.is_whole:
            await self._store_in_order()
        previous, previous_events = self._part, self._parser.completeness.events
        self._part = await self._begin_part(client, record)  # raises if the previous export is cut off
        if previous is not None:
            previous.close()
            await self._set_timers(client, previous.timers, previous_events, previous.is_own_export)
        return self._part

    async def _begin_part(self, client: Client, record: Record) -> InputPart:
        """Set up the part that begins with this header or first row, and read an export's mark."""
        try:
            header = header_in(record.text)
            if header is not None and self._reading.has_version:
                raise InvalidRequest("an export's events keep their metadata: drop --schema-version")
            if header is not None and not self._options.partial:
                self._parser.completeness.header()
        except InvalidRequest as error:
            raise InvalidRequest(f"{record.place}: {error.message}") from None
        view = await client.cluster()
        partitions = len(view["partitions"])
        options = self._options
        whole = header is not None and header.has_whole_streams and not options.partial
        storing = await self._begin_storing(client, partitions, is_export=header is not None, whole=whole)
        timers = InputTimers(header, partial=options.partial)
        has_whole_stream = header.selects if header is not None and not options.partial else lambda _: False
        streams = InputStreams(has_whole_stream, keeps_all=storing.renumbers, undelete=options.undelete)
        part = InputPart(header, storing, streams, whole, timers)
        if header is None:
            storing.deleted.compared = self._first_pass.stored
            part.uncompared = self._first_pass.stored if self._first_pass.has_unchecked_rows else None
            return part
        part.is_own_export = is_export_of(header, view["founding_id"])
        # The mark holds a byte offset, which is useless if another program has rewritten the export.
        is_verbatim = other_bytes(header) == record.text + b"\n"
        if options.uses_marks and is_verbatim:
            part.size = len(record.text) + 1
            part.mark = ExportMark(client, header.export, partitions, view.get("mark_prefix", ""))
            part.resumes_after = await part.mark.read(again=options.again)
            if part.resumes_after:
                await storing.deleted.load_all()
        if not (options.has_chosen_times or part.resumes_after):  # only an import with new times has a mark
            raise InvalidRequest(f"{record.place}: {_CHOOSE_TIMES}")
        if not storing.deleted.by_version:
            await storing.deleted.load_all()
            part.uncompared = storing.deleted.compared = StoredRows(options)
            part.with_losses = set(storing.deleted.records.states)
        if options.orders_causally:
            part.order = CausalOrder(header.partitions, partitions)
        return part

    async def _begin_storing(
        self, client: Client, partitions: int, *, is_export: bool, whole: bool
    ) -> Storing:
        storing = Storing(
            Destination(client, partitions),
            self._options,
            self._later,
            whole=whole,
            by_field=not is_export and self._reading.id_field is not None,
            was_empty=self._first_pass.was_empty and not self._storings,
            on_progress=self._show_stored,
        )
        storing.unindexed |= self._first_pass.unindexed  # the lines whose ids occur twice
        storing.deleted.skipped_below = self._skipped_below
        self._storings.append(storing)
        if is_export:
            storing.expect_given_ids()
        return storing

    # -- from parts to the cluster

    async def _store(self) -> None:
        """Store the buffer as far as possible, and move the mark. For causal order, only queue it."""
        if (part := self._part) is None:
            return
        items = part.take_confirmed()  # up to the first unexplained gap in versions
        if part.order is None:
            ended, part.last_section = part.last_section, None
            await self._store_step(part, items)
            await self._move_mark(part, ended)
        else:
            part.order.add(items)
        if part.held_bytes > _HELD_BYTES_MAX:
            raise InvalidRequest(
                f"line {self._parser.last_line}: the export lacks its cursor lines. If you removed them on"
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
            # An earlier run that has stored the last event has stored its causes too. The order then no
            # longer matters, so the steps are merged.
            last_step = steps[-1]
            if len(steps) > 1 and await part.storing.has(last_step[-1]):
                steps = [list(chain.from_iterable(steps))]
            for step in steps:
                await self._store_step(part, step)
        ended, part.last_section = part.last_section, None
        await self._move_mark(part, ended)

    async def _store_step(self, part: InputPart, items: list[Stored | Removal]) -> None:
        storing = part.storing
        if part.uncompared is not None and items:
            imported_lines = storing.deleted.imported_lines
            await part.uncompared.compare(storing.destination, is_last=False, imported_lines=imported_lines)
        if not self.progress.events:
            self.progress.restart()
        try:
            await storing.store(self._later.applied(items))
        finally:
            self._show_stored()

    async def _move_mark(self, part: InputPart, ended: Section | None) -> None:
        """Record that a section is imported. If streams are `incomplete` because the cluster has deleted
        events of the input, the mark stays, so that the next import reports them again. `--skip-deleted`
        overrides that."""
        if part.mark and ended and (self._options.skip_deleted or not part.storing.deleted.incomplete):
            await part.mark.move(ended)

    # -- timers

    async def _set_timers(self, client: Client, timers: InputTimers, events: int, is_own: bool) -> None:
        """Set the timers of an export that has ended after this many events, unless this cluster has made
        the export (`is_own`) and so has newer timers."""
        count = timers.end(events)
        if self._options.skip_timers or is_own:
            self.report.skipped_timers += count
        else:
            self.report.timers.append(timers)
            is_unordered = not (self._options.orders_causally or self._options.keep_times)
            await timers.store(client, keep_times=self._options.keep_times, is_unordered=is_unordered)
            for storing in self._storings:
                # A stream is *spared* if the input deletes it, but `--undelete` has left that deletion out.
                await storing.removing.record_spared(timers.streams())
        if self._options.undelete and self._storings and not self._options.skip_timers:
            await self._report_ended_timers(client, timers)

    async def _report_ended_timers(self, client: Client, timers: InputTimers) -> None:
        """Name the timers that `--undelete` does not bring back with their streams."""
        spared = {stream for storing in self._storings for stream in storing.removing.spared}
        destination, deleted = await destination_of(client), self._storings[-1].deleted
        await deleted.load_all()
        ended = await timers.left_ended(destination, deleted.records.emptied | spared)
        for stream, names in sorted(ended.items()):
            count_of = pluralize(len(names), "timer stays", "timers stay")
            say(f"{stream}: {count_of} cancelled or fired: {', '.join(map(repr, sorted(names)))}")
        if ended:
            warn(_EVENTS_ONLY)

    # -- progress

    def _show_waiting(self, share: float | None) -> None:
        if self._sorted is not None or (self._part is not None and self._part.order is not None):
            waiting = self._sorted.count if self._sorted else self._parser.completeness.events
            self._read_progress.events = waiting
            self._read_progress.passed(0, share)

    def _show_stored(self) -> None:
        self.progress.events = sum(each.counts.stored for each in self._storings)
        share = self.report.handled / self._expected_events if self._expected_events else None
        self.progress.passed(0, share)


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
