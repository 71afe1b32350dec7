"""A thread that runs an event loop for other threads, and never leaves one of them blocked.

Every blocking API submits coroutines to a `LoopThread`. A call fails at once if the loop cannot answer:

- the object is closed, or its loop has ended by an error;
- the interpreter is finalizing, which freezes daemon threads;
- the process is a forked child, which has none of its parent's threads;
- the caller is the loop's own thread or one of its workers, in which a finalizer can run.

A waiting caller checks every second that the loop still runs. No lock is taken, because a finalizer or a
signal handler may interrupt its holder, and a fork or the exit may freeze it. Instead, a caller registers
its call before it submits it, and the thread closes the loop before it wakes the registered callers.

Nothing is closed at exit, so that every `atexit` handler can still make calls. Each append that has
returned is already durable.
"""

import _thread
import asyncio
import logging
import os
import socket
import sys
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterator
from contextlib import suppress
from functools import partial
from math import inf
from typing import Any

from allsource.storage.concurrency import threads
from allsource.storage.concurrency.exiting import pause_forever, paused_at_exit
from allsource.storage.model.errors import AllsourceError, InvalidRequest, OutcomeUnknown, Unavailable

CHECK_S = 1.0
"""How often a waiting caller checks that the loop can still answer."""
CANCEL_S = 10.0
"""How long the tasks that remain at the end have to react to their cancellation."""

_log = logging.getLogger("allsource")


class _Loop(asyncio.SelectorEventLoop):
    """An event loop without an executor, which would refuse work after the main thread has returned."""

    def run_in_executor[T](self, executor: Any, func: Callable[..., T], *args: Any) -> asyncio.Future[T]:  # type: ignore[override]
        if executor is not None:
            return super().run_in_executor(executor, func, *args)

        def call() -> T:
            with paused_at_exit(lambda: lambda: False):  # the exit waits until the call returns
                return func(*args)

        return threads.in_own_thread(call)

    async def getaddrinfo(self, host: Any, port: Any, **options: int) -> Any:
        look_up = partial(threads.unpatched(socket, "getaddrinfo"), host, port, **options)
        return await threads.in_own_thread(look_up)  # the exit does not wait for it


class _Call[T]:
    """A coroutine that was submitted to the loop."""

    def __init__(self, coroutine: Coroutine[Any, Any, T], wake: Callable[[], object]) -> None:
        self.task: asyncio.Task[T] | None = None
        self.wake = wake
        self.is_withdrawn = False
        self._unstarted = [coroutine]
        """`pop` is atomic, so the coroutine is either started or withdrawn."""

    def start(self, finished: Callable[[_Call[T]], None]) -> None:
        def done(task: asyncio.Task[T]) -> None:
            if not task.cancelled():
                task.exception()  # mark it as retrieved: the caller may be gone
            finished(self)

        with suppress(IndexError):
            self.task = asyncio.create_task(self._unstarted.pop())
            self.task.add_done_callback(done)

    def withdraw(self) -> None:
        """Prevent the start, unless it is too late."""
        with suppress(IndexError):
            self._unstarted.pop().close()
            self.is_withdrawn = True

    def cancel(self) -> None:
        if self.task is not None:
            self.task.cancel()


async def _nothing() -> None:
    pass


