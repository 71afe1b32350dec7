"""Keeps two commands from using one file or directory at once. Only POSIX systems have these locks."""

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

import click

from allsource.cli.output import note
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


@contextmanager
def awaited_directory(path: Path) -> Iterator[None]:
    """Lock a directory for a short change. If another process has the lock, say so and wait."""
    with ExitStack() as closing:
        if IS_POSIX:
            import fcntl

            descriptor = os.open(path, os.O_RDONLY)
            closing.callback(os.close, descriptor)
            with suppress(OSError):  # a file system without locks for directories, such as NFS
                try:
                    fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                except BlockingIOError:
                    note(f"allsource: waiting for another command, which has locked {path}")
                    fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
