"""Lists, reads and prunes the backups at one destination.

A backup is a *manifest* that lists *segments*: immutable files of log entries, which later backups share. A
file is *archived* if S3 has moved it to cold storage, such as Glacier.

Several commands can use a destination at once, without a lock. The danger is that `prune` removes segments
on which a new backup builds. So `prune` first removes manifests, and then reads the remaining ones to find
the unused segments. A backup first writes its manifest, and then checks that the backup on which
it builds still exists. At least one of the two sees the other.

Only `abandon` needs a lock, because it removes the segments of backups that may be about to finish.
"""

import re
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import partial
from pathlib import Path
from secrets import token_hex
from typing import NamedTuple

from allsource.cli.backup.manifest import (
    BACKUPS,
    ID,
    SEGMENTS,
    UNFINISHED,
    Manifest,
    Segment,
    decode_manifest,
    decode_segment,
    deleted_since,
    encode_manifest,
    manifest_name,
)
from allsource.cli.backup.stores import S3, Archival, Directory, Refused, Retained, Store
from allsource.cli.backup.verdicts import Verdicts
from allsource.cli.file_locks import awaited_directory
from allsource.storage.model.entry import Entry
from allsource.storage.model.errors import Corrupt, InvalidRequest
from allsource.storage.model.printable import pluralize

_MANIFEST = re.compile(rf"\w+/({ID})\.json")
_SEGMENT = re.compile(rf"{SEGMENTS}/\.?({ID})-[0-9]+-[0-9]+\.log(\.\w+)?")
"""Group 1 is the id of the backup that wrote it. Also matches the temporary file of a killed command."""


class Pruning(NamedTuple):
    """What `prune` removes."""

    backups: list[str]
    unfinished: list[str]
    files: dict[str, int]
    """The segments, with their sizes."""
    spared: list[str]
    """The old backups that stay, because the newer ones are damaged."""


class Remains(NamedTuple):
    """What is known about deleted data in the backups that `prune` keeps."""

    may_hold_deleted: bool
    """Whether they may still hold events that a deletion record in one of them has deleted."""
    clean_before_us: int
    """They hold no data that was deleted before this time. 0 if there is no such time."""


def open_store(destination: str) -> Store:
    """The store at a path or an `s3://` URL. Nothing is created. Raises `InvalidRequest`."""
    if destination.startswith(S3):
        bucket, _, prefix = destination.removeprefix(S3).partition("/")
        if bucket:
            try:
                from allsource.cli.backup.bucket import Bucket
            except ImportError:
                raise InvalidRequest("backups in S3 need the package boto3: pip install boto3") from None
            return Bucket(bucket, prefix.strip("/"))
    elif destination and "://" not in destination and not destination.startswith("s3:"):
        return Directory(Path(destination))
    raise InvalidRequest(f"{destination!r} is neither a directory nor a URL like s3://BUCKET/PREFIX")


