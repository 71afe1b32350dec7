"""A node's part in `allsource backup`: it serves its committed log records, and remembers the last backup.

The node keeps no state about a running backup. Each page says which history it comes from and how far the
log was scavenged, and the command decides what follows from that (`cli.backup.copying`).
"""

import asyncio
import math
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from typing import Any

from allsource.node.cut import CutParticipant
from allsource.node.http.backups import LogPage, WaitingDeletion, WaitingDeletions
from allsource.node.replica.last_backup import note_backup, stored_backup_us
from allsource.node.replica.member import ServingNode
from allsource.storage.interface import Storage
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.cleanup.backup_wait import LAST_BACKUP, LAST_COPY, UNDATED, BackupWait
from allsource.storage.model.cleanup.scavenge import pending_barrier, progress_of, rewritten_as_of
from allsource.storage.model.clock import AHEAD_MAX_US
from allsource.storage.model.deletion.deletions import Deletion, record_in, record_of
from allsource.storage.model.errors import Corrupt, Unavailable
from allsource.storage.model.history import pairs_of
from allsource.storage.model.log import StreamSlice
from allsource.storage.model.partition import deletions_stream
from allsource.storage.model.times import rfc3339

PAGE_BYTES = 512 << 10
LISTED_MAX = 100
EXAMINED_MAX = 50_000
"""The most deletion records that one request reads, over all partitions. Retention can write millions."""
_RECORDS_AT_ONCE = 32


