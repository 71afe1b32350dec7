"""The estimates of the sampler, its cost, and the findings."""

from typing import Any

import msgspec
import pytest

from allsource.cli.nodes.top import lines_of
from allsource.cluster.membership.health import assessed
from allsource.cluster.protocol.requests import ChunkSlice, Pong, ReadStream, StreamPage
from allsource.node.load.findings import findings_in
from allsource.node.load.report import ClusterLoad, LoadRates, LoadRow, NodeLoad, merged
from allsource.node.load.sampler import SAMPLES_MAX, RequestSampler
from allsource.storage.model.chunks import Chunk
from allsource.storage.model.errors import InvalidRequest
from tests.seeds import draw_seed
from tests.support.status import status_of


class Port:
    """Uses a sampler as a port does, in virtual time."""

    def __init__(self) -> None:
        self.now = 0
        self.sampler = RequestSampler(8, lambda: self.now, draw_seed())
        self.sampled: list[object] = []

    def read(self, user: str, stream: str, outcome: Any = None, client: str = "job") -> None:
        self.sampler.skips -= 1
        if self.sampler.skips < 0:
            reply = self.sampler.sampled(user, client, "::1", ReadStream(stream), self.sampled.append)
            reply(outcome or Pong())

    def wait(self, seconds: int) -> None:
        self.now += seconds * 1_000_000
        self.sampler.begin_period()

    def report(self, **figures: Any) -> ClusterLoad:
        return merged([self.sampler.report(NodeLoad("n1", **figures))], {}, 10)


def test_the_estimates_hold_for_a_cycle_of_requests_and_end_after_a_minute() -> None:
    port = Port()
    for second in range(60):
        for number in range(500):
            port.read("quiet", f"order-{second}-{number}")
            for _ in range(3):
                port.read("noisy", "hot")
        port.wait(1)
    load = port.report()
    assert len(port.sampled) < 60 * 20
    assert load.per_s.requests == pytest.approx(2000, rel=0.15)
    assert (load.users[0].user, load.streams[0].stream) == ("noisy", "hot")
    assert load.users[0].share == load.streams[0].share == pytest.approx(0.75, abs=0.08)
    assert [finding.split()[1] for finding in findings_in(load, {})] == ["noisy", "job", "hot"]
    assert "hot" not in str(findings_in(load.without_stream_names(), {}))
    port.wait(60)
    assert port.report().users == []


def test_few_long_reads_outweigh_many_short_ones() -> None:
    port, piece = Port(), ChunkSlice("ledger", 1, 1, 0, 0, 0, 1, Chunk(2, 200, 0, b""))
    port.read("report", "ledger", StreamPage("ledger", 0, 1000, 0, 0, 0, True, (piece,) * 1000))
    for _ in range(7):
        port.read("shop", "order-1")
    first = port.report().users[0]
    assert first.user == "report"
    assert (first.per_s.events_read, first.per_s.bytes) == pytest.approx((1000, 100_000), rel=0.07)


def test_a_hundred_times_the_requests_take_about_twice_the_samples() -> None:
    few, many = Port(), Port()
    for port, count in ((few, 1000), (many, 100_000)):
        for _ in range(count):
            port.read("shop", "order-1")
    assert len(many.sampled) < min(3 * len(few.sampled), SAMPLES_MAX // 30)


def test_names_are_bounded_and_cannot_control_a_terminal() -> None:
    port = Port()
    port.read("shop", "s" * 100_000, InvalidRequest("too long"), client="\x1b[2J\udc80" + "c" * 100_000)
    port.read("shop", "order-\u202e1")
    load = port.report()
    assert load.per_s.errors == 1
    assert [row.stream for row in load.streams] == ["order-\u202e1"]
    lines = list(lines_of(msgspec.json.decode(msgspec.json.encode(load)), 5))
    assert all(line.isprintable() and len(line) < 200 for line in lines)


@pytest.mark.parametrize(
    ("figures", "expected"),
    [
        ({"sync_p50_ms": 1, "sync_now_ms": 60}, "slow disk"),
        ({"round_trips_ms": {"n2": 1, "n3": 90}}, "n1 and n3"),
        ({"loop_load": 0.95}, "busy"),
        ({"loop_delay_ms": 80, "sync_now_ms": 200, "round_trips_ms": {"n2": 200}}, "lacks CPU time"),
    ],
)
def test_each_fault_of_a_node_has_one_finding(figures: dict[str, Any], expected: str) -> None:
    [finding] = findings_in(Port().report(**figures), {})
    assert expected in finding


@pytest.mark.parametrize(
    ("observed", "sync_ms"),
    [({"yields": True}, 1), ({"yields": True, "outage": True}, 30_000), ({"disk_hangs": True}, 30_000)],
)
def test_the_finding_about_a_failed_storage_is_the_state_of_the_node(observed, sync_ms) -> None:
    conditions = assessed(status_of(1, {"n1": observed})).nodes[0].conditions
    findings = findings_in(Port().report(sync_now_ms=sync_ms), {"n1": conditions})
    assert findings == [f"{conditions[1].reason}."]


def test_unnamed_clients_of_one_user_do_not_stand_for_their_whole_address() -> None:
    row = LoadRow(user="shop", client="", address="::1", share=0.7, per_s=LoadRates(70))
    load = ClusterLoad([], LoadRates(100), [], [], [row], [], [])
    assert findings_in(load, {}) == ["An unnamed client of shop at ::1 causes 70% of the load."]
