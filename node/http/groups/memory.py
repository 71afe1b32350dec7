"""Charges the events that hosted members have prefetched to the HTTP memory budget.

A page is charged from its arrival until its last event is handled or its partition is released. A page
that does not fit is discarded, and read again when there is room. Slow workers must leave room for the next
page of others, so there are three thresholds: members read ahead until an eighth of the budget is in use,
take a partition's first page until they hold a quarter, and start an ordered read until they hold half.

No member may wait for memory that only its own progress frees. So a member without a page may always keep
one. An ordered member needs a page of every partition before it delivers anything, and therefore waits only
while it has none. Members are charged at most three eighths of the budget even then, because subscriptions
stop at half of it, and the requests that settle events need the rest.

A page in backoff is not freed by the worker's progress either, and must not hold up other partitions. A
member that has only such pages *borrows* its next one from a reserve of an eighth of the budget. Its own
loans count twice, so that a worker that fails at every event leaves half of the reserve to the others.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

from allsource.client.consuming.log import LOG
from allsource.client.consuming.options import Options
from allsource.client.consuming.prefetch import size_of
from allsource.node.admission.pipeline import UserAdmission
from allsource.node.http.connection_context import ConnectionContext
from allsource.node.http.subscriptions.feed import FeedService, ServiceFeed
from allsource.storage.model.errors import AccessDenied, HistoryChanged, NotFound
from allsource.storage.model.reads.subscriptions import EventSource, Selection, Span


class MemberMemory(ConnectionContext):
    """What the members of a node have in place of a connection. `context` is any of the listener's,
    and supplies its budgets."""

    def __init__(self, context: ConnectionContext) -> None:
        self._budget, self._work = context.budget, context.work
        self._held = self._charged = 0
        self.lent = 0
        """The bytes of the pages that members have borrowed."""

    async def work[T](self, size: int, run: Callable[[], T]) -> T:
        return await self._work(size, run)

    def hold_page(self, size: int) -> bool:
        """For a page of a group's own records, which is released at once."""
        self.hold_ahead(size)
        return True

    def hold_ahead(self, more: int) -> None:
        self._held += more
        charged = self._budget.charge_for_prefetched(self._held)
        self._budget.change(charged - self._charged)
        self._charged = charged

    def has_room(self, *, reads_ahead: bool) -> bool:
        """Whether an unordered member may keep another page."""
        total, bytes_max = self._budget.total, self._budget.bytes_max
        return (
            total < bytes_max // 8
            if reads_ahead
            else total < bytes_max // 2 and self._held < bytes_max // 4
        )

    def can_lend(self, borrowed: int) -> bool:
        """Whether a member that has borrowed this many bytes may borrow another page."""
        return self.lent + borrowed < self._budget.bytes_max // 8

    def has_room_for_ordered(self) -> bool:
        """Whether an ordered member may start to read."""
        return max(self._budget.total, self._held) < self._budget.bytes_max // 2


