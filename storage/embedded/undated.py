"""Repairs the entries that an embedded store of release 0.4 wrote with the timestamp 0.

It did so when it deleted a stream that had only timers, and concurrent appends shared that entry. Such an
entry misleads a search by time, and retention takes its events for expired. It gets the timestamp of the
next entry, which is not earlier than its true time.
"""

from __future__ import annotations

from contextlib import suppress

from allsource.storage.interface import Storage
from allsource.storage.model.entry import Entry, with_timestamp
from allsource.storage.model.errors import Corrupt, DiskFull
from allsource.storage.model.timer_records import STREAM_MARKS

_REPAIRED = "undated_repaired"
_BYTES_AT_ONCE = 4 << 20


def repair_undated(storage: Storage, now_us: int) -> None:
    """Read the partitions that have had timers, once in the life of a store. A damaged or full store must
    still open, so its repair is repeated the next time."""
    if storage.get_meta(_REPAIRED):
        return
    left = storage.partition_count
    for partition in range(storage.partition_count):
        with suppress(Corrupt, DiskFull):
            if storage.has_format_4 and storage.mark_names(partition, STREAM_MARKS, "", 1):
                _repair(storage, partition, now_us)
            left -= 1
    if not left:
        with suppress(DiskFull):
            storage.stage_meta({_REPAIRED: b"1"})


def _repair(storage: Storage, partition: int, now_us: int) -> None:
    undated: list[Entry] = []

    def date(timestamp_us: int) -> None:
        if undated:
            storage.rewrite(partition, [with_timestamp(each, timestamp_us) for each in undated], {})
            storage.sync()
            undated.clear()

    index, last, newest_us = 0, storage.load(partition).last_index, 0
    while index < last:
        for entry in storage.entries(partition, index + 1, last, _BYTES_AT_ONCE):
            index, newest_us = entry.index, max(newest_us, entry.timestamp_us)
            if entry.timestamp_us:
                date(newest_us)
            elif newest_us or undated or entry.count:  # a log can begin with undated configurations
                undated.append(entry)
    date(max(newest_us, now_us))
