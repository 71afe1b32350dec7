"""Finds timers in a partition's log, by the marks that `model.timer_state.timer_records` describes.

Nothing is loaded at a start or after a failover. The index of marks already sorts the streams by the time
at which they are due, and a `TimerQueue` only remembers how far that order has gone stale.
"""

from bisect import bisect_right
from operator import attrgetter, itemgetter
from typing import NamedTuple

from allsource.storage.interface import INDEX_MAX, Storage
from allsource.storage.model.appends.append import AppendRequest
from allsource.storage.model.cleanup.scavenge import progress_of
from allsource.storage.model.entry import Append, Entry, Place
from allsource.storage.model.errors import Corrupt, Overloaded
from allsource.storage.model.log import MarkAt
from allsource.storage.model.lookups import Lookups
from allsource.storage.model.recent import Recent
from allsource.storage.model.timer_rules.timed_append import DueStream
from allsource.storage.model.timer_state.timer_labels import by_append, set_with
from allsource.storage.model.timer_state.timer_records import (
    COUNT_MARK,
    FROM_MARK,
    NOWHERE,
    QUEUE_MARKS,
    STREAM_MARKS,
    StoredTimer,
    StreamTimers,
    queue_at,
    queued_at,
    stream_mark,
    stream_mark_of,
    timers_in,
)
from allsource.storage.model.timers import Firing
from allsource.storage.pacing import Interrupted, pacer_of

NEVER = INDEX_MAX
STALE_MAX = 256
"""After this many stale marks, the start of the queue is worth storing."""
MARKS_AT_ONCE = 64
_SLOW_PAGE_STREAMS = 8
"""On a slow disk, this many due streams fire without waiting for the rest of their page."""
_PAGE_MARKS = 256
_PAGE_BYTES = 256 << 10
_DECODED_BYTES = 2 << 20
_FIRING_BYTES = 1 << 10
"""Firing a timer counts as this many bytes of a page."""
_RECORD_OVERHEAD = 512
"""What a record costs besides its bytes, in memory and to decode its marks."""
_UNDECODED_RATIO = 8
"""Reading an entry costs about this many times less than decoding as many bytes of its timer records."""
_AHEAD_BYTES = 16 << 20
"""The memory of a `RecordsAhead`."""


