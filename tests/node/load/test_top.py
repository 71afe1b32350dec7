"""`allsource top` and its route, on nodes in this process."""

import asyncio
import io
import json
from collections import defaultdict
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import aiohttp
import msgspec
import pytest
from rich.console import Console

from allsource.cli.admin import UNREACHABLE, AdminClient, AdminError
from allsource.cli.app import run
from allsource.cli.nodes import top
from allsource.client import Client, NewEvent
from allsource.config.schema import AuthSettings
from allsource.node.load import sampler
from allsource.node.load.report import ClusterLoad, LoadRates, LoadRow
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
    roles = {"shop": grant("read", "append", "consume"), "ops": grant("ops"), "admin": grant("admin")}
    users = write_users(tmp_path / "users.yaml", *(listed(name, [one]) for name, one in roles.items()))
    settings = settings_in(tmp_path, 3)
    async with Nodes(replace(settings, auth=AuthSettings(str(users)))) as nodes:
        yield nodes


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


async def test_a_stuck_a_refusing_and_a_dead_node_are_listed_with_the_reason(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def send(_: PeerRequests, node: str, *request: object) -> object:
        return (SimpleNamespace(status=500), b"") if node == "n2" else await asyncio.Future()

    async def errors(limit: str) -> list[Any]:
        load = json.loads(await ask(nodes, "ops", f"/v1/cluster/top?timeout={limit}"))
        return [node["error"] for node in load["nodes"]]

    with monkeypatch.context() as patch:
        patch.setattr(PeerRequests, "send", send)
        own, refusing, stuck = await errors("100ms")
    assert (own, "500" in refusing, bool(stuck)) == (None, True, True)
    await nodes.stop("n3")
    assert list(map(bool, await errors("60s"))) == [False, False, True]


async def test_subscribers_and_workers_count_by_name_and_do_not_hide_the_writer(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("allsource.node.load.findings._IDLE_WORK", 0)
    node = nodes.settings.nodes[0]
    address, token = f"127.0.0.1:{node.port}", token_of("shop").text
    async with Client(address, secret=token, name="loader") as client:
        await client.append("ledger-1", [NewEvent.json("Booked", n) for n in range(10)])
    async with (
        Client(address, secret=token, name="mirror") as client,
        client.subscribe(prefix="ledger-") as events,
    ):
        await anext(aiter(events))
    url = f"http://127.0.0.1:{node.http_port}/v1/subscribe?stream=ledger-1"
    async with aiohttp.request("GET", url, headers={**bearer(token), "User-Agent": "page/1"}) as response:
        await response.content.readuntil(b"Booked")
    members = "/v1/groups/billing/members"
    member = json.loads(await ask(nodes, "shop", members, {"prefixes": ["ledger-"]}))["member"]
    url = f"http://127.0.0.1:{node.http_port}{members}/{member}/fetch?wait=60s"
    async with aiohttp.request("POST", url, headers=bearer(token)) as response:
        assert (await response.json())["events"]

    load = json.loads(await ask(nodes, "admin", "/v1/cluster/top?rows=100"))
    read = {row["client"]: row["per_s"]["events_read"] for row in load["clients"]}
    assert read["mirror"] == read["page/1"] == 10
    assert read["till/2"] >= 10  # a member also reads its group's records
    assert [row["per_s"]["events_read"] for row in load["streams"] if row["stream"] == "ledger-1"] == [10]

    load = json.loads(await ask(nodes, "admin", "/v1/cluster/top?rows=1"))
    assert [row["client"] for row in load["clients"]] == ["till/2"]
    named = [finding.split()[1] for finding in load["findings"] if "of the appended events" in finding]
    assert named == ["loader", "ledger-1"]
    assert "ledger" not in await ask(nodes, "ops", "/v1/cluster/top")


@pytest.fixture
def report(monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """A report with five users, for a command that finds the nodes `one` and `two` without a connection."""
    monkeypatch.setenv("ALLSOURCE_SECRET", "the client secret")
    monkeypatch.setattr(top, "_http_addresses", AsyncMock(return_value=["one", "two"]))
    users = [LoadRow(user=f"user-{n}", share=0.2, per_s=LoadRates(1)) for n in range(5)]
    return dict(msgspec.to_builtins(ClusterLoad([], LoadRates(5), [], users, [], [], [])))


def test_the_client_secret_is_not_sent(report: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    sent = []

    async def request_json(admin: AdminClient, *request: object) -> dict[str, Any]:
        sent.append(admin.web.token)
        return report

    monkeypatch.setattr(AdminClient, "request_json", request_json)
    assert run(["top", "--node", "127.0.0.1:1", "--once"]) == 0
    assert sent == [""]


def test_a_terminal_is_refreshed_through_an_outage_until_the_token_is_revoked(
    report: dict[str, Any], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    down, revoked = AdminError(UNREACHABLE, "refused"), AdminError("unauthorized", "revoked", 401)
    requests = AsyncMock(side_effect=[report, down, down, down, report | {"findings": ["news"]}, revoked])
    screen = io.StringIO()
    console = Console(file=screen, force_terminal=True, width=100, height=10, _environ={})
    monkeypatch.setattr(AdminClient, "request_json", requests)
    monkeypatch.setattr("rich.live.get_console", lambda: console)
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    monkeypatch.setattr(top, "REFRESH_S", 0)

    assert run(["top", "--node", "127.0.0.1:1"]) == 1
    assert "revoked" in capsys.readouterr().err
    assert [call.args[1] for call in requests.call_args_list] == ["one", "one", "two", "one", "two", "two"]
    frames = screen.getvalue().split("Updated at")[1:4]
    shown = [("STALE" in frame, "news" in frame, frame.count("user-")) for frame in frames]
    assert shown == [(False, False, 3), (True, False, 3), (False, True, 2)]


@pytest.mark.parametrize(("count", "findings"), [(5, 3), (64, 3), (5, 30)])
def test_a_small_terminal_has_every_table(report: dict[str, Any], count: int, findings: int) -> None:
    lists = ("users", "clients", "streams", "partitions")
    report |= dict.fromkeys(lists, report["users"]) | {"findings": ["long " * 20] * findings}
    report["nodes"] = [
        defaultdict(float, id=f"n{n}", loop_load=n / 100, round_trips_ms={}) for n in range(1, count + 1)
    ]
    lines = top.screen_of(report, 5, "Updated", 80, 24)
    assert len(lines) <= 24
    assert sum("errors/s" in line for line in lines) == len(lists)
    assert any(line.startswith(f"n{count} ") for line in lines)
    assert "--once" in lines[-1]
