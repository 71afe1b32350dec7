"""The coordinator never assigns a partition that another member may hold, and eventually assigns all."""

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from allsource.cluster.consumer_groups import host as host_module
from allsource.cluster.consumer_groups.coordinator import (
    SESSION_US,
    SETTLING_US,
    GroupCoordinator,
    MemberAssignment,
)
from allsource.cluster.consumer_groups.host import GroupHost
from allsource.cluster.protocol.requests import GroupHeartbeat, ReadStream, StreamPage
from allsource.storage.model.errors import NotFound, Overloaded

SECOND = 1_000_000


class Member:
    """A well-behaved member: it claims its assigned partitions and eventually releases the others."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.holds: set[int] = set()
        self.giving_up: set[int] = set()
        self.leaves = False

    def beat(self, group: GroupCoordinator, now: int, *, is_paused: bool = False) -> MemberAssignment:
        share = group.beat(self.name, self.holds, now, leaves=self.leaves, is_paused=is_paused)
        self.giving_up = self.holds - set(share.partitions)
        self.holds |= set(share.partitions)
        return share

    def finish(self) -> None:
        """Finish the work in progress in the partitions that the member is releasing."""
        self.holds -= self.giving_up
        self.giving_up = set()


def shares(*members: Member) -> list[int]:
    return [len(member.holds) for member in members]


def test_the_first_member_gets_everything_at_once() -> None:
    one = Member("a")
    one.beat(GroupCoordinator(8, 0, is_new=True), 0)
    assert one.holds == set(range(8))


def test_a_new_member_waits_for_released_partitions_while_the_rest_continue() -> None:
    group, a, b = GroupCoordinator(8, 0, is_new=True), Member("a"), Member("b")
    a.beat(group, 0)
    assert b.beat(group, SECOND).partitions == ()
    a.beat(group, SECOND)
    assert len(a.giving_up) == 4
    b.beat(group, 2 * SECOND)
    assert shares(a, b) == [8, 0], "a handler may take an hour"
    a.finish()
    a.beat(group, 3 * SECOND)
    b.beat(group, 3 * SECOND)
    assert shares(a, b) == [4, 4]
    assert not a.holds & b.holds


def test_a_silent_member_loses_its_partitions_and_a_leaving_one_does_so_at_once() -> None:
    group, a, b = GroupCoordinator(8, 0, is_new=True), Member("a"), Member("b")
    a.beat(group, 0)
    for moment in range(0, SESSION_US + 1, SECOND):
        b.beat(group, moment)
    assert shares(b) == [0]
    b.beat(group, SESSION_US + 1)
    assert shares(b) == [8]
    c = Member("c")
    assert c.beat(group, SESSION_US + 2).partitions == ()
    group.beat("b", (), SESSION_US + 3, leaves=True)
    c.beat(group, SESSION_US + 4)
    assert shares(c) == [8]


def test_a_new_coordinator_moves_nothing() -> None:
    old, a, b = GroupCoordinator(8, 0, is_new=True), Member("a"), Member("b")
    for moment in range(4):
        for member in (a, b):
            member.beat(old, moment * SECOND)
            member.finish()
    before = [set(a.holds), set(b.holds)]
    assert shares(a, b) == [4, 4]
    new = GroupCoordinator(8, 10 * SECOND, is_new=False)
    for moment in range(10, 20):
        for member in (a, b):
            member.beat(new, moment * SECOND)
            assert [a.holds, b.holds] == before
            assert not member.giving_up
    lost = GroupCoordinator(8, 20 * SECOND, is_new=False)  # b died with the former coordinator
    a.beat(lost, 20 * SECOND)
    assert shares(a) == [4]
    a.beat(lost, 20 * SECOND + SETTLING_US)
    assert shares(a) == [8]


def test_a_coordinator_that_missed_heartbeats_for_long_moves_nothing() -> None:
    """The coordinator was paused or had no quorum, while the members kept running."""
    group, a, b = GroupCoordinator(8, 0, is_new=True), Member("a"), Member("b")
    for moment in range(4):
        for member in (a, b):
            member.beat(group, moment * SECOND)
            member.finish()
    before = [set(a.holds), set(b.holds)]
    late = 4 * SECOND + 3 * SESSION_US
    assert group.metrics(late).members == 0
    assert not group.observe(late).holders
    for moment in range(3):
        for member in (a, b):
            member.beat(group, late + moment * SECOND)
            assert [a.holds, b.holds] == before
            assert not member.giving_up
    for moment in range(3, 20):  # b has died
        a.beat(group, late + moment * SECOND)
    assert shares(a) == [8]


def test_a_paused_group_holds_nothing() -> None:
    group, a = GroupCoordinator(8, 0, is_new=True), Member("a")
    a.beat(group, 0)
    a.beat(group, SECOND, is_paused=True)
    a.finish()
    assert shares(a) == [0]
    a.beat(group, 2 * SECOND)
    assert shares(a) == [8]


def test_a_leaving_member_blocks_only_the_partitions_it_is_still_handling() -> None:
    group, a, b = GroupCoordinator(8, 0, is_new=True), Member("a"), Member("b")
    a.beat(group, 0)
    a.leaves = True
    a.beat(group, SECOND)
    a.holds = {3}  # its handler takes an hour
    a.beat(group, 2 * SECOND)
    b.beat(group, 2 * SECOND)
    a.beat(group, 3 * SECOND)
    assert (a.holds, b.holds) == ({3}, set(range(8)) - {3})


STEPS = st.lists(
    st.tuples(
        st.sampled_from("abcd"),
        st.sampled_from(["beat", "beat", "beat", "finish", "stop", "die", "leave"]),
    ),
    max_size=60,
)


@example([("a", "finish"), ("b", "beat"), ("c", "die")])
@given(STEPS)
def test_live_members_never_share_a_partition_and_eventually_hold_all(steps: list[tuple[str, str]]) -> None:
    group, now = GroupCoordinator(8, 0, is_new=True), 0
    members: dict[str, Member] = {}
    for name, step in steps:
        now += SECOND // 10
        member = members.setdefault(name, Member(name))
        if step == "beat":
            member.beat(group, now)
        elif step == "finish":
            member.finish()
        elif step == "stop":
            member.leaves = True
        else:
            if step == "leave":
                group.beat(name, (), now, leaves=True)
            else:
                for _ in range(SESSION_US // SECOND + 1):  # the others keep sending heartbeats
                    now += SECOND
                    for other in members.values():
                        if other is not member:
                            other.beat(group, now)
            del members[name]
        held = [partition for one in members.values() for partition in one.holds]
        assert len(held) == len(set(held)), "two hold the same"
    for _ in range(4):
        now += SECOND
        for member in members.values():
            member.beat(group, now)
            member.finish()
    if staying := [member for member in members.values() if not member.leaves]:
        held = [partition for one in members.values() for partition in one.holds]
        assert sorted(held) == list(range(8))
        assert max(shares(*staying)) - min(shares(*staying)) <= 1


# -- all groups of a node


class HostHarness:
    """A node with capacity for four groups. Each heartbeat comes from a group's only member."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(host_module, "GROUPS_MAX", 4)
        self.now, self.term = 0, 1
        self.host = GroupHost(self, 8, lambda partition: self.term, lambda: self.now)

    def read_stream(self, request: ReadStream, partition: int, bound: int) -> StreamPage:
        raise NotFound("nobody has been in the group")

    def beat(self, group: str, user: str, **more: bool) -> int:
        """Send a heartbeat, and return the number of partitions that the member has."""
        return len(self.host.beat(GroupHeartbeat(group, "m", **more), 0, 0, user).partitions)

    @property
    def groups(self) -> set[str]:
        return set(self.host.metrics())


