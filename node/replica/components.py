"""The collaborators of a `ServingNode`, grouped by their job."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from allsource.cluster.membership.clocks import ClusterClock
from allsource.cluster.membership.inventory import Inventory
from allsource.cluster.protocol.incarnations import LogEnd
from allsource.node.activity.recorder import ActivityRecorder
from allsource.node.namespaces.service import NamespaceUsage
from allsource.node.reconcile.controller import Controller
from allsource.node.reconcile.local_replicas import DamagedPartitions
from allsource.node.reconcile.reconciler import Reconciler
from allsource.node.replica.hung_disks import HungDisks
from allsource.node.replica.monitors import ClockWatch, DiskWatch, PeerWatch, Poller
from allsource.node.replica.move_watch import MoveWatch
from allsource.node.replica.planned_pauses import PlannedPauses
from allsource.node.replica.scavenger import Scavenger
from allsource.node.replica.scrub import Scrub
from allsource.node.replica.timers import Timers
from allsource.node.requests.service import Service
from allsource.node.requests.write.batcher import Batcher
from allsource.node.retention.rounds import Snapshots, StoredErrors
from allsource.node.retention.service import Retention
from allsource.storage.reading.answers import Pages

if TYPE_CHECKING:  # these need rocksdict
    from allsource.node.copying.arrivals import Arrivals
    from allsource.node.copying.sender import Sender


@dataclass(frozen=True)
class RequestPaths:
    """The entry point of requests, and the ends of the write path and the read path."""

    service: Service
    batcher: Batcher
    pages: Pages


@dataclass(frozen=True)
class Placement:
    """The components that determine which replicas this node hosts."""

    reconciler: Reconciler
    controller: Controller
    damage: DamagedPartitions
    inventory: Callable[[], Inventory]


@dataclass(frozen=True)
class Monitors:
    """The components that follow the peers' heartbeats and clocks."""

    peers: PeerWatch
    disk: DiskWatch
    hung_disks: HungDisks
    activity: ActivityRecorder
    moves: MoveWatch
    clock_watch: ClockWatch
    cluster_clock: ClusterClock
    steady_us: Callable[[], int]
    """The monotonic clock that dates a heartbeat's arrival."""


@dataclass(frozen=True)
class Durability:
    """What the handshakes need to detect a log that has lost entries."""

    log_ends: Sequence[LogEnd]
    """Where the durable logs ended when they were opened."""
    survives_power_cut: bool
    """Whether acknowledged writes do (`durability: fsync`)."""


@dataclass(frozen=True)
class Copies:
    """The two sides of copying partitions as tables."""

    arrivals: Arrivals
    sender: Sender


@dataclass(frozen=True)
class BackgroundTasks:
    """The work that no request starts."""

    poller: Poller
    pauses: PlannedPauses
    scrub: Scrub
    retention: Retention
    stored_errors: StoredErrors
    snapshots: Snapshots
    timers: Timers
    namespaces: NamespaceUsage
    scavenger: Scavenger
    copies: Copies | None
    """None unless the backend is RocksDB."""

    def start(self) -> None:
        """Start the tasks that schedule themselves. The poller runs the others."""
        self.pauses.start()
        self.poller.start()
        self.scrub.start()
        self.scavenger.start()
        if self.copies:
            self.copies.arrivals.start()

    def stop(self) -> None:
        """Stop all tasks."""
        self.poller.stop()
        self.pauses.stop()
        self.scrub.stop()
        self.retention.stop()
        self.stored_errors.stop()
        self.snapshots.stop()
        self.timers.stop()
        self.namespaces.counting.stop()
        self.scavenger.stop()
        if self.copies:
            self.copies.arrivals.stop()
            self.copies.sender.stop()
