"""Where a restore ends each partition's log, and what it does to consumer groups.

A consistent *cut* is the commit index of every partition at one instant. If the checkpoints record one,
every log ends there, and the result is a state that the cluster really had.

Without one, every log ends at its last committed entry, so the logs end at different times. Suppose that
a group handles an event of partition 0 at 10:03, and writes its output to partition 1, whose log ends at
10:00. The output is lost, but the group's position may be past the event. The restore therefore finds
a *horizon*, a time up to which all logs are complete, and moves each position back to where it was then.
This relies on timestamps. It cannot remove an effect whose cause is lost.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

import msgspec

from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.clock import AHEAD_MAX_US
from allsource.storage.model.entry import Append, Entry, Mark, NewAppend, with_deletions
from allsource.storage.model.log import PartitionState, PartitionWrite
from allsource.storage.model.recovery.forced import committed_append
from allsource.storage.model.stream_names.groups import (
    deleted_mark,
    mark_of_group,
    owner_of_mark,
    sets_position,
)
from allsource.storage.model.timer_state.timer_records import COUNT_MARK, timers_in

MARGIN_US = 2_000_000
"""The safety margin for each source of error in a time: clock skew, a follower's lag, and the delay between
a checkpoint's snapshot and its timestamp."""
AHEAD_MARKS = "clock:ahead/"


class Moment(NamedTuple):
    """A point in one partition's log. The time sorts first, because a forced recovery reuses indexes."""

    timestamp_us: int
    log_index: int


class PeriodAhead(NamedTuple):
    """A log's timestamps had already reached `log_us` when a clock showed `clock_us`."""

    clock_us: int
    log_us: int


class LogSummary(NamedTuple):
    """One partition's log in one checkpoint."""

    commit: int
    commit_us: int
    """The timestamp of the last committed entry."""
    events: int
    """The number of committed events."""
    last_index: int
    voters: int


class RestoreSource(NamedTuple):
    """One checkpoint."""

    node: str
    name: str
    """Checkpoints of one name are one backup, even if several commands made them."""
    cut: Sequence[int] | None
    taken_us: int
    """When it was taken; 0 if that is unknown."""
    newest_us: int
    """The newest timestamp in any of its logs."""
    logs: Mapping[int, LogSummary]
    """By partition, the logs with committed entries."""

    @property
    def snapshot_us(self) -> int:
        """The checkpoint shows the node as it was at this time or later."""
        return max(self.unless_ahead(self.newest_us), self.taken_us - MARGIN_US)

    def unless_ahead(self, timestamp_us: int) -> int:
        """The timestamp, or 0 if it is later than the checkpoint itself, and so comes from a wrong
        clock."""
        return 0 if 0 < self.taken_us < timestamp_us - MARGIN_US else timestamp_us


class RestorePoint(NamedTuple):
    """What to restore."""

    ends: tuple[int, ...]
    """The last log index of each partition."""
    no_cut: str = ""
    """Why the ends are not a consistent cut; empty if they are."""
    horizon_us: int | None = None
    """Consumer groups return to this time. None: they keep their positions."""


def choose_restore_point(
    sources: Sequence[RestoreSource], partitions: int, *, all_events: bool
) -> RestorePoint:
    """The newest cut of the newest backup, if it is usable and `all_events` is not set; else the longest
    logs. Each partition must be in at least one source."""
    longest = tuple(
        max(source.logs[p].commit for source in sources if p in source.logs) for p in range(partitions)
    )
    # Cuts are states of one cluster at different instants, so their sums order them.
    cuts = sorted(
        (sum(candidate.cut), candidate.name, tuple(candidate.cut))
        for candidate in sources
        if candidate.cut and len(candidate.cut) == partitions
    )

    def without_cut(reason: str) -> RestorePoint:
        return RestorePoint(longest, reason, _horizon(sources, longest))

    def unreached_partitions(cut: Sequence[int]) -> list[int]:
        return [partition for partition, index in enumerate(cut) if index > longest[partition]]

    if not cuts:
        return without_cut("the checkpoints contain no cut")
    _, backup, newest_cut = cuts[-1]
    usable = [cut for _, name, cut in cuts if name == backup and not unreached_partitions(cut)]
    if not usable:
        short = ", ".join(map(str, unreached_partitions(newest_cut)))
        return without_cut(
            f"no checkpoint reaches the cut of {backup!r} in partition {short}; name one of every node"
        )
    cut = usable[-1]
    if cut == longest:
        return RestorePoint(cut)
    if all_events:
        return without_cut("all events were asked for")
    if newer := [source.name for source in sources if source.name != backup and _exceeds(source, cut)]:
        return without_cut(
            f"the checkpoint {min(newer)!r} has events after the cut of {backup!r}; omit it to use the cut"
        )
    return RestorePoint(cut)


def _exceeds(source: RestoreSource, cut: Sequence[int]) -> bool:
    return any(log.commit > cut[partition] for partition, log in source.logs.items())


def _horizon(sources: Sequence[RestoreSource], ends: Sequence[int]) -> int | None:
    """The time to which groups are rewound. None if no log has an entry after the time up to which all are
    complete."""
    complete_us = min(_complete_until(sources, partition, end) for partition, end in enumerate(ends))
    newest_us = max(log.commit_us for source in sources for log in source.logs.values())
    return complete_us - MARGIN_US if newest_us > complete_us else None


