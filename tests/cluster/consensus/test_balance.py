"""When a leader transfers its leadership, and which leaderships a node asks for (rule 36)."""

import pytest

from allsource.cluster.consensus.balance import (
    RETURN_SUSPICIONS,
    STAY_BEATS,
    STAY_SUSPICIONS_MAX,
    Balance,
)
from allsource.cluster.consensus.messages import GroupStatus, Heartbeat
from allsource.cluster.membership.registry import NodeRegistry, Readiness
from tests.cluster.consensus.bench import SECOND, Bench

MEMBERS = ("b", "a", "c")
"""The preferred leader of partition 0 is b; `Bench` is node a."""


class Node:
    """Node a: its group of partition 0, its registry, and the heartbeats that it received."""

    def __init__(self, *, leads: bool) -> None:
        self.bench = Bench()
        self.registry = NodeRegistry(1, 3, members=MEMBERS)
        config = self.bench.node.config
        self.balance = Balance("a", {0: self.bench.group}, self.registry, config)
        self.shortest = STAY_BEATS * config.heartbeat_us
        self.suspicion = config.suspicion_us
        for peer in ("b", "c"):
            self.balance.peer_up(peer, 0)
        if leads:
            self.bench.elect()
            self.bench.accept("b")
            self.balance.leads(0, 0)

    def beat(self, peer: str, *, wants: bool = False, hears: tuple[str, ...] = ("a", "b", "c")) -> None:
        self.balance.beat(peer, Heartbeat(1, [GroupStatus(0, 1, "", 0, 0, wants)], hears=hears))

    def successor(self, now: int) -> str | None:
        return self.balance.successor(self.bench.group, now)

    def wants(self, now: int = SECOND) -> bool:
        return self.balance.wants(self.bench.group, now)


def test_leadership_moves_to_the_preferred_leader_only_with_its_consent() -> None:
    node = Node(leads=True)
    assert node.successor(SECOND) is None
    node.beat("b", wants=True)
    assert node.successor(SECOND) == "b"
    node.beat("b", wants=False)
    assert node.successor(SECOND) is None


def test_a_request_from_a_node_other_than_the_preferred_leader_is_ignored() -> None:
    node = Node(leads=True)
    node.beat("c", wants=True)
    assert node.successor(SECOND) is None


def test_a_returning_node_gets_no_leadership_until_its_data_connection_works() -> None:
    """After a network partition, heartbeats may arrive long before entries and votes. A transfer would
    block all writes."""
    node = Node(leads=True)
    node.beat("b", wants=True)
    node.bench.group.peer_reachable("b", SECOND)
    assert node.successor(SECOND) is None
    node.bench.accept("b")
    assert node.successor(SECOND) == "b"


def test_a_peers_request_for_leadership_is_forgotten_when_it_goes_down() -> None:
    node = Node(leads=True)
    node.beat("b", wants=True)
    node.balance.peer_down("b")
    node.balance.peer_up("b", SECOND)
    assert node.successor(2 * SECOND) is None


def test_the_hold_time_doubles_up_to_a_limit_when_a_leadership_returns_soon() -> None:
    node = Node(leads=True)
    node.beat("b", wants=True)
    now, stay, limit = SECOND, node.shortest, STAY_SUSPICIONS_MAX * node.suspicion
    for _ in range(10):
        node.balance.given(0, now)
        now += 1_000
        node.balance.leads(0, now)
        stay = min(2 * stay, limit)
        assert node.successor(now + stay - 1) is None
        now += stay
        assert node.successor(now) == "b"
    assert stay == limit
    node.balance.given(0, now)
    now += RETURN_SUSPICIONS * node.suspicion
    node.balance.leads(0, now)
    assert node.successor(now + node.shortest) == "b", "it came back for another reason"


def test_a_failed_transfer_is_not_retried_immediately() -> None:
    node = Node(leads=True)
    node.beat("b", wants=True)
    node.balance.given(0, SECOND)
    tried_out = SECOND + node.suspicion
    assert node.successor(tried_out) is None
    assert node.successor(tried_out + 2 * node.shortest) == "b"


@pytest.mark.parametrize("readiness", [Readiness.WILLING, Readiness.YIELDS])
def test_a_node_that_stays_does_not_transfer_to_an_unwilling_peer(readiness: Readiness) -> None:
    node = Node(leads=True)
    node.registry.set_node_readiness("a", readiness)
    assert node.successor(SECOND) is None


def test_a_leaving_node_transfers_to_the_follower_with_the_longest_log() -> None:
    """The transfer is immediate and needs no consent. Between equal logs, a node that wants the leadership
    wins."""
    node = Node(leads=True)
    node.registry.set_node_readiness("a", Readiness.LEAVES)
    assert node.successor(0) == "b", "c has acknowledged nothing"
    node.bench.accept("c")
    assert node.successor(0) == "b"
    node.beat("c", wants=True)
    assert node.successor(0) == "c"
    node.registry.set_node_health("b", False)
    node.registry.set_node_health("c", False)
    assert node.successor(0) is None


@pytest.mark.parametrize(
    ("hears", "wants"), [((("a",), ()), True), (((), ("a",)), True), (((), ()), False)]
)
def test_a_node_wants_to_lead_only_if_a_majority_hears_it(
    hears: tuple[tuple[str, ...], tuple[str, ...]], wants: bool
) -> None:
    node = Node(leads=False)
    node.registry.set_node_health("b", False)  # then a is the preferred leader
    node.beat("b", hears=hears[0])
    node.beat("c", hears=hears[1])
    assert node.wants() is wants


def test_a_node_that_cannot_reach_a_majority_does_not_want_to_lead() -> None:
    """Heartbeats arrive in both directions, but its data messages do not."""
    node = Node(leads=False)
    node.registry.set_node_health("b", False)
    node.beat("c")
    assert node.wants()
    node.registry.set_node_reached("c", False)
    assert not node.wants()


def test_a_node_that_could_not_replicate_does_not_want_to_lead() -> None:
    node = Node(leads=False)
    node.registry.set_node_health("b", False)
    node.beat("c")
    assert node.wants()
    for suspicions in (2, 16, 128, 128):
        node.bench.group._candidacy.failed_to_replicate(0)
        assert not node.wants(suspicions * node.suspicion - 1)
        assert node.wants(suspicions * node.suspicion)


def test_a_node_wants_nothing_if_it_is_not_preferred_or_already_leads() -> None:
    idle, leader = Node(leads=False), Node(leads=True)
    for node in (idle, leader):
        node.beat("b")
        node.beat("c")
    leader.registry.set_node_health("b", False)
    assert not idle.wants()
    assert not leader.wants()
