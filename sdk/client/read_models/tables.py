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
        with db:                                         # the transaction
            db.execute("update totals set sum = sum + ?", [event.json()["amount"]])
            table.advance(context)
"""

from __future__ import annotations

import asyncio
import re
import threading
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    asynccontextmanager,
    contextmanager,
    nullcontext,
)
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, runtime_checkable
from weakref import WeakValueDictionary

from allsource.client.consuming.database_errors import (
    Cause,
    ReadOnlyDatabase,
    RestoreInProgress,
    cause_of,
    kind_of,
    sqlstate_of,
)
from allsource.client.consuming.options import BatchContext, Context, parts_of, replay_row
from allsource.client.consuming.outages import take_replacement
from allsource.client.errors import HandlerFailed, PartitionLost
from allsource.client.read_models.last_commit import LastCommit
from allsource.client.read_models.open_transaction import OpenTransaction
from allsource.client.read_models.row_locks import (
    BOUNDS_WAITS,
    OF_ALL_PARTITIONS,
    OF_PARTITION,
    WAITS_BRIEFLY,
    YIELDS_TO_CLAIMS,
    claim_despite_locks,
)
from allsource.client.read_models.search_path import hidden_copies, is_present
from allsource.client.read_models.sqlite_turns import Turns
from allsource.client.read_models.threads import Threads
from allsource.storage.appending.causes import check_batch_may_commit
from allsource.storage.concurrency.threads import start_thread
from allsource.storage.model.errors import InvalidRequest, StorageFault

if TYPE_CHECKING:
    import sqlite3

TABLE = "allsource_marks"
STATEMENT_TIMEOUT_S = 30.0
"""How long a table on an asynchronous driver waits for one of its own statements."""

_LINEAGE_COLUMN = "lineage text"
"""JSON, or NULL if an earlier release wrote the row. An older table gets the column at its first claim."""
_CREATE = f"""
CREATE TABLE IF NOT EXISTS {TABLE} (
    name text NOT NULL, partition integer NOT NULL, position bigint NOT NULL, generation bigint NOT NULL,
    {_LINEAGE_COLUMN}, PRIMARY KEY (name, partition)
)"""
_UNKNOWN = -1
"""The position of a claimed partition whose start is not known yet."""
DISCARDED, OWED, REPLAYED, VOID = 2, 1, 0, -1
"""The states of a parked event's row. A void row counts as absent: a worker's role may not delete rows."""

Run = Callable[..., Awaitable[Any]]
"""Runs a query with its arguments, and returns its first value."""
Statement = tuple[Any, ...]
"""SQL with the placeholders `$1`, `$2` and so on, followed by its arguments."""

_EXISTS_NOW = ("23505", "42P07", "42710")
"""The SQLSTATEs of a lost race: a duplicate key in the catalog, a duplicate table, a duplicate type."""
_NO_FUNCTION = ("42883", "42501", "0A000")
"""The SQLSTATEs of a server that is available, but lacks a function or denies its use."""
_NOT_PERMITTED = ("42501", "3F000")
"""The SQLSTATEs of a missing privilege, and of a search path without a usable schema."""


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


class ProbedTable(Protocol):
    """What a `Table` may offer in addition, so that a consumer waits out an outage (`outages`)."""

    async def probe_database(self) -> object:
        """Run a trivial query, and return a value that changes when the database restarts. Raises if the
        database accepts no writes, and `InvalidRequest` if waiting cannot help."""
        ...


class Outcome(NamedTuple):
    """The result of a statement."""

    changed: int
    rows: Sequence[Sequence[Any]]


def with_placeholders(statement: Statement, placeholder: str) -> tuple[str, list[Any]]:
    """A statement's SQL and arguments, for a driver whose placeholders have no numbers."""
    sql = statement[0]
    return _NUMBERED.sub(placeholder, sql), [statement[int(number)] for number in _NUMBERED.findall(sql)]


def commits_each(connection: Any) -> bool:
    """Whether a connection of sqlite3 or psycopg would commit its next statement at once."""
    is_automatic = getattr(connection, "autocommit", None) is True
    if hasattr(connection, "in_transaction"):
        return (is_automatic or connection.isolation_level is None) and not connection.in_transaction
    return is_automatic and getattr(getattr(connection, "info", None), "transaction_status", 0) == 0


