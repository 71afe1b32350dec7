"""Fetches log records in threads, side by side.

Of rocksdict's reads, only `get` with a list of keys releases the GIL while it waits for the disk. The
threads decide nothing: a record that is missing or unreadable is left to the event loop, which reads it
again and reports the error.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from queue import SimpleQueue
from threading import Lock, Thread

from allsource.storage.rocksdb import keys
from allsource.storage.rocksdb.database import Database

THREADS = 16
THREADS_PER_FETCH = 8
"""A fetch that is stuck leaves threads to the others."""
_RUN_BYTES = 32 << 10
"""A thread takes about this much in a turn, so that the threads read different blocks of a range."""
_KEYS_AT_ONCE = 4
"""After each `get`, a thread competes with the loop for the GIL. But any record can have megabytes."""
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
        for at in range(0, len(run), _KEYS_AT_ONCE):
            some = run[at : at + _KEYS_AT_ONCE]
            records = _read(database, [keys.entry_key(self.partition, index) for index in some])
            size = sum(map(len, records)) + _KEY_BYTES * len(some)
            length = max(1, _RUN_BYTES * len(some) // size)
            with self._lock:
                self.records.update(zip(some, records, strict=True))
                self._bytes_left -= size
                self._run_length = length if isinstance(run, range) else min(length, _KEYS_AT_ONCE)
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


def _read(database: Database, wanted: list[bytes]) -> list[bytes]:
    try:
        records = [cached_record(database, key) for key in wanted]
        if None in records:
            records = database.events.get([*wanted]) or records
    except Exception:
        return [b""] * len(wanted)
    return [record or b"" for record in records]


class FetchThreads:
    """The threads of one database, which serve the fetches round-robin. They start on first use."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._turns: SimpleQueue[Fetch | None] = SimpleQueue()
        self._threads: list[Thread] = []
        self._is_closed = False
        self._starting = Lock()

    def start(self, fetch: Fetch) -> bool:
        """Begin a fetch. Returns False if there is no thread for it."""
        if not self._threads:
            self._add_thread()
        if not self._threads:
            return False
        for _ in range(fetch.threads):
            self._turns.put(fetch)
        return True

    def _add_thread(self) -> None:
        with self._starting, suppress(RuntimeError):  # the process may start no more threads
            if not self._is_closed and len(self._threads) < THREADS:
                thread = Thread(target=self._serve, name="allsource-fetch", daemon=True)
                thread.start()
                self._threads.append(thread)

    def _serve(self) -> None:
        self._add_thread()  # starting a thread waits until it runs, so the loop starts only the first
        while (fetch := self._turns.get()) is not None:
            if not self._is_closed and fetch.read_some(self._database):
                self._turns.put(fetch)
            else:
                fetch.leave()
            del fetch  # an idle thread must not hold records

    def close(self) -> None:
        """Wait for the reads in progress, which need the database, and end all fetches."""
        with self._starting:
            self._is_closed = True
        for _ in self._threads:
            self._turns.put(None)
        while self._threads:
            self._threads.pop().join()
        while not self._turns.empty():
            if (fetch := self._turns.get()) is not None:
                fetch.leave()
