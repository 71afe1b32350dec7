"""`allsource export`: writes the events of a running cluster as JSON lines or Parquet files.

A run notes where the partitions end (`until`), subscribes after the file's last cursor, and writes events
until it reaches those ends. It then writes the new deletions and the timers (rule 133). Each section's last
line stores the counts and cursors with which the next run continues. A finished run ends in the
*closing line*: a section end without `continues`.
"""

import asyncio
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO

import click
import msgspec

from allsource.cli.by_namespace import (
    namespace_of,
    namespace_option,
    namespaces_in,
    warn_of_left_out,
    with_prefixes,
)
from allsource.cli.file_locks import lock, locked_directory
from allsource.cli.loop import run_loop
from allsource.cli.options import PREFIX, TAG, NewPath, start_of
from allsource.cli.output import note
from allsource.cli.output_disk import OutputDisk
from allsource.cli.targets import Target, target_options
from allsource.cli.transfer.export_format.blanking import blank, draft_of, require_blanking
from allsource.cli.transfer.export_format.lines import (
    Barrier,
    DeletedEventsLine,
    DeletionCursor,
    DeletionLine,
    EndedTimersLine,
    Header,
    SectionEnd,
    TimerLine,
    founding_digest,
    lines_of,
    new_export_id,
    other_bytes,
)
from allsource.cli.transfer.export_format.sections import (
    COMPRESSED,
    PlainSink,
    ResumedSink,
    Sink,
    is_misnamed,
    sink_for,
    what_is_in,
)
from allsource.cli.transfer.exporter.deleted_ids import DeletedIds
from allsource.cli.transfer.exporter.erasing import erased_by, erased_snapshots, options_of, prefixes_in
from allsource.cli.transfer.exporter.selection import EndPositions, subscribed, type_options
from allsource.cli.transfer.progress import ProgressLine, reporting_outages
from allsource.cli.transfer.records import (
    DeletionRecord,
    DeletionRecords,
    read_records,
    with_erasures_merged,
)
from allsource.cli.transfer.stream_state.exported_timers import (
    ExportedTimers,
    digest_of,
    has_stream,
    pending_at,
    without_removed,
)
from allsource.client import Client, Event, StoredBatch, Subscription
from allsource.client.client import for_export
from allsource.common.subscriptions.subscription import Start
from allsource.node.admission.redaction import HIDDEN_STREAM
from allsource.storage.model.deletion.deletions import DeletionState
from allsource.storage.model.errors import HistoryChanged, InvalidRequest
from allsource.storage.model.partition import SYSTEM_PREFIX, is_unlisted
from allsource.storage.model.printable import pluralize
from allsource.storage.model.reads.subscriptions import Selection, selection_of
from allsource.storage.model.stream_names.groups import is_group_event
from allsource.storage.model.stream_names.namespaces import Namespace, own_prefixes
from allsource.storage.model.stream_names.snapshots import is_snapshot_stream

if TYPE_CHECKING:  # it needs pyarrow
    from allsource.cli.transfer.export_format.parquet import Dataset

SECTION_BYTES = 8 << 20
"""A section is ended and synced after this many bytes."""
SECTION_S = 5.0
"""A section also ends after this time, which bounds the work repeated after a power cut."""
_STANDARD_OUTPUT = Path("/dev/stdout")


