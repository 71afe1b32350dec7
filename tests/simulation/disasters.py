"""Restore and forced recovery (rule 30). Each ends one life of a cluster and begins the next.

Both run while all nodes are stopped, so each life is a separate `Simulation`. The earlier one is stopped in
the middle of its faults. The next one starts with the disks and the map that the commands would leave, as
computed by the commands' own functions (`membership.recovery`, `model.recovery.forced`). Replicas are
chosen as the manual tells an operator to choose them.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from allsource.cluster.consensus.quorum import has_majority
from allsource.cluster.consensus.validation import MISSED_TERMS_MAX
from allsource.cluster.membership import recovery
from allsource.cluster.membership.cluster_map import ClusterMap
from allsource.cluster.membership.replica_names import generation_of, node_of
from allsource.storage.model.entry import Configuration, Entry
from allsource.storage.model.log import HardState
from allsource.storage.model.recovery.forced import forced
from tests.simulation.disk import Replica
from tests.simulation.history import OPEN, UNKNOWN
from tests.simulation.hosting import Hosting
from tests.simulation.node import SimNode

if TYPE_CHECKING:
    from tests.simulation.simulation import Simulation


def continue_after(disaster: str, old: Simulation, new: Simulation) -> None:
    """Stop `old`, and give the state that survives the disaster to `new`, which has not started."""
    new.world.tell(f"-- {disaster}")
    for node in old.nodes:
        node.crash()
    for node in new.nodes:
        _hosting(node).wipe()
    assert new.operator is not None
    new.operator.begin_with(DISASTERS[disaster](old, new, new.operator.map))
    new.history.appends += [  # any of them may be lost, and none may be stored twice
        replace(one, invoked=-1, returned=OPEN, outcome=UNKNOWN, placed=None, conflict=None)
        for one in old.history.appends
    ]


# -- restore


def _restore(old: Simulation, new: Simulation, founding: ClusterMap) -> ClusterMap:
    logs = [node.disk.load(p) for node in old.nodes for p in node.hosted if p != founding.control]
    offset = recovery.offset_above(recovery.highest_generation(logs))
    return _found_with_logs(old, new, recovery.restored(founding, offset))


def _restore_without_offset(old: Simulation, new: Simulation, founding: ClusterMap) -> ClusterMap:
    """A restore by commit 103af6a, and then an upgrade."""
    _found_with_logs(old, new, founding)
    logs = [node.disk.load(p) for node in new.nodes for p in node.hosted]
    return recovery.above_logs(replace(founding, version=1), recovery.highest_generation(logs))


def _found_with_logs(old: Simulation, new: Simulation, founding: ClusterMap) -> ClusterMap:
    nodes = {node.name: node for node in new.nodes}
    for member in founding.members:
        _hosting(nodes[member.id]).found(founding)
    for partition, row in enumerate(founding.replicas[: founding.control]):
        copies = [node.disk.view[partition] for node in old.nodes if partition in node.hosted]
        longest = max(copies, key=lambda one: one.hard.commit)
        committed = Replica()
        committed.entries = longest.entries[: longest.hard.commit]
        committed.hard = HardState(max(one.hard.term for one in copies))
        for name in row:
            _hosting(nodes[node_of(name)]).inherit(partition, generation_of(name), committed)
            log = _force(nodes[node_of(name)], partition, row, missed_terms=0)
        new.invariants.inherit(partition, log)
    return founding


# -- unsafe-recover


def _recover(old: Simulation, new: Simulation, founding: ClusterMap) -> ClusterMap:
    """One or two nodes are left. The map is the first one's, however many versions that has missed."""
    random = new.world.random
    whole = [node for node in old.nodes if _hosting(node).map and not _hosting(node).damaged]
    whole = [node for node in whole if founding.control in node.hosted]
    if not whole:
        return _restore(old, new, founding)
    random.shuffle(whole)
    if random.random() < 0.7:
        whole.sort(key=lambda node: _map_of(node).version)
    first = whole[0]
    others = [node for node in whole[1:] if _can_survive_with(first, node)]
    others.sort(key=lambda node: _has_dropped(node, _map_of(first)))
    survivors = [first, *others[-1:]] if random.random() < 0.8 else [first]
    for node in survivors:
        heir = _hosting(new.nodes[node.number])
        heir.map = _map_of(node)
        for partition, copy in _hosting(node).copies.items():
            heir.inherit(partition, copy, node.disk.view[partition])
    names = {node.name for node in survivors}
    lost = [member.id for member in _map_of(first).members if member.id not in names]
    newest = recovery.recovered(_map_of(first), lost, random.getrandbits(64))
    new.invariants.used_before = old.invariants.begun | old.invariants.used_before
    heirs = [new.nodes[node.number] for node in survivors]
    for partition in range(newest.control + 1):
        log = _recover_partition(heirs, partition, newest, old.invariants.canonical[partition].entries)
        new.invariants.inherit(partition, log)
    return newest


