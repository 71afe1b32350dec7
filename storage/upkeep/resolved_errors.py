"""Finds the stored errors whose failures are resolved, so that scavenging can remove their text.

An error can quote anything that the handler has looked up, so the removal of its own event is not enough.
The decision uses only the group's records and marks. It therefore also covers deleted groups.
"""

from collections.abc import AsyncIterator, Collection
from contextlib import suppress
from time import monotonic

from allsource.storage.engine import Engine, events, mark
from allsource.storage.groups.group_records import StoredMark, apply_link, generation_of
from allsource.storage.model.deletion.stored_errors import StoredError, error_in
from allsource.storage.model.errors import NotFound
from allsource.storage.model.events import Event
from allsource.storage.model.reads.pages import ReadStream
from allsource.storage.model.stream_names.groups import (
    deleted_mark,
    failures_stream,
    group_of_stream,
    group_owning,
    has_failures,
    mark_of_group,
    parked_stream,
    skip_mark,
)
from allsource.storage.upkeep.holders import streams_of_groups

EVERY_S = 600.0
"""How often a store with deletions searches in the background."""
RECORDS_AT_ONCE = 200


async def records_in(engine: Engine, stream: str, first: int = 1) -> AsyncIterator[Event]:
    """The events of a group's stream from this version on, and none if it is missing."""
    with suppress(NotFound):
        async for record in events(engine, ReadStream(stream, first, RECORDS_AT_ONCE)):
            yield record


class ResolvedErrors:
    """The searches of one process."""

    def __init__(self) -> None:
        self._searched_s = monotonic()

    def take_turn(self, has_deletions: bool, *, is_thorough: bool) -> bool:
        """Whether to search now. The next background search is due `EVERY_S` after that."""
        if is_due := is_thorough or (has_deletions and monotonic() >= self._searched_s + EVERY_S):
            self._searched_s = monotonic()
        return is_due

    async def search(
        self, engine: Engine, only: Collection[int] | None = None
    ) -> AsyncIterator[list[Event]]:
        """Yield the records of each stream that has any with the error of a resolved failure, in order."""
        for stream in await streams_of_groups(engine, only):
            if not group_of_stream(stream) and (records := await _Search(engine).in_stream(stream)):
                yield records


class _Search:
    """The search of one stream."""

    def __init__(self, engine: Engine) -> None:
        self._engine, self._partitions = engine, engine.partition_count
        self._marks: dict[tuple[int, str], StoredMark] = {}
        """They are read after the stream's records, so they are never older."""

    async def in_stream(self, stream: str) -> list[Event]:
        if stream == failures_stream(group_owning(stream)):
            return await self._in_failures(stream)
        return await (self._in_retries(stream) if has_failures(stream) else self._in_links(stream))

    async def _in_links(self, stream: str) -> list[Event]:
        parked: dict[int, None] = {}
        errors: list[tuple[Event, int]] = []
        parked_since: dict[int, int] = {}  # after a reset, the same position can be parked again
        async for link in records_in(self._engine, stream):
            if stored := error_in(link.type, link.data):
                errors.append((link, stored.position))
                if stored.position not in parked:
                    parked_since[stored.position] = link.version
            apply_link(parked, link, None)
        return [
            link
            for link, position in errors
            if position not in parked or link.version < parked_since.get(position, 0)
        ]

    async def _in_failures(self, stream: str) -> list[Event]:
        errors = [
            (each, error)
            async for each in records_in(self._engine, stream)
            if (error := self._error_of(each))
        ]
        return [
            record
            for record, stored in errors
            if await self._has_passed(record, stored) or await self._was_moved(record, stored.partition)
        ]

    async def _in_retries(self, stream: str) -> list[Event]:
        """Only the newest record describes a retry in progress."""
        records, newest = [], None
        async for newest in records_in(self._engine, stream):
            if self._error_of(newest):
                records.append(newest)
        if newest is not None and (stored := self._error_of(newest)):
            is_over = await self._was_moved(newest, newest.partition) or (
                await self._has_passed(newest, stored) and not await self._is_parked(newest, stored)
            )
            if not is_over:
                records.pop()
        return records

    def _error_of(self, record: Event) -> StoredError | None:
        stored = error_in(record.type, record.data)
        return stored if stored and stored.partition < self._partitions else None

    async def _mark(self, partition: int, name: str) -> StoredMark:
        if (partition, name) not in self._marks:
            self._marks[partition, name] = await mark(self._engine, partition, name)
        return self._marks[partition, name]

    async def _has_passed(self, record: Event, stored: StoredError) -> bool:
        reached = await self._mark(stored.partition, mark_of_group(group_owning(record.stream)))
        return reached.position >= stored.position

    async def _was_moved(self, record: Event, partition: int) -> bool:
        """Whether a skip, a reset, a rebuild or a deletion has ended the record's claim of a partition."""
        group, generation = group_owning(record.stream), generation_of(record)
        if generation < (await self._mark(partition, skip_mark(group))).generation:
            return True
        # A failure that is stored just after the deletion has the generation of the deletion.
        return 0 < generation <= (await self._mark(partition, deleted_mark(group))).position

    async def _is_parked(self, record: Event, stored: StoredError) -> bool:
        """A replay retries an event that the group's position has passed."""
        parked: dict[int, None] = {}
        links = parked_stream(group_owning(record.stream), stored.partition, self._partitions)
        async for link in records_in(self._engine, links):
            apply_link(parked, link, None)
        return stored.position in parked
