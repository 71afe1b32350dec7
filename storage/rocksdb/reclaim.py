"""Reclaims the disk space of dropped partitions, in a background thread.

A drop only writes range tombstones. RocksDB may not compact the files of old events for months, but
partitions are often moved because a disk is full. So the space is reclaimed at once, in two steps:

1. Compact the partition's key range in each column family. This frees its part of the tables, and marks its
   large entries as garbage in the blob files.
2. Blob files mix all partitions, so RocksDB's blob garbage collection must copy the live entries to new
   files. It is enabled only for this step; otherwise every compaction would copy them. A copy needs free
   space before it frees any, so each round takes only as many of the oldest files as fit.

RocksDB fails if the disk fills up. So each flush and compaction waits until the most that it may write is
free, and claims that space from `pressure`. A compaction frees no file that a checkpoint links to, so it
then waits unless the reserve stays free beside all its output. The work also waits after a round that has
freed nothing (`returned_space`).

Tombstones and the garbage counts are stored in the database, so the work resumes after a restart.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import CancelledError, Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, suppress
from itertools import accumulate
from math import inf
from pathlib import Path
from threading import Timer

from rocksdict import BottommostLevelCompaction, CompactOptions, Rdict

from allsource.storage.model.errors import Overloaded, StorageFault
from allsource.storage.rocksdb import keys
from allsource.storage.rocksdb.database import BlobFile, Database
from allsource.storage.rocksdb.options import BLOB_FILE_BYTES
from allsource.storage.rocksdb.pressure import LAST_BYTES, Pressure, free_bytes
from allsource.storage.rocksdb.repair import Damage
from allsource.storage.rocksdb.returned_space import ReturnedSpace
from allsource.storage.rocksdb.tables import tables_by_name
from allsource.storage.rocksdb.working_space import compaction_bytes, property_of, table_and_blob_bytes

RETRY_S = 10.0
"""The longest pause while the work waits for free space, or for a checkpoint to be removed."""
_FIRST_RETRY_S = 0.25
_GARBAGE_MIN = 1 / 100
"""A smaller share of garbage is not worth copying the rest."""
_LEVELS = 4
"""The compaction of one partition rewrites its neighbours' data in about so many levels."""
_MARGIN = 1.1
"""The node keeps writing while an operator frees the space that it has asked for."""
_NOT_COLLECTING = {"enable_blob_garbage_collection": "false", "blob_file_size": str(BLOB_FILE_BYTES)}


class _Waits(Exception):
    """The next step cannot run yet. It needs this much free space, or 0 if it waits for something else."""

    def __init__(self, needed: int = 0) -> None:
        self.needed = needed


class _WaitsForCheckpoint(_Waits):
    """The next step would copy files that a checkpoint keeps."""


def worth_collecting(files: Sequence[BlobFile], tables: int) -> Sequence[BlobFile]:
    """The oldest files whose garbage pays best for copying them, and for rewriting `tables` bytes. RocksDB
    cannot collect a file without all older ones."""
    gains = [0.0, *(gain - _GARBAGE_MIN * tables for gain in accumulate(map(_gain, files)))]
    return files[: gains.index(max(gains))]


def _gain(file: BlobFile) -> float:
    return file.garbage - _GARBAGE_MIN * file.size


def _live(files: Sequence[BlobFile]) -> int:
    return sum(file.size - file.garbage for file in files)


