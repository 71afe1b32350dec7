"""Takes a backup: stores an unfinished manifest, extends its logs (`copying`), and stores it as complete.

An incremental backup, and one that resumes an interrupted command, simply start with the segments of the
newest manifest, their *base*. A *chain* is a full backup and those that build on it. Ids sort by age.

Other backups and `prune` may run at the same time, without a lock (see `archive`). So a manifest can appear
or vanish between any two requests.
"""

import asyncio
import time
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, contextmanager, suppress
from functools import partial
from typing import Any, NamedTuple

import aiohttp
import msgspec

from allsource.cli.admin import AdminClient
from allsource.cli.backup.archive import Archive, describe_archived, id_after
from allsource.cli.backup.copying import TAKE_FULL, LogCopier, Nodes
from allsource.cli.backup.manifest import BACKUPS, UNFINISHED, Manifest, Segment, manifest_name
from allsource.cli.backup.stores import Archived
from allsource.cli.backup.verdicts import Verdicts
from allsource.cli.backup.verifying import Verification
from allsource.cli.control.status import ClusterStatus
from allsource.cli.output import note
from allsource.cli.output_disk import OutputDisk
from allsource.cli.targets import Target
from allsource.cli.users_api import ask_nodes, stored_in
from allsource.storage.files.disk_full import means_full
from allsource.storage.model.errors import Corrupt, InvalidRequest, Unavailable


class Taken(NamedTuple):
    """The result of `take_backup`."""

    manifest: Manifest
    copied_bytes: int
    resumed: bool


async def take_backup(
    target: Target,
    archive: Archive,
    *,
    full: bool,
    progress: Callable[[int, float | None], None],
    allow_archived: bool = False,
    verifying: Callable[[int, float | None], None] | None = None,
) -> Taken:
    """Add a backup to the archive. `progress` receives the number of positions in each page, and the
    completed fraction. With `verifying`, which receives the same, the backup is also read back. Raises
    `AllsourceError` or `OSError`; what was copied by then is kept for the next call, but see
    `_when_full`."""
    async with AsyncExitStack() as stack:
        with _beginning(full=full):
            async with target.connect() as client:
                described = await client.cluster()
            nodes, empty = await _connect(target, described, stack)
            earlier = await asyncio.to_thread(archive.ids)
        disk = OutputDisk.of(archive.directory, target, described) if archive.directory else None
        if disk:
            stack.enter_context(_when_full(archive, disk))
        if verifying and not full:  # once a lost file is recorded, a new chain begins
            await asyncio.to_thread(lambda: Verification(archive, earlier[-1:]).check_sizes())
        copy = partial(_copy, nodes, archive, disk, empty, progress, allow_archived=allow_archived)
        has_leftovers = bool(disk and (full or not earlier) and archive.ids(UNFINISHED))
        try:
            taken, cut_at = await copy(full=full)
        except OSError as error:
            if not (has_leftovers and means_full(error)):
                raise
            # The store may have shrunk since, so a backup that begins again may fit.
            note("allsource: an unfinished backup takes space that this one needs, so it is removed")
            await asyncio.to_thread(archive.abandon)
            taken, cut_at = await copy(full=True)
        if fault := await _fault_in(archive, taken.manifest, verifying):
            note(f"allsource: backup {taken.manifest.id} is damaged ({fault}), so a new chain begins")
            taken, cut_at = await copy(full=True)
            if fault := await _fault_in(archive, taken.manifest, verifying):
                raise Corrupt(
                    f"the new chain is damaged too ({fault}); check the storage of {archive.destination}"
                )
        # The report lets the nodes clear the deletions that wait for a backup (rule 117).
        waiting = "" if earlier else (await nodes.waiting()).describe()
        if waiting:
            note(
                f"allsource: the first backup in {archive.destination} may be a one-off copy, so {waiting}"
            )
        await nodes.report(time.monotonic() - cut_at, ends_wait=not waiting)
        return taken


