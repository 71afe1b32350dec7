"""Opens RocksDB, distinguishes a torn tail from corruption, and translates RocksDB's errors.

RocksDB's recovery modes do not know what was acknowledged. One fails if the last, unacknowledged record is
half written; another accepts a log that was truncated in the middle; none notices a deleted log file. This
module recovers up to the first incomplete record, and uses the `SyncedMark` to check that this is far
enough. If it is not, the original log files are preserved, because recovery discards what it cannot read. A
hole before the end does not change where recovery ends, so `wal` checks for holes first.

rocksdict raises plain `Exception`s with RocksDB's text. `fault_of` turns them into allsource errors.

rocksdict 0.3.29 has two pitfalls. `keys()` and `items()` stop silently at a corrupt block, so
`Database.scan` uses an iterator and checks its status. The database stays locked until every column family
is closed and every handle is released.
"""

import ctypes
import os
import re
import shutil
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import cache, wraps
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Concatenate, NamedTuple, Protocol, TypeAlias
from weakref import WeakSet

from rocksdict import (
    AccessType,
    BottommostLevelCompaction,
    Cache,
    CompactOptions,
    DbClosedError,
    DBRecoveryMode,
    Rdict,
    WriteBatch,
    WriteOptions,
)

from allsource.storage.files.checkpoint import NO_LINKS
from allsource.storage.files.disk_full import disk_full, means_full
from allsource.storage.files.durable import DIRECTORY_MODE
from allsource.storage.files.synced import SyncedMark
from allsource.storage.model.errors import (
    STORE_ADVICE,
    AllsourceError,
    Corrupt,
    DirectoryInUse,
    StorageFault,
)
from allsource.storage.pause_gate import PauseGate
from allsource.storage.rocksdb.families import (
    CURSOR,
    MirroredBatch,
    activate,
    active_names,
    drop_inactive,
    next_name,
    options_on_disk,
    role_of,
)
from allsource.storage.rocksdb.keys import (
    EVENTS,
    IDS,
    INCARNATION,
    MARKS,
    META,
    PARTITION_INDEX,
    STREAMS,
    TAGS,
)
from allsource.storage.rocksdb.options import RocksOptions, cache_capacity, database_options, family_options
from allsource.storage.rocksdb.wal import check_logs, cut_logs, link_files

_REPLACE = f"`allsource verify` shows what is damaged; {STORE_ADVICE}"
"""Advice for a corrupt database that does not open."""
_REPAIRED = (
    "a node fetches the damaged data again from its peers; if it has no peers or does not start, or"
    " if this is a repository, run `allsource verify` for advice"
)
"""Advice for a corrupt database that is open. It must not suggest discarding data under repair."""
_LOST_FILE = re.compile(r"No such file or directory.*\d\.(sst|blob)|\d\.(sst|blob): No such file")
_BLOB_FILE = re.compile(r"blob_file_number: (\d+) .*total_blob_bytes: (\d+) .*garbage_blob_bytes: (\d+)")
_LINKS = "allsource-read-only-"
_IN_LINKS = re.compile(rf"/\S*{_LINKS}\w+")

Batch: TypeAlias = WriteBatch | MirroredBatch  # noqa: UP040 (it is called)


class BlobFile(NamedTuple):
    """RocksDB's accounting for a file of large entries."""

    path: Path
    size: int
    """Bytes of all entries."""
    garbage: int
    """Bytes of the deleted entries that compactions have found."""


