"""The directory that `extract` writes and `undelete` imports:

    events.jsonl      an export with each stream's events, from before its deletion until the extraction
    timers.jsonl      the cancelled and the pending timers, one on each line; the user may remove lines
    uncertain.jsonl   the cancelled timers of streams that were written again, which are not imported
    extraction.json   the streams' state at the extraction, and the progress of the import
    report.txt        every line of both commands about a single stream
    namespace-NAME/   the same files with one namespace's streams, for `undelete --namespace`

The events keep their original versions in the file, by which the import also applies an erasure that
follows the extraction.
"""

import hashlib
import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, Literal

import msgspec
from msgspec.structs import replace

from allsource.cli.event_text.event_fields import in_utf8
from allsource.cli.event_text.records import Place, Record
from allsource.cli.transfer.export_format.lines import (
    Header,
    SectionEnd,
    TimerLine,
    lines_of,
    new_export_id,
    other_bytes,
)
from allsource.cli.transfer.importer.following_groups import Original
from allsource.cli.transfer.stream_state.timers import timer_in
from allsource.client import Event, InvalidRequest, PendingTimer, StoredBatch
from allsource.node.http import rawjson
from allsource.storage.files.atomic import NewFile, put
from allsource.storage.files.durable import FILE_MODE, fsync, fsync_directory
from allsource.storage.model.stream_names.namespaces import Namespace
from allsource.storage.model.times import rfc3339

EVENTS, TIMERS, UNCERTAIN = "events.jsonl", "timers.jsonl", "uncertain.jsonl"
_EXTRACTION = "extraction.json"
TIME_KEY = "original_timestamp"
_SECTION_BYTES = 4 << 20
_EVENT_OVERHEAD_BYTES = 300


class ExtractedStream(msgspec.Struct):
    """A stream at its extraction."""

    version: int
    """After the first step of `undelete`, the version at which the stream is deleted."""
    was_deleted: bool
    pending_timers: dict[str, bytes]
    """Their event ids, by name."""
    fired_timers: tuple[bytes, ...] = ()
    """The keys of the names whose newest timer has fired. A deletion makes the stream forget them."""
    events: int = 0
    first_copy_key: bytes = b""
    last_copy_key: bytes = b""
    has_labels: bool = False
    """Whether one of the extracted events has labels."""
    has_labelled_timers: bool = False
    originals_until: int = 0
    """The version up to which no erased event is a copy of another extracted event."""

    @property
    def has_content(self) -> bool:
        """Whether `undelete` must delete the stream first."""
        return not self.was_deleted or bool(self.pending_timers)


class Extraction(msgspec.Struct):
    """The content of extraction.json."""

    identity: tuple[str, str]
    """The cluster's id and founding id."""
    label_erasure_us: int = 0
    """The time of its last erasure by label."""
    is_unverified: bool = False
    """Whether the user has accepted events that an erasure before the extraction may cover."""
    read_until: dict[int, int] = {}
    """By partition, the version of its deletion stream."""
    streams: dict[str, ExtractedStream] = {}
    timers: int = 0
    """Including the uncertain ones."""
    events_sha256: str = ""

    next_step: Literal["delete", "events", "timers", "none"] = "delete"
    runs: int = 0
    """How often `undelete` has begun its steps."""
    left_out: dict[str, str] = {}
    """The reason for each stream that `undelete` has removed from `streams`."""
    out_of_order: set[str] = set()
    doubted: set[str] = set()
    """The streams whose timers `undelete` has withheld and named, because an erasure may cover them."""
    finished_timers: set[bytes] = set()
    """The event ids of the lines that `undelete` has finished. The user may add others afterwards."""

    @classmethod
    def load(cls, directory: Path) -> Extraction:
        """Raises `InvalidRequest` unless this file and the events are intact."""
        try:
            extraction = msgspec.json.decode((directory / _EXTRACTION).read_bytes(), type=cls)
            digest = _sha256(directory / EVENTS)
        except (FileNotFoundError, ValueError) as error:
            raise InvalidRequest(f"{directory} is not the complete output of `extract`: {error}") from None
        if digest != extraction.events_sha256:
            raise InvalidRequest(f"{directory / EVENTS} was edited or damaged after the extraction")
        return extraction

    def save(self, directory: Path) -> None:
        """Replace the file atomically."""
        put(NewFile(directory / _EXTRACTION, msgspec.json.encode(self), FILE_MODE))

    def leave_out(self, stream: str, reason: str) -> None:
        del self.streams[stream]
        self.left_out[stream] = reason


def _sha256(file: Path) -> str:
    with file.open("rb") as opened:
        return hashlib.file_digest(opened, "sha256").hexdigest()


