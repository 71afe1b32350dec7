"""Reads the stored log for the consensus core."""

from collections.abc import Callable

from allsource.storage.interface import Storage
from allsource.storage.model.entry import Entry
from allsource.storage.pacing import background_scan, pacer_of


class LogReader:
    """A `PacedReader` that returns fewer records for a lagging follower if the disk is slow (rule 23)."""

    def __init__(self, storage: Storage, has_time: Callable[[], bool] = lambda: True) -> None:
        self._storage = storage
        self._pacer = pacer_of(storage)
        self._has_time = has_time

    def has_time_to_read(self) -> bool:
        return self._has_time()

    def entries(self, partition: int, first: int, last: int, bytes_max: int) -> list[Entry]:
        return self._storage.entries(partition, first, last, bytes_max)

    def records(self, partition: int, first: int, last: int, bytes_max: int) -> list[bytes]:
        with background_scan(self._pacer):
            return self._storage.records(partition, first, last, bytes_max)
