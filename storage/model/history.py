"""Histories, which show whether a saved position still refers to the same event.

A restore and `unsafe-recover` continue a log from a point before its real end, so later events reuse the
indexes, positions and versions of events that were lost. Each such continuation starts a new *history*: the
Raft configuration entry that starts it carries a random id. A store that may be an older copy of itself
starts one too (`recovery.copies`). So does a new cluster or store, before its first event, because it
reuses all numbers of the one that it replaces. A store that was created without an id begins in `ORIGIN`.

A history id is used by one log only, and a log is linear within a history. So two logs that have the same
history at some number are equal up to that number, as Raft's logs are with terms. Cursors, consistency
tokens and read models therefore store the history of the last event that they have seen.
"""

import zlib
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import dropwhile
from typing import Any, NamedTuple

ORIGIN = 0
"""The history of a log before its first fork."""
INDEX_BITS = 42
HISTORY_MAX = (1 << 63 - INDEX_BITS) - 1
"""A history id and a log index share one 63-bit number (`stamped`)."""
FOUNDED = "founded"
"""The cause of the fork with which a new cluster or store begins."""
CONTINUED = "continued"
"""The cause of a fork after which new events may reuse the numbers of lost ones."""


class Fork(NamedTuple):
    """Everything after the number `after` belongs to `history`, up to the next fork. The number is a log
    index, a position, a stream version or a tag number."""

    after: int
    history: int
    cause: str = ""
    """`FOUNDED`, `CONTINUED`, or empty if it was not recorded. It is serialized apart from the other two
    fields, which form a pair (`pairs_of`)."""
    is_intact: bool = False
    """Whether the store continued as it found itself, as after a copy or a restart."""
    is_complete: bool = False
    """Whether a restore knew that the log has the deletion record of each earlier gap (rule 128)."""

    @property
    def may_lack_records(self) -> bool:
        """Whether the fork may continue a replica that was catching up, and had a gap without its
        record."""
        return not (self.is_intact or self.is_complete)


Lineage = Sequence[Fork]
"""The forks of one numbered sequence, oldest first."""


def history_id(entropy: bytes) -> int:
    """A history id that depends on these bytes alone. It is at least 2: 0 is `ORIGIN`, and 1 is taken by
    logs that were restored without a random id."""
    return zlib.crc32(entropy) % (HISTORY_MAX - 1) + 2


def unused_history(history: int, used: Collection[int]) -> int:
    """The first id from `history` on that is not `used`. Ids are short, so those of a long lineage would
    collide."""
    while history in used:
        history = history + 1 if history < HISTORY_MAX else 2
    return history


def lineage_of(pairs: Iterable[Sequence[int]]) -> Lineage:
    """A lineage from its serialized form, a list of `[after, history]`."""
    return tuple([Fork(after, history) for after, history in pairs])


def pairs_of(lineage: Lineage) -> list[tuple[int, int]]:
    """The serialized form of a lineage, without the causes."""
    return [(fork.after, fork.history) for fork in lineage]


def lineage_details(lineage: Lineage) -> dict[str, Any]:
    """A lineage as the details of a `HistoryChanged` error."""
    details: dict[str, Any] = {"forks": pairs_of(lineage), "causes": [fork.cause for fork in lineage]}
    if intact := [fork.history for fork in lineage if fork.is_intact]:
        details["intact"] = intact
    if complete := [fork.history for fork in lineage if fork.is_complete]:
        details["complete"] = complete
    return details


def lineage_in(details: Mapping[str, Any]) -> Lineage:
    """The inverse of `lineage_details`. Empty if the details hold no lineage."""
    forks = zip(details.get("forks", ()), details.get("causes", ()), strict=True)
    intact, complete = set(details.get("intact", ())), set(details.get("complete", ()))
    return tuple(
        [Fork(pair[0], pair[1], cause, pair[1] in intact, pair[1] in complete) for pair, cause in forks]
    )


def founding_of(lineage: Lineage) -> Lineage:
    """The lineage before any restore or recovery.

    A position that was saved without a history is assumed to belong to this lineage. It may have been
    saved in a cluster that has a founding history.
    """
    return tuple([fork for fork in lineage[:1] if fork.cause == FOUNDED])


def continuations_of(lineage: Lineage) -> Lineage:
    """The forks after the founding."""
    return lineage[len(founding_of(lineage)) :]


def restores_of(lineage: Lineage) -> Lineage:
    """The forks of restores and forced recoveries, without those of copies and restarts."""
    return tuple([fork for fork in continuations_of(lineage) if not fork.is_intact])


def current_history(lineage: Lineage) -> int:
    """The history in which the sequence continues."""
    return lineage[-1].history if lineage else ORIGIN


def history_at(lineage: Lineage, number: int) -> int:
    """The history that has, or will have, this number."""
    for fork in reversed(lineage):
        if fork.after < number:
            return fork.history
    return ORIGIN


def end_of(lineage: Lineage, history: int) -> int | None:
    """The last number of a history that has ended; None for the current history and for an unknown one."""
    before = ORIGIN
    for fork in lineage:
        if before == history:
            return fork.after
        before = fork.history
    return None


def common_end(seen: Lineage, number: int, lineage: Lineage) -> int | None:
    """The last number that a reader's view shares with the store. The reader has read up to `number` under
    the lineage `seen`, and the store now has `lineage`. The result is `number` if nothing was lost, and
    None if the store does not know the reader's history."""
    history = history_at(seen, number)
    if history_at(lineage, number) == history:
        return number
    # In PostgreSQL, a deletion can move the start of a stream's history past the number. Nothing was lost
    # if the reader's history and all later ones start after the number.
    forks = list(dropwhile(lambda fork: fork.history != history, lineage))
    return number if forks and all(number <= fork.after for fork in forks) else end_of(lineage, history)


def stamped(index: int, history: int) -> int:
    """A log index and its history as one number, which is the index itself in `ORIGIN`. Clients copy that
    number into their consistency tokens without interpreting it."""
    return history << INDEX_BITS | index


def unstamped(number: int) -> tuple[int, int]:
    """`(index, history)` of a `stamped` number."""
    return number & (1 << INDEX_BITS) - 1, number >> INDEX_BITS
