"""Placement: which nodes host each partition, and which of them is its preferred leader.

Every process computes placement for itself and all must agree without communicating, so the results depend
only on the arguments: the ordered members, and which of them are healthy. In this module and in `registry`,
*owner* means the preferred leader.

The two results change at different times (RULES.md, "Three separate concepts"). `replica_sets` depends only
on membership. `owners` also depends on liveness. A false suspicion therefore moves leaderships, never data.

`owners` guarantees:

* If all members are healthy, partition p goes to `members[p % n]`.
* A healthy member that does not yield keeps every partition that it would have with all members healthy.
  Only partitions whose first choice is down or yields go to others, and they return when it recovers.
* A member that yields (rules 24 and 48, or it is shutting down) leads only where no other healthy
  replica can.
* The counts are as even as the replica sets allow: no chain of moves of the redistributed partitions would
  even them further. The accepted cost is that when a *second* member goes down, a partition of the first
  may move again, because a balanced result that ignores the order of failures cannot always leave it in
  place.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Collection, Sequence

ReplicaSets = tuple[tuple[str, ...], ...]
Owners = tuple[str | None, ...]


def replica_sets(members: Sequence[str], partition_count: int, replication_factor: int) -> ReplicaSets:
    """The replicas of each partition, the preferred leader first.

    With fewer members than `replication_factor`, every member hosts every partition. Replica counts differ
    by at most one between members. The order of the followers shifts by one in each round over the members,
    as in Kafka's `assignReplicasToBrokers`, so that a lost node's partitions spread over all others.
    """
    if replication_factor < 1:
        raise ValueError(f"replication factor {replication_factor} is below 1")
    if len(set(members)) != len(members):
        raise ValueError(f"a member is named twice: {list(members)}")
    if not members:
        return ((),) * partition_count
    size = min(replication_factor, len(members))
    rounds, left = divmod(partition_count, len(members))
    full = [
        _shifted(members, i, rotation)[:size] for rotation in range(rounds) for i in range(len(members))
    ]
    last = [_shifted(members, i, rounds)[:size] for i in range(left)]
    _even_round(members, last)
    return tuple(tuple(group) for group in full + last)


def _shifted(members: Sequence[str], leader: int, rotation: int) -> list[str]:
    """`members[leader]`, and the others in the order in which they follow it in round `rotation`."""
    n = len(members)
    return [members[leader], *(members[(leader + 1 + (rotation + j) % (n - 1)) % n] for j in range(n - 1))]


def _even_round(members: Sequence[str], round_: list[list[str]]) -> None:
    """Replace followers until the members' replica counts differ by at most one.

    A full round is even already; a partial round is not. A replacement always exists: a member with at
    least two replicas more than another is in at least two groups without the other, and leads at most one
    of them.
    """
    load = {member: sum(member in group for group in round_) for member in members}
    while (
        load[busiest := max(members, key=load.__getitem__)]
        > load[least := min(members, key=load.__getitem__)] + 1
    ):
        group = next(group for group in round_ if busiest in group[1:] and least not in group)
        group[group.index(busiest)] = least
        load[busiest] -= 1
        load[least] += 1


def owners(
    replicas: Sequence[Sequence[str]], healthy: Collection[str], yielding: Collection[str] = ()
) -> Owners:
    """The preferred leader of each partition; None where no replica is healthy. `yielding` may be a dict
    of positive numbers: where all replicas yield, those with the lowest number lead."""
    choices = [_choices(group, healthy, yielding) for group in replicas]
    owner = [candidates[0] if candidates else None for candidates in choices]
    counts = Counter(owner)
    owned = {member: counts[member] for group in choices for member in group}
    dealt = [p for p, member in enumerate(owner) if member is not None and member != replicas[p][0]]
    while even_out(owner, owned, choices, dealt):
        pass
    return tuple(owner)


def _choices(group: Sequence[str], healthy: Collection[str], yielding: Collection[str]) -> list[str]:
    able = [member for member in group if member in healthy]
    if not yielding:
        return able
    least = min((_reluctance(member, yielding) for member in able), default=0)
    return [member for member in able if _reluctance(member, yielding) == least]


def _reluctance(member: str, yielding: Collection[str]) -> int:
    return yielding.get(member, 0) if isinstance(yielding, dict) else int(member in yielding)


def even_out(
    owner: list[str | None],
    owned: dict[str, int],
    choices: Sequence[Sequence[str]],
    dealt: Sequence[int],
) -> bool:
    """Improve the balance by one chain of moves among the `dealt` partitions. False if no such chain
    exists.

    A partition whose first choice is down falls to the next healthy replica, which leaves the counts
    uneven. Single moves cannot always fix that, because the receiver may have to give up a partition first.
    Chains from a member to one with at least two fewer always can (Harvey, Ladner, Lovász, Tamir,
    "Semi-matchings for bipartite graphs and load balancing", 2003).
    """
    movable: defaultdict[str | None, list[int]] = defaultdict(list)
    for partition in dealt:
        movable[owner[partition]].append(partition)
    # Member -> the partition that it would take over. The searches share this: a member that led nowhere
    # from one start leads nowhere from a start with fewer partitions.
    came_by: dict[str, int] = {}
    for start in sorted(owned, key=lambda member: (-owned[member], member)):
        if start in came_by:
            continue
        came_by[start] = -1
        queue = deque([start])
        while queue:
            giver = queue.popleft()
            if owned[giver] <= owned[start] - 2:
                _hand_on(owner, owned, came_by, giver)
                return True
            for partition in movable[giver]:
                for taker in choices[partition]:
                    if taker not in came_by:
                        came_by[taker] = partition
                        queue.append(taker)
    return False


def _hand_on(owner: list[str | None], owned: dict[str, int], came_by: dict[str, int], end: str) -> None:
    """Apply the chain that ends at `end`: each member on it takes one partition from its predecessor."""
    taker = end
    while (partition := came_by[taker]) >= 0:
        giver = owner[partition]
        assert giver is not None, "a dealt partition has an owner"
        owner[partition] = taker
        owned[taker] += 1
        owned[giver] -= 1
        taker = giver


def hosted_by(node_id: str, replicas: ReplicaSets) -> tuple[int, ...]:
    """The partitions that a member hosts."""
    return tuple(p for p, group in enumerate(replicas) if node_id in group)


def succession(
    replica_set: Sequence[str],
    owner: str | None,
    healthy: Collection[str],
    yielding: Collection[str] = (),
) -> tuple[str, ...]:
    """The order in which a partition's replicas should campaign.

    The preferred leader comes first, then the other healthy replicas in replica order, with those that
    yield last. Replicas that are down are left out.
    """
    first = [owner] if owner is not None and owner in replica_set and owner in healthy else []
    others = [member for member in replica_set if member in healthy and member != owner]
    return (*first, *sorted(others, key=lambda member: _reluctance(member, yielding)))
