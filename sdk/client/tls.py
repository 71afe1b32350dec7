"""From files to what a client needs for TLS."""

from __future__ import annotations

import ssl
from pathlib import Path

from allsource.cluster.sockets.tls import trusting
from allsource.storage.model.errors import InvalidRequest


def tls_context(ca: str | Path, cert: str | Path = "", key: str | Path = "") -> ssl.SSLContext:
    """What `Client` takes as `tls`. `ca`: the authorities of the nodes' certificates (`tls.peer_ca` of the
    cluster's file). `cert` and `key`: the client's own certificate, if it has one. All are files in PEM.

    Raises `InvalidRequest`.
    """
    try:
        context = trusting(Path(ca))
        if cert:
            context.load_cert_chain(cert, key or None)
    except OSError as error:  # ssl's errors too; they do not name the file
        names = ", ".join(str(one) for one in (ca, cert, key) if one)
        raise InvalidRequest(
            f"no certificates can be read from {names}: {error.strerror or error}"
        ) from None
    return context
