"""Builds a `ServingNode` from its components, without starting it."""

import asyncio
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple, Protocol

from structlog.typing import FilteringBoundLogger

from allsource.cluster.budgets.time_slices import TimeSlices, YieldingTimeSlices
from allsource.cluster.consensus.multiraft import ConsensusConfig, MultiRaft
from allsource.cluster.consumer_groups.host import GroupHost
from allsource.cluster.membership.addresses import Endpoint
from allsource.cluster.membership.clocks import ClusterClock
from allsource.cluster.membership.cluster_map import ClusterMap, Member
from allsource.cluster.membership.copy_plan import capacity_of
from allsource.cluster.membership.decisions import EmptyDisk
from allsource.cluster.membership.domains import FailureDomains
from allsource.cluster.membership.founding import founding_id
from allsource.cluster.membership.inventory import Inventory
from allsource.cluster.membership.oversized import to_copy_again
from allsource.cluster.membership.pauses import MEMORY_US
from allsource.cluster.membership.recovery import highest_generation
from allsource.cluster.membership.replacement import is_wiped
from allsource.cluster.membership.router import RequestRouter
from allsource.cluster.membership.space import RESERVES_KEPT, CopySpace, DiskSpace
from allsource.cluster.protocol.incarnations import LogEnd
from allsource.cluster.shell.log_reader import LogReader
from allsource.cluster.shell.replica import Links
from allsource.config.resources import usable_cores, usable_memory, within_requests
from allsource.config.schema import Settings
from allsource.node.activity.recorder import ActivityRecorder
from allsource.node.admission.users import Users
from allsource.node.namespaces.counting import Counting
from allsource.node.namespaces.service import NamespaceUsage
from allsource.node.observe.audit import Audit
from allsource.node.observe.instruments import Instruments
from allsource.node.observe.leadership import LeadershipLog
from allsource.node.observe.pause_watch import PauseWatch
from allsource.node.reconcile.controller import Controller, StuckReplicas
from allsource.node.reconcile.inventory_watch import InventoryWatch
from allsource.node.reconcile.local_replicas import DamagedPartitions, LocalReplicas
from allsource.node.reconcile.placement_watch import PlacementWatch
from allsource.node.reconcile.reconciler import MapPeers, Reconciler
from allsource.node.replica.clock_marks import ClockMarks
from allsource.node.replica.components import (
    BackgroundTasks,
    Copies,
    Durability,
    Monitors,
    Placement,
    RequestPaths,
)
from allsource.node.replica.driver import Driver
from allsource.node.replica.exit import end_for_failed_sync
from allsource.node.replica.hung_disks import HungDisks
from allsource.node.replica.last_backup import LastBackup
from allsource.node.replica.member import ServingNode
from allsource.node.replica.monitors import ClockWatch, DiskWatch, PeerWatch, Poller
from allsource.node.replica.move_watch import MoveWatch
from allsource.node.replica.planned_pauses import PlannedPauses
from allsource.node.replica.reporter import Reporter
from allsource.node.replica.scavenger import RETENTION_UNAPPLIED, Scavenger
from allsource.node.replica.scrub import Scrub
from allsource.node.replica.space_meter import SpaceMeter
from allsource.node.replica.timers import TimerClocks, Timers
from allsource.node.requests.background import Background
from allsource.node.requests.context import AppendContext
from allsource.node.requests.faults import FaultLog
from allsource.node.requests.internal import NodeEngine
from allsource.node.requests.queue import LockFreeEventQueue
from allsource.node.requests.read.reads import Reads
from allsource.node.requests.routing.forwarding import Forwarding, Peers
from allsource.node.requests.routing.wait_queue import WaitQueue
from allsource.node.requests.service import NodeInfo, Service
from allsource.node.requests.upgrade_gate import UpgradeGate
from allsource.node.requests.write.batcher import Batcher
from allsource.node.requests.write.namespace_quota import NamespaceQuotas
from allsource.node.requests.write.policy import AppendPolicy
from allsource.node.requests.write.run_clock import RunClock
from allsource.node.retention.local_logs import LocalLogs
from allsource.node.retention.rounds import Snapshots, StoredErrors
from allsource.node.retention.service import Retention
from allsource.node.retention.suspension import Suspension
from allsource.storage.copies import forks_due
from allsource.storage.files.site import file_system_id
from allsource.storage.interface import IndexesInSteps, OnLocalDisk, Remote, Storage, reserve_of
from allsource.storage.model.history import ORIGIN, history_id
from allsource.storage.model.identity import FOUNDING_ID
from allsource.storage.model.log import PartitionState, forks_in
from allsource.storage.model.recovery.forced import RESTORED, start_history
from allsource.storage.model.stream_names.namespaces import Namespaces
from allsource.storage.pause_gate import pause_gate_of
from allsource.storage.reading.answers import Pages
from allsource.storage.reading.entries import RecentEntries
from allsource.storage.upkeep.superseded_snapshots import NewSnapshots

