"""Decides what happens to the replicas of a lost node (rule 52).

reassign  the node has been silent for `reassign_after`: mark it, and give its replicas to other nodes
keep      it has returned: give it back the replicas whose replacements do not vote yet
readmit   it has stayed up: remove the mark, and even out the replicas as far as they fit
"""

from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import NamedTuple

from allsource.cluster.membership.absence import unreachable
from allsource.cluster.membership.assignment import assign_control
from allsource.cluster.membership.cluster_map import ClusterMap, MemberState
from allsource.cluster.membership.decisions import Action, Decision, Observations, Obstacle
from allsource.cluster.membership.exchanges import Exchanges
from allsource.cluster.membership.inventory import Inventory
from allsource.cluster.membership.replacement import to_be_replaced

READMIT_AFTER_US_MAX = 300_000_000
"""The longest time for which a lost node must stay up before it gets replicas again."""


class Outlook(NamedTuple):
    """What will happen to a node that is silent or marked as lost."""

    wait_us: int | None = None
    """The time until its replicas move, or until it is readmitted; None if neither is expected."""
    stays: Mapping[Obstacle, Collection[int]] = {}
    """What prevents that although the time is up, with the partitions that it concerns."""
    decision: Decision | None = None


def outlooks(now: ClusterMap, seen: Observations) -> dict[str, Outlook]:
    """By node that is silent or marked as lost, what will happen, unless it is to be replaced. Only one of
    the decisions may be applied to this version of the map."""
    if not (seen.silent_us or now.lost):
        return {}
    repair, replaced = _Repair(now, seen), to_be_replaced(now, seen)
    return {
        node: repair.of_silent(node) if node in seen.silent_us else repair.of_returned(node)
        for node in repair.staying
        if (node in seen.silent_us or node in now.lost) and node not in replaced
    }


def with_overdue(now: ClusterMap, seen: Observations) -> Inventory:
    """The inventory, with the nodes whose time is up."""
    replaced = to_be_replaced(now, seen)
    silent = [node for node in seen.silent_us if not seen.wait_us(node) and node not in replaced]
    overdue = [node for node in silent if node in seen.inventory.down and not seen.obstacle(now, [node])]
    return replace(seen.inventory, overdue=overdue) if overdue else seen.inventory


class _Repair:
    """The rules, for one map and one set of observations."""

    def __init__(self, now: ClusterMap, seen: Observations) -> None:
        self._map, self._seen, self._inventory = now, seen, seen.inventory
        self.staying = {m.id: m for m in now.members if m.state is not MemberState.LEAVING}
        self._available = seen.available(now)
        self._uncordoned = [node for node in self._available if node not in now.cordoned]

    # -- a silent node

    def of_silent(self, node: str) -> Outlook:
        now, seen, inventory = self._map, self._seen, self._inventory
        held = [partition for partition in range(now.control + 1) if node in now.nodes_of(partition)]
        if not held and node in now.lost:
            return Outlook()
        wait_us = seen.wait_us(node)
        if (obstacle := seen.obstacle(now, [node])) is not None:
            return Outlook(stays={obstacle: held} if held and not wait_us else {})
        exchanges, control = Exchanges(now, inventory), self._control_without(node)
        movable = [p for p in held if p != now.control and exchanges.spreading(p, node, self._uncordoned)]
        if wait_us:
            return Outlook(wait_us if control or any(map(inventory.is_led, movable)) else None)
        left = sorted({*held} - {*movable, *control})
        has_cordoned = any(exchanges.spreading(p, node, self._available) for p in left if p != now.control)
        reported = [partition for partition in movable if partition in inventory.voters]
        stays = {
            Obstacle.CORDONED_RECEIVERS if has_cordoned else Obstacle.NO_RECEIVER: left,
            Obstacle.NO_LEADER: [partition for partition in movable if not inventory.is_led(partition)],
            Obstacle.NO_SPACE: exchanges.substitute(node, reported, seen.receivers(now)),
        }
        stays = {obstacle: partitions for obstacle, partitions in stays.items() if partitions}
        if (rows := exchanges.changed | control) or not held:
            return Outlook(0, stays, Decision(Action.REASSIGN, node, rows))
        return Outlook(stays=stays)

    def _control_without(self, node: str) -> dict[int, tuple[str, ...]]:
        """The row of the map's own partition, if the node can leave it."""
        if node not in (voters := self._map.nodes_of(self._map.control)):
            return {}
        # A row shrinks from its end, so voters that are down go first.
        row = sorted(voters, key=lambda voter: voter not in self._seen.reports)
        members = [m for m in self.staying.values() if m.id in row or m.id in self._uncordoned]
        zones, machines = {m.id: m.zone for m in members}, {m.id: m.machine for m in members}
        voters = assign_control(row, zones, machines, {node})
        return {} if node in voters else {self._map.control: voters}

    # -- a lost node that has returned

    def of_returned(self, node: str) -> Outlook:
        now, seen = self._map, self._seen
        if (obstacle := self._obstacle_to_return(node)) is not None:
            return Outlook(stays={obstacle: ()})
        after_us = min(seen.reassign_after_us or READMIT_AFTER_US_MAX, READMIT_AFTER_US_MAX)
        wait_us = max(0, after_us - seen.up_us.get(node, 0))
        if node not in seen.reports:
            return Outlook(wait_us or None)
        if node in unreachable(seen.reports):
            return Outlook(wait_us) if wait_us else Outlook(stays={Obstacle.UNREACHABLE: ()})
        if rows := self._unreplaced(node):
            return Outlook(wait_us, decision=Decision(Action.KEEP, node, rows))
        if node in now.cordoned:
            return Outlook(stays={Obstacle.STILL_CORDONED: ()})
        # A readmission would take a silent node's replicas early, and its repair would undo other moves.
        others_us = [seen.wait_us(other) for other in seen.silent_us if other not in now.lost]
        if wait_us := max([wait_us, *others_us]):
            return Outlook(wait_us)
        return Outlook(0, decision=Decision(Action.READMIT, node, {}, with_overdue(now, seen)))

    def _obstacle_to_return(self, node: str) -> Obstacle | None:
        if None in self._seen.settings_us:
            return Obstacle.UNREPORTED
        if self._map.paused:
            return Obstacle.PAUSED
        space = self._inventory.spaces.get(self._map.machines()[node])
        is_tight = space is not None and space.is_tight and self._inventory.large
        return Obstacle.OWN_SPACE if is_tight or node in self._seen.full else None

    def _unreplaced(self, node: str) -> dict[int, tuple[str, ...]]:
        """The rows in which the node still votes, with the node in place of an unfinished copy."""
        exchanges = Exchanges(self._map, self._inventory)
        for partition, row in enumerate(exchanges.rows):
            voters = self._inventory.voters.get(partition, ())
            if node in voters and node not in row:
                copies = [n for n in row if n not in voters and exchanges.spreading(partition, n, [node])]
                if copies:
                    exchanges.exchange(partition, copies[-1], node)
        return exchanges.changed
