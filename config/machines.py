"""The nodes of a machine: what `processes` on an entry of the config file means.

A node uses one core, so a machine runs several. The first has exactly the id, the ports and the directory
of the entry, so raising `processes` keeps its data. The second node of `n1` is `n1-2`, with the next ports
and the directory `<data_dir>-2`.

All readers of a file must agree on its nodes, and only a machine itself knows its cores. With `auto`, the
file therefore lists only the first node, which is a founder of the cluster. The others are *optional*: the
file reserves their ids and ports, the machine decides how many to run, and they join the cluster.
"""

import json
import os
from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path

from allsource.config.resources import usable_cores, usable_memory
from allsource.config.schema import NODES_MAX, NodeSettings, Settings
from allsource.config.values import AUTO, MIB, split_listen_address

AUTO_PROCESSES_MAX = 16
"""The most nodes that `auto` runs on a machine. Four such machines fill a cluster."""
PROCESS_BYTES = 256 * MIB
"""The memory that `auto` allows for each process itself. An idle one takes a third of it."""

_WRITE_BUFFER_BYTES_MIN = 8 * MIB
"""A smaller share would flush so often that compaction costs more than the process adds."""


def process_id(machine_id: str, number: int) -> str:
    """The id of a machine's process `number`, from 1."""
    return machine_id if number == 1 else f"{machine_id}-{number}"


def process_of(entry: NodeSettings, number: int) -> NodeSettings:
    """The node that an entry runs as its process `number`, from 1."""
    if number == 1:
        return entry
    offset = number - 1
    return replace(
        entry,
        id=process_id(entry.id, number),
        port=entry.port + offset,
        http_port=entry.http_port + offset,
        data_dir=Path(f"{os.path.normpath(entry.data_dir)}-{number}"),
        listen=_shifted(entry.listen, offset),
        http_listen=_shifted(entry.http_listen, offset),
        machine=entry.id,
    )


def _shifted(address: str, offset: int) -> str:
    """A listen address with a higher port, if it has one."""
    _, port = split_listen_address(address)
    offset = min(offset, 65_535 - port)  # stays readable for the rule that reports the overflow
    return f"{address.rpartition(':')[0]}:{port + offset}" if port else address


def reserved_nodes(entry: NodeSettings) -> list[NodeSettings]:
    """Every node that an entry may run."""
    count = AUTO_PROCESSES_MAX if entry.processes == AUTO else max(1, entry.processes)
    return [process_of(entry, number) for number in range(1, count + 1)]


def expand(entries: Sequence[NodeSettings]) -> tuple[tuple[NodeSettings, ...], tuple[NodeSettings, ...]]:
    """`Settings.nodes` and `Settings.optional_nodes` for the entries of a file."""
    listed: list[NodeSettings] = []
    optional: list[NodeSettings] = []
    for entry in entries:
        listed.append(entry)
        (optional if entry.processes == AUTO else listed).extend(reserved_nodes(entry)[1:])
    return tuple(listed), tuple(optional)


def nodes_to_run(settings: Settings, machine_id: str, cores: int | None = None) -> list[NodeSettings]:
    """The nodes that this machine runs for an entry. `cores` defaults to `usable_cores()`.

    They include every process that has data here, even if `processes` or the number of cores has fallen
    since. The cluster may still need its replicas, and only `cluster apply` removes a member.
    """
    entry = settings.node(machine_id)
    nodes = [process_of(entry, number + 1) for number in range(process_count(settings, entry, cores))]
    stored = stored_nodes(settings, entry) if entry.processes else []
    return nodes + [node for node in stored if node not in nodes]


def stored_nodes(settings: Settings, entry: NodeSettings) -> list[NodeSettings]:
    """The entry's second and later processes that have a store on this machine."""
    taken = {node.id for node in settings.all_nodes if node.machine_id != entry.id}
    possible = (process_of(entry, number) for number in range(2, NODES_MAX + 1))
    return [node for node in possible if node.id not in taken and _has_store(settings, node)]


def _has_store(settings: Settings, node: NodeSettings) -> bool:
    marker = node.data_dir / "FORMAT"
    try:
        stored = json.loads(marker.read_bytes())
        return (stored["cluster_id"], stored["node_id"]) == (settings.cluster_id, node.id)
    except OSError, ValueError, TypeError, KeyError:
        return os.path.exists(marker)  # the node reports what is wrong with it


def with_nodes(settings: Settings, nodes: Iterable[NodeSettings]) -> Settings:
    """The settings as if the file listed these nodes too."""
    listed = tuple(dict.fromkeys((*settings.nodes, *nodes)))
    optional = tuple(node for node in settings.optional_nodes if node not in listed)
    return replace(settings, nodes=listed, optional_nodes=optional)


def process_count(settings: Settings, entry: NodeSettings, cores: int | None = None) -> int:
    """How many processes an entry asks for on this machine. `auto` is one for each core, as far as the
    memory holds them, and the cluster has room for them and replicas to give them. Entries with the same
    host share the cores and the memory."""
    if entry.processes != AUTO:
        return entry.processes or 1
    cores = cores or usable_cores()
    automatic = [other for other in settings.machines if other.processes == AUTO]
    neighbours = sum(other.host == entry.host for other in settings.machines)
    room = 1 + (NODES_MAX - len(settings.nodes)) // len(automatic)
    replicas = settings.partitions * settings.replication_factor // len(settings.machines)
    fitting = _processes_within(settings, usable_memory() // neighbours)
    return max(1, min(cores // neighbours, fitting, AUTO_PROCESSES_MAX, room, replicas))


def _processes_within(settings: Settings, memory: int) -> int:
    """How many processes fit into the memory, beside the caches and pools that they divide."""
    storage = settings.storage
    divided = (
        storage.block_cache_bytes + 4 * storage.write_buffer_bytes + 3 * settings.limits.held_bytes_max
    )
    return (memory - divided) // PROCESS_BYTES


def share_of(settings: Settings, processes: int) -> Settings:
    """The settings of one of a machine's `processes` nodes. The file's memory, threads and scrubbing rate
    are those of the whole machine."""
    storage, limits = settings.storage, settings.limits

    def share(whole: int, least: int) -> int:
        return min(whole, max(least, whole // processes))

    return replace(
        settings,
        storage=replace(
            storage,
            write_buffer_bytes=share(storage.write_buffer_bytes, _WRITE_BUFFER_BYTES_MIN),
            block_cache_bytes=share(storage.block_cache_bytes, MIB),
            background_jobs=share(storage.background_jobs, 1),
            scrub_bytes_per_s=share(storage.scrub_bytes_per_s, 1),
            processes=processes,
        ),
        limits=replace(
            limits, held_bytes_max=share(limits.held_bytes_max, max(32 * MIB, 2 * limits.frame_bytes_max))
        ),
    )
