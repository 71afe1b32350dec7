"""Decides how a machine whose disk fills up is relieved (rule 55).

  give_up  its unfinished copies stay with their former holders, or go to other machines
  relieve  it is tight: its largest replica that fits elsewhere moves to the machine that is emptiest then

A machine gives away one replica at a time, and counts the space that it is about to free. So it stops as
soon as it will no longer be tight. Nothing here gives a replica back when a machine has space again.
"""

from functools import cached_property
from typing import NamedTuple

from allsource.cluster.membership.cluster_map import ClusterMap, MemberState
from allsource.cluster.membership.decisions import Action, Decision, Observations, Obstacle
from allsource.cluster.membership.exchanges import Exchanges
from allsource.cluster.membership.projection import Fit
from allsource.cluster.membership.space import Space

BACK_OFF_US_MAX = 300_000_000
"""The longest first back-off. A shorter `reassign_after` is used instead."""
_DOUBLINGS_MAX = 8


class Relief(NamedTuple):
    """What happens to a machine that is tight, or would be with its copies."""

    decision: Decision | None = None
    obstacle: Obstacle | None = None
    """Why it stays tight."""


def reliefs(now: ClusterMap, seen: Observations) -> dict[str, Relief]:
    """By machine, the fullest first. Only one of the decisions may be applied to this map."""
    inventory, found = seen.inventory, {}
    if not inventory.large:
        return {}
    exchanges = Exchanges(now, inventory)
    for machine in sorted(inventory.spaces, key=lambda machine: -_use(inventory.spaces[machine])):
        if (relief := _Machine(now, seen, machine, exchanges).relief()) != Relief():
            found[machine] = relief
        if exchanges.changed:
            exchanges = Exchanges(now, inventory)
    return found


class BackOff:
    """Keeps decisions from giving replicas to a machine that has just given up copies. A copy can take more
    space than predicted, and would then be begun and given up again and again."""

    def __init__(self) -> None:
        self._until_us: dict[str, tuple[int, int]] = {}
        """By machine, with the number of its back-offs."""

    def begin(self, machine: str, reassign_after_us: int, now_us: int) -> None:
        """The machine has given up copies. Each back-off is twice as long as its last one."""
        until_us, count = self._until_us.get(machine, (now_us, 0))
        if until_us <= now_us:
            first_us = min(reassign_after_us, BACK_OFF_US_MAX)
            self._until_us[machine] = now_us + (first_us << min(count, _DOUBLINGS_MAX)), count + 1

    def machines(self, now_us: int) -> list[str]:
        """Those whose back-off has not ended."""
        return [machine for machine, (until_us, _) in self._until_us.items() if now_us < until_us]


def _use(space: Space) -> float:
    """The share of the space for replicas that is taken. Above 1 where rule 54 stops copies."""
    return space.stored / max(1, space.stored + space.spare)


