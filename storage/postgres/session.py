"""A node's session with its schema: the lock, one writing connection and one reading connection.

Only one process can write. The writing connection holds an advisory lock for its lifetime and is never
reopened. A process that loses it can no longer write, and a new process waits for the last transaction of a
killed one. A pooler that shares sessions would break this, so connect directly. The reading connection
holds no lock, and a query reconnects once if it breaks.

The session also starts three background tasks, each with its own connection: `projection`, `erasing`, and
the initial load of the `key_filter`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from typing import Any, TypeVar

from allsource.storage.model.identity import Identity
from allsource.storage.postgres import log_tables
from allsource.storage.postgres.bridge import Bridge
from allsource.storage.postgres.driver import (
    Target,
    all_errors,
    connect,
    connection_errors,
    explain,
    is_full,
    is_lost,
    is_transient,
)
from allsource.storage.postgres.erasing import STRIDE, Erasing, named, partition_of, read_log_ids
from allsource.storage.postgres.key_filter import BloomFilter, KeyFilter, tag_key
from allsource.storage.postgres.migrate import LOCK_TIMEOUT_S as LOCK_TIMEOUT_S
from allsource.storage.postgres.migrate import SchemaOwner, prepare, take_schema
from allsource.storage.postgres.overlay import Layer
from allsource.storage.postgres.projection import Projection

T = TypeVar("T")

FULL_TIMEOUT_S = 60.0
"""How long a sync retries while the server's disk is full."""
FULL_RETRY_S = 0.25
TRIES = 5
"""How often a sync is tried if the server rolls it back, for example after a deadlock."""
READ_TIMEOUT_S = 30.0
CATCH_UP_S = 2.0
"""How long `close` waits for the query tables to catch up."""

_NEXT_INCARNATION = "UPDATE store SET incarnation = incarnation + 1 RETURNING incarnation"
_SEEN_COUNT = """
    SELECT count(*)
         + count(*) FILTER (WHERE first_version = 1) + count(*) FILTER (WHERE first_tag_number = 1)
    FROM log_parts
"""
_SEEN = "SELECT partition_id, stream_id, first_version, first_id, tag, first_tag_number FROM log_parts"


