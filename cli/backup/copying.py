"""Copies each partition's log from its leader into segment files, up to a consistent cut.

The copy proceeds in rounds. Each round finds a cut, and extends every log to it. Another round is needed if
a leader has failed, or if scavenging has overtaken the cut (rule 119). Suppose that the cut is at index
100, and a deletion at 105 clears entry 40 before it is copied. The backup must then include that deletion.
"""

import asyncio
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from http import HTTPStatus
from typing import NamedTuple

import msgspec

from allsource.cli.admin import AdminClient, AdminError
from allsource.cli.backup.archive import Archive
from allsource.cli.backup.manifest import (
    LOG_START,
    UNFINISHED,
    LogEnd,
    Manifest,
    Segment,
    SegmentEncoder,
    verified_entries,
)
from allsource.cli.backup.waiting import Waiting, waiting_deletions
from allsource.cli.control.status import ClusterStatus
from allsource.cli.cut import find_cut
from allsource.cli.output import note
from allsource.cli.output_disk import OutputDisk
from allsource.cli.targets import Target
from allsource.node.http.backups import LogPage
from allsource.storage.model.deletion.stored_errors import error_in
from allsource.storage.model.entry import GAP, Entry, decode_entry, make_gap
from allsource.storage.model.errors import AllsourceError, Corrupt, InvalidRequest, Unavailable
from allsource.storage.model.history import history_at, lineage_of
from allsource.storage.model.partition import GROUPS
from allsource.storage.model.recovery.restore_point import Moment
from allsource.storage.model.times import rfc3339

SEGMENT_BYTES = 16 << 20
PARTITIONS_AT_ONCE = 4
SAVE_INTERVAL_S = 5.0
"""How much work a killed command may lose."""
STALLED_ROUNDS_MAX = 6
"""The command gives up after this many consecutive rounds that fail and copy nothing."""
ROUNDS_MAX = 100
PAUSE_S = 0.5
TAKE_FULL = "take a backup with --full"


class _NodeFailed(Exception):
    """A node cannot serve a partition now. The next round reads from the leader at that time."""


class _PartitionCut(NamedTuple):
    last_index: int
    leader: str


class Nodes:
    """The backup routes of a cluster's nodes."""

    def __init__(self, admin: AdminClient, target: Target, status: ClusterStatus) -> None:
        self._admin = admin
        self._target = target
        self._partitions = len(status.partitions)
        self._learn(status)

    def _learn(self, status: ClusterStatus) -> None:
        self._status = status
        self._addresses = {node.id: node.http_address for node in status.nodes}

    async def refresh(self) -> None:
        """Learn of the nodes that have joined or moved."""
        with suppress(AllsourceError):
            async with self._target.connect() as client:
                self._learn(ClusterStatus.read(await client.cluster()))

    async def check_access(self) -> None:
        """Raise unless a node accepts the credentials."""
        failures = []
        for node in self._addresses:
            try:
                await self._request(node, "/cut", {"hold": False})  # pauses no appends
                return
            except _NodeFailed as error:
                failures.append(str(error))
        raise Unavailable(f"no node serves backups ({'; '.join(failures)}); nothing was changed")

    async def cut(self) -> list[_PartitionCut]:
        """For each partition, its index in a consistent cut and its leader. Raises `_NodeFailed`."""
        timeout_s = self._target.timeout_s
        cut = await find_cut(self._admin, self._addresses, "/v1/backup/cut", self._partitions, timeout_s)
        if cut.indexes is None:
            raise _NodeFailed(f"no consistent cut: {cut.failure}")
        return [_PartitionCut(*pair) for pair in zip(cut.indexes, cut.leaders, strict=True)]

    async def page(self, node: str, partition: int, first: int, last: int) -> tuple[LogPage, list[Entry]]:
        """A verified page and its entries. Raises `_NodeFailed`."""
        body = await self._request(node, f"/logs/{partition}?from={first}&to={last}")
        try:
            page = msgspec.msgpack.decode(body, type=LogPage)
            return page, verified_entries(page.records)
        except (msgspec.DecodeError, Corrupt) as error:
            raise _NodeFailed(f"{node} sent a damaged page of partition {partition}: {error}") from None

    async def report(self, age_s: float, *, ends_wait: bool) -> None:
        """Tell the nodes that a backup is complete (rule 118). One that accepts is enough."""
        body = {"age_s": age_s, "ends_wait": ends_wait}
        requests = [self._request(node, "/done", body) for node in self._addresses]
        results = await asyncio.gather(*requests, return_exceptions=True)
        if all(isinstance(result, BaseException) for result in results):
            note(f"warning: no node has recorded the time of this backup ({'; '.join(map(str, results))})")

    async def waiting(self) -> Waiting:
        """The deletions that wait for the next backup."""
        return await waiting_deletions(self._target, self._status)

    async def _request(self, node: str, path: str, body: Mapping[str, object] | None = None) -> bytes:
        method = "GET" if body is None else "POST"
        try:
            return await self._admin.request(method, self._addresses[node], f"/v1/backup{path}", body)
        except AdminError as error:
            if error.status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
                raise
            raise _NodeFailed(f"{node}: {error.reason}") from None


