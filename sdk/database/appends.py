"""Orders a client's appends, and chooses between a shared statement and a transaction for each.

The appends of a partition take turns, which keeps their order and gives a locked partition one place in a
batch or a queue. An append of marks alone passes the turn on at once, and only delays later moves of the
same marks. All groups of a process can therefore store their positions with one statement.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

from allsource.cluster.protocol.requests import AppendRequest, AppendResult
from allsource.database.batches import Batches
from allsource.database.queues import CallQueue, Tasks
from allsource.database.serving import SetSent
from allsource.database.store import Store
from allsource.storage.embedded.append_order import PartitionTurns
from allsource.storage.model.errors import OutcomeUnknown, Rejected
from allsource.storage.postgres.group_commit import Deferred, SmallAppend, Verdict

BATCH_MAX = 128


class Appends:
    """One queue of appends."""

    def __init__(self, store: Store, tasks: Tasks) -> None:
        self._store = store
        self._turns, self._transaction_turns = PartitionTurns(), PartitionTurns()
        self._transactions = CallQueue(tasks, store.pool_size, skips_locked=True)
        self._writing: dict[int, asyncio.Task[Any] | None] = {}
        """By partition, the task that writes for the last turn. It outlives a cancelled caller."""
        self._moving: dict[tuple[int, str], asyncio.Event] = {}
        """The marks that are being moved outside a turn, and the end of each move."""
        self._batches: dict[str, Batches[tuple[SmallAppend, SetSent], Verdict]] = defaultdict(
            lambda: Batches(tasks, partial(self._send, waits=False), BATCH_MAX, store.pool_size)
        )
        """By statement."""
        self._locked: dict[tuple[str, int], Batches[tuple[SmallAppend, SetSent], Verdict]] = defaultdict(
            lambda: Batches(tasks, partial(self._send, waits=True), BATCH_MAX, 1)
        )
        """The same for each partition, for the appends that found it locked."""

    async def run(
        self, request: AppendRequest, partition: int, set_sent: SetSent, on_lost: Callable[[], None]
    ) -> AppendResult:
        """Try to store the append. If the outcome of a shared statement is lost, it calls `on_lost` and
        tries once more in the same turn, so that later appends do not overtake it."""
        marks = {(partition, mark.name) for mark in request.marks}
        async with self._turns.take(partition):
            if (previous := self._writing.get(partition)) and not previous.done():
                await asyncio.wait([previous])
            self._writing.pop(partition, None)
            for mark in marks:
                if mark in self._moving:
                    await self._moving[mark].wait()
            small = self._store.as_small(request, partition)
            if small is None:
                return await self._alone(request, partition, set_sent)
            if request.parts:
                return await self._shared(small, set_sent, on_lost)
            moved = asyncio.Event()
            self._moving.update(dict.fromkeys(marks, moved))
        try:
            return await self._shared(small, set_sent, on_lost)
        finally:
            for mark in marks:
                del self._moving[mark]
            moved.set()

    async def _shared(
        self, append: SmallAppend, set_sent: SetSent, on_lost: Callable[[], None]
    ) -> AppendResult:
        statement = append.statement
        try:
            verdict = await self._batches[statement].get((append, set_sent))
            if verdict is Deferred.LOCKED:
                set_sent(False)
                verdict = await self._locked[statement, append.partition].get((append, set_sent))
        except OutcomeUnknown:
            on_lost()
            verdict = Deferred.NEEDS_TRANSACTION
        if isinstance(verdict, Deferred):
            set_sent(False)
            return await self._alone(append.request, append.partition, set_sent)
        if isinstance(verdict, Rejected):
            raise verdict
        return verdict

    async def _send(self, batch: list[tuple[SmallAppend, SetSent]], *, waits: bool) -> list[Verdict]:
        for append, set_sent in batch:
            set_sent(True)
            self._note_writer(append.request, append.partition)
        return await self._store.append_all([append for append, _ in batch], waits=waits)

    async def _alone(self, request: AppendRequest, partition: int, set_sent: SetSent) -> AppendResult:
        async def write() -> AppendResult:
            self._note_writer(request, partition)
            return await self._store.appended(request, partition)

        def begin() -> Coroutine[Any, Any, AppendResult]:
            set_sent(True)
            return write()

        async with self._transaction_turns.take(partition):
            return await self._transactions.run(begin)

    def _note_writer(self, request: AppendRequest, partition: int) -> None:
        if request.parts or not request.marks:  # marks never move backward, in any order
            self._writing[partition] = asyncio.current_task()
