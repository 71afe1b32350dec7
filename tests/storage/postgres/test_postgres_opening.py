"""Opening a schema: together with others, with few privileges, and in unusual databases."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import asyncpg
import pytest

from allsource.storage.model.errors import InvalidRequest, StorageFault
from allsource.storage.model.events import NewEvent
from allsource.storage.postgres import migrate
from allsource.storage.postgres.driver import connect
from allsource.storage.postgres.repository import PostgresEventStreamRepository
from allsource.storage.postgres.target import parse_target

pytestmark = pytest.mark.postgres

REVISED = f"SELECT count(*) FROM allsource_migrations WHERE version = {-migrate.REVISION}"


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


async def use_unrevised(url: str) -> None:
    """Create the schema as release 103af6a does."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(migrate, "REVISED_VERSION", 0)
        await use(url)


@pytest.mark.parametrize("exists", [False, True], ids=["new", "to be revised"])
async def test_repositories_open_together(own_url: str, admin: Any, exists: bool) -> None:
    if exists:
        await use_unrevised(own_url)
    assert max(await asyncio.gather(*[use(own_url) for _ in range(6)])) == 6 + exists
    assert await admin.fetchval(REVISED) == 1


@pytest.mark.parametrize("exists", [False, True], ids=["new", "to be revised"])
async def test_migrate_works_before_and_after_opening(own_url: str, admin: Any, exists: bool) -> None:
    if exists:
        await use_unrevised(own_url)
    events = PostgresEventStreamRepository(own_url)
    await asyncio.gather(events.migrate(), events.migrate())
    assert await admin.fetchval(REVISED) == 1
    async with events:
        await events.append("b", NewEvent.json("T"), 0)
        await events.migrate()
        await events.append("b", NewEvent.json("T"), 1)
    assert await admin.fetchval("SELECT count(*) FROM events") == 2 + exists


async def test_a_pool_in_the_place_of_the_address_is_refused(own_url: str) -> None:
    async with asyncpg.create_pool(parse_target(own_url).dsn, min_size=0) as pool:
        with pytest.raises(InvalidRequest, match=r"not a Pool.*postgresql://"):
            PostgresEventStreamRepository(pool)


@pytest.mark.parametrize("before", ["nothing", "an empty schema", "tables", "unrevised tables"])
async def test_a_role_without_privileges_is_told_the_sql_that_lets_it_in(
    own_url: str, role_url: str, admin: Any, before: str
) -> None:
    if before == "an empty schema":
        await admin.execute(f"CREATE SCHEMA {parse_target(own_url).schema}")
    elif before != "nothing":
        await (use if before == "tables" else use_unrevised)(own_url)
    with pytest.raises(StorageFault) as refused:
        await use(role_url)
    assert refused.value.details["sql"] in refused.value.message
    await admin.execute(refused.value.details["sql"])
    assert await use(role_url) == 1 + before.endswith("tables")
    assert await admin.fetchval(REVISED) == (before != "unrevised tables")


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


async def test_a_long_query_postpones_the_revision_and_not_the_start(own_url: str, admin: Any) -> None:
    await use_unrevised(own_url)
    async with admin.transaction():
        await admin.execute("SELECT FROM event_streams")
        assert await use(own_url) == 2
    assert await admin.fetchval(REVISED) == 0
    assert await use(own_url) == 3
    assert await admin.fetchval(REVISED) == 1
    assert await migrate.schema_version(admin) == migrate.REVISED_VERSION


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
