"""The merge of an ordered reader: one order over several partitions, with every cause before its effects.

It relies on three facts. Timestamps never decrease within a partition. An effect has a higher timestamp
than its cause. And a cause was committed before its effect was appended, so a linearizable read that begins
after the reader has learned of the effect finds the cause.

The reader reads in numbered rounds. An event that it knew in round `r` may be delivered when no other
partition can hold an undelivered cause, which is so if that partition's next event

- does not sort before it by (timestamp, partition), or
- did not exist yet in a round after `r`.

For example, round 5 finds nothing new in partition 0, and then an event in partition 1. Its cause may have
reached partition 0 between the two reads. If round 6 finds nothing there either, the event is delivered.

So a live event waits for one more round. A replay needs none, because the first round reveals where each
partition ends. The second condition also lets an event pass those that a slower clock stamps later, so no
clock can delay it for long. Events that existed before the reader began are delivered by (timestamp,
partition, position), whatever the page size. docs/internals/ordering.md has the argument in full.

The caller sends the reads of `begin_round`, passes each response to `add`, and calls `release` until it
returns None. While the merge `is_idle`, the caller waits with the long polls of `polls`.
"""

from bisect import bisect_left, bisect_right
from collections import Counter, deque
from collections.abc import Mapping
from dataclasses import dataclass
from operator import attrgetter
from typing import NamedTuple

from allsource.storage.model.events import Event
from allsource.storage.model.reads.subscriptions import (
    EVENT_BYTES,
    EVENT_BYTES_AT_FIRST,
    Delivery,
    Span,
    size_of,
)

_NEVER = 1 << 64
"""Later than every timestamp and every round."""
_ALL_READ = 1
"""A backward read that has reached this position has nothing left."""

_timestamp_of = attrgetter("timestamp_us")
_sort_key = attrgetter("timestamp_us", "partition", "position")


class Fetch(NamedTuple):
    """A read of at most `limit` events of a partition, from the position `first` on."""

    partition: int
    first: int
    limit: int


def is_later_round(absent_in: int, known_in: int) -> bool:
    """Whether an event that did not exist in round `absent_in` is too new to have caused one that was known
    in round `known_in`. The same round proves nothing, because its reads are served at different times."""
    return absent_in > known_in


@dataclass(slots=True)
class _Page:
    """The unreleased rest of a `Span`, which is the result of one read."""

    events: list[Event]
    next: int
    deleted: int
    size: int
    from_us: int
    """No position of the page has a lower timestamp."""
    known_in: int
    """A round by which all its positions were known to be committed."""
    absent_in: int
    """The last round in which none of them existed, or 0."""

    @property
    def has_only_deleted(self) -> bool:
        return self.deleted > 0 and not self.events


class _Partition:
    """What the reader knows of a partition, and the pages that it has not released."""

    def __init__(self, number: int, first: int) -> None:
        self.number = number
        self.pages: deque[_Page] = deque()
        self.size = 0
        self.event_bytes = EVENT_BYTES_AT_FIRST
        self.released = first
        """The next position to release."""
        self.next = first
        """The next position to fetch."""
        self.floor_us = 0
        """No position from `next` on has a lower timestamp."""
        self.has_more = True
        self.reading_in = 0
        """The round of the read in flight, or 0."""
        self.drained_in = 0
        """The last round whose read reached the partition's end."""
        self.known_end = self.known_in = 0
        """The positions up to `known_end` were known to be committed by round `known_in`."""
        self.first_end: int | None = None
        """Its last position when the reader began."""

    def barrier_us(self, known_in: int) -> int:
        """The lowest timestamp at which this partition may have an outstanding cause of the events known by
        round `known_in`; `_NEVER` if it can have none. Events that sort after the barrier must wait.
        Deleted events count as causes, so that they are reported before their effects."""
        # Pages known by that round are sorted together with the effects, so they need no barrier.
        for page in self.pages:
            if page.known_in > known_in or page.has_only_deleted:
                return _NEVER if is_later_round(page.absent_in, known_in) else page.from_us
        return _NEVER if is_later_round(self.drained_in, known_in) else self.floor_us

    def take(self, known_in: int, bound: tuple[int, int], events: list[Event]) -> int:
        """Move the events that were known in this round, and do not sort after `bound`, to `events`.
        Returns how many deleted events their pages report."""
        bound_us, bound_partition = bound
        # At the bound's own timestamp, the partition number breaks the tie.
        cut = bisect_right if self.number <= bound_partition else bisect_left
        deleted = 0
        while self.pages and not (page := self.pages[0]).has_only_deleted:
            count = cut(page.events, bound_us, key=_timestamp_of) if page.known_in <= known_in else 0
            if page.events and not count:
                break
            deleted += page.deleted
            if count == len(page.events):
                events += self.pop().events
                continue
            events += page.events[:count]
            freed = page.size * count // len(page.events)
            self.released, self.size = events[-1].position + 1, self.size - freed
            page.events, page.size, page.deleted = page.events[count:], page.size - freed, 0
            page.from_us = page.events[0].timestamp_us
            break
        return deleted

    def pop(self) -> _Page:
        """Release the first page."""
        page = self.pages.popleft()
        self.released, self.size = page.next, self.size - page.size
        return page


