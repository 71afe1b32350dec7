"""Derives the client secret from the cluster secret, for config files that set no `client_secret`.

The derivation is one-way, so the client secret does not let its holder act as a node. It is HKDF-Expand
(RFC 5869) to one block, written in hexadecimal so that it fits in YAML, in an environment variable and in
the output of `allsource config client-secret`.
"""

from __future__ import annotations

import hmac

_LABEL = b"allsource client secret"


def derived_client_secret(secret: str) -> str:
    """64 hexadecimal digits; always the same for the same `secret`."""
    return hmac.digest(secret.encode(), _LABEL + b"\x01", "sha256").hex()
