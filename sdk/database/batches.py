"""Lets concurrent calls share a statement.

The calls that arrive during one statement form the next, so a single caller never waits for a batch to
fill. A call never joins a statement that has started, so it sees every earlier commit. If a statement fails
for a reason that a retry does not remove, each of its calls runs alone, and gets its own outcome.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Sequence

from allsource.database.queues import Tasks
from allsource.storage.model.errors import OutcomeUnknown, Unavailable

LOOKUPS_MAX = 1024
"""The size of a batch whose results are a few numbers each."""
STALLED_S = 0.1
"""After this time, a statement no longer delays the next one, because its connection may hang."""
READ_S = 0.001
"""A statement of reads delays the next one for at most this time for each of its calls. That is about the
CPU time that they need. Beyond it, the statement is waiting for the network, and another one can run."""
_JOIN_ITERATIONS = 2
"""The iterations of the event loop between two batches. An append that has waited for its predecessor in
the first batch needs them to join the second."""


class Batches[Item, T]:
    """Passes up to `size` items at a time to `run`, which returns a result for each. At most `width`
    batches run at once, and all but one of them are stalled: they have taken `item_s` for each item, or
    `STALLED_S`."""

    def __init__(
        self,
        tasks: Tasks,
        run: Callable[[list[Item]], Awaitable[Sequence[T]]],
        size: int,
        width: int,
        item_s: float = STALLED_S,
    ) -> None:
        self._tasks, self._run, self._size, self._free, self._item_s = tasks, run, size, width, item_s
        self._waiting: OrderedDict[asyncio.Future[T], Item] = OrderedDict()
        self._newest: asyncio.Task[None] | None = None
        """The batch for which the next one waits."""

    async def get(self, item: Item) -> T:
        """The result for this item. Cancelling the call withdraws the item, unless its batch has begun."""
        future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._waiting[future] = item
        self._start_after(None)
        try:
            return await future
        finally:
            self._waiting.pop(future, None)

    def _start_after(self, previous: asyncio.Task[None] | None) -> None:
        if self._newest is previous:
            self._newest = None
        if self._waiting and self._free and self._newest is None:
            self._free -= 1
            self._newest = self._tasks.start(self._run_next(_JOIN_ITERATIONS if previous else 0))

    async def _run_next(self, iterations: int) -> None:
        for _ in range(iterations):
            await asyncio.sleep(0)
        taken = [self._waiting.popitem(last=False) for _ in range(min(self._size, len(self._waiting)))]
        batch, task = {future: item for future, item in taken if not future.done()}, asyncio.current_task()
        stalled_s = min(STALLED_S, self._item_s * len(batch))
        stall = asyncio.get_running_loop().call_later(stalled_s, self._start_after, task)
        try:
            await self._settle(batch)
        finally:
            stall.cancel()
            self._free += 1
        self._start_after(task)

    async def _settle(self, batch: dict[asyncio.Future[T], Item]) -> None:
        try:
            results = await self._run(list(batch.values())) if batch else ()
            for future, result in zip(batch, results, strict=True):
                if not future.done():
                    future.set_result(result)
        except Exception as error:
            is_everyones = len(batch) == 1 or isinstance(error, Unavailable | OutcomeUnknown)
            for future, item in batch.items():
                if future.done():
                    continue
                if is_everyones:
                    future.set_exception(error)
                else:
                    await self._settle({future: item})
