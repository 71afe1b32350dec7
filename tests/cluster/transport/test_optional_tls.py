"""A native port that accepts both TLS and plaintext keeps its checks and its limits for both."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from allsource.cluster.protocol.requests import ClusterView, DescribeCluster
from allsource.cluster.sockets.tls import trusting
from allsource.cluster.transport import listener
from allsource.cluster.transport.peers import PeerLinks
from allsource.cluster.transport.server import Server
from tests.cluster.certificates import CertificateAuthorities
from tests.cluster.live import Caller, Recorder, ended, serve, until
from tests.cluster.protocol.wire_samples import client, dialler
from tests.support.tls import certificates, connect_raw, forged, rejection_reason

pytestmark = pytest.mark.usefixtures("hang_up")


@pytest.fixture
def authorities(tmp_path) -> CertificateAuthorities:
    return CertificateAuthorities(tmp_path / "papers")


@asynccontextmanager
async def serving(authorities, **options: Any) -> AsyncIterator[tuple[Server, list[str]]]:
    """Node n2, and the roles of the connections without TLS that have authenticated."""
    plain: list[str] = []
    server = await serve(
        Recorder(),
        certificates=certificates(authorities.files("n2")),
        on_plain=lambda hello, _origin: plain.append(hello.role) or (lambda: None),
        **options,
    )
    try:
        yield server, plain
    finally:
        await server.close()


async def outcome(server: Server, dials) -> str:
    told = Recorder()
    links = PeerLinks({"n2": ("127.0.0.1", server.port)}, dialler(), told, lambda: 0.5, certificates=dials)
    links.start()
    try:
        await until(lambda: told.told("connected") or rejection_reason(told))
        return rejection_reason(told) or "connected"
    finally:
        await links.close()


async def test_peers_connect_with_and_without_tls(authorities) -> None:
    async with serving(authorities) as (server, plain):
        assert await outcome(server, certificates(authorities.files("n1"))) == "connected"
        assert plain == []
        assert await outcome(server, None) == "connected"
        assert set(plain) == {"peer"}


async def test_a_dialler_with_tls_does_not_fall_back_although_it_would_succeed(authorities, monkeypatch):
    foreign = CertificateAuthorities(authorities.place / "foreign")
    async with serving(authorities) as (server, plain):
        assert await outcome(server, certificates(authorities.files("n3"))) == "wrong_certificate"
        assert await outcome(server, forged(monkeypatch, foreign.files("n1"))) == "tls"
        assert plain == []


async def test_both_kinds_share_the_limit_on_unauthenticated_connections(authorities, monkeypatch):
    monkeypatch.setattr(listener, "HANDSHAKE_TIMEOUT_S", 600)
    async with serving(authorities, unauthenticated_max=4) as (server, plain):
        stalled = []
        for beginning in (b"", b"\x00", b"\x16") * 8:
            reader, writer = await connect_raw(server)
            writer.write(beginning)
            stalled.append((asyncio.create_task(ended(reader)), writer))
        await until(lambda: sum(not reading.done() for reading, _ in stalled) <= 4)
        assert plain == []
        for tls in (None, trusting(authorities.place / "nodes-ca.pem")):
            caller = await Caller(client()).connect(server.port, tls)
            assert await caller.ask(1, DescribeCluster()) == ClusterView({"up": True})
        for _, writer in stalled:
            writer.close()
        await asyncio.gather(*[reading for reading, _ in stalled])


async def test_a_plain_connection_does_not_evict_itself(authorities) -> None:
    async with serving(authorities, unauthenticated_max=1) as (server, _):
        caller = await Caller(client()).connect(server.port)
        assert await caller.ask(1, DescribeCluster()) == ClusterView({"up": True})


async def test_a_silent_connection_times_out(authorities, monkeypatch) -> None:
    monkeypatch.setattr(listener, "HANDSHAKE_TIMEOUT_S", 0.05)
    async with serving(authorities) as (server, _):
        reader, writer = await connect_raw(server)
        assert await ended(reader) == b""
        writer.close()
