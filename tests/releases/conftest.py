"""Fixtures for the tests of released commits."""

from collections.abc import Callable
from itertools import count

import pytest

from tests.releases.stores import execute, unpack

_databases = count()


@pytest.fixture
def load_dump(postgres_server, tmp_path) -> Callable:
    """Loads a release's dump into a new database, and returns the database's URL."""

    async def load(commit, name):
        database = f"release_{next(_databases)}"
        url = postgres_server.dsn.replace("/postgres?", f"/{database}?")
        await execute(postgres_server.dsn, f"CREATE DATABASE {database}")
        await execute(url, unpack(commit, f"{name}.sql", tmp_path).read_text())
        return url

    return load
