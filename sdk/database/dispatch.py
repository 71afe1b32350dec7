"""Passes a client's calls to the service of a database.

The service has an event loop of its own, in another thread. An append locks its partition for several round
trips, so a handler that blocks the application's loop would otherwise delay every other process. A
`BlockingClient` already has such a loop, and the service shares it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from contextvars import Context
from typing import Any, TypeVar

from allsource.client.arguments import DatabaseUse
from allsource.client.call_tracking import CallTracker
from allsource.client.calls import Call, error_at_deadline
from allsource.client.inflight import InflightLimit
from allsource.database.repeatable_read import RepeatableReadStore
from allsource.database.service import Outcome, Service
from allsource.database.store import Store
from allsource.storage.concurrency.loop_thread import LoopThread
from allsource.storage.concurrency.threads import current_owner
from allsource.storage.model.clock import HybridClock, newest_timestamp
from allsource.storage.model.errors import AllsourceError, InvalidRequest, StorageFault, Unavailable
from allsource.storage.postgres.failures import driver

_T = TypeVar("_T")


def check_address(url: str) -> None:
    """Raise `InvalidRequest` unless a client can use this connection string. It also imports the driver,
    which would later block an event loop."""
    try:
        Store(url)
        driver()
    except StorageFault as error:
        raise InvalidRequest(error.message) from None


class DatabaseDispatcher(CallTracker):
    """A dispatcher that sends every call to one service. The service enforces the deadlines."""

    def __init__(self, inflight: InflightLimit, clock: HybridClock, url: str, use: DatabaseUse) -> None:
        super().__init__(inflight, clock)
        store = (RepeatableReadStore if use == "export" else Store)(
            url, maintains=use == "application", only_reads=use in ("reading", "follow", "export")
        )
        store.expects_events = use in ("application", "follow")
        self.partitions = store.partition_count
        self._service = Service(store)
        self._thread = None if current_owner() else LoopThread()
        self._tasks: dict[asyncio.Task[Outcome], Call] = {}

    async def open(self, timeout_s: float) -> None:
        """See `Service.open`."""
        if self._thread is not None:
            self._thread.start()
        await self._run(self._service.open(timeout_s))

    async def wait_closed(self) -> None:
        if self._service.is_closed:
            return
        try:
            await self._run(self._service.close())
            await asyncio.gather(*self._tasks, return_exceptions=True)
        finally:
            if self._thread is not None:
                self._thread.stop()

    def _run(self, work: Coroutine[Any, Any, _T]) -> Coroutine[Any, Any, _T]:
        return work if self._thread is None else self._thread.wait_async(work)

    def _send(self, call: Call) -> None:
        timeout_s = call.deadline - self._loop.time()
        task = self._loop.create_task(self._outcome(call, timeout_s), context=Context())
        self._tasks[task] = call
        task.add_done_callback(self._finish)
        call.future.add_done_callback(lambda _: task.cancel())

    async def _outcome(self, call: Call, timeout_s: float) -> Outcome:
        try:
            return await self._run(self._service.serve(call, timeout_s))
        except Unavailable as stopped:  # of the thread
            return error_at_deadline(call, stopped.message)

    def _finish(self, task: asyncio.Task[Outcome]) -> None:
        call = self._tasks.pop(task)
        outcome: Outcome
        if task.cancelled() or task.exception() is not None:
            outcome = Unavailable("the call was abandoned")  # `_settle` only releases its capacity
            if task.cancelled():
                call.future.cancel()
            elif not call.future.done():
                call.future.set_exception(task.exception() or outcome)
        elif isinstance(outcome := task.result(), AllsourceError):
            self._clock.learn_from(outcome)
        else:
            self._clock.advance(newest_timestamp(outcome))
        self._settle(call, outcome)
