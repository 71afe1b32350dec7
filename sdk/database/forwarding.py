"""Passes a client's calls to a service, which may have an event loop of its own, in another thread.

Waking another thread is expensive, so concurrent calls and outcomes cross together.
"""

import asyncio
from abc import abstractmethod
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import Context
from functools import partial
from typing import Any

from allsource.client.call_tracking import CallTracker
from allsource.client.calls import Call, error_at_deadline
from allsource.client.inflight import InflightLimit
from allsource.database.serving import CallService, Outcome
from allsource.storage.concurrency.loop_thread import LoopThread
from allsource.storage.model.clock import HybridClock, newest_timestamp
from allsource.storage.model.errors import AllsourceError, Unavailable

_STOPPED = "the thread of this client has stopped"


class ServiceDispatcher(CallTracker):
    """A dispatcher that sends every call to one service. The service enforces the deadlines."""

    _service: CallService

    def __init__(self, inflight: InflightLimit, clock: HybridClock) -> None:
        super().__init__(inflight, clock)
        self._thread: LoopThread | None = None
        """The service's thread; None if it runs in the client's loop."""
        self._unsent: list[tuple[Call, float]] = []
        self._unsettled: set[Call] = set()
        self._tasks: dict[Call, asyncio.Task[Outcome]] = {}
        """Only the service's loop uses it."""
        self._served: deque[tuple[Call, Outcome | BaseException]] = deque()
        self._will_collect = False

    @abstractmethod
    async def open(self, timeout_s: float) -> None:
        """Open the store. Raises `ConnectionRefused` if a retry cannot help, and otherwise `Unavailable`.
        `wait_closed` must follow, also after an error."""

    def run[T](self, work: Coroutine[Any, Any, T]) -> Coroutine[Any, Any, T]:
        """Run work in the service's loop."""
        return work if self._thread is None else self._thread.wait_async(work)

    # -- in the client's loop

    def _send(self, call: Call) -> None:
        if not self._unsent:
            self._loop.call_soon(self._flush, context=Context())
        self._unsent.append((call, call.deadline - self._loop.time()))
        self._unsettled.add(call)
        call.future.add_done_callback(partial(self._withdraw, call))

    def _flush(self) -> None:
        unsent, self._unsent = self._unsent, []
        try:
            self._to_service(self._start_all, unsent)
        except AllsourceError as refusal:
            for call, _ in unsent:
                self._finish(call, refusal)

    def _withdraw(self, call: Call, _: object) -> None:
        if call in self._unsettled:
            with suppress(AllsourceError):  # the task ends with the thread
                self._to_service(self._cancel, call)

    def _to_service[T](self, callback: Callable[[T], None], argument: T) -> None:
        if self._thread is None:
            callback(argument)
        else:
            self._thread.call_soon(callback, argument)

    def _collect(self) -> None:
        self._will_collect = False  # first, so that no outcome is left behind
        while self._served:
            self._finish(*self._served.popleft())

    def _fail_unsettled(self) -> None:
        self._collect()
        self._unsent.clear()
        for call in list(self._unsettled):
            self._finish(call, error_at_deadline(call, _STOPPED))

    def _on_thread_end(self) -> None:
        """Any thread may call it."""
        self._to_client(self._fail_unsettled)

    def _finish(self, call: Call, outcome: Outcome | BaseException) -> None:
        if call not in self._unsettled:
            return
        self._unsettled.remove(call)
        if isinstance(outcome, AllsourceError):
            self._clock.learn_from(outcome)
        elif isinstance(outcome, BaseException):
            if not call.future.done():
                call.future.set_exception(outcome)
            outcome = Unavailable("the call was abandoned")  # `_settle` only releases its capacity
        else:
            self._clock.advance(newest_timestamp(outcome))
        self._settle(call, outcome)

    # -- in the service's loop

    def _start_all(self, calls: list[tuple[Call, float]]) -> None:
        for call, timeout_s in calls:
            task = asyncio.create_task(self._service.serve(call, timeout_s), context=Context())
            self._tasks[call] = task
            task.add_done_callback(partial(self._report, call))
            if call.future.cancelled():
                task.cancel()

    def _cancel(self, call: Call) -> None:
        if call in self._tasks:
            self._tasks[call].cancel()

    def _report(self, call: Call, task: asyncio.Task[Outcome]) -> None:
        del self._tasks[call]
        outcome = error_at_deadline(call, _STOPPED) if task.cancelled() else task.exception()
        self._served.append((call, task.result() if outcome is None else outcome))
        if self._thread is None:
            self._collect()
        elif not self._will_collect:
            self._will_collect = True
            task.get_loop().call_soon(self._to_client, self._collect)

    def _to_client(self, callback: Callable[[], None]) -> None:
        with suppress(RuntimeError):  # the client's loop is closed
            self._loop.call_soon_threadsafe(callback)

    async def _close_service(self) -> None:
        await self._service.close()
        await asyncio.gather(*self._tasks.values(), return_exceptions=True)
