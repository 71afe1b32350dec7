"""Migrates a data directory of log format 1 when it is opened.

The old database is only read. A complete format-2 data directory is built in `db/migration/`, on the
database's own file system, and then replaces the old one::

    1. build db/migration/ and sync it         a crash or a full disk leaves the format-1 store unchanged
    2. write FORMAT with the state SWITCHING   the commit point; release 0.1 refuses this state
    3. delete the old files in db/
    4. rename db/migration/db/ to db/migration/moving/, and move its files into db/
    5. replace SYNCED, and write the final FORMAT
    6. delete db/migration/

Steps 3 to 6 are idempotent, and the next open repeats them after a crash. Deleting the old files does not
affect checkpoints, which have hard links of their own.

A directory that is opened read-only (`verify`, `restore`) is converted into a temporary directory instead.

The keys and values of a format-1 database, big-endian. Its other families are indexes, which are rebuilt::

    events   partition u16, index u64   a record (`format1`)
    meta     "h", partition u16         term u64, commit index u64, vote
             "i"                        incarnation u64, replica id
             "m", name                  a value of `Storage.get_meta`
"""

import os
import shutil
import struct
import tempfile
import traceback
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

from allsource.storage.files.checkpoint import size_of, sync_files
from allsource.storage.files.directory import DataDirectory, claim_directory
from allsource.storage.files.durable import fsync_directory, write_durably
from allsource.storage.files.format import STANDALONE, Layout, write_format
from allsource.storage.files.synced import SyncedMark
from allsource.storage.migration.format1 import LogConverter, convert_meta
from allsource.storage.migration.progress import CORRUPT_ADVICE, Progress
from allsource.storage.model.entry import Entry
from allsource.storage.model.errors import AllsourceError, Corrupt, DiskFull
from allsource.storage.model.log import HardState, PartitionWrite

if TYPE_CHECKING:
    from rocksdict import Rdict

BATCH_BYTES = 1 << 20
_STAGE, _MOVING = "migration", "moving"
_KEPT_FREE_BYTES = 32 << 20
"""The engine stops the migration at a quarter of this, before RocksDB fills the disk."""
_PARTITION, _ENTRY_KEY, _HARD_STATE = struct.Struct(">H"), struct.Struct(">HQ"), struct.Struct(">QQ")


class NewDatabase(Protocol):
    """An empty database in today's layout."""

    def write(self, write: PartitionWrite) -> None:
        """Append to a log, and build its indexes. Raises `DiskFull` before the disk is full."""

    def finish(self, meta: Mapping[str, bytes], replica_id: str, incarnation: int) -> int:
        """Store these values and sync. Returns the sequence number of the last write."""

    def close(self) -> None:
        """Release the files."""


class Engine(Protocol):
    """What the migration needs of the RocksDB backend (`rocksdb.loading`)."""

    def open_read_only(self, path: Path, links: Path, synced: int) -> Rdict:
        """Open all families of a database whose write-ahead log was synced up to the write `synced`.
        rocksdict writes a file even then, so it opens symbolic links, in the new directory `links`."""

    def create(self, directory: DataDirectory, free_bytes_min: int) -> NewDatabase:
        """Create the database of a new directory."""

    def fault_of(self, error: Exception, path: Path, advice: str) -> AllsourceError:
        """Translate an error of RocksDB or of a file operation. `advice` is added for corruption."""


class ConvertedCopy(DataDirectory):
    """A temporary format-2 copy of a format-1 directory. `release` deletes it and releases the source."""

    def __init__(self, copy: DataDirectory, faults: dict[int, str], cleanup: ExitStack) -> None:
        vars(self).update(vars(copy))
        self.faults = faults
        """By partition, why its copy ends early."""
        self._cleanup = cleanup

    def release(self) -> None:
        self._cleanup.close()


