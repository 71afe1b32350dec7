"""A pytest plugin that selects tests by the changes since a commit, including uncommitted ones.

`--affected=COMMIT` keeps the unmarked tests, the simulation, and every test of the affected modules.
`--edited=COMMIT` keeps the test functions that are new or have changed.

    python -m tests.changed COMMIT      prints the affected modules
"""

import ast
import os
import sys
from collections import defaultdict
from collections.abc import Collection
from pathlib import Path, PurePosixPath

import pytest

from tests.dependencies import Dependencies, git, is_test_code, is_test_module, reachable
from tests.tiers import is_quick, keep_only, may_have_quick_tests

USERS_MAX = 8
"""A file that more tests import selects none of them. Following every import selects almost all tests."""
SIMULATION = "tests/simulation/"
_MIRRORS = {
    "node/console/static/": "integration/console/",
    "deploy/": "integration/deploy/",
    "sdk/eventsourcing/": "tests/pyeventsourcing/",
    "sdk/django/": "tests/outbox/",
    "sdk/": "tests/",
    "tests/": "tests/",
    "integration/": "integration/",
    "": "tests/",
}
"""Where the tests of a folder are. The first match applies."""


def changed_files(root: Path, commit: str) -> list[str]:
    tracked = git(root, "diff", "-z", "--name-only", "--no-renames", commit, "--")
    return (tracked + git(root, "ls-files", "-z", "--others", "--exclude-standard")).split("\0")[:-1]


def affected_modules(graph: Dependencies, changed: Collection[str]) -> set[str]:
    """The test modules that have changed, that use a changed file or its folder directly or through
    helpers, that are named after either, or that are in the folder that mirrors a changed file's."""
    importers, quoters = defaultdict(set), defaultdict(set)
    for name in filter(is_test_code, graph.sources):
        for used in (*graph.imports[name], *(graph.conftests_of(name) if is_test_module(name) else ())):
            importers[used].add(name)
        for used in graph.paths[name]:
            quoters[used].add(name)

    def users(name: str) -> set[str]:
        if is_test_module(name):
            return set()
        return quoters[name] | (importers[name] if len(importers[name]) <= USERS_MAX else set())

    by_folder = defaultdict(set)
    for module in graph.modules:
        by_folder[PurePosixPath(module).parent].add(module)
    folders = {folder for name in changed if not is_test_module(name) for folder in _folders_of(name)}
    found = reachable(set(changed).union(*(_users_of_folder(graph, one) for one in folders)), users)
    for name in changed:
        if not is_test_module(name) and not name.endswith(".md"):
            found |= next((by_folder[one] for one in _mirrors(name) if one in by_folder), set())
        if name.endswith(".py") and not name.startswith("tests/"):
            found |= {f"{top}/test_{PurePosixPath(name).name}" for top in ("tests", "integration")}
    return found.intersection(graph.modules)


def _folders_of(name: str) -> list[PurePosixPath]:
    """The folders above a file, except those in `tests`, whose files are used by their own names."""
    return [] if name.startswith("tests/") else list(PurePosixPath(name).parents)[:-1]


def _users_of_folder(graph: Dependencies, folder: PurePosixPath) -> set[str]:
    """The test modules that are named after a folder, and the test code that computes paths in it."""
    stem = f"test_{folder.name}"
    prefixes = (f"tests/{stem}.", f"integration/{stem}.", f"integration/{stem}_")
    spellings = [" / ".join(f'"{part}"' for part in folder.parts)] if folder.parent.name else []
    if folder.parent.name == "docs":
        spellings += [f'page(f"{folder.name}/', f'DOCS / "{folder.name}"', "map(page,"]
    return {
        name
        for name, source in graph.sources.items()
        if name.startswith(prefixes) or any(spelling in source for spelling in spellings)
        if name != "tests/changed.py"  # it has the spellings too
    }


def _mirrors(name: str) -> list[PurePosixPath]:
    """The folders that may have a file's tests, the nearest first."""
    source = next(filter(name.startswith, _MIRRORS))
    mirrored = PurePosixPath(_MIRRORS[source] + name.removeprefix(source))
    return [folder for folder in mirrored.parents if len(folder.parts) > 1]


def edited_tests(root: Path, commit: str) -> set[tuple[str, str]]:
    """The file and the name of each new or changed test function. A contract has them outside a module."""
    existed = set(git(root, "ls-tree", "-rz", "--name-only", commit).split("\0"))
    edited = set()
    for name in filter(is_test_code, changed_files(root, commit)):
        if (root / name).exists() and not name.startswith(SIMULATION):
            before = _functions(git(root, "show", f"{commit}:{name}") if name in existed else "")
            edited |= {(name, function) for function, _ in _functions((root / name).read_text()) - before}
    return edited


def _functions(source: str) -> set[tuple[str, str]]:
    return {
        (node.name, ast.dump(node))
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name.startswith("test_")
    }


class _Selection:
    def __init__(self, root: Path) -> None:
        self._root, self._graph = root, Dependencies(root)

    def pytest_ignore_collect(self, collection_path: Path) -> bool | None:
        name = os.path.relpath(collection_path, self._root)
        return (is_test_module(name) and not self.has_module(name)) or None

    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        keep_only(config, items, self.has_test)

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
            session.exitstatus = pytest.ExitCode.OK


class _Affected(_Selection):
    def __init__(self, root: Path, commit: str) -> None:
        super().__init__(root)
        self._whole = affected_modules(self._graph, changed_files(root, commit))
        self._whole |= {name for name in self._graph.modules if name.startswith(SIMULATION)}

    def pytest_report_header(self) -> str:
        return f"affected: {len(self._whole)} of {len(self._graph.modules)} modules, with the simulation"

    def has_module(self, name: str) -> bool:
        return name in self._whole or may_have_quick_tests(self._root / name)

    def has_test(self, item: pytest.Item) -> bool:
        return item.nodeid.partition("::")[0] in self._whole or is_quick(item)


class _Edited(_Selection):
    def __init__(self, root: Path, commit: str) -> None:
        super().__init__(root)
        self._tests = edited_tests(root, commit)

    def has_module(self, name: str) -> bool:
        used = reachable([name], lambda one: self._graph.imports.get(one, ()))
        return any(file in used for file, _ in self._tests)

    def has_test(self, item: pytest.Item) -> bool:
        return (item.location[0], getattr(item, "originalname", item.name)) in self._tests


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--affected", metavar="COMMIT", help="run what changes may break (tests/changed.py)")
    parser.addoption("--edited", metavar="COMMIT", help="run the new and changed test functions")


def pytest_configure(config: pytest.Config) -> None:
    for option, selection in (("affected", _Affected), ("edited", _Edited)):
        if commit := config.getoption(option):
            config.pluginmanager.register(selection(config.rootpath, commit))


if __name__ == "__main__":
    print(
        *sorted(affected_modules(Dependencies(Path.cwd()), changed_files(Path.cwd(), sys.argv[1]))),
        sep="\n",
    )
