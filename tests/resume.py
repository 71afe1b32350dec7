"""A pytest plugin that records the test modules that pass, so that a later run can leave them out.

`--results=FILE` appends a line when a module ends, with a digest of the module's inputs. With `--resume`, a
module is left out if its last line has today's digest. Its skipped tests and completeness checks run again.

`scripts/test` creates the file `started` beside FILE. No result is recorded if one of its inputs is newer,
because the build or the test may have seen either version.

    python -m tests.resume STARTED      fails if a file of the checkout is newer
"""

import json
import os
import re
import sys
from collections import Counter, defaultdict
from collections.abc import Iterable
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

import pytest

from tests.dependencies import Dependencies, files_of, is_test_code, is_test_module, reachable
from tests.tiers import keep_only

_READS_EVERYTHING = re.compile(
    r'"ls-files"(\]|, "-)|"git", "grep"'
    r'|"(tests|integration)/[\w/]*\*|ROOT / "tests"\)|"tests", "integration"'
)
_READS_PAGES = re.compile(r'\.md"|"docs\b|mkdocs')
_RUNS_SCRIPTS = re.compile(r'"scripts\b|(from|import) scripts\b')
_VARIABLES = ("ALLSOURCE_", "CI_TOOLS_REQUIRED", "CHROMIUM", "PYTEST_ADDOPTS")

Reused = dict[str, list[str]]
"""By module whose result holds, the tests that run all the same."""


class Inputs:
    """The files on which the result of each test module depends.

    Pages, test modules and imported helpers count for the modules that use them. Every other file counts
    for all modules, so a change of the product outdates every result.
    """

    def __init__(self, root: Path) -> None:
        self._graph = graph = Dependencies(root)
        self._scripts = [name for name in graph.sources if name.startswith("scripts/")]
        self._pages = {name for name in graph.files if name.endswith(".md")}
        self._uses = {name: self._used_by(name) for name in graph.sources}
        imported = set().union(*graph.imports.values(), *map(graph.conftests_of, graph.modules))
        helpers = {name for name in imported if is_test_code(name) and not name.endswith("__.py")}
        self._plugins = reachable(graph.conftests_of("conftest.py"), self._test_imports)
        self.shared = set(graph.files) - self._pages - helpers - set(graph.modules) | self._plugins
        others = {name: source for name, source in graph.sources.items() if name not in self._plugins}
        self._scanners = {
            name for name in filter(is_test_code, others) if _READS_EVERYTHING.search(others[name])
        }
        self._page_readers = {name for name in others if _READS_PAGES.search(others[name])}
        self.files = graph.files
        self.own = {module: self._of(module) - self.shared for module in graph.modules}

    def _test_imports(self, name: str) -> set[str]:
        return set(filter(is_test_code, self._graph.imports[name]))

    def _used_by(self, name: str) -> set[str]:
        graph = self._graph
        used = self._test_imports(name) | set(filter(is_test_code, graph.paths[name]))
        used |= {package.replace("__init__", "__main__") for package in used} & graph.sources.keys()
        if is_test_module(name):
            used.update(graph.conftests_of(name))
        if _RUNS_SCRIPTS.search(graph.sources[name]):
            used.update(self._scripts)
        return used

    def _of(self, module: str) -> set[str]:
        used = reachable([module], lambda name: self._uses[name] - self._plugins)
        if used & self._scanners:
            return set(self.files)
        return used | self._pages if used & self._page_readers else used


def newer_than(stamp: Path, root: Path, names: Iterable[str]) -> list[str]:
    """The files that were changed or removed after the stamp was."""
    started_ns = stamp.stat().st_mtime_ns

    def is_newer(name: str) -> bool:
        try:
            return os.stat(f"{root}/{name}").st_mtime_ns > started_ns
        except FileNotFoundError:
            return True

    return list(filter(is_newer, names))


def _digests(config: pytest.Config, inputs: Inputs) -> dict[str, str]:
    """By module, a digest of its files and of the options of the run."""

    def digest(*parts: object) -> str:
        return sha256(repr(parts).encode()).hexdigest()

    paths = {name: config.rootpath / name for name in inputs.files}
    contents = {
        name: (name, path.stat().st_mode, sha256(path.read_bytes()).hexdigest())
        for name, path in paths.items()
    }
    shared = digest(
        sys.version,
        [word for word in config.invocation_params.args if not word.startswith(("--resume", "--costs="))],
        sorted(item for item in os.environ.items() if item[0].startswith(_VARIABLES)),
        sorted(map(contents.get, inputs.shared)),
    )
    return {module: digest(shared, sorted(map(contents.get, own))) for module, own in inputs.own.items()}


