"""`pytest -p tests.compiled` runs the compiled modules in the test process, as a node does.

Compiled code cannot be mocked. Tests that patch it are skipped, as are tests marked `pure`, which pass it a
fake for one of its classes.
"""

from collections.abc import Iterator
from types import ModuleType
from typing import Any

import pytest

from allsource.node.compiled import loading
from allsource.node.compiled.modules import MODULES

loading.use()
if not loading.is_used():
    raise pytest.UsageError("this source is not compiled: run scripts/compile")


def pytest_runtest_setup(item: pytest.Item) -> None:
    if item.get_closest_marker("pure"):
        _skip()


@pytest.fixture
def monkeypatch() -> Iterator[pytest.MonkeyPatch]:
    """pytest's fixture, except that it skips a test whose patch would have no effect."""
    with pytest.MonkeyPatch.context() as patch:
        patch_it = patch.setattr

        def unless_compiled(target: Any, *arguments: Any, **options: Any) -> None:
            if _home_of(target) in MODULES:
                _skip()
            patch_it(target, *arguments, **options)

        patch.setattr = unless_compiled
        yield patch


def _home_of(target: object) -> str:
    if isinstance(target, str):
        return target.rpartition(".")[0]
    return target.__name__ if isinstance(target, ModuleType) else getattr(target, "__module__", "")


def _skip() -> None:
    pytest.skip("machine code takes no stand-ins")
