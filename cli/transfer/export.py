"""`allsource export`: writes the events of a running cluster as JSON lines or Parquet files."""

from __future__ import annotations

import asyncio
import os
import sys
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, contextmanager, suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any, BinaryIO

import click
import msgspec

from allsource.cli.loop import run_loop
from allsource.cli.output import note
from allsource.cli.targets import Target, target_options
from allsource.cli.transfer.lines import (
    Header,
    SectionEnd,
    founding_digest,
    lines_of,
    new_export_id,
    other_bytes,
)
from allsource.cli.transfer.progress import ProgressLine, reporting_outages
from allsource.cli.transfer.sections import (
    COMPRESSED,
    PlainSink,
    ResumedSink,
    Sink,
    is_misnamed,
    sink_for,
    what_is_in,
)
from allsource.cli.transfer.selection import EndPositions, start_of, subscribed, type_options
from allsource.client import Client, Event, StoredBatch, Subscription
from allsource.storage.model.errors import AccessDenied, HistoryChanged, InvalidRequest
from allsource.storage.model.groups import is_group_event
from allsource.storage.model.partition import DELETIONS
from allsource.storage.model.subscriptions import Selection, selection_of
from allsource.storage.platform import IS_POSIX
from allsource.storage.subscriptions.subscription import Start

SECTION_BYTES = 8 << 20
"""A section is ended and synced after this many bytes."""
SECTION_S = 5.0
"""A section also ends after this time, which bounds the work repeated after a power cut."""


