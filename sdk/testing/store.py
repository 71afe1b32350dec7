"""`MemoryStore`, the store of a test that needs no node, and what it has in common with `MemoryNode`.

Both run in a thread of their own, so they serve asynchronous and blocking tests alike, and keep running
while a test blocks its own loop.
"""

import secrets
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, ExitStack
from datetime import datetime, timedelta
from types import TracebackType
from typing import Any, Self

from allsource.client import BlockingClient, Client
from allsource.embedded.sharing import shared_store
from allsource.storage.concurrency.loop_thread import LoopThread
from allsource.storage.model.arguments import seconds
from allsource.storage.model.times import as_datetime
from allsource.testing.clock import AdjustableClock, StoreTimers, microseconds_of
from allsource.testing.freezing import check_clock, monotonic_clock_running
from allsource.testing.working import (
    TIMEOUT_MAX_S,
    Application,
    BlockingApplication,
    NodeControl,
    working,
)
from allsource.worker.blocks import TargetBlock


class StoreForTests(ABC):
    """The base of `MemoryStore` and `MemoryNode`."""

    _thread: LoopThread

    def __init__(self, partitions: int) -> None:
        self.address = ""
        self.secret = secrets.token_hex(16)  # so that no client of another test connects
        self._partitions = partitions
        self._adjustable_clock = AdjustableClock(self._newest_us)
        self._running = ExitStack()
        self._away = 0
        """The number of open `away` blocks."""
        self._after_advance: list[Callable[[], object]] = []
        """Calls that append the due events of the schedules in Django's `working`."""

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            stack.enter_context(monotonic_clock_running())
            self._open(stack)
            self._running = stack.pop_all()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._running.close()

    def client(self, **options: Any) -> Client:
        """A client of this store, to be opened with `async with`; `options` as for `Client`."""
        return Client(self.address, secret=self.secret, **options)

    def blocking_client(self, **options: Any) -> BlockingClient:
        """A client without `await`, which connects at its first use."""
        return BlockingClient(self.address, secret=self.secret, **options)

    def now(self) -> datetime:
        """The store's time, which `advance` moves ahead of the program's."""
        return as_datetime(self._adjustable_clock.now_us())

    def advance(self, delta: timedelta) -> None:
        """Move the store's clock forward, and return when the timers that are due by then have fired, in
        the order of their due times. It does not wait for consumers."""
        self._thread.wait(self._advance(microseconds_of(delta)))
        for append_due in () if self._away else tuple(self._after_advance):
            append_due()

    def working(
        self,
        consumers: object = (),
        *,
        relay: str | None = None,
        timeout_s: float = 30.0,
        real_retries: bool = False,
    ) -> TargetBlock[Application, BlockingApplication]:
        """Run consumers during an `async with` block, which gets an `Application`, or during a plain
        `with` block, which gets a `BlockingApplication`.

        `consumers` is a target of `run_worker`: a consumer, a schedule, a list or a factory. Their clients
        must have this store's `address`, or else it raises `InvalidRequest`. `relay` is the URL of an
        outbox, whose relay then runs too. `timeout_s` bounds the start, each `settle`, and the stop. The
        end of the block raises a handler's error that `settle` has not raised. With `real_retries`, the
        consumers keep their `retry` and `poison`, and `settle` waits out their delays.
        """

        async def to_next_timer(most_us: int) -> int:
            return await self._thread.wait_async(self._advance(most_us, only_to_next=True))

        def run(target: object) -> AbstractAsyncContextManager[Application]:
            node = NodeControl(to_next_timer, lambda: self._thread.wait_async(self._ends()))
            return working(self.client(), node, target, relay, timeout_s, real_retries=real_retries)

        timeout_s = seconds("timeout_s", timeout_s, TIMEOUT_MAX_S)
        return TargetBlock(run, consumers, BlockingApplication)

    @abstractmethod
    def _open(self, stack: ExitStack) -> None:
        """Start the thread and the store, and let the stack end them."""

    # -- in the store's thread

    async def _advance(self, delta_us: int, *, only_to_next: bool = False) -> int:
        check_clock()
        return await self._adjustable_clock.advance(delta_us, self._timers(), only_to_next=only_to_next)

    @abstractmethod
    def _timers(self) -> StoreTimers: ...

    @abstractmethod
    async def _ends(self) -> list[int]:
        """The last committed position of each partition."""

    @abstractmethod
    def _newest_us(self) -> int:
        """The highest stored timestamp."""


class MemoryStore(StoreForTests):
    """An embedded store for tests, which runs inside a `with` block. Its methods are thread-safe.

    `address` is the argument for a `Client` of this process, which needs no `secret`. It starts much faster
    than a `MemoryNode`, but has no HTTP API, users or faults.
    """

    def __init__(self, *, partitions: int = 32) -> None:
        super().__init__(partitions)
        self.address = f"memory://{self.secret}"

    def _open(self, stack: ExitStack) -> None:
        clock_us = self._adjustable_clock.now_us
        store = shared_store(self.secret, partitions=self._partitions, clock_us=clock_us)
        self._thread, self._engine = store.thread, store.engine
        stack.callback(store.thread.stop, store.close)
        store.thread.wait(store.join(self, self.secret, "application"))

    def _timers(self) -> StoreTimers:
        engine = self._engine
        return StoreTimers(
            engine._storage,
            engine._last_index,
            engine._firing.wake,
            lambda: sum(self._positions()),
            lambda: "a restore or a command has suspended them, or their appends fail",
        )

    async def _ends(self) -> list[int]:
        return self._positions()

    def _positions(self) -> list[int]:
        return [self._engine._end(each).next_position - 1 for each in range(self._partitions)]

    def _newest_us(self) -> int:
        return max((end.last_timestamp_us for end in list(self._engine._ends.values())), default=0)
