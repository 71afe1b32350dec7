"""Taking a partition: from now on its mark takes word from this member alone.

Each claim raises the generation of the partition's mark, in one atomic step against all who try the same.
Beside it a second mark counts how often events were begun behind the same position without an end. A
handler that fails raises; one that ends its process cannot, and would end the next one's too. So the
attempt is written down before the first event is handed over, and a successor that finds it goes on
carefully: one event at a time, each attempt written down. What has used up its attempts in that way is
poison.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable
from typing import NamedTuple, Protocol

from allsource.client.consuming.tables import Table
from allsource.cluster.protocol.requests import AppendResult, MarkState
from allsource.storage.model.entry import Mark
from allsource.storage.model.groups import (
    attempts_mark,
    claim_mark,
    deleted_mark,
    mark_of_group,
    parking_mark,
)

_ATTEMPTS_BASE = 1024
"""The mark that counts attempts says both: behind which position (times this), and how many there were."""
_ENDED = _ATTEMPTS_BASE - 1
"""In place of a number of attempts: the last one had an end."""


class Marks(Protocol):
    """The part of a `Client` that keeps marks."""

    async def read_mark(self, partition: int, name: str) -> MarkState: ...

    async def move_marks(self, partition: int, marks: list[Mark]) -> AppendResult: ...


class Claim(NamedTuple):
    """A partition that is this member's."""

    partition: int
    generation: int
    position: int
    """Up to where everything is handled."""
    attempts: int
    """How often the events behind it were begun in vain."""
    parking: Mark
    """Where the mark begins that counts what this claim sets aside."""


async def claim(
    marks: Marks, group: str, partition: int, table: Table | None, begin: Callable[[], Awaitable[int]]
) -> Claim:
    """Take the partition. `begin`: finds the position behind which a new group begins. Raises `MarkRefused`
    if another member was quicker, and what calls raise.

    Where a group begins is found once, and written down before anything is handled: a successor that looked
    for the end again would pass over what came meanwhile. Until then, a second mark has the generation of
    the claim, so that whoever finds it so knows that the group has not begun; the generation that writes
    the beginning down is the next one. With a table the group has begun when the table has: whoever finds
    a table that knows of nothing behind a group that has begun, knows that it was emptied since.
    """
    main = await marks.read_mark(partition, mark_of_group(group))
    deleted = await marks.read_mark(partition, deleted_mark(group))
    tried = await marks.read_mark(partition, attempts_mark(group))
    position, generation = main.position, main.generation + 1

    async def take(*others: Mark) -> Mark:
        # The random position tells this claim from a rival's, which would otherwise pass for its retry.
        parking = Mark(parking_mark(group), random.getrandbits(48), generation)
        taken = [Mark(mark_of_group(group), position, generation), Mark(claim_mark(group), 0, generation)]
        await marks.move_marks(partition, [*taken, parking, *others])
        return parking

    is_new = main.index == 0 or (deleted.index > 0 and deleted.position == main.generation)
    if is_new:
        await take(Mark(deleted_mark(group), generation, 0))
        if table is None:
            position = await begin()
        else:
            position = await _place_in(table, group, partition, generation, begin)
        generation += 1
    parking = await take()
    if table is not None:  # what is true is there; the mark only tells others how far it is
        position = await _place_in(table, group, partition, generation, begin)
    behind, attempts = divmod(tried.position, _ATTEMPTS_BASE)
    is_open = behind == position + 1 and attempts != _ENDED
    return Claim(partition, generation, position, attempts if is_open else 0, parking)


async def _place_in(
    table: Table, group: str, partition: int, generation: int, begin: Callable[[], Awaitable[int]]
) -> int:
    """Claim the partition in the table too: how far that is. If it has not begun, it does so now."""
    known = await table.claim(group, partition, generation)
    if known is None:
        known = await begin()
        await table.begin(group, partition, generation, known)
    return known


def attempt_at(claimed: Claim, group: str, position: int, attempts: int) -> Mark:
    """What says that the events behind `position` are begun for the so-many-th time."""
    number = (position + 1) * _ATTEMPTS_BASE + min(attempts, _ENDED - 1)
    return Mark(attempts_mark(group), number, claimed.generation)


def attempt_ended(attempt: Mark) -> Mark:
    """What says that it had an end, whichever: the process lives."""
    return attempt._replace(position=attempt.position // _ATTEMPTS_BASE * _ATTEMPTS_BASE + _ENDED)
