"""For how long no running member has heard from a node (rule 52).

Each member counts that time by its own clock, and reports the count in its heartbeats. A count starts again
whenever the member hears the node, or learns that another one does. The cluster's figure is the median of
the counts, so a member that has just restarted delays no repair, and one that was cut off hastens none.

A count also starts again when the node starts on an empty data directory. So the operator can stop that
node to put its old directory back, and no replica moves meanwhile.
"""

from collections.abc import Collection, Mapping
from statistics import median_low
from typing import NamedTuple

from allsource.cluster.membership.cluster_map import Member
from allsource.storage.model.packing import Natural

HEARD_BY_A_PEER = 0
"""Reported in place of a count: the sender does not hear the node, but one of its peers does."""
_FIRST_COUNT_US = 1
"""A count starts above `HEARD_BY_A_PEER`. Otherwise two members would take each other's new count for news
of the node, and restart their own for ever."""
EMPTY_STARTS_MAX = 3
"""So many starts on an empty directory restart a count. A crash loop must not prevent the repair."""


class RepairReport(NamedTuple):
    """What a member's heartbeats contribute to the decisions about lost nodes."""

    reassign_after_us: Natural
    """The sender's setting; 0 for `never`."""
    unheard: tuple[tuple[str, Natural], ...] = ()
    """Each member that the sender does not hear, with its count in microseconds or `HEARD_BY_A_PEER`."""


class Absences:
    """One member's counts."""

    def __init__(self) -> None:
        self._silent_us: dict[tuple[str, str], int] = {}
        """The counts of the nodes that neither this member nor a peer hears. The key includes the data
        directory, so `cluster replace` starts the count again."""
        self._empty_starts: dict[tuple[str, str], tuple[int, int]] = {}
        """By key of a count: the node's starts on an empty directory, and how long the last one has run."""

    def advance(
        self, unheard: Collection[Member], reports: Collection[RepairReport], elapsed_us: int
    ) -> tuple[tuple[str, int], ...]:
        """Count on for the members that this one does not hear, and return `RepairReport.unheard`.
        `reports` are those of the peers that it hears."""
        counts = [dict(report.unheard) for report in reports] if unheard else []
        before, self._silent_us = self._silent_us, {}
        for member in unheard:
            key = member.id, member.replica_id
            if any(member.id not in count for count in counts):
                continue  # a peer hears it
            is_heard_indirectly = any(count[member.id] == HEARD_BY_A_PEER for count in counts)
            starts = is_heard_indirectly or key not in before
            self._silent_us[key] = _FIRST_COUNT_US if starts else before[key] + elapsed_us
        self._empty_starts = {
            key: each for key, each in self._empty_starts.items() if key in self._silent_us
        }
        return tuple((m.id, self._silent_us.get((m.id, m.replica_id), HEARD_BY_A_PEER)) for m in unheard)

    def runs_empty(self, member: Member, running_us: int) -> None:
        """A node at the member's address reports that it has run on an empty directory for so long."""
        if (key := (member.id, member.replica_id)) not in self._silent_us:
            return
        starts, previous_us = self._empty_starts.get(key, (0, 0))
        if not starts or running_us < previous_us:
            starts += 1
            if starts <= EMPTY_STARTS_MAX:
                self._silent_us[key] = min(self._silent_us[key], max(_FIRST_COUNT_US, running_us))
        self._empty_starts[key] = starts, running_us


def silences(reports: Mapping[str, RepairReport]) -> dict[str, int]:
    """The nodes that neither these members nor their peers hear, each with the microseconds since then."""
    counts = [dict(report.unheard) for report in reports.values()]
    return {
        node: median_low([count[node] for count in counts])
        for node in counts[0]
        if all(count.get(node, HEARD_BY_A_PEER) != HEARD_BY_A_PEER for count in counts)
    }


def unreachable(reports: Mapping[str, RepairReport]) -> set[str]:
    """The members that report, but do not hear most of the others that do, as behind a firewall."""
    return {
        node
        for node, report in reports.items()
        if 2 * sum(other in reports for other, _ in report.unheard) >= len(reports)
    }
