"""Reads without a `limit`. They return everything, or raise `TooLarge` before they exhaust the memory."""

from collections.abc import Awaitable, Callable, Sequence

from allsource.storage.model.answers import StreamInfo
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.errors import TooLarge
from allsource.storage.model.events import Event
from allsource.storage.model.reads.pages import PageRead, ReadPartition, ReadStream, ReadTag

BYTES_MAX = 256 << 20
OBJECT_BYTES = 512
"""The memory of an event or of a stream's metadata, apart from data and metadata."""
_FIRST_LIMIT = 1000
_GROWTH_MAX = 32

_INSTEAD = {
    ReadStream: "iterate with stream()",
    ReadTag: "read pages with limit= and from_number=",
    ReadPartition: "iterate with scan([partition])",
    StreamInfo: "list pages with limit= and after=",
}


class _All(int):
    def __repr__(self) -> str:
        return "ALL"


ALL: int = _All(NUMBER_MAX)
"""The default `limit`. It differs from None only in the bound on memory."""


class MemoryBound:
    """Adds up the memory of a result that has this kind of read, or `StreamInfo` for a listing."""

    def __init__(self, kind: type[PageRead | StreamInfo]) -> None:
        self._kind = kind
        self.bytes_max, self.used = BYTES_MAX, 0

    def add(self, items: Sequence[Event | StreamInfo]) -> None:
        """Raises `TooLarge` above `BYTES_MAX`."""
        self.used += OBJECT_BYTES * len(items)
        self.used += sum([len(item.data) + len(item.metadata) for item in items if isinstance(item, Event)])
        if self.used > self.bytes_max:
            raise TooLarge(
                f"the whole result needs more than {BYTES_MAX >> 20} MiB of memory; {_INSTEAD[self._kind]},"
                " or pass limit=None to hold it all",
                limit=BYTES_MAX,
            )


def bound_of(limit: int | None, read: PageRead) -> MemoryBound | None:
    """The bound of a call with this `limit`. Only the default has one."""
    return MemoryBound(type(read)) if limit is ALL else None


async def list_whole(read: Callable[[int], Awaitable[list[StreamInfo]]]) -> list[StreamInfo]:
    """All streams that `read` has. It takes a limit, and returns fewer items only at the end. A longer
    result is read again from its start, so it is as consistent as one call of `read`."""
    items = await read(limit := _FIRST_LIMIT)
    while len(items) >= _FIRST_LIMIT:
        bound = MemoryBound(StreamInfo)
        bound.add(items)
        if len(items) < limit:
            break
        fitting = limit * BYTES_MAX // bound.used
        limit = min(fitting + fitting // 8, _GROWTH_MAX * limit)
        items.clear()
        items = await read(limit)
    return items
