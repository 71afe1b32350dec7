"""Reports the changes of a node's replicas to the log and the metrics."""

from collections.abc import Callable

from structlog.typing import FilteringBoundLogger

from allsource.cluster.consensus.messages import Role, RoleChange
from allsource.node.observe.instruments import Instruments
from allsource.node.observe.leadership import LeadershipLog
from allsource.node.observe.log_backoff import LogBackoff
from allsource.storage.model.errors import DiskFull

_DAMAGED = (
    "a partition is damaged:"
    " this node has stopped serving it, and its peers serve it. The node fetches a new replica once all"
    " other replicas are up and have a quorum. Keep the node running, and check whether its disk fails."
    " With only two replicas, the partition is unavailable until you run allsource unsafe-recover for it"
    " on the other node. The damaged replica stays on the disk until an intact one is known to exist. If"
    " it is the only replica, the node rebuilds a damaged index and serves it again; if its log is damaged,"
    " restore a backup"
)
"""The log message about a corrupt replica."""


class Reporter:
    """Logs leadership changes, corrupt replicas and a full disk. `clock` is monotonic, in microseconds."""

    def __init__(
        self,
        log: FilteringBoundLogger,
        instruments: Instruments,
        leadership_log: LeadershipLog,
        clock: Callable[[], int],
    ) -> None:
        self._log = log
        self.instruments = instruments
        self._leadership_log = leadership_log
        self._led: set[int] = set()
        self._stuck = LogBackoff(clock)
        self._logged_stuck = False

    def damaged(self, partition: int, reason: str) -> None:
        """Log that a replica is corrupt, and what the operator must do."""
        self._log.error(_DAMAGED, partition=partition, found=reason)

    def role_changed(self, change: RoleChange) -> None:
        """Count and log a leadership that this node gained or lost."""
        if change.role == Role.LEADER:
            self._led.add(change.partition)
            self.instruments.leadership("gained")
            self._leadership_log.changed(change.partition, change.term, gained=True)
        elif change.partition in self._led:
            self._led.discard(change.partition)
            self.instruments.leadership("lost")
            self._leadership_log.changed(change.partition, change.term, gained=False)
        elif change.role == Role.FOLLOWER and change.leader is not None:
            self._log.debug("follows", partition=change.partition, term=change.term, leader=change.leader)

    def stuck(self, error: DiskFull | None) -> None:
        """Log that the disk is full, or (None) that it no longer is."""
        if error is None:
            if self._logged_stuck:
                self._logged_stuck = False
                self._log.info("the log can be written again")
        elif self._stuck.holds():
            self._logged_stuck = True
            self._log.error("the log cannot be written; waiting for free disk space", reason=error.message)

    def flush(self) -> None:
        """Log the leadership changes that still wait for others."""
        self._leadership_log.tell()
