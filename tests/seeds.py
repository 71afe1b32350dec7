"""Derives the random choices of a test run from one seed, which is fixed unless `--seed` is given.

The seed drives the order of the tests, Hypothesis, the global generator of `random` and `draw_seed`.
"""

import os
import secrets
from random import Random

import pytest
from hypothesis import settings

DEFAULT = 1
VARIABLE = "ALLSOURCE_TEST_SEED"
"""Passes the seed to xdist's workers, and from `scripts/test` to each stage."""

# Where the variable CI is set, Hypothesis would ignore the seed. Later profiles inherit this one.
settings.register_profile("seeded", derandomize=False)
settings.load_profile("seeded")


def draw_seed() -> int:
    """Return and print the running test's seed. It depends only on the run's seed and the test's id."""
    of_run = os.environ[VARIABLE]
    test = os.environ["PYTEST_CURRENT_TEST"].rpartition(" ")[0]
    seed = Random(f"{of_run} {test}").getrandbits(32)
    print(f"seed {seed}; replay with: pytest --seed {of_run} '{test}'")
    return seed


def number_or_fresh(text: str) -> int:
    return secrets.randbits(31) if text == "fresh" else int(text)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--seed",
        type=number_or_fresh,
        default=os.environ.get(VARIABLE) or DEFAULT,
        help="the seed of the order and of all random inputs: a number, or 'fresh' (tests/seeds.py)",
    )


@pytest.hookimpl(tryfirst=True)  # before pytest-randomly and Hypothesis read their options
def pytest_configure(config: pytest.Config) -> None:
    if hasattr(config, "workerinput"):
        config.option.seed = int(os.environ[VARIABLE])
    os.environ[VARIABLE] = str(config.option.seed)
    config.option.randomly_seed = config.option.seed
    config.option.hypothesis_seed = str(config.option.seed)  # also disables its database of past failures


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    if config.option.seed != DEFAULT:
        terminalreporter.write_line(f"Repeat this run with --seed {config.option.seed}")
