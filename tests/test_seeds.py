"""One seed determines the order and the random inputs of a run."""

import os
import re
import subprocess
import sys

import pytest

from tests import seeds
from tests.tiers import ROOT

RECORDING_TESTS = """
import random
import pytest
from hypothesis import given, settings, strategies
from tests.seeds import draw_seed

def record(kind, value):
    with open(f"{kind}.drawn", "a") as file:
        print(value, file=file)

@pytest.mark.parametrize("number", range(20))
def test_plain(number):
    record("order", number)
    if number == 0:
        record("global", random.random())
        record("own", draw_seed())

@settings(max_examples=10, deadline=None)
@given(strategies.integers())
def test_property(value):
    record("hypothesis", value)
"""


def run(directory, *options):
    """What the tests drew, by the kind of choice, and pytest's output."""
    directory.mkdir()
    (directory / "test_recording.py").write_text(RECORDING_TESTS)
    output = subprocess.check_output(
        [sys.executable, "-m", "pytest", "-p", "tests.seeds", "-p", "no:schemathesis", *options],
        cwd=directory,
        env={**os.environ, "PYTHONPATH": str(ROOT), seeds.VARIABLE: "", "CI": "true"},
        text=True,
    )
    return {path.stem: path.read_text() for path in directory.glob("*.drawn")}, output


@pytest.mark.process
def test_runs_repeat_by_default_and_a_fresh_seed_can_be_replayed(tmp_path):
    default, _ = run(tmp_path / "first")
    assert run(tmp_path / "second")[0] == default

    fresh, output = run(tmp_path / "fresh", "--seed", "fresh", "-n", "1")
    changed = {kind for kind in default if fresh[kind] != default[kind]}
    assert changed == {"order", "global", "own", "hypothesis"}
    assert run(tmp_path / "replay", "--seed", re.search(r"with --seed (\d+)", output)[1])[0] == fresh


def test_no_test_creates_a_generator_without_a_seed():
    paths = [*ROOT.glob("tests/**/*.py"), *ROOT.glob("integration/*.py"), *ROOT.glob("integration/*/*.py")]
    unrepeatable = re.compile(r"Random\(\)|(\bseed\s=|Random\().*(os\.urandom|secrets\.|time\.time)")
    assert [path for path in paths if unrepeatable.search(path.read_text())] == []
