"""Which deletions background scavenging leaves for the next backup (rules 117 and 118)."""

from __future__ import annotations

from typing import NamedTuple

from allsource.storage.model.deletion.deletions import Deletion, DeletionState
from allsource.storage.model.stream_names.snapshots import is_snapshot_stream

LAST_BACKUP = "last-backup"
"""A key of `Storage.put_meta`: the instant of the newest complete backup, in microseconds since 1970."""
UNDATED = 1
"""The time of a backup that only shows that the cluster takes backups."""
_FREE_SPACE_FACTOR = 4


class BackupWait(NamedTuple):
    """The deletion records that wait."""

    period_us: range
    """Their timestamps."""

    def holds(self, command: Deletion, state: DeletionState) -> bool:
        """Whether a record of that period waits."""
        if state.by_retention or is_snapshot_stream(command.stream):
            return False
        return command.deletes_events


def newest_backup(known_us: int, reported_us: int, now_us: int) -> int:
    """Which of two times of a backup to keep; 0 is none. A time after `now_us` is from a clock that was
    ahead, and only shows that the cluster takes backups."""
    return max(known_us, reported_us, key=lambda at_us: (at_us > 0, at_us <= now_us, at_us))


def reported_backup(backup_us: int, sent_us: int, now_us: int) -> int:
    """The time of a backup that a node has reported at `sent_us` by its clock, which may also have dated
    the backup. Neither a clock that is ahead nor a late message makes the backup newer, which would end the
    wait of later deletions."""
    return max(UNDATED, backup_us - max(0, sent_us - now_us))


def waiting_period(backup_us: int, now_us: int, wait_us: int) -> range:
    """`BackupWait.period_us`. A clock that was ahead neither ends the wait nor makes it unbounded."""
    return range(max(backup_us if backup_us <= now_us else 0, now_us - wait_us), now_us + wait_us)


def is_filling(free_bytes: int, free_bytes_min: int, store_bytes: int) -> bool:
    """Whether a disk is too full to wait. Scavenging must begin well before appends are rejected, because
    a purge writes new files before it removes the old ones."""
    return free_bytes < max(_FREE_SPACE_FACTOR * free_bytes_min, store_bytes // _FREE_SPACE_FACTOR)
