"""One transaction of a read model: it locks the positions, calls the handler, and moves the positions.

The lock comes first, so a member that has lost a partition calls no handler, and the successor of a frozen
member finds its transaction (`row_locks`). A row must be before the *first* event of its share: after a
commit with an unknown outcome, the next transaction can have other bounds.

From its second event on, a transaction locks rows in an order that no handler has chosen, so it can
deadlock with the application. PostgreSQL ends a transaction that is in a cycle when it has waited for
`deadlock_timeout`. This one gives way before: it begins calls for a quarter of that time at most, and waits
for a lock for a fifth.
"""

import asyncio
import json
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

from allsource.client.consuming.database_errors import LOCK_NOT_AVAILABLE, sqlstate_of
from allsource.client.consuming.options import BatchContext, Context, parts_of
from allsource.client.errors import PartitionLost
from allsource.client.read_models.open_transaction import CannotShare, OpenTransaction, ended_by_handler
from allsource.client.read_models.row_locks import (
    BOUNDS_WAITS,
    BRIEF_WAITS,
    OF_ALL_PARTITIONS,
    OF_PARTITION,
    YIELDS_TO_CLAIMS,
)
from allsource.client.read_models.settings_watch import Watch, watching
from allsource.client.read_models.tables import TABLE, TableRows
from allsource.storage.model.events import Event

CALLS_S = 0.25
"""A transaction begins no call of the handler later than this after its first. It shrinks with a
`deadlock_timeout` below one second."""

# Upserts, because they find their rows without a scan (`tables._ADVANCE`).
_LOCK = f"""
INSERT INTO {TABLE} AS known (name, partition, position, generation)
SELECT $1, CAST(value AS integer), -1, 0 FROM json_array_elements_text(CAST(CAST($2 AS text) AS json))
WHERE length(coalesce({{bound_waits}}, '')) >= 0
ON CONFLICT (name, partition) DO UPDATE SET position = known.position
RETURNING partition, generation, position, current_setting('role'), current_setting('search_path'),
{{advisory_lock}}"""
_MS = "1000 * extract(epoch FROM CAST(current_setting('{}') AS interval))"
_GIVE_WAY = f"""
SELECT CAST(deadlock AS integer),
set_config('lock_timeout', CAST(CAST(least(nullif(own, 0), ceil(deadlock / 5)) AS integer) AS text), true)
FROM (VALUES ({_MS.format("deadlock_timeout")}, {_MS.format("lock_timeout")})) AS ms (deadlock, own)"""
HAS_SLOW_WRITER = """
SELECT count(*) > 0 FROM pg_stat_activity
WHERE datname = current_database() AND backend_type = 'client backend' AND backend_xid IS NOT NULL
AND wait_event_type IS DISTINCT FROM 'Lock'
AND state_change < clock_timestamp() - CAST(current_setting('deadlock_timeout') AS interval) / 10
AND (
    WITH awaited AS (SELECT oid FROM pg_class WHERE relname = CAST($1 AS name) AND relkind = 'r')
    SELECT NOT EXISTS (SELECT FROM awaited)
    OR pid IN (SELECT pid FROM pg_locks JOIN awaited ON relation = oid WHERE mode <> 'AccessShareLock')
)"""
"""Whether a transaction that holds rows has been idle, or in one statement, for half of the wait before
giving way. The other side of a deadlock has just continued instead. Other roles' sessions may be hidden.
If the argument names a table, only the writers of that table count."""
_RESET = """
SELECT pg_catalog.current_setting('role'), pg_catalog.current_setting('search_path'),
pg_catalog.set_config('role', $1, true), pg_catalog.set_config('search_path', $2, true)"""
"""A handler may change both for its tenant. `_MOVE` would then fail, or find another table."""
_MOVE = f"""
INSERT INTO {TABLE} (name, partition, position, generation)
SELECT $1, CAST(key AS integer), CAST(value AS bigint), 0
FROM json_each_text(CAST(CAST($2 AS text) AS json))
ON CONFLICT (name, partition) DO UPDATE SET position = excluded.position"""
_SQLITE_LOCK = f"UPDATE {TABLE} SET position = position WHERE name = $1 AND partition = $2"
"""Any write locks the whole database."""
_SQLITE_MOVE = f"UPDATE {TABLE} SET position = $3 WHERE name = $1 AND partition = $2"
_READ = f"SELECT partition, generation, position FROM {TABLE} WHERE name = $1"

_Rows = dict[int, tuple[int, int]]
"""The generation and the position, by partition."""
CallHandler = Callable[[OpenTransaction, Event, Context], Awaitable[None]]


class Share(NamedTuple):
    """The events that one call of the member contributes."""

    events: list[Event]
    context: Context
    last_commit: tuple[int, int] | None
    """The partition and position that the table must have (`last_commit`)."""

    def context_after(self, count: int) -> Context:
        """The context of a call that had only the first events."""
        context, events = self.context, self.events[:count]
        if not isinstance(context, BatchContext):
            return context._replace(position=events[-1].position)
        ends = {event.partition: event.position for event in events}
        parts = {part.partition: part for part in context.parts if part.partition in ends}
        shorter = BatchContext(*parts[events[-1].partition]._replace(position=events[-1].position))
        shorter.parts = [part._replace(position=ends[number]) for number, part in parts.items()]
        return shorter

    def is_next(self, rows: _Rows, group_rows: _Rows) -> bool:
        """Whether its claims are valid, none of its events is handled, and no earlier commit is lost."""
        firsts = {event.partition: event.position for event in reversed(self.events)}
        for part in parts_of(self.context):
            generation, position = rows.get(part.partition, (0, 0))
            if part.partition in firsts and (
                generation != part.generation or position >= firsts[part.partition]
            ):
                return False
        return (last := self.last_commit) is None or group_rows.get(last[0], (0, -1))[1] >= last[1]


