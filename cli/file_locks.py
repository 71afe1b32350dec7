"""Keeps two commands from using one file or directory at once. Only POSIX systems have these locks."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import BinaryIO

import click

from allsource.storage.platform import IS_POSIX


def lock(opened: BinaryIO | int, refusal: str) -> None:
    """Lock a file until it is closed. If another process has the lock, fail with the message `refusal`."""
    if not IS_POSIX:
        return
    import fcntl

    try:
        fcntl.flock(opened, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise click.ClickException(refusal) from None


@contextmanager
def locked_directory(path: Path, refusal: str) -> Iterator[None]:
    """Like `lock`, for a directory and until the block ends."""
    with ExitStack() as closing:
        if IS_POSIX:
            descriptor = os.open(path, os.O_RDONLY)
            closing.callback(os.close, descriptor)
            lock(descriptor, refusal)
        yield
