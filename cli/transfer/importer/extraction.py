"""Compares the cluster with what `extract` saw when it wrote the file that is being imported.

Until the undo has changed a stream, the user can extract again, so any difference is refused. Later, the
files may be the only copy of their events. They are then stored, and a wrong order is reported.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from uuid import UUID

import msgspec

from allsource.cli.output import note
from allsource.cli.transfer.destination import Destination, Head
from allsource.cli.transfer.stream_state.deletions import copy_key
from allsource.cli.transfer.stream_state.erasures import Erasures
from allsource.client import Client, InvalidRequest
from allsource.storage.concurrency.tasks import for_each
from allsource.storage.model.printable import pluralize

FILE_NAME = "extraction.json"
_EXTRACT_AGAIN = (
    "Nothing was changed. Stop the writers, and replace these files by a new `extract`. If timers keep"
    " firing, extract fewer streams at a time"
)
_EDIT_TIMERS = "No timer was set. Remove the lines of the erased timers, if any, and pass --partial"


class ExtractedStream(msgspec.Struct):
    """A stream at its extraction."""

    version: int
    was_deleted: bool
    pending_timers: set[bytes]
    """Their event ids."""
    events: int = 0
    first_copy_key: bytes = b""
    last_copy_key: bytes = b""
    has_labels: bool = False
    """Whether one of the extracted events has labels."""
    has_timers: bool = False
    has_labelled_timers: bool = False


class Extraction(msgspec.Struct):
    """The content of `FILE_NAME`, which lies beside the files of `extract`."""

    identity: tuple[str, str]
    """The cluster's id and founding id."""
    label_erasure_us: int | None = None
    """The time of its last erasure by label. None if the user repeats such erasures afterwards."""
    read_until: dict[int, int] = {}
    """By partition, the version of its deletion stream."""
    streams: dict[str, ExtractedStream] = {}


class _EventLine(msgspec.Struct):
    stream: str
    version: int
    id: UUID


@asynccontextmanager
async def checking_extraction(client: Client, file: Path | None) -> AsyncIterator[dict[str, int]]:
    """Wrap the import of any file. Raises `InvalidRequest` only for one of this cluster's `extract`.
    Yields `DeletedEvents.copied_below`."""
    if file is None or (check := await _check_for(client, file)) is None:
        yield {}
    elif file.stem == "events":
        await check.before_events()
        yield check.copied_below
        await check.after_events()
    else:
        await (check.before_deleting() if file.stem == "delete" else check.before_timers())
        yield {}


async def _check_for(client: Client, file: Path) -> _Check | None:
    if file.name not in ("delete.jsonl", "events.jsonl", "timers.jsonl"):
        return None
    extraction = None
    with suppress(OSError, ValueError):  # another program may use these names too
        extraction = msgspec.json.decode(file.with_name(FILE_NAME).read_bytes(), type=Extraction)
    if extraction is None:
        return None
    view = await client.cluster()
    if extraction.identity != (view["cluster_id"], view.get("founding_id", "")):
        return None
    return _Check(Destination(client, len(view["partitions"])), extraction, file.with_name("events.jsonl"))


