"""Decides which new replicas arrive as tables, from which peers, and in which order (rule 53).

The evidence is the `Inventory`. A wrong decision only costs time, because the receiver verifies what
it gets, and Raft can fill any replica.
"""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from allsource.cluster.membership.cluster_map import ClusterMap
from allsource.cluster.membership.inventory import Inventory

ATTEMPTS_MAX = 3
LEADERLESS_US = 600_000_000
"""How long a copy waits for a leader, without which Raft could not fill the replica either."""
WORKERS_MAX = 8
_MEMORY_PER_WORKER = 1 << 30
"""Most of this is left to the node."""
_CURRENT = 0.9
"""A sender has this share of the leader's log. Raft sends the rest."""


class Holder(NamedTuple):
    """A replica on a peer that is up."""

    node: str
    leads: bool
    term: int
    commit: int
    size: int
    can_send: bool
    is_near: bool
    """Whether it is in the receiver's zone."""
    is_tight: bool = False
    """Whether its machine is short of space. A sender's checkpoint keeps files that it could remove."""


def holders_of(
    partitions: Collection[int],
    inventory: Inventory,
    present: ClusterMap,
    receiver: str,
    ignored: Collection[str],
) -> dict[int, list[Holder]]:
    """The replicas of these partitions on the receiver's peers that are up, and not `ignored`."""
    zones, absent = (
        {member.id: member.zone for member in present.members},
        {receiver, *inventory.down, *ignored},
    )
    spaces = {node: inventory.spaces.get(machine) for node, machine in present.machines().items()}
    tight = {node for node, space in spaces.items() if space is not None and space.is_tight}
    return {
        partition: [
            Holder(
                node,
                held.leads,
                held.term,
                held.commit,
                held.bytes,
                can_send=node in inventory.senders,
                is_near=zones.get(node) == zones.get(receiver),
                is_tight=node in tight,
            )
            for node, held in inventory.replicas.get(partition, {}).items()
            if held.is_hosted and node not in absent
        ]
        for partition in partitions
    }


@dataclass(slots=True)
class NewReplica:
    """A replica that is not hosted yet."""

    partition: int
    led_at_us: int
    """When the partition last had a leader, or else when the wait began."""
    sender: str = ""
    """The sender of the latest attempt, from whose checkpoint the copy can continue."""
    failures: int = 0
    unfit: set[str] = field(default_factory=set)
    """The peers that have refused, or have sent invalid rows."""


class CopyPlan(NamedTuple):
    """What to do now. The replicas that it does not name wait."""

    by_raft: list[int]
    senders: dict[int, str]
    """The copies to start, by partition."""


class Capacity(NamedTuple):
    """What a node can spend on copies."""

    cores: int
    """How many workers may handle a page at once."""
    workers: int
    """How many partitions it may receive at once."""


def capacity_of(cores: int, memory: int, nodes: int) -> Capacity:
    """The capacity of each of a machine's `nodes`. Its event loop keeps a core."""
    workers = max(1, min(memory // nodes // _MEMORY_PER_WORKER, WORKERS_MAX))
    return Capacity(max(1, min(cores // nodes - 1, workers)), workers)


def plan_copies(
    waiting: Collection[NewReplica],
    holders: Mapping[int, Sequence[Holder]],
    running: Collection[str],
    *,
    capacity: Capacity,
    bytes_min: int,
    now_us: int,
    stalls_quorum: bool = False,
) -> CopyPlan:
    """Plan the `waiting` replicas, and update their `led_at_us`. `running` has the sender of each copy that
    occupies a worker. The rate limits each sender, so an idle one is used even if no core is spare.

    With `stalls_quorum`, ingestions would delay appends, so Raft fills the replicas whose turn has come."""
    plan, load = CopyPlan([], {}), Counter(running)
    current = {new.partition: _current(holders.get(new.partition, ())) for new in waiting}
    for new in sorted(waiting, key=lambda new: (not new.sender, len(current[new.partition]))):
        replicas = current[new.partition]
        if replicas:
            new.led_at_us = now_us
        elif now_us - new.led_at_us < LEADERLESS_US:
            continue
        able = [holder for holder in replicas if holder.can_send and holder.node not in new.unfit]
        if not able or new.failures >= ATTEMPTS_MAX or max(each.size for each in replicas) < bytes_min:
            plan.by_raft.append(new.partition)
        elif load.total() < capacity.workers:
            has_core = load.total() < capacity.cores
            sender = _best_sender(new, able, load, spares_leader=has_core)
            if has_core or not load[sender]:
                plan.senders[new.partition] = sender
                load[sender] += 1
    return CopyPlan([*plan.by_raft, *plan.senders], {}) if stalls_quorum else plan


def quorum_needs_receiver(replicas: int, holders: int) -> bool:
    """Whether a partition lacks a majority without the receiver, now or after its move. The map gives it
    `replicas`, the receiver's included, and `holders` peers that are up have one."""
    return min(holders, replicas - 1) <= replicas // 2


class _Cost(NamedTuple):
    """What speaks against a sender, the gravest first."""

    repetition: int
    is_tight: bool
    is_far: bool
    is_spared_leader: bool
    copies: int
    leads: bool


def _best_sender(
    new: NewReplica, able: Sequence[Holder], load: Counter[str], *, spares_leader: bool
) -> str:
    """With `spares_leader`, a busy follower is better than an idle leader."""
    again = {new.sender: -1 if new.failures <= 1 else 1}  # it gets a second attempt, but no third

    def cost(holder: Holder) -> _Cost:
        return _Cost(
            again.get(holder.node, 0),
            holder.is_tight,
            not holder.is_near,
            holder.leads and spares_leader,
            load[holder.node],
            holder.leads,
        )

    return min(able, key=cost).node


def _current(holders: Sequence[Holder]) -> list[Holder]:
    """The newest leader, and the replicas of its term that have nearly all of its log."""
    leader = max((each for each in holders if each.leads), key=lambda each: each.term, default=None)
    if leader is None:
        return []
    return [h for h in holders if h.term == leader.term and h.commit >= _CURRENT * leader.commit]