@contextmanager
def _when_full(archive: Archive, disk: OutputDisk) -> Iterator[None]:
    """If the disk is full, give the space back to the node or to the existing chain. Otherwise every later
    backup would resume one that does not fit. A first backup on a disk of its own is kept, in case the
    disk grows."""
    try:
        yield
    except OSError as error:
        if not means_full(error):
            raise
        has_backups = bool(archive.ids())
        if not (has_backups or disk.kept_bytes):
            raise disk.full(error, "The backup is unfinished, and the next one resumes it") from error
        archive.abandon()
        outcome = "The unfinished backup was removed"
        if has_backups:
            outcome += (
                ", so one without --full continues the existing chain. `allsource backup prune` removes"
                " old chains"
            )
        raise disk.full(error, outcome) from error


@contextmanager
def _beginning(*, full: bool) -> Iterator[None]:
    try:
        yield
    except BaseException:
        if full:
            note("allsource: the full backup has not begun; repeat the command with --full")
        raise


async def _copy(
    nodes: Nodes,
    archive: Archive,
    disk: OutputDisk | None,
    empty: Manifest,
    progress: Callable[[int, float | None], None],
    *,
    full: bool,
    allow_archived: bool,
) -> tuple[Taken, float]:
    """Store one backup. Also returns the time of its cut, by `time.monotonic`."""
    with _beginning(full=full):
        manifest, resumed_id = await asyncio.to_thread(
            _begin, archive, empty, full=full, allow_archived=allow_archived
        )
    copier = LogCopier(nodes, archive, manifest, progress, full=full, disk=disk)
    try:
        cut_at = await copier.run()
    except BaseException:
        with suppress(OSError):
            await copier.suspend()
        raise
    manifest = await asyncio.to_thread(_finish, archive, manifest, resumed_id)
    return Taken(manifest, copier.copied_bytes, resumed=resumed_id is not None), cut_at


async def _fault_in(
    archive: Archive, manifest: Manifest, verifying: Callable[[int, float | None], None] | None
) -> str:
    """Why a new backup cannot be restored, if that is known. `verify` may have run during the copy."""
    if verifying is None:
        damaged = await asyncio.to_thread(archive.damaged, manifest)
        return _found_by_verify(damaged[0]) if damaged else ""
    verification = await asyncio.to_thread(Verification, archive, [manifest.id], is_bounded=True)
    steps = verification.steps()
    while step := await asyncio.to_thread(next, steps, None):  # a signal waits for one step only
        verifying(*step)
    faults, archived = verification.findings[manifest.id]
    if archived and not faults:
        raise Archived(f"backup {manifest.id} cannot be verified: {archived[0]} is archived; {TAKE_FULL}")
    return faults[0] if faults else ""


def _found_by_verify(name: str) -> str:
    return f"`verify` has found {name} damaged"


async def _connect(
    target: Target, described: dict[str, Any], stack: AsyncExitStack
) -> tuple[Nodes, Manifest]:
    """The nodes of the cluster with this status, and an empty manifest that describes it."""
    status = ClusterStatus.read(described)
    timeout = aiohttp.ClientTimeout(connect=target.timeout_s, sock_read=target.timeout_s)
    admin = await stack.enter_async_context(AdminClient(target.web, timeout, status))
    nodes = Nodes(admin, target, status)
    await nodes.check_access()
    stored = stored_in(await ask_nodes(admin, [node.http_address for node in status.nodes]))
    logs: list[list[Segment]] = [[] for _ in status.partitions]
    return nodes, Manifest(
        id="",
        cluster=status.cluster,
        cluster_id=described["cluster_id"],
        founding_id=status.founding_id,
        chain="",
        taken="",
        logs=logs,
        users=stored.record if stored and stored.record.revision else None,
    )


