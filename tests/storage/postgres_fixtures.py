"""A PostgreSQL server for a test module, and a separate schema in it for each test.

`tests/conftest.py` offers these fixtures to every test. Do not import them elsewhere: pytest treats each
import as another fixture, with a server of its own.
"""

import asyncio
import os
from collections.abc import Iterator
from itertools import count

import pytest

from tests.storage.postgres_server import DSN_VARIABLE, PostgresServer


@pytest.fixture(scope="module")
def postgres_server() -> Iterator[PostgresServer]:
    """A server that tests may stop. A test that stops it must start it again.

    It ends with the module, because its data may be in memory and would grow for the whole run.
    """
    with PostgresServer(min_wal_size="32MB", max_wal_size="64MB") as server:
        yield server


@pytest.fixture(scope="module")
def postgres_own_schemas(postgres_server: PostgresServer) -> Iterator[str]:
    """URLs of schemas that do not exist yet, on the server that tests may stop."""
    return (url_of(postgres_server.dsn, f"own_{number}") for number in count())


@pytest.fixture(scope="module")
def postgres_schemas(request: pytest.FixtureRequest) -> Iterator[Iterator[str]]:
    """URLs of schemas that do not exist yet, on the configured test server or else on a private one."""
    named = os.environ.get(DSN_VARIABLE)
    if not named:
        yield request.getfixturevalue("postgres_own_schemas")
        return
    made: list[str] = []

    def urls() -> Iterator[str]:
        for number in count():
            made.append(f"allsource_test_{os.getpid()}_{number}")
            yield url_of(named, made[-1])

    yield urls()
    asyncio.run(_drop(named, made))


def url_of(dsn: str, schema: str) -> str:
    return f"{dsn}{'&' if '?' in dsn else '?'}schema={schema}"


async def _drop(dsn: str, schemas: list[str]) -> None:
    import asyncpg  # most runs need no database

    connection = await asyncpg.connect(dsn)
    for schema in schemas:
        await connection.execute(f'DROP SCHEMA IF EXISTS "{schema}" CASCADE')
    await connection.close()


@pytest.fixture
def postgres_url(postgres_schemas: Iterator[str]) -> str:
    """A private schema for this test."""
    return next(postgres_schemas)


@pytest.fixture
def own_url(postgres_own_schemas: Iterator[str]) -> str:
    """A private schema for this test, on the server that tests may stop."""
    return next(postgres_own_schemas)
