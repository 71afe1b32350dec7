"""An in-process cluster for tests: real node code over in-memory storage and a simulated network.

The network delivers messages in order, on the next loop iteration, and can be partitioned. A member can be
killed (it stops silently, and its peers see EOF and then refused connections) and restarted on the storage
that it left.
"""

import asyncio
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import structlog

from allsource.cluster.consensus.link_health import Traffic
from allsource.cluster.consensus.messages import Heartbeat, Message
from allsource.cluster.membership.addresses import Endpoint
from allsource.cluster.membership.changes import founding_map
from allsource.cluster.protocol.codec import decode_requests, encode_request
from allsource.cluster.protocol.kinds import Kind
from allsource.cluster.protocol.message_codec import (
    decode_beat,
    decode_messages,
    encode_beat,
    encode_message,
)
from allsource.cluster.protocol.payload import batch_prefix, unpack
from allsource.cluster.protocol.requests import Request, Result
from allsource.config.schema import AuthSettings, Limits, NodeSettings, Settings, StorageSettings
from allsource.node.http_access import port_monitors
from allsource.node.observe.audit import Audit
from allsource.node.observe.instruments import Instruments
from allsource.node.observe.metrics import LockFreeMetrics
from allsource.node.reconcile.local_replicas import founding_replicas
from allsource.node.replica.assembly import Clocks, MapStore, ReplicaContext, build_member
from allsource.node.replica.member import ServingNode
from allsource.node.requests.queue import LockFreeEventQueue
from allsource.node.status import NodeStatus
from allsource.storage.memory import MemoryStorage
from allsource.storage.model.errors import AllsourceError, InvalidRequest, NoOwner, OutcomeUnknown
from allsource.storage.model.partition import partition_of
from tests.support.upgrade_gate import AllUpgraded

DEADLINE_S = 60.0


def clock() -> int:
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME) // 1000


def wall_us() -> int:
    return time.time_ns() // 1000


def settings_for(
    nodes: int, *, partitions: int = 8, limits: Limits | None = None, **others: Any
) -> Settings:
    return Settings(
        cluster_name="test",
        cluster_id="00000000-0000-0000-0000-000000000000",
        secret="not a secret",
        client_secret="not the clients' either",
        partitions=partitions,
        replication_factor=others.pop("replication_factor", min(3, nodes)),
        heartbeat_interval_ms=20,
        suspicion_timeout_ms=150,
        limits=limits or Limits(),
        auth=others.pop("auth", AuthSettings(anonymous="allow")),
        storage=StorageSettings(backend="memory"),
        nodes=tuple(
            NodeSettings(f"n{i}", "127.0.0.1", i, 100 + i, Path("unused")) for i in range(1, nodes + 1)
        ),
        **others,
    )


def streams_in(partition: int, count: int, partitions: int = 8, prefix: str = "s") -> list[str]:
    """Names of streams that belong to a partition."""
    found: list[str] = []
    number = 0
    while len(found) < count:
        name = f"{prefix}-{number}"
        if partition_of(name, partitions) == partition:
            found.append(name)
        number += 1
    return found


async def until(condition: Callable[[], object], what: str = "the condition") -> None:
    """Wait for a condition to become true, yielding to the event loop between checks."""
    loop = asyncio.get_running_loop()
    end = loop.time() + DEADLINE_S
    while not condition():
        assert loop.time() < end, f"waited {DEADLINE_S} s for {what}"
        await asyncio.sleep(0.001)


