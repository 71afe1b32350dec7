"""Tracks a consumer group's members, and the partitions that each may handle.

Each member sends a heartbeat once a second with the partitions that it holds, and the response lists those
that it should hold. A partition moves in two steps. Its holder is told to release it, finishes its current
work, and sends a heartbeat without it. Then the next member may claim it. The other partitions are not
interrupted. A member loses its partitions if it is silent for `SESSION_US` while others are heard. A member
that takes an hour for one event keeps them, as long as it sends heartbeats.

Invariant: a partition is assigned only when no other live member can believe that it holds it. This avoids
duplicate work, but safety does not depend on it: a claim raises the mark's generation, which fences the
former holder.

A new coordinator knows no members. For `SETTLING_US` it assigns only partitions that a member already
holds, which gives all members time to report. So a failover moves no partition.
"""

from collections import Counter
from collections.abc import Collection, Mapping
from typing import NamedTuple

from allsource.cluster.protocol.requests import MemberShare

SESSION_US = 10_000_000
SETTLING_US = 2_500_000
"""Long enough for more than two heartbeats from every member."""
OUTAGE_US = 60_000_000
"""Up to this length, a pause takes the silence of all members for an outage of the store."""
MEMBERS_MAX = 1024
"""The most members in one group."""
GROUPS_MAX = 4096


class MemberAssignment(NamedTuple):
    """The response to a member's heartbeat."""

    partitions: tuple[int, ...]
    """The partitions that the member should hold. It claims the new ones and releases those not listed."""
    holders: tuple[tuple[int, str], ...]
    """Each assigned partition, with its holder."""


class GroupMetrics(NamedTuple):
    """The metrics of one group."""

    members: int
    behind: int
    """The lag in events. Until the node has measured it, the positions that the members report."""


class SavedGroup(NamedTuple):
    """The state of a settled coordinator, which a database stores."""

    heard: int
    members: dict[str, tuple[int, bool, list[int], list[int]]]
    """When each member was heard, whether it leaves, its assignment, and the partitions that it holds."""


class _Member:
    __slots__ = ("assigned", "behind", "heard", "leaves")

    def __init__(self) -> None:
        self.behind = 0
        self.heard = 0
        self.leaves = False
        self.assigned: frozenset[int] = frozenset()
        """Its last assignment. It may hold these partitions, whatever it reported before."""


def assign_partitions(
    members: Collection[str], holders: Mapping[int, str], partitions: int
) -> dict[int, str]:
    """A member for each partition. Shares differ by at most one, and a holder keeps its partitions as far
    as its share allows. The result does not depend on the order of `members`."""
    if not members:
        return {}
    low, larger_shares = divmod(partitions, len(members))
    held: dict[str, list[int]] = {member: [] for member in sorted(members)}
    for partition in range(partitions):
        holder = holders.get(partition)
        if holder in held:
            held[holder].append(partition)
    # The members that hold the most get the larger shares, which saves a move each.
    by_size = sorted(held, key=lambda member: -len(held[member]))
    shares = {member: low + (place < larger_shares) for place, member in enumerate(by_size)}
    assigned = {partition: member for member, has in held.items() for partition in has[: shares[member]]}
    unassigned = [partition for partition in range(partitions) if partition not in assigned]
    for member in held:
        free = shares[member] - len(held[member][: shares[member]])
        assigned |= dict.fromkeys(unassigned[:free], member)
        del unassigned[:free]
    return assigned