def test_made_up_groups_do_not_lock_out_other_groups(monkeypatch: pytest.MonkeyPatch) -> None:
    node = HostHarness(monkeypatch)
    node.beat("billing", "ada")
    for number in range(3):
        node.beat(f"x{number}", "eve")
    assert node.beat("orders", "bob") == 8
    assert node.groups == {"billing", "x0", "x1", "orders"}
    for name, user in (("x2", "eve"), ("more", "ada")):
        with pytest.raises(Overloaded, match="which is the limit"):
            node.beat(name, user)
    assert node.groups == {"billing", "x0", "x1", "orders"}


def test_a_full_node_keeps_its_groups_in_a_new_term(monkeypatch: pytest.MonkeyPatch) -> None:
    node = HostHarness(monkeypatch)
    names = {f"g{number}" for number in range(4)}
    for name in names:
        node.beat(name, "ada")
    node.term = 2
    assert [node.beat(name, "ada") for name in names] == [8] * 4
    assert node.groups == names


def test_groups_without_heartbeats_free_their_slots(monkeypatch: pytest.MonkeyPatch) -> None:
    """This holds whether or not their members left. A read-only query takes no slot."""
    node = HostHarness(monkeypatch)
    for number in range(4):
        node.beat(f"g{number}", "ada", leaves=number % 2 == 0)
    for number in range(9):
        node.host.beat(GroupHeartbeat(f"look{number}"), 0, 0, "ada")
    node.now = SESSION_US + 1
    node.beat("other", "ada")
    assert len(node.host._groups) == 1


def test_one_member_of_an_ordered_group_keeps_all_partitions_until_it_is_silent() -> None:
    everything = tuple(range(8))

    def beat(name: str, holds: tuple[int, ...], now: int) -> tuple[int, ...]:
        return group.beat(name, holds, now, is_ordered=True).partitions

    group = GroupCoordinator(8, 0, is_new=True)
    assert [beat(name, (), 0) for name in "bac"] == [everything, (), ()]
    group = GroupCoordinator(8, 0, is_new=False)  # after a failover, a standby is heard first
    assert [beat("a", (), 0), beat("b", everything, SECOND)] == [(), everything]
    shares = {now: beat("a", (), now) for now in range(2 * SECOND, SESSION_US + 3 * SECOND, SECOND)}
    assert [now for now, share in shares.items() if share] == [SESSION_US + 2 * SECOND]
    assert beat("b", everything, max(shares)) == ()
