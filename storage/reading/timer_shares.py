"""Reads a partition's queue of timers by namespace, so that the backlog of one holds up no other.

The queue is sorted by time, and its marks name a stream only by a digest. A *dispatcher* walks it, and
yields nothing. When it meets a due stream, it opens a *share* for that stream's namespace: a cursor of its
own, which yields that namespace's streams alone. The dispatcher then passes over them. A share that has
caught up is closed, and the dispatcher returns to where that share ended.

For example, the queue has a1 a2 a3 b1 a4. The dispatcher opens a share at a1 and one at b1, and reaches the
end. The second share yields b1 at once, however long the first takes for its four streams.

All streams outside the namespaces have one share, named "". Nothing here is stored.
"""

from allsource.storage.interface import Storage
from allsource.storage.model.recent import Recent
from allsource.storage.model.stream_names.namespaces import Namespaces
from allsource.storage.model.timer_state.timer_records import (
    QUEUE_MARKS,
    pending_in,
    queue_at,
    queued_at,
    stream_mark_of,
)
from allsource.storage.reading.timers import MARKS_AT_ONCE, QueuePage, RecordLookups, TimerQueue, TimersAsOf

AHEAD_US = 30_000_000
"""For how long before their time a leader looks up the namespaces of streams."""
_OWNERS_MAX = 100_000
"""For each of the cache's two generations. A stream takes about 130 bytes."""
_LISTINGS_AT_ONCE = 16
"""Passing over this many marks costs about as much as looking up one."""


class Owners:
    """The namespaces of the streams that a node has met in its queues."""

    def __init__(self, namespaces: Namespaces) -> None:
        self.namespaces = namespaces
        self._by_mark: Recent[str, str] = Recent(_OWNERS_MAX)

    def of_stream(self, stream: str) -> str:
        """The name of its namespace, or ""."""
        owner = self.namespaces.owning(stream)
        return "" if owner is None else owner.name

    def of_mark(self, name: str) -> str | None:
        """`of_stream` for a mark of the queue, or None if that needs a lookup."""
        return self._by_mark[stream_mark_of(name)]

    def learn(self, name: str, record: bytes) -> str:
        """`of_mark`, from the mark's timer record. Raises `Corrupt`."""
        self._by_mark.put(stream_mark_of(name), owner := self.of_stream(pending_in(record)[0]))
        return owner

    def look_ahead(self, log: Storage, partition: int, bound: int, now_us: int, after: str) -> str:
        """One short step through the marks that are due soon, so that the dispatcher need not look them up
        when they are. Returns the next `after`, which is empty at both ends. Raises `Corrupt`."""
        names = log.mark_names(partition, QUEUE_MARKS, after or queue_at(now_us), MARKS_AT_ONCE)
        records = RecordLookups(log, partition, TimersAsOf(bound))
        for name in names:
            if queued_at(name) > now_us + AHEAD_US:
                return ""
            if self.of_mark(name) is None and (found := records.pending(stream_mark_of(name), 0)):
                self.learn(name, found[0])
                if records.decoded.has_read_much:
                    return name
        return names[-1] if len(names) == MARKS_AT_ONCE else ""


class SharedQueue:
    """The cursors of one reader. Without namespaces, `main` yields all streams itself."""

    def __init__(self, log: Storage, partition: int, owners: Owners) -> None:
        self.log, self.partition, self.owners = log, partition, owners
        self.main = _Cursor(self, None) if owners.namespaces else TimerQueue(log, partition)
        self.shares: dict[str, TimerQueue] = {}
        """The open ones, by namespace."""

    def close(self, namespace: str) -> None:
        """Leave the rest of a share to the dispatcher, whose next round may open it again."""
        self.main.cover(self.shares.pop(namespace))


class _Cursor(TimerQueue):
    """The share of a namespace, or with None the dispatcher. It treats the marks of others as stale."""

    def __init__(self, shared: SharedQueue, namespace: str | None) -> None:
        super().__init__(shared.log, shared.partition)
        self._shared, self._namespace = shared, namespace
        self._lookups = 0

    def page(self, bound: int, now_us: int, after: str = "") -> QueuePage:
        self._lookups = 0
        for _ in range(_LISTINGS_AT_ONCE):
            page = super().page(bound, now_us, after)
            if page.due or not (after := page.next_after) or self._lookups >= _LISTINGS_AT_ONCE:
                break
            if self._decoded.has_read_much:
                break
        return page

    def stale_before_us(self) -> int:
        """The stored start of the queue holds for all namespaces."""
        return min(map(TimerQueue.stale_before_us, (self._shared.main, *self._shared.shares.values())))

    def _pending(self, records: RecordLookups, name: str) -> tuple[bytes, int, int] | None:
        shared, own = self._shared, self._namespace
        owner = shared.owners.of_mark(name)
        if owner is not None and (owner in shared.shares if own is None else owner != own):
            return None
        self._lookups += 1
        if (found := records.pending(name)) is None:
            return None
        if owner is None:
            owner = shared.owners.learn(name, found[0])
        if own is None and owner not in shared.shares:
            shared.shares[owner] = share = _Cursor(shared, owner)
            share.start_at(self)
        return found if owner == own else None
