"""A node reports the connections that it refuses, and a store that it has created."""

import asyncio

import pytest
import structlog
from structlog.testing import LogCapture

from allsource.cli.nodes.status import _status
from allsource.cli.targets import _target_of
from allsource.cluster.budgets.descriptors import Caps
from allsource.node import assembly
from allsource.node.observe.connection_limits import QUIET_S, RECENT_S, ConnectionLimits
from allsource.node.running import start_node
from tests.support.nodes import Nodes, _quiet, settings_in
from tests.waiting import until

__all__ = ["_quiet"]


async def start(nodes):
    """Start n1, and return its log lines."""
    capture = LogCapture()
    log = structlog.wrap_logger(None, processors=[capture])
    nodes.running["n1"] = await start_node(nodes.settings, "n1", log)
    return capture.entries


@pytest.fixture
async def nodes(tmp_path, monkeypatch):
    monkeypatch.setattr(assembly, "caps_for", lambda *_: Caps(http=3, clients=1, unauthenticated=3))
    nodes = Nodes(settings_in(tmp_path, 1))
    yield nodes
    await nodes.stop()


def test_each_limit_is_logged_at_a_fixed_rate_and_counted_in_full():
    now, lines = 0.0, []
    limits = ConnectionLimits("n1", lambda event, **fields: lines.append(fields), lambda: now)
    for _ in range(100):
        limits.reached("clients", 5, "10.0.0.1")
    limits.reached("user", 2, "orders")
    now += QUIET_S
    limits.reached("clients", 5, "10.0.0.1")
    assert [(line["limit"], line["times"]) for line in lines] == [
        ("clients", 1),
        ("user", 1),
        ("clients", 100),
    ]
    assert ("connections_refused", 101, "clients") in limits.samples()
    assert len(limits.warnings()) == 2
    now += RECENT_S
    assert limits.warnings() == []


async def test_status_gets_through_to_a_node_that_refuses_clients(nodes):
    lines = await start(nodes)
    await nodes.ready()
    async with nodes.client() as only:
        await only.cluster()
        view, groups = await _status(_target_of(nodes.settings), 1, security=False)
    assert groups is None
    assert [warning["kind"] for warning in view["warnings"]] == ["connections"]
    assert any("limit of 1 client connections" in line["event"] for line in lines)


@pytest.mark.parametrize(("limit", "port"), [("unauthenticated", "port"), ("http", "http_port")])
async def test_silent_connections_over_a_limit_are_reported(nodes, limit, port):
    lines = await start(nodes)
    address = "127.0.0.1", getattr(nodes.settings.node("n1"), port)
    opened = [await asyncio.open_connection(*address) for _ in range(4)]
    try:
        await until(lambda: any(line.get("limit") == limit for line in lines))
        assert all("has closed" in line["event"] for line in lines if line.get("limit") == limit)
    finally:
        for _, writer in opened:
            writer.close()
    samples = nodes.running["n1"].parts.participation.view.samples()
    assert [labels for name, n, *labels in samples if name == "connections_refused" and n] == [[limit]]


async def test_only_the_first_start_logs_a_new_store(nodes):
    directories = []
    for _ in range(2):
        lines = await start(nodes)
        await nodes.stop()
        directories.append([line["data_dir"] for line in lines if "new, empty store" in line["event"]])
    assert directories == [[str(nodes.settings.node("n1").data_dir.resolve())], []]
