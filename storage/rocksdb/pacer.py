"""Decides when RocksDB's readers are interrupted, and what threads fetch for them (`storage.pacing`).

A first attempt reads as it would without a pacer, and only watches the clock. So nothing is repeated while
memory or the operating system's cache serves the reads. On a fast disk, threads save less time than a
repetition costs, so only a long first attempt is interrupted.

A repeated attempt leaves the records that are not in memory to threads, and keeps them in its progress,
because RocksDB does not cache blobs. The threads read ahead, the further the more the reader has used, so
there are few attempts. A seek holds the GIL, so the indexes are read on the loop, a few lookups in each
attempt. The next attempt finds their blocks in the block cache.
"""

import resource
from collections import defaultdict, deque
from collections.abc import Callable, Hashable, Sequence
from time import monotonic, thread_time
from typing import Any
from weakref import WeakSet

from allsource.storage.model.log import StreamSlice, TagSlice
from allsource.storage.pacing import Interrupted, Pacer, Progress
from allsource.storage.rocksdb import keys
from allsource.storage.rocksdb.database import Database
from allsource.storage.rocksdb.fetching import Fetch, FetchThreads, cached_record

WAIT_S = 0.001
WAIT_S_MAX = 0.005
"""Within these limits, an attempt may wait for as long as it has computed, since that work is repeated."""
_STRAY_WAITS_S = 0.025
"""The limit of a first attempt that waits only now and then, as it does for the GIL on a busy machine."""
_FAST_READ_S = 0.00025
"""A disk is fast if the average wait is shorter."""
_FAST_WAITS_S = 0.04
"""The limit of a request's first attempt there. A page may compute for as long (`runs.WORK_BYTES_MAX`)."""
_FETCH_BYTES_MIN = 256 << 10
_FETCH_BYTES_MAX = 4 << 20
_ROWS_AHEAD_MAX = 512
"""About five blocks of an index, which the loop reads."""
_LOOKUPS_NOTED = 16
_THIS_THREAD = getattr(resource, "RUSAGE_THREAD", resource.RUSAGE_SELF)

type _Rows = Sequence[StreamSlice | TagSlice]


class WaitClock:
    """Measures how long this thread has been blocked. Waiting for a processor alone does not count."""

    def __init__(self) -> None:
        self.waits_in_a_row = 1
        """How many of the last readings have each found a wait. The time before the first counts as one."""
        self._waited_s = 0.0
        self._idle_s, self._blocks = self._sample()
        self._blocks_before = self._blocks

    @property
    def has_short_waits(self) -> bool:
        """Whether the waits up to the last reading were those of a fast disk."""
        return self._waited_s < _FAST_READ_S * (self._blocks - self._blocks_before)

    def waited_s(self) -> float:
        """The total since the clock was created."""
        idle_s, blocks = self._sample()
        wait_s = idle_s - self._idle_s if blocks > self._blocks else 0.0
        self._waited_s += wait_s
        self.waits_in_a_row = self.waits_in_a_row + 1 if wait_s >= WAIT_S / 2 else 0
        self._idle_s, self._blocks = idle_s, blocks
        return self._waited_s

    @staticmethod
    def _sample() -> tuple[float, int]:
        return monotonic() - thread_time(), resource.getrusage(_THIS_THREAD).ru_nvcsw


class _Progress:
    """See `pacing.Progress`. Invariant: `records` equal what the database holds."""

    def __init__(self) -> None:
        self.records: defaultdict[int, dict[int, bytes]] = defaultdict(dict)
        """By partition and index; empty if a thread could not read it."""
        self.lookups: set[Hashable] = set()
        """What earlier attempts have looked up on the loop. These lookups are not interrupted again."""
        self.recalled: defaultdict[int, dict[Hashable, Any]] = defaultdict(dict)
        """By partition and key, the results of `recall`."""
        self.fetch: Fetch | None = None
        self._changes: list[tuple[int, int, int]] = []
        """The arguments of `forget` since the fetch began."""

    @property
    def is_ready(self) -> bool:
        return self.fetch is None or self.fetch.is_done

    def when_ready(self, callback: Callable[[], object]) -> None:
        if self.fetch is None:
            callback()
        else:
            self.fetch.when_done(callback)

    def collect(self) -> None:
        """Take over what the threads have fetched, except the records that have changed meanwhile."""
        fetch, self.fetch = self.fetch, None
        if fetch is not None and fetch.is_done:
            self.records[fetch.partition].update(fetch.records)
        while self._changes:
            self.forget(*self._changes.pop())

    def forget(self, partition: int, first: int, last: int) -> None:
        if last == keys.INDEX_MAX:
            self.recalled.pop(partition, None)
        if self.fetch is not None and self.fetch.partition == partition:
            self._changes.append((partition, first, last))
        elif records := self.records.get(partition):
            for index in [index for index in records if first <= index <= last]:
                del records[index]


