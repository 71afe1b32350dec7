"""The guarantees of `assign`, on clusters that grow, shrink and lose members in any order."""

import itertools
from collections import Counter
from collections.abc import Mapping
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from allsource.cluster.membership.assignment import Rows, assign, control_voters, found
from allsource.cluster.membership.placement import owners, replica_sets

ZONES = ("", "a", "b", "c", "d")


def members(n: int, zones: str = "") -> dict[str, str]:
    return {f"n{i + 1}": zones[i] if zones else "" for i in range(n)}


def kept(rows: Rows, among: Mapping[str, str]) -> list[int]:
    """How many partitions each member hosts."""
    counts = Counter(node for row in rows[:-1] for node in row)
    return [counts[node] for node in among]


def owned(rows: Rows, among: Mapping[str, str]) -> list[int]:
    counts = Counter(row[0] for row in rows[:-1])
    return [counts[node] for node in among]


def copied(before: Rows, after: Rows) -> int:
    """How many replicas have to be copied."""
    pairs = zip(before[:-1], after[:-1], strict=True)
    return sum(len(set(new) - set(old)) for old, new in pairs)


def copies_at_least(rows: Rows, among: Mapping[str, str], factor: int) -> int:
    """The fewest replicas that any balanced assignment must copy: the total that underloaded members
    lack."""
    lowest, more = divmod((len(rows) - 1) * min(factor, len(among)), len(among))
    have = sorted(kept(rows, among), reverse=True)
    return sum(max(0, lowest + (i < more) - had) for i, had in enumerate(have))


def is_even(counts: list[int]) -> bool:
    return max(counts) - min(counts) <= 1


@pytest.mark.parametrize(("nodes", "each"), [(1, 32), (2, 16), (4, 8), (8, 4)])
def test_a_new_cluster_is_assigned_round_robin(nodes: int, each: int) -> None:
    rows = found(members(nodes), 32, 3)
    assert rows[:-1] == replica_sets(tuple(members(nodes)), 32, 3)
    assert owned(rows, members(nodes)) == [each] * nodes


@pytest.mark.parametrize(
    ("sizes", "copies"),
    [
        ((3, 5, 8, 4, 3), (38, 36, 48, 24)),
        ((7, 8), (12,)),
        ((1, 3), (64,)),
        ((4, 8), (48,)),
        ((8, 3), (60,)),
    ],
)
def test_a_change_copies_the_minimum_needed_for_balance(
    sizes: tuple[int, ...], copies: tuple[int, ...]
) -> None:
    rows = found(members(sizes[0]), 32, 3)
    for size, expected in zip(sizes[1:], copies, strict=True):
        after = assign(rows, members(size), 3)
        assert copied(rows, after) == expected == copies_at_least(rows, members(size), 3)
        assert is_even(kept(after, members(size)))
        assert is_even(owned(after, members(size)))
        rows = after


@st.composite
def histories(draw: st.DrawFn, zones: tuple[str, ...] = ("",)) -> tuple[int, int, list[dict[str, str]]]:
    """Partitions, replication factor, and the members after each change."""
    names = [f"n{i}" for i in range(1, 10)]
    one = st.dictionaries(st.sampled_from(names), st.sampled_from(zones), min_size=1)
    steps = draw(st.lists(one.map(lambda found: dict(sorted(found.items()))), min_size=2, max_size=5))
    return draw(st.integers(1, 33)), draw(st.sampled_from((1, 2, 3, 5))), steps


@given(histories())
def test_replicas_and_leaderships_stay_balanced_through_any_changes(
    history: tuple[int, int, list[dict[str, str]]],
) -> None:
    partitions, factor, steps = history
    rows = found(steps[0], partitions, factor)
    for now in steps:
        rows = assign(rows, now, factor)
        assert all(len(set(row)) == len(row) == min(factor, len(now)) for row in rows[:-1])
        assert is_even(kept(rows, now))
        assert is_even(owned(rows, now))
        assert len(rows[-1]) == control_voters(len(now))
        assert set().union(*rows) <= set(now)
        assert assign(rows, now, factor) == rows, "to apply it again changes nothing"


@given(st.integers(1, 14), st.integers(1, 40), st.sampled_from((1, 2, 3, 5)), st.data())
def test_a_join_copies_no_unnecessary_replica(
    size: int, partitions: int, factor: int, data: st.DataObject
) -> None:
    rows = found(members(size), partitions, factor)
    more = members(data.draw(st.integers(size + 1, 15)))
    assert copied(rows, assign(rows, more, factor)) == copies_at_least(rows, more, factor)


@pytest.mark.parametrize(("before", "after"), [(1, 3), (3, 4), (3, 5), (4, 8), (7, 8)])
def test_a_leader_stays_until_its_successor_has_arrived(before: int, after: int) -> None:
    """If the preferred leader had to leave immediately, the leadership would move twice."""
    old = found(members(before), 32, 3)
    new = assign(old, members(after), 3)
    there = tuple(members(before))
    assert owners(new[:-1], there) == tuple(row[0] for row in old[:-1])
    changed = sum(one[0] != other[0] for one, other in zip(old[:-1], new[:-1], strict=True))
    lacking = [
        max(0, was - now)
        for was, now in zip(owned(old, members(after)), owned(new, members(after)), strict=True)
    ]
    assert changed == sum(lacking), "nobody hands over more than it has too much"


