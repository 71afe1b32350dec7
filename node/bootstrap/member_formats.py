"""Keeps records away from members that cannot read their log format.

Until a store has deletions, a node of release 0.2 may be a member, and blocks all deletion. From then on,
such a node is refused instead. Labels do the same with release 0.3, and archived erasures with
0.4. What each member could read at its
newest known start is stored, so a member that is down blocks nothing if it was upgraded before it stopped.

The log format also identifies the releases that allow only 15 members and know no `processes`, so a
cluster with either excludes them in the same way.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress

import msgspec
from structlog.typing import FilteringBoundLogger

from allsource.cluster.membership.changes import is_awaited
from allsource.cluster.membership.cluster_map import Member
from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.protocol.incarnations import Start
from allsource.cluster.protocol.log_formats import FormatReport, Reports, read_reports
from allsource.cluster.protocol.requests import ClusterView, DescribeCluster
from allsource.node.bootstrap.join_state import Bootstrap
from allsource.node.replica.exit import ending_on_failure
from allsource.node.requests.internal import PendingResult
from allsource.node.requests.routing.forwarding import Peers
from allsource.storage.interface import Storage
from allsource.storage.model.deletion.deletions import RANGES_MAX
from allsource.storage.model.entry import (
    FORMAT,
    FORMAT_WITH_ARCHIVES,
    FORMAT_WITH_DELETIONS,
    FORMAT_WITH_LABELS,
)
from allsource.storage.model.errors import Unavailable, UpgradeRequired

ASK_TIMEOUT_MS = 1_000
OLD_NODES_MAX = 15
"""The most members that releases 0.2 and 0.3 allow."""
_KEY = "log_formats"
_FEATURES = {
    "has_deletions": FORMAT_WITH_DELETIONS,
    "has_format_4": FORMAT_WITH_LABELS,
    "has_format_5": FORMAT_WITH_ARCHIVES,
}
"""The log format for each flag of a store, and of a node's status."""


