"""A simulated cluster for tests with explicit schedules."""

from collections import Counter
from dataclasses import replace

from allsource.cluster.consensus.messages import Append
from allsource.cluster.consensus.multiraft import ConsensusConfig
from tests.simulation.clients import Client
from tests.simulation.draw import draw_plan
from tests.simulation.history import OK, AppendOperation
from tests.simulation.node import SimNode
from tests.simulation.plan import DiskPlan, LoadPlan, NetworkPlan
from tests.simulation.simulation import Simulation

SECOND = 1_000_000
SYNC_US = 200
PAUSE_MEMORY = 10 * SECOND
SUSPICION = ConsensusConfig().suspicion_us


class Cluster:
    """A simulated cluster without faults, in which every partition has its preferred leader."""

    def __init__(
        self,
        nodes: int,
        *,
        factor: int = 3,
        partitions: int = 1,
        real_node: bool = False,
        heartbeat_us: int = ConsensusConfig().heartbeat_us,
        ordered: bool = True,
    ) -> None:
        self.plan = replace(
            draw_plan(1, "calm"),
            nodes=nodes,
            partitions=partitions,
            replication_factor=factor,
            consensus=ConsensusConfig(heartbeat_us=heartbeat_us, pause_memory_us=PAUSE_MEMORY),
            network=NetworkPlan(ordered=ordered, delay_us=200, jitter_us=100, give_up_us=SECOND),
            disk=DiskPlan(SYNC_US, 1),
            load=LoadPlan(clients=0, timeout_us=2 * SECOND, attempts=5),
            tail_bytes=2 << 20,
            turn_us=0,
            skew=(1.0,) * nodes,
            duration_us=30 * SECOND,
            faults=(),
            real_node=real_node,
        )
        self.simulation = Simulation(self.plan)
        self.world = self.simulation.world
        self.network = self.simulation.network
        self.nodes = {node.name: node for node in self.simulation.nodes}
        self._clients = 0
        for node in self.nodes.values():
            self.world.at(0, node.start)
        self.pass_time(3 * SECOND)

    def pass_time(self, microseconds: int) -> None:
        self.world.run_until(self.world.now + microseconds)

    def owners(self) -> tuple[str | None, ...]:
        return self.simulation._owners([node for node in self.nodes.values() if node.alive])

    def leader(self) -> SimNode:
        name = self.owners()[0]
        assert name is not None
        return self.nodes[name]

    def append(self, partition: int = 0, at: str = "") -> AppendOperation:
        """Append once with a new client, which retries for ten seconds on any node or on the given one."""
        self._clients += 1
        living = [node for node in self.nodes.values() if node.alive and at in ("", node.name)]
        client = Client(self._clients, self.world, self.plan, living, self.simulation.history)
        client.stopped = True
        return client.append_any(partition, self.simulation._stream(partition))

    def time_to_commit(self) -> int:
        """Microseconds until an append to partition 0 succeeds, one being tried every 20 ms."""
        began = self.world.now
        tried: list[AppendOperation] = []
        while not any(operation.outcome == OK for operation in tried):
            assert self.world.now < began + 30 * SECOND, "nobody commits"
            tried.append(self.append())
            self.pass_time(20_000)
        return min(o.returned for o in tried if o.outcome == OK) - began

    def shares(self) -> Counter[str | None]:
        return Counter(self.owners())

    def pause(self, *names: str) -> None:
        """Freeze these nodes for long enough to fail over, and then let the cluster rebalance."""
        for name in names:
            self.nodes[name].pause()
        self.pass_time(2 * SUSPICION)
        for name in names:
            self.nodes[name].resume()
        self.pass_time(3 * SUSPICION)

    def cordon(self, *names: str) -> None:
        for node in self.nodes.values():
            node.cordon(names)
        self.pass_time(3 * SECOND)

    def elections(self) -> int:
        return len(self.simulation.history.elections)

    def lose_appends_of(self, leader: str) -> None:
        """Stall the lane on which the node sends entries. Heartbeats and small messages pass."""
        send = self.network.send_data

        def lossy(source: str, target: str, messages: list[object]) -> None:
            kept = [m for m in messages if not (source == leader and isinstance(m, Append) and m.entries)]
            send(source, target, kept)

        self.network.send_data = lossy  # type: ignore[method-assign]