class SqlTable(ABC):
    """The statements and decisions of all tables. A subclass runs the statements with its library.

    Applications subclass the tables, so common private names have the prefix `_sql_`.
    """

    _sql_is_initialized = False
    """It stays false in a subclass that skips `__init__`, and forwards the public methods."""
    _sql_is_awaited = False
    """Whether the handler awaits `advance`, and a rebuild its `clear`."""

    def __init__(self) -> None:
        self._last_parts: dict[tuple[str, int], Context] = {}
        """Each partition's last context, to detect a handler that calls `advance` twice. The database would
        treat the second call as a redelivery, and the event would be retried forever."""
        self._last_commits: WeakValueDictionary[tuple[str, int, int], LastCommit] = WeakValueDictionary()
        """By the group, partition and generation of a running claim."""
        self._sql_claims: set[object] = set()
        """The claims in progress, including their probes (`row_locks`)."""
        self._sql_oid: int | None = None
        """The table's identity in PostgreSQL at the last probe."""
        self._sql_is_sqlite, self._sql_is_initialized = False, True

    @abstractmethod
    async def _sql_transact(
        self, statements: Sequence[Statement], then: Callable[[Any], Any] | None = None
    ) -> Outcome:
        """Run the statements, and `then` with the connection, in one transaction. Returns the outcome of
        the last statement."""

    def _sql_open(self) -> AbstractAsyncContextManager[OpenTransaction]:
        """A transaction for a read model. It commits unless the block raises."""
        raise InvalidRequest(f"a {type(self).__name__} cannot open the transactions of a read model")

    async def _sql_in_turns(self, call: Coroutine[Any, Any, None]) -> None:
        """Await a call that has a transaction in the event loop."""
        await call

    def _set_dialect(self, name: str) -> None:
        if name not in ("postgresql", "sqlite"):
            raise InvalidRequest(f"a table needs PostgreSQL or SQLite, and this database is {name}")
        self._sql_is_sqlite = name == "sqlite"

    async def _sql_prepare(self) -> None:  # noqa: B027
        """Create the table, if that is left to its first use."""

    async def _sql_replace_connections(self) -> None:  # noqa: B027
        """Have the pool close its connections, each once it is idle, because some may be read-only."""

    async def _sql_create(self) -> None:
        if self._sql_is_sqlite:
            await self._sql_execute(_CREATE)
        else:
            await create_in_postgres(self._sql_value, TABLE, _CREATE)

    async def _sql_execute(self, *statement: Any) -> Outcome:
        return await self._sql_transact([statement])

    async def _sql_value(self, *statement: Any) -> Any:
        rows = (await self._sql_execute(*statement)).rows
        return rows[0][0] if rows else None

    async def _sql_write(self, sql: str, *arguments: Any) -> bool:
        """Run a statement that changes one row at most, and return whether it has."""
        returning = "" if self._sql_is_sqlite else f" RETURNING {OF_PARTITION}"
        outcome = await self._sql_execute(sql + returning, *arguments)
        return outcome.changed == 1 or len(outcome.rows) == 1

    @property
    def _sql_has_own_rows(self) -> bool:
        """Whether a group's rows have its name. A subclass that overrides these methods may use others."""
        return self._sql_is_initialized and all(
            getattr(getattr(self, name), "__func__", None) is getattr(SqlTable, name)
            for name in ("claim", "begin")
        )

    async def _sql_positions(self, group: str) -> dict[int, tuple[int, int]]:
        """The generation and the position of each of the group's partitions."""
        return {row[0]: (row[1], row[2]) for row in (await self._sql_execute(_POSITIONS, group)).rows}

    async def _sql_check_not_hidden(self, group: str, partition: int) -> None:
        """A started group has no position here. Raises `HandlerFailed` if a later table on the search path
        has one. Only the user knows whether that row belongs to this group or to another tenant's."""
        if self._sql_is_sqlite or not self._sql_has_own_rows:
            return
        for hidden, first in (await self._sql_execute(hidden_copies(TABLE))).rows:
            query = f"SELECT position FROM {hidden} WHERE {_IS_ROW}"
            if (await self._sql_value(query, group, partition) or 0) > 0:
                raise _hidden_position(group, partition, hidden, first)

    async def probe_database(self) -> object:
        """See `ProbedTable`."""
        if not self._sql_is_initialized:
            return None
        try:
            if self._sql_is_sqlite:
                return await self._sql_value("SELECT 1")
            start, is_standby, is_read_only, *table = (await self._sql_execute(_PROBE)).rows[0]
        except Exception as error:
            if cause_of(error) is Cause.CODE:
                raise InvalidRequest(f"the table cannot use its database: {kind_of(error)}") from error
            if sqlstate_of(error) not in _NO_FUNCTION:
                raise
            return None
        if is_standby:
            raise ReadOnlyDatabase("the server is a standby, which accepts no writes")
        if is_read_only:
            raise ReadOnlyDatabase("the database is read-only: `default_transaction_read_only` is on")
        self._sql_check_complete(*table)
        return start

    def _sql_check_complete(self, oid: int | None, has_key: bool | None, is_restoring: bool) -> None:
        """pg_restore builds this table's key before most others, so the key alone does not show its end. A
        table that was there before pg_restore connected is not part of the restore."""
        if is_restoring and (oid is None or oid != self._sql_oid):
            raise RestoreInProgress("pg_restore is connected to the database")
        if has_key is False:
            raise RestoreInProgress(
                f"{TABLE} has no primary key. If no restore is running, run: ALTER TABLE {TABLE} ADD"
                " PRIMARY KEY (name, partition)"
            )
        self._sql_oid = oid

    async def claim(self, group: str, partition: int, generation: int) -> int | None:
        """See `Table`."""
        await self._sql_prepare()
        row = group, partition
        if self._sql_is_sqlite:  # no upsert or RETURNING, which older versions lack
            steps = [(_SQLITE_ADD, *row, _UNKNOWN, generation - 1), (_SQLITE_FENCE, *row, generation)]
            is_fenced = (await self._sql_transact(steps)).changed == 1
            position = await self._sql_value(_GET.format("position"), *row) if is_fenced else None
        else:
            position = await claim_despite_locks(self._sql_value, TABLE, (_CLAIM, *row, generation))
        if position is None:
            raise _claimed_since(*row, await self._sql_value(_GET.format("generation"), *row) or 0)
        return _position_of(position)

    async def position(self, group: str, partition: int) -> int:
        """See `ParkingTable`."""
        return int(await self._sql_value(_GET.format("position"), group, partition) or 0)

    async def begin(self, group: str, partition: int, generation: int, position: int) -> None:
        """See `Table`."""
        if not await self._sql_write(_BEGIN, group, partition, generation, position):
            raise _claimed_since(group, partition)

    async def lineage(self, group: str, partition: int) -> str | None:
        """See `LineageTable`."""
        if not await self._has_lineage():
            return None
        stored: str | None = await self._sql_value(_GET.format("lineage"), group, partition)
        return stored

    async def set_lineage(self, group: str, partition: int, generation: int, lineage: str) -> None:
        """See `LineageTable`."""
        if not await self._has_lineage():
            add = add_column_in_sqlite if self._sql_is_sqlite else add_column_in_postgres
            await add(self._sql_value, TABLE, _LINEAGE_COLUMN)
        await self._sql_write(_SET_LINEAGE, group, partition, generation, lineage)

    async def _has_lineage(self) -> bool:
        if self._sql_is_sqlite:
            columns = (await self._sql_execute(f"PRAGMA table_info({TABLE})")).rows
            return any(column[1] == "lineage" for column in columns)
        return bool(await self._sql_value(_HAS_LINEAGE))

    async def rows(self, prefix: str, partition: int) -> dict[str, int]:
        """See `RowsTable`."""
        return {
            row[0]: row[1] for row in (await self._sql_execute(_ROWS, partition, len(prefix), prefix)).rows
        }

    async def put_row(self, group: str, partition: int, generation: int, name: str, position: int) -> None:
        """See `RowsTable`."""
        put = _SQLITE_PUT if self._sql_is_sqlite else _PUT
        if not await self._sql_write(put, group, partition, generation, name, position):
            raise _claimed_since(group, partition)

    async def generation(self, group: str) -> int:
        """The highest generation of the group's rows; 0 if it has none."""
        await self._sql_prepare()
        return int(await self._sql_value(_GENERATION, group))

    async def rebuild(
        self, group: str, partitions: int, generation: int, clear: Callable[[Any], Any]
    ) -> None:
        """The transaction of `Consumer.rebuild`. A handler that has advanced commits before `clear`
        runs."""
        lock: list[Statement] = [(_READ_COMMITTED,), (_LOCK_ALL, group, generation, partitions)]
        if self._sql_is_sqlite:
            lock = [(_SQLITE_ADD, group, partition, 0, generation) for partition in range(partitions)]
        rewind = _REWIND, group, generation, replay_row(group), len(group) + 1, f"{group}/"
        await self._sql_transact([*lock, rewind], clear)

    def _advancing(self, context: Context, *, in_transaction: bool) -> list[tuple[Context, Statement]]:
        """The statements of `advance`, each with the context whose row it must change."""
        check_batch_may_commit()
        if not in_transaction:
            raise _outside(context)
        lock = OF_ALL_PARTITIONS if isinstance(context, BatchContext) else OF_PARTITION
        bound = YIELDS_TO_CLAIMS if self._sql_claims else BOUNDS_WAITS
        sql = _SQLITE_ADVANCE if self._sql_is_sqlite else f"{_ADVANCE}, {lock}, {bound}"
        return [(part, (sql, *self._move_of(part))) for part in parts_of(context)]

    def _move_of(self, part: Context) -> tuple[Any, ...]:
        """The arguments of `_MOVE` and of an advance."""
        last = self._last_commits.get((part.group, part.partition, part.generation))
        place = (last and last.place) or (part.partition, _UNKNOWN)
        return part.row, part.partition, part.generation, part.position, part.group, *place

    async def _move_past(self, group: str, partition: int, generation: int, position: int) -> None:
        """As `begin`, if the claim's last commit is there."""
        move = self._move_of(Context(group, partition, position, generation, 1))
        if not await self._sql_write(_MOVE, *move):
            raise _claimed_since(group, partition)

    def _sql_advance(
        self, context: Context, send: Callable[[Statement], Outcome], *, in_transaction: bool
    ) -> None:
        for part, statement in self._advancing(context, in_transaction=in_transaction):
            self._check_advance(context, part, send(statement))

    def _check_advance(self, context: Context, part: Context, outcome: Outcome) -> None:
        """Raises `PartitionLost` if the row is unchanged, or `InvalidRequest` for a second `advance`."""
        place = part.group, part.partition
        is_done = outcome.rows[0][0] if outcome.rows else outcome.changed == 1
        if not is_done and self._last_parts.get(place) is part:
            raise InvalidRequest(
                f"group {part.group!r}: the handler has called `advance` before: call it once, in one "
                "transaction with all effects"
            )
        if (last := self._last_commits.get((*place, part.generation))) is not None:
            last.note_advance(context, is_done=is_done)
        if not is_done:
            raise PartitionLost(
                f"position {part.position} of partition {part.partition} is handled already, another member"
                f" of {part.group!r} has claimed it, or an earlier commit is lost: roll this transaction"
                " back"
            )
        self._last_parts[place] = part


