"""Reads a storage from a coroutine, without making the event loop wait for the disk (`storage.pacing`)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import TypeVar

from allsource.storage.interface import Storage
from allsource.storage.pacing import Interrupted, Progress, pacer_of

_T = TypeVar("_T")


async def paced(store: Storage, attempt: Callable[[], _T]) -> _T:
    """Repeat `attempt` until it is not interrupted. The storage can change between two attempts, but not
    between the last one and the return."""
    pacer = pacer_of(store)
    progress: Progress | None = None
    while True:
        pacer.begin(progress)
        try:
            return attempt()
        except Interrupted as interrupted:
            progress = interrupted.progress
        finally:
            pacer.end()
        ready = asyncio.Event()
        progress.when_ready(partial(asyncio.get_running_loop().call_soon_threadsafe, ready.set))
        await ready.wait()
