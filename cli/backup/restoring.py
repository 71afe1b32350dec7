"""Supplies the logs for `allsource restore DEST`.

`BackupRestore.__init__` makes all decisions before anything is written. The base class then writes the
logs, which it gets from the last methods of this class.
"""

import time
from collections.abc import Iterator
from functools import partial
from itertools import chain, dropwhile, islice

from allsource.cli.backup.archive import Archive, describe_archived
from allsource.cli.backup.choosing import (
    avoiding_damage,
    choose_backup,
    choose_before_deletion,
    choose_point,
    needed_segments,
)
from allsource.cli.backup.later_changes import LaterChanges
from allsource.cli.backup.manifest import Manifest
from allsource.cli.backup.restored_log import TRY_ANOTHER, RestoredLog
from allsource.cli.backup.stores import Archived
from allsource.storage.files.format import Format
from allsource.storage.model.entry import Entry, NewAppend
from allsource.storage.model.errors import Corrupt
from allsource.storage.model.history import current_history
from allsource.storage.model.log import PartitionState, forks_in
from allsource.storage.model.recovery.restore_deletions import LogRepair
from allsource.storage.rocksdb.log_copy import Copied
from allsource.storage.rocksdb.restoring import Restore

_ENTRIES_AT_ONCE = 1000


