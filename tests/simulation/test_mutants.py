"""The simulation must fail for every mutant: a simulation that cannot fail shows nothing.

Each mutant gets a bounded number of consecutive seeds, in the theme that targets it. `scripts/simulate
--mutant NAME` shows how many of them detect it. The rules are those of RULES.md.
"""

import pytest

from tests.simulation.draw import THEMES
from tests.simulation.mutants import MUTANTS
from tests.simulation.run import describe_failure, first_failure, plan_of, run_many, run_plan, shrink
from tests.support.samples import slow_after

pytestmark = pytest.mark.long

SEEDS_MAX = 200
FIRST = {
    "condition-stale-labels": 13,
    "deletion-no-window": 8,
    "grouping-whole-entry": 3,
    "names-of-survivors": 123,
    "names-recovered": 52,
    "names-upgraded": 39,
    "node-answers-for-all": 3,
    "node-conflicts-settle": 177,
    "node-keeps-answers": 4,
    "node-marks-settle": 222,
    "node-never-in-doubt": 38,
    "node-rejects-at-once": 24,
    "recovered-map-too-old": 64,
    "rule-1-count-own-log": 3,
    "rule-1-forget-vote": 3,
    "rule-1-sole-voter": 23,
    "rule-12-no-stickiness": 3,
    "rule-13-blind-to-syncs": 16,
    "rule-13-no-back-off": 58,
    "rule-14-before-noop": 42,
    "rule-14-no-round": 8,
    "rule-14-same-number": 12,
    "rule-18-dropped-by-the-map": 4,
    "rule-2-index-alone": 19,
    "rule-2-kept-acknowledgements": 18,
    "rule-20-by-the-clock": 22,
    "rule-35-reads-only": 7,
    "rule-39-only-known-voters": 29,
    "rule-39-votes-as-old": 29,
    "rule-47-any-machine": 3,
    "rule-47-any-zone": 4,
    "rule-52-any-receiver": 2,
    "rule-52-counts-when-cut-off": 4,
    "rule-52-ignores-cordons": 1,
    "rule-52-ignores-missing-reports": 21,
    "rule-52-ignores-space": 23,
    "rule-52-readmits-at-once": 2,
    "rule-52-shortest-count": 4,
    "rule-55-any-receiver": 2,
    "rule-55-fills-by-counts": 26,
    "rule-55-gives-to-the-absent": 9,
    "rule-55-least-free": 55,
    "rule-55-no-back-off": 7,
    "rule-55-repeats-a-copy": 2,
    "rule-55-waits-for-ever": 7,
    "rule-58-counts-downtime": 41,
    "rule-58-ignores-a-pause": 9,
    "rule-58-ignores-a-return": 29,
    "rule-58-ignores-cordons": 10,
    "rule-58-ignores-never": 4,
    "rule-58-ignores-quorums": 116,
    "rule-58-ignores-missing-reports": 34,
    "rule-58-ignores-space": 11,
    "rule-58-replaces-who-leaves": 109,
    "rule-58-two-at-once": 87,
    "rule-58-waits-for-ever": 2,
    "rule-58-waits-in-a-circle": 549,
    "rule-7-guests-count": 5,
    "rule-7-no-joint": 15,
    "rule-7-two-at-once": 67,
    "rule-8-when-committed": 5,
    "vote-for-old-logs": 6,
}
"""A seed that detects the mutant, for those that survive many seeds from 0. A change of the schedules
moves these seeds, and the search gets slow. `pytest -rP` then shows the new ones."""
COSTLY = {
    *("deletion-no-window", "deletion-skips-live", "group-parked-forgotten", "node-conflicts-settle"),
    *("node-limits-retries", "node-never-in-doubt", "rule-14-before-noop", "rule-43-token-in-a-gap"),
}
"""These take as long as all others together, so only `scripts/test --all` runs them."""


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[pytest.mark.slow] * (name in COSTLY)) for name in MUTANTS]
)
def test_a_mutant_is_detected(name: str) -> None:
    first = FIRST.get(name, 0)
    failure = first_failure(range(first, first + SEEDS_MAX), name)
    assert failure is not None, f"{MUTANTS[name].what}, and {SEEDS_MAX} schedules held"
    print(f"first tried seed {first}, detected by seed {failure.seed}")
    assert not any(error in failure.complaint for error in ("AttributeError", "TypeError", "NameError")), (
        f"the mutant does not fit the code any more, and shows nothing: {failure.complaint}"
    )


@pytest.mark.parametrize("theme", [theme for theme in THEMES if theme != "large"])
@pytest.mark.parametrize("seeds", slow_after(1, [range(1), range(1, 10)]), ids=str)
def test_the_themes_that_catch_the_mutants_pass_without_them(theme: str, seeds: range) -> None:
    failures = [outcome for outcome in run_many(seeds, theme=theme) if outcome.failed]
    assert not failures, "\n".join(describe_failure(outcome, theme=theme) for outcome in failures)


def test_a_failing_plan_shrinks_to_a_smaller_failing_plan() -> None:
    mutant = "rule-6-by-index"
    something_to_drop = [seed for seed in range(SEEDS_MAX) if plan_of(seed, mutant).faults]
    failure = first_failure(something_to_drop, mutant)
    assert failure is not None
    plan = plan_of(failure.seed, mutant)
    smaller = shrink(plan, mutant)
    assert run_plan(smaller, mutant).failed
    assert len(smaller.faults) < len(plan.faults) or smaller.duration_us < plan.duration_us
