"""Decides whether the event ids of a deleted append still identify a retry.

They do for the deduplication window. The index of ids cannot tell when that ends: each replica scavenges at
its own pace, and a stream's first and last deleted parts keep their rows for good. The deletion records
therefore decide.
"""

from __future__ import annotations

from allsource.storage.interface import Storage
from allsource.storage.model.deletions import state_at
from allsource.storage.model.entry import Place, is_filler
from allsource.storage.model.partition import deletions_stream
from allsource.storage.reading.committed import is_until, newest_slice
from allsource.storage.reading.runs import StreamSequence


def was_deleted_by(log: Storage, partition: int, place: Place, until_us: int) -> bool:
    """Whether every event of the append at `place` was deleted at `until_us` or earlier. Raises
    `Corrupt`."""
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
