"""The tests' own way to start processes (`forking.py`)."""

import os
import sys
from pathlib import Path

import pytest

from integration.harness import Clusters, words_of
from tests.support.command_line import launched

pytestmark = pytest.mark.skipif(
    sys.platform != "linux" or "COVERAGE_FILE" in os.environ, reason="nothing is forked"
)


@pytest.mark.parametrize("forks", [True, pytest.param(False, marks=pytest.mark.fresh)])
async def test_a_launch_is_the_parent_of_its_nodes_either_way(clusters: Clusters, forks: bool) -> None:
    async with launched(clusters.config(1)) as launch:
        await launch.until(lambda: bool(launch.told("ready")), "the cluster to be ready")
        (node,) = launch.pids()
        for pid, parent in ((node, launch.process.pid), (launch.process.pid, os.getpid())):
            assert described(pid) == (parent, forks)


def described(pid: int) -> tuple[int, bool]:
    """The parent of a process, and whether it is a fork."""
    stat, line = (Path(f"/proc/{pid}/{name}").read_text() for name in ("stat", "cmdline"))
    return int(stat.rpartition(")")[2].split()[1]), "fork_server.py" in line


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ('allsource append s \'{"a": "$1 # 2"}\'   # a comment; | $x', ["append", "s", '{"a": "$1 # 2"}']),
        ("allsource read $STREAM", None),
        ("allsource read a#b", None),
        ("allsource read s | head", None),
        ("allsource status # a comment\nallsource status", None),
        ("allsource import *.csv", None),
        ("curl localhost", None),
    ],
)
def test_only_a_plain_command_runs_without_a_shell(line: str, words: list[str] | None) -> None:
    assert words_of(line) == words
