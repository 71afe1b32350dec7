"""Runs one append inside a transaction: lock the partition, decide, and write.

`model.appends.decision` decides, based on the state *after* the lock was taken. The writing statement
(`tables`) updates a stream only if it still has that version, so a manual change that bypasses the lock
raises `LostRace`.

The common append (one stream, and nothing else) saves a round trip. One statement takes the lock and
writes, and the decision is made afterwards from its result. A rejection rolls the write back.
A trigger refuses that statement if the stream or the event id is deleted. The next attempt then decides
first.

The search for a condition's match takes one bounded step under the lock. If that does not reach the tag's
end, the transaction is rolled back (`LongSearch`), and the search catches up without the lock.

A deletion is an append too. Its transaction also changes the rows that it concerns (`deleting`).
"""

import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import accumulate, groupby
from typing import Any
from uuid import UUID

from allsource.storage.model.answers import AppendResult
from allsource.storage.model.appends.append import (
    STREAMS_MAX,
    AppendRequest,
    accepts_later_time,
    deletion_in,
    may_change_timers,
)
from allsource.storage.model.appends.append_fields import is_plain
from allsource.storage.model.appends.append_results import result_of, result_of_retry
from allsource.storage.model.appends.conditions import Matched, Unfinished
from allsource.storage.model.appends.decision import (
    DuplicateIds,
    ExpectationFailed,
    decide,
    skipped_versions,
)
from allsource.storage.model.appends.kept_ids import keeps_ids
from allsource.storage.model.appends.receipts import SLOTS
from allsource.storage.model.chunks import CheckedEvents, Chunk, pack_events
from allsource.storage.model.deletion.deletions import Deletion, DeletionState, applied, mark_name
from allsource.storage.model.deletion.taken import Taken
from allsource.storage.model.entry import NewAppend, Part, Place, StoredAppend, filler, with_content
from allsource.storage.model.errors import EventIdConflict
from allsource.storage.model.events import Event
from allsource.storage.model.history import ORIGIN
from allsource.storage.model.labels import Match
from allsource.storage.model.log import MarkAt
from allsource.storage.model.partition import (
    ARCHIVE_MARKS,
    DELETIONS,
    GROUPS,
    KEPT_IDS_MARK,
    TIMER_MARKS,
    tag_of,
)
from allsource.storage.model.reads.pages import ReadTag
from allsource.storage.model.stream_names.groups import PARKED
from allsource.storage.model.timer_rules.timed_append import timed_streams, with_timers
from allsource.storage.model.timer_state.timer_records import COUNT_MARK, NOWHERE, StreamTimers
from allsource.storage.model.times import time_of_append
from allsource.storage.postgres import deleting, kept_ids, timers
from allsource.storage.postgres.failures import driver
from allsource.storage.postgres.restores import SAME_TABLES
from allsource.storage.postgres.searching import search
from allsource.storage.postgres.skipping import store_skipped
from allsource.storage.postgres.stored_errors import remove_from_links
from allsource.storage.postgres.tables import APPEND_AT_END, EVENT_COLUMNS, Recording, events_of, rows_of

# Naming a table makes the statement wait for a restore's commit before it compares the tables.
_LOOK = f"""
    SELECT * FROM lock_for_append($1, $2, $3, $4, $5)
    WHERE NOT EXISTS (SELECT FROM partitions WHERE false) AND {SAME_TABLES}
"""
_APPENDED = f"""
    SELECT {EVENT_COLUMNS}, labels FROM events
    WHERE partition_id = $1 AND append_position = $2 AND position BETWEEN $2 AND $2 + $3
    ORDER BY position
"""
_DELETED = """
    SELECT position, stream_id, first_version, event_count, uuid_send(first_id),
           coalesce(first_tag_number, 0), event_types
    FROM deleted_parts WHERE partition_id = $1 AND append_position = $2 AND position BETWEEN $2 AND $2 + $3
    ORDER BY position
"""
_REOPEN = "SET LOCAL allsource.reopens = on"
MARKS_WITHOUT_ROWS = (ARCHIVE_MARKS, TIMER_MARKS)
"""The prefixes of the marks that only a log needs."""


