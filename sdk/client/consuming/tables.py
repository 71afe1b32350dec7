"""Exactly-once effects in the user's database, by storing the group's position beside them.

A handler changes its tables and calls `advance` in one transaction. A member that has lost the partition,
or that sees an event for the second time, gets `PartitionLost`, which rolls the transaction back. So each
event takes effect exactly once, whichever process fails.

A row also stores the lineage of its partition (`model.history`), so a position among events that a restore
has lost is refused instead of skipping their successors.

::

    db = sqlite3.connect("totals.db")
    table = SqliteTable(db)

    @client.consumer("totals", types=["OrderPaid"], table=table)
    async def total(event: Event, context: Context) -> None:
        with db:                                         # the transaction: no await within it
            db.execute("update totals set sum = sum + ?", [event.json()["amount"]])
            table.advance(context)
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable, Sequence
from contextlib import nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol, TypeVar, runtime_checkable

from allsource.client.consuming.log import LOG
from allsource.client.consuming.options import (
    Backoff,
    BatchContext,
    Context,
    ParkingTable,
    ReplayContext,
    Table,
)
from allsource.client.consuming.retry import RetryAbandoned, pause
from allsource.client.consuming.retry_reports import Report, RetryReports
from allsource.client.errors import HandlerFailed, PartitionLost
from allsource.storage.model.errors import AllsourceError, HistoryChanged, InvalidRequest, StorageFault
from allsource.storage.model.history import Lineage, common_end, founding_of, lineage_of, pairs_of

if TYPE_CHECKING:
    import sqlite3

TABLE = "allsource_marks"
STATEMENT_TIMEOUT_S = 30.0
"""How long a `PostgresTable` waits for one of its own statements."""
_T = TypeVar("_T")

_LINEAGE_COLUMN = "lineage text"
"""JSON, or NULL if an earlier release wrote the row. An older table gets the column at its first claim."""
_CREATE = f"""
CREATE TABLE IF NOT EXISTS {TABLE} (
    name text NOT NULL, partition integer NOT NULL, position bigint NOT NULL, generation bigint NOT NULL,
    {_LINEAGE_COLUMN}, PRIMARY KEY (name, partition)
)"""
_UNKNOWN = -1
"""The position of a claimed partition whose start is not known yet."""

Run = Callable[..., Awaitable[Any]]
"""Calls the named method of an asyncpg connection with a query and its arguments."""

_EXISTS_NOW = ("23505", "42P07", "42710")
"""The SQLSTATEs of a lost race: a duplicate key in the catalog, a duplicate table, a duplicate type."""
_NOT_PERMITTED = ("42501", "3F000")
"""The SQLSTATEs of a missing privilege, and of a search path without a usable schema."""


def replay_row(group: str) -> str:
    """The `name` of the rows that record a group's replays. No group has a slash in its name."""
    return f"{group}/replay"


def _row_of(context: Context) -> str:
    return replay_row(context.group) if isinstance(context, ReplayContext) else context.group


def _parts_of(context: Context) -> Sequence[Context]:
    return context.parts if isinstance(context, BatchContext) else (context,)


@runtime_checkable
class LineageTable(Protocol):
    """What a `Table` may offer in addition, so that a consumer notices a restore."""

    async def lineage(self, group: str, partition: int) -> str | None:
        """What `set_lineage` stored last for a claimed partition; None if nothing."""
        ...

    async def set_lineage(self, group: str, partition: int, generation: int, lineage: str) -> None:
        """Store a text beside the position, unless somebody has a higher generation."""
        ...


@runtime_checkable
class RowsTable(Protocol):
    """What a `Table` may offer in addition, so that its parked events survive a restore."""

    async def rows(self, prefix: str, partition: int) -> dict[str, int]:
        """The positions of the partition's rows whose names begin with `prefix`, by name."""
        ...

    async def put_row(self, group: str, partition: int, generation: int, name: str, position: int) -> None:
        """Create or update the row `name`. Raises `PartitionLost` if a higher generation has claimed the
        group's partition."""
        ...