class SqliteTable(SqlTable):
    """A table in SQLite, on the handlers' connection. While a handler awaits inside its transaction, the
    others wait.

    For a `BlockingClient`, open the connection with `check_same_thread=False`. The handlers that share it
    then run one at a time.
    """

    def __init__(self, connection: sqlite3.Connection) -> None:
        super().__init__()
        self._sql_is_sqlite = True
        self._connection = connection
        self._sql_lock = _SQLITE_LOCKS.setdefault(id(connection), threading.RLock())
        self._sql_threads: Threads | None = None
        with self._sql_lock, _sqlite_transaction(connection):
            connection.execute(_CREATE)
            self._sql_turns = Turns(connection)

    def advance(self, context: Context) -> None:
        """Record the event as handled. Call it once, in the transaction of the event's effects. Raises
        `PartitionLost` if the event was already handled, or if another member has claimed the partition."""
        self._sql_advance(context, self._sql_send, in_transaction=not commits_each(self._connection))

    async def probe_database(self) -> object:
        """See `ProbedTable`. An open connection to SQLite has no outages."""
        return None

    def _share_between_threads(self) -> AbstractContextManager[object]:
        """Run the statements in a thread from now on. Returns the lock that each handler must hold."""
        errors: list[Exception] = []

        def use() -> None:
            try:
                self._connection.cursor().close()
            except Exception as error:
                errors.append(error)

        start_thread(use, "allsource-sqlite").join()
        if errors:
            raise InvalidRequest(
                "the handlers of a blocking consumer run in threads: open the table's connection with"
                f" check_same_thread=False ({errors[0]})"
            )
        self._sql_threads = self._sql_threads or Threads(threads_max=1)
        return self._sql_lock

    async def _sql_transact(
        self, statements: Sequence[Statement], then: Callable[[Any], Any] | None = None
    ) -> Outcome:
        connection = self._connection
        # A read must not commit what a handler has left. But with autocommit=False, only a commit ends its
        # lock.
        is_read = statements[0][0].startswith(("SELECT", "PRAGMA"))
        ends = not is_read or getattr(connection, "autocommit", None) is False

        def transact() -> Outcome:
            with self._sql_lock, _sqlite_transaction(connection) if ends else nullcontext():
                if then is not None and not connection.in_transaction:
                    connection.execute("BEGIN IMMEDIATE")
                outcomes = [self._sql_send(statement) for statement in statements]
                if then is not None:
                    then(connection)
            return outcomes[-1]

        if self._sql_threads is not None:
            return await self._sql_threads.call(transact)
        await self._sql_turns.wait(writes=not is_read)
        return transact()

    async def _sql_in_turns(self, call: Coroutine[Any, Any, None]) -> None:
        await self._sql_turns.run(call, writes=True)

    @asynccontextmanager
    async def _sql_open(self) -> AsyncIterator[OpenTransaction]:
        async def send(statement: Statement) -> Outcome:
            return self._sql_send(statement)

        connection = self._connection
        with self._sql_lock, _sqlite_transaction(connection):
            if not connection.in_transaction:
                connection.execute("BEGIN IMMEDIATE")
            yield OpenTransaction(connection, connection, send)

    def _sql_send(self, statement: Statement) -> Outcome:
        cursor = self._connection.execute(*with_placeholders(statement, "?"))
        cursor.row_factory = None
        return Outcome(cursor.rowcount, cursor.fetchall())


