"""Runs many requests with a bounded number in flight."""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable
from typing import Any

from allsource.storage.model.errors import AllsourceError

IN_FLIGHT = 32


async def for_each[T](items: Collection[T], act: Callable[[T], Awaitable[None]]) -> None:
    """Act on several items at a time. After an error, finish those in flight, and raise it."""
    remaining, errors = iter(items), list[AllsourceError]()

    async def work() -> None:
        for item in remaining:
            if errors:
                return
            try:
                await act(item)
            except AllsourceError as error:
                errors.append(error)

    await asyncio.gather(*(work() for _ in range(min(len(items), IN_FLIGHT))))
    try:
        if errors:
            raise errors[0]
    finally:
        errors.clear()  # their tracebacks hold this list, and whatever `act` has read


def has_ended_elsewhere(task: asyncio.Task[None]) -> bool:
    """Whether the task has ended with another event loop. One of the running loop may end in a shutdown."""
    loop = task.get_loop()
    return loop.is_closed() or (task.done() and loop is not asyncio.get_running_loop())


async def gather_all[T](requests: Iterable[Awaitable[T]]) -> list[T]:
    """Await the requests concurrently. Raises the first error, but only when all of them have ended."""
    results = []
    for outcome in await asyncio.gather(*requests, return_exceptions=True):
        if isinstance(outcome, BaseException):
            raise outcome
        results.append(outcome)
    return results


class Tasks:
    """Work that goes on when its caller gives up."""

    def __init__(self) -> None:
        self._running: set[asyncio.Task[Any]] = set()

    def start[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run work whose outcome nobody may wait for."""
        task = asyncio.create_task(work)
        self._running.add(task)
        task.add_done_callback(self._forget)
        return task

    def _forget(self, task: asyncio.Task[Any]) -> None:
        self._running.remove(task)
        if not task.cancelled():
            task.exception()

    async def cancel(self) -> None:
        """Cancel all work, and wait for its end."""
        for task in self._running:
            task.cancel()
        await asyncio.gather(*self._running, return_exceptions=True)
