"""Formats the output of `allsource cluster`: plans, member status and progress. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import click
from msgspec import to_builtins

from allsource.cli.control.status import ClusterStatus
from allsource.cli.members.progress import ChangeProgress, listening
from allsource.cli.numbers import describe_partitions, duration, size
from allsource.cli.output import to_type
from allsource.cluster.membership.addresses import Endpoint
from allsource.cluster.membership.cluster_map import ClusterMap
from allsource.cluster.membership.liveness import DOWN
from allsource.cluster.membership.plan import ChangePlan, difference
from allsource.cluster.membership.status import MoveView
from allsource.config.values import written_address
from allsource.storage.model.printable import pluralize

PLAN_COLUMNS = ("node", "change", "zone", "copies", "leads")
ADDRESS_COLUMNS = ("node", "address", "http")
MEMBER_COLUMNS = ("node", "member", "state", "zone", "address", "http", "copies", "leads")
MOVE_COLUMNS = ("partition", "now", "wanted", "missing entries")


class Planned(NamedTuple):
    """The plan for a membership change."""

    plan: ChangePlan
    after: ClusterMap
    bytes: int
    seconds: float
    bytes_per_s: int
    """Each node's rate limit for reading data for new replicas."""
    without_zone: Sequence[str] = ()
    """The members whose zone the change removes."""

    @classmethod
    def of(
        cls, before: ClusterMap, after: ClusterMap, statuses: Sequence[ClusterStatus], bytes_per_s: int
    ) -> Planned:
        """Plan the change from `before` to `after`, using the data sizes in the statuses."""
        plan, sizes = difference(before, after), sizes_in(statuses)
        seconds = plan.bytes_of_one_sender(sizes) / bytes_per_s
        zoned = {member.id for member in before.members if member.zone}
        without_zone = [member.id for member in after.members if member.id in zoned and not member.zone]
        return cls(plan, after, plan.bytes(sizes), seconds, bytes_per_s, without_zone)

    def rows(self) -> list[list[str]]:
        """A row for each node, before and after."""
        zones = {member.id: member.zone for member in self.after.members}
        return [
            [
                node,
                "joins" if node in self.plan.joins else "leaves" if node in self.plan.leaves else "",
                zones.get(node) or "-",
                _step(kept),
                _step(self.plan.prefers[node]),
            ]
            for node, kept in self.plan.keeps.items()
        ]

    def address_rows(self) -> list[list[str]]:
        """A row for each member whose address changes."""
        return [
            [node, *map(_step, zip(_addresses(before), _addresses(after), strict=True))]
            for node, before, after in self.plan.addresses
        ]

    def summary(self) -> str:
        """Describe how much is copied and how long it will take."""
        count, fewest = len(self.plan.moves), self._fewest_replicas
        text = f"{pluralize(count, 'replica')} to create" if count else ""
        if count and self.bytes:
            text += (
                f", about {size(self.bytes)}: roughly {duration(max(1.0, self.seconds))} at up to"
                f" {size(self.bytes_per_s)}/s from each node"
            )
        if fewest < self.after.replication_factor:
            text += f"{'; ' if text else ''}each partition will have {pluralize(fewest, 'replica')}, not"
            text += f" {self.after.replication_factor}"
        return text or "nothing has to be copied"

    @property
    def _fewest_replicas(self) -> int:
        return min(map(len, self.after.replicas[:-1]))

    @property
    def failures_survived(self) -> int:
        """How many arbitrary nodes can fail after the change while every partition keeps a quorum."""
        return (self._fewest_replicas - 1) // 2

    def warnings(self) -> list[str]:
        """What the operator must know about the result."""
        zones = f"the file removes the zone of {', '.join(self.without_zone)}, so one zone may get a quorum"
        warnings = [zones] if self.without_zone else []
        if self.failures_survived:
            return warnings
        cause = (
            "a partition with 1 replica is unavailable while its node is down, and is lost with its disk"
            if self._fewest_replicas == 1
            else "a partition with 2 replicas accepts no writes while either of its nodes is down"
        )
        return [
            *warnings,
            f"the resulting cluster survives no failure: {cause}. Surviving one takes 3 replicas",
        ]

    def as_json(self) -> dict[str, Any]:
        """The plan as JSON."""
        return {
            "map_version": self.after.version,
            "joins": list(self.plan.joins),
            "leaves": list(self.plan.leaves),
            "moves": [move._asdict() for move in self.plan.moves],
            "addresses": [
                {"node": node, "before": before._asdict(), "after": after._asdict()}
                for node, before, after in self.plan.addresses
            ],
            "bytes": self.bytes,
            "seconds": round(self.seconds, 1),
            "failures_survived": self.failures_survived,
        }


