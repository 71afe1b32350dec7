"""Requests that no node can serve right now, because of an election, a lost connection or a handover.

A bounded number of them wait here, by partition, until there is a route or their deadline passes. A request
that came from a peer does not wait: the peer routes it again.
"""

from collections import deque
from collections.abc import Callable, Iterable, Sequence

from allsource.cluster.budgets.time_slices import Scheduler
from allsource.node.observe.instruments import Instruments
from allsource.node.requests.context import RequestContext
from allsource.storage.model.errors import AllsourceError, NotOwner, Overloaded, ShuttingDown, Unavailable

_AT_ONCE = 32


class WaitQueue:
    """The requests that wait for a route."""

    def __init__(
        self,
        leader_of: Callable[[int], str | None],
        instruments: Instruments,
        waiting_max: int,
        outage: Callable[[], str | None] = lambda: None,
    ) -> None:
        """`leader_of` returns a partition's leader as this node knows it, as a hint for a peer whose
        request is sent back. At most `waiting_max` requests may wait. `outage` returns why the storage's
        server is unavailable."""
        self._outage = outage
        self._leader_of = leader_of
        self._instruments = instruments
        self._waiting_max = waiting_max
        self._contexts: dict[int, list[RequestContext]] = {}
        self._count = 0
        self.is_closed = False
        """Whether the node is shutting down, so that no request may wait."""

    def retry(self, context: RequestContext) -> None:
        """Queue a request whose attempt ended without a response, or fail it if it cannot wait."""
        if context.reply is None:
            return
        if context.forwarded:
            self.send_back(context)
        elif self.is_closed:
            self._refuse(context, leaving())
        elif self._count >= self._waiting_max:
            full = Overloaded(
                f"partition {context.partition} has no leader, and too many requests are waiting for one",
                partition=context.partition,
            )
            self._refuse(context, full)
        else:
            self._count += 1
            self._contexts.setdefault(_key(context), []).append(context)

    def send_back(self, context: RequestContext) -> None:
        """Tell the peer that forwarded this request to route it again."""
        partition = context.partition
        context.refuse(
            NotOwner(
                f"this node does not lead partition {partition}",
                partition=partition,
                owner=self._leader_of(partition),
            )
        )

    def partitions(self) -> list[int]:
        """The partitions with requests that wait for a leader."""
        return [key for key in self._contexts if key >= 0]

    def take_local(self) -> list[RequestContext]:
        """Remove and return the local reads of all partitions."""
        return [context for key in list(self._contexts) if key < 0 for context in self.take(key)]

    def refuse(self, partition: int, error: AllsourceError) -> None:
        """Fail the requests that wait for the partition's leader with a definite error. Appends in doubt
        keep waiting, because an earlier attempt may have been stored."""
        for context in self.take(partition):
            if context.reply is None:
                continue
            if context.in_doubt:
                self.retry(context)
            else:
                self._refuse(context, error)

    def refuse_during_outage(self) -> None:
        """Like `refuse` for all partitions, if the storage's server is unavailable. If the nodes share that
        server, no election can end and no leader accepts an append, however healthy they look."""
        outage = self._outage()
        if outage is not None:
            message = f"request rejected: {outage}; nothing was done"
            for partition in self.partitions():
                self.refuse(partition, Unavailable(message, partition=partition))

    def close(self) -> None:
        """Fail all waiting requests, and any that arrive later."""
        self.is_closed = True
        for key in list(self._contexts):
            for context in self.take(key):
                self.retry(context)

    def take(self, key: int) -> Sequence[RequestContext]:
        """Remove and return the requests with this key: a partition, for those that wait for its leader."""
        contexts = self._contexts.pop(key, ())
        self._count -= len(contexts)
        return contexts

    def _refuse(self, context: RequestContext, error: AllsourceError) -> None:
        self._instruments.refused(context.refuse(error))


def leaving() -> ShuttingDown:
    """The error for every request to a node that is shutting down."""
    return ShuttingDown("this node is shutting down; ask another one")


def _key(context: RequestContext) -> int:
    """The request's table key. Local reads, which any replica can serve, have negative keys."""
    return ~context.partition if context.local else context.partition


class RetryQueue:
    """A FIFO queue of requests to retry. `start` starts one request's next attempt.

    The end of an election, a broken link or a leadership transfer can release tens of thousands of requests
    at once. Routing, encoding or rejecting each takes microseconds. So they restart in order, as many per
    iteration as the time budget allows (`cluster.budgets.time_slices`).
    """

    def __init__(self, scheduler: Scheduler, start: Callable[[RequestContext], None]) -> None:
        self._scheduler = scheduler
        self._start = start
        self._contexts: deque[RequestContext] = deque()

    def add(self, contexts: Iterable[RequestContext]) -> None:
        """Queue these requests. They start at once if the current time slice allows."""
        self._contexts.extend(contexts)
        if self._contexts:
            self._scheduler.add(self)

    def step(self) -> bool:
        """Start a few attempts (`time_slices.Worker`)."""
        contexts = self._contexts
        for _ in range(min(len(contexts), _AT_ONCE)):
            context = contexts.popleft()
            if context.reply is not None:
                self._start(context)
        return bool(contexts)
