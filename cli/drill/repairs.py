"""The rounds of `drill lose-nodes`: kill a machine for good, and wait until the cluster has replaced its
replicas. At the end, the machines return. Three nodes have no spare, so one returns at once with an empty
disk. The drill sends the cluster no command."""

import asyncio
import shutil
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from random import Random

from allsource.cli.control.cluster import ClusterFault, ClusterProcess
from allsource.cli.control.status import ClusterStatus
from allsource.cli.drill.rounds import (
    ACCEPT_TIMEOUT_S,
    KILL,
    KILL_MACHINE,
    InjectedFault,
    Repair,
    Round,
    fail_over,
    outages,
    require_writes,
)
from allsource.cli.drill.writers import Writers
from allsource.cluster.membership.changes import founding_map
from allsource.cluster.membership.cluster_map import MemberState
from allsource.storage.model.printable import ranges


def _start_empty(cluster: ClusterProcess, victims: Sequence[str]) -> None:
    if cluster.is_adopted:
        raise ClusterFault("the drill empties only the disks of its own temporary cluster")
    for victim in victims:
        shutil.rmtree(cluster.config.with_name(victim))  # in the `Scratch`, whatever a setting names
    cluster.start(*victims)


LOSE = replace(KILL_MACHINE.permanent(), name="lose-nodes")
EMPTY = replace(KILL.permanent(), name=LOSE.name, past="killed and emptied", heal=_start_empty)
MOVE_TIMEOUT_S = 600.0
"""The drill fails if a repair or the return takes longer."""
_POLL_S = 0.2


@dataclass(frozen=True, slots=True)
class Return:
    """The return of all lost nodes."""

    nodes: tuple[str, ...]
    balanced_s: float
    """From their start until replicas and leaders were spread as evenly as at first."""
    longest_outage_s: float
    leads: dict[str, int]
    """How many partitions each member leads afterwards."""


async def lose_machine(
    number: int, fault: InjectedFault, cluster: ClusterProcess, writers: Writers, random: Random
) -> Round:
    """One round. Raises `ClusterFault` if the cluster does not repair itself."""
    before = cluster.replicas()
    round_ = await fail_over(number, fault, cluster, writers, random, victims=1)
    killed = writers.now() - round_.accept_s
    victims, present = ", ".join(round_.victims), cluster.present
    await _until(cluster, lambda status: is_placed(status, present), f"the repair of {victims}")
    took_s = writers.now() - killed
    replicas = sum(node in round_.victims for row in before for node in row)
    longest_s = await _longest_outage(cluster, writers, killed, f"{victims} {fault.past}")
    return replace(round_, repair=Repair(replicas, took_s, longest_s))


async def empty_disk(
    number: int, fault: InjectedFault, cluster: ClusterProcess, writers: Writers, random: Random
) -> Round:
    """One round. Raises `ClusterFault` unless the status announces a replacement, which then succeeds."""
    round_ = await fail_over(number, fault, cluster, writers, random, victims=1)
    (victim,), started = round_.victims, writers.now()
    assert fault.heal is not None
    fault.heal(cluster, [victim])
    status = await _until(
        cluster, lambda status: bool(announcement(status, victim)), f"the status to show {victim} as empty"
    )
    cluster.found(victim)
    await _until(cluster, is_refilled, f"the replacement of {victim}")
    killed, ended = started - round_.accept_s, writers.now()
    longest_s = await _longest_outage(cluster, writers, killed, f"{victim} {fault.past}")
    repair = Repair(cluster.settings.partitions, ended - killed, longest_s, announcement(status, victim))
    return replace(round_, back_s=ended - started, repair=repair)


def announcement(status: ClusterStatus, node_id: str) -> str:
    """What the status says of this node's empty disk. Empty unless a replacement is scheduled."""
    wait_s = next(node.replace_in_s for node in status.nodes if node.id == node_id)
    return "" if wait_s is None else f"{node_id} has an empty disk, and is replaced in {wait_s} s"


def is_refilled(status: ClusterStatus) -> bool:
    """Whether every node is a full member, and votes in its partitions."""
    members = [node.id for node in status.nodes if node.membership == MemberState.MEMBER]
    return not any(node.empty_disk for node in status.nodes) and is_placed(status, members)


async def bring_back(cluster: ClusterProcess, writers: Writers) -> Return:
    """Start the lost nodes on their old disks. Raises `ClusterFault` if they do not get their share."""
    lost, started = [node for node in cluster.ids if node not in cluster.present], writers.now()
    founding = founding_map(cluster.settings)
    first = [founding.nodes_of(partition) for partition in range(founding.partitions)]
    cluster.found(*lost)
    cluster.start(*lost)
    status = await _until(
        cluster,
        lambda status: is_placed(status, cluster.ids) and is_as_even(status, first),
        "an even share on each node",
    )
    took_s, leaders = writers.now() - started, status.owners()
    longest_s = await _longest_outage(cluster, writers, started, f"{', '.join(lost)} back")
    return Return(tuple(lost), took_s, longest_s, {node: leaders.count(node) for node in cluster.ids})


def is_placed(status: ClusterStatus, nodes: Sequence[str]) -> bool:
    """Whether every partition has all its voters among these nodes, and its preferred leader."""
    return not status.moves and all(
        set(part.replicas) == set(part.wanted) <= set(nodes)
        and len(part.replicas) == status.replication_factor
        and part.owner == part.wanted[0]
        for part in status.partitions
    )


def is_as_even(status: ClusterStatus, rows: Sequence[Sequence[str]]) -> bool:
    """Whether leaders and replicas are spread over the members at least as evenly as in these rows."""

    def spread(groups: Iterable[Sequence[str]]) -> int:
        counts = Counter(node for group in groups for node in group)
        shares = [counts[node.id] for node in status.nodes]
        return max(shares) - min(shares)

    now = [part.wanted for part in status.partitions]
    return spread(now) <= spread(rows) and spread(row[:1] for row in now) <= spread(row[:1] for row in rows)


async def _until(
    cluster: ClusterProcess, holds: Callable[[ClusterStatus], bool], what: str
) -> ClusterStatus:
    """Wait until all present nodes report this of one version of the cluster map. Returns one report."""
    statuses: list[ClusterStatus] = []

    async def condition() -> bool:
        if ended := [node for node in cluster.present if not cluster.nodes[node].running]:
            raise ClusterFault(f"{', '.join(ended)} exited while the drill waited for {what}")
        await asyncio.sleep(_POLL_S)
        statuses.clear()
        for node in cluster.present:
            status = await cluster.status(node)
            if status is None or not holds(status):
                return False
            statuses.append(status)
        return len({status.map_version for status in statuses}) == 1

    await cluster.until(condition, what, MOVE_TIMEOUT_S)
    return statuses[0]


async def _longest_outage(cluster: ClusterProcess, writers: Writers, since: float, after: str) -> float:
    await require_writes(writers, writers.now(), after)
    found = outages(writers.history, cluster.settings.partitions, since, writers.now())
    if down := [partition for partition, seconds in found.items() if seconds > ACCEPT_TIMEOUT_S]:
        raise ClusterFault(
            f"with {after}, partitions {ranges(down)} took no writes for over {ACCEPT_TIMEOUT_S:g} s"
        )
    return max(found.values())