class _Check:
    def __init__(self, cluster: Destination, extraction: Extraction, events_file: Path) -> None:
        self._cluster, self._extraction, self._streams = cluster, extraction, extraction.streams
        self._events_file = events_file
        self.copied_below: dict[str, int] = {}

    async def before_deleting(self) -> None:
        changed = await self._where(self._is_written) | await self._erased(
            self._streams, lambda stream: stream.has_labels or stream.has_labelled_timers
        )
        if not changed:
            return
        await self._find_truncated_copies()
        if not (self.copied_below or await self._where(self._has_begun)):
            _refuse(changed, "an append or an erasure has followed the extraction", _EXTRACT_AGAIN)

    async def before_events(self) -> None:
        async def has_extracted_events(name: str, head: Head) -> bool:
            return head.first_version <= self._streams[name].version

        await self.before_deleting()  # the first file may have had nothing to delete
        remaining = await self._where(has_extracted_events)
        _refuse(remaining, "newer events would precede the old ones", "Import delete.jsonl first")

    async def after_events(self) -> None:
        _refuse(
            await self._where(self._is_out_of_order),
            "events that were appended during the undo precede older ones",
            "All events are imported. Read those streams, and append corrections if the order matters",
        )

    async def before_timers(self) -> None:
        names = {name for name, stream in self._streams.items() if stream.has_timers}
        erased = await self._erased(names, lambda stream: stream.has_labelled_timers)
        _refuse(erased, "an erasure since the extraction may cover timers", _EDIT_TIMERS)

    async def _where(self, holds: Callable[[str, Head], Awaitable[bool]]) -> set[str]:
        found = set()

        async def examine(name: str) -> None:
            # The import itself reports a stream that is deleted forever.
            if (head := await self._cluster.head(name)) and await holds(name, head):
                found.add(name)

        await for_each(self._streams, examine)
        return found

    async def _is_written(self, name: str, head: Head) -> bool:
        stream, timers = self._streams[name], await self._cluster.timers(name)
        pending = {timer.event.id for timer in timers.values()}
        return head.version != stream.version or not pending <= stream.pending_timers

    async def _find_truncated_copies(self) -> None:
        """Retention may have removed the first copies of an interrupted import. A stream's first remaining
        event shows how many."""
        first_ids: dict[str, bytes] = {}

        async def has_lost_events(name: str, head: Head) -> bool:
            if head.first_version > self._streams[name].version + 1:
                events, _ = await self._cluster.read(name, head.first_version, 1)
                first_ids.update((name, event.id) for event in events)
            return name in first_ids

        if await self._where(has_lost_events):
            self.copied_below = await asyncio.to_thread(_original_versions, self._events_file, first_ids)

    async def _has_begun(self, name: str, head: Head) -> bool:
        stream = self._streams[name]
        if not stream.was_deleted and head.first_version > stream.version and not head.is_truncated:
            return True
        async for event in self._cluster.events(name, stream.version + 1, head.version):
            if event.id.startswith(stream.first_copy_key):
                return True
        return False

    async def _is_out_of_order(self, name: str, head: Head) -> bool:
        """Whether the last copy is at a later version than it would be without other writers."""
        stream = self._streams[name]
        async for event in self._cluster.events(name, stream.version + stream.events + 1, head.version):
            if event.id.startswith(stream.last_copy_key):
                return event.version - head.first_version >= stream.events or head.is_truncated
        return False

    async def _erased(
        self, names: Collection[str], has_labels: Callable[[ExtractedStream], bool]
    ) -> set[str]:
        """Those of the streams that an erasure since the extraction may concern."""
        found = set()
        if self._extraction.label_erasure_us not in (
            None,
            await Erasures(self._cluster).last_by_label_us(),
        ):
            found = {name for name in names if has_labels(self._streams[name])}
        for partition, version in self._extraction.read_until.items():
            for record in (await self._cluster.records(partition, version + 1)).records:
                # The state after a deletion, which has `by_user`, only repeats earlier erasures.
                if record.erased_deleted or (record.state.erased and record.state.by_user is None):
                    found.add(record.stream)
        return found.intersection(names)


def _original_versions(events_file: Path, ids: dict[str, bytes]) -> dict[str, int]:
    """By stream, the version of the file's event whose copy has that id, if there is one."""
    versions = {}
    with events_file.open("rb") as lines:
        for line in lines:
            with suppress(ValueError):  # no event; the import reports a damaged line
                event = msgspec.json.decode(line, type=_EventLine)
                if ids.get(event.stream, b"").startswith(copy_key(event.stream, event.id.bytes)):
                    versions[event.stream] = event.version
    return versions


def _refuse(streams: set[str], problem: str, remedy: str) -> None:
    for name in sorted(streams):
        note(f"allsource: stream {name!r}: {problem}")
    if streams:
        raise InvalidRequest(f"in {pluralize(len(streams), 'stream')}, {problem}. {remedy}")
