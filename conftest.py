"""The pytest configuration that unit and integration tests share."""

from __future__ import annotations

import signal

import pytest

from tests.tiers import is_full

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


def pytest_itemcollected(item: pytest.Item) -> None:
    if is_full(item.nodeid):
        item.add_marker(pytest.mark.full)


@pytest.hookimpl(trylast=True)  # after the terminal reporter's hook
def pytest_configure(config: pytest.Config) -> None:
    terminal = config.pluginmanager.get_plugin("terminalreporter")
    if isinstance(terminal, pytest.TerminalReporter):
        config.pluginmanager.register(_FailuresAtOnce(terminal), "failures-at-once")
    # A shell's background job starts with SIGINT ignored, and its child processes inherit that.
    # Tests that interrupt a child would then wait forever.
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
