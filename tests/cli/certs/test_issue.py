"""Node certificates are accepted over a real connection, under Python's strictest verification."""

import asyncio
import ssl

import pytest

from allsource.cli.certs.places import Pair
from tests.cli.certs.conftest import Cluster


def strict(purpose: ssl.Purpose, cluster: Cluster, shown: Pair) -> ssl.SSLContext:
    """The settings of `create_default_context` since Python 3.13, for mutual TLS."""
    context = ssl.create_default_context(purpose, cafile=str(cluster.places.trusted("nodes")[0]))
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_cert_chain(*shown)
    return context


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
async def test_two_nodes_authenticate_each_other(cluster: Cluster, host: str) -> None:
    cluster.certs("init")
    seen = asyncio.get_running_loop().create_future()

    async def greet(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        seen.set_result(writer.get_extra_info("peercert")["subjectAltName"])
        writer.write(b"hello")
        writer.close()

    of_server = strict(ssl.Purpose.CLIENT_AUTH, cluster, cluster.places.pair("n1"))
    of_client = strict(ssl.Purpose.SERVER_AUTH, cluster, cluster.places.pair("n2"))
    async with await asyncio.start_server(greet, "127.0.0.1", ssl=of_server) as server:
        port = server.sockets[0].getsockname()[1]
        reader, writer = await asyncio.open_connection(
            "127.0.0.1", port, ssl=of_client, server_hostname=host
        )
        assert await reader.read() == b"hello"
        names = writer.get_extra_info("peercert")["subjectAltName"]
        writer.close()
    assert ("URI", "allsource://shop/node/n1") in names
    assert ("URI", "allsource://shop/node/n2") in await seen