class GroupCoordinator:
    """The state of one group since this node began to coordinate it."""

    def __init__(self, partitions: int, now: int, *, is_new: bool) -> None:
        """`is_new` means that no member can hold a partition yet."""
        self._partitions = partitions
        self._settled_at = now if is_new else now + SETTLING_US
        self._heard = now
        """When the last heartbeat of any member arrived."""
        self._members: dict[str, _Member] = {}
        self._holders: dict[int, str] = {}

    def beat(
        self,
        name: str,
        holds: Collection[int],
        now: int,
        *,
        behind: int = 0,
        leaves: bool = False,
        is_paused: bool = False,
        is_ordered: bool = False,
    ) -> MemberAssignment:
        """Handle a member's heartbeat, and return its assignment.

        `behind` is the member's lag in positions. With `leaves`, it takes no new partitions, and is removed
        once it holds none. With `is_paused`, the group is paused, and no member gets any partition.
        With `is_ordered`, one member gets all of them.
        """
        self._grant_time_after_silence(now)
        self._forget_silent(now)
        if leaves and not holds:
            self._remove(name)
            return self.observe(now)
        member = self._members.get(name)
        if member is None:
            member = self._members[name] = _Member()
        member.heard, member.behind, member.leaves = now, behind, leaves
        if leaves:
            member.assigned = frozenset()
        for partition in holds:  # including those that a former coordinator assigned
            self._holders.setdefault(partition, name)
        for partition in [p for p, holder in self._holders.items() if holder == name]:
            if partition not in holds and partition not in member.assigned:
                del self._holders[partition]
        staying = [] if is_paused else [name for name, peer in self._members.items() if not peer.leaves]
        if is_ordered and staying:
            staying = [self._active_among(staying, name)]
        assigned = assign_partitions(staying, self._holders, self._partitions)
        is_settled = not self.is_settling(now)
        share = [
            partition
            for partition, whose in sorted(assigned.items())
            if whose == name
            and (self._holders.get(partition) == name or (is_settled and partition not in self._holders))
        ]
        self._holders |= dict.fromkeys(share, name)
        member.assigned = frozenset(share)
        return MemberAssignment(tuple(share), self._all_holders())

    def _active_among(self, members: list[str], asking: str) -> str:
        """The active member of an ordered group: the one that holds the most, or else the first to ask."""
        if not self._holders and asking in members:
            return asking
        held = Counter(self._holders.values())
        return max(sorted(members), key=held.__getitem__)

    def saved(self) -> SavedGroup:
        """Everything on which later assignments depend."""
        members = {
            name: (member.heard, member.leaves, sorted(member.assigned), list[int]())
            for name, member in self._members.items()
        }
        for partition, name in self._all_holders():
            members[name][3].append(partition)
        return SavedGroup(self._heard, members)

    def restore(self, state: SavedGroup) -> None:
        """Make a new coordinator continue from a saved state."""
        self._heard = state.heard
        for name, (heard, leaves, assigned, held) in state.members.items():
            self._members[name] = member = _Member()
            member.heard, member.leaves, member.assigned = heard, leaves, frozenset(assigned)
            self._holders |= dict.fromkeys(held, name)

    def has_room_for(self, name: str) -> bool:
        """Whether this member is known, or the group can take another."""
        return name in self._members or len(self._members) < MEMBERS_MAX

    @property
    def has_members(self) -> bool:
        """Whether any member has not left."""
        return bool(self._members)

    def is_silent(self, now: int) -> bool:
        """Whether all members have timed out."""
        return all(_is_silent(member, now) for member in self._members.values())

    def metrics(self, now: int) -> GroupMetrics:
        """The number of live members, and their total lag."""
        living = [member for member in self._members.values() if not _is_silent(member, now)]
        return GroupMetrics(len(living), sum(member.behind for member in living))

    def observe(self, now: int) -> MemberAssignment:
        """The current holders, for a caller that is not a member."""
        silent = {name for name, member in self._members.items() if _is_silent(member, now)}
        return MemberAssignment((), tuple([held for held in self._all_holders() if held[1] not in silent]))

    def is_settling(self, now: int) -> bool:
        """Whether there may be members that have not reported to this coordinator yet."""
        return now < self._settled_at

    def waits_us(self, now: int) -> tuple[tuple[str, int], ...]:
        """Each member, and how much longer a pause waits for it: 0 if it starts no more events."""
        holders = set(self._holders.values())
        after_silence = SETTLING_US if SETTLING_US < now - self._heard <= OUTAGE_US else 0
        waits = []
        for name, member in self._members.items():
            if left := max(0, member.heard + SESSION_US - now) or after_silence:
                waits.append((name, left if name in holders and not member.leaves else 0))
        return tuple(waits)

    def _all_holders(self) -> tuple[tuple[int, str], ...]:
        return tuple(sorted(self._holders.items()))

    def _grant_time_after_silence(self, now: int) -> None:
        """Extend all sessions after a time without any heartbeat. This node may have been paused or without
        a quorum, so the first member that is heard again must not get the others' partitions."""
        if now - self._heard > SETTLING_US:
            for member in self._members.values():
                member.heard = max(member.heard, now + SETTLING_US - SESSION_US)
        self._heard = now

    def _forget_silent(self, now: int) -> None:
        for name in [name for name, member in self._members.items() if _is_silent(member, now)]:
            self._remove(name)

    def _remove(self, name: str) -> None:
        self._members.pop(name, None)
        self._holders = {partition: whose for partition, whose in self._holders.items() if whose != name}


def observed(name: str, group: GroupCoordinator, version: int, now: int, *, is_paused: bool) -> MemberShare:
    """The response to a caller that is not a member."""
    holders, waits_us = group.observe(now).holders, group.waits_us(now) if is_paused else None
    return MemberShare(name, is_paused, version, (), holders, waits_us, group.is_settling(now))


def may_have_members(leading_us: int) -> bool:
    """Whether a group may have members, although none has reported to a node that has led for this time."""
    return leading_us < SETTLING_US


def _is_silent(member: _Member, now: int) -> bool:
    return now - member.heard > SESSION_US
