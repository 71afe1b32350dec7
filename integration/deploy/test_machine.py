"""The test's own Kubernetes stays inside its namespaces and cgroups, and leaves nothing behind."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from integration.deploy.machine import Machine, kernel_settings, require_support
from integration.deploy.tools import ROOT, tied, wait_for

pytestmark = [pytest.mark.slow, pytest.mark.alone, pytest.mark.timeout(1200)]

CALLER = """
import pathlib, sys
from integration.deploy.machine import machine
with machine(pathlib.Path(sys.argv[1])) as own:
    print(own.supervisor, flush=True)
    sys.stdin.read()
"""


def test_a_killed_caller_leaves_nothing(tmp_path: Path) -> None:
    require_support()
    directory, settings = tmp_path / "machine", kernel_settings()
    command = tied(sys.executable, "-c", CALLER, directory)
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, cwd=ROOT, start_new_session=True, **pipes) as caller:
        own = Machine(directory, int(caller.stdout.readline()))
        own.check_containment()
        os.killpg(caller.pid, signal.SIGKILL)
    # A cgroup cannot be removed while it has a process.
    wait_for(lambda: not own.leftovers(), "the machine's removal")
    assert kernel_settings() == settings