class MemberFeed(ServiceFeed):
    """The feed of one member."""

    def __init__(
        self,
        service: FeedService,
        partitions: int,
        memory: MemberMemory,
        admission: UserAdmission,
        options: Options,
    ) -> None:
        super().__init__(service, partitions, memory, admission, options.selection, is_charged=False)
        self.memory = memory
        self._needs_all_partitions = options.ordered
        self.handled: Callable[[int], int | None] = lambda partition: None
        """The position up to which a partition is handled; None if the member does not hold it."""
        self.is_delayed: Callable[[int], bool] = lambda partition: False
        """Whether a partition's events wait for a backoff."""
        self._pages: dict[int, dict[int, int]] = {}
        """The sizes of the charged pages, by partition and by the position of their last event."""
        self._borrowed: dict[tuple[int, int], int] = {}
        """The sizes of those that are borrowed, by the same two keys."""
        self._waiting: dict[asyncio.Event, int] = {}
        """The reads that wait for room, with their partitions."""
        self._log = LOG.get()
        self._has_warned = False
        self._histories: dict[int, int] = {}
        """By partition, the history of the member's first read."""
        self._last_records: dict[int, int] = {}
        """By partition, the position of the newest deletion record that `may_have_changed` has seen."""

    async def follow(
        self,
        source: EventSource,
        first: int,
        selection: Selection,
        limit: int,
        *,
        waits: bool,
        history: int,
    ) -> Span:
        partition = source.partition
        follow = partial(super().follow, source, first, selection, limit, waits=waits, history=history)
        if source.kind != "partition":  # a group's own records
            return await follow()
        self._release(partition, lambda last: last >= first)  # the reader has dropped them
        span = await follow()
        self._histories.setdefault(partition, history)
        self._release_handled(partition)
        if span.events and not self._has_room_for(partition):
            del span
            span = await self._with_room(partition, partial(follow, waits=False))
        if span.events and not self.closing:
            self._charge(partition, span.events[-1].position, sum(map(size_of, span.events)))
        return span

    async def may_have_changed(self, partition: int, position: int) -> bool:
        """Whether events from this position on may have been erased, deleted or lost since they were read.
        A deletion record follows the events that it affects, so the newest one decides."""
        if partition not in self._histories or self._last_records.get(partition, 0) >= position:
            return True
        try:
            records, _ = await self.deletion_records(partition, 0, 1, self._histories[partition])
        except NotFound:
            return False
        except AccessDenied, HistoryChanged:
            return True
        if not records:  # the user may not read the newest one
            return True
        self._last_records[partition] = records[0].position
        return records[0].position >= position

    def _charge(self, partition: int, last: int, size: int) -> None:
        if self._must_borrow(partition):
            self._borrowed[partition, last] = size
            self.memory.lent += size
        pages = self._pages.setdefault(partition, {})
        self.memory.hold_ahead(size - pages.get(last, 0))  # an ordered reader can get a page twice
        pages[last] = size

    def poll(self) -> None:
        """Release the pages that are handled, and resume the reads that have room. Call this regularly."""
        for partition in self._pages:
            self._release_handled(partition)
        for has_room, partition in self._waiting.items():
            if self._has_room_for(partition):
                has_room.set()
        self._warn_if_held_up()

    def _warn_if_held_up(self) -> None:
        following = self._next_partition()
        is_held_up = following is not None and self._must_borrow(following) and not self._can_borrow()
        if is_held_up and not self._has_warned:
            self._log.warning(
                "this member's other partitions wait until a backoff ends, because the node has no memory"
                " for more of its events. Park the events that fail, or raise limits.held_bytes_max"
            )
        self._has_warned = is_held_up

    def close(self) -> None:
        for partition in self._pages:
            self._release(partition, lambda last: True)
        super().close()

    def _has_room_for(self, partition: int) -> bool:
        has_pages = any(self._pages.values())
        if self._needs_all_partitions:
            return has_pages or self.memory.has_room_for_ordered()
        if self.memory.has_room(reads_ahead=bool(self._pages.get(partition))):
            return True
        if self._pages.get(partition) or self._next_partition() not in (None, partition):
            return False
        return not has_pages or (self._must_borrow(partition) and self._can_borrow())

    def _next_partition(self) -> int | None:
        """The partition without a page that has waited longest."""
        return next((each for each in self._waiting.values() if not self._pages.get(each)), None)

    def _must_borrow(self, partition: int) -> bool:
        """Whether a partition's first page has no room, and all pages of the member are in backoff."""
        held = [each for each, pages in self._pages.items() if pages]
        if not held or partition in held or self.memory.has_room(reads_ahead=False):
            return False
        return all(map(self.is_delayed, held))

    def _can_borrow(self) -> bool:
        return self.memory.can_lend(sum(self._borrowed.values()))

    async def _with_room(self, partition: int, read: Callable[[], Awaitable[Span]]) -> Span:
        """Read a page when there is room for it. The read keeps its turn until the page has arrived."""
        has_room, self._log = asyncio.Event(), LOG.get()  # only the member's own tasks have its logger
        self._waiting[has_room] = partition
        try:
            while True:
                await has_room.wait()
                span = await read()
                if not span.events or self._has_room_for(partition):
                    return span
                del span
                has_room.clear()
        finally:
            del self._waiting[has_room]

    def _release_handled(self, partition: int) -> None:
        handled = self.handled(partition)
        self._release(partition, lambda last: handled is None or last <= handled)

    def _release(self, partition: int, is_gone: Callable[[int], bool]) -> None:
        pages = self._pages.get(partition, {})
        for last in list(filter(is_gone, pages)):
            self.memory.hold_ahead(-pages.pop(last))
            self.memory.lent -= self._borrowed.pop((partition, last), 0)
