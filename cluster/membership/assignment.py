"""Assigns replicas to nodes after the members have changed: one pure function, `assign`.

The result depends only on the arguments, so a command can compute the plan that a node will run. The
goals, in order of priority:

1. A departed member hosts nothing. Each partition has as many replicas as the replication factor, or as
   there are machines if that is fewer. No two of them share a machine.
2. The replicas of a partition are spread as evenly as possible over the zones: no two share a zone while
   there are enough zones.
3. Replica counts differ by at most one between members, unless machines, zones or disks force more. A gap
   goes to a machine on which it fits best (`projection`), and any other move to one that stays roomy.
4. As few replicas as possible are copied: adding an eighth member moves 12 of the 96, where a fresh
   placement would move 57. (After several uneven losses it may be one or two above the minimum.)
5. The numbers of partitions for which each member is the preferred leader differ by at most one. This step
   copies nothing.

A lost member (rule 52) is left out of goals 3 and 5. It keeps what it hosts, and gets more only if goals 1
and 2 require it. So does a member that is down, but it gives replicas away like any other.

The function is idempotent. A new cluster starts from `placement.replica_sets`, which is already even and
changes here only where zones require it.

The algorithm removes the replicas that may not stay and fills the gaps with the least loaded members. It
then moves single replicas from more to less loaded members: if one member hosts two more than another, some
partition is on the first and not on the second. Among the candidates it prefers a move that needs no extra
copy (the replica was new on its node), then one that waits for no node that is down, then one that spares
the preferred leader, which can keep leading until its successor is ready, and then one whose other replicas
share the fewest partitions with the receiver, so that two lost nodes have few partitions in common.

The map's own partition is assigned last and separately, to at most `CONTROL_VOTERS_MAX` members on
different machines, spread over the zones. Three vote instead if that keeps its quorum out of one zone.

It takes 1 to 2 ms for 32 partitions, and 0.1 to 0.3 s for a thousand.
"""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from heapq import nsmallest
from typing import NamedTuple

from allsource.cluster.membership.cluster_map import CONTROL_VOTERS_MAX
from allsource.cluster.membership.inventory import NOTHING_KNOWN, Inventory
from allsource.cluster.membership.placement import even_out, replica_sets
from allsource.cluster.membership.projection import Fit, Projection

Rows = tuple[tuple[str, ...], ...]
"""The nodes that host each partition, the preferred leader first. The last row is the map's own
partition."""


def found(
    members: Mapping[str, str],
    partitions: int,
    replication_factor: int,
    machines: Mapping[str, str] | None = None,
) -> Rows:
    """The rows of a new cluster. `members` maps each node id to its zone, in the order of the map. A
    machine with an empty zone counts as a zone of its own. `machines` has the nodes that share a machine
    (`Member.machine`).

    Founders of different releases must compute the same rows. The map's own partition therefore starts with
    all its voters, and `changes.spread_control` reduces them if necessary."""
    dealt = replica_sets(tuple(members), partitions, replication_factor)
    *rows, _ = assign((*dealt, ()), members, replication_factor, machines)
    return (*rows, _voters((), members, _machine_of(members, machines), CONTROL_VOTERS_MAX))


def assign(
    rows: Sequence[Sequence[str]],
    members: Mapping[str, str],
    replication_factor: int,
    machines: Mapping[str, str] | None = None,
    lost: Collection[str] = (),
    *,
    inventory: Inventory = NOTHING_KNOWN,
    spared: Collection[str] = (),
) -> Rows:
    """The rows after a change. `rows` are the current ones; `members` are the nodes that may host replicas,
    as in `found`. The `spared` ones get as little as those that are down."""
    *partitions, control = rows
    machine_of, closed = _machine_of(members, machines), {*inventory.down, *spared}
    deal = _Assignment(
        partitions, members, machine_of, replication_factor, _Limits(lost, closed, inventory)
    )
    deal.fill()
    deal.level()
    voters = assign_control(control, members, machines, {*lost} | (closed - {*control}))
    return (*with_owners(deal.rows, lost), voters)


