"""What a stream, or a tag, is as of a log index: storage shows what is not committed too.

A head may be of an append that is never confirmed. Then the newest committed slice before it counts.
"""

from __future__ import annotations

from collections.abc import Callable

from allsource.node.requests.read.runs import Axis, Slices, StreamAxis
from allsource.storage.model.answers import StreamInfo
from allsource.storage.model.log import StreamHead, StreamSlice, TagSlice


def info_of(log: Slices, partition: int, stream: str, head: StreamHead, bound: int) -> StreamInfo | None:
    """A stream's facts as of log index `bound`; None if it had no event then. `head`: the newest one."""
    if head.index <= bound:
        return StreamInfo(stream, partition, head.version, head.created_us, head.updated_us)
    axis = StreamAxis(log, partition, stream)
    newest = newest_slice(axis, head.version, lambda found: found.index <= bound)
    if not isinstance(newest, StreamSlice):
        return None
    return StreamInfo(stream, partition, last_of(newest), head.created_us, newest.timestamp_us)


def newest_slice(
    axis: Axis, last: int, is_in: Callable[[StreamSlice | TagSlice], bool]
) -> StreamSlice | TagSlice | None:
    """The newest slice that `is_in`, of what has `last` events; all before it are in, and none behind it.

    So it is found by halving: there may be a hundred thousand appends behind it.
    """
    newest: StreamSlice | TagSlice | None = None
    low, high = 0, last
    while low < high:
        middle = (low + high + 1) // 2
        found = axis.slices(middle, forward=False, slices_max=1)
        if found and is_in(found[0]):
            newest = found[0]
            low = last_of(newest)
        else:
            high = found[0][0] - 1 if found else middle - 1
    return newest


def last_of(found: StreamSlice | TagSlice | None) -> int:
    """The number of a slice's last event; 0 for none."""
    return 0 if found is None else found[0] + found[1] - 1


def is_until(found: StreamSlice | TagSlice, time_us: int) -> bool:
    """Whether a slice of a stream is of this time or earlier."""
    return isinstance(found, StreamSlice) and found.timestamp_us <= time_us
