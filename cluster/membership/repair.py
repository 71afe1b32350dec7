"""Decides what happens to the replicas of a lost node (rule 52). Each decision is one version of the map.

  reassign  the node has been silent for `reassign_after`: mark it, and give its replicas to other nodes
  keep      it has returned: give it back the replicas whose replacements do not vote yet
  readmit   it has stayed up: remove the mark, and even out the replicas

A decision only names target replicas. The groups reach them as after any other change of the map, so a
wrong decision costs copies and never an event. It depends on the map and the heartbeats alone: every node
can predict it for its status, and a new leader of the map continues where the last one stopped.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from functools import cached_property
from typing import NamedTuple

from allsource.cluster.membership import changes
from allsource.cluster.membership.absence import LedPartition, RepairReport, unreachable
from allsource.cluster.membership.assignment import assign_control
from allsource.cluster.membership.cluster_map import ClusterMap, MemberState
from allsource.cluster.membership.domains import FailureDomains
from allsource.cluster.membership.space import SMALL_BYTES

READMIT_AFTER_US_MAX = 300_000_000
"""The longest time for which a lost node must stay up before it gets replicas again."""


class Action(StrEnum):
    """The kinds of decisions."""

    REASSIGN = "reassign"
    KEEP = "keep"
    READMIT = "readmit"


class Obstacle(StrEnum):
    """Why a replica stays where it is."""

    DISABLED = "a running member has `reassign_after: never`"
    OUTDATED = "not every running member is known to run 0.11 or later"
    CORDONED = "it is cordoned"
    STILL_CORDONED = "it is still cordoned"
    CORDONED_RECEIVERS = "only a cordoned member could take them"
    NO_RECEIVER = "no available member can take them and keep their spread over machines and zones"
    NO_LEADER = "their partitions have no reachable leader to copy from"
    NO_SPACE = "the copies would take more than half of the space that a receiver has for copies"
    OWN_SPACE = "its disk has too little free space"
    UNREACHABLE = "most members cannot reach it"


@dataclass(frozen=True)
class Observations:
    """What one member knows about the others."""

    reports: Mapping[str, RepairReport]
    """Its own report, and those of the peers that it hears."""
    silent_us: Mapping[str, int]
    """The `absence.silences` of those reports."""
    settings_us: Collection[int | None]
    """The `reassign_after` of each running member; None if it has reported none, as 0.10 does."""
    full: Collection[str] = ()
    """The members that reject appends."""
    up_us: Mapping[str, int] = field(default_factory=dict)
    """For how long each lost node that has returned has been up."""

    @cached_property
    def led(self) -> dict[int, LedPartition]:
        """The partitions whose leaders have reported them."""
        return {led.partition: led for report in self.reports.values() for led in report.led or ()}

    @property
    def reassign_after_us(self) -> int:
        """The longest setting; 0 for `never`."""
        return 0 if 0 in self.settings_us else max(filter(None, self.settings_us), default=0)


@dataclass(frozen=True)
class Decision:
    """A change of the map that is due."""

    action: Action
    node: str
    rows: Mapping[int, tuple[str, ...]]
    """The new nodes of the partitions that change. A readmission computes its own."""

    def __call__(self, now: ClusterMap) -> ClusterMap:
        if self.action is Action.READMIT:
            return changes.readmit(now, self.node)
        return changes.mark_lost(now, self.node, self.rows)


class Outlook(NamedTuple):
    """What will happen to a node that is silent or marked as lost."""

    wait_us: int | None = None
    """The time until its replicas move, or until it is readmitted; None if neither is expected."""
    stays: Mapping[Obstacle, Collection[int]] = {}
    """What prevents that although the time is up, with the partitions that it concerns."""
    decision: Decision | None = None


def outlooks(now: ClusterMap, seen: Observations) -> dict[str, Outlook]:
    """By node that is silent or marked as lost, what will happen. Only one of the decisions may be applied
    to this version of the map."""
    if not (seen.silent_us or now.lost):
        return {}
    repair = _Repair(now, seen)
    return {
        node: repair.of_silent(node) if node in seen.silent_us else repair.of_returned(node)
        for node in repair.staying
        if node in seen.silent_us or node in now.lost
    }


class _Repair:
    """The rules, for one map and one set of observations."""

    def __init__(self, now: ClusterMap, seen: Observations) -> None:
        self._map, self._seen = now, seen
        self._domains = FailureDomains(now.members)
        self._machine = now.machines()
        self._zone = {node: self._domains.zone_of(node) for node in self._machine}
        self._rows = [now.nodes_of(partition) for partition in range(now.control + 1)]
        self.staying = {m.id: m for m in now.members if m.state is not MemberState.LEAVING}
        unheard = Counter(node for report in seen.reports.values() for node, _ in report.unheard)
        unfit = {*now.lost, *seen.full, *(n for n in unheard if 2 * unheard[n] >= len(seen.reports))}
        self._unreachable = unreachable(seen.reports)
        unfit |= self._unreachable
        self._fit = [node for node in self.staying if node in seen.reports and node not in unfit]
        self._receivers = [node for node in self._fit if node not in now.cordoned]

    # -- a silent node

    def of_silent(self, node: str) -> Outlook:
        seen, control = self._seen, self._map.control
        held = [partition for partition, row in enumerate(self._rows) if node in row]
        if not held and node in self._map.lost:
            return Outlook()
        wait_us = max(0, seen.reassign_after_us - seen.silent_us[node])
        if (obstacle := self._general_obstacle(node)) is not None:
            return Outlook(stays={obstacle: held} if held and not wait_us else {})
        rows = self._control_without(node)
        movable = [p for p in held if p != control and self._fitting(p, node, self._receivers)]
        if wait_us:
            return Outlook(wait_us if movable or rows else None)
        left = sorted({*held} - {*movable, *rows})
        has_cordoned = any(self._fitting(p, node, self._fit) for p in left if p != control)
        stays = {
            Obstacle.CORDONED_RECEIVERS if has_cordoned else Obstacle.NO_RECEIVER: left,
            Obstacle.NO_LEADER: [p for p in movable if p not in seen.led],
        }
        movable = [p for p in movable if p in seen.led]
        if not (placed := self._place(node, movable)):
            stays[Obstacle.NO_SPACE] = movable
        if rows or placed or not held:
            return Outlook(0, _without_empty(stays), Decision(Action.REASSIGN, node, placed | rows))
        return Outlook(stays=_without_empty(stays))

    def _general_obstacle(self, node: str) -> Obstacle | None:
        if not self._seen.reassign_after_us:
            return Obstacle.DISABLED
        if None in self._seen.settings_us:
            return Obstacle.OUTDATED
        return Obstacle.CORDONED if node in self._map.cordoned else None

    def _control_without(self, node: str) -> dict[int, tuple[str, ...]]:
        """The row of the map's own partition, if the node can leave it."""
        if node not in self._rows[-1]:
            return {}
        # A row shrinks from its end, so voters that are down go first.
        row = sorted(self._rows[-1], key=lambda voter: voter not in self._seen.reports)
        members = [m for m in self.staying.values() if m.id in row or m.id in self._receivers]
        zones, machines = {m.id: m.zone for m in members}, {m.id: m.machine for m in members}
        voters = assign_control(row, zones, machines, {node})
        return {} if node in voters else {self._map.control: voters}

    def _place(self, node: str, partitions: list[int]) -> dict[int, tuple[str, ...]]:
        """The rows with the least loaded receivers in the node's place. Empty unless all copies fit: if
        some moved now, the next decision would take half of the space that they have left, and so on."""
        room, machine_of = self._room(), self._domains.machine_of
        load = Counter(host for row in self._rows[:-1] for host in row)
        choices = {p: self._fitting(p, node, self._receivers) for p in partitions}
        rows = {}
        for partition in sorted(partitions, key=lambda p: (len(choices[p]), -self._seen.led[p].size)):
            _, size, voters = self._seen.led[partition]
            able = [n for n in choices[partition] if n in voters]  # a move away from it is unfinished
            able = able or [n for n in choices[partition] if size <= room[machine_of(n)]]
            if not able:
                return {}
            receiver = min(able, key=load.__getitem__)
            load[receiver] += 1
            room[machine_of(receiver)] -= 0 if receiver in voters else size
            rows[partition] = self._exchanged(partition, node, receiver)
        return rows

    def _room(self) -> dict[str, float]:
        """By machine, half of the space for copies, less the unfinished ones. Processes share a disk."""
        room: dict[str, float] = defaultdict(lambda: float("inf"))
        for node, report in self._seen.reports.items():
            machine = self._domains.machine_of(node)
            if report.led is None:
                room[machine] = -1  # its next report will tell
            elif report.free_bytes is not None:
                room[machine] = min(room[machine], max(report.free_bytes / 2, SMALL_BYTES))
        for partition, row in enumerate(self._rows):
            for node in row:
                if (led := self._seen.led.get(partition)) and node not in led.voters:
                    room[self._domains.machine_of(node)] -= led.size
        return room

    # -- a lost node that has returned

    def of_returned(self, node: str) -> Outlook:
        seen = self._seen
        if None in seen.settings_us:
            return Outlook(stays={Obstacle.OUTDATED: ()})
        if node in seen.full:
            return Outlook(stays={Obstacle.OWN_SPACE: ()})
        after_us = min(seen.reassign_after_us or READMIT_AFTER_US_MAX, READMIT_AFTER_US_MAX)
        wait_us = max(0, after_us - seen.up_us.get(node, 0))
        if node not in seen.reports:
            return Outlook(wait_us or None)
        if node in self._unreachable:
            return Outlook(wait_us) if wait_us else Outlook(stays={Obstacle.UNREACHABLE: ()})
        if rows := self._unreplaced(node):
            return Outlook(wait_us, decision=Decision(Action.KEEP, node, rows))
        if node in self._map.cordoned:
            return Outlook(stays={Obstacle.STILL_CORDONED: ()})
        if wait_us or seen.reports[node].led is None:
            return Outlook(wait_us)
        if not self._has_room_for_its_share(node):
            return Outlook(stays={Obstacle.OWN_SPACE: ()})
        return Outlook(0, decision=Decision(Action.READMIT, node, {}))

    def _unreplaced(self, node: str) -> dict[int, tuple[str, ...]]:
        """The rows in which the node still votes, with the node in place of an unfinished copy."""
        rows = {}
        for partition, row in enumerate(self._rows[:-1]):
            if (led := self._seen.led.get(partition)) and node in led.voters:
                copies = [n for n in row if n not in led.voters and self._fitting(partition, n, [node])]
                if copies and node not in row:
                    rows[partition] = self._exchanged(partition, copies[-1], node)
        return rows

    def _has_room_for_its_share(self, node: str) -> bool:
        """The processes of a machine share a disk, and together have one replica of a partition at most."""
        partitions, free = self._seen.led.values(), self._seen.reports[node].free_bytes
        local = {each for each in self.staying if self._machine[each] == self._machine[node]}
        hosts = len((self.staying.keys() - self._map.lost) | local)
        share = sum(led.size * min(hosts, len(led.voters) * len(local)) for led in partitions) / hosts
        held = sum(led.size for led in partitions if local.intersection(led.voters))
        return free is None or share - held <= max(free, SMALL_BYTES)

    # -- one exchange

    def _fitting(self, partition: int, old: str, candidates: list[str]) -> list[str]:
        """The candidates with which the partition is as well spread as with `old`."""
        machine, zone = self._machine, self._zone
        others = [node for node in self._rows[partition] if node != old]
        machines, zones = {machine[node] for node in others}, [zone[node] for node in others]
        crowded = {each for each in zones if zones.count(each) > zones.count(zone[old])}
        return [node for node in candidates if zone[node] not in crowded and machine[node] not in machines]

    def _exchanged(self, partition: int, old: str, new: str) -> tuple[str, ...]:
        return (*(node for node in self._rows[partition] if node != old), new)


def _without_empty(stays: dict[Obstacle, list[int]]) -> dict[Obstacle, list[int]]:
    return {obstacle: partitions for obstacle, partitions in stays.items() if partitions}
