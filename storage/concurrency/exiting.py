"""Pauses our daemon threads before the interpreter finalizes.

Python terminates a daemon thread that asks for the GIL during finalization. If that thread is returning
from RocksDB, the process aborts. So the threads must be outside RocksDB by then, but they must also serve
every `atexit` handler, including those that run after ours. `atexit` releases the handlers' arguments when
all handlers have run, and before finalization begins, so an argument's finalizer runs in between.
"""

import atexit
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from allsource.storage.concurrency.threads import unpatched

EXIT_TIMEOUT_S = 3.0
"""How long the exit waits for the threads."""

Pause = Callable[[], Callable[[], object]]
"""Asks a thread to pause. Returns a function that tells whether it has."""

_pauses: set[Pause] = set()


@contextmanager
def paused_at_exit(pause: Pause) -> Iterator[None]:
    """Call `pause` and wait for its effect if the program exits during this block."""
    _pauses.add(pause)
    try:
        yield
    finally:
        _pauses.discard(pause)


def pause_forever(paused: list[bool]) -> None:
    """Report that the calling thread has paused, and never return."""
    paused.append(True)
    while True:
        unpatched(time, "sleep")(3600)


class _AfterHandlers:
    def __del__(self) -> None:
        if threading.main_thread().is_alive():  # somebody ran the handlers early
            return
        waiting = {pause: pause() for pause in _pauses.copy()}
        end = time.monotonic() + EXIT_TIMEOUT_S
        while time.monotonic() < end and any(
            pause in _pauses and not has_paused() for pause, has_paused in waiting.items()
        ):
            unpatched(time, "sleep")(0.001)


# A handler that is registered during the exit is not called, and is released last.
atexit.register(lambda: atexit.register(id, _AfterHandlers()))
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_pauses.clear)
