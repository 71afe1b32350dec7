"""The plan that `allsource cluster` shows before a change, with its bytes and its time. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Any, NamedTuple

from allsource.cli.control.status import ClusterStatus
from allsource.cli.members.progress import holders, living, rates
from allsource.cli.members.report import rate_limit, written_addresses
from allsource.cli.numbers import duration, size
from allsource.cli.output import to_type
from allsource.cluster.membership.changes import is_awaited
from allsource.cluster.membership.cluster_map import ClusterMap
from allsource.cluster.membership.plan import ChangePlan, Move, difference
from allsource.config.values import written_size
from allsource.storage.model.printable import pluralize

PLAN_COLUMNS = ("node", "change", "zone", "copies", "leads")
ADDRESS_COLUMNS = ("node", "address", "http")

_UNFINISHED = {
    ("join", True): ("still joins", "{} is still joining, and that continues"),
    ("join", False): ("leaves", "{} is still joining, and this plan ends that"),
    ("removal", True): ("still leaves", "an earlier change removes {}, and that continues"),
    ("removal", False): ("stays", "an earlier change removes {}, and this plan ends that"),
    ("repair", True): ("lost", "the cluster is replacing the replicas of the lost {}, and that continues"),
    ("repair", False): (
        "",
        "the cluster is replacing the replicas of the lost {}, and this plan ends that",
    ),
    ("moves", True): ("", "moves of an earlier change continue"),
    ("moves", False): ("", "this plan ends moves of an earlier change"),
}
"""By the kind of an unfinished change and whether it continues, the cell of its node and its sentence."""


class Planned(NamedTuple):
    """The plan for a membership change."""

    plan: ChangePlan
    after: ClusterMap
    bytes: int
    seconds: float
    rates: Sequence[int]
    """The rate limits of the nodes that send; empty if they do not report them."""
    file_rate: int
    """The limit in the command's config file."""
    without_zone: Sequence[str] = ()
    """The members whose zone the change removes."""
    down_receivers: Sequence[str] = ()
    """The members that are down and get replicas. A node that has yet to be started is none."""

    @classmethod
    def of(
        cls, before: ClusterMap, after: ClusterMap, statuses: Sequence[ClusterStatus], file_rate: int
    ) -> Planned:
        """Plan the change from `before` to `after`, using the replicas, sizes and rates in the statuses."""
        plan, limits = difference(before, after, holders(statuses)), rates(statuses)
        sent, slowest = _bytes_by_sender(plan.moves, statuses), min(limits.values(), default=file_rate)
        seconds = max((sent[node] / limits.get(node, slowest) for node in sent), default=0.0)
        used = [limits.get(node, slowest) for node in sent] if limits else []
        zoned = {member.id for member in before.members if member.zone}
        without_zone = [member.id for member in after.members if member.id in zoned and not member.zone]
        down = _down_receivers(before, after, statuses)
        return cls(plan, after, sent.total(), seconds, used, file_rate, without_zone, down)

    def rows(self) -> list[list[str]]:
        """A row for each node, before and after."""
        zones = {member.id: member.zone for member in self.after.members}
        change = dict.fromkeys(self.plan.joins, "joins")
        change |= {node: _UNFINISHED[kind, continues][0] for kind, node, continues in self.plan.unfinished}
        change |= dict.fromkeys(self.plan.leaves, "leaves")
        return [
            [
                node,
                change.get(node, ""),
                zones.get(node) or "-",
                _step(kept),
                _step(self.plan.prefers[node]),
            ]
            for node, kept in self.plan.keeps.items()
        ]

    def address_rows(self) -> list[list[str]]:
        """A row for each member whose address changes."""
        return [
            [node, *map(_step, zip(written_addresses(before), written_addresses(after), strict=True))]
            for node, before, after in self.plan.addresses
        ]

    def summary(self) -> str:
        """Describe how much is copied and how long it will take."""
        count, fewest = len(self.plan.moves), self._fewest_replicas
        text = f"{pluralize(count, 'replica')} to create" if count else ""
        if count and self.bytes:
            text += (
                f", about {size(self.bytes)}: roughly {duration(max(1.0, self.seconds))} at"
                f" {rate_limit(self.rates or [self.file_rate])}"
            )
        if fewest < self.after.replication_factor:
            text += f"{'; ' if text else ''}each partition will have {pluralize(fewest, 'replica')}, not"
            text += f" {self.after.replication_factor}"
        return text or "nothing has to be copied"

    def unfinished(self) -> list[str]:
        """A sentence for each earlier change that the plan continues or ends."""
        return [
            _UNFINISHED[kind, continues][1].format(node) for kind, node, continues in self.plan.unfinished
        ]

    def rate_notes(self) -> list[str]:
        """A sentence if the config file's rate is not known to be in force."""
        setting = "the file's storage.catch_up_bytes_per_s"
        if not self.bytes or {*self.rates} == {self.file_rate}:
            return []
        if not self.rates:
            return [f"the nodes do not report their rate, so the time assumes {setting}"]
        command = to_type("cluster", "rate", written_size(self.file_rate))
        return [f"{setting} is not in force; to use it: {command}"]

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
        warnings += [
            f"{node} is down, and this plan gives it replicas. Start, replace or remove it first"
            for node in self.down_receivers
        ]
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
            "unfinished": [change._asdict() for change in self.plan.unfinished],
            "moves": [move._asdict() for move in self.plan.moves],
            "addresses": [
                {"node": node, "before": before._asdict(), "after": after._asdict()}
                for node, before, after in self.plan.addresses
            ],
            "bytes": self.bytes,
            "seconds": round(self.seconds, 1),
            "failures_survived": self.failures_survived,
        }


def _down_receivers(before: ClusterMap, after: ClusterMap, statuses: Sequence[ClusterStatus]) -> list[str]:
    gaining = {
        node for p in range(after.partitions) for node in {*after.nodes_of(p)} - {*before.nodes_of(p)}
    }
    down = gaining - living(statuses) if statuses else ()
    return [member.id for member in after.members if member.id in down and not is_awaited(member)]


def _bytes_by_sender(moves: Sequence[Move], statuses: Sequence[ClusterStatus]) -> Counter[str]:
    """What each node has to send. A copy that has begun continues where it is."""
    left = {
        (move.partition, node): min(1.0, missing / max(1, status.partitions[move.partition].commit_index))
        for status in statuses
        for move in status.moves
        for node, missing in move.missing_entries.items()
        if missing is not None and move.partition < len(status.partitions)
    }
    sizes, sent = sizes_in(statuses), Counter[str]()
    for move in moves:
        sent[move.sender] += round(sizes.get(move.partition, 0) * left.get((move.partition, move.to), 1))
    return sent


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
