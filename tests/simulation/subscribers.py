"""Simulated subscribers. Each follows one source as real clients do, with long polls on any replica.

The real client code determines what a read covers and contains (`read_of`, `span_of`, `Span.check`). A
subscriber records everything that it receives, which is checked at the end (`spans`). An event that is
delivered before it is committed is detected at once.

A subscriber tries the replicas in rotation, as a client does, and sometimes a node without a replica. It
moves on when its node rejects the read, dies or goes silent. It has its own random generator, so no other
draws depend on it.
"""

from collections.abc import Sequence
from random import Random
from typing import TYPE_CHECKING

from allsource.client.monitor import QUIET_S, SILENT_S
from allsource.cluster.protocol.requests import Result
from allsource.cluster.protocol.subscriptions import read_of, span_of
from allsource.node.requests.read.long_polls import CUT_OFF_US, PASSED_OVER_US, TICK_US
from allsource.storage.model.errors import AllsourceError, Corrupt, NotOwner, StreamDeleted, Unavailable
from allsource.storage.model.reads.subscriptions import EventSource, Selection
from tests.simulation.history import Followed, History, Skipped
from tests.simulation.invariants import CommittedLog, Violation
from tests.simulation.node_code import handler_of
from tests.simulation.plan import SECOND, Plan, stream_of, tags_of
from tests.simulation.world import World

if TYPE_CHECKING:
    from tests.simulation.node import SimNode

ONE_WAY_US = 100
PAUSE_US = 20_000
"""The delay between a rejection and the next attempt."""
SHORT_WAIT_MS = 500
SILENCE_US = int((QUIET_S + SILENT_S) * SECOND)
"""A subscriber leaves a node that is silent for this long."""
STUCK_US = max(SILENCE_US, CUT_OFF_US + 2 * TICK_US, PASSED_OVER_US + TICK_US) + PAUSE_US
"""How long one node can keep a subscriber from learning of new events, or that none of them match."""


class Connection:
    """What a node knows about the caller (`contexts.Source`)."""

    def __init__(self) -> None:
        self.closing = False

    def accepts_responses(self) -> bool:
        return True

    def release_slots(self, more: int) -> None:
        pass


