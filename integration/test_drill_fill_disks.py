"""`allsource drill fill-disks` on real processes and real file systems."""

import asyncio
import json
import os
import signal
import subprocess
from pathlib import Path

import pytest

from allsource.cli.control.processes import until
from allsource.cli.drill.filling import RESERVE_BYTES, USE_WANTED
from allsource.cli.drill.small_disks import why_unavailable
from integration.harness import PATIENCE_S
from tests.support.command_line import ALLSOURCE, allsource, exists

DRILL = ("drill", "fill-disks", "--disk-mib", "192", "--event-bytes", "65536", "--mib-per-s", "6")


@pytest.fixture
def _namespaces() -> None:
    if reason := why_unavailable():
        pytest.skip(f"cannot mount file systems in a user namespace: {reason}")


@pytest.mark.long
@pytest.mark.timeout(900)  # the writers wait for the moves, which take longer on a busy machine
@pytest.mark.usefixtures("_namespaces")
def test_unequal_disks_fill_to_four_fifths_and_a_new_node_relieves_them(tmp_path: Path) -> None:
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    done = subprocess.run(
        [*ALLSOURCE, *DRILL, "--json"], env=environment, stdout=subprocess.PIPE, check=False
    )
    assert done.returncode == 0, done.stdout
    report = json.loads(done.stdout)
    filling = report["filling"]
    assert filling["used"] >= USE_WANTED
    assert filling["moves"] > 0
    assert len(filling["lowest_free_bytes"]) == 6
    assert min(filling["lowest_free_bytes"].values()) >= RESERVE_BYTES
    assert filling["tight"]
    assert filling["moves_after_join"] > 0
    assert report["events"] >= report["writes"]["acknowledged"] > 0
    assert not list(tmp_path.iterdir())


@pytest.mark.usefixtures("_namespaces")
def test_an_interrupted_drill_leaves_no_process_and_no_file(tmp_path: Path) -> None:
    drill = subprocess.Popen([*ALLSOURCE, *DRILL], env={**os.environ, "TMPDIR": str(tmp_path)})
    try:
        asyncio.run(until(lambda: len(list(tmp_path.glob("*/*.log"))) == 5, PATIENCE_S, "the nodes"))
        nodes = Path(f"/proc/{drill.pid}/task/{drill.pid}/children").read_text().split()
        drill.send_signal(signal.SIGINT)
        assert drill.wait(PATIENCE_S) == 130
    finally:
        drill.kill()
        drill.wait()
    assert nodes
    assert not any(exists(int(pid)) for pid in nodes)
    assert not list(tmp_path.iterdir())


def test_a_system_without_namespaces_gets_the_reason(tmp_path: Path) -> None:
    refusing = tmp_path / "unshare"
    refusing.write_text("#!/bin/sh\necho not-permitted-here >&2\nexit 1\n")
    refusing.chmod(0o755)
    done = allsource(*DRILL, PATH=str(tmp_path))
    assert done.returncode == 1
    assert "not-permitted-here" in done.stderr