class BackupRestore(Restore):
    """The restore of one backup, by default the newest.

    `until_us` selects the oldest backup that reaches that time. `before_deletion` names a stream, selects
    the oldest backup with its deletion (rule 130), and undoes deletions. An erasure needs `undelete`.
    """

    def __init__(
        self,
        archive: Archive,
        *,
        backup_id: str | None,
        until_us: int | None,
        undelete: bool,
        revive_timers: bool,
        rewind_groups: bool | None = None,
        before_deletion: str | None = None,
    ) -> None:
        """Changes nothing. Raises `InvalidRequest` for a point that cannot or must not be restored,
        `Corrupt`, and `Archived`."""
        self._archive = archive
        self.warnings: list[str] = []
        warn = self.warnings.append

        # 1. Choose the backup.
        ids = archive.complete(backup_id)
        if backup_id is None and (lost := archive.lost()):
            raise Corrupt(f"the manifest of the newest backup, {lost[-1]}, is missing; {TRY_ANOTHER}")
        if before_deletion is None:
            choose = partial(choose_backup, archive, until_us=until_us)
        else:
            choose = partial(choose_before_deletion, archive, stream=before_deletion)
        choice = avoiding_damage(archive, [backup_id] if backup_id else ids, choose)
        if choice.warning:
            warn(choice.warning)
        self.manifest = manifest = choice.manifest
        self.found = choice.found
        """The deletion that the restore undoes."""
        # The new cluster starts with this as the time of its newest backup (rule 118).
        self.backup_us = min(manifest.taken_us, time.time_ns() // 1000)
        partitions = len(manifest.logs)
        self.source = Format(
            manifest.cluster_id, node_id="", replica_id="", partitions=partitions, created=manifest.taken
        )
        self.origin = f"backup {manifest.id} of cluster {manifest.cluster_id!r}"
        self._check_readable(choice.until_us)

        # 2. Find the entry at which each partition ends.
        self._logs = [RestoredLog(archive, manifest, p, choice.until_us) for p in range(partitions)]
        if self.found:
            self._logs[self.found.partition].end_before(self.found)
        self.point = choose_point(choice, self._logs, warn, rewind_groups=rewind_groups)
        archive.check_present([segment for log in self._logs for segment in log.segments()], TRY_ANOTHER)

        # 3. Account for the later deletions, also those in newer backups, and for scavenged timer records.
        keeps_erasures, undelete = not undelete, undelete or before_deletion is not None
        manifests = [manifest, *self._newer_manifests(ids)]
        self.users = [each.users for each in manifests if each.users]
        """The users in this backup and in the newer ones."""
        changes = LaterChanges(self._logs, manifests, warn, undelete=undelete)
        deletions = changes.find_deletions()
        self._timers: dict[int, list[NewAppend]] = {}
        if choice.until_us is not None:
            self._timers = changes.rebuild_timers(choice.until_us, revive_timers=revive_timers)
        if not undelete:
            changes.check_erased_timers(deletions, self._timers)
        elif keeps_erasures:
            changes.check_erasures(self._timers)

        # 4. List the missing versions, and look for groups that still need them.
        self._repairs = {
            partition: LogRepair(later, self._logs[partition].entries(), undelete=undelete)
            for partition, later in deletions.items()
        }
        self.missing = sorted(missing for repair in self._repairs.values() for missing in repair.missing())
        if self.missing:
            changes.check_groups(self._repairs, self.point.horizon_us)

    def _check_readable(self, until_us: int | None) -> None:
        """Raise `Archived` if needed files are in cold storage. Thawing takes hours, so all are reported at
        once."""
        if archived := self._archive.archived(needed_segments(self.manifest, until_us)):
            problem = f"backup {self.manifest.id} needs {describe_archived(archived)}"
            if not all(file.readable_until for file in archived.values()):
                raise Archived(
                    f"{problem}. Restore them in the bucket (RestoreObject), and wait until that is"
                    " complete. `allsource backup list DEST --json` names them. Nothing was changed"
                )
            self.warnings.append(problem)

    def _newer_manifests(self, ids: list[str]) -> list[Manifest]:
        """The intact manifests of those backups that are newer than the restored one."""
        manifests = []
        for backup_id in ids:
            if backup_id > self.manifest.id:
                try:
                    manifests.append(self._archive.manifest(backup_id))
                except Corrupt as error:
                    self.warnings.append(f"{error.message}, so deletions in that backup may be undone")
        return manifests

    @property
    def highest_copy(self) -> int:
        """The highest replica number in the backup. The new cluster numbers its replicas above it."""
        return max(segment.highest_copy for segment in self.manifest.segments())

    # -- `Restore`

    def _inputs(self) -> list[str]:
        """Texts that identify what is restored, which must be equal on all nodes and when a restore
        resumes."""
        timers = [
            f"{partition}: {len(records)} timer records" for partition, records in self._timers.items()
        ]
        tails = [stream for repair in self._repairs.values() for stream in repair.streams_with_tail()]
        cut_short = [
            f"{log.partition}: {len(log.partial.appends)} appends" for log in self._logs if log.partial
        ]
        return [self.manifest.id, *map(repr, self.missing), *timers, *tails, *cut_short]

    def _timer_records(self, partition: int) -> list[NewAppend]:
        return self._timers.get(partition, [])

    def _deletions(self, partition: int, event_ids: Iterator[bytes]) -> Iterator[NewAppend]:
        if partition in self._repairs:
            yield from self._repairs[partition].appends(event_ids)

    def _is_complete(self, copied: Copied, state: PartitionState) -> bool:
        """A backup copies the leaders' logs, and `_deletions` explains what was scavenged after the point.
        But a forced recovery after the point may have lost records, and the restored log lacks its fork."""
        last_history = self.manifest.end(copied.partition).history
        has_all_forks = current_history(forks_in(state.configurations)) == last_history
        return has_all_forks or not self._logs[copied.partition].may_be_scavenged

    def _term(self, partition: int) -> int:
        return self.manifest.end(partition).term

    def _stored_events(self, partition: int) -> int:
        return self.manifest.end(partition).next_position - 1

    def _expected_events(self, partition: int) -> int:
        return self._logs[partition].end.next_position - 1

    def _committed(self, after: Copied) -> Iterator[list[Entry]]:
        """The entries to write after `after`, with placeholders filled in, in batches."""
        log, repair, written = self._logs[after.partition], self._repairs.get(after.partition), after.index
        for segment in log.segments():
            if min(segment.end.index, log.last_index) <= written:
                continue
            restored = log.entries_in(segment)
            filled = chain.from_iterable(map(repair.filled, restored)) if repair else restored
            entries = dropwhile(lambda entry: entry.index <= written, filled)
            while batch := list(islice(entries, _ENTRIES_AT_ONCE)):
                yield batch
