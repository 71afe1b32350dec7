"""Runs one append inside a transaction: lock the partition, decide, and write.

`storage.model.append` decides, based on the state *after* the lock was taken. The writing statement
(`tables`) updates a stream only if it still has that version, so a manual change that bypasses the lock
raises `LostRace`.

The common append (one stream, no tag, no marks) saves a round trip. One statement takes the lock and
writes, and the decision is made afterwards from its result. A rejection rolls the write back.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import Any
from uuid import UUID

from allsource.storage.model.answers import AppendResult
from allsource.storage.model.append import (
    STREAMS_MAX,
    AppendRequest,
    DuplicateIds,
    ExpectationFailed,
    decide,
    result_of,
    result_of_retry,
)
from allsource.storage.model.chunks import CheckedEvents, Chunk, pack_events
from allsource.storage.model.deletions import INTACT, DeletionState
from allsource.storage.model.entry import NewAppend, Part, Place, StoredAppend
from allsource.storage.model.errors import EventIdConflict
from allsource.storage.model.events import Event
from allsource.storage.model.log import MarkAt
from allsource.storage.model.partition import tag_of
from allsource.storage.postgres.driver import driver
from allsource.storage.postgres.tables import APPEND_AT_END, EVENT_COLUMNS, Recording, events_of, rows_of

_LOOK = "SELECT * FROM lock_for_append($1, $2, $3, $4, $5)"
_APPENDED = f"""
    SELECT {EVENT_COLUMNS} FROM events
    WHERE partition_id = $1 AND append_position = $2 AND position BETWEEN $2 AND $2 + $3
    ORDER BY position
"""


class LostRace(Exception):
    """Another writer changed a stream without the partition's lock, or just stored the same ids. Retry."""


@dataclass(frozen=True, slots=True)
class _Log:
    """The view of a partition that `model.append.decide` gets under the lock. There is no log, so a `Place`
    holds the append's position instead of a log index."""

    versions: Mapping[str, int]
    known: Place | None
    """The place of the oldest append that has one of the ids."""
    tags: Mapping[str, int]
    marks: Mapping[str, MarkAt]

    def place_of_append(self, first_event_id: bytes) -> Place | None:
        return self.known

    def head(self, stream: str) -> tuple[int, int]:
        return self.versions[stream], 0

    def deletion(self, stream: str) -> DeletionState:
        return INTACT

    def tag(self, tag: str) -> tuple[int, int]:
        return self.tags[tag], 0

    def mark(self, name: str) -> MarkAt | None:
        return self.marks.get(name)


@dataclass(frozen=True, slots=True)
class Appending:
    """A pending append. `checked` is the result of `check_append`."""

    partition: int
    request: AppendRequest
    checked: Sequence[CheckedEvents]
    clock_us: Callable[[], int]

    async def run(self, connection: Any) -> AppendResult:
        """Run the append in the connection's open transaction. If it raises a rejection or `LostRace`, the
        caller must roll back."""
        parts = self.request.parts
        try:
            usual = len(parts) == 1 and not self.request.marks and not tag_of(parts[0].stream)
            if usual and (result := await self._write_then_decide(connection)):
                return result
            return await self._decide_then_write(connection)
        except driver().UniqueViolationError as error:
            raise LostRace from error

    async def _write_then_decide(self, connection: Any) -> AppendResult | None:
        """Returns None, and writes nothing, if the append looks like a retry or a conflict."""
        stream, expected, chunks = self.request.parts[0]
        before = await connection.fetchrow(
            APPEND_AT_END,
            self.partition,
            stream,
            expected if expected >= 0 else None,
            self.clock_us(),
            self.checked[0].count,
            *zip(*rows_of(chunks), strict=True),
        )
        if before is None:
            return None
        position, version = before
        decided = decide(self.request, self.checked, _Log({stream: version}, None, {}, {}))
        if isinstance(decided, ExpectationFailed):
            raise decided.error
        assert isinstance(decided, NewAppend), "the unique index of ids accepted the append"
        return result_of(
            StoredAppend(self.partition, 0, position + 1, decided.append.parts), duplicate=False
        )

    async def _decide_then_write(self, connection: Any) -> AppendResult:
        log, position, timestamp_us = await self._look(connection)
        match decide(self.request, self.checked, log):
            case DuplicateIds(place):
                stored, content = await self._stored(connection, place.index)
                answer = result_of_retry(self.request, stored, content)
                if isinstance(answer, EventIdConflict):
                    raise answer
                return answer
            case ExpectationFailed(error):
                raise error
            case NewAppend() as decided:
                new = StoredAppend(self.partition, 0, position + 1, decided.append.parts)
                await self._write(connection, new, max(self.clock_us(), timestamp_us))
                return result_of(new, duplicate=False)

    async def _look(self, connection: Any) -> tuple[_Log, int, int]:
        """Lock the partition, and return its state, last position and last timestamp."""
        streams = [part.stream for part in self.request.parts]
        ids = [UUID(bytes=part.first_id) for part in self.checked]
        tags = list({tag for stream in streams if "{" in stream and (tag := tag_of(stream))})
        names = [mark.name for mark in self.request.marks]
        position, timestamp_us, versions, known, numbers, *marks = await connection.fetchrow(
            _LOOK, self.partition, streams, ids, tags, names
        )
        log = _Log(
            dict(zip(streams, versions, strict=True)),
            None if known is None else Place(known, 0),
            dict(zip(tags, numbers, strict=True)) if tags else {},
            _marks(names, *marks) if names else {},
        )
        return log, position, timestamp_us

    async def _write(self, connection: Any, new: StoredAppend, timestamp_us: int) -> None:
        recording, parts = Recording(), self.request.parts
        recording.add(
            self.partition,
            zip(new.parts, [part.chunks for part in parts], strict=True),
            self.request.marks,
            new.first_position,
            timestamp_us,
            expected=[part.expected if part.expected >= 0 else None for part in parts],
        )
        moved = await connection.fetchval(recording.statement, *recording.arguments())
        if moved != recording.moved_count:
            raise LostRace

    async def _stored(self, connection: Any, position: int) -> tuple[StoredAppend, list[tuple[Chunk, ...]]]:
        """The append at this position, and its content. A long one is cut off after more events than this
        request or a batch handler's append has. An append of marks alone has no content."""
        count = sum(part.count for part in self.checked)
        runs: list[list[Event]] = []
        if count:
            rows = await connection.fetch(_APPENDED, self.partition, position, max(count, STREAMS_MAX))
            runs = [list(run) for _, run in groupby(events_of(rows), lambda event: event.stream)]
        parts = [
            Part(run[0].stream, run[0].version, len(run), run[0].id, run[0].tag_number, (), ())
            for run in runs
        ]
        content = [pack_events(run, compress=False) for run in runs]
        return StoredAppend(self.partition, 0, position, tuple(parts)), content


def _marks(
    names: Sequence[str], positions: Sequence[int], generations: Sequence[int], appends: Sequence[int]
) -> dict[str, MarkAt]:
    """Those of the marks that were ever set."""
    return {
        name: MarkAt(position, generation, append, 0)
        for name, position, generation, append in zip(names, positions, generations, appends, strict=True)
        if position is not None
    }
