"""Removes the snapshots of streams that have lost events (rule 107), in every kind of store.

A snapshot is in another partition than its stream, so the deletion record cannot remove it. The records say
which streams to check instead, and a truncation removes their outdated snapshots. It counts as retention's,
so it waits for no backup, and forbids no restore. A repeated or concurrent check does no harm.

A load may store its snapshot after the check, so a new record is checked again later, and a requested
scavenge checks all records. A node checks all records of a partition when it first leads it, which covers a
crash, a failover and an upgrade. A repository stores its progress, as its processes may be short-lived.
"""

from collections import deque
from collections.abc import AsyncIterator, Collection, Mapping
from contextlib import aclosing, suppress
from time import monotonic
from typing import NamedTuple

import msgspec

from allsource.storage.engine import Engine, events, remove
from allsource.storage.engine import streams as streams_with
from allsource.storage.model.answers import Removals, StreamInfo, removals_of
from allsource.storage.model.deletion.deletions import expiry, record_of
from allsource.storage.model.deletion.snapshots import source_of
from allsource.storage.model.errors import InvalidRequest, NotFound, StreamDeleted
from allsource.storage.model.events import Event
from allsource.storage.model.partition import DELETIONS, SYSTEM_PREFIX
from allsource.storage.model.reads.pages import ReadStream, StreamPage
from allsource.storage.model.stream_names.snapshots import (
    USUAL,
    is_snapshot_stream,
    prefix_in,
    prefixes_for,
)
from allsource.storage.upkeep.superseded_snapshots import sweep

PROGRESS_KEY = "snapshots-checked"
"""Where a repository stores `SnapshotRemoval.progress`."""
AGAIN_AFTER_US = 60_000_000
"""The time between the two checks of a record. An older record gets only one."""
EXPIRED_EVERY_S = 60.0
"""The time between two checks of the streams that retention has truncated, which it may do all the time."""
FEW_STREAMS = 16
"""The snapshots of this many streams are looked up by prefix. For more, a listing may be cheaper."""
NAMES_PER_LOOKUP = 1000
"""Listing this many streams costs about as much as one stream's lookups in all partitions."""
STREAMS_MAX = 10_000
"""If more streams have lost events, all snapshots are checked, and the names are not kept."""
_RECORDS_AT_ONCE, _SNAPSHOTS_AT_ONCE = 200, 16


class _Records(NamedTuple):
    """What some deletion records call for."""

    streams: set[str]
    """The streams to check. It stops growing above `STREAMS_MAX`."""
    versions: dict[str, int]
    """By deletion stream, the last of the records."""


class SnapshotRemoval:
    """The checks of one node or repository. Each call raises the errors of its engine."""

    def __init__(self) -> None:
        self._checked: dict[str, int] = {}
        """By deletion stream, the last version that has had its first check."""
        self._finished: dict[str, int] = {}
        """Likewise, the last one that needs no further check."""
        self._again: deque[tuple[float, _Records]] = deque()
        """The second checks, with their times."""
        self._expired = _Records(set(), {})
        """The streams for `check_expired`."""
        self._expired_due_s = 0.0
        self._may_have_former_names = True
        """Whether a snapshot stream may have a name that begins with its class. No lookup finds that."""

    @property
    def progress(self) -> bytes:
        """What `resume` needs in another process; empty before the first record is finished."""
        return msgspec.json.encode(self._finished, order="sorted") if self._finished else b""

    def resume(self, progress: bytes) -> None:
        """Pass over the records that any process has finished."""
        for records, version in msgspec.json.decode(progress or b"{}", type=dict[str, int]).items():
            self._finished[records] = max(version, self._finished.get(records, 0))
            self._checked[records] = max(version, self._checked.get(records, 0))

    async def check_all(self, engine: Engine) -> None:
        """Remove every outdated snapshot, and sweep the superseded ones."""
        found = _Records(set(), {})
        for records in await deletion_streams(engine):
            async for record in _records(engine, records, 0):
                _add(found, record, found)
        self._may_have_former_names = True  # an import can bring them
        await self._check(engine, found.streams)
        await sweep(engine, streams_with(engine, USUAL))

    async def check_new(self, engine: Engine, heads: Mapping[str, int], now_us: int) -> None:
        """Make the checks that are due. `heads` has the version of each of the caller's deletion streams.
        Retention's records are left to `check_expired`."""
        old, new = _Records(set(), {}), _Records(set(), {})
        unfinished = {records for _, waiting in self._again for records in waiting.versions}
        for records, version in heads.items():
            if (known := self._checked.get(records, 0)) > version:  # a restore has shortened the stream
                known = self._checked[records] = self._finished[records] = 0
            if known < version:
                async for record in _records(engine, records, known):
                    if record.timestamp_us > now_us - AGAIN_AFTER_US:
                        unfinished.add(records)
                    _add(new if records in unfinished else old, record, self._expired)
        due = [waiting for due_s, waiting in self._again if due_s <= monotonic()]
        await self._check(engine, new.streams.union(old.streams, *(each.streams for each in due)))
        self._checked |= old.versions | new.versions
        self._finished |= old.versions
        for _ in due:
            self._finished |= self._again.popleft()[1].versions
        if new.versions:
            self._again.append((monotonic() + AGAIN_AFTER_US / 1e6, new))

    async def check_expired(self, engine: Engine) -> None:
        """Check the streams that retention has truncated, if that is due. It lists only the usual names,
        so it costs one empty listing in a store without snapshots."""
        if (streams := self._expired.streams) and monotonic() >= self._expired_due_s:
            self._expired, self._expired_due_s = _Records(set(), {}), monotonic() + EXPIRED_EVERY_S
            try:
                if not await _check_by_listing(engine, streams, USUAL):
                    for stream in streams:
                        await check_stream(engine, stream)
            except BaseException:
                self._expired.streams.update(streams)
                raise

    async def _check(self, engine: Engine, streams: Collection[str]) -> None:
        if len(streams) <= FEW_STREAMS or not await _check_by_listing(engine, streams):
            for stream in streams:
                await check_stream(engine, stream)
        if streams and self._may_have_former_names:
            has_any = False
            async for info in streams_with(engine, USUAL):
                if _has_snapshots(info) and prefix_in(info.stream) is None:
                    has_any = True
                    await _truncate(engine, info.stream)
            self._may_have_former_names = has_any


