"""Works out whether a read model has dealt with the erasures up to a time, from what its group has stored.

A *read model* is here any consumer group that has a table, or asks for notices. The notices of erasures and
deletions count, and not those of truncations.
"""

import asyncio
from collections.abc import Sequence
from contextlib import aclosing, suppress
from typing import Literal

from allsource.storage.groups.group_records import (
    DeadLetters,
    DiscardedEvent,
    GroupReader,
    ParkedEvent,
    StoredMark,
    read_definition,
    skipped_positions,
)
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.deletion.deletions import TYPES, record_of
from allsource.storage.model.deletion.erasure_scope import ErasureScope
from allsource.storage.model.errors import AccessDenied, NotFound
from allsource.storage.model.events import Event
from allsource.storage.model.partition import DELETIONS, deletions_stream
from allsource.storage.model.stream_names.group_filter import (
    EVERYTHING,
    GroupFilter,
    Narrowing,
    definition_in,
)
from allsource.storage.model.stream_names.groups import (
    CREATED,
    DELETED,
    HAS_TABLE,
    KEEPS_ERASED,
    READS_NOTICES,
    mark_of_group,
    parked_stream,
    stream_of_group,
    table_mark,
)

type ErasureProgress = Literal[
    "no_table", "narrowed", "unaware", "parked", "skipped", "behind", "discarded", "keeps", "clear"
]
"""`no_table`: the group is no read model. `unaware`: a member has passed over a notice without reading it.
`narrowed`: its prefix no longer covers the stream of a notice.
`parked`, `skipped`, `behind`: it has parked a notice, was moved past one, or has not reached one.
`discarded`: a user has discarded one. `keeps`: it has `on_erased="keep"`. `clear`: it has handled the
notices, or they do not concern it."""

_WORST_FIRST: tuple[ErasureProgress, ...] = (
    "narrowed",
    "unaware",
    "parked",
    "skipped",
    "behind",
    "discarded",
    "keeps",
)
_REMOVALS = (TYPES["erase"], TYPES["delete"])


async def erasure_progress(
    store: GroupReader,
    group: str,
    partition_count: int,
    partitions: Sequence[int],
    until_us: int,
    scope: ErasureScope | None = None,
) -> ErasureProgress:
    """`partitions` are those that may have deletion records. With a `scope`, only the notices about its
    streams count. Raises the errors of reads."""
    definition = await read_definition(store, group)
    stored = definition.filter
    kinds = await asyncio.gather(*[store.read_mark(each, table_mark(group)) for each in partitions])
    if not (any(kind.position for kind in kinds) or (stored and stored.notices)):
        return "no_table"
    wanted = stored or EVERYTHING
    ignored_until_us = await _asked_since_us(store, group) if stored and stored.notices else NUMBER_MAX

    async def in_one_claim(partition: int, kind: StoredMark) -> ErasureProgress:
        """A claim between the reads may be one that passes over notices."""
        while True:
            progress = await progress_in(partition, kind.position)
            before, kind = kind, await store.read_mark(partition, table_mark(group))
            if (kind.position, kind.generation) == (before.position, before.generation):
                return progress

    async def progress_in(partition: int, kind: int) -> ErasureProgress:
        records = deletions_stream(partition, partition_count)
        notices = _Notices(store, records, wanted, until_us, scope)
        # The mark comes first, because it passes a notice only after the notice is parked.
        mark = await store.read_mark(partition, mark_of_group(group))
        letters = await DeadLetters.read(store, parked_stream(group, partition, partition_count))
        if await notices.any_parked(letters):
            return "parked"
        if kind == KEEPS_ERASED:
            return "keeps"
        if await notices.any_left_out(definition.narrowings, partition):
            return "narrowed"
        if kind == HAS_TABLE and await notices.any_erasure(range(1, mark.position + 1), ignored_until_us):
            return "unaware"
        if await notices.any_at(await skipped_positions(store, group, partition)):
            return "skipped"
        if await notices.any_at(range(mark.position + 1, NUMBER_MAX)):
            return "behind"
        has_discarded = any(map(_is_removal, letters.discarded.values()))
        return "discarded" if has_discarded else "clear"

    found = await asyncio.gather(*map(in_one_claim, partitions, kinds, strict=False))
    return next((each for each in _WORST_FIRST if each in found), "clear")


async def last_filter(store: GroupReader, group: str) -> GroupFilter | None:
    """The newest filter that the group has stored, even if it was reset since."""
    with suppress(NotFound):
        definitions = store.stream(stream_of_group(group), backward=True, types=[CREATED])
        async with aclosing(definitions):
            async for event in definitions:
                if (stored := definition_in([event]).filter) is not None:
                    return stored
    return None


