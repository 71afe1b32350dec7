"""Disks that fill up, beside faults, lost nodes and an operator's changes (rule 55).

The processes run the same shells as in `losses`, on the disks of `volumes`. `space_rules` checks every
change of the map. After phase one, a few episodes check what the decisions achieve: by the true sizes, and
with a margin for the errors of the reported ones.
"""

from collections.abc import Callable
from itertools import zip_longest
from typing import TYPE_CHECKING

from allsource.cluster.membership import changes
from allsource.cluster.membership.cluster_map import ClusterMap, MemberState
from allsource.cluster.membership.decisions import Action, Decision
from allsource.cluster.membership.inventory import Inventory
from allsource.cluster.membership.replica_names import node_of
from allsource.cluster.membership.space import DiskSpace, SpaceReport
from tests.simulation.invariants import Violation
from tests.simulation.losses import Losses
from tests.simulation.node import SimNode
from tests.simulation.space_rules import ROOMY, TIGHT, Change, SpaceRules, keeps_spread
from tests.simulation.volumes import DENSITY_MAX, ERROR_MAX, RESERVE, Volumes

if TYPE_CHECKING:
    from tests.simulation.simulation import Simulation

EPISODES_IN_A_RUN = 2
DISTURBANCES = 4
"""How often phase one takes space, or changes the members."""
SLOW_GROWTH, FAST_GROWTH = 0.001, 0.01
"""Per heartbeat interval. Copies outpace the first. The second skips the time in which nothing is due."""
REST_SUSPICIONS = 60
"""Without growth, all moves end within this many suspicion timeouts after the back-offs."""
BACK_OFFS_MAX = 5
"""A machine that gives up copies more often than this earns no further time."""
QUIET_SUSPICIONS = 6
"""This long without a decision counts as rest. It outlasts a map's delivery and a measurement."""


