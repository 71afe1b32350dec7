"""Compares the cluster's streams with what `extract` saw. Only reads."""

import asyncio
from collections.abc import Callable, Container
from contextlib import suppress
from enum import Enum, auto
from pathlib import Path
from uuid import UUID

import msgspec

from allsource.cli.extract.files import ExtractedStream, Extraction
from allsource.cli.transfer.destination import Destination, Head
from allsource.cli.transfer.stream_state.deletions import copy_key
from allsource.cli.transfer.stream_state.erasures import Erasures
from allsource.storage.concurrency.tasks import for_each


class State(Enum):
    """A stream before its events are imported."""

    UNCHANGED = auto()
    """The files have all that it holds. That includes the event of a timer that has fired since."""
    DELETED = auto()
    """Its events and timers were deleted since, so the files may be their only copy."""
    CHANGED = auto()
    IMPORTED = auto()
    """Another import has brought its events back."""


def state_of(
    stream: ExtractedStream, head: Head, newer: set[bytes], pending: set[bytes], *, is_first_run: bool
) -> State:
    """`newer` has the ids of the events after the extracted ones, and `pending` those of the timers."""
    if any(event_id.startswith(stream.first_copy_key) for event_id in newer):
        return State.IMPORTED
    extracted = set(stream.pending_timers.values())
    # An earlier run may have deleted the events of timers too. The files lack any other newer event.
    deleted_max = stream.version + (0 if is_first_run else len(extracted))
    is_deleted = stream.version <= head.first_version - 1 <= deleted_max and not head.is_truncated
    if stream.has_content and is_deleted and extracted.isdisjoint(newer | pending):
        return State.DELETED
    if head.version == stream.version + len(newer) and newer | pending == extracted:
        return State.UNCHANGED
    return State.CHANGED


class Changes:
    """What has happened to the streams of an extraction."""

    def __init__(self, cluster: Destination, extraction: Extraction, named_until_us: int) -> None:
        """The erasures by label up to `named_until_us` count as no change."""
        self._named_until_us = named_until_us
        self._cluster, self._extraction, self._streams = cluster, extraction, extraction.streams

    async def state(self, name: str, timers: Container[str]) -> tuple[State, Head] | None:
        """None if the stream is deleted forever. `timers` has the names of those that will be set."""
        # The timers are read first, so that one that fires meanwhile is not missed.
        pending = {timer.event.id for timer in (await self._cluster.timers(name)).values()}
        if (head := await self._cluster.head(name)) is None:
            return None
        stream = self._streams[name]
        newer = {event.id async for event in self._cluster.events(name, stream.version + 1, head.version)}
        if any(fired in newer and timer not in timers for timer, fired in stream.pending_timers.items()):
            return State.CHANGED, head  # nothing would replace that event
        return state_of(stream, head, newer, pending, is_first_run=self._extraction.runs == 1), head

    async def erased_by_label(self, has_labels: Callable[[ExtractedStream], bool]) -> set[str]:
        """The streams that an erasure by label since the extraction may concern."""
        erasures, found = Erasures(self._cluster), set[str]()

        async def examine(name: str) -> None:
            if await erasures.last_by_label_us(name) > self._named_until_us:
                found.add(name)

        if await erasures.last_by_label_us() > self._named_until_us:
            await for_each([name for name, stream in self._streams.items() if has_labels(stream)], examine)
        return found

    async def erased(self, has_labels: Callable[[ExtractedStream], bool]) -> set[str]:
        """The streams that an erasure since the extraction may concern."""
        found = await self.erased_by_label(has_labels)
        for partition, version in self._extraction.read_until.items():
            for record in (await self._cluster.records(partition, version + 1)).records:
                # The state after a deletion, which has `by_user`, only repeats earlier erasures.
                if record.erased_deleted or (record.state.erased and record.state.by_user is None):
                    found.add(record.stream)
        return found

    async def truncated_copies(self, events_file: Path) -> dict[str, int]:
        """Retention may have removed the first copies of an interrupted import. Returns, for each such
        stream, the file's version of its first remaining event."""
        first_ids: dict[str, bytes] = {}

        async def examine(name: str) -> None:
            if (head := await self._cluster.head(name)) and head.is_truncated:
                events, _ = await self._cluster.read(name, head.first_version, 1)
                first_ids.update((name, event.id) for event in events)

        await for_each(self._streams, examine)
        return await asyncio.to_thread(_original_versions, events_file, first_ids) if first_ids else {}

    async def is_out_of_order(self, name: str, head: Head) -> bool:
        """Whether the last copy is at a later version than it would be without other writers."""
        stream = self._streams[name]
        after = self._cluster.events(name, stream.version + stream.events + 1, head.version)
        return any([event.id.startswith(stream.last_copy_key) async for event in after])


class _EventLine(msgspec.Struct):
    stream: str
    version: int
    id: UUID


def _original_versions(events_file: Path, ids: dict[str, bytes]) -> dict[str, int]:
    """By stream, the version of the file's event whose copy has that id, if there is one."""
    versions = {}
    with events_file.open("rb") as lines:
        for line in lines:
            with suppress(ValueError):  # the line has no event
                event = msgspec.json.decode(line, type=_EventLine)
                if ids.get(event.stream, b"").startswith(copy_key(event.stream, event.id.bytes)):
                    versions[event.stream] = event.version
    return versions
