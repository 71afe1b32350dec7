"""Group commit: an awaitable wrapper around `SyncThread`, so that concurrent writers share one fsync.

Each write requests a sync, and those that arrive during a sync share the next one. Two kinds of sync run
on the event loop instead, because waking the thread and being woken by it would cost more than they do:

- An instant one (in memory, or with durability "os"). No thread is started then.
- That of a lone caller, on a loop that has no other task, timer or socket. Only work that another thread
  hands to the loop could wait for such a sync. So the caller must have been alone for several syncs in a
  row, and each of them must have been quick.
"""

import asyncio
from contextlib import suppress
from time import monotonic_ns

from allsource.storage.concurrency.event_loop import has_other_work
from allsource.storage.files.sync_thread import SyncThread
from allsource.storage.interface import Storage
from allsource.storage.model.errors import InvalidRequest, OutcomeUnknown

LONE_SYNCS_MIN = 16
"""How many quick syncs in a row must have served one append each before a sync runs on the loop."""
QUICK_US = 5_000


class GroupSync:
    """Batches sync requests. It is bound to the event loop that creates it, and must be closed."""

    def __init__(self, storage: Storage) -> None:
        self._loop = asyncio.get_running_loop()
        self._storage = storage
        self.is_instant = storage.sync_is_short
        self._number = 0
        """The sequence number of the newest request to the thread."""
        self._waiting: dict[int, asyncio.Event] = {}
        """The event of each write that is not yet durable, by sequence number."""
        self._lone_syncs = 0
        self.failure: BaseException | None = None
        """The sync that failed, if any: nothing may be written after it (RULES.md rule 16)."""
        self._thread = SyncThread(
            self._loop, storage.sync, clock=_now_us, done=self._done, failed=self._failed
        )
        if not self.is_instant:
            self._thread.start()

    def check_loop(self) -> None:
        """Raise `InvalidRequest` if the running loop would never hear that a sync has completed."""
        if not self.is_instant and self._loop is not asyncio.get_running_loop():
            raise InvalidRequest(
                "this repository was opened in another event loop; open one in each loop, or use"
                " BlockingRepository"
            )

    def may_block(self) -> bool:
        """Whether the calling task can sync on the loop without holding anything up."""
        if self._lone_syncs < LONE_SYNCS_MIN:
            return False
        if self._waiting or has_other_work(self._loop):
            self._lone_syncs = 0  # this also makes the test rare on a loop with thousands of tasks
        return self._lone_syncs > 0

    def sync_instantly(self) -> None:
        """Sync a storage whose sync `is_instant`, or set `failure`."""
        try:
            self._storage.sync()
        except Exception as error:
            self.failure = error
        except BaseException:  # as in `_sync_on_loop`
            self.sync_instantly()
            raise

    def request(self, done: asyncio.Event, appends: int = 1, *, blocks: bool = False) -> None:
        """Set `done` when a write of this many appends is durable, or `failure` is set. `blocks` is the
        result of `may_block`. It is not for an instant sync."""
        if self.failure is not None:
            done.set()
        elif blocks:
            self._sync_on_loop(done)
        else:
            if appends > 1 or self._waiting:
                self._lone_syncs = -1  # `_done` counts this one
            self._number += 1
            self._waiting[self._number] = done
            self._thread.request(self._number)

    async def durable(self) -> None:
        """Return when all requested syncs have completed. Raises like `check`."""
        if self._waiting:
            self.check_loop()
            await self._waiting[self._number].wait()
        self.check()

    def check(self) -> None:
        """Raise `OutcomeUnknown` if a sync has failed: what was written may or may not survive."""
        if self.failure is not None:
            raise OutcomeUnknown(
                f"a sync failed, so this write may be lost: {self.failure}"
            ) from self.failure

    def _sync_on_loop(self, done: asyncio.Event) -> None:
        began_us = _now_us()
        try:
            self._storage.sync()
        except Exception as error:
            self.failure = error
        except BaseException:  # Ctrl-C is not a failure of the disk, but the write still needs its sync
            self.request(done)
            raise
        done.set()
        if _now_us() - began_us > QUICK_US:
            self._lone_syncs = 0

    def _done(self, number: int, took_us: int) -> None:
        self._lone_syncs = self._lone_syncs + 1 if took_us <= QUICK_US else 0
        for write in [write for write in self._waiting if write <= number]:
            self._waiting.pop(write).set()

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


def _now_us() -> int:
    return monotonic_ns() // 1000