@click.command()
@target_options
@click.argument("file", type=NewPath(allow_dash=True, path_type=Path))
@click.option(
    "--format",
    "form",
    type=click.Choice(["jsonl", "parquet"], case_sensitive=False),
    default="jsonl",
    show_default=True,
    help="With parquet, FILE is a directory.",
)
@click.option(
    "--prefix", type=PREFIX, multiple=True, help="Only events of streams with this prefix; repeatable."
)
@namespace_option("Only events of the streams of this namespace.")
@click.option("--tag", type=TAG, help="Only events of the streams with this {tag}.")
@type_options
@click.option(
    "--from",
    "from_",
    metavar="TIME",
    help="Only events from this date or time on; in UTC if it has no zone.",
)
def export(
    target: Target,
    file: Path,
    *,
    form: str,
    prefix: tuple[str, ...],
    namespace: str | None,
    tag: str | None,
    types: tuple[str, ...],
    not_types: tuple[str, ...],
    from_: str | None,
) -> int:
    """Export events to FILE as JSON lines or Parquet.

    `-` is standard output. A FILE that ends in .zst is compressed.

    JSON data is copied byte for byte, with each event's id, type, metadata, version and time. The events of
    a partition, and so of a stream or tag, keep their order. An atomic append to several streams is
    exported as separate events.

    If FILE already contains an export, the command resumes where that export ended or was interrupted. Run
    it again with the same options to add new events and new deletions. Each run ends with the timers that
    are pending then. After an erasure, it rewrites FILE without the erased data.

    --format parquet writes one directory for each day, for DuckDB, Polars or Spark. It needs the extra
    `parquet`. The deletions are in FILE.deletions.parquet. Timers are left out.
    """
    _check_destination(file, form)
    if namespace is not None and (prefix or tag is not None):
        raise click.UsageError("--namespace cannot be combined with --prefix or --tag")
    prefixes = prefix if namespace is None else namespace_of(target, namespace).stream_prefixes
    selection = selection_of(None, tag, None, prefixes or None, types, not_types)
    given = {"prefix": selection.prefix, "tag": tag, "type": types, "not_type": not_types, "from": from_}
    filters = {name: value for name, value in given.items() if value}
    path = _STANDARD_OUTPUT if str(file) == "-" else file
    command = Export(selection, start_of(from_), filters, partial(OutputDisk.of, path, target))
    output_name = "standard output" if str(file) == "-" else str(file)
    if str(file) == "-" and sys.stdout.isatty():
        raise click.UsageError(
            "cannot export to a terminal: redirect the output, or view events with `allsource tail`"
        )
    outcome = "The export is incomplete" + ("" if str(file) == "-" else ", and the same command resumes it")
    try:
        if prefix and not target.database:
            run_loop(_warn_of_left_out(target, prefix))
        with OutputDisk(path).explained(outcome):
            run_loop(command.run_parquet(target, file) if form == "parquet" else command.run(target, file))
    except HistoryChanged as error:
        raise HistoryChanged(
            f"{output_name} has events that a restore or a forced recovery has lost since, so it cannot be"
            " continued. Keep it if you need those events, and export into a new file",
            **error.details,
        ) from error
    except KeyboardInterrupt:
        note(f"interrupted after {pluralize(command.written, 'event')}")
        if str(file) != "-" and file.exists():
            note(f"{output_name} is intact up to that point; run the same command to resume")
        raise
    note(f"{pluralize(command.written, 'event')} exported to {output_name}")
    if command.blanked:
        note(f"erased data removed from {output_name}")
    if command.timers:
        what_happened = "exported" if form == "jsonl" else "left out; only JSON lines can hold them"
        note(f"{pluralize(command.timers, 'pending timer')} {what_happened}")
    if command.deleted:  # scavenging makes it unknown whether a deleted event was selected
        note(f"up to {pluralize(command.deleted, 'event was', 'events were')} deleted before the export")
    if command.deleted_from:
        output_name = output_name if form == "jsonl" else str(deletions_path(file))
        note(f"deletions of {pluralize(len(command.deleted_from), 'stream')} exported to {output_name}")
    return 0


async def _warn_of_left_out(target: Target, prefixes: tuple[str, ...]) -> None:
    async with target.connect() as client:
        await warn_of_left_out(client, prefixes)


def deletions_path(directory: Path) -> Path:
    """The file for the deletions of a Parquet export. It lies beside the directory, because query engines
    read every file inside as events."""
    named = directory if directory.name not in ("", "..") else directory.resolve()
    return named.parent / f"{named.name}.deletions.parquet"


