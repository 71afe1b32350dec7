"""Writes files atomically, without ever exposing a secret to other users."""

import contextlib
import os
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from allsource.storage.files.durable import fsync, fsync_directory
from allsource.storage.files.ownership import inherit_owner


class NewFile(NamedTuple):
    """A file to write."""

    path: Path
    content: bytes
    mode: int


def put(*files: NewFile, check: Callable[[], None] = lambda: None) -> None:
    """Create or replace each file atomically. All are written before the first is renamed into place. A
    replaced file keeps its owner, and root gives a new one to the owner of its directory. `check` can
    raise at the last moment. Raises `OSError`."""
    written: list[str] = []
    try:
        for file in files:
            file.path.parent.mkdir(parents=True, exist_ok=True)
            descriptor, name = tempfile.mkstemp(prefix=f".{file.path.name}.", dir=file.path.parent)
            written.append(name)  # still empty, with mode 0600
            _fill(descriptor, name, file)
        check()
        for name, file in zip(written, files, strict=True):
            os.replace(name, file.path)
    except OSError as error:
        if error.errno:  # a failed write names no file
            error.filename = error.filename or str(file.path)
        raise
    finally:
        for name in written:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(name)
    for directory in {file.path.parent for file in files}:
        fsync_directory(directory)


def _fill(descriptor: int, name: str, file: NewFile) -> None:
    with open(descriptor, "wb") as opened:
        opened.write(file.content)
        opened.flush()
        if hasattr(os, "chown") and file.path.exists():  # may belong to the user that runs the node
            owner = file.path.stat()
            os.chown(name, owner.st_uid, owner.st_gid)
        else:
            inherit_owner(Path(name))
        os.chmod(name, file.mode)
        fsync(opened.fileno())
