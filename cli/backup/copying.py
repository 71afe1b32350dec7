"""Takes a backup: copies each partition's log from its leader into segment files, up to a consistent cut.

The copy proceeds in rounds. Each round finds a cut, and extends every log to it. Another round is needed if
a leader has failed, or if a copied entry may have been scavenged because of a record after the cut
(rule 119).

An incremental backup, and one that resumes an interrupted command, simply start with the segments of the
newest manifest. A *chain* is a full backup and those that build on it.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping
from contextlib import AsyncExitStack, suppress
from http import HTTPStatus
from typing import NamedTuple

import aiohttp
import msgspec

from allsource.cli.admin import AdminClient, AdminError
from allsource.cli.backup.archive import Archive, describe_archived, id_after
from allsource.cli.backup.manifest import (
    BACKUPS,
    UNFINISHED,
    LogEnd,
    Manifest,
    Segment,
    encode_segment,
    may_be_rewritten,
)
from allsource.cli.backup.stores import Archived
from allsource.cli.control.status import ClusterStatus
from allsource.cli.cut import find_cut
from allsource.cli.output import note
from allsource.cli.targets import Target
from allsource.node.http.backups import LogPage
from allsource.storage.model.deletion.stored_errors import error_in
from allsource.storage.model.entry import GAP, Entry, decode_entry, make_gap
from allsource.storage.model.errors import AllsourceError, Corrupt, InvalidRequest, Unavailable
from allsource.storage.model.history import history_at, lineage_of
from allsource.storage.model.partition import GROUPS
from allsource.storage.model.times import rfc3339

SEGMENT_BYTES = 16 << 20
PARTITIONS_AT_ONCE = 4
SAVE_INTERVAL_S = 5.0
"""How much work a killed command may lose."""
STALLED_ROUNDS_MAX = 6
"""The command gives up after this many consecutive rounds that fail and copy nothing."""
ROUNDS_MAX = 100
PAUSE_S = 0.5
_TAKE_FULL = "take a backup with --full"


class Taken(NamedTuple):
    """The result of `take_backup`."""

    manifest: Manifest
    copied_bytes: int
    resumed: bool


class _NodeFailed(Exception):
    """A node cannot serve a partition now. The next round reads from the leader at that time."""


async def take_backup(
    target: Target,
    archive: Archive,
    *,
    full: bool,
    progress: Callable[[int, float | None], None],
    allow_archived: bool = False,
) -> Taken:
    """Add a backup to the archive. `progress` receives the number of positions in each page, and the
    completed fraction. Raises `AllsourceError` or `OSError`; what was copied by then is kept for the next
    call."""
    async with AsyncExitStack() as stack:
        try:
            nodes, empty = await _connect(target, stack)
            manifest, resumed = await asyncio.to_thread(
                _begin, archive, empty, full=full, allow_archived=allow_archived
            )
        except BaseException:
            if full:
                note("allsource: the full backup has not begun; repeat the command with --full")
            raise
        copy = _Copy(nodes, archive, manifest, progress, full=full)
        try:
            cut_at = await copy.run()
        except BaseException:
            with suppress(OSError):
                await copy.suspend()
            raise
        manifest = await asyncio.to_thread(_finish, archive, manifest, resumed)
        await nodes.report(time.monotonic() - cut_at)
        return Taken(manifest, copy.copied_bytes, bool(resumed))


async def _connect(target: Target, stack: AsyncExitStack) -> tuple[_Nodes, Manifest]:
    """The nodes of the cluster, and an empty manifest that describes it."""
    async with target.connect() as client:
        described = await client.cluster()
    status = ClusterStatus.read(described)
    timeout = aiohttp.ClientTimeout(connect=target.timeout_s, sock_read=target.timeout_s)
    admin = await stack.enter_async_context(AdminClient(target.web, timeout, status.founding_id))
    nodes = _Nodes(admin, target, status)
    await nodes.check_access()
    logs: list[list[Segment]] = [[] for _ in status.partitions]
    return nodes, Manifest(
        id="",
        cluster=status.cluster,
        cluster_id=described["cluster_id"],
        founding_id=status.founding_id,
        chain="",
        taken="",
        logs=logs,
    )


def _begin(archive: Archive, empty: Manifest, *, full: bool, allow_archived: bool) -> tuple[Manifest, str]:
    """Store the unfinished manifest of a new backup. It builds on the newest backup, unless `full` is set
    or that backup is in cold storage. Returns the manifest, and the id of the unfinished backup that it
    resumes, if any."""
    _check_same_cluster(archive, empty, warns=True)
    while True:
        history = archive.history()
        newest_id, newest_folder = history[-1] if history else ("", "")
        backup_id = id_after(newest_id)
        manifest = msgspec.structs.replace(empty, id=backup_id, chain=backup_id)
        if full or not history:
            archive.save(manifest, UNFINISHED)
            return manifest, ""
        try:
            base = archive.manifest(newest_id, newest_folder)
        except FileNotFoundError:  # another command has just completed or removed it
            continue
        except Corrupt as error:
            raise Corrupt(f"{error.message}; {_TAKE_FULL}") from None
        except Archived:
            note("allsource: the manifest of the newest backup is archived, so this one begins a new chain")
            full = True
            continue
        if not base.is_of(manifest.cluster_id, manifest.founding_id):
            raise _another_cluster(archive, base)
        archive.check_present(base.segments(), _TAKE_FULL)
        if not allow_archived and (archived := archive.archived(base.segments())):
            note(
                f"allsource: the newest backup needs {describe_archived(archived)}, so this one begins a"
                " new chain; --allow-archived would continue the old one"
            )
            full = True
            continue
        manifest.chain, manifest.logs = base.chain, base.logs
        archive.save(manifest, UNFINISHED)
        # If the base still exists, a `prune` that removes it will see the new manifest, and keep the
        # segments.
        if base.id in dict(archive.history()):
            return manifest, base.id if newest_folder == UNFINISHED else ""
        archive.discard(backup_id, UNFINISHED)


def _finish(archive: Archive, manifest: Manifest, resumed: str) -> Manifest:
    """Store the final manifest, and return it. If a later backup has finished first, `prune` may have
    removed this backup's segments. This backup is then withdrawn, and the later manifest is returned."""
    _check_same_cluster(archive, manifest)
    # Ids sort by age. Each check lists them again, because another backup can finish at any moment.
    if _newest(archive) < manifest.id:
        try:
            archive.check_present(manifest.segments(), _TAKE_FULL)
            archive.save(manifest, BACKUPS)
        except Corrupt:
            if _newest(archive) < manifest.id:
                raise
    if _newest(archive) > manifest.id:
        archive.discard(manifest.id, BACKUPS)
        later = _newest_manifest(archive)
    else:
        later = manifest
    for backup_id in filter(None, (manifest.id, resumed)):
        archive.discard(backup_id, UNFINISHED)
    if later.chain < manifest.chain:  # it continues an older chain, so it is no substitute for this backup
        raise Unavailable(f"the incremental backup {later.id} ran at the same time; {_TAKE_FULL} again")
    return later


