"""The plan that `allsource cluster` shows before a change, with its bytes and its time. Pure."""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

from allsource.cli.control.status import ClusterStatus
from allsource.cli.members.progress import holders, inventory, living, rates
from allsource.cli.members.report import rate_limit, written_addresses
from allsource.cli.numbers import duration, size
from allsource.cli.output import to_type
from allsource.cluster.consensus.reassignment import can_reach
from allsource.cluster.membership.changes import by_id, is_awaited
from allsource.cluster.membership.cluster_map import ClusterMap
from allsource.cluster.membership.inventory import Inventory
from allsource.cluster.membership.plan import ChangePlan, Move, SpaceChange, difference, space_changes
from allsource.cluster.membership.space import Space
from allsource.config.values import written_size
from allsource.storage.model.printable import pluralize

PLAN_COLUMNS = ("node", "change", "zone", "copies", "leads")
ADDRESS_COLUMNS = ("node", "address", "http")
SPACE_COLUMNS = ("machine", "replicas", "free")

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
    """The rate limits of the nodes that send."""
    file_rate: int
    """The limit in the command's config file."""
    without_zone: Sequence[str] = ()
    """The members whose zone the change removes."""
    down_receivers: Sequence[str] = ()
    """The members that are down and get replicas. A node that has yet to be started is none."""
    spaces: Sequence[SpaceChange] = ()
    """Empty unless the nodes measure their disks."""
    newly_lost: Sequence[str] = ()
    """The silent members whose replicas the change replaces."""
    largest: int = 0
    """The bytes of the largest partition."""
    blocked: Mapping[int, Collection[str]] = {}
    """By partition whose move cannot finish, the members that are down and that it waits for."""

    @classmethod
    def of(
        cls, before: ClusterMap, after: ClusterMap, statuses: Sequence[ClusterStatus], file_rate: int
    ) -> Planned:
        """Plan the change from `before` to `after`, using the replicas, sizes and rates in the statuses."""
        plan, limits = difference(before, after, holders(statuses)), rates(statuses)
        known = inventory(statuses)
        sent, slowest = _bytes_by_sender(plan.moves, known), min(limits.values(), default=file_rate)
        seconds = max((sent[node] / limits.get(node, slowest) for node in sent), default=0.0)
        used = [limits.get(node, slowest) for node in sent]
        zoned = {member.id for member in before.members if member.zone}
        without_zone = [member.id for member in after.members if member.id in zoned and not member.zone]
        down = _down_receivers(before, after, statuses)
        spaces = space_changes(before, after, known) if known.spaces else ()
        lost = [node for node in after.lost if node not in before.lost]
        largest = max(known.sizes.values(), default=0)
        planned = cls(
            plan, after, sent.total(), seconds, used, file_rate, without_zone, down, spaces, lost, largest
        )
        return planned._replace(blocked=_blocked(before, after, statuses))

    def rows(self) -> list[list[str]]:
        """A row for each node, before and after."""
        zones = {member.id: member.zone for member in self.after.members}
        change = dict.fromkeys(self.plan.joins, "joins")
        change |= {node: _UNFINISHED[kind, continues][0] for kind, node, continues in self.plan.unfinished}
        change |= dict.fromkeys(self.newly_lost, "lost") | dict.fromkeys(self.plan.leaves, "leaves")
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

    def space_rows(self) -> list[list[str]]:
        """A row for each machine, with the bytes of its replicas and its free space, before and after."""
        return [
            [
                machine,
                _step((size(old.stored), size(new.stored))),
                _step((size(_free(old)), size(_free(new)))),
            ]
            if old and new
            else [machine, f"-> {size(stored)}", "unknown"]
            for machine, old, new, stored, *_ in self.spaces
        ]

    def shortfalls(self) -> dict[str, int]:
        """By machine at which new copies would stop, the bytes that it lacks."""
        return {each.machine: each.lacks for each in self.spaces if each.lacks}

    @property
    def blockers(self) -> list[str]:
        """The members that are down, and that moves of this change wait for."""
        return sorted({node for nodes in self.blocked.values() for node in nodes}, key=by_id)

    def blockage(self) -> str:
        """Describe the moves that wait for the `blockers`, and how to end the wait."""
        partitions, nodes = pluralize(len(self.blocked), "partition"), ", ".join(self.blockers)
        return (
            f"{partitions} cannot move while {nodes} {'are' if self.blockers[1:] else 'is'} down. If"
            f" {self.blockers[0]} is lost for good, run `cluster remove {self.blockers[0]} --dead` with"
            " this config file"
        )

    def deviations(self, status: ClusterStatus) -> int:
        """How many of the planned replicas the cluster no longer wants where the plan put them."""
        return sum(move.to not in status.partitions[move.partition].wanted for move in self.plan.moves)

    def summary(self) -> str:
        """Describe how much is copied and how long it will take."""
        count, fewest = len(self.plan.moves), self._fewest_replicas
        text = f"{pluralize(count, 'replica')} to create" if count else ""
        if count and self.bytes:
            text += (
                f", about {size(self.bytes)}: roughly {duration(max(1.0, self.seconds))} at"
                f" {rate_limit(self.rates)}"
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
        """A sentence if the config file's rate is not in force."""
        if not self.bytes or {*self.rates} == {self.file_rate}:
            return []
        command = to_type("cluster", "rate", written_size(self.file_rate))
        return [f"the file's storage.catch_up_bytes_per_s is not in force; to use it: {command}"]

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
        warnings += [self.blockage()] if {*self.blockers} - {*self.down_receivers} else []
        warnings += self._space_warnings()
        warnings += [
            f"{node} gets no replica, because its machine lacks the disk space for a copy"
            for node in self.plan.joins
            if not self.plan.keeps[node][1] and self._is_short(node)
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

    def _is_short(self, node: str) -> bool:
        """Whether a copy of the largest replica would make the node's machine tight."""
        machine = self.after.machines()[node]
        space = next((each.after for each in self.spaces if each.machine == machine), None)
        return space is not None and space.with_more(self.largest).is_tight

    def _space_warnings(self) -> list[str]:
        return [
            f"the copies to {machine} do not fit: it lacks {size(lacks)} of disk space"
            if lacks
            else f"{machine} will be tight, with {size(_free(after))} of free disk space"
            for machine, _, after, _, gains, lacks in self.spaces
            if after and (lacks or (gains and after.is_tight))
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
            "space": [
                {
                    "machine": machine,
                    "stored_bytes_after": stored,
                    "free_bytes_before": before and _free(before),
                    "free_bytes_after": after and _free(after),
                    "tight": after and after.is_tight,
                }
                for machine, before, after, stored, *_ in self.spaces
            ],
            "lacking_bytes": self.shortfalls(),
        }


def _down_receivers(before: ClusterMap, after: ClusterMap, statuses: Sequence[ClusterStatus]) -> list[str]:
    gaining = {
        node for p in range(after.partitions) for node in {*after.nodes_of(p)} - {*before.nodes_of(p)}
    }
    down = gaining - living(statuses) if statuses else ()
    return [member.id for member in after.members if member.id in down and not is_awaited(member)]


def _blocked(
    before: ClusterMap, after: ClusterMap, statuses: Sequence[ClusterStatus]
) -> dict[int, set[str]]:
    """A node that has yet to be started is expected to run."""
    joined = {member.id for member in before.members if not is_awaited(member)}
    down = joined - living(statuses) - {member.id for member in after.members if is_awaited(member)}
    return {
        partition: waited_for
        for partition, voters in holders(statuses).items()
        if {*(target := after.nodes_of(partition))} != {*before.nodes_of(partition)}
        and (waited_for := down.intersection(target))
        and not can_reach(voters, target, down)
    }


def _bytes_by_sender(moves: Sequence[Move], known: Inventory) -> Counter[str]:
    """What each node has to send. A copy that has begun continues where it is."""
    sent = Counter[str]()
    for partition, receiver, instead_of, sender in moves:
        arrived = 0 if receiver == instead_of else known.bytes_at(partition, receiver)
        sent[sender] += max(0, known.sizes.get(partition, 0) - arrived)
    return sent


def _free(space: Space) -> int:
    return max(0, space.available)


def _step(values: tuple[object, object]) -> str:
    before, after = values
    return str(after) if before == after else f"{before} -> {after}"
