"""A pytest plugin that records what each test costs: `--costs=FILE` appends a line for each test.

A line has the test's CPU time and duration in seconds, and its id, separated by tabs. The CPU time includes
the test's fixtures and the processes that it starts. A shared fixture counts for its first test.

    python -m tests.costs FILE      prints the most expensive modules
"""

import contextlib
import os
import sys
import time
from collections import Counter
from collections.abc import Generator, Iterable
from pathlib import Path

import pytest

_MODULES_SHOWN = 20
_SCAN_AFTER_S = 0.1
"""Scanning the processes costs more than most tests, so a shorter test leaves their time to a later one."""


def _cpu_time_of_descendants() -> float:
    """Running ones count only on Linux."""
    own = os.times()
    running = _ticks_of_children(os.getpid()) / os.sysconf("SC_CLK_TCK")
    return own.children_user + own.children_system + running


def _ticks_of_children(parent: int) -> int:
    ticks = 0
    with contextlib.suppress(OSError):  # the process has just ended
        for thread in os.listdir(f"/proc/{parent}/task"):
            with contextlib.suppress(OSError):
                for pid in map(int, _read(f"/proc/{parent}/task/{thread}/children").split()):
                    fields = _read(f"/proc/{pid}/stat").rpartition(b")")[2].split()
                    # utime and stime, and the same for its children that have ended
                    ticks += sum(map(int, fields[11:15])) + _ticks_of_children(pid)
    return ticks


def _read(path: str) -> bytes:
    with open(path, "rb", buffering=0) as file:
        return file.read()


class _Meter:
    """Attaches a test's costs to its last report, which xdist sends to the process that writes the file."""

    def pytest_collection_finish(self) -> None:
        self._of_descendants = _cpu_time_of_descendants()
        self._last = self._now()

    def _now(self) -> tuple[float, float]:
        return time.process_time() + self._of_descendants, time.monotonic()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        if report.when == "teardown":
            if time.monotonic() - self._last[1] >= _SCAN_AFTER_S:
                self._of_descendants = _cpu_time_of_descendants()
            before, self._last = self._last, self._now()
            report.costs = [max(now - then, 0) for now, then in zip(self._last, before, strict=True)]
        return report


class _Writer:
    def __init__(self, path: Path) -> None:
        self._path = path

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if costs := getattr(report, "costs", None):
            with self._path.open("a") as file:
                file.write(f"{costs[0]:.4f}\t{costs[1]:.4f}\t{report.nodeid}\n")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--costs", type=Path, metavar="FILE", help="append each test's costs (tests/costs.py)")


def pytest_configure(config: pytest.Config) -> None:
    if path := config.getoption("costs"):
        config.pluginmanager.register(_Meter())
        if not hasattr(config, "workerinput"):
            config.pluginmanager.register(_Writer(path.resolve()))


def most_expensive(lines: Iterable[str]) -> str:
    """A table of the modules with the most CPU time, summed over all runs of their tests."""
    cpu, waited, tests = Counter(), Counter(), Counter()
    for line in lines:
        cpu_s, duration_s, test = line.split("\t", 2)
        module = test.partition("::")[0]
        cpu[module] += float(cpu_s)
        waited[module] += float(duration_s)
        tests[module] += 1
    rows = [(cpu[name], waited[name], tests[name], name) for name, _ in cpu.most_common(_MODULES_SHOWN)]
    rows.append((cpu.total(), waited.total(), tests.total(), f"all {len(cpu)} modules"))
    table = [f"{'CPU s':>7} {'elapsed s':>10} {'tests':>6}  module"]
    return "\n".join(table + ["{:7.1f} {:10.1f} {:6d}  {}".format(*row) for row in rows])


if __name__ == "__main__":
    print(most_expensive(Path(sys.argv[1]).read_text().splitlines()))
