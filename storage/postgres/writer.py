"""A node's writing connection: it holds the schema's lock, is checked while idle, and is replaced safely.

Every sync stores its number in the same transaction as its data. A new connection first takes the lock,
which proves that the old session and its transaction have ended, and then reads that number. The number
shows whether an interrupted sync was committed, so repeating a sync does not break RULES.md rule 16. It
also shows whether the server has lost acknowledged syncs, as an asynchronous standby may have. That, and a
start of another process in the meantime, and a copy in the schema's place, are permanent faults.

The checks double as a lease: the server ends the session of a process that has stopped sending them, even
if a proxy keeps its TCP connection open.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from time import monotonic
from typing import Any

from allsource.storage.model.errors import AllsourceError, DirectoryInUse, ForeignDirectory, Unavailable
from allsource.storage.model.identity import Identity
from allsource.storage.model.recovery.restores import Facts, continuity
from allsource.storage.postgres import log_tables
from allsource.storage.postgres.driver import IS_WRITABLE, SILENCE_S, connect, holds, watched
from allsource.storage.postgres.failures import all_errors, explain, is_full, is_transient
from allsource.storage.postgres.migrate import LOCK_HOLDER, SchemaOwner, prepare, take_schema
from allsource.storage.postgres.overlay import Layer
from allsource.storage.postgres.restores import NOTE_TABLES, SAME_TABLES, facts_of
from allsource.storage.postgres.target import Target

CHECK_EVERY_S = 1.0
RETRY_AFTER_S = 0.2
CHECK_TIMEOUT_S = 10.0
WRITE_TIMEOUT_S = 30.0
STALLED_S = 3.0
"""A statement that has run for this long counts as an outage."""

_LAST_SYNC = "last sync"
"""The metadata key of the newest sync's incarnation and number."""
_NEXT_INCARNATION = "UPDATE store SET incarnation = incarnation + 1 RETURNING incarnation"
_STORED = f"SELECT replica_id, incarnation, (SELECT value FROM meta WHERE name = '{_LAST_SYNC}') FROM store"
_BACKEND = "SELECT pid, backend_start FROM pg_stat_activity WHERE pid = pg_backend_pid()"
_END_BACKEND = f"SELECT pg_terminate_backend(pid) {LOCK_HOLDER} AND pid = $2 AND backend_start = $3"
_WRITE_NOTHING = "UPDATE store SET incarnation = incarnation"
"""Its commit waits for the disk and for synchronous standbys, which the interrupted commit may not have."""


async def _note_facts(connection: Any) -> Facts:
    async with connection.transaction():
        await connection.execute(NOTE_TABLES)
        return await facts_of(connection)


