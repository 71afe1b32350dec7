"""What a cluster leaves open to others on its network, in words: for the log, `status`, `launch`, and the
rule that wants `insecure: true` for it.

Only this machine reaches a loopback address. Everywhere else, connections should be encrypted and callers
known.
"""

from __future__ import annotations

from allsource.config.schema import NodeSettings, Settings
from allsource.config.values import is_loopback

_NOT_ENCRYPTED = "nothing is encrypted, so others on the network can read and change what is sent"
_NOBODY_IS_ASKED = "the HTTP ports ask nobody who it is, so whoever reaches one may read and append"


def reachable_nodes(settings: Settings) -> list[NodeSettings]:
    """The nodes that other machines can connect to."""
    return [node for node in settings.nodes if not is_loopback(node.host)]


def openness_of(settings: Settings) -> str:
    """What others can do, as a sentence without its full stop; empty if they can do nothing."""
    if not reachable_nodes(settings):
        return ""
    told = [] if settings.tls.is_on else [_NOT_ENCRYPTED]
    if not settings.auth.users_file:
        told.append(_NOBODY_IS_ASKED)
    return "; ".join(told)