@click.command()
@target_options
@click.argument("file", type=click.Path(allow_dash=True, path_type=Path))
@click.option(
    "--format",
    "form",
    type=click.Choice(["jsonl", "parquet"], case_sensitive=False),
    default="jsonl",
    show_default=True,
    help="With parquet, FILE is a directory.",
)
@click.option("--prefix", help="Only events of streams whose names start with this prefix.")
@click.option("--tag", help="Only events of the streams with this {tag}.")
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
    form: str,
    prefix: str | None,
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
    it again with the same options to add new events.

    --format parquet writes one directory for each day, for DuckDB, Polars or Spark. It needs the extra
    `parquet`.
    """
    _check_destination(file, form)
    given = {"prefix": prefix, "tag": tag, "type": types, "not_type": not_types, "from": from_}
    what = {name: value for name, value in given.items() if value}
    selection = selection_of(None, tag, None, prefix, types, not_types)
    command = Export(selection, start_of(from_), what)
    place = "standard output" if str(file) == "-" else str(file)
    if str(file) == "-" and sys.stdout.isatty():
        raise click.UsageError(
            "cannot export to a terminal: redirect the output, or view events with `allsource tail`"
        )
    try:
        run_loop(command.run_parquet(target, file) if form == "parquet" else command.run(target, file))
    except HistoryChanged as error:
        raise HistoryChanged(
            f"{place} has events that a restore or a forced recovery has lost since, so it cannot be"
            " continued. Keep it if you need those events, and export into a new file",
            **error.details,
        ) from error
    except KeyboardInterrupt:
        note(f"interrupted after {command.progress.events:,} events")
        if str(file) != "-" and file.exists():
            note(f"{place} is intact up to that point; run the same command to resume")
        raise
    note(f"{command.progress.events:,} events exported to {place}")
    if command.deleted:
        note(f"{command.deleted:,} events were deleted before the export reached them")
    return 0


def _check_destination(file: Path, form: str) -> None:
    if form == "parquet":
        if str(file) == "-" or (file.exists() and not file.is_dir()):
            raise click.UsageError("--format parquet writes several files: name a directory")
        if find_spec("pyarrow") is None:
            raise click.ClickException("--format parquet needs pyarrow: pip install 'allsource[parquet]'")
    elif file.is_dir() or file.suffix == ".parquet":
        raise click.UsageError(f"{file} cannot take JSON lines: name a file, or pass --format parquet")
    elif is_misnamed(file):
        raise click.UsageError(
            f"{file} would not be compressed: only names that end in {COMPRESSED} are. For other formats,"
            " use a pipe: allsource export - | gzip > FILE.gz"
        )


@contextmanager
def _claimed_directory(path: Path) -> Iterator[None]:
    """Create and lock a directory. A new one is removed if it stays empty because the export fails."""
    is_new = not path.exists()
    path.mkdir(parents=True, exist_ok=True)
    with ExitStack() as closing:
        if IS_POSIX:
            descriptor = os.open(path, os.O_RDONLY)
            closing.callback(os.close, descriptor)
            _claim(path, descriptor)
        try:
            yield
        except BaseException:
            if is_new and not any(path.iterdir()):
                path.rmdir()
            raise


def _claim(file: Path, opened: BinaryIO | int) -> None:
    """Lock the file against a concurrent export."""
    if not IS_POSIX:
        return
    import fcntl

    try:
        fcntl.flock(opened, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise click.ClickException(f"another export is writing into {file}") from None


class Export:
    """One run of `export`. `what` holds the selection options as the header stores them."""

    def __init__(self, selection: Selection, start: Start, what: dict[str, Any]) -> None:
        self.progress = ProgressLine("exported")
        self.deleted = 0
        """How many events were deleted before the export reached them."""
        self._selection = selection
        self._start = start
        self._what = what
        self._count = 0
        """The number of events in the file, including earlier runs."""

    async def run(self, target: Target, path: Path) -> None:
        async with target.connect() as client:
            now = await EndPositions.of(client, self._selection)
            header = await self._header(client)
            if str(path) == "-":
                await self._start_new(client, now, header, PlainSink(sys.stdout.buffer))
                return
            with self._opened(path) as file:
                found = what_is_in(path, file)
                if found is None:
                    await self._start_new(client, now, header, sink_for(path, file))
                    return
                self._check_same(path, found.header, header)
                async with subscribed(client, self._selection, after=found.mark.after) as events:
                    self._count = found.mark.count
                    sink = ResumedSink(path, file, found.size)
                    if found.mark.continues and not now.missing(events.cursor):
                        sink.end_section(SectionEnd.at(events.cursor, self._count, continues=False))
                    await self._write(events, now, sink)

    async def run_parquet(self, target: Target, path: Path) -> None:
        from allsource.cli.transfer.parquet import Dataset

        async with target.connect() as client:
            now = await EndPositions.of(client, self._selection)
            header = await self._header(client)
            with _claimed_directory(path):
                dataset = Dataset(path)
                if dataset.last is None:
                    subscription = subscribed(client, self._selection, start=self._start)
                else:
                    self._check_same(path, dataset.last.header, header)
                    subscription = subscribed(client, self._selection, after=dataset.last.cursor)
                async with subscription as events:
                    cursor = events.cursor
                    try:
                        async with reporting_outages(events):
                            async for exported, cursor in self._batches(events, now):
                                if dataset.add(exported):
                                    await asyncio.to_thread(dataset.end_section, header, cursor)
                    finally:
                        self.progress.end()
                    await asyncio.to_thread(dataset.end_section, header, cursor)

    @contextmanager
    def _opened(self, path: Path) -> Iterator[BinaryIO]:
        """Open or create the file. A new file is removed if the export fails before its first event."""
        is_new = not path.exists()
        if is_new:
            path.touch()
        with path.open("r+b") as file:
            _claim(path, file)
            try:
                yield file
            except BaseException:
                if is_new and not self._count:
                    path.resolve().unlink(missing_ok=True)
                raise

    async def _start_new(self, client: Client, now: EndPositions, header: Header, sink: Sink) -> None:
        async with subscribed(client, self._selection, start=self._start) as events:
            sink.write(other_bytes(header))
            sink.end_section(SectionEnd.at(events.cursor, 0, continues=now.missing(events.cursor) > 0))
            await self._write(events, now, sink)

    def _check_same(self, path: Path, found: Header, header: Header) -> None:
        """Raise `InvalidRequest` unless this run continues the export in the file."""
        foundings = {founding_digest(found.export), founding_digest(header.export)} - {""}
        if found.cluster_id != header.cluster_id or len(foundings) > 1:
            raise InvalidRequest(f"{path} has events of another cluster; name another file")
        if found.events != msgspec.to_builtins(self._what):
            raise InvalidRequest(
                f"{path} was exported with {_options(found.events)}, but this command has"
                f" {_options(self._what)}: use the same options or another file"
            )

    async def _header(self, client: Client) -> Header:
        view = await client.cluster()
        whole = self._start == "beginning" and not (self._selection.types or self._selection.not_types)
        with suppress(AccessDenied):  # `import` then finds the missing versions itself
            whole = whole and not await client.list_streams(prefix=DELETIONS, limit=1)
        return Header(
            export=new_export_id(view.get("founding_id", "")),
            cluster_id=view["cluster_id"],
            partitions=len(view["partitions"]),
            events=self._what,
            whole_streams=whole,
        )

    async def _batches(
        self, events: Subscription, now: EndPositions
    ) -> AsyncIterator[tuple[list[Event], str]]:
        """Yield the events up to `now`, except those of consumer groups, and each batch's cursor."""
        if not (total := now.missing(events.cursor)):
            return
        async for batch in events.batches():
            exported = [event for event in batch.events if not is_group_event(event.stream, event.type)]
            missing = now.missing(batch.cursor)
            self.deleted += batch.deleted
            self.progress.passed(len(exported), 1 - missing / total)
            yield exported, batch.cursor
            if not missing:
                return

    async def _write(self, events: Subscription, now: EndPositions, sink: Sink) -> None:
        """Write the events up to `now`. On cancellation, the events written so far are kept."""
        cursor, size, ends = events.cursor, 0, time.monotonic() + SECTION_S
        try:
            async with reporting_outages(events):
                async for exported, cursor in self._batches(events, now):
                    if text := lines_of(StoredBatch.of_events(exported)):
                        sink.write(text)
                    size += len(text)
                    self._count += len(exported)
                    continues = now.missing(cursor) > 0
                    if size >= SECTION_BYTES or time.monotonic() >= ends or not continues:
                        sink.end_section(SectionEnd.at(cursor, self._count, continues=continues))
                        size, ends = 0, time.monotonic() + SECTION_S
        except asyncio.CancelledError:
            sink.end_section(SectionEnd.at(cursor, self._count, continues=now.missing(cursor) > 0))
            raise
        finally:
            self.progress.end()


def _options(what: dict[str, Any]) -> str:
    return " ".join(f"--{name.replace('_', '-')} {value}" for name, value in what.items()) or "no options"