def migrated(directory: DataDirectory, engine: Engine, *, read_only: bool) -> DataDirectory:
    """A claimed directory in log format 2: `directory` itself, or with `read_only` a `ConvertedCopy`.

    Raises `DiskFull`, `Corrupt` or `StorageFault`; `directory` is then still claimed, and has lost nothing.
    """
    stage = directory.database / _STAGE
    if directory.format.layout is Layout.CURRENT:
        if not read_only:
            shutil.rmtree(stage, ignore_errors=True)  # left by a crash before step 6
        return directory
    if directory.format.layout is Layout.FORMAT_1 and read_only:
        with _explained(directory, engine, "in the temporary directory (set TMPDIR to use another one)"):
            return _converted_copy(directory, engine)
    with _explained(directory, engine, "on its disk"):
        if directory.format.layout is Layout.FORMAT_1:
            _prepare(directory, stage, engine)
        _switch(directory, stage)
    return directory


@contextmanager
def _explained(directory: DataDirectory, engine: Engine, where: str) -> Iterator[None]:
    """Raise the errors of RocksDB and of the operating system as ours, with what to do."""
    path = directory.path
    try:
        yield
    except Exception as error:
        _drop_handles(error)
        if type(error) is not Exception and not isinstance(error, OSError | AllsourceError):
            raise
        fault = engine.fault_of(error, path, CORRUPT_ADVICE)
        if isinstance(fault, DiskFull):
            raise DiskFull(
                f"cannot migrate {path} from log format 1: the disk is full. The migration needs about"
                f" {_needed_mib(directory):,} MiB of free space {where}. No data was lost; free some space"
                " and try again",
                path=str(path),
            ) from error
        if isinstance(fault, Corrupt):
            reason = fault.message.removesuffix(f"; {CORRUPT_ADVICE}")
            raise Corrupt(f"cannot migrate {path}: {reason}. {CORRUPT_ADVICE}", path=str(path)) from error
        if fault is error:
            raise
        raise fault from error


def _drop_handles(error: BaseException | None) -> None:
    """RocksDB stays open, and keeps its lock and its disk space, while a traceback holds a handle of it."""
    while error is not None:
        traceback.clear_frames(error.__traceback__)
        error = error.__context__


def _needed_mib(directory: DataDirectory) -> int:
    return (2 * size_of(directory.database) + _KEPT_FREE_BYTES) >> 20


def _prepare(directory: DataDirectory, stage: Path, engine: Engine) -> None:
    """Steps 1 and 2."""
    format = directory.format
    # A checkpoint is opened for writing only to become a repository.
    for_cluster = format.cluster_id != STANDALONE and format.checkpoint is None
    if stage.exists():
        shutil.rmtree(stage)
    try:
        _build(directory, stage, engine, for_cluster=for_cluster, faults=None).release()
        fsync_directory(directory.database)
    except BaseException:
        shutil.rmtree(stage, ignore_errors=True)
        raise
    write_format(directory.path, replace(format, layout=Layout.SWITCHING))


def _switch(directory: DataDirectory, stage: Path) -> None:
    """Steps 3 to 6."""
    database, built, moving = directory.database, stage / directory.database.name, stage / _MOVING
    if built.exists():
        for old in database.iterdir():
            if not old.is_dir():
                old.unlink()
        fsync_directory(database)
        os.rename(built, moving)
        fsync_directory(stage)
    for new in moving.iterdir():
        os.rename(new, database / new.name)
    fsync_directory(database)
    write_durably(directory.synced, (stage / directory.synced.name).read_bytes())
    current = replace(directory.format, layout=Layout.CURRENT)
    write_format(directory.path, current)
    directory.format = current
    shutil.rmtree(stage, ignore_errors=True)


def _converted_copy(directory: DataDirectory, engine: Engine) -> ConvertedCopy:
    faults: dict[int, str] = {}
    with ExitStack() as cleanup:
        place = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="allsource-format1-")))
        copy = _build(directory, place, engine, for_cluster=True, faults=faults)
        cleanup.callback(copy.release)
        cleanup.callback(directory.release)
        return ConvertedCopy(copy, faults, cleanup.pop_all())


