"""The `Standalone` of a store in PostgreSQL."""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from time import time_ns
from typing import Any

from allsource.cli.database_rules import only_reads
from allsource.client import Mark
from allsource.database.store import Store
from allsource.outbox.schema import HELD
from allsource.storage.embedded.move_record import Move
from allsource.storage.model.answers import ScavengeResult
from allsource.storage.model.cleanup.retention_plan import Expired
from allsource.storage.model.deletion.retention import Policies, StoredPolicies
from allsource.storage.model.errors import NotFound
from allsource.storage.model.times import as_microseconds
from allsource.storage.postgres.driver import dial, session_settings, set_statement, watched
from allsource.storage.postgres.failures import connection_errors, explain
from allsource.storage.postgres.freshness import LEASE_S
from allsource.storage.postgres.migrate import REPOSITORY, take_schema
from allsource.storage.postgres.moving import read_move, replace_move
from allsource.storage.postgres.restores import declare_restored
from allsource.storage.postgres.scavenging import preview, unpurged
from allsource.storage.postgres.timers import late_ms

_SCHEMAS = """
    SELECT nspname FROM pg_class JOIN pg_namespace n ON n.oid = relnamespace
    WHERE relname = 'allsource_migrations' ORDER BY nspname
"""
_SCHEMAS_SHOWN = 5
_LOCK_TIMEOUT_S = 1.0
_SERVER = """
    SELECT split_part(current_setting('server_version'), ' ', 1), pg_total_relation_size('events'),
           sum(pg_total_relation_size(to_regclass(name)))::bigint
    FROM unnest('{events, event_streams, event_labels, deleted_parts, marks, timers}'::text[]) AS name
"""
"""A size waits for its table's lock, so this leaves out the application's tables in the same schema."""
_MARKS = "SELECT partition_id, name, position, generation FROM marks WHERE (name ^@ ANY ($1::text[])) <> $2"
_STREAMS = "SELECT stream_id FROM event_streams WHERE stream_id > $1 ORDER BY stream_id LIMIT 10000"
_SCHEMAS_WITH_OUTBOX = """
    SELECT relnamespace::regnamespace::text FROM pg_class
    WHERE relname IN ('allsource_outbox', 'allsource_outbox_relay') AND relkind = 'r'
      AND has_schema_privilege(relnamespace, 'USAGE') AND has_table_privilege(oid, 'SELECT')
    GROUP BY relnamespace HAVING count(*) = 2
"""
_OUTBOX_STATE = f"""
    SELECT (SELECT outbox FROM {{0}}.allsource_outbox_relay), count(*), bool_or(state = {HELD})
    FROM {{0}}.allsource_outbox
"""
_SIZE = """
    SELECT coalesce(sum(size), 0)::bigint FROM (
        SELECT stream_id, octet_length(record) AS size FROM timers UNION ALL
        SELECT stream_id, octet_length(data) + octet_length(metadata_bytes) + octet_length(event_type)
            + coalesce(octet_length(labels::text), 0) + 64 FROM events
    ) AS stored WHERE stream_id ^@ ANY ($1::text[])
"""
_SURVEY = """
    SELECT count(*), min(stream_id) FILTER (WHERE octet_length(data) + octet_length(metadata_bytes) > $1),
        (SELECT pg_has_role(relowner, 'USAGE') FROM pg_class WHERE oid = 'partitions'::regclass)
    FROM events
"""


def store_at(url: str) -> Store:
    """The store, without timers or background scavenging; use it as an async context manager."""
    return Store(url, maintains=False, only_reads=only_reads())


async def require_schema(url: str, advice: str) -> None:
    """Raise `NotFound` if opening the store would create it."""
    target = store_at(url).target
    connection, _ = await dial(target, {}, writable=target.wants_primary, statement_cache_size=0)

    async def find() -> list[str]:
        async with connection.transaction():  # a pooler must not split the statement
            return [name for (name,) in await connection.fetch(_SCHEMAS)]

    try:
        schemas = await watched(target, connection, find())
    except connection_errors() as error:
        raise explain(error, target) from error
    finally:
        connection.terminate()
    if target.schema not in schemas:
        others = f" Schemas with a store: {', '.join(schemas[:_SCHEMAS_SHOWN])}." if schemas else ""
        raise NotFound(
            f"{target.description} has no event store; check the database's name and ?schema=NAME.{others}"
            f" {advice}"
        )


