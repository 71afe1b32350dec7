"""Erases from a log the stored errors of consumer groups whose events are gone
(`model.deletion.stored_errors`). PostgreSQL finds them with the statements of its transactions.

An error can be stored before or after its event is removed, so a partition's leader checks both ways: each
new error of the partition, and after a deletion all errors about its events. Links are in the partition of
their events, and come from the log, because a read would hide their errors. Failures and retries can be in
any partition, and come from linearizable reads, so one of the two checks sees both records.

Nothing is stored about the progress. A process checks everything once after it has started.
"""

from collections.abc import AsyncIterator
from functools import partial
from itertools import batched

from allsource.storage.engine import Engine, mark, remove
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.deletion.deletions import RANGES_MAX, Deletion, mark_name, merged
from allsource.storage.model.deletion.stored_errors import StoredError, erased_as_of, error_in, is_outdated
from allsource.storage.model.deletion.views import DeletionView
from allsource.storage.model.log import StreamHead, StreamSlice
from allsource.storage.model.partition import GROUPS, SYSTEM_PREFIX, deletions_stream
from allsource.storage.model.reads.pages import PartitionPage, ReadPartition, ReadStream, StreamPage
from allsource.storage.model.stream_names.groups import PARKED, group_of_stream, has_failures
from allsource.storage.upkeep.holders import streams_of_groups
from allsource.storage.upkeep.logs import Logs
from allsource.storage.upkeep.resolved_errors import ResolvedErrors, records_in

_PAGE = 200


class ErrorRemoval:
    """The checks of one node or embedded store, one at a time."""

    def __init__(self) -> None:
        self._resolved = ResolvedErrors()
        self._commits: dict[int, int] = {}
        """By partition, the commit index at its last check."""
        self._versions: dict[str, int] = {}
        """By stream, the last version that was checked."""
        self._due_partitions: set[int] = set()
        """The partitions whose deletions the failures of all groups must be checked against."""
        self._due_streams: dict[str, int] = {}
        """The streams that have new failures or retries, each with the first new version."""

    async def remove(self, engine: Engine, logs: Logs, *, is_thorough: bool) -> bool:
        """Check the partitions of these logs, and wait for the commits. Returns whether that included the
        errors of resolved failures. Raises the errors of the engine."""
        for partition, bound in logs.bounds.items():
            if self._commits.get(partition) != bound:
                await self._check_partition(engine, logs, partition)
                self._commits[partition] = bound
        await self._check_failures(engine)
        if is_due := self._resolved.take_turn(logs.storage.has_deletions, is_thorough=is_thorough):
            async for records in self._resolved.search(engine, logs.partitions):
                await _erase(engine, records[0].stream, [record.version for record in records])
        return is_due

    async def _check_partition(self, engine: Engine, logs: Logs, partition: int) -> None:
        store, bound, checked = logs.storage, logs.bounds[partition], {}
        records = deletions_stream(partition, store.partition_count)
        newest = await logs.read(store.head, partition, records) if store.has_deletions else None
        has_deleted = newest is not None and newest.version != self._versions.get(records)
        if newest is not None and newest.index <= bound:
            checked[records] = newest.version
        if has_deleted:
            self._due_partitions.add(partition)
        view = DeletionView(store, partition, bound)
        async for stream, head in _streams_with_errors(logs, partition):
            known = self._versions.get(stream, 0)
            if has_failures(stream):
                if head.version > known:
                    self._due_streams.setdefault(stream, known + 1)
            elif newest is not None:
                after = 0 if has_deleted else known
                await _erase(engine, stream, await _outdated_links(logs, partition, stream, after, view))
            if head.index <= bound:
                checked[stream] = head.version
        self._versions.update(checked)

    async def _check_failures(self, engine: Engine) -> None:
        streams = set(self._due_streams)
        if self._due_partitions:
            streams.update(filter(has_failures, await streams_of_groups(engine)))
        for stream in sorted(streams):
            is_gone: dict[tuple[object, ...], bool] = {}  # a member that keeps failing repeats its event
            outdated = []
            first = 1 if self._due_partitions else self._due_streams[stream]
            async for record in records_in(engine, stream, first):
                stored, as_of = error_in(record.type, record.data), erased_as_of(record.metadata)
                if stored and (stream in self._due_streams or stored.partition in self._due_partitions):
                    place = stored.partition, stored.position, stored.stream, as_of
                    if place not in is_gone:
                        is_gone[place] = await _is_gone(engine, stored, as_of)
                    outdated += [record.version] * is_gone[place]
            await _erase(engine, stream, outdated)
        self._due_partitions.clear()
        self._due_streams.clear()


async def _streams_with_errors(logs: Logs, partition: int) -> AsyncIterator[tuple[str, StreamHead]]:
    """The streams below those of the groups."""
    list_streams, after = partial(logs.storage.streams, partition, prefix=GROUPS, limit=_PAGE), ""
    while page := await logs.read(partial(list_streams, after=after)):
        for stream, head in page:
            if not group_of_stream(stream):
                yield stream, head
        after = page[-1][0]


async def _outdated_links(
    logs: Logs, partition: int, stream: str, after: int, view: DeletionView
) -> list[int]:
    """The versions after this one of the links whose errors must go."""
    store, outdated = logs.storage, list[int]()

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

    slices_from = partial(store.slices, partition, stream, forward=True, slices_max=_PAGE)
    while pieces := await logs.read(slices_from, after + 1):
        for piece in pieces:
            if piece.index > view.bound:
                return outdated
            outdated += await logs.read(in_part, piece)
            after = piece.first_version + piece.count - 1
    return outdated


async def _is_gone(engine: Engine, stored: StoredError, as_of: int) -> bool:
    """`as_of` is the error's `erased_as_of`. If the partition is shorter, a restore came between."""
    if stored.partition >= engine.partition_count or stored.stream.startswith(SYSTEM_PREFIX):
        return False
    page: PartitionPage = await engine.submit(ReadPartition(stored.partition, stored.position, 1))
    for event in page.events():
        if event.position == stored.position:
            if event.stream != stored.stream:  # a recovery has lost it
                return True
            if event.erased and 0 < as_of <= page.last_position:
                return await _newest_removal(engine, stored) > as_of
            return event.erased
    return page.deleted > 0 or stored.position > page.last_position


async def _newest_removal(engine: Engine, stored: StoredError) -> int:
    """The position of the newest deletion record of an erased event's stream."""
    version = (await mark(engine, stored.partition, mark_name(stored.stream))).position
    records = deletions_stream(stored.partition, engine.partition_count)
    page: StreamPage = await engine.submit(ReadStream(records, version, 1))
    return next((event.position for event in page.events()), NUMBER_MAX)  # or a newer one replaced it


async def _erase(engine: Engine, stream: str, versions: list[int]) -> None:
    for some in batched(versions, RANGES_MAX, strict=False):
        await remove(engine, Deletion("erase", stream, versions=merged((each, each) for each in some)))
