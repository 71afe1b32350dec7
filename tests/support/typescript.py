"""The TypeScript client for tests: its npm scripts, and its package as a user installs it."""

import fcntl
import hashlib
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.toolchains import node, npm, run

CLIENT = Path(__file__).resolve().parents[2] / "clients" / "typescript"

_QUIET = ("--no-audit", "--no-fund", "--no-update-notifier")


@contextmanager
def _sources() -> Iterator[None]:
    """Install the development tools, and lock the client's directory: builds write to it."""
    version = run(node(), "--version")
    directory = os.open(CLIENT, os.O_RDONLY)
    try:
        fcntl.flock(directory, fcntl.LOCK_EX)
        stamp = CLIENT / "node_modules" / ".stamp"
        wanted = version + hashlib.sha256((CLIENT / "package-lock.json").read_bytes()).hexdigest()
        if not stamp.exists() or stamp.read_text() != wanted:
            run(npm(), "ci", "--include=dev", "--ignore-scripts", *_QUIET, cwd=CLIENT)
            stamp.write_text(wanted)
        yield
    finally:
        os.close(directory)


def run_npm(*arguments: str, **variables: str) -> str:
    """The output of npm in the client's directory, such as `run_npm("run", "lint")`. It must succeed."""
    with _sources():
        return run(npm(), *arguments, cwd=CLIENT, **variables)


def install_package(project: Path) -> Path:
    """Install the package that `npm pack` builds in the new directory `project`, unless it is there."""
    with _sources():
        if not (project / "node_modules" / "allsource").exists():
            project.mkdir(exist_ok=True)
            run(npm(), "pack", "--pack-destination", project, cwd=CLIENT)
            (tarball,) = project.glob("*.tgz")
            (project / "package.json").write_text('{"private": true, "type": "module"}\n')
            run(npm(), "install", "--offline", *_QUIET, tarball, cwd=project)
    return project


def _shared(tmp_path_factory: pytest.TempPathFactory) -> Path:
    base = tmp_path_factory.getbasetemp()
    return base.parent if "PYTEST_XDIST_WORKER" in os.environ else base


def runtime(name: str, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The executable of a package in `integration/runtimes`. All xdist workers share one installation."""
    directory = _shared(tmp_path_factory) / "typescript-runtimes"
    with _sources():
        if not (directory / "node_modules/.package-lock.json").exists():  # npm writes it last
            shutil.copytree(CLIENT.parents[1] / "integration/runtimes", directory, dirs_exist_ok=True)
            run(npm(), "ci", "--ignore-scripts", "--prefer-offline", *_QUIET, cwd=directory)
    return min(directory.glob(f"node_modules/@*/*/**/{name}"), key=lambda path: len(str(path)))


def new_project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A new directory whose programs can import `allsource`. All xdist workers share one build."""
    installed = install_package(_shared(tmp_path_factory) / "typescript-package")
    return shutil.copytree(installed, tmp_path_factory.mktemp("typescript"), dirs_exist_ok=True)
