"""A TLS handshake in memory, which shows whether real nodes and clients would accept a set of
certificates."""

from __future__ import annotations

import ssl


def greet(server: ssl.SSLContext, client: ssl.SSLContext) -> ssl.SSLObject:
    """Run a handshake between two contexts, without checking host names. Returns the server side, which
    then has the client's certificate.

    Raises `ssl.SSLError`; an `SSLCertVerificationError` says why one side rejected the other.
    """
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    accepting = server.wrap_bio(to_server, to_client, server_side=True)
    talking = [client.wrap_bio(to_client, to_server), accepting]
    while talking:
        talking = [one for one in talking if not _step_handshake(one)]
    return accepting


def _step_handshake(side: ssl.SSLObject) -> bool:
    try:
        side.do_handshake()
    except ssl.SSLWantReadError:
        return False
    return True