class Database:
    """An open RocksDB with our column families. Values are bytes; the families are plain attributes,
    because the hot path calls their `get` directly."""

    def __init__(
        self,
        path: Path,
        options: RocksOptions,
        *,
        read_only: bool = False,
        cuts: Mapping[Path, int] | None = None,
    ) -> None:
        """Open or create the database. Raises `StorageFault` or a subclass. With `read_only`, write nothing
        below `path`, and read the log files in `cuts` only up to those sizes."""
        protect_from_children(self)
        self.path = path
        self.pause_gate = PauseGate()
        self.write_buffer_bytes = options.write_buffer_bytes
        self.stores_on_disk = options.stores_on_disk
        self._links = _link_files(path, cuts or {}) if read_only else None
        access = AccessType.read_only(False) if read_only else AccessType.read_write()
        self._options, self._cache = options, Cache(options.block_cache_bytes)
        self._family_options = family_options(options, self._cache)
        try:
            on_disk = options_on_disk(path, self._family_options)
            opened = str(path) if self._links is None else self._links.name
            self.db = Rdict(opened, database_options(options), on_disk, access_type=access)
            self._names = active_names(self.db)
            unfinished = None if read_only else drop_inactive(self.db, on_disk, self._names)
        except Exception as error:
            self._remove_links()
            raise fault_of(error, path, advice=_REPLACE) from error
        unsynced = WriteOptions()
        unsynced.sync = False
        self.db.set_write_options(unsynced)
        self.families = {role: self.db.get_column_family(name) for role, name in self._names.items()}
        self.handles = {role: self.db.get_column_family_handle(name) for role, name in self._names.items()}
        self._copied: tuple[str, Any] | None = None
        """The role of the family that is being copied, and the handle of the copy."""
        self.copy: Rdict | None = None
        if unfinished is not None:  # before any write
            self._mirror_into(unfinished)
        self._set_attributes()

    def _set_attributes(self) -> None:
        self.events = self.families[EVENTS]
        self.streams = self.families[STREAMS]
        self.partition_index = self.families[PARTITION_INDEX]
        self.ids = self.families[IDS]
        self.tags = self.families[TAGS]
        self.marks = self.families[MARKS]
        self.meta = self.families[META]

    def batch(self) -> Batch:
        """An empty batch, for `write`."""
        if self._copied is None:
            return WriteBatch(raw_mode=True)
        family, copy = self._copied
        return MirroredBatch(self.handles[family], copy)

    def write(self, batch: Batch) -> None:
        """Apply a batch."""
        self.db.write(batch.batch if isinstance(batch, MirroredBatch) else batch)

    def put_meta(self, values: dict[bytes, bytes]) -> None:
        """Set keys of `meta` atomically; durable after the next sync."""
        batch = self.batch()
        for key, value in values.items():
            batch.put(key, value, self.handles[META])
        self.write(batch)

    def scan(self, family: str, prefix: bytes) -> Iterator[tuple[bytes, bytes]]:
        """All `(key, value)` of a family under a prefix, in order; raises when one cannot be read."""
        cursor = self.families[family].iter()
        cursor.seek(prefix)
        while cursor.valid():
            key = cursor.key()
            if not key.startswith(prefix):
                return
            yield key, cursor.value()
            cursor.next()
        cursor.status()

    def blob_files(self) -> list[BlobFile]:
        """Oldest first. Only `events` has any."""
        if self.events.property_int_value("rocksdb.num-blob-files") == 0:
            return []  # the listing includes all tables, and holds the GIL
        listing = self.events.property_value("rocksdb.sstables") or ""
        files = sorted(tuple(map(int, fields)) for fields in _BLOB_FILE.findall(listing))
        return [BlobFile(self.path / f"{number:06}.blob", size, garbage) for number, size, garbage in files]

    def delete_obsolete_files(self) -> None:
        """Start deleting the inputs of finished compactions that nothing reads any more.

        If a point read is running when a compaction ends, RocksDB keeps the inputs until its next flush or
        compaction, which an idle store never runs. It has no call that deletes them. So this compacts a
        table of `meta`, which is small, and must not be corrupt.
        """
        if self.db.property_int_value("rocksdb.obsolete-sst-files-size"):
            options = CompactOptions()
            options.set_bottommost_level_compaction(BottommostLevelCompaction.force_optimized())
            self.meta.compact_range(INCARNATION, INCARNATION, options)

    def fit_cache(self) -> None:
        """Adjust the block cache to what the open tables have pinned in it. Call this regularly."""
        self._cache.set_capacity(cache_capacity(self._options, self._cache.get_pinned_usage()))

    # -- replacing a column family with a copy (`repair`). Its begin and its end pause the process.

    @property
    def copied_family(self) -> str | None:
        """The role of the family that has an unfinished copy."""
        return None if self._copied is None else self._copied[0]

    def name_of(self, family: str) -> str:
        """The name of a family on disk. It changes when a copy replaces the family."""
        return self._names[family]

    @property
    def copy_handle(self) -> Any:
        """The handle of that copy. Whoever keeps it keeps the database locked."""
        return None if self._copied is None else self._copied[1]

    def begin_copy(self, family: str) -> bytes | None:
        """Create an empty family that receives every later write to `family`, unless there is one already.
        Returns its `CURSOR`."""
        name = next_name(self._names[family])
        if self.copied_family != family:
            self.discard_copy()
            self.db.create_column_family(name, self._family_options[family])
            self._mirror_into(name)
        assert self.copy is not None
        self.copy.set_options({"disable_auto_compactions": "false"})
        cursor: bytes | None = self.copy.get(CURSOR)
        return cursor

    def _mirror_into(self, name: str) -> None:
        self.copy = self.db.get_column_family(name)
        self._copied = role_of(name), self.db.get_column_family_handle(name)

    def discard_copy(self) -> None:
        """Drop the unfinished copy, if there is one."""
        if (family := self.copied_family) is not None:
            self.db.drop_column_family(next_name(self._names[family]))
            self.copy = self._copied = None

    def take_copy(self, sync: Callable[[], None]) -> None:
        """Durably activate the finished copy, and drop the old family with all its files."""
        assert self._copied is not None, "a copy was begun"
        assert self.copy is not None
        family, handle = self._copied
        old, name = self._names[family], next_name(self._names[family])
        batch = WriteBatch(raw_mode=True)
        activate(batch, name)
        batch.delete(CURSOR, handle)
        self.db.write(batch)
        self._names[family], self.handles[family] = name, handle
        replaced, self.families[family] = self.families[family], self.copy
        self.copy = self._copied = None
        self._set_attributes()
        sync()
        self.db.drop_column_family(old)
        with suppress(Exception):  # closing a dropped family fails to flush, but releases it
            replaced.close()

    def abort_compactions(self) -> None:
        """Before `close`, which then flushes nothing: the next start replays the write-ahead log."""
        self.db.cancel_all_background(False)

    def close(self) -> None:
        with ExitStack() as parts:  # one that fails to close must not keep the others open
            parts.callback(self._remove_links)
            parts.callback(_close, self.db)
            parts.callback(self.handles.clear)
            for family in self.families.values():
                parts.callback(_close, family)
            if self.copy is not None:
                parts.callback(_close, self.copy)
            self._copied = None

    def _remove_links(self) -> None:
        if self._links is not None:
            self._links.cleanup()


