"""Finds the state of a stream or tag as of a log index.

Storage also exposes uncommitted entries, so a stream's head (its newest version) can belong to an append
that never commits. A read must use the newest committed slice instead. A slice is the range of events that
one append added to a stream or tag, and an `EventSequence` looks slices up by version or tag number.
"""

from __future__ import annotations

from collections.abc import Callable

from allsource.storage.interface import Storage
from allsource.storage.model.answers import StreamInfo
from allsource.storage.model.deletions import state_at
from allsource.storage.model.entry import Place, is_filler
from allsource.storage.model.log import StreamHead, StreamSlice, TagSlice
from allsource.storage.model.packing import new_tuple
from allsource.storage.model.partition import deletions_stream
from allsource.storage.reading.runs import EventSequence, StreamSequence


def info_of(log: Storage, partition: int, stream: str, head: StreamHead, bound: int) -> StreamInfo | None:
    """A stream's metadata as of log index `bound`, or None if it had no events then. `head` is its newest
    head, committed or not."""
    if head.index <= bound:
        return new_tuple(StreamInfo, (stream, partition, head.version, head.created_us, head.updated_us))
    sequence = StreamSequence(log, partition, stream)
    newest = newest_slice(sequence, head.version, lambda piece: piece.index <= bound)
    if not isinstance(newest, StreamSlice):
        return None
    return StreamInfo(stream, partition, last_of(newest), head.created_us, newest.timestamp_us)


def newest_slice(
    sequence: EventSequence, last: int, is_in: Callable[[StreamSlice | TagSlice], bool]
) -> StreamSlice | TagSlice | None:
    """The newest slice that satisfies `is_in`, in a sequence with `last` events.

    `is_in` must hold for all earlier slices and for no later one. This is a binary search, because a
    hundred thousand appends may follow the result.
    """
    newest: StreamSlice | TagSlice | None = None
    low, high = 0, last
    while low < high:
        middle = (low + high + 1) // 2
        piece = sequence.slices(middle, forward=False, slices_max=1)
        if piece and is_in(piece[0]):
            newest = piece[0]
            low = max(middle, last_of(newest))  # `middle` may be in a hole that scavenging left
        else:
            high = piece[0][0] - 1 if piece else middle - 1
    return newest


def last_of(piece: StreamSlice | TagSlice | None) -> int:
    """The number of a slice's last event, or 0 for None."""
    return 0 if piece is None else piece[0] + piece[1] - 1


def is_until(piece: StreamSlice | TagSlice, time_us: int) -> bool:
    """Whether a stream's slice was appended at or before `time_us`."""
    return isinstance(piece, StreamSlice) and piece.timestamp_us <= time_us


def was_deleted_by(log: Storage, partition: int, place: Place, until_us: int) -> bool:
    """Whether every event of the append at `place` was deleted at `until_us` or earlier. Raises
    `Corrupt`.

    The ids of a deleted append identify a retry for the deduplication window. The index of ids cannot tell
    when that ends: each replica scavenges at its own pace, and a stream's first and last deleted parts keep
    their rows for good. The deletion records therefore decide.
    """
    if not log.has_deletions or partition >= log.partition_count:
        return False
    records = deletions_stream(partition, log.partition_count)
    head = log.head(partition, records)
    if head is None or head.index <= place.index:
        return False
    sequence = StreamSequence(log, partition, records)
    newest = newest_slice(sequence, head.version, lambda record: is_until(record, until_us))
    if newest is None or newest.index <= place.index:
        return False
    parts = log.entries_at(partition, [place.index])[0].appends[place.ordinal].parts
    ends = {part.stream: part.last_version for part in parts if not is_filler(part)}
    return all(
        last < state_at(log, partition, stream, newest.index)[0].first_version
        for stream, last in ends.items()
    )
