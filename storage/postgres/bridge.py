"""Calls asyncpg from synchronous code.

`Storage` is called from an event loop that must not be re-entered, and from a sync thread, but an asyncpg
connection belongs to one loop. The connections therefore use a private loop in its own thread, and a caller
submits a coroutine and blocks. Each query costs two thread switches and a round trip, so frequent lookups
are served from memory (`overlay`, `key_filter`).
"""

from __future__ import annotations

from collections.abc import Coroutine
from typing import Any, TypeVar

from allsource.storage.concurrency.loop_thread import LoopThread

T = TypeVar("T")


class Bridge:
    """A private event loop in a thread."""

    def __init__(self) -> None:
        self._thread = LoopThread("PostgreSQL session")
        self._thread.start()

    def call(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the private loop, and wait for its result. Raises `Unavailable` if the loop
        has ended."""
        return self._thread.wait(coroutine)

    def close(self) -> None:
        """Cancel the remaining tasks and stop the thread."""
        self._thread.stop()
