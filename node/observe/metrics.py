"""Counters and histograms that are cheap enough for every request and exact with any number of threads.

A shared `x += 1` loses counts in a race, and a lock for each record is too slow. Instead each thread writes
to its own *cell*, found through `threading.local`, and readers sum the cells. Only readers and a thread's
first record take a lock. When a new thread registers, the cells of finished threads are merged into one.

A read sees every record that finished before the read began, and may or may not see concurrent ones.

On free-threaded Python this should also hold, but is untested. Readers copy first, and each cell changes
only by single-item operations of its own thread (`d[key] = n`, `counts[i] += 1`). The library reference
("Thread Safety Guarantees") promises that storing one item is safe and that `copy` appears atomic.

`reset` cannot zero other threads' cells without a race. It installs a new, empty set of cells in one
assignment, so each record counts exactly once: before or after the reset.

A counter has a name and an optional label. The daemon uses the names below; others are exported too.
"""

import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from allsource.node.observe.histogram import Histogram

# Counters
EVENTS = "events"
"""Events in the committed appends that this node acknowledged."""
APPENDS = "appends"
MARK_MOVES = "mark_moves"
"""Writes without events, such as the checkpoints of consumer groups. They are not appends."""
DUPLICATES = "duplicates"
"""Retries of an append that was already committed."""
BYTES = "bytes"
"""Bytes of the log records of committed appends."""
CONFLICTS = "conflicts"
"""Appends whose expected version did not match."""
REJECTIONS = "rejections"
"""Rejected requests; the label is the error code."""
LIMITED = "limited"
"""Rejections by per-user limits; the label names the limit."""
UNKNOWN_OUTCOMES = "unknown_outcomes"
FORWARDS = "forwards"
"""Requests forwarded to another node."""
DELETED_PASSED = "subscription_deleted_events"
"""Deleted events that the subscriptions served by this node passed over."""
ERRORS = "errors"
HEARTBEATS = "heartbeats"
"""Label `sent` or `received`."""
SUSPICIONS = "suspicions"
"""Peers that this node marked as failing; label `suspect` or `down`."""
LEADERSHIP_CHANGES = "leadership_changes"
"""Label `gained` or `lost`."""
HTTP_ANSWERS = "http_answers"
HTTP_BATCHED_APPENDS = "http_batched_appends"
"""Label: the status."""

# Histograms
QUERY = "query"
"""A read, from request to response."""
COMMIT = "commit"
"""An append, from the queue to the commit."""
FSYNC = "fsync"
"""One sync of the storage."""

Key = tuple[str, str]
"""A counter's name and label; the label is empty if it has none."""

_EVENTS: Key = (EVENTS, "")


class _Cell:
    """What one thread recorded. Only that thread writes to it."""

    __slots__ = ("counters", "histograms", "thread")

    def __init__(self) -> None:
        self.thread = threading.current_thread()
        self.counters: dict[Key, int] = {}
        self.histograms: dict[str, Histogram] = {}

    def add(self, other: _Cell) -> None:
        for key, n in other.counters.copy().items():
            self.counters[key] = self.counters.get(key, 0) + n
        for name, histogram in other.histograms.copy().items():
            self.histograms.setdefault(name, Histogram()).add(histogram)


class _Cells:
    """All cells since the start or the last reset."""

    def __init__(self, started: float) -> None:
        self.started = started
        self.local = threading.local()
        self._lock = threading.Lock()
        self._live: list[_Cell] = []
        self._finished = _Cell()

    def join(self) -> _Cell:
        """Create the calling thread's cell, and merge the cells of finished threads."""
        cell = self.local.cell = _Cell()
        with self._lock:
            live = [cell]
            for other in self._live:
                # Ask only once: a thread that ends between two checks would be in neither group.
                if other.thread.is_alive():
                    live.append(other)
                else:
                    self._finished.add(other)
            self._live = live
        return cell

    def total(self) -> _Cell:
        """The sum of all cells, in a cell of its own."""
        total = _Cell()
        with self._lock:
            total.add(self._finished)
            for cell in self._live:
                total.add(cell)
        return total


