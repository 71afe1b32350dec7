"""Merges several writes to one partition, so that a backend handles each partition once.

One `Storage.write` call can name a partition more than once, for example a vote, then entries, then a
truncation. A backend computes a truncation from the stored log, not from its half-built batch. Later writes
are therefore folded into earlier ones, so each partition gets one truncation followed by one append.
"""

from __future__ import annotations

from collections.abc import Sequence

from allsource.storage.model.log import PartitionWrite


def combined(writes: Sequence[PartitionWrite]) -> Sequence[PartitionWrite]:
    """The same change with each partition named once; `writes` itself if it already is so."""
    if len(writes) < 2 or len({write.partition for write in writes}) == len(writes):
        return writes
    merged: dict[int, PartitionWrite] = {}
    for write in writes:
        earlier = merged.get(write.partition)
        merged[write.partition] = write if earlier is None else _folded(earlier, write)
    return list(merged.values())


def check_continues(write: PartitionWrite, last_index: int) -> None:
    """Assert that the entries continue a log that now has `last_index` entries."""
    end = last_index
    if write.truncate_from is not None:
        end = min(end, write.truncate_from - 1)
    for entry in write.entries:
        assert entry.first_index == end + 1, f"entry {entry.partition}/{entry.index} where {end + 1} is due"
        assert entry.partition == write.partition, f"entry of partition {entry.partition}"
        end = entry.index


def _folded(earlier: PartitionWrite, later: PartitionWrite) -> PartitionWrite:
    truncate_from, entries = earlier.truncate_from, list(earlier.entries)
    if later.truncate_from is not None:
        entries = [entry for entry in entries if entry.index < later.truncate_from]
        # A truncation within the earlier entries is past the end of the stored log, so it is harmless.
        truncate_from = min(truncate_from or later.truncate_from, later.truncate_from)
    return PartitionWrite(
        earlier.partition,
        later.hard if later.hard is not None else earlier.hard,
        truncate_from,
        [*entries, *later.entries],
    )