class Link:
    """One member's side of the network, in place of `PeerLinks`. Messages are encoded and decoded as on the
    wire, so anything that is not serialized does not arrive."""

    def __init__(self, cluster: Cluster, node_id: str) -> None:
        self.cluster = cluster
        self.node_id = node_id

    def send_messages(self, peer: str, messages: list[Message]) -> None:
        arrived = decode_messages(
            unpack(batch_prefix(Kind.MESSAGES, len(messages)) + b"".join(map(encode_message, messages)))
        )
        self._deliver(peer, lambda member: member.driver.messages(self.node_id, arrived))

    def send_beat(self, peer: str, beat: Heartbeat) -> None:
        arrived = decode_beat(unpack(encode_beat(beat)))
        self._deliver(peer, lambda member: member.beat(self.node_id, arrived))

    def traffic(self, peer: str) -> Traffic:
        return Traffic(0, 0)

    def renew(self, peer: str) -> None:
        self.cluster.renewed.append((self.node_id, peer))

    def request(
        self, peer: str, request: Request, timeout_ms: int, reply: Callable[[Result | AllsourceError], None]
    ) -> None:
        if peer not in self.cluster.members or self._is_cut(peer):
            reply(NoOwner(f"no connection with {peer}"))
            return
        call = _Call(peer, reply)
        self.cluster.calls.append(call)
        item = encode_request(1, timeout_ms, request)
        ((_, _, arrived),) = decode_requests(unpack(batch_prefix(Kind.REQUESTS, 1) + item))
        assert not isinstance(arrived, InvalidRequest), f"{self.node_id} sent {peer} what it cannot read"
        self._deliver(
            peer,
            lambda member: member.submit(arrived, timeout_ms=timeout_ms, forwarded=True, reply=call.answer),
        )

    def _is_cut(self, peer: str) -> bool:
        return frozenset((self.node_id, peer)) in self.cluster.cuts

    def _deliver(self, peer: str, action: Callable[[ServingNode], None]) -> None:
        sender = self.cluster.members.get(self.node_id)

        def arrive() -> None:
            if self.cluster.members.get(self.node_id) is not sender:
                return  # killed: its messages arrive before the EOF or not at all
            member = self.cluster.members.get(peer)
            if member is not None and not self._is_cut(peer):
                action(member)

        asyncio.get_running_loop().call_soon(arrive)


class _Call:
    """A forwarded request in flight. It is lost if the peer that holds it dies."""

    def __init__(self, peer: str, reply: Callable[[Result | AllsourceError], None]) -> None:
        self.peer = peer
        self._reply: Callable[[Result | AllsourceError], None] | None = reply

    def answer(self, result: Result | AllsourceError) -> None:
        reply, self._reply = self._reply, None
        if reply is not None:
            asyncio.get_running_loop().call_soon(reply, result)


def node_status(settings: Settings, node_id: str, *sources: Any) -> NodeStatus:
    """The status of a node that has no ports. `sources` are the other positional arguments."""
    ports = port_monitors(node_id, None, None, lambda: 0, structlog.get_logger())
    return NodeStatus(
        settings,
        node_id,
        *sources,
        founding_id=str,
        locate=Endpoint.of,
        format_of=lambda node: None,
        ports=ports,
    )


