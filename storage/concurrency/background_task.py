"""`BackgroundTask`: work that repeats while its store is open, in whichever event loop uses the store."""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable
from contextvars import Context

from allsource.storage.concurrency.event_loop import keep_running
from allsource.storage.concurrency.tasks import has_ended_elsewhere


class BackgroundTask(ABC):
    """It starts only when it is needed, so a store that never uses the feature has no task."""

    def __init__(self, what: str) -> None:
        """`what` names the work in the log."""
        self._what = what
        self._is_open = False
        self._task: asyncio.Task[None] | None = None

    def open(self, *, is_needed: bool) -> None:
        """Allow the task, and start it if it is needed already."""
        self._is_open = True
        self._enter_loop()
        if is_needed:
            self.start()

    def start(self) -> None:
        """Start the task, unless it runs or is not allowed."""
        if self._task is not None and (self._task.done() or has_ended_elsewhere(self._task)):
            self._task = None
            self._enter_loop()
        if self._is_open and self._task is None:
            work = keep_running(self._repeat, self._what)
            self._task = asyncio.create_task(work, context=Context())  # not the caller's trace or batch

    def resume(self) -> None:
        """Continue in the running event loop, if the task has ended with another."""
        if self._task is not None and has_ended_elsewhere(self._task):
            self.start()

    def close(self) -> Awaitable[None]:
        """Cancel the task at once. The result waits for its end."""
        task, self._task, self._is_open = self._task, None, False
        if task is None or task.get_loop() is not asyncio.get_running_loop():  # as after a fork
            return _wait_for(None)
        task.cancel()
        return _wait_for(task)

    @abstractmethod
    def _enter_loop(self) -> None:
        """Replace the locks and events, which belong to one event loop."""

    @abstractmethod
    async def _repeat(self) -> None:
        """Do the work until it is cancelled."""


async def _wait_for(task: asyncio.Task[None] | None) -> None:
    if task is not None:
        await asyncio.wait([task])