class Archive:
    """Reads and writes manifests and segments. The methods block, and raise `OSError`."""

    def __init__(self, destination: str) -> None:
        self.destination = destination
        self.store = open_store(destination)
        self.directory = None if destination.startswith(S3) else Path(destination)

    def __reduce__(self) -> tuple[type[Archive], tuple[str]]:
        """A worker process opens its own connections."""
        return Archive, (self.destination,)

    def locked(self) -> AbstractContextManager[None]:
        """Keeps `abandon` and the completion of a backup apart. Only a directory is ever abandoned."""
        return awaited_directory(self.directory) if self.directory else nullcontext()

    # -- manifests

    def ids(self, folder: str = BACKUPS) -> list[str]:
        """The ids of the manifests in `BACKUPS` or `UNFINISHED`, oldest first."""
        return sorted(match[1] for name in self.store.sizes(folder) if (match := _MANIFEST.fullmatch(name)))

    def complete(self, wanted: str | None = None) -> list[str]:
        """The ids of the complete backups. Raises `InvalidRequest` if there is none, or not `wanted`."""
        ids = self.ids()
        if not ids:
            raise InvalidRequest(f"{self.destination} holds no complete backup")
        if wanted is not None and wanted not in ids:
            raise InvalidRequest(
                f"{self.destination} holds no backup {wanted!r}; `allsource backup list` shows the ids"
            )
        return ids

    def history(self) -> list[tuple[str, str]]:
        """The id and the folder of every manifest, oldest first."""
        folders = {backup_id: folder for folder in (UNFINISHED, BACKUPS) for backup_id in self.ids(folder)}
        return sorted(folders.items())

    def lost(self) -> list[str]:
        """The ids of backups whose manifests are lost: they have segments, and are newer than every
        manifest."""
        ids = {match[1] for name in self.store.sizes(SEGMENTS) if (match := _SEGMENT.fullmatch(name))}
        newest = max((_number(backup_id) for backup_id, _ in self.history()), default=0)
        return sorted(backup_id for backup_id in ids if _number(backup_id) > newest)

    def manifest(self, backup_id: str, folder: str = BACKUPS) -> Manifest:
        """Read a manifest. Raises `Corrupt`."""
        name = manifest_name(backup_id, folder)
        return self._read(name, partial(decode_manifest, name))

    def _read[T](self, name: str, decode: Callable[[bytes], T]) -> T:
        """Read a file a second time before calling it corrupt, because the transfer may be at fault."""
        with suppress(Corrupt):
            return decode(self.store.read(name))
        return decode(self.store.read(name))

    def save(self, manifest: Manifest, folder: str) -> None:
        """Write a manifest."""
        self.store.write(manifest_name(manifest.id, folder), encode_manifest(manifest))

    def discard(self, backup_id: str, folder: str) -> None:
        """Remove a manifest."""
        self.store.remove(manifest_name(backup_id, folder))

    # -- segments

    def entries(self, segment: Segment) -> Iterator[Entry]:
        """The verified entries of a segment. Raises `Corrupt`."""
        try:
            return self._read(segment.name, partial(decode_segment, segment))
        except FileNotFoundError:
            raise Corrupt(f"{segment.name} is missing") from None

    def check_present(self, segments: Iterable[Segment], advice: str) -> None:
        """Raise `Corrupt` unless each segment exists and has its size. This reads none of them."""
        sizes = self.store.sizes(SEGMENTS)
        for segment in segments:
            if sizes.get(segment.name) != segment.size:
                fault = "has the wrong size" if segment.name in sizes else "is missing"
                raise Corrupt(f"{segment.name} in {self.destination} {fault}; {advice}")

    def archived(self, segments: Iterable[Segment]) -> dict[str, Archival]:
        """By name, those of the segments that are in an archive storage class. This reads none of them."""
        return self.store.archived(SEGMENTS, {segment.name for segment in segments})

    def damaged(self, manifest: Manifest) -> list[str]:
        """Those of a backup's files that `verify` has found damaged. This reads none of them."""
        return sorted(Verdicts(self.store).damaged & manifest.files())

    # -- pruning

    def plan_pruning(self, keep: int) -> Pruning:
        """Plan to remove all but the newest `keep` backups, and the unfinished ones before the newest.
        The last intact backups stay too. Raises `Corrupt` if there is none, or a kept one lacks a file."""
        ids = self.complete()
        for backup_id in ids[-keep:]:
            advice = "nothing was removed. Take a backup with --full, and keep only that"
            self.check_present(self.manifest(backup_id).segments(), advice)
        spared = self._last_intact_among(ids[:-keep])
        backups = [backup_id for backup_id in ids[:-keep] if backup_id not in spared]
        unfinished = [backup_id for backup_id in self.ids(UNFINISHED) if backup_id <= ids[-1]]
        return Pruning(backups, unfinished, self._unused(backups, unfinished), spared)

    def _last_intact_among(self, old: Collection[str]) -> list[str]:
        """Those of `old` that must stay: the newest backup without known damage and, if the rest of its
        chain is damaged, the end of the newest intact chain."""
        if not old or not (damaged := Verdicts(self.store).damaged):
            return []
        intact, damaged_chains = list[str](), set[str]()
        for backup_id in reversed(self.ids()):
            with suppress(Corrupt, FileNotFoundError):
                manifest = self.manifest(backup_id)
                is_chain_intact = manifest.chain not in damaged_chains
                damaged_chains.add(manifest.chain)  # the search passes only the ends of damaged chains
                if damaged.isdisjoint(manifest.files()) and (is_chain_intact or not intact):
                    self.check_present(manifest.segments(), "it cannot be restored")
                    intact.append(backup_id)
                    if is_chain_intact:
                        break
        if not intact:
            raise Corrupt(
                f"every backup in {self.destination} is damaged; nothing was removed. Take a backup first"
            )
        return sorted(set(intact).intersection(old))

    def prune(self, plan: Pruning) -> Pruning:
        """Carry out a plan, and return what was removed."""
        if self._last_intact_among(plan.backups):
            raise Corrupt("`verify` has just found damage; nothing was removed. Run the command again")
        for folder, ids in ((BACKUPS, plan.backups), (UNFINISHED, plan.unfinished)):
            for backup_id in ids:
                self.discard(backup_id, folder)
        self._check_gone(BACKUPS, list(map(manifest_name, plan.backups)))
        files = self._unused(backups=(), unfinished=())
        self._remove_all([(name, "") for name in files], "file")
        self._check_gone(SEGMENTS, files)
        verdicts = Verdicts(self.store)  # first, so that it has no record of a later backup
        verdicts.keep_only(self._used(self.ids(UNFINISHED), without=()))
        return plan._replace(files=files)

    def abandon(self) -> None:
        """Remove the unfinished backups after the newest complete one, and the segments that they wrote. No
        complete backup lists those, and the next backup builds on a complete one."""
        if not self.ids(UNFINISHED):  # the directory may not exist
            return
        with self.locked():
            newest = max(self.ids(), default="")
            abandoned = [backup_id for backup_id in self.ids(UNFINISHED) if backup_id > newest]
            for backup_id in abandoned:
                self.discard(backup_id, UNFINISHED)
            for name in self.store.sizes(SEGMENTS):
                if (match := _SEGMENT.fullmatch(name)) and match[1] in abandoned:
                    self.store.remove(name)

    def _check_gone(self, folder: str, names: Collection[str]) -> None:
        if listed := sorted(self.store.sizes(folder).keys() & set(names)):
            raise OSError(
                f"{self.destination} still lists {pluralize(len(listed), 'removed file')}, such as"
                f" {listed[0]}, so deleted data may remain. If they are older than the bucket's versioning,"
                " remove their versions with the store's own tools. Then run the command again"
            )

    def retained(self, removing: Collection[str] = ()) -> Retained:
        """What a versioned bucket keeps of removed segments, and would keep of the files in `removing`."""
        retained = self.store.retained(SEGMENTS, removing)
        return retained._replace(
            versions=[version for version in retained.versions if _SEGMENT.fullmatch(version.name)]
        )

    def purge_versions(self) -> int:
        """Remove the noncurrent versions of removed segments, and return their number."""
        # Some stores list a version without its id. Such a version cannot be removed.
        versions = [(version.name, version.id) for version in self.retained().versions if version.id]
        self._remove_all(versions, "noncurrent version")
        return len(versions)

    def _remove_all(self, files: Collection[tuple[str, str]], noun: str) -> None:
        """Remove these `(name, version id)` pairs; an empty id means the current file. A locked file is
        reported after the others are removed."""
        refusals = []
        for name, version in files:
            try:
                self.store.remove(name, version)
            except Refused as refusal:
                refusals.append(refusal)
        if refusals:
            raise OSError(
                f"{self.destination} keeps {len(refusals):,} of the {pluralize(len(files), noun)} to"
                f" remove, which may hold deleted data: {refusals[0]}"
            )

    def remains(self, plan: Pruning) -> Remains:
        """Whether the files that a plan keeps may hold deleted data. It works before or after pruning, and
        reads only manifests."""
        sizes, removed = self.store.sizes(SEGMENTS), {*plan.backups, *plan.unfinished}
        kept: list[Manifest] = []
        taken_us = 0  # the time of the newest complete backup
        for backup_id, folder in self.history():
            if backup_id not in removed:
                with suppress(FileNotFoundError):  # another command has just completed or removed it
                    kept.append(self.manifest(backup_id, folder))
                    if folder == BACKUPS:
                        taken_us = kept[-1].taken_us
        if taken_us > time.time_ns() // 1000:  # a clock was ahead, so the backup may precede any deletion
            return Remains(may_hold_deleted=True, clean_before_us=0)
        segments = {segment.name: segment for manifest in kept for segment in manifest.segments()}
        # A segment that an unfinished backup has not listed yet may hold the data of any deletion.
        unlisted = any(map(_SEGMENT.fullmatch, sizes.keys() - segments.keys() - plan.files.keys()))
        if unlisted and any(segment.has_deletion for segment in segments.values()):
            return Remains(may_hold_deleted=True, clean_before_us=0)
        since_us = deleted_since(kept)  # the earliest deletion whose data they may still hold
        if since_us is None:
            return Remains(may_hold_deleted=False, clean_before_us=taken_us)
        return Remains(may_hold_deleted=True, clean_before_us=min(since_us, taken_us))

    def _unused(self, backups: Collection[str], unfinished: Collection[str]) -> dict[str, int]:
        """The segments, with their sizes, that are unused once these manifests are removed.

        A running backup writes its unfinished manifest, its segments and its final manifest, and then
        removes the unfinished one. Listing segments, unfinished and final manifests in this order cannot
        miss a segment's owner.
        """
        sizes = self.store.sizes(SEGMENTS)
        running = [backup_id for backup_id in self.ids(UNFINISHED) if backup_id not in unfinished]
        used = self._used(running, without=backups)
        return {
            name: size
            for name, size in sizes.items()
            if name not in used and (match := _SEGMENT.fullmatch(name)) and match[1] not in running
        }

    def _used(self, running: Iterable[str], without: Collection[str]) -> set[str]:
        """The files of these unfinished backups, and of the complete ones that are not in `without`."""
        used: set[str] = set()
        for backup_id in running:
            with suppress(FileNotFoundError):
                used |= self.manifest(backup_id, UNFINISHED).files()
        for backup_id in self.ids():
            if backup_id not in without:
                with suppress(FileNotFoundError):  # withdrawn, because a later backup finished first
                    used |= self.manifest(backup_id).files()
        return used


def describe_archived(files: Mapping[str, Archival]) -> str:
    """For a message: how many files are archived, where, and whether they can be read now."""
    classes = " and ".join(sorted({file.storage_class for file in files.values()}))
    what = f"{pluralize(len(files), 'archived file')} in {classes}"
    expiries = [file.readable_until for file in files.values() if file.readable_until]
    if len(expiries) == len(files):
        return f"{what}, readable only until {min(expiries)}"
    return f"{what}, of which {len(files) - len(expiries):,} cannot be read now"


def id_after(newest: str | None) -> str:
    """A new id that sorts after `newest`."""
    return f"{_number(newest) + 1 if newest else 1:08d}-{token_hex(4)}"


def _number(backup_id: str) -> int:
    return int(backup_id.partition("-")[0])
