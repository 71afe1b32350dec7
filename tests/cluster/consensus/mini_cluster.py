"""A small cluster for reassignment tests: real cores, in-memory disks and a lossless network.

It handles a new map as a simplified `node.reconcile` would: the core adopts the map, the node starts each
assigned replica unless it still has an older one, and released replicas are dropped. `tests/simulation`
does the same under faults.
"""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace

from allsource.cluster.consensus.messages import Append, Heartbeat, Message
from allsource.cluster.consensus.multiraft import ConsensusConfig, MultiRaft
from allsource.cluster.membership.cluster_map import ClusterMap, Member
from allsource.cluster.membership.domains import FailureDomains
from allsource.storage.model.entry import decode_entry
from allsource.storage.model.log import PartitionState
from tests import structs
from tests.cluster.consensus.bench import Disk
from tests.storage.logs import part

STEP_US = 5_000
CONFIG = ConsensusConfig()


def founding_map(members: Sequence[str], rows: Sequence[Sequence[str]]) -> ClusterMap:
    """Version 0, with one row per partition and the control group's row last. `a-2` runs on the machine of
    `a`."""
    found = tuple(Member(name, "", 0, 0, machine=name.rpartition("-")[0]) for name in members)
    return ClusterMap(0, "c", len(rows) - 1, 3, found, tuple(map(tuple, rows)))


class Node:
    """A core and its disks, one for each partition that it hosts."""

    def __init__(self, name: str, present: ClusterMap, now: int, *, joins: bool) -> None:
        self.name = name
        self.disks: dict[int, Disk] = {}
        self.generations: dict[int, int] = {}
        self.map = present
        self.released: list[int] = []
        if not joins:
            for partition in range(present.partitions + 1):
                if (copy := present.generation_at(partition, name)) is not None:
                    self.disks[partition], self.generations[partition] = Disk(), copy
        self.core = MultiRaft(
            name,
            tuple(member.id for member in present.members),
            {partition: PartitionState(partition) for partition in self.disks},
            self,
            config=CONFIG,
            replication_factor=3,
            partition_count=present.partitions,
            incarnation=1,
            seed=1,
            now=now,
            replicas=present.replicas,
            generations=self.generations,
            map_version=present.version,
            domains=FailureDomains(present.members),
        )
        self.begin_copies(now)

    def entries(self, partition: int, first: int, last: int, bytes_max: int) -> list[object]:
        return self.disks[partition].entries(partition, first, last, bytes_max)  # type: ignore[return-value]

    def has_time_to_read(self) -> bool:
        return True

    def records(self, partition: int, first: int, last: int, bytes_max: int) -> list[bytes]:
        return self.disks[partition].records(partition, first, last, bytes_max)

    def adopt(self, newest: ClusterMap, now: int) -> None:
        self.map = newest
        self.core.adopt(
            [m.id for m in newest.members],
            newest.replicas,
            newest.version,
            now,
            domains=FailureDomains(newest.members),
        )
        self.core.pause_copies(newest.paused)
        self.begin_copies(now)

    def begin_copies(self, now: int) -> None:
        for partition in range(self.map.partitions + 1):
            copy = self.map.generation_at(partition, self.name)
            if copy is None and partition == self.map.control:  # every member replicates it
                copy = self.map.version
            if copy is not None and partition not in self.disks:
                self.disks[partition], self.generations[partition] = Disk(), copy
                self.core.host(PartitionState(partition), copy, now)


def _arrived(message: Message) -> Message:
    """Decode entries that were sent as raw records from disk."""
    if not isinstance(message, Append) or not message.records:
        return message
    entries = [decode_entry(record) for record in message.records]
    return structs.replace(message, entries=entries, records=[])


