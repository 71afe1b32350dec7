"""The groups that this node coordinates: where the beats of their members arrive.

A beat is served as a linearizable read is: when the node has just been confirmed to lead the partition of
the group's stream. So no two nodes coordinate a group at the same time. With another term everything begins
anew: somebody else may have coordinated meanwhile.

Whether a group is paused is in its stream, in the type of the newest event.

A node coordinates `GROUPS_MAX` groups. Where there are more, the user with most of them gives one up for
who has fewer: nobody keeps others out, whatever names it invents. A group that is given up, or silent, and
comes back, is coordinated as after a failover: members keep what they hold.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import NamedTuple, Protocol

from allsource.cluster.protocol.requests import MemberBeat, MemberShare, ReadStream, StreamPage
from allsource.node.consumer_groups.coordinator import (
    GROUPS_MAX,
    MEMBERS_MAX,
    SESSION_US,
    GroupCoordinator,
    GroupMetrics,
)
from allsource.storage.model.errors import NotFound, Overloaded
from allsource.storage.model.groups import PAUSED, stream_of_group


class Pages(Protocol):
    """The part of `requests.pages.Pages` that it reads with."""

    def read_stream(self, request: ReadStream, partition: int, bound: int) -> StreamPage: ...


class _Kept(NamedTuple):
    """A group, the term of its partition in which this node coordinates it, and the user who came first."""

    term: int
    group: GroupCoordinator
    user: str


class GroupHost:
    """See the module's page. `partitions`: those of the cluster. `term_of`: the term of a partition."""

    def __init__(
        self, pages: Pages, partitions: int, term_of: Callable[[int], int], now_us: Callable[[], int]
    ) -> None:
        self._pages = pages
        self._partitions = partitions
        self._term_of = term_of
        self._now_us = now_us
        self._kept: dict[str, _Kept] = {}
        self._groups_of: Counter[str] = Counter()
        """How many each user has."""
        self._look_at = 0
        """When to look for silent groups again."""

    def beat(self, beat: MemberBeat, partition: int, bound: int, user: str = "") -> MemberShare:
        """A member's beat, by what is committed up to log index `bound`; raises `Overloaded`. `user`: whose
        member it is."""
        version, newest_type = self._newest(beat.group, partition, bound)
        term, now = self._term_of(partition), self._now_us()
        if now >= self._look_at:
            self._forget_silent(now)
        rests = newest_type == PAUSED
        kept = self._kept.get(beat.group)
        if not beat.member:
            holders = kept.group.look(now).holders if kept is not None and kept.term == term else ()
            return MemberShare(beat.group, rests, version, (), holders)
        if kept is None or kept.term != term:
            group = self._begin(
                beat.group, term, GroupCoordinator(self._partitions, now, is_new=not version), user
            )
        else:
            group = kept.group
        if not group.has_room_for(beat.member):
            raise Overloaded(f"group {beat.group!r} has {MEMBERS_MAX} members, and takes no more")
        share = group.beat(
            beat.member, beat.holds, now, behind=beat.behind, leaves=beat.leaves, rests=rests
        )
        return MemberShare(beat.group, rests, version, share.partitions, share.holders)

    def figures(self) -> dict[str, GroupMetrics]:
        """The groups that have members, as far as this node coordinates them."""
        now = self._now_us()
        self._forget_silent(now)
        found = {name: kept.group.figures(now) for name, kept in self._kept.items()}
        return {name: figures for name, figures in found.items() if figures.members}

    def _newest(self, name: str, partition: int, bound: int) -> tuple[int, str]:
        """The newest event of the group's stream: version and type. 0 if nobody has been in the group."""
        read = ReadStream(stream_of_group(name), limit=1, forward=False)
        try:
            page = self._pages.read_stream(read, partition, bound)
        except NotFound:
            return 0, ""
        return page.current_version, page.events()[0].type

    def _begin(self, name: str, term: int, group: GroupCoordinator, user: str) -> GroupCoordinator:
        """Coordinate a group from now on, in place of the one of this name in another term."""
        before = self._kept.get(name)
        if before is None:
            self._make_room(user)
            self._groups_of[user] += 1
        self._kept[name] = _Kept(term, group, user if before is None else before.user)
        return group

    def _make_room(self, user: str) -> None:
        """Raise `Overloaded` if there is no room for another group of this user."""
        if len(self._kept) < GROUPS_MAX:
            return
        [(greediest, most)] = self._groups_of.most_common(1)
        if self._groups_of[user] + 1 >= most:
            raise Overloaded(f"this node coordinates {GROUPS_MAX} consumer groups, and takes no more")
        self._forget(next(name for name in reversed(self._kept) if self._kept[name].user == greediest))

    def _forget_silent(self, now: int) -> None:
        """Forget the groups of which nobody is heard. One that all members have left is small, and gives
        the next one everything at once: it is kept until others may need its place."""
        is_crowded = len(self._kept) > GROUPS_MAX // 2
        for name, (_, group, _) in list(self._kept.items()):
            if group.is_silent(now) and (group.has_members or is_crowded):
                self._forget(name)
        self._look_at = now + SESSION_US

    def _forget(self, name: str) -> None:
        user = self._kept.pop(name).user
        self._groups_of[user] -= 1
        if not self._groups_of[user]:
            del self._groups_of[user]
