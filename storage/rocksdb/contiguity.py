"""Finds holes in the partitions' logs when a database is opened, usually without reading the logs.

A log that ends at index n has n keys, and each table records how many keys and tombstones it holds:

* As many keys as all logs need, and no tombstone: no entry is missing.
* Fewer keys: an entry is missing, and all logs are read to find it.
* Otherwise a recent truncation or drop hides the count until it is compacted. The newest entries of each
  log are read, within a fixed budget, and the scrub reads the rest. The same applies to a store with gaps.
"""

import re
from collections.abc import Mapping
from typing import NamedTuple

from rocksdict import Rdict, ReadOptions

from allsource.storage.model.entry import GAP_BYTES, indexes_of
from allsource.storage.rocksdb import keys

SCAN_BYTES = 128 << 20
"""The budget for all logs together."""
_ENTRY_BYTES = 512
"""Charged for each entry in addition to its size."""


class KeyCount(NamedTuple):
    """What the tables of a column family hold."""

    values: int
    tombstones: int
    range_tombstones: int
    """Included in `tombstones`."""


def count_keys(family: Rdict) -> KeyCount | None:
    """Read from the properties of each table; None if one is unreadable."""
    text = family.property_value("rocksdb.aggregated-table-properties")
    if not text:
        return None
    counts = {name: int(count) for name, count in re.findall(r"# ([a-z ]+)=(\d+)", text)}
    return KeyCount(counts["entries"] - counts["deletions"], counts["deletions"], counts["range deletions"])


def find_holes(events: Rdict, count: KeyCount | None, last_indexes: Mapping[int, int]) -> dict[int, int]:
    """By partition, an index that its log lacks. The memtables must be empty, as after recovery."""
    needed = sum(last_indexes.values())
    if count == (needed, 0, 0):
        return {}
    logs = {partition: last for partition, last in last_indexes.items() if last}
    budget = float("inf") if count is not None and count.values < needed else SCAN_BYTES
    holes = {p: _newest_hole(events, p, last, budget / len(logs)) for p, last in logs.items()}
    return {partition: index for partition, index in holes.items() if index}


def _newest_hole(events: Rdict, partition: int, last: int, budget: float) -> int:
    """0 if none is found. An unreadable block is not a hole: reading it raises `Corrupt`."""
    options = ReadOptions()
    options.fill_cache(False)  # type: ignore[call-arg]  # its stub lacks the argument
    cursor = events.iter(options)
    cursor.seek(keys.entry_key(partition, last))
    index = last
    while index > 0:
        if not cursor.valid():
            try:
                cursor.status()
            except Exception:
                return 0
            return index
        if cursor.key() != keys.entry_key(partition, index):
            return index
        record = cursor.value()
        budget -= len(record) + _ENTRY_BYTES
        if budget < 0:
            break
        is_gap = len(record) == GAP_BYTES and (covered := indexes_of(record))[0] < covered[1] == index
        index = (covered[0] if is_gap else index) - 1
        cursor.prev()
    return 0
