"""Members that return with an empty disk, and whose old directories return at any step (rule 58).

The processes run the same shells as in `losses`, and the real `EmptyDisks`. A process on an empty directory
only answers handshakes, and joins once the map awaits it. Two nodes are connected for as long as each one's
map names the other's directory, so a replaced directory still reaches the peers whose maps are old.

Every replacement is checked against the true state of the disks and logs, which no node knows.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from itertools import count, product
from typing import TYPE_CHECKING, Any
from unittest import mock

from allsource.cluster.membership import changes, replacement
from allsource.cluster.membership.cluster_map import ClusterMap, Member, MemberState
from allsource.cluster.membership.decisions import Action, Decision, EmptyDisk, Observations
from allsource.cluster.membership.replica_names import node_of
from allsource.cluster.membership.space import DiskSpace
from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.protocol.incarnations import IDENTITY_CHANGED
from allsource.cluster.protocol.origin import EmptyPeer
from allsource.node.bootstrap.empty_disks import EmptyDisks
from allsource.storage.interface import OnLocalDisk
from tests.simulation.clients import Client
from tests.simulation.hosting import Directory
from tests.simulation.invariants import Violation
from tests.simulation.losses import REPLICA_BYTES, Losses, _Broken, _patched
from tests.simulation.node import SimNode

if TYPE_CHECKING:
    from tests.simulation.simulation import Simulation

DECISION_SUSPICIONS = 3
"""A replacement that is due is decided within this many suspicion timeouts."""
NEWS_SUSPICIONS = 2
"""The map's leader may be unaware of an obstacle for this many, unless the map itself shows it."""
AMPLE_BYTES = 1 << 40


@dataclass
class _EmptyProcess:
    """A process on an empty directory. `member` is what it joins as."""

    member: Member
    report: EmptyDisks
    started_at: int
    free_bytes: int
    joins_at: int | None = None


