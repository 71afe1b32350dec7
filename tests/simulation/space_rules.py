"""Checks each change of the cluster map against "Disk space" in docs/guarantees.md.

A decision cannot know more than the heartbeats say, so rules 3 and 5 are checked by the inventory that it
was made from, with arithmetic of their own. The true sizes show whether a move was needed.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator
from typing import NamedTuple

from allsource.cluster.membership.cluster_map import ClusterMap, MemberState
from allsource.cluster.membership.decisions import Action, Decision
from allsource.cluster.membership.inventory import Inventory
from tests.simulation.invariants import Violation
from tests.simulation.node import SimNode
from tests.simulation.plan import Plan
from tests.simulation.volumes import ERROR_MAX, RESERVE, Volumes

TIGHT, ROOMY = 1 / 10, 1 / 4
"""The contract's free space above twice the reserve, as a share of what a machine stores."""
STALE_SUSPICIONS = 3
"""The age of a measurement, and that of the heartbeat of a node that is not down yet."""


class Exchange(NamedTuple):
    """One replica that a change of the map gives to another node."""

    partition: int
    old: str
    new: str


def exchanges(before: ClusterMap, after: ClusterMap) -> Iterator[Exchange]:
    for partition in range(before.partitions):
        old, new = ({*each.nodes_of(partition)} for each in (before, after))
        for pair in zip(sorted(old - new), sorted(new - old), strict=False):
            yield Exchange(partition, *pair)


def keeps_spread(plan: Plan, row: Collection[str], old: str, new: str) -> bool:
    following = {*row, new} - {old}
    domains = (plan.machine_of, plan.zone_of)
    return len(following) == len(row) and all(
        len({*map(of, following)}) >= len({*map(of, row)}) for of in domains
    )


class SpaceRules:
    """Remembers the changes of one run, and raises `Violation` for one that breaks a rule."""

    def __init__(self, plan: Plan, volumes: Volumes) -> None:
        self._plan, self._volumes = plan, volumes
        self.moves = 0
        """The copies that automatic decisions have begun."""
        self.give_ups: Counter[str] = Counter()
        """By machine."""
        self._gave_up_at: dict[tuple[str, int, str], int] = {}
        """By the deciding node, its incarnation and the machine, the start of the first back-off."""
        self._given_up: defaultdict[tuple[str, int, str], set[int]] = defaultdict(set)
        """By the same keys, the partitions."""
        self._running: Collection[str] = ()
        self._tight_at_us: dict[str, int] = {}
        """By machine, when a correct report could last have called it tight."""
        self._room_when_relieved: dict[tuple[int, str], int] = {}
        """By partition and machine, the true space that the machine had for it when it gave it away."""

    def observe(self, now_us: int, running: Collection[str]) -> None:
        """Call this whenever the disks have changed. A process that ends takes its report with it."""
        ended, self._running = {*self._running} - {*running}, running
        self._tight_at_us.update(dict.fromkeys(map(self._plan.machine_of, ended), now_us))
        for machine, volume in self._volumes.machines.items():
            reclaimable = sum([each.bytes for each in volume.garbage if each.reported_by in running])
            if volume.free + reclaimable - 2 * RESERVE < volume.stored * (1 + ERROR_MAX) * TIGHT:
                self._tight_at_us[machine] = now_us

    def check_decision(self, by: SimNode, decision: Decision, change: Change) -> None:
        action = decision.action
        if change.before.paused:
            raise Violation("disk space 7, a pause stops automatic changes", str(decision))
        self.moves += len(change.copies)
        if action is Action.READMIT:
            change.check_plan()
            return
        for partition, old, new in change.exchanges:
            if not keeps_spread(self._plan, change.before.nodes_of(partition), old, new):
                raise Violation("disk space 5, the spread stays", str(decision))
        for copy in change.copies:
            change.demand_room(copy, ROOMY if action is Action.RELIEVE else TIGHT)
            self._check_receiver(by, copy, change)
        if action is Action.RELIEVE:
            change.check_relief(decision.node, by)
            self._check_need(decision.node, by)
            self._check_repetition(by, *change.exchanges, change)
            self._check_return(*change.exchanges, change.seen)
        elif action is Action.GIVE_UP:
            change.check_giving_up(decision.node)
            self.give_ups[decision.node] += 1
            self._gave_up_at.setdefault((by.name, by.incarnation, decision.node), by.clock())
            self._given_up[by.name, by.incarnation, decision.node].update(decision.rows)

    def _check_receiver(self, by: SimNode, copy: Exchange, change: Change) -> None:
        since_us = self._gave_up_at.get((by.name, by.incarnation, self._plan.machine_of(copy.new)))
        if since_us is not None and by.clock() < since_us + self._plan.reassign_after_us:
            raise Violation("rule 55, a machine that gave up copies gets none for a while", str(copy))
        if copy.new in (*change.before.cordoned, *change.before.lost, *change.seen.down):
            raise Violation("rule 55, a receiver is available", str(copy))

    def _check_need(self, machine: str, by: SimNode) -> None:
        """Stale figures may only be those of a time at which the machine could seem tight."""
        if (
            by.world.now - self._tight_at_us.get(machine, 0)
            > STALE_SUSPICIONS * self._plan.consensus.suspicion_us
        ):
            raise Violation("disk space 5, only a tight machine gives replicas away", machine)

    def _check_repetition(self, by: SimNode, move: Exchange, change: Change) -> None:
        given_up = self._given_up[by.name, by.incarnation, self._plan.machine_of(move.new)]
        if move.partition in given_up and (others := change.alternatives(move) - given_up):
            raise Violation("disk space 8, a failed copy holds up no other", f"{move}, not {others}")

    def _check_return(self, move: Exchange, seen: Inventory) -> None:
        """A replica may only return to a machine that has gained space since it gave the replica away."""
        giver, taker = map(self._plan.machine_of, (move.old, move.new))
        then = self._room_when_relieved.get((move.partition, taker))
        if then is not None and self._room_for(move.partition, taker) <= then:
            raise Violation("rule 55, no replica goes back and forth", str(move))
        unreported = max(0, self._volumes.machines[giver].spare - seen.spaces[giver].spare)
        self._room_when_relieved[move.partition, giver] = self._room_for(move.partition, giver) - unreported

    def _room_for(self, partition: int, machine: str) -> int:
        volume = self._volumes.machines[machine]
        return volume.spare + sum(each.bytes for (_, p), each in volume.replicas.items() if p == partition)


