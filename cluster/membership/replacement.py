"""Decides when a member that runs on an empty data directory is replaced (rule 58).

The change is that of `allsource cluster replace`. It has the same deadline as the repair, and takes its
place. Spare members take the node's replicas only if an obstacle prevents the replacement.
"""

from dataclasses import replace
from typing import NamedTuple

from allsource.cluster.membership.changes import is_awaited
from allsource.cluster.membership.cluster_map import ClusterMap, Member, MemberState
from allsource.cluster.membership.decisions import Action, Decision, EmptyDisk, Observations, Obstacle
from allsource.cluster.membership.inventory import HeldReplica, Inventory
from allsource.cluster.membership.projection import Projection


class Replacement(NamedTuple):
    """What will happen to a member with an empty disk. It has either a time or an obstacle."""

    wait_us: int | None = None
    obstacle: Obstacle | None = None
    decision: Decision | None = None


def replacements(now: ClusterMap, seen: Observations) -> dict[str, Replacement]:
    """By member that runs on an empty directory instead of its own, what will happen. Only one of the
    decisions may be applied to this version of the map."""
    return {
        member.id: _replacement(now, seen, member, disk)
        for member in now.members
        if (disk := seen.empty_disks.get(member.id)) and is_wiped(member, disk)
    }


def is_wiped(member: Member, disk: EmptyDisk) -> bool:
    """Whether the empty directory at the member's address stands where its own should be."""
    return not is_awaited(member) and member.replica_id != disk.replica_id


def to_be_replaced(now: ClusterMap, seen: Observations) -> set[str]:
    """The members whose replacement only waits for its time or its turn. It would undo their repair."""
    found = replacements(now, seen).items()
    return {node for node, each in found if each.obstacle in (None, Obstacle.ANOTHER_REPLACEMENT)}


def _replacement(now: ClusterMap, seen: Observations, member: Member, disk: EmptyDisk) -> Replacement:
    inventory = _with_empty_disk(now, seen.inventory, member.id, disk)
    if (obstacle := _obstacle(now, seen, member, disk, inventory)) is not None:
        return Replacement(obstacle=obstacle)
    if wait_us := max(0 if disk.can_join else 1, seen.wait_us(member.id)):
        return Replacement(wait_us)
    return Replacement(0, decision=Decision(Action.REPLACE, member.id, {}, inventory))


def _obstacle(
    now: ClusterMap, seen: Observations, member: Member, disk: EmptyDisk, inventory: Inventory
) -> Obstacle | None:
    node = member.id
    if not all(_has_quorum(now, seen, partition, without=node) for partition in range(now.control + 1)):
        return Obstacle.NEEDED
    if member.state is MemberState.LEAVING:
        return Obstacle.LEAVING
    if (obstacle := seen.obstacle(now, [node])) is not None:
        return obstacle
    if disk.can_join is False:  # the member would be left without any directory that works
        return Obstacle.CANNOT_JOIN
    if not _fits(now, inventory, node):
        return Obstacle.OWN_SPACE
    if any(_goes_first(now, seen, other.id, node) for other in now.members if other is not member):
        return Obstacle.ANOTHER_REPLACEMENT
    return None


def _has_quorum(now: ClusterMap, seen: Observations, partition: int, *, without: str) -> bool:
    voters = seen.inventory.voters.get(partition, now.nodes_of(partition))
    running = {*voters} - {without, *seen.silent_us, *seen.inventory.down}
    return seen.inventory.is_led(partition) and 2 * len(running) > len(voters)


def _with_empty_disk(now: ClusterMap, inventory: Inventory, node: str, disk: EmptyDisk) -> Inventory:
    """The inventory once the node has joined. The machine's running processes know more of its space."""
    own = {} if disk.space is None else {now.machines()[node]: disk.space}
    replicas = {
        partition: {holder: each for holder, each in held.items() if holder != node}
        for partition, held in inventory.replicas.items()
    }
    return replace(inventory.expecting(node), replicas=replicas, spaces={**own, **inventory.spaces})


def _fits(now: ClusterMap, inventory: Inventory, node: str) -> bool:
    """Whether the node's machine can store the node's replicas without becoming tight (rule 55)."""
    rows = [now.nodes_of(partition) for partition in range(now.partitions)]
    space = Projection(inventory, now.machines(), rows).space_of(node)
    return space is None or not space.is_tight or not any(node in now.nodes_of(p) for p in inventory.large)


def _goes_first(now: ClusterMap, seen: Observations, other: str, node: str) -> bool:
    """Whether the replacement of `other` is unfinished, and can finish before that of `node` begins. It
    cannot if `other` stays away, or in a partition that also waits for a new replica on `node`, or whose
    move waits for a node that is not running."""
    if seen.silent_us.get(other, 0) >= seen.reassign_after_us:
        return False
    inventory = seen.inventory
    for partition in now.replacements_on(other):
        if node in now.nodes_of(partition) and not inventory.may_vote(partition, node):
            continue
        if _move_may_wait(now, seen, partition, other):
            continue
        held = inventory.replicas.get(partition, {}).get(other, HeldReplica())
        is_new = held.generation == now.generation_at(partition, other)
        if not (is_new and other in inventory.voters.get(partition, ())):
            return True
    return False


def _move_may_wait(now: ClusterMap, seen: Observations, partition: int, receiver: str) -> bool:
    """A new replica takes a vote only if the running voters that stay are a majority without it, or once
    all nodes of the row are ready (`reassignment.next_configuration`)."""
    row = now.nodes_of(partition)
    running = [node for node in row if node != receiver and node in seen.reports]
    staying = [node for node in running if seen.inventory.may_vote(partition, node)]
    return len(running) < len(row) - 1 and 2 * len(staying) <= len(row)
