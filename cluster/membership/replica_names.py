"""What a replica is called: the copy of a partition that one node began at one time.

A node that loses its copy of a partition and fetches it anew has forgotten what the old copy promised. So
the new one is another replica, which nobody takes for the old one (RULES.md rules 9 and 39). Its name says
which node keeps it, and with which version of the cluster map it began::

    n2       the copy that n2 has had since the cluster was founded
    n2@17    the copy that n2 began when version 17 of the map gave it the partition

A restore and a forced recovery add an offset to these numbers (`recovery`), so that no name repeats.

Configurations, votes and acknowledgements name replicas. Connections, liveness and people name nodes.
"""

from __future__ import annotations

_BEGAN = "@"
"""No name of a node holds it."""


def replica_name(node: str, copy: int) -> str:
    """The replica that the node began under this number (`ClusterMap.copy_number`)."""
    return f"{node}{_BEGAN}{copy}" if copy else node


def node_of(replica: str) -> str:
    """The node that keeps the replica."""
    return replica.partition(_BEGAN)[0]


def copy_of(replica: str) -> int:
    """The number under which the replica began; 0 for a founder's in a new cluster."""
    return int(replica.partition(_BEGAN)[2] or 0)
