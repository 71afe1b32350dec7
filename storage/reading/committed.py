"""Finds the state of a stream or tag as of a log index.

Storage also exposes uncommitted entries, so a stream's head (its newest version) can belong to an append
that never commits. A read must use the newest committed slice instead. A slice is the range of events that
one append added to a stream or tag, and an `EventSequence` looks slices up by version or tag number.
"""

from collections.abc import Callable, Sequence

from allsource.storage.interface import Storage
from allsource.storage.model.answers import StreamInfo
from allsource.storage.model.appends.kept_ids import keeps_ids
from allsource.storage.model.deletion.views import DeletionRecords, DeletionView
from allsource.storage.model.entry import Part, Place, is_filler
from allsource.storage.model.log import StreamHead, StreamSlice, TagSlice
from allsource.storage.model.lookups import Lookups
from allsource.storage.model.packing import new_tuple
from allsource.storage.model.partition import deletions_stream
from allsource.storage.model.timer_state.timer_scan import Pausing
from allsource.storage.reading.runs import EventSequence, StreamSequence

_SEARCH_WORK = 64 << 10
"""What a binary search in an index counts as, in the unit of `Lookups.work`."""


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


def was_deleted_by(
    log: Storage,
    partition: int,
    place: Place,
    until_us: int,
    records: DeletionRecords,
    unless_kept: bool = False,
) -> Pausing[bool]:
    """Whether every event of the append at `place` was deleted at `until_us` or earlier. With
    `unless_kept`, False if it keeps its ids. Raises `Corrupt`.

    The deletion records decide this, and not the index of ids (rule 105).
    """
    if not log.has_deletions or partition >= log.partition_count:
        return False
    records.lookups.charge(_SEARCH_WORK)
    if not (index := last_record_by(log, partition, until_us, place.index)):
        return False
    expired = DeletionView(log, partition, index, records)
    append = records.lookups.entry(place.index).appends[place.ordinal]
    if unless_kept and keeps_ids(append.marks):
        return False
    for part in append.parts:
        yield
        if not are_expired([part], expired, until_us):
            return False
    return True


def began_with_kept_ids(log: Storage, partition: int, stream: str, lookups: Lookups) -> bool:
    """Whether the entry of the stream's first append keeps the id of each of the stream's events."""
    for first in log.slices(partition, stream, 1, forward=True, slices_max=1):
        appends = lookups.entry(first.index).appends
        own = [(append, part) for append in appends for part in append.parts if part.stream == stream]
        return all(keeps_ids(append.marks) and part.count == 1 for append, part in own)
    return False


def last_record_by(log: Storage, partition: int, until_us: int, index_min: int = 0) -> int:
    """The log index of the newest deletion record that is dated `until_us` or earlier, or 0 if there is
    none from `index_min` on."""
    records = deletions_stream(partition, log.partition_count)
    head = log.head(partition, records)
    if head is None or head.index < index_min:
        return 0
    sequence = StreamSequence(log, partition, records)
    newest = newest_slice(sequence, head.version, lambda record: is_until(record, until_us))
    return 0 if newest is None or newest.index < index_min else newest.index


def are_expired(parts: Sequence[Part], expired: DeletionView, until_us: int) -> bool:
    """Whether the deduplication window of an append with these parts began at `until_us` or earlier.
    `expired` is the view as of `last_record_by` that time."""
    for part in parts:
        if not is_filler(part):
            state = expired.state_of(part.stream)
            if part.last_version >= state.first_version or state.remembered_from_us > until_us:
                return False
    return True
