"""A TLS transport loses its socket one loop iteration before it tells its protocol."""

import asyncio
import ssl
from unittest.mock import Mock

from allsource.client.connection import NodeConnection
from tests.cluster.certificates import CertificateAuthorities
from tests.cluster.live import Recorder, serve
from tests.cluster.protocol.wire_samples import client
from tests.support.tls import certificates


async def test_silence_is_measured_in_every_iteration_until_the_loss_is_reported(tmp_path):
    files = CertificateAuthorities(tmp_path / "papers").files("n2")
    server = await serve(Recorder(), certificates=certificates(files))
    trust = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    trust.check_hostname, trust.verify_mode = False, ssl.CERT_NONE
    loop, listener, sockets = asyncio.get_running_loop(), Mock(), []
    try:
        transport, connection = await loop.create_connection(
            lambda: NodeConnection(client(), listener, Mock(limit_s=60)),
            "127.0.0.1",
            server.port,
            ssl=trust,
        )
        connection._awaits_response = True
        transport.abort()
        while not listener.lost.called:
            assert connection.silence_s(loop.time()) >= 0
            sockets.append(transport.get_extra_info("socket"))
            await asyncio.sleep(0)
    finally:
        await server.close()
    assert None in sockets
