"""Link health: echoes, the delays that they tolerate, and when a connection is renewed."""

from __future__ import annotations

from itertools import pairwise

import pytest

from allsource.cluster.consensus.link_health import LinkHealth, Traffic
from allsource.cluster.consensus.messages import Append, Echo, EchoReply, Message
from allsource.cluster.consensus.validation import ProtocolViolation
from tests.cluster.consensus.lab import core_of, entry
from tests.simulation.disk import SimDisk

SUSPICION = 400_000
HALF, QUARTER = SUSPICION // 2, SUSPICION // 4
MEBIBYTE = 1 << 20


@pytest.fixture
def lanes() -> LinkHealth:
    found = LinkHealth(("b", "c"), SUSPICION, 1 << 32)
    for peer in ("b", "c"):
        found.connected(peer, 0)
    return found


def carries(lanes: LinkHealth, now: int, inflight_bytes: int = 0) -> bool:
    return lanes.carries("b", inflight_bytes, now)


def test_an_active_link_gets_no_echo(lanes: LinkHealth) -> None:
    for now in range(0, 10 * SUSPICION, QUARTER):
        lanes.moved("b", now)
        assert lanes.echo_due("b", now + QUARTER) is None
        assert carries(lanes, now + QUARTER)


def test_an_idle_link_gets_two_echoes_per_suspicion_timeout(lanes: LinkHealth) -> None:
    asked = 0
    for now in range(0, 100 * SUSPICION, 10_000):
        number = lanes.echo_due("b", now)
        if number is not None:
            asked += 1
            assert lanes.echoed("b", number, now)
        assert carries(lanes, now)
    assert asked == 199


def test_a_silent_link_gets_another_echo_and_is_then_declared_dead(lanes: LinkHealth) -> None:
    numbers = [lanes.echo_due("b", now) for now in range(0, SUSPICION + HALF, 10_000)]
    assert [n for n in numbers if n is not None] == [(1 << 32) + i for i in range(1, 5)]
    assert carries(lanes, SUSPICION + HALF - 1)
    assert not carries(lanes, SUSPICION + HALF)
    assert lanes.carries("c", 0, SUSPICION + HALF), "each peer for itself"
    lanes.moved("b", SUSPICION + HALF)
    assert carries(lanes, SUSPICION + HALF), "whatever arrives there shows that it carries"


def test_a_reply_to_any_pending_echo_counts_and_a_stale_one_does_not(lanes: LinkHealth) -> None:
    old = lanes.echo_due("b", HALF)
    assert old is not None
    assert lanes.echoed("b", old, HALF)
    assert not lanes.echoed("b", old, HALF), "it comes twice"
    first = lanes.echo_due("b", 2 * HALF)
    again = lanes.echo_due("b", 2 * HALF + QUARTER)
    assert first is not None
    assert again == first + 1
    late = 2 * HALF + SUSPICION
    assert not lanes.echoed("b", old, late)
    assert not carries(lanes, late)
    assert lanes.echoed("b", first, late)
    assert carries(lanes, late)


def test_the_echo_timeout_allows_for_a_slow_link(lanes: LinkHealth) -> None:
    lanes.echo_due("b", HALF)
    dead = HALF + SUSPICION
    assert not carries(lanes, dead)
    assert carries(lanes, dead, 4 * MEBIBYTE), "under way before the echo"
    lanes.received("b", 4 * MEBIBYTE)
    assert carries(lanes, dead + 999_999), "the answer comes behind what the peer sends"
    assert not carries(lanes, dead + 1_000_000)
    lanes.traffic("b", Traffic(0, 8 * MEBIBYTE), dead)
    lanes.traffic("b", Traffic(0, 64 * MEBIBYTE), dead)
    assert carries(lanes, dead + 2_999_999), "what comes behind the echo does not hold it up"
    assert not carries(lanes, dead + 3_000_000)
    lanes.traffic("b", Traffic(0, 8 * MEBIBYTE, 4 * MEBIBYTE), dead)
    assert carries(lanes, dead + 3_999_999), "one large entry may take longer than the suspicion time"
    assert not carries(lanes, dead + 4_000_000)


def test_responses_prove_that_their_connection_works(lanes: LinkHealth) -> None:
    lanes.echo_due("b", HALF)
    lanes.traffic("b", Traffic(1, 0), HALF + SUSPICION)
    assert carries(lanes, HALF + SUSPICION)
    assert lanes.echo_due("b", HALF + SUSPICION + HALF - 1) is None
    lanes.echo_due("b", 2 * SUSPICION)
    lanes.traffic("b", Traffic(1, 0), 3 * SUSPICION)
    assert not carries(lanes, 3 * SUSPICION), "none came since"


