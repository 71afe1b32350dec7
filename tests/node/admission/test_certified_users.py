"""A client certificate authenticates as the user that it names, on both APIs of a node with TLS."""

import asyncio
import ssl
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import click
import pytest

from allsource.cli.control.cluster import write_config
from allsource.cli.targets import TlsFiles, find_target
from allsource.client import AccessDenied, Client, ConnectionRefused, NewEvent, tls_context
from allsource.cluster.protocol.certificate_names import CertificateSubject
from allsource.config.document import Fault
from allsource.config.load import load_settings
from allsource.config.schema import AuthSettings, NodeSettings, TlsSettings
from allsource.node.admission.file import read_users, users_in
from tests.cluster.certificates import CLUSTER, CertificateAuthorities
from tests.node.users import grant, listed, token_of, write_users
from tests.support.http_servers import Servers
from tests.support.nodes import DEADLINE_S, Nodes, settings_in
from tests.support.user_cluster import in_thread
from tests.waiting import until

ORDERS = [grant("read", "append", streams="order-*")]


@pytest.fixture
def authorities(tmp_path: Path) -> CertificateAuthorities:
    return CertificateAuthorities(tmp_path / "papers")


@pytest.fixture
async def node(
    servers: Servers, tmp_path: Path, authorities: CertificateAuthorities
) -> AsyncIterator[NodeSettings]:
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


async def test_the_certificate_of_a_removed_user_stays_revoked(tmp_path: Path) -> None:
    files = {"cert": "n1.pem", "key": "n1.key", "peer_ca": "nodes.pem", "ca": "clients.pem"}
    config = write_config(
        tmp_path,
        ["n1"],
        cluster_name="shop",
        secret="long enough",
        partitions=1,
        tls=files,
        auth={"users_file": "users.yaml"},
    )

    async def allsource(group: str, command: str, *words: str) -> int:
        return (await in_thread(group, command, config, *words))[0]

    async def certify(name: str) -> ssl.SSLContext:
        assert await allsource("users", "add", name, "--role", "read", "--certificate") == 0
        assert await allsource("certs", "client", name, "--out", str(tmp_path)) == 0
        return tls_context(tmp_path / "nodes.pem", tmp_path / f"{name}.pem", tmp_path / f"{name}.key")

    async def is_accepted(tls: ssl.SSLContext) -> bool:
        async with aiohttp.request(
            "GET", f"https://127.0.0.1:{entry.http_port}/v1/me", ssl=tls
        ) as response:
            me = await response.json()
        try:
            async with Client(f"127.0.0.1:{entry.port}", secret="", tls=tls, timeout_s=DEADLINE_S):
                assert me["credential"] == "certificate"
        except ConnectionRefused:
            assert me["error"] == "unauthorized"
        return response.ok

    assert await allsource("certs", "init") == 0
    issued, nodes = await certify("ada"), Nodes(load_settings(config))
    (entry,), path = nodes.settings.nodes, tmp_path / "users.yaml"
    await nodes.start()
    try:
        parts = nodes.running["n1"].parts
        await until(lambda: not parts.participation.waits_for())
        assert await is_accepted(issued)
        assert await allsource("users", "remove", "ada") == 0
        assert await allsource("users", "add", "ada") == await allsource("users", "remove", "ada") == 0
        assert await allsource("users", "add", "ada", "--certificate") == 2
        by_hand: list[Fault] = []
        users_in(path.read_text() + "- {name: ada, certificate: true}\n", by_hand)
        assert [fault.key.rpartition(".")[2] for fault in by_hand] == ["name"]
        renamed = await certify("ada-2")
        parts.users.reload_now()
        await until(lambda: parts.users.now.digest == read_users(path).digest)
        assert (await is_accepted(issued), await is_accepted(renamed)) == (False, True)

        path.write_text("[]")  # a removal by hand
        for name in ("ada", "ada-2"):
            assert await allsource("users", "add", name, "--certificate") == 2
    finally:
        await nodes.stop()
