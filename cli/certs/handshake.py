"""An in-memory mutual TLS handshake, which predicts what nodes and clients will accept."""

from __future__ import annotations

import ssl
from pathlib import Path
from typing import NamedTuple

from allsource.cluster.sockets.pem import for_openssl
from allsource.cluster.transport.tls_probe import greet


class Peer(NamedTuple):
    """One side of a handshake."""

    cert: Path
    key: Path
    trusted: Path
    """The file of trusted CAs."""


def mutual_handshake(server: Peer, client: Peer) -> None:
    """Run a handshake with the strict verification of Python 3.13. Host names are not checked.

    Raises `ssl.SSLError`; its subclass `SSLCertVerificationError` gives the reason for a rejection.
    """
    greet(_context(ssl.PROTOCOL_TLS_SERVER, server), _context(ssl.PROTOCOL_TLS_CLIENT, client))


def _context(protocol: int, peer: Peer) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    # Accept an intermediate CA as a trust anchor, as the nodes and Python 3.13 do.
    context.verify_flags |= ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN
    with for_openssl(peer.cert) as cert, for_openssl(peer.key) as key, for_openssl(peer.trusted) as trusted:
        context.load_cert_chain(cert, key)
        context.load_verify_locations(trusted)
    return context
