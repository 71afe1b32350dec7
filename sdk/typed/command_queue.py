"""Lets the commands of one process on one stream run one after the other.

Of several commands that have loaded the same state, only one can append. The others would load and decide
again, and most of a large burst would use up their attempts. So each attempt waits for the one before it.

Commands with a query often cannot conflict, and only their decisions show that. So the queue is a fair
readers-writer lock: their attempts share it, and hold it alone only after repeated conflicts. Each item
of a query has a queue too. An item is *contended* for `CONTENDED_S` after a conflict, and commands then
wait in its queue from their first attempt on.

The queue only saves work: the expected version keeps commands correct. It is therefore given up whenever
waiting does not help, and the commands then compete. That is so if an attempt takes `HELD_MAX_S`, as when
its `decide` waits for another command, and if it finds the store unavailable, because the queued commands
would otherwise time out one after the other.
"""

import asyncio
import os
import threading
from collections import OrderedDict, deque
from collections.abc import Callable, Hashable
from contextlib import suppress
from time import monotonic
from typing import Protocol

HELD_MAX_S = 2.0
CONTENDED_S = 1.0


class Waiter(Protocol):
    """A task or a thread in a queue."""

    def set(self) -> None: ...

    def is_set(self) -> bool: ...

    async def wait_for(self, seconds: float) -> None:
        """Return once it is set, or after this time."""


class TaskWaiter(asyncio.Event):
    """The waiter of a task."""

    async def wait_for(self, seconds: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self.wait()


class ThreadWaiter(threading.Event):
    """The waiter of a thread. It blocks."""

    async def wait_for(self, seconds: float) -> None:
        self.wait(seconds)


class CommandQueue:
    """The attempts that are running on a stream, and those that wait for them."""

    __slots__ = ("_is_shared", "_key", "_running", "_since", "_waiters", "has_overlap")

    def __init__(self, key: Hashable) -> None:
        self._key, self._since = key, 0.0
        self._running, self._is_shared = 0, False
        self._waiters: deque[tuple[Waiter, bool]] = deque()
        """Each with whether it shares the queue."""
        self.has_overlap = False
        """Whether the running attempts have run beside others."""

    def leave(self) -> None:
        """End a running attempt, and let the next ones begin."""
        with _mutex:
            self._running -= 1
            while self._waiters and self._admit(self._waiters[0][1]):
                self._waiters.popleft()[0].set()
            if not self._running and _queues.get(self._key) is self:
                del _queues[self._key]

    def give_up(self) -> None:
        """Let all waiting attempts begin. Later ones form a new queue."""
        with _mutex:
            if _queues.get(self._key) is self:
                del _queues[self._key]
            while self._waiters:
                self._waiters.popleft()[0].set()

    def end_contention(self) -> None:
        """Like `give_up`, for an item's queue. Later attempts do not wait either."""
        with _mutex:
            _contended_until.pop(self._key, None)
            self.give_up()

    def _admit(self, is_shared: bool) -> bool:
        """Count an attempt as running, if it can begin now."""
        if self._running and not (is_shared and self._is_shared):
            return False
        self._running += 1
        self._since, self._is_shared, self.has_overlap = monotonic(), is_shared, self._running > 1
        return True

    async def _wait(self, waiter: Waiter, is_shared: bool) -> None:
        try:
            while not waiter.is_set():
                if (left_s := self._since + HELD_MAX_S - monotonic()) > 0:
                    await waiter.wait_for(left_s)
                else:
                    self.give_up()
        except BaseException:
            with _mutex:
                if not (has_begun := waiter.is_set()):
                    self._waiters.remove((waiter, is_shared))
            if has_begun:
                self.leave()
            raise


async def enter(key: Hashable, new_waiter: Callable[[], Waiter], *, is_shared: bool) -> CommandQueue:
    """Wait for the earlier attempts with this key, such as a store and a stream. Call `leave` then."""
    with _mutex:
        if (queue := _queues.get(key)) is None:
            queue = _queues[key] = CommandQueue(key)
        if not queue._waiters and queue._admit(is_shared):
            return queue
        queue._waiters.append((waiter := new_waiter(), is_shared))
    await queue._wait(waiter, is_shared)
    return queue


def note_conflict(key: Hashable) -> None:
    """Make the key contended, and forget the keys that no longer are."""
    with _mutex:
        now = monotonic()
        while _contended_until and next(iter(_contended_until.values())) <= now:
            _contended_until.popitem(last=False)
        _contended_until[key] = now + CONTENDED_S
        _contended_until.move_to_end(key)


def is_contended(key: Hashable) -> bool:
    """Whether a command with this key has just had a conflict."""
    return monotonic() < _contended_until.get(key, 0.0)


_contended_until: OrderedDict[Hashable, float] = OrderedDict()
"""The earliest time comes first."""
_queues: dict[Hashable, CommandQueue] = {}
"""Only streams with a running command have one."""
_mutex = threading.RLock()
"""Reentrant, because the garbage collector can close an abandoned command at any time."""


def _forget_queues() -> None:
    global _mutex
    _mutex = threading.RLock()
    _queues.clear()


if hasattr(os, "register_at_fork"):  # the threads that would leave them do not exist in the child
    os.register_at_fork(after_in_child=_forget_queues)
