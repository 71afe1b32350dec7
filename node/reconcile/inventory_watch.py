"""Reports this node's space in its heartbeats, and builds the `Inventory` from everyone's."""

from collections import defaultdict
from collections.abc import Callable, Collection, Mapping

from allsource.cluster.consensus.messages import Heartbeat
from allsource.cluster.consensus.multiraft import MultiRaft
from allsource.cluster.membership.changes import is_awaited
from allsource.cluster.membership.cluster_map import ClusterMap
from allsource.cluster.membership.inventory import (
    HeldReplica,
    Inventory,
    estimated_bytes,
    present_replicas,
    voting_nodes,
)
from allsource.cluster.membership.space import DiskReport, Space, SpaceReport
from allsource.node.activity.traffic import Sample

MEASURE_EVERY_US = 1_000_000
_STORED_BYTES = Sample._fields.index("stored_bytes")


class InventoryWatch:
    """This node's inventory of the cluster."""

    def __init__(
        self,
        core: MultiRaft,
        newest_map: Callable[[], ClusterMap],
        measure: Callable[[], SpaceReport],
        steady_us: Callable[[], int],
    ) -> None:
        self._core = core
        self._map = newest_map
        self._measure = measure
        self._steady_us = steady_us
        self._measured_at = steady_us()
        self._inventory: tuple[int, Inventory] | None = None
        """With the version of the map that it is for. Each poll discards it."""
        core.announce_space(measure())

    def poll(self) -> None:
        """Call this once per heartbeat interval."""
        self._inventory = None
        if (now := self._steady_us()) - self._measured_at >= MEASURE_EVERY_US:
            self._measured_at = now
            self._core.announce_space(self._measure())

    def inventory(self) -> Inventory:
        """The inventory for the map in use, at most one heartbeat interval old."""
        core, present = self._core, self._map()
        if self._inventory is None or self._inventory[0] != present.version:
            beats = {**core.newest_beats, core.node_id: core.own_beat()}
            peers = [member.id for member in present.members if member.id != core.node_id]
            down = {peer for peer in peers if not core.reaches(peer) and peer not in core.stuck_peers}
            self._inventory = present.version, inventory_of(present, beats, down)
        return self._inventory[1]


def inventory_of(present: ClusterMap, beats: Mapping[str, Heartbeat], down: Collection[str]) -> Inventory:
    """`beats` has the newest heartbeat of each member, also of this node and of those that are `down`."""
    machines = present.machines()
    beats = {node: beat for node, beat in beats.items() if node in machines}
    running = {node: beat for node, beat in beats.items() if node not in down}
    replicas = defaultdict[int, dict[str, HeldReplica]](dict)
    stored = dict.fromkeys(machines.values(), 0)
    for node, beat in beats.items():
        for partition, held in _replicas_of(node, beat).items():
            if partition <= present.control:
                replicas[partition][node] = held
                stored[machines[node]] += held.bytes
    return Inventory(
        dict(replicas),
        _voters(present, running, replicas),
        _spaces(running, machines, stored),
        down=[member.id for member in present.members if member.id in down and not is_awaited(member)],
        shortages={node: beat.shortage for node, beat in running.items() if beat.shortage},
        senders={node for node, beat in running.items() if beat.copies is not None and not beat.yields},
        file_systems={machines[n]: beat.file_system_id for n, beat in beats.items() if beat.file_system_id},
    )


def _replicas_of(node: str, beat: Heartbeat) -> dict[int, HeldReplica]:
    events = {line.partition: count for line, count in zip(beat.groups, beat.events, strict=False)}
    measured = beat.space.replica_bytes
    if measured is not None:
        sizes = dict(measured)
    else:
        stored = beat.sample[_STORED_BYTES] if len(beat.sample) > _STORED_BYTES else 0
        sizes = estimated_bytes(stored, events)
    held = {partition: HeldReplica(size) for partition, size in sizes.items()}
    for partition, copied in beat.copies or ():
        held[partition] = HeldReplica(sizes.get(partition, 0), copied=copied)
    for partition, term, leader, commit, last, _, generation, _ in beat.groups:
        held[partition] = HeldReplica(
            sizes.get(partition, 0),
            is_estimate=measured is None,
            is_hosted=True,
            leads=leader == node,
            term=term,
            commit=commit,
            last=last,
            generation=generation,
            events=events.get(partition, 0),
        )
    return held


def _voters(
    present: ClusterMap, running: Mapping[str, Heartbeat], replicas: Mapping[int, Mapping[str, HeldReplica]]
) -> dict[int, tuple[str, ...]]:
    """By the leader of the newest term. It lists the voters only while they differ from its own map."""
    led = [(line, beat) for node, beat in running.items() for line in beat.groups if line.leader == node]
    newest = {line.partition: (line, beat) for line, beat in sorted(led, key=lambda each: each[0].term)}
    voters = {}
    for partition, (line, beat) in newest.items():
        if partition > present.control:
            continue
        if line.settled and beat.map_version == present.version:
            voters[partition] = present.nodes_of(partition)
        elif names := next((names for p, names in beat.voters if p == partition), None):
            held = present_replicas(present.replicas[partition], replicas[partition])
            voters[partition] = voting_nodes(names, held)
    return voters


def _spaces(
    running: Mapping[str, Heartbeat], machines: Mapping[str, str], stored: Mapping[str, int]
) -> dict[str, Space]:
    """The processes of a machine share its disk."""
    disks = defaultdict[str, list[DiskReport]](list)
    for node, beat in running.items():
        if beat.space.disk is not None:
            disks[machines[node]].append(beat.space.disk)
    return {
        machine: Space.of(reports, stored[machine]) for machine in stored if (reports := disks[machine])
    }
