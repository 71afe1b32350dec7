"""Works out the state of each node, of each partition and of the cluster, from one node's observations.

Nothing else does: the commands and the console show the result as it is. It depends only on the other
fields of the status.

For example, with n3 and n4 down, a partition on n2, n3 and n4 has no quorum. It has no leader either, even
if the last heartbeat of n3 claimed it. Both nodes are needed, so their state advises only to start them.
"""

import re
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from allsource.cluster.membership.liveness import DOWN, SUSPECT, UP
from allsource.cluster.membership.status import (
    BAD,
    FULL,
    INFO,
    NO_LEADER,
    NO_QUORUM,
    NO_STORAGE,
    OK,
    UNKNOWN,
    WARN,
    WRITABLE,
    ClusterHealth,
    ClusterView,
    ClusterWarning,
    NodeView,
    PartitionView,
    SpaceView,
    StatusCondition,
)
from allsource.storage.model.printable import describe_partitions, pluralize

LOG_STOPPED = "log stopped"
MISSING_REPLICAS = "missing_replicas"
_EMPTY_DISK, _DISK_HANGS, _OUTAGE, _DAMAGED = "empty disk", "disk hangs", "database outage", "damaged"
_WATCH = "`allsource cluster status --watch`"
_CHECK_DATABASE = "Check the PostgreSQL server and the network to it."


