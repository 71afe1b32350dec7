"""Writes to a store while a test takes checkpoints of it."""

from allsource.storage.rocksdb.storage import RocksStorage
from tests.storage.logs import LogModel


class Writing:
    """Writes to two partitions, always changing both in one write."""

    def __init__(self, storage: RocksStorage) -> None:
        self.storage = storage
        self.logs = [LogModel(0), LogModel(1)]
        self.written = 0

    def write(self, size: int = 200) -> None:
        stream = f"s{self.written % 7}"
        made = [log.write(log.events((stream, 1), data=b"x" * size)) for log in self.logs]
        self.storage.write(made)
        self.written += 1
