"""Fixtures for the tests of released commits."""

import asyncio
import sys
import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from itertools import count
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from tests.releases.stores import execute, unpack

CASES_RECORDED = datetime(2026, 1, 1, 0, 30, tzinfo=UTC)
"""The clocks of the releases showed less than this when they wrote `archives/cases.tar.xz`."""

_databases = count()


@pytest.fixture
def case(tmp_path, monkeypatch):
    """Unpacks what a release wrote for one test, which says what it holds. The product's clock goes back to
    that hour, so that no timer is overdue and the deduplication window is still open. Commands that the
    tests need can run in a thread, and so see that clock."""
    for module in ("transfer.importer.load", "transfer.exporter.export", "deletion.scavenge"):
        monkeypatch.setattr(f"allsource.cli.{module}.run_loop", asyncio.run)
    since_ns = time.time_ns() - int(CASES_RECORDED.timestamp()) * 10**9
    past = SimpleNamespace(**vars(time))
    past.time_ns, past.time = lambda: time.time_ns() - since_ns, lambda: time.time() - since_ns / 1e9
    replaced = ("time", time, past), ("time", time.time, past.time), ("time_ns", time.time_ns, past.time_ns)
    for module in [module for name, module in sys.modules.items() if name.startswith("allsource.")]:
        for name, real, shifted in replaced:
            if vars(module).get(name) is real:
                monkeypatch.setattr(module, name, shifted)
    return lambda name: unpack("cases", name, tmp_path)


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


@pytest.fixture
def keeping_superseded_snapshots():
    """For a comparison with all that a release has stored, which rule 161 would change at any moment."""
    with patch("allsource.storage.upkeep.superseded_snapshots.source_of", return_value=None):
        yield