class RetryingTable:
    """Retries a table's calls with the handler's backoff. Raises `HandlerFailed` after the last attempt,
    and `RetryAbandoned` if the partition is being released."""

    def __init__(
        self, table: Table, retry: Backoff, given_up: asyncio.Event, lineage: Lineage, reports: RetryReports
    ) -> None:
        """`lineage`: of the partition that will be claimed."""
        self._table = table
        self._lineage = lineage
        self._reports = reports
        self._retry = retry
        self._given_up = given_up

    async def claim(self, group: str, partition: int, generation: int) -> int | None:
        """See `Table`. Raises `HandlerFailed` if the position is among events that were lost."""
        table = self._table
        position = await self.fence(group, partition, generation)
        if isinstance(table, LineageTable):
            await self._with_retries(
                lambda: self._check_history(table, group, partition, generation, position), group, partition
            )
        return position

    async def fence(self, name: str, partition: int, generation: int) -> int | None:
        """Claim a row without checking its history."""
        self._reports.generation = generation
        return await self._with_retries(
            lambda: self._table.claim(name, partition, generation), name, partition
        )

    async def position(self, name: str, partition: int) -> int:
        """See `ParkingTable`."""
        table = self._table
        assert isinstance(table, ParkingTable)
        return await self._with_retries(lambda: table.position(name, partition), name, partition)

    async def rows(self, prefix: str, partition: int) -> dict[str, int]:
        """See `RowsTable`. Any other table has none."""
        table = self._table
        if not isinstance(table, RowsTable):
            return {}
        return await self._with_retries(lambda: table.rows(prefix, partition), prefix, partition)

    async def put_row(self, group: str, partition: int, generation: int, name: str, position: int) -> None:
        """See `RowsTable`. Any other table stores nothing."""
        table = self._table
        if isinstance(table, RowsTable):
            put = partial(table.put_row, group, partition, generation, name, position)
            await self._with_retries(put, group, partition)

    async def _check_history(
        self, table: LineageTable, group: str, partition: int, generation: int, position: int | None
    ) -> None:
        """Check the row's position against the partition's lineage, which the row has from then on."""
        stored, current = await table.lineage(group, partition), json.dumps(pairs_of(self._lineage))
        if stored == current:
            return
        seen = lineage_of(json.loads(stored)) if stored else founding_of(self._lineage)
        if position and (end := common_end(seen, position, self._lineage)) != position:
            raise _history_changed(group, partition, position, end)
        try:
            await table.set_lineage(group, partition, generation, current)
        except HandlerFailed:  # the role may not add the column
            if self._lineage:
                raise

    async def begin(self, group: str, partition: int, generation: int, position: int) -> None:
        """See `Table`."""
        await self._with_retries(
            lambda: self._table.begin(group, partition, generation, position), group, partition
        )

    async def _with_retries(self, call: Callable[[], Awaitable[_T]], group: str, partition: int) -> _T:
        with self._reports.retrying() as report:
            return await self._repeat(call, group, partition, report)

    async def _repeat(
        self, call: Callable[[], Awaitable[_T]], group: str, partition: int, report: Report
    ) -> _T:
        attempt = 1
        while True:
            try:
                return await call()
            except AllsourceError:
                raise
            except Exception as error:  # whatever the database's library raises
                why = f"group {group!r}: the table failed in partition {partition}: {error!r}"
                if self._given_up.is_set():
                    raise RetryAbandoned from error
                if attempt >= self._retry.attempts:
                    raise HandlerFailed(why, partition=partition) from error
                LOG.get().warning("%s (attempt %d)", why, attempt)
                report(f"the member waits for its database: {error!r}", attempt)
            await pause(self._retry.wait_s(attempt), self._given_up)
            attempt += 1


