"""Builds of the released commits, taken from git history and run with this environment's dependencies.

    build = build_of(FORMAT_1)
    build.run("-c", "import allsource.storage.events")     # its Python
    build.allsource("status", "--json")                    # its command
    build.put_into(cluster, "n1", "n2")                    # its nodes, in a `ClusterProcess`

A build is extracted once, into pytest's cache directory. Its `allsource` is a regular package on
`PYTHONPATH`, so it takes precedence over the editable install, also in the processes that it starts.
"""

import functools
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from allsource.cli.control.cluster import ClusterProcess
from allsource.cli.control.processes import NodeProcess
from allsource.config.version import VERSION
from tests.support.status import completed

FORMAT_1 = "8472666"
"""The release with log format 1 and protocol 1."""
FORMAT_2 = "103af6a"
"""The release with log format 2 and protocol 2."""
FORMAT_3 = "74fe1e89"
"""The release with log format 3 and protocol 2."""
FORMAT_4 = "ba217a2f"
"""The release with log format 4 and protocol 3."""
FORMAT_5 = "a15e9f0e"
"""The first release with log format 5 and protocol 3."""
RELEASE_0_6 = "f6e622ea"
"""The second release with log format 5 and protocol 3."""
RELEASE_0_7 = "dcec6c95"
"""The first release whose client runs on one database."""
RELEASE_0_8 = "95ad15bc"
"""The first release that has cordons."""
RELEASE_0_9 = "1c08dd98"
"""The first release that has `read_model` and `allsource serve`."""
RELEASE_0_10 = "4ab2e036"
"""The first release that has schedules, and the last that keeps the replicas of a lost node."""
RELEASE_0_11 = "e31815ed"
"""The first release that replaces the replicas of a lost node."""
RELEASE_0_12 = "13071a7d"
"""The last release whose timers lack the labels of their append, and whose read models ignore erasures."""
PREVIOUS = "a53fe8b2"
"""Release 0.13, the only one whose nodes and programs work beside today's."""
RELEASES = (
    FORMAT_1,
    FORMAT_2,
    FORMAT_3,
    FORMAT_4,
    FORMAT_5,
    RELEASE_0_6,
    RELEASE_0_7,
    RELEASE_0_8,
    RELEASE_0_9,
    RELEASE_0_10,
    RELEASE_0_11,
    RELEASE_0_12,
    PREVIOUS,
)
WITH_EXPORTS = RELEASES[RELEASES.index(FORMAT_2) :]
"""The releases that have `allsource export`."""
WITH_BACKUPS = RELEASES[RELEASES.index(FORMAT_3) :]
"""The releases that have `allsource backup` and deletion."""
WITH_TABLES = RELEASES[RELEASES.index(FORMAT_5) :]
"""The releases that have an outbox."""
WITH_COMMANDS = RELEASES[RELEASES.index(RELEASE_0_6) :]
"""The releases that have idempotency keys and contexts."""
WITH_DATABASE = RELEASES[RELEASES.index(RELEASE_0_7) :]
"""The releases whose client runs on one database."""
WITH_CORDONS = RELEASES[RELEASES.index(RELEASE_0_8) :]
"""The releases that have cordons, and keep deleted events for the next backup."""
WITH_NAMESPACES = RELEASES[RELEASES.index(RELEASE_0_12) + 1 :]
"""The releases that have namespaces and receipts, and tell their checkpoints of erasures."""

ROOT = Path(__file__).resolve().parents[2]
PROGRAMS = Path(__file__).with_name("programs")
_CACHE = ROOT / ".pytest_cache" / "releases"

# The editable install's finder would supply today's code for every module that the release lacks.
_PACKAGE = """import sys

sys.meta_path[:] = [
    finder for finder in sys.meta_path
    if not getattr(finder, "__module__", "").startswith("__editable___allsource")
]
"""


