"""Reads that wait for news: answered when there is something to tell, or when their time is nearly over.

A subscription is such a read, again and again, each from where the last answer ended. So a node keeps
nothing of subscriptions but the reads that wait, any replica can answer the next one, and who does not ask
gets nothing.

Who waits is found by what is committed: for each new part of the log one look for its stream, one for its
tag, and one for each kind of filter, however many wait for other things.

A replica that hears no leader, or does not keep up with it, would let its watchers wait while others have
news. After `CUT_OFF_US` it sends them away. And while it hears of news that it does not have, nobody waits
there any more: who follows events asks the replicas in turn, and would lose that time again and again.
Where no leader is heard, perhaps nobody has news; then it is well that everybody asks so seldom.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Sequence
from typing import Protocol, TypeVar

from allsource.cluster.protocol.requests import ReadPartition, ReadStream, ReadTag
from allsource.node.requests.context import RequestContext, Source
from allsource.node.requests.read.waiter_limit import WaiterLimit
from allsource.storage.model.entry import Entry
from allsource.storage.model.errors import AllsourceError, Corrupt, Overloaded, ShuttingDown, Unavailable
from allsource.storage.model.partition import tag_of

WATCHERS_MAX = 50_000
"""Reads that may wait for news at a node: fewer than may be under way, so that others find room."""
BYTES_MAX = 64 << 20
"""What their requests may have by default."""
CUT_OFF_US = 1_000_000
"""For how long a replica may be behind, or hear no leader, before its watchers are sent elsewhere."""
LOOK_US = 250_000
"""Time is looked at once in so long: whatever is due before the next look is done."""
ANSWER_US_MAX = 1_000_000
"""A read is answered a fifth of its time before its deadline, or so long if that is shorter."""
_ANSWER_SHARE = 5
PASSED_OVER_US = 1_000_000
"""How long after the first news that a read does not want it is answered, with nothing: so the cursors of
filters that never match move on."""
_ENTRIES_LOOKED_AT = 256
"""Behind more new entries than this everybody is woken, without looking what is in them."""

_STREAM, _TAG, _PARTITION = range(3)
Interest = tuple[int, str]
"""What a read waits for: events of a stream, of a tag, or of the whole partition."""
_K = TypeVar("_K")


class Core(Protocol):
    """The part of the core that it asks."""

    def commit_index(self, partition: int) -> int: ...

    def told_commit(self, partition: int) -> int:
        """How far the partition is committed, as a leader that lives tells it; -1 if none is heard."""
        ...

    def quarantine(self, partition: int, error: Corrupt) -> None: ...


class Pages(Protocol):
    """The part of `pages.Pages` that it looks into."""

    def committed(self, partition: int, first: int, last: int) -> Sequence[Entry]: ...


class LongPolls:
    """See the module's page. `ready` is given each read that is to be answered, with the log index up to
    which it may see."""

    def __init__(
        self,
        core: Core,
        pages: Pages,
        *,
        ready: Callable[[RequestContext, int], None],
        now_us: Callable[[], int],
        bytes_max: int = BYTES_MAX,
    ) -> None:
        self._crowd = WaiterLimit(WATCHERS_MAX, bytes_max)
        self._core = core
        self._pages = pages
        self._ready = ready
        self._now_us = now_us
        self._partitions: dict[int, _Watched] = {}
        self._due: dict[int, dict[RequestContext, None]] = {}
        """By the time at which they are answered whatever there is, in units of `LOOK_US`."""
        self._of_source: dict[Source, dict[RequestContext, None]] = {}
        self._left_behind: set[int] = set()
        """Partitions whose watchers were sent away, until this replica has caught up."""
        self._look = 0
        """When the last look was, in the same units."""

    @property
    def count(self) -> int:
        """How many wait."""
        return self._crowd.count

    def may_wait(self, context: RequestContext) -> bool:
        """Whether its time is not nearly over."""
        return self._now_us() // LOOK_US < _due_at(context)

    def wait(self, context: RequestContext, bound: int, *, passed_over: bool = False) -> None:
        """Keep a read that found nothing up to log index `bound`, until there is something. `passed_over`:
        there was news that it does not want; it is told how far that goes soon, and not for each."""
        partition, source = context.partition, context.source
        commit = self._core.commit_index(partition)
        if commit > bound:  # while it waited for its turn
            self._ready(context, commit)
            return
        if partition in self._left_behind:
            told = self._core.told_commit(partition)
            if told > commit:
                context.refuse(_no_news(partition))
                return
            if told >= 0:
                self._left_behind.discard(partition)
        while (leaves := self._crowd.gives_way(context)) is not None:
            if leaves is not context:
                self._let_go(leaves)
            leaves.finish(Overloaded("too many reads wait for news at this node; ask another one"))
            if leaves is context:
                return
        context.has_waited = True
        if passed_over and not context.passed_over_us:
            context.passed_over_us = self._now_us()
        watched = self._partitions.get(partition)
        if watched is None:
            watched = self._partitions[partition] = _Watched(bound, self._now_us())
        watched.by_interest.setdefault(_interest_of(context), {})[context] = None
        self._due.setdefault(_due_at(context), {})[context] = None
        self._crowd.add(context)
        if source is not None:
            self._of_source.setdefault(source, {})[context] = None
            source.rests(1)

    def committed(self, partition: int, commit: int) -> None:
        """This replica's commit index moved: wake those for whom there is something."""
        watched = self._partitions.get(partition)
        if watched is None or commit <= watched.seen:
            return
        first, watched.seen = watched.seen + 1, commit
        woken = list(watched.by_interest)
        if commit - first < _ENTRIES_LOOKED_AT:
            try:
                entries = self._pages.committed(partition, first, commit)
            except Corrupt as error:  # the core gives the partition up, and `damaged` is called
                self._core.quarantine(partition, error)
                return
            woken = _touched(watched.by_interest, entries)
        for interest in woken:
            for context in list(watched.by_interest.get(interest, ())):
                if self._let_go(context):
                    self._ready(context, commit)

    def damaged(self, partition: int) -> None:
        """This replica will have no more news: others have."""
        self._send_away(partition, Unavailable(f"this node has no whole copy of {_named(partition)}"))

    def close(self) -> None:
        """The node leaves: other nodes have the news too."""
        for partition in list(self._partitions):
            self._send_away(partition, ShuttingDown("this node is shutting down; ask another one"))

    def forget(self, source: Source) -> None:
        """Nobody hears the answers any more."""
        for context in list(self._of_source.get(source, ())):
            self._let_go(context)
            context.finish(Unavailable("the connection has ended"))

    def look(self) -> None:
        """Answer those whose time is nearly over, and send away those who would wait for nothing."""
        now = self._now_us()
        look = now // LOOK_US
        if not self.count or look == self._look:
            return
        self._look = look
        for moment in [moment for moment in self._due if moment <= look]:
            for context in list(self._due.get(moment, ())):
                if self._let_go(context):
                    self._ready(context, self._core.commit_index(context.partition))
        for partition, watched in list(self._partitions.items()):
            told = self._core.told_commit(partition)
            if told >= 0 and self._core.commit_index(partition) >= watched.told:
                watched.current_at = now
            elif now - watched.current_at > CUT_OFF_US:
                self._left_behind.add(partition)
                self._send_away(partition, _no_news(partition))
            watched.told = max(watched.told, told)

    def _send_away(self, partition: int, error: AllsourceError) -> None:
        watched = self._partitions.get(partition)
        if watched is None:
            return
        for context in [context for waiting in watched.by_interest.values() for context in waiting]:
            if self._let_go(context):
                context.refuse(error)

    def _let_go(self, context: RequestContext) -> bool:
        """It waits no longer. False if it did not any more: whoever was answered before it may have asked
        again, and it had to make room."""
        if not self._crowd.remove(context):
            return False
        partition, source = context.partition, context.source
        by_interest = self._partitions[partition].by_interest
        _remove(by_interest, _interest_of(context), context)
        if not by_interest:
            del self._partitions[partition]
        _remove(self._due, _due_at(context), context)
        if source is not None:
            _remove(self._of_source, source, context)
            source.rests(-1)
        return True


