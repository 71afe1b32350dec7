"""Selects tests by what they need, and by the lists in `selections.py`.

A test states what it needs beside the test process with a marker from `NEEDS`. It also gets the marker of
its folder, and `postgres` if it uses the shared server. `--quick` leaves those tests out, except for a few
`smoke` tests, so that `scripts/test` still starts a real cluster and kills a node.
"""

from __future__ import annotations

import re
from functools import cache
from pathlib import Path

import pytest
from hypothesis import settings

from tests.selections import SELECTIONS, paths_of
from tests.support.samples import amount

ROOT = Path(__file__).resolve().parents[1]

NEEDS = {
    "process": "starts other processes, such as nodes or commands",
    "postgres": "needs a PostgreSQL server",
    "tooling": "needs a browser, a deployment tool, pip, mypy, mkdocs or the build of a release",
    "long": "needs time: many seeds, a flood, a large store, a cluster for each case, or a real timer",
}
FOLDERS = {"integration": "process", "integration/console": "tooling", "integration/deploy": "tooling"}

_MARKS_THE_MODULE = re.compile(rf"^pytestmark = .*\bmark\.({'|'.join(NEEDS)})\b", re.MULTILINE)

# No deadline per example: the machine may be busy, and a slow example is not a failure
# (pytest-timeout ends a hanging test). The printed blob reproduces a failure.
settings.register_profile("full", deadline=None, print_blob=True, max_examples=amount(100, sampled=40))
settings.register_profile("quick", settings.get_profile("full"), max_examples=15)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--quick", action="store_true", help="leave out the tests that need more (tests/tiers.py)"
    )
    parser.addoption("--selection", choices=SELECTIONS, help="run a list of tests/selections.py")


def pytest_configure(config: pytest.Config) -> None:
    for name, meaning in NEEDS.items():
        config.addinivalue_line("markers", f"{name}: {meaning}")
    config.addinivalue_line("markers", "smoke: runs with --quick whatever it needs")
    if name := config.getoption("selection"):
        config.args = [str(ROOT / path) for path in paths_of(name)]
    settings.load_profile("quick" if config.getoption("quick") else "full")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Do not import a module or a folder that has no test for `--quick`."""
    if not config.getoption("quick"):
        return None
    if collection_path.is_dir() and _needs_of_folders(collection_path):
        modules = list(collection_path.rglob("test_*.py"))
    elif collection_path.match("test_*.py"):
        modules = [collection_path]
    else:
        return None
    return None if any(map(_may_have_quick_tests, modules)) else True


def pytest_itemcollected(item: pytest.Item) -> None:
    for need in _needs_of_folders(item.path):
        item.add_marker(need)
    if {"postgres_server", "postgres_schemas"} & set(getattr(item, "fixturenames", ())):
        item.add_marker("postgres")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if config.getoption("quick"):
        config.hook.pytest_deselected(items=[item for item in items if not _is_quick(item)])
        items[:] = filter(_is_quick, items)
    if hasattr(config, "workerinput"):  # a long test at the end would leave the other xdist workers idle
        items.sort(key=lambda item: ("tooling" not in _markers(item), _markers(item).isdisjoint(NEEDS)))


def _markers(item: pytest.Item) -> set[str]:
    return {marker.name for marker in item.iter_markers()}


def _is_quick(item: pytest.Item) -> bool:
    return "smoke" in _markers(item) or _markers(item).isdisjoint({*NEEDS, "slow"})


def _may_have_quick_tests(module: Path) -> bool:
    source = module.read_text()
    return "mark.smoke" in source or not (_needs_of_folders(module) or _MARKS_THE_MODULE.search(source))


@cache
def _needs_of_folders(path: Path) -> set[str]:
    return {need for folder, need in FOLDERS.items() if path.is_relative_to(ROOT / folder)}
