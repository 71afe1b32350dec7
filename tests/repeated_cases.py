"""Leaves to `scripts/test --all` the costly cases of parametrized tests that reach no code of their own.

`repeated_cases.txt` lists those cases, and this plugin marks them `slow`. A case that is not listed runs in
CI, and so does one case of each test. So does a case with the marker `regression`, whatever the list says.

To choose again for some modules, record what their cases reach:

    ALLSOURCE_PURE=1 .venv/bin/pytest --reached=FILE MODULE...
    .venv/bin/python -m tests.repeated_cases FILE

Only the test's own process is recorded, so a test with the marker `process` or `tooling` keeps its cases.
Leave out a module if each case guards something of its own: a release, an access rule, a mutant, a query
plan, or an input of the compiled build.
"""

import json
import os
import sys
import zlib
from collections import Counter
from collections.abc import Generator, Iterable
from functools import cache
from pathlib import Path
from types import CodeType
from typing import NamedTuple

import pytest

LIST = Path(__file__).with_suffix(".txt")
COSTLY_S = 0.08
"""A cheaper case always runs."""

_PRODUCT = tuple(
    f"{LIST.parents[1] / name}/"
    for name in ("cli", "cluster", "common", "config", "node", "sdk", "storage")
)


def parse(text: str) -> dict[str, list[str]]:
    """By module, the names of its listed cases. They are indented below it."""
    modules: dict[str, list[str]] = {}
    for line in text.splitlines():
        if not line.startswith(" "):
            cases = modules[line] = []
        else:
            cases.append(line.strip())
    return modules


@cache
def listed() -> set[str]:
    return {f"{module}::{case}" for module, cases in parse(LIST.read_text()).items() for case in cases}


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem(collector: pytest.Collector) -> Generator[None, object, object]:
    cases = yield
    if isinstance(cases, list) and not collector.config.getoption("reached"):
        in_ci = [case for case in cases if not case.get_closest_marker("slow")]
        repeated = [
            case for case in in_ci if case.nodeid in listed() and not case.get_closest_marker("regression")
        ]
        for case in repeated[len(repeated) == len(in_ci) :]:  # the case that CI ran may have been removed
            case.add_marker("slow")
    return cases


# -- choosing


class Case(NamedTuple):
    test: str
    """The id of the test, with the case in brackets."""
    cpu_s: float
    reached: frozenset[int | str]
    """The lines and branches that it ran, and its arguments together with its module."""


def repeated_among(cases: Iterable[Case]) -> list[str]:
    """The cases that CI can leave out. The others still reach everything, and include one of
    each test. The costliest cases go first."""
    needs = {case: {*case.reached, case.test.partition("[")[0]} for case in cases}
    covered = Counter(need for each in needs.values() for need in each)
    repeated = []
    for case in sorted(needs, key=lambda case: (-case.cpu_s, case.test)):
        if case.cpu_s >= COSTLY_S and all(covered[need] > 1 for need in needs[case]):
            covered.subtract(needs[case])
            repeated.append(case.test)
    return sorted(repeated)


def main(record: Path) -> None:
    """Replace the entries of the recorded modules."""
    with record.open() as lines:
        cases = [Case(test, cpu_s, frozenset(reached)) for test, cpu_s, reached in map(json.loads, lines)]
    modules = parse(LIST.read_text()) | {case.test.partition("::")[0]: [] for case in cases}
    for test in repeated_among(cases):
        module, _, name = test.partition("::")
        modules[module].append(name)
    sections = ["\n    ".join([name, *names]) + "\n" for name, names in sorted(modules.items()) if names]
    LIST.write_text("".join(sections))


# -- recording


class _Recorder:
    """Appends a line for each case that passes. Each place reports only its first use in a test, so the
    tests run at almost their usual speed."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._reached: set[int | str] = set()
        self._has_passed = False
        monitoring, events, tool = sys.monitoring, sys.monitoring.events, sys.monitoring.COVERAGE_ID
        monitoring.use_tool_id(tool, __name__)
        monitoring.register_callback(tool, events.PY_START, self._watch)
        for event in (events.LINE, events.BRANCH_LEFT, events.BRANCH_RIGHT):
            monitoring.register_callback(tool, event, self._reach)
        monitoring.set_events(tool, events.PY_START)

    def _watch(self, code: CodeType, _: int) -> object:
        if code.co_filename.startswith(_PRODUCT) and code.co_name != "<module>":
            events = sys.monitoring.events
            watched = events.LINE | events.BRANCH_LEFT | events.BRANCH_RIGHT
            sys.monitoring.set_local_events(sys.monitoring.COVERAGE_ID, code, watched)
        return sys.monitoring.DISABLE

    def _reach(self, code: CodeType, *place: int) -> object:
        self._reached.add(zlib.crc32(f"{code.co_filename} {code.co_firstlineno} {place}".encode()))
        return sys.monitoring.DISABLE

    def pytest_runtest_logstart(self) -> None:
        self._reached = set()
        sys.monitoring.restart_events()

    @pytest.hookimpl(wrapper=True, tryfirst=True)  # around the hook of `costs`
    def pytest_runtest_makereport(
        self, item: pytest.Item
    ) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        if report.when != "teardown":
            self._has_passed = report.passed
        elif self._has_passed and not any(map(item.get_closest_marker, ("process", "tooling"))):
            arguments = item.callspec.params.items() if hasattr(item, "callspec") else ()
            named = [
                f"{item.path} {name}={value}" for name, value in arguments if isinstance(value, str | bool)
            ]
            with self._path.open("ab", buffering=0) as file:  # one write, because workers share the file
                file.write(
                    json.dumps([item.nodeid, report.costs[0], [*self._reached, *named]]).encode() + b"\n"
                )
        return report


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--reached", type=Path, metavar="FILE", help="record for tests/repeated_cases.py")


@pytest.hookimpl(tryfirst=True)  # before `costs` reads its option
def pytest_configure(config: pytest.Config) -> None:
    if path := config.getoption("reached"):
        config.option.costs = config.option.costs or Path(os.devnull)
        config.pluginmanager.register(_Recorder(path.resolve()))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
