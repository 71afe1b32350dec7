"""Finds the deletion that `restore --before-deletion` undoes, and the backup to restore (rule 130)."""

from collections.abc import Sequence
from typing import NamedTuple

from allsource.cli.backup.archive import Archive
from allsource.cli.backup.manifest import Manifest, Segment
from allsource.cli.backup.stores import Archived
from allsource.storage.model.errors import Corrupt, InvalidRequest
from allsource.storage.model.partition import check_stream_id, partition_of
from allsource.storage.model.recovery.before_deletion import UserDeletion, newest_of, user_deletions


class FoundDeletion(NamedTuple):
    """A deletion in a destination."""

    stream: str
    deletion: UserDeletion
    manifest: Manifest
    """The oldest backup with the deletion's record. Scavenging has removed the least from it."""

    @property
    def partition(self) -> int:
        return partition_of(self.stream, len(self.manifest.logs))


def find_deletion(archive: Archive, manifests: Sequence[Manifest], stream: str) -> FoundDeletion:
    """The newest deletion from a stream in these backups, which are ordered oldest first. Raises
    `InvalidRequest` if there is none, and `Corrupt` or `Archived` if a file may hide a newer one."""
    check_stream_id(stream)
    oldest_backup_with: dict[Segment, Manifest] = {}
    for manifest in manifests:
        for segment in manifest.logs[partition_of(stream, len(manifest.logs))]:
            if segment.has_deletion:
                oldest_backup_with.setdefault(segment, manifest)
    backups_with: dict[UserDeletion, list[Manifest]] = {}
    # Read the files with the newest deletions first. `deletion` is the moment of a file's last one.
    for segment in sorted(
        oldest_backup_with, key=lambda each: (each.deletion, oldest_backup_with[each].id), reverse=True
    ):
        try:
            found = [each for entry in archive.entries(segment) for each in user_deletions(entry, stream)]
        except Corrupt, Archived:
            # An unreadable file matters only if it may have a newer deletion than those found.
            if not backups_with or segment.deletion > max(backups_with).moment:
                raise
            continue
        for deletion in found:
            backups_with.setdefault(deletion, []).append(oldest_backup_with[segment])
    if not backups_with:
        raise InvalidRequest(
            f"up to backup {manifests[-1].id} of {manifests[-1].taken}, no user has deleted or truncated"
            f" {stream!r}. If that happened later, take a backup first. For events that were erased, or"
            " deleted by retention, pass --until and --undelete"
        )
    deletion = newest_of(backups_with)  # passes over later ones that have removed nothing
    return FoundDeletion(stream, deletion, min(backups_with[deletion], key=lambda each: each.id))