class RocksPacer(Pacer):
    """The pacer of one database. Its storage calls `admit` or `record` for each lookup."""

    def __init__(self, database: Database) -> None:
        self.is_on = False
        """Whether an attempt is running."""
        self.progress: _Progress | None = None
        """Set while that attempt is a repeated one."""
        self._database = database
        self._threads = FetchThreads(database)
        self._unfinished: WeakSet[_Progress] = WeakSet()
        self._uses_threads = self._has_advanced = False
        self._is_disk_fast = self._are_threads_idle = False
        self._began = self._measure_at = self._grace_s = 0.0
        self._waits = WaitClock()
        self._clock: WaitClock | None = None
        self._noted: deque[tuple[_Rows, Callable[[int], _Rows]]] = deque(maxlen=_LOOKUPS_NOTED)

    def begin(
        self, progress: Progress | None = None, uses_threads: bool = True, grace_s: float = 0.0
    ) -> None:
        self.is_on = True
        self._measure_at, self._grace_s = 0.0, grace_s
        if progress is not None:
            assert isinstance(progress, _Progress)
            progress.collect()
            self.progress, self._uses_threads, self._has_advanced = progress, uses_threads, False
            self._began = monotonic()
            self._measure_at = self._began + grace_s
            self._clock = WaitClock()

    def end(self) -> None:
        self.is_on = False
        if self.progress is not None:
            self.progress = None
            self._noted.clear()

    def recall[T](self, partition: int, key: Hashable, value: T) -> T:
        if self.progress is not None:
            value = self.progress.recalled[partition].setdefault(key, value)
        return value

    @property
    def has_grace(self) -> bool:
        """Whether an attempt with a `grace_s` is running."""
        return self.is_on and self._grace_s > 0

    def waited_s(self) -> float:
        return self._waits.waited_s()

    def is_overdue(self) -> bool:
        """Whether an attempt is running, and has waited long enough. Measuring that takes system calls, so
        a first attempt is measured only from its second millisecond on."""
        if not self.is_on or (now := monotonic()) < self._measure_at:
            return False
        if not self._measure_at:
            self._began, self._clock = now, None
        elif self._clock is None:
            self._are_threads_idle = all(progress.is_ready for progress in self._unfinished)
            self._clock = WaitClock()
        elif self._has_waited_enough(self._clock, now):
            return True
        self._measure_at = max(now + WAIT_S, self._began + self._grace_s)
        return False

    def _has_waited_enough(self, clock: WaitClock, now: float) -> bool:
        waited_s = clock.waited_s()
        if self.progress is None and not self._grace_s and waited_s > 0:
            if self._are_threads_idle:  # waits for the GIL are short too
                self._is_disk_fast = clock.has_short_waits
            if self._is_disk_fast and clock.has_short_waits:
                return waited_s >= _FAST_WAITS_S
        if self.progress is None and clock.waits_in_a_row < 2:
            return waited_s >= _STRAY_WAITS_S
        return waited_s >= min(max(WAIT_S, (now - self._began) / 2), WAIT_S_MAX)

    def admit(self, lookup: Hashable) -> None:
        """Call this before a lookup on the loop, with a value that identifies it. Raises `Interrupted`."""
        progress = self.progress
        if progress is None:
            if self.is_on and monotonic() >= self._measure_at and self.is_overdue():
                progress = _Progress()
                self._unfinished.add(progress)
                raise Interrupted(progress)
        elif lookup not in progress.lookups:
            if not self._has_advanced:  # the repeated part must not use up the attempt's time
                self._clock, self._has_advanced = WaitClock(), True
            elif self.is_overdue():
                raise Interrupted(progress)
            progress.lookups.add(lookup)

    def note_rows(self, rows: _Rows, look_up: Callable[[int], _Rows]) -> None:
        """Note index rows whose entries a repeated attempt may read next. `look_up` repeats the lookup for
        another number of rows."""
        self._noted.appendleft((rows, look_up))

    def record(self, partition: int, index: int, among: Sequence[int] = (), size: int = 0) -> bytes | None:
        """Look up one record. The reader goes on to those that follow it in `among`, for `size` bytes if
        that is known. Raises `Interrupted`."""
        key, progress = keys.entry_key(partition, index), self.progress
        record: bytes | None
        if progress is None:
            if self.is_on and monotonic() >= self._measure_at:
                self.admit(key)
            record = self._database.events.get(key)
            return record
        held = progress.records[partition]
        if (record := held.get(index)) is None:
            record = cached_record(self._database, key)
        if record is None and self._uses_threads:
            self._fetch(progress, partition, among[among.index(index) :] if among else [index], size)
        if not record:
            self.admit(key)
            record = self._database.events.get(key)
        held[index] = record or b""
        return record

    def _fetch(self, progress: _Progress, partition: int, wanted: Sequence[int], size: int) -> None:
        """Interrupt the attempt for a fetch, unless there is nothing to read side by side."""
        held = progress.records[partition]
        indexes = self._with_read_ahead(wanted, len(held))
        if not isinstance(indexes, range):
            indexes = [index for index in dict.fromkeys(indexes) if index not in held]
        if len(indexes) == 1:
            return
        size = min(max(size, sum(map(len, held.values())), _FETCH_BYTES_MIN), _FETCH_BYTES_MAX)
        if self._threads.start(fetch := Fetch(partition, indexes, size)):
            progress.fetch = fetch
            raise Interrupted(progress)

    def _with_read_ahead(self, wanted: Sequence[int], used: int) -> Sequence[int]:
        """`wanted`, and what a reader that has `used` so many records is likely to want afterwards."""
        first, last = wanted[0], wanted[-1]
        if isinstance(wanted, range):
            return range(first, last + 1 + used)
        for rows, look_up in self._noted:
            if any(row.index == last for row in rows):
                ahead = [row.index for row in look_up(len(rows) + min(used // 2, _ROWS_AHEAD_MAX))]
                return [*wanted, *ahead[ahead.index(last) :]]
        if first - last == len(wanted) - 1 > 0:  # a backward scan
            return range(first, max(0, last - 1 - used), -1)
        return wanted

    def forget(self, partition: int, first: int = 0, last: int = keys.INDEX_MAX) -> None:
        """Discard every reader's copies of these records, which were replaced or removed."""
        for progress in self._unfinished:
            progress.forget(partition, first, last)

    def close(self) -> None:
        """Call this before the database closes."""
        self._threads.close()
        for progress in self._unfinished:
            progress.collect()
            progress.records.clear()
