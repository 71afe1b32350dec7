"""Shares a few connections among many calls.

A caller that gives up leaves its queue, but work that has started goes on. Cancelling a statement closes
its connection, and an overloaded server would then also have to start a process for each late call.
"""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import nullcontext
from typing import Any

from allsource.storage.concurrency.tasks import Tasks as Tasks
from allsource.storage.postgres.lock_waits import Slot


async def _result_of[T](task: asyncio.Task[T]) -> T:
    """Like `asyncio.shield`, which logs an error that its caller no longer awaits."""
    await asyncio.wait([task])
    return task.result()


class CallQueue:
    """Runs the calls of one kind in order of arrival, `width` at a time. If it `skips_locked`, a call
    that waits for a lock no longer counts."""

    def __init__(self, tasks: Tasks, width: int, *, skips_locked: bool = False) -> None:
        self._tasks, self._skips_locked = tasks, skips_locked
        self._slots = asyncio.Semaphore(width)

    async def run[T](self, begin: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Wait for a slot, and then for the work that `begin` returns."""
        await self._slots.acquire()
        slot = Slot(self._slots)
        with slot.until_lock_wait() if self._skips_locked else nullcontext():
            task = self._tasks.start(begin())
        task.add_done_callback(lambda _: slot.release())
        return await _result_of(task)
