"""Writes the files of `extract`, which the user imports in this order:

    delete.jsonl   deletes the streams that are not deleted now, so that all events return in their order
    events.jsonl   each stream's events from before its deletion until now, for `--undelete`
    timers.jsonl   the timers that the deletions have cancelled

Each is an export, so the import detects a cut file, and resumes. The events keep their original versions
in it, by which the import also applies an erasure that follows the extraction. A fourth file lets the
import find other changes since then (`importer.extraction`).
"""

from __future__ import annotations

import os
import shutil
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, NamedTuple

import msgspec

from allsource.cli.transfer.export_format.lines import (
    DeletionLine,
    Header,
    SectionEnd,
    TimerLine,
    lines_of,
    new_export_id,
    other_bytes,
)
from allsource.cli.transfer.importer.extraction import FILE_NAME, Extraction
from allsource.client import Event, InvalidRequest, PendingTimer, StoredBatch
from allsource.node.http import rawjson
from allsource.storage.files.durable import fsync, fsync_directory
from allsource.storage.model.times import rfc3339

TIME_KEY = "original_timestamp"
_SECTION_BYTES = 4 << 20
_EVENT_OVERHEAD_BYTES = 300


class ExportFile:
    """Writes an export in sections of a bounded size."""

    def __init__(self, file: BinaryIO, header: Header) -> None:
        self.counts: Counter[str] = Counter()
        self._file = file
        self._events: list[Event] = []
        self._deletions: list[DeletionLine] = []
        self._timers: list[PendingTimer] = []
        self._size = 0
        file.write(other_bytes(header))

    def add_event(self, event: Event) -> None:
        self._events.append(event)
        self._size += len(event.data) + len(event.metadata) + _EVENT_OVERHEAD_BYTES
        if self._size >= _SECTION_BYTES:
            self._write_events()
            self._file.write(other_bytes(SectionEnd.at("", self.counts["events"], continues=True)))

    def add_deletion(self, line: DeletionLine) -> None:
        self._deletions.append(line)

    def add_timers(self, timers: Sequence[PendingTimer]) -> None:
        self._timers += timers

    def _write_events(self) -> None:
        if self._events:
            self._file.write(lines_of(StoredBatch.of_events(self._events)))
        self.counts["events"] += len(self._events)
        self._events, self._size = [], 0

    def finish(self) -> None:
        """Write the last section (rule 133). The file may become the only copy of its events."""
        self._write_events()
        self._file.writelines(map(other_bytes, self._deletions))
        self._file.writelines(other_bytes(TimerLine.of(timer)) for timer in self._timers)
        deletions, timers = len(self._deletions), len(self._timers)
        self.counts.update(deletions=deletions, timers=timers)
        end = SectionEnd(cursor="", count=self.counts["events"], deletions=deletions, timers=timers)
        self._file.write(other_bytes(end))
        self._file.flush()
        fsync(self._file.fileno())


class Files(NamedTuple):
    """The files, in the order in which they are completed."""

    events: ExportFile
    timers: ExportFile
    delete: ExportFile


@contextmanager
def new_files(directory: Path, extraction: Extraction, partitions: int) -> Iterator[Files]:
    """Create the directory with its files, and remove it if the block fails. The block completes
    `extraction`."""
    cluster_id, founding_id = extraction.identity

    def create(name: str) -> ExportFile:
        # An import sets no timers from its own cluster's export.
        export = new_export_id("" if name == "timers" else founding_id)
        header = Header(
            export=export, cluster_id=cluster_id, partitions=partitions, events={}, whole_streams=True
        )
        return ExportFile(stack.enter_context((directory / f"{name}.jsonl").open("xb")), header)

    if os.path.lexists(directory):
        raise InvalidRequest(f"{directory} exists. Finish importing its files, or name a new directory")
    directory.mkdir(mode=0o700, parents=True)
    try:
        with ExitStack() as stack:
            files = Files(*map(create, Files._fields))
            yield files
            with (directory / FILE_NAME).open("xb") as description:
                description.write(msgspec.json.encode(extraction))
                description.flush()
                fsync(description.fileno())
            for file in files:
                file.finish()
        fsync_directory(directory)
        fsync_directory(directory.parent)
    except BaseException:
        shutil.rmtree(directory, ignore_errors=True)
        raise


def with_original_time(event: Event, bytes_max: int) -> Event | None:
    """The event with its time in its metadata, whose other bytes stay. None if the metadata is no JSON
    object, or the event would exceed `bytes_max`. An erased event stays empty."""
    metadata = (event.metadata or b"{}").rstrip()
    with suppress(InvalidRequest):
        members = rawjson.members(metadata)
        if event.erased or TIME_KEY in members:
            return event
        member = f'"{TIME_KEY}":"{rfc3339(event.timestamp_us)}"'.encode()
        metadata = metadata[:-1] + (b"," if members else b"") + member + b"}"
        if len(event.data) + len(metadata) <= bytes_max:
            return event._replace(metadata=metadata).with_labels(event.labels)
    return None
