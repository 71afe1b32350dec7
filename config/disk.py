"""The settings that depend on the size of a node's disk."""

from collections.abc import Collection
from heapq import nlargest

from allsource.config.values import AUTO, MIB

_RESERVE_BYTES, _RESERVES_PER_DISK = 256 * MIB, 16
BUFFER_BYTES_MIN = MIB
_BUFFERS_PER_DISK = 256
_TABLE_BYTES_MAX = 64 * MIB
_WORKING_BUFFERS = 24
"""About the most that a store keeps for compactions (`storage.rocksdb.working_space`)."""


def reserve_on(disk_bytes: int, disk_free_bytes_min: int) -> int:
    """The reserve that this setting gives a disk."""
    if disk_free_bytes_min == AUTO:
        return min(_RESERVE_BYTES, disk_bytes // _RESERVES_PER_DISK)
    return disk_free_bytes_min


def write_buffer_on(disk_bytes: int, write_buffer_bytes: int) -> int:
    """The size of a write buffer on a disk. It keeps the working space below a tenth of the disk."""
    return min(write_buffer_bytes, max(BUFFER_BYTES_MIN, disk_bytes // _BUFFERS_PER_DISK))


def working_bytes_on(disk_bytes: int, write_buffer_bytes: int) -> int:
    """The working space of a large store of small events, for a program that cannot open the store."""
    return _WORKING_BUFFERS * write_buffer_on(disk_bytes, write_buffer_bytes)


def working_bytes_for(tables: Collection[int], disk_bytes: int, write_buffer_bytes: int) -> int:
    """The same for a store with tables of these sizes, which may come from larger write buffers."""
    usual = working_bytes_on(disk_bytes, write_buffer_bytes)
    largest = sum(nlargest(_WORKING_BUFFERS, tables))
    return min(sum(tables), max(usual, min(largest, _WORKING_BUFFERS * _TABLE_BYTES_MAX)))