class Transaction:
    """Its shares all move rows of one name. After `run`, its attributes tell how far it has got."""

    def __init__(
        self,
        table: TableRows,
        shares: Sequence[Share],
        call: CallHandler,
        is_releasing: Callable[[int], bool],
        *,
        waits_briefly: bool,
    ) -> None:
        self._table, self._shares, self._call = table, shares, call
        self._is_releasing = is_releasing
        self._row, self._waits_briefly = shares[0].context.row, waits_briefly
        self._settings: Sequence[str] = ()
        """The role and the search path before the handler."""
        self.counts = [0] * len(shares)
        """For each share, how many calls of the handler have returned."""
        self.refused: list[int] = []
        """The shares that are not next."""
        self.calling: int | None = None
        """The share whose call has not returned."""
        self.has_begun = False
        """Whether it has called the handler."""
        self.gives_way = False
        """Whether it has shortened its waits for locks, because it has several events."""
        self.is_abandoned = False
        """Set it to end a transaction whose thread cannot be cancelled."""

    async def run(self) -> None:
        """Raises after a rollback, or if the outcome of the commit is unknown."""
        has_moved = False
        async with self._table.driver.open() as opened:
            await self._lock(opened)
            async with opened.guarded(is_sqlite=self._table.driver.is_sqlite):
                with watching() as watch:
                    await self._call_handler(opened, watch)
            await self._move(opened, watch)
            has_moved = True
        if not has_moved:  # the library has swallowed the exception, as psycopg does with its `Rollback`
            raise ended_by_handler()

    def gave_way_at(self, error: BaseException) -> Event | None:
        """The event whose shortened wait for a lock has caused this error of `run`, if any."""
        if self.gives_way and self.calling is not None and sqlstate_of(error) == LOCK_NOT_AVAILABLE:
            return self._shares[self.calling].events[self.counts[self.calling]]
        return None

    async def _lock(self, opened: OpenTransaction) -> None:
        table, context = self._table, self._shares[0].context
        partitions = sorted({part.partition for each in self._shares for part in parts_of(each.context)})
        if table.driver.is_sqlite:
            await opened.send((_SQLITE_LOCK, self._row, partitions[0]))
            rows = await _rows_of(opened, _READ, self._row)
        else:
            bound = YIELDS_TO_CLAIMS if table.claims else BOUNDS_WAITS
            lock = _LOCK.format(
                bound_waits=BRIEF_WAITS if self._waits_briefly else bound,
                advisory_lock=OF_ALL_PARTITIONS if isinstance(context, BatchContext) else OF_PARTITION,
            )
            locked = (await opened.send((lock, self._row, json.dumps(partitions)))).rows
            rows, self._settings = _by_partition(locked), locked[0][3:5]
        has_last_commits = self._row == context.group and all(
            each.last_commit is None or each.last_commit[0] in rows for each in self._shares
        )
        group_rows = rows if has_last_commits else await _rows_of(opened, _READ, context.group)
        self.refused = [at for at, each in enumerate(self._shares) if not each.is_next(rows, group_rows)]
        if self.refused:
            raise PartitionLost("the table has another position or generation than this member expects")

    async def _call_handler(self, opened: OpenTransaction, watch: Watch) -> None:
        self.has_begun, began, calls_s = True, time.monotonic(), CALLS_S
        calls = ((at, event) for at, share in enumerate(self._shares) for event in share.events)
        for number, (at, event) in enumerate(calls):
            if number == 1 and not self._table.driver.is_sqlite:
                deadlock_ms = (await opened.send((_GIVE_WAY,))).rows[0][0]
                self.gives_way, calls_s = True, CALLS_S * min(1, deadlock_ms / 1000)
                watch.must_end = False  # that statement was ours
            if number and time.monotonic() >= began + calls_s:
                return
            if self._is_releasing(event.partition):
                return
            self.calling, watch.has_earlier_events = at, number > 0
            with watch:
                await self._call(opened, event, self._shares[at].context)
            self.calling = None
            self.counts[at] += 1
            if self.is_abandoned:
                raise asyncio.CancelledError
            if watch.must_end:
                return

    async def _move(self, opened: OpenTransaction, watch: Watch) -> None:
        ends = {
            event.partition: event.position
            for share, count in zip(self._shares, self.counts, strict=True)
            for event in share.events[:count]
        }
        if not self._table.driver.is_sqlite:
            found = (await opened.send((_RESET, *self._settings))).rows[0][:2]
            if tuple(found) != tuple(self._settings) and not watch.must_end and sum(self.counts) > 1:
                raise CannotShare  # a function of the database has changed them, for an unknown event
            await opened.send((_MOVE, self._row, json.dumps(ends)))
            return
        for partition, position in ends.items():
            await opened.send((_SQLITE_MOVE, self._row, partition, position))


async def _rows_of(opened: OpenTransaction, *statement: object) -> _Rows:
    return _by_partition((await opened.send(statement)).rows)


def _by_partition(rows: Sequence[Sequence[int]]) -> _Rows:
    return {row[0]: (row[1], row[2]) for row in rows}
