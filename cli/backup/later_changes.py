"""Reads what happened after a restore point, and refuses a restore that would undo it unasked.

A restore to Monday would bring back the events that were deleted on Tuesday (rule 127). If Tuesday's
scavenging ran before the backup, Monday's entries also lack events and timer records (rules 128 and 131).
"""

from collections.abc import Callable, Collection, Mapping
from functools import cached_property

from allsource.cli.backup.manifest import Manifest, Segment
from allsource.cli.backup.restored_log import RestoredLog
from allsource.cli.backup.stores import Archived
from allsource.cli.backup.unhandled import groups_in, groups_that_need
from allsource.storage.model.deletion.retention import Policies, StoredPolicies, policy_for
from allsource.storage.model.entry import NewAppend
from allsource.storage.model.errors import Corrupt, InvalidRequest
from allsource.storage.model.partition import POLICY_STREAM, partition_of
from allsource.storage.model.printable import ranges
from allsource.storage.model.recovery.restore_deletions import LaterDeletions, LogRepair
from allsource.storage.model.timer_state.restore_timers import ErasedTimers, ScavengedTimers

_NAMES_SHOWN = 10


class LaterChanges:
    """`backups` has the restored backup, and then the newer ones. A refusal raises `InvalidRequest`."""

    def __init__(
        self,
        logs: list[RestoredLog],
        backups: list[Manifest],
        warn: Callable[[str], None],
        *,
        undelete: bool,
    ) -> None:
        self._logs = logs
        self._backups = backups
        self._warn = warn
        self._undelete = undelete
        self._policy_log = logs[partition_of(POLICY_STREAM, len(logs))]
        self._affected = [log for log in logs if _segments_with_deletions(log, backups)]

    def find_deletions(self) -> dict[int, LaterDeletions]:
        """By partition, the deletions that affect the result. Without `undelete`, refuses one that the
        restore cannot repeat (rule 127)."""
        affected = self._affected
        may_be_scavenged = any(log.may_be_scavenged for log in self._logs)
        if may_be_scavenged:
            self._warn(
                "that time may lie in scavenged history, which lacks old positions of marks and consumer"
                " groups. They may return to an earlier state. A timer may be missing if it was both set"
                " and ended in scavenged history. With --revive-timers, one may be pending although it was"
                " cancelled"
            )
        if not self._undelete:
            deletions = {log.partition: self._read_deletions(log, self._backups) for log in affected}
            self._check_repeatable(deletions)
            return deletions
        if affected:
            earlier = ", possibly with earlier deletions from the same streams" if may_be_scavenged else ""
            self._warn(
                f"{_deleted_in([log.partition for log in affected])}. Those that the backup still holds"
                f" are readable again{earlier}; repeat the deletions that still apply"
            )
        # An undone deletion matters only if its events were scavenged before the restored backup.
        restored = self._backups[0]
        return {
            log.partition: self._read_deletions(log, [restored]) for log in affected if log.may_be_scavenged
        }

    def _read_deletions(self, log: RestoredLog, backups: list[Manifest]) -> LaterDeletions:
        """Read a partition's entries after the point: in the restored backup up to its last deletion, and
        in newer backups only the segments with deletions."""
        later, end = LaterDeletions(log.partition, len(self._logs)), log.end
        last = max((each.end.index for each in log.all_segments if each.deletes_after(end)), default=0)
        same_backup = [each for each in log.all_segments if end.index < each.end.index <= last]
        for segment in dict.fromkeys([*same_backup, *_segments_with_deletions(log, backups)]):
            is_same_backup = segment in same_backup
            for entry in log.read(segment):
                if (entry.timestamp_us, entry.index) > (end.timestamp_us, end.index):
                    later.read_later(entry, is_same_backup=is_same_backup)
        return later

    def _check_repeatable(self, deletions: Mapping[int, LaterDeletions]) -> None:
        """Only truncations can be repeated, and a user's only in a stream that has had a policy."""
        needs_policies = any(later.deleted_by_users for later in deletions.values())
        all_policies = self._all_policies() if needs_policies else ()

        def is_repeatable(later: LaterDeletions) -> bool:
            streams = later.deleted_by_users
            return later.only_truncates and all(policy_for(all_policies, stream) for stream in streams)

        if partitions := [partition for partition, later in deletions.items() if not is_repeatable(later)]:
            raise InvalidRequest(
                f"{_deleted_in(partitions)}, and the restore would make them readable again. Pass"
                " --undelete to accept that"
            )

    def rebuild_timers(self, until_us: int, *, revive_timers: bool) -> dict[int, list[NewAppend]]:
        """By partition, the timer records that scavenging has removed. Without `revive_timers`, refuses if
        a cancelled timer may be pending again (rule 131)."""
        records: dict[int, list[NewAppend]] = {}
        doubtful = []
        for log in self._logs:
            if log.may_be_scavenged:
                timers = _scavenged_timers(log, until_us, revive_timers=revive_timers)
                for stream, record, is_doubtful in timers.streams():
                    records.setdefault(log.partition, []).append(record)
                    if is_doubtful:
                        doubtful.append(stream)
        if doubtful and not revive_timers:
            raise InvalidRequest(
                f"timers of {_named(doubtful)} may have been cancelled by that time, and would fire after"
                " the restore: their changes were scavenged before the backup copied them. Restore a whole"
                " backup (--backup without --until), or pass --revive-timers to accept that"
            )
        return records

    def check_erasures(self, rebuilt_timers: Mapping[int, list[NewAppend]]) -> None:
        """Refuse if a restore that undoes the later deletions would also undo an erasure (rule 130)."""
        deletions = {log.partition: self._read_deletions(log, self._backups) for log in self._affected}
        if erased := [stream for later in deletions.values() for stream in later.erased_streams]:
            raise InvalidRequest(
                f"data of {_named(erased)} was erased after that point, and the restore would make it"
                " readable again. Pass --undelete to accept that, and repeat the erasures in the new"
                " cluster. `allsource extract` brings back only the deleted streams"
            )
        self.check_erased_timers(deletions, rebuilt_timers)

    def check_erased_timers(
        self, deletions: Mapping[int, LaterDeletions], rebuilt_timers: Mapping[int, list[NewAppend]]
    ) -> None:
        """Refuse if a later timer barrier covers a timer that would be pending again. A barrier records
        that an erasure may apply to the timers that ended before it (rule 126). The timers of a deleted
        stream come back with it, if the restore undoes deletions."""
        streams: list[str] = []
        for partition, later in deletions.items():
            if (barrier := later.barrier) is None:
                continue
            log = self._logs[partition]
            backup_with_barrier = next(
                backup
                for backup in self._backups
                if any(segment.deletion >= barrier for segment in backup.logs[partition])
            )
            later_entries = (
                entry
                for segment in backup_with_barrier.logs[partition]
                if segment.end.index > log.end.index
                for entry in log.read(segment)
                if entry.index > log.end.index
            )
            timers = ErasedTimers(log.entries(), rebuilt_timers.get(partition, []))
            deleted = {
                stream for stream, state in later.states.items() if state.deleted_at and self._undelete
            }
            streams += timers.streams(later_entries, barrier.log_index) - deleted
        if streams:
            raise InvalidRequest(
                f"timers of {_named(streams)} ended after that point, and a later erasure or deletion may"
                " have covered their data. They would fire after the restore. Pass --undelete to accept"
                " that, and repeat the erasure or deletion in the new cluster"
            )

    def check_groups(self, repairs: Mapping[int, LogRepair], horizon_us: int | None) -> None:
        """Refuse, or with `undelete` warn, if a group that is rewound to `horizon_us` needs missing events
        of a stream in which retention waits for groups (rule 129)."""
        policy_sets = self._policies_since_point()
        existing = groups_in(entry for log in self._logs for entry in log.entries())
        if not existing:
            return
        groups: set[str] = set()
        for partition, repair in repairs.items():
            missing = {}
            for stream, deleted, erased in repair.missing():
                spans = [deleted] if deleted else []
                if self._undelete:  # then these versions were scavenged before the backup
                    spans += erased
                if spans and _waits_for_groups(policy_sets, stream):
                    (first, _), (_, last) = spans[0], spans[-1]
                    missing[stream] = first, last
            if missing:
                groups |= groups_that_need(existing, missing, self._logs[partition].entries(), horizon_us)
        if not groups:
            return
        problem = f"at that point, consumer group {_named(groups)} had yet to handle events"
        if not self._undelete:
            raise InvalidRequest(
                f"{problem} that were truncated later. Pass --undelete to restore those that the backup"
                " holds, and resume retention in the new cluster"
            )
        self._warn(f"{problem} that the backup lacks. Their outputs may be missing")

    @cached_property
    def _policy_history(self) -> list[tuple[int, Policies]]:
        """A `(timestamp_us, policies)` pair for each set of retention policies that the cluster has had."""
        newest = self._backups[-1]
        return [
            (entry.timestamp_us, StoredPolicies.of(event).policies)
            for segment in newest.logs[partition_of(POLICY_STREAM, len(newest.logs))]
            for entry in self._policy_log.read(segment)
            for event in entry.events(POLICY_STREAM)
        ]

    def _all_policies(self) -> Policies:
        """The last policy of each prefix that has ever had one."""
        by_prefix = {policy.prefix: policy for _, policies in self._policy_history for policy in policies}
        return tuple(by_prefix.values())

    def _policies_since_point(self) -> list[Policies]:
        """The set of policies that was in force at the restore point, and all later sets."""
        changes_before = sum(
            at_us <= self._policy_log.end.timestamp_us for at_us, _ in self._policy_history
        )
        return [policies for _, policies in self._policy_history[max(0, changes_before - 1) :]]