def _check_destination(file: Path, form: str) -> None:
    if form == "parquet":
        if str(file) == "-" or (file.exists() and not file.is_dir()):
            raise click.UsageError("--format parquet writes several files: name a directory")
        if find_spec("pyarrow") is None:
            raise click.ClickException("--format parquet needs pyarrow: pip install pyarrow")
    elif file.is_dir() or file.suffix == ".parquet":
        raise click.UsageError(f"{file} cannot take JSON lines: name a file, or pass --format parquet")
    elif is_misnamed(file):
        raise click.UsageError(
            f"{file} would not be compressed: only names that end in {COMPRESSED} are. For other formats,"
            " use a pipe: allsource export - | gzip > FILE.gz"
        )


@contextmanager
def _locked_directory(path: Path) -> Iterator[None]:
    """Create and lock a directory. A new one is removed if it stays empty because the export fails."""
    is_new = not path.exists()
    path.mkdir(parents=True, exist_ok=True)
    with locked_directory(path, f"another export is writing into {path}"):
        try:
            yield
        except BaseException:
            if is_new and not any(path.iterdir()):
                path.rmdir()
            raise


class _SectionWriter:
    """Writes the lines of a run, and ends a section whenever it is large or old enough."""

    def __init__(self, sink: Sink, end_at: Callable[[str], SectionEnd], cursor: str, is_open: bool) -> None:
        self.cursor = cursor
        """The subscription's cursor after the last event that was written."""
        self.is_open = is_open
        """Whether the file lacks its closing line."""
        self._sink, self._end_at = sink, end_at
        self._size, self._deadline = 0, time.monotonic() + SECTION_S

    def write(self, text: bytes, *, may_end_section: bool = True) -> None:
        if text:
            self._sink.write(text)
        self._size += len(text)
        self.is_open = True
        if may_end_section and (self._size >= SECTION_BYTES or time.monotonic() >= self._deadline):
            self.end_section()

    def end_section(self) -> None:
        self._sink.end_section(self._end_at(self.cursor))
        self._size, self._deadline = 0, time.monotonic() + SECTION_S


