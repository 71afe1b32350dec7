"""The threads in which blocking handlers and the statements of blocking tables run.

The loop's default executor is too small, is needed for DNS lookups, and accepts no work after the main
thread has exited. It also cannot close what a thread holds, such as Django's connection.

Waking a thread costs more than a short call does. So one thread is woken at a time, and it wakes the next
before it begins a call, if further calls wait. Short calls then run one after another in one thread, while
a call that blocks still delays no other.
"""

import asyncio
import os
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from functools import partial

from allsource.storage.concurrency.threads import Completions, Starter

IDLE_S = 10.0
"""An idle thread exits after this time."""
CLOSE_S = 2.0
"""How long `close` waits for the threads. A cancelled call may still be running."""

START_GREENLET: ContextVar[Starter | None] = ContextVar("start_greenlet", default=None)
"""Under gevent, calls are greenlets in the thread that runs the consumer, because the application's
connections belong to that thread."""


class Threads:
    """A pool with one thread for each running call, up to `threads_max` (0: no limit). `release` closes
    what the calling thread holds. It runs after a call has failed, and before a thread exits. `after_call`
    runs after any other call."""

    def __init__(
        self,
        release: Callable[[], object] = lambda: None,
        threads_max: int = 0,
        after_call: Callable[[], object] = lambda: None,
    ) -> None:
        self.release, self._threads_max, self.after_call = release, threads_max, after_call
        self._reset()

    def _reset(self) -> None:
        self._pid = os.getpid()
        self._changed = threading.Condition()
        self._calls: deque[Callable[[], object]] = deque()
        self._threads: set[threading.Thread] = set()
        """The threads that accept calls."""
        self._idle = 0
        self._is_waking = False
        """Whether a thread was woken or started, and has yet to look for a call."""
        self._completions: Completions | None = None

    def call[T](self, function: Callable[[], T]) -> asyncio.Future[T]:
        """Run a function. Cancelling the future does not stop it."""
        start = START_GREENLET.get()
        completions = self._completions
        if completions is None or completions.loop is not asyncio.get_running_loop():
            completions = self._completions = Completions()
        return completions.submit(partial(self._call, function, start is None), start or self._submit)

    def retire(self) -> set[threading.Thread]:
        """Have the threads exit once they are idle, and return them. A later call starts new ones."""
        with self._changed:
            threads, self._threads = self._threads, set()
            self._changed.notify_all()
        return threads

    def close(self) -> None:
        """`retire`, and wait for the threads."""
        end = time.monotonic() + CLOSE_S
        for thread in self.retire():
            thread.join(max(0.0, end - time.monotonic()))

    def _call[T](self, function: Callable[[], T], keeps: bool) -> T:
        try:
            return function()
        except BaseException:
            keeps = False
            raise
        finally:
            if keeps:
                with suppress(Exception):  # the call has succeeded all the same
                    self.after_call()
            else:
                self._release_quietly()

    def _release_quietly(self) -> None:
        with suppress(Exception):  # closing a broken connection can fail, and leaves it closed too
            self.release()

    def _submit(self, call: Callable[[], object]) -> None:
        if self._pid != os.getpid():  # a forked child has none of the threads
            self._reset()
        with self._changed:
            if not self._is_waking:
                self._wake_one()
            self._calls.append(call)

    def _wake_one(self) -> None:
        """Wake a thread, or start one if the limit allows it. Raises `RuntimeError` if none starts."""
        if self._idle:
            self._changed.notify()
        elif 0 < self._threads_max <= len(self._threads):
            return
        else:
            thread = threading.Thread(target=self._work, name="consumer", daemon=True)
            thread.start()
            self._threads.add(thread)
        self._is_waking = True

    def _work(self) -> None:
        thread = threading.current_thread()
        with self._changed:
            self._is_waking = False
        while (call := self._next(thread)) is not None:
            call()
            del call
        self._release_quietly()

    def _next(self, thread: threading.Thread) -> Callable[[], object] | None:
        with self._changed:
            is_needed = True
            while not self._calls:
                if not is_needed or thread not in self._threads:
                    self._threads.discard(thread)
                    return None
                self._idle += 1
                is_needed = self._changed.wait(IDLE_S)
                self._idle -= 1
                self._is_waking = False
            call = self._calls.popleft()
            if self._calls and not self._is_waking:
                with suppress(RuntimeError):  # the other calls then wait for the existing threads
                    self._wake_one()
            return call
