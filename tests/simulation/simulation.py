"""One run: build the cluster that a plan describes, inject faults, heal it, and check the result.

Phase one tests safety: anything may fail, and every invariant is checked at every step. Phase two tests
liveness: all faults end for a random set of nodes that holds a majority of every partition. Within a stated
time, each of those partitions must accept a write and be led by the node that placement selects. The other
nodes stay unavailable (crashed, cut off, or as the faults left them) and return at the end. Then the
cluster must recover fully, and the logs are checked.
"""

from collections import Counter
from collections.abc import Callable, Collection, Sequence
from itertools import permutations
from unittest import mock

import allsource.cluster.consensus.log as log_module
import allsource.node.requests.write.pending as lanes_module
import allsource.storage.model.cleanup.scavenge as scavenge_module
from allsource.cluster.consensus.leadership import STUCK_SUSPICIONS_MAX
from allsource.cluster.membership.placement import owners, replica_sets
from allsource.storage.model.entry import GAP
from tests.simulation.availability import Availability
from tests.simulation.causes import CausalLoad
from tests.simulation.checkers import Evidence, judge
from tests.simulation.clients import Client
from tests.simulation.conditions import ConditionalWriters
from tests.simulation.disasters import continue_after
from tests.simulation.disk import Index
from tests.simulation.emptying import Emptying
from tests.simulation.faults import Faults
from tests.simulation.filling import Filling
from tests.simulation.history import (
    A_MARK,
    OK,
    TOKEN,
    WHOLE_PARTITION,
    AppendOperation,
    History,
    ReadOperation,
)
from tests.simulation.invariants import Invariants, Violation
from tests.simulation.losses import Losses
from tests.simulation.network import BEAT, BOTH, DATA, Network
from tests.simulation.node import NodeComponents, SimNode
from tests.simulation.operator import Operator
from tests.simulation.plan import MARKS, Plan, stream_of
from tests.simulation.scavenging import STEP_BYTES, Scavenger
from tests.simulation.subscribers import STUCK_US, Subscriber
from tests.simulation.timers import TimedOrders
from tests.simulation.workers import GIVEN_UP_US, WorkGroup, in_virtual_time
from tests.simulation.world import World

PROGRESS_SUSPICIONS = 12
"""After healing, a partition accepts a write within this many suspicion timeouts (and a few slow syncs)."""
PROGRESS_SYNCS = 100

QUIET_SUSPICIONS = 2
"""How long a healthy, settled cluster is watched. No election may happen in that time."""
PARTLY_PROGRESS_SUSPICIONS = PROGRESS_SUSPICIONS + STUCK_SUSPICIONS_MAX
"""Where only acknowledgements are cut, a leader whose followers' logs grow is deposed that much later."""
PARTLY_SETTLED_SUSPICIONS = 3
PARTLY_QUIET_SUSPICIONS = 5
PARTLY_ELECTIONS_MAX = 6
"""If some links stay cut, views differ, and leadership may still move in the second of these periods. It
must not move back and forth (rule 36): two leaders that each deferred to the other moved it 25 times."""

SETTLED_SUSPICIONS = 40
"""With all nodes healthy, all operator changes complete within this many suspicion timeouts. That allows
several steps per partition, each with its commits, and some leadership transfers."""

CLOSE_PAIRS, CLOSE_US = 4, 6_000
"""The number of pairs of appends to each partition at the end, and the maximum delay within a pair."""

HAND_OVER_TERMS_MAX = 4
"""Terms allowed for transferring a partition away and back: two, plus two for failed attempts."""


