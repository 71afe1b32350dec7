"""Formats the output of `allsource cluster`: member status and progress. Pure."""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import click
from msgspec import to_builtins

from allsource.cli.control.status import ClusterStatus, state_of
from allsource.cli.members.progress import ChangeProgress, listening, rates
from allsource.cli.members.space_report import bar
from allsource.cli.numbers import duration, size
from allsource.cli.output import to_type
from allsource.cluster.membership.addresses import Endpoint
from allsource.cluster.membership.cluster_map import ClusterMap
from allsource.cluster.membership.liveness import DOWN
from allsource.cluster.membership.status import BAD, BLOCKED, MoveProgress, MoveView, NodeView, Rebalance
from allsource.config.values import written_address
from allsource.storage.model.printable import describe_partitions, pluralize

MEMBER_COLUMNS = ("node", "member", "state", "zone", "address", "http", "copies", "leads")
MOVE_COLUMNS = ("partition", "now", "wanted", "missing entries", "state", "copied")


def written_addresses(at: Endpoint) -> tuple[str, str]:
    """The native address and the HTTP address."""
    return written_address(at.host, at.port), written_address(at.host, at.http_port)


def elsewhere(cluster: ClusterMap, statuses: Sequence[ClusterStatus]) -> list[str]:
    """A line for each running member that does not listen where this map says."""
    endpoints = listening(statuses)
    return [
        f"{member.id} listens at {' and '.join(written_addresses(endpoints[member.id]))}, not at the map's"
        f" {' and '.join(written_addresses(Endpoint.of(member)))}: start it with a config file that has the"
        " correct address, and apply the same file"
        for member in cluster.members
        if endpoints.get(member.id, Endpoint.of(member)) != Endpoint.of(member)
    ]


def head(now: ChangeProgress) -> str:
    """A one-line summary of the cluster."""
    newest = now.newest
    changes = "healthy" if now.is_done else "changes are in progress"
    members = pluralize(len(newest.nodes), "member")
    if len(machines := newest.machines()) < len(newest.nodes):
        members += f" on {pluralize(len(machines), 'machine')}"
    who = f"cluster {newest.cluster!r}: {members}, version {newest.map_version} of the map"
    return f"{who}; {'; '.join(problems(now)) or changes}"


def problems(now: ChangeProgress) -> list[str]:
    """The problems that need attention, worst first."""
    newest = now.newest
    awaited = [each for node in newest.nodes if node.id in now.awaited for each in node.conditions]
    reasons = [each.reason for each in newest.conditions() if each.fails_check and each not in awaited]
    return list(dict.fromkeys([*reasons, *(each.message for each in newest.warnings if each.fails_check)]))


class Degraded(click.ClickException):
    """Every partition accepts writes, but a node needs attention."""

    exit_code = 3


def check_health(now: ChangeProgress) -> None:
    """The test of `--check`. Raises `ClickException` if a partition accepts no writes, else `Degraded` if
    there is any other problem. A move of replicas is not a problem, unless a partition lacks one."""
    if descriptions := problems(now):
        has_outage = any(each.level == BAD for each in now.newest.conditions())
        kind = click.ClickException if has_outage else Degraded
        raise kind(f"the cluster is not healthy: {'; '.join(descriptions)}")


def member_rows(now: ChangeProgress) -> list[list[str]]:
    """A row for each member."""
    return [
        [
            node.id,
            node.membership,
            state_of(node),
            node.zone or "-",
            node.address,
            node.http_address,
            str(sum(node.id in part.replicas for part in now.newest.partitions)),
            str(len(now.newest.owned_by(node.id))),
        ]
        for node in now.newest.nodes
    ]