def _module_of(test: str) -> str:
    return test.partition("::")[0]


class _Recorder:
    """Runs in the process that gets all reports."""

    def __init__(self, config: pytest.Config, path: Path) -> None:
        self._path, self._root = path, config.rootpath
        self._inputs = Inputs(self._root)
        self._digests = _digests(config, self._inputs)
        self._unfinished: Counter[str] = Counter()
        self._failed: set[str] = set()
        self._repeated: defaultdict[str, set[str]] = defaultdict(set)
        if not config.getoption("resume") or not path.exists():
            path.write_text("")
        self.reused = self._read()

    def _read(self) -> Reused:
        reused = {}
        for line in self._path.read_text().splitlines():
            with suppress(ValueError):  # a killed run can leave part of a line
                module, digest, repeated = json.loads(line)
                reused.pop(module, None)
                if digest == self._digests.get(module):
                    reused[module] = repeated
        return reused

    def _write(self, module: str, digest: str) -> None:
        with self._path.open("a") as file:
            file.write("\n" + json.dumps([module, digest, sorted(self._repeated[module])]))

    @pytest.hookimpl(optionalhook=True)
    def pytest_configure_node(self, node) -> None:
        node.workerinput["reused"] = self.reused

    @pytest.hookimpl(optionalhook=True)
    def pytest_xdist_node_collection_finished(self, ids: list[str]) -> None:
        self._unfinished = Counter(map(_module_of, ids))

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        self._unfinished = Counter(_module_of(item.nodeid) for item in session.items)

    def pytest_collectreport(self, report: pytest.CollectReport | pytest.TestReport) -> None:
        if report.failed:
            self._failed.add(_module_of(report.nodeid))
            self._write(_module_of(report.nodeid), "failed")

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self.pytest_collectreport(report)
        module = _module_of(report.nodeid)
        if report.skipped or "completeness" in report.keywords:
            self._repeated[module].add(report.nodeid)
        if report.when == "teardown":
            self._unfinished[module] -= 1
            if self._unfinished[module] == 0 and module not in self._failed and self._is_unchanged(module):
                self._write(module, self._digests[module])

    def _is_unchanged(self, module: str) -> bool:
        own = self._inputs.own.get(module)
        return own is not None and not newer_than(
            self._path.with_name("started"), self._root, self._inputs.shared | own
        )

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if self.reused and session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
            session.exitstatus = pytest.ExitCode.OK

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if self.reused:
            terminalreporter.write_line(
                f"REUSED {len(self.reused)} modules passed earlier with the same inputs"
            )


class _Filter:
    """Runs in each process that collects."""

    def __init__(self, reused: Reused) -> None:
        self._reused = reused

    def pytest_ignore_collect(self, collection_path: Path, config: pytest.Config) -> bool | None:
        return self._reused.get(os.path.relpath(collection_path, config.rootpath)) == [] or None

    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        keep_only(config, items, self._must_run)

    def _must_run(self, item: pytest.Item) -> bool:
        repeated = self._reused.get(_module_of(item.nodeid))
        return repeated is None or item.nodeid in repeated


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--results", type=Path, metavar="FILE", help="record passed modules (tests/resume.py)")
    parser.addoption("--resume", action="store_true", help="leave out the modules whose results still hold")


def pytest_configure(config: pytest.Config) -> None:
    if (path := config.getoption("results")) is None:
        if config.getoption("resume"):
            raise pytest.UsageError("--resume needs --results; use `scripts/test --resume`")
    elif hasattr(config, "workerinput"):
        config.pluginmanager.register(_Filter(config.workerinput["reused"]))
    elif not path.with_name("started").exists():
        raise pytest.UsageError(f"--results needs the file {path.with_name('started')}")
    else:
        recorder = _Recorder(config, path.resolve())
        config.pluginmanager.register(recorder)
        config.pluginmanager.register(_Filter(recorder.reused))


if __name__ == "__main__":
    if changed := newer_than(Path(sys.argv[1]), Path.cwd(), files_of(Path.cwd())):
        sys.exit("\n".join(f"FAILED {name} has changed during the run" for name in changed))
