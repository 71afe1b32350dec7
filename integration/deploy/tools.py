"""The programs that check the files in `deploy/`. `scripts/deploy-tools` installs them."""

import os
import shutil
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NoReturn

import pytest

from tests.waiting import DEADLINE_S

ROOT = Path(__file__).resolve().parents[2]
DEPLOY = ROOT / "deploy"
TOOLS = ROOT / ".tools"


def unavailable(reason: str) -> NoReturn:
    """Skip the test, or fail it where every tool must be present."""
    if os.environ.get("CI_TOOLS_REQUIRED"):
        pytest.fail(reason)
    pytest.skip(reason)


def tool(name: str) -> str:
    path = shutil.which(name, path=f"{TOOLS / 'bin'}:{os.environ['PATH']}:/usr/sbin")
    return path or unavailable(f"needs {name}: run scripts/deploy-tools")


def tied(*command: str | Path) -> list[str | Path]:
    """A command line whose process dies with the calling thread, even if a timeout kills the test."""
    return [tool("setpriv"), "--pdeathsig=KILL", *command]


def attempt(*command: str | Path, timeout: float = 280, **options: Any) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, capture_output=True, text=True, check=False, timeout=timeout, **options)


def output(done: subprocess.CompletedProcess[str]) -> str:
    """The output of a command that must have succeeded."""
    assert done.returncode == 0, f"{done.args}\n{done.stdout}\n{done.stderr}"
    return done.stdout


def run(*command: str | Path, **options: Any) -> str:
    return output(attempt(*command, **options))


def wait_for(condition: Callable[[], object], what: str, timeout_s: float = DEADLINE_S) -> None:
    """Poll slowly, because most conditions here start a process."""
    deadline = time.monotonic() + timeout_s
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.2)
