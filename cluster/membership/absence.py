"""For how long no running member has heard from a node (rule 52).

Each member counts that time by its own clock, and reports the count in its heartbeats. A count starts again
whenever the member hears the node, or learns that another one does. The cluster's figure is the median of
the counts, so a member that has just restarted delays no repair, and one that was cut off hastens none.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from statistics import median_low
from typing import NamedTuple

from allsource.cluster.membership.cluster_map import Member
from allsource.storage.model.packing import Natural


class RepairReport(NamedTuple):
    """What a member's heartbeats contribute to the decisions about lost nodes."""

    reassign_after_us: Natural
    """The sender's setting; 0 for `never`."""
    unheard: tuple[tuple[str, Natural], ...] = ()
    """Each member that the sender does not hear, with its count in microseconds: 0 if a peer hears it."""


class Absences:
    """One member's counts."""

    def __init__(self) -> None:
        self._silent_us: dict[tuple[str, str], int] = {}
        """By node and data directory: `cluster replace` starts the count again."""

    def advance(
        self, unheard: Collection[Member], reports: Collection[RepairReport], elapsed_us: int
    ) -> tuple[tuple[str, int], ...]:
        """Count on for the members that this one does not hear, and return `RepairReport.unheard`.
        `reports` are those of the peers that it hears."""
        counts = [dict(report.unheard) for report in reports] if unheard else []
        before, self._silent_us = self._silent_us, {}
        for member in unheard:
            key = member.id, member.replica_id
            reported = {count.get(member.id) for count in counts}
            if None in reported:
                self._silent_us[key] = 0
            elif 0 in reported or not before.get(key):
                self._silent_us[key] = 1  # not 0, or two members would keep each other at 0 for ever
            else:
                self._silent_us[key] = before[key] + elapsed_us
        return tuple((node, silent_us) for (node, _), silent_us in self._silent_us.items())


def silences(reports: Mapping[str, RepairReport]) -> dict[str, int]:
    """The nodes that neither these members nor their peers hear, each with the microseconds since then."""
    counts = [dict(report.unheard) for report in reports.values()]
    return {
        node: median_low([count[node] for count in counts])
        for node in counts[0]
        if all(count.get(node) for count in counts)
    }


def unreachable(reports: Mapping[str, RepairReport]) -> set[str]:
    """The members that report, but do not hear most of the others that do, as behind a firewall."""
    return {
        node
        for node, report in reports.items()
        if 2 * sum(other in reports for other, _ in report.unheard) >= len(reports)
    }
