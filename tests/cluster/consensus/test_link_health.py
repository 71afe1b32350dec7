"""Link health: echoes, the delays that they tolerate, and when a connection is renewed."""

from itertools import pairwise

import pytest

from allsource.cluster.consensus.link_health import LinkHealth, Traffic
from allsource.cluster.consensus.messages import Append, Echo, EchoReply, Message
from allsource.cluster.consensus.validation import ProtocolViolation
from tests.cluster.consensus.bench import core_of, entry
from tests.simulation.disk import SimDisk

SUSPICION = 400_000
HALF, QUARTER = SUSPICION // 2, SUSPICION // 4
MEBIBYTE = 1 << 20


@pytest.fixture
def link_health() -> LinkHealth:
    found = LinkHealth(("b", "c"), SUSPICION, 1 << 32)
    for peer in ("b", "c"):
        found.connected(peer, 0)
    return found


def carries(link_health: LinkHealth, now: int, inflight_bytes: int = 0) -> bool:
    return link_health.carries("b", inflight_bytes, now)


def test_a_busy_link_is_measured_and_one_late_or_lost_reply_has_no_effect(link_health: LinkHealth) -> None:
    measured = []
    for count, took in enumerate((70, 9000, None, 70, 150, 150, 150, 2), 1):
        now = count * SUSPICION
        link_health.moved("b", now)
        link_health.ask("b", now)
        ((_, echo),) = link_health.take_echoes()
        if took is not None:
            link_health.echoed("b", echo.number, now + took)
        measured.append(link_health.round_trip_us("b"))
    assert measured == [70, 70, 70, 70, 70, 150, 150, 2]
    assert link_health.round_trip_us("c") == link_health.round_trip_us("no member") == 0


def test_an_active_link_is_not_in_doubt(link_health: LinkHealth) -> None:
    for now in range(0, 10 * SUSPICION, QUARTER):
        link_health.moved("b", now)
        assert link_health.echo_due("b", now + QUARTER) is None
        assert carries(link_health, now + QUARTER)


def test_an_idle_link_gets_two_echoes_per_suspicion_timeout(link_health: LinkHealth) -> None:
    asked = 0
    for now in range(0, 100 * SUSPICION, 10_000):
        number = link_health.echo_due("b", now)
        if number is not None:
            asked += 1
            assert link_health.echoed("b", number, now)
        assert carries(link_health, now)
    assert asked == 199


def test_a_silent_link_gets_another_echo_and_is_then_declared_dead(link_health: LinkHealth) -> None:
    numbers = [link_health.echo_due("b", now) for now in range(0, SUSPICION + HALF, 10_000)]
    assert [n for n in numbers if n is not None] == [(1 << 32) + i for i in range(1, 5)]
    assert carries(link_health, SUSPICION + HALF - 1)
    assert not carries(link_health, SUSPICION + HALF)
    assert link_health.carries("c", 0, SUSPICION + HALF), "each peer for itself"
    link_health.moved("b", SUSPICION + HALF)
    assert carries(link_health, SUSPICION + HALF), "whatever arrives there shows that it carries"


def test_a_reply_to_any_pending_echo_counts_and_a_stale_one_does_not(link_health: LinkHealth) -> None:
    old = link_health.echo_due("b", HALF)
    assert old is not None
    assert link_health.echoed("b", old, HALF)
    assert not link_health.echoed("b", old, HALF), "it comes twice"
    first = link_health.echo_due("b", 2 * HALF)
    again = link_health.echo_due("b", 2 * HALF + QUARTER)
    assert first is not None
    assert again == first + 1
    late = 2 * HALF + SUSPICION
    assert not link_health.echoed("b", old, late)
    assert not carries(link_health, late)
    assert link_health.echoed("b", first, late)
    assert carries(link_health, late)


def test_the_echo_timeout_allows_for_a_slow_link(link_health: LinkHealth) -> None:
    link_health.echo_due("b", HALF)
    dead = HALF + SUSPICION
    assert not carries(link_health, dead)
    assert carries(link_health, dead, 4 * MEBIBYTE), "under way before the echo"
    link_health.received("b", 4 * MEBIBYTE)
    assert carries(link_health, dead + 999_999), "the answer comes behind what the peer sends"
    assert not carries(link_health, dead + 1_000_000)
    link_health.traffic("b", Traffic(0, 8 * MEBIBYTE), dead)
    link_health.traffic("b", Traffic(0, 64 * MEBIBYTE), dead)
    assert carries(link_health, dead + 2_999_999), "what comes behind the echo does not hold it up"
    assert not carries(link_health, dead + 3_000_000)
    link_health.traffic("b", Traffic(0, 8 * MEBIBYTE, 4 * MEBIBYTE), dead)
    assert carries(link_health, dead + 3_999_999), "one large entry may take longer than the suspicion time"
    assert not carries(link_health, dead + 4_000_000)


def test_responses_prove_that_their_connection_works(link_health: LinkHealth) -> None:
    link_health.echo_due("b", HALF)
    link_health.traffic("b", Traffic(1, 0), HALF + SUSPICION)
    assert carries(link_health, HALF + SUSPICION)
    assert link_health.echo_due("b", HALF + SUSPICION + HALF - 1) is None
    link_health.echo_due("b", 2 * SUSPICION)
    link_health.traffic("b", Traffic(1, 0), 3 * SUSPICION)
    assert not carries(link_health, 3 * SUSPICION), "none came since"


def test_a_local_pause_does_not_count_against_a_link(link_health: LinkHealth) -> None:
    link_health.echo_due("b", HALF)
    link_health.discount_pause(10 * SUSPICION, 11 * SUSPICION)
    assert carries(link_health, 11 * SUSPICION)
    assert not carries(link_health, 12 * SUSPICION)


def test_a_new_connection_has_no_pending_echo(link_health: LinkHealth) -> None:
    link_health.echo_due("b", HALF)
    link_health.connected("b", 2 * SUSPICION)
    assert carries(link_health, 2 * SUSPICION)
    assert link_health.echo_due("b", 2 * SUSPICION + HALF - 1) is None


def test_a_link_is_renewed_immediately_and_then_with_backoff(link_health: LinkHealth) -> None:
    times = [n for n in range(100 * 4) if link_health.renewal_due("b", n * QUARTER)]
    assert times[0] == 0
    assert [later - one for one, later in pairwise(times)] == [4, 8, 16, 32, *[64] * 5]
    calm = (times[-1] + 64 * 4) * QUARTER
    assert link_health.renewal_due("b", calm)
    assert link_health.renewal_due("b", calm + SUSPICION), "after a calm time the waits are short again"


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
                self.core.detector.record_contact(peer, self.now)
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
