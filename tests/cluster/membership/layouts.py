"""Cluster maps, and what a member would observe of them."""

from collections import Counter
from dataclasses import replace
from math import ceil

from allsource.cluster.membership import changes
from allsource.cluster.membership.absence import RepairReport
from allsource.cluster.membership.decisions import Observations
from allsource.cluster.membership.inventory import HeldReplica, Inventory
from allsource.cluster.membership.space import Space
from tests.node.members import settings_for

AFTER = settings_for(3).reassign_after_ms * 1000
SIZE = 100 << 20
RESERVE = 16 << 20
TIGHT, ROOMY = 10, 4
"""The contract's free space above twice the reserve: a tenth, or a quarter, of what a machine stores."""


def founded(nodes, zones="", machines=(), factor=3):
    settings = replace(settings_for(nodes, partitions=32), replication_factor=min(factor, nodes))
    placed = [
        replace(node, zone=zones[i : i + 1], machine=machines[i] if machines else "")
        for i, node in enumerate(settings.nodes)
    ]
    first = changes.spread_control(changes.founding_map(replace(settings, nodes=tuple(placed))))
    return changes.with_replica_ids(first, {node.id: f"disk of {node.id}" for node in placed})


def rows(now):
    return [set(now.nodes_of(p)) for p in range(now.partitions)]


def hosted(now):
    return Counter(node for row in rows(now) for node in row)


def free_for(more, held, limit):
    """The least free space with which a machine that has `held` replicas keeps the limit with `more`."""
    return 2 * RESERVE + more * SIZE + ceil((held + more) * SIZE / limit)


def inventory(now, *down, voting=None, free=None, sizes=None, total=None):
    """The rows of `voting` hold the replicas. A machine has `free` bytes, or a disk of `total` bytes."""
    voting, sizes, machines = voting or now, [*(sizes or [SIZE] * now.partitions), 0], now.machines()
    replicas, voters, stored = {}, {}, Counter()
    for p in range(now.control + 1):
        row = voting.nodes_of(p)
        running = [node for node in row if node not in down]
        leader = running[0] if 2 * len(running) > len(row) else None
        replicas[p] = {node: HeldReplica(sizes[p], is_hosted=True, leads=node == leader) for node in row}
        voters |= {p: row} if leader else {}
        for node in running:
            stored[machines.get(node)] += sizes[p]
    free = {machine: size - stored[machine] for machine, size in (total or {}).items()} | (free or {})
    up = {machine for node, machine in machines.items() if node not in down} | (
        free.keys() - machines.keys()
    )
    spaces = {each: Space(size, RESERVE, stored[each]) for each, size in free.items() if each in up}
    return Inventory(replicas, voters, spaces, down)


def observed(now, *down, voting=None, free=None, sizes=None, total=None, **others):
    """What a member sees when `down` have been silent for long enough."""
    reports = {member.id: RepairReport(AFTER) for member in now.members if member.id not in down}
    known = inventory(now, *down, voting=voting, free=free, sizes=sizes, total=total)
    return replace(Observations(reports, dict.fromkeys(down, AFTER), [AFTER], inventory=known), **others)
