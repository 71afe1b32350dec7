"""Threads that work where `threading` and asyncio's executor do not.

gevent's monkey patches turn a `threading.Thread` into a greenlet. A greenlet cannot run an event loop,
because asyncio allows one loop per OS thread, and it cannot wait for the disk without stopping all others.
So `start_thread` always starts an OS thread, and `Wakeup` lets a greenlet wait for one cooperatively. The
patches are looked up at each use, because an application may apply them after it has imported this module.

An executor refuses work once the main thread has returned, although other threads and `atexit` handlers
still run. `in_thread` then starts a thread of its own.
"""

import _thread
import asyncio
import os
import queue
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import copy_context
from functools import partial
from importlib import import_module
from types import ModuleType
from typing import Any, Protocol

with suppress(RuntimeError):  # the RocksDB backend needs it; it cannot load after the main thread ends
    import_module("concurrent.futures.thread")


Starter = Callable[[Callable[[], None]], object]
"""Starts a function concurrently, and returns at once."""

_owners: dict[int, object] = {}
"""By OS thread id, the object that each of our threads works for."""


def _gevent() -> Any:
    """The module `gevent` if its patches have replaced threads or sockets; otherwise None."""
    monkey = sys.modules.get("gevent.monkey")
    is_patched = getattr(monkey, "is_module_patched", None)  # absent while another thread imports it
    if is_patched is not None and (is_patched("threading") or is_patched("socket")):
        return sys.modules["gevent"]
    return None


def unpatched(module: ModuleType, name: str) -> Any:
    """An attribute of a standard module, as it was before gevent's patches."""
    gevent = _gevent()
    return getattr(module, name) if gevent is None else gevent.monkey.get_original(module.__name__, name)


class Wakeup:
    """A signal from any thread to the thread or greenlet that created this object. It is used once."""

    def __init__(self) -> None:
        self.set: Callable[[], object]
        self.wait: Callable[[float], bool]
        """Wait for at most this many seconds. Returns whether the signal came."""
        gevent = _gevent()
        # A signal handler or a finalizer may run in gevent's hub, which cannot wait cooperatively.
        if gevent is None or gevent.getcurrent() is gevent.get_hub():
            lock = unpatched(_thread, "allocate_lock")()
            lock.acquire()
            self.set, self.wait = lock.release, partial(lock.acquire, True)
        else:
            event = import_module("gevent.event").Event()
            self.set = partial(gevent.get_hub().loop.run_callback_threadsafe, event.set)
            self.wait = event.wait


class Thread(Protocol):
    """A running or finished thread."""

    def is_alive(self) -> bool: ...

    def join(self, timeout: float | None = None) -> None: ...


class _PooledThread:
    """An OS thread in a process that gevent has patched. It is reused, and never exits: gevent gives each
    thread a hub with file descriptors, and the cleanup of a thread can crash an exiting interpreter."""

    def __init__(self) -> None:
        self.jobs: queue.SimpleQueue[_Job] = unpatched(queue, "SimpleQueue")()
        unpatched(_thread, "start_new_thread")(self._run, ())

    def _run(self) -> None:
        while True:
            job = self.jobs.get()
            try:
                job.target()
                _idle.append(self)
            finally:
                job.running.release()
            del job


_idle: list[_PooledThread] = []
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_idle.clear)
    os.register_at_fork(after_in_child=_owners.clear)  # the child's threads reuse the ids


class _Job:
    """A function that runs in a `_PooledThread`."""

    def __init__(self, target: Callable[[], None]) -> None:
        self.target = target
        self.running = unpatched(_thread, "allocate_lock")()
        self.running.acquire()
        try:
            thread = _idle.pop()
        except IndexError:
            thread = _PooledThread()
        thread.jobs.put(self)

    def is_alive(self) -> bool:
        return bool(self.running.locked())

    def join(self, timeout: float | None = None) -> None:
        """Blocks the caller's other greenlets too, so use it only for a thread that is about to end."""
        if self.running.acquire(True, -1 if timeout is None else timeout):
            self.running.release()


def current_owner() -> object:
    """The object that the calling thread works for; None in the application's threads."""
    return _owners.get(unpatched(_thread, "get_ident")()) if _owners else None


@contextmanager
def working_for(owner: object) -> Iterator[None]:
    """Set the calling thread's `current_owner` during the block."""
    thread_id = unpatched(_thread, "get_ident")()
    before, _owners[thread_id] = _owners.get(thread_id), owner
    try:
        yield
    finally:
        if before is None:
            _owners.pop(thread_id, None)
        else:
            _owners[thread_id] = before


def start_thread(target: Callable[[], None], name: str, owner: object = None) -> Thread:
    """Start a daemon OS thread. Raises `RuntimeError` if none can be started.

    `owner` is an object that waits for this thread, and for which the thread therefore must not wait. The
    garbage collector can run a finalizer in any thread, so the owner checks `current_owner`.
    """
    if sys.is_finalizing():  # the thread would never run, and `start` would wait for it
        raise RuntimeError("no thread can start while the interpreter shuts down")

    def run() -> None:
        with working_for(owner):
            target()

    if _gevent() is not None:
        return _Job(run)
    thread = threading.Thread(target=run, name=name, daemon=True)
    thread.start()
    return thread


def greenlet_starter() -> Starter | None:
    """Under gevent, a function with which any thread can start a greenlet in the calling thread."""
    gevent = _gevent()
    if gevent is None:
        return None
    return partial(gevent.get_hub().loop.run_callback_threadsafe, gevent.spawn)


def _start_worker(work: Callable[[], None]) -> None:
    try:
        start_thread(work, "allsource-worker", current_owner())
    except RuntimeError:  # no thread starts while the interpreter finalizes
        work()


class Completions:
    """Passes the outcomes of calls from their threads to the running loop. Those that arrive before the
    loop has woken share one wake-up."""

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self._ended: deque[tuple[asyncio.Future[Any], object, BaseException | None]] = deque()
        self._is_due = False

    def submit[T](self, call: Callable[[], T], start: Starter) -> asyncio.Future[T]:
        """Let `start` run a blocking function, in a copy of the current context."""
        future: asyncio.Future[T] = self.loop.create_future()
        start(partial(copy_context().run, self._run, call, future))
        return future

    def _run[T](self, call: Callable[[], T], future: asyncio.Future[T]) -> None:
        try:
            self._ended.append((future, call(), None))
        except BaseException as error:
            self._ended.append((future, None, error))
        if not self._is_due:
            self._is_due = True
            with suppress(RuntimeError):  # the loop is closed, so nobody waits
                self.loop.call_soon_threadsafe(self._settle)

    def _settle(self) -> None:
        self._is_due = False  # first, so that a later outcome is either seen below or wakes the loop again
        while self._ended:
            future, result, error = self._ended.popleft()
            if future.done():
                continue
            if error is None:
                future.set_result(result)
            else:
                future.set_exception(error)


def in_own_thread[T](call: Callable[[], T]) -> asyncio.Future[T]:
    """Run a blocking function in a new daemon thread. Cancelling the future does not stop the function."""
    return Completions().submit(call, _start_worker)


async def in_thread[T](function: Callable[..., T], *arguments: Any) -> T:
    """Like `asyncio.to_thread`, but also works after the main thread has returned."""
    call = partial(function, *arguments)
    try:
        future = asyncio.get_running_loop().run_in_executor(None, copy_context().run, call)
    except RuntimeError as error:
        if "shutdown" not in str(error):  # the executor may have queued the call
            raise
        future = in_own_thread(call)
    return await future