class LostRace(Exception):
    """Another writer changed a stream without the partition's lock, or just stored the same ids. Retry."""


class LongSearch(Exception):
    """One step did not finish a condition's search. Call `Appending.catch_up`, and run the append again."""


@dataclass(frozen=True, slots=True)
class LockedState:
    """The view of a partition that `model.appends.decision.decide` gets under the lock. There is no log, so
    a `Place` holds the append's position instead of a log index."""

    versions: Mapping[str, int]
    known: Place | None
    """The place of the oldest append that has one of the ids."""
    tags: Mapping[str, int]
    marks: Mapping[str, MarkAt | None]
    """The marks that were fetched, with None for one that was never set."""
    records: Mapping[str, deleting.Record] = field(default_factory=dict)
    """For the streams that are deleted, or that the append deletes from."""
    match: Matched | Unfinished | None = None
    """The result of a step of the condition's search."""
    timer_records: dict[str, tuple[StreamTimers, Place]] = field(default_factory=dict)
    unused_ids: set[bytes] = field(default_factory=set)
    """The ids to which `known` does not apply. Only a firing and an import tell them apart."""
    taken: tuple[Taken, ...] = ()
    """The events that the request deletes."""
    history_id: int = ORIGIN
    timer_bytes: int = 0
    """Always 0, because the records were read in advance."""

    def history(self) -> int:
        return self.history_id

    def timers(self, stream: str) -> tuple[StreamTimers, Place]:
        return self.timer_records.get(stream) or (StreamTimers(stream), NOWHERE)

    def may_have_timers(self, stream: str, names: Sequence[str]) -> bool:
        return stream in self.timer_records

    def place_of_append(self, first_event_id: bytes) -> Place | None:
        return None if first_event_id in self.unused_ids else self.known

    def has_expired(self, place: Place, unless_kept: bool = False) -> bool:
        return False  # `Appending` forgets an expired append, and decides again

    def head(self, stream: str) -> tuple[int, int]:
        return self.versions[stream], 0

    def deletion(self, stream: str) -> DeletionState:
        return self.records[stream].state

    def taken_by(self, command: Deletion, last: int, *, may_pause: bool) -> tuple[Taken, ...]:
        return self.taken

    def tag(self, tag: str) -> tuple[int, int]:
        return self.tags[tag], 0

    def mark(self, name: str) -> MarkAt | None:
        if name not in self.marks and not name.startswith(MARKS_WITHOUT_ROWS):
            raise AssertionError(f"the decision needs the mark {name!r}; add it to `_marks_to_fetch`")
        return self.marks.get(name)

    def first_match(self, tag: str, query: Sequence[Match], after: int) -> Matched | Unfinished | None:
        return self.match