class LogCopier:
    """Extends the logs of an unfinished manifest."""

    def __init__(
        self,
        nodes: Nodes,
        archive: Archive,
        manifest: Manifest,
        progress: Callable[[int, float | None], None],
        *,
        full: bool,
        disk: OutputDisk | None = None,
    ) -> None:
        self.copied_bytes = 0
        self._is_full = full
        self._has_written = False
        self._nodes = nodes
        self._archive = archive
        self._disk = disk
        self._writes: dict[asyncio.Future[None], int] = {}
        """The segments that threads are writing, with their sizes."""
        self._manifest = manifest
        self._progress = progress
        self._slots = asyncio.Semaphore(PARTITIONS_AT_ONCE)
        self._saved_at = time.monotonic()
        self._saving: asyncio.Future[None] | None = None
        self._indexes_read = self._indexes_wanted = 0  # for `progress`
        self._failures: dict[str, str] = {}
        """By node, why it failed in this round."""

    async def run(self) -> float:
        """Copy until the logs end at a consistent cut. Returns its time, by `time.monotonic`."""
        stalled, failure = 0, ""
        for _ in range(ROUNDS_MAX):
            bytes_before, cut_at = self.copied_bytes, time.monotonic()
            self._manifest.taken = rfc3339(time.time_ns() // 1000)
            try:
                if await self._round(await self._nodes.cut()):
                    await self._wait_for_save()
                    return cut_at
                failure = "scavenging keeps changing the newest records"
            except _NodeFailed as error:
                failure = str(error)
                stalled = stalled + 1 if self.copied_bytes == bytes_before else 0
                if stalled >= STALLED_ROUNDS_MAX:
                    break
                note(f"allsource: {failure}; retrying")
                await asyncio.sleep(PAUSE_S)
                await self._nodes.refresh()
        how = " without --full" if self._is_full else ""
        raise Unavailable(f"the backup is unfinished: {failure}. Run the command again{how} to resume it")

    async def suspend(self) -> None:
        """Store the progress for the next command, or leave no trace if there is none. The start of a
        full backup counts as progress, because the next command would otherwise build on an old backup."""
        await asyncio.gather(*self._writes, return_exceptions=True)
        await self._wait_for_save()
        if self._has_written or self._is_full:
            await asyncio.to_thread(self._archive.save, self._manifest, UNFINISHED)
        else:
            await asyncio.to_thread(self._archive.discard, self._manifest.id, UNFINISHED)

    async def _round(self, cut: list[_PartitionCut]) -> bool:
        """Extend the logs to the cut, and return whether that completes the backup."""
        self._failures.clear()
        missing = sum(each.last_index - self._manifest.end(p).index for p, each in enumerate(cut))
        self._indexes_wanted = self._indexes_read + missing
        tasks = [asyncio.create_task(self._extend(p, last, leader)) for p, (last, leader) in enumerate(cut)]
        try:
            are_complete = await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        if self._failures:
            raise _NodeFailed("; ".join(self._failures.values()))
        return all(are_complete)

    async def _extend(self, partition: int, last: int, node: str) -> bool:
        """Run `_copy_log` once a slot is free. A failure skips the node for the rest of the round."""
        async with self._slots:
            if node in self._failures:
                return False
            try:
                return await self._copy_log(partition, last, node)
            except _NodeFailed as error:
                self._failures[node] = str(error)
                return False

    async def _copy_log(self, partition: int, last: int, node: str) -> bool:
        """Extend one log to the index `last`. Returns False if a copied entry may have been scavenged
        because of a record after `last`.

        Only the scavenging by `node` itself matters. It was the leader at the cut, so any entry that it
        received from a peer was scavenged before the cut.
        """
        rewritten_as_of = last  # the highest index of a record that may have caused such scavenging
        end, buffer = self._manifest.end(partition), SegmentEncoder()
        while True:  # read a page even if there is nothing to copy, to detect a changed history
            page, received = await self._nodes.page(node, partition, end.index + 1, last)
            new = _continuation(end, page, received) if end.index <= last else None
            if new is None:
                raise InvalidRequest(
                    f"partition {partition} has another history than in {self._archive.destination}, as"
                    f" after `unsafe-recover`; {TAKE_FULL}, or choose another destination"
                )
            if new:
                self._indexes_read += new[-1].index - end.index
                positions = new[-1].next_position - end.next_position
                self._progress(positions, self._indexes_read / self._indexes_wanted)
                end = LogEnd.at(new[-1], _history_of(page, new[-1].index))
                records = [new[0].record, *page.records[1:]]  # a first gap may have been shortened
                if buffer.add(records, new, _cleared_before(page)):
                    rewritten_as_of = max(rewritten_as_of, page.rewritten_as_of, end.index)
            is_at_cut = end.index >= last
            if buffer.size and (is_at_cut or buffer.size >= SEGMENT_BYTES):
                cut = Moment(self._manifest.taken_us, last)
                await self._store(partition, *buffer.finish(self._manifest.id, end, rewritten_as_of, cut))
                buffer = SegmentEncoder()
            if is_at_cut:
                return rewritten_as_of == last

    async def _store(self, partition: int, segment: Segment, content: bytes) -> None:
        """Write a segment, and save the unfinished manifest if that is due."""
        if self._disk:
            self._disk.check(segment.size + sum(self._writes.values()))
        self._has_written = True  # the thread completes the file even if this task is cancelled
        write = asyncio.ensure_future(asyncio.to_thread(self._archive.store.write, segment.name, content))
        self._writes[write] = segment.size
        await asyncio.shield(write)
        del self._writes[write]
        self._manifest.logs[partition].append(segment)
        self.copied_bytes += segment.size
        is_idle = self._saving is None or self._saving.done()
        if is_idle and time.monotonic() - self._saved_at >= SAVE_INTERVAL_S:
            self._saved_at = time.monotonic()
            snapshot = msgspec.structs.replace(self._manifest, logs=list(map(list, self._manifest.logs)))
            self._saving = asyncio.ensure_future(
                asyncio.to_thread(self._archive.save, snapshot, UNFINISHED)
            )
            await self._wait_for_save()

    async def _wait_for_save(self) -> None:
        """Wait for the manifest that is being written, so that it cannot replace a later one."""
        if self._saving is not None:
            await asyncio.shield(self._saving)


def _cleared_before(page: LogPage) -> Moment:
    """The page holds no data that was deleted before the result."""
    # With `keeps_errors`, the stored errors of groups may still quote deleted events (rule 107).
    return LOG_START if page.keeps_errors and _has_stored_errors(page) else Moment(*page.cleared_before)


def _has_stored_errors(page: LogPage) -> bool:
    """Whether a consumer group has stored the text of an error in this page."""
    return any(
        error_in(event.type, event.data)
        for entry in map(decode_entry, page.records)
        for located in entry.located_parts()
        if located.part.stream.startswith(GROUPS)
        for event in entry.events_of(located)
    )


def _history_of(page: LogPage, index: int) -> int:
    """The id of the history to which an index belongs in the node's log."""
    return history_at(lineage_of(page.lineage), index)


def _continuation(end: LogEnd, page: LogPage, entries: list[Entry]) -> list[Entry] | None:
    """The page's entries as they follow a log with this end. None if the node has another history."""
    history = _history_of(page, end.index)
    if end.index and (page.previous_term, history) != (end.term, end.history):
        return None
    if entries and entries[0].kind == GAP and entries[0].first_index <= end.index:
        # Scavenging has merged copied entries and new ones into one gap. Keep only its new part.
        gap, *rest = entries
        if not gap.first_position <= end.next_position <= gap.next_position:
            return None
        entries = [make_gap(gap, end.index + 1, end.next_position), *rest]
    return entries if end.is_followed_by(entries[:1]) else None
