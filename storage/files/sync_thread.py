"""The only thread of a node or an embedded store that blocks on the disk.

The event loop writes, which takes microseconds, but never syncs, which takes from 0.2 ms to seconds. It
numbers its writes and requests a sync here. One sync runs at a time, and writes made meanwhile share the
next: group commit without a timer. Between back-to-back syncs, the loop may write pending requests for at
most the duration of the last sync, as Linux's journal does (`jbd2_journal_stop`). A lone writer never waits
for that, and a busy node makes a fifth fewer syncs.

The loop and the thread wake each other through two pipes, because `os.write` releases the GIL first. A
queue or `call_soon_threadsafe` wakes the other thread while holding the GIL. The kernel then tends to run
the woken thread on the waker's core, where it waits for the GIL, for milliseconds on a busy machine.

A failed sync is never retried (RULES.md rule 16): a kernel may report a failed write-back only once, so a
successful retry proves nothing. Any other error that ends the thread is also reported as a failed sync.
"""

import os
from asyncio import AbstractEventLoop
from collections.abc import Callable
from functools import partial

from allsource.storage.concurrency.exiting import pause_forever, paused_at_exit
from allsource.storage.concurrency.threads import Thread, current_owner, start_thread

QUIET_ITERATIONS = 3
"""After this many loop iterations without a write, no request is in flight from a socket to the log."""

_SYNC, _STOP, _DONE = b"s", b"x", b"d"


class _Pipe:
    """Never holds more than two bytes, so a write never blocks."""

    def __init__(self) -> None:
        self.reader, self.writer = os.pipe()

    def close(self) -> None:
        os.close(self.reader)
        os.close(self.writer)


class SyncThread:
    """Runs `sync` in a dedicated thread between `start` and `stop`. Call all methods from the event
    loop."""

    def __init__(
        self,
        loop: AbstractEventLoop,
        sync: Callable[[], None],
        *,
        clock: Callable[[], int],
        done: Callable[[int, int], None],
        failed: Callable[[BaseException], None],
        is_urgent: Callable[[], bool] = lambda: False,
    ) -> None:
        """`clock` returns microseconds. After each sync, the loop calls `done(number, microseconds)`: every
        write up to that number is durable. `failed(error)` is called once, *in the thread*, which then
        exits; no later number completes, and `running_for` keeps growing. While `is_urgent` returns true, a
        sync does not wait for more writes."""
        self._loop = loop
        self._sync = sync
        self._clock = clock
        self._done = done
        self._failed = failed
        self._is_urgent = is_urgent
        self._may_order = False
        """True if the thread is running and the loop has handled every completed sync."""
        self._wanted = self._reported = 0
        self._synced = self._took_us = self._began_us = 0
        """Written by the thread alone."""
        self._thread: Thread | None = None

    def start(self) -> None:
        """Start the thread. Raises `OSError` if the process may open no more files."""
        self._orders = _Pipe()
        try:
            self._answers = _Pipe()
        except OSError:
            self._orders.close()
            raise
        self._loop.add_reader(self._answers.reader, self._on_synced)
        self._thread = start_thread(self._run, "allsource-sync", current_owner())
        self._order_next()

    def request(self, number: int) -> None:
        """Request a sync of all writes up to `number`. Numbers increase from 1. Never blocks."""
        self._wanted = number
        if self._may_order:
            self._order_next()

    def running_for(self, now: int) -> int:
        """Microseconds for which the present sync has been running; 0 if none is."""
        began = self._began_us
        return now - began if began else 0

    def stop(self) -> None:
        """Finish the requested syncs and stop the thread. The loop calls `done` for them later. Blocks for
        at most two syncs."""
        thread, self._thread, self._may_order = self._thread, None, False
        if thread is not None:
            self._loop.remove_reader(self._answers.reader)
            os.write(self._orders.writer, _STOP)
            thread.join()
            self._orders.close()
            self._answers.close()
            if self._synced > self._reported and not self._loop.is_closed():
                self._loop.call_soon(self._done, self._synced, self._took_us)

    def _order_next(self) -> None:
        self._may_order = self._wanted == self._synced
        if not self._may_order:
            os.write(self._orders.writer, _SYNC)

    def _on_synced(self) -> None:
        os.read(self._answers.reader, 1)
        self._reported = self._synced
        try:
            self._done(self._synced, self._took_us)
        finally:
            wait_us = 0 if self._is_urgent() else self._took_us
            self._gather(self._synced, QUIET_ITERATIONS, self._clock() + wait_us)

    def _gather(self, seen: int, quiet: int, until_us: int) -> None:
        """Start the next requested sync once the loop has written nothing after `seen` for `quiet` more
        iterations, or at `until_us`."""
        if self._thread is None:
            return
        quiet = quiet - 1 if self._wanted == seen else QUIET_ITERATIONS
        if self._wanted > self._synced and quiet and self._clock() < until_us:
            self._loop.call_soon(self._gather, self._wanted, quiet, until_us)
        else:
            self._order_next()

    def _pause(self) -> Callable[[], object]:
        """Let no further sync begin, because the process exits."""
        paused: list[bool] = []
        self._sync = partial(pause_forever, paused)
        return lambda: paused or not self._began_us

    # -- in the thread

    def _run(self) -> None:
        try:
            with paused_at_exit(self._pause):
                while os.read(self._orders.reader, 1) == _SYNC:
                    self._sync_once()
                    os.write(self._answers.writer, _DONE)
                if self._wanted > self._synced:
                    self._sync_once()
        except BaseException as error:  # after any error, the data may not be on disk
            self._began_us = self._began_us or 1
            self._failed(error)

    def _sync_once(self) -> None:
        number = self._wanted  # read it first: this sync may miss later writes
        began = self._began_us = self._clock()
        self._sync()
        self._synced, self._took_us, self._began_us = number, self._clock() - began, 0