class _Advances:
    """Remembers each partition's last context, to detect a handler that calls `advance` twice. The database
    would treat the second call as a redelivery, and the event would be retried forever."""

    def __init__(self) -> None:
        self._last: dict[tuple[str, int], Context] = {}

    def check(self, context: Context, *, is_done: bool) -> None:
        """`is_done`: whether the database accepted the update. If not, raises `PartitionLost`, or
        `InvalidRequest` if the handler called `advance` twice."""
        place = context.group, context.partition
        if is_done:
            self._last[place] = context
        elif self._last.get(place) is context:
            raise InvalidRequest(
                f"group {context.group!r}: the handler has called `advance` before: call it once, in one "
                "transaction with all effects"
            )
        else:
            raise PartitionLost(
                f"position {context.position} of partition {context.partition} is handled already, or "
                f"another member of {context.group!r} has claimed it: roll this transaction back"
            )


class SqliteTable:
    """A table in SQLite, on the handlers' connection. Their transactions must not contain an `await`."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._connection = connection
        self._advances = _Advances()
        with connection:
            connection.execute(_CREATE)

    async def claim(self, group: str, partition: int, generation: int) -> int | None:
        """See `Table`."""
        with self._connection as connection:  # no upsert or RETURNING, which older SQLite versions lack
            connection.execute(_SQLITE_ADD, (group, partition, _UNKNOWN, generation - 1))
            if connection.execute(_SQLITE_FENCE, (generation, group, partition, generation)).rowcount != 1:
                raise _claimed_since(group, partition, self._row(group, partition)["generation"])
            return _position_of(self._row(group, partition)["position"])

    async def position(self, group: str, partition: int) -> int:
        """See `ParkingTable`."""
        return int(self._row(group, partition).get("position") or 0)

    async def begin(self, group: str, partition: int, generation: int, position: int) -> None:
        """See `Table`."""
        with self._connection as connection:
            done = connection.execute(
                _BEGIN.format("?", "?", "?", "?"), (position, group, partition, generation)
            )
            if done.rowcount != 1:
                raise _claimed_since(group, partition)

    async def lineage(self, group: str, partition: int) -> str | None:
        """See `LineageTable`."""
        stored: str | None = self._row(group, partition).get("lineage")
        return stored

    async def set_lineage(self, group: str, partition: int, generation: int, lineage: str) -> None:
        """See `LineageTable`."""
        with self._connection as connection:
            if "lineage" not in self._row(group, partition):
                add_column_in_sqlite(connection, TABLE, _LINEAGE_COLUMN)
            connection.execute(_SET_LINEAGE.format(*"????"), (lineage, group, partition, generation))

    async def rows(self, prefix: str, partition: int) -> dict[str, int]:
        """See `RowsTable`."""
        cursor = self._connection.execute(_ROWS.format(*"???"), (partition, len(prefix), prefix))
        return {row[0]: row[1] for row in cursor}

    async def put_row(self, group: str, partition: int, generation: int, name: str, position: int) -> None:
        """See `RowsTable`."""
        with self._connection as connection:
            if (
                connection.execute(_SQLITE_PUT, (name, position, group, partition, generation)).rowcount
                != 1
            ):
                raise _claimed_since(group, partition)

    def _row(self, group: str, partition: int) -> dict[str, Any]:
        values = self._connection.execute(_ROW.format("?", "?"), (group, partition))
        rows = values.fetchall()
        return {name: rows[0][at] if rows else None for at, (name, *_) in enumerate(values.description)}

    def advance(self, context: Context) -> None:
        """Record the event as handled. Call it once, in the transaction of the event's effects. Raises
        `PartitionLost` if the event was already handled, or if another member has claimed the partition."""
        connection = self._connection
        commits_each = connection.isolation_level is None or getattr(connection, "autocommit", None) is True
        if commits_each and not connection.in_transaction:
            raise _outside(context)
        for part in _parts_of(context):
            done = connection.execute(
                _ADVANCE.format("?", "?", "?", "?", "?"),
                (part.position, _row_of(part), part.partition, part.generation, part.position),
            )
            self._advances.check(part, is_done=done.rowcount == 1)

    async def generation(self, group: str) -> int:
        """The highest generation of the group's rows; 0 if it has none."""
        return int(self._connection.execute(_GENERATION.format("?"), (group,)).fetchone()[0])

    async def rebuild(
        self, group: str, partitions: int, generation: int, clear: Callable[[Any], Any]
    ) -> None:
        """The transaction of `Consumer.rebuild`."""
        with self._connection as connection:
            if not connection.in_transaction:
                connection.execute("BEGIN IMMEDIATE")
            rows = [(group, partition, 0, generation) for partition in range(partitions)]
            connection.executemany(_SQLITE_ADD, rows)
            connection.execute(_REWIND.format("?1", "?2"), (group, generation))
            clear(connection)


