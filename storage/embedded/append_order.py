"""Keeps appends in the order of their calls, although a large one lets other tasks run while it is packed.

A program may start several appends to a stream at once, each expecting the version after the previous one.
So a large append closes a gate behind itself, and later appends wait there. They pass it in one loop
iteration, and can still share a write, which a lock would prevent.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager


class AppendOrder:
    """After either method returns, the caller must decide its append without awaiting anything else."""

    def __init__(self) -> None:
        self._gate: asyncio.Event | None = None
        """The newest gate, until it is open and everyone has passed it."""
        self._waiting = 0
        self._abandoned: dict[asyncio.Event, asyncio.Event] = {}
        """By a closed gate, the next one if that opens with it. A task could end with its event loop."""

    @property
    def is_clear(self) -> bool:
        """Whether an append can go ahead without `wait`."""
        return self._gate is None

    async def wait(self) -> None:
        """Return after the appends that were called earlier are decided."""
        await self._pass(self._gate)

    async def prepare[T](self, work: Awaitable[T]) -> T:
        """Await `work` and then the earlier appends, while later ones wait."""
        before, gate = self._gate, asyncio.Event()
        self._gate = gate
        try:
            result = await work
            await self._pass(before)
            return result
        finally:
            if before is None or before.is_set():
                self._open(gate)
            else:  # this append has failed or is cancelled, and the later ones must still wait
                self._abandoned[before] = gate

    async def _pass(self, gate: asyncio.Event | None) -> None:
        if gate is not None:
            self._waiting += 1
            try:
                # Those whom an open gate has woken may not have run yet.
                await (asyncio.sleep(0) if gate.is_set() else gate.wait())
            finally:
                self._waiting -= 1
                self._clear()

    def _open(self, gate: asyncio.Event) -> None:
        gate.set()
        while gate in self._abandoned:
            gate = self._abandoned.pop(gate)
            gate.set()
        self._clear()

    def _clear(self) -> None:
        if not self._waiting and self._gate is not None and self._gate.is_set():
            self._gate = None


class PartitionTurns:
    """Queues the appends of a partition behind one that takes several steps to decide. A gate cannot do
    that, because later appends may have passed it by the time that is known."""

    def __init__(self) -> None:
        self.busy: dict[int, asyncio.Lock] = {}
        """The partitions in which an append has the turn, or waits for it."""
        self._callers: Counter[int] = Counter()

    @asynccontextmanager
    async def take(self, partition: int) -> AsyncIterator[None]:
        """Enter after the earlier callers have left. The first caller enters without yielding."""
        lock = self.busy.setdefault(partition, asyncio.Lock())
        self._callers[partition] += 1
        try:
            async with lock:
                yield
        finally:
            self._callers[partition] -= 1
            if not self._callers[partition]:
                del self.busy[partition]

    async def wait(self) -> None:
        """Return after the appends that are queued now are decided."""
        for partition in list(self.busy):
            async with self.take(partition):
                pass