class Change:
    """One change of the map, and the inventory from which it was made."""

    def __init__(self, plan: Plan, before: ClusterMap, after: ClusterMap, seen: Inventory) -> None:
        self._plan, self.before, self._after, self.seen = plan, before, after, seen
        self.exchanges = list(exchanges(before, after))
        self.copies = [each for each in self.exchanges if not self._votes(each.partition, each.new)]
        """The exchanges whose receiver does not hold the replica already."""

    def _votes(self, partition: int, node: str) -> bool:
        return node in self.seen.voters.get(partition, ())

    def _running(self, machine: str) -> list[str]:
        nodes = [member.id for member in self.before.members if member.id not in self.seen.down]
        return [node for node in nodes if self._plan.machine_of(node) == machine]

    def _has(self, machine: str, share: float, more: int = 0) -> bool:
        """Whether the machine has this share free with `more` bytes. An unknown disk has."""
        if (space := self.seen.spaces.get(machine)) is None:
            return True
        return space.free + space.reclaimable - more - 2 * RESERVE >= (space.stored + more) * share

    def _growth(self, machine: str, until: ClusterMap) -> int:
        """The bytes that the machine gains until its replicas match the map."""
        return sum(self._changes(machine, until))

    def _changes(self, machine: str, until: ClusterMap) -> Iterator[int]:
        for partition in range(until.partitions):
            for node in self._running(machine):
                held = self.seen.bytes_at(partition, node)
                if node not in until.nodes_of(partition):
                    yield -held
                elif not held or node not in self.seen.voters.get(partition, (node,)):
                    yield max(0, self.seen.sizes.get(partition, 0) - held)

    def _fits(self, copy: Exchange, share: float) -> bool:
        machine = self._plan.machine_of(copy.new)
        if copy.new not in self._running(machine) or copy.partition not in self.seen.large:
            return True
        return self._has(machine, TIGHT) and self._has(machine, share, self._growth(machine, self._after))

    def demand_room(self, copy: Exchange, share: float) -> None:
        if not self._fits(copy, share):
            what = "stays roomy" if share == ROOMY else "is not tight afterwards"
            raise Violation(f"disk space 3, the receiver {what}", f"{copy}, {self.seen.spaces}")

    # -- changes that assign all replicas

    def check_plan(self) -> None:
        """A replica that only evens out the shares goes to a running node whose machine stays roomy."""
        after, machine_of = self._after, self._plan.machine_of
        staying = {member.id for member in after.members if member.state is not MemberState.LEAVING}
        givers = staying.difference(after.lost)
        needy = {each.partition for each in self.exchanges if each.old not in givers}
        needed = [copy for copy in self.copies if copy.partition in needy]
        for copy in self.copies:
            if any(machine_of(copy.new) == machine_of(each.new) for each in needed):
                continue
            self.demand_room(copy, ROOMY)
            if copy.new in self.seen.down:
                raise Violation("disk space 4, a node that is down gets nothing", str(copy))
        for copy in needed:
            if copy.new in self.seen.down and (others := self._roomy_for(copy, givers)):
                raise Violation("disk space 4, a node that is down gets nothing", f"{copy}, {others}")
            if not self._fits(copy, TIGHT) and (others := self._roomy_for(copy, givers)):
                raise Violation("disk space 3, a needed replica goes where it fits", f"{copy}, {others}")

    def _roomy_for(self, copy: Exchange, candidates: Collection[str]) -> list[str]:
        """The nodes that could take the copy instead, even if they gave nothing away."""
        size, row = self.seen.sizes[copy.partition], self._after.nodes_of(copy.partition)
        found = []
        for node in sorted({*candidates}.difference(self.seen.down)):
            machine = self._plan.machine_of(node)
            more = max(
                sum(max(0, n) for n in self._changes(machine, at)) for at in (self.before, self._after)
            )
            if keeps_spread(self._plan, row, copy.new, node) and self._has(machine, ROOMY, more + size):
                found.append(node)
        return found

    # -- the relief

    def check_giving_up(self, machine: str) -> None:
        for each in self.exchanges:
            if each.old not in self._running(machine) or self._votes(each.partition, each.old):
                raise Violation("disk space 5, a machine gives up only its unfinished copies", str(each))
        if self._has(machine, TIGHT) and self._has(machine, ROOMY, self._growth(machine, self.before)):
            raise Violation("disk space 5, a roomy machine keeps its copies", machine)

    def check_relief(self, machine: str, by: SimNode) -> None:
        seen, before, nodes = self.seen, self.before, self._running(machine)
        if len(self.exchanges) != 1 or self.exchanges[0].old not in nodes:
            raise Violation("disk space 5, one at a time", str(self.exchanges))
        ((partition, old, _),) = self.exchanges
        given = [
            (p, node)
            for p in sorted(seen.large)
            for node in nodes
            if seen.bytes_at(p, node) and node not in before.nodes_of(p)
        ]
        unfinished = [(p, node) for p, node in given if node in seen.voters.get(p, (node,))]
        if moving := [p for p, _ in unfinished if not self._is_blocked(p, by)]:
            raise Violation("disk space 5, one at a time", f"{machine} is still giving away {moving}")
        more = self._growth(machine, before) + sum(seen.bytes_at(*each) for each in unfinished)
        if self._has(machine, TIGHT) or self._has(machine, TIGHT, more):
            raise Violation("disk space 5, it stops when it is no longer tight", str(seen.spaces[machine]))
        for other in {*before.nodes_of(partition)} - {old}:
            if not (self._votes(partition, other) and seen.serves(partition, other)):
                raise Violation("rule 55, the other replicas are available", f"{other} of {partition}")

    def alternatives(self, move: Exchange) -> set[int]:
        """The partitions that could have moved between the same two nodes."""
        seen, machine, found = self.seen, self._plan.machine_of(move.new), set()
        for partition in seen.large:
            row = {*self.before.nodes_of(partition)}
            is_whole = row == {*seen.voters.get(partition, ())} and all(
                seen.serves(partition, n) for n in row
            )
            if is_whole and move.old in row and keeps_spread(self._plan, row, move.old, move.new):
                size = max(seen.sizes[partition], seen.bytes_at(partition, move.new))
                if self._has(machine, ROOMY, self._growth(machine, self.before) + size):
                    found.add(partition)
        return found

    def _is_blocked(self, partition: int, by: SimNode) -> bool:
        row = [node for node in self.before.nodes_of(partition) if node != by.name]
        waiting = {p for shortage in self.seen.shortages.values() for p in shortage.partitions}
        is_heard = all(
            by.core.hears(node, by.clock()) and by.core.newest_beats[node].repair for node in row
        )
        return partition in waiting or not (is_heard and self.seen.is_led(partition))
