"""Two who show each other their certificates: what OpenSSL says is what nodes and clients will say."""

from __future__ import annotations

import ssl
from pathlib import Path
from typing import NamedTuple

from allsource.cluster.transport.tls_probe import greet


class Speaker(NamedTuple):
    """One side of a handshake."""

    cert: Path
    key: Path
    trusted: Path
    """The authorities that it trusts."""


def introduce(server: Speaker, client: Speaker) -> None:
    """Have two verify each other, as strictly as Python does since 3.13. Host names are not looked at.

    Raises `ssl.SSLError`, of which `SSLCertVerificationError` says why one refuses the other.
    """
    greet(_context(ssl.PROTOCOL_TLS_SERVER, server), _context(ssl.PROTOCOL_TLS_CLIENT, client))


def _context(protocol: int, speaker: Speaker) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    # An authority may be one below another, as nodes and Python since 3.13 allow it.
    context.verify_flags |= ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN
    context.load_cert_chain(speaker.cert, speaker.key)
    context.load_verify_locations(speaker.trusted)
    return context
