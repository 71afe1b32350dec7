"""Migrates a data directory of log format 1 when it is opened.

The old database is only read. A complete format-2 data directory is built in `db/migration/`, on the
database's own file system, and then replaces the old one::

    1. build db/migration/ and sync it         a crash or a full disk leaves the format-1 store unchanged
    2. write FORMAT with the state SWITCHING   the commit point; all earlier releases refuse this state
    3. delete the old files in db/
    4. rename db/migration/db/ to db/migration/moving/, and move its files into db/
    5. replace SYNCED, and write the final FORMAT
    6. delete db/migration/

Steps 3 to 6 are idempotent, and the next open repeats them after a crash. Deleting the old files does not
affect checkpoints, which have hard links of their own.

A directory that is opened read-only (`verify`, `restore`) is converted into a temporary directory instead.
"""

from __future__ import annotations

import os
import shutil
import tempfile
import traceback
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from pathlib import Path

from rocksdict import AccessType, Options, Rdict

from allsource.storage.files.checkpoint import size_of, sync_files
from allsource.storage.files.directory import DataDirectory, claim_directory
from allsource.storage.files.durable import fsync_directory, write_durably
from allsource.storage.files.format import MIGRATED, STANDALONE, Layout, write_format
from allsource.storage.files.synced import SyncedMark
from allsource.storage.migration.format1 import LogConverter, convert_meta
from allsource.storage.migration.progress import CORRUPT_ADVICE, Progress
from allsource.storage.model.entry import Entry
from allsource.storage.model.errors import AllsourceError, Corrupt, DiskFull
from allsource.storage.model.log import HardState, PartitionWrite
from allsource.storage.rocksdb import keys
from allsource.storage.rocksdb.batch import CACHED_HEADS, BatchBuilder, HeadCache, Tail
from allsource.storage.rocksdb.database import Database, fault_of
from allsource.storage.rocksdb.opening import open_database
from allsource.storage.rocksdb.options import RocksOptions, database_options
from allsource.storage.rocksdb.pressure import Pressure
from allsource.storage.rocksdb.wal import check_logs, link_files

BATCH_BYTES = 1 << 20
_STAGE, _MOVING = "migration", "moving"
_KEPT_FREE_BYTES = 32 << 20
"""`Pressure` stops the migration at a quarter of this, before RocksDB fills the disk."""


class ConvertedCopy(DataDirectory):
    """A temporary format-2 copy of a format-1 directory. `release` deletes it and releases the source."""

    def __init__(self, copy: DataDirectory, faults: dict[int, str], cleanup: ExitStack) -> None:
        vars(self).update(vars(copy))
        self.faults = faults
        """By partition, why its copy ends early."""
        self._cleanup = cleanup

    def release(self) -> None:
        self._cleanup.close()


def migrated(directory: DataDirectory, options: RocksOptions, *, read_only: bool) -> DataDirectory:
    """A claimed directory in log format 2: `directory` itself, or with `read_only` a `ConvertedCopy`.

    Raises `DiskFull`, `Corrupt` or `StorageFault`; `directory` is then still claimed, and has lost nothing.
    """
    stage = directory.database / _STAGE
    if directory.format.layout is Layout.CURRENT:
        if not read_only:
            shutil.rmtree(stage, ignore_errors=True)  # left by a crash before step 6
        return directory
    if directory.format.layout is Layout.FORMAT_1 and read_only:
        with _explained(directory, "in the temporary directory (set TMPDIR to use another one)"):
            return _converted_copy(directory, options)
    with _explained(directory, "on its disk"):
        if directory.format.layout is Layout.FORMAT_1:
            _prepare(directory, stage, options)
        _switch(directory, stage)
    return directory


@contextmanager
def _explained(directory: DataDirectory, where: str) -> Iterator[None]:
    """Raise the errors of RocksDB and of the operating system as ours, with what to do."""
    path = directory.path
    try:
        yield
    except Exception as error:
        _drop_handles(error)
        if type(error) is not Exception and not isinstance(error, OSError | AllsourceError):
            raise
        fault = fault_of(error, path, advice=CORRUPT_ADVICE)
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


def _prepare(directory: DataDirectory, stage: Path, options: RocksOptions) -> None:
    """Steps 1 and 2."""
    format = directory.format
    # A checkpoint is opened for writing only to become a repository.
    for_cluster = format.cluster_id != STANDALONE and format.checkpoint is None
    if stage.exists():
        shutil.rmtree(stage)
    try:
        _build(directory, stage, options, for_cluster=for_cluster, faults=None).release()
        fsync_directory(directory.database)
    except BaseException:
        shutil.rmtree(stage, ignore_errors=True)
        raise
    if for_cluster:
        write_durably(directory.path / MIGRATED, b"")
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


