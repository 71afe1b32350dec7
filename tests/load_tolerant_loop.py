"""An event loop whose clock stops while the machine runs other processes.

When a test with real timeouts and sockets asserts "within 0.2 s", it means "without waiting for the wrong
timer". On a busy machine the same work can take seconds. So this loop's clock counts only the CPU time of
its thread, plus the time that it waited for events, capped at the requested timeout. Waiting for another
thread or process still counts, and takes longer under load. Bounds on such waits must be generous, or must
not depend on time.
"""

import asyncio
import selectors
import threading
import time
from typing import Any


class _Waiting(selectors.DefaultSelector):
    """A selector that adds up how long it waited."""

    waited_s = 0.0

    def select(self, timeout: float | None = None) -> Any:
        begun = time.monotonic()
        events = super().select(timeout)
        waited_s = time.monotonic() - begun
        if timeout is not None:
            longest = max(0.0, timeout)
            waited_s = min(waited_s, longest) if events else longest
        self.waited_s += waited_s
        return events


class LoadTolerantLoop(asyncio.SelectorEventLoop):
    """An event loop whose clock counts only its own CPU time and waits."""

    def __init__(self) -> None:
        self._waiting = _Waiting()
        self._processor = time.pthread_getcpuclockid(threading.get_ident())
        self._begun = time.monotonic() - time.clock_gettime(self._processor)
        super().__init__(self._waiting)

    def time(self) -> float:
        """The clock of the thread that created the loop, in seconds. Any thread may call this."""
        return self._begun + time.clock_gettime(self._processor) + self._waiting.waited_s
