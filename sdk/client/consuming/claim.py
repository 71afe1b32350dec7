"""Claims a partition, so that only this member can move the group's mark there.

A claim atomically raises the mark's generation. A second mark counts the unfinished attempts after a
position: a handler that crashes its process cannot raise, and would crash each successor too. So an attempt
is recorded before the first event is handled. A successor that finds an unfinished attempt handles one
event at a time, alone in its process (`attempts`). A third mark counts the crashes of those calls.
"""

import time
from collections.abc import Awaitable, Callable
from functools import partial
from random import SystemRandom
from typing import NamedTuple, Protocol

from allsource.client.consuming.options import Table
from allsource.client.errors import HandlerFailed
from allsource.cluster.protocol.requests import AppendResult, MarkState
from allsource.storage.model.entry import Mark
from allsource.storage.model.history import Lineage, continuations_of, current_history
from allsource.storage.model.stream_names.groups import (
    ATTEMPTS_BASE,
    HAS_TABLE,
    READS_NOTICES,
    attempted_position,
    attempts_mark,
    claim_mark,
    crashes_mark,
    deleted_mark,
    mark_of_group,
    parking_mark,
    prefix_mark,
    restored_mark,
    scope_mark,
    scope_of,
    skip_mark,
    table_mark,
)
from allsource.storage.model.stream_names.prefixes import Prefix, prefix_fields

random = SystemRandom()
"""Not the global generator, which every worker of an application may seed alike."""

_ENDED = ATTEMPTS_BASE - 1
"""In place of the number of attempts: the last attempt finished."""


class Marks(Protocol):
    """The part of a `Client` that keeps marks."""

    async def read_mark(self, partition: int, name: str) -> MarkState: ...

    async def move_marks(self, partition: int, marks: list[Mark]) -> AppendResult: ...


class AlreadyStarted(Exception):
    """The group has a position in a partition that was to be claimed only if it has none."""


class Claim(NamedTuple):
    """A partition that this member has claimed."""

    partition: int
    generation: int
    position: int
    """Every event up to here is handled."""
    suspect: int
    """The position of the first event of an unfinished attempt; 0 if there is none."""
    crashes: int
    """How many members crashed while they handled only that event."""
    parking: Mark
    """The initial value of the mark that counts what this claim parks."""
    skipped: int = 0
    """The position of a skip since the last claim; 0 if there was none."""
    follows_crash: bool = False
    """Whether the last member that made an attempt has ended without a release."""
    has_read_notices: bool = False
    """Whether the earlier claims of a group with a table are known to have passed over no notice."""
    is_first: bool = False
    """Whether the group has never had a position here, so that there is nothing to continue."""


async def _accept(known: int, marked: int) -> None:
    pass


async def _unset(partition: int, name: str) -> MarkState:
    return MarkState(partition, name, 0, 0, 0)