WAITING_MAX = 8192
"""The most requests that may wait for a leader. All are released when the leader is known, and that must
not take so long that the node looks dead."""
IN_FLIGHT_MAX = 65_536
"""The most requests in flight, unless the queue is configured to hold more. The loop must be able to
handle, between two heartbeats, everything that an election, a lost link or a commit releases."""
MAP_TIMEOUT_MS = 2_000
"""The timeout for fetching a newer cluster map from a peer."""
READS_US = 10_000
"""The time budget for reads in one loop iteration, including storage and encoding (rule 37)."""
ANSWERS_US = 20_000
"""The time budget for responses to appends. 64 MiB of small appends can commit at once."""
RETRIES_US = 5_000
"""The time budget for retries."""


class PeerNetwork(Links, Peers, Protocol):
    """The part of `PeerLinks` that a `ServingNode` sends on."""


class Clocks(NamedTuple):
    """The node's two clocks."""

    steady: Callable[[], int]
    """Microseconds of CLOCK_BOOTTIME."""
    wall: Callable[[], int]
    """Microseconds since 1970."""


class MapStore(NamedTuple):
    """Access to the node's durable cluster map, and the callbacks for changes to it."""

    map: Callable[[], ClusterMap]
    """Returns the newest version that the node has seen."""
    remember: Callable[[ClusterMap], None]
    """Stores a newer map, and applies it to the peer links."""
    left: Callable[[str], None]
    """Called with the reason when this node is no longer a member."""
    poll: Callable[[Pages, int], None] = lambda pages, commit: None
    """Called regularly, with the commit index of the cluster map's partition."""
    locate: Callable[[Member], Endpoint] = Endpoint.of
    """Where a member listens, which may differ from its address in the map."""


class ReplicaContext(NamedTuple):
    """The dependencies of a `ServingNode`."""

    settings: Settings
    node_id: str
    storage: Storage
    network: PeerNetwork
    map_store: MapStore
    queue: LockFreeEventQueue[AppendContext]
    describe: Callable[[], dict[str, Any]]
    """Builds the response to `GET /v1/cluster`."""
    instruments: Instruments
    log: FilteringBoundLogger
    loop: asyncio.AbstractEventLoop
    clocks: Clocks
    seed: int
    """The seed for the core's randomized timeouts."""
    upgrades: UpgradeGate
    audit: Audit
    empty_disks: Callable[[], Mapping[str, EmptyDisk]] = dict
    """Returns the peers that run on an empty data directory."""
    unjoined_peers: Callable[[], list[str]] = list
    """Returns the peers that run, but have yet to join."""
    has_many_users: Callable[[], bool] = lambda: False
    """Whether several users are active."""
    tag_bytes_of: Callable[[str], int | None] = lambda user: None
    """How many bytes a user may store under one tag."""
    users: Callable[[], Users] = Users
    """Returns the current users and namespaces."""

    def time_slices(self, budget_us: int) -> TimeSlices:
        """A new time budget for each loop iteration."""
        return TimeSlices(self.loop.call_soon, self.clocks.steady, budget_us, self.has_many_users)


