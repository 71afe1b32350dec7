"""Finds out that this node's disk hangs, and which peers are silent because they wait for their disks.

A node sends no heartbeats while a sync exceeds the suspicion timeout (rule 25). Its peers would take the
silence for a broken connection and dial again, and each handshake would make the node look alive. So it
sends them *notices*: heartbeats with a `sync_wait_us`, which never reach consensus.

Silence does not depose a busy leader: its followers commit without its disk, and each append renews their
contact with it. But they forward no requests to a node that is down, so the leader resigns.
"""

from collections.abc import Callable, Iterator

from structlog.typing import FilteringBoundLogger

from allsource.cluster.consensus.messages import Heartbeat
from allsource.cluster.membership.status import ClusterWarning
from allsource.cluster.shell.replica import Replica

HUNG_US = 10_000_000
"""How long a sync must run for its disk to count as hung. It must also exceed the suspicion timeout."""
_NOTICE_SUSPICIONS = 4
"""How long a notice is valid, in suspicion timeouts."""
_DOWN_SUSPICIONS = 2
"""When the peers declare this node down: its heartbeats end after one timeout, and they wait one more."""

_ADVICE = "Check its disk or its database server. The node continues by itself when the sync returns."


class HungDisks:
    """Watches this node's running sync, and the notices of its peers."""

    def __init__(
        self,
        replica: Replica,
        send_beat: Callable[[str, Heartbeat], None],
        resign: Callable[[], None],
        log: FilteringBoundLogger,
    ) -> None:
        self._replica = replica
        self._core = replica.core
        self._send_beat = send_beat
        self._resign = resign
        self._log = log
        self._polled_at = replica.now()
        self._waited_us = 0
        """The age of the running sync, without the time for which this process was paused."""
        self._hangs = False
        self._noticed_at: dict[str, int] = {}
        self.waiting_peers: dict[str, int] = {}
        """By peer that sends notices, the age of its sync."""

    def record_heartbeat(self, peer: str, beat: Heartbeat) -> None:
        """Record a peer's notice, or its heartbeat, which ends the wait."""
        if beat.sync_wait_us:
            self.waiting_peers[peer], self._noticed_at[peer] = beat.sync_wait_us, self._replica.now()
        elif peer in self.waiting_peers:
            self._forget(peer)

    def poll(self) -> None:
        """Must be called once per heartbeat interval."""
        now, suspicion_us = self._replica.now(), self._core.config.suspicion_us
        # The outage of a database server has its own heartbeats and reports.
        running_us = 0 if self._core.outage else self._replica.sync_running_us()
        self._waited_us = min(running_us, self._waited_us + min(now - self._polled_at, suspicion_us))
        for peer, at in list(self._noticed_at.items()):
            if self._polled_at - at > _NOTICE_SUSPICIONS * suspicion_us:  # newer ones may be unread
                self._forget(peer)
        self._polled_at = now
        is_silent = running_us > suspicion_us
        if is_silent:
            self._send_notices()
        if self._waited_us > _DOWN_SUSPICIONS * suspicion_us:
            self._resign()
        hung, self._hangs = self._hangs, is_silent and self._waited_us >= HUNG_US
        if self._hangs and not hung:
            self._log.error(
                "the disk hangs: a sync does not return; this node is not ready", advice=_ADVICE
            )
        elif hung and not self._hangs and not self._core.outage:
            self._log.info("the disk responds again")

    def hangs(self, node: str) -> bool:
        """Whether the disk of this node or of a peer hangs."""
        return self._hangs if node == self._core.node_id else self.waiting_peers.get(node, 0) >= HUNG_US

    def warnings(self) -> Iterator[ClusterWarning]:
        """A warning for each hung disk. All nodes use the same words, so that it is shown once."""
        for node in sorted(filter(self.hangs, (self._core.node_id, *self.waiting_peers))):
            yield ClusterWarning(
                kind="disk",
                message=f"{node} has a hung disk: a sync has not returned for over {HUNG_US // 10**6} s",
                advice=_ADVICE,
                fails_check=True,
            )

    def _send_notices(self) -> None:
        notice = Heartbeat(0, [], sync_wait_us=max(1, self._waited_us))
        for peer in self._core.newest_beats:
            self._send_beat(peer, notice)

    def _forget(self, peer: str) -> None:
        del self.waiting_peers[peer], self._noticed_at[peer]
