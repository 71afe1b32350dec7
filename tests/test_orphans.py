"""A process that a test leaks is found and killed, even if it has daemonized."""

import os
import signal
import subprocess
import sys

import pytest

from tests import orphans
from tests.orphans import children, kill_leaked, only_to_descendants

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


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_only_a_descendant_gets_a_signal() -> None:
    sent = []
    send = only_to_descendants(lambda pid, _: sent.append(pid), or_self=False)
    for pid in (-1, 0, 1, os.getppid(), os.getpid()):
        with pytest.raises(AssertionError, match="gets no signal"):
            send(pid, signal.SIGTERM)
    command = ["sh", "-c", "sh -c 'echo $$; read line'; true"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        grandchild = int(child.stdout.readline())
        send(child.pid, signal.SIGTERM)
        send(grandchild, signal.SIGTERM)
    assert sent == [child.pid, grandchild]
