"""A thread that runs an event loop for other threads, and stops without leaving any of them blocked."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterator
from concurrent.futures import CancelledError, Future
from contextlib import suppress
from typing import Any, TypeVar

from allsource.storage.model.errors import AllsourceError, InvalidRequest, Unavailable

_T = TypeVar("_T")


class LoopThread:
    """The thread of one client, or repository: started once, stopped once."""

    def __init__(self, called: str = "client") -> None:
        """`called`: the name of the object that users open and close, for messages."""
        self._called = called
        self._lifecycle_lock = threading.RLock()
        """Held while a call is submitted and while the loop is removed, so that no call goes to a stopped
        loop. It is reentrant because the garbage collector may stop the thread while a caller holds it."""
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        self._process = os.getpid()

    def start(self) -> None:
        """Start the thread. Raises `InvalidRequest` the second time."""
        with self._lifecycle_lock:
            if self._thread is not None:
                raise InvalidRequest(f"a {self._called} is opened once; make a new one to open it again")
            self._process = os.getpid()
            loop = self._loop = asyncio.new_event_loop()
            self._thread = threading.Thread(target=_run, args=(loop,), name="allsource-client", daemon=True)
            self._thread.start()

    def stop(self, last: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run `last` and stop the thread, unless it is already stopped or belongs to a parent process.

        Other threads may be waiting for calls meanwhile.
        """
        if self._is_left_behind:
            return
        with self._lifecycle_lock:
            loop, self._loop = self._loop, None
        if loop is None or self._thread is None:
            return
        try:
            asyncio.run_coroutine_threadsafe(last(), loop).result()
        finally:
            loop.call_soon_threadsafe(loop.stop)
        self._thread.join()

    def wait(self, call: Coroutine[Any, Any, _T]) -> _T:
        """Run a call and wait for its result. Raises `Unavailable` before `start` and after `stop`."""
        future = self._begin(call)
        try:
            return future.result()
        except CancelledError:
            raise Unavailable(f"this {self._called} was closed") from None
        except BaseException:
            future.cancel()
            raise

    async def answer(self, call: Coroutine[Any, Any, _T]) -> _T:
        """Like `wait`, for a coroutine of another event loop. Cancelling it cancels the call."""
        future = asyncio.wrap_future(self._begin(call))
        try:
            await asyncio.wait((future,))
        except BaseException:
            future.cancel()
            raise
        if future.cancelled():
            raise Unavailable(f"this {self._called} was closed")
        return future.result()

    @property
    def _is_left_behind(self) -> bool:
        """Whether this process was forked after the thread started, and so has no such thread."""
        return self._thread is not None and self._process != os.getpid()

    def _begin(self, call: Coroutine[Any, Any, _T]) -> Future[_T]:
        if self._is_left_behind:  # the lock may also be held forever in this process
            call.close()
            raise InvalidRequest(
                f"this {self._called} was opened before the process forked, and works only in the parent: "
                "open another one here"
            )
        with self._lifecycle_lock:
            if self._loop is None:
                call.close()
                raise Unavailable(
                    f"this {self._called} is closed"
                    if self._thread is not None
                    else f"this {self._called} is not open: use `with`"
                )
            return asyncio.run_coroutine_threadsafe(call, self._loop)

    def each(self, found: AsyncGenerator[_T, None], at_once: int) -> Iterator[_T]:
        """Iterate in batches, because a thread switch costs more than an event.

        Closing the iterator does not block: the garbage collector may do it in the loop's own thread.
        """
        try:
            while batch := self.wait(_take_batch(found, at_once)):
                yield from batch
        finally:
            with suppress(AllsourceError):  # the loop is closed, or belongs to the parent process
                self._begin(found.aclose())


async def _take_batch(found: AsyncGenerator[_T, None], at_once: int) -> list[_T]:
    batch: list[_T] = []
    async for one in found:
        batch.append(one)
        if len(batch) == at_once:
            break
    return batch


def _run(loop: asyncio.AbstractEventLoop) -> None:
    try:
        loop.run_forever()
        tasks = asyncio.all_tasks(loop)
        for task in tasks:  # calls that arrived during the close still have waiting threads
            task.cancel()
        if tasks:
            loop.run_until_complete(asyncio.gather(*tasks, return_exceptions=True))
    finally:
        loop.run_until_complete(loop.shutdown_asyncgens())
        loop.close()
