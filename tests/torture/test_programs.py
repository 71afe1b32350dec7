"""The long runs are not part of any suite, so check at least that they start."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.process


@pytest.mark.parametrize("program", ["tests.torture", "tests.network", "tests.lifecycle"])
def test_a_long_run_starts(program):
    command = [sys.executable, "-m", program, "--help"]
    ran = subprocess.run(
        command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False
    )
    assert ran.returncode == 0, ran.stderr