class Session:
    """Blocking access to a node's schema. Any thread can call it, but `flush` calls must not overlap."""

    identity: Identity
    projection: Projection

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
        self._fsync = fsync
        self._writer: Any = None
        self._reader: Any = None
        self._tasks: list[asyncio.Task[None]] = []
        self._bridge = Bridge()
        try:
            self._call(self._open(wanted, "on" if fsync else "off", lock_timeout_s))
        except BaseException:
            self.close()
            raise

    async def _open(self, wanted: SchemaOwner, commit: str, lock_timeout_s: float) -> None:
        self._writer = await connect(self.target, synchronous_commit=commit)
        identity = await prepare(self._writer, self.target, wanted, lock_timeout_s=lock_timeout_s)
        await take_schema(self._writer, self.target, lock_timeout_s)
        incarnation = await self._writer.fetchval(_NEXT_INCARNATION)
        self.identity = identity._replace(incarnation=incarnation)
        commits = await self._writer.fetch("SELECT partition_id, commit_index FROM hard_states")
        self._log_ids = await read_log_ids(self._writer, wanted.partitions + 1)
        self.projection = Projection(self._connect_background, self._log_ids)
        self.projection.advance(dict(commits))
        self._erasing = Erasing(self._connect_background)
        await self._erasing.find(self._writer, self._log_ids)
        self._tasks = [
            asyncio.create_task(work)
            for work in (self.projection.run(), self._erasing.run(), self._read_seen())
        ]

    async def _connect_background(self) -> Any:
        """Open a connection without synchronous commit, for work that can be repeated after a crash."""
        return await connect(self.target, synchronous_commit="off")

    async def _read_seen(self) -> None:
        """Load the keys of the existing log into the filter.

        Until this succeeds, every lookup queries the database, which is slower but correct. An error is
        ignored, because the next read or write reports any problem with the server.
        """
        try:
            await self._read_all_seen(await connect(self.target))
        except all_errors():
            return

    async def _read_all_seen(self, connection: Any) -> None:
        try:
            found = BloomFilter(await connection.fetchval(_SEEN_COUNT))
            async with connection.transaction():
                async for row in connection.cursor(_SEEN, prefetch=1000):
                    log_id, stream, version, first_id, tag, number = row
                    partition = partition_of(log_id)
                    found.add(hash((partition, first_id)))
                    if version == 1:
                        found.add(hash((partition, stream)))
                    if number == 1:
                        found.add(hash((partition, tag_key(tag))))
        finally:
            connection.terminate()
        self.seen.complete(found)

    # -- reading

    def ask(self, question: Callable[..., Coroutine[Any, Any, T]], *arguments: Any, **named: Any) -> T:
        """What `question(connection, ...)` returns."""
        self.reads += 1
        return self._call(self._answer(lambda connection: question(connection, *arguments, **named)))

    def ask_log(
        self, question: Callable[..., Coroutine[Any, Any, T]], partition: int, *arguments: Any, **named: Any
    ) -> T:
        """Like `ask`, but passes the partition's current log id first."""
        return self.ask(question, self._log_ids[partition], *arguments, **named)

    async def _answer(self, question: Callable[[Any], Coroutine[Any, Any, T]]) -> T:
        for left in (1, 0):
            if self._reader is None or self._reader.is_closed():
                self._reader = await connect(self.target)
            try:
                async with asyncio.timeout(READ_TIMEOUT_S):
                    return await question(self._reader)
            except connection_errors() as error:
                if left == 0 or not is_lost(error):
                    raise
                self._reader.terminate()
        raise AssertionError("the last attempt returns or raises")

    def _call(self, coroutine: Coroutine[Any, Any, T]) -> T:
        try:
            return self._bridge.call(coroutine)
        except connection_errors() as error:
            raise explain(error, self.target) from error

    # -- writing

    def flush(self, layer: Layer) -> None:
        """Store a layer durably, in one transaction.

        Confirmed rollbacks are retried. If this raises, the outcome is unknown and the caller must stop.
        """
        self._call(self._flush(layer))

    async def _flush(self, layer: Layer) -> None:
        loop = asyncio.get_running_loop()
        tries, deadline = 0, loop.time() + FULL_TIMEOUT_S
        begun = {p: self._log_ids[p] + STRIDE for p, share in layer.partitions.items() if share.drops}
        layer.meta.update(named(begun))
        try:
            while not await self._write(layer, {**self._log_ids, **begun}):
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

    async def _write(self, layer: Layer, log_ids: Mapping[int, int]) -> bool:
        """Returns False if the write was definitely rolled back and can be retried."""
        try:
            if layer.meta and not self._fsync:
                await self._write_durably(layer, log_ids)
            else:
                await log_tables.write(self._writer, self.identity.incarnation, layer, log_ids)
        except connection_errors() as error:
            if not (is_full(error) or is_transient(error)):
                raise
            self.full = f"the disk of the PostgreSQL server is full ({error})" if is_full(error) else None
            return False
        return True

    async def _write_durably(self, layer: Layer, log_ids: Mapping[int, int]) -> None:
        """Write with synchronous commit. Metadata is always durable, because it identifies a node to
        peers."""
        async with self._writer.transaction():
            await self._writer.execute("SET LOCAL synchronous_commit = on")
            await log_tables.write(self._writer, self.identity.incarnation, layer, log_ids)

    # -- closing

    def catch_up(self) -> None:
        """Wait briefly for the query tables to show everything that is committed."""
        self._bridge.call(self._catch_up())

    async def _catch_up(self) -> None:
        try:
            async with asyncio.timeout(CATCH_UP_S):
                await self.projection.caught_up()
        except TimeoutError:
            return  # the next start resumes from the recorded progress

    def close(self) -> None:
        """Drop the connections, and with them the lock."""
        self._bridge.call(self._disconnect())
        self._bridge.close()

    async def _disconnect(self) -> None:
        for connection in (self._writer, self._reader):
            if connection is not None and not connection.is_closed():
                connection.terminate()
