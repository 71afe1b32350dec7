"""An asyncio event loop in virtual time, for the coroutines of a simulated client process.

It lets the real client code run unchanged in a simulation, with its tasks, timeouts and locks. Each
callback is an event of the world. A paused process runs its pending callbacks in order when it is resumed.
"""

import asyncio
from asyncio import events
from collections.abc import Callable, Coroutine
from contextvars import Context
from itertools import count
from typing import Any, TypeVar

from tests.simulation.plan import SECOND
from tests.simulation.world import World

_T = TypeVar("_T")


class ProcessLoop(asyncio.AbstractEventLoop):
    """The event loop of one process. `failed` is called with every uncaught exception."""

    def __init__(self, world: World, failed: Callable[[dict[str, Any]], None]) -> None:
        self.is_paused = False
        self._world = world
        self._failed = failed
        self._due: dict[int, asyncio.Handle] = {}
        """What is still to be run, by number."""
        self._held: list[int] = []
        """Callbacks that became due while the process was paused."""
        self._numbers = count()

    def pause(self) -> None:
        """SIGSTOP."""
        self.is_paused = True

    def resume(self) -> None:
        """SIGCONT: time has passed."""
        self.is_paused = False
        held, self._held = self._held, []
        for number in held:
            self._world.after(0, self._run, number)

    def end(self) -> None:
        """Run all remaining callbacks now, whenever they were due: the coroutines of a killed process must
        unwind at once."""
        while self._due:
            self._carry_out(next(iter(self._due)))

    def _run(self, number: int) -> None:
        if number not in self._due:
            return
        if self.is_paused:
            self._held.append(number)
        else:
            self._carry_out(number)

    def _carry_out(self, number: int) -> None:
        handle = self._due.pop(number)
        if not handle.cancelled():
            outside = events._get_running_loop()
            events._set_running_loop(self)
            try:
                handle._run()
            finally:
                events._set_running_loop(outside)

    def _put(self, time: int, handle: asyncio.Handle) -> None:
        number = next(self._numbers)
        self._due[number] = handle
        self._world.at(time, self._run, number)

    # -- what asyncio asks of a loop

    def time(self) -> float:
        return self._world.now / SECOND

    def call_soon(
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        handle = asyncio.Handle(callback, args, self, context)
        self._put(self._world.now, handle)
        return handle

    call_soon_threadsafe = call_soon

    def call_later(
        self, delay: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_at(
        self, when: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        handle = asyncio.TimerHandle(when, callback, args, self, context)
        self._put(int(when * SECOND) + 1, handle)
        return handle

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(
        self, coro: Coroutine[Any, Any, _T], *, name: str | None = None, context: Context | None = None
    ) -> asyncio.Task[_T]:
        return _Task(next(self._numbers), coro, self, name, context)

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return True

    def is_closed(self) -> bool:
        return False

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        self._failed(context)

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        pass


class _Task(asyncio.Task[_T]):
    """A task with a deterministic position in a set. asyncio cancels the tasks of a group in set order, and
    a schedule must not depend on memory addresses."""

    def __init__(
        self,
        number: int,
        coro: Coroutine[Any, Any, _T],
        loop: asyncio.AbstractEventLoop,
        name: str | None,
        context: Context | None,
    ) -> None:
        self._number = number
        super().__init__(coro, loop=loop, name=name, context=context)

    def __hash__(self) -> int:
        return self._number

    def __eq__(self, other: object) -> bool:
        return self is other
