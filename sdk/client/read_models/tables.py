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

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Protocol, runtime_checkable
from weakref import WeakValueDictionary

from allsource.client.consuming.database_errors import (
    Cause,
    ReadOnlyDatabase,
    RestoreInProgress,
    cause_of,
    kind_of,
    sqlstate_of,
)
from allsource.client.consuming.options import BatchContext, Context, Table, parts_of, replay_row
from allsource.client.errors import HandlerFailed, PartitionLost
from allsource.client.read_models.asyncpg_driver import AsyncpgDriver
from allsource.client.read_models.declared_clear import DeclaredClear
from allsource.client.read_models.driver import Driver, Outcome, Statement, commits_each
from allsource.client.read_models.last_commit import LastCommit
from allsource.client.read_models.row_locks import (
    BOUNDS_WAITS,
    OF_ALL_PARTITIONS,
    OF_PARTITION,
    WAITS_BRIEFLY,
    YIELDS_TO_CLAIMS,
    claim_despite_locks,
)
from allsource.client.read_models.search_path import hidden_copies, is_present
from allsource.client.read_models.sqlite_driver import SqliteDriver
from allsource.common.appending.causes import check_batch_may_commit
from allsource.storage.model.errors import InvalidRequest, StorageFault

with suppress(ImportError):  # only an annotation needs it, and some builds of Python lack it
    import sqlite3

TABLE = "allsource_marks"

_LINEAGE_COLUMN = "lineage text"
"""JSON, or NULL in a row from before the table had the column. A table gets it at its first claim."""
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


class RebuildableTable(Table, Protocol):
    """What a `Table` may offer in addition, for `Consumer.rebuild`."""

    async def generation(self, group: str) -> int:
        """The highest generation of the group's rows; 0 if it has none."""
        ...

    async def rebuild(
        self, group: str, partitions: int, generation: int, clear: Callable[[Any], Any]
    ) -> None:
        """In one transaction, rewind and fence the group's rows, and call `clear` with the connection."""
        ...


class TableRows:
    """What a member and a built-in table share, beyond the table's public methods."""

    def __init__(self, driver: Driver, *, creates_at_first_use: bool) -> None:
        self.driver, self._must_create = driver, creates_at_first_use
        self.last_commits: WeakValueDictionary[tuple[str, int, int], LastCommit] = WeakValueDictionary()
        """By the group, partition and generation of a running claim."""
        self.claims: set[object] = set()
        """The claims in progress, including their probes (`row_locks`)."""
        self._last_parts: dict[tuple[str, int], Context] = {}
        """Each partition's last context, to detect a handler that calls `advance` twice. The database would
        treat the second call as a redelivery, and the event would be retried forever."""
        self._oid: int | None = None
        """The table's identity in PostgreSQL at the last probe."""

    async def prepare(self) -> None:
        """Create the table, if that is left to its first use."""
        if self._must_create:
            await self.create()
            self._must_create = False

    async def create(self) -> None:
        """Create the table unless it exists."""
        if self.driver.is_sqlite:
            await self.driver.execute(_CREATE)
        else:
            await create_in_postgres(self.driver.value, TABLE, _CREATE)

    async def write(self, sql: str, *arguments: Any) -> bool:
        """Run a statement that changes one row at most, and return whether it has."""
        returning = "" if self.driver.is_sqlite else f" RETURNING {OF_PARTITION}"
        outcome = await self.driver.execute(sql + returning, *arguments)
        return outcome.changed == 1 or len(outcome.rows) == 1

    async def positions(self, group: str) -> dict[int, tuple[int, int]]:
        """The generation and the position of each of the group's partitions."""
        return {row[0]: (row[1], row[2]) for row in (await self.driver.execute(_POSITIONS, group)).rows}

    async def check_not_hidden(self, group: str, partition: int) -> None:
        """A started group has no position here. Raises `HandlerFailed` if a later table on the search path
        has any. Only the user knows whether such a row belongs to this group or to another tenant's."""
        if self.driver.is_sqlite:
            return
        for hidden, first in (await self.driver.execute(hidden_copies(TABLE))).rows:
            query = f"SELECT max(position) FROM {hidden} WHERE name = $1"
            if (await self.driver.value(query, group) or 0) > 0:
                raise _hidden_position(group, partition, hidden, first)

    def check_complete(self, oid: int | None, has_key: bool | None, is_restoring: bool) -> None:
        """pg_restore builds this table's key before most others, so the key alone does not show its end. A
        table that was there before pg_restore connected is not part of the restore."""
        if is_restoring and (oid is None or oid != self._oid):
            raise RestoreInProgress("pg_restore is connected to the database")
        if has_key is False:
            raise RestoreInProgress(
                f"{TABLE} has no primary key. If no restore is running, run: ALTER TABLE {TABLE} ADD"
                " PRIMARY KEY (name, partition)"
            )
        self._oid = oid

    async def has_lineage(self) -> bool:
        """Whether the table has that column."""
        if self.driver.is_sqlite:
            columns = (await self.driver.execute(f"PRAGMA table_info({TABLE})")).rows
            return any(column[1] == "lineage" for column in columns)
        return bool(await self.driver.value(_HAS_LINEAGE))

    def advancing(self, context: Context, *, in_transaction: bool) -> list[tuple[Context, Statement]]:
        """The statements of `advance`, each with the context whose row it must change."""
        check_batch_may_commit()
        if not in_transaction:
            raise _outside(context)
        lock = OF_ALL_PARTITIONS if isinstance(context, BatchContext) else OF_PARTITION
        bound = YIELDS_TO_CLAIMS if self.claims else BOUNDS_WAITS
        sql = _SQLITE_ADVANCE if self.driver.is_sqlite else f"{_ADVANCE}, {lock}, {bound}"
        return [(part, (sql, *self._move_of(part))) for part in parts_of(context)]

    def _move_of(self, part: Context) -> tuple[Any, ...]:
        """The arguments of `_MOVE` and of an advance."""
        last = self.last_commits.get((part.group, part.partition, part.generation))
        place = (last and last.place) or (part.partition, _UNKNOWN)
        return part.row, part.partition, part.generation, part.position, part.group, *place

    async def move_past(self, group: str, partition: int, generation: int, position: int) -> None:
        """As `begin`, if the claim's last commit is there."""
        move = self._move_of(Context(group, partition, position, generation, 1))
        if not await self.write(_MOVE, *move):
            raise _claimed_since(group, partition)

    def advance(
        self, context: Context, send: Callable[[Statement], Outcome], *, in_transaction: bool
    ) -> None:
        """The `advance` of a blocking library."""
        for part, statement in self.advancing(context, in_transaction=in_transaction):
            self.check_advance(context, part, send(statement))

    def check_advance(self, context: Context, part: Context, outcome: Outcome) -> None:
        """Raises `PartitionLost` if the row is unchanged, or `InvalidRequest` for a second `advance`."""
        place = part.group, part.partition
        is_done = outcome.rows[0][0] if outcome.rows else outcome.changed == 1
        if not is_done and self._last_parts.get(place) is part:
            raise InvalidRequest(
                f"group {part.group!r}: the handler has called `advance` before: call it once, in one "
                "transaction with all effects"
            )
        if (last := self.last_commits.get((*place, part.generation))) is not None:
            last.note_advance(context, is_done=is_done)
        if not is_done:
            raise PartitionLost(
                f"position {part.position} of partition {part.partition} is handled already, another member"
                f" of {part.group!r} has claimed it, or an earlier commit is lost: roll this transaction"
                " back"
            )
        self._last_parts[place] = part


