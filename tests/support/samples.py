"""Fixed samples of enumerations that repeat one rule with more inputs.

`scripts/test --all` runs every case.
"""

import os
from collections.abc import Iterable
from random import Random
from typing import Any

import pytest

ALL_VARIABLE = "ALLSOURCE_TEST_ALL"


def sample[T](cases: Iterable[T], one_in: int) -> list[T]:
    """A share of the cases, in their order, for a loop inside a test. The test's id is the seed, so each
    test has its own sample, which is the same in every run."""
    cases = list(cases)
    if os.environ.get(ALL_VARIABLE):
        return cases
    random = Random(os.environ["PYTEST_CURRENT_TEST"].rpartition("::")[2])
    return [cases[at] for at in sorted(random.sample(range(len(cases)), -(-len(cases) // one_in)))]


def amount(full: int, *, sampled: int) -> int:
    """How often a test repeats an operation whose number it does not depend on."""
    return full if os.environ.get(ALL_VARIABLE) else sampled


def slow_after(count: int, cases: Iterable[Any]) -> list[Any]:
    """For `parametrize` with one argument: the cases after the first `count` are marked slow."""
    return [
        case if number < count else pytest.param(case, marks=pytest.mark.slow)
        for number, case in enumerate(cases)
    ]


def slow_unless_sampled(item: pytest.Item, one_in: int) -> None:
    """For a collection hook: CI runs a share of these cases, and those with the marker `regression`. The
    name of a case decides, so a new test does not change the sample of the others."""
    if Random(item.name).randrange(one_in) and not item.get_closest_marker("regression"):
        item.add_marker("slow")
