"""Which deletions background scavenging leaves for the next backup, so that a restore can undo them."""

from __future__ import annotations

from typing import NamedTuple

from allsource.storage.model.deletion.deletions import Deletion
from allsource.storage.model.deletion.retention import Policies, policy_for
from allsource.storage.model.stream_names.snapshots import is_snapshot_stream

LAST_BACKUP = "last-backup"
"""A key of `Storage.put_meta`: the instant of the newest complete backup, in microseconds since 1970."""
_FREE_SPACE_FACTOR = 4


class BackupWait(NamedTuple):
    """The deletion records that wait."""

    period_us: range
    """Their timestamps."""
    policies: Policies = ()

    def holds(self, command: Deletion) -> bool:
        """Whether a record of that period waits. A record does not say who wrote it, so a truncation
        under a policy counts as retention."""
        if is_snapshot_stream(command.stream):
            return False
        if command.only_truncates:
            return policy_for(self.policies, command.stream) is None
        return command.operation == "delete"


def waiting_period(backup_us: int, now_us: int, wait_us: int) -> range:
    """`BackupWait.period_us`. A clock that was ahead neither ends the wait nor makes it unbounded."""
    return range(max(backup_us if backup_us <= now_us else 0, now_us - wait_us), now_us + wait_us)


def is_filling(free_bytes: int, free_bytes_min: int, store_bytes: int) -> bool:
    """Whether a disk is too full to wait. Scavenging must begin well before appends are rejected, because
    a purge writes new files before it removes the old ones."""
    return free_bytes < max(_FREE_SPACE_FACTOR * free_bytes_min, store_bytes // _FREE_SPACE_FACTOR)
