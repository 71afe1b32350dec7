"""The few fixtures and settings that all tests share."""

import os
import signal
from collections.abc import Iterator

import pytest
import structlog

from tests.addresses import impostors, names
from tests.load_tolerant_loop import LoadTolerantLoop
from tests.orphans import _leaves_no_process, _session_leaves_no_process
from tests.storage.postgres_fixtures import (
    own_url,
    postgres_own_schemas,
    postgres_schemas,
    postgres_server,
    postgres_url,
)
from tests.support.server_fixtures import client, http, server

__all__ = [
    "_leaves_no_process",
    "_session_leaves_no_process",
    "client",
    "http",
    "impostors",
    "names",
    "own_url",
    "postgres_own_schemas",
    "postgres_schemas",
    "postgres_server",
    "postgres_url",
    "server",
]


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--rewrite-transcripts",
        action="store_true",
        help="write transcripts and golden bytes anew (consensus/transcript.py, protocol/test_golden.py)",
    )


@pytest.fixture(autouse=True)
def _process_state(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Keep commands away from the developer's own cluster, and restore the logging configuration, the umask
    and the signal handlers. An in-process node leaves its handlers installed (uvloop does not restore them
    on close), so a later test that interrupts a command would hang."""
    monkeypatch.delenv("ALLSOURCE_CONFIG", raising=False)
    numbers = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
    handlers = [(number, signal.getsignal(number)) for number in numbers]
    umask = os.umask(0o077)
    os.umask(umask)
    yield
    os.umask(umask)
    for number, handler in handlers:
        signal.signal(number, handler)
    structlog.reset_defaults()


@pytest.fixture
def _no_background_work() -> Iterator[None]:
    from tests.support.background import without_background_work  # most tests need no node

    with without_background_work():
        yield


@pytest.fixture(autouse=True)
def _background_work(request: pytest.FixtureRequest) -> None:
    if request.node.get_closest_marker("no_background_work"):
        request.getfixturevalue("_no_background_work")


def pytest_asyncio_loop_factories(
    config: pytest.Config, item: pytest.Item
) -> dict[str, type[LoadTolerantLoop]]:
    """Run all asynchronous tests on a clock that ignores other processes' load."""
    return {"load_tolerant": LoadTolerantLoop}