class MiniCluster:
    """All nodes, by name. Messages to the nodes in `down` are lost."""

    def __init__(self, members: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
        self.now = 1_000_000
        self.map = founding_map(members, rows)
        self.nodes = {name: Node(name, self.map, self.now, joins=False) for name in members}
        self.down: set[str] = set()
        self.uninformed: set[str] = set()
        """Nodes that do not learn of new maps."""
        self.deaf: set[str] = set()
        """Nodes that receive only heartbeats."""
        self._post: deque[tuple[str, str, list[Message] | Heartbeat]] = deque()
        self.run(2)

    def change(self, rows: Sequence[Sequence[str]], members: Iterable[str] | None = None) -> ClusterMap:
        """Make the next map. All running nodes adopt it immediately, and new members start."""
        found = self.map.with_rows(rows)
        if members is not None:
            found = ClusterMap(
                found.version,
                "c",
                found.partitions,
                3,
                founding_map(list(members), rows).members,
                found.replicas,
            )
        self.map = found
        for member in found.members:
            if member.id not in self.nodes:
                self.nodes[member.id] = Node(member.id, found, self.now, joins=True)
        for name, node in self.nodes.items():
            if name not in self.down | self.uninformed:
                node.adopt(found, self.now)
        return found

    def run(self, seconds: float) -> None:
        """Advance the time, and run all work that is due."""
        end = self.now + int(seconds * 1_000_000)
        while self.now < end:
            self.now += STEP_US
            for node in self._alive():
                node.core.tick(self.now)
            self.settle()

    def run_until(self, holds: Callable[[], bool]) -> None:
        """Advance the time until the condition holds, for at most five seconds."""
        end = self.now + 5_000_000
        while not holds():
            assert self.now < end, "it did not come to that"
            self.run(STEP_US / 1_000_000)

    def lose(self, name: str) -> None:
        """Treat all the node's replicas as corrupt, and start new ones."""
        node = self.nodes[name]
        for partition in list(node.disks):
            node.core.quarantine(partition, "damaged", self.now)
            del node.disks[partition], node.generations[partition]
        self.settle()
        renewed = tuple(
            tuple(f"{name}@{self.map.version + 1}" if replica == name else replica for replica in row)
            for row in self.map.replicas
        )
        self.map = replace(self.map, version=self.map.version + 1, replicas=renewed)
        for one in self._alive():
            one.adopt(self.map, self.now)

    def settle(self) -> None:
        """Carry out every Ready until there is none."""
        while self._orders() or self._post:
            while self._post:
                sender, receiver, said = self._post.popleft()
                if receiver in self.down or sender in self.down or receiver not in self.nodes:
                    continue
                core = self.nodes[receiver].core
                if isinstance(said, Heartbeat):
                    core.receive_beat(sender, said, self.now)
                elif receiver not in self.deaf:
                    core.receive(sender, [_arrived(message) for message in said], self.now)

    def _orders(self) -> bool:
        found = False
        for node in self._alive():
            while (ready := node.core.ready()) is not None:
                found = True
                for write in ready.writes:
                    node.disks[write.partition].write(write)
                if ready.number:
                    node.core.persisted(ready.number, self.now)
                self._post.extend((node.name, peer, said) for peer, said in ready.send.items())
                self._post.extend((node.name, peer, beat) for peer, beat in ready.beats.items())
                for partition in ready.released:
                    node.released.append(partition)
                    del node.disks[partition], node.generations[partition]
                    node.begin_copies(self.now)
        return found

    def _alive(self) -> list[Node]:
        return [node for name, node in self.nodes.items() if name not in self.down]

    def leader(self, partition: int = 0) -> str:
        """The leader, which must exist."""
        (leader,) = [node.name for node in self._alive() if node.core.is_leader(partition)]
        return leader

    def voters(self, partition: int = 0) -> tuple[str, ...]:
        """The voters, according to the leader's log."""
        return self.nodes[self.leader(partition)].core.groups[partition].log.configuration.members()

    def append(self, partition: int = 0) -> int:
        """Append an event at the leader, and return its index."""
        core = self.nodes[self.leader(partition)].core
        position = core.groups[partition].log.next_position
        entry = core.propose(partition, [part("s", position)], self.now)
        self.settle()
        return entry.index
