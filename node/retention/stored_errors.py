"""Erases the stored errors of consumer groups whose events are gone (`model.deletion.stored_errors`).

An error can be stored before or after its event is removed, so a partition's leader checks both ways: each
new error of the partition, and after a deletion all errors about its events. Links are in the partition of
their events, and come from the local log. Failures and retries can be in any partition, and come from
linearizable reads, so one of the two checks sees both records.

The leader of a group's stream also erases the errors of resolved failures (`groups.resolved_errors`).

Nothing is stored about the progress. A node checks everything once after it has started.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial

from structlog.typing import FilteringBoundLogger

from allsource.cluster.protocol.requests import (
    AppendResult,
    ListStreams,
    MarkState,
    PartitionPage,
    ReadMark,
    ReadPartition,
    ReadStream,
    StreamPage,
    StreamsPage,
)
from allsource.cluster.shell.replica import Replica
from allsource.node.requests.background import Background
from allsource.node.requests.internal import SubmitSystem, call
from allsource.node.requests.upgrade_gate import UpgradeGate
from allsource.node.retention.rounds import Rounds
from allsource.storage.concurrency.tasks import gather_all
from allsource.storage.groups.resolved_errors import ResolvedErrors
from allsource.storage.model.appends.append import deletion_request
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.cleanup.retention_sizes import RetentionLog
from allsource.storage.model.deletion.deletions import RANGES_MAX, Deletion, mark_name, merged
from allsource.storage.model.deletion.stored_errors import (
    RESOLVED_EVERY_US,
    StoredError,
    erased_as_of,
    error_in,
    is_outdated,
)
from allsource.storage.model.deletion.views import DeletionView
from allsource.storage.model.entry import FORMAT_WITH_ARCHIVES
from allsource.storage.model.errors import NotFound, Unavailable
from allsource.storage.model.events import Event, new_event_id
from allsource.storage.model.log import StreamHead, StreamSlice
from allsource.storage.model.partition import GROUPS, SYSTEM_PREFIX, deletions_stream
from allsource.storage.model.stream_names.groups import PARKED, has_failures

_SLICE_US = 2_000
_PAGE = 200


class StoredErrors(Rounds):
    """The removal of stored errors on one node."""

    def __init__(
        self,
        storage: RetentionLog,
        replica: Replica,
        hosted: Mapping[int, object],
        submit: SubmitSystem,
        *,
        background: Background,
        upgrades: UpgradeGate,
        steady_us: Callable[[], int],
        log: FilteringBoundLogger,
    ) -> None:
        """`hosted` is a live view of the Raft groups on this node."""
        super().__init__("stored errors", storage, steady_us, log)
        self._replica = replica
        self._hosted = hosted
        self._submit = submit
        self._background = background
        self._refusal = partial(upgrades.refusal, FORMAT_WITH_ARCHIVES, "erasing a group's stored errors")
        self._lock = asyncio.Lock()
        self._slice_ends_us = 0
        self._resolved_at_us = steady_us()
        self._commits: dict[int, int] = {}
        """By partition, the commit index at its last check."""
        self._versions: dict[str, int] = {}
        """By stream, the last version that was checked."""
        self._due_partitions: set[int] = set()
        """The partitions whose deletions the failures of all groups must be checked against."""
        self._due_streams: dict[str, int] = {}
        """The streams that have new failures or retries, each with the first new version."""

    @property
    def is_refused(self) -> bool:
        """Whether the cluster cannot remove errors now, because a member cannot store log format 5."""
        return self._refusal() is not None

    async def remove_now(self, *, with_resolved: bool = True) -> None:
        """Run a round for the partitions that this node leads, and wait for the commits."""
        async with self._lock:
            await self._check_partitions()
            await self._check_failures()
            if with_resolved:
                self._resolved_at_us = self._steady_us()
                await self._check_resolved()

    async def _round(self) -> bool:
        is_due = self._steady_us() >= self._resolved_at_us + RESOLVED_EVERY_US
        with_resolved = self._storage.has_deletions and is_due
        await self.remove_now(with_resolved=with_resolved)
        return not with_resolved

    # -- the local log

    def _led_partitions(self) -> Iterator[int]:
        partitions = range(self._storage.partition_count)
        return (each for each in partitions if each in self._hosted and self._replica.is_leader(each))

    async def _check_partitions(self) -> None:
        for partition in self._led_partitions():
            group, bound = self._hosted[partition], self._replica.commit_index(partition)
            if self._commits.get(partition) != bound:
                await self._check_partition(partition, group, bound)
                self._commits[partition] = bound

    async def _check_partition(self, partition: int, group: object, bound: int) -> None:
        store, checked = self._storage, {}
        records = deletions_stream(partition, store.partition_count)
        newest = (
            await self._read(partition, group, partial(store.head, partition, records))
            if store.has_deletions
            else None
        )
        has_deleted = newest is not None and newest.version != self._versions.get(records)
        if newest is not None and newest.index <= bound:
            checked[records] = newest.version
        if has_deleted:
            self._due_partitions.add(partition)
        view = DeletionView(store, partition, bound)
        async for stream, head in self._group_streams(partition, group):
            known = self._versions.get(stream, 0)
            if has_failures(stream):
                if head.version > known:
                    self._due_streams.setdefault(stream, known + 1)
            elif newest is not None:
                after = 0 if has_deleted else known
                await self._erase(stream, await self._outdated_links(partition, group, stream, after, view))
            if head.index <= bound:
                checked[stream] = head.version
            await self._pause(partition, group)
        self._versions.update(checked)

    async def _group_streams(self, partition: int, group: object) -> AsyncIterator[tuple[str, StreamHead]]:
        """The streams below those of the groups."""
        list_streams, after = partial(self._storage.streams, partition, prefix=GROUPS, limit=_PAGE), ""
        while page := await self._read(partition, group, partial(list_streams, after=after)):
            for stream, head in page:
                if "/" in stream.removeprefix(GROUPS):
                    yield stream, head
            after = page[-1][0]

    async def _outdated_links(
        self, partition: int, group: object, stream: str, after: int, view: DeletionView
    ) -> list[int]:
        """The versions after this one of the links whose errors must go."""
        store, outdated = self._storage, list[int]()

        def in_part(piece: StreamSlice) -> list[int]:
            (entry,) = store.entries_at(partition, [piece.index])
            located = entry.located_parts()[piece.part]
            return [
                link.version
                for link in (entry.events_of(located) if PARKED in located.part.types else ())
                if (stored := error_in(link.type, link.data))
                and is_outdated(stored, link.metadata, view)
                and not view.is_removed(stream, link.version)
            ]

        while pieces := store.slices(partition, stream, after + 1, forward=True, slices_max=_PAGE):
            for piece in pieces:
                if piece.index > view.bound:
                    return outdated
                outdated += await self._read(partition, group, partial(in_part, piece))
                after = piece.first_version + piece.count - 1
        return outdated

    async def _read[T](self, partition: int, group: object, attempt: Callable[[], T]) -> T:
        """`Background.read`, with a `_pause` before each step."""
        steps = self._background.read(attempt)
        while True:
            await self._pause(partition, group)
            try:
                next(steps)
            except StopIteration as done:
                result: T = done.value
                return result

    async def _pause(self, partition: int, group: object) -> None:
        """Let other tasks run now and then. Raises `Unavailable` if the replica is gone."""
        if self._steady_us() >= self._slice_ends_us:
            await asyncio.sleep(0)
            await self._background.turn()
            self._slice_ends_us = self._steady_us() + _SLICE_US
        if self._hosted.get(partition) is not group:
            raise Unavailable("this node gave up a replica while it checked stored errors; try again")

    # -- resolved failures

    async def _check_resolved(self) -> None:
        resolved = ResolvedErrors(self._events_of, self._mark, self._storage.partition_count)
        for partition in self._led_partitions():
            group = self._hosted[partition]
            async for stream, _ in self._group_streams(partition, group):
                await self._erase(stream, await resolved.versions_in(stream))
                await self._pause(partition, group)

    async def _mark(self, partition: int, name: str) -> MarkState:
        return await call(self._submit, ReadMark(partition, name), MarkState)

    async def _events_of(self, stream: str, version: int = 1) -> AsyncIterator[Event]:
        with suppress(NotFound):
            while version:
                page = await call(self._submit, ReadStream(stream, version, _PAGE), StreamPage)
                for event in page.events():
                    yield event
                version = page.next_from

    # -- failures

    async def _check_failures(self) -> None:
        streams = set(self._due_streams)
        if self._due_partitions:
            streams.update(*await gather_all(map(self._listed, range(self._storage.partition_count))))
        for stream in sorted(streams):
            is_gone: dict[tuple[object, ...], bool] = {}  # a member that keeps failing repeats its event
            outdated = []
            first = 1 if self._due_partitions else self._due_streams[stream]
            async for version, stored, as_of in self._errors_of(stream, first):
                if stream in self._due_streams or stored.partition in self._due_partitions:
                    place = stored.partition, stored.position, stored.stream, as_of
                    if place not in is_gone:
                        is_gone[place] = await self._is_gone(stored, as_of)
                    outdated += [version] * is_gone[place]
            await self._erase(stream, outdated)
        self._due_partitions.clear()
        self._due_streams.clear()

    async def _listed(self, partition: int) -> list[str]:
        """A partition's streams of failures, including those of deleted groups."""
        streams, request = [], ListStreams(partition, GROUPS, limit=_PAGE)
        while True:
            page = await call(self._submit, request, StreamsPage)
            streams += [info.stream for info in page.streams if has_failures(info.stream)]
            if not page.next_after:
                return streams
            request = request._replace(after=page.next_after)

    async def _errors_of(self, stream: str, version: int) -> AsyncIterator[tuple[int, StoredError, int]]:
        async for event in self._events_of(stream, version):
            if stored := error_in(event.type, event.data):
                yield event.version, stored, erased_as_of(event.metadata)

    async def _is_gone(self, stored: StoredError, as_of: int) -> bool:
        """`as_of` is the error's `erased_as_of`. If the partition is shorter, a restore came between."""
        if stored.partition >= self._storage.partition_count or stored.stream.startswith(SYSTEM_PREFIX):
            return False
        page = await call(self._submit, ReadPartition(stored.partition, stored.position, 1), PartitionPage)
        for event in page.events():
            if event.position == stored.position:
                if event.stream != stored.stream:  # a recovery has lost it
                    return True
                if event.erased and 0 < as_of <= page.last_position:
                    return await self._newest_removal(stored) > as_of
                return event.erased
        return page.deleted > 0 or stored.position > page.last_position

    async def _newest_removal(self, stored: StoredError) -> int:
        """The position of the newest deletion record of an erased event's stream."""
        mark = await self._mark(stored.partition, mark_name(stored.stream))
        records = deletions_stream(stored.partition, self._storage.partition_count)
        page = await call(self._submit, ReadStream(records, mark.position, 1), StreamPage)
        return next((event.position for event in page.events()), NUMBER_MAX)  # or a newer one replaced it

    async def _erase(self, stream: str, versions: list[int]) -> None:
        for start in range(0, len(versions), RANGES_MAX):
            ranges = merged((version, version) for version in versions[start : start + RANGES_MAX])
            command, partitions = Deletion("erase", stream, versions=ranges), self._storage.partition_count
            await call(self._submit, deletion_request(command, new_event_id(), partitions), AppendResult)
