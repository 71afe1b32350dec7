"""The pytest configuration that unit and integration tests share."""

import ctypes
import gc
import os
import signal
import sys
import tempfile
from collections.abc import Generator
from contextlib import nullcontext

import pytest

pytest_plugins = [
    "tests.seeds",
    "tests.tiers",
    "tests.stack_dumps",
    "tests.costs",
    "tests.monitor",
    "tests.repeated_cases",
    "tests.changed",
]
pytest.register_assert_rewrite("tests.support")


class _FailuresAtOnce:
    """Reports each failure immediately, because a run that is killed prints no summary."""

    def __init__(self, terminal: pytest.TerminalReporter) -> None:
        self._terminal = terminal

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            self._terminal.write_line(
                f"\n{report.nodeid} ({report.when}):\n{report.longreprtext}", red=True
            )


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Pause the garbage collector: the imported modules and the collected tests live until the run ends."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()


@pytest.fixture(autouse=True)
def _members_as_programs(request: pytest.FixtureRequest) -> Generator[None]:
    """A test's members stand for separate programs, such as the old and the new code of a deployment, so
    their handlers may differ. A test that asks for `one_program` gets the check of a real process."""
    consumer = sys.modules.get("allsource.client.consuming.consumer")
    with pytest.MonkeyPatch.context() as patch:
        if consumer is not None and "one_program" not in request.fixturenames:
            patch.setattr(consumer, "checking_group_name", lambda *_: nullcontext())
        yield


@pytest.fixture
def one_program() -> None:
    """See `_members_as_programs`."""


@pytest.fixture(autouse=True, scope="module")
def _survivors_frozen() -> None:
    """Hide from the garbage collector what has outlived the earlier modules. Otherwise a full collection
    takes seconds late in a run, which costs time and makes in-process nodes miss their heartbeats.

    Also return the freed memory to the system, or each worker would keep that of its largest test."""
    # aiohttp caches 1024 handlers with their applications, and so the stopped nodes that these belong to.
    if cached := getattr(sys.modules.get("aiohttp.web_app"), "_cached_build_middleware", None):
        cached.cache_clear()
    gc.collect()
    gc.freeze()
    if trim := getattr(ctypes.CDLL(None), "malloc_trim", None):  # only glibc has it
        trim(0)


@pytest.hookimpl(trylast=True)  # after the terminal reporter's hook
def pytest_configure(config: pytest.Config) -> None:
    for name in ("ALLSOURCE_NODE", "ALLSOURCE_CONFIG"):  # no test may reach the developer's own store
        os.environ.pop(name, None)
    state = tempfile.TemporaryDirectory(prefix="allsource-state-")  # for the records of stores
    config.add_cleanup(state.cleanup)
    os.environ["XDG_STATE_HOME"] = state.name
    terminal = config.pluginmanager.get_plugin("terminalreporter")
    if isinstance(terminal, pytest.TerminalReporter):
        config.pluginmanager.register(_FailuresAtOnce(terminal), "failures-at-once")
    # A shell's background job starts with SIGINT ignored, and its child processes inherit that.
    # Tests that interrupt a child would then wait forever.
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    # The same holds for SIGHUP under nohup. A handler that does nothing is not inherited.
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
        signal.signal(signal.SIGHUP, lambda *_: None)
