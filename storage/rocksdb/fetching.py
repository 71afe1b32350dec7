"""Fetches log records in threads, side by side.

Of rocksdict's reads, only `get` with a list of keys releases the GIL while it waits for the disk. The
threads decide nothing: a record that is missing or unreadable is left to the event loop, which reads it
again and reports the error.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from queue import SimpleQueue
from threading import Lock, Thread

from allsource.storage.rocksdb import keys
from allsource.storage.rocksdb.database import Database

THREADS = 16
THREADS_PER_FETCH = 12
"""A fetch that is stuck leaves threads to the others."""
_RUN_BYTES = 8 << 10
"""A thread takes about this much of consecutive records, so that the threads read different blocks."""
_KEY_BYTES = 128
"""What a lookup counts towards the size of a fetch, besides its record."""


def cached_record(database: Database, key: bytes) -> bytes | None:
    """The record if RocksDB has it in memory, empty if there seems to be none, or else None."""
    may_exist, record = database.events.key_may_exist(key, True)  # type: ignore[misc]
    # The value is empty if a block of a table's index is not cached.
    return (record or None) if may_exist else b""


class Fetch:
    """The records at `indexes`, as far as they fit into about `bytes_max`, and at least the first."""

    def __init__(self, partition: int, indexes: Sequence[int], bytes_max: int) -> None:
        self.partition = partition
        self.records: dict[int, bytes] = {}
        """By index; empty if it could not be read. It belongs to the threads until `is_done`."""
        self.threads = min(len(indexes), THREADS_PER_FETCH)
        """How many threads have not finished."""
        self._indexes = indexes
        self._bytes_left = bytes_max
        self._taken, self._run_length = 0, 1
        self._callbacks: list[Callable[[], object]] = []
        self._lock = Lock()

    @property
    def is_done(self) -> bool:
        return not self.threads

    def when_done(self, callback: Callable[[], object]) -> None:
        """Call `callback` at once, or in the last thread."""
        with self._lock:
            if self.threads:
                self._callbacks.append(callback)
                return
        callback()

    def read_some(self, database: Database) -> bool:
        """Read the next few records. Returns whether more are left."""
        with self._lock:
            run = self._indexes[self._taken : self._taken + self._run_length] if self._has_more() else ()
            self._taken += len(run)
        for index in run:
            record = self.records[index] = _read(database, keys.entry_key(self.partition, index))
            size = len(record) + _KEY_BYTES
            with self._lock:
                self._bytes_left -= size
                if isinstance(run, range):
                    self._run_length = max(1, _RUN_BYTES // size)
                if self._bytes_left <= 0:
                    break
        return self._has_more()

    def _has_more(self) -> bool:
        return self._taken < len(self._indexes) and self._bytes_left > 0

    def leave(self) -> None:
        """Note that one of the threads has finished."""
        with self._lock:
            self.threads -= 1
            if self.threads:
                return
        while self._callbacks:
            with suppress(RuntimeError):  # the loop is closed, so nobody waits
                self._callbacks.pop()()


def _read(database: Database, key: bytes) -> bytes:
    try:
        if (record := cached_record(database, key)) is None:
            [record] = database.events.get([key]) or [None]
    except Exception:
        return b""
    return record or b""


class FetchThreads:
    """The threads of one database, which serve the fetches round-robin. They start on first use."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._turns: SimpleQueue[Fetch | None] = SimpleQueue()
        self._threads: list[Thread] = []
        self._is_closed = False

    def start(self, fetch: Fetch) -> bool:
        """Begin a fetch. Returns False if there is no thread for it."""
        with suppress(RuntimeError):  # the process may start no more threads
            for _ in range(0 if self._is_closed else min(fetch.threads, THREADS - len(self._threads))):
                thread = Thread(target=self._serve, name="allsource-fetch", daemon=True)
                thread.start()
                self._threads.append(thread)
        if not self._threads:
            return False
        for _ in range(fetch.threads):
            self._turns.put(fetch)
        return True

    def _serve(self) -> None:
        while (fetch := self._turns.get()) is not None:
            if not self._is_closed and fetch.read_some(self._database):
                self._turns.put(fetch)
            else:
                fetch.leave()
            del fetch  # an idle thread must not hold records

    def close(self) -> None:
        """Wait for the reads in progress, which need the database, and end all fetches."""
        self._is_closed = True
        for _ in self._threads:
            self._turns.put(None)
        while self._threads:
            self._threads.pop().join()
        while not self._turns.empty():
            if (fetch := self._turns.get()) is not None:
                fetch.leave()
