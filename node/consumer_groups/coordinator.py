"""Who is in a consumer group, and what each member may handle now.

Members beat once a second and say which partitions they hold; the answer says which they are to have. A
partition moves in two steps: its holder is told to give it up, finishes what it has begun, and beats
without it; then the next one may claim it. All other partitions go on meanwhile. A member that says nothing
for `SESSION_US`, while others are heard, has lost its partitions. One that handles an event for an hour,
and beats, keeps them.

Invariant: a partition is given to a member only when no other one that lives may think that it holds it.
That is for the sake of work that would be done twice, not of safety: who claims a partition takes a higher
generation of its mark, and a former holder can then store nothing any more.

A node that becomes the coordinator knows nobody. For `SETTLING_US` it gives nobody anything that the
member does not hold already, so that all have said what they hold: a failover moves no partition.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from allsource.node.consumer_groups.assignment import deal

SESSION_US = 10_000_000
SETTLING_US = 2_500_000
"""More than two beats of every member."""
MEMBERS_MAX = 1024
"""Of one group."""
GROUPS_MAX = 4096


class Assignment(NamedTuple):
    """What a member is told."""

    partitions: tuple[int, ...]
    """Those that it is to have: claim what is new, give up what is not there any more."""
    holders: tuple[tuple[int, str], ...]
    """Each partition that somebody has, and who."""


class GroupMetrics(NamedTuple):
    """A group, for the metrics."""

    members: int
    behind: int
    """Positions in front of it: as its members said last, or as the marks are if it has none."""


class _Member:
    __slots__ = ("behind", "heard", "leaves", "told")

    def __init__(self) -> None:
        self.behind = 0
        self.heard = 0
        self.leaves = False
        self.told: frozenset[int] = frozenset()
        """What it was told to have: it may hold that, whatever it said before."""


class GroupCoordinator:
    """One group, from the moment in which this node began to coordinate it."""

    def __init__(self, partitions: int, now: int, *, is_new: bool) -> None:
        """`is_new`: nobody can hold anything yet."""
        self._partitions = partitions
        self._settled_at = now if is_new else now + SETTLING_US
        self._heard = now
        """When the last beat of any member came."""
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
        rests: bool = False,
    ) -> Assignment:
        """A member says what it holds; what it is to have. `behind`: positions that are in front of it.
        `leaves`: it goes, and takes up nothing more; it has gone when it holds nothing. `rests`: the group
        is paused, and nobody is to have anything."""
        self._grant_time_after_silence(now)
        self._forget_silent(now)
        if leaves and not holds:
            self._remove(name)
            return self.look(now)
        member = self._members.get(name)
        if member is None:
            member = self._members[name] = _Member()
        member.heard, member.behind, member.leaves = now, behind, leaves
        if leaves:
            member.told = frozenset()
        for partition in holds:  # what it has by the word of a former coordinator, too
            self._holders.setdefault(partition, name)
        for partition in [p for p, holder in self._holders.items() if holder == name]:
            if partition not in holds and partition not in member.told:
                del self._holders[partition]
        staying = [] if rests else [name for name, one in self._members.items() if not one.leaves]
        dealt = deal(staying, self._holders, self._partitions)
        is_settled = now >= self._settled_at
        share = [
            partition
            for partition, whose in sorted(dealt.items())
            if whose == name
            and (self._holders.get(partition) == name or (is_settled and partition not in self._holders))
        ]
        self._holders |= dict.fromkeys(share, name)
        member.told = frozenset(share)
        return Assignment(tuple(share), self._all_holders())

    def has_room_for(self, name: str) -> bool:
        """Whether a member of this name may beat."""
        return name in self._members or len(self._members) < MEMBERS_MAX

    @property
    def has_members(self) -> bool:
        """Whether there are any that did not leave."""
        return bool(self._members)

    def is_silent(self, now: int) -> bool:
        """Whether no member is heard any more."""
        return all(_is_silent(member, now) for member in self._members.values())

    def figures(self, now: int) -> GroupMetrics:
        """How many there are, and how much is in front of them."""
        living = [member for member in self._members.values() if not _is_silent(member, now)]
        return GroupMetrics(len(living), sum(member.behind for member in living))

    def look(self, now: int) -> Assignment:
        """Who holds what, for somebody who is no member."""
        silent = {name for name, member in self._members.items() if _is_silent(member, now)}
        return Assignment((), tuple([held for held in self._all_holders() if held[1] not in silent]))

    def _all_holders(self) -> tuple[tuple[int, str], ...]:
        return tuple(sorted(self._holders.items()))

    def _grant_time_after_silence(self, now: int) -> None:
        """Where nobody was heard for a while, it may be this node that heard nothing (it was paused, or had
        no majority). Whoever beats first must not get what the others hold: they get time to beat too."""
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


def _is_silent(member: _Member, now: int) -> bool:
    return now - member.heard > SESSION_US