def _recover_partition(
    nodes: Sequence[SimNode], partition: int, newest: ClusterMap, committed: Sequence[Entry]
) -> Sequence[Entry]:
    """Force the best replica, or an empty one, unless a majority is left. Returns what is committed."""
    holders = [node for node in nodes if partition in node.hosted]
    if not holders:
        _hosting(nodes[0]).inherit(partition, newest.spare_number, Replica())
        holders = [nodes[0]]
    best = _best(holders, partition)
    configuration = _configuration(best, partition)
    if (
        partition != newest.control
        and all(_configuration(node, partition) == configuration for node in holders)
        and configuration.voters
        and has_majority(configuration, [node.replica(partition) for node in holders])
        and _begins_with(best, partition, committed)
    ):
        return committed
    return _force(best, partition, [best.replica(partition)], MISSED_TERMS_MAX)


def _best(holders: Sequence[SimNode], partition: int) -> SimNode:
    """The replica with the highest term and index; but a sole voter has not lost its majority."""

    def rank(node: SimNode) -> tuple[bool, int, int]:
        state = node.disk.load(partition)
        is_alone = _configuration(node, partition).members() == (node.replica(partition),)
        return is_alone, state.last_term, state.last_index

    return max(holders, key=rank)


def _has_dropped(node: SimNode, stale: ClusterMap) -> bool:
    """Whether the node lacks a partition that this map assigns to it: the hardest case for replica
    names."""
    return any(node.name in stale.nodes_of(p) and p not in node.hosted for p in range(stale.partitions))


def _can_survive_with(first: SimNode, other: SimNode) -> bool:
    """Whether the first node's map knows the other's data directory, and the recovery gives up nothing that
    either has committed. Such a replica is quarantined, which the invariants here cannot follow."""
    known, own = _map_of(first).member(other.name), _map_of(other).member(other.name)
    if known is None or own is None or known.replica_id != own.replica_id:
        return False
    return all(
        _begins_with(_best((first, other), partition), partition, replica.entries[: replica.hard.commit])
        for partition in first.hosted
        if partition in other.hosted
        for replica in (first.disk.view[partition], other.disk.view[partition])
    )


# -- both


def _force(node: SimNode, partition: int, voters: Sequence[str], missed_terms: int) -> list[Entry]:
    state = node.disk.load(partition)
    node.disk.write([forced(state, voters, "a disaster", term=state.hard.term + missed_terms)])
    node.disk.harden(node.disk.unsynced())
    return node.disk.view[partition].entries


def _begins_with(node: SimNode, partition: int, entries: Sequence[Entry]) -> bool:
    own = node.disk.view[partition].entries[: len(entries)]
    return [entry.record for entry in own] == [entry.record for entry in entries]


def _configuration(node: SimNode, partition: int) -> Configuration:
    found = node.disk.index[partition].configurations
    return found[-1].configuration if found else Configuration(())


def _hosting(node: SimNode) -> Hosting:
    assert node.hosting is not None
    return node.hosting


def _map_of(node: SimNode) -> ClusterMap:
    newest = _hosting(node).map
    assert newest is not None
    return newest


DISASTERS: dict[str, Callable[[Simulation, Simulation, ClusterMap], ClusterMap]] = {
    "restore": _restore,
    "restore_without_offset": _restore_without_offset,
    "recover": _recover,
}
"""Each is given the old life, the new one and its founding map, and returns the new life's first map."""
