"""Reruns the tests that use the library with version 10, which `scripts/test` installs separately."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.tooling

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent
NEXT = ROOT / ".venv" / "eventsourcing-10"
MODULES = (
    "library_recorders",
    "async_recorders",
    "library_applications",
    "mapping",
    "factory",
    "page",
    "caching",
    "dcb",
)


@pytest.mark.skipif(
    not (NEXT / "pin").exists(), reason="the pre-release is not installed: scripts/test does"
)
@pytest.mark.timeout(900)  # many tests in one
def test_the_tests_pass_with_version_10() -> None:
    environment = {**os.environ, "PYTHONPATH": str(NEXT)}
    for variable in ("PYTEST_XDIST_WORKER", "PYTEST_ADDOPTS"):
        environment.pop(variable, None)
    question = "import eventsourcing.persistence as p; print(p.__file__)"
    found = subprocess.run(
        [sys.executable, "-c", question], env=environment, capture_output=True, text=True, check=True
    )
    assert Path(found.stdout.strip()).is_relative_to(NEXT), "run scripts/test, which installs it"
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "-m", "not slow"]
    command += [
        "-k",
        "not InRocksDB and not InPostgres",
        *[str(HERE / f"test_{name}.py") for name in MODULES],
    ]
    run = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout + run.stderr