def files_to_collect(files: Sequence[BlobFile], free: int) -> int:
    """How many of the oldest files to collect in one round. Their live entries may take half of the free
    space, which leaves the rest to appends; a single file may take most of it."""
    useful = max((count for count, file in enumerate(files, 1) if file.garbage), default=0)
    copied = list(accumulate(file.size - file.garbage for file in files[:useful]))
    return sum(size <= free // 2 for size in copied) or sum(size <= free * 0.9 for size in copied[:1])


def unshared(files: Sequence[BlobFile]) -> int:
    """How many of the oldest files no checkpoint links to. Copying others would use space, not free it."""
    return next((at for at, file in enumerate(files) if is_linked(file.path)), len(files))


def linked_bytes(database: Database, family: Rdict) -> int:
    """The size of the family's tables that a checkpoint links to."""
    tables = tables_by_name(family)
    return sum(table.size for name, table in tables.items() if is_linked(database.path / name))


def is_linked(path: Path) -> bool:
    """Whether a checkpoint has a link to the file."""
    with suppress(FileNotFoundError):  # a compaction has just removed it
        return path.stat().st_nlink > 1
    return False


@contextmanager
def collecting(database: Database, count: int, total: int) -> Iterator[None]:
    """Make compactions copy the live entries of the `count` oldest of `total` blob files."""
    events, cutoff = database.events, min(1.0, (count + 0.5) / total)
    options = {
        "enable_blob_garbage_collection": "true",
        "blob_garbage_collection_age_cutoff": str(cutoff),
        # Small files let the next collection start with little free space.
        "blob_file_size": str(min(database.write_buffer_bytes // 2, 32 << 20)),
    }
    with database.pause_gate.pause():
        events.set_options(options)
    try:
        yield
    finally:
        with database.pause_gate.pause():
            events.set_options(_NOT_COLLECTING)


class Reclaimer:
    """The thread that reclaims space, and its queue of work."""

    def __init__(self, database: Database, damage: Damage, pressure: Pressure) -> None:
        self.awaited_bytes = 0
        """The free space for which the work waits, or 0."""
        self.awaits_checkpoint = False
        """Whether the work waits until a checkpoint is removed."""
        self._database = database
        self._damage = damage
        self.pressure = pressure
        self.returned = ReturnedSpace(database, pressure)
        self._unflushed: list[str] = []
        """The families that were not flushed since the last drop."""
        self._uncompacted: dict[str, set[int]] = {family: set() for family in keys.BY_PARTITION}
        """By family, the dropped partitions that are still in its tables."""
        self._retry_s = _FIRST_RETRY_S
        self._thread = ThreadPoolExecutor(1, "allsource-tidy")  # starts with the first task
        self._last: Future[None] | None = None
        self._retry: Timer | None = None
        self._is_closing = False

    def dropped(self, partitions: Iterable[int]) -> None:
        """Reclaim the space of these partitions, and any garbage in the blob files."""
        waiting = list(partitions)
        if waiting or self._worth_collecting(self._database.blob_files()):
            with suppress(RuntimeError):  # the main thread has returned; the next start resumes the work
                self._last = self._thread.submit(self._reclaim, waiting)

    def run(self, task: Callable[[], None]) -> None:
        """Run `task` in the thread, after the waiting work, and wait for it. It must call `check` often."""
        try:
            self._last = future = self._thread.submit(self._run, task)
        except RuntimeError:
            raise StorageFault("this storage was closed") from None
        try:
            future.result()
        except CancelledError:
            raise StorageFault("this storage was closed") from None
        finally:
            del future  # its exception refers to this frame

    def _run(self, task: Callable[[], None]) -> None:
        self.returned.is_proven = False
        try:
            task()
        finally:
            if self.returned.is_withheld:
                self._retry_later()

    @property
    def has_work(self) -> bool:
        """Whether the thread works, or will try again."""
        will_retry = self._retry is not None and self._retry.is_alive()
        return will_retry or (self._last is not None and not self._last.done())

    def check(self) -> None:
        """Raise if no compaction may run now."""
        if self._is_closing:
            raise StorageFault("this storage was closed")
        if self._damage.families:
            raise Overloaded("a damaged file must be replaced before files can be purged")

    def close(self) -> None:
        """Abort the work; the next start resumes it."""
        self._is_closing = True
        if self._last is not None and not self._last.done():
            self._database.abort_compactions()
        self._thread.shutdown(cancel_futures=True)
        self._last = None
        if self._retry is not None:
            self._retry.cancel()

    def _reclaim(self, partitions: Sequence[int]) -> None:
        if partitions:
            self._unflushed, self._retry_s = list(keys.COLUMN_FAMILIES), _FIRST_RETRY_S
            for left in self._uncompacted.values():
                left.update(partitions)
        awaited, awaits_checkpoint = 0, False
        with suppress(Exception), self.pressure.reclaiming():  # the next write reports what matters
            try:
                self._compact_dropped()
                self._flush()
                self._collect_blobs()
                self.returned.look_again(is_idle=True)
                if self.returned.is_withheld:  # keep looking, so that the relief can resume
                    raise _Waits
            except _Waits as waits:
                self._retry_later()
                awaited = waits.needed and int(_MARGIN * max(waits.needed, self._largest_step()))
                awaits_checkpoint = isinstance(waits, _WaitsForCheckpoint)
        self.awaited_bytes, self.awaits_checkpoint = awaited, awaits_checkpoint

    def _compact_dropped(self) -> None:
        """A small family frees space for a larger one. `events` comes last in any case: its tombstones tell
        the next start that work is left."""
        for name in (*sorted(keys.INDEXES, key=self._compaction_bytes), keys.EVENTS):
            for partition in sorted(self._uncompacted[name]):
                size = self._compaction_bytes(name)
                self._check_links(name, size, rewritten_max=_LEVELS * size)
                with self._round(size):
                    self._compact(name, *map(keys.partition_prefix, (partition, partition + 1)))
                self._uncompacted[name].remove(partition)

    def _flush(self) -> None:
        """The write-ahead log holds the newest entries until every family is flushed."""
        while self._unflushed and not self._is_closing:
            with self._claiming(self._compaction_bytes(self._unflushed[-1])):  # a flush can start one
                self._database.families[self._unflushed[-1]].flush(wait=True)
            self._unflushed.pop()

    def _collect_blobs(self) -> None:
        database, oldest = self._database, None
        self.returned.is_proven = False  # the earlier rounds may have deleted only files that are new
        while not self._is_closing and (files := self._worth_collecting(stored := database.blob_files())):
            tables = self._compaction_bytes(keys.EVENTS)
            spare = self.pressure.spare_bytes(free_bytes(database.path)) - tables
            if spare < _live(files[:1]) and sum(file.garbage for file in files) < tables:
                return  # too little to use the reserve for; the next drop considers it again
            # A part is given as a share of all files, and so grows with the new ones. That leaves garbage
            # in further files, for another round. So all files are collected if that costs little more.
            spare = self.round_bytes(spare)
            if _live(stored) <= min(spare // 2, 2 * _live(files)):
                files, count = stored, unshared(stored)
            else:
                count = unshared(files[: files_to_collect(files, spare) or 1])  # one may use the reserve
            if not count:
                raise _WaitsForCheckpoint
            if files[0].path == oldest or keys.EVENTS in self._damage.families:
                raise _Waits
            self._check_links(keys.EVENTS, tables + _live(files[:count]))
            oldest = files[0].path
            with self._round(tables + _live(files[:count])), collecting(database, count, len(stored)):
                self._compact(keys.EVENTS, None, None)

    def _check_links(self, name: str, size: int, rewritten_max: float = inf) -> None:
        """Wait if a step that needs `size` bytes could leave copies of linked tables in the reserve.
        An old checkpoint may link to so little that this does not matter."""
        database = self._database
        kept = min(linked_bytes(database, database.families[name]), rewritten_max)
        if kept and free_bytes(database.path) - size - kept < self.pressure.disk_free_bytes_min:
            linked = sum(linked_bytes(database, database.families[role]) for role in keys.BY_PARTITION)
            if linked > _GARBAGE_MIN * table_and_blob_bytes(database):
                raise _WaitsForCheckpoint

    def _worth_collecting(self, files: Sequence[BlobFile]) -> Sequence[BlobFile]:
        return worth_collecting(files, property_of(self._database.events, "live-sst-files-size"))

    def _compaction_bytes(self, name: str) -> int:
        return compaction_bytes(self._database, self._database.families[name])

    def _largest_step(self) -> int:
        """The free space with which none of the remaining steps waits."""
        blobs = max((file.size - file.garbage for file in self._database.blob_files()), default=0)
        return max(map(self._compaction_bytes, keys.BY_PARTITION)) + blobs + LAST_BYTES

    def round_bytes(self, spare: int) -> int:
        """How much of the spare space a round may plan with. It stays small until one has freed space."""
        is_safe = self.returned.is_proven or self.returned.is_ample()
        return spare if is_safe else min(spare, 2 * self._database.write_buffer_bytes)

    @contextmanager
    def _round(self, size: int) -> Iterator[None]:
        if not self.returned.allows(size):
            raise _Waits
        with self._claiming(size), self.returned.measuring():
            yield

    def _claiming(self, size: int) -> AbstractContextManager[None]:
        needed, free = size + LAST_BYTES, free_bytes(self._database.path)
        if needed > free:
            raise _Waits(needed)
        self.awaited_bytes, self.awaits_checkpoint = 0, False
        return self.pressure.claiming(needed, free)

    def _compact(self, family: str, begin: bytes | None, end: bytes | None) -> None:
        # A compaction must not read a corrupt block. `repair` copies only what was not dropped.
        if not self._is_closing and family not in self._damage.families:
            options = CompactOptions()
            options.set_bottommost_level_compaction(BottommostLevelCompaction.force_optimized())
            self._database.families[family].compact_range(begin, end, options)
            if keys.META not in self._damage.families:
                self._database.delete_obsolete_files()

    def _retry_later(self) -> None:
        if self._retry is not None:
            self._retry.cancel()
        self._retry_s = min(2 * self._retry_s, RETRY_S)
        self._retry = Timer(self._retry_s, self._try_again)
        self._retry.daemon = True
        self._retry.start()

    def _try_again(self) -> None:
        with suppress(RuntimeError):  # the storage was closed meanwhile
            self._last = self._thread.submit(self._reclaim, ())
