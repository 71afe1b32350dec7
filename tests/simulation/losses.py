"""Nodes that are lost for good, and return at any step of their repair (rule 52).

Each process runs the real `PlacementWatch`, and the `Operator` publishes the decisions of the map's leader.
Every decision is checked, also those that the faults of phase one cause. After that phase, a few *episodes*
each take nodes away in one manner. They bound the time of the repair, and that of the return.
"""

from collections import Counter
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import TYPE_CHECKING, Any
from unittest import mock

from allsource.cluster.membership import absence, changes, repair
from allsource.cluster.membership.cluster_map import ClusterMap, MemberState
from allsource.cluster.membership.decisions import Action, Decision, EmptyDisk
from allsource.cluster.membership.exchanges import Exchanges
from allsource.cluster.membership.projection import Fit, Projection
from allsource.cluster.membership.space import CopySpace, DiskReport, DiskSpace, SpaceReport
from allsource.node.observe.audit import Audit
from allsource.node.reconcile.inventory_watch import InventoryWatch
from allsource.node.reconcile.placement_watch import PlacementWatch
from tests.simulation.history import OK
from tests.simulation.invariants import Violation
from tests.simulation.node import SimNode

if TYPE_CHECKING:
    from tests.simulation.simulation import Simulation

EPISODES_IN_A_RUN = 3
REPAIR_SUSPICIONS = 20
"""A repair ends within this many suspicion timeouts after `reassign_after`, and so does a return."""
REPLICA_BYTES = 100 << 20


