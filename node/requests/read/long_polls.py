"""Long polls: reads that wait until there are new events, or until their timeout is nearly over.

A subscription is a series of long polls, each starting where the last response ended. So a node keeps no
subscription state beyond the waiting reads, any replica can serve the next poll, and a subscriber that
stops polling receives nothing.

Waiters are indexed by what they wait for. Each newly committed part costs three lookups (its stream, its
tag and the partition), however many reads wait for something else.

A replica that hears from no leader, or lags, would keep its waiters from events that other replicas have.
After `CUT_OFF_US` it fails them, so that they try elsewhere. While it knows of commits that it lacks, it
then rejects new polls at once: subscribers try the replicas in rotation, and would lose that time on every
round. While it hears from no leader, polls still wait, because no replica may have new events and waiting
keeps the polling rate low.
"""

from collections.abc import Callable, Container, Iterable

from allsource.cluster.protocol.requests import ReadPartition, ReadStream, ReadTag
from allsource.node.requests.context import Consensus, ReadContext, RequestSource
from allsource.storage.model.entry import Entry
from allsource.storage.model.errors import AllsourceError, Corrupt, Overloaded, ShuttingDown, Unavailable
from allsource.storage.model.partition import DELETIONS, tag_of
from allsource.storage.pacing import Interrupted
from allsource.storage.reading.filters import subject_of
from allsource.storage.reading.reader import LogReader

WATCHERS_MAX = 50_000
"""The most long polls on a node. It is below the limit on requests in flight, to leave capacity for
others."""
BYTES_MAX = 64 << 20
"""The default limit on the total size of their requests."""
CUT_OFF_US = 1_000_000
"""How long a replica may lag, or hear from no leader, before it fails its long polls."""
STALE_REPLICA = "stale_replica"
"""The `reason` of that failure."""
TICK_US = 250_000
"""The interval between timer checks. A check handles everything that is due before the next one."""
ANSWER_US_MAX = 1_000_000
"""A long poll returns early by a fifth of its timeout, but by no more than this."""
_ANSWER_SHARE = 5
PASSED_OVER_US = 1_000_000
"""A long poll returns an empty page this long after the first events that its filter excludes, so that a
cursor advances even if its filter never matches."""
_ENTRIES_INSPECTED_MAX = 256
"""After more new entries than this, all waiters are woken without inspecting the entries."""

_STREAM, _TAG, _PARTITION = range(3)
Interest = tuple[int, str]
"""What a read waits for: events of a stream, of a tag, or of the whole partition."""


class WaiterLimit:
    """Accounts for long polls by user. At most `count_max` may wait, with `bytes_max` bytes of requests.

    A long poll can wait for minutes, and does not count against its user's concurrency limit, so one user
    could use up the whole capacity. When the limit is reached, the user with the largest share loses a
    poll.
    """

    def __init__(self, count_max: int, bytes_max: int) -> None:
        self.count = 0
        self.size = 0
        self._count_max = count_max
        self._bytes_max = bytes_max
        self._of_user: dict[str, dict[ReadContext, None]] = {}
        self._size_of_user: dict[str, int] = {}

    def eviction_candidate(self, context: ReadContext) -> ReadContext | None:
        """The read to evict before this one can be added, which may be this one. None if it fits."""
        if self.count < self._count_max and self.size + context.size <= self._bytes_max:
            return None
        largest = max(self._of_user, key=self._share_of, default=context.user)
        if self._share_of(largest) <= self._share_of(context.user, 1, context.size):
            return context
        return next(iter(self._of_user[largest]))

    def _share_of(self, user: str, more: int = 0, more_bytes: int = 0) -> float:
        """The user's fraction of the count limit or the byte limit, whichever is larger, with `more` reads
        of `more_bytes` added."""
        count = len(self._of_user.get(user, ())) + more
        size = self._size_of_user.get(user, 0) + more_bytes
        return max(count / self._count_max, size / self._bytes_max)

    def add(self, context: ReadContext) -> None:
        """Count a waiting read."""
        self._of_user.setdefault(context.user, {})[context] = None
        self._size_of_user[context.user] = self._size_of_user.get(context.user, 0) + context.size
        self.count += 1
        self.size += context.size

    def remove(self, context: ReadContext) -> bool:
        """Stop counting a read. Returns False if it was not counted."""
        user = context.user
        if context not in self._of_user.get(user, ()):
            return False
        del self._of_user[user][context]
        self._size_of_user[user] -= context.size
        self.count -= 1
        self.size -= context.size
        if not self._of_user[user]:
            del self._of_user[user], self._size_of_user[user]
        return True