def _segments_with_deletions(log: RestoredLog, backups: list[Manifest]) -> list[Segment]:
    """The partition's segments in these backups that have a deletion record after the restore point."""
    return [
        each for backup in backups for each in backup.logs[log.partition] if each.deletes_after(log.end)
    ]


def _scavenged_timers(log: RestoredLog, until_us: int, *, revive_timers: bool) -> ScavengedTimers:
    """Read a log twice: to find the scavenged timer records, and to reconstruct them."""
    timers = ScavengedTimers(log.end.index, log.end.timestamp_us, until_us)
    last_index = log.end.index
    for segment in log.all_segments:
        if segment.first > last_index:
            break
        # Also read the records that may have superseded those of this segment.
        last_index = max(last_index, segment.rewritten_as_of)
        try:
            for entry in log.read(segment):
                timers.find(entry)
        except Corrupt, Archived:
            # A segment after the point matters only if it may show that a pending timer was cancelled.
            is_restored = segment.first <= log.end.index
            if is_restored or (timers.lacks_records and not revive_timers):
                raise
            break
    if timers.gaps:  # a stream's first timer record after the point lacks its predecessor
        for entry in log.entries():
            timers.read(entry)
    return timers


def _waits_for_groups(policy_sets: list[Policies], stream: str) -> bool:
    applying = (policy_for(policies, stream) for policies in policy_sets)
    return any(policy and policy.wait_for_groups for policy in applying)


def _named(names: Collection[str]) -> str:
    more = f" and {len(names) - _NAMES_SHOWN:,} more" if len(names) > _NAMES_SHOWN else ""
    return ", ".join(map(repr, sorted(names)[:_NAMES_SHOWN])) + more


def _deleted_in(partitions: list[int]) -> str:
    return f"events were deleted or erased after that point, in partition {ranges(partitions)}"
