"""Copies committed entries from a node's log to the query tables.

A log can hold entries that are never committed. `events`, `event_streams` and `marks` therefore follow the
stored commit index, with a short lag. Each transaction copies a range of several partitions and records its
progress in `partitions.log_index`. The node does not depend on this copy, so a failure, such as a manual
change or a lost server, is only counted and retried on a new connection.

No event stops the copy. If the server rejects a transaction because of a JSONB value, for example in an
index that a user added, the rows are stored with NULL in place of exactly the values that it rejects.

A deletion record takes effect in the transaction that copies it, and replaces the stream's earlier record
(`deleting`). The log may already be scavenged: its holes then belong to deletions that follow later.

A commit index decreases only to 0, when the partition is dropped (`Storage.drop`). A copy beyond the commit
index thus belongs to a dropped log, and is removed and rebuilt. If the new log has already grown past the
copy, copying simply continues, because committed entries are the same in every replica.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from typing import Any

from allsource.storage.model.deletion.deletions import record_in
from allsource.storage.model.entry import Entry, decode_entry
from allsource.storage.model.errors import Corrupt, Overloaded
from allsource.storage.model.partition import DELETIONS
from allsource.storage.postgres import deleting, log_tables, purging
from allsource.storage.postgres.failures import all_errors, driver
from allsource.storage.postgres.tables import Recording
from allsource.storage.postgres.target import Target

EVENTS_MAX = 1000
"""The approximate number of events per transaction."""
BYTES_MAX = 4 << 20
"""The approximate size of the events of a transaction and of a statement, uncompressed."""
RETRY_AFTER_S = 0.5
_REMOVE = (
    "DELETE FROM events WHERE partition_id = ANY ($1::integer[])",
    "DELETE FROM event_streams WHERE partition_id = ANY ($1::integer[])",
    "DELETE FROM marks WHERE partition_id = ANY ($1::integer[])",
    "UPDATE partitions SET last_position = 0, last_timestamp_us = 0, log_index = 0"
    " WHERE partition_id = ANY ($1::integer[])",
)
_SET_PAYLOAD, _SET_METADATA = (
    f"""
    UPDATE events SET {column} = try_jsonb({source}) WHERE ctid = (
        SELECT ctid FROM events WHERE partition_id = $1 AND position BETWEEN $2 AND $2
        ORDER BY position LIMIT 1)
    """
    for column, source in (("payload", "data"), ("metadata", "metadata_bytes"))
)
_VALUE_ERRORS = ("22", "23", "53200", "54", "XX000")
"""The SQLSTATEs that a value can cause: invalid data, a constraint, no memory, a limit, an allocation."""
_REJECTED = (
    "events.%s is NULL at position %d of partition %d, because the server rejects the value (SQLSTATE %s);"
    " check the indexes and constraints that you added"
)

_Deletions = dict[tuple[int, str], list[deleting.Record]]
"""The deletion records of each partition and stream, oldest first."""

_log = logging.getLogger("allsource.storage")


class Projection:
    """The copying task. It runs on the session's event loop; any thread can read `lag` and
    `failures`."""

    def __init__(
        self, target: Target, connect: Callable[[], Awaitable[Any]], log_ids: Mapping[int, int]
    ) -> None:
        """`log_ids` holds the current log id of each partition (`erasing`)."""
        self._target = target
        self._connect = connect
        self._log_ids = log_ids
        self._connection: Any = None
        self._commits: dict[int, int] = {}
        self._done: dict[int, int] = {}
        self._wake = asyncio.Event()
        self._idle = asyncio.Event()
        self.failures = 0
        """How often copying failed since the start."""

    @property
    def lag(self) -> int:
        """Log entries that are committed and not copied yet."""
        return sum(max(commit - self._done.get(p, 0), 0) for p, commit in list(self._commits.items()))

    def advance(self, commits: Mapping[int, int]) -> None:
        """Partitions' logs are durable and committed up to here."""
        if commits:
            self._commits.update(commits)
            self._idle.clear()
            self._wake.set()

    async def caught_up(self) -> None:
        """Return when everything that was committed is copied, or when that just failed."""
        await self._idle.wait()

    async def follow_commits(self) -> None:
        """Return when everything that is committed now is copied. Raises `Overloaded` if the copy makes no
        progress."""
        loop, wanted = asyncio.get_running_loop(), dict(self._commits)
        least, deadline = None, 0.0
        while True:
            done, commits = self._done, self._commits
            left = sum(max(0, min(index, commits[p]) - done.get(p, 0)) for p, index in wanted.items())
            left += sum(index > commits.get(p, index) for p, index in done.items())  # it was dropped
            if not left and self._connection is not None and done:
                return
            if least is None or left < least:
                least, deadline = left, loop.time() + purging.WAIT_TIMEOUT_S
            if loop.time() > deadline:
                raise Overloaded(
                    f"{self._target.description}: the copy to the table `events` is stuck, so that table"
                    " may still hold deleted events"
                )
            await asyncio.sleep(purging.POLL_S)

    async def run(self) -> None:
        """Copy until cancelled."""
        try:
            while True:
                try:
                    await self._copy_all()
                    self._idle.set()
                    await self._wake.wait()
                except all_errors():
                    self.failures += 1
                    self._idle.set()
                    await self._disconnect()
                    await asyncio.sleep(RETRY_AFTER_S)
        finally:
            await self._disconnect()

    async def _copy_all(self) -> None:
        if self._connection is None:
            self._connection = await self._connect()
            # Reread the progress: a COMMIT whose response was lost may have succeeded.
            rows = await self._connection.fetch("SELECT partition_id, log_index FROM partitions")
            self._done = dict(rows)
        self._wake.clear()
        while await self._copy_some():
            pass

    async def _copy_some(self) -> bool:
        """One transaction; False if there is nothing left to copy."""
        await self._remove_dropped()
        entries = await self._next_entries()
        if not entries:
            return False
        if await _rejection(self._write(entries, jsonb_apart=False)):
            await self._write(entries, jsonb_apart=True)
        self._done.update({entry.partition: entry.index for entry in entries})
        return True

    async def _write(self, entries: Sequence[Entry], *, jsonb_apart: bool) -> None:
        """Copy entries in one transaction. `jsonb_apart` stores each JSONB value in a statement of its own,
        and omits those that the server rejects. It also makes way for ids that are used again."""
        deletions = _deletions(entries)
        async with self._connection.transaction():
            before = await deleting.records(self._connection, list(deletions)) if deletions else []
            for recording in _recordings(entries):
                if jsonb_apart:  # the leader accepts an id again only after it has forgotten a deletion
                    await deleting.delete_first_ids(self._connection, list(recording.first_ids))
                values = recording.take_jsonb() if jsonb_apart else []
                moved = await self._connection.fetchval(recording.statement, *recording.arguments())
                if moved != recording.moved_count:
                    raise Corrupt(
                        "event_streams or marks were changed by hand: one is not where it was copied last"
                    )
                for partition, position, is_data in values:
                    if state := await _rejection(self._set_jsonb(partition, position, is_data)):
                        _log.warning(
                            _REJECTED, "payload" if is_data else "metadata", position, partition, state
                        )
            await self._delete(deletions, before)

    async def _delete(self, deletions: _Deletions, before: Sequence[deleting.Record]) -> None:
        changes, superseded = [], []
        for ((partition, stream), records), old in zip(deletions.items(), before, strict=True):
            archived = [each for record in records[:-1] for each in record.state.archived]
            changes.append(deleting.Change(partition, stream, old, records[-1].state.with_erased(archived)))
            superseded += [
                (partition, record.position)
                for record in (old, *records[:-1])
                if record.position and not record.state.archived
            ]
        await deleting.apply(self._connection, changes)
        await deleting.delete_at(self._connection, superseded)

    async def _set_jsonb(self, partition: int, position: int, is_data: bool) -> None:
        async with self._connection.transaction():  # a savepoint
            await self._connection.execute(_SET_PAYLOAD if is_data else _SET_METADATA, partition, position)

    async def _remove_dropped(self) -> None:
        dropped = [p for p, commit in self._commits.items() if commit < self._done.get(p, 0)]
        if dropped:
            async with self._connection.transaction():
                for statement in _REMOVE:
                    await self._connection.execute(statement, dropped)
            self._done.update(dict.fromkeys(dropped, 0))

    async def _next_entries(self) -> list[Entry]:
        """The entries for the next transaction, in the order of each log."""
        entries: list[Entry] = []
        events = size = 0
        for partition, commit in list(self._commits.items()):
            first = self._done.get(partition, 0) + 1
            if first > commit:
                continue
            rows = await log_tables.entries(
                self._connection, self._log_ids[partition], first, commit, BYTES_MAX
            )
            if not rows:
                raise Corrupt(f"partition {partition} has no entry {first}, which is committed")
            for index, record in rows:
                if index > commit:  # a gap, whose end the stored commit index soon reaches
                    break
                entry = decode_entry(record, whole=False)
                if (entry.partition, entry.index) != (partition, index):
                    raise Corrupt(f"partition {partition} has another entry in place of entry {index}")
                entries.append(entry)
                events += entry.count if entry.appends else 0
                size += sum([chunk.raw_size for part in entry.parts for chunk in part.chunks])
                if events >= EVENTS_MAX or size >= BYTES_MAX:
                    return entries
        return entries

    async def _disconnect(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.terminate()


async def _rejection(write: Awaitable[None]) -> str | None:
    """Run a write. Returns the SQLSTATE if a value may have caused it to fail, and raises other errors."""
    try:
        await write
    except driver().PostgresError as error:
        state: str = error.sqlstate or ""
        if not state.startswith(_VALUE_ERRORS):
            raise
        return state
    return None


def _deletions(entries: Sequence[Entry]) -> _Deletions:
    deletions: _Deletions = {}
    for entry in entries:
        for placed_part in entry.located_parts() if entry.needs_deletions else ():
            if placed_part.part.chunks and placed_part.part.stream.startswith(DELETIONS):
                command, state = record_in(entry.chunks(placed_part)[0])
                record = deleting.Record(placed_part.first_position, state)
                deletions.setdefault((entry.partition, command.stream), []).append(record)
    return deletions


def _recordings(entries: Sequence[Entry]) -> Iterator[Recording]:
    """The statements that copy these entries. One entry can need several: compressed, it can hold more than
    the 1 GB that a statement can carry."""
    recording = Recording()
    for entry in entries:
        partition, timestamp_us, position = entry.partition, entry.timestamp_us, entry.first_position
        placed_parts = iter(entry.located_parts())
        for append in entry.appends:
            parts, ids = append.parts, recording.first_ids
            if recording.size >= BYTES_MAX or any((partition, part.first_id) in ids for part in parts):
                yield recording
                recording = Recording()
            content = [
                (part, entry.chunks(place)) for part, place in zip(parts, placed_parts, strict=False)
            ]
            recording.add(partition, content, append.marks, position, timestamp_us)
            position += sum([part.count for part in parts])
        recording.end(partition, entry.next_position - 1, timestamp_us, entry.index)
    yield recording