class Backups:
    """Serves `/v1/backup`. `member` returns None until the node has joined its cluster."""

    def __init__(
        self, storage: Storage, member: Callable[[], ServingNode | None], wall_us: Callable[[], int]
    ) -> None:
        self._storage = storage
        self._member = member
        self._wall_us = wall_us
        self._cuts = CutParticipant(member, storage.partition_count)

    async def commit_indexes(self, *, hold: bool) -> dict[str, Any]:
        """This node's share of a consistent cut, as JSON."""
        indexes = await self._cuts.commit_indexes(hold=hold)
        return {"node": self._storage.identity.node_id, "commit_indexes": indexes}

    async def page(self, partition: int, first: int, last: int) -> LogPage:
        """The first of the records `first..last`; none if `first` is greater. Raises `Unavailable`."""
        return await self._host_of(partition).tasks.scavenger.background.run(
            self._page, partition, first, last
        )

    def _host_of(self, partition: int) -> ServingNode:
        member = self._member()
        if member is None or not member.replica.hosts(partition):
            raise Unavailable(f"this node has no replica of partition {partition}", partition=partition)
        return member

    def _page(self, partition: int, first: int, last: int) -> LogPage:
        member = self._host_of(partition)
        if (commit := member.replica.commit_index(partition)) < last:
            raise Unavailable(
                f"this node has committed partition {partition} up to index {commit}, not {last}",
                partition=partition,
            )
        try:
            pending = self._first_pending(partition)
            keeps_errors = member.tasks.stored_errors.is_refused or self._awaits_errors(partition)
            records = self._storage.records(partition, first, last, PAGE_BYTES) if first <= last else []
        except Corrupt as error:
            member.driver.quarantine(partition, error)
            raise Unavailable(f"this replica is corrupt: {error.message}", partition=partition) from error
        log = member.core.groups[partition].log
        return LogPage(
            records,
            log.term_at(first - 1) or 0,
            pairs_of(log.lineage),
            min(commit, rewritten_as_of(self._storage, partition)),  # a forced recovery can shorten a log
            (max(self._wall_us(), log.last_timestamp_us), commit + 1)
            if pending is None
            else (pending[0], min(pending[1], commit + 1)),
            keeps_errors,
        )

    def _first_pending(self, partition: int) -> tuple[int, int] | None:
        """`_first_pending_deletion`, but no later than a timer barrier that still waits for pruning."""
        storage, deletion = self._storage, self._first_pending_deletion(partition)
        if pending_barrier(storage, partition) is None:
            return deletion
        index = progress_of(storage, partition).timers + 1
        time_us = storage.entries_at(partition, [index])[0].timestamp_us
        return (min(time_us, deletion[0]), min(index, deletion[1])) if deletion else (time_us, index)

    def _first_pending_deletion(self, partition: int) -> tuple[int, int] | None:
        """The timestamp and index of the first deletion record whose data is still in the log. The
        timestamp is 0 if a gap has replaced that record, and the index is then that of the next one."""
        version, pieces = self._pending_slices(partition)
        for piece in pieces:
            return piece.timestamp_us if piece.first_version == version else 0, piece.index
        return None

    def _awaits_errors(self, partition: int) -> bool:
        """Whether the first pending record removes stored errors. Their events were deleted earlier."""
        for piece in self._pending_slices(partition)[1]:
            (entry,) = self._storage.entries_at(partition, [piece.index])
            records = entry.events_of(entry.located_parts()[piece.part])
            return any(record_of(each.data, each.metadata)[1].errors_only for each in records)
        return False

    def _pending_slices(self, partition: int) -> tuple[int, Sequence[StreamSlice]]:
        """The version of the first pending deletion record, and at most one slice from there."""
        storage = self._storage
        if not storage.has_deletions:
            return 1, ()
        stream = deletions_stream(partition, storage.partition_count)
        version = progress_of(storage, partition).cleared + 1
        return version, storage.slices(partition, stream, version, forward=True, slices_max=1)

    async def waiting(self) -> WaitingDeletions:
        """The deletions in this node's replicas that wait for the next backup."""
        member, counts = self._member(), [0] * self._storage.partition_count
        wait = member.tasks.scavenger.last_backup.wait() if member and self._storage.has_deletions else None
        if member is None or wait is None:
            return WaitingDeletions(counts, [], is_complete=True)
        walks = deque((p, self._waiting_in(member, p, wait)) for p in range(len(counts)))
        found: list[tuple[int, int, int, Deletion]] = []
        examined = 0
        while walks and examined < EXAMINED_MAX:
            partition, walk = walks.popleft()
            if (step := await anext(walk, None)) is not None:
                count, records = step
                found += [(at.timestamp_us, partition, at.first_version, each) for at, each in records]
                counts[partition] += len(records)
                examined += count
                walks.append((partition, walk))
                await asyncio.sleep(0)
        wait_us = member.tasks.scavenger.last_backup.wait_us
        listed = [
            WaitingDeletion(
                each.stream, each.operation, p, number, rfc3339(at_us), rfc3339(at_us + wait_us)
            )
            for at_us, p, number, each in sorted(found)[-LISTED_MAX:]
        ]
        return WaitingDeletions(counts, listed, is_complete=not walks)

    async def _waiting_in(
        self, member: ServingNode, partition: int, wait: BackupWait
    ) -> AsyncIterator[tuple[int, list[tuple[StreamSlice, Deletion]]]]:
        """A partition's waiting deletions in short steps, each with the number of records examined.

        The steps alternate between the newest records and those at which the scavenger stands. It stops at
        the oldest one that waits, so no number of retention's records can hide that one.
        """
        storage, low, high, forward = self._storage, 1, NUMBER_MAX, False
        stream = deletions_stream(partition, storage.partition_count)

        def read() -> tuple[list[StreamSlice], list[tuple[StreamSlice, Deletion]]]:
            if not member.replica.hosts(partition):
                return [], []
            first = max(low, progress_of(storage, partition).cleared + 1)
            commit = member.replica.commit_index(partition)
            pieces = [
                piece
                for piece in storage.slices(
                    partition,
                    stream,
                    first if forward else high,
                    forward=forward,
                    slices_max=_RECORDS_AT_ONCE,
                )
                if first <= piece.first_version <= high
                and (forward or piece.timestamp_us >= wait.period_us.start)
            ]
            return pieces, list(self._held(partition, [p for p in pieces if p.index <= commit], wait))

        while low <= high:
            try:
                pieces, records = await member.tasks.scavenger.background.run(read)
            except Corrupt as error:
                member.driver.quarantine(partition, error)
                return
            yield len(pieces), records
            if len(pieces) < _RECORDS_AT_ONCE:
                return
            last = pieces[-1].first_version
            low, high, forward = (last + 1, high, False) if forward else (low, last - 1, True)

    def _held(
        self, partition: int, pieces: Sequence[StreamSlice], wait: BackupWait
    ) -> Iterator[tuple[StreamSlice, Deletion]]:
        indexes = sorted({piece.index for piece in pieces})
        entries = dict(zip(indexes, self._storage.entries_at(partition, indexes), strict=True))
        for piece in pieces:
            entry = entries[piece.index]
            for chunk in entry.chunks(entry.located_parts()[piece.part]):
                command, state = record_in(chunk)
                if piece.timestamp_us in wait.period_us and wait.holds(command, state):
                    yield piece, command

    async def completed(self, age_s: float, *, ends_wait: bool = True) -> None:
        """Remember a complete backup of the cluster as it was `age_s` ago."""
        if (member := self._member()) is not None:
            member.tasks.scavenger.last_backup.record_backup(age_s, ends_wait=ends_wait)
        elif not stored_backup_us(self._storage):  # the peers will tell the time
            note_backup(self._storage, UNDATED, self._wall_us())
        await asyncio.to_thread(self._storage.sync_meta)


def backup_age_s(storage: Storage, now_s: float) -> float:
    """The age of the newest backup that this node knows of; NaN if there is none, if it is undated, or
    if a clock that was ahead has dated it."""
    stored = (stored_backup_us(storage, key) for key in (LAST_BACKUP, LAST_COPY))
    dated = [at_us for at_us in stored if UNDATED < at_us <= now_s * 1e6 + AHEAD_MAX_US]
    return max(0.0, now_s - max(dated) / 1e6) if dated else math.nan