class LoopThread:
    """The thread of one client, repository or other blocking object: started once, stopped once."""

    _is_finalizing = staticmethod(sys.is_finalizing)
    """Bound here, because a late finalizer may find this module's globals cleared."""

    def __init__(self, called: str = "client", stall_s: float = inf, *, is_shared: bool = False) -> None:
        """`called`: the name of the object that users open and close, for messages. `stall_s`: how long
        `request` and `stop` wait for a loop that is blocked, and so cannot enforce any timeout. If it
        `is_shared`, other loop threads wait for it, so a finalizer in it never waits for one of them."""
        self._is_shared = is_shared
        self._busy = threads.unpatched(_thread, "allocate_lock")()
        """Held, except while a shared loop waits for work. Only the loop ever waits for it."""
        self._busy.acquire()
        self._called = called
        self._stall_s = stall_s
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threads.Thread | None = None
        self._process = os.getpid()
        self._calls: set[_Call[Any]] = set()
        self._may_start, self._may_stop = [True], [True]
        """Each is popped, atomically, by the one caller that starts or stops the thread."""
        self._ended = ""
        """Why the loop takes no more calls; empty while it does."""

    # -- lifecycle

    def start(self) -> None:
        """Start the thread. Raises `InvalidRequest` the second time, and `Unavailable` if it cannot run."""
        if not _take(self._may_start):
            raise InvalidRequest(f"a {self._called} is opened once; make a new one to open it again")
        self._process = os.getpid()
        started = threads.Wakeup()
        try:
            self._thread = threads.start_thread(partial(self._run, started), "allsource-client", self)
        except RuntimeError as error:
            self._ended = f"cannot be opened: {error}"
        try:
            while not self._ended and not started.wait(CHECK_S):
                pass
        except BaseException:  # Ctrl-C
            self._ended = "is closed"
            self._post(_stop_loop)
            raise
        if self._ended:
            raise Unavailable(f"this {self._called} {self._ended}")

    def stop(self, last: Callable[[], Coroutine[Any, Any, None]] = _nothing) -> None:
        """Run `last` and stop the thread. Calls that still wait then fail.

        Does nothing if the thread has ended or cannot run. In the loop's own thread, it does not wait.
        """
        if self._is_finalizing() or self._loop is None or self._is_left_behind or not _take(self._may_stop):
            return
        self._ended = self._ended or "is closed"
        if self._would_wait_for_itself():
            self._submit(last(), partial(self._post, _stop_loop))
            return
        closed, ended = threads.Wakeup(), threads.Wakeup()
        self.at_end(ended.set)
        call = self._submit(last(), closed.set)
        try:
            is_running = self._await(closed, self._stall_s)
        finally:
            self._post(_stop_loop)
        if is_running and self._await(ended, self._stall_s) and self._thread is not None:
            self._thread.join(CHECK_S)
        self._fail_calls()
        call.withdraw()
        if call.task is not None and call.task.done() and not call.task.cancelled():
            call.task.result()

    def at_end(self, callback: Callable[[], object]) -> Callable[[], None]:
        """Call back from any thread when the loop has ended. Returns a function that withdraws this."""
        end = _Call(_nothing(), callback)
        end.withdraw()  # it never starts, so it is woken when the loop ends
        self._calls.add(end)
        return partial(self._calls.discard, end)

    # -- calls

    def call_soon(self, callback: Callable[..., object], *arguments: object) -> None:
        """Schedule a callback in the loop, or raise as `wait` does. It is lost if the loop ends first."""
        if (refusal := self._refusal()) is not None:
            raise refusal
        self._post(callback, *arguments)

    def while_idle[T](self, call: Callable[[], T]) -> T | None:
        """Make a call in this thread if a shared loop is idle, and keep it idle meanwhile. Otherwise return
        None. The call may use what belongs to the loop, except for asyncio's objects."""
        if self._is_left_behind or not self._busy.acquire(False):
            return None
        try:
            with threads.working_for(self):
                return call()
        finally:
            self._busy.release()

    def wait[T](self, call: Coroutine[Any, Any, T]) -> T:
        """Run a call and wait for its result, for as long as the loop's thread lives. Raises `Unavailable`
        before `start` and after `stop`."""
        return self._result(call, inf, writes=False)

    def request[T](self, call: Coroutine[Any, Any, T], *, writes: bool = False) -> T:
        """Like `wait`, but it also fails if the loop is blocked for `stall_s`. A call that `writes`
        raises `OutcomeUnknown` if it was started but not finished."""
        return self._result(call, self._stall_s, writes=writes)

    def finish(self, call: Coroutine[Any, Any, None]) -> None:
        """Run a call that releases something. Does nothing if the loop cannot answer, and does not wait in
        the loop's own thread."""
        if self._is_finalizing() or self._refusal() is not None:
            call.close()
        elif self._would_wait_for_itself():
            self._submit(call, lambda: None)
        else:
            with suppress(Unavailable):
                self.request(call)

    async def wait_async[T](self, call: Coroutine[Any, Any, T]) -> T:
        """Like `wait`, for a coroutine of another event loop. Cancelling it cancels the call."""
        loop, done = asyncio.get_running_loop(), asyncio.Event()

        def wake() -> None:
            with suppress(RuntimeError):  # the caller's loop is closed
                loop.call_soon_threadsafe(done.set)

        submitted = self._begin(call, wake)
        try:
            await done.wait()
        except BaseException:
            self._post(submitted.cancel)
            raise
        return self._outcome(submitted, writes=False)

    def each[T](self, items: AsyncGenerator[T], at_once: int) -> Iterator[T]:
        """Iterate in batches, because a thread switch costs more than an event.

        Closing the iterator does not block: the garbage collector may do it in any thread.
        """
        try:
            while batch := self.request(_take_batch(items, at_once)):
                yield from batch
        finally:
            if not self._is_finalizing() and self._refusal() is None:
                self._submit(items.aclose(), lambda: None)

    def _result[T](self, coroutine: Coroutine[Any, Any, T], stall_s: float, *, writes: bool) -> T:
        done = threads.Wakeup()
        call = self._begin(coroutine, done.set)
        try:
            is_answered = self._await(done, stall_s)
        except BaseException:
            self._post(call.cancel)
            raise
        if not is_answered:
            self._post(call.cancel)
        return self._outcome(call, writes=writes)

    def _begin[T](self, coroutine: Coroutine[Any, Any, T], wake: Callable[[], object]) -> _Call[T]:
        refusal = self._refusal()
        if refusal is None and self._would_wait_for_itself():
            refusal = InvalidRequest(
                f"this {self._called} was called from its own thread, perhaps by a finalizer, and would "
                "wait for itself"
            )
        if refusal is not None:
            coroutine.close()
            raise refusal
        return self._submit(coroutine, wake)

    def _would_wait_for_itself(self) -> bool:
        owner = threads.current_owner()
        return owner is self or (isinstance(owner, LoopThread) and owner._is_shared)

    def _refusal(self) -> AllsourceError | None:
        if self._is_finalizing():
            return Unavailable(
                f"this {self._called} cannot be used while the interpreter shuts down: make the call "
                "earlier, for example in an `atexit` handler",
                reason="client_closed",
            )
        if self._is_left_behind:
            return InvalidRequest(
                f"this {self._called} was opened before the process forked, and works only in the parent: "
                "open another one here"
            )
        if self._ended or self._loop is None:
            return Unavailable(
                f"this {self._called} {self._ended or 'is not open: use `with`'}", reason="client_closed"
            )
        return None

    @property
    def _is_left_behind(self) -> bool:
        """Whether this process was forked after the thread started, and so has no such thread."""
        return not self._may_start and self._process != os.getpid()

    def _submit[T](self, coroutine: Coroutine[Any, Any, T], wake: Callable[[], object]) -> _Call[T]:
        call = _Call(coroutine, wake)
        self._calls.add(call)
        if not self._post(call.start, self._finished):
            call.withdraw()
            self._fail_calls()
        return call

    def _post(self, callback: Callable[..., object], *arguments: object) -> bool:
        """Schedule a callback in the loop. Returns False if the loop is closed, or is the parent's."""
        if self._loop is None or self._is_left_behind:
            return False
        try:
            self._loop.call_soon_threadsafe(callback, *arguments)
        except RuntimeError:
            return False
        return True

    def _await(self, wakeup: threads.Wakeup, stall_s: float) -> bool:
        """Wait for the signal. Returns False if the loop is gone, or has run no callback for `stall_s`."""
        unanswered: list[None] = []  # counts checks, not time, so that a suspended process is not stalled
        while not wakeup.wait(CHECK_S):
            if len(unanswered) * CHECK_S >= stall_s:
                return False
            unanswered.append(None)
            if not self._post(unanswered.clear):
                return False
        return True

    def _outcome[T](self, call: _Call[T], *, writes: bool) -> T:
        task = call.task
        if task is not None and task.done() and not task.cancelled():
            return task.result()
        refusal = self._refusal() or Unavailable(f"the thread of this {self._called} is blocked")
        call.withdraw()
        if writes and not call.is_withdrawn:
            raise OutcomeUnknown(f"the append may have committed: {refusal.message}")
        raise refusal

    def _finished(self, call: _Call[Any]) -> None:
        try:
            self._calls.remove(call)
        except KeyError:  # another thread has woken the caller
            return
        call.wake()

    def _fail_calls(self) -> None:
        """Wake every caller. Those whose call has not started then withdraw it."""
        for call in self._calls.copy():
            self._finished(call)

    def _pause(self) -> Callable[[], object]:
        paused: list[bool] = []
        self._post(pause_forever, paused)
        return paused.__len__

    # -- in the thread

    def _idle(self, select: Callable[[float | None], object], timeout_s: float | None) -> object:
        if timeout_s == 0:
            return select(0)
        self._busy.release()
        try:
            return select(timeout_s)
        finally:
            self._busy.acquire()

    def _run(self, started: threads.Wakeup) -> None:
        try:
            loop = self._loop = _Loop()  # here, because gevent binds sockets to the creating thread
        except Exception as error:
            self._ended = f"cannot be opened: {error}"
            return
        finally:
            started.set()
        if self._is_shared:
            selector = vars(loop)["_selector"]
            selector.select = partial(self._idle, selector.select)
        try:
            if not self._ended:
                with paused_at_exit(self._pause):
                    _run_until_stopped(loop)
            self._ended = self._ended or "has stopped, because its event loop was stopped: open another one"
        except BaseException as error:
            self._ended = f"has stopped after an unexpected {error!r}: open another one"
            _log.exception("the event loop of a %s has failed", self._called)
        try:
            for call in self._calls.copy():
                call.withdraw()
            _shut_down(loop)
        finally:
            self._fail_calls()


def _run_until_stopped(loop: asyncio.AbstractEventLoop) -> None:
    """asyncio lets two exceptions of a task end the loop. The task's caller gets them, and others go on."""
    while True:
        with suppress(SystemExit, KeyboardInterrupt):
            return loop.run_forever()


def _take(permit: list[bool]) -> bool:
    try:
        return permit.pop()
    except IndexError:
        return False


def _stop_loop() -> None:
    asyncio.get_running_loop().stop()


def _shut_down(loop: asyncio.AbstractEventLoop) -> None:
    """Cancel the remaining tasks, and close the loop."""
    try:
        with suppress(Exception):  # the time is up, or the loop is broken
            loop.call_later(CANCEL_S, loop.stop)
            if tasks := asyncio.all_tasks(loop):
                for task in tasks:
                    task.cancel()
                loop.run_until_complete(asyncio.gather(*tasks, return_exceptions=True))
            loop.run_until_complete(loop.shutdown_asyncgens())
    finally:
        loop.close()


async def _take_batch[T](items: AsyncGenerator[T], at_once: int) -> list[T]:
    batch: list[T] = []
    async for item in items:
        batch.append(item)
        if len(batch) == at_once:
            break
    return batch
