"""Derives each listener's connection limit from the process's file descriptor limit.

Running out of descriptors is fatal: RocksDB stops the store if it cannot open a file. So the database and
the peers get reserved shares, and the rest is divided among incoming connections. A listener at its limit
closes its longest-idle connection or lets new ones wait; it never hits the system's limit.
"""

from typing import NamedTuple

from allsource.config.schema import NODES_MAX
from allsource.storage.files.descriptors import database_files
from allsource.storage.model.errors import AllsourceError

DESCRIPTORS_WANTED = 1 << 20
"""The limit requested at startup, if the system allows it, so that no connection fails for lack of a
descriptor."""

RESERVED = 96
"""For the log, the event loop, pipes, listening sockets, the database's logs and compactions, and
connections that are accepted in the same loop iteration in which others are closed to make room."""

PER_PEER = 12
"""Two connections in each direction, each of which may briefly exist twice, plus connection attempts."""

HTTP_MAX = 8_192
CLIENTS_MAX = 8_192
UNAUTHENTICATED_MAX = 256
"""More concurrent connections than these indicate a bug or an attack."""

_EACH_MIN = 16
_NODES_RESERVED_MIN = 15


class TooFewDescriptors(AllsourceError):
    """The process's file descriptor limit is too low to run a node."""

    code = "too_few_descriptors"


class Caps(NamedTuple):
    """The limits on concurrent connections."""

    http: int
    clients: int
    """Authenticated native clients."""
    unauthenticated: int
    """Unauthenticated connections to the native port, in addition to `clients`."""


def caps_for(descriptors: int, nodes: int) -> Caps:
    """The connection limits for a node with this many descriptors, in a cluster of this many nodes. Raises
    `TooFewDescriptors`."""
    left = descriptors - database_files(descriptors) - RESERVED - PER_PEER * nodes
    unauthenticated = min(UNAUTHENTICATED_MAX, left // 4)
    http = min(HTTP_MAX, (left - unauthenticated) // 2)
    clients = min(CLIENTS_MAX, left - unauthenticated - http)
    if min(unauthenticated, http, clients) < _EACH_MIN:
        raise TooFewDescriptors(
            f"the limit of {descriptors} open files is too low for {nodes} nodes; raise it to 65536 or "
            "more (ulimit -n, or LimitNOFILE= in systemd)"
        )
    return Caps(http, clients, unauthenticated)


def with_growth(nodes: int, descriptors: int) -> int:
    """The number of nodes to reserve descriptors for, because a cluster can grow while a node runs. That is
    the largest cluster if it takes less than a fifth of the descriptors, as it does from 4096 on."""
    affordable = descriptors // (5 * PER_PEER)
    return max(nodes, _NODES_RESERVED_MIN, min(NODES_MAX, affordable))


def wanted(soft: int, hard: int, unlimited: int) -> int:
    """The soft limit to request. `unlimited` is the system's value for no limit."""
    limit = DESCRIPTORS_WANTED if hard == unlimited else min(hard, DESCRIPTORS_WANTED)
    return soft if soft == unlimited else max(soft, limit)