@contextmanager
def _sqlite_transaction(connection: sqlite3.Connection) -> Iterator[None]:
    """`with connection`, which does nothing with autocommit=True."""
    if getattr(connection, "autocommit", None) is not True:
        with connection:
            yield
        return
    try:
        yield
        if connection.in_transaction:
            connection.execute("COMMIT")
    finally:
        if connection.in_transaction:
            connection.execute("ROLLBACK")


class PostgresTable(SqlTable):
    """A table in PostgreSQL, on an `asyncpg` pool. `await table.open()` creates it if necessary."""

    _sql_is_awaited = True

    def __init__(self, pool: Any) -> None:
        super().__init__()
        self._pool = pool

    async def open(self) -> PostgresTable:
        """Create the table if it does not exist. Raises `StorageFault`, with the SQL to run, if the role
        may not create it."""
        await self._sql_create()
        return self

    async def advance(self, connection: Any, context: Context) -> None:
        """As `SqliteTable.advance`, within the transaction that `connection` is in."""
        for part, statement in self._advancing(context, in_transaction=connection.is_in_transaction()):
            self._check_advance(context, part, await self._sql_send(connection, statement))

    async def probe_database(self) -> object:
        """See `ProbedTable`. A single connection in place of a pool cannot reconnect, so nothing waits for
        it."""
        if not hasattr(self._pool, "acquire"):
            return None
        if getattr(self._pool, "is_closing", bool)():
            raise InvalidRequest("the table's pool is closed")
        return await super().probe_database()

    async def _sql_replace_connections(self) -> None:
        if take_replacement(self._pool):
            await self._pool.expire_connections()

    async def _sql_transact(
        self, statements: Sequence[Statement], then: Callable[[Any], Any] | None = None
    ) -> Outcome:
        async with self._connect() as connection, connection.transaction():
            outcomes = [await self._sql_send(connection, statement) for statement in statements]
            if then is not None:
                await then(connection)
        return outcomes[-1]

    @asynccontextmanager
    async def _sql_open(self) -> AsyncIterator[OpenTransaction]:
        async with self._connect() as connection, connection.transaction():
            yield OpenTransaction(connection, connection, partial(self._sql_send, connection))

    async def _sql_execute(self, *statement: Any) -> Outcome:
        """Raises `TimeoutError` if the server is silent."""
        async with asyncio.timeout(STATEMENT_TIMEOUT_S), self._connect() as connection:
            try:
                return await self._sql_send(connection, statement)
            except asyncio.CancelledError:
                if connection is not self._pool:
                    connection.terminate()  # or else the pool would wait for the server's response
                raise

    async def _sql_send(self, connection: Any, statement: Statement) -> Outcome:
        if statement[0].lstrip().startswith("SELECT") or "RETURNING" in statement[0]:
            return Outcome(0, await connection.fetch(*statement))
        count = (await connection.execute(*statement)).rpartition(" ")[2]
        return Outcome(int(count) if count.isdigit() else 0, [])

    def _connect(self) -> Any:
        return self._pool.acquire() if hasattr(self._pool, "acquire") else nullcontext(self._pool)