class _ClusterTime(NamedTuple):
    """The times that a node derives from its own clock and its peers'."""

    context: ReplicaContext
    cluster_clock: ClusterClock
    reconciler: Reconciler

    def lag_us(self) -> int:
        clocks = self.context.clocks
        return self.cluster_clock.lag(clocks.wall(), clocks.steady())

    def earliest_us(self) -> int:
        """The time by which events expire and timers fire, or 0 while the cluster has other machines and
        this node knows only its own clock."""
        clocks = self.context.clocks
        if len(set(self.reconciler.machines.values())) == 1:
            return clocks.wall()
        return self.cluster_clock.earliest(clocks.wall(), clocks.steady())

    def backup_time_us(self) -> int:
        """Like `earliest_us`, but a machine with most nodes can serve a backup alone, and so date it."""
        machines = self.reconciler.machines
        here = list(machines.values()).count(machines.get(self.context.node_id, ""))
        return self.earliest_us() or (self.context.clocks.wall() if 2 * here > len(machines) else 0)


class _Base(NamedTuple):
    """The components that the background tasks use."""

    context: ReplicaContext
    driver: Driver
    service: Service
    reconciler: Reconciler
    cluster_clock: ClusterClock
    background: Background
    timestamp_us: Callable[[], int]
    earliest_us: Callable[[], int]


def build_member(context: ReplicaContext) -> ServingNode:
    """Build a `ServingNode`. The caller must start it."""
    settings, storage, log, map_store = context.settings, context.storage, context.log, context.map_store
    present = map_store.map()
    local = LocalReplicas(storage, present.partitions + 1)
    damage = DamagedPartitions(storage, sorted(local.kept))
    if present.version == 0 and storage.get_meta(RESTORED):
        _start_history(storage, present, damage.states())
    states = damage.states()
    complete = {p: number for p, number in local.kept.items() if p in states or p in damage.found}
    core = _build_core(context, present, complete, states)
    core.cordon(present.cordoned)
    core.limit_catch_up(present.catch_up_bytes_per_s)
    core.pause_copies(present.paused)
    core.limit_copies(_build_copy_space(context))
    driver = _build_driver(context, core, states)
    clocks, cluster_clock = context.clocks, ClusterClock()

    def timestamp_us() -> int:
        return cluster_clock.time(clocks.wall(), clocks.steady())

    entries, window_us = RecentEntries(storage), settings.scavenge.deduplication_window_ms * 1000
    pages = Pages(storage, entries, settings.limits, lambda: timestamp_us() - window_us)
    copies = _build_copies(context, local, driver, damage, lambda: inventory_watch.inventory())
    received_bytes = copies.arrivals.received_bytes if copies else dict
    meter = SpaceMeter(storage, reserve_of(storage), received_bytes, core.groups, clocks.steady)
    core.announce_file_system(file_system_id(settings.node(core.node_id).data_dir))
    inventory_watch: InventoryWatch = InventoryWatch(core, map_store.map, meter.measure, clocks.steady)
    reconciler = _build_reconciler(context, local, driver, pages, damage, copies)
    times = _ClusterTime(context, cluster_clock, reconciler)
    run_clock = RunClock(clocks.steady, timestamp_us, times.lag_us, window_us)
    quotas, new_snapshots = NamespaceQuotas(), NewSnapshots()
    policy = AppendPolicy(
        settings.limits, context.upgrades, settings.partitions, context.tag_bytes_of, quotas, new_snapshots
    )
    requests = _build_requests(context, driver, entries, pages, run_clock, times.earliest_us, policy)
    service, background = requests.service, Background(storage)
    base = _Base(
        context, driver, service, reconciler, cluster_clock, background, timestamp_us, times.earliest_us
    )
    disk = DiskWatch(storage, core, driver.yield_leadership, context.clocks.steady, log)
    hung_disks = HungDisks(driver.replica, context.network.send_beat, driver.resign, log)
    clock = _build_clock_watch(base)
    controller = _build_controller(base, states, _build_placement_watch(base, hung_disks, inventory_watch))
    suspension = Suspension(storage, core, base.service.submit, log)
    retention, timers = _build_retention(base, suspension), _build_timers(base, suspension)
    activity = _build_activity(base, hung_disks)
    moves = MoveWatch(driver.replica, lambda: reconciler.map, inventory_watch.inventory, activity, log)
    stored_errors = StoredErrors(_local_logs(base), context.upgrades, context.log)
    snapshots = Snapshots(_local_logs(base), new_snapshots, base.timestamp_us, context.log)
    last_backup = LastBackup(
        storage,
        driver.replica,
        settings,
        wall_us=clocks.wall,
        timestamp_us=base.timestamp_us,
        passed_us=times.backup_time_us,
        log=log,
    )
    pauses, namespaces = PlannedPauses(pause_gate_of(storage), driver), _build_namespaces(base, quotas)
    polls = (
        inventory_watch.poll,
        disk.poll,
        hung_disks.poll,
        PauseWatch(core, log).poll,
        pauses.poll,
        clock.poll,
        ClockMarks(storage, driver.replica, service.submit, timestamp_us, background).poll,
        reconciler.poll,
        *((copies.arrivals.poll, copies.sender.poll) if copies else ()),
        controller.poll,
        retention.poll,
        stored_errors.poll,
        snapshots.poll,
        last_backup.poll,
        timers.poll,
        namespaces.poll,
        activity.tick,
        moves.poll,
        lambda: map_store.poll(pages, driver.replica.commit_index(present.control)),
    )
    peers = PeerWatch(core, hung_disks, context.network.renew, context.instruments, log)
    tasks = BackgroundTasks(
        Poller(polls, settings.heartbeat_interval_ms / 1000, context.loop),
        pauses,
        _build_scrub(context, driver, damage, reconciler),
        retention,
        stored_errors,
        snapshots,
        timers,
        namespaces,
        _build_scavenger(
            base, local, retention, stored_errors, snapshots, last_backup, copies, namespaces.counting
        ),
        copies,
    )
    return ServingNode(
        driver,
        requests,
        Placement(reconciler, controller, damage, controller.watch.inventory),
        tasks,
        Monitors(peers, disk, hung_disks, activity, moves, clock, cluster_clock, clocks.steady),
        Durability(log_ends_of(states), survives_power_cut=settings.durability == "fsync"),
        Reporter(log, context.instruments, LeadershipLog(log.info, context.loop.call_later), clocks.steady),
        log,
    )