class MemberFormats:
    """A node's implementation of `UpgradeGate`, and of `cluster.protocol.log_formats.FormatCheck`."""

    def __init__(self, bootstrap: Bootstrap, store: Storage, log: FilteringBoundLogger) -> None:
        self._bootstrap = bootstrap
        self._store = store
        self._log = log
        self._me = me = store.identity
        self._known = read_reports(msgspec.json.decode(store.get_meta(_KEY) or b"{}"))
        self._known[me.replica_id] = FormatReport(me.incarnation, store.log_format_max)
        self._polled_format = self._stored_format()

    def deletion_refusal(self) -> UpgradeRequired | None:
        """Why this node must not write a record of log format 3 now, or None if it may."""
        return self._refusal(FORMAT_WITH_DELETIONS, "deletion", "removed")

    def format_4_refusal(self, feature: str) -> UpgradeRequired | None:
        """Why this node must not accept an append with a feature of log format 4 now, or None if it may."""
        return self._refusal(FORMAT_WITH_LABELS, f"an append with {feature}", "written")

    def archive_refusal(self) -> UpgradeRequired | None:
        """Why this node must not write a record of log format 5 now, or None if it may."""
        what = f"erasing a group's stored errors, or more than {RANGES_MAX} separate ranges of a stream"
        return self._refusal(FORMAT_WITH_ARCHIVES, what, "removed")

    def ordering_refusal(self) -> UpgradeRequired | None:
        """Why no ordered read may be served now, or None if it may. A member of an earlier release ignores
        the timestamp that an append carries, and can lead a partition between two reads."""
        return self._refusal(FORMAT_WITH_LABELS, "an ordered read", "read")

    def resize_refusal(self, members: Sequence[Member]) -> UpgradeRequired | None:
        """Why the cluster must not grow or drain to these members now, or None if it may."""
        return self._growth_refusal(members) or self._move_refusal(members)

    def _move_refusal(self, members: Sequence[Member]) -> UpgradeRequired | None:
        """A leader of release 0.4 can give a machine a second vote while replicas move (rule 47). A member
        of an unknown release blocks nothing, because it may be a new node that is down."""
        if not any(member.machine for member in members):
            return None
        known = [member.id for member in self._bootstrap.map.members if not is_awaited(member)]
        outdated = [node for node in known if self.format_of(node) == FORMAT_WITH_LABELS]
        if not outdated or self._stored_format() > FORMAT_WITH_LABELS:
            return None
        return UpgradeRequired(
            "these members were last seen running 0.4, which can put a quorum on one machine while the "
            f"replicas of machines with several `processes` move: {', '.join(outdated)}. Upgrade and start "
            "them, or remove lost ones with `allsource cluster remove --dead`. Nothing was changed",
            nodes=outdated,
        )

    def _growth_refusal(self, members: Sequence[Member]) -> UpgradeRequired | None:
        """A release before 0.4 allows few members. It would also drop `Member.machine` from the map, and
        then place two replicas on one machine."""
        if any(member.machine for member in self._bootstrap.map.members):
            return None  # earlier releases are excluded already, even a member that nobody has seen yet
        if any(member.machine for member in members):
            return self._refusal(FORMAT_WITH_LABELS, "a machine with several `processes`", "changed")
        if len(members) <= OLD_NODES_MAX:
            return None
        return self._refusal(FORMAT_WITH_LABELS, f"a cluster of more than {OLD_NODES_MAX} nodes", "changed")

    def _refusal(self, log_format: int, what: str, effect: str) -> UpgradeRequired | None:
        if self._stored_format() >= log_format:
            return None
        members = [member.id for member in self._bootstrap.map.members if not is_awaited(member)]
        outdated = [node for node in members if (self.format_of(node) or FORMAT) < log_format]
        if not outdated:
            return None
        return UpgradeRequired(
            f"{what} needs a version that supports it on every member, and these members have not been "
            f"seen running one: {', '.join(outdated)}. Upgrade and start them, or remove them from the "
            f"cluster. Nothing was {effect}",
            nodes=outdated,
        )

    def _stored_format(self) -> int:
        return _format_with(lambda feature: getattr(self._store, feature))

    def format_of(self, node: str) -> int | None:
        """The newest log format that a member read at its last known start, or None if that is unknown."""
        report = self._known.get(self._replica_of(node))
        last_start = self._bootstrap.remembered().get(node)
        if report is None or (last_start is not None and last_start.incarnation > report.incarnation):
            return None  # this node ran 0.2 when it met that start
        return report.log_format

    def _replica_of(self, node: str) -> str:
        if node == self._me.node_id:
            return self._me.replica_id
        if (last_start := self._bootstrap.remembered().get(node)) is not None:
            return last_start.replica_id
        member = self._bootstrap.map.member(node)
        return "" if member is None else member.replica_id

    # -- handshakes

    def reports(self) -> Reports:
        """See `FormatCheck.reports`."""
        members = map(self._replica_of, (self._me.node_id, *self._bootstrap.addresses))
        return {replica: self._known[replica] for replica in members if replica in self._known}

    def check(self, peer: str, start: Start, reports: Reports) -> None:
        """See `FormatCheck.check`."""
        if reason := self._exclusion(peer, _own_report(start, reports).log_format, self._stored_format()):
            raise ProtocolError("version", reason)

    def _exclusion(self, node: str, log_format: int, needed: int) -> str:
        """Why a node that reads up to `log_format` cannot be a member; empty if it can."""
        if log_format < needed:
            return _too_old(node, needed)
        if log_format < FORMAT_WITH_LABELS and any(
            member.machine for member in self._bootstrap.map.members
        ):
            return (
                f"node {node} runs a version that does not know `processes`, which this cluster uses; "
                f"upgrade allsource on {node} and start it again"
            )
        members = len({node, *(member.id for member in self._bootstrap.map.members)})
        if log_format < FORMAT_WITH_LABELS and members > OLD_NODES_MAX:
            return (
                f"node {node} runs a version that allows {OLD_NODES_MAX} nodes, and with it this cluster "
                f"has {members}; upgrade allsource on {node} and start it again"
            )
        return ""

    def learn(self, start: Start, reports: Reports) -> None:
        """See `FormatCheck.learn`."""
        reported = {**reports, start.replica_id: _own_report(start, reports)}
        newer = {
            replica: report
            for replica, report in reported.items()
            if replica not in self._known or report.incarnation > self._known[replica].incarnation
        }
        if not newer:
            return
        self._known.update(newer)
        # If this is lost, the stored report is outdated after a restart, and does not count.
        with ending_on_failure(self._log), suppress(Unavailable):
            self._store.stage_meta({_KEY: msgspec.json.encode(self._known)})

    def poll(self, disconnect: Callable[[str, ProtocolError], None]) -> None:
        """When the store gets its first record of a newer format, disconnect the peers that have been
        downgraded since the leader allowed it. Call this regularly."""
        needed = self._stored_format()
        if needed == self._polled_format:
            return
        self._polled_format = needed
        for peer in list(self._bootstrap.addresses):
            if (self.format_of(peer) or needed) < needed:
                disconnect(peer, ProtocolError("version", _too_old(peer, needed)))

    # -- joining

    async def check_newcomer(self, node: str, log_format: int, peers: Peers) -> None:
        """Raise `UpgradeRequired` for a newcomer that reads up to `log_format`, if any member that responds
        has stored a newer one, or if the cluster is too large for it. This node may host none of their
        partitions."""

        async def stored_format(peer: str) -> int:
            pending = PendingResult()
            peers.request(peer, DescribeCluster(), ASK_TIMEOUT_MS, pending.reply)
            view = await pending.future
            status = view.value if isinstance(view, ClusterView) else {}
            return _format_with(status.get)

        needed = self._stored_format()
        if needed <= log_format < FORMAT_WITH_ARCHIVES:
            others = [peer for peer in self._bootstrap.addresses if peer != self._me.node_id]
            needed = max(await asyncio.gather(*map(stored_format, others)), default=needed)
        if reason := self._exclusion(node, log_format, needed):
            raise UpgradeRequired(reason, nodes=[node])


def _format_with(has: Callable[[str], object]) -> int:
    return max((form for feature, form in _FEATURES.items() if has(feature) is True), default=FORMAT)


def _own_report(start: Start, reports: Reports) -> FormatReport:
    return reports.get(start.replica_id, FormatReport(start.incarnation, FORMAT))


def _too_old(node: str, needed: int) -> str:
    records = "deletion records, and this cluster has deleted events"
    if needed == FORMAT_WITH_LABELS:
        records = "log format 4, and this cluster has stored labels or timers"
    elif needed == FORMAT_WITH_ARCHIVES:
        records = "log format 5, and this cluster has erased stored errors or many ranges of a stream"
    advice = f"upgrade allsource on {node} and start it again"
    return f"node {node} runs a version that cannot read {records}; {advice}"
