"""A TLS handshake in memory: what OpenSSL says to certificates is what nodes and clients will say."""

from __future__ import annotations

import ssl


def greet(server: ssl.SSLContext, client: ssl.SSLContext) -> ssl.SSLObject:
    """Have two sides verify each other; the server's, which knows the client's certificate then. Host names
    are not looked at.

    Raises `ssl.SSLError`, of which `SSLCertVerificationError` says why one refuses the other.
    """
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    accepting = server.wrap_bio(to_server, to_client, server_side=True)
    talking = [client.wrap_bio(to_client, to_server), accepting]
    while talking:
        talking = [one for one in talking if not _has_greeted(one)]
    return accepting


def _has_greeted(side: ssl.SSLObject) -> bool:
    try:
        side.do_handshake()
    except ssl.SSLWantReadError:
        return False
    return True
