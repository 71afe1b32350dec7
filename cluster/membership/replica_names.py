"""Replica names. A replica is the data of one partition that one node started at one time.

A node that loses a replica and fetches the partition again has lost the old replica's votes and
acknowledgements. The new one therefore gets a different name (RULES.md rules 9 and 39), made of the node id
and a number, its *generation*: the version of the cluster map that created it::

    n2       the replica that n2 has had since the cluster was founded
    n2@17    the replica that n2 started when version 17 of the map gave it the partition

A restore and a forced recovery add an offset to these numbers (`recovery`), so that no name repeats.

Configurations, votes and acknowledgements name replicas. Connections, liveness and operators name nodes.
"""

_BEGAN = "@"
"""A node id cannot contain this character."""


def replica_name(node: str, generation: int) -> str:
    """The name of the node's replica with this number (`ClusterMap.new_generation`)."""
    return f"{node}{_BEGAN}{generation}" if generation else node


def node_of(replica: str) -> str:
    """The node that hosts the replica."""
    return replica.partition(_BEGAN)[0]


def generation_of(replica: str) -> int:
    """The replica's number; 0 for a founder's replica in a new cluster."""
    return int(replica.partition(_BEGAN)[2] or 0)