class OrderedMerge:
    """Merges the partitions in `firsts`, each from its position there.

    A read asks for at most `page` events. The merge holds about `bytes_max` bytes at most, in two pages for
    each partition, but a page has at least one event. Without `reads_ahead`, it holds one page for each.
    """

    def __init__(
        self, firsts: Mapping[int, int], *, page: int, bytes_max: int, reads_ahead: bool = True
    ) -> None:
        self._partitions = {number: _Partition(number, firsts[number]) for number in sorted(firsts)}
        self._all = list(self._partitions.values())
        self._page_events = page
        self._page_bytes = max(1, bytes_max // (2 * max(1, len(firsts))))
        self._refill_bytes = self._page_bytes if reads_ahead else 0
        """A partition is read again once it holds no more than this."""
        self._round = 0

    def discard(self) -> None:
        """Free the held events. The merge must not be used afterwards."""
        for partition in self._all:
            partition.pages.clear()

    # -- reading

    def begin_round(self) -> list[Fetch]:
        """The linearizable reads to send now, if any.

        A partition with more events is read as soon as there is room for them. The *drained* partitions,
        which were read to their ends, are read again together: when a held event needs a later round, and
        none of them has a read in flight.
        """
        partitions = self._all
        if self._round == 1 and any(each.reading_in for each in partitions):
            return []  # so that all stored events are known in the same round
        # A held page needs a read of every drained partition in a later round than its own.
        needed_round = max([each.pages[-1].known_in + 1 for each in partitions if each.pages], default=0)
        is_rereading = any(each.reading_in and not each.has_more for each in partitions)
        due = [
            each
            for each in partitions
            if not each.reading_in
            and each.size <= self._refill_bytes
            and (each.has_more or (not is_rereading and each.drained_in < needed_round))
        ]
        if due:
            self._round += 1
        for partition in due:
            partition.reading_in = self._round
        return [self._fetch_of(partition) for partition in due]

    def polls(self) -> list[Fetch]:
        """The long polls with which an idle reader waits. Any replica may serve them."""
        return [self._fetch_of(partition) for partition in self._all]

    def _fetch_of(self, partition: _Partition) -> Fetch:
        size = self._page_bytes * 7 // 8  # a margin, so that few pages are cut
        limit = min(self._page_events, size // partition.event_bytes)
        return Fetch(partition.number, partition.next, max(1, limit))

    def add(self, number: int, *spans: Span) -> None:
        """Buffer the response to a read of `begin_round`: one span, or several consecutive ones."""
        partition = self._partitions[number]
        assert partition.reading_in
        assert spans[0].first == partition.next
        if partition.first_end is None:
            partition.first_end = spans[-1].newest
        self._hold(partition, spans)
        if not partition.has_more:
            partition.drained_in = partition.reading_in
        partition.reading_in = 0

    def add_polled(self, number: int, *spans: Span) -> None:
        """Buffer the response to a long poll, unless a round has overtaken it. It may come from a lagging
        replica, so it does not show where the partition ends."""
        partition = self._partitions[number]
        if not partition.reading_in and spans[0].first == partition.next:
            self._hold(partition, spans)

    def _hold(self, partition: _Partition, spans: tuple[Span, ...]) -> None:
        """Buffer these spans, and cut off a span that exceeds the size of a page."""
        for span in spans:
            if span.next == span.first:  # the usual response in a live round
                partition.has_more = not span.reaches_the_end
                continue
            size = size_of(span.events)
            if span.events:
                partition.event_bytes = max(1, size // (len(span.events) + span.omitted))
            # A span with deleted events stays whole, because `_cut` cannot divide their count.
            is_too_large = size > self._page_bytes and len(span.events) > 1 and not span.deleted
            if is_too_large:  # the events are larger than those before, so the rest is read again
                span = _cut(span, self._page_bytes)
                size = size_of(span.events)
            partition.has_more = not span.reaches_the_end
            self._hold_span(partition, span, size)
            if is_too_large:
                return

    def _hold_span(self, partition: _Partition, span: Span, size: int) -> None:
        """Buffer one span as a page, with the rounds in which its positions were first known and last
        absent."""
        if span.next - 1 > partition.known_end:
            partition.known_end, partition.known_in = span.newest, self._round
        events = span.events
        from_us = events[0].timestamp_us if events else partition.floor_us
        partition.pages.append(
            _Page(events, span.next, span.deleted, size, from_us, partition.known_in, partition.drained_in)
        )
        partition.size += size
        partition.next = span.next
        partition.floor_us = max(events[-1].timestamp_us if events else from_us, span.reached_us)

    # -- delivering

    def release(self) -> Delivery | None:
        """The next events that may be delivered, in order; None if there are none yet. A span that has only
        deleted events is released on its own."""
        holding = [each for each in self._all if each.pages]
        if not holding:
            return None
        for partition in holding:
            if partition.pages[0].has_only_deleted:
                page = partition.pop()
                return Delivery([], {partition.number: page.next}, page.deleted)
        before = [each.released for each in holding]
        drained = [each.drained_in for each in self._all if not each.pages and not each.has_more]
        # Every drained partition was read again after round `confirmed`, so none of them can hold a cause
        # of the events known by that round.
        confirmed = min(drained, default=_NEVER) - 1
        oldest = min([each.pages[0].known_in for each in holding])
        events: list[Event] = []
        deleted = 0
        # Release the events known by that round, and then those of the oldest held round, each up to the
        # lowest barrier. The second pass lets an old event overtake newer ones from a slower clock.
        for known_in in (confirmed, oldest) if oldest < confirmed else (oldest,):
            bound = min([(each.barrier_us(known_in), each.number) for each in self._all])
            taken: list[Event] = []
            deleted += sum([each.take(known_in, bound, taken) for each in holding])
            taken.sort(key=_timestamp_of)  # stable, so equal timestamps stay by partition and position
            events += taken
        moved = zip(holding, before, strict=True)
        ends = {each.number: each.released for each, first in moved if each.released > first}
        return Delivery(events, ends, deleted) if ends else None

    # -- progress

    @property
    def is_idle(self) -> bool:
        """Whether every event that the reader knows of is released, and no read is in flight."""
        return not any(each.pages or each.has_more or each.reading_in for each in self._all)

    @property
    def is_complete(self) -> bool:
        """Whether every event that existed when the reader began is released."""
        return all(each.first_end is not None and each.released > each.first_end for each in self._all)

    def without_later(self, events: list[Event]) -> list[Event]:
        """The last events of a finite read: those up to the last one that existed when the reader began.
        Any newer event before that one stays, because it may be a cause."""
        count = len(events)
        while count:
            last = events[count - 1]
            if last.position <= (self._partitions[last.partition].first_end or 0):
                break
            count -= 1
        return events[:count]

    @property
    def positions(self) -> dict[int, int]:
        """The next position to release in each partition."""
        return {each.number: each.released for each in self._all}

    @property
    def held_bytes(self) -> int:
        """The approximate memory of the events that are fetched and not released."""
        return sum([each.size for each in self._all])


class BackwardMerge:
    """Collects the newest `limit` events of several partitions by (timestamp, partition, position), each
    partition before its position in `befores`; 0 means from its newest event on. It stops early when the
    events have `bytes_max` bytes.

    The caller reads what is `wanted`, passes each page to `add`, and calls `release`, as often as it likes.
    """

    def __init__(self, befores: Mapping[int, int], limit: int, bytes_max: int) -> None:
        self.events: list[Event] = []
        """The result so far, newest first."""
        self._limit, self._bytes_left = limit, bytes_max
        self._lowest_read = dict(befores)
        """By partition, the lowest position that has been read: 0 before the first page."""
        self._held: list[Event] = []

    @property
    def _has_room(self) -> bool:
        return len(self.events) < self._limit and self._bytes_left > 0

    def wanted(self) -> list[tuple[int, int]]:
        """The partitions to read backward now, each with its first position; 0 for the newest."""
        holding = {event.partition for event in self._held}
        return [
            (partition, max(0, before - 1))
            for partition, before in self._lowest_read.items()
            if before != _ALL_READ and partition not in holding and self._has_room
        ]

    def add(self, partition: int, events: list[Event], next_from: int) -> None:
        """Buffer a backward page. `next_from` is where the next page starts, or 0 if there is none."""
        self._held += events
        self._lowest_read[partition] = next_from + 1

    def release(self) -> None:
        """Move the newest held events to the result, until a partition has none held and must be read
        further."""
        self._held.sort(key=_sort_key)
        counts = Counter(event.partition for event in self._held)
        # A partition with unread events and none held may have the newest event.
        if any(
            before != _ALL_READ and not counts[partition] for partition, before in self._lowest_read.items()
        ):
            return
        while self._held and self._has_room:
            self.events.append(event := self._held.pop())
            self._bytes_left -= len(event.data) + len(event.metadata)
            counts[event.partition] -= 1
            if not counts[event.partition] and self._lowest_read[event.partition] != _ALL_READ:
                return

    @property
    def positions(self) -> dict[int, int]:
        """The `befores` of a merge that continues after the result."""
        return self._lowest_read | {event.partition: event.position + 1 for event in self._held}


def _cut(span: Span, size: int) -> Span:
    """The beginning of a span that fits into this size, with at least one event."""
    count = 0
    for event in span.events:
        size -= len(event.data) + len(event.metadata) + EVENT_BYTES
        if size < 0 and count:
            break
        count += 1
    return Span(span.first, span.events[count - 1].position + 1, span.newest, span.events[:count])
