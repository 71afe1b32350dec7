"""`allsource top` and its route, on nodes in this process."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import aiohttp
import pytest

from allsource.cli.app import run
from allsource.client import Client, NewEvent
from allsource.node.load import sampler
from allsource.node.peer_requests import PeerRequests
from tests.node.users import grant, listed, token_of, write_users
from tests.support.nodes import Nodes, _quiet, settings_in
from tests.support.tokens import bearer

__all__ = ["_quiet"]

pytestmark = pytest.mark.long


@pytest.fixture
async def nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Nodes]:
    """Three nodes that sample every request. They divide by one second, so their rates are counts."""
    monkeypatch.setattr(sampler, "STEP", 1000)
    monkeypatch.setattr(sampler.RequestSampler, "begin_period", lambda self: None)
    monkeypatch.setattr(
        "allsource.node.load.recorder.RequestSampler", lambda n, _: sampler.RequestSampler(n)
    )
    roles = {"shop": grant("read", "append"), "ops": grant("ops"), "admin": grant("admin")}
    users = write_users(tmp_path / "users.yaml", *(listed(name, [one]) for name, one in roles.items()))
    settings = settings_in(tmp_path, 3)
    nodes = Nodes(replace(settings, auth=replace(settings.auth, users_file=str(users))))
    try:
        await nodes.start()
        await nodes.ready()
        yield nodes
    finally:
        await nodes.stop()


async def ask(nodes: Nodes, user: str, path: str, body: Any = None, node: str = "n1") -> str:
    url = f"http://127.0.0.1:{nodes.settings.node(node).http_port}{path}"
    headers = {**bearer(token_of(user).text), "User-Agent": "till/2 (Linux)"}
    async with aiohttp.request("POST" if body else "GET", url, json=body, headers=headers) as response:
        assert response.ok, await response.text()
        return await response.text()


async def test_each_request_counts_once_and_only_an_admin_sees_its_stream(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    body = {"events": [{"type": "Booked", "data": {}}]}
    address = f"127.0.0.1:{nodes.settings.nodes[0].port}"
    for node in nodes.running:  # two of them forward it
        await ask(nodes, "shop", "/v1/streams/ledger-1/events", body, node)
    await ask(nodes, "shop", "/v1/append/batch", {"appends": [{"stream": "ledger-1", "append": body}] * 2})
    async with Client(address, secret=nodes.settings.client_secret, name="loader") as client:
        await client.append("ledger-1", [NewEvent.json("Booked", n) for n in range(10)])
    async with Client(address, secret=token_of("shop").text, name="report") as client:
        await client.read_stream("ledger-1")

    monkeypatch.setenv("ALLSOURCE_SECRET", token_of("admin").text)
    monkeypatch.setattr("allsource.cli.nodes.top.run_loop", asyncio.run)  # signals need the main thread
    capsys.readouterr()
    assert await asyncio.to_thread(run, ["top", "--node", address, "--json", "--timeout", "2m"]) == 0
    load = json.loads(capsys.readouterr().out)
    events = {
        row["client"]: (row["per_s"]["events_appended"], row["per_s"]["events_read"])
        for row in load["clients"]
    }
    assert events.items() >= {"till/2": (5, 0), "loader": (10, 0), "report": (0, 15)}.items()
    assert load["per_s"]["events_appended"] == 15
    assert [row["stream"] for row in load["streams"]] == ["ledger-1"]
    assert all(node["loop_load"] > 0 for node in load["nodes"])
    assert any(node["commit_p99_ms"] for node in load["nodes"])

    redacted = await ask(nodes, "ops", "/v1/cluster/top")
    assert "shop" in redacted
    assert "ledger" not in redacted + await ask(nodes, "ops", "/metrics")


async def test_a_stuck_an_old_and_a_dead_node_are_listed_with_the_reason(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def send(_: PeerRequests, node: str, *request: object) -> object:
        return (SimpleNamespace(status=404), b"") if node == "n2" else await asyncio.Future()

    async def errors(limit: str) -> list[Any]:
        load = json.loads(await ask(nodes, "ops", f"/v1/cluster/top?timeout={limit}"))
        return [node["error"] for node in load["nodes"]]

    with monkeypatch.context() as patch:
        patch.setattr(PeerRequests, "send", send)
        own, old, stuck = await errors("100ms")
    assert (own, "0.10" in old, bool(stuck)) == (None, True, True)
    await nodes.stop("n3")
    assert list(map(bool, await errors("60s"))) == [False, False, True]
