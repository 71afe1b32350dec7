"""When the client refreshes the cluster map, and which nodes it considers silent. Uses no network."""

import asyncio
from typing import Any

import pytest

from allsource.client.calls import Call
from allsource.client.cluster_map import LeaderCache, Routes
from allsource.client.monitor import DEAD_S, QUIET_S, SILENT_S, ClusterMonitor
from allsource.cluster.protocol.requests import ClusterView, DescribeCluster, Ping, Pong, Request
from allsource.storage.model.errors import Unavailable


class FakeConnection:
    def __init__(self, node_id: str) -> None:
        self.node_id = node_id
        self.silence = 0.0
        self.quiet = 0.0
        self.round_trip_s = 0.0
        self.pending: dict[int, Call] = {}
        self.closed_because: Exception | None = None

    def silence_s(self, now: float) -> float:
        return self.silence

    def quiet_s(self, now: float) -> float:
        return self.quiet

    def drop(self, error: Exception) -> None:
        self.closed_because = error


class FakeDispatcher:
    """A fake dispatcher that records requests; the test supplies the responses."""

    def __init__(self) -> None:
        self.asked: list[tuple[str, Call]] = []
        self.left = 0
        """How often the monitor asked to move calls away from silent nodes."""
        self.views: list[ClusterView] = []

    def call_node(self, connection: Any, request: Request, timeout_s: float) -> Call:
        call = call_of(request)
        self.asked.append((connection.node_id, call))
        return call

    def leave_silent(self) -> None:
        self.left += 1

    def learn_view(self, view: ClusterView) -> None:
        self.views.append(view)


def call_of(request: Request) -> Call:
    return Call(1, request, 0, False, 0, 0.0, asyncio.get_running_loop().create_future())


class Harness:
    def __init__(self) -> None:
        self.map = LeaderCache()
        self.routes = Routes(self.map)
        self.dispatcher = FakeDispatcher()
        self.nodes = {name: FakeConnection(name) for name in ("n1", "n2", "n3")}
        self.routes.open.update(self.nodes)  # type: ignore[arg-type]
        self.own("n1")
        self.watch = ClusterMonitor(self.routes, self.dispatcher)

    def own(self, owner: str | None) -> None:
        self.map.owners = [owner] * 32
        self.map.replicas = [("n1", "n2", "n3")] * 32
        self.routes.relink()

    async def answer(self, *, error: bool = False) -> None:
        """Respond to the last request."""
        _, call = self.dispatcher.asked[-1]
        if error:
            call.future.set_exception(Unavailable("no"))
        else:
            call.future.set_result(ClusterView({}))
        await asyncio.sleep(0)

    def asks(self, now: float) -> int:
        """The number of requests that a tick at `now` causes."""
        before = len(self.dispatcher.asked)
        self.watch.tick(now)
        return len(self.dispatcher.asked) - before


@pytest.fixture
async def harness() -> Harness:
    return Harness()


@pytest.mark.parametrize("waits", [False, True])
async def test_the_map_is_refreshed_every_two_seconds(harness: Harness, waits: bool) -> None:
    """This applies while calls are made, including calls that complete between two ticks."""
    if waits:
        harness.nodes["n1"].pending[1] = call_of(DescribeCluster())
    assert harness.asks(100.0) == 1
    assert harness.asks(100.1) == 0, "one question at a time"
    await harness.answer()
    assert len(harness.dispatcher.views) == 1
    harness.watch.is_used = not waits
    assert [harness.asks(now) for now in (100.2, 101.0, 101.9)] == [0, 0, 0]
    assert harness.asks(102.1) == 1


async def test_the_map_is_refreshed_rarely_while_only_long_polls_are_in_flight(harness: Harness) -> None:
    assert harness.asks(100.0) == 1
    await harness.answer()
    assert [harness.asks(now) for now in (102.1, 110.0, 129.9)] == [0, 0, 0]
    assert harness.asks(130.1) == 1


