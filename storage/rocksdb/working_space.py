"""The working space: the part of the disk that a store keeps for rewriting its files.

A compaction writes its output before it deletes its input, so it *borrows* space. The *usable* space is
what is free, plus what is borrowed now, minus the working space. A running compaction does not change it.
"""

import re
from typing import NamedTuple

from rocksdict import Rdict

from allsource.storage.rocksdb import keys
from allsource.storage.rocksdb.database import Database
from allsource.storage.rocksdb.options import LEVEL0_FILES, TABLES_PER_JOB, buffer_bytes, table_bytes

_BUFFERS_PER_FAMILY = 2 * LEVEL0_FILES + 2
"""Level 0 and the base level are merged in one job, while two more buffers are flushed."""
_LEVEL = re.compile(r"^ +\d+ +(\d+) +(\d+)", re.MULTILINE)
_SIGNS_OF_BORROWING = ("num-running-compactions", "num-running-flushes", "obsolete-sst-files-size")


def property_of(family: Rdict, name: str) -> int:
    """A numeric property of RocksDB."""
    return family.property_int_value(f"rocksdb.{name}") or 0


def compaction_bytes(database: Database, family: Rdict) -> int:
    """The most that a compaction writes, besides collected blobs, before it frees any space. It flushes,
    merges all of level 0 with the base level, and continues with a few tables at a time."""
    tables, flushed = (property_of(family, n) for n in ("live-sst-files-size", "cur-size-all-mem-tables"))
    # The flushed table is written twice. It is small if all tables are, because blob files get the rest.
    return flushed + min(flushed, tables) + min(tables, max(_next_jobs(database, family)))


def _next_jobs(database: Database, family: Rdict) -> tuple[int, int]:
    """The sizes of a compaction of level 0, and of one further down."""
    stats = _LEVEL.findall(family.property_value("rocksdb.levelstats") or "")
    levels = [(int(files), int(mib) << 20) for files, mib in stats]
    first_job = levels[0][1] + levels[property_of(family, "base-level")][1] + (2 << 20)  # they are rounded
    # Tables from a restore, or from a time with larger write buffers, exceed the size of new ones.
    table = max(table_bytes(database.write_buffer_bytes), *(size // max(1, n) for n, size in levels))
    return first_job, (TABLES_PER_JOB + 1) * table


def table_and_blob_bytes(database: Database) -> int:
    """The size of the partitions' live files."""
    tables = sum(property_of(database.families[role], "live-sst-files-size") for role in keys.BY_PARTITION)
    return tables + property_of(database.events, "live-blob-file-size")


def working_bytes(database: Database) -> int:
    """The working space: a compaction in each family of each store, and the copy of one blob file."""
    return _working_bytes(database)[1]


def _working_bytes(database: Database) -> tuple[int, int]:
    """The usual working space, and the present one. That is larger while compactions lag."""
    blobs, files = (property_of(database.events, n) for n in ("live-blob-file-size", "num-blob-files"))
    usual = present = min(blobs, max(database.write_buffer_bytes, blobs // max(1, files)))
    for role in keys.BY_PARTITION:
        family = database.families[role]
        if tables := property_of(family, "live-sst-files-size"):
            first_job, later_job = _next_jobs(database, family)
            peak = max(later_job, _BUFFERS_PER_FAMILY * buffer_bytes(database.write_buffer_bytes, role))
            usual += min(tables, peak)
            present += min(tables, max(peak, first_job))
    return usual * database.stores_on_disk, present * database.stores_on_disk


def _has_held_tables(family: Rdict) -> bool:
    """Whether a reader keeps tables that a compaction has replaced."""
    if property_of(family, "num-live-versions") == 1:  # the total costs a set of all tables
        return False
    return property_of(family, "total-sst-files-size") > property_of(family, "live-sst-files-size")


class Usable(NamedTuple):
    """The usable space, which may be negative."""

    lasting: int
    now: int
    """Less while compactions lag, because their next job is then larger."""


class _Reading(NamedTuple):
    capacity: int = 0
    """The free space, the live files and what was borrowed."""
    is_borrowing: bool = False


class UsableSpace:
    """That of one database. RocksDB does not report the output of a running job, so this infers it: the
    space that has gone since the jobs began, and is in no live file. Call it from the writing thread."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._last = _Reading()

    def of(self, free: int, claimed: int = 0) -> Usable:
        """`free` was measured just now, and `claimed` is the most
        that a running step of `reclaim` or of a purge may write."""
        database, last = self._database, self._last
        live = table_and_blob_bytes(database)
        is_borrowing = (
            claimed > 0
            or any(property_of(database.db, name) for name in _SIGNS_OF_BORROWING)
            or any(_has_held_tables(database.families[role]) for role in keys.BY_PARTITION)
        )
        (usual, working), borrowed = _working_bytes(database), 0
        if is_borrowing or last.is_borrowing:  # a job may have ended since `free` was measured
            borrowed = max(0, min(last.capacity - free - live, working + claimed))
        self._last = _Reading(free + live + borrowed, is_borrowing)
        return Usable(free + borrowed - usual, free + borrowed - working)