class LongPolls:
    """The long polls waiting on this node. `ready` receives each read that is due a response, with the
    highest log index that it may see."""

    def __init__(
        self,
        driver: Consensus,
        pages: LogReader,
        *,
        ready: Callable[[ReadContext, int], None],
        now_us: Callable[[], int],
        bytes_max: int = BYTES_MAX,
    ) -> None:
        self._limit = WaiterLimit(WATCHERS_MAX, bytes_max)
        self._driver = driver
        self._replica = driver.replica
        self._pages = pages
        self._ready = ready
        self._now_us = now_us
        self._partitions: dict[int, _PolledPartition] = {}
        self._due: dict[int, dict[ReadContext, None]] = {}
        """The waiters by the time at which they return even without events, in units of `TICK_US`."""
        self._of_source: dict[RequestSource, dict[ReadContext, None]] = {}
        self._stale: set[int] = set()
        """Partitions whose waiters were failed. A partition stays here until this replica has caught up."""
        self._tick = 0
        """The time of the last check, in units of `TICK_US`."""

    @property
    def count(self) -> int:
        """The number of waiting reads."""
        return self._limit.count

    def may_wait(self, context: ReadContext) -> bool:
        """Whether the read has enough time left to wait."""
        return self._now_us() // TICK_US < _due_at(context)

    def wait(self, context: ReadContext, bound: int, *, passed_over: bool = False) -> None:
        """Hold a read that found nothing up to log index `bound`, until there are new events.

        `passed_over` means that there were events, but its filter excluded them. It then returns within
        `PASSED_OVER_US`, rather than once for each such event.
        """
        partition, source = context.partition, context.source
        commit = self._replica.commit_index(partition)
        if commit > bound:  # more was committed while the read was queued
            self._ready(context, commit)
            return
        if partition in self._stale:
            leader_commit = self._replica.leader_commit(partition)
            if leader_commit > commit:
                context.refuse(stale_replica(partition))
                return
            if leader_commit >= 0:
                self._stale.discard(partition)
        while (evicted := self._limit.eviction_candidate(context)) is not None:
            if evicted is not context:
                self._remove_waiter(evicted)
            evicted.finish(Overloaded("too many long polls are waiting on this node; try another node"))
            if evicted is context:
                return
        context.has_waited = True
        if passed_over and not context.passed_over_us:
            context.passed_over_us = self._now_us()
        watched = self._partitions.get(partition)
        if watched is None:
            watched = self._partitions[partition] = _PolledPartition(bound, self._now_us())
        watched.by_interest.setdefault(_interest_of(context), {})[context] = None
        self._due.setdefault(_due_at(context), {})[context] = None
        self._limit.add(context)
        if source is not None:
            self._of_source.setdefault(source, {})[context] = None
            source.release_slots(1)

    def committed(self, partition: int, commit: int) -> None:
        """Handle a new commit index: wake the reads that the new entries concern."""
        watched = self._partitions.get(partition)
        if watched is None or commit <= watched.seen:
            return
        first, watched.seen = watched.seen + 1, commit
        woken = list(watched.by_interest)
        if commit - first < _ENTRIES_INSPECTED_MAX:
            try:
                woken = _touched(watched.by_interest, self._pages.committed(partition, first, commit))
            except Interrupted:
                pass  # each waiter looks for itself
            except Corrupt as error:  # the core drops the partition, and `damaged` is called
                self._driver.quarantine(partition, error)
                return
        for interest in woken:
            for context in list(watched.by_interest.get(interest, ())):
                if self._remove_waiter(context):
                    self._ready(context, commit)

    def damaged(self, partition: int) -> None:
        """Fail the partition's long polls, because this replica will receive no more events."""
        self._fail_waiters(
            partition, Unavailable(f"this node has no intact replica of {_named(partition)}")
        )

    def close(self) -> None:
        """Fail all long polls at shutdown. Other nodes can serve them."""
        for partition in list(self._partitions):
            self._fail_waiters(partition, ShuttingDown("this node is shutting down; ask another one"))

    def forget(self, source: RequestSource) -> None:
        """Drop the long polls of a closed connection."""
        for context in list(self._of_source.get(source, ())):
            self._remove_waiter(context)
            context.finish(Unavailable("the connection has ended"))

    def poll(self) -> None:
        """Release the reads that are nearly out of time, and fail those that wait on a stale replica."""
        now = self._now_us()
        tick = now // TICK_US
        if not self.count or tick == self._tick:
            return
        self._tick = tick
        for moment in [moment for moment in self._due if moment <= tick]:
            for context in list(self._due.get(moment, ())):
                if self._remove_waiter(context):
                    self._ready(context, self._replica.commit_index(context.partition))
        for partition, watched in list(self._partitions.items()):
            leader_commit = self._replica.leader_commit(partition)
            if leader_commit >= 0 and self._replica.commit_index(partition) >= watched.leader_commit:
                watched.current_at = now
            elif now - watched.current_at > CUT_OFF_US:
                self._stale.add(partition)
                self._fail_waiters(partition, stale_replica(partition))
            watched.leader_commit = max(watched.leader_commit, leader_commit)

    def _fail_waiters(self, partition: int, error: AllsourceError) -> None:
        watched = self._partitions.get(partition)
        if watched is None:
            return
        for context in [context for waiting in watched.by_interest.values() for context in waiting]:
            if self._remove_waiter(context):
                context.refuse(error)

    def _remove_waiter(self, context: ReadContext) -> bool:
        """Remove a waiter. Returns False if it was already evicted, which happens when the caller of an
        earlier response polls again at once."""
        if not self._limit.remove(context):
            return False
        partition, source = context.partition, context.source
        by_interest = self._partitions[partition].by_interest
        _remove(by_interest, _interest_of(context), context)
        if not by_interest:
            del self._partitions[partition]
        _remove(self._due, _due_at(context), context)
        if source is not None:
            _remove(self._of_source, source, context)
            source.release_slots(-1)
        return True


