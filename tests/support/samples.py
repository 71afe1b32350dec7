"""Fixed samples of enumerations that repeat one rule with more inputs.

`scripts/test --all` runs every case.
"""

import os
from collections import defaultdict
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


def thin_out_matrices(items: Iterable[pytest.Item]) -> None:
    """Mark cases of the tests with the marker `each_value` as slow. The remaining cases have each value of
    each parametrization, and include those with the marker `regression`."""
    matrices = defaultdict(list)
    for item in items:
        is_candidate = item.get_closest_marker("each_value") and not item.get_closest_marker("slow")
        if is_candidate and hasattr(item, "callspec"):
            matrices[item.parent, item.originalname].append(item)
    for cases in matrices.values():
        # Each test gets other combinations, which do not depend on the order of the run.
        cases.sort(key=lambda case: Random(case.name).random())
        values = {case: set(enumerate(case.callspec._idlist)) for case in cases}
        kept = [case for case in cases if case.get_closest_marker("regression")]
        while missing := set().union(*values.values()).difference(*map(values.get, kept)):
            kept.append(max(cases, key=lambda case: len(values[case] & missing)))
        for case in set(cases).difference(kept):
            case.add_marker("slow")