def _close(family: Rdict) -> None:
    try:
        family.close()
    except Exception as error:
        if not str(error).startswith("Shutdown in progress"):  # after `abort_compactions`
            raise


def _link_files(path: Path, cuts: Mapping[Path, int]) -> TemporaryDirectory[str]:
    """A temporary directory in which to open a database read-only."""
    try:
        links = TemporaryDirectory(prefix=_LINKS)
    except OSError as error:
        raise StorageFault(
            f"reading {path} needs a temporary directory ({error}); set TMPDIR to a writable one",
            path=str(path),
        ) from error
    link_files(path, Path(links.name), cuts)
    return links


def open_recovered(
    path: Path, options: RocksOptions, mark: SyncedMark, *, read_only: bool = False
) -> Database:
    """Open the database. Raises `Corrupt` if a synced write is missing."""
    if not (path / "CURRENT").exists():
        return Database(path, options)
    replay = check_logs(path, mark.sequence)
    if read_only or replay.last_sequence < mark.sequence:
        # Recovery rewrites the MANIFEST. Failing before that lets an operator put a lost file back.
        database = Database(path, options, read_only=True, cuts=replay.cuts)
        _check_end(database, mark, path)
        if read_only:
            return database
        database.close()
    aside = path.with_name("wal-before-recovery")
    _back_up_logs(path, aside)
    cut_logs(replay.cuts)
    database = Database(path, options)
    _check_end(database, mark, aside)
    shutil.rmtree(aside, ignore_errors=True)
    return database


def opens_without_indexes(path: Path, options: RocksOptions) -> bool:
    """Whether `events` and `meta` open, and every complete record of the write-ahead log passes its
    checksum. Changes no file."""
    strict = database_options(options)
    strict.set_wal_recovery_mode(DBRecoveryMode.tolerate_corrupted_tail_records())
    on_disk = options_on_disk(path, family_options(options))
    families = {name: on_disk[name] for name in on_disk if role_of(name) in (EVENTS, META)}
    with _link_files(path, {}) as links:
        try:
            Rdict(links, strict, families, access_type=AccessType.read_only(False)).close()
        except Exception:
            return False
    return True


def _check_end(database: Database, mark: SyncedMark, logs: Path) -> None:
    """If recovery ended before the last synced write, close the database and raise `Corrupt`."""
    recovered = database.db.latest_sequence_number()
    if recovered < mark.sequence:
        database.close()
        raise Corrupt(
            f"the log in {database.path} ends at write {recovered}, but was synced up to {mark.sequence}:"
            f" its end was damaged or removed (the log files as found are in {logs}). {_REPLACE}",
            path=str(database.path),
            recovered=recovered,
            synced=mark.sequence,
        )


def _back_up_logs(path: Path, aside: Path) -> None:
    """Hard-link or copy the write-ahead logs into `aside`, where recovery cannot delete them.

    Links are enough, because recovery never changes a log in place. Files from an earlier failed start are
    kept, since they are the older evidence.
    """
    logs = [log for log in path.glob("*.log") if log.stat().st_size] if path.is_dir() else []
    if not logs:
        return
    aside.mkdir(DIRECTORY_MODE, exist_ok=True)
    for log in logs:
        if not (kept := aside / log.name).exists():
            try:
                os.link(log, kept)
            except OSError as error:
                if error.errno not in NO_LINKS:
                    raise
                shutil.copyfile(log, half := kept.with_suffix(".half"))
                half.rename(kept)