def move_rows(now: ChangeProgress) -> list[list[str]]:
    """A row for each partition whose replicas are moving. The progress needs the role ops or admin."""
    led, rebalance = {move.partition: move for move in now.newest.moves}, now.newest.rebalance
    rows = {
        p: [" ".join(move.voters), " ".join(move.wanted), _missing(move), "-", "-"]
        for p, move in led.items()
    }
    for move in rebalance.moves if rebalance else ():
        missing = _missing(led[move.partition]) if move.partition in led else "-"
        rows[move.partition] = [
            " ".join(move.holders),
            " ".join(move.wanted),
            missing,
            move.state,
            _copied(move),
        ]
    return [[str(p) if p < len(now.newest.partitions) else "cluster map", *rows[p]] for p in sorted(rows)]


def _copied(move: MoveProgress | Rebalance) -> str:
    percent, total = f"{int(move.progress * 100)}%", move.bytes_total
    return f"{percent}, {size(total - move.bytes_left)} of {size(total)}" if total else percent


def _describe(
    now: ChangeProgress,
    partitions: Collection[int],
    words: Callable[[list[int]], str] = describe_partitions,
) -> str:
    """Describe partitions, of which one may be the cluster map's."""
    of_events = [partition for partition in partitions if partition < len(now.newest.partitions)]
    of_map = ["the cluster map"] if len(of_events) < len(partitions) else []
    return " and ".join([words(of_events), *of_map] if of_events else of_map)


def rate_limit(limits: Collection[int]) -> str:
    """Describe the rate limits of some nodes."""
    ends = dict.fromkeys(f"{size(limit)}/s" for limit in (min(limits), max(limits)))
    return f"up to {' to '.join(ends)} from each node"


def _missing(move: MoveView) -> str:
    cells = [
        f"{node}: {'?' if missing is None else f'{missing:,}'}"
        for node, missing in move.missing_entries.items()
    ]
    return ", ".join(cells) or "-"


def waiting_moves(now: ChangeProgress) -> list[str]:
    """A line for each reason why some moves are blocked."""
    if (rebalance := now.newest.rebalance) is not None:
        reasons = {move.partition: move.blocked_by for move in rebalance.moves}
    else:  # a user without the role ops or admin sees only the leaders' reports
        reasons = {move.partition: move.waiting for move in now.newest.moves}
    waiting: dict[str, list[int]] = {}
    for partition, reason in reasons.items():
        if reason:
            waiting.setdefault(reason, []).append(partition)
    return [f"{_describe(now, held)} cannot move yet: {reason}" for reason, held in waiting.items()]


def missing_replicas(now: ChangeProgress) -> list[str]:
    """Describe the partitions that lack replicas, with a line for each node that is down."""
    lines = []
    if now.newest.rebalance is not None and (lacking := now.newest.rebalance.under_replicated):
        lines.append(f"too few replicas: {describe_partitions(lacking)}")
    for node in now.newest.nodes:
        if node.asks_to_join:
            continue
        missed = [part.partition for part in now.newest.partitions if node.id in part.replicas]
        if node.state == DOWN and missed:
            since = f"{node.id} has been down for {duration(node.silent_s)}"
            since = f"{node.id} has an empty disk" if node.empty_disk else since
            lines.append(f"{since}: a replica is missing for {describe_partitions(missed)}")
        awaiting = [move.partition for move in now.newest.moves if node.id in move.missing_entries]
        if node.state == DOWN and awaiting and node.id not in now.awaited:
            advice = (
                f"If its data is lost: {to_type('cluster', 'replace', node.id)}, or"
                f" {to_type('cluster', 'remove', node.id, '--dead')}"
            )
            advice = "Start it" if now.newest.ownerless() else advice  # a quorum may need it
            lines.append(f"{_describe(now, awaiting)} cannot add a replica on {node.id}. {advice}")
    if now.without_copy:
        lines.append(
            f"all replicas of {describe_partitions(now.without_copy)} are new and have no leader. If"
            " every earlier replica is lost, allsource unsafe-recover restarts them empty"
        )
    return lines


def paused_line() -> str:
    """Why a change does not finish during a pause."""
    return f"copies and automatic changes wait for `{to_type('cluster', 'resume')}`"