_SQLITE_LOCKS: WeakValueDictionary[int, threading.RLock] = WeakValueDictionary()
"""By the id of a connection, which several tables may share."""
_NUMBERED = re.compile(r"\$(\d)")

CHOSE_READ_ONLY = """EXISTS (SELECT 1 FROM pg_settings
WHERE name = 'default_transaction_read_only' AND setting = 'on' AND source IN ('client', 'session'))"""
"""Whether the connection's own options or its session have set read-only mode, so no wait ends it."""
IMPOSES_READ_ONLY = f"""(current_setting('transaction_read_only') = 'on'
AND current_setting('default_transaction_read_only') = 'on' AND NOT {CHOSE_READ_ONLY})"""
"""Whether a setting of the server, the database or the role makes the transaction read-only."""
_PROBE = f"""
SELECT pg_postmaster_start_time(), pg_is_in_recovery(), {IMPOSES_READ_ONLY},
CAST(own.oid AS bigint), relhasindex,
'pg_restore' IN (SELECT application_name FROM pg_stat_activity WHERE datname = current_database())
FROM to_regclass('{TABLE}') AS found LEFT JOIN pg_class AS own ON own.oid = found"""
_IS_ROW = "name = $1 AND partition = $2"
_IS_CLAIMED = f"{_IS_ROW} AND generation = $3"
_INTO = f"INTO {TABLE} (name, partition, position, generation)"
_UPSERT = f"INSERT INTO {TABLE} AS known (name, partition, position, generation)"
_CLAIM = f"""
{_UPSERT} SELECT $1, $2, {_UNKNOWN}, $3 WHERE {WAITS_BRIEFLY}
ON CONFLICT (name, partition) DO UPDATE SET generation = excluded.generation
WHERE known.generation < excluded.generation RETURNING position, {OF_PARTITION}"""
_SQLITE_ADD = f"INSERT OR IGNORE {_INTO} VALUES ($1, $2, $3, $4)"
_SQLITE_FENCE = f"UPDATE {TABLE} SET generation = $3 WHERE {_IS_ROW} AND generation < $3"
_BEGIN = f"UPDATE {TABLE} SET position = $4 WHERE {_IS_CLAIMED}"
_HAS_LAST_COMMIT = f"EXISTS (SELECT 1 FROM {TABLE} WHERE name = $5 AND partition = $6 AND position >= $7)"
"""See `last_commit`."""
_MOVE = f"{_BEGIN} AND {_HAS_LAST_COMMIT}"
_SQLITE_ADVANCE = f"{_MOVE} AND position < $4"
_ADVANCE = f"""
{_UPSERT} VALUES ($1, $2, {_UNKNOWN}, 0) ON CONFLICT (name, partition) DO UPDATE SET position = $4
WHERE known.generation = $3 AND known.position < $4
AND CASE WHEN known.name = $5 AND known.partition = $6 THEN known.position >= $7 ELSE {_HAS_LAST_COMMIT} END
RETURNING position = $4"""
"""An upsert finds its row without a scan. At SERIALIZABLE, the scan of an UPDATE takes a predicate lock on
the table or on a page of its index, so the handlers of different partitions would conflict."""
_POSITIONS = f"SELECT partition, generation, position FROM {TABLE} WHERE name = $1"
_GET = f"SELECT {{}} FROM {TABLE} WHERE {_IS_ROW}"
_ROWS = f"SELECT name, position FROM {TABLE} WHERE partition = $1 AND substr(name, 1, $2) = $3"
_COPY = f"{_INTO} SELECT $4, partition, $5, generation FROM {TABLE} WHERE {_IS_CLAIMED}"
_PUT = f"""
INSERT {_COPY} FOR SHARE ON CONFLICT (name, partition)
DO UPDATE SET position = excluded.position, generation = excluded.generation"""
_SQLITE_PUT = f"INSERT OR REPLACE {_COPY}"
_HAS_LINEAGE = f"SELECT true FROM pg_attribute WHERE attrelid = '{TABLE}'::regclass AND attname = 'lineage'"
_SET_LINEAGE = f"UPDATE {TABLE} SET lineage = $4 WHERE {_IS_CLAIMED}"
_GENERATION = f"SELECT coalesce(max(generation), 0) FROM {TABLE} WHERE name = $1"
_READ_COMMITTED = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED"
_LOCK_ALL = f"""
INSERT {_INTO} SELECT $1, number, 0, $2 FROM generate_series(0, CAST($3 AS integer) - 1) AS number
ON CONFLICT (name, partition) DO UPDATE SET generation = excluded.generation"""
"""Locks the rows in the order in which `advance` does, which avoids a deadlock."""
_REWIND = f"""
UPDATE {TABLE} SET generation = $2, position = CASE WHEN name IN ($1, $3) THEN 0 ELSE -1 END
WHERE name = $1 OR substr(name, 1, $4) = $5"""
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


