"""`ServingNode`: a node that has joined its cluster, and acts on the outcomes of consensus.

Each outcome goes first to the requests that wait for it, then to the durable record of corrupt replicas,
and last to the metrics and the log (rule 31). `assembly` builds the object.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress

from structlog.typing import FilteringBoundLogger

from allsource.cluster.consensus.messages import Heartbeat
from allsource.cluster.protocol.incarnations import LogEnd
from allsource.cluster.shell.replica import Outcome
from allsource.node.replica.components import BackgroundTasks, Durability, Monitors, Placement, RequestPaths
from allsource.node.replica.driver import Driver
from allsource.node.replica.exit import end_for_broken_state, end_for_failed_sync
from allsource.node.replica.reporter import Reporter
from allsource.storage.model.errors import DiskFull, Unavailable

_LEAVING_STEP_S = 0.005


class ServingNode:
    """Connects the driver, the request paths and the background tasks. It is the driver's `Work`."""

    def __init__(
        self,
        driver: Driver,
        requests: RequestPaths,
        placement: Placement,
        tasks: BackgroundTasks,
        monitors: Monitors,
        durability: Durability,
        reporter: Reporter,
        log: FilteringBoundLogger,
    ) -> None:
        self.driver = driver
        self.replica = driver.replica
        self.core = driver.replica.core

        self.service = requests.service
        self.batcher = requests.batcher
        self.pages = requests.pages
        self.submit = requests.service.submit
        self.propose_queued = requests.batcher.propose_queued

        self.reconciler = placement.reconciler
        self.controller = placement.controller
        self.damage = placement.damage
        self._control = placement.reconciler.map.control

        self._tasks = tasks
        self.scrub = tasks.scrub
        self.retention = tasks.retention
        self.stored_errors = tasks.stored_errors
        self.timers = tasks.timers
        self.scavenger = tasks.scavenger

        self._peers = monitors.peers
        self.hung_disks = monitors.peers.hung_disks
        self.activity = monitors.activity
        self.clock_watch = monitors.clock_watch
        self._cluster_clock = monitors.cluster_clock
        self._clock = monitors.steady_us

        self._log = log
        self._reporter = reporter
        self._instruments = reporter.instruments
        self.synced = reporter.instruments.synced

        self.durability = durability
        self.write_failures = 0
        """How often the disk was too full for a write of the log."""
        self.users_digests: dict[str, int] = {}
        """By peer, the `users_digest` of its latest heartbeat."""
        driver.work = self

    # -- lifecycle

    def start(self) -> None:
        """Start serving."""
        for partition, reason in self.damage.found.items():
            self._reporter.damaged(partition, reason)
        self.driver.start()
        self._tasks.start()

    async def leave(self, timeout_s: float) -> None:
        """Reject new requests, finish those in flight, and transfer every leadership, as far as that is
        possible within `timeout_s`."""
        self.service.stop_accepting()
        loop = asyncio.get_running_loop()
        end = loop.time() + timeout_s
        # This happens once, so polling is cheaper than a notification from every response.
        while self.batcher.in_flight() and loop.time() < end - timeout_s / 2:  # noqa: ASYNC110
            await asyncio.sleep(_LEAVING_STEP_S)
        while loop.time() < end:
            if self.driver.hand_over() and not self.service.in_flight():
                return
            await asyncio.sleep(_LEAVING_STEP_S)

    def stop(self) -> None:
        """Fail the remaining requests, stop the background tasks, and wait for the sync thread."""
        self._tasks.stop()
        self.controller.stop()
        self.service.close()
        self.driver.stop()
        self._reporter.flush()

    def acknowledged_by(self, peer: str) -> Sequence[LogEnd]:
        """What the peer has acknowledged, and so must still have. Empty with `durability: os`, where the
        operator has accepted that a power cut can shorten a log."""
        ends = self.core.acknowledged_by(peer) if self.durability.survives_power_cut else ()
        return [LogEnd(end.partition, end.term, end.last_index) for end in ends]

    # -- events from the transport (consensus messages go directly to the driver)

    def beat(self, peer: str, beat: Heartbeat) -> None:
        """Handle a peer's heartbeat."""
        self.hung_disks.record_heartbeat(peer, beat)
        if beat.sync_wait_us:
            return
        self.driver.beat(peer, beat)
        self.users_digests[peer] = beat.users_digest
        self.scavenger.last_backup.record_heartbeat(beat)
        machine = self.reconciler.machines.get(peer, peer)
        if beat.wall_us and machine != self.reconciler.machines.get(self.core.node_id):
            self._cluster_clock.record_peer_time(machine, beat.wall_us, self._clock())
        self._instruments.beat_received()
        self._peers.poll()
        if not beat.stuck:
            self.activity.record_heartbeat(peer, beat)

    def connected(self, peer: str, incarnation: int) -> None:
        """The connections to the peer are established."""
        self.core.registry.record_incarnation(peer, incarnation)
        self.driver.connected(peer)
        self._peers.poll()
        self.activity.poll()

    def lost(self, peer: str) -> None:
        """A connection with the peer broke."""
        self.driver.lost(peer)
        self._peers.poll()
        self.activity.lost(peer)

    def refused(self, peer: str) -> None:
        """The peer's address refuses connections."""
        self.driver.refused(peer)
        self._peers.poll()
        self.activity.poll()

    # -- from the driver (`driver.Work`)

    def act(self, outcome: Outcome) -> None:  # noqa: C901
        """Notify waiting requests, then update durable state, then the metrics and the log (rule 31)."""
        changes, committed = outcome.changes, outcome.committed
        damaged, released = outcome.damaged, outcome.released
        service = self.service
        for change in changes:
            service.changed(change)
        for partition, commit in committed:
            service.committed(partition, commit)
        if outcome.reads:
            service.reads_ended(outcome.reads)
        for partition, _ in damaged:
            service.damaged(partition)
        for partition in released:
            service.damaged(partition)
        for partition, reason in damaged:
            self._remember_damage(partition, reason)
        if released:
            self.reconciler.released(released)
        for partition, commit in committed:
            if partition == self._control:
                self.reconciler.committed(commit)
        for change in changes:
            if change.partition != self._control:  # only data partitions are reported
                self._reporter.role_changed(change)
        if outcome.beats:
            self._instruments.beats_sent(outcome.beats)
            self._peers.poll()
            self.activity.sent()
        elif changes:
            self.activity.poll()
        if outcome.sync_us is not None:
            self._instruments.synced(outcome.sync_us)

    def _remember_damage(self, partition: int, reason: str) -> None:
        with suppress(Unavailable):  # the next start may then have to find the corruption again
            self.damage.add(partition, reason)
        self._reporter.damaged(partition, reason)

    def stuck(self, error: DiskFull | None) -> None:
        """Report that the disk is full, or (None) that it no longer is."""
        if error is not None:
            self.write_failures += 1
        self._reporter.stuck(error)

    def sync_failed(self, error: BaseException) -> None:
        """Exit, because a failed sync is never retried (RULES.md rule 16)."""
        end_for_failed_sync(self._log, error)

    def broken(self, error: Exception) -> None:
        """Exit after a failed assertion or a storage failure."""
        end_for_broken_state(self._log, error)