def _complete_until(sources: Sequence[RestoreSource], partition: int, end: int) -> int:
    """A time before which the partition committed nothing after the index `end`."""
    copies = [(source, source.logs[partition]) for source in sources if partition in source.logs]
    longest = [(source, log) for source, log in copies if log.commit == end]
    quorum = max(log.voters for _, log in longest) // 2 + 1
    # No later entry was committed while a quorum of the logs ended here.
    ended: dict[str, int] = {}  # by node, the latest time at which its log had nothing after `end`
    for source, log in copies:
        if log.last_index <= end:
            ended[source.node] = max(source.snapshot_us, ended.get(source.node, 0))
    if len(ended) >= quorum:
        until_us = sorted(ended.values())[-quorum]
    else:  # these logs may be followers', which lag
        until_us = min(source.snapshot_us for source, _ in longest) - MARGIN_US
    return max(until_us, *(source.unless_ahead(log.commit_us) for source, log in longest))


def ahead_mark(newest_us: int, now_us: int) -> Mark | None:
    """The mark with which a leader records that its log's timestamps are ahead of its clock; None if they
    are not. Its position is the clock's time. `restore --until` learns from it that those timestamps are
    unreliable."""
    if newest_us <= now_us + AHEAD_MAX_US:
        return None
    return Mark(f"{AHEAD_MARKS}{newest_us // 1_000_000}", max(now_us, 1), 0)


def periods_ahead(entries: Iterable[Entry]) -> Iterator[PeriodAhead]:
    """Yield a period for each `ahead_mark`. There is one mark per second of the log's time, so that time is
    rounded up."""
    for entry in entries:
        for append in entry.appends:
            for mark in append.marks:
                if mark.name.startswith(AHEAD_MARKS):
                    yield PeriodAhead(mark.position, (entry.timestamp_us // 1_000_000 + 1) * 1_000_000)


class GroupRewind(msgspec.Struct):
    """Reads one partition's log, and finds the marks that return its consumer groups to the horizon."""

    _horizon_us: int | None
    _groups: dict[str, tuple[int, Mark]] = {}
    """By group: its lowest position since the horizon, and its newest mark."""
    _is_scavenged: bool = False

    def read(self, entries: Sequence[Entry]) -> None:
        """Follow the groups' marks through the next entries."""
        if self._horizon_us is not None:
            for entry in entries:
                # Every entry that scavenging has rewritten has the format flag `needs_deletions`.
                self._is_scavenged |= entry.needs_deletions
                for append in entry.appends:
                    self._track_positions(
                        append.marks, is_after_horizon=entry.timestamp_us > self._horizon_us
                    )

    def _track_positions(self, marks: Sequence[Mark], *, is_after_horizon: bool) -> None:
        """Follow each group's position up to the horizon. After it, keep the lowest, because a reset may
        move a group back."""
        for mark in marks:
            group = owner_of_mark(mark.name)
            if mark.name != mark_of_group(group):
                continue
            if any(other.name == deleted_mark(group) for other in marks):
                self._groups.pop(group, None)  # the group has no position until it begins
            elif is_after_horizon and group in self._groups:
                lowest, _ = self._groups[group]
                self._groups[group] = min(lowest, mark.position), mark
            elif is_after_horizon and self._is_scavenged and not sets_position(marks):
                # The position at the horizon is lost, so the group starts over. A scavenged log may lack
                # all earlier moves of a mark, even the one that began the group. A claim, reset or
                # skip (`sets_position`) may itself be that beginning.
                self._groups[group] = 0, mark
            else:
                self._groups[group] = mark.position, mark

    def positions(self) -> dict[str, int]:
        """By group, the position from which it continues."""
        return {group: position for group, (position, _) in self._groups.items()}

    def marks(self) -> dict[str, Mark]:
        """By group, the mark to append. A mark moves back only with a higher generation."""
        return {
            group: Mark(newest.name, position, min(newest.generation + 1, NUMBER_MAX))
            for group, (position, newest) in sorted(self._groups.items())
            if position < newest.position
        }


class RestoredTimers(msgspec.Struct):
    """Reads one partition's log, and counts its pending timers. Scavenging may have removed the mark that
    counted them at the restore point, because a later one superseded it."""

    _pending: dict[str, int] = {}
    """By the mark of each stream that has any."""
    _counted: Mark = Mark(COUNT_MARK, 0, 0)

    @property
    def pending(self) -> int:
        """How many timers are pending."""
        return sum(self._pending.values())

    def read(self, entries: Sequence[Entry]) -> None:
        """Count the timers in the next entries. Raises `Corrupt`."""
        # Every entry with a timer record has the format flag `needs_deletions`.
        self.add(append for entry in with_deletions(entries) for append in entry.appends)

    def add(self, appends: Iterable[Append]) -> None:
        """Count the timers in the next appends. Raises `Corrupt`."""
        for append in appends:
            for name, content in append.timers:
                self._pending.pop(name, None)
                if count := len(timers_in(content).pending):
                    self._pending[name] = count
            self._counted = next((mark for mark in append.marks if mark.name == COUNT_MARK), self._counted)

    def marks(self) -> tuple[Mark, ...]:
        """The mark that corrects the log's count of pending timers, if it is wrong."""
        _, count, generation = self._counted
        return () if count == self.pending else (Mark(COUNT_MARK, self.pending, generation + 1),)


def moving_marks(state: PartitionState, marks: tuple[Mark, ...]) -> PartitionWrite:
    """The write that appends and commits these marks, in a log that no node has open."""
    return committed_append(state, NewAppend(Append((), marks), ()))