@dataclass(slots=True)
class Appending:
    """A pending append. `checked` is the result of `check_append`."""

    partition: int
    request: AppendRequest
    checked: Sequence[CheckedEvents]
    clock_us: Callable[[], int]
    window_start_us: int = 0
    """The time at which the deduplication window begins."""
    decides_first: bool = False
    checked_to: int = 0
    """The tag number up to which no event matches the condition."""
    history: int = ORIGIN
    """The id of the schema's history."""
    server_us: int = 0
    """The server's time. A delay counts from it if this process's clock is behind."""
    checks_links: bool = True
    """Whether a deletion removes the errors of parked events. Retention does that once for each run."""

    async def run(self, connection: Any) -> AppendResult:
        """Run the append in the connection's open transaction. If it raises a rejection or `LostRace`, the
        caller must roll back."""
        parts = self.request.parts
        try:
            usual = is_plain(self.request) and not tag_of(parts[0].stream)
            usual = usual and not self.decides_first and not parts[0].stream.startswith((DELETIONS, GROUPS))
            if usual and (result := await self._write_then_decide(connection)):
                return result
            return await self._decide_then_write(connection)
        except driver().UniqueViolationError as error:
            self.decides_first = True
            raise LostRace from error

    async def catch_up(self, pool: Any) -> None:
        """Continue a `LongSearch` up to its last step."""
        while isinstance(await self._search(pool), Unfinished):
            pass

    async def _search(self, connection: Any) -> Matched | Unfinished | None:
        """One step of the condition's search, on a connection or a pool. It advances `checked_to`."""
        condition = self.request.condition
        assert condition is not None
        first = max(condition.after, self.checked_to) + 1
        read = ReadTag(tag_of(self.request.condition_streams()[0]), first, 1, query=condition.query)
        found = await search(connection, read)
        if found.events:
            return Matched(found.events[0].tag_number, 0)
        if not found.next_from:
            return None
        self.checked_to = found.next_from - 1
        return Unfinished(self.checked_to)

    async def _write_then_decide(self, connection: Any) -> AppendResult | None:
        """Returns None, and writes nothing, if the append looks like a retry or a conflict."""
        stream, expected, chunks = self.request.parts[0]
        before = await connection.fetchrow(
            APPEND_AT_END,
            self.partition,
            stream,
            expected if expected >= 0 else None,
            max(self.clock_us(), self.request.after_us + 1),
            self.checked[0].count,
            *zip(*rows_of(chunks), strict=True),
        )
        if before is None:
            return None
        position, version, timestamp_us = before
        decided = decide(self.request, self.checked, LockedState({stream: version}, None, {}, {}))
        if isinstance(decided, ExpectationFailed):
            raise decided.error
        assert isinstance(decided, NewAppend), "the unique index of ids accepted the append"
        return result_of(
            StoredAppend(self.partition, 0, position + 1, decided.append.parts, timestamp_us),
            duplicate=False,
        )

    async def _decide_then_write(self, connection: Any) -> AppendResult:
        command = deletion_in(self.request)
        log, position, newest_us = await self._lock_and_read(connection, command)
        condition = self.request.condition
        if (
            condition is not None
            and condition.after < log.tags[tag_of(self.request.condition_streams()[0])]
        ):
            log = replace(log, match=await self._search(connection))
        decision = decide(self.request, self.checked, log, may_skip=True)
        # `with_timers` can turn any decision into a write, so each needs a time.
        timestamp_us = self._time_us(newest_us, is_new=isinstance(decision, NewAppend))
        if may_change_timers(self.request):
            now_us = max(timestamp_us, self.server_us)
            decision = with_timers(self.request, decision, log, now_us, sys.maxsize)  # it has no entries
        match decision:
            case Unfinished():
                raise LongSearch
            case DuplicateIds(place, unmade):
                stored, content = await self._stored(connection, place.index, newest_us)
                is_deleted = bool(content) and not any(content)
                reused = [] if self.request.keeps_ids else [UUID(bytes=p.first_id) for p in self.checked]
                if is_deleted and await deleting.forget_append(
                    connection, self.partition, place.index, self.window_start_us, reused
                ):
                    return await self._decide_then_write(connection)
                answer = result_of_retry(self.request, stored, content, unmade)
                if isinstance(answer, EventIdConflict):
                    raise answer
                return answer
            case ExpectationFailed(error):
                raise error
            case NewAppend() as decided:
                if command is not None:
                    await self._delete(connection, command, log, timestamp_us)
                    position = await self._skip(connection, log, position, timestamp_us)
                elif log.records:
                    await connection.execute(_REOPEN)
                new = StoredAppend(self.partition, 0, position + 1, decided.append.parts, timestamp_us)
                await self._write(connection, decided, new.first_position, timestamp_us)
                if decided.append.timers:
                    await timers.store(connection, decided.append, timestamp_us, new.first_position)
                await self._remove_errors(connection, command, new)
                return result_of(new, duplicate=False)

    def _time_us(self, newest_us: int, *, is_new: bool) -> int:
        request, given_us = self.request, self.request.timestamp_us
        if given_us is not None and given_us < newest_us and accepts_later_time(request):
            return newest_us
        given_us = given_us if is_new or not request.parts else None
        return time_of_append(self.partition, given_us, newest_us, self.clock_us(), request.after_us)

    async def _skip(self, connection: Any, log: LockedState, position: int, timestamp_us: int) -> int:
        """Store the versions that a deletion skips, and return the partition's last position."""
        parts = self.request.remembered.parts if self.request.remembered else ()
        unused = await self._unused(connection, [part.first_id for part in parts])
        skipped = skipped_versions(self.request, replace(log, known=NOWHERE, unused_ids=unused))
        if not skipped:
            return position
        hollow = [each.append.parts[0] for each in skipped]
        firsts = accumulate((part.count for part in hollow[:-1]), initial=position + 1)
        if kept := [at for at, each in zip(firsts, skipped, strict=True) if keeps_ids(each.append.marks)]:
            await kept_ids.keep(connection, self.partition, kept)
        return await store_skipped(
            connection, self.partition, position, hollow, timestamp_us, self.clock_us()
        )

    async def _unused(self, connection: Any, ids: Sequence[bytes]) -> set[bytes]:
        look = partial(connection.fetchrow, _LOOK, self.partition, [])
        return {each for each in ids if (await look([UUID(bytes=each)], [], []))[3] is None}

    async def _remove_errors(self, connection: Any, command: Deletion | None, new: StoredAppend) -> None:
        if command is not None and self.checks_links:
            await remove_from_links(connection, self.partition, stream=command.stream)
        elif any(PARKED in part.types for part in new.parts):
            await remove_from_links(connection, self.partition, after=new.first_position - 1)

    async def _delete(
        self, connection: Any, command: Deletion, log: LockedState, timestamp_us: int
    ) -> None:
        before = log.records[command.stream]
        after = applied(command, before.state, abs(log.versions[command.stream]))
        assert isinstance(after, DeletionState), "`decide` accepted the command"
        change = deleting.Change(self.partition, command.stream, before, after)
        from_us = self.request.remembered.from_us if self.request.remembered else 0
        await deleting.remember(connection, change, command, max(timestamp_us, from_us))
        await deleting.apply(connection, [change])

    async def _lock_and_read(
        self, connection: Any, command: Deletion | None
    ) -> tuple[LockedState, int, int]:
        """Lock the partition, and return its state, last position and last timestamp."""
        streams = self.request.condition_streams() + ([command.stream] if command else [])
        ids = [UUID(bytes=part.first_id) for part in self.checked]
        tags = list({tag for stream in streams if "{" in stream and (tag := tag_of(stream))})
        streams += [check.stream for check in self.request.checks]
        streams += self.request.timer_streams()
        names = _marks_to_fetch(self.request, command)
        position, timestamp_us, versions, known, numbers, *marks = await connection.fetchrow(
            _LOOK, self.partition, streams, ids, tags, names
        )
        heads = dict(zip(streams, versions, strict=True))
        asked = [command.stream] if command else [name for name, version in heads.items() if version < 0]
        records = await deleting.records(connection, [(self.partition, s) for s in asked]) if asked else []
        log = LockedState(
            heads,
            None if known is None else Place(known, 0),
            dict(zip(tags, numbers, strict=True)) if tags else {},
            marks_in(names, *marks) if names else {},
            dict(zip(asked, records, strict=True)),
            history_id=self.history,
        )
        if command and command.deletes_events:
            log = replace(log, taken=await deleting.taken_by(connection, command))
        if command and command.is_timer_barrier and await timers.needs_barrier(connection, self.partition):
            log = replace(log, marks={**log.marks, COUNT_MARK: MarkAt(0, 0, position + 1, 0)})
        if may_change_timers(self.request) and (
            command is None or await timers.may_exist(connection, command)
        ):
            log.timer_records.update(await timers.records_of(connection.fetch, timed_streams(self.request)))
        if known is not None and self.request.firing is not None:
            log.unused_ids.update(await self._unused(connection, [each.bytes for each in ids]))
        return log, position, timestamp_us

    async def _write(self, connection: Any, new: NewAppend, position: int, timestamp_us: int) -> None:
        recording, parts, data = Recording(), self.request.parts, iter(new.data)
        recording.add(
            self.partition,
            [
                (part, [Chunk(head.count, head.raw_size, head.codec, next(data)) for head in part.chunks])
                for part in new.append.parts
            ],
            # Erased rows are blanked at once, so no reader looks into an archive.
            [mark for mark in new.append.marks if not mark.name.startswith(ARCHIVE_MARKS)],
            position,
            timestamp_us,
            expected=[part.expected if part.expected >= 0 else None for part in parts],
        )
        moved = await connection.fetchval(recording.statement, *recording.arguments())
        if moved != recording.moved_count:
            raise LostRace
        if keeps_ids(new.append.marks):
            await kept_ids.keep(connection, self.partition, [position])

    async def _stored(
        self, connection: Any, position: int, newest_us: int
    ) -> tuple[StoredAppend, list[tuple[Chunk, ...]]]:
        """The append at this position, and its content. A long one is cut off after more events than this
        request or a batch handler's append has. An append of marks alone has no content. Only events keep a
        timestamp, so an append without any gets `newest_us`, the partition's."""
        count = sum(part.count for part in self.checked)
        arguments = (self.partition, position, max(count, STREAMS_MAX))
        rows = await connection.fetch(_APPENDED, *arguments) if count else []
        deleted = await connection.fetch(_DELETED, *arguments) if count else []
        events = events_of(row[:-1] for row in rows)
        labels = {row["position"]: tuple(row["labels"]) for row in rows if row["labels"]}
        parts, content = _parts(position, events, deleted, labels)
        timestamp_us = events[0].timestamp_us if events else newest_us
        return StoredAppend(self.partition, 0, position, tuple(parts), timestamp_us), content


