"""Majority quorums, including the joint quorum of two voter sets (Raft §6).

Every decision of a group asks either which index a majority has stored, or whether a majority has agreed.
In a joint configuration both voter sets must agree. Any two decisions then share a voter, whichever
configuration each was made in, so no committed entry is lost.
"""

from collections.abc import Collection, Mapping

from allsource.storage.model.entry import Configuration


def stored_by_majority(configuration: Configuration, match: Mapping[str, int]) -> int:
    """The highest index that a majority of every voter set has stored durably (0 if unknown).

    Given times instead of indexes, it returns the latest time since which a majority has been heard.
    """
    index = _stored(configuration.voters, match)
    if configuration.outgoing:
        index = min(index, _stored(configuration.outgoing, match))
    return index


def _stored(voters: Collection[str], match: Mapping[str, int]) -> int:
    ranked = [match.get(voter, 0) for voter in voters]
    ranked.sort()
    return ranked[(len(ranked) - 1) // 2] if ranked else 0


def has_majority(configuration: Configuration, agreed: Collection[str]) -> bool:
    """Whether a majority of every voter set is among `agreed`."""
    return _agree(configuration.voters, agreed) and (
        not configuration.outgoing or _agree(configuration.outgoing, agreed)
    )


def _agree(voters: Collection[str], agreed: Collection[str]) -> bool:
    count = 0
    for voter in voters:  # faster than `sum`, and each round of reads counts every partition
        count += voter in agreed
    return 2 * count > len(voters)


def cannot_win(configuration: Configuration, refused: Collection[str]) -> bool:
    """Whether so many refused that no majority is left to win."""
    return _blocked(configuration.voters, refused) or (
        bool(configuration.outgoing) and _blocked(configuration.outgoing, refused)
    )


def _blocked(voters: Collection[str], refused: Collection[str]) -> bool:
    return 2 * sum([voter not in refused for voter in voters]) <= len(voters)


class Ballot:
    """The tally of one election. The candidate votes for itself; the current configuration says whose votes
    count."""

    __slots__ = ("_granted", "_refused")

    def __init__(self, candidate: str) -> None:
        self._granted = {candidate}
        self._refused: set[str] = set()

    def cast(self, voter: str, *, granted: bool) -> None:
        """Record a voter's response."""
        (self._granted if granted else self._refused).add(voter)

    def is_won(self, configuration: Configuration) -> bool:
        """Whether a majority has granted its vote."""
        return has_majority(configuration, self._granted)

    def is_lost(self, configuration: Configuration) -> bool:
        """Whether so many voters have refused that no majority is possible."""
        return cannot_win(configuration, self._refused)