class Writer:
    """It runs on the session's event loop; any thread can read `outage`."""

    identity: Identity
    facts: Facts
    """Where the schema was when it was opened."""

    def __init__(self, target: Target, *, fsync: bool, lost: Callable[[], None]) -> None:
        """`lost` is called when the connection is given up."""
        self.synced = 0
        """The number of the newest sync that is known to be committed."""
        self.connection: Any = None
        self._target = target
        self._fsync = fsync
        self._lost = lost
        self._lock = asyncio.Lock()
        self._backend: tuple[Any, ...] = ()
        """The process id and start time of the server process that took the lock last."""
        self._fault: AllsourceError | None = None
        self._down: str | None = None
        """Why the last attempt to reconnect failed."""
        self._down_since = self._busy_since = 0.0

    async def open(self, wanted: SchemaOwner, lock_timeout_s: float) -> None:
        """Create or upgrade the schema, lock it, and begin a new incarnation."""
        self.connection = await self._connect()
        await watched(self._target, self.connection, self._open(wanted, lock_timeout_s))

    async def _open(self, wanted: SchemaOwner, lock_timeout_s: float) -> None:
        identity = await prepare(self.connection, self._target, wanted, lock_timeout_s=lock_timeout_s)
        await take_schema(self.connection, self._target, lock_timeout_s)
        self._backend = tuple(await self.connection.fetchrow(_BACKEND))
        self.identity = identity._replace(incarnation=await self.connection.fetchval(_NEXT_INCARNATION))
        self.facts = await _note_facts(self.connection)

    async def _connect(self) -> Any:
        commit = "on" if self._fsync else "off"
        return await connect(self._target, synchronous_commit=commit, idle_session_timeout=f"{SILENCE_S}s")

    @property
    def outage(self) -> str | None:
        """Why nothing can be written at present, or None."""
        if self._fault is not None:
            return self._fault.message
        if self._down is None and (since := self._busy_since) and monotonic() - since > STALLED_S:
            return (
                f"{self._target.description}: the server has not responded for {monotonic() - since:.0f} s"
            )
        return self._down

    def check(self, grace_s: float) -> None:
        """Raise the permanent fault, or `Unavailable` if the connection has been lost for `grace_s`."""
        if self._fault is not None:
            raise self._fault.with_traceback(None)
        if self._down_since and monotonic() - self._down_since > grace_s and (why := self.outage):
            raise Unavailable(why)

    async def keep(self) -> None:
        """Check the connection and replace it, until cancelled or until a permanent fault."""
        while self._fault is None:
            await asyncio.sleep(CHECK_EVERY_S if self.connection is not None else RETRY_AFTER_S)
            with suppress(*all_errors()):
                async with self._using(CHECK_TIMEOUT_S) as connection:
                    if not await holds(
                        connection,
                        f"{IS_WRITABLE} AND pg_backend_pid() = {self._backend[0]} AND {SAME_TABLES}",
                    ):
                        self.disconnect()

    async def write(self, number: int, layer: Layer, log_ids: Mapping[int, int]) -> None:
        """Commit a layer as the sync with this number, unless an earlier attempt did."""
        incarnation = self.identity.incarnation
        numbered = replace(layer, meta={**layer.meta, _LAST_SYNC: b"%d %d" % (incarnation, number)})
        async with self._using(WRITE_TIMEOUT_S) as connection:
            if self.synced == number:
                return
            # Metadata is always durable, because it identifies a node to its peers.
            is_durable = self._fsync or bool(layer.meta)
            if is_durable != self._fsync or log_tables.needs_transaction(layer):
                await connection.execute(f"BEGIN; SET LOCAL synchronous_commit = {is_durable}")
                await log_tables.write(connection, incarnation, numbered, log_ids)
                await connection.execute("COMMIT")
            else:
                await log_tables.write(connection, incarnation, numbered, log_ids)
            self.synced = number

    @asynccontextmanager
    async def _using(self, timeout_s: float) -> AsyncIterator[Any]:
        """The connection, which holds the lock. It is given up after any error but a confirmed rollback."""
        async with self._lock:
            if self._fault is not None:
                raise self._fault
            self._busy_since = self._busy_since or monotonic()
            try:
                if self.connection is None or self.connection.is_closed():
                    await self._reconnect()
                async with asyncio.timeout(timeout_s):
                    yield self.connection
            except BaseException as error:
                is_intact = self.connection is not None and (is_full(error) or is_transient(error))
                if not is_intact or self.connection.is_in_transaction():
                    self.disconnect()
                if isinstance(error, TimeoutError):
                    self.give_up(error)  # the stall lasts until a statement succeeds, not just a reconnect
                else:
                    self._busy_since = 0.0
                raise
            self._busy_since = 0.0

    async def _reconnect(self) -> None:
        self.disconnect()
        connection = None
        try:
            connection = await self._connect()
            async with asyncio.timeout(CHECK_TIMEOUT_S):
                await self.verify(connection)
                await self._refuse_copy(connection)
                # The server may not have noticed yet that the old connection is gone.
                await connection.execute(_END_BACKEND, self._target.schema, *self._backend)
                try:
                    await take_schema(connection, self._target, CHECK_TIMEOUT_S / 2)
                except DirectoryInUse as error:  # if that process starts, the next attempt finds out
                    raise Unavailable(error.message) from error
                self._backend = tuple(await connection.fetchrow(_BACKEND))
                stored = await self.verify(connection)
                await connection.execute(_WRITE_NOTHING)
            self.synced, self.connection, connection = stored, connection, None
            self._down, self._down_since = None, 0.0
        except all_errors() as error:
            failure = error if isinstance(error, AllsourceError) else explain(error, self._target)
            self._down = failure.message
            raise self._fault or Unavailable(failure.message) from error
        finally:
            if connection is not None:
                connection.terminate()

    async def _refuse_copy(self, connection: Any) -> None:
        """Only a start can begin the history that a copy needs."""
        if continuity(self.facts, await _note_facts(connection)) == "copied":
            self._fault = ForeignDirectory(
                f"{self._target.description} was replaced with a copy; start the node again", temporary=True
            )
            raise self._fault

    async def verify(self, connection: Any) -> int:
        """The number of the newest sync in the server behind a new connection. Raises the permanent fault
        unless that server has exactly this process's data."""
        schema, ours, acknowledged = self._target.description, self.identity, self.synced
        has_store = await holds(connection, "to_regclass('store') IS NOT NULL")
        replica_id, incarnation, last = await connection.fetchrow(_STORED) if has_store else ("", 0, None)
        written_by, number = map(int, (last or b"0 0").split())
        stored = number if written_by == ours.incarnation else 0
        if replica_id != ours.replica_id:
            self._fault = ForeignDirectory(
                f"{schema} is no longer the schema that this node opened: it was dropped, or the address"
                " leads to another server; correct that, then start the node again"
            )
        elif incarnation > ours.incarnation:
            self._fault = DirectoryInUse(f"{schema}: another process has taken this schema over")
        elif incarnation < ours.incarnation or stored < acknowledged:
            self._fault = ForeignDirectory(
                f"{schema} has lost writes that it had acknowledged (it has {stored} of this process's"
                f" {acknowledged} syncs), as after a failover to an asynchronous standby. Return to the"
                " server that has them, or replace the node; starting it here accepts the loss",
                temporary=not self._fsync,  # durability "os" accepts that a crash loses writes
            )
        if self._fault is not None:
            raise self._fault
        return stored

    def give_up(self, error: TimeoutError) -> None:
        """Report an outage at once, because the server did not respond in time."""
        self.disconnect()
        self._down = explain(error, self._target).message

    def disconnect(self) -> None:
        """Give up the connection, and with it the lock."""
        connection, self.connection = self.connection, None
        if connection is not None:
            self._down_since = monotonic()
            connection.terminate()
            self._lost()