async def deletion_streams(engine: Engine) -> dict[str, int]:
    """The version of each partition's deletion stream."""
    return {info.stream: info.current_version async for info in streams_with(engine, DELETIONS)}


def may_have_snapshots(stream: str) -> bool:
    """Whether a deletion record of this stream calls for a check."""
    return stream[:1] != SYSTEM_PREFIX and not is_snapshot_stream(stream)


async def check_stream(engine: Engine, stream: str) -> None:
    """Remove the outdated snapshots of one stream, except those whose name begins with a class."""
    for prefix in prefixes_for(stream):
        async for info in streams_with(engine, prefix):
            if _has_snapshots(info) and prefix_in(info.stream) == prefix:
                await _truncate(engine, info.stream)


async def _check_by_listing(engine: Engine, streams: Collection[str], under: str = "") -> bool:
    """Like `check_stream` for each stream. Gives up, and returns False, once lookups would be cheaper."""
    prefixes, count = {prefix for stream in streams for prefix in prefixes_for(stream)}, 0
    checks_all = len(streams) > STREAMS_MAX
    async with aclosing(streams_with(engine, under)) as infos:
        async for info in infos:
            if _has_snapshots(info) and (checks_all or prefix_in(info.stream) in prefixes):
                await _truncate(engine, info.stream)
            if (count := count + 1) > NAMES_PER_LOOKUP * len(streams) and not checks_all:
                return False
    return True


async def _records(engine: Engine, records: str, after: int) -> AsyncIterator[Event]:
    with suppress(NotFound):  # a leader's first record may not be committed yet
        async for record in events(engine, ReadStream(records, after + 1, _RECORDS_AT_ONCE)):
            yield record


def _add(found: _Records, record: Event, expired: _Records) -> None:
    command, state = record_of(record.data, record.metadata)
    streams = (expired if state.by_retention else found).streams
    if may_have_snapshots(command.stream) and len(streams) <= STREAMS_MAX:
        streams.add(command.stream)
    found.versions[record.stream] = record.version


def _has_snapshots(info: StreamInfo) -> bool:
    return info.first_version <= info.current_version and is_snapshot_stream(info.stream)


async def _truncate(engine: Engine, snapshots: str) -> None:
    """Delete the newest outdated snapshot in this stream, and all before it."""
    removals: dict[str, Removals | None] = {}
    with suppress(NotFound, StreamDeleted):
        async for event in events(engine, ReadStream(snapshots, limit=_SNAPSHOTS_AT_ONCE, forward=False)):
            if (source := source_of(event)) is None:
                continue
            if source.stream not in removals:
                removals[source.stream] = await _removals(engine, source.stream)
            if source.has_lost_more(removals[source.stream]):
                await remove(engine, expiry(snapshots, event.version + 1))
                return


async def _removals(engine: Engine, stream: str) -> Removals | None:
    """What was removed from a stream; None if it is deleted."""
    if not may_have_snapshots(stream):
        return Removals()
    try:
        page: StreamPage = await engine.submit(ReadStream(stream, limit=0))
        return removals_of(page.info())
    except StreamDeleted:
        return None
    except (NotFound, InvalidRequest) as error:  # a snapshot can name any text as its stream
        return None if "deleted_at" in error.details else Removals()
