"""A client certificate authenticates as the user that it names, on both APIs of a node with TLS."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import click
import pytest
import structlog

from allsource.cli.targets import TlsFiles, find_target
from allsource.client import AccessDenied, Client, ConnectionRefused, NewEvent, tls_context
from allsource.cluster.protocol.certificate_names import CertificateSubject
from allsource.config.schema import AuthSettings, NodeSettings, TlsSettings
from tests.cluster.certificates import CLUSTER, CertificateAuthorities
from tests.node.users import grant, listed, token_of, write_users
from tests.support.http_servers import Servers
from tests.support.nodes import settings_in
from tests.waiting import until

ORDERS = [grant("read", "append", streams="order-*")]


@pytest.fixture
def authorities(tmp_path: Path) -> CertificateAuthorities:
    return CertificateAuthorities(tmp_path / "papers")


@pytest.fixture
async def node(
    servers: Servers, tmp_path: Path, authorities: CertificateAuthorities
) -> AsyncIterator[NodeSettings]:
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())
    users = write_users(
        tmp_path / "users.yaml",
        {**listed("orders", ORDERS, ()), "certificate": True},
        listed("billing", [grant("read")]),
        {**listed("watch", [grant("ops")], ()), "certificate": True},
    )
    settings = settings_in(
        tmp_path,
        1,
        cluster_name=CLUSTER,
        tls=TlsSettings(*map(str, authorities.files("n1"))),
        auth=AuthSettings(str(users)),
    )
    nodes = servers.in_loop(settings)
    await nodes.start()
    if servers.are_nodes:
        await until(lambda: not nodes.running["n1"].parts.participation.waits_for())
    yield settings.nodes[0]
    await nodes.stop()


@pytest.mark.needs_nodes("the native port")
async def test_a_certificate_authenticates_as_its_user(
    node: NodeSettings, authorities: CertificateAuthorities
) -> None:
    papers = authorities.certify(CertificateSubject(CLUSTER, "user", "orders"), by=authorities.clients)
    tls = tls_context(authorities.place / "nodes-ca.pem", *papers)
    address = f"127.0.0.1:{node.port}"
    async with Client(address, secret="", tls=tls) as orders:
        await orders.append("order-1", NewEvent.json("Placed", 1))
        with pytest.raises(AccessDenied, match="user orders may not"):
            await orders.append("invoice-1", NewEvent.json("Sent", 1))
    async with Client(address, secret=token_of("billing").text, tls=tls) as billing:
        assert len((await billing.read_stream("order-1")).events) == 1  # a token has priority
        with pytest.raises(AccessDenied, match="user billing may not"):
            await billing.append("order-1", NewEvent.json("Placed", 1))


async def test_a_certificate_authenticates_over_http(
    node: NodeSettings, authorities: CertificateAuthorities
) -> None:
    papers = authorities.certify(CertificateSubject(CLUSTER, "user", "orders"), by=authorities.clients)
    tls = tls_context(authorities.place / "nodes-ca.pem", *papers)
    url = f"https://127.0.0.1:{node.http_port}/v1/streams"
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=tls)) as http:
        body = {"events": [{"type": "Placed", "data": 1}]}
        assert (await http.post(f"{url}/order-1/events", json=body)).status == 201
        assert (await http.get(f"{url}/order-1/events")).status == 200
        assert (await http.get(f"{url}/invoice-1/events")).status == 403


@pytest.mark.process
@pytest.mark.needs_nodes("the native port")
async def test_the_command_line_presents_a_certificate(
    node: NodeSettings, authorities: CertificateAuthorities
) -> None:
    cert, key = authorities.certify(CertificateSubject(CLUSTER, "user", "watch"), by=authorities.clients)
    options = ["--node", f"127.0.0.1:{node.port}", "--cert", str(cert), "--key", str(key)]
    options += ["--ca", str(authorities.place / "nodes-ca.pem")]
    for command, expected in {
        ("read", "order-1"): (1, "allsource: user watch may not do this"),
        ("checkpoint",): (0, ""),
    }.items():
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "allsource", *command, *options),
            stderr=asyncio.subprocess.PIPE,
        )
        _, told = await process.communicate()
        assert (process.returncode, told.decode()[: len(expected[1])]) == expected, told
    with pytest.raises(click.UsageError, match="--cert needs --ca"):
        find_target(None, ("a:1",), None, 1.0, TlsFiles(cert=cert))


async def test_a_certificate_of_an_unknown_user_gives_no_access(
    servers: Servers, node: NodeSettings, authorities: CertificateAuthorities
) -> None:
    """Nor does the certificate of a user for whom the users file does not enable certificates."""
    for name in ("nobody", "billing"):
        papers = authorities.certify(CertificateSubject(CLUSTER, "user", name), by=authorities.clients)
        tls = tls_context(authorities.place / "nodes-ca.pem", *papers)
        if servers.are_nodes:
            with pytest.raises(ConnectionRefused):
                async with Client(f"127.0.0.1:{node.port}", secret="", tls=tls):
                    pass
        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=tls)) as http:
            assert (await http.get(f"https://127.0.0.1:{node.http_port}/v1")).status == 401