def progress_line(now: ChangeProgress) -> str:
    """A one-line summary of a change's progress."""
    if now.is_done:
        if remaining := problems(now):
            return f"done: no replica is moving and leaders are in place, but {'; '.join(remaining)}"
        return "done: all replicas have caught up and leaders are in place"
    text = [paused_line()] if now.newest.paused else []
    if ownerless := now.newest.ownerless():
        text.append(f"{pluralize(len(ownerless), 'partition has', 'partitions have')} no leader")
    if now.awaited:
        text.append(f"waiting for {', '.join(now.awaited)} to be started")
    if now.newest.moves:
        text += _moving(now)
    if not now.newest.moves and now.off_preferred_leader:
        partitions = pluralize(len(now.off_preferred_leader), "partition is", "partitions are")
        text.append(f"{partitions} returning to the preferred leader")
    if now.late:
        text.append(f"waiting for {', '.join(now.late)} to apply the new map")
    leaving = [node.id for node in now.in_transition if node.membership == "leaving"]
    if not text and leaving:
        text.append(f"{', '.join(leaving)} is about to leave")
    return "; ".join(text) or "nearly done"


def _moving(now: ChangeProgress) -> list[str]:
    """The parts of the progress line that describe the moves."""
    rebalance, partitions = now.newest.rebalance, [move.partition for move in now.newest.moves]
    which = _describe(now, partitions, lambda numbers: pluralize(len(numbers), "partition"))
    moving = f"{which} {'is' if len(partitions) == 1 else 'are'} moving"
    if rebalance is None or not rebalance.moves:
        count = now.newest.lacking
        return [f"{moving}, {pluralize(count, 'entry', 'entries')} missing" if count else moving]
    if blocked := sum(move.state == BLOCKED for move in rebalance.moves):
        moving += f", {blocked} blocked"
    copied = f"{bar(rebalance.progress)} {_copied(rebalance)}"
    if rebalance.bytes_per_s:
        limits = rates([now.newest]).values()
        copied += f" at {size(rebalance.bytes_per_s)}/s" + (f" ({rate_limit(limits)})" if limits else "")
    left = [] if rebalance.seconds_left is None else [f"about {duration(rebalance.seconds_left)} left"]
    return [moving, copied, *left]


def status_json(now: ChangeProgress) -> dict[str, Any]:
    """The member status as JSON. Scripts wait for `settled`, so it ignores pauses, whose warning outlasts
    them by minutes."""
    newest = now.newest
    pauses = {warning.message for warning in newest.warnings if warning.kind == "pauses"}
    return {
        "cluster": newest.cluster,
        "map_version": newest.map_version,
        "settled": now.is_done and pauses.issuperset(problems(now)),
        "health": to_builtins(newest.health),
        "paused": newest.paused,
        "without_owner": newest.ownerless(),
        "lost": [node.id for node in newest.nodes if node.lost],
        "without_copy": now.without_copy,
        "warnings": to_builtins(newest.warnings),
        "stop_waits_for": {node.id: node.stop_waits_for for node in newest.nodes},
        "members": [
            _member_json(row, node, is_awaited=node.id in now.awaited)
            for row, node in zip(member_rows(now), newest.nodes, strict=True)
        ],
        "rebalance": to_builtins(newest.rebalance),
        "space": to_builtins(newest.space),
        "moves": [
            {
                "partition": move.partition,
                "now": list(move.voters),
                "wanted": list(move.wanted),
                "missing_entries": move.missing_entries,
                "waiting": move.waiting,
            }
            for move in now.newest.moves
        ],
    }


def _member_json(row: Sequence[str], node: NodeView, *, is_awaited: bool) -> Mapping[str, Any]:
    fields: dict[str, Any] = dict(zip(MEMBER_COLUMNS, row, strict=True))
    fields["state"] = "not there yet" if is_awaited else node.state  # scripts compare it
    fields["conditions"] = to_builtins(node.conditions)
    if node.machine:
        fields["machine"] = node.machine
    if node.empty_disk:
        fields |= {"state": node.state, "empty_disk": True, "replace_in_s": node.replace_in_s}
    return {**fields, "copies": int(fields["copies"]), "leads": int(fields["leads"])}
