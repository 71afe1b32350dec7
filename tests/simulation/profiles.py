"""Clusters with the links and disks of real deployments, under steady load, in virtual time.

`LoadedCluster` measures how long an operation takes, and `test_progress.py` bounds that in round trips and
syncs. CPU time and bandwidth cost nothing here, and each request starts at its partition's leader.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from itertools import count
from typing import NamedTuple

from allsource.cluster.consensus.multiraft import ConsensusConfig
from allsource.storage.model.expected import ANY
from tests.simulation.draw import draw_plan
from tests.simulation.history import A_MARK, AppendOperation, Intent, Placed, ReadOperation
from tests.simulation.invariants import Violation
from tests.simulation.node import SimNode
from tests.simulation.plan import MARKS, MILLISECOND, SECOND, DiskPlan, LoadPlan, NetworkPlan, stream_of
from tests.simulation.service import Answer, ReadOutcome
from tests.simulation.simulation import Simulation

JITTER_PART = 50
"""Each delay is longer by this part of the profile's shortest one, on average."""
PATIENCE_US = 15 * SECOND


@dataclass(frozen=True)
class Profile:
    """The round trip between two nodes and the time of a sync. Node n3 may have longer ones."""

    trip_us: int
    sync_us: int
    far_trip_us: int = 0
    slow_sync_us: int = 0

    def cost_us(self, trips: float, syncs: float, *, with_n3: bool = True) -> int:
        """The time of so many round trips and syncs in sequence."""
        trip_us = max(self.trip_us, self.far_trip_us * with_n3)
        return int(trips * trip_us + syncs * max(self.sync_us, self.slow_sync_us * with_n3))


PROFILES = {
    "one rack": Profile(200, 500),
    "three zones": Profile(2 * MILLISECOND, 5 * MILLISECOND),
    "one far replica": Profile(2 * MILLISECOND, 2 * MILLISECOND, far_trip_us=150 * MILLISECOND),
    "three regions": Profile(70 * MILLISECOND, 2 * MILLISECOND),
    "three continents": Profile(150 * MILLISECOND, 20 * MILLISECOND),
    "one slow disk": Profile(200, 500, slow_sync_us=20 * MILLISECOND),
}


class Replacement(NamedTuple):
    """How long a node's partitions needed to get new leaders, and the most terms that one needed."""

    took_us: int
    terms: int


