"""An export as a directory of Parquet files, partitioned by day: `day=2026-01-31/part-000007.parquet`.

The events are written in numbered *sections*, each with one file for every day that it has events of. The
directory has no other files, because query engines would try to read them. Instead, each file's metadata
holds the cursor after its section and the number of the section's files. A section that lacks a file was
interrupted: it is removed, and exported again.

Events that are deleted later stay in the files. A file beside the directory says which those are.

This module needs pyarrow, so it is imported only for `--format parquet`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from itertools import groupby
from operator import attrgetter
from pathlib import Path

import msgspec
import pyarrow as pa
import pyarrow.parquet as pq

from allsource.cli.transfer.lines import Header, uuid_texts
from allsource.client import Event, InvalidRequest, StoredBatch
from allsource.storage.files.durable import fsync, fsync_directory
from allsource.storage.model.deletions import DeletionState
from allsource.storage.model.events import JSON
from allsource.storage.model.json_text import all_json, is_json
from allsource.storage.model.partition import tag_of
from allsource.storage.model.times import rfc3339

SECTION_BYTES = 128 << 20
"""The approximate memory of the events that are collected before they are written."""
_EVENT_BYTES = 400
_ROW_GROUP_EVENTS = 50_000
_DAY_US = 86_400_000_000
_KEY = b"allsource"
_NAME = re.compile(r"part-(\d+)\.parquet")
_UNFINISHED = ".unfinished"

SCHEMA = pa.schema(
    [
        ("stream", pa.string()),
        ("version", pa.int64()),
        ("type", pa.string()),
        ("timestamp", pa.timestamp("us", tz="UTC")),
        ("data", pa.string()),
        ("metadata", pa.string()),
        ("data_binary", pa.binary()),
        ("metadata_binary", pa.binary()),
        ("erased", pa.bool_()),
        ("id", pa.string()),
        ("partition", pa.int32()),
        ("position", pa.int64()),
        ("tag", pa.string()),
        ("tag_number", pa.int64()),
    ]
)


DELETIONS_SCHEMA = pa.schema(
    [
        ("stream", pa.string()),
        ("first_version", pa.int64()),
        ("deleted_at", pa.int64()),
        ("forever", pa.bool_()),
        ("erased", pa.list_(pa.list_(pa.int64()))),
    ]
)


class Section(msgspec.Struct):
    """The metadata in each file of a section."""

    header: Header
    number: int
    files: int
    cursor: str


class Dataset:
    """The files of one export. `last` is its newest complete section, or None if it has none."""

    def __init__(self, directory: Path) -> None:
        """Raises `InvalidRequest` if the directory holds something else. Changes nothing."""
        self._directory = directory
        self._events: list[Event] = []
        self._size = 0
        self._leftovers = [directory / _UNFINISHED]
        self.last: Section | None = None
        numbered = sorted(((self._number_of(path), path) for path in self._files()), reverse=True)
        for _, group in groupby(numbered, key=lambda one: one[0]):
            paths = [path for _, path in group]
            section = _section_in(paths[0])
            if len(paths) >= section.files or len(self._leftovers) > 1:  # only the newest can be incomplete
                self.last = section
                break
            self._leftovers += paths

    def _files(self) -> list[Path]:
        entries = [one for one in self._directory.iterdir() if one.name[0] not in "._"]
        files = [file for one in entries for file in (one.iterdir() if one.is_dir() else [one])]
        return [file for file in files if file.name[0] not in "._"]

    def _number_of(self, path: Path) -> int:
        found = _NAME.fullmatch(path.name)
        if found is None or not path.parent.name.startswith("day="):
            raise InvalidRequest(f"{path} is not part of an export; name a new or empty directory")
        return int(found[1])

    def add(self, events: Sequence[Event]) -> bool:
        """Collect events for the next section. Returns whether it is full."""
        self._events += events
        self._size += sum(len(event.data) + len(event.metadata) + _EVENT_BYTES for event in events)
        return self._size >= SECTION_BYTES

    def end_section(self, header: Header, cursor: str) -> None:
        """Durably write the collected events. Within a file, they are sorted by stream and version."""
        while self._leftovers:
            self._leftovers.pop().unlink(missing_ok=True)
        days: dict[int, list[Event]] = {}
        for event in sorted(self._events, key=attrgetter("stream", "version")):
            days.setdefault(event.timestamp_us // _DAY_US, []).append(event)
        if not days:
            return
        section = Section(header, self.last.number + 1 if self.last else 1, len(days), cursor)
        for day, events in days.items():
            folder = self._directory / f"day={rfc3339(day * _DAY_US)[:10]}"
            folder.mkdir(exist_ok=True)
            table = table_of(StoredBatch.of_events(events))
            self._write(table, section, folder / f"part-{section.number:06d}.parquet")
        fsync_directory(self._directory)
        self.last, self._events, self._size = section, [], 0

    def _write(self, table: pa.Table, section: Section, path: Path) -> None:
        table = table.replace_schema_metadata({_KEY: msgspec.json.encode(section)})
        _write_atomically(table, self._directory / _UNFINISHED, path)


def write_deletions(path: Path, states: Mapping[str, DeletionState]) -> None:
    """Replace the file with one row for each stream. Without any deletion, no file is created."""
    if states or path.exists():
        rows = [{"stream": stream, **msgspec.structs.asdict(states[stream])} for stream in sorted(states)]
        table = pa.Table.from_pylist(rows, schema=DELETIONS_SCHEMA)
        _write_atomically(table, path.with_name(f".{path.name}{_UNFINISHED}"), path)


def _write_atomically(table: pa.Table, unfinished: Path, path: Path) -> None:
    with unfinished.open("wb") as file:
        pq.write_table(table, file, row_group_size=_ROW_GROUP_EVENTS, compression="zstd")
        file.flush()
        fsync(file.fileno())
    unfinished.replace(path)
    fsync_directory(path.parent)


def _section_in(path: Path) -> Section:
    try:
        return msgspec.json.decode((pq.read_schema(path).metadata or {})[_KEY], type=Section)
    except (KeyError, ValueError, OSError):
        raise InvalidRequest(
            f"{path} is corrupt, or another program wrote it; export into a new directory"
        ) from None


def table_of(batch: StoredBatch) -> pa.Table:
    """One row for each event. JSON is text; anything else is in the binary columns, so that a query over
    the text columns never meets invalid JSON."""
    data, data_binary = _by_kind(batch.data, batch.encodings)
    metadata, metadata_binary = _by_kind(batch.metadata, (JSON,) * len(batch))
    tags = {stream: tag_of(stream) or None for stream in set(batch.streams)}
    columns = {
        "stream": batch.streams,
        "version": batch.versions,
        "type": batch.types,
        "timestamp": batch.timestamps_us,
        "data": data,
        "metadata": metadata,
        "data_binary": [
            None if erased else raw for raw, erased in zip(data_binary, batch.erased, strict=True)
        ],
        "metadata_binary": [raw or None for raw in metadata_binary],
        "erased": batch.erased,
        "id": uuid_texts(batch.ids),
        "partition": batch.partitions,
        "position": batch.positions,
        "tag": [tags[stream] for stream in batch.streams],
        "tag_number": [number or None for number in batch.tag_numbers],
    }
    return pa.Table.from_pydict(columns, schema=SCHEMA)


def _by_kind(
    column: Sequence[bytes], encodings: Sequence[int]
) -> tuple[list[bytes | None], list[bytes | None]]:
    """Split a column into one with its JSON texts, and one with its other values."""
    are_valid = all_json(tuple(filter(None, column)))
    texts = [
        raw if raw and encoding == JSON and (are_valid or is_json(raw)) else None
        for raw, encoding in zip(column, encodings, strict=True)
    ]
    return texts, [None if text else raw for raw, text in zip(column, texts, strict=True)]
