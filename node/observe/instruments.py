"""The calls through which the request paths record metrics.

This thin layer over `LockFreeMetrics` keeps metric names out of the write and read paths, and defines in
one place what each outcome counts.
"""

from allsource.node.observe import metrics as names
from allsource.node.observe.histogram import Histogram
from allsource.node.observe.metrics import LockFreeMetrics, MetricsSnapshot
from allsource.storage.model.errors import (
    AllsourceError,
    ConditionFailed,
    MarkRefused,
    OutcomeUnknown,
    WrongExpectedTag,
    WrongExpectedVersion,
)


class Instruments:
    """Records the node's metrics. Times are in microseconds."""

    def __init__(self, metrics: LockFreeMetrics) -> None:
        self._metrics = metrics
        self.system_reads = Histogram()
        """The part of the read latencies that is the cluster's bookkeeping, not the users' traffic."""

    def snapshot(self) -> MetricsSnapshot:
        """Everything recorded so far."""
        return self._metrics.snapshot()

    def append_waited(self, took_us: int) -> None:
        """Record the time from an append's arrival to its commit."""
        self._metrics.observe(names.COMMIT, took_us * 1e-6)

    def appended(self, appends: int, events: int, size: int) -> None:
        """Count the appends that one advance of a commit index confirmed. `size` is their records'
        bytes."""
        metrics = self._metrics
        metrics.record_ingest_batch(events)
        metrics.count(names.APPENDS, appends)
        metrics.count(names.BYTES, size)

    def marks_moved(self) -> None:
        """Count a committed write without events."""
        self._metrics.count(names.MARK_MOVES)

    def duplicate(self) -> None:
        """Count a retry of an append that was already committed."""
        self._metrics.count(names.DUPLICATES)

    def refused(self, error: AllsourceError) -> None:
        """Count a request that ended in an error."""
        metrics = self._metrics
        if isinstance(error, OutcomeUnknown):
            metrics.count(names.UNKNOWN_OUTCOMES)
            return
        if isinstance(error, WrongExpectedVersion | WrongExpectedTag | ConditionFailed | MarkRefused):
            metrics.count(names.CONFLICTS)
        metrics.count(names.REJECTIONS, label=error.code)

    def limited(self, limit: str) -> None:
        """Count a rejection by a per-user limit."""
        self._metrics.count(names.LIMITED, label=limit)

    def http_answered(self, status: int) -> None:
        """Count an HTTP response."""
        self._metrics.count(names.HTTP_ANSWERS, label=str(status))

    def http_batched(self, status: int) -> None:
        """Count an append of an HTTP batch by the status of its outcome."""
        self._metrics.count(names.HTTP_BATCHED_APPENDS, label=str(status))

    def read_took(self, took_us: int, is_system: bool = False) -> None:
        """Record the latency of a read served by this node."""
        self._metrics.record_query(took_us * 1e-6)
        if is_system:
            self.system_reads.record(took_us * 1e-6)

    def passed_over(self, deleted: int) -> None:
        """Count the deleted events that a subscription's read passed over."""
        self._metrics.count(names.DELETED_PASSED, deleted)

    def forwarded(self) -> None:
        """Count a request forwarded to another node."""
        self._metrics.count(names.FORWARDS)

    def synced(self, took_us: int) -> None:
        """Record the duration of a storage sync."""
        self._metrics.observe(names.FSYNC, took_us * 1e-6)

    def beat_received(self) -> None:
        """Count a received heartbeat."""
        self._metrics.count(names.HEARTBEATS, label="received")

    def beats_sent(self, n: int) -> None:
        """Count sent heartbeats."""
        self._metrics.count(names.HEARTBEATS, n, "sent")

    def suspected(self, state: str) -> None:
        """Count a peer that became `suspect` or `down`."""
        self._metrics.count(names.SUSPICIONS, label=state)

    def leadership(self, change: str) -> None:
        """A partition's leadership was `gained` or `lost`."""
        self._metrics.count(names.LEADERSHIP_CHANGES, label=change)

    def failed(self) -> None:
        """Count an unexpected internal error."""
        self._metrics.record_error()
