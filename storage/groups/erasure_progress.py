"""Works out whether a read model has dealt with the erasures up to a time, from what its group has stored.

A *read model* is here any consumer group that has a table, or asks for notices. The notices of erasures and
deletions count, and not those of truncations.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import aclosing, suppress
from typing import Literal, TypeAlias

from allsource.storage.groups.group_records import (
    DeadLetters,
    DiscardedEvent,
    GroupReader,
    ParkedEvent,
    read_definition,
    skipped_positions,
)
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.deletion.deletions import TYPES, record_of
from allsource.storage.model.errors import NotFound
from allsource.storage.model.partition import DELETIONS, deletions_stream
from allsource.storage.model.stream_names.group_filter import EVERYTHING, GroupFilter
from allsource.storage.model.stream_names.groups import (
    KEEPS_ERASED,
    mark_of_group,
    parked_stream,
    table_mark,
)

ErasureProgress: TypeAlias = Literal[
    "no_table", "unaware", "parked", "skipped", "behind", "discarded", "keeps", "clear"
]
"""`no_table`: the group is no read model. `unaware`: its members are of a release that gets no notices.
`parked`, `skipped`, `behind`: it has parked a notice, was moved past one, or has not reached one.
`discarded`: a user has discarded one. `keeps`: it has `on_erased="keep"`. `clear`: it has handled the
notices, or they do not concern it."""

_WORST_FIRST: tuple[ErasureProgress, ...] = ("unaware", "parked", "skipped", "behind", "discarded", "keeps")
_REMOVALS = (TYPES["erase"], TYPES["delete"])


async def erasure_progress(
    store: GroupReader, group: str, partition_count: int, partitions: Sequence[int], until_us: int
) -> ErasureProgress:
    """`partitions` are those that may have deletion records. Raises the errors of reads."""
    stored = (await read_definition(store, group)).filter
    kinds = await asyncio.gather(*[store.read_mark(each, table_mark(group)) for each in partitions])
    if not (any(kind.position for kind in kinds) or (stored and stored.notices)):
        return "no_table"

    async def progress_in(partition: int, kind: int) -> ErasureProgress:
        notices = _Notices(
            store, deletions_stream(partition, partition_count), stored or EVERYTHING, until_us
        )
        if stored and not stored.notices:
            return "unaware" if await notices.any_at(range(1, NUMBER_MAX)) else "clear"
        # The mark comes first, because it passes a notice only after the notice is parked.
        mark = await store.read_mark(partition, mark_of_group(group))
        letters = await DeadLetters.read(store, parked_stream(group, partition, partition_count))
        if await notices.any_parked(letters):
            return "parked"
        if kind == KEEPS_ERASED:
            return "keeps"
        if await notices.any_at(await skipped_positions(store, group, partition)):
            return "skipped"
        if await notices.any_at(range(mark.position + 1, NUMBER_MAX)):
            return "behind"
        has_discarded = any(map(_is_removal, letters.discarded.values()))
        return "discarded" if has_discarded else "clear"

    found = await asyncio.gather(*map(progress_in, partitions, [kind.position for kind in kinds]))
    return next((each for each in _WORST_FIRST if each in found), "clear")


def _is_removal(event: ParkedEvent | DiscardedEvent) -> bool:
    return event.stream.startswith(DELETIONS) and event.type in _REMOVALS


class _Notices:
    """The notices in one deletion stream up to a time, about the streams that pass a filter."""

    def __init__(self, store: GroupReader, records: str, wanted: GroupFilter, until_us: int) -> None:
        self._store, self._records, self._until_us = store, records, until_us
        self._prefixes = wanted.prefixes or wanted.prefix

    async def any_at(self, positions: range) -> bool:
        """Whether one has any of these positions. A later notice counts too, unless all the positions are
        later: scavenging removes a record that a later one supersedes (rule 114)."""
        if not positions:
            return False
        has_later = False
        with suppress(NotFound):
            records = self._store.stream(self._records, backward=True, types=_REMOVALS, page=100)
            async with aclosing(records):
                async for record in records:
                    is_covered = record.timestamp_us <= self._until_us
                    if record.position < positions.start:
                        return has_later and is_covered
                    command, state = record_of(record.data, record.metadata)
                    is_wanted = state.is_notice and command.stream.startswith(self._prefixes)
                    if is_wanted and record.position in positions:
                        if is_covered:
                            return True
                        has_later = True
        return has_later

    async def any_parked(self, letters: DeadLetters) -> bool:
        """Whether a notice is parked that is not known to be later."""
        versions = [each.version for each in letters.parked.values() if _is_removal(each)]
        if not versions:
            return False
        first = min(versions)
        page = await self._store.read_stream(self._records, from_version=first, limit=1, backward=True)
        return not any(each.version == first and each.timestamp_us > self._until_us for each in page.events)