@dataclass(frozen=True, slots=True)
class MetricsSnapshot:
    """All metrics at one moment. Times are in seconds, or None if nothing was recorded."""

    events_ingested: int
    queries: int
    errors: int
    throughput_per_sec: float
    avg_query_latency: float | None
    min_query_latency: float | None
    max_query_latency: float | None
    uptime: float
    counters: Mapping[Key, int]
    histograms: Mapping[str, Histogram]


class LockFreeMetrics:
    """Counters and histograms with one cell per thread. `clock` returns monotonic seconds."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._created = clock()
        self._cells = _Cells(self._created)

    # -- record

    def count(self, name: str, n: int = 1, label: str = "") -> None:
        """Add to a counter."""
        try:
            counters: dict[Key, int] = self._cells.local.cell.counters
        except AttributeError:
            counters = self._cells.join().counters
        key = (name, label)
        counters[key] = counters.get(key, 0) + n

    def observe(self, name: str, seconds: float) -> None:
        """Record a duration."""
        try:
            histograms: dict[str, Histogram] = self._cells.local.cell.histograms
        except AttributeError:
            histograms = self._cells.join().histograms
        histogram = histograms.get(name)
        if histogram is None:
            histogram = histograms[name] = Histogram()
        histogram.record(seconds)

    def record_ingest(self) -> None:
        """One event was ingested."""
        self.record_ingest_batch(1)

    def record_ingest_batch(self, n: int) -> None:
        """`n` events were ingested."""
        try:
            counters: dict[Key, int] = self._cells.local.cell.counters
        except AttributeError:
            counters = self._cells.join().counters
        counters[_EVENTS] = counters.get(_EVENTS, 0) + n

    def record_query(self, duration: float) -> None:
        """A query was answered; it took `duration` seconds."""
        self.observe(QUERY, duration)

    def record_error(self) -> None:
        """Count an unexpected internal error."""
        self.count(ERRORS)

    # -- read

    def counter(self, name: str, label: str = "") -> int:
        """A counter's value since the last reset; 0 if it was never used."""
        return self._cells.total().counters.get((name, label), 0)

    def histogram(self, name: str) -> Histogram:
        """A copy of what was observed under a name since the last reset; perhaps empty."""
        return self._cells.total().histograms.get(name) or Histogram()

    def throughput_per_sec(self) -> float:
        """Events ingested per second since the start or the last reset."""
        return self.snapshot().throughput_per_sec

    def avg_query_latency(self) -> float | None:
        """The mean of all queries, seconds; None if there was none."""
        return self.histogram(QUERY).mean

    def min_query_latency(self) -> float | None:
        """The fastest query, seconds; None if there was none."""
        return self.histogram(QUERY).min

    def max_query_latency(self) -> float | None:
        """The slowest query, seconds; None if there was none."""
        return self.histogram(QUERY).max

    def uptime(self) -> float:
        """Seconds since these metrics were made; a reset does not change it."""
        return self._clock() - self._created

    def reset(self) -> None:
        """Forget all that was recorded; throughput counts from now."""
        self._cells = _Cells(self._clock())

    def snapshot(self) -> MetricsSnapshot:
        """All metrics at once."""
        cells = self._cells
        total, now = cells.total(), self._clock()
        events, queries = total.counters.get(_EVENTS, 0), total.histograms.get(QUERY) or Histogram()
        elapsed = now - cells.started
        return MetricsSnapshot(
            events_ingested=events,
            queries=queries.count,
            errors=total.counters.get((ERRORS, ""), 0),
            throughput_per_sec=events / elapsed if elapsed > 0 else 0.0,
            avg_query_latency=queries.mean,
            min_query_latency=queries.min,
            max_query_latency=queries.max,
            uptime=now - self._created,
            counters=total.counters,
            histograms=total.histograms,
        )
