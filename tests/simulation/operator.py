"""The simulated operator: adds, removes and replaces members, and destroys replicas, while the cluster
runs.

The maps come from the functions that the real commands use (`cluster.membership.changes`). Here no group
commits them. Each node receives them at its own time, never an older one after a newer one, so the groups
must cope with nodes that use any mix of map versions. The operator never destroys more than the cluster can
tolerate: it does not wipe a disk if that would leave a partition without a majority.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace

from allsource.cluster.membership import changes
from allsource.cluster.membership.assignment import found
from allsource.cluster.membership.cluster_map import ClusterMap, Member, MemberState
from allsource.cluster.membership.replica_names import node_of
from allsource.storage.model.entry import CONFIG, Configuration
from allsource.storage.model.errors import InvalidRequest
from tests.simulation.invariants import Invariants
from tests.simulation.node import SimNode
from tests.simulation.plan import Plan
from tests.simulation.world import World


class Operator:
    """Changes the cluster's membership. `map` is the newest map."""

    def __init__(self, world: World, plan: Plan, nodes: Sequence[SimNode], invariants: Invariants) -> None:
        self._world = world
        self._plan = plan
        self._nodes = {node.name: node for node in nodes}
        self._invariants = invariants
        self._directories = 0
        founders = [self._member(node.name) for node in nodes[: plan.founders]]
        zones = {member.id: member.zone for member in founders}
        machines = {member.id: member.machine for member in founders}
        rows = found(zones, plan.partitions, plan.replication_factor, machines)
        self.map = ClusterMap(
            0, "simulated", plan.partitions, plan.replication_factor, tuple(founders), rows
        )
        for node in nodes[: plan.founders]:
            assert node.hosting is not None
            node.hosting.found(self.map)
        self._every_us = plan.consensus.suspicion_us
        self.is_withheld: Callable[[SimNode], bool] = lambda _node: False
        """Whether a node gets no newer map for now."""

    def begin_with(self, newest: ClusterMap) -> None:
        """The cluster begins with this map instead (`disasters`). The awaited members come soon."""
        self.map = newest
        self._directories = 1000 * len(self._plan.disasters)
        for member in filter(changes.is_awaited, newest.members):
            self.map = changes.join(self.map, self._member(member.id))
            late_us = self._world.random.randrange(2 * self._every_us)
            self._world.after(late_us, self._admit, self._nodes[member.id])

    def _member(self, name: str) -> Member:
        self._directories += 1
        port, first = int(name[1:]), self._plan.machine_of(name)
        zone, directory = self._plan.zone_of(name), f"directory {self._directories}"
        return Member(name, "", port, 1000 + port, zone, directory, machine="" if first == name else first)

    # -- the nodes hear of it

    def start(self) -> None:
        """Start delivering the newest map to the nodes, with varying delays, and finalizing completed
        changes."""
        self._world.after(self._every_us, self.start)
        if self._is_settled_by_the_leaders():
            self.change(changes.settle(self.map))
        for node in self._nodes.values():
            if node.alive and self._world.random.random() < 0.5:
                self._tell(node)

    def tell_all(self) -> None:
        """Deliver the newest map to every running node."""
        for node in self._nodes.values():
            self._tell(node)

    def _tell(self, node: SimNode) -> None:
        assert node.hosting is not None
        if not self.is_withheld(node):
            node.do(node.hosting.learn, self.map)

    def change(self, newest: ClusterMap) -> None:
        """Publish the next map."""
        if newest is self.map:
            return
        self.map = newest
        if self._world.trace:
            members = " ".join(f"{member.id}:{member.state}" for member in newest.members)
            self._world.tell(f"-- map {newest.version}: {members}; {newest.replicas}")
        for node in self._nodes.values():
            late_us = self._world.random.choice((0, 0, self._every_us // 3, 3 * self._every_us))
            self._world.after(late_us, self._tell, node)

    # -- what is asked of the map

    def members(self) -> list[SimNode]:
        """The nodes that belong to the cluster."""
        return [self._nodes[member.id] for member in self.map.members]

    def rows(self) -> list[tuple[str, ...]]:
        """The nodes that should host each partition. The map's own partition is last."""
        return [self.map.nodes_of(partition) for partition in range(self.map.partitions + 1)]

    def _is_settled_by_the_leaders(self) -> bool:
        """Whether the node that would take the next step in a real cluster reports this."""
        control = self.map.control
        return any(
            node.alive
            and node.core.map_version == self.map.version
            and node.core.is_leader(control)
            and node.core.is_settled()
            for node in self.members()
        )

    def is_settled(self) -> bool:
        """Whether the committed logs show the intended voters for every partition, and no member's log has
        an uncommitted change. A voter that such a change adds already counts."""
        return all(
            self._is_kept(partition, row, configuration)
            for partition, row in enumerate(self.map.replicas)
            for configuration in self._in_force(partition, self.members())
        )

    def is_committed(self, partition: int) -> bool:
        """Whether the partition's committed voters are the intended ones."""
        return self._is_kept(partition, self.map.replicas[partition], self._committed(partition)[1])

    def _is_kept(self, partition: int, row: Sequence[str], configuration: Configuration) -> bool:
        """Whether these nodes vote with replicas that exist: those of the map, or older ones."""
        return sorted(map(node_of, configuration.members())) == sorted(map(node_of, row)) and all(
            self._exists(replica, partition) for replica in configuration.voters
        )

    def is_done(self) -> bool:
        """Whether the cluster is settled, and no node is still waiting to be admitted or removed."""
        return self.is_settled() and all(member.state is MemberState.MEMBER for member in self.map.members)

    def is_known(self) -> bool:
        """Whether every node has applied the newest map."""
        return all(node.hosting is not None and node.hosting.map is self.map for node in self.members())

    def is_tidy(self) -> bool:
        """Whether each member hosts its assigned partitions, and no other except the map's partition."""
        return all(
            {p for p in node.hosted if p != self.map.control}
            == {p for p, row in enumerate(self.rows()[:-1]) if node.name in row}
            for node in self.members()
        )

    def _committed(self, partition: int) -> tuple[int, Configuration]:
        for entry in reversed(self._invariants.canonical[partition].entries):
            if entry.kind == CONFIG:
                return entry.index, Configuration.decode(entry.payload())
        return 0, Configuration(())

    def _in_force(self, partition: int, nodes: Iterable[SimNode]) -> Iterator[Configuration]:
        """The newest committed configuration, and all later ones in the logs of these nodes."""
        index, configuration = self._committed(partition)
        yield configuration
        for node in nodes:
            if partition in node.disk.index:
                for at, one in node.disk.index[partition].configurations:
                    if at > index:
                        yield one

    # -- what the operator does

    def join(self) -> None:
        """A new node joins with an empty disk."""
        spare = [node for node in self._nodes.values() if self.map.member(node.name) is None]
        spare = [node for node in spare if node.hosting is not None and node.hosting.map is None]
        if spare:
            node = self._world.random.choice(spare)
            self.change(changes.join(self.map, self._member(node.name), self._plan.replication_factor))
            self._admit(node)

    def _admit(self, node: SimNode) -> None:
        assert node.hosting is not None
        if node.hosting.map is None:  # else another admission was in progress
            node.hosting.join(self.map)

    def leave(self) -> None:
        """A member is drained."""
        staying = [m.id for m in self.map.members if m.state is not MemberState.LEAVING]
        if len(staying) > 1:
            self.change(changes.leave(self.map, self._world.random.choice(staying)))

    def scale(self) -> None:
        """Apply a file with other numbers of `processes`. It may lack the fourth machine, without which
        every zone still has one. The new nodes start in any order, some of them much later."""
        random, plan = self._world.random, self._plan
        names = list(self._nodes)
        wanted: list[Member] = []
        for first in range(plan.machines):
            processes = names[first :: plan.machines]
            wanted += map(self._member, processes[: random.randint(int(first < 3), len(processes))])
        for node in [self._nodes[member.id] for member in wanted if self.map.member(member.id) is None]:
            assert node.hosting is not None
            node.hosting.wipe()
            self._world.after(random.randrange(random.choice((1, 8)) * self._every_us), self._arrive, node)
        self.change(changes.apply(self.map, wanted, plan.replication_factor))

    def _arrive(self, node: SimNode) -> None:
        """An awaited node starts and joins, once its machine is up."""
        member, first = self.map.member(node.name), self._nodes[self._plan.machine_of(node.name)]
        if member is None or not changes.is_awaited(member):
            return
        if first is not node and not first.alive:
            self._world.after(self._every_us, self._arrive, node)
            return
        self.change(changes.join(self.map, self._member(node.name)))
        self._admit(node)

    def shuffle(self) -> None:
        """Reassign each partition to random members, which may include some of its current ones."""
        random, factor = self._world.random, self._plan.replication_factor
        staying = [m.id for m in self.map.members if m.state is not MemberState.LEAVING]
        rows = [random.sample(staying, min(len(staying), factor)) for _ in self.map.replicas]
        newest = self.map.with_rows(rows)
        self.change(newest)

    def lose(self) -> None:
        """Destroy a disk, and either replace it or remove the node."""
        node = self._world.random.choice(self.members())
        assert node.hosting is not None
        if not all(self._can_lose(node, partition) for partition in node.hosting.copies):
            return
        others = [member.id for member in self.map.members if member.id != node.name]
        may_shrink = len(others) >= self._plan.replication_factor
        try:
            if may_shrink and self._world.random.random() < 0.5:
                newest = changes.take_out(self.map, node.name, others)
            else:
                gone = changes.replace(self.map, node.name, others)
                arrived = replace(self._member(node.name), state=MemberState.JOINING)
                newest = changes.join(gone, arrived)
        except InvalidRequest:  # the map alone shows that it would not do
            return
        node.hosting.wipe()
        self.change(newest)
        if newest.member(node.name) is not None:
            self._world.after(self._world.random.randrange(2 * self._every_us), self._admit, node)

    def renew(self) -> None:
        """Corrupt one replica of one partition."""
        random = self._world.random
        node = random.choice(self.members())
        assert node.hosting is not None
        partition = random.randrange(self.map.partitions + 1)
        copy = node.hosting.copies.get(partition)
        if copy is None or partition in node.hosting.damaged or not self._can_lose(node, partition):
            return
        if self.map.generation_at(partition, node.name) == copy and len(self.map.replicas[partition]) > 1:
            node.hosting.damage(partition)
            self.change(changes.renew(self.map, partition, node.name, copy))

    def _can_lose(self, node: SimNode, partition: int) -> bool:
        """Whether every voter set that may decide keeps a majority, and so the log, without this
        replica."""
        assert node.hosting is not None
        if any(len(row) < 3 for row in self._rows_in_use(partition)):
            return False  # soon there are two voters, and both are needed
        lost = node.hosting.replica(partition)
        for one in self._in_force(partition, self._nodes.values()):
            for voters in (one.voters, one.outgoing):
                left = [voter for voter in voters if voter != lost and self._exists(voter, partition)]
                if voters and 2 * len(left) <= len(voters):
                    return False
        return True

    def _rows_in_use(self, partition: int) -> list[tuple[str, ...]]:
        """The partition's row in the newest map, and in each older map that a node still uses."""
        maps = [node.hosting.map for node in self._nodes.values() if node.hosting is not None]
        return [one.replicas[partition] for one in (self.map, *maps) if one is not None]

    def _exists(self, replica: str, partition: int) -> bool:
        hosting = self._nodes[node_of(replica)].hosting
        assert hosting is not None
        is_there = partition in hosting.copies and partition not in hosting.damaged
        return is_there and hosting.replica(partition) == replica