def assign_control(
    row: Sequence[str],
    members: Mapping[str, str],
    machines: Mapping[str, str] | None = None,
    lost: Collection[str] = (),
) -> tuple[str, ...]:
    """The voters of the map's own partition after a change. If three of five would be in one zone, three
    voters in three zones are better: they survive any zone (rule 47). Lost members vote only if the others
    would be fewer than three, or have their quorum in one zone."""
    machine_of = _machine_of(members, machines)
    most, three = (_voters(row, members, machine_of, size) for size in (CONTROL_VOTERS_MAX, 3))

    def is_spread(voters: Sequence[str]) -> bool:
        zones = [members[node] for node in voters if members[node]]
        return all(2 * zones.count(zone) <= len(voters) for zone in zones)

    best = three if is_spread(three) and not is_spread(most) else most
    for left_out in filter(None, ({*lost}, {*lost} - {*row})):
        others = {node: zone for node, zone in members.items() if node not in left_out}
        voters = assign_control(row, others, machines)
        if len(voters) >= min(3, len(best)) and (is_spread(voters) or not is_spread(best)):
            return voters
    return best


def _voters(
    row: Sequence[str], members: Mapping[str, str], machine_of: Mapping[str, str], size_max: int
) -> tuple[str, ...]:
    size = min(size_max, control_voters(len(set(machine_of.values()))))
    votes = _Assignment([row], members, machine_of, size)
    votes.fill()
    return tuple(votes.rows[0])


def _machine_of(members: Mapping[str, str], machines: Mapping[str, str] | None) -> dict[str, str]:
    return {node: (machines or {}).get(node) or node for node in members}


def control_voters(machines: int) -> int:
    """The most voters of the map's partition. Four would tolerate no more failures than three."""
    return 3 if machines == 4 else min(machines, CONTROL_VOTERS_MAX)


_SEVERAL = 64
"""One more partition moves per step for each difference of this size between two members' loads."""


class _Limits(NamedTuple):
    """What keeps the members from getting even shares."""

    lost: Collection[str] = ()
    closed: Collection[str] = ()
    """The members that get a replica only if no other can take it."""
    inventory: Inventory = NOTHING_KNOWN


_UNLIMITED = _Limits()