def _build_driver(context: ReplicaContext, core: MultiRaft, states: Mapping[int, PartitionState]) -> Driver:
    storage = context.storage
    if isinstance(storage, Remote):
        storage.report_failed_syncs(lambda error: end_for_failed_sync(context.log, error))
    return Driver(
        core,
        storage,
        context.network,
        states,
        loop=context.loop,
        clock=context.clocks.steady,
        suspicion_us=context.settings.suspicion_timeout_ms * 1000,
        sync_inline=storage.sync_is_short,
        wall_us=context.clocks.wall,
        has_many_users=context.has_many_users,
        indexes=storage if isinstance(storage, IndexesInSteps) else None,
    )


def _build_reconciler(
    context: ReplicaContext,
    local: LocalReplicas,
    driver: Driver,
    pages: Pages,
    damage: DamagedPartitions,
    copies: Copies | None,
) -> Reconciler:
    return Reconciler(
        context.node_id,
        context.map_store.map(),
        local,
        context.storage,
        driver,
        pages,
        damage,
        context.log,
        peers=MapPeers(
            ahead=driver.replica.core.peers_ahead,
            ask=lambda peer, question, reply: context.network.request(
                peer, question, MAP_TIMEOUT_MS, reply
            ),
        ),
        remember=context.map_store.remember,
        left=context.map_store.left,
        copy=copies.arrivals.take if copies else lambda partitions: (),
    )


