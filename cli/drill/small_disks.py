"""Small file systems without root: tmpfs in a private user and mount namespace, made with `unshare`.

No other process sees them, and the kernel frees them when the drill and its nodes have ended.
"""

import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import click

_UNSHARE = ("unshare", "--map-root-user", "--mount")
_MOUNT = ("mount", "-t", "tmpfs", "allsource")
_INSIDE_VARIABLE = "ALLSOURCE_NAMESPACE_PID"
_SETTINGS_PREFIX = "ALLSOURCE__"


def why_unavailable() -> str:
    """Why this process cannot have file systems of its own; empty if it can."""
    return _failure_of(*_UNSHARE, *_MOUNT, tempfile.gettempdir())


def enter_namespace(*arguments: str) -> None:
    """Replace this process by `allsource ARGUMENTS` in new namespaces, without the environment's settings.
    Returns only if it is that process already."""
    if os.environ.get(_INSIDE_VARIABLE) == str(os.getpid()):
        return
    if reason := why_unavailable():
        raise click.ClickException(
            f"cannot mount small file systems ({reason}). The drill needs Linux, `unshare` and `mount`, and"
            " permission to create user namespaces, which containers and some distributions withhold"
        )
    environment = {name: text for name, text in os.environ.items() if not name.startswith(_SETTINGS_PREFIX)}
    command = [*_UNSHARE, sys.executable, "-m", "allsource", *arguments]
    os.execvpe(command[0], command, environment | {_INSIDE_VARIABLE: str(os.getpid())})


@contextmanager
def mounted(path: Path, size: int) -> Iterator[None]:
    """Create a directory with an empty file system of `size` bytes. Both are removed afterwards."""
    path.mkdir()
    if reason := _failure_of(*_MOUNT, str(path), "-o", f"size={size},mode=700"):
        raise click.ClickException(f"cannot mount a file system at {path}: {reason}")
    try:
        yield
    finally:
        if reason := _failure_of("umount", "--lazy", str(path)):
            raise click.ClickException(f"cannot unmount {path}: {reason}")
        path.rmdir()


def _failure_of(*command: str) -> str:
    try:
        done = subprocess.run(command, capture_output=True, text=True, check=False)
    except OSError as error:
        return f"{command[0]}: {error.strerror}"
    return (done.stderr.strip() or f"exit status {done.returncode}") if done.returncode else ""