def _newest(archive: Archive) -> str:
    return max(archive.ids(), default="")


def _newest_manifest(archive: Archive) -> Manifest:
    """Read the newest manifest, and retry if it is withdrawn between the listing and the read."""
    while True:
        newest = _newest(archive)
        try:
            return archive.manifest(newest)
        except FileNotFoundError:
            if _newest(archive) == newest:
                raise


def _check_same_cluster(archive: Archive, manifest: Manifest, *, warns: bool = False) -> None:
    """Raise `InvalidRequest` if the newest readable backup at the destination is of another cluster."""
    is_archived = False
    for backup_id in reversed(archive.ids()):
        try:
            other = archive.manifest(backup_id)
        except (Corrupt, FileNotFoundError, Archived) as error:
            is_archived |= isinstance(error, Archived)
            continue
        if not other.is_of(manifest.cluster_id, manifest.founding_id):
            raise _another_cluster(archive, other)
        return
    if is_archived and warns:
        note(f"warning: the manifests in {archive.destination} are archived, and may be another cluster's")


def _another_cluster(archive: Archive, other: Manifest) -> InvalidRequest:
    return InvalidRequest(
        f"{archive.destination} holds backups of another cluster ({other.cluster!r}, id {other.cluster_id},"
        f" founding id {other.founding_id or 'unknown'}); choose another destination"
    )


