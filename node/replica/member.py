"""`ServingNode`: a node that has joined its cluster, and acts on the outcomes of consensus.

Each outcome goes first to the requests that wait for it, then to the durable record of corrupt replicas,
and last to the metrics and the log (rule 31). `assembly` builds the object.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress

from structlog.typing import FilteringBoundLogger

from allsource.cluster.consensus.messages import Heartbeat, Role, RoleChange
from allsource.cluster.membership.clocks import ClusterClock
from allsource.cluster.protocol.incarnations import LogEnd
from allsource.cluster.shell.replica import Outcome
from allsource.node.activity.recorder import ActivityRecorder
from allsource.node.observe.instruments import Instruments
from allsource.node.observe.leadership import LeadershipLog
from allsource.node.observe.log_backoff import LogBackoff
from allsource.node.reconcile.controller import Controller
from allsource.node.reconcile.local_replicas import DamagedPartitions
from allsource.node.reconcile.reconciler import Reconciler
from allsource.node.replica.driver import Driver
from allsource.node.replica.exit import end_for_broken_state, end_for_failed_sync
from allsource.node.replica.monitors import ClockWatch, PeerWatch, Poller
from allsource.node.replica.scavenger import Scavenger
from allsource.node.replica.scrub import Scrub
from allsource.node.replica.timers import Timers
from allsource.node.requests.read.pages import Pages
from allsource.node.requests.service import Service
from allsource.node.requests.write.batcher import Batcher
from allsource.node.retention.service import Retention
from allsource.node.retention.stored_errors import StoredErrors
from allsource.storage.model.errors import DiskFull, Unavailable

_LEAVING_STEP_S = 0.005
_DAMAGED = (
    "a partition is damaged:"
    " this node has stopped serving it, and its peers serve it. The node fetches a new replica once all"
    " other replicas are up and have a quorum. Keep the node running, and check whether its disk fails."
    " With only two replicas, the partition is unavailable until you run allsource unsafe-recover for it"
    " on the other node. The damaged replica stays on the disk until an intact one is known to exist; if"
    " it is the only replica, restore a backup"
)
"""The log message about a corrupt replica."""


class ServingNode:
    """Connects the driver, the request paths and the background tasks. It is the driver's `Work`."""

    def __init__(  # noqa: PLR0913
        self,
        driver: Driver,
        service: Service,
        batcher: Batcher,
        pages: Pages,
        damage: DamagedPartitions,
        reconciler: Reconciler,
        controller: Controller,
        *,
        log_ends: Sequence[LogEnd],
        promises_last: bool,
        peers: PeerWatch,
        poller: Poller,
        scrub: Scrub,
        retention: Retention,
        stored_errors: StoredErrors,
        timers: Timers,
        scavenger: Scavenger,
        leadership_log: LeadershipLog,
        activity: ActivityRecorder,
        cluster_clock: ClusterClock,
        clock_watch: ClockWatch,
        clock: Callable[[], int],
        instruments: Instruments,
        log: FilteringBoundLogger,
    ) -> None:
        """`log_ends`: where the durable logs ended when they were opened. `promises_last`: acknowledged
        writes survive a power cut (`durability: fsync`). `clock`: microseconds of CLOCK_BOOTTIME."""
        self.driver = driver
        self.replica = driver.replica
        self.core = driver.replica.core
        self.service = service
        self.batcher = batcher
        self.pages = pages
        self.damage = damage
        self.reconciler = reconciler
        self.controller = controller
        self._control = reconciler.map.control
        self.log_ends = log_ends
        self._promises_last = promises_last
        self._peers = peers
        self.hung_disks = peers.hung_disks
        self._poller = poller
        self.scrub = scrub
        self.retention = retention
        self.stored_errors = stored_errors
        self.timers = timers
        self.scavenger = scavenger
        self._leadership_log = leadership_log
        self.activity = activity
        self._cluster_clock = cluster_clock
        self.clock_watch = clock_watch
        self._clock = clock
        self._instruments = instruments
        self._log = log
        self._stuck = LogBackoff(clock)
        self._logged_stuck = False
        self.write_failures = 0
        """How often the disk was too full for a write of the log."""
        self._led: set[int] = set()
        self.users_digests: dict[str, int] = {}
        """By peer, the `users_digest` of its latest heartbeat."""
        self.submit = service.submit
        self.propose_queued = batcher.propose_queued
        self.synced = instruments.synced
        driver.work = self

    # -- lifecycle

    def start(self) -> None:
        """Start serving."""
        for partition, reason in self.damage.found.items():
            self._log.error(_DAMAGED, partition=partition, found=reason)
        self.driver.start()
        self._poller.start()
        self.scrub.start()
        self.scavenger.start()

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
        self._poller.stop()
        self.scrub.stop()
        self.retention.stop()
        self.stored_errors.stop()
        self.timers.stop()
        self.scavenger.stop()
        self.controller.stop()
        self.service.close()
        self.driver.stop()
        self._leadership_log.tell()

    def acknowledged_by(self, peer: str) -> Sequence[LogEnd]:
        """What the peer has acknowledged, and so must still have. Empty with `durability: os`, where the
        operator has accepted that a power cut can shorten a log."""
        ends = self.core.acknowledged_by(peer) if self._promises_last else ()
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
                self._report_leadership(change)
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
        self._log.error(_DAMAGED, partition=partition, found=reason)

    def _report_leadership(self, change: RoleChange) -> None:
        if change.role == Role.LEADER:
            self._led.add(change.partition)
            self._instruments.leadership("gained")
            self._leadership_log.changed(change.partition, change.term, gained=True)
        elif change.partition in self._led:
            self._led.discard(change.partition)
            self._instruments.leadership("lost")
            self._leadership_log.changed(change.partition, change.term, gained=False)
        elif change.role == Role.FOLLOWER and change.leader is not None:
            self._log.debug("follows", partition=change.partition, term=change.term, leader=change.leader)

    def stuck(self, error: DiskFull | None) -> None:
        """Log that the disk is full, or (None) that it no longer is."""
        if error is None:
            if self._logged_stuck:
                self._logged_stuck = False
                self._log.info("the log can be written again")
            return
        self.write_failures += 1
        if self._stuck.holds():
            self._logged_stuck = True
            self._log.error("the log cannot be written; waiting for free disk space", reason=error.message)

    def sync_failed(self, error: BaseException) -> None:
        """Exit, because a failed sync is never retried (RULES.md rule 16)."""
        end_for_failed_sync(self._log, error)

    def broken(self, error: Exception) -> None:
        """Exit after a failed assertion or a storage failure."""
        end_for_broken_state(self._log, error)
