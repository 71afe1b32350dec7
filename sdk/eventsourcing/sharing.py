"""Open repositories, which all recorders of this process share.

A directory is open once on a machine, and events in memory are where they are. So whoever names an address
gets the same repository (`Lease`), which opens with the first call, and closes when the last lease is given
back.

Recorders are called from any thread; a repository belongs to one event loop. Each has a thread that runs
it.

*A process that forks* (web servers do) has no threads in the child: there a repository opens anew with the
first call. The child notices by its process number.

*Leases are given back by the garbage collector, too*, since the library closes an application when it is
collected: in any thread, at any point of any call. So the locks may be taken twice by one thread, and our
own threads, for which a repository waits when it closes, leave closing to another one.

*When the interpreter ends*, the repositories close first: later, a thread that runs a loop would never
answer.
"""

from __future__ import annotations

import asyncio
import atexit
import os
import threading
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any, Concatenate, NamedTuple, ParamSpec, TypeVar

from allsource.client.loop_thread import LoopThread
from allsource.eventsourcing.errors import translated
from allsource.eventsourcing.library import OperationalError
from allsource.storage.model.errors import AllsourceError
from allsource.storage.repository import EventStreamRepository, open_repository

_T = TypeVar("_T")
_P = ParamSpec("_P")

Question = Callable[Concatenate[EventStreamRepository, _P], Coroutine[Any, Any, _T]]
"""A call that is made in the repository's event loop."""

_OWN_THREADS = "allsource-"
"""What the names of our threads begin with."""


class _Opened(NamedTuple):
    thread: LoopThread
    repository: EventStreamRepository


@dataclass(eq=False, slots=True)
class _Life:
    """A shared repository in one process."""

    lock: threading.RLock = field(default_factory=threading.RLock)
    """Held to open and to close it, and to take and give back leases."""
    opened: _Opened | None = None


class _Shared:
    """The repository at one address: open, or not."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._leases: set[int] = set()
        self._lives: dict[int, _Life] = {}
        """By process. That of a parent is never let go of: closing it would disturb the parent, and its
        lock may be held for ever by a thread that there is not."""

    @property
    def _life(self) -> _Life:
        process = os.getpid()
        return self._lives.get(process) or self._lives.setdefault(process, _Life())  # in one step

    def open(self) -> _Opened:
        """It may take a while the first time."""
        life = self._life
        with life.lock:
            if life.opened is None:
                repository, thread = open_repository(self._address), LoopThread("application")
                thread.start()
                try:
                    thread.wait(repository.__aenter__())
                except BaseException:
                    thread.stop(lambda: _leave(repository))  # Ctrl-C may come when it has just opened
                    raise
                life.opened = _Opened(thread, repository)
            return life.opened

    @property
    def opened(self) -> _Opened | None:
        return self._life.opened

    def take(self, lease: int) -> None:
        with self._life.lock:
            self._leases.add(lease)

    def give_back(self, lease: int) -> None:
        if threading.current_thread().name.startswith(_OWN_THREADS):
            threading.Thread(target=self._give_back, args=(lease,)).start()
        else:
            self._give_back(lease)

    def _give_back(self, lease: int) -> None:
        with self._life.lock:
            self._leases.discard(lease)
            if not self._leases:
                self.close()

    def close(self) -> None:
        life = self._life
        with life.lock:
            opened, life.opened = life.opened, None
            if opened is not None:
                opened.thread.stop(lambda: _leave(opened.repository))


async def _leave(repository: EventStreamRepository) -> None:
    # An interpreter that is ending begins no thread for it. Every append was durable when it returned.
    with suppress(RuntimeError):
        await repository.__aexit__(None, None, None)


class Lease:
    """The right to use the repository at an address, until `close`."""

    def __init__(self, address: str) -> None:
        """Opens nothing yet."""
        self._shared: _Shared | None = None
        shared = _by_address.setdefault(address, _Shared(address))  # in one step
        shared.take(id(self))
        self._shared = shared

    def ask(self, question: Question[_P, _T], *given: _P.args, **named: _P.kwargs) -> _T:
        """What the repository answers. Raises the library's errors (`errors.translated`)."""
        with self._asked() as shared:
            thread, repository = shared.opened or shared.open()
            return thread.wait(question(repository, *given, **named))

    async def answer(self, question: Question[_P, _T], *given: _P.args, **named: _P.kwargs) -> _T:
        """The same for a coroutine, of any event loop."""
        with self._asked() as shared:
            opened = shared.opened
            if opened is None:
                opened = await asyncio.to_thread(shared.open)
            return await opened.thread.answer(question(opened.repository, *given, **named))

    @contextmanager
    def _asked(self) -> Iterator[_Shared]:
        if self._shared is None:
            raise OperationalError("this application is closed; make a new one")
        try:
            yield self._shared
        except AllsourceError as error:
            raise translated(error) from error

    def close(self) -> None:
        """Give it back. May be called again."""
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
