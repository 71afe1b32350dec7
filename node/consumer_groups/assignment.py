"""Assigns partitions to a group's members evenly, moving as few as possible."""

from __future__ import annotations

from collections.abc import Collection, Mapping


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
    dealt = {partition: member for member, has in held.items() for partition in has[: shares[member]]}
    rest = [partition for partition in range(partitions) if partition not in dealt]
    for member in held:
        free = shares[member] - len(held[member][: shares[member]])
        dealt |= dict.fromkeys(rest[:free], member)
        del rest[:free]
    return dealt