class _Machine:
    """The rules, for one machine."""

    def __init__(self, now: ClusterMap, seen: Observations, machine: str, exchanges: Exchanges) -> None:
        self._map, self._seen, self._inventory, self._machine = now, seen, seen.inventory, machine
        self._exchanges = exchanges
        machines = now.machines()
        self._nodes = [node for node in machines if machines[node] == machine]
        self._running = [node for node in self._nodes if node not in seen.inventory.down]
        self._is_tight = seen.inventory.spaces[machine].is_tight
        self._partitions = sorted(p for p in seen.inventory.large if p != now.control)

    def relief(self) -> Relief:
        if not self._is_tight and self._final().is_roomy:
            return Relief()
        obstacle = self._seen.obstacle(self._map, self._nodes)
        if obstacle is None and (rows := self._without_copies()):
            return Relief(Decision(Action.GIVE_UP, self._machine, rows))
        targets = [
            (p, node) for p in self._partitions for node in self._running if self._is_target(p, node)
        ]
        voting = [(p, node) for p, node in targets if self._inventory.may_vote(p, node)]
        if not (self._is_tight and voting):
            return Relief()
        if self._inventory.spaces[self._machine].is_checkpointed:
            obstacle = obstacle or Obstacle.CHECKPOINTED
        return Relief(obstacle=obstacle) if obstacle else self._give_one(voting)

    @cached_property
    def _receivers(self) -> list[str]:
        return [node for node in self._seen.receivers(self._map) if node not in self._nodes]

    @cached_property
    def _roomy_receivers(self) -> list[str]:
        space_of = self._exchanges.projection.space_of
        return [node for node in self._receivers if (space := space_of(node)) and space.is_roomy]

    def _is_target(self, partition: int, node: str) -> bool:
        """Whether the partition should have a replica on the node, after the exchanges so far."""
        return node in self._exchanges.rows[partition]

    def _final(self) -> Space:
        space = self._exchanges.projection.space_of(self._running[0])
        assert space is not None, "a process of the machine has reported it"
        return space

    # -- give up

    def _without_copies(self) -> dict[int, tuple[str, ...]]:
        """The rows without the copies that do not fit, the least advanced first. The size of a joining
        node's disk was unknown to its plan.

        A copy goes back to the voter that it was to replace, or else to a third machine. For example, n1,
        n2 and n3 vote, and n4 receives a copy in place of n3. The last column is the third target then:

            n3       n4 is     n4's machine is        n5's machine is   target
            member   member    filling with the copy  roomy             n4
            member   joining   filling with the copy  roomy             n3
            member   member    tight with the copy    roomy             n3
            leaving  member    tight with the copy    roomy             n5
            leaving  member    tight                  tight             n4
            lost     member    tight with the copy    roomy             n5
            lost     member    tight with the copy    tight             n4
            lost     member    tight                  tight             n3
        """
        inventory, exchanges = self._inventory, self._exchanges
        is_new = any(m.id in self._nodes and m.state is MemberState.JOINING for m in self._map.members)
        if not (self._is_tight or self._final().is_tight or is_new):
            return {}
        copies = [
            (partition, node)
            for partition in self._partitions
            for node in self._running
            if self._is_target(partition, node) and not inventory.may_vote(partition, node)
        ]
        copies.sort(key=lambda copy: inventory.bytes_at(*copy))
        for partition, node in copies:
            old = self._outgoing_voter(partition, node)
            if old and (self._is_tight or not (self._final().is_roomy or old in self._nodes)):
                exchanges.exchange(partition, node, old)
        for partition, node in copies:
            if self._is_target(partition, node) and (self._is_tight or self._final().is_tight):
                exchanges.substitute(node, [partition], self._receivers)
            has_no_substitute = self._is_target(partition, node)
            # A lost node's replica stays missing without the copy, so only a tight machine gives that up.
            if (
                has_no_substitute
                and self._is_tight
                and (old := self._outgoing_voter(partition, node, lost=True))
            ):
                exchanges.exchange(partition, node, old)
        return exchanges.changed

    def _outgoing_voter(self, partition: int, receiver: str, *, lost: bool = False) -> str | None:
        """The member that still votes in the receiver's place, and is lost or is not."""
        now = self._map
        staying = {member.id for member in now.members if member.state is not MemberState.LEAVING}
        former = [
            node
            for node in self._inventory.voters[partition]
            if node in staying and not self._is_target(partition, node) and (node in now.lost) == lost
        ]
        return next(iter(self._exchanges.spreading(partition, receiver, former)), None)

    # -- relieve

    def _give_one(self, voting: list[tuple[int, str]]) -> Relief:
        inventory, exchanges = self._inventory, self._exchanges
        leaving = [
            (partition, node)
            for partition in self._partitions
            for node in self._running
            if not self._is_target(partition, node)
            and inventory.bytes_at(partition, node)
            and inventory.may_vote(partition, node)
        ]
        if not all(self._is_blocked(partition) for partition, _ in leaving):
            return Relief()
        if not self._final().with_more(sum(inventory.bytes_at(*each) for each in leaving)).is_tight:
            return Relief()
        others = [node for node in self._seen.available(self._map) if node not in self._nodes]
        if not any(exchanges.spreading(*replica, others) for replica in voting):
            return Relief(obstacle=Obstacle.NO_RECEIVER)
        movable = [replica for replica in voting if self._may_move(*replica)]
        if (move := self._best_move(movable)) is None:
            return Relief(obstacle=self._why_none_fits(movable) if movable else Obstacle.INCOMPLETE)
        exchanges.exchange(*move)
        return Relief(Decision(Action.RELIEVE, self._machine, exchanges.changed))

    def _why_none_fits(self, movable: list[tuple[int, str]]) -> Obstacle:
        roomy = self._roomy_receivers
        is_used = roomy and not any(self._exchanges.spreading(*replica, roomy) for replica in movable)
        return Obstacle.ALREADY_HELD if is_used else Obstacle.NO_SPACE

    def _best_move(self, movable: list[tuple[int, str]]) -> tuple[int, str, str] | None:
        """The largest replica that fits elsewhere, and its receiver. A copy that was given up comes last:
        it may be larger than reported, and would then fail again in place of one that fits."""
        machines, given_up = self._map.machines(), self._seen.given_up
        retry = None
        for partition, node in sorted(movable, key=lambda replica: -self._inventory.bytes_at(*replica)):
            uses = self._uses_with(partition, node)
            for receiver in sorted(uses, key=uses.__getitem__):
                if (machines[receiver], partition) not in given_up:
                    return partition, node, receiver
                retry = retry or (partition, node, receiver)
        return retry

    def _is_blocked(self, partition: int) -> bool:
        """Whether the partition's move cannot finish now."""
        inventory, row = self._inventory, self._exchanges.rows[partition]
        waiting = [
            each for each, shortage in inventory.shortages.items() if partition in shortage.partitions
        ]
        return not inventory.is_led(partition) or any(
            n in waiting or n not in self._seen.reports for n in row
        )

    def _may_move(self, partition: int, node: str) -> bool:
        """A move needs the other replicas, because the new one must not be needed for a quorum."""
        inventory, row = self._inventory, self._exchanges.rows[partition]
        if {*inventory.voters.get(partition, ())} != {*row}:
            return False
        return all(other == node or inventory.serves(partition, other) for other in row)

    def _uses_with(self, partition: int, node: str) -> dict[str, float]:
        """By node that can take the replica and stay roomy, the use of its machine then."""
        projection = self._exchanges.projection
        return {
            receiver: _use(space.with_more(projection.final_bytes(partition, receiver)))
            for receiver in self._exchanges.spreading(partition, node, self._roomy_receivers)
            if (space := projection.space_of(receiver)) and projection.fit(partition, receiver) is Fit.WELL
        }
