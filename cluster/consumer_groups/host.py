"""The consumer groups that this node coordinates. Their members' heartbeats arrive here.

A heartbeat is served like a linearizable read, just after this node is confirmed as the leader of the
partition with the group's stream. So no two nodes coordinate a group at once. A new term resets the group's
state, because another node may have coordinated it in between.

The type of the newest event in a group's stream says whether the group is paused. A member gets no
partitions of a group that is ordered or has several prefixes, unless its heartbeat says the same.

A node coordinates at most `GROUPS_MAX` groups. At that limit, the user with the most groups loses one to a
user with fewer, so no user can lock others out by inventing names. A group that was evicted or silent
returns as after a failover: its members keep what they hold.
"""

from collections import Counter
from collections.abc import Callable
from typing import NamedTuple, Protocol

from allsource.cluster.consumer_groups.coordinator import (
    GROUPS_MAX,
    MEMBERS_MAX,
    SESSION_US,
    GroupCoordinator,
    GroupMetrics,
    may_have_members,
    observed,
)
from allsource.cluster.protocol.requests import (
    GroupHeartbeat,
    MemberShare,
    ReadStream,
    StreamPage,
    of_types,
)
from allsource.storage.model.errors import NotFound, Overloaded
from allsource.storage.model.stream_names.group_filter import Definition, definition_in
from allsource.storage.model.stream_names.groups import CREATED, DELETED, PAUSED, stream_of_group


class StreamReader(Protocol):
    """What a host needs from a `LogReader`."""

    def read_stream(self, request: ReadStream, partition: int, bound: int) -> StreamPage: ...


class _HostedGroup(NamedTuple):
    """A group, the term in which this node coordinates it, and the user that it counts against."""

    term: int
    group: GroupCoordinator
    user: str
    version: int = 0
    """The version of the group's stream at which `definition` was read."""
    definition: Definition = Definition()


class GroupHost:
    """Routes heartbeats to their group's coordinator. `partitions` is the cluster's partition count.
    `term_of` returns a partition's current term, and `leading_since` when this node became its leader.
    If it `has_all_members` in its own process, no member has outlived an earlier host."""

    def __init__(
        self,
        pages: StreamReader,
        partitions: int,
        term_of: Callable[[int], int],
        now_us: Callable[[], int],
        leading_since: Callable[[int], int] = lambda partition: 0,
        *,
        has_all_members: bool = False,
    ) -> None:
        self._has_all_members = has_all_members
        self._pages = pages
        self._partitions = partitions
        self._term_of = term_of
        self._now_us = now_us
        self._leading_since = leading_since
        self._groups: dict[str, _HostedGroup] = {}
        self._groups_of: Counter[str] = Counter()
        """The number of groups of each user."""
        self._prune_at = 0
        """When to check for silent groups next."""

    def beat(self, beat: GroupHeartbeat, partition: int, bound: int, user: str = "") -> MemberShare:
        """Handle a heartbeat from a member of `user`, as of log index `bound`. Raises `Overloaded`."""
        version, newest_type = self._newest(beat.group, partition, bound)
        term, now = self._term_of(partition), self._now_us()
        if now >= self._prune_at:
            self._forget_silent(now)
        is_paused = newest_type == PAUSED
        hosted = self._groups.get(beat.group)
        group = hosted.group if hosted is not None and hosted.term == term else None
        if not beat.member:
            if group is not None:
                return observed(beat.group, group, version, now, is_paused=is_paused)
            has_past = term > 1 and version > is_paused  # an earlier coordinator, and more than a pause
            is_settling = has_past and may_have_members(now - self._leading_since(partition))
            return MemberShare(
                beat.group, is_paused, version, (), (), () if is_paused else None, is_settling
            )
        if group is None:
            is_new = self._has_all_members or not version
            group = self._begin(
                beat.group, term, GroupCoordinator(self._partitions, now, is_new=is_new), user
            )
        if not group.has_room_for(beat.member):
            raise Overloaded(f"group {beat.group!r} has {MEMBERS_MAX} members, which is the limit")
        stored = self._definition(beat.group, version, partition, bound)
        has_prefixes = stored.filter is not None and bool(stored.filter.prefixes)
        is_admitted = beat.ordered >= stored.ordered and beat.has_prefixes >= has_prefixes
        share = group.beat(
            beat.member,
            beat.holds,
            now,
            behind=beat.behind,
            leaves=beat.leaves or not is_admitted,
            is_paused=is_paused,
            is_ordered=beat.ordered or stored.ordered,
        )
        return MemberShare(beat.group, is_paused, version, share.partitions, share.holders)

    def metrics(self) -> dict[str, GroupMetrics]:
        """The metrics of the groups coordinated here that have members."""
        now = self._now_us()
        self._forget_silent(now)
        by_group = {name: hosted.group.metrics(now) for name, hosted in self._groups.items()}
        return {name: metrics for name, metrics in by_group.items() if metrics.members}

    def _newest(self, name: str, partition: int, bound: int) -> tuple[int, str]:
        """The version and type of the newest event in the group's stream. 0 if it never had a member."""
        read = ReadStream(stream_of_group(name), limit=1, forward=False)
        try:
            page = self._pages.read_stream(read, partition, bound)
        except NotFound:
            return 0, ""
        return page.current_version, page.events()[0].type

    def _definition(self, name: str, version: int, partition: int, bound: int) -> Definition:
        """The definition of a hosted group whose stream has this version."""
        hosted = self._groups[name]
        if version and hosted.version != version:
            kinds = (CREATED, DELETED)
            read = ReadStream(stream_of_group(name), limit=2, forward=False, types=kinds)  # with a pause
            events = of_types(self._pages.read_stream(read, partition, bound).events(), kinds, ())
            hosted = self._groups[name] = hosted._replace(version=version, definition=definition_in(events))
        return hosted.definition

    def _begin(self, name: str, term: int, group: GroupCoordinator, user: str) -> GroupCoordinator:
        """Start coordinating a group, replacing any state from an earlier term."""
        before = self._groups.get(name)
        if before is None:
            self._make_room(user)
            self._groups_of[user] += 1
        self._groups[name] = _HostedGroup(term, group, user if before is None else before.user)
        return group

    def _make_room(self, user: str) -> None:
        """Evict another user's group if necessary. Raises `Overloaded` if this user cannot have another."""
        if len(self._groups) < GROUPS_MAX:
            return
        [(greediest, largest)] = self._groups_of.most_common(1)
        if self._groups_of[user] + 1 >= largest:
            raise Overloaded(f"this node coordinates {GROUPS_MAX} consumer groups, which is the limit")
        self._forget(next(name for name in reversed(self._groups) if self._groups[name].user == greediest))

    def _forget_silent(self, now: int) -> None:
        """Forget the groups whose members have all timed out. A group whose members have all left is small,
        and lets the next member start at once, so it is kept until the table is half full."""
        is_crowded = len(self._groups) > GROUPS_MAX // 2
        for name, (_, group, *_) in list(self._groups.items()):
            if group.is_silent(now) and (group.has_members or is_crowded):
                self._forget(name)
        self._prune_at = now + SESSION_US

    def _forget(self, name: str) -> None:
        user = self._groups.pop(name).user
        self._groups_of[user] -= 1
        if not self._groups_of[user]:
            del self._groups_of[user]