class Subscriber:
    """One subscriber. `canonical` holds the committed entries of its partition."""

    def __init__(
        self,
        number: int,
        world: World,
        plan: Plan,
        nodes: Sequence[SimNode],
        history: History,
        canonical: Sequence[CommittedLog],
    ) -> None:
        self._random = random = Random(f"subscriber {plan.seed} {number}")
        self._world = world
        self._nodes = nodes
        source, selection = _draw_source(random, plan)
        self._canonical = canonical[source.partition]
        self._told = Followed(number, source, selection)
        history.followed.append(self._told)
        self._silent: set[str] = set()
        """Nodes that it has left because they were silent."""
        self._limit = random.choice((5, 20, 1000))
        self._wait_ms = random.choice((SHORT_WAIT_MS, 30_000))
        self._turn = number
        self._connections: dict[tuple[str, int], tuple[SimNode, Connection]] = {}
        self._node = nodes[0]
        self._life = 0
        self._attempt = 0
        self._stopped = False
        self._has_ended = False
        """Whether it was told that its stream is deleted forever."""

    def start(self) -> None:
        """Subscribe from the first event, indefinitely."""
        self._ask()
        self._world.after(SILENCE_US, self._look)

    def stop(self) -> None:
        """Close its connections."""
        self._stopped = True
        for node, connection in self._connections.values():
            connection.closing = True
            node.do(handler_of(node).left, connection)

    def newest(self) -> int:
        """The number of the newest committed event of its source."""
        source = self._told.source
        if source.kind == "stream":
            return self._canonical.versions.get(source.name, 0)
        return (
            self._canonical.numbers.get(source.name, 0)
            if source.kind == "tag"
            else self._canonical.position - 1
        )

    def has(self, number: int) -> bool:
        """Whether it has received everything up to this event."""
        return self._has_ended or self._told.next > number

    def pages_to(self, number: int) -> int:
        """The maximum number of responses that it needs to reach that event."""
        return max(0, number - self._told.next + self._limit) // self._limit

    def __str__(self) -> str:
        return f"{self._told} at {self._node.name}"

    # -- asking

    def _ask(self) -> None:
        if self._stopped or self._has_ended:
            return
        self._attempt += 1
        self._node = node = self._choose()
        self._life = node.incarnation
        self._world.after(ONE_WAY_US, self._arrive, node, node.incarnation, self._attempt)

    def _choose(self) -> SimNode:
        self._turn += 1
        self._silent = {node.name for node in self._nodes if node.paused and node.name in self._silent}
        living = [node for node in self._nodes if node.alive and node.name not in self._silent]
        living = living or list(self._nodes)
        keepers = [node for node in living if self._told.source.partition in node.hosted]
        nodes = keepers if keepers and self._random.random() < 0.9 else living
        return nodes[self._turn % len(nodes)]

    def _arrive(self, node: SimNode, incarnation: int, attempt: int) -> None:
        if not node.alive or node.incarnation != incarnation:
            self._answered(attempt, None)
            return
        told = self._told
        key = node.name, incarnation
        _, connection = self._connections.setdefault(key, (node, Connection()))

        def reply(answer: Result | AllsourceError | None) -> None:
            self._world.after(ONE_WAY_US, self._answered, attempt, answer)

        read = read_of(told.source, told.next, told.selection, self._limit)
        handler = handler_of(node)
        # Unlike on a real connection, single responses between nodes may be lost: only a timeout helps.
        wait_ms = self._wait_ms if handler.keeps(told.source.partition) else SHORT_WAIT_MS
        node.do(handler.submit, read, wait_ms, connection, reply)

    def _look(self) -> None:
        """Leave a node that is silent. (A live node responds to a liveness probe.)"""
        node = self._node
        if node.paused or not node.alive or node.incarnation != self._life:
            self._silent.add(node.name)
            self._ask()
        if not self._stopped:
            self._world.after(SILENCE_US, self._look)

    # -- what it is told

    def _answered(self, attempt: int, answer: Result | AllsourceError | None) -> None:
        if attempt != self._attempt or self._stopped:
            return
        if answer is None or isinstance(answer, Unavailable | NotOwner):
            self._world.after(PAUSE_US, self._ask_again, attempt)
        elif (
            isinstance(answer, StreamDeleted)
            and self._canonical.ledger.state(self._told.source.name).forever
        ):
            self._has_ended = True
        elif isinstance(answer, AllsourceError):
            raise Violation("a subscription goes on", f"{self}: {answer.code}: {answer.message}")
        else:
            self._take(answer)
            self._ask()

    def _ask_again(self, attempt: int) -> None:
        if attempt == self._attempt:
            self._ask()

    def _take(self, answer: Result) -> None:
        told = self._told
        span = span_of(answer, answer.events(), told.next, told.selection)
        try:
            span.check(told.source, told.next, told.selection)
        except Corrupt as error:
            raise Violation("spans cover every number", f"{self}: {error.message}") from None
        # A process that is about to exit after an exception may have committed without reporting it.
        is_known = not any(node.is_broken for node in self._nodes)
        if span.next > max(told.next, self.newest() + 1) and is_known:
            raise Violation(
                "followers see what is committed",
                f"{self} is told up to {span.next - 1} of {self.newest()}",
            )
        told.events += [(told.source.number_of(event), event.id) for event in span.events]
        if span.deleted:
            told.skipped.append(Skipped(self._world.now, span.first, span.next, span.deleted))
        told.next = span.next


def _draw_source(random: Random, plan: Plan) -> tuple[EventSource, Selection]:
    partition = random.randrange(plan.partitions)
    stream = stream_of(partition, random.randrange(plan.load.streams), plan.partitions)
    tag = random.choice(tags_of(partition, plan.partitions))
    selection = random.choice(
        (
            Selection(partition=partition),
            Selection(partition=partition, prefix=stream),
            Selection(stream=stream),
            Selection(tag=tag),
            Selection(tag=tag, types=("none",)),
        )
    )
    return selection.sources(plan.partitions)[0], selection


__all__ = ["STUCK_US", "Subscriber"]