class _PolledPartition:
    """The state of a partition that has waiters."""

    __slots__ = ("by_interest", "current_at", "leader_commit", "seen")

    def __init__(self, seen: int, now: int) -> None:
        self.by_interest: dict[Interest, dict[ReadContext, None]] = {}
        self.seen = seen
        """The log index up to which the waiters are known to have no new events."""
        self.leader_commit = 0
        """The leader's commit index at the last check. A healthy replica reaches it by the next check."""
        self.current_at = now
        """When this replica was last up to date."""


def stale_replica(partition: int) -> Unavailable:
    """The error that sends a long poll to another replica."""
    return Unavailable(f"this node is not receiving updates for {_named(partition)}", reason=STALE_REPLICA)


def _named(partition: int) -> str:
    return f"partition {partition}; try another node"


def _remove[K](table: dict[K, dict[ReadContext, None]], key: K, context: ReadContext) -> None:
    del table[key][context]
    if not table[key]:
        del table[key]


def _due_at(context: ReadContext) -> int:
    """The check at which the read returns even without events, early enough to meet its deadline."""
    allowed = context.deadline_us - context.started_us
    answer_at = context.deadline_us - min(allowed // _ANSWER_SHARE, ANSWER_US_MAX)
    if context.passed_over_us:
        answer_at = min(answer_at, context.passed_over_us + PASSED_OVER_US)
    return answer_at // TICK_US


def _interest_of(context: ReadContext) -> Interest:
    request = context.request
    if isinstance(request, ReadStream):
        return _STREAM, request.stream
    if isinstance(request, ReadTag):
        return _TAG, request.tag
    assert isinstance(request, ReadPartition)
    return _PARTITION, ""


def _touched(interests: Container[Interest], entries: Iterable[Entry]) -> list[Interest]:
    """The interests that these entries have events for, or whose stream they delete from. Raises
    `Corrupt`."""
    touched: dict[Interest, None] = {}
    for entry in entries:
        for part in entry.parts:
            for interest in ((_STREAM, part.stream), (_TAG, tag_of(part.stream)), (_PARTITION, "")):
                if interest in interests:
                    touched[interest] = None
            if part.stream.startswith(DELETIONS):  # a tombstone ends a subscription to the stream
                for located in entry.located_parts():
                    if (interest := (_STREAM, subject_of(entry, located))) in interests:
                        touched[interest] = None
    return list(touched)
