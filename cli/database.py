"""What commands ask a PostgreSQL database directly, where they would ask a node's HTTP API."""

from time import time_ns

from allsource.cli.database_rules import only_reads
from allsource.database.store import Store
from allsource.storage.model.cleanup.retention_plan import Expired
from allsource.storage.model.deletion.retention import Policies
from allsource.storage.model.errors import NotFound
from allsource.storage.postgres.driver import dial, session_settings, set_statement, watched
from allsource.storage.postgres.failures import connection_errors, explain
from allsource.storage.postgres.migrate import REPOSITORY, take_schema
from allsource.storage.postgres.restores import declare_restored
from allsource.storage.postgres.scavenging import preview

_SCHEMAS = """
    SELECT nspname FROM pg_class JOIN pg_namespace n ON n.oid = relnamespace
    WHERE relname = 'allsource_migrations' ORDER BY nspname
"""
_SCHEMAS_SHOWN = 5
_LOCK_TIMEOUT_S = 1.0
_HOW_TO_CREATE = "An application's client creates the store, and so do `allsource append` and `import`"


def store_at(url: str) -> Store:
    """The store, without timers or background scavenging; use it as an async context manager."""
    return Store(url, maintains=False, only_reads=only_reads())


async def require_store(url: str, advice: str = _HOW_TO_CREATE) -> None:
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
    await require_store(url, advice="Nothing was changed")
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


async def expired_under(url: str, policies: Policies) -> list[Expired]:
    """What these policies would delete now, and what consumer groups hold back."""
    async with store_at(url) as store:
        return await preview(store, store.fetch, policies, time_ns() // 1000)