class SqlTable:
    """The public methods of all built-in tables. Applications subclass the tables, so the two attributes
    have a prefix. Other modules use `rows_of` and `standard_rows`."""

    def __init__(self, driver: Driver, *, creates_at_first_use: bool = False) -> None:
        self._sql_driver = driver
        self._sql_rows = TableRows(driver, creates_at_first_use=creates_at_first_use)

    async def probe_database(self) -> object:
        """Run a trivial query, and return a value that changes when the database restarts. Raises if the
        database accepts no writes, and `InvalidRequest` if waiting cannot help."""
        if rows_of(self) is None:
            return None
        try:
            if self._sql_driver.is_sqlite:
                return await self._sql_driver.value("SELECT 1")
            start, is_standby, is_read_only, *table = (await self._sql_driver.execute(_PROBE)).rows[0]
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
        self._sql_rows.check_complete(*table)
        return start

    async def claim(self, group: str, partition: int, generation: int) -> int | None:
        """See `Table`."""
        await self._sql_rows.prepare()
        row = group, partition
        if self._sql_driver.is_sqlite:  # no upsert or RETURNING, which older versions lack
            steps = [(_SQLITE_ADD, *row, _UNKNOWN, generation - 1), (_SQLITE_FENCE, *row, generation)]
            is_fenced = (await self._sql_driver.transact(steps)).changed == 1
            position = await self._sql_driver.value(_GET.format("position"), *row) if is_fenced else None
        else:
            position = await claim_despite_locks(self._sql_driver.value, TABLE, (_CLAIM, *row, generation))
        if position is None:
            raise _claimed_since(*row, await self._sql_driver.value(_GET.format("generation"), *row) or 0)
        return _position_of(position)

    async def position(self, group: str, partition: int) -> int:
        """See `ParkingTable`."""
        return int(await self._sql_driver.value(_GET.format("position"), group, partition) or 0)

    async def begin(self, group: str, partition: int, generation: int, position: int) -> None:
        """See `Table`."""
        if not await self._sql_rows.write(_BEGIN, group, partition, generation, position):
            raise _claimed_since(group, partition)

    async def lineage(self, group: str, partition: int) -> str | None:
        """See `LineageTable`."""
        if not await self._sql_rows.has_lineage():
            return None
        stored: str | None = await self._sql_driver.value(_GET.format("lineage"), group, partition)
        return stored

    async def set_lineage(self, group: str, partition: int, generation: int, lineage: str) -> None:
        """See `LineageTable`."""
        if not await self._sql_rows.has_lineage():
            add = add_column_in_sqlite if self._sql_driver.is_sqlite else add_column_in_postgres
            await add(self._sql_driver.value, TABLE, _LINEAGE_COLUMN)
        await self._sql_rows.write(_SET_LINEAGE, group, partition, generation, lineage)

    async def rows(self, prefix: str, partition: int) -> dict[str, int]:
        """See `RowsTable`."""
        return {
            row[0]: row[1]
            for row in (await self._sql_driver.execute(_ROWS, partition, len(prefix), prefix)).rows
        }

    async def put_row(self, group: str, partition: int, generation: int, name: str, position: int) -> None:
        """See `RowsTable`."""
        put = _SQLITE_PUT if self._sql_driver.is_sqlite else _PUT
        if not await self._sql_rows.write(put, group, partition, generation, name, position):
            raise _claimed_since(group, partition)

    async def generation(self, group: str) -> int:
        """The highest generation of the group's rows; 0 if it has none."""
        await self._sql_rows.prepare()
        return int(await self._sql_driver.value(_GENERATION, group))

    async def rebuild(
        self, group: str, partitions: int, generation: int, clear: Callable[[Any], Any]
    ) -> None:
        """The transaction of `Consumer.rebuild`. A handler that has advanced commits before `clear`
        runs."""
        lock: list[Statement] = [(_READ_COMMITTED,), (_LOCK_ALL, group, generation, partitions)]
        if self._sql_driver.is_sqlite:
            lock = [(_SQLITE_ADD, group, partition, 0, generation) for partition in range(partitions)]
        rewind = _REWIND, group, generation, replay_row(group), len(group) + 1, f"{group}/"
        if isinstance(clear, DeclaredClear):
            await clear.transact(self._sql_driver, [*lock, rewind])
        else:
            await self._sql_driver.transact([*lock, rewind], clear)


