"""The bounded queue in front of the batcher. It applies backpressure before an append has any effect.

The listeners push requests, and the batcher drains them once per loop iteration. When the queue is full,
the caller gets `QueueFull` at once (503, a definite error), so memory cannot grow without bound.

Any number of threads may push and pop, and no Python lock is taken. A second deque holds one *permit* per
free slot. A push first pops a permit, failing if none is left, and then appends the item. A pop first takes
the item and then returns the permit. So

    items held <= capacity - permits left        at every moment,

because between the two steps of either operation there is one permit too few, never one too many. A plain
length check before the append would let two threads pass together. The permits cost two more deque
operations per item, about 30 ns (`scripts/bench.py queue`).

Free-threaded Python: `deque` is documented as thread-safe for appends and pops at both ends, and
it locks itself where there is no GIL. This code needs only single operations to be atomic. This has not
been tested on a free-threaded interpreter.

Items leave in the order in which they were appended, so each producer's items stay in order.
"""

from collections import deque
from itertools import repeat

from allsource.storage.model.errors import QueueFull

WINDOW_US = 50_000
"""The length of a measuring window. Shorter delays do not matter."""


class LockFreeEventQueue[T]:
    """A bounded, thread-safe FIFO queue. None cannot be pushed, because `try_pop` returns it when empty."""

    __slots__ = ("_capacity", "_items", "_permits")

    def __init__(self, capacity: int) -> None:
        if capacity < 1:
            raise ValueError(f"a queue's capacity is at least 1, not {capacity}")
        self._capacity = capacity
        self._items: deque[T] = deque()
        self._permits: deque[None] = deque(repeat(None, capacity))

    def try_push(self, item: T) -> None:
        """Append an item. Raises `QueueFull`, and `TypeError` for None."""
        if item is None:
            raise TypeError("None means an empty queue and cannot be pushed")
        try:
            self._permits.pop()
        except IndexError:
            raise QueueFull(
                f"the ingest queue is full ({self._capacity} requests); nothing was done, retry soon",
                capacity=self._capacity,
            ) from None
        self._items.append(item)

    def try_pop(self) -> T | None:
        """Remove and return the oldest item, or None if the queue is empty."""
        try:
            item = self._items.popleft()
        except IndexError:
            return None
        self._permits.append(None)
        return item

    def put_back(self, item: T) -> None:
        """Undo the `try_pop` that returned this item. Nothing may have been pushed since."""
        self._permits.pop()
        self._items.appendleft(item)

    def peek(self) -> T | None:
        """Return the oldest item without removing it, or None. Another thread may pop it at any time."""
        try:
            return self._items[0]
        except IndexError:
            return None

    def drain(self, items_max: int | None = None) -> list[T]:
        """Remove and return up to `items_max` items (None: all current items), oldest first.

        Several threads may drain at once, and each item goes to exactly one.
        """
        count = len(self._items)
        if items_max is not None and items_max < count:
            count = items_max
        taken: list[T] = []
        while len(taken) < count and (item := self.try_pop()) is not None:
            taken.append(item)
        return taken

    def __len__(self) -> int:
        """How many items are waiting."""
        return len(self._items)

    @property
    def is_empty(self) -> bool:
        """Whether nothing is waiting."""
        return not self._items

    @property
    def is_full(self) -> bool:
        """Whether a push would be rejected now."""
        return not self._permits

    @property
    def capacity(self) -> int:
        """The maximum number of items."""
        return self._capacity

    @property
    def fill_ratio(self) -> float:
        """Items waiting / capacity, 0.0 to 1.0."""
        return len(self._items) / self._capacity


class ServiceRate:
    """The measured rate of one queue. Times are microseconds of one monotonic clock.

    A request that cannot be served before its deadline costs memory and work, delays heartbeats, and ends
    with an unknown outcome. It is better rejected at once, with a definite error.

    The rate is measured over a window, and counts only if the node was saturated: throughout the window,
    the backlog was at least as large as the number served in it. A node that kept up has unknown spare
    capacity, so it rejects nothing, even if a burst has arrived since. Completions also come in bursts,
    after a sync or a long loop iteration, and a window can end at the start of one. So the faster of two
    consecutive windows is used.
    """

    __slots__ = ("_before", "_began_us", "_lowest", "_served", "per_us")

    def __init__(self) -> None:
        self.per_us: float | None = None
        """Requests served per microsecond, or None while the queue is not saturated."""
        self._before: float | None = None
        """The rate in the previous window."""
        self._began_us = -1
        self._served = 0
        self._lowest = 0
        """The smallest backlog in the current window."""

    def served(self, count: int, left: int, now_us: int) -> None:
        """Record that `count` requests were served since the last call, and that `left` remain."""
        if not left:
            self._began_us = -1
            self.per_us = self._before = None
            return
        if self._began_us < 0:
            self._begin(left, now_us)
            return
        self._served += count
        self._lowest = min(self._lowest, left)
        took = now_us - self._began_us
        if took < WINDOW_US or not self._served:
            return
        before = self._before
        self._before = measured = self._served / took if self._lowest >= self._served else None
        self.per_us = None if measured is None or before is None else max(measured, before)
        self._begin(left, now_us)

    def _begin(self, left: int, now_us: int) -> None:
        self._began_us, self._served, self._lowest = now_us, 0, left

    def wait_us(self, length: int) -> int:
        """The estimated delay of the last of `length` queued requests."""
        return 0 if self.per_us is None else int(length / self.per_us)