class _Nodes:
    """The backup routes of a cluster's nodes."""

    def __init__(self, admin: AdminClient, target: Target, status: ClusterStatus) -> None:
        self._admin = admin
        self._target = target
        self._partitions = len(status.partitions)
        self._learn(status)

    def _learn(self, status: ClusterStatus) -> None:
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
                await self._ask(node, "/cut", {"hold": False})  # pauses no appends
                return
            except _NodeFailed as error:
                failures.append(str(error))
        raise Unavailable(f"no node serves backups ({'; '.join(failures)}); nothing was changed")

    async def cut(self) -> list[tuple[int, str]]:
        """For each partition, its index in a consistent cut and its leader. Raises `_NodeFailed`."""
        timeout_s = self._target.timeout_s
        cut = await find_cut(self._admin, self._addresses, "/v1/backup/cut", self._partitions, timeout_s)
        if cut.indexes is None:
            raise _NodeFailed(f"no consistent cut: {cut.failure}")
        return list(zip(cut.indexes, cut.leaders, strict=True))

    async def page(self, node: str, partition: int, first: int, last: int) -> tuple[LogPage, list[Entry]]:
        """A page and its verified entries. Raises `_NodeFailed`."""
        body = await self._ask(node, f"/logs/{partition}?from={first}&to={last}")
        try:
            page = msgspec.msgpack.decode(body, type=LogPage)
            return page, [decode_entry(record) for record in page.records]
        except (msgspec.DecodeError, Corrupt) as error:
            raise _NodeFailed(f"{node} sent a damaged page of partition {partition}: {error}") from None

    async def report(self, age_s: float) -> None:
        """Tell the nodes that a backup is complete (rule 118). A failure is ignored."""
        asked = [self._ask(node, "/done", {"age_s": age_s}) for node in self._addresses]
        await asyncio.gather(*asked, return_exceptions=True)

    async def _ask(self, node: str, path: str, body: Mapping[str, object] | None = None) -> bytes:
        method = "GET" if body is None else "POST"
        try:
            return await self._admin.request(method, self._addresses[node], f"/v1/backup{path}", body)
        except AdminError as error:
            if error.status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
                raise
            if error.status == HTTPStatus.NOT_FOUND:
                raise _NodeFailed(f"{node} runs a release without backups; upgrade it") from None
            raise _NodeFailed(f"{node}: {error.reason}") from None