@dataclass(frozen=True)
class Build:
    """One released commit on disk."""

    commit: str
    directory: Path

    @property
    def source(self) -> Path:
        """The commit's whole tree, with its README, examples and tests."""
        return self.directory / "source"

    @property
    def python(self) -> list[str]:
        """The command line of a Python in which `allsource` is this release."""
        return ["env", f"PYTHONPATH={self.directory / 'site'}", sys.executable]

    @property
    def module(self) -> str:
        """The module that runs this release's command."""
        return "allsource" if (self.source / "sdk/__main__.py").exists() else "allsource.node.cli"

    @property
    def command(self) -> list[str]:
        """The command line of this release's `allsource`."""
        return [*self.python, "-m", self.module]

    def run(self, *arguments: object, cwd: Path | None = None, stdin: str = "") -> str:
        """Run this release's Python, which must succeed, and return its standard output."""
        line = [*self.python, *map(str, arguments)]
        done = subprocess.run(
            line, cwd=cwd, input=stdin, capture_output=True, text=True, timeout=240, check=False
        )
        assert done.returncode == 0, f"{line} ended with {done.returncode}\n{done.stdout}{done.stderr}"
        return done.stdout

    def allsource(self, *arguments: object, cwd: Path | None = None, stdin: str = "") -> str:
        """Run this release's command, which must succeed, and return its standard output."""
        return self.run("-m", self.module, *arguments, cwd=cwd, stdin=stdin)

    def node(self, config: Path, node_id: str) -> NodeProcess:
        """A node of this release, not started yet. It logs to `<id>.log` beside the file."""
        command = [*self.command, "node", str(config), "--id", node_id]
        return NodeProcess(node_id, command, output=config.parent / f"{node_id}.log")

    def put_into(self, cluster: ClusterProcess, *node_ids: str) -> None:
        """Make these stopped nodes (all, if none is named) run this release from their next start."""
        for node_id in node_ids or cluster.ids:
            assert not cluster.nodes[node_id].running, f"stop {node_id} first"
            cluster.nodes[node_id] = self.node(cluster.config, node_id)
        get = cluster.get

        async def get_completed(node_id: str, path: str) -> tuple[int, Any] | None:
            answer = await get(node_id, path)
            if answer is None or (path, answer[0]) != ("/v1/cluster", 200):
                return answer
            return 200, completed({**answer[1], "version": VERSION})

        if self.commit != PREVIOUS:  # the cluster waits for its nodes, and reads only today's status
            cluster.get = get_completed  # type: ignore[method-assign]

    @asynccontextmanager
    async def running(self, config: Path) -> AsyncIterator[ClusterProcess]:
        """A ready cluster whose nodes all run this release."""
        async with ClusterProcess(config) as cluster:
            self.put_into(cluster)
            cluster.start()
            await cluster.ready(timeout_s=120)
            yield cluster


def oldest_and_newest(commits: Sequence[str]) -> list[Any]:
    """For `parametrize`, if another test opens the same store of every release: the others are slow."""
    return [pytest.param(one, marks=[pytest.mark.slow] * (one in commits[1:-1])) for one in commits]


def alternating(commits: Sequence[str], first: str, second: str) -> list[Any]:
    """For `parametrize`: each release with two kinds of store. CI runs both kinds for the oldest and the
    newest release, and alternates between them for the others."""
    return [
        pytest.param(one, kind, marks=[pytest.mark.slow] * (one in commits[1:-1] and at % 2 != turn))
        for at, one in enumerate(commits)
        for turn, kind in enumerate((first, second))
    ]


def upgrade(cluster: ClusterProcess, *node_ids: str) -> None:
    """Make these stopped nodes (all, if none is named) run today's code from their next start."""
    today = ClusterProcess(cluster.config).nodes
    for node_id in node_ids or cluster.ids:
        assert not cluster.nodes[node_id].running, f"stop {node_id} first"
        cluster.nodes[node_id] = today[node_id]


@functools.cache
def build_of(commit: str) -> Build:
    """The build of a commit. Skips the test where git history does not have the commit."""
    build = Build(commit, _CACHE / commit)
    if not build.directory.exists():
        _extract(build)
    return build


def _extract(build: Build) -> None:
    try:
        archive = subprocess.run(
            ["git", "archive", build.commit], cwd=ROOT, capture_output=True, check=True
        )
    except OSError, subprocess.CalledProcessError:
        pytest.skip(f"needs commit {build.commit} in git history (git fetch --unshallow)")
    _CACHE.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=_CACHE) as scratch:
        draft = Path(scratch, "build")
        source, package = draft / "source", draft / "site" / "allsource"
        source.mkdir(parents=True)
        package.mkdir(parents=True)
        subprocess.run(["tar", "-x", "-C", str(source)], input=archive.stdout, check=True)
        project = tomllib.loads((source / "pyproject.toml").read_text())
        folders = {
            name.removeprefix("allsource."): folder
            for name, folder in project["tool"]["setuptools"]["package-dir"].items()
        }
        code = ""
        if root := folders.pop("allsource", None):  # the package has modules of its own
            folders |= {path.name: f"{root}/{path.name}" for path in (source / root).iterdir()}
            code = (source / folders.pop("__init__.py")).read_text()
        (package / "__init__.py").write_text(_PACKAGE + code)
        for name, folder in folders.items():
            (package / name).symlink_to(Path("..", "..", "source", folder))
        try:
            draft.rename(build.directory)
        except OSError:
            if not build.directory.exists():  # otherwise another worker extracted it first
                raise