async def _asked_since_us(store: GroupReader, group: str) -> int:
    """When `notices` was added to the group's filter; 0 if it has always had it."""
    since_us = NUMBER_MAX
    definitions = store.stream(stream_of_group(group), backward=True, types=[CREATED, DELETED])
    async with aclosing(definitions):
        async for event in definitions:
            if event.type == DELETED:
                break
            if (stored := definition_in([event]).filter) is not None:
                if not stored.notices:
                    return since_us
                since_us = event.timestamp_us
    return 0


async def gets_erasures(store: GroupReader, group: str, partition: int) -> bool:
    """Whether the group needs the notices of erasures for its table, whatever its stored filter says."""
    return (await store.read_mark(partition, table_mark(group))).position in (HAS_TABLE, READS_NOTICES)


async def awaits_erasure(
    store: GroupReader,
    group: str,
    wanted: GroupFilter | None,
    partition: int,
    partition_count: int,
    positions: range,
) -> bool:
    """Whether the group's table may need a notice at these positions. The lag does not count it."""
    if not (positions and await gets_erasures(store, group, partition)):
        return False
    with suppress(AccessDenied):
        records = deletions_stream(partition, partition_count)
        return bool(await erasures_at(store, records, wanted or EVERYTHING, positions))
    return True


async def erasures_at(
    store: GroupReader, records: str, wanted: GroupFilter, positions: range
) -> list[Event]:
    """The notices of erasures at these positions about the filter's streams, in order. `records` is the
    partition's deletion stream, which the role `read` allows to read only backward and without `types`."""
    found: list[Event] = []
    with suppress(NotFound):
        async with aclosing(store.stream(records, backward=True)) as newest_first:
            async for record in newest_first:
                if record.position < positions.start:
                    break
                if record.position in positions and record.type == TYPES["erase"]:
                    found += [record] if _is_notice_for(wanted, record) else []
    return found[::-1]


def _is_notice_for(wanted: GroupFilter, record: Event) -> bool:
    command, state = record_of(record.data, record.metadata)
    return state.is_notice and command.stream.startswith(wanted.prefixes or wanted.prefix)


def _is_removal(event: ParkedEvent | DiscardedEvent) -> bool:
    return event.stream.startswith(DELETIONS) and event.type in _REMOVALS


class _Notices:
    """The notices in one deletion stream up to a time, about the streams that pass a filter."""

    def __init__(
        self,
        store: GroupReader,
        records: str,
        wanted: GroupFilter,
        until_us: int,
        scope: ErasureScope | None,
    ) -> None:
        self._store, self._records, self._until_us = store, records, until_us
        self._wanted, self._scope = wanted, scope

    def is_within(self, record: Event) -> bool:
        """Whether the record is about a stream within the scope."""
        return self._scope is None or self._scope.covers(record_of(record.data, record.metadata)[0].stream)

    async def any_erasure(self, positions: range, until_us: int) -> bool:
        """Whether an erasure up to this time has one of the positions."""
        passed = await erasures_at(self._store, self._records, self._wanted, positions) if until_us else []
        return any(notice.timestamp_us <= until_us and self.is_within(notice) for notice in passed)

    async def any_left_out(self, narrowings: Sequence[Narrowing], partition: int) -> bool:
        """Whether an erasure concerns a stream that a read model had stopped following by then."""
        for each in narrowings:
            kept, had = (
                GroupFilter(one.prefix, prefixes=one.prefixes) for one in (each.narrower, each.wider)
            )
            if not kept.covers(had):
                later = range(each.position_in(partition) + 1, NUMBER_MAX)
                for notice in await erasures_at(self._store, self._records, had, later):
                    is_covered = notice.timestamp_us <= self._until_us and self.is_within(notice)
                    if is_covered and not _is_notice_for(kept, notice):
                        return True
        return False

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
                    if (
                        record.position in positions
                        and _is_notice_for(self._wanted, record)
                        and self.is_within(record)
                    ):
                        if is_covered:
                            return True
                        has_later = True
        return has_later

    async def any_parked(self, letters: DeadLetters) -> bool:
        """Whether a notice is parked that is not known to be later, or outside the scope."""
        for version in sorted(each.version for each in letters.parked.values() if _is_removal(each)):
            page = await self._store.read_stream(
                self._records, from_version=version, limit=1, backward=True
            )
            record = next((each for each in page.events if each.version == version), None)
            if record is None or record.timestamp_us > self._until_us or self.is_within(record):
                return record is None or record.timestamp_us <= self._until_us
        return False