class LoadedCluster:
    """A settled cluster with the default timeouts, and one spare node. Each partition gets `rate` appends a
    second at random times, and half as many linearizable reads. All times are microseconds."""

    def __init__(
        self, profile: Profile, seed: int = 0, *, nodes: int = 3, partitions: int = 6, rate: int = 50
    ) -> None:
        trips = [profile.trip_us] * (nodes + 1)
        trips[2] = max(profile.trip_us, profile.far_trip_us)
        slow_us = (0, 0, max(0, profile.slow_sync_us - profile.sync_us))
        plan = replace(
            draw_plan(1, "calm"),
            seed=seed,
            nodes=nodes + 1,
            founders=nodes,
            partitions=partitions,
            replication_factor=nodes,
            consensus=ConsensusConfig(),
            network=NetworkPlan(
                delay_us=0,
                jitter_us=profile.trip_us // 2 // JITTER_PART,
                far_us=tuple(trip // 2 for trip in trips),
            ),
            disk=DiskPlan(profile.sync_us, profile.sync_us // JITTER_PART, slow_us),
            load=LoadPlan(clients=0),
            turn_us=0,
            skew=(1.0,) * (nodes + 1),
            faults=(),
            real_node=False,
        )
        self.simulation = Simulation(plan)
        assert self.simulation.operator is not None
        self.operator = self.simulation.operator
        self.world = self.simulation.world
        self.nodes = {node.name: node for node in self.simulation.nodes}
        self.appends: dict[str, list[int]] = {name: [] for name in self.nodes}
        """The latencies of the acknowledged appends, by leader."""
        self.reads: dict[str, list[int]] = {name: [] for name in self.nodes}
        self._partitions = range(partitions)
        self._interval_us = SECOND / (1.5 * rate * partitions)
        self._profile = profile
        self._ids = count(1)
        for node in self.nodes.values():
            self.world.at(self.world.random.randrange(plan.consensus.heartbeat_us), node.start)
        self.pass_time(SECOND)
        self.time_until("the cluster settles", self.is_balanced)
        self._request()
        self.pass_time(SECOND // 2)

    def _request(self) -> None:
        world, began = self.world, self.world.now
        world.after(int(world.random.expovariate(1.0) * self._interval_us), self._request)
        partition = world.random.choice(self._partitions)
        node = self.leader(partition)
        if node is None:
            return

        def record(answer: Answer) -> None:
            if isinstance(answer, Placed | ReadOutcome):
                latencies = self.appends if isinstance(answer, Placed) else self.reads
                latencies[node.name].append(world.now - began)

        if world.random.random() < 1 / 3:
            node.do(node.ask, ReadOperation(0, partition, A_MARK + MARKS[0], began), record)
        else:
            stream = stream_of(partition, 3, len(self._partitions))
            intent = Intent(stream, ANY, (next(self._ids).to_bytes(16, "big"),))
            node.do(node.ask, AppendOperation(0, partition, (intent,), began), record)

    # -- the state

    def leader(self, partition: int) -> SimNode | None:
        """The node that accepts appends for the partition, and has committed in its term."""
        for node in self.nodes.values():
            is_open = partition in node.leading and node.core.can_propose(partition)
            if is_open and node.core.groups[partition].committed_in_term:
                return node
        return None

    def leaders(self) -> list[str | None]:
        """The name of each partition's `leader`."""
        return [node.name if (node := self.leader(p)) else None for p in self._partitions]

    def is_balanced(self) -> bool:
        """Whether each partition has its preferred leader."""
        return self.leaders() == [self.operator.map.nodes_of(p)[0] for p in self._partitions]

    def terms(self) -> list[int]:
        """The newest term of each partition."""
        living = [node for node in self.nodes.values() if node.alive]
        return [max(node.core.term_of(p) for node in living) for p in self._partitions]

    # -- measurements

    def pass_time(self, microseconds: int) -> None:
        """Let the load continue."""
        self.world.run_until(self.world.now + microseconds)

    def sample_latencies(self, microseconds: int) -> None:
        """Fill `appends` and `reads` anew for so long, once the windows of flow control have opened."""
        self.pass_time(self._profile.cost_us(3, 6))
        for latencies in (*self.appends.values(), *self.reads.values()):
            latencies.clear()
        self.pass_time(microseconds)

    def time_until(self, what: str, done: Callable[[], bool]) -> int:
        """The time until a condition holds, to within 2 %. Raises `Violation` if it never does."""
        began = self.world.now
        while not done():
            if self.world.now - began > PATIENCE_US:
                raise Violation("progress", f"not so within {PATIENCE_US} us: {what}")
            self.pass_time(50 + (self.world.now - began) // 50)
        return self.world.now - began

    def replace_leader(self, name: str, cause: Callable[[], None]) -> Replacement:
        """Call `cause`, and wait until each partition has had a leader other than this node."""
        before = self.terms()
        terms: dict[int, int] = {}

        def is_done() -> bool:
            for p in self._partitions:
                if (node := self.leader(p)) is not None and node.name != name:
                    terms.setdefault(p, node.leading[p] - before[p])
            return len(terms) == len(before)

        cause()
        return Replacement(self.time_until(f"{name} is replaced", is_done), max(terms.values()))

    def failover(self, name: str = "n1") -> Replacement:
        """Kill a node, and wait until all its partitions have committed again."""
        return self.replace_leader(name, self.nodes[name].crash)

    def cordon(self, *names: str) -> None:
        """Cordon exactly these nodes."""
        for node in self.nodes.values():
            node.cordon(names)

    def time_to_reassign(self) -> int:
        """Give all nodes the operator's newest map. Returns the time until the voters match it."""
        self.operator.tell_all()
        for node in self.nodes.values():
            assert node.hosting is not None
            node.do(node.hosting.begin_copies)
        return self.time_until("the voters match the map", self.operator.is_settled)
