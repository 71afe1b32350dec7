"""Describes what an acknowledgement guarantees, for the log, `status`, `launch` and `GET /v1/cluster`.

The `durability` setting alone does not determine this: the memory backend has no disk, and replicas in one
PostgreSQL server share a disk.
"""

from typing import NamedTuple

from allsource.config.schema import Settings
from allsource.config.values import dsn_host, is_loopback


class DurabilityGuarantee(NamedTuple):
    """What is guaranteed for an acknowledged event."""

    durability: str
    """`fsync`, `os` or `memory`."""
    meaning: str
    """A sentence for users, without its full stop."""
    is_weak: bool
    """Whether the guarantee is weaker than users expect of a cluster, and so needs a warning."""


_ON_DISK = {
    "fsync": "an acknowledged event is on the disks of a majority of its replicas and survives a power cut",
    "os": "an acknowledged event has reached the operating systems of a majority of its replicas: a power "
    "cut may lose it",
}


def guarantee_of(settings: Settings) -> DurabilityGuarantee:
    """The durability guarantee of a cluster with these settings."""
    if shares_a_server(settings):
        return _in_one_server(settings)
    if settings.storage.traits.survives_restart:
        return DurabilityGuarantee(
            settings.durability, _ON_DISK[settings.durability], settings.durability != "fsync"
        )
    if len(settings.nodes) == 1:
        return DurabilityGuarantee("memory", "all events are lost when this node's process exits", True)
    losses = losses_survived(settings)
    return DurabilityGuarantee(
        "memory",
        "a node loses its data when its process exits, and rejoins only after `allsource cluster "
        f"replace` or `reassign_after`; the cluster survives the loss of {losses or 'none'} of its "
        f"{len(settings.nodes)} processes at a time",
        True,
    )


def shares_a_server(settings: Settings) -> bool:
    """Whether all replicas are in one PostgreSQL server, and therefore fail together.

    All nodes use the same `dsn`. They have separate servers only if it names the local machine (no host, or
    a loopback address) and each node runs on its own machine.
    """
    nodes = settings.machines
    if not settings.storage.traits.in_server or len(nodes) == 1:
        return False
    host = dsn_host(settings.storage.dsn)
    is_local = not host or host.startswith("/") or is_loopback(host)
    machines = {node.host.lower() for node in nodes}
    apart = len(machines) == len(nodes) and not any(map(is_loopback, machines))
    return not (is_local and apart)


def _in_one_server(settings: Settings) -> DurabilityGuarantee:
    kept = {
        "fsync": "an acknowledged event is on its disk and survives a power cut",
        "os": "an acknowledged event has reached that server, but a power cut may lose it",
    }
    return DurabilityGuarantee(
        settings.durability,
        f"all {len(settings.nodes)} nodes store their replicas in one PostgreSQL server, so the replicas "
        "do not fail independently: no node serves while that server is down, and its disk holds the "
        "only copy; " + kept[settings.durability],
        True,
    )


def losses_survived(settings: Settings) -> int:
    """How many arbitrary nodes or machines can fail at once while every partition keeps a quorum."""
    return (min(settings.replication_factor, len(settings.machines)) - 1) // 2
