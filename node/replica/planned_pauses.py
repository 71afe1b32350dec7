"""Transfers this node's leaderships before its storage pauses the process (rule 48)."""

import math

from allsource.cluster.membership.registry import Readiness
from allsource.node.replica.driver import Driver
from allsource.storage.pause_gate import PauseGate

PEERS_WAIT_US = 15_000_000
"""How long a pause waits for those of peers. All nodes purge at once, and then none could take over."""
HANDOVER_US = 10_000_000
"""After this time, the pause begins even if a peer has not taken a leadership."""


class PlannedPauses:
    """Opens and closes the `PauseGate` of one node."""

    def __init__(self, gate: PauseGate, driver: Driver) -> None:
        self._gate = gate
        self._driver = driver
        self._core = driver.replica.core
        self._is_announced = False
        self._requested_us = self._announced_us = driver.replica.now()
        """The last poll that found no request, and the last change of `_is_announced`."""

    def start(self) -> None:
        """Make the pauses wait that might cause a failover."""
        self._gate.harmless_s = self._core.config.suspicion_us / 2e6

    def stop(self) -> None:
        """Let all pauses begin, because closing the storage waits for their threads."""
        self._gate.harmless_s = math.inf

    def poll(self) -> None:
        """Must be called regularly."""
        now = self._driver.replica.now()
        if not self._gate.is_requested:
            self._requested_us = now
            self._gate.close()
            self._announce(now, expects_pause=False)
        elif not self._gate.is_open and now - self._requested_us < PEERS_WAIT_US and self._is_peers_turn():
            self._announce(now, expects_pause=False)
        elif not self._is_announced:
            self._announce(now, expects_pause=True)
        elif not any(map(self._is_needed, self._core.groups)) or now - self._announced_us > HANDOVER_US:
            self._gate.open()

    def _announce(self, now: int, *, expects_pause: bool) -> None:
        if expects_pause != self._is_announced:
            self._is_announced, self._announced_us = expects_pause, now
            self._driver.expect_pause(expects_pause)

    def _is_peers_turn(self) -> bool:
        """Of two nodes that have announced a pause together, the one with the lower id goes first. A peer
        counts even if it seems to be down, as it does during its pause."""
        core = self._core
        return any(
            core.registry.readiness(peer) is Readiness.PAUSES
            for peer in core.newest_beats
            if not self._is_announced or peer < core.node_id
        )

    def _is_needed(self, partition: int) -> bool:
        """Whether this node has yet to transfer the leadership, or an election may need its vote."""
        core = self._core
        if core.is_leader(partition):
            return core.registry.owner_of(partition) != core.node_id
        return core.leader_of(partition) is None and core.registry.quorum_is_up(partition)