class PostgresTable:
    """A table in PostgreSQL, on an `asyncpg` pool. `await table.open()` creates it if necessary."""

    def __init__(self, pool: Any) -> None:
        self._pool = pool
        self._advances = _Advances()

    async def open(self) -> PostgresTable:
        """Create the table if it does not exist. Raises `StorageFault`, with the SQL to run, if the role
        may not create it."""
        await create_in_postgres(self._run, TABLE, _CREATE)
        return self

    async def claim(self, group: str, partition: int, generation: int) -> int | None:
        """See `Table`."""
        row = await self._run(
            "fetchrow", _CLAIM.format("$1", "$2", "$3", "$4"), group, partition, _UNKNOWN, generation
        )
        if row is None:
            raise _claimed_since(group, partition, (await self._row(group, partition)).get("generation", 0))
        return _position_of(row[0])

    async def position(self, group: str, partition: int) -> int:
        """See `ParkingTable`."""
        return int((await self._row(group, partition)).get("position") or 0)

    async def begin(self, group: str, partition: int, generation: int, position: int) -> None:
        """See `Table`."""
        done = await self._run(
            "execute", _BEGIN.format("$1", "$2", "$3", "$4"), position, group, partition, generation
        )
        if done != "UPDATE 1":
            raise _claimed_since(group, partition)

    async def lineage(self, group: str, partition: int) -> str | None:
        """See `LineageTable`."""
        stored: str | None = (await self._row(group, partition)).get("lineage")
        return stored

    async def set_lineage(self, group: str, partition: int, generation: int, lineage: str) -> None:
        """See `LineageTable`."""
        if "lineage" not in await self._row(group, partition):
            await add_column_in_postgres(self._run, TABLE, _LINEAGE_COLUMN)
        await self._run(
            "execute", _SET_LINEAGE.format("$1", "$2", "$3", "$4"), lineage, group, partition, generation
        )

    async def rows(self, prefix: str, partition: int) -> dict[str, int]:
        """See `RowsTable`."""
        return dict(
            await self._run("fetch", _ROWS.format("$1", "$2", "$3"), partition, len(prefix), prefix)
        )

    async def put_row(self, group: str, partition: int, generation: int, name: str, position: int) -> None:
        """See `RowsTable`."""
        if await self._run("execute", _PUT, name, position, group, partition, generation) != "INSERT 0 1":
            raise _claimed_since(group, partition)

    async def _row(self, group: str, partition: int) -> dict[str, Any]:
        # As one JSON value: a prepared `SELECT *` would break when the column is added.
        query = f"SELECT to_json(known)::text FROM ({_ROW.format('$1', '$2')}) AS known"
        row: dict[str, Any] = json.loads(await self._run("fetchval", query, group, partition) or "{}")
        return row

    async def _run(self, method: str, query: str, *arguments: Any) -> Any:
        """Call a method of one of the pool's connections. Raises `TimeoutError` if the server is silent."""
        async with asyncio.timeout(STATEMENT_TIMEOUT_S), self._connect() as connection:
            try:
                return await getattr(connection, method)(query, *arguments)
            except asyncio.CancelledError:
                if connection is not self._pool:
                    connection.terminate()  # or else the pool would wait for the server's response
                raise

    async def advance(self, connection: Any, context: Context) -> None:
        """As `SqliteTable.advance`, within the transaction that `connection` is in."""
        if not connection.is_in_transaction():
            raise _outside(context)
        for part in _parts_of(context):
            done = await connection.execute(
                _ADVANCE.format("$1", "$2", "$3", "$4", "$5"),
                *(part.position, _row_of(part), part.partition, part.generation, part.position),
            )
            self._advances.check(part, is_done=done == "UPDATE 1")

    async def generation(self, group: str) -> int:
        """As `SqliteTable.generation`."""
        return int(await self._run("fetchval", _GENERATION.format("$1"), group))

    async def rebuild(
        self, group: str, partitions: int, generation: int, clear: Callable[[Any], Any]
    ) -> None:
        """As `SqliteTable.rebuild`. A handler that has advanced commits before `clear` runs."""
        async with self._connect() as connection, connection.transaction(isolation="read_committed"):
            await connection.execute(_LOCK_ALL, group, generation, partitions)
            await connection.execute(_REWIND.format("$1", "$2"), group, generation)
            await clear(connection)

    def _connect(self) -> Any:
        return self._pool.acquire() if hasattr(self._pool, "acquire") else nullcontext(self._pool)


