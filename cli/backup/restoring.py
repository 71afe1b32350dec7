"""Chooses the backup and the point that `allsource restore DEST` returns to, and reads the logs."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import islice, takewhile

from allsource.cli.backup.archive import Archive
from allsource.cli.backup.manifest import LogEnd, Manifest, Segment
from allsource.cli.numbers import ranges
from allsource.storage.files.format import Format
from allsource.storage.model.entry import GAP, Entry
from allsource.storage.model.errors import Corrupt, InvalidRequest
from allsource.storage.model.restore_point import MARGIN_US, RestorePoint
from allsource.storage.model.times import as_microseconds, read_time, rfc3339
from allsource.storage.rocksdb.restoring import Restore

_ENTRIES_AT_ONCE = 1000
_ADVICE = "`allsource backup verify` shows which backups are intact, and --backup selects one"


class BackupRestore(Restore):
    """The restore of one backup: by default the newest, or the oldest that reaches `until_us`."""

    def __init__(
        self,
        archive: Archive,
        *,
        backup_id: str | None,
        until_us: int | None,
        undelete: bool,
        progress: Callable[[int, float | None], None],
    ) -> None:
        """Changes nothing. Raises `InvalidRequest` for a point that cannot or must not be restored, and
        `Corrupt`."""
        self._archive = archive
        self._progress = progress
        self._events_read = 0
        self.warnings: list[str] = []
        ids = archive.complete(backup_id)
        if backup_id is None and (lost := archive.lost()):
            raise Corrupt(f"the manifest of the newest backup, {lost[-1]}, is missing; {_ADVICE}")
        self.manifest = manifest = self._choose([backup_id] if backup_id else ids, until_us)
        partitions = range(len(manifest.logs))
        self.source = Format(manifest.cluster_id, "", "", len(partitions), manifest.taken)
        self.origin = f"backup {manifest.id} of cluster {manifest.cluster_id!r}"
        self._ends = [self._end(partition, until_us) for partition in partitions]
        ends = tuple(end.index for end in self._ends)
        if until_us is None or ends == tuple(manifest.end(partition).index for partition in partitions):
            self.point = RestorePoint(ends)
        else:
            no_cut = f"each partition ends at {rfc3339(until_us)} by its own timestamps"
            self.point = RestorePoint(ends, no_cut, until_us - MARGIN_US)
        if until_us is not None and (0 in ends or all(end.next_position == 1 for end in self._ends)):
            raise InvalidRequest(f"the backup begins after {rfc3339(until_us)}; pass a later time")
        if until_us is not None and until_us > as_microseconds(read_time(manifest.taken)):
            self.warnings.append(f"the backup was taken at {manifest.taken}, and holds nothing later")
        self._check_deletions([one for one in ids if one > manifest.id], undelete=undelete)
        archive.check_present([one for p in partitions for one in self._segments(p)], _ADVICE)

    def _choose(self, ids: list[str], until_us: int | None) -> Manifest:
        """An older backup is preferred for a point in time, because less of it was scavenged."""
        if until_us is not None:
            for backup_id in ids[:-1]:
                with suppress(Corrupt):
                    if _newest_us(manifest := self._archive.manifest(backup_id)) > until_us:
                        return manifest
        try:
            return self._archive.manifest(ids[-1])
        except Corrupt as error:
            raise Corrupt(f"{error.message}; {_ADVICE}") from None

    def _end(self, partition: int, until_us: int | None) -> LogEnd:
        """The last entry of a partition that is not after `until_us`."""
        log, end = self.manifest.logs[partition], LogEnd()
        if until_us is None:
            return self.manifest.end(partition)
        is_in_gap = False
        for segment in log:
            if segment.end.timestamp_us <= until_us:
                end = segment.end
                continue
            for entry in self._entries(segment):
                if entry.timestamp_us > until_us:
                    is_in_gap = entry.kind == GAP  # it may stand for entries before that time too
                    break
                end = LogEnd.at(entry)
            break
        self._check_scavenged(partition, end.index, end.index + is_in_gap)
        return end

    def _check_scavenged(self, partition: int, end: int, needed: int) -> None:
        """Refuse or warn if records after `end` may have removed something from the entries to `needed`."""
        log = self.manifest.logs[partition]
        as_of = max((one.rewritten_as_of for one in log if 0 < one.rewritten <= needed), default=0)
        if as_of <= end:
            return
        if any(one.first <= as_of and one.deletion[1] > end for one in log):
            raise InvalidRequest(
                f"that time lies in scavenged history: in partition {partition}, backup {self.manifest.id}"
                " may lack events that were deleted later. Pass a later time, or restore a whole backup"
                " (--backup ID)"
            )
        warning = (
            "that time lies in scavenged history, which lacks old positions of marks and consumer groups."
            " They may return to an earlier position, or to the beginning"
        )
        if warning not in self.warnings:
            self.warnings.append(warning)

    def _check_deletions(self, later_ids: list[str], *, undelete: bool) -> None:
        """Refuse to undo deletions that the archive knows of, unless that is asked for."""
        known = [self.manifest]
        for backup_id in later_ids:
            try:
                known.append(self._archive.manifest(backup_id))
            except Corrupt as error:
                self.warnings.append(f"{error.message}, so deletions in that backup may be undone")
        undone = sorted(
            {
                partition
                for manifest in known
                for partition, (log, end) in enumerate(zip(manifest.logs, self._ends, strict=True))
                if any(one.deletion > (end.timestamp_us, end.index) for one in log)
            }
        )
        if undone:
            found = f"events were deleted or erased after that point, in partition {ranges(undone)}"
            if not undelete:
                raise InvalidRequest(
                    f"{found}, and the restore would make them readable again. Pass --undelete to accept"
                    " that"
                )
            self.warnings.append(f"{found}. They are readable again; repeat the deletions that still apply")

    @property
    def highest_copy(self) -> int:
        """The highest replica number in the backup."""
        return max(segment.highest_copy for segment in self.manifest.segments())

    def _segments(self, partition: int) -> list[Segment]:
        return [one for one in self.manifest.logs[partition] if one.first <= self.point.ends[partition]]

    def _entries(self, segment: Segment) -> Iterator[Entry]:
        try:
            yield from self._archive.entries(segment)
        except Corrupt as error:
            raise Corrupt(f"{error.message}; {_ADVICE}") from None

    # -- `Restore`

    def _inputs(self) -> list[str]:
        return [self.manifest.id]

    def _term(self, partition: int) -> int:
        return self.manifest.end(partition).term

    def _stored_events(self, partition: int) -> int:
        return self.manifest.end(partition).next_position - 1

    def _committed(self, partition: int) -> Iterator[list[Entry]]:
        last, total = self.point.ends[partition], max(1, self.manifest.events)
        for segment in self._segments(partition):
            entries = takewhile(lambda entry: entry.index <= last, self._entries(segment))
            while batch := list(islice(entries, _ENTRIES_AT_ONCE)):
                events = sum(entry.count for entry in batch)
                self._events_read += events
                self._progress(events, self._events_read / total)
                yield batch


def _newest_us(manifest: Manifest) -> int:
    return max(manifest.end(partition).timestamp_us for partition in range(len(manifest.logs)))