def rows_of(table: object) -> TableRows | None:
    """The rows of a built-in table, also through an application's object that forwards its attributes. A
    subclass that skips `__init__` has none."""
    rows = getattr(table, "_sql_rows", None)
    return rows if isinstance(rows, TableRows) else None


def standard_rows(table: object, *methods: str) -> TableRows | None:
    """The rows, if a member may use them without `claim`, `begin` and these methods. A subclass that
    overrides one may give a group's rows other names."""
    is_standard = all(inherits(table, name) for name in ("claim", "begin", *methods))
    return rows_of(table) if is_standard else None


def inherits(table: object, method: str) -> bool:
    """Whether this is a built-in table, or a subclass that leaves the method as it is."""
    return isinstance(table, SqlTable) and (
        getattr(getattr(table, method), "__func__", None) is getattr(SqlTable, method)
    )


class SqliteTable(SqlTable):
    """A table in SQLite, on the handlers' connection. While a handler awaits inside its transaction, the
    others wait.

    For a `BlockingClient`, open the connection with `check_same_thread=False`. The handlers that share it
    then run one at a time.
    """

    _sql_driver: SqliteDriver

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._connection = connection
        super().__init__(SqliteDriver(connection, _CREATE))

    def advance(self, context: Context) -> None:
        """Record the event as handled. Call it once, in the transaction of the event's effects. Raises
        `PartitionLost` if the event was already handled, or if another member has claimed the partition."""
        self._sql_rows.advance(
            context, self._sql_driver.send, in_transaction=not commits_each(self._connection)
        )

    async def probe_database(self) -> object:
        """An open connection to SQLite has no outages."""
        return None


class PostgresTable(SqlTable):
    """A table in PostgreSQL, on an `asyncpg` pool. `await table.open()` creates it if necessary."""

    _sql_driver: AsyncpgDriver

    def __init__(self, pool: Any) -> None:
        super().__init__(AsyncpgDriver(lambda: self._pool))
        self._pool = pool

    async def open(self) -> PostgresTable:
        """Create the table if it does not exist. Raises `StorageFault`, with the SQL to run, if the role
        may not create it."""
        await self._sql_rows.create()
        return self

    async def advance(self, connection: Any, context: Context) -> None:
        """As `SqliteTable.advance`, within the transaction that `connection` is in."""
        for part, statement in self._sql_rows.advancing(
            context, in_transaction=connection.is_in_transaction()
        ):
            self._sql_rows.check_advance(context, part, await self._sql_driver.send(connection, statement))

    async def probe_database(self) -> object:
        """A single connection in place of a pool cannot reconnect, so nothing waits for it."""
        if not hasattr(self._pool, "acquire"):
            return None
        if getattr(self._pool, "is_closing", bool)():
            raise InvalidRequest("the table's pool is closed")
        return await super().probe_database()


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
        "copy. To start again, call the consumer's `rebuild`",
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