def _build_copies(
    context: ReplicaContext,
    local: LocalReplicas,
    driver: Driver,
    damage: DamagedPartitions,
    inventory: Callable[[], Inventory],
) -> Copies | None:
    if not context.settings.storage.traits.in_data_dir:  # the other backends run without rocksdict
        return None
    from allsource.node.copying.arrivals import Arrivals
    from allsource.node.copying.download import Downloader
    from allsource.node.copying.sender import Sender
    from allsource.storage.concurrency.processes import Workers
    from allsource.storage.rocksdb.storage import RocksStorage

    storage, settings, newest_map = context.storage, context.settings, context.map_store.map
    if not isinstance(storage, RocksStorage):
        return None
    core, machines = driver.replica.core, newest_map().machines()
    nodes_here = list(machines.values()).count(machines.get(context.node_id, "")) or 1
    capacity = capacity_of(*within_requests(usable_cores(), usable_memory()), nodes_here)
    cores = asyncio.Semaphore(capacity.cores)
    reserve = storage.reserve_bytes
    arrivals = Arrivals(
        storage,
        driver.replica,
        local.kept,
        Downloader(context.network, core.reaches, Workers(), cores, core.copy_space, reserve),
        host=driver.host,
        newest_map=newest_map,
        inventory=inventory,
        capacity=capacity,
        bytes_min=settings.storage.copy_bytes_min,
        log=context.log,
    )
    sender = Sender(
        storage,
        core,
        cores,
        bytes_per_s=lambda: newest_map().catch_up_bytes_per_s or settings.storage.catch_up_bytes_per_s,
        disk_free_bytes_min=RESERVES_KEPT * reserve,
        space=lambda: inventory().spaces.get(newest_map().machines().get(core.node_id, "")),
        on_corruption=damage.corruptions.add,
        log=context.log,
    )
    return Copies(arrivals, sender)


def _build_clock_watch(base: _Base) -> ClockWatch:
    context, core = base.context, base.driver.replica.core
    return ClockWatch(
        context.node_id,
        base.cluster_clock,
        context.clocks.steady,
        context.clocks.wall,
        lambda: max((group.log.last_timestamp_us for group in core.groups.values()), default=0),
        context.log,
    )


def _build_placement_watch(base: _Base, hung_disks: HungDisks, watch: InventoryWatch) -> PlacementWatch:
    context = base.context
    return PlacementWatch(
        base.driver.replica.core,
        lambda: base.reconciler.map,
        context.settings.reassign_after_ms * 1000,
        waiting_peers=hung_disks.waiting_peers,
        empty_disks=context.empty_disks,
        inventory=watch.inventory,
        steady_us=context.clocks.steady,
        audit=context.audit,
        log=context.log,
    )


def _build_controller(
    base: _Base, states: Mapping[int, PartitionState], watch: PlacementWatch
) -> Controller:
    context, core, control = base.context, base.driver.replica.core, base.reconciler.map.control
    return Controller(
        base.service.submit,
        base.reconciler,
        core,
        lambda: [node.id for node in core.registry.healthy_nodes()],
        context.node_id,
        context.loop,
        context.log,
        highest_generation(state for partition, state in states.items() if partition != control),
        read_bytes_per_s=context.settings.storage.catch_up_bytes_per_s,
        locate=context.map_store.locate,
        watch=watch,
        stuck=StuckReplicas(
            lambda: _oversized(base, watch), lambda: base.driver.replica.outcomes, base.driver.release
        ),
    )


def _oversized(base: _Base, watch: PlacementWatch) -> list[int]:
    replica, node, present = base.driver.replica, base.context.node_id, base.reconciler.map
    if replica.stuck is None:
        return []
    inventory = watch.inventory()
    if (space := inventory.spaces.get(present.machines().get(node, ""))) is None:
        return []
    voting = [p for p in range(present.partitions) if replica.hosts(p) and node in present.nodes_of(p)]
    unused = base.context.storage.properties().get("disk_free_bytes", 0)
    return to_copy_again(inventory, node, voting, space, unused)


def _local_logs(base: _Base) -> LocalLogs:
    storage, steady_us = base.context.storage, base.context.clocks.steady
    engine = NodeEngine(base.service.submit, storage.partition_count)
    return LocalLogs(engine, storage, base.driver.replica, base.background, steady_us)


def _build_retention(base: _Base, suspension: Suspension) -> Retention:
    return Retention(
        _local_logs(base),
        suspension,
        earliest_us=base.earliest_us,
        timestamp_us=base.timestamp_us,
        log=base.context.log,
        users=base.context.users,
    )


def _build_timers(base: _Base, suspension: Suspension) -> Timers:
    context, replica = base.context, base.driver.replica
    return Timers(
        context.storage,
        replica,
        replica.core.groups,
        base.service.submit,
        suspension,
        context.settings.limits,
        background=base.background,
        quarantine=base.driver.quarantine,
        namespaces=lambda: context.users().namespaces,
        clocks=TimerClocks(context.clocks.steady, base.earliest_us, base.timestamp_us),
        log=context.log,
    )


