"""A process that a test leaks is found and killed, even if it has daemonized."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests import orphans
from tests.orphans import children, kill_leaked

SLEEPER = [sys.executable, "-c", "import time; print('up', flush=True); time.sleep(600)"]
FLEES = f"import subprocess; subprocess.Popen({SLEEPER!r}, start_new_session=True)"


def test_a_leaked_child_is_killed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(orphans, "_ENDING_S", 0.0)
    before = children()
    forgotten = subprocess.Popen(SLEEPER, stdout=subprocess.PIPE)
    assert forgotten.stdout is not None
    assert forgotten.stdout.readline() == b"up\n"  # until then, /proc may not show its command line
    (told,) = kill_leaked(before)
    assert told.startswith(f"{forgotten.pid}: ")
    assert "time.sleep(600)" in told
    assert children() == before
    assert forgotten.wait() == 0  # `kill_leaked` has reaped it, so its exit status is unknown
    forgotten.stdout.close()


def test_a_daemonized_descendant_is_killed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(orphans, "_ENDING_S", 0.0)
    before = children()
    subprocess.run([sys.executable, "-c", FLEES], stdout=subprocess.DEVNULL, check=True)
    (told,) = kill_leaked(before)
    assert "time.sleep(600)" in told
    assert children() == before


def test_an_exiting_process_is_waited_for() -> None:
    before = children()
    ending = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(0.05)"])
    assert kill_leaked(before) == []
    assert ending.wait() == 0
