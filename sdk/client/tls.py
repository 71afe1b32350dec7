"""Builds a client's TLS context from files."""

from __future__ import annotations

import ssl
from pathlib import Path

from allsource.cluster.sockets.tls import trusting
from allsource.storage.model.errors import InvalidRequest


def tls_context(ca: str | Path, cert: str | Path = "", key: str | Path = "") -> ssl.SSLContext:
    """Build the `tls` argument of `Client` from PEM files. `ca` is the CA of the nodes' certificates
    (`tls.peer_ca` in the config file). `cert` and `key` are the optional client certificate.

    Raises `InvalidRequest`.
    """
    try:
        context = trusting(Path(ca))
        if cert:
            context.load_cert_chain(cert, key or None)
    except OSError as error:  # includes ssl's errors, which do not name the file
        names = ", ".join(str(one) for one in (ca, cert, key) if one)
        raise InvalidRequest(
            f"no certificates can be read from {names}: {error.strerror or error}"
        ) from None
    return context