class _Watched:
    """A partition for whose news somebody waits."""

    __slots__ = ("by_interest", "current_at", "seen", "told")

    def __init__(self, seen: int, now: int) -> None:
        self.by_interest: dict[Interest, dict[RequestContext, None]] = {}
        self.seen = seen
        """Log index up to which those who wait know that there is nothing for them."""
        self.told = 0
        """How far the leader had committed at the last look. Whoever keeps up has that by the next one."""
        self.current_at = now
        """When this replica last kept up."""


def _no_news(partition: int) -> Unavailable:
    return Unavailable(f"this node hears no news of {_named(partition)}")


def _named(partition: int) -> str:
    return f"partition {partition}; ask another one"


def _remove(table: dict[_K, dict[RequestContext, None]], key: _K, context: RequestContext) -> None:
    del table[key][context]
    if not table[key]:
        del table[key]


def _due_at(context: RequestContext) -> int:
    """At which look it is answered with whatever there is: before its deadline, so that the answer is in
    time."""
    allowed = context.deadline_us - context.started_us
    answer_at = context.deadline_us - min(allowed // _ANSWER_SHARE, ANSWER_US_MAX)
    if context.passed_over_us:
        answer_at = min(answer_at, context.passed_over_us + PASSED_OVER_US)
    return answer_at // LOOK_US


def _interest_of(context: RequestContext) -> Interest:
    request = context.request
    if isinstance(request, ReadStream):
        return _STREAM, request.stream
    if isinstance(request, ReadTag):
        return _TAG, request.tag
    assert isinstance(request, ReadPartition)
    return _PARTITION, ""


def _touched(interests: Container[Interest], entries: Iterable[Entry]) -> list[Interest]:
    """Those of the interests for which there is something in these entries."""
    found: dict[Interest, None] = {}
    for entry in entries:
        for part in entry.parts:
            for interest in ((_STREAM, part.stream), (_TAG, tag_of(part.stream)), (_PARTITION, "")):
                if interest in interests:
                    found[interest] = None
    return list(found)
