"""The lifecycle test must fail for every mutant, and hold for the same steps without it."""

import shutil

import pytest

from tests.lifecycle.mutants import MUTANTS
from tests.lifecycle.run import parse, run
from tests.support.samples import slow_after

pytestmark = pytest.mark.long

PATIENCE = 40
"""A mutant that stalls is reported sooner than usual."""


@pytest.mark.parametrize("name", slow_after(8, MUTANTS))
def test_a_mutant_is_detected(name: str) -> None:
    mutant = MUTANTS[name]
    with mutant.broken():
        outcome = run(0, parse(mutant.steps), patience=PATIENCE)
    assert mutant.complaint in outcome.failure, outcome.report()
    shutil.rmtree(outcome.directory)


@pytest.mark.parametrize("name", slow_after(1, MUTANTS))
def test_the_steps_of_a_mutant_hold_without_it(name: str) -> None:
    healthy = run(0, parse(MUTANTS[name].steps))
    assert not healthy.failure, healthy.report()
