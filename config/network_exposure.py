"""Describes what a cluster exposes to its network.

The text appears in the log, in `status` and `launch`, and in the error that asks for `insecure: true`. Only
the local machine can reach a loopback address; on any other address, connections should be encrypted and
authenticated. What counts is the address that a node listens on, not the one that it advertises.
"""

from __future__ import annotations

from allsource.config.listening import http_listen_address, listen_address
from allsource.config.schema import NodeSettings, Settings
from allsource.config.values import is_loopback

_NOT_ENCRYPTED = "nothing is encrypted, so others on the network can read and change what is sent"
_PARTLY_ENCRYPTED = "TLS is optional, so others on the network can read and change what is sent without it"
_NOT_AUTHENTICATED = (
    "the HTTP API requires no authentication, so anyone who can reach it can read and append"
)


def reachable_nodes(settings: Settings) -> list[tuple[NodeSettings, str]]:
    """The nodes that other machines can connect to, each with a host on which it listens for them."""
    return [
        (node, host)
        for node in settings.nodes
        for host, _ in (listen_address(settings, node), http_listen_address(settings, node))
        if not is_loopback(host)
    ]


def transition_of(settings: Settings) -> str:
    """The transitional modes in use, on any address, as a sentence without its full stop; empty if none."""
    clauses = []
    if settings.tls.is_optional:
        clauses.append(f"connections without TLS are accepted (tls.mode: {settings.tls.mode})")
    if settings.auth.is_optional:
        clauses.append("HTTP requests without a token are accepted (auth.anonymous: allow)")
    return "; ".join(clauses)


def exposure_of(settings: Settings) -> str:
    """What others on the network can do, as a sentence without its full stop; empty if nothing."""
    if not reachable_nodes(settings):
        return ""
    clauses = [] if settings.tls.is_on else [_NOT_ENCRYPTED]
    if settings.tls.is_optional:
        clauses.append(_PARTLY_ENCRYPTED)
    is_http_local = all(is_loopback(http_listen_address(settings, node)[0]) for node in settings.nodes)
    if (not settings.auth.users_file or settings.auth.is_optional) and not is_http_local:
        clauses.append(_NOT_AUTHENTICATED)
    return "; ".join(clauses)
