"""Dealing partitions to members: equal shares, and as few as possible change hands."""

from __future__ import annotations

from collections.abc import Collection, Mapping


def deal(members: Collection[str], holders: Mapping[int, str], partitions: int) -> dict[int, str]:
    """A member for each partition. Shares differ by one at most; whoever has a partition keeps it if its
    share has room for it. The same for the same arguments, in whatever order members came."""
    if not members:
        return {}
    low, larger_shares = divmod(partitions, len(members))
    held: dict[str, list[int]] = {member: [] for member in sorted(members)}
    for partition in range(partitions):
        holder = holders.get(partition)
        if holder in held:
            held[holder].append(partition)
    # Who has most gets the shares that are larger by one: then it gives away one less.
    by_size = sorted(held, key=lambda member: -len(held[member]))
    shares = {member: low + (place < larger_shares) for place, member in enumerate(by_size)}
    dealt = {partition: member for member, has in held.items() for partition in has[: shares[member]]}
    rest = [partition for partition in range(partitions) if partition not in dealt]
    for member in held:
        room = shares[member] - len(held[member][: shares[member]])
        dealt |= dict.fromkeys(rest[:room], member)
        del rest[:room]
    return dealt