def _build_namespaces(base: _Base, quotas: NamespaceQuotas) -> NamespaceUsage:
    context, storage, steady_us = base.context, base.context.storage, base.context.clocks.steady

    def current() -> Namespaces:
        return context.users().namespaces

    counting = Counting(
        storage,
        base.driver.replica,
        current,
        background=base.background,
        quarantine=base.driver.quarantine,
        steady_us=steady_us,
        log=context.log,
    )
    return NamespaceUsage(
        base.driver.replica, storage.partition_count, counting, quotas, current, steady_us
    )


def _build_activity(base: _Base, hung_disks: HungDisks) -> ActivityRecorder:
    context = base.context

    def empty_nodes() -> list[str]:
        """A wiped node stays one until it has joined in the place of its old directory."""
        now = base.reconciler.map
        found = ((now.member(node), disk) for node, disk in context.empty_disks().items())
        wiped = [member.id for member, disk in found if member is not None and is_wiped(member, disk)]
        return [*wiped, *filter(now.replacements_on, context.unjoined_peers())]

    def properties() -> dict[str, int]:
        """With the free space that the status shows, which is less than that of the file system."""
        storage, found = context.storage, dict(context.storage.properties())
        if isinstance(storage, OnLocalDisk) and "disk_free_bytes" in found:
            found["disk_free_bytes"] = storage.disk_space()[0]
        return found

    return ActivityRecorder(
        base.driver.replica,
        context.instruments,
        properties,
        base.cluster_clock,
        steady_us=context.clocks.steady,
        wall_us=context.clocks.wall,
        log=context.log,
        empty_nodes=empty_nodes,
        disk_hangs=hung_disks.hangs,
    )


def _build_scrub(
    context: ReplicaContext, driver: Driver, damage: DamagedPartitions, reconciler: Reconciler
) -> Scrub:
    return Scrub(
        context.storage,
        context.settings.partitions + 1,
        lambda partition: partition in driver.replica.core.groups,
        driver.quarantine,
        context.settings.storage.scrub_bytes_per_s,
        call_later=context.loop.call_later,
        now_s=lambda: context.clocks.wall() / 1e6,
        log=context.log,
        on_corrupt_index=damage.corruptions.add,
        on_repaired=reconciler.host_repaired,
    )


def _build_scavenger(
    base: _Base,
    local: LocalReplicas,
    retention: Retention,
    errors: StoredErrors,
    snapshots: Snapshots,
    last_backup: LastBackup,
    copies: Copies | None,
    counting: Counting,
) -> Scavenger:
    context = base.context
    return Scavenger(
        context.storage,
        base.driver,
        local.kept,
        context.settings.scavenge,
        background=base.background,
        submit=base.service.submit,
        preparations={
            RETENTION_UNAPPLIED: retention.apply_now,
            "stored errors of consumer groups were not removed": errors.remove_now,
            "the snapshots of removed events were not removed": snapshots.remove_now,
        },
        counted=counting.scavenging,
        last_backup=last_backup,
        sender=copies.sender if copies else None,
        map_version=lambda: base.reconciler.map.version,
        steady_us=context.clocks.steady,
        wall_us=base.timestamp_us,
        log=context.log,
    )


def _start_history(storage: Storage, founding: ClusterMap, states: Mapping[int, PartitionState]) -> None:
    """Start a history in the logs of a restored founder. Its id comes from the founding id: all founders
    write the same entries, and another restore of the same checkpoints gets another id."""
    history = history_id(founding_id(founding).encode())
    for partition, state in states.items():
        is_complete = any(restore.is_complete for restore in forks_in(state.configurations)[-1:])
        storage.write(start_history(state, founding.replicas[partition], history, is_complete=is_complete))
    storage.sync()


def _founding_history(context: ReplicaContext) -> int:
    """The history of this cluster's new logs."""
    founded = context.storage.get_meta(FOUNDING_ID)
    return history_id(founded) if founded else ORIGIN