def _begin(
    archive: Archive, empty: Manifest, *, full: bool, allow_archived: bool
) -> tuple[Manifest, str | None]:
    """Store the unfinished manifest of a new backup. It builds on the newest backup, unless `full` is set
    or that backup is damaged or in cold storage. Returns the manifest, and the id of the unfinished backup
    that it resumes, if any."""
    _check_same_cluster(archive, empty, warns=True)
    while True:
        manifests = archive.history()  # complete and unfinished, oldest first
        newest_id, newest_folder = manifests[-1] if manifests else ("", "")
        backup_id = id_after(newest_id)
        manifest = msgspec.structs.replace(
            empty, id=backup_id, chain=backup_id, logs=[[] for _ in empty.logs]
        )
        if full or not manifests:
            archive.save(manifest, UNFINISHED)
            return manifest, None
        try:
            base = archive.manifest(newest_id, newest_folder)
        except FileNotFoundError:  # another command has just completed or removed it
            continue
        except Corrupt as error:
            if manifest_name(newest_id, newest_folder) not in Verdicts(archive.store).damaged:
                raise Corrupt(f"{error.message}; {TAKE_FULL}") from None
            note(f"allsource: {error.message}, so this backup begins a new chain")
            full = True
            continue
        except Archived:
            note("allsource: the manifest of the newest backup is archived, so this one begins a new chain")
            full = True
            continue
        if not base.is_of(manifest.cluster_id, manifest.founding_id):
            raise _another_cluster(archive, base)
        if not _can_continue(archive, base, allow_archived=allow_archived):
            full = True
            continue
        manifest.chain, manifest.logs = base.chain, base.logs
        archive.save(manifest, UNFINISHED)
        # If the base still exists, a `prune` that removes it will see the new manifest, and keep the
        # segments.
        if base.id in dict(archive.history()):
            return manifest, base.id if newest_folder == UNFINISHED else None
        archive.discard(backup_id, UNFINISHED)


def _can_continue(archive: Archive, base: Manifest, *, allow_archived: bool) -> bool:
    """Whether a backup can build on `base`; if not, say why. Raises `Corrupt` if a file has vanished."""
    if damaged := archive.damaged(base):
        note(f"allsource: {_found_by_verify(damaged[0])}, so this backup begins a new chain")
        return False
    archive.check_present(base.segments(), TAKE_FULL)
    if not allow_archived and (archived := archive.archived(base.segments())):
        note(
            f"allsource: the newest backup needs {describe_archived(archived)}, so this one begins a"
            " new chain; --allow-archived would continue the old one"
        )
        return False
    return True


def _finish(archive: Archive, manifest: Manifest, resumed_id: str | None) -> Manifest:
    """Store the final manifest, and return it. If a later backup has finished first, `prune` may have
    removed this backup's segments. This backup is then withdrawn, and the later manifest is returned."""
    _check_same_cluster(archive, manifest)
    if _newest_id(archive) < manifest.id:
        try:
            with archive.locked():
                archive.check_present(manifest.segments(), TAKE_FULL)
                archive.save(manifest, BACKUPS)
        except Corrupt:
            if _newest_id(archive) < manifest.id:  # no later backup explains the missing segment
                raise
    newest = manifest
    if _newest_id(archive) > manifest.id:
        archive.discard(manifest.id, BACKUPS)
        newest = _newest_manifest(archive)
    archive.discard(manifest.id, UNFINISHED)
    if resumed_id:
        archive.discard(resumed_id, UNFINISHED)
    if newest.chain < manifest.chain:  # it continues an older chain, so it is no substitute for this backup
        raise Unavailable(f"the incremental backup {newest.id} ran at the same time; {TAKE_FULL} again")
    return newest


def _newest_id(archive: Archive) -> str:
    return max(archive.ids(), default="")


def _newest_manifest(archive: Archive) -> Manifest:
    """Read the newest manifest, and retry if it is withdrawn between the listing and the read."""
    while True:
        newest = _newest_id(archive)
        try:
            return archive.manifest(newest)
        except FileNotFoundError:
            if _newest_id(archive) == newest:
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
