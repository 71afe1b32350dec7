"""Files that only one process can read: pipes, and the descriptors that it was started with.

`allsource node <(envsubst < template)` reads its settings from such a file. The nodes that it starts, and
restarts, could not. So a supervisor keeps what it reads from them, and hands that to each child on its
standard input. The child then finds the content under the same path. Secrets thus appear in no command
line and no environment, and on Linux on no disk.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import IO

HANDOVER_VARIABLE = "ALLSOURCE_PIPES_ON_STDIN"
"""Tells a child that its standard input is a `handover`."""

_DESCRIPTOR = re.compile(r"/dev/stdin|/dev/fd/\d+|/proc/\w+/fd/\d+")
_keeping: list[dict[str, bytes]] = []
"""For each open `keeping_pipes`, the contents by absolute path."""


def is_descriptor(path: Path) -> bool:
    """Whether the path names an open file of a process, as a shell's `<(...)` does."""
    return _DESCRIPTOR.fullmatch(os.path.abspath(path)) is not None


def is_pipe(path: Path) -> bool:
    """Whether another process could not read the same content from this path."""
    return is_descriptor(path) or path.is_fifo()


@contextmanager
def keeping_pipes() -> Iterator[None]:
    """Within the block, a pipe can be read again, and child nodes get its content."""
    _keeping.append(dict(_contents()))
    try:
        yield
    finally:
        _keeping.pop()


def keep(path: Path, content: bytes) -> None:
    """Note what was read from a path."""
    if _keeping and is_pipe(path):
        _keeping[-1][os.path.abspath(path)] = content


def kept(path: Path) -> bytes | None:
    """What this process or its supervisor has read from a pipe, or None."""
    contents = _contents()
    return contents.get(os.path.abspath(path)) if contents else None


@contextmanager
def handover() -> Iterator[IO[bytes] | None]:
    """A file without a name for a child's standard input; None if nothing is kept."""
    if not (contents := _contents()):
        yield None
        return
    with _unnamed_file() as file:
        file.write(json.dumps({path: content.hex() for path, content in contents.items()}).encode())
        file.seek(0)
        yield file


def _unnamed_file() -> IO[bytes]:
    if hasattr(os, "memfd_create"):
        return open(os.memfd_create("pipes"), "w+b")
    import tempfile

    return tempfile.TemporaryFile()


def _contents() -> dict[str, bytes]:
    return _keeping[-1] if _keeping else _inherited()


@cache
def _inherited() -> dict[str, bytes]:
    if not os.environ.pop(HANDOVER_VARIABLE, ""):
        return {}
    with open(0, "rb", closefd=False) as file:
        return {path: bytes.fromhex(content) for path, content in json.load(file).items()}
