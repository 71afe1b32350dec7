"""Lets one handler call run while no other runs in this process.

A crash ends every call of the process, in all partitions and groups. It proves something about an event
only if that event's call was the only one. So all calls pass through one readers-writer lock: ordinary
calls share it, and a call under suspicion holds it alone. Consumers may run on several event loops, so the
lock is thread-safe.
"""

import asyncio
import os
import threading
from collections import deque

from allsource.client.consuming.retry import RetryAbandoned


class LockRequest:
    """The place of a handler call that holds the lock or waits for it."""

    __slots__ = ("admitted", "is_alone", "loop")

    def __init__(self, *, is_alone: bool) -> None:
        self.is_alone = is_alone
        self.loop = asyncio.get_running_loop()
        self.admitted: asyncio.Event | None = None
        """Set when the call may start; None if it did not have to wait."""


class Isolation:
    """The lock of one process. Calls are admitted in the order of their arrival."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Forget all calls, as a forked child must."""
        self._mutex = threading.Lock()
        self._running: set[LockRequest] = set()
        self._waiting: deque[LockRequest] = deque()
        self.unchecked: set[object] = set()
        """The partition workers that may still have an event to try alone for the first time."""

    async def acquire(self, given_up: asyncio.Event, *, is_alone: bool) -> LockRequest:
        """Wait until a call may start. Raises `RetryAbandoned` if `given_up` is set first."""
        call = LockRequest(is_alone=is_alone)
        with self._mutex:
            if not self._waiting and self._fits(call):
                self._running.add(call)
                return call
            call.admitted = admitted = asyncio.Event()
            self._waiting.append(call)
            self._running = {other for other in self._running if not other.loop.is_closed()}
            self._admit()
        waits = [asyncio.ensure_future(event.wait()) for event in (admitted, given_up)]
        try:
            await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
            if not admitted.is_set():
                raise RetryAbandoned
        except BaseException:
            self.release(call)
            raise
        finally:
            for wait in waits:
                wait.cancel()
        return call

    def release(self, call: LockRequest) -> None:
        """End a call, or its wait."""
        if call.loop.is_closed():  # by the garbage collector, perhaps while this thread holds the mutex
            return
        with self._mutex:
            if call in self._running:
                self._running.remove(call)
            elif call in self._waiting:
                self._waiting.remove(call)
            self._admit()

    def _fits(self, call: LockRequest) -> bool:
        return not self._running or not (call.is_alone or next(iter(self._running)).is_alone)

    def _admit(self) -> None:
        while self._waiting and self._fits(self._waiting[0]):
            call = self._waiting.popleft()
            assert call.admitted is not None
            try:
                call.loop.call_soon_threadsafe(call.admitted.set)
            except RuntimeError:  # its loop is closed
                continue
            self._running.add(call)


PROCESS = Isolation()
"""The lock that all consumers of this process use."""
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=PROCESS.reset)