class Cluster:
    """Use as an async context manager. `members` holds the running members."""

    def __init__(self, nodes: int, *, limits: Limits | None = None, **others: Any) -> None:
        self.settings = settings_for(nodes, limits=limits, **others)
        self.map = founding_map(self.settings)
        self.storages: dict[str, MemoryStorage] = {}
        self.members: dict[str, ServingNode] = {}
        self._killed: list[ServingNode] = []
        self.metrics: dict[str, LockFreeMetrics] = {}
        self.queues: dict[str, LockFreeEventQueue[Any]] = {}
        self.views: dict[str, NodeStatus] = {}
        self.cuts: set[frozenset[str]] = set()
        self.calls: list[_Call] = []
        self.ahead_us: dict[str, int] = {}
        """The clock skew of each member."""
        self.renewed: list[tuple[str, str]] = []
        """Which member redialled which peer."""
        self.log = structlog.get_logger()
        self.logs: dict[str, Any] = {}
        """The loggers of members that have their own."""

    async def __aenter__(self) -> Cluster:
        structlog.configure(
            wrapper_class=structlog.make_filtering_bound_logger(50), cache_logger_on_first_use=False
        )
        for node in self.settings.nodes:
            self.found(node.id)
            self.start(node.id)
        await self.settled()
        return self

    async def __aexit__(self, *_: object) -> None:
        for node_id in list(self.members):
            self.members.pop(node_id).stop()
        for member in self._killed:  # or they would start rounds while the loop closes
            member.tasks.stop()

    def found(self, node_id: str) -> None:
        """Give a member the storage of a founder of a newly bootstrapped cluster."""
        self.storages[node_id] = storage = MemoryStorage(
            cluster_id="test", node_id=node_id, partition_count=self.settings.partitions
        )
        kept = [p for p, row in enumerate(self.map.replicas) if node_id in row or p == self.map.control]
        storage.put_meta(founding_replicas(kept))

    def start(self, node_id: str) -> ServingNode:
        """Start a member, and connect it to the running members."""
        self.metrics[node_id] = LockFreeMetrics()
        queue = self.queues[node_id] = LockFreeEventQueue(self.settings.limits.queue_capacity)
        storage = self.storages[node_id]
        view = node_status(self.settings, node_id, storage, queue, lambda: member, lambda: self.map)
        self.views[node_id] = view
        loop = asyncio.get_running_loop()
        clocks = Clocks(
            lambda: int(loop.time() * 1_000_000),  # a busy machine must not cause suspicion
            lambda: wall_us() + self.ahead_us.get(node_id, 0),
        )
        member = build_member(
            ReplicaContext(
                self.settings,
                node_id,
                storage,
                Link(self, node_id),
                MapStore(
                    lambda: self.map,  # names no directories, so the controller appends nothing
                    remember=lambda newest: None,
                    left=lambda reason: None,
                ),
                queue,
                view.describe,
                Instruments(self.metrics[node_id]),
                self.logs.get(node_id, self.log),
                loop,
                clocks,
                seed=sum(node_id.encode()),
                upgrades=AllUpgraded(),
                audit=Audit(self.logs.get(node_id, self.log)),
            )
        )
        others = list(self.members.items())
        self.members[node_id] = member
        member.start()
        for other_id, other in others:
            member.connected(other_id, 1)
            other.connected(node_id, 1)
        return member

    def kill(self, node_id: str) -> None:
        """Simulate a crash: peers see EOF immediately, then refused connections."""
        member = self.members.pop(node_id)
        self._killed.append(member)
        member.driver.stop()
        member.tasks.scavenger.stop()
        for other in self.members.values():
            other.lost(node_id)
            other.refused(node_id)
        dead = [call for call in self.calls if call.peer == node_id]
        for call in dead:
            call.answer(OutcomeUnknown(f"the connection with {node_id} was lost"))

    def cut(self, one: str, other: str) -> None:
        """Block all traffic between two members, in both directions."""
        self.cuts.add(frozenset((one, other)))

    def leaders(self, partition: int) -> list[str]:
        """The members that believe they lead a partition."""
        return [node for node, member in self.members.items() if member.replica.is_leader(partition)]

    def leader(self, partition: int) -> ServingNode:
        (node_id,) = self.leaders(partition)
        return self.members[node_id]

    async def settled(self) -> None:
        """Wait until every partition is led by its preferred leader, and all members know that."""

        def is_settled() -> bool:
            for partition in range(self.settings.partitions):
                known = {member.core.leader_of(partition) for member in self.members.values()}
                owners = {member.core.registry.owner_of(partition) for member in self.members.values()}
                if len(known) != 1 or None in known or known != owners:
                    return False
            return True

        await until(is_settled, "leaders")

    async def ask(
        self,
        node_id: str,
        request: Request,
        *,
        timeout_ms: int = 5000,
        forwarded: bool = False,
        user: str = "",
    ) -> Any:
        """Send a request to a member. Return the response, or the error as a value."""
        future: asyncio.Future[Result | AllsourceError] = asyncio.get_running_loop().create_future()
        self.members[node_id].submit(
            request, timeout_ms=timeout_ms, forwarded=forwarded, reply=future.set_result, user=user
        )
        return await asyncio.wait_for(future, DEADLINE_S)


def with_limits(settings: Settings, **limits: int) -> Settings:
    return replace(settings, limits=replace(settings.limits, **limits))