def _build_core(
    context: ReplicaContext,
    present: ClusterMap,
    generations: Mapping[int, int],
    states: Mapping[int, PartitionState],
) -> MultiRaft:
    settings = context.settings
    event_logs = {partition: state for partition, state in states.items() if partition != present.control}
    return MultiRaft(
        context.node_id,
        tuple(member.id for member in present.members),
        states,
        # The reader has its own turns at the disk, because a quorum may need them.
        LogReader(context.storage, Background(context.storage).may_read),
        config=ConsensusConfig(
            heartbeat_us=settings.heartbeat_interval_ms * 1000,
            suspicion_us=settings.suspicion_timeout_ms * 1000,
            uncommitted_bytes_max=settings.limits.uncommitted_bytes_max,
            catch_up_bytes_per_s=settings.storage.catch_up_bytes_per_s,
            syncs_commits=settings.storage.traits.shows_at_sync,
            founding_history=_founding_history(context),
            forks_due=forks_due(context.storage, event_logs, counts_mounts=True),
            pause_memory_us=MEMORY_US,
        ),
        replication_factor=present.replication_factor,
        partition_count=present.partitions,
        replicas=present.replicas,
        domains=FailureDomains(present.members),
        generations=generations,
        map_version=present.version,
        incarnation=context.storage.identity.incarnation,
        seed=context.seed,
        now=context.clocks.steady(),
    )


def _build_copy_space(context: ReplicaContext) -> CopySpace:
    storage = context.storage
    if not isinstance(storage, OnLocalDisk):
        return CopySpace()

    def measure() -> DiskSpace | None:
        try:
            return DiskSpace(*storage.disk_space())
        except OSError:  # if the disk has failed, the next write reports it
            return None

    return CopySpace(storage.reserve_bytes, measure)


def _build_requests(
    context: ReplicaContext,
    driver: Driver,
    entries: RecentEntries,
    pages: Pages,
    run_clock: RunClock,
    earliest_us: Callable[[], int],
    policy: AppendPolicy,
) -> RequestPaths:
    """Build the request paths: routing, writes and reads."""
    settings, instruments, clocks = context.settings, context.instruments, context.clocks
    replica, core = driver.replica, driver.replica.core
    faults = FaultLog(context.log, instruments, clocks.steady)
    router = RequestRouter(
        core.registry,
        context.node_id,
        leads=core.is_leader,
        hosts=replica.hosts,
        hands_over=replica.is_handing_over,
    )
    remote = context.storage if isinstance(context.storage, Remote) else None
    wait_queue = WaitQueue(
        core.leader_of,
        instruments,
        min(settings.limits.queue_capacity, WAITING_MAX),
        outage=lambda: None if remote is None else remote.outage,
    )
    forwarding = Forwarding(context.network, router, instruments, clocks.steady, wait_queue.retry)
    batcher = Batcher(
        driver,
        context.storage,
        entries,
        context.queue,
        policy,
        run_clock,
        instruments,
        retry=wait_queue.retry,
        scheduler=context.time_slices(ANSWERS_US),
        on_fault=faults.report,
    )
    reads = Reads(
        driver,
        pages,
        GroupHost(pages, settings.partitions, core.term_of, clocks.steady, core.leading_since),
        instruments,
        retry=wait_queue.retry,
        now_us=clocks.steady,
        scheduler=YieldingTimeSlices(
            context.loop.call_soon, clocks.steady, READS_US, context.has_many_users
        ),
        on_fault=faults.report,
        waiting_bytes_max=settings.limits.held_bytes_max // 4,  # the rest is for other requests
        call_soon=context.loop.call_soon_threadsafe,
    )
    service = Service(
        router,
        batcher,
        reads,
        forwarding,
        wait_queue,
        loop=context.loop,
        now_us=clocks.steady,
        partition_count=settings.partitions,
        info=NodeInfo(context.describe, earliest_us),
        instruments=instruments,
        scheduler=context.time_slices(RETRIES_US),
        in_flight_max=max(settings.limits.queue_capacity, IN_FLIGHT_MAX),
        held_bytes_max=settings.limits.held_bytes_max,
        upgrades=context.upgrades,
    )
    return RequestPaths(service, batcher, pages)


def log_ends_of(states: Mapping[int, PartitionState]) -> list[LogEnd]:
    """Where the logs ended when they were opened."""
    return [LogEnd(p, state.hard.term, state.last_index) for p, state in states.items()]
