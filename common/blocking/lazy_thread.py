"""A `LoopThread` that starts, and connects its client, at the first call in each process.

The first caller tries to connect. Concurrent callers wait for that attempt and share its outcome, so during
an outage they fail together, and not one after the other. A failed attempt leaves no thread, and the next
call starts a new attempt.

As in `loop_thread`, no lock is taken: `dict.setdefault` atomically chooses the caller that connects. A fork
is detected by the process id, because servers that fork in C run no hooks.
"""

import os
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterator
from contextvars import Context
from copy import copy
from typing import Any

from allsource.storage.concurrency.loop_thread import CHECK_S, LoopThread
from allsource.storage.concurrency.threads import Wakeup
from allsource.storage.model.errors import AllsourceError, InvalidRequest, Unavailable

Step = Callable[[], Coroutine[Any, Any, None]]


class Attempt:
    """An attempt to connect, and after its success the connection."""

    def __init__(self, stall_s: float) -> None:
        self.thread = LoopThread(stall_s=stall_s)
        self.is_connected = self.has_ended = False
        self.was_opened = False
        """Whether the program has called `open`, and is therefore expected to call `close`."""
        self.error: AllsourceError | None = None
        self._waiters: list[Wakeup] = []

    def end(self) -> None:
        """Wake the callers that wait for the outcome."""
        self.has_ended = True
        while self._waiters:
            self._waiters.pop().set()

    def wait(self, timeout_s: float) -> None:
        """Wait for the outcome, and raise the attempt's error. The wait is bounded, because this call may
        come from a signal handler that has interrupted the connecting thread."""
        self._waiters.append(ended := Wakeup())
        if not (self.has_ended or ended.wait(timeout_s)):
            raise Unavailable("the store cannot be reached: another thread is still trying to connect")
        if self.error is not None:
            raise copy(self.error)  # each thread needs its own traceback


class LazyThread:
    """The threads of one blocking client. `connect` and `disconnect` run in the loop."""

    def __init__(self, connect: Step, disconnect: Step, stall_s: float) -> None:
        self._connect, self._disconnect, self._stall_s = connect, disconnect, stall_s
        self._attempts: dict[int, Attempt] = {}
        """By process id. A forked child keeps its parent's attempt alive, because freeing it would run
        finalizers on sockets that the parent still uses."""
        self._was_used = False
        self.is_closed = False

    def __del__(self) -> None:
        """Stop the threads of a client that connected without `open`, since nobody may call `close`."""
        for attempt in self._attempts.values():
            if not attempt.was_opened:
                attempt.thread.stop(self._disconnect)

    def __getstate__(self) -> dict[str, Any]:
        """A process that gets the client by `pickle` connects by itself, as a forked child does."""
        return vars(self) | {"_attempts": {}}

    # -- lifecycle

    @property
    def is_connected(self) -> bool:
        """Whether this process has connected."""
        attempt = self._attempts.get(os.getpid())
        return attempt is not None and attempt.is_connected

    def connected(self) -> LoopThread:
        """The thread of this process. Connects if necessary, and raises the error of that attempt."""
        return self._connection().thread

    def open(self) -> None:
        """Connect now. Raises `InvalidRequest` the second time, and after `close`."""
        if not self._was_used:  # programs close a new client as a precaution, and then open it
            self.is_closed = False
        if self.is_closed or (attempt := self._connection()).was_opened:
            raise InvalidRequest("a client is opened once; make a new one to open it again")
        attempt.was_opened = True

    def disconnect(self) -> None:
        """Stop the thread of this process. The next call connects again."""
        if (attempt := self._attempts.get(os.getpid())) is not None:
            self._discard(attempt)

    def close(self) -> None:
        """Disconnect, and refuse all calls in this process and in its later children."""
        self.is_closed = True
        for attempt in self._attempts.copy().values():  # `stop` ignores the threads of other processes
            attempt.thread.stop(self._disconnect)

    def _connection(self) -> Attempt:
        """The successful attempt of this process. Runs an attempt, or waits for another thread's."""
        process = os.getpid()
        while True:
            self._check_not_closed()
            if (attempt := self._attempts.get(process)) is None:
                attempt = Attempt(self._stall_s)
                if self._attempts.setdefault(process, attempt) is attempt:  # no other thread was faster
                    self._run_attempt(attempt)
            elif attempt.is_connected:
                return attempt
            else:
                attempt.wait(self._stall_s + CHECK_S)

    def _run_attempt(self, attempt: Attempt) -> None:
        try:
            self._was_used = True
            attempt.thread.start()
            self._check_not_closed()  # a `close` before the start has not stopped the thread
            # Background tasks must not inherit the context of the request that happens to be first.
            Context().run(attempt.thread.request, self._connect())
            attempt.is_connected = True
        except BaseException as error:
            if isinstance(error, AllsourceError):  # after an interruption, a waiting caller takes over
                attempt.error = copy(error)
            self._discard(attempt)
            raise
        finally:
            attempt.end()

    def _discard(self, attempt: Attempt) -> None:
        try:
            attempt.thread.stop(self._disconnect)
        finally:
            if self._attempts.get(os.getpid()) is attempt:
                self._attempts.pop(os.getpid(), None)

    def _check_not_closed(self) -> None:
        if self.is_closed:
            raise Unavailable("this client is closed", reason="client_closed")

    # -- the calls of `LoopThread`

    def wait[T](self, call: Coroutine[Any, Any, T]) -> T:
        """See `LoopThread.wait`."""
        return self._thread_for(call).wait(call)

    def request[T](self, call: Coroutine[Any, Any, T], *, writes: bool = False) -> T:
        """See `LoopThread.request`."""
        return self._thread_for(call).request(call, writes=writes)

    def finish(self, call: Coroutine[Any, Any, None]) -> None:
        """See `LoopThread.finish`. It does not connect."""
        if (attempt := self._attempts.get(os.getpid())) is None:
            call.close()
        else:
            attempt.thread.finish(call)

    def each[T](self, items: AsyncGenerator[T], at_once: int) -> Iterator[T]:
        """See `LoopThread.each`. The iterator belongs to the process that takes its first item."""
        yield from self.connected().each(items, at_once)

    def _thread_for(self, call: Coroutine[Any, Any, Any]) -> LoopThread:
        """Like `connected`. A failure closes the coroutine, so that Python does not warn about it."""
        try:
            return self.connected()
        except BaseException:
            call.close()
            raise
