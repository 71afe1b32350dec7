"""Keeps the event loop from waiting for a slow disk: the storage interrupts a reader, which starts again.

An *attempt* is synchronous code that reads the storage between `Pacer.begin` and `Pacer.end`. Once it has
waited for the disk for a few milliseconds, its next lookup raises `Interrupted`. The caller lets the loop
run until the `Progress` is ready, and then repeats the attempt with it.

* Every attempt reads the current contents, and raises the same errors as without a pacer.
* Every attempt gets further than the previous one, whatever the caches hold. So a search must repeat its
  probes although the log grows (`Pacer.recall`, `steady_middle`).
* An attempt must have no effect before its last lookup. Attempts do not nest.

`Storage.check` and `Storage.records` return less instead of raising, and so does `Storage.entries` in an
attempt with a `grace_s`. Of the writes, only `Storage.rewrite` can be interrupted, before any change.
"""

from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from typing import Protocol, runtime_checkable

from allsource.storage.interface import Storage

BACKGROUND_GRACE_S = 0.005
"""The `grace_s` of background work. On a local SSD, its attempts end sooner, and so are not repeated."""


class Progress(Protocol):
    """What the earlier attempts have read, and what threads are fetching for the next. It holds those
    records in memory, so drop it after the last attempt."""

    @property
    def is_ready(self) -> bool:
        """Whether the next attempt can begin."""
        ...

    def when_ready(self, callback: Callable[[], object]) -> None:
        """Call `callback` once it `is_ready`: at once, or later in another thread."""
        ...


class Interrupted(Exception):
    """A lookup was not made, because the event loop would wait too long for the disk."""

    def __init__(self, progress: Progress) -> None:
        super().__init__()
        self.progress = progress


class Pacer:
    """Marks the attempts on one storage. This base class never interrupts them."""

    def begin(
        self, progress: Progress | None = None, uses_threads: bool = True, grace_s: float = 0.0
    ) -> None:
        """Begin the first attempt, or repeat an interrupted one. Without `uses_threads`, all lookups stay
        on the loop, and the progress is always ready. The attempt may take `grace_s` in any case."""

    def end(self) -> None:
        """End the attempt, whatever its outcome."""

    def recall[T](self, partition: int, key: Hashable, value: T) -> T:
        """The first `value` that a repeated attempt of this reader has passed with `key`, since the
        partition's log was last truncated. It must stay valid when the log grows or is scavenged."""
        return value

    def waited_s(self) -> float:
        """A clock that runs while the loop's thread is blocked. It stands still if there is no disk."""
        return 0.0


@runtime_checkable
class Paced(Protocol):
    """A storage that can interrupt its readers."""

    @property
    def pacer(self) -> Pacer: ...


def pacer_of(store: Storage) -> Pacer:
    """The storage's pacer, or one that never interrupts."""
    return getattr(store, "pacer", None) or Pacer()  # `isinstance` with a protocol takes microseconds


def steady_middle(low: int, high: int) -> int:
    """The next probe of a binary search in `range(low, high)`. It splits the range at a multiple of the
    highest power of two, so it rarely moves when `high` grows."""
    bits = (low ^ high).bit_length() - 1
    return (high >> bits << bits) - 1


@contextmanager
def background_scan(pacer: Pacer) -> Iterator[None]:
    """An attempt of background work whose reads return less instead of raising."""
    pacer.begin(None, False, BACKGROUND_GRACE_S)
    try:
        yield
    finally:
        pacer.end()
