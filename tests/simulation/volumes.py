"""The bytes on the machines' disks, for the theme `filling`.

The logs of a simulation are tiny, so this model gives each partition a size of its own, and lets it grow
while the partition accepts appends. A new replica first arrives as tables, which the real `CopySpace`
admits. The model misleads the decisions as a real store does: replicas differ in size, a node's figures are
off by up to a fifth, a copy takes extra space for a while, and a dropped replica is freed late.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from allsource.cluster.membership.space import DiskReport, DiskSpace, SpaceReport
from tests.simulation.disk import Replica
from tests.simulation.node import SimNode
from tests.simulation.plan import Plan
from tests.simulation.world import World

MIB = 1 << 20
RESERVE = 32 * MIB
STUCK_BELOW = RESERVE // 8
"""With less free space, no write succeeds."""
PART = 4 * MIB
SIZE = 100 * MIB
"""The first size of an ordinary partition."""
ERROR_MAX = 0.2
"""How far a node's figure for a replica is off (rule 2 of "Disk space")."""
DENSITY_MAX = 0.05
"""How far a replica's true size is from its partition's."""
EXTRA_MAX = 0.3
"""The additional space that a copy takes until it is compacted."""
COPY_BEATS = 3
"""A node receives a partition of the mean size in this many heartbeat intervals."""
LATE_BEATS_MAX = 12
"""The longest time until the space of a dropped replica, or a copy's extra space, is free."""


@dataclass
class Tables:
    """One replica's files. It stands in for `copies.Copy` while they arrive."""

    number: int
    density: float
    error: float
    extra_share: float
    bytes: int = 0
    extra: int = 0
    """What it takes beside `bytes`, and its node does not report."""
    result: Replica | None = None
    """An empty log once all has arrived. Raft fills it."""


class _Garbage(NamedTuple):
    bytes: int
    freed_at_us: int
    reported_by: str = ""


@dataclass
class Volume:
    """The disk of one machine, which its processes share."""

    total: int = 0
    foreign: int = 0
    """What something else has written to it."""
    replicas: dict[tuple[str, int], Tables] = field(default_factory=dict)
    """By node and partition."""
    garbage: list[_Garbage] = field(default_factory=list)

    @property
    def stored(self) -> int:
        return sum([tables.bytes for tables in self.replicas.values()])

    @property
    def free(self) -> int:
        temporary = [each.extra for each in self.replicas.values()] + [each.bytes for each in self.garbage]
        return self.total - self.foreign - self.stored - sum(temporary)

    @property
    def spare(self) -> int:
        """The space above twice the reserve, once the garbage is gone."""
        return self.free + sum([each.bytes for each in self.garbage]) - 2 * RESERVE

    def fill_to(self, free: int) -> None:
        """Something else takes all but this much."""
        self.foreign += max(0, self.free - free)


