"""Repairs the entries that an embedded store of release 0.4 wrote with the timestamp 0.

It did so when it deleted a stream that had only timers, and concurrent appends shared that entry. Such an
entry misleads a search by time, and retention takes its events for expired. It gets the timestamp of the
next entry, which is not earlier than its true time.
"""

from contextlib import suppress

import msgspec

from allsource.storage.interface import Storage
from allsource.storage.model.entry import Entry, with_timestamp
from allsource.storage.model.errors import Corrupt, DiskFull
from allsource.storage.model.partition import deletions_stream
from allsource.storage.model.timer_state.timer_records import STREAM_MARKS

_CHECKED = "undated_checked"
"""By partition, the version up to which its deletion stream was checked."""
_BYTES_AT_ONCE = 4 << 20
_SLICES_AT_ONCE = 1000


def repair_undated(storage: Storage, now_us: int) -> None:
    """Read the partitions that have had timers, once in the life of a store. After that, only the index of
    new deletions is read, which 0.4 can have written after a rollback. A damaged or full store must still
    open, so its repair is repeated the next time."""
    before = msgspec.json.decode(storage.get_meta(_CHECKED) or b"{}", type=dict[int, int])
    checked = dict(before)
    for partition in range(storage.partition_count):
        with suppress(Corrupt, DiskFull):
            version = checked.get(partition, 0)
            if storage.has_format_4 and storage.mark_names(partition, STREAM_MARKS, "", 1):
                version, has_undated = _check_deletions(storage, partition, version)
                if has_undated or partition not in checked:
                    _repair(storage, partition, now_us)
            checked[partition] = version
    if checked != before:
        with suppress(DiskFull):
            storage.stage_meta({_CHECKED: msgspec.json.encode(checked)})


def _check_deletions(storage: Storage, partition: int, version: int) -> tuple[int, bool]:
    """The last version of the deletion stream, and whether a record after this one is undated."""
    stream, has_undated = deletions_stream(partition, storage.partition_count), False
    while True:
        page = storage.slices(partition, stream, version + 1, forward=True, slices_max=_SLICES_AT_ONCE)
        if not (new := [each for each in page if each.first_version > version]):
            return version, has_undated
        version, has_undated = (
            new[-1].first_version,
            has_undated or not all(each.timestamp_us for each in new),
        )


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
