"""Keeps records away from members that cannot store their log format.

A member lacks a format if a later release adds one, or if it runs the previous release on a PostgreSQL
schema that waits for its owner's migration. Such a member blocks the features of that format. Once a store
has a record of the format, such a node is refused instead. What each member could store at its newest known
start is kept, so a member that is down blocks nothing if it had the format before it stopped.
"""

from collections.abc import Callable
from contextlib import suppress

import msgspec
from structlog.typing import FilteringBoundLogger

from allsource.cluster.membership.changes import is_awaited
from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.protocol.incarnations import Start
from allsource.cluster.protocol.log_formats import FormatReport, Reports, read_reports
from allsource.node.bootstrap.join_state import Bootstrap
from allsource.node.replica.exit import ending_on_failure
from allsource.storage.interface import Storage
from allsource.storage.model.entry import (
    FORMAT,
    FORMAT_WITH_ARCHIVES,
    FORMAT_WITH_DELETIONS,
    FORMAT_WITH_LABELS,
)
from allsource.storage.model.errors import Unavailable, UpgradeRequired

_KEY = "log_formats"
_ADVICE = "Start such nodes with this version, after the owner has migrated their PostgreSQL schemas"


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

    def refusal(self, log_format: int, feature: str) -> UpgradeRequired | None:
        """See `UpgradeGate.refusal`."""
        if self._stored_format() >= log_format:
            return None
        members = [member.id for member in self._bootstrap.map.members if not is_awaited(member)]
        lacking = [node for node in members if (self.format_of(node) or FORMAT) < log_format]
        if not lacking:
            return None
        return UpgradeRequired(
            f"{feature} needs log format {log_format} on every member, and these have not been seen with "
            f"it: {', '.join(lacking)}. {_ADVICE}, or remove them from the cluster. Nothing was changed",
            nodes=lacking,
        )

    def _stored_format(self) -> int:
        if self._store.has_format_5:
            return FORMAT_WITH_ARCHIVES
        if self._store.has_format_4:
            return FORMAT_WITH_LABELS
        return FORMAT_WITH_DELETIONS if self._store.has_deletions else FORMAT

    def format_of(self, node: str) -> int | None:
        """The newest log format that a member read at its last known start, or None if that is unknown."""
        report = self._known.get(self._replica_of(node))
        last_start = self._bootstrap.remembered().get(node)
        if report is None or (last_start is not None and last_start.incarnation > report.incarnation):
            return None  # the report of that start was lost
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
        if _own_report(start, reports).log_format < (needed := self._stored_format()):
            raise ProtocolError("version", _lacks(peer, needed))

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
                disconnect(peer, ProtocolError("version", _lacks(peer, needed)))


def _own_report(start: Start, reports: Reports) -> FormatReport:
    return reports.get(start.replica_id, FormatReport(start.incarnation, FORMAT))


def _lacks(node: str, needed: int) -> str:
    return f"node {node} cannot store log format {needed}, which this cluster has written. {_ADVICE}"