async def claim(  # noqa: C901
    marks: Marks,
    group: str,
    partition: int,
    table: Table | None,
    begin: Callable[[], Awaitable[int]],
    prefix: Prefix = "",
    *,
    above: int = 0,
    check_new: Callable[[], Awaitable[None]] | None = None,
    only_new: bool = False,
    lineage: Lineage = (),
    begin_new: Callable[[], Awaitable[int]] | None = None,
    note_behind: Callable[[int, int], Awaitable[None]] = _accept,
) -> Claim:
    """Claim the partition. `begin` finds the position after which a new group starts. Raises `MarkRefused`
    if another member was first, and the errors of the client's calls. `prefix` selects the streams that the
    member follows, so that retention does not wait for the group in others.

    The start of a group is determined once and stored before any event is handled, because a successor that
    looked for the end again would skip newer events. Until it is stored, a second mark holds the claim's
    generation, which tells other members that the group has not started. The next generation stores the
    start. With a table, the group has started when the table has, so an empty table of a started group was
    emptied or lost. `begin_new` replaces `begin` in a group that has not started.

    After a restore, a table or another mark can have a higher generation than the position. `above` is
    the generation that fenced this member last, so the second attempt succeeds. `check_new` can raise
    before a group without any position starts. With `only_new`, a group that has started raises
    `AlreadyStarted`, and its holder is not fenced. `note_behind` gets a table's position and the mark's,
    before the mark moves back.

    A restore or a forced recovery, which the partition's `lineage` shows, forgets generations that were
    given out. The first claim after it therefore continues from the time in microseconds, which no count of
    earlier claims has reached.
    """
    restored = restored_mark(group, current_history(lineage))
    is_forked = bool(continuations_of(lineage))
    jumps = is_forked and (await marks.read_mark(partition, restored)).index == 0
    main = await marks.read_mark(partition, mark_of_group(group))
    # The group's other marks never move before this one. Only a restore can separate them.
    is_first = main.index == 0 and not is_forked
    read = partial(_unset if is_first else marks.read_mark, partition)
    deleted = await read(deleted_mark(group))
    is_new = main.index == 0 or (deleted.index > 0 and deleted.position == main.generation)
    if only_new and not is_new:
        raise AlreadyStarted
    tried = await read(attempts_mark(group))
    skipped = (await read(skip_mark(group))).position
    # A claim after the read of `main` takes this claim's generation, so the mark cannot change unnoticed.
    kind = 0 if table is None else await _kind_of_table(marks, group, partition)
    position, generation = main.position, max(main.generation, deleted.position, above) + 1
    if main.index == 0 and table is None and check_new is not None:
        await check_new()
    guards: list[Mark] = []
    if jumps:  # a rival's claim refuses the first mark, and a reset since the reads refuses the second
        guards = [Mark(restored, 0, 1), Mark(attempts_mark(group), tried.position, generation)]
        generation = max(generation, time.time_ns() // 1000)
    generation = await _after_deletion(marks, table, group, partition, generation, skipped=skipped)

    async def take(*others: Mark) -> Mark:
        # The random position tells this claim from a rival's, which would otherwise pass for its retry.
        parking = Mark(parking_mark(group), random.getrandbits(48), generation)
        taken = [Mark(mark_of_group(group), position, generation), Mark(claim_mark(group), 0, generation)]
        taken += [parking, Mark(table_mark(group), kind, generation)]
        common, prefixes = prefix_fields(prefix)
        scope = [Mark(scope_mark(group), scope_of(common), generation)]
        scope += [
            Mark(prefix_mark(group, n), scope_of(each), generation) for n, each in enumerate(prefixes)
        ]
        await marks.move_marks(partition, [*taken, *scope, *guards, *others])
        guards.clear()
        return parking

    if is_new:
        await take(Mark(deleted_mark(group), generation, 0))
        if table is None:
            position = await (begin_new or begin)()
        else:
            position, is_empty = await _place_in(table, group, partition, generation, begin_new or begin)
            kind = READS_NOTICES if is_empty else kind
        generation += 1
    parking = await take()
    suspect = attempted_position(tried.position) if tried.position % ATTEMPTS_BASE != _ENDED else 0
    if table is not None:  # the table has the real position; the mark only reports it
        known = await table.claim(group, partition, generation)
        if known is not None and known < skipped:
            await table.begin(group, partition, generation, known := skipped)
        if known is None:
            suspect = 0
            await table.begin(group, partition, generation, known := await begin())
        marked, position = position, known
        if known < marked:  # only a new generation can move the mark back
            await note_behind(known, marked)
            generation += 1
            parking = await take()
            await table.claim(group, partition, generation)
    if skipped:  # it applies once, and a rebuild must not inherit it
        await marks.move_marks(partition, [Mark(skip_mark(group), 0, generation)])
    flags = suspect > 0, kind > HAS_TABLE, is_first
    claimed = Claim(partition, generation, position, 0, 0, parking, skipped, *flags)
    # A table's position is that of its last event, so it can be further before the suspect.
    if suspect <= position or (table is None and suspect > position + 1):
        return claimed
    crashed = await marks.read_mark(partition, crashes_mark(group))
    crashes = crashed.position % ATTEMPTS_BASE if crashed.generation == tried.generation else 0
    return claimed._replace(suspect=suspect, crashes=crashes)


async def _kind_of_table(marks: Marks, group: str, partition: int) -> int:
    """The `table_mark` with which a claim begins. Only `READS_NOTICES` is inherited."""
    last = await marks.read_mark(partition, table_mark(group))
    return READS_NOTICES if last.position == READS_NOTICES else HAS_TABLE


async def _after_deletion(
    marks: Marks, table: Table | None, group: str, partition: int, generation: int, *, skipped: int
) -> int:
    """Raise `HandlerFailed` if the table has a position from before the group's deletion. Returns the
    generation with which the claim continues."""
    if table is None or not await _is_deleted(marks, group, partition):
        return generation
    known = await table.claim(group, partition, generation)
    # A rival's claim shows in the marks before it stores its start in the table.
    if known and known > skipped and await _is_deleted(marks, group, partition):
        raise _outlived_deletion(group, partition, known)
    return generation + 1


async def _is_deleted(marks: Marks, group: str, partition: int) -> bool:
    """Whether the group was deleted since its last claim. A rebuild leaves the mark of the table set."""
    kind = await marks.read_mark(partition, table_mark(group))
    if kind.position or not kind.index:
        return False
    return kind.generation != (await marks.read_mark(partition, claim_mark(group))).generation


def _outlived_deletion(group: str, partition: int, position: int) -> HandlerFailed:
    return HandlerFailed(
        f"group {group!r} was deleted, and its table still has position {position} in partition"
        f" {partition}, so the read model would get none of the earlier events. Call the consumer's"
        " `rebuild`. To keep the rows and continue, run"
        f" `allsource groups skip {group} {partition} {position}`",
        partition=partition,
        reason="deleted_group",
        last_position=position,
    )


async def _place_in(
    table: Table, group: str, partition: int, generation: int, begin: Callable[[], Awaitable[int]]
) -> tuple[int, bool]:
    """Claim the partition in the table too, and store the start if it has no position. Returns the
    position, and whether it had none."""
    known = await table.claim(group, partition, generation)
    if known is not None:
        return known, False
    await table.begin(group, partition, generation, start := await begin())
    return start, True


def attempt_at(claimed: Claim, group: str, position: int) -> Mark:
    """The mark that records an attempt at the events after `position`."""
    return Mark(attempts_mark(group), (position + 1) * ATTEMPTS_BASE + 1, claimed.generation)


def crashes_at(claimed: Claim, group: str, update: int, crashes: int) -> Mark:
    """The mark that tells a successor the number of crashes at the last recorded attempt. `update` counts
    the claim's updates of this mark, so that the mark moves forward when the number falls."""
    return Mark(crashes_mark(group), update * ATTEMPTS_BASE + min(crashes, _ENDED), claimed.generation)


def attempt_ended(attempt: Mark) -> Mark:
    """The mark that records that the attempt finished without a crash."""
    return attempt._replace(position=attempt.position // ATTEMPTS_BASE * ATTEMPTS_BASE + _ENDED)
