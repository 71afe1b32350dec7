"""Waits for a request whose duration depends on the size of the store, so that no timeout suits it."""

import asyncio
from collections.abc import Awaitable, Callable

CHECK_EVERY_S = 10.0
FAILED_CHECKS_MAX = 6


async def while_alive[T](request: Awaitable[T], is_alive: Callable[[], Awaitable[bool]]) -> T:
    """The request's result. Cancels it and raises `TimeoutError` if the other side fails several
    consecutive checks."""
    task, failed = asyncio.ensure_future(request), 0
    try:
        while not task.done():
            if failed == FAILED_CHECKS_MAX:
                raise TimeoutError
            await asyncio.wait([task], timeout=CHECK_EVERY_S)
            failed = 0 if task.done() or await is_alive() else failed + 1
        return task.result()
    finally:
        task.cancel()
