"""Finds timers in a partition's log, by the marks that `model.timer_records` describes.

Nothing is loaded at a start or after a failover. The index of marks already sorts the streams by the time
at which they are due, and a `TimerQueue` only remembers how far that order has gone stale.
"""

from __future__ import annotations

from typing import NamedTuple

from allsource.storage.interface import INDEX_MAX, Storage
from allsource.storage.model.entry import Entry, Place
from allsource.storage.model.errors import Corrupt, Overloaded
from allsource.storage.model.scavenge import progress_of
from allsource.storage.model.timed_append import DueStream
from allsource.storage.model.timer_records import (
    COUNT_MARK,
    FROM_MARK,
    NOWHERE,
    QUEUE_MARKS,
    STREAM_MARKS,
    StreamTimers,
    queue_at,
    queued_at,
    stream_mark,
    stream_mark_of,
    timers_in,
)

NEVER = INDEX_MAX
STALE_MAX = 256
"""After this many stale marks, the start of the queue is worth storing."""
_MARKS_AT_ONCE = 64
_PAGE_MARKS = 256
_PAGE_BYTES = 256 << 10


def timers_at(
    log: Storage, partition: int, stream: str, bound: int = INDEX_MAX
) -> tuple[StreamTimers, Place]:
    """`timer_records.TimerLog.timers` as of log index `bound`. Raises `Corrupt`."""
    name = stream_mark(stream)
    mark = log.mark(partition, name, index_max=bound) if log.has_labels else None
    if mark is None:
        return StreamTimers(stream), NOWHERE
    (entry,) = log.entries_at(partition, [mark.index])
    return timers_in(_record(entry, mark.ordinal, name)), Place(mark.index, mark.ordinal)


def _record(entry: Entry, ordinal: int, name: str) -> bytes:
    for record in entry.appends[ordinal].timers:
        if record.mark == name:
            return record.content
    raise Corrupt(
        f"log record {entry.partition}/{entry.index} lacks the timer record of the mark {name}",
        partition=entry.partition,
    )


def bound_of_position(log: Storage, partition: int, position: int, bound: int) -> int:
    """The last log index, up to `bound`, at which the partition ended with this position, or else the
    index of the entry that holds the position. Raises `Overloaded` if scavenging may have removed timer
    records of that time."""
    following = log.index_of_position(partition, position + 1)
    if following is not None:
        (entry,) = log.entries_at(partition, [following])
        bound = min(bound, entry.index if entry.first_position <= position else entry.first_index - 1)
    if progress_of(log, partition).timers > bound:
        raise Overloaded(
            f"partition {partition} was scavenged after position {position}, so its timers of that time are"
            " unknown; try again",
            partition=partition,
        )
    return bound


def pending_count(log: Storage, partition: int, bound: int) -> int:
    """How many timers of the partition are pending as of log index `bound`."""
    mark = log.mark(partition, COUNT_MARK, index_max=bound) if log.has_labels else None
    return 0 if mark is None else mark.position


def timer_page(
    log: Storage, partition: int, bound: int, after: str = "", *, by_time: bool = False
) -> tuple[list[StreamTimers], str]:
    """Some streams that have pending timers as of log index `bound`, and the `after` of the next page,
    which is empty at the end. Raises `Corrupt`.

    A stream keeps its place in the order of the pages, unless that is `by_time`, the order of the queue.
    """
    if not log.has_labels:
        return [], ""
    prefix = QUEUE_MARKS if by_time else STREAM_MARKS
    start = _queue_start(log, partition, bound) if by_time else prefix
    names = log.mark_names(partition, prefix, max(start, prefix + after), _PAGE_MARKS)
    streams, size, entries = [], 0, _LastEntry(log, partition)
    for name in names:
        if (found := entries.pending(name, bound)) is not None:
            streams.append(timers_in(found[0]))
            size += len(found[0])
            if size >= _PAGE_BYTES:
                return streams, name.removeprefix(prefix)
    return streams, names[-1].removeprefix(prefix) if len(names) == _PAGE_MARKS else ""


def _queue_start(log: Storage, partition: int, bound: int) -> str:
    mark = log.mark(partition, FROM_MARK, index_max=bound)
    return queue_at(0 if mark is None else mark.position)


class _LastEntry:
    """Looks up records. Streams that are due together were often set together, in one entry."""

    def __init__(self, log: Storage, partition: int) -> None:
        self._log, self._partition = log, partition
        self._entry: Entry | None = None

    def pending(self, name: str, bound: int) -> tuple[bytes, int] | None:
        """The record of a stream's or the queue's mark, and its timestamp. None if the mark is stale, or no
        timer is pending."""
        own = stream_mark_of(name)
        mark = self._log.mark(self._partition, own, index_max=bound)
        if mark is None or not mark.position or (name != own and mark.position != queued_at(name)):
            return None
        if self._entry is None or self._entry.index != mark.index:
            (self._entry,) = self._log.entries_at(self._partition, [mark.index])
        return _record(self._entry, mark.ordinal, own), self._entry.timestamp_us


class QueuePage(NamedTuple):
    """Some of the streams that are due."""

    due: list[DueStream]
    next_after: str
    """The `after` of the next page; empty if no more are due."""
    next_us: int = NEVER
    """On the last page, the next time in the queue."""


class TimerQueue:
    """Reads the streams that are due from one replica's log. A leader needs a new one, because a follower's
    log can lack a mark whose successor has not arrived yet."""

    def __init__(self, log: Storage, partition: int) -> None:
        self._log = log
        self._partition = partition
        self._after = ""
        """The marks up to this name are stale as of `_bound`."""
        self._bound = 0
        self._bound_us = 0
        """The timestamp at `_bound`. Later entries queue nothing before it."""
        self._stored = ""
        self._stale_count = 0

    def page(self, bound: int, now_us: int, after: str = "") -> QueuePage:
        """One short step through the streams that are due at `now_us`, as of the committed log index
        `bound`. Raises `Corrupt`."""
        log, partition = self._log, self._partition
        if bound != self._bound:
            self._stored = _queue_start(log, partition, bound)
            self._after = max(self._stored, min(self._after, queue_at(self._bound_us)))
            self._bound, self._bound_us = bound, log.entries_at(partition, [bound])[0].timestamp_us
        is_at_start = after <= self._after
        names = log.mark_names(partition, QUEUE_MARKS, max(after, self._after), _MARKS_AT_ONCE)
        due: list[DueStream] = []
        entries = _LastEntry(log, partition)
        for name in names:
            if (time_us := queued_at(name)) > now_us:
                return QueuePage(due, "", time_us)
            if (found := entries.pending(name, bound)) is not None:
                due.append(DueStream(timers_in(found[0]), found[1]))
            elif is_at_start and not due:
                self._after = name
                self._stale_count += 1
        return QueuePage(due, names[-1] if len(names) == _MARKS_AT_ONCE else "")

    def start_to_store(self) -> int:
        """A new `Firing.queue_from_us`, or 0 unless it would spare the next leader much work."""
        if self._stale_count < STALE_MAX:
            return 0
        self._stale_count = 0
        time_us = min(queued_at(self._after), self._bound_us)
        return time_us if queue_at(time_us) > self._stored else 0