def sizes_in(statuses: Sequence[ClusterStatus]) -> dict[int, int]:
    """Estimate the bytes in one replica of each partition: a node's stored bytes, weighted by the
    partition's share of its events."""
    sizes: dict[int, int] = {}
    for status in statuses:
        events = sum(part.last_position for part in status.partitions)
        for view in status.partitions:
            if view.last_position:
                share = status.stored_bytes * view.last_position // events
                sizes[view.partition] = max(sizes.get(view.partition, 0), share)
    return sizes


def _step(values: tuple[object, object]) -> str:
    before, after = values
    return str(after) if before == after else f"{before} -> {after}"


def _addresses(at: Endpoint) -> tuple[str, str]:
    return written_address(at.host, at.port), written_address(at.host, at.http_port)


def elsewhere(cluster: ClusterMap, statuses: Sequence[ClusterStatus]) -> list[str]:
    """A line for each running member that does not listen where this map says."""
    endpoints = listening(statuses)
    return [
        f"{member.id} listens at {' and '.join(_addresses(endpoints[member.id]))}, not at the map's"
        f" {' and '.join(_addresses(Endpoint.of(member)))}: start it with a config file that has the"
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
    nodes = now.newest.nodes
    down = [node.id for node in nodes if node.state == DOWN and not node.disk_hangs]  # that has a warning
    return [
        *_outages(now),
        *(f"{node} is down" for node in down if node not in now.awaited),
        *(f"{node.id} is damaged: {describe_partitions(node.damaged)}" for node in nodes if node.damaged),
        *(
            f"{node.id} has a database outage"
            if node.outage
            else f"{node.id} has a {'full' if node.full else 'nearly full'} disk"
            for node in nodes
            if node.id in now.nearly_full
        ),
        *(warning.message for warning in now.newest.warnings if warning.fails_check),
    ]


def _outages(now: ChangeProgress) -> list[str]:
    """The problems that keep partitions from accepting writes."""
    ownerless, full = now.newest.ownerless(), set(now.nearly_full)
    rejecting = [part.partition for part in now.newest.partitions if full.issuperset(part.replicas)]
    lacks = "can store appends" if any(node.outage for node in now.newest.nodes) else "has free space"
    return [
        *([f"no owner, so no writes: {describe_partitions(ownerless)}"] if ownerless else []),
        *([f"no replica {lacks}, so no writes: {describe_partitions(rejecting)}"] if rejecting else []),
    ]


class Degraded(click.ClickException):
    """Every partition accepts writes, but a node needs attention."""

    exit_code = 3


def check_health(now: ChangeProgress) -> None:
    """The test of `--check`. Raises `ClickException` if a partition accepts no writes, else `Degraded` if
    there is any other problem. A membership change in progress is not a problem."""
    if descriptions := problems(now):
        kind = click.ClickException if _outages(now) else Degraded
        raise kind(f"the cluster is not healthy: {'; '.join(descriptions)}")


def member_rows(now: ChangeProgress) -> list[list[str]]:
    """A row for each member."""
    return [
        [
            node.id,
            node.membership,
            "not there yet" if node.id in now.awaited else node.state,
            node.zone or "-",
            node.address,
            node.http_address,
            str(sum(node.id in part.replicas for part in now.newest.partitions)),
            str(len(now.newest.owned_by(node.id))),
        ]
        for node in now.newest.nodes
    ]


def move_rows(now: ChangeProgress) -> list[list[str]]:
    """A row for each partition whose replicas are moving."""
    return [
        [str(move.partition), " ".join(move.voters), " ".join(move.wanted), _missing(move)]
        for move in now.newest.moves
    ]


def _missing(move: MoveView) -> str:
    cells = [
        f"{node}: {'?' if missing is None else f'{missing:,}'}"
        for node, missing in move.missing_entries.items()
    ]
    return ", ".join(cells) or "-"


def waiting_moves(now: ChangeProgress) -> list[str]:
    """A line for each reason why the voters of some partitions cannot change now."""
    waiting: dict[str, list[int]] = {}
    for move in now.newest.moves:
        if move.waiting:
            waiting.setdefault(move.waiting, []).append(move.partition)
    return [f"{describe_partitions(held)} cannot move yet: {reason}" for reason, held in waiting.items()]


def missing_replicas(now: ChangeProgress) -> list[str]:
    """Describe the partitions that lack replicas, with a line for each node that is down."""
    lines = []
    for node in now.newest.nodes:
        missed = [part.partition for part in now.newest.partitions if node.id in part.replicas]
        if node.state == DOWN and missed:
            since = f"{node.id} has been down for {duration(node.silent_s)}"
            lines.append(f"{since}: a replica is missing for {describe_partitions(missed)}")
        awaiting = [move.partition for move in now.newest.moves if node.id in move.missing_entries]
        if node.state == DOWN and awaiting and node.id not in now.awaited:
            lines.append(
                f"{describe_partitions(awaiting)} cannot add a replica on {node.id}. If its data is lost:"
                f" {to_type('cluster', 'replace', node.id)}, or"
                f" {to_type('cluster', 'remove', node.id, '--dead')}"
            )
    if now.without_copy:
        lines.append(
            f"all replicas of {describe_partitions(now.without_copy)} are new and have no leader. If"
            " every earlier replica is lost, allsource unsafe-recover restarts them empty"
        )
    return lines


def progress_line(now: ChangeProgress, left_s: float | None) -> str:
    """A one-line summary of a change's progress."""
    if now.is_done:
        if remaining := problems(now):
            return f"done: no replica is moving and leaders are in place, but {'; '.join(remaining)}"
        return "done: all replicas have caught up and leaders are in place"
    text = []
    if ownerless := now.newest.ownerless():
        text.append(f"{pluralize(len(ownerless), 'partition has', 'partitions have')} no owner")
    if now.awaited:
        text.append(f"waiting for {', '.join(now.awaited)} to be started")
    if now.newest.moves:
        count = now.newest.lacking
        entries = f", {pluralize(count, 'entry', 'entries')} missing" if count else ""
        text.append(f"{pluralize(len(now.newest.moves), 'partition is', 'partitions are')} moving{entries}")
    if left_s is not None:
        text.append(f"about {duration(left_s)} left")
    if not now.newest.moves and now.off_preferred_leader:
        partitions = pluralize(len(now.off_preferred_leader), "partition is", "partitions are")
        text.append(f"{partitions} returning to the preferred leader")
    if now.late:
        text.append(f"waiting for {', '.join(now.late)} to apply the new map")
    leaving = [node.id for node in now.in_transition if node.membership == "leaving"]
    if not text and leaving:
        text.append(f"{', '.join(leaving)} is about to leave")
    return "; ".join(text) or "nearly done"


def status_json(now: ChangeProgress) -> dict[str, Any]:
    """The member status as JSON. Scripts wait for `settled`, so it ignores pauses, whose warning outlasts
    them by minutes."""
    newest = now.newest
    pauses = {warning.message for warning in newest.warnings if warning.kind == "pauses"}
    return {
        "cluster": newest.cluster,
        "map_version": newest.map_version,
        "settled": now.is_done and pauses.issuperset(problems(now)),
        "without_owner": newest.ownerless(),
        "without_copy": now.without_copy,
        "warnings": to_builtins(newest.warnings),
        "stop_waits_for": {node.id: node.stop_waits_for for node in newest.nodes},
        "members": [
            _member_json(row, node.machine)
            for row, node in zip(member_rows(now), newest.nodes, strict=True)
        ],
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


def _member_json(row: Sequence[str], machine: str) -> Mapping[str, Any]:
    fields: dict[str, Any] = dict(zip(MEMBER_COLUMNS, row, strict=True))
    if machine:
        fields["machine"] = machine
    return {**fields, "copies": int(fields["copies"]), "leads": int(fields["leads"])}
