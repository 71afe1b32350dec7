"""Runs an application's consumers and relay inside a test, and waits until they have nothing left to do.

Work moves in a cycle: a handler writes to the outbox, the relay sets a timer, and the timer appends an
event for a handler. `settle` waits for the three in that order, until a whole round has added no event.
Schedules have no tasks here: each round appends their due events.

Unless the test keeps their real retries, the consumers get one attempt and `poison="stop"`. So the member
itself decides what counts as a failure, as it does in production, and ends with the handler's error.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import (
    AsyncExitStack,
    asynccontextmanager,
    suppress,
)
from datetime import timedelta
from typing import Any, NamedTuple

from allsource.client import Client
from allsource.client.blocking import BlockingSchedule
from allsource.client.consuming.catching_up import CatchUp
from allsource.client.consuming.consumer import has_group
from allsource.client.errors import EventNotHandled, HandlerFailed, WaitTimeout
from allsource.client.schedules import Series
from allsource.common.blocking.forwarding import Blocking, blocking
from allsource.outbox import Relay
from allsource.outbox.databases import database_of
from allsource.outbox.held import check_none_held
from allsource.outbox.schema import HELD, READY
from allsource.storage.concurrency.loop_thread import LoopThread
from allsource.storage.model.errors import InvalidRequest
from allsource.testing.clock import microseconds_of
from allsource.worker.targets import Job, load, start

TIMEOUT_MAX_S = 86_400
_POLL_S = 0.005


class NodeControl(NamedTuple):
    """What an application needs from the test's node, beyond a client."""

    to_next_timer: Callable[[int], Awaitable[int]]
    """Moves the node's clock to the next due time, but by at most these microseconds. It waits until the
    due timers have fired, and returns how far it has moved."""
    ends: Callable[[], Awaitable[list[int]]]
    """The last committed position of each partition."""


