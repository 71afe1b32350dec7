"""The relay's own connection to the application's database.

A connection opens at its first use, and again after a failure. Its methods raise `Unavailable` if a later
attempt may succeed, and otherwise `StorageFault`. No error message contains the password.
"""

import asyncio
import re
from collections.abc import AsyncIterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from importlib import import_module
from pathlib import Path
from typing import Any, Protocol

from allsource.client.read_models.search_path import hidden_copies
from allsource.config.connection_string import unwrapped
from allsource.storage.model.errors import AllsourceError, InvalidRequest, StorageFault, Unavailable
from allsource.storage.postgres.driver import dial, quoted, untraced
from allsource.storage.postgres.failures import connection_errors, explain, is_lost
from allsource.storage.postgres.liveness import Liveness, Replaced, connection_class, repeating
from allsource.storage.postgres.target import parse_target

with suppress(ModuleNotFoundError):  # Python may lack it
    import sqlite3

Statement = tuple[str, Sequence[str]]
"""SQL with `?` placeholders, and their values."""

_URL = re.compile(r"(postgres|postgresql|sqlite)(?:\+\w+)?://(.*)", re.DOTALL)
_STATEMENT_S = 60.0
_NO_TABLES = "has no outbox; call `Outbox().create(connection)` and commit, or run Django's `migrate`"
_BEGIN_WRITE = (
    "BEGIN ISOLATION LEVEL READ COMMITTED; SELECT set_config('synchronous_commit', 'local', true)"
    " WHERE current_setting('synchronous_commit') = 'off'"
)
"""Makes the commit durable even if `synchronous_commit` is off. The relay reuses a row's receipt once it
has deleted the row (`term`), so a crash of the database must not undo that deletion."""
_BEGIN_READ = "BEGIN ISOLATION LEVEL READ COMMITTED; SET LOCAL idle_in_transaction_session_timeout = '10s'"
"""For a database whose default is SERIALIZABLE. There a plain read of the outbox would conflict with every
append, and make transactions of the application fail that succeed without a relay."""
_NEEDS_VACUUM = """SELECT 1 FROM pg_class WHERE oid = ' allsource_outbox'::regclass
    AND pg_has_role(relowner, 'USAGE') AND NOT EXISTS (SELECT FROM allsource_outbox)
    AND pg_relation_size(oid) + coalesce(pg_relation_size(nullif(reltoastrelid, 0)), 0) > 0"""
"""Whether the table has no row, and its files have content that this user's VACUUM can truncate."""
_NO_KEY = (
    "the table allsource_outbox_relay has no primary key, as during pg_restore. If no restore is running,"
    " run: DELETE FROM allsource_outbox_relay; ALTER TABLE allsource_outbox_relay ADD PRIMARY KEY (id)"
)
_UNDEFINED_TABLE, _NO_MATCHING_CONSTRAINT, _INSUFFICIENT_PRIVILEGE = "42P01", "42P10", "42501"
_SQLITE_TRANSIENT = ("BUSY", "LOCKED", "FULL", "IOERR", "NOMEM", "PROTOCOL")


class Database(Protocol):
    """PostgreSQL or SQLite."""

    now_ms: str
    """SQL for the database's time."""
    location: str
    """Where the outbox is, without the credentials."""
    awaits_tables: bool
    """Whether missing tables in PostgreSQL raise `Unavailable` instead of `StorageFault`. The relay sets it
    once it has seen the tables, because a restore drops them for a while."""

    async def run(self, *statements: Statement) -> list[Any]:
        """Run the statements in one transaction. The last may be a SELECT, which returns the rows and may
        run after the commit."""
        ...

    async def try_update(self, statement: Statement) -> bool:
        """Run an UPDATE without an explicit transaction, where that is safe and saves work. Returns whether
        it has changed a row."""
        ...

    async def hidden_outboxes(self) -> list[str]:
        """The qualified names of the outbox tables that this one hides on the search path."""
        ...

    async def vacuum(self) -> None:
        """If the outbox is empty, remove its deleted rows from the files, where an erasure cannot reach
        them. It can wait for seconds, so it needs a connection of its own."""
        ...

    async def close(self) -> None:
        """Close the connection."""
        ...