class Emptying(Losses):
    """Runs the automatic steps of a simulation whose disks are emptied, and its episodes."""

    def __init__(self, simulation: Simulation) -> None:
        super().__init__(simulation)
        self._nodes = {node.name: node for node in simulation.nodes}
        self._empty: dict[str, _EmptyProcess] = {}
        self._known = defaultdict[tuple[str, int], EmptyDisks](lambda: self._report(lambda: 0))
        """What each process knows of its peers' disks, by node and incarnation."""
        self._obstacles: dict[tuple[str, str], int] = {}
        """By node and true obstacle to its replacement, since when that exists."""
        self._replaced_nodes: list[str] = []
        """The replacements of this episode, in order."""
        self._lagging: list[SimNode] = []
        """The nodes that apply no map after the next replacement."""
        self._client_numbers = count(4000)
        simulation.network.rejects = self._rejects
        simulation.network.dialled = self._dialled
        self._operator.is_withheld = self._is_withheld

    # -- directories and handshakes

    def _report(self, free_bytes: Callable[[], int]) -> EmptyDisks:
        storage = mock.Mock(spec=OnLocalDisk, disk_space=lambda: (free_bytes(), AMPLE_BYTES))
        return EmptyDisks(storage, self._reserve, lambda: self._world.now)

    def _empty_out(self, node: SimNode, free_bytes: int = AMPLE_BYTES) -> Directory:
        """Restart the node on an empty directory, and return the one that it had."""
        self._world.tell(f"-- {node.name} runs on an empty directory")
        report = self._report(lambda: process.free_bytes)
        process = _EmptyProcess(self._operator._member(node.name), report, self._world.now, free_bytes)
        self._empty[node.name] = process
        return node.hosting.swap()

    def _put_back(self, node: SimNode, directory: Directory) -> Directory:
        """Restart the node on this directory, and return the one that it had."""
        self._world.tell(f"-- {node.name} gets an earlier directory back")
        self._empty.pop(node.name, None)
        taken = node.hosting.swap(directory)
        node.start()
        return taken

    def _directory(self, name: str, known_to: str) -> str | None:
        known = self._nodes[known_to].hosting.map
        member = known and known.member(name)
        return member and member.replica_id

    def _rejects(self, one: str, other: str) -> bool:
        return any(
            self._directory(name, peer) not in (None, self._directory(name, name))
            for name, peer in ((one, other), (other, one))
        )

    def _is_refused(self, node: SimNode) -> bool:
        """Whether the node has a directory that a replacement has removed."""
        present = self._operator.map
        return self._directory(node.name, node.name) in present.removed and bool(present.member(node.name))

    def _is_withheld(self, node: SimNode) -> bool:
        return self._is_refused(node) or (bool(self._replaced_nodes) and node in self._lagging)

    def _dialled(self, source: str, target: str) -> None:
        error = None
        if process := self._empty.get(target):
            error = ProtocolError(IDENTITY_CHANGED, "wiped")
            error.empty_peer = EmptyPeer(process.member.replica_id, process.report.own(can_join=True))
        self._known[source, self._nodes[source].incarnation].dialled(target, error)

    def _empty_disks(self, node: SimNode) -> dict[str, EmptyDisk]:
        return self._known[node.name, node.incarnation].of_peers()

    def start(self) -> None:
        """Also let the awaited nodes join, some of them late, and note the true obstacles."""
        operator, now, random = self._operator, self._world.now, self._world.random
        for name, process in list(self._empty.items()):
            if (member := operator.map.member(name)) is None:
                del self._empty[name]
            elif process.joins_at is None and changes.is_awaited(member):
                process.joins_at = now + random.choice((0, 0, 1, 3)) * self._suspicion_us
            elif process.joins_at is not None and now >= process.joins_at and self._leader():
                del self._empty[name]
                operator.change(changes.join(operator.map, process.member))
                operator._admit(self._nodes[name])
        found = [(node.name, why) for node in operator.members() for why in self._true_obstacles(node)]
        self._obstacles = {key: self._obstacles.get(key, now) for key in found}
        super().start()

    # -- the contract

    def _check(self, by: SimNode, decision: Decision, before: ClusterMap) -> None:
        if decision.action is not Action.REPLACE:
            process, is_repair = self._empty.get(decision.node), decision.action is Action.REASSIGN
            unnoticed_us = NEWS_SUSPICIONS * self._suspicion_us
            if (
                is_repair
                and process
                and unnoticed_us < self._world.now - process.started_at < self._after_us
            ):
                raise Violation("rule 58, nothing moves before an empty disk's deadline", decision.node)
            super()._check(by, decision, before)
            return
        name, member = decision.node, before.member(decision.node)
        self._replaced_nodes.append(name)
        known_before = self._world.now - NEWS_SUSPICIONS * self._suspicion_us
        broken = [why for (node, why), at in self._obstacles.items() if node == name and at <= known_before]
        if name in before.cordoned or before.paused or member.state is MemberState.LEAVING:
            broken.append("the map forbids it")
        if process := self._empty.get(name):
            if self._world.now < process.started_at + self._after_us:
                broken.append("its time has not come")
            if len(self._held(self._nodes[name])) * REPLICA_BYTES > process.free_bytes:
                broken.append("its replicas do not fit")
        if member.replica_id not in self._operator.map.removed:
            broken.append("its old directory could join again")
        if broken:
            raise Violation("rule 58, no replacement without cause", f"{name}: {', '.join(broken)}")

    def _true_obstacles(self, node: SimNode) -> Iterator[str]:
        if node.name not in self._empty:
            yield "it does not run on an empty directory"
            return
        if not self._has_quorums():
            yield "a partition has no quorum"
        if self._unreported or self._settings_us:
            yield "a member has reported no setting, or `never`"
        for other in dict.fromkeys(self._replaced_nodes):
            if other != node.name and self._is_refilling(self._nodes[other]):
                yield f"{other} goes first"

    def _has_quorums(self) -> bool:
        """Whether the running replicas are a quorum of each partition, by a configuration in force."""
        running = self._running()

        def is_quorum(partition: int, voters: tuple[str, ...]) -> bool:
            replicas = [node.replica(partition) for node in running if partition in node.hosted]
            return not voters or 2 * len({*voters} & {*replicas}) > len(voters)

        return all(
            any(
                is_quorum(partition, each.voters) and is_quorum(partition, each.outgoing)
                for each in self._operator._in_force(partition, running)
            )
            for partition in range(self._plan.partitions + 1)
        )

    def _is_refilling(self, node: SimNode) -> bool:
        """Whether the node runs, and a partition waits only for the exchange of its old replica."""
        member = self._operator.map.member(node.name)
        if member is None or not (node.alive or (changes.is_awaited(member) and node.name in self._empty)):
            return False
        for partition, row in enumerate(self._operator.map.replicas):
            voters = self._operator._committed(partition)[1].voters
            if [*map(node_of, {*row} ^ {*voters})] == [node.name] * 2:
                return True
        return False

    def run(self) -> None:
        """Run some episodes in the healed cluster, and leave it whole."""
        self._bring_back()
        for name in self._plan.episodes:
            victim = self._world.random.choice([node for node in self._running() if self._held(node)])
            self._world.tell(f"-- episode {name} of {victim.name}")
            self._replaced_nodes.clear()
            self._start_clients(self._suspicion_us)
            EPISODES[name](self, victim)
            self._demand_whole()

    # -- episodes with one empty disk

    def _alone(self, victim: SimNode) -> None:
        """The node may be down at first, for so long that spare members have taken its replicas."""
        victim.crash()
        self._pass(self._world.random.randrange(2 * self._after_us))
        self._empty_out(victim)
        self._demand_replacement(victim)
        if not self._held(victim) and self._plan.partitions > 2:
            raise Violation("rule 58, a replaced node gets its share", victim.name)

    def _returns_in_time(self, victim: SimNode) -> None:
        """The time begins again with each empty directory."""
        for _ in range(2):
            present, old = self._operator.map, self._empty_out(victim)
            self._pass(self._world.random.randrange(self._after_us - self._suspicion_us))
            self._put_back(victim, old)
            self._pass(2 * self._suspicion_us)
            if self._operator.map is not present:
                raise Violation("rule 58, an old directory that is in time changes nothing", victim.name)

    def _returns_unseen(self, victim: SimNode) -> None:
        """The old directory returns when the time is up, and only the map's leader cannot reach it."""
        self._cordon(victim, cordoned=True)
        old = self._empty_out(victim)
        self._pass(self._after_us + 2 * self._suspicion_us)
        self._cut([victim], [self._await_leader()])
        self._put_back(victim, old)
        self._pass((NEWS_SUSPICIONS + 1) * self._suspicion_us)
        self._cordon(victim, cordoned=False)
        self._pass(DECISION_SUSPICIONS * self._suspicion_us)

    def _returns_late(self, victim: SimNode) -> None:
        """The old directory returns at any step from the decision on. With the peers that have not applied
        the new map, it may form a quorum, lead, and serve clients."""
        random, old = self._world.random, self._empty_out(victim)
        self._pass(self._after_us - self._suspicion_us)
        leader = self._await_leader()
        self._lagging = [node for node in self._running() if node is not leader and random.random() < 0.7]
        self._await_some_step(victim)
        new = self._put_back(victim, old)
        if random.random() < 0.6:
            self._cut(
                [node for node in self._running() if node not in (victim, *self._lagging)], self._lagging
            )
        self._start_clients(self._suspicion_us // 5)
        self._pass(random.randrange(6 * self._suspicion_us))
        if victim.leading:
            self._count("replaced directories that lead")
        self._lagging = []
        self._simulation.network.heal()
        if new.map is not None and random.random() < 0.5:
            self._put_back(victim, new)
        else:
            self._empty_out(victim)

    def _emptied_again(self, victim: SimNode) -> None:
        self._empty_out(victim)
        self._await_some_step(victim)
        self._empty_out(victim)

    def _new_leader(self, victim: SimNode) -> None:
        """The map's leader yields or restarts shortly before the decision. Only a restart may delay it."""
        self._empty_out(victim)
        self._pass(self._after_us - self._world.random.randrange(self._suspicion_us))
        leader = self._await_leader()
        if self._world.random.random() < 0.5:
            leader.yield_leadership(True)
            self._demand_replacement(victim, late=self._suspicion_us)
            leader.yield_leadership(False)
        else:
            self._restart(leader)
            self._demand_replacement(victim)

    # -- episodes with other changes

    def _two_at_once(self, victim: SimNode) -> None:
        """Both may be on one machine. If a partition lacks a quorum, one of the old directories returns."""
        random, machine_of = self._world.random, self._plan.machine_of
        others = [node for node in self._running() if node is not victim]
        near = [node for node in others if machine_of(node.name) == machine_of(victim.name)]
        second = random.choice(random.choice((near or others, others)))
        away = [(node, self._empty_out(node)) for node in (victim, second)]
        if self._has_quorums() and random.random() < 0.5:
            self._change_members()
        self._pass(self._after_us - self._suspicion_us)
        if not self._has_quorums():
            self._count("empty disks without a quorum")
            self._pass(self._after_us)
            self._put_back(*random.choice(away))
        self._demand_whole()
        if len(self._replaced_nodes) == 2:
            self._count("empty disks that are replaced in turn")

    def _beside_a_loss(self, victim: SimNode) -> None:
        """Another node stays down if the quorums allow it. It may have been replaced just before."""
        random = self._world.random
        other = random.choice([node for node in self._running() if node is not victim])
        if random.random() < 0.5:
            self._empty_out(other)
            self._await_some_step(other)
            self._empty.pop(other.name, None)
        other.crash()
        old = self._empty_out(victim)
        self._pass(self._after_us - self._suspicion_us)
        if self._has_quorums():
            self._demand_replacement(victim, late=2 * self._after_us)
        else:
            self._pass(self._after_us)
            self._put_back(victim, old)
        if other.hosting.map is None:
            self._empty_out(other)

    def _beside_a_change(self, victim: SimNode) -> None:
        """The members change before the disk is emptied, during the wait, or during the refill."""
        steps = [self._change_members, lambda: self._empty_out(victim)]
        self._world.random.shuffle(steps)
        steps[0]()
        self._pass(self._world.random.randrange(self._world.random.choice((1000, 2 * self._after_us))))
        steps[1]()

    # -- episodes in which the replacement must wait

    def _while(self, victim: SimNode, forbid: Callable[[bool], None]) -> None:
        forbid(True)
        self._empty_out(victim)
        self._pass(self._after_us + DECISION_SUSPICIONS * self._suspicion_us)
        forbid(False)
        self._demand_replacement(victim)  # on three nodes, a restart begins the time again

    def _is_cordoned(self, victim: SimNode) -> None:
        self._while(victim, lambda is_on: self._cordon(victim, cordoned=is_on))

    def _is_paused(self, victim: SimNode) -> None:
        operator = self._operator
        self._while(victim, lambda is_on: operator.change(changes.pause(operator.map, paused=is_on)))

    def _beside_never(self, victim: SimNode) -> None:
        other = self._world.random.choice([node for node in self._running() if node is not victim])

        def configure(is_on: bool) -> None:
            self._settings_us = {other.name: 0} if is_on else {}
            self._restart(other)

        self._while(victim, configure)

    def _lacks_a_report(self, victim: SimNode) -> None:
        other = self._world.random.choice([node for node in self._running() if node is not victim])

        def withhold(is_on: bool) -> None:
            self._unreported = other.name if is_on else ""
            self._restart(other)

        self._while(victim, withhold)

    def _is_leaving(self, victim: SimNode) -> None:
        """The node is removed instead, also if the copies of its replicas wait for long."""
        operator = self._operator
        if not self._plan.machines and len(operator.members()) > self._plan.replication_factor:
            self._disk = DiskSpace(1)
            operator.change(changes.leave(operator.map, victim.name))
        self._empty_out(victim)
        self._pass(self._after_us + DECISION_SUSPICIONS * self._suspicion_us)
        self._disk = None

    def _too_small(self, victim: SimNode) -> None:
        """If spare members take its replicas meanwhile, the node is replaced without any."""
        self._empty_out(victim, free_bytes=REPLICA_BYTES // 2)
        process = self._empty[victim.name]
        self._pass(self._after_us + DECISION_SUSPICIONS * self._suspicion_us)
        process.free_bytes = AMPLE_BYTES
        self._demand_replacement(victim, late=0)

    # -- their steps

    def _leader(self) -> SimNode | None:
        return next((node for node in self._running() if self._operator.map.control in node.leading), None)

    def _await_leader(self) -> SimNode:
        self._wait("the map has a leader", lambda: self._leader() is not None)
        return self._leader()

    def _count(self, situation: str) -> None:
        self._simulation.invariants.counts[situation] += 1

    def _restart(self, node: SimNode) -> None:
        node.crash()
        node.start()

    def _cordon(self, node: SimNode, *, cordoned: bool) -> None:
        self._operator.change(changes.cordon(self._operator.map, node.name, cordoned=cordoned))

    def _cut(self, some: list[SimNode], others: list[SimNode]) -> None:
        for one, other in product(some, others):
            self._simulation.network.cut(one.name, other.name)
            self._simulation.network.cut(other.name, one.name)

    def _change_members(self) -> None:
        """A node joins or leaves, or all replicas move."""
        operator, steps = self._operator, [self._operator.join]
        if not self._plan.machines:
            steps += [operator.shuffle] + [operator.leave] * (
                len(operator.members()) > self._plan.replication_factor
            )
        self._world.random.choice(steps)()

    def _start_clients(self, think_us: int) -> None:
        """The history that the final checks judge needs operations during each episode."""
        plan = replace(
            self._plan, load=replace(self._plan.load, think_us=think_us, operations=12, reads=0.5)
        )
        for _ in range(2):
            number, simulation = next(self._client_numbers), self._simulation
            simulation.clients.append(
                Client(number, self._world, plan, simulation.nodes, simulation.history)
            )
            simulation.clients[-1].start()

    def _await_some_step(self, victim: SimNode) -> None:
        """Run until the decision, and then for a random number of the configurations that the logs get."""
        self._demand_replacement(victim)
        if self._world.random.random() < 0.7:
            self._pass_some_steps()

    def _demand_replacement(self, victim: SimNode, late: int | None = None) -> None:
        """`late` is the time until the replacement is due: by default, `reassign_after`."""
        limit_us = (self._after_us if late is None else late) + DECISION_SUSPICIONS * self._suspicion_us
        if not self._world.run_until(
            self._world.now + limit_us, lambda: victim.name in self._replaced_nodes
        ):
            raise Violation("progress", f"{victim.name} is not replaced within {limit_us} us")

    def _demand_whole(self) -> None:
        """Without a command, every empty disk is refilled, and every change ends."""
        operator = self._operator
        self._simulation.network.heal()
        for node in operator.members():
            node.start()
        self._wait(
            "every empty disk is refilled",
            lambda: not (self._empty or operator.map.lost) and operator.is_done() and operator.is_known(),
            late=2 * self._after_us,
        )
        self._demand_writes("a refilled cluster takes writes")


EPISODES: dict[str, Callable[[Emptying, SimNode], None]] = {
    "alone": Emptying._alone,
    "returns_in_time": Emptying._returns_in_time,
    "returns_unseen": Emptying._returns_unseen,
    "returns_late": Emptying._returns_late,
    "emptied_again": Emptying._emptied_again,
    "new_leader": Emptying._new_leader,
    "two_at_once": Emptying._two_at_once,
    "beside_a_loss": Emptying._beside_a_loss,
    "beside_a_change": Emptying._beside_a_change,
    "cordoned": Emptying._is_cordoned,
    "paused": Emptying._is_paused,
    "beside_never": Emptying._beside_never,
    "without_a_report": Emptying._lacks_a_report,
    "leaving": Emptying._is_leaving,
    "too_small": Emptying._too_small,
}


# -- mutants

_decide, _own = replacement._replacement, EmptyDisks.own


def _misled(change: Callable[[ClusterMap, Observations, EmptyDisk], tuple[Any, Any, Any]]) -> _Broken:
    def decide(now: ClusterMap, seen: Observations, member: Member, disk: EmptyDisk) -> object:
        now, seen, disk = change(now, seen, disk)
        return _decide(now, seen, member, disk)

    return _patched(replacement, "_replacement", decide)


def _seeing(change: Callable[[Observations], Observations]) -> _Broken:
    return _misled(lambda now, seen, disk: (now, change(seen), disk))


def _all_silent(seen: Observations) -> Observations:
    return replace(seen, silent_us={**seen.silent_us, **dict.fromkeys(seen.empty_disks, 1 << 60)})


EMPTY_DISK_MUTANTS: dict[str, tuple[str, _Broken]] = {
    "rule-58-counts-downtime": (
        "The time for which the node was down counts",
        _patched(
            EmptyDisks, "own", lambda self, can_join: _own(self, can_join)._replace(running_us=1 << 60)
        ),
    ),
    "rule-58-ignores-a-return": ("It does not matter that peers hear the node", _seeing(_all_silent)),
    "rule-58-ignores-quorums": (
        "A directory is discarded although a partition needs it",
        _patched(replacement, "_has_quorum", lambda now, seen, partition, *, without: True),
    ),
    "rule-58-ignores-cordons": (
        "A cordoned node is replaced",
        _misled(lambda now, seen, disk: (replace(now, cordoned=()), seen, disk)),
    ),
    "rule-58-ignores-a-pause": (
        "A node of a paused cluster is replaced",
        _misled(lambda now, seen, disk: (replace(now, paused=False), seen, disk)),
    ),
    "rule-58-ignores-never": (
        "A node is replaced beside a member with `never`",
        _seeing(lambda seen: replace(seen, settings_us=[us for us in seen.settings_us if us != 0])),
    ),
    "rule-58-ignores-missing-reports": (
        "A node is replaced although a running member's setting is unknown",
        _seeing(lambda seen: replace(seen, settings_us=[us for us in seen.settings_us if us is not None])),
    ),
    "rule-58-ignores-space": (
        "Replicas go to a disk that is too small",
        _patched(replacement, "_fits", lambda now, inventory, node: True),
    ),
    "rule-58-replaces-who-leaves": (
        "A leaving node is replaced",
        _patched(replacement, "MemberState", mock.Mock(LEAVING=None)),
    ),
    "rule-58-two-at-once": (
        "A replacement begins before the last one has finished",
        _patched(replacement, "_goes_first", lambda now, seen, other, node: False),
    ),
    "rule-58-waits-in-a-circle": (
        "A replacement waits for another one, whose move waits for this node",
        _patched(replacement, "_move_may_wait", lambda now, seen, partition, receiver: False),
    ),
    "rule-58-waits-for-ever": (
        "A replacement waits for another one that cannot finish",
        _patched(
            replacement, "_goes_first", lambda now, seen, other, node: bool(now.replacements_on(other))
        ),
    ),
}
