"""The figures and the names of tests that a full run reports."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.monitor import free_memory
from tests.support.checkout import ROOT

V2 = {
    "self/cgroup": "0::/outer/inner",
    "v2/outer/inner/memory.max": "max",
    "v2/outer/inner/memory.current": "100",
    "v2/outer/memory.max": "5000",
    "v2/outer/memory.current": "4000",
    "v2/outer/memory.stat": "shmem 900\ninactive_file 20\nactive_file 3",
}
V1_IN_A_CONTAINER = {
    "self/cgroup": "5:cpu:/other\n4:memory:/docker/own\n0::/",
    "v1/memory.limit_in_bytes": "3000",
    "v1/memory.usage_in_bytes": "2500",
    "v1/memory.stat": "inactive_file 1\ntotal_inactive_file 40",
}
HIGH_LIMIT = V2 | {"v2/outer/memory.max": "99000"}

WAITING_TEST = """
import time
from pathlib import Path

def test_waiting():
    ballast = b"x" * 200_000_000
    while not Path("seen").exists():
        time.sleep(0.01)
"""
WATCH = "from tests import monitor as m; m.SAMPLE_S, m.REPORT_S = 0.2, 1; m.watch(m.Path())"


@pytest.mark.parametrize(
    ("files", "free"), [({}, 8192), (V2, 1023), (V1_IN_A_CONTAINER, 540), (HIGH_LIMIT, 8192)]
)
def test_the_lowest_limit_decides_how_much_memory_is_free(tmp_path: Path, files: dict, free: int) -> None:
    mounts = f"1 1 0:1 / {tmp_path}/v2 rw - cgroup2 none rw\n"
    mounts += f"2 1 0:2 /docker/own {tmp_path}/v1 rw - cgroup none rw,memory"
    machine = {"meminfo": "MemTotal:  99 kB\nMemAvailable:    8 kB", "self/mountinfo": mounts}
    for name, text in (machine | files).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert free_memory(tmp_path) == free


@pytest.mark.process
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_the_report_has_a_workers_test_and_memory_and_ends_with_the_run(tmp_path: Path) -> None:
    (tmp_path / "running").mkdir()
    (tmp_path / "files").mkdir()
    (tmp_path / "files/data").write_bytes(b"x" * 60_000_000)
    (tmp_path / "memory").symlink_to("files")
    (tmp_path / "test_it.py").write_text(WAITING_TEST)
    script = '"$0" -c "$1" & "$0" -m pytest -p xdist -p tests.monitor -n 1 >output'
    variables = {"PYTHONPATH": str(ROOT), "RUNNING_TESTS": "running", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    with subprocess.Popen(
        ["sh", "-c", script, sys.executable, WATCH],
        cwd=tmp_path,
        env=os.environ | variables,
        stderr=subprocess.PIPE,
        text=True,
    ) as run:
        try:
            for _ in range(2):
                assert "    test_it.py::test_waiting\n" in run.stderr
            while float(re.search(r"[\d.]+", (tmp_path / "peak").read_text())[0]) < 0.3:
                assert run.stderr.readline()
        finally:
            (tmp_path / "seen").touch()
        run.stderr.read()  # until the monitor has ended
    assert "of which 0.1 GB in tmpfs" in (tmp_path / "peak").read_text()
    assert (run.returncode, list((tmp_path / "running").iterdir())) == (0, [])