async def test_a_quiet_node_is_probed(harness: Harness) -> None:
    harness.asks(100.0)
    await harness.answer()
    harness.nodes["n2"].quiet = QUIET_S - 0.1
    assert harness.asks(100.5) == 0
    harness.nodes["n2"].quiet = QUIET_S + 0.1
    assert harness.asks(100.7) == 1
    node_id, call = harness.dispatcher.asked[-1]
    assert (node_id, call.request) == ("n2", Ping())
    assert harness.asks(100.8) == 0, "one question at a time"
    call.future.set_result(Pong())
    await asyncio.sleep(0)
    assert harness.asks(100.9) == 1
    harness.dispatcher.asked[-1][1].future.set_exception(Unavailable("no"))
    await asyncio.sleep(0)


@pytest.mark.parametrize("error", [False, True])
async def test_the_map_is_refreshed_sooner_while_it_is_incomplete(harness: Harness, error: bool) -> None:
    harness.own("n1" if error else None)
    assert harness.asks(100.0) == 1
    await harness.answer(error=error)
    assert harness.asks(100.01) == 0
    assert harness.asks(100.1) == 1


async def test_a_change_triggers_a_prompt_but_rate_limited_refresh(harness: Harness) -> None:
    harness.asks(100.0)
    await harness.answer()
    harness.watch.refresh_soon()
    harness.watch.refresh_soon()
    assert harness.asks(100.01) == 0
    assert harness.asks(100.06) == 1
    await harness.answer()
    assert harness.asks(100.2) == 0


async def test_a_silent_node_is_probed_and_the_other_nodes_are_asked_about_it(harness: Harness) -> None:
    harness.asks(100.0)
    await harness.answer()
    harness.nodes["n1"].silence = SILENT_S + 0.01
    assert harness.asks(100.3) == 2
    assert [node for node, _ in harness.dispatcher.asked][-2] == "n1"
    assert harness.dispatcher.asked[-1][0] != "n1"
    assert harness.routes.silent == {"n1"}
    assert harness.nodes["n1"] not in harness.routes.replicas[0]
    await harness.answer()
    assert harness.asks(100.4) == 1, "the others are asked again, as long as it is silent"
    assert harness.dispatcher.asked[-1][0] != "n1"


async def test_calls_are_moved_off_a_silent_node_on_every_tick_until_it_responds(harness: Harness) -> None:
    """A call that cannot move at first, because its leader is not connected, can move later."""
    harness.watch.tick(99.9)
    assert harness.dispatcher.left == 0
    harness.nodes["n1"].silence = SILENT_S + 0.01
    harness.watch.tick(100.0)
    harness.watch.tick(100.02)
    assert harness.dispatcher.left == 2
    harness.nodes["n1"].silence = 0.0
    harness.watch.tick(100.04)
    assert harness.dispatcher.left == 2


async def test_a_node_that_responds_again_is_used_again(harness: Harness) -> None:
    harness.nodes["n1"].silence = SILENT_S + 0.01
    harness.watch.tick(100.0)
    harness.nodes["n1"].silence = 0.0
    harness.watch.tick(100.1)
    assert harness.routes.silent == set()
    assert harness.nodes["n1"] in harness.routes.replicas[0]


async def test_a_node_behind_a_slow_network_may_be_silent_for_longer(harness: Harness) -> None:
    slow = harness.nodes["n1"]
    slow.round_trip_s, slow.silence = 4.0, DEAD_S + 4.0
    harness.watch.tick(100.0)
    assert slow.closed_because is None
    slow.silence = DEAD_S + 8.1
    harness.watch.tick(100.2)
    assert isinstance(slow.closed_because, TimeoutError)


async def test_a_node_that_stays_silent_is_disconnected(harness: Harness) -> None:
    harness.nodes["n1"].silence = DEAD_S - 0.1
    harness.watch.tick(100.0)
    assert harness.nodes["n1"].closed_because is None
    harness.nodes["n1"].silence = DEAD_S + 0.1
    harness.watch.tick(100.2)
    assert isinstance(harness.nodes["n1"].closed_because, TimeoutError)
    assert harness.nodes["n2"].closed_because is None


async def test_the_first_node_is_queried_immediately_and_only_once(harness: Harness) -> None:
    harness.watch.refresh_now()
    harness.watch.refresh_now()
    assert len(harness.dispatcher.asked) == 1