def _converted_copy(directory: DataDirectory, options: RocksOptions) -> ConvertedCopy:
    faults: dict[int, str] = {}
    with ExitStack() as cleanup:
        place = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="allsource-format1-")))
        copy = _build(directory, place, options, for_cluster=True, faults=faults)
        cleanup.callback(copy.release)
        cleanup.callback(directory.release)
        return ConvertedCopy(copy, faults, cleanup.pop_all())


def _build(
    source: DataDirectory,
    place: Path,
    options: RocksOptions,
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
        old = _OldDatabase(source, place / "source", options, opened)
        new = open_database(target, options)
        opened.callback(new.close)
        subject = str(source.path) if faults is None else f"a temporary copy of {source.path}"
        progress = Progress(subject, sum(map(old.last_index, range(format.partitions))), "log entries")
        writer = _Writer(new.database)
        for partition in range(format.partitions):
            converter = LogConverter(partition, for_cluster=for_cluster)
            hard = old.hard_state(partition)
            writer.write(PartitionWrite(partition, hard))
            try:
                for entries in old.converted(partition, converter):
                    writer.write(PartitionWrite(partition, entries=entries))
                    progress.advance(len(entries))
                if converter.last_index < hard.commit:
                    raise Corrupt(f"partition {partition} ends before its commit index {hard.commit}")
            except Corrupt as fault:
                if faults is None:
                    raise
                faults[partition] = fault.message
            progress.renamed(converter.renamed)
        meta = convert_meta(old.named_values())
        new.database.put_meta({keys.named_key(name): value for name, value in meta.items()})
        new.start_incarnation(old.replica_id, old.incarnation)
        opened.close()
        sync_files(target.database)
        SyncedMark.write(target.synced, new.mark.sequence)
        target.format = replace(format, layout=Layout.CURRENT)
        progress.finish()
        on_error.pop_all()
        return target


class _Writer:
    """Appends to the new database and builds its indexes."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._pressure = Pressure(database, _KEPT_FREE_BYTES)
        self._tails: dict[int, Tail] = {}

    def write(self, write: PartitionWrite) -> None:
        builder = BatchBuilder(
            self._database, HeadCache(CACHED_HEADS), lambda partition: self._tails.get(partition, Tail())
        )
        builder.add_all([write])
        if full := self._pressure.refuses(builder.size()):
            raise DiskFull(full)
        self._database.write(builder.batch)
        self._tails.update(builder.tails)


class _OldDatabase:
    """A format-1 database, read-only. Its `events` and `meta` families have the keys of format 2; the other
    families are indexes, which the migration rebuilds."""

    def __init__(
        self, source: DataDirectory, links: Path, options: RocksOptions, cleanup: ExitStack
    ) -> None:
        """`links`: a directory to create. rocksdict writes a file even into a database that it opens
        read-only, so it opens symbolic links to the files."""
        self._path = source.database
        with closing(SyncedMark(source.synced, read_only=True)) as synced:
            cuts = check_logs(source.database, synced.sequence).cuts
        links.mkdir()
        link_files(source.database, links, cuts)
        families = {name: Options(raw_mode=True) for name in Rdict.list_cf(str(links))}
        db = Rdict(str(links), database_options(options), families, access_type=AccessType.read_only(False))
        cleanup.callback(db.close)
        self._events = db.get_column_family(keys.EVENTS)
        cleanup.callback(self._events.close)
        self._meta = db.get_column_family(keys.META)
        cleanup.callback(self._meta.close)
        if (end := db.latest_sequence_number()) < synced.sequence:
            raise Corrupt(
                f"the write-ahead log ends at write {end}, but was synced up to {synced.sequence}"
            )
        self.incarnation, self.replica_id = keys.unpack_incarnation(
            self._meta.get(keys.INCARNATION) or bytes(8)
        )
        mark = source.format.checkpoint
        if self.replica_id not in (source.format.replica_id, mark and mark.id):
            raise Corrupt(f"{source.database} belongs to another data directory")

    def hard_state(self, partition: int) -> HardState:
        stored = self._meta.get(keys.hard_key(partition))
        return keys.unpack_hard(stored) if stored else HardState()

    def named_values(self) -> dict[str, bytes]:
        prefix = keys.named_key("")
        return {key[len(prefix) :].decode(): value for key, value in self._scan(self._meta, prefix)}

    def last_index(self, partition: int) -> int:
        """For the progress only: 0 if the end of the log is unreadable."""
        cursor = self._events.iter()
        cursor.seek_for_prev(keys.entry_key(partition, keys.INDEX_MAX))
        is_found = cursor.valid() and keys.partition_of(cursor.key()) == partition
        return keys.index_of(cursor.key()) if is_found else 0

    def converted(self, partition: int, converter: LogConverter) -> Iterator[list[Entry]]:
        """The partition's entries in batches. Yields the intact ones before it raises `Corrupt`."""
        batch: list[Entry] = []
        size = 0
        try:
            for _, record in self._scan(self._events, keys.partition_prefix(partition)):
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
            raise fault_of(error, self._path, advice="the file is unreadable") from error
