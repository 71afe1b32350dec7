"""The cluster map after a restore or a forced recovery, and why replica names never repeat (rule 41).

A new replica fetches its partition's log from the first entry on, and obeys the newest configuration that
it has so far. If an old configuration contains its name, it takes itself for a voter, and replicas that are
still fetching can elect each other and fork the log. Replica numbers come from the map's version, which a
restore resets and a forced recovery may roll back. Both therefore raise the map's `copy_offset`.
"""

from collections.abc import Collection, Iterable
from dataclasses import replace

from allsource.cluster.membership.changes import is_awaited, lose
from allsource.cluster.membership.cluster_map import NUMBERS_PER_OFFSET, ClusterMap
from allsource.cluster.membership.replica_names import generation_of, node_of, replica_name
from allsource.storage.model.log import PartitionState

MISSED_VERSIONS_MAX = 1_000
"""How many versions of the map a recovered replica may have missed. Surviving nodes may use one of them,
and accept only a higher version."""
_RANDOM_OFFSETS = 1 << 20


def highest_generation(logs: Iterable[PartitionState]) -> int:
    """The highest replica number in any configuration of these logs."""
    configurations = (item.configuration for log in logs for item in log.configurations)
    return max((generation_of(name) for item in configurations for name in item.members()), default=0)


def offset_above(number: int) -> int:
    """The lowest offset whose replica numbers are all above this one."""
    return (number // NUMBERS_PER_OFFSET + 1) * NUMBERS_PER_OFFSET


def restored(founding: ClusterMap, offset: int) -> ClusterMap:
    """The founding map of a restored cluster; `offset` is above every number in the restored logs. The
    map's own partition is not restored, so it begins as in any new cluster."""
    *rows, control = founding.replicas
    renamed = [tuple(replica_name(node_of(name), offset) for name in row) for row in rows]
    return replace(founding, replicas=(*renamed, control), copy_offset=offset)


def recovered(now: ClusterMap, lost: Collection[str], entropy: int) -> ClusterMap:
    """The map that follows `now` when its partition is recovered by force. The `lost` members may return
    with empty data directories.

    The offset rises by a random amount, because the missed versions may include an earlier recovery."""
    offset = offset_above(now.new_generation) + entropy % _RANDOM_OFFSETS * NUMBERS_PER_OFFSET
    newest = replace(now, copy_offset=offset)
    for member in now.members:
        if member.id in lost or is_awaited(member):  # an awaited node may have joined in a missed version
            newest = lose(newest, member.id)
    return replace(newest, version=newest.version + MISSED_VERSIONS_MAX)


def without_replica(now: ClusterMap, gone: Collection[str]) -> list[int]:
    """The partitions of events that the map gives to none but these nodes."""
    return [p for p in range(now.partitions) if all(node in gone for node in now.nodes_of(p))]


def above_logs(now: ClusterMap, highest: int) -> ClusterMap:
    """The same version with an offset, if it has none and would assign a number up to `highest`, which a
    log contains. A stored map may lack the offset although its cluster was restored."""
    if now.copy_offset or highest <= now.version:
        return now
    named = (generation_of(name) for row in now.replicas for name in row)
    return replace(now, copy_offset=offset_above(max(highest, *named)))
