"""Finds the stored errors whose failures are resolved, so that scavenging can remove their text.

An error can quote anything that the handler has looked up, so the removal of its own event is not enough.
The decision uses only the group's records and marks. It therefore also covers deleted groups.
"""

from collections.abc import AsyncIterator, Awaitable, Callable

from allsource.storage.groups.group_records import StoredMark, apply_link, generation_of
from allsource.storage.model.deletion.stored_errors import StoredError, error_in
from allsource.storage.model.events import Event
from allsource.storage.model.stream_names.groups import (
    deleted_mark,
    failures_stream,
    group_owning,
    has_failures,
    mark_of_group,
    parked_stream,
    skip_mark,
)


class ResolvedErrors:
    """Searches the streams of groups. `read` yields all events of a stream, and none if it is missing."""

    def __init__(
        self,
        read: Callable[[str], AsyncIterator[Event]],
        read_mark: Callable[[int, str], Awaitable[StoredMark]],
        partitions: int,
    ) -> None:
        self._read, self._read_mark, self._partitions = read, read_mark, partitions
        self._marks: dict[tuple[int, str], StoredMark] = {}
        """Those of the current stream. They are read after its records, so they are never older."""

    async def versions_in(self, stream: str) -> list[int]:
        """The versions of the records that still have the error of a resolved failure, in order."""
        self._marks.clear()
        if stream == failures_stream(group_owning(stream)):
            return await self._in_failures(stream)
        return await (self._in_retries(stream) if has_failures(stream) else self._in_links(stream))

    async def _in_links(self, stream: str) -> list[int]:
        parked: dict[int, None] = {}
        errors: list[tuple[int, int]] = []
        parked_since: dict[int, int] = {}  # after a reset, the same position can be parked again
        async for link in self._read(stream):
            if stored := error_in(link.type, link.data):
                errors.append((link.version, stored.position))
                if stored.position not in parked:
                    parked_since[stored.position] = link.version
            apply_link(parked, link, None)
        return [
            version
            for version, position in errors
            if position not in parked or version < parked_since.get(position, 0)
        ]

    async def _in_failures(self, stream: str) -> list[int]:
        errors = [(each, error) async for each in self._read(stream) if (error := self._error_of(each))]
        return [
            record.version
            for record, stored in errors
            if await self._has_passed(record, stored) or await self._was_moved(record, stored.partition)
        ]

    async def _in_retries(self, stream: str) -> list[int]:
        """Only the newest record describes a retry in progress."""
        versions, newest = [], None
        async for newest in self._read(stream):
            if self._error_of(newest):
                versions.append(newest.version)
        if newest is not None and (stored := self._error_of(newest)):
            is_over = await self._was_moved(newest, newest.partition) or (
                await self._has_passed(newest, stored) and not await self._is_parked(newest, stored)
            )
            if not is_over:
                versions.pop()
        return versions

    def _error_of(self, record: Event) -> StoredError | None:
        stored = error_in(record.type, record.data)
        return stored if stored and stored.partition < self._partitions else None

    async def _mark(self, partition: int, name: str) -> StoredMark:
        if (partition, name) not in self._marks:
            self._marks[partition, name] = await self._read_mark(partition, name)
        return self._marks[partition, name]

    async def _has_passed(self, record: Event, stored: StoredError) -> bool:
        mark = await self._mark(stored.partition, mark_of_group(group_owning(record.stream)))
        return mark.position >= stored.position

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
        async for link in self._read(links):
            apply_link(parked, link, None)
        return stored.position in parked