_CLAIM = f"""
INSERT INTO {TABLE} AS known (name, partition, position, generation) VALUES ({{}}, {{}}, {{}}, {{}})
ON CONFLICT (name, partition) DO UPDATE SET generation = excluded.generation
WHERE known.generation < excluded.generation RETURNING position"""
_SQLITE_ADD = f"INSERT OR IGNORE INTO {TABLE} (name, partition, position, generation) VALUES (?, ?, ?, ?)"
_SQLITE_FENCE = f"UPDATE {TABLE} SET generation = ? WHERE name = ? AND partition = ? AND generation < ?"
_BEGIN = f"""
UPDATE {TABLE} SET position = {{}} WHERE name = {{}} AND partition = {{}} AND generation = {{}}"""
_ROW = f"SELECT * FROM {TABLE} WHERE name = {{}} AND partition = {{}}"
_ROWS = f"SELECT name, position FROM {TABLE} WHERE partition = {{}} AND substr(name, 1, {{}}) = {{}}"
_PUT = f"""
INSERT INTO {TABLE} (name, partition, position, generation)
SELECT $1, partition, $2, generation FROM {TABLE}
WHERE name = $3 AND partition = $4 AND generation = $5 FOR SHARE
ON CONFLICT (name, partition)
DO UPDATE SET position = excluded.position, generation = excluded.generation"""
_SQLITE_PUT = f"""
INSERT OR REPLACE INTO {TABLE} (name, partition, position, generation)
SELECT ?, partition, ?, generation FROM {TABLE} WHERE name = ? AND partition = ? AND generation = ?"""
_SET_LINEAGE = f"""
UPDATE {TABLE} SET lineage = {{}} WHERE name = {{}} AND partition = {{}} AND generation = {{}}"""
_ADVANCE = f"""
UPDATE {TABLE} SET position = {{}}
WHERE name = {{}} AND partition = {{}} AND generation = {{}} AND position < {{}}"""
_GENERATION = f"SELECT coalesce(max(generation), 0) FROM {TABLE} WHERE name = {{}}"
_LOCK_ALL = f"""
INSERT INTO {TABLE} (name, partition, position, generation)
SELECT $1, number, 0, $2 FROM generate_series(0, $3::integer - 1) AS number
ON CONFLICT (name, partition) DO UPDATE SET generation = excluded.generation"""
"""Locks the rows in the order in which `advance` does, which avoids a deadlock."""
_REWIND = f"""
UPDATE {TABLE} SET generation = {{1}},
    position = CASE WHEN name IN ({{0}}, {{0}} || '/replay') THEN 0 ELSE -1 END
WHERE name = {{0}} OR substr(name, 1, length({{0}}) + 1) = {{0}} || '/'"""
"""The other rows are those of parked events, and become void (`table_parking`)."""