class _Copy:
    """Extends the logs of an unfinished manifest."""

    def __init__(
        self,
        nodes: _Nodes,
        archive: Archive,
        manifest: Manifest,
        progress: Callable[[int, float | None], None],
        *,
        full: bool,
    ) -> None:
        self.copied_bytes = 0
        self._is_full = full
        self._has_written = False
        self._nodes = nodes
        self._archive = archive
        self._manifest = manifest
        self._progress = progress
        self._slots = asyncio.Semaphore(PARTITIONS_AT_ONCE)
        self._saved_at = time.monotonic()
        self._saving: asyncio.Future[None] | None = None
        self._indexes_read = self._indexes_wanted = 0
        self._failures: dict[str, str] = {}
        """By node, why it failed in this round."""

    async def run(self) -> float:
        """Copy until the logs end at a consistent cut. Returns its time, by `time.monotonic`."""
        stalled, failure = 0, ""
        for _ in range(ROUNDS_MAX):
            copied, cut_at = self.copied_bytes, time.monotonic()
            self._manifest.taken = rfc3339(time.time_ns() // 1000)
            try:
                if await self._round(await self._nodes.cut()):
                    await self._saved()
                    return cut_at
                failure = "scavenging keeps changing the newest records"
            except _NodeFailed as error:
                failure = str(error)
                stalled = stalled + 1 if self.copied_bytes == copied else 0
                if stalled >= STALLED_ROUNDS_MAX:
                    break
                note(f"allsource: {failure}; retrying")
                await asyncio.sleep(PAUSE_S)
                await self._nodes.refresh()
        how = " without --full" if self._is_full else ""
        raise Unavailable(f"the backup is unfinished: {failure}. Run the command again{how} to resume it")

    async def suspend(self) -> None:
        """Store the progress for the next command, or leave no trace if there is none. The start of a
        full backup counts as progress, because the next command would otherwise continue the old chain."""
        await self._saved()
        if self._has_written or self._is_full:
            await asyncio.to_thread(self._archive.save, self._manifest, UNFINISHED)
        else:
            await asyncio.to_thread(self._archive.discard, self._manifest.id, UNFINISHED)

    async def _round(self, cut: list[tuple[int, str]]) -> bool:
        """Extend the logs to the cut, and return whether that completes the backup."""
        self._failures.clear()
        missing = sum(index - self._manifest.end(p).index for p, (index, _) in enumerate(cut))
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
            try:
                return node not in self._failures and await self._copy_log(partition, last, node)
            except _NodeFailed as error:
                self._failures[node] = str(error)
                return False

    async def _copy_log(self, partition: int, last: int, node: str) -> bool:
        """Extend one log to the index `last`. Returns False if a copied entry may have been scavenged
        because of a record after `last`.

        Only the scavenging by `node` itself matters. It was the leader at the cut, so any entry that it
        received from a peer was scavenged before the cut.
        """
        # `rewritten_as_of` is the highest index of a record that may have caused such scavenging.
        end, rewritten_as_of, size = self._manifest.end(partition), last, 0
        entries: list[Entry] = []
        cleared: list[tuple[int, int]] = []
        while True:  # read a page even if there is nothing to copy, to detect a changed history
            page, new = await self._nodes.page(node, partition, end.index + 1, last)
            if end.index > last or not _continues(end, page, new):
                raise InvalidRequest(
                    f"partition {partition} has another history than in {self._archive.destination}, as"
                    f" after `unsafe-recover`; {_TAKE_FULL}, or choose another destination"
                )
            if any(map(may_be_rewritten, new)):
                rewritten_as_of = max(rewritten_as_of, page.rewritten_as_of, new[-1].index)
            if new:
                self._indexes_read += new[-1].index - end.index
                self._progress(sum(entry.count for entry in new), self._indexes_read / self._indexes_wanted)
                # The page's lineage says to which history each index belongs.
                end = LogEnd.at(new[-1], history_at(lineage_of(page.lineage), new[-1].index))
                entries += new
                cleared.append(_cleared_before(page, new))
                size += sum(len(entry.record) for entry in new)
            if entries and (size >= SEGMENT_BYTES or end.index >= last):
                times, indexes = zip(*cleared, strict=True)
                before, cut = (min(times), min(indexes)), (self._manifest.taken_us, last)
                await self._store(
                    partition,
                    *encode_segment(self._manifest.id, entries, end, rewritten_as_of, before, cut),
                )
                entries, cleared, size = [], [], 0
            if end.index >= last:
                return rewritten_as_of == last

    async def _store(self, partition: int, segment: Segment, content: bytes) -> None:
        """Write a segment, and save the unfinished manifest if that is due."""
        self._has_written = True  # the thread completes the file even if this task is cancelled
        await asyncio.to_thread(self._archive.store.write, segment.name, content)
        self._manifest.logs[partition].append(segment)
        self.copied_bytes += segment.size
        is_idle = self._saving is None or self._saving.done()
        if is_idle and time.monotonic() - self._saved_at >= SAVE_INTERVAL_S:
            self._saved_at = time.monotonic()
            snapshot = msgspec.structs.replace(self._manifest, logs=list(map(list, self._manifest.logs)))
            self._saving = asyncio.ensure_future(
                asyncio.to_thread(self._archive.save, snapshot, UNFINISHED)
            )
            await self._saved()

    async def _saved(self) -> None:
        """Wait for the manifest that is being written, so that it cannot replace a later one."""
        if self._saving is not None:
            await asyncio.shield(self._saving)


def _cleared_before(page: LogPage, entries: list[Entry]) -> tuple[int, int]:
    """The timestamp and index before which all deleted data is gone from these entries. Zeros if a group's
    stored error may still quote such data (rule 107)."""
    errors = (
        error_in(event.type, event.data)
        for entry in entries
        for located in entry.located_parts()
        if located.part.stream.startswith(GROUPS)
        for event in entry.events_of(located)
    )
    return (0, 0) if page.keeps_errors and any(errors) else page.cleared_before


def _continues(end: LogEnd, page: LogPage, entries: list[Entry]) -> bool:
    """Whether the page continues a log with this end. If `entries` begins with a gap (merged, scavenged
    entries) that overlaps the log, the gap is shortened in place."""
    history = history_at(lineage_of(page.lineage), end.index)
    if end.index and (page.previous_term, history) != (end.term, end.history):
        return False
    if entries and (gap := entries[0]).kind == GAP and gap.first_index <= end.index:
        if not gap.first_position <= end.next_position <= gap.next_position:
            return False
        entries[0] = make_gap(gap, end.index + 1, end.next_position)
    return all(
        before.is_followed_by(entry)
        for before, entry in zip([end, *map(LogEnd.at, entries)], entries, strict=False)
    )
