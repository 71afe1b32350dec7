"""The one thread that may block on the disk: of a node, and of an embedded store.

The event loop writes (microseconds) and never syncs (a fifth of a millisecond on a good day, seconds on a
bad one). It numbers its writes and asks here for a sync. One is under way at a time, and what is written
meanwhile goes with the next: group commit without a timer. A sync that follows another at once first lets
the loop write what has come to it, for at most as long as the last one took. Linux's journal does the same
(`jbd2_journal_stop`). A lone writer never waits for that, and a busy node makes a fifth fewer syncs.

Loop and thread wake each other through two pipes, because `os.write` lets go of the interpreter first. A
queue or `call_soon_threadsafe` wakes the other while holding it. The kernel then tends to run the woken
thread in the waker's place, where it can only wait for the interpreter: for milliseconds on a busy machine.

A failed sync is never tried again (RULES.md rule 16): a kernel may report a failed write-back once and then
forget it, so nothing that a retry says could be believed. Whatever else ends the thread is no better, since
nothing would be durable any more: it is told as a failed sync too.
"""

from __future__ import annotations

import os
import threading
from asyncio import AbstractEventLoop
from collections.abc import Callable

QUIET_ITERATIONS = 3
"""After so many iterations of the loop without a write, nothing is on its way from a socket to the log."""

_SYNC, _STOP, _DONE = b"s", b"x", b"d"


class _Pipe:
    """Never holds more than two bytes, so a write never blocks."""

    def __init__(self) -> None:
        self.reader, self.writer = os.pipe()

    def close(self) -> None:
        os.close(self.reader)
        os.close(self.writer)


class SyncThread:
    """Runs `sync` in a thread of its own, which `start` begins and `stop` ends. All methods are for the
    thread of the loop."""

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
        """`clock` gives microseconds. After each sync the loop calls `done(number, microseconds)`: every
        write up to that number is durable. `failed(error)` is called once, *in the thread*, which ends with
        it: no later number is ever done, and `running_for` grows for ever. While `is_urgent`, no sync waits
        for more writes."""
        self._loop = loop
        self._sync = sync
        self._clock = clock
        self._done = done
        self._failed = failed
        self._is_urgent = is_urgent
        self._may_order = False
        """The thread runs, and no sync is ordered whose end the loop has not dealt with."""
        self._wanted = self._told = 0
        self._synced = self._took_us = self._began_us = 0
        """Written by the thread alone."""
        self._thread: threading.Thread | None = None

    def start(self) -> None:
        """Start the thread. Raises `OSError` if the process may open no more files."""
        self._orders = _Pipe()
        try:
            self._answers = _Pipe()
        except OSError:
            self._orders.close()
            raise
        self._loop.add_reader(self._answers.reader, self._hear_answer)
        self._thread = threading.Thread(target=self._run, name="allsource-sync", daemon=True)
        self._thread.start()
        self._order_next()

    def request(self, number: int) -> None:
        """Sync everything written up to `number`, soon. Numbers rise from 1. Never blocks."""
        self._wanted = number
        if self._may_order:
            self._order_next()

    def running_for(self, now: int) -> int:
        """Microseconds for which the present sync has been running; 0 if none is."""
        began = self._began_us
        return now - began if began else 0

    def stop(self) -> None:
        """Let the thread sync what it was asked to, and end; the loop calls `done` for that later. Blocks
        for two syncs at most."""
        thread, self._thread, self._may_order = self._thread, None, False
        if thread is not None:
            self._loop.remove_reader(self._answers.reader)
            os.write(self._orders.writer, _STOP)
            thread.join()
            self._orders.close()
            self._answers.close()
            if self._synced > self._told and not self._loop.is_closed():
                self._loop.call_soon(self._done, self._synced, self._took_us)

    def _order_next(self) -> None:
        self._may_order = self._wanted == self._synced
        if not self._may_order:
            os.write(self._orders.writer, _SYNC)

    def _hear_answer(self) -> None:
        os.read(self._answers.reader, 1)
        self._told = self._synced
        try:
            self._done(self._synced, self._took_us)
        finally:
            wait_us = 0 if self._is_urgent() else self._took_us
            self._gather(self._synced, QUIET_ITERATIONS, self._clock() + wait_us)

    def _gather(self, seen: int, timeouts: int, until_us: int) -> None:
        """Order the next sync, if one is wanted, when the loop has written nothing behind `seen` for
        `timeouts` more iterations, or at that time."""
        if self._thread is None:
            return
        timeouts = timeouts - 1 if self._wanted == seen else QUIET_ITERATIONS
        if self._wanted > self._synced and timeouts and self._clock() < until_us:
            self._loop.call_soon(self._gather, self._wanted, timeouts, until_us)
        else:
            self._order_next()

    # -- in the thread

    def _run(self) -> None:
        try:
            while os.read(self._orders.reader, 1) == _SYNC:
                self._sync_once()
                os.write(self._answers.writer, _DONE)
            if self._wanted > self._synced:
                self._sync_once()
        except BaseException as error:  # whatever it was, the data may not be on the disk
            self._began_us = self._began_us or 1
            self._failed(error)

    def _sync_once(self) -> None:
        number = self._wanted  # first: what is written from now on may be missed by this sync
        began = self._began_us = self._clock()
        self._sync()
        self._synced, self._took_us, self._began_us = number, self._clock() - began, 0
