"""Requests that another node has: how many, for how long, and when they are taken back.

A request is taken back when another node is to be asked by now: a peer that was paused or cut off closes no
connection and says nothing. It may have stored an append before it lost the leadership, so the append is in
doubt from then on. Local reads, which others can answer too, are taken back from a peer that looks dead.

A read that waits for news is not tried again when a replica has none to give: who follows events tries
again himself, after ever longer whiles, and thousands may wait for the same partition.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Protocol, TypeVar

from allsource.cluster.membership.router import HERE, Decision, Forward
from allsource.cluster.protocol.requests import OnBehalf, PassOn, Request, Result
from allsource.node.observe.instruments import Instruments
from allsource.node.requests.context import RequestContext
from allsource.node.requests.write.service_rate import ServiceRate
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
"""Requests under way to one peer. Beyond it, or beyond what the peer answers in half of the time that a
request has, it is refused here: what is sent and not answered in time ends as unknown."""
ANSWER_SHARE = 10
ANSWER_MS_MAX = 500
"""A peer gets a tenth less time than is left, at most half a second: it knows what became of the request,
and its answer must be here before this node has to say that it does not know."""

_K = TypeVar("_K")

_TRY_ANOTHER = frozenset((NotOwner, NoOwner, ShuttingDown, Unavailable))
"""Answers of a peer (or, the last one, of the link to it) that say no more than "not here, not now"."""


class Peers(Protocol):
    """The part of `PeerLinks` that forwarding needs."""

    def request(
        self,
        peer: str,
        request: Request,
        timeout_ms: int,
        reply: Callable[[Result | AllsourceError], None],
    ) -> None: ...


class Router(Protocol):
    """The part of `RequestRouter` that forwarding asks, and tells."""

    def route(self, partition: int) -> Decision: ...

    def may_answer(self, peer: str) -> bool: ...

    def could_not_pass_on(self, partition: int, peer: str) -> None: ...


class Forwarding:
    """See the module's page. `retry` is given tickets whose attempt has ended without an answer."""

    def __init__(
        self,
        peers: Peers,
        router: Router,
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
        """Requests for a partition's leader, by partition and the peer that has them."""
        self._local: dict[str, dict[RequestContext, None]] = {}
        """Local reads, by the peer that has them."""
        self._ways: dict[str, _Way] = {}

    def send(self, context: RequestContext, decision: Forward) -> None:
        """Have that peer serve it, or pass it on; refuse it if the peer has too many to answer in time."""
        peer = decision.node_id
        left_ms = (context.deadline_us - self._now_us()) // 1000
        left_ms -= min(left_ms // ANSWER_SHARE, ANSWER_MS_MAX)
        if left_ms <= 0:
            self._instruments.refused(context.expire())
            return
        way = self._ways.get(peer)
        if way is None:
            way = self._ways[peer] = _Way()
        wait_us = 0 if context.waits else way.pace.wait_us(way.under_way)
        if way.under_way >= FORWARDED_MAX or wait_us > left_ms * 500:
            error = _too_many(context, peer, way.under_way)
            self._instruments.refused(context.refuse(error))
            return
        if not context.waits:  # that is no work for the peer, and says nothing of how fast it answers
            way.under_way += 1
        context.out = True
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
        """The requests for which another node is to be asked by now; they are in doubt."""
        found: list[RequestContext] = []
        for key in list(self._contexts):
            partition, peer = key
            decision = self._router.route(partition)
            if decision is HERE or (isinstance(decision, Forward) and decision.node_id != peer):
                found += self._contexts.pop(key)
        for peer in [peer for peer in self._local if not self._router.may_answer(peer)]:
            found += self._local.pop(peer)
        for context in found:
            context.lost()
        return found

    def _answered(
        self, context: RequestContext, decision: Forward, result: Result | AllsourceError
    ) -> None:
        if not context.waits:
            way = self._ways[decision.node_id]
            way.under_way -= 1
            way.pace.served(1, way.under_way, self._now_us())
        waits_for_it = self._forget(context, decision.node_id)
        if not isinstance(result, AllsourceError):
            context.finish(result)  # also from a peer that it was taken back from: done is done
        elif not waits_for_it:
            return  # another attempt is under way and will answer
        elif isinstance(result, OutcomeUnknown):
            context.lost()
            self._retry(context)
        elif type(result) in _TRY_ANOTHER and not (context.waits and type(result) is Unavailable):
            context.out = False
            if decision.passes_on:
                self._router.could_not_pass_on(context.partition, decision.node_id)
            self._retry(context)
        elif isinstance(answer := context.refuse(result), OutcomeUnknown):
            self._instruments.refused(answer)  # a refusal was counted by the peer

    def _forget(self, context: RequestContext, peer: str) -> bool:
        """The peer has answered; False if the ticket had been taken back from it."""
        if context.local:
            return _take_out(self._local, peer, context)
        return _take_out(self._contexts, (context.partition, peer), context)


def _as_forwarded(context: RequestContext, decision: Forward) -> Request:
    """What the peer is asked."""
    request = PassOn(context.request) if decision.passes_on else context.request
    return OnBehalf(context.user, request) if context.user else request


class _Way:
    """What is under way to one peer, and how fast it answers."""

    __slots__ = ("pace", "under_way")

    def __init__(self) -> None:
        self.under_way = 0
        self.pace = ServiceRate()


def _take_out(table: dict[_K, dict[RequestContext, None]], key: _K, context: RequestContext) -> bool:
    """Whether it was there."""
    contexts = table.get(key)
    if contexts is None or context not in contexts:
        return False
    del contexts[context]
    if not contexts:
        del table[key]
    return True


def _too_many(context: RequestContext, peer: str, under_way: int) -> Overloaded:
    return Overloaded(
        f"{under_way} requests are under way to node {peer}, more than it answers in the time that this "
        "one has; it was not sent, try again later or wait longer",
        partition=context.partition,
        node=peer,
    )