async def suspend(url: str) -> None:
    """Make a store or a stopped node treat its schema as a copy. Raises `NotFound` or `DirectoryInUse`."""
    await require_schema(url, advice="Nothing was changed")
    target = store_at(url).target
    connection, _ = await dial(target, {}, writable=True, statement_cache_size=0)

    async def declare() -> str:
        async with connection.transaction():
            await connection.execute(set_statement(session_settings(target), local=True))
            if (kind := await declare_restored(connection)) != REPOSITORY:
                await take_schema(connection, target, _LOCK_TIMEOUT_S)  # which refuses a running node's
            return kind

    try:
        kind = await watched(target, connection, declare())
    except connection_errors() as error:
        raise explain(error, target) from error
    finally:
        connection.terminate()
    if kind == REPOSITORY:
        async with store_at(url) as store:
            await store.stored_policies()


@asynccontextmanager
async def open_database(url: str) -> AsyncIterator[Database]:
    """See `open_standalone`."""
    async with store_at(url) as store:
        yield Database(store)


class Database:
    """Uses an open store, in that store's event loop."""

    lease_s = LEASE_S

    def __init__(self, store: Store) -> None:
        self._store, self._fetch = store, store.fetch
        self.description, self.partition_count = store.description, store.partition_count

    async def view(self) -> dict[str, Any]:
        ((version, events_bytes, stored_bytes),) = await self._fetch(_SERVER)
        return {
            **await self._store.identity(),
            "server_version": version,
            "events_bytes": events_bytes,
            "stored_bytes": stored_bytes,
            "timers_late_ms": await late_ms(self._fetch),
        }

    async def why_read_only(self) -> str:
        return await self._store.why_read_only()

    # -- deleting

    async def policies(self) -> StoredPolicies:
        return await self._store.stored_policies()

    async def expired_under(self, policies: Policies) -> list[Expired]:
        return await preview(self._store, self._fetch, policies, time_ns() // 1000)

    async def scavenge(self) -> ScavengeResult:
        return await self._store.scavenge()

    async def unpurged(self) -> int:
        return await unpurged(self._fetch)

    # -- moving

    async def move(self) -> Move | None:
        return await read_move(self._fetch)

    async def replace_move(self, old: Move | None, new: Move | None) -> bool:
        return await self._store._transact(partial(replace_move, old=old, new=new))

    async def marks(self, prefixes: Sequence[str], *, others: bool = False) -> list[tuple[int, Mark]]:
        rows = await self._fetch(_MARKS, list(prefixes), others)
        return [(partition, Mark(*mark)) for partition, *mark in rows]

    async def outboxes(self) -> dict[str, tuple[str | None, int, bool]]:
        found = {}
        for (schema,) in await self._fetch(_SCHEMAS_WITH_OUTBOX):
            ((outbox, count, has_held),) = await self._fetch(_OUTBOX_STATE.format(schema))
            found[schema] = outbox, count, has_held
        return found

    async def stream_names(self) -> AsyncIterator[str]:
        stream = ""
        while rows := await self._fetch(_STREAMS, stream):
            for (stream,) in rows:
                yield stream

    async def times_us(self) -> tuple[int, int]:
        ((oldest, newest),) = await self._fetch("SELECT min(timestamp), max(timestamp) FROM events")
        return (0, 0) if newest is None else (as_microseconds(oldest), as_microseconds(newest))

    async def size_of(self, prefixes: Sequence[str]) -> int:
        ((size,),) = await self._fetch(_SIZE, list(prefixes))
        return int(size)

    async def survey(self, event_bytes_max: int) -> tuple[int, str | None, bool]:
        ((events, too_large, is_owner),) = await self._fetch(_SURVEY, event_bytes_max)
        return events, too_large, is_owner