def _build(
    source: DataDirectory,
    place: Path,
    engine: Engine,
    *,
    for_cluster: bool,
    faults: dict[int, str] | None,
) -> DataDirectory:
    """Build a durable format-2 directory with the contents and identity of `source`, and return it claimed.

    A corrupt record raises `Corrupt`. If `faults` is given, it is noted there and ends only its partition.
    """
    if not (source.database / "CURRENT").exists() or not source.synced.exists():
        raise Corrupt(f"{source.database} or {source.synced} is missing")
    format = source.format
    with ExitStack() as on_error, ExitStack() as opened:
        target = claim_directory(
            place, cluster_id=format.cluster_id, node_id=format.node_id, partitions=format.partitions
        )
        on_error.callback(target.release)
        old = _OldDatabase(source, place / "source", engine, opened)
        new = engine.create(target, _KEPT_FREE_BYTES)
        opened.callback(new.close)
        subject = str(source.path) if faults is None else f"a temporary copy of {source.path}"
        progress = Progress(subject, sum(map(old.last_index, range(format.partitions))), "log entries")
        for partition in range(format.partitions):
            converter = LogConverter(partition, for_cluster=for_cluster)
            hard = old.hard_state(partition)
            new.write(PartitionWrite(partition, hard))
            try:
                for entries in old.converted(partition, converter):
                    new.write(PartitionWrite(partition, entries=entries))
                    progress.advance(len(entries))
                if converter.last_index < hard.commit:
                    raise Corrupt(f"partition {partition} ends before its commit index {hard.commit}")
            except Corrupt as fault:
                if faults is None:
                    raise
                faults[partition] = fault.message
            progress.renamed(converter.renamed)
        sequence = new.finish(convert_meta(old.named_values()), old.replica_id, old.incarnation)
        opened.close()
        sync_files(target.database)
        SyncedMark.write(target.synced, sequence)
        target.format = replace(format, layout=Layout.CURRENT)
        progress.finish()
        on_error.pop_all()
        return target


class _OldDatabase:
    """A format-1 database, read-only."""

    def __init__(self, source: DataDirectory, links: Path, engine: Engine, cleanup: ExitStack) -> None:
        self._path, self._engine = source.database, engine
        with closing(SyncedMark(source.synced, read_only=True)) as synced:
            db = engine.open_read_only(source.database, links, synced.sequence)
        cleanup.callback(db.close)
        self._events = db.get_column_family("events")
        cleanup.callback(self._events.close)
        self._meta = db.get_column_family("meta")
        cleanup.callback(self._meta.close)
        if (end := db.latest_sequence_number()) < synced.sequence:
            raise Corrupt(
                f"the write-ahead log ends at write {end}, but was synced up to {synced.sequence}"
            )
        stored: bytes = self._meta.get(b"i") or b""
        self.incarnation, self.replica_id = int.from_bytes(stored[:8], "big"), stored[8:].decode()
        mark = source.format.checkpoint
        if self.replica_id not in (source.format.replica_id, mark and mark.id):
            raise Corrupt(f"{source.database} belongs to another data directory")

    def hard_state(self, partition: int) -> HardState:
        if not (stored := self._meta.get(b"h" + _PARTITION.pack(partition))):
            return HardState()
        term, commit = _HARD_STATE.unpack_from(stored)
        return HardState(term, stored[_HARD_STATE.size :].decode(), commit)

    def named_values(self) -> dict[str, bytes]:
        return {key[1:].decode(): value for key, value in self._scan(self._meta, b"m")}

    def last_index(self, partition: int) -> int:
        """For the progress only: 0 if the end of the log is unreadable."""
        cursor = self._events.iter()
        cursor.seek_for_prev(_ENTRY_KEY.pack(partition, 2**64 - 1))
        found, index = _ENTRY_KEY.unpack(cursor.key()) if cursor.valid() else (partition, 0)
        return index if found == partition else 0

    def converted(self, partition: int, converter: LogConverter) -> Iterator[list[Entry]]:
        """The partition's entries in batches. Yields the intact ones before it raises `Corrupt`."""
        batch: list[Entry] = []
        size = 0
        try:
            for _, record in self._scan(self._events, _PARTITION.pack(partition)):
                batch.append(converter.convert(record))
                size += len(record)
                if size >= BATCH_BYTES:
                    yield batch
                    batch, size = [], 0
        except Corrupt:
            yield batch
            raise
        yield batch

    def _scan(self, family: Rdict, prefix: bytes) -> Iterator[tuple[bytes, bytes]]:
        cursor = family.iter()
        try:
            cursor.seek(prefix)
            while cursor.valid() and (key := cursor.key()).startswith(prefix):
                yield key, cursor.value()
                cursor.next()
            cursor.status()
        except Exception as error:
            raise self._engine.fault_of(error, self._path, "the file is unreadable") from error