class Export:
    """One run of `export`. `filters` holds the selection options as the header stores them.
    `find_disk` returns the disk of the output, given the status of the cluster."""

    def __init__(
        self,
        selection: Selection,
        start: Start,
        filters: dict[str, Any],
        find_disk: Callable[[dict[str, Any]], OutputDisk] = lambda view: OutputDisk(Path()),
    ) -> None:
        self._find_disk = find_disk
        self._disk = OutputDisk(Path())
        """It is found when the header is made."""
        self._namespaces: list[Namespace] = []
        """So are the cluster's namespaces."""
        self.progress = ProgressLine("exported")
        self.deleted = 0
        """An upper bound for the events that were deleted before the export reached them."""
        self.written = 0
        """How many events this run has written."""
        self.deleted_from: set[str] = set()
        """The streams whose deletions this run has written."""
        self.timers = 0
        """How many of the selected timers are pending."""
        self.blanked = 0
        """From how many lines or files this run has removed erased data."""
        self._path: Path | None = None
        """The file of JSON lines, unless the run writes to a pipe."""
        self._timers_digest = ""
        """The digest of the timer lines with which the file ends."""
        self._ended_cursor: dict[int, int] = {}
        """By partition, the log index up to which the file has the ended timers."""
        self._barriers: dict[int, Barrier] = {}
        """By partition, the newest deletion record that may cover the data of exported timers."""
        self._selection = selection
        self._start = start
        self._filters = filters
        self._events_in_file = 0
        self._deletions_in_file = 0
        self._deletion_cursor: DeletionCursor = {}
        self.mentions_kept_ids = True
        """Whether to recommend `import --keep-ids` for a store that keeps ids (rule 137)."""

    async def run(self, target: Target, path: Path) -> None:
        """Create or continue an export of JSON lines."""
        async with for_export(target.connect()) as client:  # reads a database as of one moment
            if str(path) == "-":
                await self.write_to(client, sys.stdout.buffer)
                return
            until = await EndPositions.of(client, self._selection)
            header = await self._header(client)
            with self._opened(path) as file:
                self._path, existing = path, what_is_in(path, file)
                if existing is None:
                    await self._start_new(client, until, header, sink_for(path, file))
                else:
                    self._check_same(path, existing.header, header)
                    sink = ResumedSink(path, file, existing.size)
                    await self._resume(client, until, header, sink, existing.last_line)
                if draft_of(path).exists():
                    snapshots = await erased_snapshots(client, header.partitions)
                    self.blanked = await asyncio.to_thread(blank, path, snapshots, self._disk.check)

    async def _resume(
        self, client: Client, until: EndPositions, header: Header, sink: Sink, saved: SectionEnd
    ) -> None:
        await until.check_history(client, self._selection, saved.after)
        async with subscribed(client, self._selection, after=saved.after) as events:
            self._events_in_file, self._deletions_in_file = saved.count, saved.deletions
            self._deletion_cursor = dict(saved.deletion_cursor)
            self._timers_digest = saved.timers_digest
            self._ended_cursor = saved.ended_timers_cursor
            self._barriers = saved.timer_barriers
            # An interrupted run may have left an unfinished section, which `blank` must not copy.
            is_open = saved.continues or (self._path is not None and draft_of(self._path).exists())
            await self._write(client, header, events, until, sink, is_open=is_open)

    async def write_to(self, client: Client, file: BinaryIO) -> None:
        """Write a new, uncompressed export."""
        until = await EndPositions.of(client, self._selection)
        await self._start_new(client, until, await self._header(client), PlainSink(file))

    async def run_parquet(self, target: Target, path: Path) -> None:
        """Create or continue a Parquet export in a directory."""
        from allsource.cli.transfer.export_format.parquet import Dataset

        async with target.connect() as client:
            until = await EndPositions.of(client, self._selection)
            header = await self._header(client)
            with _locked_directory(path):
                dataset = Dataset(path)
                if dataset.header is not None:
                    self._check_same(path, dataset.header, header)
                for saved in dataset.saved_cursors:
                    await until.check_history(client, self._selection, saved)
                if dataset.cursor:
                    subscription = subscribed(client, self._selection, after=dataset.cursor)
                else:
                    subscription = subscribed(client, self._selection, start=self._start)
                async with subscription as events:
                    cursor = events.cursor
                    dataset.begin(header, cursor)
                    try:
                        async with reporting_outages(events):
                            async for exported, _, cursor in self._batches(events, until):
                                is_due = dataset.add(exported)
                                self._disk.check(dataset.unwritten_bytes)
                                if is_due:
                                    self.written += await asyncio.to_thread(dataset.end_section, cursor)
                    finally:
                        self.progress.end()
                    self.written += await asyncio.to_thread(dataset.end_run, cursor, time.time_ns() // 1000)
                await self._replace_deletions(client, header.partitions, dataset, deletions_path(path))
                found = await pending_at(client, self._selection, until.numbers_in(cursor))
                self.timers = len(found.timers)

    async def _replace_deletions(
        self, client: Client, partitions: int, dataset: Dataset, path: Path
    ) -> None:
        """Remove the erased data from a Parquet export, and then rewrite its file of deletions."""
        from allsource.cli.transfer.export_format.parquet import has_applied, write_deletions

        records = [each async for _, new in self._new_deletions(client, partitions) for each in new.records]
        states, erased = {record.stream: record.state for record in records}, erased_by(records)
        if any(map(is_snapshot_stream, states)):
            snapshots = await erased_snapshots(client, partitions)
            erased = {**erased, **{stream: snapshots[stream] for stream in snapshots.keys() & states}}
        if erased and not await asyncio.to_thread(has_applied, path, erased):
            self.blanked = await asyncio.to_thread(dataset.blank, erased)
        try:
            await asyncio.to_thread(write_deletions, path, states, erased)
        except OSError as error:
            has_outdated_file = await asyncio.to_thread(path.exists)
            if states or has_outdated_file:
                note(f"allsource: deletions are not exported: {path}: {error.strerror}")
        else:
            self.deleted_from = set(states)

    @contextmanager
    def _opened(self, path: Path) -> Iterator[BinaryIO]:
        """Open or create the file. A new file is removed if the export fails before its first event."""
        is_new = not path.exists()
        if is_new:
            path.touch()
        with path.open("r+b") as file:
            lock(file, f"another export is writing into {path}")
            try:
                yield file
            except BaseException:
                if is_new and not self._events_in_file:
                    path.resolve().unlink(missing_ok=True)
                raise

    async def _start_new(self, client: Client, until: EndPositions, header: Header, sink: Sink) -> None:
        async with subscribed(client, self._selection, start=self._start) as events:
            sink.write(other_bytes(header))
            # Only a file with a section end can be resumed, so write one before the first event.
            if until.missing(events.cursor):
                sink.end_section(self._section_end(events.cursor, continues=True))
            await self._write(client, header, events, until, sink, is_open=True)

    def _check_same(self, path: Path, existing_header: Header, header: Header) -> None:
        """Raise `InvalidRequest` unless this run continues the export in the file."""
        # An export's id includes a digest of its cluster's unique founding id, or "" if that is unknown.
        foundings = {founding_digest(existing_header.export), founding_digest(header.export)} - {""}
        if existing_header.cluster_id != header.cluster_id or len(foundings) > 1:
            raise InvalidRequest(f"{path} has events of another store; name another file")
        # A header's `events` are its filters. JSON has turned their tuples into lists.
        if existing_header.events == msgspec.json.decode(msgspec.json.encode(self._filters)):
            return
        before, now = prefixes_in(existing_header.events), prefixes_in(self._filters)
        namespace, earlier = with_prefixes(self._namespaces, now), Namespace("", (*own_prefixes(before),))
        has_changed = set(before) != set(now) and not set(before).isdisjoint(now)
        if namespace and has_changed and with_prefixes([earlier], before):
            raise InvalidRequest(
                f"the namespace {namespace.name} has changed: {path} was exported with the prefixes"
                f" {', '.join(earlier.prefixes)}, and it now has {', '.join(namespace.prefixes)}. A"
                " continued export would lack the older events of a new prefix. Export into a new file, and"
                " delete this one, which may keep data that is erased later"
            )
        raise InvalidRequest(
            f"{path} was exported with {self._options(existing_header.events)}, but this command has"
            f" {self._options(self._filters)}: use the same options or another file"
        )

    def _options(self, filters: dict[str, Any]) -> str:
        return " ".join(options_of(filters, self._namespaces)) or "no options"

    async def _header(self, client: Client) -> Header:
        view = await client.cluster()
        self._disk, self._namespaces = self._find_disk(view), namespaces_in(view)
        whole = self._start == "beginning" and not (self._selection.types or self._selection.not_types)
        return Header(
            export=new_export_id(view["founding_id"]),
            cluster_id=view["cluster_id"],
            partitions=len(view["partitions"]),
            events=self._filters,
            whole_streams=whole,
        )

    async def _batches(
        self, events: Subscription, until: EndPositions, deleted_ids: DeletedIds | None = None
    ) -> AsyncIterator[tuple[list[Event], list[DeletedEventsLine], str]]:
        """Read the events up to `until`. For each batch, yield its events outside system streams, the lines
        with the ids of its deleted events (rule 134), and its cursor."""
        cursor = events.cursor
        total = until.missing(cursor)  # the distance from the cursor to `until`
        if not total:
            return
        async for batch in events.batches():
            deleted = []
            if deleted_ids is not None and batch.deleted:
                deleted = await deleted_ids.between(
                    until.numbers_in(cursor), until.numbers_in(batch.cursor), batch.events
                )
            cursor = batch.cursor
            # The first test only saves the call.
            exported = [
                one for one in batch.events if SYSTEM_PREFIX not in one.stream or not _is_system_event(one)
            ]
            missing = until.missing(batch.cursor)
            self.deleted += batch.deleted
            self.progress.passed(len(exported), 1 - missing / total)
            yield exported, deleted, cursor
            if not missing:
                return

    async def _new_deletions(
        self, client: Client, partitions: int
    ) -> AsyncIterator[tuple[int, DeletionRecords]]:
        """Yield the records of the selected streams that the export lacks, for each partition.
        Raises `HistoryChanged` if the cluster has lost one that the export has."""
        for _, partition, _ in self._selection.sources(partitions):
            version, time_us = self._deletion_cursor.get(partition, (0, 0))
            records, newest, removals = await read_records(client, partition, partitions, version)
            # After a restore, another record can have the version of the last exported one.
            is_replaced = any(one.version == version and one.timestamp_us != time_us for one in records)
            if newest < version or is_replaced:
                raise HistoryChanged(f"partition {partition} has lost deletions", partition=partition)
            select = partial(self._selected_after, version)
            yield partition, DeletionRecords(select(records), newest, select(removals))

    def _selected_after(self, version: int, records: list[DeletionRecord]) -> list[DeletionRecord]:
        """The barriers, and the selected streams' records, after this version of the deletion stream."""
        return [
            each
            for each in records
            if each.version > version
            and (each.state.is_barrier or has_stream(self._selection, each.stream))
        ]

    def _update_barrier(
        self, partition: int, removals: list[DeletionRecord], found: ExportedTimers
    ) -> None:
        """Advance the partition's barrier, which tells an import that the data of ended timers counts as
        deleted (rule 126). `removals` are the new deletion records that may remove timers. A barrier is
        *settled* if the timers in `found` were read after it."""
        # No barrier is needed if the export has never had a timer of this partition.
        if partition not in self._ended_cursor and partition not in found.changed:
            return
        # An earlier run's barrier is settled now, because this run has read the timers again.
        known = [self._barriers[partition]._replace(is_settled=True)] if partition in self._barriers else []
        for each in removals:
            is_settled = each.position <= found.positions.get(partition, 0)
            have_timers_changed = each.stream in found.changed.get(partition, ())  # since the previous run
            # An unsettled record may have ended timers since they were read.
            if each.state.is_barrier or have_timers_changed or not is_settled:
                known.append(Barrier(each.timestamp_us, each.version, is_settled))
        if known:
            self._barriers[partition] = max(known)

    async def _write(
        self,
        client: Client,
        header: Header,
        events: Subscription,
        until: EndPositions,
        sink: Sink,
        *,
        is_open: bool,
    ) -> None:
        """Write one run: the events up to `until`, the deletions, and the timers (rule 133). `is_open` says
        that the file lacks its closing line. After a cancellation, the lines written so far stay valid."""
        output = _SectionWriter(sink, partial(self._section_end, continues=True), events.cursor, is_open)
        old_barriers = dict(self._barriers)
        deleted_ids = DeletedIds(client, header.partitions, self._selection)
        if self.mentions_kept_ids and header.has_whole_streams:
            await deleted_ids.advise(self._selection.sources(header.partitions))
        try:
            async with reporting_outages(events):
                timers = await self._write_events(client, events, until, deleted_ids, output)
            cancelled = await self._write_deletions(client, header, timers, output)
            timers = await without_removed(client, timers, cancelled, header.partitions)
        except asyncio.CancelledError:
            if output.is_open:
                output.end_section()
            raise
        finally:
            self.progress.end()
        needs_closing_line = output.is_open or self._barriers != old_barriers
        self._end_run(sink, output.cursor, timers, force=needs_closing_line)

    async def _write_events(
        self,
        client: Client,
        events: Subscription,
        until: EndPositions,
        deleted_ids: DeletedIds,
        output: _SectionWriter,
    ) -> ExportedTimers:
        """Write the events up to `until`, and return the timers that were pending after the last. If that
        event is inside an append that changed timers, `until` moves on to the end of the append."""
        while True:
            async for exported, deleted, cursor in self._batches(events, until, deleted_ids):
                output.cursor = cursor
                text = b"".join(map(other_bytes, deleted)) + lines_of(StoredBatch.of_events(exported))
                self._disk.check(len(text))
                self._deletions_in_file += len(deleted)
                self._events_in_file += len(exported)
                self.written += len(exported)
                output.write(text, may_end_section=bool(until.missing(cursor)))
            numbers = until.numbers_in(output.cursor)
            timers = await pending_at(client, self._selection, numbers, self._ended_cursor)
            if not timers.unfinished:
                return timers
            until.ends.update({source: numbers[source] + 1 for source in timers.unfinished})

    async def _write_deletions(
        self, client: Client, header: Header, timers: ExportedTimers, output: _SectionWriter
    ) -> set[str]:
        """Write the deletions that the file lacks. Returns the streams in which a deletion may have
        cancelled some of the `timers` after they were read."""
        cancelled: set[str] = set()
        new = [each async for each in self._new_deletions(client, header.partitions)]
        # The store removes snapshots after their stream's erasure, which an earlier run may have exported.
        snapshots = {
            one.stream for _, each in new for one in each.records if is_snapshot_stream(one.stream)
        }
        if self._path and snapshots and snapshots & set(await erased_snapshots(client, header.partitions)):
            require_blanking(self._path)
        for partition, (records, _, removals) in new:
            barrier = self._barriers.get(partition)
            self._update_barrier(partition, removals, timers)
            has_erasure = any(each.state.erased or each.erased_deleted for each in records)
            # A deletion leaves the data of its timers in the file, as it does that of its events.
            is_new = self._barriers.get(partition) != barrier
            erases_timers = partition in self._ended_cursor and any(
                each.is_erasure or (is_new and each.state.is_barrier) for each in (*records, *removals)
            )
            if self._path is not None and (has_erasure or erases_timers):
                require_blanking(self._path)
            if not records:
                continue
            # With a filter, any of the truncations can be the first that deletes an exported event.
            listed = with_erasures_merged(records) if header.has_whole_streams else records
            lines = _deletion_lines(listed)
            self._deletions_in_file += len(lines)
            self._deletion_cursor[partition] = records[-1].version, records[-1].timestamp_us
            self.deleted_from.update(record.stream for record in records)
            output.write(b"".join(map(other_bytes, lines)))
            read_at = timers.positions.get(partition, 0)
            cancelled.update(one.stream for one in records if one.position > read_at and one.may_cancel)
        return cancelled

    def _end_run(self, sink: Sink, cursor: str, found: ExportedTimers, *, force: bool) -> None:
        """Write the timers and the closing line, if the timers have changed or with `force`."""
        text = b"".join(other_bytes(TimerLine.of(timer)) for timer in found.timers)
        self.timers, digest = len(found.timers), digest_of(text)
        if force or found.ended or digest != self._timers_digest:
            self._ended_cursor = self._ended_cursor | found.indexes
            end = self._section_end(cursor, continues=False)
            end.timers, end.timers_digest, end.ended_timers_count = self.timers, digest, len(found.ended)
            sink.write(b"".join(other_bytes(EndedTimersLine(each)) for each in found.ended) + text)
            sink.end_section(end)

    def _section_end(self, cursor: str, *, continues: bool) -> SectionEnd:
        end = SectionEnd.at(cursor, self._events_in_file, continues=continues)
        end.deletions, end.deletion_cursor = self._deletions_in_file, self._deletion_cursor
        end.ended_timers_cursor, end.timer_barriers = self._ended_cursor, self._barriers
        return end


def _deletion_lines(records: list[DeletionRecord]) -> list[DeletionLine]:
    """The lines for these records. A line's state cannot show that a deleted version is also erased
    (rule 114), so such erasures come first, in lines of their own."""
    erasures = [
        each._replace(state=DeletionState(erased=each.erased_deleted))
        for each in records
        if each.erased_deleted
    ]
    return [DeletionLine.of(each.stream, each.state, each.timestamp_us) for each in (*erasures, *records)]


def _is_system_event(event: Event) -> bool:
    """Whether the store wrote the event. A user without the role `ops` gets a placeholder for it."""
    stream = event.stream
    if stream[:1] != SYSTEM_PREFIX:
        return False
    is_placeholder = stream == HIDDEN_STREAM and not any(event.id)  # its id is all zeros
    return is_placeholder or is_unlisted(stream) or is_group_event(stream, event.type)