def fault_of(error: Exception, path: Path, *, advice: str = _REPAIRED) -> AllsourceError:
    """Translate an exception from rocksdict or a file operation. `advice` is added for corruption."""
    if isinstance(error, AllsourceError):
        return error
    text = _IN_LINKS.sub("db", " ".join(str(error).split()))
    if isinstance(error, DbClosedError):
        return StorageFault("this storage was closed", path=str(path))
    if text.startswith("Corruption") or _LOST_FILE.search(text):
        return Corrupt(f"{path}: {text}; {advice}", path=str(path))
    if "lock hold by current process" in text or "While lock file" in text:
        return DirectoryInUse(f"{path} is in use by another process: {text}", path=str(path))
    if means_full(error):
        return disk_full("use", path)
    return StorageFault(f"{path}: {text}; check the disk and the permissions", path=str(path))


@contextmanager
def translating_errors(path: Path) -> Iterator[None]:
    """Apply `fault_of` to the errors of rocksdict and of file operations. Other errors pass unchanged."""
    try:
        yield
    except Exception as error:
        if type(error) is Exception or isinstance(error, OSError):
            raise fault_of(error, path) from error
        raise


def of_partition(error: Exception, partition: int, path: Path) -> Exception:
    """Translate the error, and add the partition to it if it is `Corrupt` (rule 17)."""
    if type(error) is Exception:
        error = fault_of(error, path)
    if isinstance(error, Corrupt):
        error.details.setdefault("partition", partition)
    return error


class HasDatabasePath(Protocol):
    """What `named_faults` needs of the object whose methods it wraps."""

    path: Path

    def note_damage(self, fault: Corrupt) -> None:
        """Record that RocksDB found a corrupt block."""


def _drop_tracebacks(error: BaseException | None) -> None:
    """The frames of a traceback hold cursors and handles for as long as the error exists. A cursor keeps
    obsolete files on the disk, erased data included, and a database with a cursor cannot close."""
    while error is not None and error.__traceback__ is not None:
        error.__traceback__ = None
        error = error.__cause__


def noted_fault(owner: HasDatabasePath, error: Exception) -> AllsourceError:
    """Like `fault_of`, but also records corruption, and releases the cursors of the failed call."""
    _drop_tracebacks(error)
    fault = fault_of(error, owner.path)
    if isinstance(fault, Corrupt):
        owner.note_damage(fault)
    return fault


def named_faults[S: HasDatabasePath, **P, R](
    method: Callable[Concatenate[S, P], R],
) -> Callable[Concatenate[S, P], R]:
    """Decorate a method to translate rocksdict's exceptions with `fault_of`."""

    @wraps(method)
    def wrapper(self: S, /, *args: P.args, **kwargs: P.kwargs) -> R:
        try:
            return method(self, *args, **kwargs)
        except Exception as error:
            # rocksdict raises a bare `Exception` or `DbClosedError`. Any other type is an allsource error,
            # a bug, or an I/O error on a file beside the database.
            if type(error) is Exception:
                raise noted_fault(self, error) from error
            if isinstance(error, DbClosedError | OSError):
                raise fault_of(error, self.path) from error
            if isinstance(error, Corrupt):
                _drop_tracebacks(error)
                if type(error.__cause__) is Exception:
                    self.note_damage(error)
            raise

    return wrapper


# -- forked children

_databases: WeakSet[object] = WeakSet()


def protect_from_children(database: object) -> None:
    """Let a forked child exit without touching this database. Call it before the object opens RocksDB.

    A child has copies of the parent's databases, but none of RocksDB's background threads. Two things would
    go wrong when it exits:

    - Python frees a database, which closes it. That writes to the parent's files and waits for the threads.
    - The C library runs RocksDB's static destructors, which join the threads and crash or hang.

    So the child never frees a database. Once Python has finished, it flushes the C streams and calls
    `_exit`, which skips the C exit handlers that were registered before the fork. That needs `on_exit` of
    the GNU C library; elsewhere the child must call `os._exit` itself, as `multiprocessing` does.
    """
    _databases.add(database)
    _watch_forks()


@cache
def _watch_forks() -> None:
    if not hasattr(os, "register_at_fork"):
        return
    libc = ctypes.CDLL(None)
    keep = ctypes.pythonapi.Py_IncRef
    on_exit, at_exit = getattr(libc, "on_exit", None), getattr(libc, "__cxa_atexit", None)
    exit_at_once, flush = libc._exit, libc.fflush

    def in_child() -> None:
        for database in _databases:
            keep(ctypes.py_object(database))
        if on_exit is not None and at_exit is not None:  # handlers run in reverse order
            on_exit(exit_at_once, None)  # its first argument is the exit status
            at_exit(flush, None, None)

    os.register_at_fork(after_in_child=in_child)
