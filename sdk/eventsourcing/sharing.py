"""Shares open repositories between all recorders of a process.

A directory can be opened only once, and events in memory exist only in their repository. So all users of an
address get a `Lease` on the same repository, which opens at the first call and closes with the last lease.
Recorders are called from any thread, so each repository has its own thread and event loop.

A forked child, as in a web server, has none of the parent's threads. It detects the fork by its process id
and reopens the repository at the first call.

The library closes an application when it is garbage collected, so a lease can be released in any thread, at
any point of any call. The locks are therefore reentrant, and our own threads, which a closing repository
waits for, delegate the close to another thread.

At interpreter exit the repositories close first, while their threads can still respond.
"""

import atexit
import os
import sys
import threading
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Concatenate, NamedTuple

from allsource.common.subscriptions.subscription import OnDeleted
from allsource.eventsourcing.library import OperationalError, translated
from allsource.repository import EventStreamRepository, open_repository
from allsource.repository.stores import RocksDBEventStreamRepository
from allsource.storage.concurrency.loop_thread import LoopThread
from allsource.storage.concurrency.threads import current_owner, in_thread, start_thread
from allsource.storage.model.errors import AllsourceError

type Operation[**P, T] = Callable[Concatenate[EventStreamRepository, P], Coroutine[Any, Any, T]]
"""A call that is made in the repository's event loop."""


class _Opened(NamedTuple):
    thread: LoopThread
    repository: EventStreamRepository


@dataclass(eq=False, slots=True)
class _ProcessState:
    """The state of a shared repository in one process."""

    lock: threading.RLock = field(default_factory=threading.RLock)
    """Held while opening and closing, and while leases are taken and released."""
    opened: _Opened | None = None


class _Shared:
    """The repository at one address, whether it is open or not."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._leases: set[int] = set()
        self._process_states: dict[int, _ProcessState] = {}
        """By process id. A parent's entry is never dropped: closing it would disturb the parent, and its
        lock may be held by a thread that does not exist in the child."""

    @property
    def _process_state(self) -> _ProcessState:
        process = os.getpid()
        return self._process_states.get(process) or self._process_states.setdefault(
            process, _ProcessState()
        )  # atomically

    def open(self) -> _Opened:
        """Open the repository if necessary, which may take a while."""
        state = self._process_state
        with state.lock:
            if state.opened is None:
                repository, thread = open_repository(self._address), LoopThread("application")
                thread.start()
                try:
                    thread.wait(repository.__aenter__())
                except BaseException:
                    thread.stop(lambda: _leave(repository))  # Ctrl-C may arrive just after it has opened
                    raise
                if isinstance(repository, RocksDBEventStreamRepository):
                    repository._directory.mark_ids()
                state.opened = _Opened(thread, repository)
            return state.opened

    @property
    def opened(self) -> _Opened | None:
        return self._process_state.opened

    def take(self, lease: int) -> None:
        with self._process_state.lock:
            self._leases.add(lease)

    def give_back(self, lease: int) -> None:
        if sys.is_finalizing():  # a frozen thread may hold the lock
            return
        if current_owner() is None:
            self._give_back(lease)
        else:
            with suppress(RuntimeError):  # the process exits, and `_at_exit` closes the repository
                start_thread(partial(self._give_back, lease), "allsource-close")

    def _give_back(self, lease: int) -> None:
        with self._process_state.lock:
            self._leases.discard(lease)
            if not self._leases:
                self.close()

    def close(self) -> None:
        state = self._process_state
        with state.lock:
            opened, state.opened = state.opened, None
            if opened is not None:
                opened.thread.stop(lambda: _leave(opened.repository))


async def _leave(repository: EventStreamRepository) -> None:
    await repository.__aexit__(None, None, None)


class Lease:
    """The right to use the repository at an address, until `close`."""

    def __init__(self, address: str, on_deleted: OnDeleted = "raise") -> None:
        """Opens nothing yet. `on_deleted` is the setting of the recorders that use it."""
        self.on_deleted = on_deleted
        self._shared: _Shared | None = None
        shared = _by_address.setdefault(address, _Shared(address))  # atomically
        shared.take(id(self))
        self._shared = shared

    def call[**P, T](self, operation: Operation[P, T], *given: P.args, **named: P.kwargs) -> T:
        """Run a call in the repository's loop and return its result. Raises the library's errors."""
        with self._in_use() as shared:
            thread, repository = shared.opened or shared.open()
            return thread.wait(operation(repository, *given, **named))

    async def call_async[**P, T](self, operation: Operation[P, T], *given: P.args, **named: P.kwargs) -> T:
        """The same, for a coroutine of any event loop."""
        with self._in_use() as shared:
            opened = shared.opened
            if opened is None:
                opened = await in_thread(shared.open)
            return await opened.thread.wait_async(operation(opened.repository, *given, **named))

    @contextmanager
    def _in_use(self) -> Iterator[_Shared]:
        if self._shared is None:
            raise OperationalError("this application is closed; make a new one")
        try:
            yield self._shared
        except AllsourceError as error:
            raise translated(error) from error

    def close(self) -> None:
        """Release the lease. It is safe to call twice."""
        shared, self._shared = self._shared, None
        if shared is not None:
            shared.give_back(id(self))

    def __del__(self) -> None:
        self.close()


_by_address: dict[str, _Shared] = {}


def _at_exit() -> None:
    for shared in list(_by_address.values()):
        with suppress(AllsourceError):
            shared.close()


atexit.register(_at_exit)
