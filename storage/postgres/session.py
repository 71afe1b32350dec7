"""A node's session with its schema: one writing connection and one reading connection.

Only one process can write: the writing connection holds the schema's lock (`writer`). Every other
connection is checked against the writer's state when it opens, and closed when the writer's connection is
lost, so none of them uses a server that lacks this process's writes.

`Storage` is called from an event loop that must not be re-entered, and from a sync thread, but an asyncpg
connection belongs to one loop. The connections therefore use a private loop in its own thread, and a caller
blocks. Each query costs two thread switches and a round trip, so frequent lookups are served from memory
(`overlay`, `key_filter`).

A sync waits for a lost server, because it runs in its own thread. A read blocks the node's event loop, so
it waits only for the first seconds of an outage.

The session also starts three background tasks, each with its own connection: `projection`, `erasing`, and
the initial load of the `key_filter`.
"""

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from contextlib import suppress
from typing import Any
from weakref import WeakSet

from allsource.storage.concurrency.event_loop import keep_running
from allsource.storage.concurrency.loop_thread import LoopThread
from allsource.storage.model.errors import AllsourceError, Unavailable
from allsource.storage.model.identity import Identity
from allsource.storage.model.partition import DELETION_MARKS
from allsource.storage.postgres import purging
from allsource.storage.postgres.driver import connect, watched
from allsource.storage.postgres.erasing import STRIDE, Erasing, named, partition_of, read_log_ids
from allsource.storage.postgres.failures import (
    all_errors,
    connection_errors,
    explain,
    is_full,
    is_transient,
)
from allsource.storage.postgres.key_filter import BloomFilter, KeyFilter, tag_key
from allsource.storage.postgres.log_copy import LogCopy
from allsource.storage.postgres.log_tables import HAS_DELETIONS, HAS_FORMAT_5, HAS_LABELS
from allsource.storage.postgres.migrate import LOCK_TIMEOUT_S, SchemaOwner
from allsource.storage.postgres.overlay import Layer
from allsource.storage.postgres.projection import Projection
from allsource.storage.postgres.target import Target
from allsource.storage.postgres.writer import CHECK_TIMEOUT_S, RETRY_AFTER_S, Writer

FULL_TIMEOUT_S = 60.0
"""How long a sync retries while the server's disk is full."""
FULL_RETRY_S = 0.25
TRIES = 5
"""How often a sync is tried if the server rolls it back, for example after a deadlock."""
OUTAGE_TIMEOUT_S = 120.0
"""How long a sync waits for a server that is lost, read-only or blocked."""
STOP_TIMEOUT_S = 5.0
"""The same, once the node is stopping."""
READ_GRACE_S = 3.0
"""How long reads wait after a connection is lost."""
READ_TIMEOUT_S = 15.0
CATCH_UP_S = 2.0
"""How long `close` waits for the query tables to catch up."""

_SEEN_COUNT = """
    SELECT count(*)
         + count(*) FILTER (WHERE first_version = 1) + count(*) FILTER (WHERE first_tag_number = 1)
    FROM log_parts
"""
_SEEN = "SELECT partition_id, stream_id, first_version, first_id, tag, first_tag_number FROM log_parts"
_DELETION_MARKS = f"FROM log_marks WHERE starts_with(name, '{DELETION_MARKS}')"


