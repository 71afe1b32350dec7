"""The founding map of a cluster that was migrated from log format 1, which had no cluster map.

Format 1 placed replicas by the order of the nodes in the file, and a new cluster places them by the order
of their ids. A migrated cluster's map must name the nodes that hold the logs, so it uses the old order.
"""

from __future__ import annotations

import json
from dataclasses import replace

from allsource.cluster.membership.changes import founding_map
from allsource.cluster.membership.cluster_map import ClusterMap
from allsource.cluster.membership.placement import replica_sets
from allsource.config.schema import Settings
from allsource.node.bootstrap.join_state import MAP_KEY
from allsource.storage.interface import Storage
from allsource.storage.migration.format1 import MIGRATED_FROM
from allsource.storage.model.errors import StorageFault

_SHAPE = "formed"
"""In format 1: JSON with the members in file order, the partitions and the replication factor."""


def founding_map_for(settings: Settings, meta: Storage) -> ClusterMap:
    """Version 0 of the map for a node's store. Raises `StorageFault` if the store is migrated, has
    no map yet, and the file describes a different cluster."""
    founding = founding_map(settings)
    if meta.get_meta(MIGRATED_FROM) is None or meta.get_meta(MAP_KEY) is not None:
        return founding
    order = [node.id for node in settings.nodes]
    if (stored := meta.get_meta(_SHAPE)) is not None:
        shape = json.loads(stored)
        members, factor = shape["members"], shape["replication_factor"]
        if (sorted(members), factor) != (sorted(order), settings.replication_factor):
            raise StorageFault(
                f"this node's data is from a cluster with the nodes {', '.join(members)} and replication "
                f"factor {factor}, but the file has {', '.join(order)} and {settings.replication_factor}. "
                "Upgrade with the old values, then change them with `allsource cluster apply`"
            )
        order = members
    rows = replica_sets(order, settings.partitions, settings.replication_factor)
    return replace(founding, replicas=(*rows, founding.replicas[founding.control]))