class Filling(Losses):
    """Runs the automatic steps of a simulation whose disks fill up, and its episodes."""

    _reserve = RESERVE

    def __init__(self, simulation: Simulation) -> None:
        super().__init__(simulation)
        self.volumes = Volumes(self._world, self._plan, simulation.nodes)
        self.rules = SpaceRules(self._plan, self.volumes)
        self._maps = [self._operator.map]
        self._decided_at_us = 0
        self._never = ""
        """The node whose `reassign_after: never` all others have heard of."""
        self.volumes.growth = self._world.random.choice((SLOW_GROWTH, FAST_GROWTH))
        steps = (
            self._squeeze_any,
            self._squeeze_any,
            self._free_any,
            self._join,
            self._drain,
            self._cancel,
        )
        for step in self._world.random.choices(steps, k=DISTURBANCES):
            self._world.at(self._world.random.randrange(self._plan.duration_us), step)

    def start(self) -> None:
        self.volumes.advance()
        self.rules.observe(self._world.now, [node.name for node in self._running() if not node.paused])
        if self._operator.map is not self._maps[-1]:
            self._maps.append(self._operator.map)
        super().start()

    def _measure(self, node: SimNode) -> DiskSpace:
        return self.volumes.measure(node)

    def _space_of(self, node: SimNode) -> SpaceReport:
        return self.volumes.report(node)

    def _check(self, by: SimNode, decision: Decision, before: ClusterMap) -> None:
        self._decided_at_us = self._world.now
        is_off = self._never or decision.node in before.cordoned
        if is_off and decision.action not in (Action.KEEP, Action.READMIT):
            raise Violation("disk space 5, `never` and a cordon keep replicas in place", str(decision))
        seen = decision.inventory if decision.action is Action.READMIT else self._inventory_of(by)
        self.rules.check_decision(by, decision, Change(self._plan, before, self._operator.map, seen))

    def _inventory_of(self, node: SimNode) -> Inventory:
        return self._watches[node.name, node.incarnation].inventory()

    def run(self) -> None:
        """Run some episodes in the healed cluster, and leave it whole and with plenty of space."""
        self.volumes.growth = 0
        self._demand_rest()
        for name in self._plan.episodes:
            self._enlarge()
            victim = self._world.random.choice([node for node in self._running() if self._held(node)])
            self._world.tell(f"-- episode {name} of {victim.name}")
            self._decisions.clear()
            moves = self.rules.moves
            EPISODES[name](self, victim)
            self._demand_rest()
            if (moves := self.rules.moves - moves) >= self._plan.partitions * self._plan.replication_factor:
                raise Violation("rule 55, an episode copies less than the whole store", f"{moves} moves")
        self._enlarge(10)
        self._wait("all moves end", self._is_whole)

    def _enlarge(self, factor: int = 1) -> None:
        """Give every machine room, and wait until the heartbeats say so."""
        self.volumes.enlarge(factor)
        self._pass(3 * self._suspicion_us)

    def _is_whole(self) -> bool:
        operator = self._operator
        return not operator.map.lost and operator.is_done() and operator.is_known() and operator.is_tidy()

    # -- what happens to the cluster

    def squeeze(self, node: str) -> None:
        """Something else makes the node's machine tight, full or stuck."""
        volume = self.volumes.of(node)
        volume.fill_to(self._world.random.choice((2 * RESERVE + volume.stored // 20, RESERVE // 2, 0)))
        self._world.tell(f"-- the disk of {node} has {volume.free} bytes left")

    def _squeeze_any(self) -> None:
        self.squeeze(self._world.random.choice(self._operator.members()).name)

    def _free_any(self) -> None:
        max(self.volumes.machines.values(), key=lambda volume: volume.foreign).foreign = 0

    def _command(self, change: Callable[[ClusterMap, Inventory], ClusterMap]) -> bool:
        """An operator's change, with the inventory of a node that has the newest map. False without one."""
        before = self._operator.map
        able = [
            node
            for node in self._running()
            if node.hosting.map is before and (node.name, node.incarnation) in self._watches
        ]
        if not able:
            return False
        seen = self._inventory_of(self._world.random.choice(able))
        self._operator.change(change(before, seen))
        self._simulation.invariants.counts["commands"] += 1
        self._decided_at_us = self._world.now
        if change != self._cancelled:  # it returns to the earlier placement
            Change(self._plan, before, self._operator.map, seen).check_plan()
        return True

    def _join(self) -> None:
        operator, machine_of = self._operator, self._plan.machine_of
        for node in self._simulation.nodes:
            has_machine = machine_of(node.name) in (node.name, *self._staying())
            if has_machine and operator.map.member(node.name) is None:
                node.hosting.wipe()
                member = operator._member(node.name)
                if self._command(lambda now, seen, member=member: changes.join(now, member, 3, seen)):
                    operator._admit(node)
                return

    def _drain(self) -> None:
        """Every zone keeps a machine, and a machine's first process leaves last."""
        plan, staying = self._plan, self._staying()
        node = self._world.random.choice(staying)
        others = [other for other in staying if other != node]
        machines = {*map(plan.machine_of, others)}
        if node not in machines and len(machines) >= 3 and plan.zone_of(node) in map(plan.zone_of, others):
            self._command(lambda now, seen: changes.leave(now, node, seen))

    def _cancel(self) -> None:
        self._command(self._cancelled)

    def _cancelled(self, now: ClusterMap, seen: Inventory) -> ClusterMap:
        return changes.cancel(now, changes.before_change([*self._maps, now]), seen)

    def _even_out(self) -> None:
        self._command(lambda now, seen: changes.apply(now, [*map(now.member, self._staying())], 3, seen))

    def _staying(self) -> list[str]:
        return [m.id for m in self._operator.map.members if m.state is not MemberState.LEAVING]

    # -- episodes

    def _growth(self, _: SimNode) -> None:
        """The store grows until a machine is full, which is only allowed if nothing could relieve it."""
        self._demand_rest()
        volumes, excused = self.volumes, set[str]()
        machines = sorted({self._plan.machine_of(node.name) for node in self._running()})
        while not (full := [machine for machine in machines if volumes.machines[machine].free < RESERVE]):
            tight = [machine for machine in machines if self._is_tight(machine)]
            excused.update(m for m in tight if not (self._ways_out(m) or self._leaving(m)))
            is_moving = any(self._leaving(m) or volumes.machines[m].garbage for m in machines)
            is_busy = is_moving or any(map(self._ways_out, tight))
            volumes.growth = SLOW_GROWTH if is_busy else FAST_GROWTH
            self._pass(self._plan.consensus.heartbeat_us)
        volumes.growth = 0
        self._simulation.invariants.counts["stores that grew until a disk was full"] += 1
        if early := [machine for machine in full if machine not in excused]:
            raise Violation("disk space 8, a machine is full although others have room", str(early))
        self._join()

    def _foreign_files(self, victim: SimNode) -> None:
        """The leader of the map fails during the relief. Afterwards only a command evens out."""
        self.squeeze(victim.name)
        self._pass(self._world.random.randrange(6 * self._suspicion_us))
        for leader in [node for node in self._running() if self._operator.map.control in node.leading]:
            leader.crash()
            self._pass(2 * self._suspicion_us)
            leader.start()
        self._demand_rest()
        self.volumes.of(victim.name).foreign = 0
        self._pass(2 * self._suspicion_us)
        self._even_out()

    def _receiver_fills(self, victim: SimNode) -> None:
        """The receiver of a replica loses its space for a moment, and the next one fails."""
        self.squeeze(victim.name)
        if receiver := self._await_copy():
            volume, give_ups = self.volumes.of(receiver), self.rules.give_ups.total()
            self.squeeze(receiver)
            end_us = self._world.now + self._after_us
            self._world.run_until(end_us, lambda: self.rules.give_ups.total() > give_ups)
            volume.foreign = 0
            self._pass(4 * self._suspicion_us)
        self.squeeze(victim.name)
        if receiver := self._await_copy():
            operator, node = self._operator, self._simulation.invariants.processes[receiver]
            operator.change(
                changes.cordon(operator.map, receiver, cordoned=True)
            )  # so that no repair helps
            node.crash()
            self._demand_rest()
            node.start()
            if operator.map.member(receiver):
                operator.change(changes.cordon(operator.map, receiver, cordoned=False))

    def _lost_machine(self, victim: SimNode) -> None:
        """One machine is lost, and another fills up before or during the repair."""
        machine_of = self._plan.machine_of
        lost = [node for node in self._running() if machine_of(node.name) == machine_of(victim.name)]
        for node in lost:
            node.crash()
        self._pass(self._world.random.randrange(self._after_us + 3 * self._suspicion_us))
        self.squeeze(self._world.random.choice(self._running()).name)
        self._demand_rest()
        for node in lost:
            node.start()
        self._pass(self._after_us)

    def _commands(self, victim: SimNode) -> None:
        """A join or a drain meets a node that is down and a disk that fills up, and may be cancelled."""
        random = self._world.random
        absent = random.choice(self._running())
        absent.crash()
        self._pass(2 * self._suspicion_us)
        random.choice((self._join, self._drain, self._drain))()
        absent.start()
        self.squeeze(random.choice((victim.name, self._await_copy() or victim.name)))
        if random.random() < 0.5:
            self._pass(random.randrange(4 * self._suspicion_us))
            self._cancel()

    def _switched_off(self, victim: SimNode) -> None:
        """Nothing moves during a pause, with `never` on any member, or from a cordoned machine."""
        operator, other = self._operator, self._world.random.choice(self._running())

        def never(is_on: bool) -> None:
            other.crash()
            self._never = ""
            self._settings_us[other.name] = 0 if is_on else self._after_us
            other.start()
            self._pass(2 * self._suspicion_us)
            self._never = other.name if is_on else ""

        def pause(is_on: bool) -> None:
            operator.change(changes.pause(operator.map, paused=is_on))

        def cordon(is_on: bool) -> None:
            operator.change(changes.cordon(operator.map, victim.name, cordoned=is_on))

        self._demand_rest()
        if operator.map.member(victim.name) and operator.map.member(other.name):
            switches = self._world.random.sample((never, pause, cordon), 3)
            switches[0](True)
            self.squeeze(victim.name)
            for switch, following in zip_longest(switches, switches[1:]):
                self._pass(QUIET_SUSPICIONS * self._suspicion_us)
                if following:
                    following(True)
                switch(False)

    def _await_copy(self) -> str | None:
        """The node to which a copy has begun."""

        def receivers() -> list[str]:
            return [node.name for node in self._running() if node.hosting.arriving]

        self._world.run_until(self._world.now + 2 * self._after_us, lambda: bool(receivers()))
        return next(iter(receivers()), None)

    # -- the truth

    def _voters(self, partition: int) -> set[str]:
        return {*map(node_of, self._operator._committed(partition)[1].members())}

    def _is_tight(self, machine: str) -> bool:
        """Whether it is tight by any report."""
        volume = self.volumes.machines[machine]
        return volume.spare < volume.stored * (1 - ERROR_MAX) * TIGHT

    def _has_room(self, node: str, partition: int) -> bool:
        """Whether its machine stays roomy by any report, with the partition and its unfinished copies."""
        machine_of, volume, sizes = self._plan.machine_of, self.volumes.of(node), self.volumes.sizes
        rows = enumerate(self._operator.rows()[:-1])
        coming = [p for p, row in rows if machine_of(node) in map(machine_of, {*row} - self._voters(p))]
        more = sum(sizes[p] for p in (partition, *coming)) * (1 + ERROR_MAX) * (1 + DENSITY_MAX)
        return volume.spare - more >= (volume.stored * (1 + ERROR_MAX) + more) * ROOMY

    def _able(self) -> set[str]:
        """The nodes that run, and can write."""
        return {node.name for node in self._running() if not node.no_room}

    def _has_quorum(self, partition: int) -> bool:
        able, in_force = self._able(), self._operator._in_force(partition, self._running())
        sets = [voters for each in in_force for voters in (each.voters, each.outgoing) if voters]

        def votes(replica: str) -> bool:
            return node_of(replica) in able and self._operator._exists(replica, partition)

        return all(2 * sum(map(votes, voters)) > len(voters) for voters in sets)

    def _leaving(self, machine: str) -> list[int]:
        """The partitions that the machine's members have given away, and still hold."""
        present, held = self._operator.map, self.volumes.machines[machine].replicas
        return [p for node, p in held if present.member(node) and node not in present.nodes_of(p)]

    def _ways_out(self, machine: str) -> list[tuple[int, str]]:
        """The replicas that the machine could give away, each with a node that could take it."""
        present, able, found = self._operator.map, self._able(), []
        receivers = [node for node in self._staying() if node in able and node not in present.lost]
        receivers = [node for node in receivers if self._plan.machine_of(node) != machine]
        running = {node.name for node in self._running()}
        for node, partition in self.volumes.machines[machine].replicas:
            row = {*present.nodes_of(partition)}
            if node in row & running and self._voters(partition) == row and able >= row - {node}:
                spreading = [new for new in receivers if keeps_spread(self._plan, row, node, new)]
                found += [(partition, new) for new in spreading if self._has_room(new, partition)]
        return found

    def _needless_copies(self, machine: str) -> list[int]:
        """The partitions that are being copied to the machine from a member that could keep them."""
        present, found = self._operator.map, []
        for node, partition in self.volumes.machines[machine].replicas:
            row, voters = present.nodes_of(partition), self._voters(partition)
            holders = voters.intersection(self._staying()).difference(row, present.lost)
            is_copy = node in row and node not in voters and self._has_quorum(partition)
            if is_copy and any(keeps_spread(self._plan, row, node, holder) for holder in holders):
                found.append(partition)
        return found

    def _is_unrelieved(self, machine: str) -> bool:
        """Whether it is tight, and a decision could help it."""
        present = self._operator.map
        is_cordoned = machine in map(self._plan.machine_of, present.cordoned)
        may_decide = self._is_tight(machine) and not is_cordoned and self._has_quorum(present.control)
        return may_decide and bool(self._ways_out(machine) or self._needless_copies(machine))

    def _demand_rest(self) -> None:
        """The decisions end, and leave no machine tight that could be relieved."""
        began_us = self._world.now
        machines = sorted({self._plan.machine_of(node.name) for node in self._running()})

        def is_at_rest() -> bool:
            quiet_us = self._world.now - max(began_us, self._decided_at_us)
            is_quiet = quiet_us >= QUIET_SUSPICIONS * self._suspicion_us
            return is_quiet and not any(map(self._is_unrelieved, machines))

        self._wait("the moves end, and tight machines are relieved", is_at_rest)

    def _wait(self, what: str, done: Callable[[], bool], late: int = 0) -> None:
        """The conditions are costly, so this looks only once per suspicion timeout."""
        end_us, give_ups = (
            self._world.now + late + REST_SUSPICIONS * self._suspicion_us,
            self.rules.give_ups,
        )
        while not done():
            back_offs = min(max(give_ups.values(), default=0), BACK_OFFS_MAX)
            if self._world.now >= end_us + (self._after_us << back_offs):
                self._simulation.invariants.raise_remembered()
                raise Violation("progress", f"not so in time: {what}")
            self._pass(self._suspicion_us)


EPISODES: dict[str, Callable[[Filling, SimNode], None]] = {
    "growth": Filling._growth,
    "foreign_files": Filling._foreign_files,
    "receiver_fills": Filling._receiver_fills,
    "lost_machine": Filling._lost_machine,
    "commands": Filling._commands,
    "switched_off": Filling._switched_off,
}
