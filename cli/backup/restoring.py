"""Chooses the backup and the point that `allsource restore DEST` returns to, and reads the logs.

`BackupRestore.__init__` makes all decisions before anything is written:

1. Choose the backup, and the entry at which each partition ends (rule 130).
2. Find the deletions after that point, also in newer backups (rule 127).
3. Reconstruct the timer records that scavenging has removed (rule 131).
4. List the missing versions, and the groups that still need them (rules 128 and 129).

The base class then writes the logs, which it gets from the last methods of this class.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cached_property
from itertools import chain, islice, takewhile

from allsource.cli.backup.archive import Archive, describe_archived
from allsource.cli.backup.finding_deletion import FoundDeletion, find_deletion
from allsource.cli.backup.manifest import LogEnd, Manifest, Segment, periods_in
from allsource.cli.backup.stores import Archived
from allsource.cli.backup.unhandled import groups_in, groups_that_need
from allsource.cli.numbers import ranges
from allsource.storage.files.format import Format
from allsource.storage.model.deletion.retention import Policies, StoredPolicies, policy_for
from allsource.storage.model.entry import GAP, Entry, NewAppend
from allsource.storage.model.errors import Corrupt, InvalidRequest
from allsource.storage.model.partition import POLICY_STREAM, partition_of
from allsource.storage.model.recovery.before_deletion import appends_before
from allsource.storage.model.recovery.restore_deletions import LaterDeletions
from allsource.storage.model.recovery.restore_point import MARGIN_US, RestorePoint
from allsource.storage.model.timer_state.restore_timers import ErasedTimers, ScavengedTimers
from allsource.storage.model.times import rfc3339
from allsource.storage.rocksdb.restoring import Restore

_ENTRIES_AT_ONCE = 1000
_PASSED_OVER = (
    "backup {0} is not used, because a clock went back after it. If its time was right, pass --backup {0},"
    " which may have data that was scavenged later"
)
_SKEW_US_MAX = 60_000_000
"""A record that is dated this much after its backup shows that a clock was wrong."""
_STREAMS_NAMED = 10
_ADVICE = "`allsource backup verify` shows which backups are intact, and --backup selects one"


class BackupRestore(Restore):
    """The restore of one backup: by default the newest, or the oldest that reaches `until_us` or the
    deletion from the stream `before_deletion`. The latter needs `undelete`."""

    def __init__(
        self,
        archive: Archive,
        *,
        backup_id: str | None,
        until_us: int | None,
        undelete: bool,
        revive_timers: bool,
        progress: Callable[[int, float | None], None],
        rewind_groups: bool | None = None,
        before_deletion: str | None = None,
    ) -> None:
        """Changes nothing. Raises `InvalidRequest` for a point that cannot or must not be restored,
        `Corrupt`, and `Archived`."""
        self._archive = archive
        self._progress = progress
        self._events_read = 0
        self.warnings: list[str] = []
        self._passed_over = ""
        """The id of a backup that seems to reach the point, but is not used because a wrong clock may have
        dated it."""
        ids = archive.complete(backup_id)
        if backup_id is None and (lost := archive.lost()):
            raise Corrupt(f"the manifest of the newest backup, {lost[-1]}, is missing; {_ADVICE}")
        candidates = [backup_id] if backup_id else ids
        self.found = None if before_deletion is None else self._find_deletion(candidates, before_deletion)
        """The deletion that the restore undoes."""
        self._partial: dict[int, Entry] = {}
        """By partition, the entry with that deletion, reduced to the appends before the deletion."""
        if self.found:
            until_us = self.found.deletion.timestamp_us - 1
        self.manifest = manifest = self.found.manifest if self.found else self._choose(candidates, until_us)
        self.backup_us = min(manifest.taken_us, time.time_ns() // 1000)
        if self._passed_over:
            self.warnings.append(_PASSED_OVER.format(self._passed_over))
        partitions = range(len(manifest.logs))
        self.source = Format(
            manifest.cluster_id,
            node_id="",
            replica_id="",
            partitions=len(partitions),
            created=manifest.taken,
        )
        self.origin = f"backup {manifest.id} of cluster {manifest.cluster_id!r}"
        self._check_readable(until_us)
        self._ends = [self._end(partition, until_us) for partition in partitions]
        """By partition, the last entry that is restored whole."""
        if self.found:
            self._end_before(self.found)
        self.point = self._point(until_us, rewind_groups)
        archive.check_present([segment for p in partitions for segment in self._segments(p)], _ADVICE)
        known = self._manifests([backup_id for backup_id in ids if backup_id > manifest.id])
        self._newest = known[-1]
        self._later = self._later_deletions(known, undelete=undelete)
        self._timers: dict[int, list[NewAppend]] = {}
        if until_us is not None:
            self._find_timers(until_us, revive_timers=revive_timers)
        if not undelete:
            self._check_erased_timers(known)
        for partition, later in self._later.items():
            for entry in self._restored(partition):
                later.read_restored(entry)
        self.missing = sorted(gap for later in self._later.values() for gap in later.missing())
        if self.missing:
            self._check_groups(undelete=undelete)

    def _find_deletion(self, ids: list[str], stream: str) -> FoundDeletion:
        manifests = []
        for backup_id in ids[:-1]:
            with suppress(Corrupt):
                manifests.append(self._archive.manifest(backup_id))
        return find_deletion(self._archive, [*manifests, self._choose(ids, None)], stream)

    def _end_before(self, found: FoundDeletion) -> None:
        """End the deletion's partition by index, because entries can have the same timestamp."""
        end, index = LogEnd(), found.deletion.log_index
        for segment in self.manifest.logs[found.partition]:
            for entry in self._entries(segment) if segment.first <= index <= segment.end.index else ():
                if entry.index == index:
                    self._ends[found.partition] = end
                    if partial := appends_before(entry, found.deletion, found.stream):
                        self._partial[found.partition] = partial
                    return
                end = LogEnd.at(entry)
            end = segment.end

    def _point(self, until_us: int | None, rewind_groups: bool | None) -> RestorePoint:
        """The restore point for `_ends`. Unless those are the backup's own cut, consumer groups are rewound
        by a margin."""
        manifest = self.manifest
        ends = tuple(self._partial.get(p, end).index for p, end in enumerate(self._ends))
        if until_us is None:
            return RestorePoint(ends)
        if all(end.index == manifest.end(p).index for p, end in enumerate(self._ends)):
            point = RestorePoint(ends)
        else:
            no_cut = f"each partition ends at {rfc3339(until_us)} by its own timestamps"
            complete_us = (
                until_us if rewind_groups is False else self._complete_until(until_us, rewind_groups)
            )
            point = RestorePoint(ends, no_cut, horizon_us=max(0, complete_us - MARGIN_US))
        # The point is too early if a partition has no entry yet, or if no partition has an event.
        if 0 in ends or not (self.found or any(end.next_position > 1 for end in self._ends)):
            raise InvalidRequest(f"the backup begins after {rfc3339(until_us)}; pass a later time")
        if until_us > manifest.taken_us and not self.found:
            self.warnings.append(f"the backup was taken at {manifest.taken}, and holds nothing later")
        return point

    def _check_groups(self, *, undelete: bool) -> None:
        """Report the groups that need missing events, if retention waits for groups in those streams.
        Without `undelete`, this raises `InvalidRequest` (rule 129)."""
        history, end = self._policy_history, self._ends[partition_of(POLICY_STREAM, len(self._ends))]
        changes_before = sum(at_us <= end.timestamp_us for at_us, _ in history)
        since_point = history[max(0, changes_before - 1) :]  # the policies in force then, and all later

        def waits(stream: str) -> bool:
            policies = (policy_for(some, stream) for _, some in since_point)
            return any(policy and policy.wait_for_groups for policy in policies)

        existing = groups_in(entry for p in range(len(self._ends)) for entry in self._restored(p))
        groups: set[str] = set()
        for partition, later in self._later.items() if existing else ():
            missing = {}
            for stream, deleted, erased in later.missing():
                # With `undelete`, `erased` has the versions that were scavenged before the backup.
                spans = [span for span in (deleted, *(erased if undelete else ())) if span]
                if spans and waits(stream):
                    (first, _), (_, last) = spans[0], spans[-1]
                    missing[stream] = first, last
            if missing:
                groups |= groups_that_need(
                    existing, missing, self._restored(partition), self.point.horizon_us
                )
        problem = f"at that point, consumer group {_named([*groups])} had yet to handle events"
        if groups and not undelete:
            raise InvalidRequest(
                f"{problem} that were truncated later. Pass --undelete to restore those that the backup"
                " holds, and resume retention in the new cluster"
            )
        if groups:
            self.warnings.append(f"{problem} that the backup lacks. Their outputs may be missing")

    def _choose(self, ids: list[str], until_us: int | None) -> Manifest:
        """The oldest backup that reaches `until_us`, because the least of it was scavenged; otherwise the
        newest. Both its logs and its own time must reach that point, since either clock can be ahead."""
        if until_us is not None:
            chosen: Manifest | None = None
            for backup_id in ids:
                with suppress(Corrupt):
                    manifest = self._archive.manifest(backup_id)
                    if chosen and _may_be_dated_ahead(chosen, manifest):
                        self._passed_over = self._passed_over or chosen.id
                        chosen = None
                    if not chosen and min(_newest_us(manifest), manifest.taken_us) > until_us:
                        chosen = manifest
            if chosen:
                return chosen
        try:
            return self._archive.manifest(ids[-1])
        except Corrupt as error:
            raise Corrupt(f"{error.message}; {_ADVICE}") from None

    def _check_readable(self, until_us: int | None) -> None:
        """Raise `Archived` if needed files are in cold storage. Thawing takes hours, so all are reported at
        once."""
        # A segment is needed unless the previous one already ends after `until_us`.
        needed = [
            segment
            for log in self.manifest.logs
            for number, segment in enumerate(log)
            if until_us is None or not number or log[number - 1].end.timestamp_us <= until_us
        ]
        if archived := self._archive.archived(needed):
            problem = f"backup {self.manifest.id} needs {describe_archived(archived)}"
            if not all(file.readable_until for file in archived.values()):
                raise Archived(
                    f"{problem}. Restore them in the bucket (RestoreObject), and wait until that is"
                    " complete. `allsource backup list DEST --json` names them. Nothing was changed"
                )
            self.warnings.append(problem)

    def _end(self, partition: int, until_us: int | None) -> LogEnd:
        """The last entry of a partition that is not after `until_us`, or the gap that follows it."""
        log, end = self.manifest.logs[partition], LogEnd()
        if until_us is None:
            return self.manifest.end(partition)
        for segment in log:
            if segment.end.timestamp_us <= until_us:
                end = segment.end
                continue
            for entry in self._entries(segment):
                if entry.timestamp_us <= until_us or entry.kind == GAP:  # a gap may begin before that time
                    end = LogEnd.at(entry)
                if entry.timestamp_us > until_us:
                    break
            break
        return end

    def _complete_until(self, until_us: int, rewind_groups: bool | None) -> int:
        """The time up to which the restore omits nothing: `until_us`, unless a clock was ahead and dated
        earlier events after it. That raises `InvalidRequest` without `rewind_groups`, because a long rewind
        can store deleted outputs again."""
        complete_us, findings = until_us, dict[int, str]()
        for partition, end in enumerate(self._ends):
            for clock_us, dated_us in self._periods_ahead(partition, until_us):
                complete_us = min(complete_us, end.timestamp_us, clock_us)
                finding = f"at {rfc3339(clock_us)}, partition {partition} had reached {rfc3339(dated_us)}"
                # Keep one finding per minute, because one jump of a clock can affect all partitions.
                findings.setdefault(clock_us // _SKEW_US_MAX, finding)
        if not findings:
            return until_us
        problem = (
            f"a clock was wrong, so the restore may lack events that were written before"
            f" {rfc3339(until_us)}: {'; '.join(findings.values())}"
        )
        if not rewind_groups:
            problem += f"; {_PASSED_OVER.format(self._passed_over)}" if self._passed_over else ""
            raise InvalidRequest(
                f"{problem}. Restore a whole backup, or pass --rewind-groups so that consumer groups write"
                " their outputs again. If no group stored outputs in that period, pass --no-rewind-groups"
            )
        self.warnings.append(f"{problem}. Consumer groups are rewound to before that")
        return complete_us

    def _periods_ahead(self, partition: int, until_us: int) -> list[tuple[int, int]]:
        """Evidence that the first omitted entry was written earlier than its timestamp says, as `(clock's
        time, log's time)` pairs."""
        later = [each for each in self.manifest.logs[partition] if each.end.timestamp_us > until_us]
        if not later:
            return []
        first, taken_us = later[0], self.manifest.taken_us
        # `ahead` has the pairs that leaders recorded. `cut[0]` is the time at which a file was copied.
        periods = [(low, high) for segment in later for low, high in segment.ahead if until_us < high]
        copied_us = min(taken_us, first.cut[0]) if first.cut else taken_us
        if not periods and first.end.timestamp_us <= copied_us + _SKEW_US_MAX:
            return []
        next_us = next(each.timestamp_us for each in self._entries(first) if each.timestamp_us > until_us)
        # Release 0.4 records no such pairs, but an entry that is dated after its copy is evidence too.
        if next_us > copied_us + _SKEW_US_MAX:
            periods.append((copied_us, next_us))
        return [(low, high) for low, high in periods if low < next_us]

    def _is_scavenged(self, partition: int) -> bool:
        """Whether records after the restore point may have removed something from the entries before it."""
        end = self._ends[partition].index
        # `rewritten` is the first index that scavenging may have changed, or 0. `rewritten_as_of` is the
        # last index of a record that may have caused that.
        return any(
            0 < segment.rewritten <= end < segment.rewritten_as_of
            for segment in self.manifest.logs[partition]
        )

    def _find_timers(self, until_us: int, *, revive_timers: bool) -> None:
        """Work out the timer records that scavenging has removed. Without `revive_timers`, raises
        `InvalidRequest` if a cancelled timer may be pending again (rule 131)."""
        streams = []
        for partition in filter(self._is_scavenged, range(len(self._ends))):
            timers = self._scavenged_timers(partition, until_us, revive_timers=revive_timers)
            for stream, append, is_doubtful in timers.streams():
                self._timers.setdefault(partition, []).append(append)
                if is_doubtful and not revive_timers:
                    streams.append(stream)
        if streams:
            raise InvalidRequest(
                f"timers of {_named(streams)} may have been cancelled by that time, and would fire after"
                " the restore: their changes were scavenged before the backup copied them. Restore a whole"
                " backup (--backup without --until), or pass --revive-timers to accept that"
            )

    def _scavenged_timers(self, partition: int, until_us: int, *, revive_timers: bool) -> ScavengedTimers:
        """Read a partition's log twice: to find the scavenged timer records, and to reconstruct them."""
        end = self._ends[partition]
        timers, last = ScavengedTimers(end.index, end.timestamp_us, until_us), end.index
        for segment in self.manifest.logs[partition]:
            if segment.first > last:
                break
            last = max(last, segment.rewritten_as_of)
            try:
                for entry in self._entries(segment):
                    timers.find(entry)
            except (Corrupt, Archived):
                if segment.first <= end.index or (timers.lacks_records and not revive_timers):
                    raise
                break  # the restore does not need this file
        # `gaps` has the streams whose first timer record after the point lacks its predecessor.
        for entry in self._restored(partition) if timers.gaps else ():
            timers.read(entry)
        return timers

    def _check_erased_timers(self, known: list[Manifest]) -> None:
        """Raise `InvalidRequest` if a later timer barrier covers a timer that would be pending again. A
        barrier records that an erasure may apply to the timers that ended before it (rule 126)."""
        streams: list[str] = []
        for partition, later in self._later.items():
            if (barrier := later.barrier) is None:
                continue
            logs, end = (manifest.logs[partition] for manifest in known), self._ends[partition].index
            log = next(log for log in logs if any(segment.deletion >= barrier for segment in log))
            following = (
                entry
                for segment in log
                if segment.end.index > end
                for entry in self._entries(segment)
                if entry.index > end
            )
            timers = ErasedTimers(self._restored(partition), self._timer_records(partition))
            _, barrier_index = barrier
            streams += timers.streams(following, barrier_index)
        if streams:
            raise InvalidRequest(
                f"timers of {_named(streams)} ended after that point, and a later erasure or deletion may"
                " have covered their data. They would fire after the restore. Pass --undelete to accept"
                " that, and repeat the erasure or deletion in the new cluster"
            )

    def _manifests(self, later_ids: list[str]) -> list[Manifest]:
        """The manifest of the restored backup, and the readable ones of these backups."""
        known = [self.manifest]
        for backup_id in later_ids:
            try:
                known.append(self._archive.manifest(backup_id))
            except Corrupt as error:
                self.warnings.append(f"{error.message}, so deletions in that backup may be undone")
        return known

    def _later_deletions(self, known: list[Manifest], *, undelete: bool) -> dict[int, LaterDeletions]:
        """By partition, the deletions after the restore point that affect the result. Without `undelete`,
        raises `InvalidRequest` for one that the restore cannot repeat (rule 127)."""
        deleting = [
            partition
            for partition, end in enumerate(self._ends)
            if any(
                _deletes_after(segment, end) for manifest in known for segment in manifest.logs[partition]
            )
        ]
        scavenged = [partition for partition in range(len(self._ends)) if self._is_scavenged(partition)]
        if scavenged:
            self.warnings.append(
                "that time may lie in scavenged history, which lacks old positions of marks and consumer"
                " groups. They may return to an earlier state. A timer may be missing if it was both set"
                " and ended in scavenged history. With --revive-timers, one may be pending although it was"
                " cancelled"
            )
        if undelete:
            if deleting:
                earlier = ", possibly with earlier deletions from the same streams" if scavenged else ""
                self.warnings.append(
                    f"{_deleted_in(deleting)}. Those that the backup still holds are readable"
                    f" again{earlier}; repeat the deletions that still apply"
                )
            return {
                partition: self._read_later(partition, known[:1], undelete)
                for partition in deleting
                if partition in scavenged
            }
        by_partition = {partition: self._read_later(partition, known, undelete) for partition in deleting}
        history = self._policy_history if any(later.by_users for later in by_partition.values()) else []
        policies = tuple({policy.prefix: policy for _, some in history for policy in some}.values())
        # Only truncations can be repeated, and a user's only in a stream that has had a policy.
        # `later.by_users` has the streams from which a user has deleted.
        if by_users := [
            partition
            for partition, later in by_partition.items()
            if not (later.only_truncates and all(policy_for(policies, each) for each in later.by_users))
        ]:
            raise InvalidRequest(
                f"{_deleted_in(by_users)}, and the restore would make them readable again. Pass --undelete"
                " to accept that"
            )
        return by_partition

    def _read_later(self, partition: int, manifests: list[Manifest], undelete: bool) -> LaterDeletions:
        """Read a partition's entries after the point: in the restored backup up to its last deletion, and
        in newer backups only the files with deletions."""
        later, end = LaterDeletions(partition, len(self._ends), undelete=undelete), self._ends[partition]
        own = self.manifest.logs[partition]
        last = max((segment.end.index for segment in own if _deletes_after(segment, end)), default=0)
        following = [segment for segment in own if end.index < segment.end.index <= last]
        newer = [
            segment
            for each in manifests
            for segment in each.logs[partition]
            if _deletes_after(segment, end)
        ]
        for segment in dict.fromkeys([*following, *newer]):
            is_same_backup = segment in following
            for entry in self._entries(segment):
                if (entry.timestamp_us, entry.index) > (end.timestamp_us, end.index):
                    later.read_later(entry, is_same_backup=is_same_backup)
        return later

    @cached_property
    def _policy_history(self) -> list[tuple[int, Policies]]:
        """Each set of policies that the cluster has had, with its timestamp. Rules 127 and 129 depend on
        them."""
        return [
            (entry.timestamp_us, StoredPolicies.of(event).policies)
            for segment in self._newest.logs[partition_of(POLICY_STREAM, len(self._newest.logs))]
            for entry in self._entries(segment)
            for event in entry.events(POLICY_STREAM)
        ]

    @property
    def highest_copy(self) -> int:
        """The highest replica number in the backup."""
        return max(segment.highest_copy for segment in self.manifest.segments())

    def _segments(self, partition: int) -> list[Segment]:
        return [
            segment
            for segment in self.manifest.logs[partition]
            if segment.first <= self.point.ends[partition]
        ]

    def _restored(self, partition: int) -> Iterator[Entry]:
        for segment in self._segments(partition):
            yield from self._up_to_point(partition, segment)

    def _up_to_point(self, partition: int, segment: Segment) -> Iterator[Entry]:
        end, partial = self.point.ends[partition], self._partial.get(partition)
        for entry in takewhile(lambda entry: entry.index <= end, self._entries(segment)):
            yield partial if partial and entry.index == end else entry

    def _entries(self, segment: Segment) -> Iterator[Entry]:
        try:
            yield from self._archive.entries(segment)
        except Corrupt as error:
            raise Corrupt(f"{error.message}; {_ADVICE}") from None

    # -- `Restore`

    def _inputs(self) -> list[str]:
        """Texts that identify what is restored, which must be equal on all nodes and when a restore
        resumes."""
        timers = [
            f"{partition}: {len(records)} timer records" for partition, records in self._timers.items()
        ]
        # The streams that may have had more versions than their restored parts show.
        extended = [stream for later in self._later.values() for stream in later.extended()]
        partial = [f"{partition}: {len(each.appends)} appends" for partition, each in self._partial.items()]
        return [self.manifest.id, *map(repr, self.missing), *timers, *extended, *partial]

    def _timer_records(self, partition: int) -> list[NewAppend]:
        return self._timers.get(partition, [])

    def _deletions(self, partition: int, event_ids: Iterator[bytes]) -> Iterator[NewAppend]:
        if partition in self._later:
            yield from self._later[partition].appends(event_ids)

    def _term(self, partition: int) -> int:
        return self.manifest.end(partition).term

    def _stored_events(self, partition: int) -> int:
        return self.manifest.end(partition).next_position - 1

    def _committed(self, partition: int, after: Entry | None) -> Iterator[list[Entry]]:
        """The entries to write after `after`, with placeholders filled in, in batches."""
        last, total = self.point.ends[partition], max(1, self.manifest.events)
        written = after.index if after else 0
        self._events_read += after.next_position - 1 if after else 0
        for segment in self._segments(partition):
            if min(segment.end.index, last) <= written:
                continue
            needed = self._up_to_point(partition, segment)
            later = self._later.get(partition)
            filled = chain.from_iterable(map(later.filled, needed)) if later else needed
            entries = (entry for entry in filled if entry.index > written)
            while batch := list(islice(entries, _ENTRIES_AT_ONCE)):
                events = sum(entry.count for entry in batch)
                self._events_read += events
                self._progress(events, self._events_read / total)
                yield batch


def _named(streams: list[str]) -> str:
    more = f" and {len(streams) - _STREAMS_NAMED:,} more" if streams[_STREAMS_NAMED:] else ""
    return ", ".join(map(repr, sorted(streams)[:_STREAMS_NAMED])) + more


def _may_be_dated_ahead(earlier: Manifest, later: Manifest) -> bool:
    """Whether the earlier backup's time may be too late: a clock has since shown an earlier time."""
    return earlier.taken_us > later.taken_us or any(
        clock_us < earlier.taken_us
        for old, log in zip(earlier.logs, later.logs, strict=False)
        for clock_us, _ in periods_in(log) - periods_in(old)
    )


def _newest_us(manifest: Manifest) -> int:
    return max(manifest.end(partition).timestamp_us for partition in range(len(manifest.logs)))


def _deletes_after(segment: Segment, end: LogEnd) -> bool:
    """Whether the segment's last deletion record follows `end`."""
    return segment.deletion > (end.timestamp_us, end.index)


def _deleted_in(partitions: list[int]) -> str:
    return f"events were deleted or erased after that point, in partition {ranges(partitions)}"
