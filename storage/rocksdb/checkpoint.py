"""Creates a consistent copy of an open RocksDB while writes continue.

RocksDB's checkpoint flushes every memtable, hard-links the immutable files, and copies the few mutable
ones. It is consistent across column families, and uses no space until compaction replaces the linked files.

However, rocksdict 0.3.29 holds the GIL for the whole call: with 40 MB in a memtable, that is 85 ms without
a heartbeat. `flush` releases the GIL (other threads wait at most 5 ms), so this module flushes repeatedly
until little or nothing is left. The checkpoint call then costs 3 fsyncs, or 20 if every family has data.
Measured pauses are 5 to 16 ms under 2 and 20 MB/s of writes, and 30 ms beside two processes that write and
fsync constantly. A slower disk makes them longer, so `allsource checkpoint` handles one node at a time.
Each file adds a link. With many files or slow syncs, a node stops leading first (`node.checkpoints`).

Hard links cannot cross file systems, and RocksDB would copy every file inside that same call. A checkpoint
for another file system is therefore created beside the database first, and copied from there.
"""

from pathlib import Path

from rocksdict import Checkpoint

from allsource.config.resources import share_space
from allsource.storage.files.checkpoint import (
    CheckpointFailed,
    built_at,
    can_link,
    copy_files,
    marked,
    scratch,
    size_of,
    sync_files,
)
from allsource.storage.files.directory import DataDirectory
from allsource.storage.files.disk_full import means_full
from allsource.storage.files.format import write_format
from allsource.storage.files.synced import SyncedMark
from allsource.storage.model.errors import Corrupt, DiskFull, InvalidRequest
from allsource.storage.rocksdb.database import Database, fault_of
from allsource.storage.rocksdb.pressure import free_bytes
from allsource.storage.rocksdb.working_space import working_bytes

_FLUSHES_MIN, _FLUSHES_MAX = 3, 6
_LITTLE_BYTES = 4 << 20
"""The memtable size that is small enough to flush while the GIL is held."""


def take_checkpoint(
    database: Database, source: DataDirectory, incarnation: int, target: Path, disk_free_bytes_min: int
) -> None:
    """Create `target` as a checkpoint of everything written before this call.

    Call it in its own thread. Raises `Corrupt`, or one of `CheckpointExists`, `CheckpointFailed`,
    `DiskFull` and `InvalidRequest`, which leave no partial copy and do not affect the store.
    """
    target = target.absolute()
    if (target.parent.resolve() / target.name).is_relative_to(database.path.resolve()):
        raise InvalidRequest(f"{target} is inside the database; choose a path outside it")
    with built_at(target) as place:
        sequence = database.db.latest_sequence_number()
        near = can_link(database.path / "CURRENT", place)
        _check_free_space(database, place, disk_free_bytes_min, near=near)
        try:
            flush_the_bulk(database)
            if near:
                _link_files(database, place / "db")
            else:
                _copy_through_stage(database, place / "db")
        except Exception as error:
            if type(error) is not Exception:  # not one of rocksdict's
                raise
            raise _explained(error, database, target) from error
        sync_files(place / "db")
        SyncedMark.write(place / "SYNCED", sequence)
        source.warn(place)
        write_format(place, marked(source.format, incarnation))


def _copy_through_stage(database: Database, path: Path) -> None:
    with scratch(database.path.parent) as stage:
        if not can_link(database.path / "CURRENT", stage):
            raise CheckpointFailed(
                f"the file system of {database.path} has no hard links, or the database is a mount"
                " point of its own; a checkpoint of an open store needs hard links beside the"
                " database. Nothing was created. Stop the process that has it open, and copy the"
                " directory"
            )
        _link_files(database, stage / "db")
        copy_files(stage / "db", path)


def _link_files(database: Database, path: Path) -> None:
    Checkpoint(database.db).create_checkpoint(str(path))


def _check_free_space(database: Database, place: Path, disk_free_bytes_min: int, *, near: bool) -> None:
    """Check that there is space for the flush and, on another file system, for a full copy."""
    memtables = _memtable_bytes(database)
    free = free_bytes(database.path)
    if free < memtables + disk_free_bytes_min:
        raise DiskFull(
            f"too little disk space: {free >> 20} MiB free, {disk_free_bytes_min >> 20} MiB must"
            " stay free (a checkpoint retains files that compaction would remove); nothing was"
            f" created. Free some space in {database.path.parent}, or take a backup to another disk"
        )
    if near:
        return
    needed = memtables + size_of(database.path)
    if share_space(place, database.path):  # another mount of the same disk
        needed += disk_free_bytes_min + working_bytes(database)
    free = free_bytes(place)
    if free < needed:
        raise DiskFull(
            f"there is not enough space for the checkpoint in {place.parent}: it needs {needed >> 20}"
            f" MiB, {free >> 20} MiB are free; nothing was created. Free some space, or choose another"
            " disk"
        )


def flush_the_bulk(database: Database, rounds_min: int = _FLUSHES_MIN) -> None:
    """Flush until the memtables are empty, or, under constant writes, small."""
    if database.copy is not None:
        database.copy.flush(wait=True)
    for done in range(_FLUSHES_MAX):
        if _is_flushed(database) or (done >= rounds_min and _memtable_bytes(database) <= _LITTLE_BYTES):
            return
        for family in database.families.values():
            family.flush(wait=True)


def _is_flushed(database: Database) -> bool:
    return not any(
        family.property_int_value(f"rocksdb.{figure}")
        for family in database.families.values()
        for figure in ("num-entries-active-mem-table", "num-entries-imm-mem-tables")
    )


def _memtable_bytes(database: Database) -> int:
    return sum(
        family.property_int_value("rocksdb.cur-size-all-mem-tables") or 0
        for family in database.families.values()
    )


def _explained(error: Exception, database: Database, target: Path) -> Exception:
    """Translate an exception of rocksdict into a checkpoint error."""
    fault = fault_of(error, database.path)
    if isinstance(fault, Corrupt):
        return fault
    text = " ".join(str(error).split())
    if means_full(error):
        return DiskFull(f"the disk is full: {text}; nothing is left of the checkpoint {target}")
    return CheckpointFailed(f"the checkpoint {target} could not be made: {text}; no partial copy remains")