def test_a_local_pause_does_not_count_against_a_link(lanes: LinkHealth) -> None:
    lanes.echo_due("b", HALF)
    lanes.discount_pause(10 * SUSPICION, 11 * SUSPICION)
    assert carries(lanes, 11 * SUSPICION)
    assert not carries(lanes, 12 * SUSPICION)


def test_a_new_connection_has_no_pending_echo(lanes: LinkHealth) -> None:
    lanes.echo_due("b", HALF)
    lanes.connected("b", 2 * SUSPICION)
    assert carries(lanes, 2 * SUSPICION)
    assert lanes.echo_due("b", 2 * SUSPICION + HALF - 1) is None


def test_a_link_is_renewed_immediately_and_then_with_backoff(lanes: LinkHealth) -> None:
    times = [n for n in range(100 * 4) if lanes.renewal_due("b", n * QUARTER)]
    assert times[0] == 0
    assert [later - one for one, later in pairwise(times)] == [4, 8, 16, 32, *[64] * 5]
    calm = (times[-1] + 64 * 4) * QUARTER
    assert lanes.renewal_due("b", calm)
    assert lanes.renewal_due("b", calm + SUSPICION), "after a calm time the waits are short again"


# -- the node


class Node:
    """Node a of three, with one partition that it does not lead."""

    def __init__(self) -> None:
        self.now = 0
        self.core = core_of(SimDisk([0]), incarnation=3)
        for peer in ("b", "c"):
            self.core.peer_connected(peer, 0)
        self.renewed: list[str] = []
        self.turn()

    def turn(self) -> list[tuple[str, Message]]:
        """Return all outgoing messages."""
        sent: list[tuple[str, Message]] = []
        while (ready := self.core.ready()) is not None:
            sent += [(peer, message) for peer, messages in ready.send.items() for message in messages]
            self.renewed += ready.renew
        return sent

    def live(self, microseconds: int) -> list[tuple[str, Message]]:
        """Advance the time while the peers keep sending heartbeats."""
        sent = []
        for _ in range(microseconds // 50_000):
            self.now += 50_000
            for peer in ("b", "c"):
                self.core.detector.heard(peer, self.now)
            self.core.tick(self.now)
            sent += self.turn()
        return sent


def echoes(sent: list[tuple[str, Message]]) -> list[tuple[str, int]]:
    return [(peer, message.number) for peer, message in sent if isinstance(message, Echo)]


def test_a_node_probes_silent_peers_and_renews_their_connections() -> None:
    node = Node()
    asked = echoes(node.live(400_000))
    assert asked == [("b", (3 << 32) + 1), ("c", (3 << 32) + 2)]
    node.core.receive("b", [EchoReply((3 << 32) + 1)], node.now)
    node.live(300_000)
    node.core.receive("b", [EchoReply(node.core._links.newest)], node.now)
    node.live(200_000)
    assert node.core.registry.is_reached("b")
    assert not node.core.registry.is_reached("c")
    assert node.renewed == ["c"]
    node.core.receive("c", [EchoReply(node.core._links.newest)], node.now)
    assert node.core.registry.is_reached("c")


def test_a_flood_of_echoes_gets_one_reply_per_iteration() -> None:
    node = Node()
    node.core.receive("b", [Echo(number) for number in range(5000, 0, -1)], 0)
    node.core.receive("c", [Echo(7)], 0)
    replies = [(peer, m.number) for peer, m in node.turn() if isinstance(m, EchoReply)]
    assert replies == [("b", 5000), ("c", 7)]
    assert not node.turn()


def test_a_reply_to_an_unsent_echo_is_a_protocol_violation() -> None:
    node = Node()
    node.live(300_000)
    newest = node.core._links.newest
    node.core.receive("b", [EchoReply(newest), EchoReply(2 << 32)], node.now)
    with pytest.raises(ProtocolViolation, match=f"echo {newest + 1}\\b"):
        node.core.receive("b", [EchoReply(newest + 1)], node.now)


def test_received_bytes_count_only_while_an_echo_is_pending() -> None:
    node = Node()
    bulk: list[Message] = [Append(7, 1, 1, 1, 0, [entry(2, 1)])]
    node.core.receive("b", bulk, 0)
    assert node.core._links._links["b"].received_bytes == 0
    node.live(300_000)
    node.core.receive("b", bulk, node.now)
    assert node.core._links._links["b"].received_bytes == len(entry(2, 1).record)