class RecordsAhead:
    """The records that scans of all streams have read and not reached yet, kept from page to page.

    A scan is ordered by the streams' digests, so it meets the thousand records of one entry at a thousand
    different times. Without this cache, it would decode the entry each time. If the records do not fit, the
    cache keeps those that come next, so an entry is decoded once for each filling.

    It is only for entries that are never truncated. Scavenging removes records, but changes none.
    """

    def __init__(self) -> None:
        self._records: dict[tuple[str, int, int, int], tuple[bytes, int]] = {}
        """By mark, partition, log index and ordinal."""
        self._bytes = 0

    def get(self, partition: int, mark: MarkAt, name: str) -> tuple[bytes, int] | None:
        """Like `DecodedRecords.at`, or None."""
        return self._records.get((name, partition, mark.index, mark.ordinal))

    def keep(self, entry: Entry, reached: str) -> None:
        """Keep the entry's records whose marks follow the one that a scan has `reached`."""
        for ordinal, append in enumerate(entry.appends):
            for name, content in append.timers:
                key = name, entry.partition, entry.index, ordinal
                if name > reached and key not in self._records:
                    self._records[key] = found = content, entry.timestamp_us
                    self._bytes += _memory_of(found)
        if self._bytes > _AHEAD_BYTES:
            following = [key for key in self._records if key[0] > reached]
            self._retain(sorted(following, key=itemgetter(0)), _AHEAD_BYTES * 3 // 4)

    def release(self, partition: int) -> None:
        """Forget the records of a partition whose scan has ended."""
        self._retain([key for key in self._records if key[1] != partition], _AHEAD_BYTES)

    def _retain(self, keys: list[tuple[str, int, int, int]], bytes_max: int) -> None:
        """Keep as many of the first `keys` as fit."""
        before, self._records, self._bytes = self._records, {}, 0
        for key in keys:
            if (size := self._bytes + _memory_of(before[key])) > bytes_max:
                break
            self._records[key], self._bytes = before[key], size


class DecodedRecords:
    """The timer records of the entries that were read last. One entry can hold those of a thousand streams,
    and must not be decoded for each. An instance is valid until the log is truncated."""

    def __init__(
        self,
        log: Storage,
        partition: int,
        lookups: Lookups | None = None,
        ahead: RecordsAhead | None = None,
    ) -> None:
        self._lookups, self._partition = lookups or Lookups(log, partition), partition
        self._ahead = ahead
        self._records: dict[tuple[int, int, str], tuple[bytes, int]] = {}
        """By log index, ordinal and mark."""
        self._used: Recent[tuple[int, int, str], tuple[bytes, int]] = Recent(_DECODED_BYTES, _memory_of)
        """Those that were asked for outlast their neighbours, because a decision reads each repeatedly."""
        self._bytes = 0
        self.begin_page()

    def begin_page(self) -> None:
        """Start to count for `has_read_much`."""
        self._entries_read = self._cost = 0

    @property
    def has_read_much(self) -> bool:
        """Whether a page must end. Even a small record can lie in an entry of megabytes."""
        return self._entries_read > 1 and self._cost > _DECODED_BYTES

    def at(self, mark: MarkAt, name: str) -> tuple[bytes, int]:
        """The record to which the mark with this name points, and its timestamp. Raises `Corrupt`."""
        key = mark.index, mark.ordinal, name
        if (found := self._used[key]) is not None:
            return found
        if self._ahead is not None and (found := self._ahead.get(self._partition, mark, name)) is not None:
            return found
        if key not in self._records:
            entry = self._read(mark.index)
            if self._ahead is not None:
                self._ahead.keep(entry, name)
        if (found := self._records.get(key)) is None:
            raise Corrupt(
                f"log record {self._partition}/{mark.index} lacks the timer record of the mark {name}",
                partition=self._partition,
            )
        self._used.put(key, found)
        return found

    def _read(self, index: int) -> Entry:
        if self._bytes > _DECODED_BYTES:
            self._records.clear()
            self._bytes = 0
        entry = self._lookups.entry(index)
        before = self._bytes
        for ordinal, append in enumerate(entry.appends):
            for name, content in append.timers:
                self._records[index, ordinal, name] = content, entry.timestamp_us
                self._bytes += len(name) + len(content)
                self._cost += _RECORD_OVERHEAD
        self._entries_read += 1
        self._cost += self._bytes - before + len(entry.record) // _UNDECODED_RATIO
        return entry

    def clear(self) -> None:
        """Forget all records."""
        self._records.clear()
        self._used.clear()
        self._bytes = 0


def _memory_of(found: tuple[bytes, int]) -> int:
    return len(found[0]) + _RECORD_OVERHEAD


def timers_at(
    log: Storage, partition: int, stream: str, bound: int = INDEX_MAX
) -> tuple[StreamTimers, Place]:
    """`timer_records.TimerLog.timers` as of log index `bound`. Raises `Corrupt`."""
    found = record_at(log, partition, stream, bound)
    return (StreamTimers(stream), NOWHERE) if found is None else (timers_in(found[0]), found[1])


def record_at(
    log: Storage, partition: int, stream: str, bound: int = INDEX_MAX, decoded: DecodedRecords | None = None
) -> tuple[bytes, Place] | None:
    """The record that `timers_at` decodes, if there is one. Raises `Corrupt`."""
    name = stream_mark(stream)
    mark = log.mark(partition, name, index_max=bound) if log.has_format_4 else None
    if mark is None:
        return None
    record, _ = (decoded or DecodedRecords(log, partition)).at(mark, name)
    return record, Place(mark.index, mark.ordinal)


def timers_set_with(
    log: Storage, partition: int, stream: str, labels: tuple[str, ...], bound: int = INDEX_MAX
) -> list[StoredTimer]:
    """The stream's pending timers that lack these labels, although their append has them. Raises
    `Corrupt`."""
    found = []
    for place, timers in by_append(*timers_at(log, partition, stream, bound), lacking=labels).items():
        _, append = append_at(log, partition, place)
        parts = [part.labels for part in append.parts if part.stream == stream] if append else []
        found += set_with(labels, timers, parts)
    return found


def append_at(log: Storage, partition: int, place: Place) -> tuple[Entry, Append | None]:
    """The entry and the append at this place. Scavenging may have left only a gap. Raises `Corrupt`."""
    (entry,) = log.entries_at(partition, [place.index])
    return entry, next(iter(entry.appends[place.ordinal :]), None)


class TimersAsOf(NamedTuple):
    """A point in a log: after the first `appends` of the entry at `bound`."""

    bound: int
    appends: int = NEVER

    @property
    def whole_index(self) -> int:
        """The last log index that lies completely before the point."""
        return self.bound - (self.appends != NEVER)


def as_of_position(log: Storage, partition: int, position: int, bound: int) -> tuple[TimersAsOf, int]:
    """The last point up to `bound` before the event after this position, and its position. That is a later
    one if the position lies inside an append that changes timers. Raises `Overloaded` if scavenging may
    have removed timer records of that time."""
    point, following = TimersAsOf(bound), log.index_of_position(partition, position + 1)
    if following is not None and following <= bound and log.has_format_4:
        (entry,) = log.entries_at(partition, [following])
        point, end = TimersAsOf(entry.index, 0), entry.first_position - 1
        for append in entry.appends:
            begin, end = end, end + sum(part.count for part in append.parts)
            if end > position and not (begin < position and append.timers):
                break
            point, position = point._replace(appends=point.appends + 1), max(position, end)
    if progress_of(log, partition).timers > point.whole_index:
        raise Overloaded(
            f"partition {partition} was scavenged after position {position}, so its timers of that time are"
            " unknown; try again",
            partition=partition,
        )
    return point, position


def pending_count(log: Storage, partition: int, bound: int) -> int:
    """How many timers of the partition are pending as of log index `bound`."""
    mark = log.mark(partition, COUNT_MARK, index_max=bound) if log.has_format_4 else None
    return 0 if mark is None else mark.position


def timer_page(
    log: Storage,
    partition: int,
    point: TimersAsOf,
    after: str = "",
    *,
    stream: str = "",
    by_time: bool = False,
    changed_after: int | None = None,
    ahead: RecordsAhead | None = None,
) -> tuple[list[tuple[StreamTimers, int, int]], str]:
    """Some streams, or the one `stream`, that have pending timers at this point or a record after the log
    index `changed_after`, each with the timestamp and the index of its record. Also returns the `after` of
    the next page, which is empty at the end. Raises `Corrupt`.

    A stream keeps its place in the order of the pages, unless that is `by_time`, the order of the queue.
    A caller that reads all pages passes the same `ahead` for each.
    """
    if not log.has_format_4:
        return [], ""
    prefix = QUEUE_MARKS if by_time else STREAM_MARKS
    if by_time:
        ahead = changed_after = None
    if stream:
        found = RecordLookups(log, partition, point).pending(stream_mark(stream), changed_after)
        return [] if found is None else [(timers_in(found[0]), found[1], found[2])], ""

    def fill(page: _PageSoFar) -> None:
        if not page.names:
            start = max(_queue_start(log, partition, point.bound) if by_time else prefix, prefix + after)
            page.names = log.mark_names(partition, prefix, start, _PAGE_MARKS)
        page.extend(RecordLookups(log, partition, point, page.decoded), changed_after)

    new = _PageSoFar(point, DecodedRecords(log, partition, ahead=ahead))
    page = pacer_of(log).recall(partition, ("timers", after), new)
    fill(page)
    if page.point != point:  # that page mixes several commits, but it has brought the records into memory
        fill(page := new)
    if page.is_full or page.examined == _PAGE_MARKS:
        last = page.names[page.examined - 1]
        if following := page.names[page.examined :] or log.mark_names(partition, prefix, last, 1):
            return page.streams, _between(last, following[0]).removeprefix(prefix)
    if ahead is not None:
        ahead.release(partition)
    return page.streams, ""


def _between(last: str, following: str) -> str:
    """The shortest cursor between two marks, such as `3a~` for `3a07` and `3c55`. A whole mark would let a
    user test guesses at the name of a stream that it may not read."""
    shared = 0
    while last[shared] == following[shared]:
        shared += 1
    return f"{last[: shared + 1]}~"


class _PageSoFar:
    """The work on a `timer_page` that began at `point`. It outlasts an interruption (`storage.pacing`)."""

    def __init__(self, point: TimersAsOf, decoded: DecodedRecords) -> None:
        self.point, self.decoded = point, decoded
        self.names: list[str] = []
        self.streams: list[tuple[StreamTimers, int, int]] = []
        self.examined = self._bytes = 0

    @property
    def is_full(self) -> bool:
        return self._bytes >= _PAGE_BYTES or self.decoded.has_read_much

    def extend(self, records: RecordLookups, changed_after: int | None) -> None:
        """Examine the remaining `names`, until the page is full."""
        while self.examined < len(self.names) and not self.is_full:
            if (found := records.pending(self.names[self.examined], changed_after)) is not None:
                self.streams.append((timers_in(found[0]), *found[1:]))
                self._bytes += len(found[0])
            self.examined += 1


def _queue_start(log: Storage, partition: int, bound: int) -> str:
    mark = log.mark(partition, FROM_MARK, index_max=bound)
    return queue_at(0 if mark is None else mark.position)


class RecordLookups:
    """Looks up records as of one point. Streams that are due together were often set in one entry."""

    def __init__(
        self, log: Storage, partition: int, point: TimersAsOf, decoded: DecodedRecords | None = None
    ) -> None:
        self._log, self._partition, self._point = log, partition, point
        self._decoded = decoded
        self._last: Entry | None = None

    @property
    def decoded(self) -> DecodedRecords:
        if self._decoded is None:
            self._decoded = DecodedRecords(self._log, self._partition)
        return self._decoded

    def pending(self, name: str, changed_after: int | None = None) -> tuple[bytes, int, int] | None:
        """The record of a stream's or the queue's mark, its timestamp and its log index. None if the mark
        is stale, or if no timer is pending and the record is not after the index `changed_after`."""
        own = stream_mark_of(name)
        mark = self._mark(own)
        if mark is None or (name != own and mark.position != queued_at(name)):
            return None
        if not mark.position and (changed_after is None or mark.index <= changed_after):
            return None
        return *self.decoded.at(mark, own), mark.index

    def _mark(self, name: str) -> MarkAt | None:
        bound, appends = self._point
        mark = self._log.mark(self._partition, name, index_max=bound)
        if mark is None or mark.index < bound or mark.ordinal < appends:
            return mark
        for ordinal in reversed(range(appends)):
            for moved in self._entry(bound).appends[ordinal].marks:
                if moved.name == name:
                    return MarkAt(moved.position, moved.generation, bound, ordinal)
        return self._log.mark(self._partition, name, index_max=bound - 1)

    def _entry(self, index: int) -> Entry:
        if self._last is None or self._last.index != index:
            (self._last,) = self._log.entries_at(self._partition, [index])
        return self._last


class QueuePage(NamedTuple):
    """Some of the streams that are due."""

    due: list[DueStream]
    next_after: str
    """The `after` of the next page; empty if no more are due."""
    next_us: int = NEVER
    """On the last page, the next time in the queue."""
    new_start: AppendRequest | None = None
    """The append that stores where the queue now begins, if one is worth it."""


class DueStreams:
    """Collects the streams of a `QueuePage`. One loop iteration decodes and fires them, so a page is
    bounded by the bytes of its records and by the number of its timers that are due."""

    def __init__(self, now_us: int) -> None:
        self._now_us = now_us
        self._bytes = 0
        self.streams: list[DueStream] = []

    def add(self, record: bytes, changed_us: int) -> None:
        """Add the stream with this timer record, which has the timestamp `changed_us`. Raises `Corrupt`."""
        stream = DueStream(timers_in(record), changed_us)
        self.streams.append(stream)
        self._bytes += len(record) + _FIRING_BYTES * due_count(stream.timers, self._now_us)

    @property
    def is_full(self) -> bool:
        """Whether the page must end."""
        return self._bytes >= _PAGE_BYTES


def due_count(timers: StreamTimers, now_us: int) -> int:
    """How many of a stream's timers are due at `now_us`."""
    return bisect_right(timers.pending, now_us, key=attrgetter("due_us"))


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
        """The timestamp at the bound when `_after` last advanced. Later entries queue nothing before it."""
        self._dated_bound = 0
        self._stored = ""
        self._stale_count = 0
        self._decoded = DecodedRecords(log, partition)
        """Kept until the last page, because streams with one due time are not sorted by their entries."""

    def page(self, bound: int, now_us: int, after: str = "") -> QueuePage:
        """One short step through the streams that are due at `now_us`, as of the committed log index
        `bound`. Raises `Corrupt`."""
        self._decoded.begin_page()
        page = self._page(bound, now_us, after)
        if not page.next_after:
            self._decoded.clear()
        return page

    def with_start(self, page: QueuePage) -> QueuePage:
        """The page for the partition's writer, who stores the start of the queue."""
        if not (start_us := self.start_to_store()):
            return page
        return page._replace(
            new_start=AppendRequest((), partition=self._partition, firing=Firing(start_us))
        )

    def _page(self, bound: int, now_us: int, after: str) -> QueuePage:
        log, partition = self._log, self._partition
        if bound != self._bound:
            self._stored = _queue_start(log, partition, bound)
            self._after = max(self._stored, min(self._after, queue_at(self._bound_us)))
            self._bound = bound
        is_at_start = after <= self._after
        names = log.mark_names(partition, QUEUE_MARKS, max(after, self._after), MARKS_AT_ONCE)
        due, records = DueStreams(now_us), RecordLookups(log, partition, TimersAsOf(bound), self._decoded)
        for at, name in enumerate(names):
            if (time_us := queued_at(name)) > now_us:
                return QueuePage(due.streams, "", time_us)
            try:
                found = self._pending(records, name)
            except Interrupted:
                if len(due.streams) < _SLOW_PAGE_STREAMS:
                    raise
                return QueuePage(due.streams, names[at - 1])
            if found is not None:
                due.add(found[0], found[1])
            elif is_at_start and not due.streams:
                self._skip_stale(name)
            if due.is_full or records.decoded.has_read_much:
                return QueuePage(due.streams, name)
        return QueuePage(due.streams, names[-1] if len(names) == MARKS_AT_ONCE else "")

    def _pending(self, records: RecordLookups, name: str) -> tuple[bytes, int, int] | None:
        return records.pending(name)

    def _skip_stale(self, name: str) -> None:
        if self._dated_bound != self._bound:  # not for each new bound, whose entry can be large
            self._bound_us = self._log.entries_at(self._partition, [self._bound])[0].timestamp_us
            self._dated_bound = self._bound
        self._after = name
        self._stale_count += 1

    def start_to_store(self) -> int:
        """A new `Firing.queue_from_us`, or 0 unless it would spare the next leader much work."""
        if self._stale_count < STALE_MAX:
            return 0
        self._stale_count = 0
        time_us = self.stale_before_us()
        return time_us if queue_at(time_us) > self._stored else 0

    def stale_before_us(self) -> int:
        """All marks before this time are stale, and will stay so."""
        return min(queued_at(self._after), self._bound_us)

    def start_at(self, other: TimerQueue) -> None:
        """Pass over the marks that another queue of this log has passed over."""
        self._after, self._bound_us = other._after, other._bound_us
        self._stored, self._bound = other._stored, other._bound

    def cover(self, other: TimerQueue) -> None:
        """Go back to the first mark that another queue of this log has not passed over for good."""
        self._after = max(self._stored, min(self._after, other._after, queue_at(other._bound_us)))
