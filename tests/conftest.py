"""The few fixtures and settings that all tests share."""

from __future__ import annotations

import signal
from collections.abc import Iterator

import pytest
import structlog
from hypothesis import settings

from tests.addresses import impostors, names
from tests.load_tolerant_loop import LoadTolerantLoop
from tests.orphans import _leaves_no_process, _session_leaves_no_process

__all__ = ["_leaves_no_process", "_session_leaves_no_process", "impostors", "names"]

# No deadline per example: the machine may be busy, and a slow example is not a failure
# (pytest-timeout ends a hanging test). The printed blob reproduces a failure.
settings.register_profile("house", deadline=None, print_blob=True)
settings.load_profile("house")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--rewrite-transcripts",
        action="store_true",
        help="write transcripts and golden bytes anew (consensus/transcript.py, protocol/test_golden.py)",
    )


@pytest.fixture(autouse=True)
def _no_config_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep commands without a config file away from the developer's own cluster."""
    monkeypatch.delenv("ALLSOURCE_CONFIG", raising=False)


@pytest.fixture(autouse=True)
def _log_as_it_was() -> Iterator[None]:
    """Restore the process-wide logging configuration after each test."""
    yield
    structlog.reset_defaults()


@pytest.fixture(autouse=True)
def _signals_as_they_were() -> Iterator[None]:
    """Restore the signal handlers. An in-process node leaves its own installed (uvloop does not restore
    them on close), so a later test that interrupts a command would hang."""
    numbers = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
    before = [(number, signal.getsignal(number)) for number in numbers]
    yield
    for number, handler in before:
        signal.signal(number, handler)


def pytest_asyncio_loop_factories(
    config: pytest.Config, item: pytest.Item
) -> dict[str, type[LoadTolerantLoop]]:
    """Run all asynchronous tests on a clock that ignores other processes' load."""
    return {"load_tolerant": LoadTolerantLoop}
