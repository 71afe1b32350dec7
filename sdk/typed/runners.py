"""How a command waits: as a task of an event loop, or by blocking its thread (`blocking`)."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection, Coroutine
from typing import Any

from allsource.storage.concurrency.tasks import for_each
from allsource.typed.command_queue import TaskWaiter, ThreadWaiter, Waiter


class Runner:
    """Runs calls on a store in an event loop."""

    new_waiter: Callable[[], Waiter] = TaskWaiter

    def __init__(self, store: object) -> None:
        self.store_id = id(store)

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def both[T, U](
        self, first: Callable[[], Coroutine[Any, Any, T]], second: Callable[[], Coroutine[Any, Any, U]]
    ) -> tuple[T, U]:
        one, other = await asyncio.gather(first(), second())
        return one, other

    async def for_each[T](self, items: Collection[T], act: Callable[[T], Awaitable[None]]) -> None:
        await for_each(items, act)


class ThreadRunner(Runner):
    """Runs calls on a blocking store. Its coroutines never suspend."""

    new_waiter = ThreadWaiter

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251

    async def both[T, U](
        self, first: Callable[[], Coroutine[Any, Any, T]], second: Callable[[], Coroutine[Any, Any, U]]
    ) -> tuple[T, U]:
        return await first(), await second()

    async def for_each[T](self, items: Collection[T], act: Callable[[T], Awaitable[None]]) -> None:
        for item in items:
            await act(item)