class _Assignment:
    """The rows being changed, with the load of each member."""

    def __init__(
        self,
        rows: Sequence[Sequence[str]],
        members: Mapping[str, str],
        machine_of: Mapping[str, str],
        size: int,
        limits: _Limits = _UNLIMITED,
    ) -> None:
        self._lost, self._closed = limits.lost, {*limits.lost, *limits.closed}
        self.rows = [[node for node in row if node in members] for row in rows]
        self._projection = Projection(limits.inventory, machine_of, self.rows)
        self._before = [frozenset(limits.inventory.voters.get(p, row)) for p, row in enumerate(rows)]
        """The nodes that hold each partition."""
        # no real zone starts with a space
        self._zone = {node: zone or f" {machine_of[node]}" for node, zone in members.items()}
        self._machine = machine_of
        self._size = min(size, len(set(machine_of.values())))
        self._load = dict.fromkeys(members, 0)
        self._shared = {(member, other): 0 for member in members for other in members}
        """How many partitions two members have in common."""
        for row in self.rows:
            for place, node in enumerate(row):
                self._count(node, row[:place], 1)

    def fill(self) -> None:
        """Give each row the right number of replicas, spread over the zones."""
        for partition, row in enumerate(self.rows):
            while twins := self._twins(row):
                self._drop(partition, max(twins, key=lambda node: (self._load[node], row.index(node))))
            while len(row) > self._size or self._is_crowded(row):
                self._drop(partition, self._surplus(row))
        while short := [p for p, row in enumerate(self.rows) if len(row) < self._size]:
            self._fill_one_each(short)

    def level(self) -> None:
        """Move replicas until the members' loads are as even as the zones and disks allow."""
        self._end_needless_copies()
        while (moves := self._next_moves()) is not None:
            giver, taker, partitions = moves
            for partition in partitions:
                if self._may_move(partition, giver, taker):  # the earlier ones have taken space
                    self._drop(partition, giver)
                    self._add(partition, taker)

    def _end_needless_copies(self) -> None:
        """Leave a replica with its holder if that has fewer than the node to which it is being copied."""
        load = self._load
        for partition, row in enumerate(self.rows):
            before = self._before[partition]
            for holder in sorted(before.intersection(load).difference(row, self._closed)):
                busier = [node for node in row if node not in before and load[node] > load[holder]]
                if givers := [node for node in busier if self._may_move(partition, node, holder)]:
                    self._drop(partition, givers[0])
                    self._add(partition, holder)

    # -- choosing a replica

    def _twins(self, row: Sequence[str]) -> list[str]:
        """The nodes of a row that share a machine."""
        machines = [self._machine[node] for node in row]
        return [node for node in row if machines.count(self._machine[node]) > 1]

    def _free(self, row: Sequence[str]) -> list[str]:
        """The nodes whose machine has no replica of the row."""
        used = {self._machine[node] for node in row}
        return [node for node, machine in self._machine.items() if machine not in used]

    def _is_crowded(self, row: Sequence[str]) -> bool:
        """Whether a replica could go to a zone that has at least two fewer of this row."""
        zones = self._zones(row)
        free = [zones[self._zone[node]] for node in self._free(row) if node not in self._lost]
        return bool(free) and max(zones.values(), default=0) > min(free) + 1

    def _surplus(self, row: Sequence[str]) -> str:
        """The node to remove from a row that is too long or crowded: the most loaded one in the fullest
        zone."""
        zones = self._zones(row)
        return max(
            row,
            key=lambda node: (
                zones[self._zone[node]],
                node in self._lost,
                self._load[node],
                row.index(node),
            ),
        )

    def _fill_one_each(self, partitions: Sequence[int]) -> None:
        """Add one replica to each of these rows. The receivers are balanced together, because moving a
        replica later would cost another copy."""
        choices = [self._choices(self.rows[partition]) for partition in partitions]
        takers: list[str | None] = []
        for partition, able in zip(partitions, choices, strict=True):
            takers.append(least := self._least_loaded(able, self.rows[partition]))
            self._load[least] += 1
        while even_out(takers, self._load, choices, range(len(takers))):
            pass
        fits = []
        for partition, taker in zip(partitions, takers, strict=True):
            assert taker is not None, "a row is short only while somebody is not in it"
            self._load[taker] -= 1
            fits.append(self._projection.fit(partition, taker))
            self._add(partition, taker)
        if min(fits) is not Fit.WELL:
            self._refill_by_space(dict(zip(partitions, choices, strict=True)))

    def _refill_by_space(self, choices: Mapping[int, Sequence[str]]) -> None:
        """Choose the last replica of these rows again: first those with few choices, then the large ones.
        One that fits nowhere goes where the most space is left."""
        projection = self._projection
        for partition in choices:
            self._drop(partition, self.rows[partition][-1])
        sizes = projection.inventory.sizes
        for partition in sorted(choices, key=lambda p: (len(choices[p]), -sizes.get(p, 0))):
            fits = {node: projection.fit(partition, node) for node in choices[partition]}
            if best := max(fits.values()):
                taker = self._least_loaded([n for n in fits if fits[n] is best], self.rows[partition])
            else:
                spare = {node: space.spare for node in fits if (space := projection.space_of(node))}
                taker = max(spare, key=spare.__getitem__)
            self._add(partition, taker)

    def _least_loaded(self, able: Sequence[str], row: Sequence[str]) -> str:
        return min(able, key=lambda node: (self._load[node], self._in_common(node, row)))

    def _choices(self, row: Sequence[str]) -> list[str]:
        """The nodes that may fill a gap: those in the zones with the fewest replicas of the row."""
        zones = self._zones(row)
        free = self._free(row)
        least = min(zones[self._zone[node]] for node in free)
        best = [node for node in free if zones[self._zone[node]] == least]
        return _avoiding(_avoiding(best, self._closed), self._lost)

    def _next_moves(self) -> tuple[str, str, list[int]] | None:
        """`(source, destination, partitions)` of the next moves; None when the loads are even."""
        by_load = sorted(
            (node for node in self._load if node not in self._lost), key=self._load.__getitem__
        )
        for giver in reversed(by_load):
            for taker in by_load:
                if (gain := self._load[giver] - self._load[taker]) < 2:
                    break
                if taker in self._closed:
                    continue
                # Moving one at a time would take seconds with a thousand partitions.
                if best := nsmallest(1 + gain // _SEVERAL, self._moves(giver, taker)):
                    return giver, taker, [partition for *_, partition in best]
        return None

    def _moves(self, giver: str, taker: str) -> Iterator[tuple[int, bool, bool, int, int]]:
        """A sort key for each partition that may move: the extra copies that it costs, whether another of
        its replicas is down, whether it loses its preferred leader, the partitions that the taker shares
        with its other replicas, and its number."""
        down = {*self._projection.inventory.down} - {giver}
        for partition, row in enumerate(self.rows):
            if giver in row and taker not in row and self._may_move(partition, giver, taker):
                before = self._before[partition]
                copied = (taker not in before) - (giver not in before)
                yield (
                    copied,
                    not down.isdisjoint(row),
                    giver == row[0],
                    self._in_common(taker, row),
                    partition,
                )

    def _may_move(self, partition: int, giver: str, taker: str) -> bool:
        fit = self._projection.fit(partition, taker, giver)
        return fit is Fit.WELL and self._keeps_spread(self.rows[partition], giver, taker)

    def _keeps_spread(self, row: Sequence[str], giver: str, taker: str) -> bool:
        """Whether replacing the giver with the taker keeps the row on different machines, and as well
        spread over the zones."""
        if any(self._machine[node] == self._machine[taker] for node in row if node != giver):
            return False
        left, entered = self._zone[giver], self._zone[taker]
        if left == entered:
            return True
        zones = [self._zone[node] for node in row]
        return zones.count(entered) < zones.count(left)

    # -- counting

    def _zones(self, row: Sequence[str]) -> Counter[str]:
        return Counter(self._zone[node] for node in row)

    def _in_common(self, node: str, row: Sequence[str]) -> int:
        return sum([self._shared[node, other] for other in row])

    def _add(self, partition: int, node: str) -> None:
        self._count(node, self.rows[partition], 1)
        self.rows[partition].append(node)
        self._projection.add(partition, node)

    def _drop(self, partition: int, node: str) -> None:
        self.rows[partition].remove(node)
        self._count(node, self.rows[partition], -1)
        self._projection.remove(partition, node)

    def _count(self, node: str, row: Sequence[str], by: int) -> None:
        """Update the counts for a node that joins (`by` = 1) or has left (-1) a row."""
        self._load[node] += by
        for other in row:
            self._shared[node, other] += by
            self._shared[other, node] += by


def _avoiding(nodes: Sequence[str], lost: Collection[str]) -> list[str]:
    return [node for node in nodes if node not in lost] or list(nodes)


def with_owners(rows: Sequence[Sequence[str]], lost: Collection[str]) -> Iterator[tuple[str, ...]]:
    """The rows, each with its preferred leader first: the previous one, unless that node is gone or leads
    too many."""
    choices = [_avoiding(row, lost) for row in rows]
    owners: list[str | None] = [row[0] if row else None for row in choices]
    owned = {member: owners.count(member) for member in {node for row in rows for node in row}}
    everything = range(len(rows))
    while even_out(owners, owned, choices, everything):
        pass
    for row, owner in zip(rows, owners, strict=True):
        yield tuple(sorted(row, key=lambda node: node != owner))
