"""The replicas that a simulated node hosts, and the cluster map that it has applied.

This is a minimal model of `node.reconcile`. Its writes are durable at once. The interesting states lie
between the steps, so a new replica is sometimes created a while after its map was applied, and a crash may
come first.
"""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, NamedTuple

from allsource.cluster.membership.cluster_map import ClusterMap
from allsource.cluster.membership.domains import FailureDomains
from allsource.cluster.membership.replica_names import replica_name
from allsource.storage.model.errors import Corrupt
from allsource.storage.model.log import PartitionWrite
from tests.simulation.copies import Copy
from tests.simulation.disk import Replica, SimDisk

if TYPE_CHECKING:
    from tests.simulation.node import SimNode
    from tests.simulation.volumes import Tables


class Directory(NamedTuple):
    """A data directory that no process uses."""

    disk: SimDisk
    map: ClusterMap | None
    copies: dict[int, int]
    damaged: set[int]


class Hosting:
    """One node's replicas and map. Without a `map` the node is not a member, and never starts."""

    def __init__(self, node: SimNode) -> None:
        self.map: ClusterMap | None = None
        self.copies: dict[int, int] = {}
        """By partition, which replica is on the disk."""
        self.damaged: set[int] = set()
        self.arriving: dict[int, Copy | Tables] = {}
        self.copier: Callable[[int, int], Copy | Tables] | None = None
        """Begins the copy of a partition, for the replica with this number. If None, Raft fills it."""
        if node.plan.copies_logs:
            self.copier = lambda partition, number: Copy(node, partition, number, self.begin_copies)
        self._node = node

    def found(self, first: ClusterMap) -> None:
        """Make the node a founder, with empty replicas from the start."""
        self.map = first
        for partition, copy in self._wanted(first).items():
            self._begin(partition, copy)

    def join(self, newest: ClusterMap) -> None:
        """Admit a node with an empty disk to the cluster."""
        self.map = newest
        self._node.start()
        self.begin_copies()

    def inherit(self, partition: int, copy: int, replica: Replica) -> None:
        """The disk holds this replica from an earlier life of the cluster (`disasters`)."""
        self.copies[partition] = copy
        self._node.disk.begin(partition)
        self._node.disk.write([PartitionWrite(partition, replica.hard, None, replica.entries)])
        self._node.disk.harden(self._node.disk.unsynced())

    def learn(self, newest: ClusterMap) -> None:
        """Apply a committed map."""
        before = self.map
        if before is None or newest.version <= before.version:
            return
        if newest.member(self._node.name) is None:
            self.map = None
            self._node.crash()
            return
        self.map = newest
        renewed = [
            member.id
            for member in newest.members
            if (known := before.member(member.id)) is not None
            and known.replica_id not in ("", member.replica_id)
        ]
        if self._node.driver is not None:
            self._node.driver.adopt(newest, renewed)
        else:
            names = [member.id for member in newest.members]
            clock = self._node.clock()
            self._node.core.adopt(
                names,
                newest.replicas,
                newest.version,
                clock,
                renewed=renewed,
                domains=FailureDomains(newest.members),
            )
        if self._node.world.random.random() < 0.3:
            late_us = self._node.world.random.randrange(2 * self._node.plan.consensus.suspicion_us)
            self._node.world.after(late_us, self._node.do, self.begin_copies)
        else:
            self.begin_copies()

    def begin_copies(self) -> None:
        """Create the replicas that the map assigns to this node and that are missing or corrupt. Drop a
        corrupt replica that is no longer assigned."""
        if self.map is None:
            return
        for partition, arriving in list(self.arriving.items()):
            if arriving.result is not None:
                del self.arriving[partition]
                self._host(partition, arriving.number, arriving.result)
        wanted = {p: number for p, number in self._wanted(self.map).items() if p not in self.arriving}
        for partition in self.damaged.difference(wanted):
            self._node.service.hosts_no_more(partition)
            self._drop(partition)
        for partition, named in wanted.items():
            known = self.copies.get(partition)
            if known is not None and (known == named or partition not in self.damaged):
                continue
            if known is not None:
                self._node.service.hosts_no_more(partition)
                self._drop(partition)
            copy = self.map.generation_to_begin(named, known)
            if self.copier is not None and copy and partition != self.map.control:
                self.arriving[partition] = self.copier(partition, copy)
            else:
                self._host(partition, copy, Replica())

    def abandon(self, partition: int) -> None:
        """End a copy that the map no longer wants."""
        del self.arriving[partition]

    def _host(self, partition: int, copy: int, content: Replica) -> None:
        self._begin(partition, copy)
        if content.entries:
            self._node.disk.install(PartitionWrite(partition, content.hard, None, content.entries))
            self._node.invariants.installed(self._node, partition)
        self._node.service.hosts(partition)
        state = self._node.disk.load(partition)
        if self._node.driver is not None:
            self._node.driver.host(state, copy)
        else:
            self._node.core.host(state, copy, self._node.clock())

    def _wanted(self, newest: ClusterMap) -> dict[int, int]:
        """By partition, the replicas assigned to this node. It always follows the map's own partition."""
        found = {
            partition: copy
            for partition in range(newest.partitions + 1)
            if (copy := newest.generation_at(partition, self._node.name)) is not None
        }
        known = self.copies.get(newest.control, newest.new_generation if newest.version else 0)
        if newest.control in self.damaged:  # no map names a non-voter, so it renews itself
            known = max(known + 1, newest.new_generation)
        found.setdefault(newest.control, known)
        return found

    def released(self, partitions: Sequence[int]) -> None:
        """The core has released these replicas."""
        for partition in partitions:
            if self._node.driver is not None and self._node.driver.replica.stuck is not None:
                self._node.invariants.releasing_unwritten(self._node, partition)
            else:
                self._node.invariants.releasing(self._node, partition)
            self._node.service.hosts_no_more(partition)
            self._drop(partition)
        self.begin_copies()

    def damage(self, partition: int) -> None:
        """Mark a replica as corrupt."""
        self.damaged.add(partition)
        self._node.do(self._quarantine, partition)

    def _quarantine(self, partition: int) -> None:
        if self._node.driver is not None:
            self._node.driver.quarantine(partition, Corrupt("a bad record"))
        else:
            self._node.core.quarantine(partition, "a bad record", self._node.clock())

    def wipe(self) -> None:
        """Destroy the disk and kill the process."""
        self._node.crash()
        self.map = None
        self.arriving.clear()
        for partition in list(self.copies):
            self._drop(partition)

    def swap(self, other: Directory | None = None) -> Directory:
        """Kill the process, and return its directory intact. The node gets the other, or an empty one."""
        node = self._node
        node.crash()
        for partition in self.copies:
            node.invariants.copy_ends(node, partition)
        taken = Directory(node.disk, self.map, self.copies, self.damaged)
        node.disk, self.map, self.copies, self.damaged = other or Directory(SimDisk(()), None, {}, set())
        self.arriving.clear()
        return taken

    def replica(self, partition: int) -> str:
        """The name of the local replica."""
        return replica_name(self._node.name, self.copies.get(partition, 0))

    def _begin(self, partition: int, copy: int) -> None:
        self.copies[partition] = copy
        if self._node.world.trace:
            self._node.world.tell(f"{self._node.name} begins {self.replica(partition)} of {partition}")
        self._node.disk.begin(partition)
        self._node.invariants.copy_begins(self._node, partition)

    def _drop(self, partition: int) -> None:
        if self._node.world.trace:
            self._node.world.tell(f"{self._node.name} drops {self.replica(partition)} of {partition}")
        self._node.invariants.copy_ends(self._node, partition)
        self._node.disk.drop(partition)
        self._node.leading.pop(partition, None)  # the core stepped down; it reports that later
        del self.copies[partition]
        self.damaged.discard(partition)
