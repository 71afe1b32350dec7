"""Cluster maps for tests."""

from allsource.cluster.membership.cluster_map import CONTROL_VOTERS_MAX, ClusterMap, Member
from allsource.cluster.membership.placement import replica_sets


def founded_by(*nodes: str, partitions: int = 8, factor: int = 3) -> ClusterMap:
    """The founding map of these nodes, each on a different port."""
    members = tuple(
        Member(node, "127.0.0.1", 7000 + number, 8000 + number) for number, node in enumerate(nodes)
    )
    rows = (*replica_sets(nodes, partitions, factor), nodes[:CONTROL_VOTERS_MAX])
    return ClusterMap(0, "test", partitions, min(factor, len(nodes)), members, rows)
