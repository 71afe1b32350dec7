"""`ServingNode`: a node that has joined its cluster, and acts on the outcomes of consensus.

Each outcome goes first to the requests that wait for it, then to the durable record of corrupt replicas,
and last to the metrics and the log (rule 31). `assembly` builds the object.
"""

import asyncio
from collections.abc import Callable, Sequence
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
        self.requests = requests
        self.placement = placement
        self.tasks = tasks
        self.monitors = monitors
        self.durability = durability
        self._reporter = reporter
        self._log = log
        self.submit = requests.service.submit
        """Where the listeners submit requests. `allsource.testing` replaces it to inject faults."""
        self.write_failures = 0
        """How often the disk was too full for a write of the log."""
        self.on_beat: Callable[[str, Heartbeat], None] = lambda peer, beat: None
        """Observes the peers' heartbeats."""
        driver.work = self

    # -- lifecycle

    def start(self) -> None:
        """Start serving."""
        for partition, reason in self.placement.damage.found.items():
            self._reporter.damaged(partition, reason)
        self.driver.start()
        self.tasks.start()

    async def leave(self, timeout_s: float) -> None:
        """Reject new requests, finish those in flight, and transfer every leadership, as far as that is
        possible within `timeout_s`."""
        self.requests.service.stop_accepting()
        loop = asyncio.get_running_loop()
        end = loop.time() + timeout_s
        # This happens once, so polling is cheaper than a notification from every response.
        while self.requests.batcher.in_flight() and loop.time() < end - timeout_s / 2:  # noqa: ASYNC110
            await asyncio.sleep(_LEAVING_STEP_S)
        while loop.time() < end:
            if self.driver.hand_over() and not self.requests.service.in_flight():
                return
            await asyncio.sleep(_LEAVING_STEP_S)

    def stop(self) -> None:
        """Fail the remaining requests, stop the background tasks, and wait for the sync thread."""
        self.tasks.stop()
        self.placement.controller.stop()
        self.requests.service.close()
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
        self.monitors.hung_disks.record_heartbeat(peer, beat)
        if beat.sync_wait_us:
            return
        self.driver.beat(peer, beat)
        self.on_beat(peer, beat)
        if beat.namespaces:
            self.tasks.namespaces.record_report(peer, beat.namespaces)
        self.tasks.scavenger.last_backup.record_heartbeat(beat)
        machines = self.placement.reconciler.machines
        machine = machines.get(peer, peer)
        if beat.wall_us and machine != machines.get(self.core.node_id):
            self.monitors.cluster_clock.record_peer_time(machine, beat.wall_us, self.monitors.steady_us())
        self._reporter.instruments.beat_received()
        self.monitors.peers.poll()
        self.monitors.activity.record_heartbeat(peer, beat)

    def connected(self, peer: str, incarnation: int) -> None:
        """The connections to the peer are established."""
        self.core.registry.record_incarnation(peer, incarnation)
        self.driver.connected(peer)
        self.monitors.peers.poll()
        self.monitors.activity.poll()

    def lost(self, peer: str) -> None:
        """A connection with the peer broke."""
        self.driver.lost(peer)
        self.monitors.peers.poll()
        self.monitors.activity.lost(peer)

    def refused(self, peer: str) -> None:
        """The peer's address refuses connections."""
        self.driver.refused(peer)
        self.monitors.peers.poll()
        self.monitors.activity.poll()

    # -- from the driver (`driver.Work`)

    def propose_queued(self) -> bool:
        """Propose queued appends. Returns True if some are left for another turn."""
        return self.requests.batcher.propose_queued()

    def synced(self, took_us: int) -> None:
        """Record the duration of a sync."""
        self._reporter.instruments.synced(took_us)

    def act(self, outcome: Outcome) -> None:  # noqa: C901
        """Notify waiting requests, then update durable state, then the metrics and the log (rule 31)."""
        changes, committed = outcome.changes, outcome.committed
        damaged, released = outcome.damaged, outcome.released
        service, reconciler = self.requests.service, self.placement.reconciler
        control = reconciler.map.control
        for change in changes:
            service.role_changed(change)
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
            reconciler.released(released)
        for partition, commit in committed:
            if partition == control:
                reconciler.committed(commit)
        for change in changes:
            if change.partition != control:  # only data partitions are reported
                self._reporter.role_changed(change)
        if outcome.beats:
            self._reporter.instruments.beats_sent(outcome.beats)
            self.monitors.peers.poll()
            self.monitors.activity.sent()
        elif changes:
            self.monitors.activity.poll()
        if outcome.sync_us is not None:
            self.synced(outcome.sync_us)

    def _remember_damage(self, partition: int, reason: str) -> None:
        with suppress(Unavailable):  # the next start may then have to find the corruption again
            self.placement.damage.add(partition, reason)
        self.tasks.scrub.wake()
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
