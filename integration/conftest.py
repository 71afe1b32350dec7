"""Fixtures for the integration tests, including the check that no process is leaked."""

import subprocess
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack
from itertools import count
from pathlib import Path

import pytest

from integration.forking import forking_popen
from integration.harness import Clusters
from tests.orphans import _leaves_no_process, _session_leaves_no_process
from tests.storage.postgres_fixtures import url_of
from tests.storage.postgres_server import PostgresServer
from tests.support.http_servers import OnDatabase, OnNodes, Servers

__all__ = ["_leaves_no_process", "_session_leaves_no_process"]


@pytest.fixture(scope="session")
def _forking_popen(_session_leaves_no_process: None) -> Iterator[type[subprocess.Popen]]:
    with forking_popen() as popen:
        yield popen


@pytest.fixture
def _forks(
    _forking_popen: type[subprocess.Popen], monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    """Fork the nodes and commands that a test starts (`forking.py`)."""
    if request.node.get_closest_marker("fresh") is None:
        monkeypatch.setattr(subprocess, "Popen", _forking_popen)


@pytest.fixture
async def clusters(tmp_path: Path, _forks: None) -> AsyncIterator[Clusters]:
    """Start clusters with `await clusters.start(3)`. They are stopped when the test ends."""
    async with AsyncExitStack() as stack:
        yield Clusters(tmp_path, stack)


@pytest.fixture
def server() -> Iterator[PostgresServer]:
    """A PostgreSQL server for this test alone."""
    with PostgresServer() as server:
        yield server


@pytest.fixture
def servers(request: pytest.FixtureRequest) -> Servers:
    """Starts servers of the HTTP API in this process. The parameter is "node" or "serve"."""
    if request.param == "node":
        return OnNodes()
    dsn = request.getfixturevalue("server").dsn
    return OnDatabase(url_of(dsn, f"store_{number}") for number in count())