def assessed[View: ClusterView](view: View) -> View:
    """The view with its `health`, its nodes' `conditions` and its partitions' `availability`."""
    if not view.joined:
        return _of_unjoined(view)
    nodes = {node.id: node for node in view.nodes}
    # A voter that fetches a replica which it has lost is not among the holders.
    holders = {move.partition: move.holders for move in view.rebalance.moves} if view.rebalance else {}
    rows = [holders.get(part.partition) or part.replicas for part in view.partitions]
    faults = {node.id: _fault_of(node) for node in view.nodes}
    partitions = tuple(
        _partition(part, row, view.node, nodes, faults)
        for part, row in zip(view.partitions, rows, strict=True)
    )
    view = replace(view, partitions=partitions, space=view.space and _space(view.space, view.nodes))
    view = replace(view, nodes=tuple(_node(node, view) for node in view.nodes))
    spare = min(
        ((len(row) - 1) // 2 - len(part.faults) for part, row in zip(partitions, rows, strict=True)),
        default=0,
    )
    lacking = [
        part.partition
        for part in partitions
        if (row := holders.get(part.partition)) and len(nodes.keys() & row) < len(part.wanted)
    ]
    return replace(view, health=_health(view, spare, lacking))


def _of_unjoined[View: ClusterView](view: View) -> View:
    """A node that does not serve hears no heartbeats, so it must not judge the others."""
    is_empty = any(node.empty_disk for node in view.nodes)
    own = StatusCondition(
        kind="empty_disk" if is_empty else "not_joined",
        level=BAD,
        label=_EMPTY_DISK if is_empty else "not joined",
        reason=f"{view.node} {'has an empty disk' if is_empty else 'has not joined the cluster yet'}",
        steps=(
            "It serves nothing, and does not know the state of the cluster. To ask the other members, run"
            " `allsource cluster status`."
            if is_empty
            else "It serves nothing until then. Its log and its `/health/ready` say what it waits for.",
        ),
        fails_check=True,
    )

    def condition(node: NodeView) -> StatusCondition:
        other = StatusCondition(
            kind=UNKNOWN, level=INFO, label=UNKNOWN, reason=f"{view.node} does not hear it"
        )
        return own if node.id == view.node else other

    return replace(
        view,
        nodes=tuple(replace(node, conditions=(condition(node),)) for node in view.nodes),
        health=ClusterHealth(level=BAD, label=f"{view.node}: {own.label}", summary=f"{own.reason}."),
    )


# -- partitions and disks


def fault_of(*, is_down: bool, empty_disk: bool, disk_hangs: bool, outage: bool, is_stuck: bool) -> str:
    """Why none of a node's replicas counts for a quorum; empty if they do. A node that `is_stuck` reports
    that it cannot write its log. The timeline records the result too."""
    if empty_disk:
        return _EMPTY_DISK
    if disk_hangs:
        return _DISK_HANGS
    if is_down and not is_stuck:
        return DOWN
    return _OUTAGE if outage else LOG_STOPPED if is_stuck else ""


def _fault_of(node: NodeView) -> str:
    return fault_of(
        is_down=node.state == DOWN,
        empty_disk=node.empty_disk or node.was_empty or node.asks_to_join,
        disk_hangs=node.disk_hangs,
        outage=node.outage,
        is_stuck=node.full,
    )


def _partition(
    part: PartitionView,
    holders: Sequence[str],
    observer: str,
    nodes: Mapping[str, NodeView],
    node_faults: Mapping[str, str],
) -> PartitionView:
    faults = {}
    for node in holders:
        if fault := node_faults.get(node, DOWN):
            faults[node] = fault
        elif part.partition in nodes[node].damaged or (node == observer and part.damaged):
            faults[node] = _DAMAGED
    owner = part.owner if node_faults.get(part.owner or "", DOWN) in ("", LOG_STOPPED, _OUTAGE) else None
    working = [node for node in holders if node not in faults]
    waiting = [node for node in faults if faults[node] == _OUTAGE]
    if owner is not None:
        availability = NO_STORAGE if all(nodes[node].yields for node in working or [owner]) else WRITABLE
    elif 2 * len(working) > len(holders):
        availability = NO_LEADER
    else:
        availability = NO_STORAGE if 2 * len(working + waiting) > len(holders) else NO_QUORUM
    return replace(part, owner=owner, availability=availability, faults=faults)


def _space(space: SpaceView, nodes: Collection[NodeView]) -> SpaceView:
    """A disk is full for as long as a node rejects appends because of it."""
    full = {node.machine or node.id for node in nodes if _lacks_space(node)}
    machines = (replace(disk, level=FULL) if disk.machine in full else disk for disk in space.machines)
    return replace(space, machines=tuple(machines))


def _lacks_space(node: NodeView) -> bool:
    return node.yields and not node.outage and node.state != DOWN


# -- nodes


def why_silent(node: Mapping[str, Any]) -> str:
    """Why a member gives no response, as in `it is down`. `node` is from the JSON of an assessed status."""
    if node["disk_hangs"]:
        return "its disk hangs"
    first = node["conditions"][0]
    if first["kind"] == UP:
        return "its HTTP port is unreachable"
    return re.sub(f"^{re.escape(node['id'])} ", "it ", first["reason"])


def _node(node: NodeView, view: ClusterView) -> NodeView:
    without_quorum = [
        p.partition for p in view.partitions if p.availability == NO_QUORUM and node.id in p.faults
    ]
    conditions = (
        _liveness(node, view, without_quorum),
        *_membership(node, view),
        *_storage(node, view),
        *_leadership(node),
        *_loss(node, view),
        *_damage(node, view),
    )
    return replace(node, conditions=conditions)


def _liveness(node: NodeView, view: ClusterView, without_quorum: Sequence[int]) -> StatusCondition:
    name = node.id
    if node.empty_disk:
        return _empty_disk(node, view.warnings)
    if node.asks_to_join:
        return StatusCondition(
            kind="not_joined",
            level=INFO,
            label="asks to join",
            reason=f"{name} runs, and asks to join",
            steps=("If this lasts, its log says what it waits for.",),
            fails_check=True,
        )
    if node.state == SUSPECT:
        return StatusCondition(kind=SUSPECT, level=WARN, label=SUSPECT, reason=f"{name} is not responding")
    if node.state != DOWN:
        return StatusCondition(kind=UP, level=OK, label=UP, reason=f"{name} is up")
    if node.disk_hangs:  # it runs, so it must not be started
        return StatusCondition(kind=DOWN, level=INFO, label=DOWN, reason=f"{name} is down for its peers")
    if node.membership == "joining" and not (node.incarnation or node.lost or without_quorum):
        return StatusCondition(
            kind="not_started",
            level=INFO,
            label="not started",
            reason=f"{name} has not joined yet",
            steps=(f"Start it: {_start(name)}.",),
            fails_check=True,
        )
    return _down(node, view, without_quorum)


def _down(node: NodeView, view: ClusterView, without_quorum: Sequence[int]) -> StatusCondition:
    name, label, reason, steps = node.id, DOWN, f"{node.id} is down", []
    wait_s = node.reassign_in_s if _has_receiver(node, view) else None
    if node.was_empty:
        label += ", disk was empty"
        reason += ", and last ran with an empty disk"
        steps.append("An empty disk counts for no quorum.")
    elif without_quorum:
        label += ", needed for a quorum"
        steps.append(
            f"Keep its data: it has a replica of {describe_partitions(without_quorum)} without a quorum."
        )
    if wait_s is not None:
        label += f", replicas move {_when(wait_s)}"
        which = "its other replicas" if without_quorum else "its replicas"
        steps.append(f"Unless it returns, {which} move to other nodes {_when(wait_s)}.")
    if node.refused:
        steps.append(f"Its version is refused: {node.refused}.")
    elif node.was_empty:
        steps.append(f"If its old directory exists, put it back, and start the node: {_start(name)}.")
    else:
        steps.append(f"Start it again, and it catches up by itself: {_start(name)}.")
    if _all_are_led(view):
        steps.append(
            f"If its disk is lost, let an empty one take its place: `allsource cluster replace {name}`."
        )
    return StatusCondition(
        kind=DOWN,
        level=WARN,
        label=label,
        reason=reason,
        deadline_s=wait_s,
        steps=tuple(steps),
        fails_check=True,
    )


def _has_receiver(node: NodeView, view: ClusterView) -> bool:
    """A replica moves only from a partition that has a quorum, and only to a node that runs."""
    running = {each.id for each in view.nodes if each.state != DOWN}
    held = [part for part in view.partitions if node.id in (*part.replicas, *part.wanted)]
    return any(part.availability != NO_QUORUM and running - {*part.replicas} for part in held)


def _empty_disk(node: NodeView, warnings: Collection[ClusterWarning]) -> StatusCondition:
    """Its warning has the obstacle to a replacement, and the advice."""
    label, steps = _EMPTY_DISK, []
    if node.reassign_in_s is not None and node.reassign_in_s != node.replace_in_s:
        label += f", replicas move {_when(node.reassign_in_s)}"
    if node.replace_in_s is not None:
        label += f", replaced {_when(node.replace_in_s)}"
        steps.append(f"It serves nothing, and is replaced {_when(node.replace_in_s)}.")
    for warning in _about(node, "empty_disk", warnings):
        steps += [warning.advice] if steps else [f"{warning.message}.", warning.advice]
    return StatusCondition(
        kind="empty_disk",
        level=WARN,
        label=label,
        reason=f"{node.id} has an empty disk",
        deadline_s=node.replace_in_s,
        steps=tuple(steps),
        fails_check=True,
    )


def _membership(node: NodeView, view: ClusterView) -> Iterator[StatusCondition]:
    if node.membership == "member":
        return
    kind, reason = node.membership, f"{node.id} is {node.membership}"
    if kind == "leaving" and not any(node.id in part.replicas for part in view.partitions):
        kind, reason = "drained", f"{node.id} has given up its replicas, and is about to leave"
    yield StatusCondition(kind=kind, level=INFO, label=node.membership, reason=reason)


def _storage(node: NodeView, view: ClusterView) -> Iterator[StatusCondition]:
    name, disks = node.id, view.space.machines if view.space else ()
    is_below_reserve = any(disk.machine == (node.machine or name) and disk.level == FULL for disk in disks)
    if node.state != DOWN and node.outage:
        yield StatusCondition(
            kind="outage",
            level=WARN,
            label=_OUTAGE,
            reason=f"{name} has a database outage",
            steps=(f"{_CHECK_DATABASE} The node reconnects by itself.",),
            fails_check=True,
        )
    elif _lacks_space(node) or (is_below_reserve and node.state != DOWN):
        effect = (
            "It cannot write its log, so it counts for no quorum." if node.full else "It rejects appends."
        )
        yield StatusCondition(
            kind="disk_full",
            level=WARN,
            label=f"disk full, {LOG_STOPPED}" if node.full else "disk full",
            reason=f"{name} has a full disk",
            steps=(
                f"{effect} Where another replica has free space, that one leads.",
                "Enlarge the disk, add a node, or remove old checkpoints. To list them:"
                " `allsource checkpoint`.",
                "To free the space of deleted events now: `allsource scavenge`.",
            ),
            fails_check=True,
        )
    if node.disk_hangs:
        warning = next((each for each in _about(node, "disk", view.warnings) if each.fails_check), None)
        yield StatusCondition(
            kind="disk_hangs",
            level=WARN,
            label=_DISK_HANGS,
            reason=warning.message if warning else f"{name} has a hung disk",
            steps=(warning.advice if warning else "Check its disk.",),
            fails_check=True,
        )


def _leadership(node: NodeView) -> Iterator[StatusCondition]:
    if node.pausing:  # only the node knows the cause, and warns of it
        yield StatusCondition(
            kind="pausing", level=WARN, label="pauses repeatedly", reason=f"{node.id} pauses repeatedly"
        )
    if node.cordoned:
        yield StatusCondition(
            kind="cordon",
            level=WARN,
            label="cordoned",
            reason=f"{node.id} is cordoned",
            steps=(
                "It leads only where no other replica can. After the maintenance, run"
                f" `allsource cluster uncordon {node.id}`.",
            ),
        )


def _loss(node: NodeView, view: ClusterView) -> Iterator[StatusCondition]:
    name, wait_s = node.id, node.reassign_in_s
    if not node.lost:
        return
    if node.state != DOWN:
        yield StatusCondition(
            kind="returned",
            level=INFO,
            label="lost" if wait_s is None else f"lost, replicas return {_when(wait_s)}",
            reason=f"{name} has returned",
            deadline_s=wait_s,
            steps=() if wait_s is None else (f"If it stays up, it gets its share again {_when(wait_s)}.",),
        )
        return
    advice = (
        f"If it will not return, run `allsource cluster remove {name} --dead`."
        if _all_are_led(view)
        else "Keep its data: a partition that has no leader may need it for a quorum."
    )
    if node.empty_disk or (node.was_empty and not _all_are_led(view)):
        advice = ""
    steps = ("Its replicas move, as far as other nodes can take them.", advice) if advice else ()
    yield StatusCondition(kind="lost", level=INFO, label="lost", reason=f"{name} is lost", steps=steps)


def _damage(node: NodeView, view: ClusterView) -> Iterator[StatusCondition]:
    found = [part.partition for part in view.partitions if part.damaged] if node.id == view.node else []
    if damaged := sorted({*node.damaged, *found}):
        which = describe_partitions(damaged, len(view.partitions))
        yield StatusCondition(
            kind=_DAMAGED,
            level=WARN,
            label=f"{_DAMAGED}: {which}",
            reason=f"{node.id} is damaged: {which}",
            steps=(
                f"Keep {node.id} running: it fetches new replicas once the others are all up. Then look"
                f" for a faulty disk or faulty memory. To follow the repair: {_WATCH}.",
            ),
            fails_check=True,
        )


# -- the cluster


def _health(view: ClusterView, spare: int, lacking: Collection[int]) -> ClusterHealth:
    """`spare` is the number of replicas that every partition can still lose. The `lacking` partitions have
    fewer replicas than the map names."""
    outages, total = list(_outages(view)), len(view.partitions)
    conditions = (*outages, *_missing_replicas(lacking), *_pause(view), *_last_resort(view))
    if outages:
        stopped = sum(part.availability != WRITABLE for part in view.partitions)
        some = f"{stopped} of {total} partitions {'accepts' if stopped == 1 else 'accept'} no writes"
        summary = f"{'No partition accepts writes' if stopped == total else some}."
        return ClusterHealth(level=BAD, label=outages[0].label, summary=summary, conditions=conditions)
    accept = "the partition accepts writes" if total == 1 else f"all {total} partitions accept writes"
    problems = [
        (f"{n.id}: {each.label}", each) for n in view.nodes for each in n.conditions if each.level == WARN
    ]
    problems.sort(key=lambda problem: not problem[1].fails_check)
    problems += [(each.label, each) for each in conditions]
    if problems:
        label, first = problems[0]
        others = len(problems) - 1
        label += f" (+{others})" if others else ""
        reason = first.reason.capitalize() if first in conditions else first.reason
        more = f", and there {'is' if others == 1 else 'are'} {pluralize(others, 'more problem')}"
        summary = f"{reason}{more if others else ''}, but {accept}."
    else:
        up = sum(node.state == UP for node in view.nodes)
        label = f"{pluralize(up, 'node')} up"
        summary = f"{pluralize(up, 'node is', 'nodes are')} up, and {accept}."
    return ClusterHealth(
        level=WARN if problems else OK,
        label=label,
        summary=summary,
        margin=_margin(view, spare),
        conditions=conditions,
    )


def _margin(view: ClusterView, spare: int) -> str:
    if spare > 0:
        nodes = "one node" if spare == 1 else f"{spare} nodes"
        return f"The cluster can lose any {nodes} and keep accepting writes."
    if len(view.nodes) == 1:
        return "A single node has no failover."
    if view.replication_factor < 3:
        return "A failover needs three replicas of each partition."
    return "One more failure can stop writes."


def _outages(view: ClusterView) -> Iterator[StatusCondition]:
    """The conditions that keep partitions from accepting appends."""
    numbers = defaultdict[str, list[int]](list)
    for part in view.partitions:
        numbers[part.availability].append(part.partition)
    down = {node for node, fault in _faults_without_quorum(view) if fault == DOWN}
    has_outage = any(_fault_of(node) == _OUTAGE for node in view.nodes)
    texts = {
        NO_QUORUM: (
            "no quorum",
            "Appends and linearizable reads fail there, and their replicas cannot move, until a"
            " majority is back.",
            *(f"Start {node} again, or repair the network to it: {_start(node)}." for node in sorted(down)),
        ),
        NO_STORAGE: ("no storage", f"Appends fail until the database is back. {_CHECK_DATABASE}")
        if has_outage
        else ("no free space", "Every working replica rejects appends. Reads continue."),
        NO_LEADER: (
            "no leader",
            "Appends wait for an election. If this lasts, check the network between the nodes,"
            " and their logs.",
        ),
    }
    for kind, (label, *steps) in texts.items():
        if numbers[kind]:
            reason = f"{label}, so no writes: {describe_partitions(numbers[kind])}"
            yield StatusCondition(
                kind=kind, level=BAD, label=label, reason=reason, steps=tuple(steps), fails_check=True
            )


def _missing_replicas(lacking: Collection[int]) -> Iterator[StatusCondition]:
    """A replica that exists on a node that has failed is in that node's condition instead."""
    if lacking:
        label = f"{pluralize(len(lacking), 'partition lacks', 'partitions lack')} a replica"
        yield StatusCondition(
            kind=MISSING_REPLICAS,
            level=WARN,
            label=label,
            reason=label,
            steps=(f"Keep the nodes running until the copies are done. To follow them: {_WATCH}.",),
            fails_check=True,
        )


def _pause(view: ClusterView) -> Iterator[StatusCondition]:
    if view.paused:
        yield StatusCondition(
            kind="paused",
            level=WARN,
            label="paused",
            reason="the cluster is paused",
            steps=(
                "It copies no replica, and makes no automatic change. To continue, run"
                " `allsource cluster resume`.",
            ),
        )


def _last_resort(view: ClusterView) -> Iterator[StatusCondition]:
    if any(fault not in (LOG_STOPPED, _OUTAGE) for _, fault in _faults_without_quorum(view)):
        yield StatusCondition(
            kind="last_resort",
            level=INFO,
            label="last resort",
            reason="if the nodes and their disks are lost for good",
            steps=(
                "A node that still has its disk loses nothing when it starts again. Try that first.",
                "Otherwise restore a backup, which loses the events after it.",
                "Or continue from one stopped node, which can lose acknowledged events. To preview that:"
                f" `allsource unsafe-recover --id {view.node} --dry-run`.",
            ),
        )


def _faults_without_quorum(view: ClusterView) -> set[tuple[str, str]]:
    return {
        each for part in view.partitions if part.availability == NO_QUORUM for each in part.faults.items()
    }


def _all_are_led(view: ClusterView) -> bool:
    """Otherwise a quorum may need any node, so none must be removed or replaced."""
    return all(part.owner for part in view.partitions)


def _about(node: NodeView, kind: str, warnings: Collection[ClusterWarning]) -> list[ClusterWarning]:
    return [each for each in warnings if each.kind == kind and each.message.startswith(f"{node.id} ")]


def _start(node: str) -> str:
    return f"`allsource node --id {node}`"


def _when(seconds: int) -> str:
    return f"in {seconds} s" if seconds < 120 else f"in {round(seconds / 60)} min"
