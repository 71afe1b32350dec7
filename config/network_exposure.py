"""Describes what a cluster exposes to its network.

The text appears in the log, in `status` and `launch`, and in the error that asks for `insecure: true`. Only
the local machine can reach a loopback address; on any other address, connections should be encrypted and
authenticated.
"""

from __future__ import annotations

from allsource.config.schema import NodeSettings, Settings
from allsource.config.values import is_loopback

_NOT_ENCRYPTED = "nothing is encrypted, so others on the network can read and change what is sent"
_NOT_AUTHENTICATED = (
    "the HTTP API requires no authentication, so anyone who can reach it can read and append"
)


def reachable_nodes(settings: Settings) -> list[NodeSettings]:
    """The nodes that other machines can connect to."""
    return [node for node in settings.nodes if not is_loopback(node.host)]


def exposure_of(settings: Settings) -> str:
    """What others on the network can do, as a sentence without its full stop; empty if nothing."""
    if not reachable_nodes(settings):
        return ""
    told = [] if settings.tls.is_on else [_NOT_ENCRYPTED]
    if not settings.auth.users_file:
        told.append(_NOT_AUTHENTICATED)
    return "; ".join(told)
