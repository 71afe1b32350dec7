"""Decides which deletions *wait*: background scavenging keeps their events until the next backup has copied
them, so that a restore can undo the deletion (rules 117 and 118)."""

from typing import NamedTuple

from allsource.storage.model.deletion.deletions import Deletion, DeletionState
from allsource.storage.model.deletion.erasure_scope import ErasureScope
from allsource.storage.model.stream_names.snapshots import is_snapshot_stream

LAST_BACKUP = "last-backup"
"""A key of `Storage.put_meta`: the instant of the newest complete backup, in microseconds since 1970."""
LAST_COPY = "last-copy"
"""The same for the newest backup that ended no wait. It counts only for the reported age."""
UNDATED = 1
"""Stands in for the time of a backup if that is unknown. It still shows that the cluster takes backups."""
_FREE_SPACE_FACTOR = 4


class BackupWait(NamedTuple):
    """Selects the deletion records that scavenging must not clear yet."""

    period_us: range
    """Only records with these timestamps can wait."""
    ended_in: tuple[ErasureScope, ...] = ()
    """The namespaces' users who have asked for this scavenge end the wait of their own streams."""

    def has_ended_for(self, stream: str) -> bool:
        """Whether no deletion of this stream waits."""
        return any(scope.covers(stream) for scope in self.ended_in)

    def holds(self, command: Deletion, state: DeletionState) -> bool:
        """Whether a record within `period_us` waits. It does if a user, and not retention, has deleted or
        truncated a stream. Streams of snapshots never wait."""
        if state.by_retention or is_snapshot_stream(command.stream) or self.has_ended_for(command.stream):
            return False
        return command.deletes_events


def newest_backup(known_us: int, reported_us: int, now_us: int) -> int:
    """The later of two backup times, where 0 means no backup. A time in the future comes from a wrong
    clock, so any valid time is preferred to it."""
    # Prefer any backup to none, then a past time to a future one, then the later time.
    return max(known_us, reported_us, key=lambda at_us: (at_us > 0, at_us <= now_us, at_us))


def reported_backup(backup_us: int, sent_us: int, now_us: int) -> int:
    """Correct the backup time in a peer's message, which the peer's clock has dated `sent_us`.

    If that clock is ahead of ours, the time moves back by the difference. It never moves forward, because a
    backup that seems too new would end the wait of deletions that it lacks.
    """
    return max(UNDATED, backup_us - max(0, sent_us - now_us))


def waiting_period(backup_us: int, now_us: int, wait_us: int) -> range:
    """The timestamps of the deletions that wait: those since the backup, and within `wait_us` of now. A
    backup time in the future is ignored."""
    since_us = backup_us if backup_us <= now_us else 0
    return range(max(since_us, now_us - wait_us), now_us + wait_us)


def is_filling(free_bytes: int, free_bytes_min: int, store_bytes: int) -> bool:
    """Whether a disk is too full to wait. Scavenging must begin well before appends are rejected, because
    it writes new files before it removes the old ones. `free_bytes_min` is where rejections begin."""
    return free_bytes < max(_FREE_SPACE_FACTOR * free_bytes_min, store_bytes // _FREE_SPACE_FACTOR)
