"""Opening a schema: together with others, with few privileges, and in unusual databases."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import asyncpg
import pytest

from allsource import PostgresEventStreamRepository
from allsource.storage.model.errors import InvalidRequest, Overloaded, StorageFault
from allsource.storage.model.events import NewEvent
from allsource.storage.postgres import migrate
from allsource.storage.postgres.driver import connect
from allsource.storage.postgres.target import parse_target
from tests.support.postgres import sql, wait_for
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.postgres

IS_COMPLETE = "SELECT to_regclass('deleted_parts') IS NOT NULL"


@pytest.fixture
async def admin(own_url: str) -> AsyncIterator[Any]:
    connection = await connect(parse_target(own_url))
    yield connection
    await connection.close()


@pytest.fixture
async def role_url(own_url: str, admin: Any) -> str:
    """The same schema, for a role without privileges."""
    role = f"role_{parse_target(own_url).schema}"
    await admin.execute(f"CREATE ROLE {role} LOGIN")
    return own_url.replace("postgres@", f"{role}@")


async def use(url: str) -> int:
    async with PostgresEventStreamRepository(url) as events:
        await events.append_to_stream("a{t}", [NewEvent.json("T")])
        return len(await events.read_tag("t"))


async def create_older(url: str) -> None:
    """Create the schema as the previous release leaves it until its first deletion."""
    older = [each for each in migrate.migrations() if "delet" not in each.name]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(migrate, "migrations", lambda: older)
        await PostgresEventStreamRepository(url).migrate()


@pytest.mark.parametrize("exists", [False, True], ids=["new", "older"])
async def test_repositories_open_together(own_url: str, admin: Any, exists: bool) -> None:
    if exists:
        await create_older(own_url)
    assert max(await asyncio.gather(*[use(own_url) for _ in range(6)])) == 6
    assert await admin.fetchval(IS_COMPLETE)


@pytest.mark.parametrize("exists", [False, True], ids=["new", "older"])
async def test_migrate_works_before_and_after_opening(own_url: str, admin: Any, exists: bool) -> None:
    if exists:
        await create_older(own_url)
    events = PostgresEventStreamRepository(own_url)
    await asyncio.gather(events.migrate(), events.migrate())
    assert await admin.fetchval(IS_COMPLETE)
    async with events:
        await events.append("b", NewEvent.json("T"), 0)
        await events.migrate()
        await events.append("b", NewEvent.json("T"), 1)
    assert await admin.fetchval("SELECT count(*) FROM events") == 2


async def test_a_pool_in_the_place_of_the_address_is_refused(own_url: str) -> None:
    async with asyncpg.create_pool(parse_target(own_url).dsn, min_size=0) as pool:
        with pytest.raises(InvalidRequest, match=r"not a Pool.*postgresql://"):
            PostgresEventStreamRepository(pool)


@pytest.mark.parametrize("before", ["nothing", "an empty schema", "tables"])
async def test_a_role_without_privileges_is_told_the_sql_that_lets_it_in(
    own_url: str, role_url: str, admin: Any, before: str
) -> None:
    if before == "an empty schema":
        await admin.execute(f"CREATE SCHEMA {parse_target(own_url).schema}")
    elif before == "tables":
        await use(own_url)
    with pytest.raises(StorageFault) as refused:
        await use(role_url)
    assert refused.value.details["sql"] in refused.value.message
    await admin.execute(refused.value.details["sql"])
    assert await use(role_url) == 1 + (before == "tables")


async def test_only_the_owner_opens_an_older_schema_and_other_roles_get_its_new_tables(
    own_url: str, role_url: str, admin: Any
) -> None:
    await create_older(own_url)
    with pytest.raises(StorageFault) as refused:
        await use(role_url)
    await admin.execute(refused.value.details["sql"])
    for url in (role_url, f"{own_url}&options=-cdefault_transaction_read_only%3Don"):
        with pytest.raises(StorageFault, match="Open it once as the owner"):
            await use(url)
    assert not await admin.fetchval(IS_COMPLETE)
    await PostgresEventStreamRepository(own_url).migrate()
    async with PostgresEventStreamRepository(role_url) as events:
        await events.append("a", NewEvent.json("T"))
        await events.delete("a")


async def test_a_role_that_may_only_read_opens_a_repository(
    own_url: str, role_url: str, admin: Any
) -> None:
    await use(own_url)
    schema = parse_target(own_url).schema
    await admin.execute(
        f"GRANT USAGE ON SCHEMA {schema} TO PUBLIC; GRANT SELECT ON ALL TABLES IN SCHEMA {schema} TO PUBLIC"
    )
    async with PostgresEventStreamRepository(role_url) as events:
        assert len(await events.read_tag("t")) == 1


async def test_a_migration_that_meets_a_long_query_lets_writers_pass(own_url: str, admin: Any) -> None:
    await create_older(own_url)
    target, owner = parse_target(own_url), migrate.SchemaOwner(migrate.REPOSITORY, 32)
    other = await connect(target)
    try:
        async with admin.transaction():
            await admin.execute("SELECT FROM stream_health")
            with pytest.raises(Overloaded, match="needs a migration"):
                await migrate.prepare(other, target, owner, lock_timeout_s=0)
            opening = asyncio.create_task(migrate.prepare(other, target, owner, lock_timeout_s=DEADLINE_S))
            is_waiting = (
                "SELECT count(*) FROM pg_locks WHERE relation = 'stream_health'::regclass AND NOT granted"
            )
            await asyncio.to_thread(wait_for, own_url, is_waiting, 1)
            await asyncio.to_thread(sql, own_url, "UPDATE partitions SET last_position = last_position")
            assert not opening.done()
        await opening
    finally:
        await other.close()
    assert await admin.fetchval(IS_COMPLETE)


async def test_a_logical_replica_is_migrated_after_its_publisher(own_url: str, admin: Any) -> None:
    await create_older(own_url)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(migrate, "is_subscribed", lambda _: "true")
        with pytest.raises(StorageFault, match="publisher"):
            await PostgresEventStreamRepository(own_url).migrate()
        await admin.execute("INSERT INTO allsource_migrations VALUES (6, 'deletion')")  # as replicated
        await PostgresEventStreamRepository(own_url).migrate()
    assert await admin.fetchval(IS_COMPLETE)


@pytest.mark.parametrize("encoding", ["LATIN1", "SQL_ASCII"])
async def test_a_database_that_is_not_utf8_is_refused(own_url: str, admin: Any, encoding: str) -> None:
    database = encoding.lower()
    await admin.execute(f"CREATE DATABASE {database} ENCODING '{encoding}' TEMPLATE template0")
    with pytest.raises(StorageFault, match=f"{encoding}.*CREATE DATABASE"):
        await use(own_url.replace("/postgres?", f"/{database}?"))


async def test_the_databases_collation_changes_no_result(own_url: str, admin: Any) -> None:
    try:
        await admin.execute(
            "CREATE DATABASE icu LOCALE_PROVIDER icu ICU_LOCALE 'da-u-kn-ka-shifted' TEMPLATE template0"
        )
    except asyncpg.FeatureNotSupportedError, asyncpg.PostgresSyntaxError:
        pytest.skip("this PostgreSQL server has no ICU collations")
    names = ["A-1", "B", "a-10", "a-2", "a1", "aa", "b", "å"]
    async with PostgresEventStreamRepository(own_url.replace("/postgres?", "/icu?")) as events:
        for name in names:
            await events.append_to_stream(name, [NewEvent.json(name)], "no_stream")
        assert [info.stream for info in await events.list_streams()] == names
        assert [info.stream for info in await events.list_streams(prefix="a-")] == ["a-10", "a-2"]
        assert [event.stream async for event in events.read_all(types=["a1"])] == ["a1"]