class Session:
    """Blocking access to a node's schema. Any thread can call it, but `flush` calls must not overlap."""

    identity: Identity
    projection: Projection
    has_deletions: bool
    """Whether the schema had log format 3 when it was opened."""
    has_format_4: bool
    """Likewise for log format 4."""
    has_format_5: bool
    has_dropped: bool
    """Whether a partition's log had ever been dropped by then."""

    def __init__(
        self, target: Target, wanted: SchemaOwner, *, fsync: bool, lock_timeout_s: float = LOCK_TIMEOUT_S
    ) -> None:
        """Create or upgrade the schema, and lock it. Raises `StorageFault`, a subclass, or
        `Unavailable`."""
        self.target = target
        self.seen = KeyFilter()
        self.full: str | None = None
        """Set while the running sync is blocked because the server's disk is full."""
        self.flushes = self.reads = 0
        self.writer = Writer(target, fsync=fsync, lost=self._close_others)
        self._others: WeakSet[Any] = WeakSet()
        self._flush_timeout_s = OUTAGE_TIMEOUT_S
        self._flush_limit: asyncio.Timeout | None = None
        self._reader: Any = None
        self._unreadable: str | None = None
        """Why the reading connection cannot be opened. `_reopen_reader` runs while this is set."""
        self._reopening: asyncio.Task[None] | None = None
        self._tasks: list[asyncio.Task[None]] = []
        self._loop = LoopThread("PostgreSQL session")
        self._loop.start()
        try:
            self._call(self._open(wanted, lock_timeout_s))
        except BaseException:
            self.close()
            raise

    async def _open(self, wanted: SchemaOwner, lock_timeout_s: float) -> None:
        await self.writer.open(wanted, lock_timeout_s)
        self.identity = self.writer.identity
        connection = self.writer.connection
        await watched(self.target, connection, self._load(connection, wanted.partitions))
        background = {
            "the check of the PostgreSQL connection": self.writer.keep,
            "the copy to the query tables": self.projection.run,
            "the deletion of dropped logs": self._erasing.run,
        }
        self._tasks = [asyncio.create_task(keep_running(work, name)) for name, work in background.items()]
        self._tasks.append(asyncio.create_task(self._read_seen()))

    async def _load(self, connection: Any, partitions: int) -> None:
        commits = await connection.fetch("SELECT partition_id, commit_index FROM hard_states")
        self.has_deletions, self.has_format_4, self.has_format_5 = await connection.fetchrow(
            f"SELECT {HAS_DELETIONS}, {HAS_LABELS}, {HAS_FORMAT_5} FROM store"
        )
        self._log_ids = await read_log_ids(connection, partitions + 1)
        self.has_dropped = any(log_id != partition for partition, log_id in self._log_ids.items())
        self.projection = Projection(self.target, self._connect, self._log_ids)
        self._log_copy = LogCopy(self._log_ids)
        self.projection.advance(dict(commits))
        self._erasing = Erasing(self._connect)
        await self._erasing.find(connection, self._log_ids)

    async def _connect(self) -> Any:
        """Open a connection for reads, or for work that can be repeated after a crash."""
        self.writer.check(READ_GRACE_S)
        connection = await connect(self.target, synchronous_commit="off")
        try:
            async with asyncio.timeout(CHECK_TIMEOUT_S):
                await self.writer.verify(connection)
        except BaseException:
            connection.terminate()
            raise
        self._others.add(connection)
        return connection

    def _close_others(self) -> None:
        for connection in list(self._others):
            connection.terminate()
        self._others.clear()

    async def _read_seen(self) -> None:
        """Load the keys of the existing log into the filter.

        Until this succeeds, every lookup queries the database, which is slower but correct. An error is
        ignored, because the next read or write reports any problem with the server.
        """
        try:
            await self._read_all_seen(await self._connect())
        except all_errors():
            return

    async def _read_all_seen(self, connection: Any) -> None:
        try:
            marks = self.has_deletions and await connection.fetchval(f"SELECT count(*) {_DELETION_MARKS}")
            stored = BloomFilter(await connection.fetchval(_SEEN_COUNT) + marks)
            async with connection.transaction():
                if marks:
                    names = connection.cursor(f"SELECT partition_id, name {_DELETION_MARKS}", prefetch=1000)
                    async for log_id, name in names:
                        stored.add(hash((partition_of(log_id), name)))
                async for row in connection.cursor(_SEEN, prefetch=1000):
                    log_id, stream, version, first_id, tag, number = row
                    partition = partition_of(log_id)
                    stored.add(hash((partition, first_id)))
                    if version == 1:
                        stored.add(hash((partition, stream)))
                    if number == 1:
                        stored.add(hash((partition, tag_key(tag))))
        finally:
            connection.terminate()
        self.seen.complete(stored)

    @property
    def outage(self) -> str | None:
        """Why the server cannot be used at present, or None."""
        return self.writer.outage or self._unreadable

    # -- reading

    def query[T](self, read: Callable[..., Coroutine[Any, Any, T]], *arguments: Any, **named: Any) -> T:
        """What `read(connection, ...)` returns."""
        self.reads += 1
        return self._call(self._query(lambda connection: read(connection, *arguments, **named)))

    def query_log[T](
        self, read: Callable[..., Coroutine[Any, Any, T]], partition: int, *arguments: Any, **named: Any
    ) -> T:
        """Like `query`, but passes the partition's current log id first."""
        return self.query(read, self._log_ids[partition], *arguments, **named)

    async def _query[T](self, read: Callable[[Any], Coroutine[Any, Any, T]]) -> T:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + READ_GRACE_S
        while True:
            self.writer.check(READ_GRACE_S)
            if self._unreadable is not None:
                raise Unavailable(self._unreadable)
            try:
                async with asyncio.timeout(READ_TIMEOUT_S):
                    if self._reader is None or self._reader.is_closed():
                        self._reader = await self._connect()
                    return await read(self._reader)
            except all_errors() as error:
                if not self._is_temporary(error):
                    raise
                if self._reader is not None:
                    self._reader.terminate()
                if isinstance(error, TimeoutError):
                    self.writer.give_up(error)  # so that the next reads fail at once
                if loop.time() > deadline:
                    if isinstance(error, Unavailable):  # for example, no connection is free
                        self._unreadable = error.message
                        self._reopening = asyncio.create_task(self._reopen_reader())
                    raise
            await asyncio.sleep(RETRY_AFTER_S / 4)

    async def _reopen_reader(self) -> None:
        try:
            while True:
                await asyncio.sleep(RETRY_AFTER_S)
                with suppress(*all_errors()):
                    self._reader = await self._connect()
                    return
        finally:
            self._unreadable = None

    def _is_temporary(self, error: BaseException) -> bool:
        known = error if isinstance(error, AllsourceError) else explain(error, self.target)
        return isinstance(known, Unavailable)

    def _call[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        try:
            return self._loop.wait(coroutine)
        except connection_errors() as error:
            raise explain(error, self.target) from error

    # -- writing

    def flush(self, layer: Layer) -> None:
        """Store a layer durably, in one transaction.

        It is repeated after a confirmed rollback. If this raises, the outcome is unknown and the caller
        must stop.
        """
        self._call(self._flush(layer))

    async def _flush(self, layer: Layer) -> None:
        with self._log_copy.syncing(layer):
            await self._store(layer)

    async def _store(self, layer: Layer) -> None:
        loop = asyncio.get_running_loop()
        tries, deadline = 0, loop.time() + FULL_TIMEOUT_S
        begun = {p: self._log_ids[p] + STRIDE for p, share in layer.partitions.items() if share.drops}
        layer.meta.update(named(begun))
        number = self.writer.synced + 1
        try:
            while not await self._write(number, layer, {**self._log_ids, **begun}):
                tries += self.full is None
                if tries == TRIES or loop.time() > deadline:
                    raise explain(TimeoutError("rolled back repeatedly"), self.target)
                await asyncio.sleep(FULL_RETRY_S if self.full else 0)
        finally:
            self.full = None
        self.flushes += 1
        for partition, log_id in begun.items():
            self._erasing.erase(self._log_ids[partition])
            self._log_ids[partition] = log_id
        self.projection.advance(
            {p: share.hard.commit for p, share in layer.partitions.items() if share.hard is not None}
        )

    async def _write(self, number: int, layer: Layer, log_ids: Mapping[int, int]) -> bool:
        """Write, waiting for the server during an outage. Returns False if the server rolled the write back
        for a full disk or a deadlock."""
        why = "the server does not respond"
        try:
            async with asyncio.timeout(self._flush_timeout_s) as self._flush_limit:
                while True:
                    try:
                        await self.writer.write(number, layer, log_ids)
                    except all_errors() as error:
                        if is_full(error) or is_transient(error):
                            full = f"the disk of the PostgreSQL server is full ({error})"
                            self.full = full if is_full(error) else None
                            return False
                        if not self._is_temporary(error):
                            raise
                        why = str(error) or why
                    else:
                        return True
                    await asyncio.sleep(RETRY_AFTER_S)
        except TimeoutError:
            raise Unavailable(f"gave up waiting for the server: {why}") from None
        finally:
            self._flush_limit = None

    # -- purging

    def purge_log(self) -> None:
        """Remove from the files of `log` and `log_labels` what the syncs so far have removed."""
        self._call(self._purge(self._purge_log))

    def purge_events(self) -> None:
        """The same for `events`, once it has followed the commit indexes."""
        self._call(self._purge(self._purge_events))

    async def _purge_events(self, connection: Any) -> None:
        await self.projection.follow_commits()
        await purging.purge_events(connection, self.target)

    async def _purge_log(self, connection: Any) -> None:
        await self._erasing.finished()
        await self._log_copy.replace(connection, "log")
        if await connection.fetchval(f"SELECT {HAS_LABELS} FROM store"):
            await self._log_copy.replace(connection, "log_labels")

    async def _purge(self, work: Callable[[Any], Coroutine[Any, Any, None]]) -> None:
        connection = await self._connect()
        try:
            await purging.check_may_purge(connection, self.target)
            await work(connection)
        finally:
            connection.terminate()

    # -- closing

    def stop_waiting(self) -> None:
        """Make the running sync, and later ones, give up on the server after `STOP_TIMEOUT_S`."""
        self._loop.wait(self._stop_waiting())

    async def _stop_waiting(self) -> None:
        self._flush_timeout_s = STOP_TIMEOUT_S
        if self._flush_limit is not None and not self._flush_limit.expired():
            self._flush_limit.reschedule(asyncio.get_running_loop().time() + STOP_TIMEOUT_S)

    def catch_up(self) -> None:
        """Wait briefly for the query tables to show everything that is committed."""
        self._loop.wait(self._catch_up())

    async def _catch_up(self) -> None:
        try:
            async with asyncio.timeout(CATCH_UP_S):
                await self.projection.caught_up()
        except TimeoutError:
            return  # the next start resumes from the recorded progress

    def close(self) -> None:
        """Drop the connections, and with them the lock."""
        try:
            self._loop.wait(self._disconnect())
        finally:
            self._loop.stop()

    async def _disconnect(self) -> None:
        for task in self._tasks:
            task.cancel()
        self.writer.disconnect()
        self._close_others()
