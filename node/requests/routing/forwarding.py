"""Forwards requests to peers, limits how many are in flight, and takes them back when the route changes.

A paused or partitioned peer neither responds nor closes its connection, so a request is taken back once the
router names another node. The peer may have stored an append before it lost leadership, so that append is
then in doubt. Local reads, which other replicas can serve, are taken back from a peer that appears dead.

A long poll is not retried when the replica reports `Unavailable`. The subscriber retries with backoff, and
thousands may be waiting on the same partition.
"""

from collections.abc import Callable
from functools import partial
from typing import Protocol

from allsource.cluster.membership.router import HERE, Forward, RequestRouter
from allsource.cluster.protocol.requests import OnBehalf, PassOn, Request, Result
from allsource.node.observe.instruments import Instruments
from allsource.node.requests.context import RequestContext
from allsource.node.requests.queue import ServiceRate
from allsource.storage.model.errors import (
    AllsourceError,
    NoOwner,
    NotOwner,
    OutcomeUnknown,
    Overloaded,
    ShuttingDown,
    Unavailable,
)

FORWARDED_MAX = 16_384
"""Requests in flight to one peer. A request is rejected here beyond this limit, or if the peer's backlog
would use half of its time: an append that is sent and not answered in time has an unknown outcome."""
ANSWER_SHARE = 10
ANSWER_MS_MAX = 500
"""The peer's timeout is shorter by a tenth, but by at most 500 ms. The peer knows what happened to the
request, so its response must arrive before this node has to report an unknown outcome."""


_TRY_ANOTHER = frozenset((NotOwner, NoOwner, ShuttingDown, Unavailable))
"""Errors that mean only "not here, not now". `Unavailable` can also come from the link to the peer."""


class Peers(Protocol):
    """The part of `PeerLinks` that forwarding needs."""

    def request(
        self,
        peer: str,
        request: Request,
        timeout_ms: int,
        reply: Callable[[Result | AllsourceError], None],
    ) -> None: ...


class Forwarding:
    """The requests in flight to peers. `retry` receives those whose attempt ended without a response."""

    def __init__(
        self,
        peers: Peers,
        router: RequestRouter,
        instruments: Instruments,
        now_us: Callable[[], int],
        retry: Callable[[RequestContext], None],
    ) -> None:
        self._peers = peers
        self._router = router
        self._instruments = instruments
        self._now_us = now_us
        self._retry = retry
        self._contexts: dict[tuple[int, str], dict[RequestContext, None]] = {}
        """Requests for a partition's leader, by partition and by the peer that they were sent to."""
        self._local: dict[str, dict[RequestContext, None]] = {}
        """Local reads, by the peer that they were sent to."""
        self._loads: dict[str, _PeerLoad] = {}

    def send(self, context: RequestContext, decision: Forward) -> None:
        """Send a request for the peer to serve or relay. Rejects it if the peer cannot respond in time."""
        peer = decision.node_id
        left_ms = (context.deadline_us - self._now_us()) // 1000
        left_ms -= min(left_ms // ANSWER_SHARE, ANSWER_MS_MAX)
        if left_ms <= 0:
            self._instruments.refused(context.expire())
            return
        load = self._loads.get(peer)
        if load is None:
            load = self._loads[peer] = _PeerLoad()
        wait_us = 0 if context.waits else load.rate.wait_us(load.in_flight)
        if load.in_flight >= FORWARDED_MAX or wait_us > left_ms * 500:
            error = _too_many(context, peer, load.in_flight)
            self._instruments.refused(context.refuse(error))
            return
        if not context.waits:  # a long poll is neither load nor a measure of speed
            load.in_flight += 1
        context.is_sent = True
        self._instruments.forwarded()
        if context.local:
            self._local.setdefault(peer, {})[context] = None
        else:
            self._contexts.setdefault((context.partition, peer), {})[context] = None
        self._peers.request(
            peer,
            _as_forwarded(context, decision),
            left_ms,
            partial(self._answered, context, decision),
        )

    def take_back(self) -> list[RequestContext]:
        """Remove and return the requests whose route has changed. The appends among them are now in
        doubt."""
        contexts: list[RequestContext] = []
        for key in list(self._contexts):
            partition, peer = key
            decision = self._router.route(partition)
            if decision is HERE or (isinstance(decision, Forward) and decision.node_id != peer):
                contexts += self._contexts.pop(key)
        for peer in [peer for peer in self._local if not self._router.may_answer(peer)]:
            contexts += self._local.pop(peer)
        for context in contexts:
            context.attempt_lost()
        return contexts

    def _answered(
        self, context: RequestContext, decision: Forward, result: Result | AllsourceError
    ) -> None:
        if not context.waits:
            load = self._loads[decision.node_id]
            load.in_flight -= 1
            load.rate.served(1, load.in_flight, self._now_us())
        is_current = self._forget(context, decision.node_id)
        if not isinstance(result, AllsourceError):
            context.finish(result)  # a success counts even if the request was taken back
        elif not is_current:
            return  # another attempt is in flight and will respond
        elif isinstance(result, OutcomeUnknown):
            context.attempt_lost()
            self._retry(context)
        elif type(result) in _TRY_ANOTHER and not (context.waits and type(result) is Unavailable):
            context.is_sent = False
            if decision.passes_on:
                self._router.could_not_pass_on(context.partition, decision.node_id)
            self._retry(context)
        elif isinstance(answer := context.refuse(result), OutcomeUnknown):
            self._instruments.refused(answer)  # the peer has counted any other rejection

    def _forget(self, context: RequestContext, peer: str) -> bool:
        """Stop tracking a request that the peer has answered. False if it had been taken back."""
        if context.local:
            return _remove(self._local, peer, context)
        return _remove(self._contexts, (context.partition, peer), context)


def _as_forwarded(context: RequestContext, decision: Forward) -> Request:
    """The request as it is sent to the peer."""
    request = PassOn(context.request) if decision.passes_on else context.request
    return OnBehalf(context.user, request) if context.user else request


class _PeerLoad:
    """The number of requests in flight to one peer, and the peer's service rate."""

    __slots__ = ("in_flight", "rate")

    def __init__(self) -> None:
        self.in_flight = 0
        self.rate = ServiceRate()


def _remove[K](table: dict[K, dict[RequestContext, None]], key: K, context: RequestContext) -> bool:
    """Remove the request from the table, and return whether it was there."""
    contexts = table.get(key)
    if contexts is None or context not in contexts:
        return False
    del contexts[context]
    if not contexts:
        del table[key]
    return True


def _too_many(context: RequestContext, peer: str, in_flight: int) -> Overloaded:
    return Overloaded(
        f"{in_flight} requests are in flight to node {peer}, too many for it to respond within this "
        "request's timeout; the request was not sent, retry later or raise the timeout",
        partition=context.partition,
        node=peer,
    )
