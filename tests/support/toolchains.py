"""Node.js and Go: those that `scripts/client-tools` has installed, or else the machine's own."""

import os
import re
import shutil
import subprocess
from functools import cache
from pathlib import Path

from integration.deploy.tools import ROOT, output, unavailable

_TOOLCHAINS = ROOT / ".toolchains"
_TIMEOUT_S = 280  # a first download and build on a busy machine


def _search_path() -> str:
    return os.pathsep.join([str(_TOOLCHAINS / "node/bin"), str(_TOOLCHAINS / "go/bin"), os.environ["PATH"]])


def environment(**variables: str) -> dict[str, str]:
    """The environment for a command that starts `node`, `npm` or `go` by name."""
    return os.environ | {"PATH": _search_path(), "CGO_ENABLED": "0"} | variables


@cache
def _program(name: str, version_argument: str, oldest: tuple[int, int]) -> str:
    path = shutil.which(name, path=_search_path())
    if path is not None:
        version = re.search(r"(\d+)\.(\d+)", run(path, version_argument))
        if version and (int(version[1]), int(version[2])) >= oldest:
            return path
    return unavailable(f"needs {name} {oldest[0]}.{oldest[1]} or later: run scripts/client-tools")


def node() -> str:
    """The path of the program. Without it, the test is skipped, or fails in CI."""
    return _program("node", "--version", (26, 0))


def npm() -> str:
    node()
    return _program("npm", "--version", (11, 0))


def go() -> str:
    return _program("go", "version", (1, 27))


def run(*command: str | Path, cwd: Path | None = None, **variables: str) -> str:
    """The standard output of a command that must succeed. `variables` are added to its environment."""
    done = subprocess.run(
        command,
        cwd=cwd,
        env=environment(**variables),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
        timeout=_TIMEOUT_S,
    )
    return output(done)
