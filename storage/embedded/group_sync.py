"""Group commit: an awaitable wrapper around `SyncThread`, so that concurrent writers share one fsync.

After a write, a task awaits `durable()`. All tasks that do so in one loop iteration form a group, which
gets one sequence number for the sync thread. Groups that arrive during a sync share the next one.

If a sync is instant (in memory, or with durability "os"), no thread is started, because waking it would
take longer than storing a hundred events.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from time import monotonic_ns

from allsource.storage.files.sync_thread import SyncThread
from allsource.storage.interface import Storage
from allsource.storage.model.errors import OutcomeUnknown


class GroupSync:
    """Batches sync requests. It is bound to the event loop that creates it, and must be closed."""

    def __init__(self, storage: Storage) -> None:
        self._loop = asyncio.get_running_loop()
        self._sync_now = storage.sync if storage.sync_is_short else None
        self._number = 0
        """The sequence number of the newest group."""
        self._waiting: dict[int, asyncio.Event] = {}
        """An event for each group whose writes are not yet durable, by sequence number."""
        self._is_open = False
        """Whether writers can still join the newest group. It closes when this loop iteration ends."""
        self.failure: BaseException | None = None
        """The sync that failed, if any: nothing may be written after it (RULES.md rule 16)."""
        self._thread = SyncThread(
            self._loop,
            storage.sync,
            clock=lambda: monotonic_ns() // 1000,
            done=self._done,
            failed=self._failed,
        )
        if self._sync_now is None:
            self._thread.start()

    async def durable(self) -> None:
        """Return when everything written before this call is durable.

        Raises `OutcomeUnknown` if the sync failed: what was written may or may not survive.
        """
        if self.failure is not None:
            raise _lost(self.failure)
        if self._sync_now is not None:
            try:
                self._sync_now()
            except Exception as error:
                self.failure = error
                raise _lost(error) from error
            await asyncio.sleep(0)  # yield, so that a loop of appends does not starve other tasks
            return
        if not self._is_open:
            self._is_open = True
            self._number += 1
            self._waiting[self._number] = asyncio.Event()
            self._loop.call_soon(self._request)
        await self._waiting[self._number].wait()
        if self.failure is not None:
            raise _lost(self.failure)

    def _request(self) -> None:
        self._is_open = False
        self._thread.request(self._number)

    def _done(self, number: int, _took_us: int) -> None:
        for group in [group for group in self._waiting if group <= number]:
            self._waiting.pop(group).set()

    def _failed(self, error: BaseException) -> None:
        """Called in the sync thread."""
        with suppress(RuntimeError):  # the loop is closed, so no task is waiting
            self._loop.call_soon_threadsafe(self._give_up, error)

    def _give_up(self, error: BaseException) -> None:
        self.failure = error
        self._done(self._number, 0)

    async def close(self) -> None:
        """Wait for the requested syncs, then stop the thread."""
        try:
            while self._waiting:
                await self._waiting[self._number].wait()
        finally:
            self._thread.stop()


def _lost(failure: BaseException) -> OutcomeUnknown:
    return OutcomeUnknown(f"a sync failed, so this write may be lost: {failure}")