def _position_of(stored: int) -> int | None:
    return None if stored == _UNKNOWN else int(stored)


def _claimed_since(group: str, partition: int, generation: int = 0) -> PartitionLost:
    """`generation` is that of the other claim, if it is known."""
    return PartitionLost(
        f"another member of {group!r} has claimed partition {partition} since", generation=generation
    )


def _outside(context: Context) -> InvalidRequest:
    return InvalidRequest(
        f"group {context.group!r}: `advance` belongs in the transaction of the event's effects, and there "
        "is none: the connection commits each statement by itself"
    )


def _history_changed(group: str, partition: int, position: int, end: int | None) -> HandlerFailed:
    keep = f"; or, to keep the effects, set the row's position to {end}" if end is not None else ""
    return HandlerFailed(
        f"group {group!r}: its table has handled partition {partition} up to position {position}, and "
        "that event belongs to another cluster, or a restore or a forced recovery has lost it. Call the "
        f"consumer's `rebuild`, or delete the group's rows in {TABLE} and the effects of its handler, so "
        f"that it starts again{keep}",
        partition=partition,
        reason=HistoryChanged.code,
        last_position=end,
    )


def ahead_of_store(group: str, partition: int, position: int, newest: int) -> HandlerFailed:
    """The error for a table whose position is past the partition's end, and would skip new events."""
    return HandlerFailed(
        f"group {group!r}: its table says that partition {partition} is handled up to position {position}, "
        f"and its events end at {newest}. The table was kept for another store, or this one is an older "
        f"copy. To start again, delete the group's rows in {TABLE}, and the effects that they count",
        partition=partition,
    )


# -- creating the table
#
# Other workers do the same. A statement that loses such a race fails, as does one of a role that may only
# use the table. Both are harmless if the table or the column exists afterwards.


async def create_in_postgres(run: Run, table: str, create: str) -> None:
    """Run `create` unless `table` exists. Raises `StorageFault`, with the SQL, if the role may not."""
    if await run("fetchval", "SELECT to_regclass(quote_ident(current_schema()) || '.' || $1)", table):
        return
    try:
        await run("execute", create)
    except Exception as error:  # asyncpg is optional, so its classes are not imported
        state = getattr(error, "sqlstate", None)
        if state not in _EXISTS_NOW + _NOT_PERMITTED:
            raise
        # Reading pg_class also discards the session's cached answer from before the race.
        if await run("fetchval", "SELECT true FROM pg_class WHERE oid = to_regclass($1)", table):
            return
        if state in _EXISTS_NOW:
            raise
        role = await run("fetchval", "SELECT quote_ident(current_user)")
        sql = f"{' '.join(create.split())}; GRANT SELECT, INSERT, UPDATE ON {table} TO {role};"
        raise StorageFault(
            f"the table {table} is not in the search path of role {role}, which may not create it"
            f" ({error}). Have an administrator run, in a schema that the role can use: {sql}",
            sql=sql,
        ) from error


async def add_column_in_postgres(run: Run, table: str, column: str) -> None:
    """Add a column, given by its definition. Raises `HandlerFailed`, with the SQL to run, if the role may
    not."""
    sql = f"ALTER TABLE {table} ADD COLUMN IF NOT EXISTS {column};"
    try:
        await run("execute", sql)
    except Exception as error:
        if getattr(error, "sqlstate", None) not in _NOT_PERMITTED:
            raise
        raise HandlerFailed(
            f"the table {table} needs a new column, which this role may not add ({error}). Have the table's"
            f" owner run: {sql}",
            sql=sql,
        ) from error


def add_column_in_sqlite(connection: sqlite3.Connection, table: str, column: str) -> None:
    """Add a column, given by its definition, unless another connection has just added it."""
    try:
        connection.execute(f"ALTER TABLE {table} ADD COLUMN {column}")
    except connection.OperationalError as error:
        if "duplicate column" not in str(error):
            raise
