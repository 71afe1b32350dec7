"""Requests forwarded to a peer: when they are withdrawn, and which responses reach the caller."""

from typing import Any

import pytest

from allsource.cluster.membership.router import Decision, Forward
from allsource.cluster.protocol.requests import PartitionPage, ReadPartition, Request
from allsource.node.observe import metrics as names
from allsource.node.observe.instruments import Instruments
from allsource.node.observe.metrics import LockFreeMetrics
from allsource.node.requests.context import ReadContext
from allsource.node.requests.routing.forwarding import Forwarding
from allsource.storage.model.errors import NoOwner, Unavailable

NO_NEWS = Unavailable("no news")
PAGE = PartitionPage(0, 0, 1, True, ())


class Cluster:
    """Peers that respond when the test says so, and a router that sends everything to `n2`."""

    def __init__(self) -> None:
        self.replies: list[Any] = []
        self.silent: set[str] = set()

    def request(self, peer: str, request: Request, timeout_ms: int, reply: Any) -> None:
        self.replies.append(reply)

    def route(self, partition: int) -> Decision:
        return Forward("n2")

    def may_answer(self, peer: str) -> bool:
        return peer not in self.silent

    def could_not_pass_on(self, partition: int, peer: str) -> None:
        raise AssertionError("nobody was asked to")


class Node:
    """Records the requests that a node has forwarded, and those that it must retry."""

    def __init__(self) -> None:
        self.cluster = Cluster()
        self.retried: list[ReadContext] = []
        self.metrics = LockFreeMetrics()
        self.forwarding = Forwarding(
            self.cluster, self.cluster, Instruments(self.metrics), lambda: 0, self.retried.append
        )

    def ask(self, *, waits: bool, within_us: int = 30_000_000) -> tuple[ReadContext, list[Any]]:
        answers: list[Any] = []
        request = ReadPartition(0, local=True, waits=waits)
        context = ReadContext(request, 0, 0, within_us, False, answers.append)
        self.forwarding.send(context, Forward("n2"))
        return context, answers


@pytest.mark.parametrize("waits", [False, True])
def test_local_reads_are_withdrawn_from_a_peer_that_looks_dead(waits: bool) -> None:
    """The peer may be paused: it then closes no connection, and stays silent until the read times out."""
    node = Node()
    context, answers = node.ask(waits=waits)
    assert node.forwarding.take_back() == []
    node.cluster.silent.add("n2")
    assert node.forwarding.take_back() == [context]
    assert node.forwarding.take_back() == []
    (reply,) = node.cluster.replies
    reply(NO_NEWS)  # the peer is alive after all, but the read has gone elsewhere
    assert (node.retried, answers) == ([], [])
    reply(PAGE)
    assert answers == [PAGE]


def test_a_request_too_late_to_forward_is_rejected_and_counted() -> None:
    node = Node()
    _, answers = node.ask(waits=False, within_us=900)
    assert (node.cluster.replies, [type(answer) for answer in answers]) == ([], [NoOwner])
    assert node.metrics.counter(names.REJECTIONS, NoOwner.code) == 1


def test_a_long_poll_is_told_that_a_replica_has_no_new_events_to_offer() -> None:
    node = Node()
    _, follower = node.ask(waits=True)
    reader, answers = node.ask(waits=False)
    for reply in node.cluster.replies:
        reply(NO_NEWS)
    assert (follower, answers, node.retried) == ([NO_NEWS], [], [reader])