@pytest.mark.parametrize(
    ("rows", "left"),
    [
        ((("n2", "n1"), ("n1", "n2"), ("n5", "n4"), ()), ("n1", "n3", "n4")),
        ((("n2", "n3"), ("n2", "n1"), ("n4", "n2"), ("n1", "n5"), ("n5", "n2"), ()), ("n2", "n3", "n4")),
    ],
)
def test_lost_replicas_are_placed_where_they_can_stay(rows: Rows, left: tuple[str, ...]) -> None:
    """Filling each gap with the least loaded member and rebalancing later would copy one more replica."""
    among = dict.fromkeys(left, "")
    assert copied(rows, assign(rows, among, 2)) == copies_at_least(rows, among, 2)


def replicas_per_zone(row: tuple[str, ...], among: Mapping[str, str]) -> list[int]:
    """How many replicas are in each zone, the fullest first."""
    return sorted(Counter(among[node] or node for node in row).values(), reverse=True)


def best_zone_spread(among: Mapping[str, str], size: int) -> list[int]:
    return min(replicas_per_zone(some, among) for some in itertools.combinations(among, size))


def control_size(among: Mapping[str, str]) -> int:
    """Three voters, if five would give a zone a quorum and three need not."""
    size = control_voters(len(among))
    is_crowded = size == 5 and best_zone_spread(among, 5)[0] >= 3
    return 3 if is_crowded and best_zone_spread(among, 3)[0] == 1 else size


@given(histories(ZONES))
def test_replicas_are_spread_over_the_available_zones(
    history: tuple[int, int, list[dict[str, str]]],
) -> None:
    partitions, factor, steps = history
    rows = found(steps[0], partitions, factor)
    for now in steps:
        rows = assign(rows, now, factor)
        least = best_zone_spread(now, min(factor, len(now)))
        assert all(replicas_per_zone(row, now) == least for row in rows[:-1])
        assert replicas_per_zone(rows[-1], now) == best_zone_spread(now, control_size(now))
        assert assign(rows, now, factor) == rows


@pytest.mark.parametrize("zones", ["aabbcc", "aaabbbccc", "abcabc", "aaaabbbb"])
def test_zones_of_equal_size_keep_the_balance(zones: str) -> None:
    among = members(len(zones), zones)
    rows = found(among, 32, 3)
    assert is_even(kept(rows, among))
    assert is_even(owned(rows, among))


def test_two_lost_nodes_have_few_partitions_in_common() -> None:
    """Nodes that join together get different partitions: any two of five members share 3 in 10."""
    rows = assign(found(members(3), 32, 3), members(5), 3)
    shared = Counter(pair for row in rows[:-1] for pair in itertools.combinations(sorted(row), 2))
    assert max(shared.values()) <= 12, shared


def test_the_control_partition_moves_as_rarely_as_possible() -> None:
    rows = found(members(3), 32, 3)
    assert rows[-1] == ("n1", "n2", "n3")
    assert assign(rows, members(4), 3)[-1] == ("n1", "n2", "n3"), "a fourth voter would help nobody"
    assert assign(rows, members(5), 3)[-1] == ("n1", "n2", "n3", "n4", "n5")
    assert assign(rows, {"n2": "", "n3": "", "n7": ""}, 3)[-1] == ("n2", "n3", "n7")


def processes(counts: Mapping[str, int]) -> dict[str, str]:
    """The machine of each node, for machines with these numbers of processes."""
    return {
        f"{machine}-{number + 1}" if number else machine: machine
        for machine, count in counts.items()
        for number in range(count)
    }


@given(histories(ZONES[:3]), st.randoms(use_true_random=False))
def test_no_two_replicas_share_a_machine(
    history: tuple[int, int, list[dict[str, str]]], random: Random
) -> None:
    partitions, factor, steps = history
    rows: Rows = ()
    for zones in steps:
        machines = processes({machine: random.randint(1, 4) for machine in zones})
        now = {node: zones[machine] for node, machine in machines.items()}
        voters = control_size(zones) if rows else control_voters(len(zones))
        rows = assign(rows, now, factor, machines) if rows else found(now, partitions, factor, machines)
        sizes = [*[min(factor, len(zones))] * partitions, voters]
        for row, size in zip(rows, sizes, strict=True):
            hosts = tuple({machines[node] for node in row})
            assert len(row) == len(hosts) == size
            assert replicas_per_zone(hosts, zones) == best_zone_spread(zones, size)
        again = assign(rows, now, factor, machines)
        assert again[:-1] == rows[:-1]
        assert again[-1] == rows[-1] or voters != control_size(zones), "only after a founding"


@pytest.mark.parametrize("count", [2, 4, 8])
def test_more_processes_divide_the_replicas_of_their_machine(count: int) -> None:
    machines = processes(dict.fromkeys(members(3), count))
    among = dict.fromkeys(machines, "")
    before = found(members(3), 48, 3)
    for rows in (assign(before, among, 3, machines), found(among, 48, 3, machines)):
        assert set(kept(rows, among)) == {48 // count}
        assert is_even(owned(rows, among))
    assert copied(before, assign(before, among, 3, machines)) == 3 * (48 - 48 // count)
