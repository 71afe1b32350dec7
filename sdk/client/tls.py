"""Builds a client's TLS context from files."""

from __future__ import annotations

import ssl
from contextlib import nullcontext
from pathlib import Path

from allsource.cluster.sockets.pem import for_openssl
from allsource.cluster.sockets.tls import trusting
from allsource.config.text_file import NotText
from allsource.storage.model.errors import InvalidRequest


def tls_context(ca: str | Path, cert: str | Path = "", key: str | Path = "") -> ssl.SSLContext:
    """Build the `tls` argument of `Client` from PEM files. `ca` is the CA of the nodes' certificates
    (`tls.peer_ca` in the config file). `cert` and `key` are the optional client certificate.

    Raises `InvalidRequest`.
    """
    try:
        context = trusting(Path(ca))
        if cert:
            with (
                for_openssl(Path(cert)) as chain,
                for_openssl(Path(key)) if key else nullcontext() as private,
            ):
                context.load_cert_chain(chain, private)
    except NotText as error:
        raise InvalidRequest(
            f"no certificates can be read from {error.filename}: it {error.strerror}"
        ) from None
    except OSError as error:  # includes ssl's errors, which do not name the file
        names = ", ".join(str(one) for one in (ca, cert, key) if one)
        raise InvalidRequest(
            f"no certificates can be read from {names}: {error.strerror or error}"
        ) from None
    return context