class Volumes:
    """The disks of all machines. Call `advance` once per heartbeat interval."""

    def __init__(self, world: World, plan: Plan, nodes: Sequence[SimNode]) -> None:
        self._world, self._plan, self._nodes = world, plan, nodes
        random = world.random
        self.sizes = [int(SIZE * random.uniform(0.6, 1.4)) for _ in range(plan.partitions)]
        self.sizes[random.randrange(plan.partitions)] *= random.choice((2, 4))
        self.growth = 0.0
        """The share by which a partition grows in each interval."""
        self.machines = {plan.machine_of(node.name): Volume() for node in nodes}
        self._yielding: dict[str, tuple[int, bool]] = {}
        """By node, the incarnation that was last told whether to yield, and what it was told."""
        for node in nodes:
            node.hosting.copier = partial(self._begin, node)
            for partition in node.hosting.copies.keys() - {plan.partitions}:
                tables = self._begin(node, partition, 0)
                tables.bytes, tables.result = self._complete(tables, partition), Replica()
        self.enlarge()

    def of(self, node: str) -> Volume:
        """The disk of the node's machine."""
        return self.machines[self._plan.machine_of(node)]

    def enlarge(self, factor: int = 1) -> None:
        """Remove the foreign files, and enlarge each disk that is fuller than a random share. An empty
        machine may get a disk that is too small for its share."""
        random, mean = self._world.random, 3 * sum(self.sizes) // len(self.machines)
        for volume in self.machines.values():
            stored = volume.stored or mean * random.choice((0.3, 1))
            wanted = 2 * RESERVE + int(stored / random.choice((0.35, 0.5, 0.6, 0.7, 0.85)))
            volume.total, volume.foreign = factor * max(volume.total, wanted), 0

    # -- what a node measures

    def measure(self, node: SimNode) -> DiskSpace:
        return DiskSpace(self.of(node.name).free)

    def report(self, node: SimNode) -> SpaceReport:
        volume = self.of(node.name)
        sizes = tuple((p, int(tables.bytes * tables.error)) for p, tables in self._held_by(node))
        reclaimable = sum(each.bytes for each in volume.garbage if each.reported_by == node.name)
        return SpaceReport(sizes, DiskReport(volume.free, volume.total, RESERVE, reclaimable))

    # -- the passing of time

    def advance(self) -> None:
        running = [node for node in self._nodes if node.alive and not node.paused]
        accepting = {p for node in running if not (node.is_full or node.no_room) for p in node.leading}
        for partition in accepting - {self._plan.partitions}:
            self.sizes[partition] += int(self.sizes[partition] * self.growth)
        for volume in self.machines.values():
            volume.garbage = [each for each in volume.garbage if each.freed_at_us > self._world.now]
        for node in self._nodes:
            self._forget_dropped(node)
        for node in running:
            self._append(node)
            self._receive(node)
        for node in running:
            self._press(node)

    def _held_by(self, node: SimNode) -> Iterator[tuple[int, Tables]]:
        replicas = self.of(node.name).replicas
        return iter([(p, tables) for (name, p), tables in replicas.items() if name == node.name])

    def _complete(self, tables: Tables, partition: int) -> int:
        return int(self.sizes[partition] * tables.density)

    def _begin(self, node: SimNode, partition: int, number: int) -> Tables:
        uniform = self._world.random.uniform
        self._drop(node, partition)
        tables = self.of(node.name).replicas[node.name, partition] = Tables(
            number,
            density=1 + uniform(-DENSITY_MAX, DENSITY_MAX),
            error=1 + ERROR_MAX * self._world.random.choice((-1, 1, uniform(-1, 1))),
            extra_share=uniform(0, EXTRA_MAX),
        )
        return tables

    def _drop(self, node: SimNode, partition: int) -> None:
        if tables := self.of(node.name).replicas.pop((node.name, partition), None):
            self._free_later(node, tables.bytes + tables.extra, reported_by=node.name)

    def _free_later(self, node: SimNode, size: int, reported_by: str = "") -> None:
        late_us = self._world.random.randrange(LATE_BEATS_MAX * self._plan.consensus.heartbeat_us)
        self.of(node.name).garbage.append(_Garbage(size, self._world.now + late_us, reported_by))

    def _forget_dropped(self, node: SimNode) -> None:
        for partition, _ in self._held_by(node):
            if partition not in node.hosting.copies and partition not in node.hosting.arriving:
                self._drop(node, partition)

    def _append(self, node: SimNode) -> None:
        """Voters follow their partitions to the last byte. Other replicas obey rule 54."""
        volume = self.of(node.name)
        for partition, tables in self._held_by(node):
            missing = self._complete(tables, partition) - tables.bytes
            if missing and not node.no_room and (group := node.core.groups.get(partition)):
                tables.bytes += max(0, min(missing, volume.free - (0 if group.votes else 2 * RESERVE)))

    def _receive(self, node: SimNode) -> None:
        hosting, space = node.hosting, node.core.copy_space
        parts = sum(self.sizes) // (len(self.sizes) * COPY_BEATS * PART)
        for partition, tables in list(hosting.arriving.items()):
            if node.name not in hosting.map.nodes_of(partition):
                hosting.abandon(partition)
                space.forget(partition)
                continue
            is_sent = not hosting.map.paused and self._has_sender(node, partition)
            while is_sent and parts and tables.result is None and space.admits(partition, PART):
                parts -= 1
                extra = int(PART * tables.extra_share / (1 + tables.extra_share))
                tables.bytes, tables.extra = tables.bytes + PART - extra, tables.extra + extra
                if tables.bytes >= self._complete(tables, partition):
                    self._install(node, partition, tables)
        node.core.announce_copies(tuple((p, tables.bytes // MIB) for p, tables in hosting.arriving.items()))

    def _has_sender(self, node: SimNode, partition: int) -> bool:
        return any(
            peer.alive and partition in peer.core.groups and node.core.reaches(peer.name)
            for peer in self._nodes
            if peer is not node
        )

    def _install(self, node: SimNode, partition: int, tables: Tables) -> None:
        complete = self._complete(tables, partition)
        self._free_later(node, tables.extra + tables.bytes - complete)
        tables.bytes, tables.extra, tables.result = complete, 0, Replica()
        node.core.copy_space.forget(partition)
        node.do(node.hosting.begin_copies)

    def _press(self, node: SimNode) -> None:
        """Below its reserve a node yields and rejects appends. A fuller one is stuck."""
        free = self.of(node.name).free
        node.no_room = free < STUCK_BELOW
        if self._yielding.get(node.name) != (told := (node.incarnation, free < RESERVE)):
            self._yielding[node.name] = told
            node.yield_leadership(free < RESERVE)
