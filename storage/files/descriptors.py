"""The number of file descriptors that the database may keep open.

`rocksdb.options` passes it to RocksDB, and `cluster.budgets.descriptors` subtracts it from the descriptors
available for sockets.
"""

DATABASE_FILES_MIN = 64
DATABASE_FILES_MAX = 65_536
"""Enough for terabytes of data. Each open file costs some memory."""


def database_files(descriptors: int) -> int:
    """RocksDB's part of a process's descriptor limit: a quarter."""
    return max(DATABASE_FILES_MIN, min(descriptors // 4, DATABASE_FILES_MAX))
