"""Fixtures for the tests of released commits."""

from collections.abc import Callable, Iterator
from itertools import count

import pytest

from tests.releases.stores import execute, unpack

_databases = count()


@pytest.fixture
def load_dump(postgres_server, tmp_path) -> Iterator[Callable]:
    """Loads a release's dump into a new database, and returns the database's URL. The database ends with
    the test, because it takes memory, and autovacuum would visit it every minute."""
    created = []

    async def load(commit, name):
        database = f"release_{next(_databases)}"
        url = postgres_server.dsn.replace("/postgres?", f"/{database}?")
        await execute(postgres_server.dsn, f"CREATE DATABASE {database}")
        created.append(database)
        await execute(url, unpack(commit, f"{name}.sql", tmp_path).read_text())
        return url

    yield load
    for database in created:
        postgres_server.psql(f"DROP DATABASE {database} WITH (FORCE)")
