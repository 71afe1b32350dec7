"""`RecentEntries`: a bounded cache of decoded entries near the end of the log. It keeps only entries that
readers ask for.
"""

from collections.abc import Sequence
from random import Random

from allsource.storage.model.entry import Entry
from allsource.storage.reading.entries import KEPT_AFTER_A_READ, RecentEntries
from tests.storage.logs import LogModel


class Store:
    """A log of entries; counts what is fetched from it."""

    def __init__(self, entries: Sequence[Entry]) -> None:
        self.entries = {entry.index: entry for entry in entries}
        self.fetched: list[int] = []

    def entries_at(self, partition: int, indexes: Sequence[int], bytes_max: int = 0) -> list[Entry]:
        self.fetched += indexes
        return [self.entries[index] for index in indexes]


def store(count: int, size: int = 10) -> Store:
    log = LogModel(0)
    for number in range(count):
        log.events((f"s-{number}", 1), data=bytes([65 + number % 20]) * size)
    return Store(log.entries)


def test_entries_come_in_the_order_asked_for_and_each_is_fetched_once() -> None:
    log = store(6)
    entries = RecentEntries(log)
    assert [entry.index for entry in entries.at(0, [3, 1, 3])] == [3, 1, 3]
    assert [entry.index for entry in entries.at(0, [6, 3, 2, 1])] == [6, 3, 2, 1]
    assert sorted(log.fetched) == [1, 2, 3, 6]
    before = list(log.fetched)
    entries.at(0, [1, 2, 3, 6])
    assert log.fetched == before
    assert entries.at(0, []) == []


def test_without_a_cache_an_entry_is_fetched_once_for_all_its_slices() -> None:
    log = store(3)
    assert [entry.index for entry in RecentEntries(log, 0).at(0, [2, 2, 1, 2])] == [2, 2, 1, 2]
    assert log.fetched == [2, 1]


def test_new_entries_are_cached_while_their_partition_is_being_read() -> None:
    log = store(100)
    entries = RecentEntries(log)
    for index, entry in log.entries.items():
        entries.offer(entry)
        if index == 10:
            entries.at(0, [1])
    kept = [index for index in range(2, 101) if entries.get(0, index)]
    assert kept == list(range(11, 11 + KEPT_AFTER_A_READ))
    assert entries.at(0, [11]) == [log.entries[11]]
    assert log.fetched == [1]
    assert entries.fetched_bytes == log.entries[1].memory_bytes


def test_the_memory_is_bounded_and_keeps_what_is_used() -> None:
    log = store(200)
    one = log.entries[1].memory_bytes
    entries = RecentEntries(log, bytes_max=20 * one + one // 2)
    for index in range(1, 201):
        entries.at(0, [index, 7])
    assert log.fetched.count(7) == 1
    held = sum(entries.get(0, index) is not None for index in range(1, 201))
    assert 15 <= held <= 45


def test_an_entry_fetched_in_passing_is_cached_on_its_second_use() -> None:
    log = store(1)
    entries = RecentEntries(log)
    for _ in range(3):
        entries.at(0, [1], in_passing=True)
    assert log.fetched == [1, 1]


def test_reads_of_old_streams_do_not_evict_entries_in_use() -> None:
    log = store(200)
    entries = RecentEntries(log, bytes_max=20 * log.entries[1].memory_bytes)
    entries.at(0, [200])
    for index in [*range(1, 200)] * 2:  # each again, but long after it was forgotten
        entries.at(0, [index], in_passing=True)
    assert [index for index in range(1, 201) if entries.get(0, index)] == [200]


def test_entries_too_large_to_cache_do_not_keep_others_out() -> None:
    log = LogModel(0)
    log.events(("small", 1))
    for _ in range(5):
        log.events(("large", 1), data=Random(1).randbytes(20_000))
    counted = Store(log.entries)
    entries = RecentEntries(counted, bytes_max=20 * log.entries[0].memory_bytes)
    for index in [*range(1, 7)] * 4:
        entries.at(0, [index], in_passing=True)
    assert counted.fetched.count(1) == 2


def test_an_entry_that_would_evict_all_others_is_not_cached() -> None:
    log = store(2)
    size = log.entries[1].memory_bytes
    entries = RecentEntries(log, bytes_max=15 * size)
    entries.at(0, [1])
    entries.offer(log.entries[2])
    assert entries.get(0, 1) is entries.get(0, 2) is None
    assert entries.fetched_bytes == size


def test_partitions_are_cached_separately() -> None:
    log = store(1)
    entries = RecentEntries(log)
    entries.at(0, [1])
    assert entries.get(1, 1) is None
