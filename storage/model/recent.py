"""`Recent`: a bounded cache of recently used values, as fast as a dict.

It approximates LRU with two generations. New values go into the young generation. When that is full, it
replaces the old one. A hit in the old generation moves the value back to the young one.

Invariants: a young value hides an old one with the same key, so a stale value is never returned. Each
generation holds `size_max`, plus whatever was added between two calls of `age` (`put` always calls it).
Nothing added since the last `age` is evicted. A leader relies on that for stream heads that are not yet in
storage.

The young generation is the dict itself, so a hit, which is on the path of every append, runs no Python
code. Only a miss calls `__missing__`.
"""

from collections.abc import Callable, Hashable, Iterable
from typing import Generic, TypeVar

K = TypeVar("K", bound=Hashable)
V = TypeVar("V")


class Recent(dict[K, V | None], Generic[K, V]):  # noqa: UP046 (see `node.compiled.modules`)
    """A two-generation cache. `cache[key]` returns None on a miss. The other dict operations (`in`, `get`,
    `len`) see only the young generation."""

    __slots__ = ("_old", "_size", "_size_max", "_size_of")

    def __init__(self, size_max: int, size_of: Callable[[V], int] | None = None) -> None:
        """`size_max` is the capacity of a generation: a number of values, or the sum of `size_of` over
        them. With `size_of`, add values only through `put`."""
        super().__init__()
        self._old: dict[K, V | None] = {}
        self._size_max = size_max
        self._size_of = size_of
        self._size = 0

    def __missing__(self, key: K) -> V | None:
        value = self._old.pop(key, None)
        if value is not None:
            self[key] = value
            if self._size_of is not None:
                self._size += self._size_of(value)
        return value

    def is_empty(self) -> bool:
        """Whether every lookup would miss."""
        return len(self) == 0 and not self._old

    def put(self, key: K, value: V) -> None:
        """Remember a value; may begin a new generation."""
        if self._size_of is not None:
            self._size += self._size_of(value)
        self[key] = value
        self.age()

    def age(self) -> None:
        """Start a new generation if the young one is full. After this call, any earlier value may be
        evicted."""
        full = len(self) if self._size_of is None else self._size
        if full >= self._size_max:
            self._old = dict(self)
            super().clear()
            self._size = 0

    def drop(self, keys: Iterable[K]) -> None:
        """Forget these."""
        for key in keys:
            self.pop(key, None)
            self._old.pop(key, None)

    def clear(self) -> None:
        """Forget everything."""
        super().clear()
        self._old.clear()
        self._size = 0


class Doorkeeper[K: Hashable]:
    """Admits a value to a cache on its second use (2Q: Johnson and Shasha, VLDB 1994).

    Caching a large value that is never used again can cost more than creating it, because its memory is
    cold by the time it is freed and reused. It also evicts values that are in use.
    """

    def __init__(self, size_max: int) -> None:
        """`size_max` is the cache's capacity. A key is remembered as long as its value would have been."""
        # Each value is itself a size, so `int` serves as `size_of`.
        self._sizes: Recent[K, int] = Recent(size_max, int)

    def admits(self, key: K, size: int) -> bool:
        """Whether this key was seen recently."""
        if self._sizes[key] is not None:
            return True
        self._sizes.put(key, size)
        return False
