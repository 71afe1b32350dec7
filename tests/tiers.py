"""Selects tests by what they need, and by the lists in `selections.py`.

A test states what it needs beside the test process with a marker from `NEEDS`. It also gets the marker of
its folder, and `postgres` if it uses the shared server. `--quick` leaves those tests out, except for a few
`smoke` tests, so that `scripts/test` still starts a real cluster and kills a node.

A check of the form "every X has a row" has the marker `completeness`, which adds it to the quick tier.
"""

import re
from collections.abc import Callable
from functools import cache
from pathlib import Path

import pytest
from hypothesis import settings

from tests.selections import SELECTIONS, paths_of
from tests.support.samples import amount, thin_out_matrices

ROOT = Path(__file__).resolve().parents[1]

NEEDS = {
    "process": "starts other processes, such as nodes or commands",
    "postgres": "needs a PostgreSQL server",
    "tooling": "needs a browser, a deployment tool, pip, mypy, mkdocs or the build of a release",
    "long": "needs time: many seeds, a flood, a large store, a cluster for each case, or a real timer",
}
FOLDERS = {"integration": "process", "integration/console": "tooling", "integration/deploy": "tooling"}
ALWAYS_QUICK = {
    "smoke": "runs with --quick whatever it needs",
    "completeness": "compares a table, a page or a test double with the code; is part of the quick tier",
}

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


class _Matrices:
    @pytest.hookimpl(tryfirst=True)  # before `-m` deselects the slow tests
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        thin_out_matrices(items)


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(_Matrices())
    config.addinivalue_line("markers", "each_value: CI runs each value, and not each combination")
    for name, meaning in (NEEDS | ALWAYS_QUICK).items():
        config.addinivalue_line("markers", f"{name}: {meaning}")
    if name := config.getoption("selection"):
        config.args = [str(ROOT / path) for path in paths_of(name)]
        if name == "quick":
            config.args += map(str, _modules_added_for_completeness())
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
    return None if any(map(may_have_quick_tests, modules)) else True


def pytest_itemcollected(item: pytest.Item) -> None:
    for need in _needs_of_folders(item.path):
        item.add_marker(need)
    if {"postgres_server", "postgres_schemas"} & set(getattr(item, "fixturenames", ())):
        item.add_marker("postgres")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if config.getoption("selection") == "quick":
        added = set(_modules_added_for_completeness())
        keep_only(config, items, lambda item: item.path not in added or "completeness" in _markers(item))
    if config.getoption("quick"):
        keep_only(config, items, is_quick)
    if hasattr(config, "workerinput"):  # a long test at the end would leave the other xdist workers idle
        items.sort(key=lambda item: ("tooling" not in _markers(item), _markers(item).isdisjoint(NEEDS)))


def keep_only(
    config: pytest.Config, items: list[pytest.Item], is_kept: Callable[[pytest.Item], bool]
) -> None:
    config.hook.pytest_deselected(items=[item for item in items if not is_kept(item)])
    items[:] = filter(is_kept, items)


@cache
def _modules_added_for_completeness() -> list[Path]:
    listed = tuple(str(ROOT / path) for path in paths_of("quick"))
    modules = sorted([*ROOT.glob("tests/**/test_*.py"), *ROOT.glob("integration/**/test_*.py")])
    return [
        path
        for path in modules
        if not str(path).startswith(listed) and b"mark.completeness" in path.read_bytes()
    ]


def _markers(item: pytest.Item) -> set[str]:
    return {marker.name for marker in item.iter_markers()}


def is_quick(item: pytest.Item) -> bool:
    markers = _markers(item)
    return not markers.isdisjoint(ALWAYS_QUICK) or markers.isdisjoint({*NEEDS, "slow"})


def may_have_quick_tests(module: Path) -> bool:
    source = module.read_text()
    is_always_quick = any(f"mark.{marker}" in source for marker in ALWAYS_QUICK)
    return is_always_quick or not (_needs_of_folders(module) or _MARKS_THE_MODULE.search(source))


@cache
def _needs_of_folders(path: Path) -> set[str]:
    return {need for folder, need in FOLDERS.items() if path.is_relative_to(ROOT / folder)}
