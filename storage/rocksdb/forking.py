"""Lets a forked child exit without touching the RocksDB of its parent.

A child has copies of the parent's databases, but none of RocksDB's background threads. Two things would go
wrong when it exits:

- Python frees a database, which closes it. That writes to the parent's files, and waits for the threads.
- The C library runs RocksDB's static destructors, which join the threads and crash or hang.

So the child never frees a database. Once Python has finished, it flushes the C streams and calls `_exit`,
which skips the C exit handlers that were registered before the fork. That needs `on_exit` of the GNU C
library; elsewhere the child must call `os._exit` itself, as `multiprocessing` does.
"""

from __future__ import annotations

import ctypes
import os
from functools import cache
from weakref import WeakSet

_databases: WeakSet[object] = WeakSet()


def protect_from_children(database: object) -> None:
    """Call it before the object opens RocksDB."""
    _databases.add(database)
    _watch_forks()


@cache
def _watch_forks() -> None:
    if not hasattr(os, "register_at_fork"):
        return
    libc = ctypes.CDLL(None)
    keep = ctypes.pythonapi.Py_IncRef
    on_exit, at_exit = getattr(libc, "on_exit", None), getattr(libc, "__cxa_atexit", None)
    exit_at_once, flush = libc._exit, libc.fflush

    def in_child() -> None:
        for database in _databases:
            keep(ctypes.py_object(database))
        if on_exit is not None and at_exit is not None:  # handlers run in reverse order
            on_exit(exit_at_once, None)  # its first argument is the exit status
            at_exit(flush, None, None)

    os.register_at_fork(after_in_child=in_child)
