"""Detects leaked processes: the process is killed, and the test that leaked it fails.

The pytest process becomes a child subreaper (Linux), so it adopts every orphaned descendant, even one that
started its own session. Any child that exists after a test but did not before it was leaked. The conftest
files import both fixtures.

For the same reason, every process that a test has started remains a descendant. `os.kill` and `os.killpg`
refuse any other, because an id from a port, a status or a log may belong to another program.
"""

import contextlib
import ctypes
import os
import signal
import sys
import time
from collections.abc import Callable, Container, Iterator
from pathlib import Path

import pytest

_PR_SET_CHILD_SUBREAPER = 36
_ENDING_S = 20.0
"""How long a process may take to exit on a busy machine after it was told to."""
_SHARED = ("postgres", "initdb")
"""Server programs that several tests share. A leak of these is detected when the session ends."""


def adopt_orphans() -> None:
    """Become the parent of every descendant whose own parent ends."""
    if sys.platform == "linux":
        ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def children(known: Container[int] = ()) -> dict[int, str]:
    """The live child processes and their command lines, excluding `known` and multiprocessing's helpers."""
    commands = {pid: _command(pid) for pid in _child_ids() if pid not in known}
    return {
        pid: line for pid, line in commands.items() if line is not None and "multiprocessing" not in line
    }


def _child_ids() -> set[int]:
    found: set[int] = set()
    if sys.platform == "linux" and _has_children():
        for thread in os.listdir("/proc/self/task"):
            with (
                contextlib.suppress(FileNotFoundError, ProcessLookupError),  # a thread that has just ended
                open(f"/proc/self/task/{thread}/children", "rb", buffering=0) as listed,
            ):
                found.update(map(int, listed.read().split()))
    return found


def _has_children() -> bool:
    """One system call, which saves most tests from reading a file for each thread. It reaps no child."""
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return False
    return True


def _command(pid: int) -> str | None:
    """The command line of a process, None if it has ended."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text()
        line = Path(f"/proc/{pid}/cmdline").read_bytes()
    except FileNotFoundError, ProcessLookupError:
        return None
    return (
        None if stat[stat.rindex(")") + 2] in "ZX" else line.replace(b"\0", b" ").decode(errors="replace")
    )


def kill_leaked(before: Container[int], *, shared: bool = False) -> list[str]:
    """Kill the processes leaked since `before`, and their descendants. Return their command lines."""

    def new() -> dict[int, str]:
        return {
            pid: command for pid, command in children(before).items() if shared or not _is_shared(command)
        }

    deadline = time.monotonic() + _ENDING_S
    while new() and time.monotonic() < deadline:
        time.sleep(0.01)
    told = []
    while left := new():
        told += [f"{pid}: {command}" for pid, command in left.items()]
        for pid in left:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.kill(pid, signal.SIGKILL)
        for pid in left:
            with contextlib.suppress(ChildProcessError):
                os.waitpid(pid, 0)
    return told


def _is_shared(command: str) -> bool:
    program = Path(command.split(" ", 1)[0]).name.rstrip(":")
    return program in _SHARED


def _is_foreign(pid: int) -> bool:
    """Whether the id is that of a live process that does not descend from this one, or of several."""
    if pid <= 1:
        return True
    try:
        stat = Path(f"/proc/{pid}/stat").read_bytes()
    except FileNotFoundError, ProcessLookupError:
        return False
    parent = int(stat.rpartition(b")")[2].split()[1])
    return parent != os.getpid() and _is_foreign(parent)


def only_to_descendants(send: Callable[[int, int], None], *, or_self: bool) -> Callable[[int, int], None]:
    """Guard `os.kill` or `os.killpg`. The signal 0 only asks whether a process exists."""

    def guarded(pid: int, number: int) -> None:
        is_allowed = number == 0 or (or_self and pid == os.getpid()) or not _is_foreign(pid)
        assert is_allowed, f"no test has started process {pid}, so it gets no signal"
        send(pid, number)

    return guarded


@pytest.fixture(autouse=True)
def _leaves_no_process() -> Iterator[None]:
    """Fail a test that leaks a process."""
    before = _child_ids()
    yield
    left = kill_leaked(before)
    assert not left, "left running: " + "; ".join(left)


@pytest.fixture(autouse=True, scope="session")
def _session_leaves_no_process() -> Iterator[None]:
    """Fail the session if it leaks a shared server, and guard the signals that it sends."""
    adopt_orphans()
    before = _child_ids()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "kill", only_to_descendants(os.kill, or_self=True))
        patch.setattr(os, "killpg", only_to_descendants(os.killpg, or_self=False))
        yield
    left = kill_leaked(before, shared=True)
    assert not left, "left running: " + "; ".join(left)