class Files:
    """Writes the events in sections of a bounded size, and the timers."""

    def __init__(
        self,
        events_file: BinaryIO,
        timers_file: BinaryIO,
        uncertain_file: BinaryIO,
        check_space: Callable[[int], None],
    ) -> None:
        self._check_space = check_space
        self.event_count = self.timer_count = 0
        self._events_file, self._timers_file = events_file, timers_file
        self._uncertain_file = uncertain_file
        self._section: list[Event] = []
        self._size = 0

    def add_event(self, event: Event) -> None:
        self.event_count += 1
        self._section.append(event)
        self._size += len(event.data) + len(event.metadata) + _EVENT_OVERHEAD_BYTES
        if self._size >= _SECTION_BYTES:
            self._write_section(SectionEnd.at("", self.event_count, continues=True))

    def add_line(self, line: bytes) -> None:
        """Like `add_event`, for a line of another such file. Use only one of the two."""
        self.event_count += 1
        self._events_file.write(line)
        self._size += len(line)
        if self._size >= _SECTION_BYTES:
            self._write_section(SectionEnd.at("", self.event_count, continues=True))

    def add_timer(self, timer: PendingTimer, *, is_uncertain: bool) -> None:
        self.timer_count += 1
        file = self._uncertain_file if is_uncertain else self._timers_file
        file.write(other_bytes(TimerLine.of(timer)))

    def _write_section(self, end: SectionEnd) -> None:
        if self._section:
            self._check_space(self._size)
            self._events_file.write(lines_of(StoredBatch.of_events(self._section)))
        self._events_file.write(other_bytes(end))
        self._section, self._size = [], 0

    def finish(self) -> None:
        """Write the last section (rule 133). The files may become the only copy of their content."""
        self._write_section(SectionEnd(cursor="", count=self.event_count, deletions=0, timers=0))
        for file in (self._events_file, self._timers_file, self._uncertain_file):
            file.flush()
            fsync(file.fileno())


@contextmanager
def new_files(
    directory: Path, extraction: Extraction, partitions: int, check_space: Callable[[int], None]
) -> Iterator[Files]:
    """Create the directory with its files, and remove it if the block fails. The block completes
    `extraction`."""
    cluster_id, founding_id = extraction.identity
    export = new_export_id(founding_id)
    header = Header(
        export=export, cluster_id=cluster_id, partitions=partitions, events={}, whole_streams=True
    )
    if os.path.lexists(directory):
        raise InvalidRequest(f"{directory} exists. Finish its `undelete`, or name a new directory")
    directory.mkdir(mode=0o700, parents=True)
    try:
        with (
            (directory / EVENTS).open("xb") as events,
            (directory / TIMERS).open("xb") as timers,
            (directory / UNCERTAIN).open("xb") as uncertain,
        ):
            events.write(other_bytes(header))
            files = Files(events, timers, uncertain, check_space)
            yield files
            files.finish()
        extraction.timers, extraction.events_sha256 = files.timer_count, _sha256(directory / EVENTS)
        extraction.save(directory)
        fsync_directory(directory.parent)
    except BaseException:
        shutil.rmtree(directory, ignore_errors=True)
        raise


def part_for(directory: Path, whole: Extraction, namespace: Namespace) -> Path:
    """A directory with only the namespace's streams, and with progress of its own. It is created inside
    `directory` at the first call, unless that has no other streams. Raises `InvalidRequest`."""
    prefixes, part = namespace.stream_prefixes, directory / f"namespace-{namespace.name}"
    if (part / _EXTRACTION).exists():
        return part
    if all(name.startswith(prefixes) for name in (*whole.streams, *whole.left_out)):
        return directory
    if whole.runs:
        raise InvalidRequest(f"`undelete` has begun with all of {directory}. Repeat it without --namespace")
    streams = {name: each for name, each in whole.streams.items() if name.startswith(prefixes)}
    if not streams:
        raise InvalidRequest(f"{directory} has no stream of the namespace {namespace.name}")
    shutil.rmtree(part, ignore_errors=True)  # a killed run may have begun it
    with (directory / EVENTS).open("rb") as lines:
        header = msgspec.json.decode(next(lines), type=_HeaderLine)
        with new_files(
            part, replace(whole, streams=streams), header.partitions, lambda size: None
        ) as files:
            for line in lines:
                if (
                    event := msgspec.json.decode(line, type=_EventLine)
                ).position and event.stream in streams:
                    files.add_line(line)
            for name in (TIMERS, UNCERTAIN):
                for timer, _ in read_timers(directory, name):
                    if timer.stream in streams:
                        files.add_timer(timer, is_uncertain=name == UNCERTAIN)
    return part


class _HeaderLine(msgspec.Struct):
    partitions: int


class _EventLine(msgspec.Struct):
    """The other lines of the file have no `position`."""

    stream: str = ""
    type: str = ""
    position: int = 0


def read_originals(directory: Path, extraction: Extraction) -> list[Original]:
    """The first event of each stream and type. A running group can reach a stream's present events at any
    moment, so their position does not count."""
    first: dict[tuple[str, str], int] = {}
    with (directory / EVENTS).open("rb") as lines:
        for line in map(msgspec.json.Decoder(_EventLine).decode, lines):
            if line.position and (stream := extraction.streams.get(line.stream)):
                first.setdefault((line.stream, line.type), line.position if stream.was_deleted else 1)
    return [Original(*key, position) for key, position in first.items()]


def read_timers(directory: Path, name: str = TIMERS) -> list[tuple[PendingTimer, Record]]:
    """The timers with their lines, which an editor may have saved. Raises `InvalidRequest`, also for
    indented JSON, in which the events' data has changed."""
    path = directory / name
    lines, timers = in_utf8(path.read_bytes(), str(path)).split(b"\n"), []
    for number, line in enumerate(map(bytes.strip, lines), 1):
        if line:
            record = Record(line, Place(number))
            try:
                timers.append((timer_in(record), record))
            except InvalidRequest as error:
                raise InvalidRequest(f"{path}, {record.place}: {error.message}") from None
    return timers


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
