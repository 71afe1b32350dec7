"""Routes the calls of a real `Client` to simulated nodes.

The client's own code decides what an error means for a call (`client.calls`). Connections and the search
for a responsive node are simplified. Every append is recorded as sent, so that the checkers know of it.
They do not check the result that the caller received.
"""

import asyncio
from collections.abc import Callable, Sequence
from itertools import count
from random import Random
from typing import TYPE_CHECKING

import msgpack

from allsource.client import Client
from allsource.client.calls import Call, RetryAction, error_at_deadline, judge
from allsource.client.errors import ClientClosed
from allsource.cluster.protocol.requests import AppendRequest, PageRead, ReadPartition, Request, Result
from allsource.storage.model.clock import newest_timestamp
from allsource.storage.model.errors import AllsourceError
from tests.simulation.history import AppendOperation, History, Intent
from tests.simulation.node_code import handler_of
from tests.simulation.plan import SECOND, Plan
from tests.simulation.subscribers import ONE_WAY_US, PAUSE_US, SHORT_WAIT_MS, SILENCE_US, Connection
from tests.simulation.world import World

if TYPE_CHECKING:
    from tests.simulation.node import SimNode


def operation_of(request: AppendRequest, client: int, partition: int, now_us: int) -> AppendOperation:
    """The record of an append that was sent, and whose outcome the checkers do not know."""
    intents = [
        Intent(
            stream, expected, tuple([event[0] for chunk in chunks for event in msgpack.unpackb(chunk.data)])
        )
        for stream, expected, chunks in request.parts
    ]
    return AppendOperation(client, partition, tuple(intents), now_us, marks=tuple(request.marks))


class Calls:
    """Replaces a client's `Dispatcher`."""

    def __init__(
        self,
        number: int,
        world: World,
        plan: Plan,
        nodes: Sequence[SimNode],
        history: History,
        loop: asyncio.AbstractEventLoop,
        client: Client,
    ) -> None:
        self.partitions = plan.partitions
        self.is_closed = False
        self.delay_us: Callable[[], int] = int
        """How much longer than usual the next request takes to arrive."""
        self._number = number
        self._random = Random(f"calls {plan.seed} {number}")
        self._world = world
        self._nodes = nodes
        self._history = history
        self._loop = loop
        self._gate, self._clock = client._inflight, client._clock
        self._ids = count(1)
        self._connection = Connection()
        self._asked: set[SimNode] = set()

    def close(self) -> None:
        """Close the connections, because the process has exited."""
        self.is_closed = self._connection.closing = True
        for node in self._nodes:
            if node in self._asked:
                node.do(handler_of(node).left, self._connection)

    # -- what a client asks of its dispatcher

    def check_usable(self) -> None:
        if self.is_closed:
            raise ClientClosed("this client is closed")

    def start(
        self, request: Request, partition: int, timeout_s: float, size: int, *, local: bool = False
    ) -> Call:
        if isinstance(request, AppendRequest):
            self._history.appends.append(operation_of(request, self._number, partition, self._world.now))
        call = self._begin(request, partition, timeout_s, size, local)
        call.future.add_done_callback(lambda _: self._gate.leave(size))
        return call

    def watch(self, request: PageRead, partition: int, timeout_s: float) -> Call:
        return self._begin(request, partition, timeout_s, 0, request.local)

    # -- attempts

    def _begin(self, request: Request, partition: int, timeout_s: float, size: int, local: bool) -> Call:
        deadline = self._loop.time() + timeout_s
        call = Call(next(self._ids), request, partition, local, size, deadline, self._loop.create_future())
        call.waits = isinstance(request, PageRead) and request.waits
        self._loop.call_at(deadline, self._expire, call)
        self._send(call)
        return call

    def _expire(self, call: Call) -> None:
        if not call.future.done():
            call.future.set_exception(error_at_deadline(call))

    def _send(self, call: Call) -> None:
        if call.future.done():
            return
        call.attempts += 1
        node = self._choose(call)
        call.sent_at = self._loop.time()
        self._world.after(
            ONE_WAY_US + self.delay_us(), self._arrive, call, call.attempts, node, node.incarnation
        )
        self._world.after(SILENCE_US, self._look, call, call.attempts, node, node.incarnation)

    def _choose(self, call: Call) -> SimNode:
        """Choose any replica if any can serve the request; otherwise usually the leader."""
        if call.local:
            fit = [node for node in self._nodes if call.partition in node.hosted]
        else:
            fit = [node for node in self._nodes if call.partition in node.leading]
        fit = [node for node in fit if node.alive and not node.paused]
        return self._random.choice(fit if fit and self._random.random() < 0.9 else self._nodes)

    def _arrive(self, call: Call, attempt: int, node: SimNode, incarnation: int) -> None:
        def reply(outcome: Result | AllsourceError | None) -> None:
            self._world.after(ONE_WAY_US, self._hear, call, attempt, node.name, outcome)

        if not node.alive or node.incarnation != incarnation:
            reply(None)
            return
        self._asked.add(node)
        handler = handler_of(node)
        left_ms = max(1, int((call.deadline - self._world.now / SECOND) * 1000))
        is_ordered = isinstance(call.request, ReadPartition) and call.request.ordered
        if (call.waits and not handler.keeps(call.partition)) or (is_ordered and not call.waits):
            left_ms = (
                SHORT_WAIT_MS  # if it is forwarded, the response may be lost, and only a timeout helps
            )
        source = self._connection if call.waits else None
        node.do(handler.submit, call.request, left_ms, source, reply)

    def _look(self, call: Call, attempt: int, node: SimNode, incarnation: int) -> None:
        """Leave a node that is silent because it is paused or has restarted."""
        if node.paused or not node.alive or node.incarnation != incarnation:
            self._hear(call, attempt, node.name, None)
        elif attempt == call.attempts and not call.future.done():
            self._world.after(SILENCE_US, self._look, call, attempt, node, incarnation)

    def _hear(self, call: Call, attempt: int, node: str, outcome: Result | AllsourceError | None) -> None:
        self._loop.call_soon(self._answered, call, attempt, node, outcome)

    def _answered(
        self, call: Call, attempt: int, node: str, outcome: Result | AllsourceError | None
    ) -> None:
        if attempt != call.attempts or call.future.done() or self.is_closed:
            return
        if outcome is None:
            call.lose_attempt()
        elif not isinstance(outcome, AllsourceError):
            self._clock.advance(newest_timestamp(outcome))
            call.future.set_result(call.own(outcome))
            return
        else:
            self._clock.learn_from(outcome)
            # After `UNKNOWN` it goes on until the deadline.
            if judge(call, outcome, node) is RetryAction.SETTLE:
                call.future.set_exception(outcome)
                return
        call.sent_at = 0.0
        call.attempts += 1  # ignore further responses to this attempt
        self._loop.call_later(PAUSE_US / SECOND, self._send, call)