class Losses:
    """Runs the repairs of a simulation, and its episodes."""

    _reserve = 0

    def __init__(self, simulation: Simulation) -> None:
        assert simulation.operator is not None
        self._simulation, self._operator = simulation, simulation.operator
        self._world, self._plan = simulation.world, simulation.plan
        self._after_us = self._plan.reassign_after_us
        self._suspicion_us = self._plan.consensus.suspicion_us
        self._watches: dict[tuple[str, int], PlacementWatch] = {}
        """By node and incarnation."""
        self._inventories: dict[tuple[str, int], InventoryWatch] = {}
        self._disk: DiskSpace | None = None
        self._unreported = ""
        """The node whose heartbeats have no `RepairReport` yet."""
        self._settings_us: dict[str, int] = {}
        """The `reassign_after` of the nodes that differ from the plan."""
        self._decisions: list[Decision] = []
        self.is_automatic = True
        """Whether the decisions are applied."""

    def start(self) -> None:
        """Poll every process once per heartbeat interval."""
        self._world.after(self._plan.consensus.heartbeat_us, self.start)
        for node in self._simulation.nodes:
            if node.alive and not node.paused:
                self._poll(node)

    def _poll(self, node: SimNode) -> None:
        key, present = (node.name, node.incarnation), self._operator.map
        if key not in self._watches:
            node.core.limit_copies(CopySpace(self._reserve, lambda: self._measure(node)))
            self._inventories[key] = InventoryWatch(
                node.core, lambda: node.hosting.map, lambda: self._space_of(node), node.clock
            )
            self._watches[key] = PlacementWatch(
                node.core,
                lambda: node.hosting.map,
                self._settings_us.get(node.name, self._after_us),
                waiting_peers=(),
                empty_disks=lambda: self._empty_disks(node),
                inventory=self._inventories[key].inventory,
                steady_us=node.clock,
                audit=mock.Mock(spec=Audit),
                log=mock.Mock(),
            )
        self._inventories[key].poll()
        self._watches[key].poll()
        may_append = (
            node.core.is_leader(present.control) and node.hosting.map is present and not node.no_room
        )
        if node.name == self._unreported:
            node.core.announce_repair(None)
        elif may_append and self.is_automatic and (decision := self._watches[key].due()) is not None:
            self._world.tell(f"-- {node.name} decides {decision}")
            self._simulation.invariants.counts[f"decisions to {decision.action} a node"] += 1
            self._decisions.append(decision)
            self._operator.change(decision(present))
            self._watches[key].record(decision, self._operator.map.version)
            self._check(node, decision, present)

    def _empty_disks(self, node: SimNode) -> dict[str, EmptyDisk]:
        return {}

    def _measure(self, node: SimNode) -> DiskSpace | None:
        return self._disk

    def _space_of(self, node: SimNode) -> SpaceReport:
        sizes = tuple((partition, REPLICA_BYTES) for partition in node.hosting.copies)
        return SpaceReport(sizes, self._disk and DiskReport(self._disk.free, 0, 0))

    def _check(self, by: SimNode, decision: Decision, before: ClusterMap) -> None:
        if decision.action is Action.READMIT:
            return
        for partition in range(before.partitions):
            old, new = before.nodes_of(partition), self._operator.map.nodes_of(partition)
            exchanged = {*old} ^ {*new}
            if exchanged and (len(exchanged) != 2 or decision.node not in exchanged):
                raise Violation("rule 52, only the lost node's replicas move", f"{old} to {new}")
            for domain_of in (self._plan.machine_of, self._plan.zone_of):
                if len(set(map(domain_of, new))) < len(set(map(domain_of, old))):
                    raise Violation("rule 52, the spread stays", f"{old} to {new}")

    def run(self) -> None:
        """Run some episodes in the healed cluster, and leave it whole."""
        self._bring_back()
        for name in self._plan.episodes:
            hosts = [node for node in self._operator.members() if self._held(node)]
            victim = self._world.random.choice(hosts)
            self._world.tell(f"-- episode {name} of {victim.name}")
            self._decisions.clear()
            EPISODES[name](self, victim)
            self._bring_back()

    # -- episodes in which replicas move

    def _one_by_one(self, victim: SimNode) -> None:
        """Lose nodes for as long as each can be repaired completely."""
        while True:
            victim.crash()
            self._expect_nothing(self._after_us - self._suspicion_us)
            self._demand_repair()
            if any(victim.name in row for row in self._operator.rows()):
                return
            self._wait(
                "a node without replicas is marked too", lambda n=victim.name: n in self._operator.map.lost
            )
            self._decisions.clear()
            victim = self._world.random.choice(self._running())

    def _returns(self, victim: SimNode) -> None:
        """The node returns at any step of its repair, and may fail again."""
        self._lose_until_some_step(victim)
        victim.start()
        self._pass(self._world.random.randrange(self._after_us - self._suspicion_us))
        if any(decision.action is Action.READMIT for decision in self._decisions):
            raise Violation("rule 52, a lost node must stay up", victim.name)
        if self._world.random.random() < 0.5:
            victim.crash()
            self._demand_repair()

    def _second_loss(self, victim: SimNode) -> None:
        """Partitions may lose their quorum, until one of the two nodes returns."""
        self._lose_until_some_step(victim)
        second = self._world.random.choice(self._running())
        second.crash()
        self._pass(self._world.random.randrange(2 * self._after_us))
        self._world.random.choice((victim, second)).start()
        self._demand_repair(late=self._after_us)

    def _beside_an_operator(self, victim: SimNode) -> None:
        self._lose_until_some_step(victim)
        may_shrink = not self._plan.machines and len(self._running()) > self._plan.replication_factor
        self._world.random.choice([self._operator.join, *[self._operator.leave] * may_shrink])()
        self._demand_repair(late=self._after_us)

    def _replaced(self, victim: SimNode) -> None:
        """A new disk has the full time to arrive."""
        victim.crash()
        self._demand_repair()
        self._pass(self._after_us)
        self._decisions.clear()
        operator = self._operator
        victim.hosting.wipe()
        operator.change(changes.replace(operator.map, victim.name, [n.name for n in self._running()]))
        self._expect_nothing(self._after_us - self._suspicion_us)
        self._pass(self._world.random.randrange(2 * self._after_us))
        operator._arrive(victim)

    def _beside_restarts(self, victim: SimNode) -> None:
        """A member that keeps restarting does not hold up the decision."""
        victim.crash()
        restarted = self._world.random.choice(self._running())
        for _ in range(5):
            self._pass(self._after_us - self._suspicion_us)
            restarted.crash()
            restarted.start()
        if self._movable(victim) and not self._decisions:
            raise Violation("progress", f"the restarts of {restarted.name} hold up a repair")

    # -- episodes in which they must stay

    def _reached_by_one(self, victim: SimNode) -> None:
        others = [node for node in self._running() if node is not victim]
        for other in self._world.random.sample(others, len(others) - 1):
            self._simulation.network.cut(victim.name, other.name)
            self._simulation.network.cut(other.name, victim.name)
        self._expect_nothing(2 * self._after_us)
        victim.crash()
        self._expect_nothing(self._after_us - self._suspicion_us)

    def _flapping(self, victim: SimNode) -> None:
        for _ in range(3):
            victim.crash()
            self._expect_nothing(self._after_us // 2)
            victim.start()
            self._expect_nothing(self._suspicion_us)

    def _network_outage(self, victim: SimNode) -> None:
        """No node reaches any other for long, and one is a little late afterwards."""
        for one in self._running():
            for other in self._running():
                if one is not other:
                    self._simulation.network.cut(one.name, other.name)
        self._pass(2 * self._after_us)
        victim.crash()
        self._simulation.network.heal()
        self._expect_nothing(self._after_us - 2 * self._suspicion_us)

    def _cordoned(self, victim: SimNode) -> None:
        self._operator.change(changes.cordon(self._operator.map, victim.name, cordoned=True))
        victim.crash()
        self._expect_nothing(2 * self._after_us)
        self._operator.change(changes.cordon(self._operator.map, victim.name, cordoned=False))
        self._demand_repair()

    def _without_a_report(self, victim: SimNode) -> None:
        victim.crash()
        self._unreported = self._world.random.choice(self._running()).name
        self._expect_nothing(2 * self._after_us)
        self._unreported = ""
        self._demand_repair()

    def _without_space(self, victim: SimNode) -> None:
        """The disks have no space before the decision, and again from any step of the repair on."""
        self._disk, held = DiskSpace(1), self._held(victim)
        victim.crash()
        self._pass(2 * self._after_us)
        if self._held(victim) != held:
            raise Violation("rule 52, copies need space", victim.name)
        self._disk = None
        self._decisions.clear()
        self._lose_until_some_step(victim)
        self._disk = DiskSpace(1)
        self._pass(self._after_us)
        self._demand_writes("a cluster whose copies wait takes writes")
        self._disk = None
        self._demand_repair()

    # -- their steps

    def _running(self) -> list[SimNode]:
        return [node for node in self._operator.members() if node.alive]

    def _held(self, node: SimNode) -> list[set[str]]:
        return [set(row) for row in self._operator.rows()[:-1] if node.name in row]

    def _movable(self, dead: SimNode) -> bool:
        """Whether a running node could take one of its replicas. It is that simple for three replicas."""
        machine_of, zone_of, present = self._plan.machine_of, self._plan.zone_of, self._operator.map
        spare = [n.name for n in self._running() if present.member(n.name).state is not MemberState.LEAVING]
        exchanges = [(row, row - {dead.name} | {node}) for row in self._held(dead) for node in spare]
        return any(
            all(len(set(map(of, new))) >= len(set(map(of, old))) for of in (machine_of, zone_of))
            for old, new in exchanges
        )

    def _pass(self, microseconds: int) -> None:
        self._world.run_until(self._world.now + microseconds)

    def _expect_nothing(self, microseconds: int) -> None:
        self._pass(microseconds)
        if self._decisions:
            raise Violation("rule 52, no repair without cause", str(self._decisions))

    def _lose_until_some_step(self, victim: SimNode) -> None:
        victim.crash()
        self._world.run_until(self._world.now + 2 * self._after_us, lambda: bool(self._decisions))
        self._pass_some_steps()

    def _pass_some_steps(self) -> None:
        """Most steps are too short to hit by time, so this counts the configurations that the logs get."""
        world, logs = self._world, [node.disk.index for node in self._running()]

        def steps() -> int:
            return sum(len(index.configurations) for each in logs for index in each.values())

        last = steps() + world.random.randrange(8 * self._plan.partitions)
        world.run_until(world.now + 4 * self._suspicion_us, lambda: steps() >= last)

    def _demand_repair(self, late: int = 0) -> None:
        """No dead node keeps a replica that could move, and each partition takes a write."""
        operator = self._operator

        def is_repaired() -> bool:
            dead = [node for node in operator.members() if not node.alive]
            names = {node.name for node in dead}
            whole = [p for p, row in enumerate(operator.rows()) if names.isdisjoint(row)]
            if not self._plan.machines and len(self._running()) >= 3 and operator.map.control not in whole:
                return False
            return not any(map(self._movable, dead)) and all(map(operator.is_committed, whole))

        self._wait("the lost nodes' replicas have moved", is_repaired, late)
        self._demand_writes("a repaired cluster takes writes")

    def _demand_writes(self, what: str) -> None:
        if len(self._running()) > 1:
            writers = self._simulation._write_everywhere(self._running())
            self._wait(what, lambda: all(o.outcome == OK for o in writers()))

    def _bring_back(self) -> None:
        operator = self._operator
        self._simulation.network.heal()
        for node in operator.members():
            node.start()
        self._pass(2 * self._suspicion_us)
        self._wait(
            "lost nodes are readmitted",
            lambda: (
                not operator.map.lost and operator.is_done() and operator.is_known() and operator.is_tidy()
            ),
            late=len(operator.map.lost) * 2 * self._suspicion_us,
        )
        counts = Counter({node.name: len(self._held(node)) for node in operator.members()})
        if not self._plan.machines and max(counts.values()) > min(counts.values()) + 1:
            raise Violation("rule 52, a returned node gets its share", str(counts))

    def _wait(self, what: str, done: Callable[[], bool], late: int = 0) -> None:
        self._simulation._wait(what, done, REPAIR_SUSPICIONS, late=self._after_us + late)


EPISODES: dict[str, Callable[[Losses, SimNode], None]] = {
    "one_by_one": Losses._one_by_one,
    "returns": Losses._returns,
    "second_loss": Losses._second_loss,
    "beside_an_operator": Losses._beside_an_operator,
    "replaced": Losses._replaced,
    "beside_restarts": Losses._beside_restarts,
    "reached_by_one": Losses._reached_by_one,
    "flapping": Losses._flapping,
    "network_outage": Losses._network_outage,
    "cordoned": Losses._cordoned,
    "without_a_report": Losses._without_a_report,
    "without_space": Losses._without_space,
}


# -- mutants

_Broken = Callable[[], AbstractContextManager[object]]
_begin_repair, _advance = repair._Repair.__init__, absence.Absences.advance


def _patched(owner: object, name: str, value: object) -> _Broken:
    return lambda: mock.patch.object(owner, name, value)


def _misled(change: Callable[[ClusterMap, repair.Observations], tuple[Any, Any]]) -> _Broken:
    return _patched(repair._Repair, "__init__", lambda self, *given: _begin_repair(self, *change(*given)))


LOSS_MUTANTS: dict[str, tuple[str, _Broken]] = {
    "rule-52-own-view": (
        "A count goes on while a peer hears the node",
        _patched(absence.Absences, "advance", lambda self, unheard, _, us: _advance(self, unheard, (), us)),
    ),
    "rule-52-shortest-count": ("Any restart begins the time again", _patched(absence, "median_low", min)),
    "rule-52-counts-when-cut-off": (
        "A node that reaches nobody counts the others' silence",
        _patched(PlacementWatch, "_is_in_touch", lambda self: True),
    ),
    "rule-52-ignores-cordons": (
        "A cordoned node loses its replicas",
        _misled(lambda now, seen: (replace(now, cordoned=()), seen)),
    ),
    "rule-52-ignores-missing-reports": (
        "Replicas move although a running member's setting is unknown",
        _misled(lambda now, seen: (now, replace(seen, settings_us=list(filter(None, seen.settings_us))))),
    ),
    "rule-52-ignores-space": (
        "Copies go to full disks",
        _patched(Projection, "fit", lambda *_: Fit.WELL),
    ),
    "rule-52-any-receiver": (
        "A repair ignores machines and zones",
        _patched(Exchanges, "spreading", lambda self, p, _, new: [n for n in new if n not in self.rows[p]]),
    ),
    "rule-52-keeps-its-vote": (
        "A lost node remains a voter of the cluster map",
        _patched(repair._Repair, "_control_without", lambda self, node: {}),
    ),
    "rule-52-readmits-at-once": (
        "A lost node gets replicas as soon as it is heard",
        _patched(repair, "READMIT_AFTER_US_MAX", 1),
    ),
}