class Simulation:
    """Executes a plan. `run` raises `Violation` (or the core's own AssertionError) if it fails."""

    def __init__(
        self, plan: Plan, tools: NodeComponents | None = None, trace: Callable[[str], None] | None = None
    ) -> None:
        self.plan = plan
        self.world = World(plan.seed, trace)
        self.history = History()
        self.invariants = Invariants(self.world, self.history, plan.partitions + bool(plan.founders))
        self.invariants.domains = (plan.machine_of, plan.zone_of) if plan.machines else ()
        self.members = tuple(f"n{number + 1}" for number in range(plan.nodes))
        self.replicas = replica_sets(self.members, plan.partitions, plan.replication_factor)
        tools = self._tools = tools or NodeComponents()
        self.nodes = [
            SimNode(number, self.world, plan, self.members, self._hosted(name), tools, self.invariants)
            for number, name in enumerate(self.members)
        ]
        self.invariants.processes.update((node.name, node) for node in self.nodes)
        self.network = Network(self.world, plan.network, self.nodes)
        for node in self.nodes:
            node.network = self.network
        first_client = len(plan.disasters) * plan.load.clients  # event ids must differ between lives
        self.clients = [
            Client(first_client + number, self.world, plan, self.nodes, self.history)
            for number in range(plan.load.clients)
        ]
        follows = plan.real_node and tools.service is None
        self.subscribers = [
            Subscriber(number, self.world, plan, self.nodes, self.history, self.invariants.canonical)
            for number in range(plan.subscribers if follows else 0)
        ]
        self.workers = (
            WorkGroup(self.world, plan, self.nodes, self.history, self.invariants)
            if plan.workers and follows
            else None
        )
        self.causal_load = (
            CausalLoad(self.world, plan, self.nodes, self.history, self.invariants)
            if plan.reacting_writers and follows
            else None
        )
        self.conditional = ConditionalWriters(self.world, plan, self.nodes, self.history, self.invariants)
        self.timed = TimedOrders(self.world, plan, self.nodes, self.history, self.invariants)
        scavenges = plan.load.deletions or plan.timed_writers
        self.scavengers = [Scavenger(node) for node in self.nodes] if scavenges else []
        self.operator = Operator(self.world, plan, self.nodes, self.invariants) if plan.founders else None
        losses = Filling if plan.fills_disks else Emptying if plan.empties_disks else Losses
        self.losses = losses(self) if plan.reassign_after_us else None
        self.faults = Faults(self.world, plan, self.nodes, self.network, self.operator)
        for node in self.nodes:
            node.elected = self.faults.elected
            node.has_committed = self._committed
        self.availability = Availability(
            self.world, plan, self.nodes, self.network, self.invariants, self.replicas
        )
        self.recovery_us = 0
        """How long the healed majority needed until every partition took a write."""

    def _committed(self, node: SimNode, partition: int) -> None:
        """A node's commit index has advanced. If it is at a gap, read there with that index as a token: the
        replica may still lack the records that superseded the gap's entries (rule 43)."""
        self.faults.committed(node, partition)
        if not node.disk.has_deletions:
            return
        entry = node.disk.view[partition].at(node.core.commit_index(partition))
        if entry is not None and entry.kind == GAP:
            reader = Client(3000, self.world, self.plan, [node], self.history)
            reader.stopped = True
            what = self.world.random.choice((self._stream(partition), WHOLE_PARTITION, A_MARK + MARKS[0]))
            reader.read(partition, what, TOKEN, entry.index)

    def _hosted(self, name: str) -> tuple[int, ...]:
        if self.plan.founders:  # the map says it
            return ()
        return tuple(p for p, replicas in enumerate(self.replicas) if name in replicas)

    def _here(self) -> list[SimNode]:
        """The nodes that belong to the cluster."""
        return self.nodes if self.operator is None else self.operator.members()

    def _wanted(self, healthy: Collection[str], yielding: Collection[str] = ()) -> tuple[str | None, ...]:
        """The preferred leader of each partition."""
        if self.operator is None:
            return owners(self.replicas, healthy, yielding)
        *rows, control = self.operator.rows()
        return owners(rows, healthy, yielding) + owners([control], healthy, yielding)

    # -- the phases

    def run(self) -> None:
        """Run all phases and checks."""
        with (
            mock.patch.object(log_module, "TAIL_BYTES_MAX", self.plan.tail_bytes),
            mock.patch.object(lanes_module, "GROUP_APPENDS_MAX", self.plan.group_max),
            mock.patch.object(scavenge_module, "STEP_BYTES", STEP_BYTES),
            in_virtual_time(self.plan.seed),
            self.conditional.running(),
            self.timed.running(),
        ):
            try:
                self._run()
            finally:
                if self.workers is not None:
                    self.workers.end()
                if self.causal_load is not None:
                    self.causal_load.end()

    def _run(self) -> None:
        self._suffer()
        self._check_calm()
        self._check_elections()
        survivors = self._choose_survivors()
        self._heal(survivors)
        if self.losses is not None:
            self.losses.run()
            survivors = self._here()
        self._demand_progress(survivors)
        self._restore_everybody()
        self._demand_agreement()
        self._judge()

    def _suffer(self) -> None:
        if self.plan.disasters:
            earlier = Simulation(self.plan.earlier(), self._tools, self.world.trace)
            earlier._suffer()
            earlier.invariants.raise_remembered()
            continue_after(self.plan.disasters[-1], earlier, self)
        for node in self.nodes:
            self.world.at(self.world.random.randrange(20_000), node.start)
        for client in self.clients:
            client.start()
        for subscriber in self.subscribers:
            subscriber.start()
        for scavenger in self.scavengers:
            scavenger.start()
        if self.workers is not None:
            self.workers.start()
        if self.causal_load is not None:
            self.causal_load.start()
        self.faults.schedule()
        if self.operator is not None:
            self.operator.start()
        if self.losses is not None:
            self.losses.start()
        self.world.at(30_000, self.availability.start)
        self.world.run_until(max(self.plan.duration_us, 30_000))

    def _check_calm(self) -> None:
        """With only harmless faults, no election happened once every partition had its leader (rule 12)."""
        if not self.plan.is_calm():
            return
        settled = 4 * self.plan.consensus.suspicion_us
        for election in self.history.elections:
            if election.at_us > settled + 30_000:
                raise Violation("rule 12, leaders stay", f"{election} in a calm cluster")

    def _check_elections(self) -> None:
        """The number of elections, and of the no-ops that they leave in the log, is explained by the
        faults."""
        counts = Counter(election.partition for election in self.history.elections)
        most = max(counts.values(), default=0)
        if most > self.plan.elections_max():
            raise Violation("leaders stay", f"{most} elections for {len(self.plan.faults)} faults")

    def _choose_survivors(self) -> list[SimNode]:
        """A random set of nodes that holds a majority of the voters of every partition. If membership
        changes, all current members."""
        if self.operator is not None:
            return self._here()
        order = self.world.random.sample(self.nodes, len(self.nodes))
        for count in range(len(order) // 2 + 1, len(order) + 1):
            names = [node.name for node in order[:count]]
            if all(sum(voter in names for voter in voters) > len(voters) // 2 for voters in self.replicas):
                return sorted(order[:count], key=lambda node: node.number)
        return list(self.nodes)

    def _heal(self, survivors: Sequence[SimNode]) -> None:
        self.world.tell(f"-- phase two: {', '.join(node.name for node in survivors)} are healed")
        left = [node for node in self._here() if node not in survivors]
        wrong = {node.name: (node.alive, node.paused) for node in left}
        self.faults.end_all()
        self.network.heal()
        for node in survivors:
            _make_well(node)
        for node in left:
            alive, paused = wrong[node.name]
            if self.plan.minority == "crash" or not alive:
                node.crash()
            elif self.plan.minority == "partly":
                if self.world.random.random() < 0.8:
                    _make_well(node)
                else:
                    node.crash()
            elif self.plan.minority == "isolate":
                for other in survivors:
                    self.network.cut(node.name, other.name)
                    self.network.cut(other.name, node.name)
            elif paused:
                node.pause()
        if self.plan.minority == "partly":
            self._leave_cuts(survivors)

    def _leave_cuts(self, survivors: Sequence[SimNode]) -> None:
        """The survivors reach each other; of the other links some stay cut, one way or in one lane."""
        random = self.world.random
        for one, other in permutations(self.nodes, 2):
            if not (one in survivors and other in survivors) and random.random() < 0.4:
                lanes = random.choice((BOTH, BOTH, (DATA,), (BEAT,)))
                self.world.tell(f"-- {one.name} to {other.name} stays cut, lanes {lanes}")
                self.network.cut(one.name, other.name, lanes)

    def _demand_progress(self, survivors: Sequence[SimNode]) -> None:
        began = self.world.now
        # A client that asks a paused or isolated node waits out a timeout each time; that is not progress
        # of the cluster. A node left `as_is` may be healthy, and a leader.
        as_is = self.plan.minority in ("as_is", "partly")
        asked = [n for n in self.nodes if n in survivors or (as_is and n.alive and not n.paused)]
        writers = self._write_everywhere(asked)
        partly = self.plan.minority == "partly"
        self._wait(
            "every partition takes a write",
            lambda: all(o.outcome == OK for o in writers()),
            PARTLY_PROGRESS_SUSPICIONS if partly else PROGRESS_SUSPICIONS,
        )
        self.recovery_us = self.world.now - began
        self._demand_that_news_arrives(1 + len(self.nodes) - len(survivors))
        if partly:
            self.world.run_until(
                self.world.now + PARTLY_SETTLED_SUSPICIONS * self.plan.consensus.suspicion_us
            )
            self._demand_quiet(PARTLY_QUIET_SUSPICIONS, PARTLY_ELECTIONS_MAX)
        elif self.plan.minority != "as_is":
            healthy = {node.name for node in survivors}
            wanted = self._wanted(healthy)
            self._wait("owners are who placement says", lambda: self._owners(survivors) == wanted)

    def _demand_that_news_arrives(self, stuck: int) -> None:
        """Everything committed so far reaches all subscribers, including those that wait on a node that
        cannot receive or send. `stuck`: how many such nodes a subscriber may try in a row for each page."""
        newest = [(subscriber, subscriber.newest()) for subscriber in self.subscribers]
        pages = max([subscriber.pages_to(number) for subscriber, number in newest], default=0)

        def behind() -> list[str]:
            return [str(subscriber) for subscriber, number in newest if not subscriber.has(number)]

        self._wait("who follows gets the news", lambda: not behind(), late=(1 + pages) * stuck * STUCK_US)

    def _demand_quiet(self, suspicions: int, elections_max: int) -> None:
        """For a while, no election happens without cause, because each leaves a permanent no-op in the log.
        A sync that takes a large part of the suspicion timeout is sufficient cause.

        An election counts at the time when its term began. The winner may learn of it or report it late:
        its disk had no space for the first entry, or a cut link held the last vote. If any node already
        knows that term, the candidate campaigned before this period began. With all preferred leaders in
        place, this excuses nothing else: a majority is in the newest term, and grants neither a vote in an
        older term nor a second vote in its own.
        """
        if not self.plan.disk.is_fast(self.plan.consensus.suspicion_us):
            return
        began = len(self.history.elections)
        known = self._terms([node for node in self._here() if node.alive])
        self.world.run_until(self.world.now + suspicions * self.plan.consensus.suspicion_us)
        elections = [one for one in self.history.elections[began:] if one.term > known[one.partition]]
        counts = Counter(election.partition for election in elections)
        if counts and max(counts.values()) > elections_max:
            raise Violation("leaders stay", f"{counts} elections without cause: {elections[:6]}")

    def _write_everywhere(self, nodes: Sequence[SimNode]) -> Callable[[], list[AppendOperation]]:
        """One more client for each partition, which appends until one append is acknowledged. It asks
        these nodes alone."""
        patient = [
            Client(
                self.plan.load.clients + partition + 1000 * (1 + self.world.now),
                self.world,
                self.plan,
                nodes,
                self.history,
            )
            for partition in range(self.plan.partitions)
        ]
        newest = [
            client.append_any(partition, self._stream(partition))
            for partition, client in enumerate(patient)
        ]
        for client in patient:
            client.stopped = True

        def look() -> list[AppendOperation]:
            for partition, operation in enumerate(newest):
                if operation.returned >= 0 and operation.outcome != OK:
                    newest[partition] = patient[partition].append_any(partition, self._stream(partition))
            return newest

        return look

    def _demand_that_nothing_is_missed(self) -> None:
        """Send two appends in quick succession, the second while subscribers that received the first are
        asking for more. No later append follows that would wake a subscriber that missed it."""
        for _ in range(CLOSE_PAIRS):
            self._write_a_pair()
            self._demand_that_news_arrives(1)

    def _write_a_pair(self) -> None:
        first = self._write_everywhere(self._here())
        self.world.run_until(self.world.now + self.world.random.randint(1, CLOSE_US))
        second = self._write_everywhere(self._here())
        self._wait("both are taken", lambda: all(o.outcome == OK for o in first() + second()))

    def _restore_everybody(self) -> None:
        self.world.tell("-- everybody is healed")
        self.network.heal()
        for node in self._here():
            _make_well(node)
        for client in self.clients:
            client.stopped = True
        if self.operator is not None:
            self._demand_that_members_settle(self.operator)

    def _demand_that_members_settle(self, operator: Operator) -> None:
        """With all nodes back, every partition reaches its placement in the newest map, even after
        interrupted changes, and no other replica is left on any disk."""
        self._wait("every partition is kept as the map says", operator.is_done, SETTLED_SUSPICIONS)
        operator.tell_all()
        self._wait("everybody goes by the newest map", operator.is_known)
        self._wait("nobody keeps what it should not", operator.is_tidy)

    def _demand_agreement(self) -> None:
        """With all nodes back, the preferred leaders lead, all replicas are equal, and reads see
        everything."""
        wanted = self._wanted([node.name for node in self._here()])
        self._let_slow_messages_arrive()
        self._let_everybody_be_heard()
        self._wait(
            "owners are back home",
            lambda: self._owners(self._here()) == wanted,
            late=self._shyness() + self._backlog_us(),
        )
        self._demand_quiet(QUIET_SUSPICIONS, 0)
        self._demand_that_leadership_yields()
        writers = self._write_everywhere(self._here())
        self._wait("every partition takes a write again", lambda: all(o.outcome == OK for o in writers()))
        readers = self._read_everything()
        self._wait("every stream can be read", lambda: all(o.outcome == OK for o in readers()))
        if self.subscribers:
            self._demand_that_nothing_is_missed()
        if self.workers is not None:
            self._demand_that_all_is_handled(self.workers)
        if (load := self.causal_load) is not None:
            self._wait(
                "an ordered subscriber gets everything", lambda: not load.missing(), late=5 * STUCK_US
            )
            load.end()
        self._wait("every condition is decided", self.conditional.are_done, SETTLED_SUSPICIONS)
        self._wait("every timer fires", self.timed.are_done, SETTLED_SUSPICIONS, late=self.plan.duration_us)
        self._wait("all replicas are equal", self._replicas_agree)
        if self.scavengers:
            self._demand_that_data_is_removed()
        self._demand_that_news_arrives(1)
        for subscriber in self.subscribers:
            subscriber.stop()
        self._wait("nothing waits any more", lambda: not any(node.waiting() for node in self._here()))

    def _demand_that_data_is_removed(self) -> None:
        """Every replica can remove all deleted data, and the streams still read the same."""
        for node in self._here():
            self.scavengers[node.number].finish()
        readers = self._read_everything()
        self._wait("every stream can be read again", lambda: all(o.outcome == OK for o in readers()))

    def _demand_that_all_is_handled(self, workers: WorkGroup) -> None:
        """With all nodes healthy, a consumer group handles every event, including parked ones."""
        workers.calm_down()
        workers.mend()
        self._wait("a group handles everything", lambda: not workers.missing(), late=20 * GIVEN_UP_US)
        workers.dismiss()
        self._wait("its members finish and go", workers.is_gone, late=5 * GIVEN_UP_US)

    def _let_slow_messages_arrive(self) -> None:
        """Wait for the messages that were sent on a slow link before it healed. They stay in flight for
        some hundred milliseconds, and, as over TCP, all later messages queue after them. So a healthy node
        is correctly considered dead (heartbeats wait, rules 12 and 25) or unreachable (data waits, rule
        35), and a leader that needs it for a majority steps down. The fault is still in effect, so an
        election has a cause.

        The queued messages arrive with the last slow one. Each node's next heartbeat then reports which
        leader it follows. That takes one heartbeat interval plus less than a suspicion timeout, after which
        every remaining leader is sure of its majority.
        """
        settled_us = self.network.slow_until + self.plan.consensus.suspicion_us
        if settled_us > self.world.now:
            self.world.run_until(settled_us)

    def _let_everybody_be_heard(self) -> None:
        """Wait until each node has received from every other node a heartbeat created after this call. A
        silence ends with the next heartbeat, not with the fault that caused it. For up to one heartbeat
        interval after healing, a leader that was cut off may correctly be considered dead, whatever its
        data connection carries (rule 25: only heartbeats prove liveness; rule 12: two such followers may
        elect each other).

        No longer wait is needed. Such a heartbeat resets the failure detector, and a node that suspected
        the sender follows it again, even if it was about to campaign. An election that got further shows in
        its term, and no preferred leader counts as in place until it is won. Each leader is also sure of
        its majority, which has acknowledged a write since the first healing.
        """
        made = {node.name: node.core._beat_sequence for node in self._here()}
        self._wait(
            "everybody hears everybody",
            lambda: all(
                node.core._beats_heard.get(peer, -1) > last
                for node in self._here()
                for peer, last in made.items()
                if peer != node.name
            ),
        )

    def _demand_that_leadership_yields(self) -> None:
        """A node with a full disk transfers the partitions that others can lead, and later gets them back.
        This takes two elections, however long a sync takes."""
        members = self._here()
        names = [node.name for node in members]
        node = self.world.random.choice(members)
        before = self._terms(members)
        node.yield_leadership(True)
        wanted = self._wanted(names, {node.name})
        yielded = f"{node.name} yields"
        self._wait(yielded, lambda: self._owners(members) == wanted, late=self._shyness())
        node.yield_leadership(False)
        wanted = self._wanted(names)
        leads_again = f"{node.name} leads again"
        self._wait(leads_again, lambda: self._owners(members) == wanted, late=self._shyness())
        took = [now - then for then, now in zip(before, self._terms(members), strict=True)]
        if max(took) > HAND_OVER_TERMS_MAX:
            raise Violation("rule 13, elections have their time", f"two hand-overs took {took} terms")

    def _terms(self, nodes: Sequence[SimNode]) -> list[int]:
        """The newest term of each partition that any of these nodes knows."""
        partitions = range(len(self.invariants.canonical))
        return [max(node.core.term_of(partition) for node in nodes) for partition in partitions]

    def _stream(self, partition: int, number: int = 0) -> str:
        return stream_of(partition, number, self.plan.partitions)

    def _read_everything(self) -> Callable[[], list[ReadOperation]]:
        streams = [
            (p, self._stream(p, s))
            for p in range(self.plan.partitions)
            for s in range(self.plan.load.streams)
        ]
        readers = [
            Client(2000 + number, self.world, self.plan, self._here(), self.history)
            for number in range(len(streams))
        ]
        newest = [reader.read(*stream) for reader, stream in zip(readers, streams, strict=True)]
        for reader in readers:
            reader.stopped = True

        def look() -> list[ReadOperation]:
            for number, operation in enumerate(newest):
                if operation.returned >= 0 and operation.outcome != OK:
                    newest[number] = readers[number].read(*streams[number])
            return newest

        return look

    def _shyness(self) -> int:
        """How long a node that failed as leader backs off. Until then it asks neither for the partitions
        that it should lead nor for those of a node that yields (rules 35 and 36)."""
        return max(
            (
                group.declines_leadership_for(node.clock())
                for node in self._here()
                for group in node.core.groups.values()
            ),
            default=0,
        )

    def _backlog_us(self) -> int:
        """How long returning nodes need to catch up if entries are sent one by one. Each entry takes two
        syncs: its own, and one that may be in progress."""
        flow, missing = self.plan.consensus, 0
        if flow.append_bytes_max * flow.inflight_messages_max > 1:
            return 0
        for partition in range(self.plan.partitions):
            keepers = [node for node in self._here() if partition in node.core.groups]
            ends = [node.core.next_index(partition) for node in keepers]
            missing += max(ends) - min(ends)
        return 2 * missing * (self.plan.disk.sync_us + self.plan.disk.jitter_us)

    def _wait(
        self,
        what: str,
        done: Callable[[], bool],
        suspicions: int = PROGRESS_SUSPICIONS,
        *,
        late: int = 0,
    ) -> None:
        """Advance time until a condition holds. Checking has a small cost, so it is done every 5 ms.
        `late`: microseconds of legitimate delay that come first."""
        plan = self.plan
        syncs = plan.disk.sync_us + plan.disk.jitter_us + plan.network.delay_us + plan.network.jitter_us
        limit = late + suspicions * plan.consensus.suspicion_us + PROGRESS_SYNCS * syncs
        end = self.world.now + limit + plan.load.timeout_us
        while not done():
            if self.world.now >= end:
                self.invariants.raise_remembered()
                raise Violation("progress", f"not so within {limit} us: {what}")
            self.world.run_until(self.world.now + 5_000)

    # -- what is asked of the nodes

    def _owners(self, nodes: Sequence[SimNode]) -> tuple[str | None, ...]:
        """The leader of each partition in the newest term that any of the nodes knows. A leader of an older
        term is stale, even while the newest term has no leader."""
        leaders: list[str | None] = [None] * len(self.invariants.canonical)
        newest = self._terms(nodes)
        for node in nodes:
            for partition, term in node.leading.items():
                if term == newest[partition]:
                    leaders[partition] = node.name
        return tuple(leaders)

    def _replicas_agree(self) -> bool:
        for partition, canonical in enumerate(self.invariants.canonical):
            for node in self._here():
                if partition in node.hosted:
                    replica = node.disk.view[partition]
                    commit = node.core.commit_index(partition)
                    if commit != len(canonical.entries) or len(replica.entries) != commit:
                        return False
        return True

    def _judge(self) -> None:
        self.invariants.raise_remembered()
        logs = {
            partition: canonical.entries for partition, canonical in enumerate(self.invariants.canonical)
        }
        replicas = {
            (node.name, partition): node.disk.view[partition].entries
            for node in self._here()
            for partition in node.hosted
        }
        for node in self._here():
            for partition in node.hosted:
                if node.disk.index[partition] != Index(node.disk.view[partition].entries):
                    raise Violation("indexes are a replay of the log", f"{node.name}/{partition}")
        if self.plan.conditional_writers:
            self.conditional.judge()
        if self.plan.timed_writers:
            self.timed.judge()
        complaints = judge(Evidence(self.history, logs, replicas))
        if complaints:
            raise Violation(complaints[0].partition(":")[0], "\n  ".join(complaints[:10]))


def _make_well(node: SimNode) -> None:
    node.mend_disk()
    node.sync_fails = node.no_room = node.work_raises = False
    node.resume()
    if node.is_broken:
        node.crash()
    if not node.alive:
        node.start()