def _parts(
    position: int, events: Sequence[Event], deleted: Sequence[Any], labels: Mapping[int, tuple[str, ...]]
) -> tuple[list[Part], list[tuple[Chunk, ...]]]:
    """The parts of the append at a position, and their chunks. A part may have lost its first events or
    all of them, and a filler stands for what is forgotten. `labels` has the events' by position."""
    rebuilt: list[tuple[int, Part, tuple[Chunk, ...]]] = []
    kept = {event.position: event for event in events}
    for at, stream, version, count, first_id, number, types in deleted:
        part = Part(stream, version, count, first_id, number, tuple(dict.fromkeys(types or ())), ())
        rest = [kept.pop(other) for other in range(at, at + count) if other in kept]
        part = with_content(part, (), max([labels.get(event.position, ()) for event in rest], default=()))
        is_complete = bool(rest) and rest[-1].version == part.last_version  # `events` may be cut off
        rebuilt.append((at, part, pack_events(rest, compress=False) if is_complete else ()))
    runs = groupby(kept.values(), lambda e: (e.stream, e.position - e.version, labels.get(e.position, ())))
    for (_, _, own), group in runs:
        run = list(group)
        part = Part(run[0].stream, run[0].version, len(run), run[0].id, run[0].tag_number, (), ())
        rebuilt.append((run[0].position, with_content(part, (), own), pack_events(run, compress=False)))
    parts: list[Part] = []
    content: list[tuple[Chunk, ...]] = []
    for at, part, chunks in sorted(rebuilt, key=lambda other: other[0]):
        parts += [filler(at - position), part] if at > position else [part]
        content += [(), chunks] if at > position else [chunks]
        position = at + part.count
    return parts, content


def _marks_to_fetch(request: AppendRequest, command: Deletion | None) -> list[str]:
    """The names of the stored marks that the decision may ask for."""
    names = [mark.name for mark in request.marks]
    if (receipt := request.receipt) is not None:
        names += [receipt.ring_mark, *(name for slot in range(SLOTS) for name in receipt.marks(slot))]
    if request.keeps_ids:
        names.append(KEPT_IDS_MARK)
    if command is not None:
        names.append(mark_name(command.stream))
    return names


def has_delay(request: AppendRequest) -> bool:
    """Whether the append needs the server's time, because a timer counts from the present."""
    return request.timestamp_us is None and any(timer.is_delay for timer in request.timers)


def marks_in(
    names: Sequence[str], positions: Sequence[int], generations: Sequence[int], appends: Sequence[int]
) -> dict[str, MarkAt | None]:
    """The marks in a result of `lock_for_append`."""
    return {
        name: None if position is None else MarkAt(position, generation, append, 0)
        for name, position, generation, append in zip(names, positions, generations, appends, strict=True)
    }