class Application:
    """The consumers and the relay that `working` runs."""

    def __init__(
        self, client: Client, node: NodeControl, jobs: list[Job], url: str | None, timeout_s: float
    ) -> None:
        self._client, self._node, self._url, self._timeout_s = client, node, url, timeout_s
        self._jobs = [job for job in jobs if job.schedule is None]
        self._series = [(job, Series(job.schedule)) for job in jobs if job.schedule is not None]
        self._due_in_us: list[int] = []
        """For each schedule, the time from the last round to its next event."""
        self._consumers = [job.consumer for job in jobs if job.consumer is not None]
        self._outbox = None if url is None else database_of(url)
        self._tasks: dict[int, asyncio.Task[None]] = {}
        """By index in `_jobs`. A job whose error has been raised has none."""
        self._waits_for = ""

    async def settle(self) -> None:
        """Return when the groups have handled all events, the outbox is empty and no timer is due.

        Raises a handler's first error, whatever its consumer's `retry` and `poison` are. The next call
        gives the handler that event again at once. `RetryAfter` is such an error, while `Park` parks the
        event, which then counts as handled. Raises `Rejected` while the outbox has a held row, and
        `WaitTimeout` if work is left after the `timeout_s` of `working`. With `real_retries`, it raises
        only an error that stops the consumer in production too.
        """
        await self._watched(self._rounds)

    async def advance(self, delta: timedelta) -> None:
        """Move the store's clock forward, and `settle` before, after, and at each due time in between. So
        the timers that handlers set meanwhile fire too. If `settle` raises, the clock stays there."""
        left_us = microseconds_of(delta)
        await self.settle()
        while left_us:
            left_us -= await self._node.to_next_timer(min([left_us, *self._due_in_us]))
            await self.settle()

    # -- the jobs

    async def _watched(self, wait: Callable[[], Awaitable[None]]) -> None:
        """Start the jobs that do not run, and wait, unless one of them fails."""
        for index, job in enumerate(self._jobs):
            if index not in self._tasks:
                self._tasks[index] = asyncio.create_task(job.run())
        waiting = asyncio.ensure_future(wait())
        try:
            while not waiting.done():
                self._raise_failure()
                running = [task for task in self._tasks.values() if not task.done()]
                done, _ = await asyncio.wait(
                    [waiting, *running], timeout=self._timeout_s, return_when=asyncio.FIRST_COMPLETED
                )
                if not done:
                    raise WaitTimeout(
                        f"after {self._timeout_s:g} s, the test still waits for {self._waits_for}. Look for"
                        " a handler that hangs, a paused group or a loop of events, or pass `timeout_s` to"
                        " `working`"
                    )
        finally:
            waiting.cancel()
            await asyncio.gather(waiting, return_exceptions=True)
        self._raise_failure()
        waiting.result()

    def _raise_failure(self) -> None:
        for index, task in self._tasks.items():
            if task.done() and not task.cancelled() and (error := task.exception()) is not None:
                del self._tasks[index]
                if isinstance(error, HandlerFailed) and error.__cause__ is not None:
                    error.__cause__.add_note(error.message)
                    raise error.__cause__
                raise error

    async def _stop(self) -> None:
        running = {index: task for index, task in self._tasks.items() if not task.done()}
        try:
            for index in running:
                await self._jobs[index].stop()
            if running:
                await asyncio.wait(running.values(), timeout=self._timeout_s)
        finally:
            for task in running.values():
                task.cancel()
            await asyncio.gather(*self._tasks.values(), return_exceptions=True)
            if self._outbox is not None:
                await self._outbox.close()

    # -- the waits

    async def _joined(self) -> None:
        """A group with `start="end"` would miss the events that the test appends earlier."""
        self._waits_for = "the consumers to join their groups"
        while not all(map(has_group, self._consumers)):  # noqa: ASYNC110 (they may be in other threads)
            await asyncio.sleep(_POLL_S)
        self._waits_for = "the schedules"
        for job, series in self._series:
            await _in_loop_of(job, series.start())

    async def _rounds(self) -> None:
        before, ends = None, await self._node.ends()
        while ends != before:
            for consumer in self._consumers:
                group = consumer._options.group
                self._waits_for = f"group {group!r}"
                with suppress(EventNotHandled):  # the handler has asked to park those events
                    await CatchUp(self._client._access, group, ends).run(TIMEOUT_MAX_S)
            self._waits_for = "the relay"
            while await self._has_rows(READY):  # noqa: ASYNC110 (only the table shows that)
                await asyncio.sleep(_POLL_S)
            self._waits_for = "the timers"
            await self._node.to_next_timer(0)
            self._waits_for = "the schedules"
            self._due_in_us = [await _in_loop_of(job, series.append_due()) for job, series in self._series]
            before, ends = ends, await self._node.ends()
        if self._url is not None and await self._has_rows(HELD):
            await check_none_held(self._url)

    async def _has_rows(self, state: int) -> bool:
        query = f"SELECT id FROM allsource_outbox WHERE state = {state:d} LIMIT 1"
        return self._outbox is not None and bool(await self._outbox.run((query, ())))


def _in_loop_of[T](job: Job, call: Coroutine[Any, Any, T]) -> Awaitable[T]:
    if isinstance(job.value, BlockingSchedule):
        return job.value._client._thread.connected().wait_async(call)
    return call


class BlockingApplication(Blocking):
    """`Application` without `await`, which a plain `with` gets from `working`."""

    def __init__(self, thread: LoopThread, application: Application) -> None:
        self._thread, self._target = thread, application

    settle = blocking(Application.settle)
    advance = blocking(Application.advance)


@asynccontextmanager
async def working(
    client: Client,
    node: NodeControl,
    target: object,
    url: str | None,
    timeout_s: float,
    *,
    real_retries: bool,
) -> AsyncIterator[Application]:
    """`StoreForTests.working`. `client` is a new client of the store."""

    def check(job: Job) -> None:
        own, kind = job.store, "group" if job.schedule is None else "job"
        if isinstance(own, Client) and (own._seeds, own._database) != (client._seeds, client._database):
            raise InvalidRequest(
                f"the client of {kind} {job.name!r} is not one of the test's store. Declare it in a"
                " function, on a client with the store's `address` and `secret`"
            )

    async with AsyncExitStack() as stack:
        await stack.enter_async_context(client)
        jobs = [] if target in ((), []) else await start(load(target, stack), stack, check)
        if url is not None:
            jobs.append(Job("relay", Relay(client, url)))
        app = Application(client, node, jobs, url, timeout_s)
        for consumer in [] if real_retries else app._consumers:
            options = consumer._options
            stack.callback(setattr, consumer, "_options", options)
            consumer._options = options._replace(
                retry=options.retry._replace(attempts=1), poison="stop", waits_for_store=False
            )
        try:
            await app._watched(app._joined)
            yield app
        finally:
            await app._stop()
        app._raise_failure()
