"""Whether a node knows that its users are current (rule 61).

Each heartbeat reports the revision that its sender has applied and stored. A command waits until a majority
of each *electorate* reports its revision. A node that hears a majority of either one, and no newer
revision, has therefore missed no such command.
"""

from collections.abc import Collection, Sequence
from typing import NamedTuple

from allsource.cluster.membership.changes import is_awaited
from allsource.cluster.membership.cluster_map import ClusterMap

OWN_FILE = 0
"""The report of a node that follows only its own file, or has none."""
NOT_STORED = 1
"""The report of a node that knows no revision yet."""

type Electorates = Sequence[Collection[str]]


def electorates_of(present: ClusterMap) -> Electorates:
    """The members, and the voters of the control partition. Either can outlast the loss of the other."""
    members = [member.id for member in present.members if not is_awaited(member)]
    return members, present.nodes_of(present.control)


class Report(NamedTuple):
    """What a node says about its users."""

    revision: int
    digest: int
    """`Users.digest`."""
    heard_us: int = 0


class Confirmation:
    """The reports of one node and its peers. A report counts for `lease_us`."""

    def __init__(self, node_id: str, lease_us: int) -> None:
        self._node_id = node_id
        self._lease_us = lease_us
        self._reports: dict[str, Report] = {}
        self._confirmed_until_us = 0
        self.own = Report(NOT_STORED, 0)

    def record(self, peer: str, report: Report) -> None:
        """Handle a peer's heartbeat."""
        self._reports[peer] = report

    def peers(self, now_us: int) -> dict[str, Report]:
        """The reports that count."""
        return {
            node: each for node, each in self._reports.items() if now_us < each.heard_us + self._lease_us
        }

    def holds(self, now_us: int) -> bool:
        """Whether the latest `renew` has confirmed the users for this time."""
        return now_us < self._confirmed_until_us

    def renew(self, electorates: Electorates, now_us: int) -> None:
        """Extend the confirmation as far as the reports allow."""
        if self.is_behind(now_us):
            return
        heard = {node: each.heard_us for node, each in self.peers(now_us).items()} | {self._node_id: now_us}
        for nodes in electorates:
            times = sorted((heard[node] for node in nodes if node in heard), reverse=True)
            if len(times) > len(nodes) // 2:
                until_us = times[len(nodes) // 2] + self._lease_us
                self._confirmed_until_us = max(self._confirmed_until_us, until_us)

    def is_behind(self, now_us: int) -> bool:
        """Whether a peer has a newer revision."""
        return any(each.revision > self.own.revision for each in self.peers(now_us).values())

    def lagging(self, revision: int, now_us: int) -> list[str]:
        """The nodes that were heard in the last fifth of a lease, and have not applied this revision."""
        reports = self.peers(now_us + self._lease_us * 4 // 5) | {self._node_id: self.own}
        return [node for node, each in reports.items() if each.revision < revision]

    def is_in_force(self, revision: int, electorates: Electorates) -> bool:
        """Whether every node has this revision, or will lose its confirmation."""
        reports = self._reports | {self._node_id: self.own}
        have = {node for node, each in reports.items() if each.revision >= revision}
        return all(len(have.intersection(nodes)) > len(nodes) // 2 for nodes in electorates)

    def following_files(self, now_us: int) -> list[str]:
        """The running peers that follow only their own files (rule 62)."""
        return [node for node, each in self.peers(now_us).items() if each.revision == OWN_FILE]

    def disagreeing(self, now_us: int) -> list[str]:
        """The running peers whose users are different, and not older."""
        own = self.own
        peers = self.peers(now_us).items()
        return [node for node, each in peers if each.digest != own.digest and each.revision >= own.revision]