def database_of(url: str, *, only_reads: bool = False) -> Database:
    """The database with this URL, which may name a driver as SQLAlchemy's do. Raises `InvalidRequest`."""
    url = unwrapped(url)
    match = _URL.fullmatch(url) if isinstance(url, str) else None
    if match and match[1] != "sqlite":
        try:
            return _Postgres(f"postgresql://{match[2]}", only_reads)
        except StorageFault as error:
            raise InvalidRequest(error.message) from None
    if match and match[2].startswith("/") and match[2] not in ("/", "/:memory:"):
        return _Sqlite(Path(match[2][1:]).absolute())
    raise InvalidRequest(
        "the URL of an outbox is postgresql://USER@HOST/DATABASE, sqlite:///RELATIVE/FILE or"
        " sqlite:////ABSOLUTE/FILE"
    )


class _Postgres:
    """An outbox in PostgreSQL. The session holds no state, so a connection pooler may use any mode."""

    now_ms = "CAST(extract(epoch FROM clock_timestamp()) * 1000 AS BIGINT)"
    awaits_tables = False

    def __init__(self, url: str, only_reads: bool = False) -> None:
        self._target = parse_target(url, "public")
        self._needs_primary = self._target.wants_primary or not only_reads
        self._schema_prefix = f"{quoted(self._target.schema)}." if re.search(r"[?&]schema=", url) else ""
        place = map(self._target.parameters.get, ("host", "hostaddr", "port", "dbname", "options"))
        self.location = repr([*place, self._target.schema])
        self._connection: Any = None
        self._isolation: str | None = None
        """The connection's default isolation level, or None before the first read."""
        self._lock, self._liveness = asyncio.Lock(), Liveness(self._target)

    async def run(self, *statements: Statement) -> list[Any]:
        async def attempt() -> list[Any]:
            async with self._connected():
                return await self._run(statements)

        return await repeating(attempt)  # all statements on an outbox are idempotent

    async def try_update(self, statement: Statement) -> bool:
        async def attempt() -> bool:
            async with self._connected():
                if self._isolation != "read committed":  # at other levels, a concurrent change is an error
                    return False
                return bool(await self._connection.execute(self._inline_values(*statement)) != "UPDATE 0")

        return await repeating(attempt)

    @asynccontextmanager
    async def _connected(self) -> AsyncIterator[None]:
        """Give the block exclusive use of an open connection. Any failure closes the connection."""
        async with self._lock:
            if self._connection is None:
                self._connection, is_pooled = await dial(
                    self._target,
                    {},
                    writable=self._needs_primary,
                    statement_cache_size=0,
                    connection_class=connection_class(),
                )
                self._liveness.watch(self._connection, is_pooled=is_pooled)
                self._isolation = None
            try:
                async with asyncio.timeout(_STATEMENT_S):
                    with untraced():
                        yield
            except BaseException as error:
                await self.close()  # which also rolls back
                if isinstance(error, connection_errors()) and not isinstance(error, Replaced):
                    raise self._translate_error(error) from None
                raise

    async def _run(self, statements: Sequence[Statement]) -> list[Any]:
        texts = [self._inline_values(*statement) for statement in statements]
        query = texts.pop() if texts[-1].startswith("SELECT") else None
        if texts:  # in one message, so that a relay that is paused or cut off never keeps a lock
            await self._connection.execute(f"{_BEGIN_WRITE}; {'; '.join(texts)}; COMMIT")
        return [] if query is None else await self._read(self._connection, query)

    async def _read(self, connection: Any, query: str) -> list[Any]:
        self._isolation = self._isolation or await connection.fetchval("SHOW transaction_isolation")
        if self._isolation != "serializable":
            return list(await connection.fetch(query))
        await connection.execute(_BEGIN_READ)
        rows = list(await connection.fetch(query))
        await connection.execute("COMMIT")
        return rows

    async def hidden_outboxes(self) -> list[str]:
        if self._schema_prefix:
            return []
        return [row[0] for row in await self.run((hidden_copies("allsource_outbox").lstrip(), ()))]

    async def vacuum(self) -> None:
        if await self.run((_NEEDS_VACUUM, ())):
            async with self._connected():
                await self._connection.execute(
                    f"VACUUM (SKIP_LOCKED) {self._schema_prefix}allsource_outbox"
                )

    def _inline_values(self, text: str, values: Sequence[str]) -> str:
        """The statement with its values as literals, and its tables in the URL's schema. A message with
        several statements cannot have parameters. Hexadecimal literals need no escaping."""
        first, *rest = text.split("?")
        for value, following in zip(values, rest, strict=True):
            first += f"convert_from(decode('{value.encode().hex()}', 'hex'), 'UTF8'){following}"
        return first.replace(" allsource_outbox", f" {self._schema_prefix}allsource_outbox")

    def _translate_error(self, error: BaseException) -> AllsourceError:
        where, state = self._target.description, getattr(error, "sqlstate", "")
        if state == _UNDEFINED_TABLE:
            return (Unavailable if self.awaits_tables else StorageFault)(f"{where} {_NO_TABLES}")
        if state == _NO_MATCHING_CONSTRAINT:
            return Unavailable(f"{where}: {_NO_KEY}")
        if state == _INSUFFICIENT_PRIVILEGE:
            return StorageFault(
                f"{where}: {error}; grant this user SELECT, INSERT, UPDATE and DELETE on the tables"
                " allsource_outbox and allsource_outbox_relay"
            )
        if is_lost(error):
            return Unavailable(f"{where}: the connection was lost ({str(error) or 'no response in time'})")
        return explain(error, self._target)

    async def close(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.terminate()
        await self._liveness.stop()


class _Sqlite:
    """An outbox in SQLite. The connection has its own thread, because a statement may wait for a lock."""

    now_ms = "CAST((julianday('now') - 2440587.5) * 86400000 AS BIGINT)"
    awaits_tables = False

    def __init__(self, path: Path) -> None:
        import_module("sqlite3")  # raises if Python lacks it
        self.location = str(path)
        self._path = path
        self._connection: sqlite3.Connection | None = None
        self._inode: int | None = None
        self._thread: ThreadPoolExecutor | None = None

    async def run(self, *statements: Statement) -> list[Any]:
        self._thread = self._thread or ThreadPoolExecutor(1, "allsource-outbox")
        return await asyncio.wrap_future(self._thread.submit(self._run, statements))

    def _run(self, statements: Sequence[Statement]) -> list[Any]:
        try:
            connection = self._connection or self._connect()
            if _inode_of(self._path) != self._inode:
                self._disconnect()
                raise Unavailable(f"{self._path} was replaced or removed")
            connection.execute("BEGIN" if statements[0][0].startswith("SELECT") else "BEGIN IMMEDIATE")
            found = [connection.execute(text, values).fetchall() for text, values in statements]
            if any(text.startswith("DELETE") for text, _ in statements):
                _clear_if_empty(connection)
            connection.execute("COMMIT")
        except sqlite3.Error as error:
            self._disconnect()  # which also rolls back
            if "no such table" in str(error):
                raise StorageFault(f"{self._path} {_NO_TABLES}") from None
            is_transient = any(name in getattr(error, "sqlite_errorname", "") for name in _SQLITE_TRANSIENT)
            raise (Unavailable if is_transient else StorageFault)(f"{self._path}: {error}") from None
        return found[-1]

    async def try_update(self, statement: Statement) -> bool:
        return False

    async def hidden_outboxes(self) -> list[str]:
        return []

    async def vacuum(self) -> None:
        if not await self.run(("SELECT 1 FROM allsource_outbox LIMIT 1", ())):
            assert self._thread is not None
            await asyncio.wrap_future(self._thread.submit(self._truncate_log))

    def _truncate_log(self) -> None:
        """A deletion overwrites its rows, but not their copies in a write-ahead log. A checkpoint that
        waits for a reader blocks the writers, so this one gives up at once."""
        assert self._connection is not None
        with suppress(sqlite3.OperationalError):
            self._connection.execute("PRAGMA busy_timeout = 0")
            self._connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")

    def _connect(self) -> sqlite3.Connection:
        self._connection = sqlite3.connect(f"{self._path.as_uri()}?mode=rw", isolation_level=None, uri=True)
        self._connection.execute("PRAGMA secure_delete = ON")  # an erasure cannot reach the free pages
        self._connection.execute("PRAGMA synchronous = FULL")
        self._inode = _inode_of(self._path)
        return self._connection

    def _disconnect(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()

    async def close(self) -> None:
        thread, self._thread = self._thread, None
        if thread is not None:
            closed = thread.submit(self._disconnect)
            thread.shutdown(wait=False)
            await asyncio.shield(asyncio.wrap_future(closed))


def _inode_of(path: Path) -> int | None:
    try:
        return path.stat().st_ino
    except OSError:
        return None


def _clear_if_empty(connection: sqlite3.Connection) -> None:
    """If the outbox is empty, make SQLite overwrite the table's first page. When a writer splits that page,
    copies of its rows stay in it."""
    if not connection.execute("SELECT 1 FROM allsource_outbox LIMIT 1").fetchall():
        connection.execute("DELETE FROM allsource_outbox")
