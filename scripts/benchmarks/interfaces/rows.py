"""The rows of the benchmark. The modules in `features` register them with `row`."""

from collections.abc import Awaitable, Callable, Sequence
from fnmatch import filter as matching
from functools import partial
from importlib import import_module
from pkgutil import iter_modules
from typing import Any, NamedTuple

from scripts.benchmarks.interfaces import features
from scripts.benchmarks.interfaces.meter import Cost

BULK, CALLS, ONCE = (2_000, 20_000), (200, 2_000), (1,)
_SIZE_MIN = 4
_ROWS: dict[str, Row] = {}

type Measure = Callable[..., Awaitable[Cost]]


class Row(NamedTuple):
    measure: Measure
    about: str
    unit: str
    baseline: str
    """The row that this one is compared with, if any."""
    sizes: tuple[int, ...]
    warms_up: bool

    def scaled(self, scale: float) -> list[int]:
        return [max(min(size, _SIZE_MIN), int(size * scale)) if size > 1 else 1 for size in self.sizes]


def row(
    name: str,
    baseline: str = "",
    sizes: tuple[int, ...] = BULK,
    per: str = "event",
    warm: bool = True,
    **arguments: Any,
) -> Callable[[Measure], Measure]:
    """Register a function with these arguments. With `warm`, a run that does not count comes first."""

    def register(function: Measure) -> Measure:
        _ROWS[name] = Row(partial(function, **arguments), function.__doc__, per, baseline, sizes, warm)
        return function

    return register


def all_rows() -> dict[str, Row]:
    for module in iter_modules(features.__path__):
        import_module(f"{features.__name__}.{module.name}")
    return _ROWS


def select(patterns: Sequence[str]) -> list[str]:
    """The names that match, in the order of the patterns."""
    names = []
    for pattern in patterns:
        if not (found := sorted(matching(all_rows(), pattern))):
            raise SystemExit(f"no row matches {pattern}: --list shows the rows")
        names += found
    return list(dict.fromkeys(names))


def expect(found: object, expected: object) -> None:
    """Fail a row that has not done its work."""
    if found != expected:
        raise RuntimeError(f"the row's result is {found}, not {expected}")