def _hidden_position(group: str, partition: int, hidden: str, first: str) -> HandlerFailed:
    """The SQL moves the rows of the partitions that have no position in the first table. It reads the
    lineage as JSON, because an old table lacks that column."""
    name = "'{}'".format(group.replace("'", "''"))
    sql = (
        f"WITH moved AS (DELETE FROM {hidden} AS old WHERE split_part(name, '/', 1) = {name} AND partition"
        f" NOT IN (SELECT partition FROM {first} WHERE name = {name} AND position > 0) RETURNING name,"
        f" partition, position, generation, to_jsonb(old) ->> 'lineage') INSERT INTO {first} (name,"
        " partition, position, generation, lineage) SELECT * FROM moved ON CONFLICT (name, partition) DO"
        " UPDATE SET position = excluded.position, lineage = excluded.lineage;"
    )
    return HandlerFailed(
        f"group {group!r} has its position for partition {partition} in {hidden}, which {first} hides on"
        " the search path. Starting again would apply its events twice. If those rows belong to another"
        f" read model, call the consumer's `rebuild`. Otherwise stop the group's workers, and run: {sql}",
        partition=partition,
        reason="hidden_table",
        sql=sql,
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
    """Run `create` unless the connection has `table` (`search_path`). Raises `StorageFault`, with the SQL,
    if the role may not."""
    if await run(f"SELECT {is_present(table)}"):
        return
    try:
        await run(create)
    except Exception as error:  # asyncpg is optional, so its classes are not imported
        state = sqlstate_of(error)
        if state not in _EXISTS_NOW + _NOT_PERMITTED:
            raise
        # Reading pg_class also discards the session's cached answer from before the race.
        if await run("SELECT true FROM pg_class WHERE oid = to_regclass($1)", table):
            return
        if state in _EXISTS_NOW:
            raise
        role = await run("SELECT quote_ident(current_user)")
        sql = f"{' '.join(create.split())}; GRANT SELECT, INSERT, UPDATE ON {table} TO {role};"
        raise StorageFault(
            f"the table {table} is not in the search path of role {role}, which may not create it"
            f" ({kind_of(error)}). Have an administrator run, in a schema that the role can use: {sql}",
            sql=sql,
        ) from error


async def add_column_in_postgres(run: Run, table: str, column: str) -> None:
    """Add a column, given by its definition. Raises `HandlerFailed`, with the SQL to run, if the role may
    not."""
    sql = f"ALTER TABLE {table} ADD COLUMN IF NOT EXISTS {column};"
    try:
        await run(sql)
    except Exception as error:
        if sqlstate_of(error) not in _NOT_PERMITTED:
            raise
        raise HandlerFailed(
            f"the table {table} needs a new column, which this role may not add ({kind_of(error)}). Have"
            f" the table's owner run: {sql}",
            sql=sql,
        ) from error


async def add_column_in_sqlite(run: Run, table: str, column: str) -> None:
    """Add a column, given by its definition, unless another connection has just added it."""
    try:
        await run(f"ALTER TABLE {table} ADD COLUMN {column}")
    except Exception as error:  # each library has its own classes
        if "duplicate column" not in str(error):
            raise
