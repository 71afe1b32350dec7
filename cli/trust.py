"""Whose answers the command line trusts: those of nodes whose certificates are from the authorities that
the cluster's file names."""

from __future__ import annotations

import ssl

from allsource.client import tls_context
from allsource.config.schema import Settings
from allsource.config.values import file_of


def trust_of(settings: Settings) -> ssl.SSLContext | None:
    """For connections to the nodes of this cluster; None if they are not encrypted. Raises
    `InvalidRequest`."""
    if not settings.tls.is_on:
        return None
    return tls_context(file_of(settings.tls.peer_ca, settings.nodes[0].id))
