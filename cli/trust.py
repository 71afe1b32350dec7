"""The TLS context for commands, which trusts the nodes' CAs from the config file."""

from __future__ import annotations

import ssl

from allsource.client import tls_context
from allsource.config.schema import Settings
from allsource.config.values import file_of


def trust_of(settings: Settings) -> ssl.SSLContext | None:
    """The TLS context for connecting to this cluster, or None if some node may not accept TLS yet. Raises
    `InvalidRequest`."""
    if not settings.tls.is_dialled:
        return None
    return tls_context(file_of(settings.tls.peer_ca, settings.nodes[0].id))
