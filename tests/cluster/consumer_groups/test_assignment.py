"""Partition assignment is balanced, deterministic, and moves few partitions."""

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from allsource.cluster.consumer_groups.coordinator import assign_partitions

MEMBERS = st.sets(st.sampled_from([f"m{number}" for number in range(12)]), min_size=1)
HOLDERS = st.dictionaries(st.integers(0, 31), st.sampled_from([f"m{number}" for number in range(12)]))


@given(MEMBERS, HOLDERS)
def test_every_partition_is_assigned_and_shares_are_equal(
    members: set[str], holders: dict[int, str]
) -> None:
    dealt = assign_partitions(members, holders, 32)
    assert sorted(dealt) == list(range(32))
    shares = Counter(dict.fromkeys(members, 0)) + Counter(dealt.values())
    sizes = [shares[member] for member in members]
    assert max(sizes) - min(sizes) <= 1
    assert set(dealt.values()) <= members


@given(MEMBERS, HOLDERS)
def test_a_member_keeps_the_partitions_that_fit_its_share(
    members: set[str], holders: dict[int, str]
) -> None:
    """Moves are minimal: each member keeps all its partitions, or as many as the largest share."""
    dealt = assign_partitions(members, holders, 32)
    kept = sum(dealt[partition] == holder for partition, holder in holders.items())
    held = sorted((sum(h == member for h in holders.values()) for member in members), reverse=True)
    low, larger = divmod(32, len(members))
    assert kept == sum(min(has, low + (place < larger)) for place, has in enumerate(held))


def test_no_partition_moves_unnecessarily() -> None:
    first = assign_partitions({"a", "b"}, {}, 32)
    assert assign_partitions({"b", "a"}, first, 32) == first
    third = assign_partitions({"a", "b", "c"}, first, 32)
    assert {third[p] for p in range(32) if third[p] != first[p]} == {"c"}
    assert assign_partitions([], first, 32) == {}
