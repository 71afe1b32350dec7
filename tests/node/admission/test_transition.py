"""The transitional modes (`tls.mode`, `auth.anonymous`) on a real node, and what operators see of them."""

import asyncio
import json
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from allsource.client import AccessDenied, Client, ConnectionRefused, NewEvent, tls_context
from allsource.cluster.protocol.certificate_names import CertificateSubject
from allsource.config.admin_key import SIGNATURE_HEADER
from allsource.config.schema import AuthSettings, TlsSettings
from allsource.node.observe.insecure_callers import SOURCES_MAX, InsecureCallers
from allsource.node.running import RunningNode
from tests.cluster.certificates import CLUSTER, CertificateAuthorities
from tests.node.users import grant, listed, token_of, write_users
from tests.support.http_servers import Servers
from tests.support.nodes import settings_in
from tests.waiting import until

pytestmark = pytest.mark.long

APPEND = {"expected_version": "any", "events": [{"type": "T", "data": 1}]}
TOKEN = token_of("orders").text


def bearer(token: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {token}"}


class Running:
    """One node with a user `orders`, unless `anonymous` is None."""

    node: RunningNode

    def __init__(self, directory: Path, mode: str, anonymous: str | None) -> None:
        directory.mkdir(exist_ok=True)
        self.authorities = CertificateAuthorities(directory / "papers")
        users = write_users(
            directory / "users.yaml", listed("orders", [grant("read", "append", streams="order-*")])
        )
        self.settings = settings_in(
            directory,
            1,
            cluster_name=CLUSTER,
            tls=TlsSettings(*map(str, self.authorities.files("n1")), mode),
            auth=AuthSettings("", "allow") if anonymous is None else AuthSettings(str(users), anonymous),
        )
        self.tls = tls_context(self.authorities.place / "nodes-ca.pem")
        self.address = f"127.0.0.1:{self.settings.nodes[0].port}"

    def url(self, path: str, tls: ssl.SSLContext | None = None) -> str:
        return f"{'https' if tls else 'http'}://127.0.0.1:{self.settings.nodes[0].http_port}{path}"

    async def ask(
        self, path: str, body: Any = None, tls: ssl.SSLContext | None = None, headers: Any = None
    ) -> tuple[int, str]:
        """The status and the error code."""
        method, url = "POST" if body else "GET", self.url(path, tls)
        async with aiohttp.request(method, url, json=body, headers=headers, ssl=tls or True) as response:
            text = await response.text()
            return response.status, "" if response.ok else json.loads(text)["error"]

    def calls(self, figure: str) -> dict[str, int]:
        found: Any = self.node.parts.ports.insecure_callers.metrics()
        return {one["kind"]: one[figure] for one in found if one[figure]}


@asynccontextmanager
async def running(
    servers: Servers, directory: Path, mode: str, anonymous: str | None
) -> AsyncIterator[Running]:
    one = Running(directory, mode, anonymous)
    nodes = servers.in_loop(one.settings)
    await nodes.start()
    one.node = nodes.running["n1"]
    try:
        if servers.are_nodes:
            await until(lambda: not one.node.parts.participation.waits_for())
        yield one
    finally:
        await one.node.stop()


async def test_anonymous_callers_have_the_access_that_they_have_without_users(
    servers: Servers, tmp_path: Path
) -> None:
    requests = [
        ("/v1/streams/invoice-1/events", APPEND),
        ("/v1/streams/invoice-1/events", None),
        ("/v1/streams/$cluster/events", None),
        ("/v1/streams/$mine/events", APPEND),
        ("/v1/cluster", None),
        ("/v1/cluster/remove", {"map_version": 1, "node": "n1"}),
        ("/v1/checkpoints", None),
        ("/metrics", None),
        ("/nowhere", None),
    ]
    answers = []
    for name, anonymous in (("before", None), ("during", "allow")):
        async with running(servers, tmp_path / name, "allow", anonymous) as node:
            answers.append([await node.ask(*request) for request in requests])
    assert answers[0] == answers[1]
    assert answers[1][0][1] == ""
    assert answers[1][5] == ((403, "not_signed") if servers.are_nodes else (501, "needs_nodes"))


async def test_a_presented_credential_never_falls_back_to_anonymous_access(
    servers: Servers, tmp_path: Path
) -> None:
    async with running(servers, tmp_path, "prefer", "allow") as node:
        path = "/v1/streams/invoice-1/events"
        for tls in (None, node.tls):
            for wrong in (
                bearer(token_of("orders", 2).text),
                bearer(token_of("nobody").text),
                bearer(""),
                {"Authorization": ""},
                {"Authorization": "Basic b3JkZXJzOg=="},
                {SIGNATURE_HEADER: "wrong"},
            ):
                assert await node.ask(path, APPEND, tls, wrong) == (401, "unauthorized"), wrong
            assert await node.ask(path, APPEND, tls, bearer(TOKEN)) == (403, "access_denied")
            assert (await node.ask("/v1/streams/order-1/events", APPEND, tls, bearer(TOKEN)))[1] == ""
            if not servers.are_nodes:
                continue
            with pytest.raises(ConnectionRefused):
                async with Client(node.address, secret=token_of("orders", 2).text, tls=tls):
                    pass
            async with Client(node.address, secret=TOKEN, tls=tls) as orders:
                with pytest.raises(AccessDenied):
                    await orders.append("invoice-1", NewEvent.json("T", 1))
                assert (await orders.cluster())["insecure_calls"] is None
        authorities = node.authorities
        papers = authorities.certify(CertificateSubject(CLUSTER, "user", "gone"), by=authorities.clients)
        certified = tls_context(authorities.place / "nodes-ca.pem", *papers)
        assert await node.ask(path, APPEND, certified) == (401, "unauthorized")
        if servers.are_nodes:
            assert "anonymous_http" not in node.calls("total")


@pytest.mark.needs_nodes("checkpoints")
async def test_the_client_secret_keeps_its_access_to_checkpoints_until_the_last_step(
    servers: Servers, tmp_path
) -> None:
    """`allsource checkpoint --node` sends it, and works with it in a cluster without users."""
    for anonymous, status, counted in (("allow", 200, {"anonymous_http": 1}), ("refuse", 403, {})):
        async with running(servers, tmp_path / anonymous, "", anonymous) as node:
            secret = bearer(node.settings.client_secret)
            assert (await node.ask("/v1/checkpoints", None, node.tls, secret))[0] == status
            assert await node.ask("/v1/checkpoints", None, node.tls, bearer("x")) == (401, "unauthorized")
            assert await node.ask("/v1/cluster", None, node.tls, secret) == (200, "")
            assert node.calls("total") == counted


@pytest.mark.parametrize(("mode", "anonymous"), [("", ""), ("require", "refuse")])
async def test_the_defaults_reject_plain_and_anonymous_callers(
    servers: Servers, tmp_path: Path, mode: str, anonymous: str
) -> None:
    async with running(servers, tmp_path, mode, anonymous) as node:
        assert await node.ask("/v1", headers=bearer(TOKEN)) == (400, "tls_needed")
        assert await node.ask("/v1", tls=node.tls) == (401, "unauthorized")
        if not servers.are_nodes:
            return
        with pytest.raises(ConnectionRefused):
            async with Client(node.address, secret=TOKEN):
                pass
        view = node.node.parts.participation.view.describe()
        assert (view["tls_mode"], view["auth_mode"], view["transition"]) == ("require", "required", "")
        assert node.calls("total") == {}


@pytest.mark.needs_nodes("the native port")
async def test_callers_are_counted_while_a_stricter_mode_would_reject_them(
    servers: Servers, tmp_path: Path
) -> None:
    async with running(servers, tmp_path, "prefer", "allow") as node:
        await node.ask("/health/ready", tls=node.tls)
        await node.ask("/v1", tls=node.tls, headers=bearer(TOKEN))
        async with Client(node.address, secret=TOKEN, tls=node.tls):
            assert node.calls("total") == {}
        await node.ask("/health/ready")
        assert node.calls("total") == {"plain_http": 1}
        await node.ask("/v1", tls=node.tls)
        assert node.calls("total") == {"plain_http": 1, "anonymous_http": 1}
        async with Client(node.address, secret=TOKEN), aiohttp.request("GET", node.url("/v1/subscribe")):
            assert node.calls("open") == {"plain_native": 1, "plain_http": 1, "anonymous_http": 1}
            async with aiohttp.request("GET", node.url("/metrics")) as response:
                page = await response.text()
            assert 'allsource_insecure_calls_open{kind="plain_native"} 1.0' in page
            assert 'allsource_insecure_calls_total{kind="plain_http"} 3.0' in page
            assert "allsource_security_transitional 1.0" in page
        await until(lambda: node.calls("open") == {})


async def test_the_http_port_frees_the_slots_of_both_kinds(servers: Servers, tmp_path: Path) -> None:
    async with running(servers, tmp_path, "allow", "allow") as node:
        listener: Any = node.node.parts.http._http_listener
        listener.connections_max = 4
        stalled = []
        for beginning in (b"", b"G", b"\x16") * 4:
            reader, writer = await asyncio.open_connection("127.0.0.1", node.settings.nodes[0].http_port)
            writer.write(beginning)
            stalled.append((reader, writer))
        for tls in (None, node.tls):
            assert await node.ask("/health/ready", tls=tls) == (200, "")
        await until(lambda: len(listener.connections) <= 4)
        for _, writer in stalled:
            writer.close()
        await until(lambda: not listener.connections and not listener._places_taken)


def test_the_quiet_time_starts_when_the_last_call_ends() -> None:
    now_us = [0]
    callers = InsecureCallers(lambda: now_us[0])

    def plain_http() -> tuple[int, int | None, list[str]]:
        [one] = [one for one in callers.metrics() if one["kind"] == "plain_http"]
        return one["open"], one["quiet_s"], one["sources"]

    assert plain_http() == (0, None, [])
    sources = [f"10.0.0.{number}" for number in range(20)]
    ends = [callers.begin("plain_http", source) for source in sources]
    now_us[0] = 100_000_000
    assert plain_http() == (20, 0, sources[:SOURCES_MAX])
    for end in ends:
        end()
    now_us[0] += 7_000_000
    assert plain_http() == (0, 7, sources[-1:])
