"""What a node knows about the newest backup (rule 118), and which deletions wait for the next one.

`allsource backup` tells the nodes that run. Each node repeats the time in its heartbeats, so a node that
was down, or joins later, learns it before it receives a deletion.
"""

from collections.abc import Callable
from contextlib import suppress

from structlog.typing import FilteringBoundLogger

from allsource.cluster.consensus.messages import Heartbeat
from allsource.cluster.shell.replica import Replica
from allsource.config.schema import Settings
from allsource.storage.interface import Storage, reserve_of
from allsource.storage.model.cleanup.backup_wait import (
    LAST_BACKUP,
    LAST_COPY,
    UNDATED,
    BackupWait,
    is_filling,
    newest_backup,
    reported_backup,
    waiting_period,
)
from allsource.storage.model.deletion.erasure_scope import ErasureScope
from allsource.storage.model.errors import AllsourceError, DiskFull

_FILE_SIZES = ("rocksdb_sst_bytes", "rocksdb_blob_bytes")


def stored_backup_us(storage: Storage, key: str = LAST_BACKUP) -> int:
    """The time of the newest backup that this node knows of; 0 if there is none."""
    return int(storage.get_meta(key) or 0)


def note_backup(storage: Storage, at_us: int, now_us: int, key: str = LAST_BACKUP) -> None:
    """Stage the time of a backup, unless a newer one is known. Raises `Unavailable`."""
    known_us = stored_backup_us(storage, key)
    if (newest_us := newest_backup(known_us, at_us, now_us)) != known_us:
        storage.stage_meta({key: b"%d" % newest_us})


class LastBackup:
    """Exchanges the time of the newest backup with the peers. The cluster's clock (`timestamp_us`) dates
    deletions. `passed_us` dates backups: a time that has passed even if one clock is wrong, or 0 if the
    node knows none. A stored time may be from the node's own clock (`wall_us`), so it counts as older
    while that clock is ahead."""

    def __init__(
        self,
        storage: Storage,
        replica: Replica,
        settings: Settings,
        *,
        wall_us: Callable[[], int],
        timestamp_us: Callable[[], int],
        passed_us: Callable[[], int],
        log: FilteringBoundLogger,
    ) -> None:
        self._storage = storage
        self._replica = replica
        self._free_bytes_min = reserve_of(storage)
        self._wall_us = wall_us
        self.timestamp_us = timestamp_us
        self._passed_us = passed_us
        self._log = log
        self._lacked_space = False
        self.wait_us = settings.scavenge.backup_wait_ms * 1000
        """The longest time that a deletion waits."""

    def poll(self) -> None:
        """Put the stored time into the heartbeats."""
        with suppress(AllsourceError):  # the driver and the scrub report a failure of storage
            self._replica.backup_us = stored_backup_us(self._storage)

    def record_backup(self, age_s: float, *, ends_wait: bool) -> None:
        """Stage a backup of the cluster as it was `age_s` ago. Without a credible time it ends no wait."""
        at_us, now_us = max(UNDATED, self._passed_us() - int(age_s * 1e6)), self.timestamp_us()
        note_backup(self._storage, at_us if ends_wait else UNDATED, now_us)
        if not ends_wait:
            note_backup(self._storage, at_us, now_us, LAST_COPY)

    def record_heartbeat(self, beat: Heartbeat) -> None:
        """Learn from a peer's heartbeat. No sync is needed, because the peers repeat it after a crash."""
        if beat.backup_us and beat.backup_us != self._replica.backup_us:
            now_us = self.timestamp_us()
            with suppress(AllsourceError):
                note_backup(self._storage, reported_backup(beat.backup_us, beat.wall_us, now_us), now_us)

    def wait(self, ended_in: tuple[ErasureScope, ...] = ()) -> BackupWait | None:
        """The deletions that wait for a backup now."""
        backup_us = stored_backup_us(self._storage)
        if not self.wait_us or not backup_us or self._lacks_space():
            return None
        now_us = self.timestamp_us()
        backup_us = reported_backup(backup_us, self._wall_us(), now_us)
        return BackupWait(waiting_period(backup_us, now_us, self.wait_us), ended_in)

    def _lacks_space(self) -> bool:
        refusal, properties = self._storage.pressure(), self._storage.properties()
        size = sum(value for name, value in properties.items() if name.startswith(_FILE_SIZES))
        free = properties.get("disk_free_bytes")
        is_full = refusal is not None and refusal.error is DiskFull
        lacks = is_full or (free is not None and is_filling(free, self._free_bytes_min, size))
        if lacks and not self._lacked_space:
            self._log.warning(
                "the disk is filling up, so deleted events no longer wait for a backup, and a restore may"
                " not bring them back",
                free_bytes=free,
            )
        elif self._lacked_space and not lacks:
            self._log.info("the disk has enough free space again; deleted events wait for the next backup")
        self._lacked_space = lacks
        return lacks
