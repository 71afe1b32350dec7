"""One round of a drill: fail some leaders, wait for writes to resume, recover the nodes, and wait again.

The round measures each partition's write outage: the longest time without an acknowledgement while its
writers kept trying. It does so twice: from the fault until every partition has accepted a new write, and
from the recovery until leadership has returned. The results include the writers' own pauses of about 10 ms.
"""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from random import Random

from allsource.cli.control.cluster import ClusterFault, ClusterProcess
from allsource.cli.control.status import ClusterStatus
from allsource.cli.drill.history import History, longest_outage
from allsource.cli.drill.writers import Writers
from allsource.storage.model.printable import ranges

ACCEPT_TIMEOUT_S = 30.0
"""The drill fails if a partition with a quorum accepts no writes for this long."""


@dataclass(frozen=True, slots=True)
class InjectedFault:
    """A fault to inject, and how to undo it."""

    name: str
    past: str
    """As in "n2 *killed*"."""
    inject: Callable[[ClusterProcess, Sequence[str]], None]
    heal: Callable[[ClusterProcess, Sequence[str]], None] | None
    """None: the fault is permanent."""
    ends: bool
    """Whether the processes exit, so that healing restarts them."""
    hits_machines: bool = False
    """Whether a victim is a machine with all its nodes."""

    def permanent(self) -> InjectedFault:
        """The permanent form of this fault. In-memory storage needs it, because a restarted node has lost
        its Raft votes and is rejected."""

        def inject(cluster: ClusterProcess, victims: Sequence[str]) -> None:
            self.inject(cluster, victims)
            cluster.lose(*victims)

        return replace(self, past=f"{self.past} for good", inject=inject, heal=None)


def _kill(cluster: ClusterProcess, victims: Sequence[str]) -> None:
    cluster.kill(*victims)


def _stop(cluster: ClusterProcess, victims: Sequence[str]) -> None:
    for victim in victims:
        cluster.nodes[victim].terminate()


def _start(cluster: ClusterProcess, victims: Sequence[str]) -> None:
    cluster.start(*victims)


def _pause(cluster: ClusterProcess, victims: Sequence[str]) -> None:
    for victim in victims:
        cluster.nodes[victim].pause()


def _resume(cluster: ClusterProcess, victims: Sequence[str]) -> None:
    for victim in victims:
        cluster.nodes[victim].resume()


KILL = InjectedFault("kill-node", "killed", _kill, _start, ends=True)
KILL_MACHINE = replace(KILL, name="kill-machine", hits_machines=True)
STOP = InjectedFault("stop-node", "stopped", _stop, _start, ends=True)
PAUSE = InjectedFault("pause-node", "paused", _pause, _resume, ends=False)


@dataclass(frozen=True, slots=True)
class Repair:
    """How the cluster replaced the replicas of nodes that did not return, or lost their disks."""

    replicas: int
    took_s: float
    """From the fault until every partition had all its replicas, including `reassign_after`."""
    longest_outage_s: float
    announcement: str = ""
    """What the status said of an empty disk before its replacement."""


@dataclass(frozen=True, slots=True)
class Round:
    """The measurements of one round, in seconds. Outages are by partition."""

    number: int
    victims: tuple[str, ...]
    owned: tuple[int, ...]
    """The partitions that the victims led when the fault was injected."""
    takeover: dict[int, float]
    """The longest outage from the fault until every partition accepted writes."""
    return_: dict[int, float]
    """The longest outage from the healing until leadership returned; empty without healing."""
    accept_s: float
    """From the fault until every partition had acknowledged a write that began after it."""
    back_s: float | None
    """From the healing until the victims had caught up and led again; None without healing."""
    repair: Repair | None = None


async def fail_over(
    number: int,
    fault: InjectedFault,
    cluster: ClusterProcess,
    writers: Writers,
    random: Random,
    victims: int,
) -> Round:
    """Inject the fault, and wait until every partition accepts writes. Raises `ClusterFault`."""
    units: dict[str, list[str]] = {}
    for node_id in cluster.present:
        unit = cluster.settings.node(node_id).machine_id if fault.hits_machines else node_id
        units.setdefault(unit, []).append(node_id)
    status = await _status(cluster)
    chosen = choose_victims(list(units.values()), status, random, victims)
    owned = tuple(sorted(p for node_id in chosen for p in status.owned_by(node_id)))
    injected = writers.now()
    fault.inject(cluster, chosen)
    if fault.ends:
        await cluster.ended(*chosen)
    await require_writes(writers, injected, f"{', '.join(chosen)} {fault.past}")
    accepted = writers.now()
    takeover = outages(writers.history, cluster.settings.partitions, injected, accepted)
    return Round(number, chosen, owned, takeover, {}, accepted - injected, None)


async def run_round(
    number: int,
    fault: InjectedFault,
    cluster: ClusterProcess,
    writers: Writers,
    random: Random,
    victims: int,
) -> Round:
    """One round. Raises `ClusterFault` if the cluster does not come back."""
    round_ = await fail_over(number, fault, cluster, writers, random, victims)
    chosen, healed = round_.victims, writers.now()
    if fault.heal is None:
        await cluster.settled()
        await require_writes(writers, writers.now(), f"{', '.join(chosen)} gone")
        return round_
    if cluster.is_adopted:  # a restart waits for the node's supervisor, and the writers must keep writing
        await asyncio.to_thread(fault.heal, cluster, chosen)
    else:
        fault.heal(cluster, chosen)
    await cluster.ready(*chosen)
    for victim in chosen:
        await cluster.caught_up(victim)
    await cluster.settled()
    back = writers.now()
    await require_writes(writers, back, f"{', '.join(chosen)} back")
    return_ = outages(writers.history, cluster.settings.partitions, healed, writers.now())
    return replace(round_, return_=return_, back_s=back - healed)


def choose_victims(
    units: Sequence[Sequence[str]], status: ClusterStatus, random: Random, count: int
) -> tuple[str, ...]:
    """The nodes of `count` random units. A node that has yielded all its partitions, as it does after
    several rounds of pauses, is spared if possible, because its round would measure no failover."""
    idle = {node.id for node in status.nodes if node.pausing or node.cordoned} - set(status.owners())
    leading = [unit for unit in units if not idle.issuperset(unit)]
    chosen = random.sample(leading if len(leading) >= count else units, count)
    return tuple(sorted(node for unit in chosen for node in unit))


async def _status(cluster: ClusterProcess) -> ClusterStatus:
    asked = cluster.present[0]
    status = await cluster.status(asked)
    if status is None:
        raise ClusterFault(f"{asked} did not return the cluster status")
    return status


async def require_writes(writers: Writers, since: float, after: str) -> None:
    """Raise `ClusterFault` unless every partition soon accepts a write that begins after `since`."""
    if silent := await writers.all_accept(since, ACCEPT_TIMEOUT_S):
        raise ClusterFault(
            f"with {after}, partitions {ranges(silent)} took no writes for {ACCEPT_TIMEOUT_S:g} s"
        )


def outages(history: History, partitions: int, start: float, end: float) -> dict[int, float]:
    """Each partition's longest time without an acknowledgement."""
    return {
        partition: longest_outage(history.since(partition, start), start, end)
        for partition in range(partitions)
    }
