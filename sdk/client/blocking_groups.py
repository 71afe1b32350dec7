"""Consumer groups for the synchronous client. Each handler call runs in a thread."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import ContextVar
from functools import partial, wraps
from queue import Empty, SimpleQueue
from threading import Semaphore, Thread
from typing import Any, Generic, TypeVar

from allsource.client.consuming.consumer import Consumer
from allsource.client.consuming.group import ConsumerGroup, GroupState, ParkedEvent
from allsource.storage.concurrency.loop_thread import LoopThread
from allsource.storage.concurrency.threads import Starter, greenlet_starter, in_own_thread
from allsource.storage.model.arguments import is_async, shown
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.subscriptions.subscription import Start

IDLE_S = 10.0
"""An idle handler thread exits after this time."""

_NOT_HANDED_ON = (SystemExit, KeyboardInterrupt, StopIteration)
"""If a handler raised these, they would stop the event loop or be lost."""
_H = TypeVar("_H", bound=Callable[..., Any])

_start_greenlet: ContextVar[Starter | None] = ContextVar("start_greenlet", default=None)
"""Under gevent, handlers are greenlets in the thread that runs the consumer, because the application's
connections belong to that thread."""


class _Threads:
    """A pool with one thread for each running handler. The loop's default executor is too small, is needed
    for DNS lookups, and accepts no work after the main thread has exited."""

    def __init__(self) -> None:
        self._calls: SimpleQueue[Callable[[], object]] = SimpleQueue()
        self._idle = Semaphore(0)

    def run(self, call: Callable[[], object]) -> None:
        if not self._idle.acquire(blocking=False):
            Thread(target=self._work, name="consumer", daemon=True).start()
        self._calls.put(call)

    def _work(self) -> None:
        while True:
            try:
                call = self._calls.get(timeout=IDLE_S)
            except Empty:
                if self._idle.acquire(blocking=False):
                    return
                continue  # a call is being handed to an idle thread
            call()
            del call
            self._idle.release()


def in_a_thread(handler: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a plain function as a coroutine function. Raises `InvalidRequest` for an `async def`."""
    if is_async(handler):
        raise InvalidRequest(
            f"{shown(handler)} is an `async def`, which a blocking client does not run: make the handler a "
            "plain function, or use `Client`"
        )

    threads = _Threads()

    def call(*arguments: Any) -> None:
        try:
            handler(*arguments)
        except _NOT_HANDED_ON as error:
            raise RuntimeError(f"the handler raised {error!r}") from None

    @wraps(handler)
    async def handle(*arguments: Any) -> None:
        await in_own_thread(partial(call, *arguments), _start_greenlet.get() or threads.run)

    return handle


class BlockingConsumer(Generic[_H]):
    """`Consumer` without `await`. Handlers of several partitions run in several threads at a time."""

    def __init__(self, thread: LoopThread, consumer: Consumer[Any], handler: _H) -> None:
        self.handler = handler
        self._thread = thread
        self._consumer = consumer

    def __call__(self, *arguments: Any) -> Any:
        return self.handler(*arguments)

    @property
    def partitions(self) -> tuple[int, ...]:
        """The partitions that this member holds now."""
        return self._consumer.partitions

    def run(self) -> None:
        """Run until another thread calls `stop()`, or until Ctrl-C. Both finish the events in progress
        first; a second Ctrl-C does not wait for them. Raises as `Consumer.run` does."""

        starter = greenlet_starter()

        async def start() -> asyncio.Task[None]:
            _start_greenlet.set(starter)
            return asyncio.create_task(self._consumer.run())

        async def end() -> None:
            await asyncio.shield(running)  # the consumer keeps running if this wait is interrupted

        running = self._thread.wait(start())
        try:
            self._thread.wait(end())
        except KeyboardInterrupt:
            self.stop()
            self._thread.wait(end())
            raise

    def stop(self) -> None:
        """Finish the events in progress, and let `run` return."""

        async def stop() -> None:
            self._consumer.stop()

        self._thread.finish(stop())


class BlockingGroup:
    """`ConsumerGroup` without `await`."""

    def __init__(self, thread: LoopThread, group: ConsumerGroup) -> None:
        self.name = group.name
        self._wait = thread.request
        self._group = group

    def state(self) -> GroupState:
        """See `ConsumerGroup.state`."""
        return self._wait(self._group.state())

    def pause(self) -> None:
        """See `ConsumerGroup.pause`."""
        self._wait(self._group.pause())

    def resume(self) -> None:
        """See `ConsumerGroup.resume`."""
        self._wait(self._group.resume())

    def reset(self, start: Start = "beginning", partition: int | None = None) -> None:
        """See `ConsumerGroup.reset`."""
        self._wait(self._group.reset(start, partition))

    def reset_filter(self) -> None:
        """See `ConsumerGroup.reset_filter`."""
        self._wait(self._group.reset_filter())

    def has_table(self) -> bool:
        """See `ConsumerGroup.has_table`."""
        return self._wait(self._group.has_table())

    def skip(self, partition: int, position: int) -> None:
        """See `ConsumerGroup.skip`."""
        self._wait(self._group.skip(partition, position))

    def parked(self) -> list[ParkedEvent]:
        """See `ConsumerGroup.parked`."""
        return self._wait(self._group.parked())

    def replay(self, stream: str = "") -> int:
        """See `ConsumerGroup.replay`."""
        return self._wait(self._group.replay(stream))

    def delete(self) -> None:
        """See `ConsumerGroup.delete`."""
        self._wait(self._group.delete())
