"""Reclaims the disk space of dropped partitions, in a background thread.

A drop only writes range tombstones. RocksDB may not compact the files of old events for months, but
partitions are often moved because a disk is full. So the space is reclaimed at once, in two steps:

1. Compact the partition's key range in each column family. This frees its part of the tables, and marks its
   large entries as garbage in the blob files.
2. Blob files mix all partitions, so RocksDB's blob garbage collection must copy the live entries to new
   files. It is enabled only for this step; otherwise every compaction would copy them. A copy needs free
   space before it frees any, so each round takes only as many of the oldest files as fit.

Tombstones and the garbage counts are stored in the database, so the work resumes after a restart.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import CancelledError, Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import accumulate
from threading import Timer

from rocksdict import BottommostLevelCompaction, CompactOptions

from allsource.storage.model.errors import Overloaded, StorageFault
from allsource.storage.rocksdb import keys
from allsource.storage.rocksdb.database import BlobFile, Database
from allsource.storage.rocksdb.options import BLOB_FILE_BYTES
from allsource.storage.rocksdb.pressure import free_bytes
from allsource.storage.rocksdb.repair import Damage

RETRY_S = 10.0
"""Pause while garbage collection waits for free space, or for a checkpoint to be removed."""
_GARBAGE_MIN = 1 / 100
"""A smaller share of garbage is not worth copying the rest."""
# Small files let the next collection start with little free space.
_COLLECTING = {"enable_blob_garbage_collection": "true", "blob_file_size": str(32 << 20)}
_NOT_COLLECTING = {"enable_blob_garbage_collection": "false", "blob_file_size": str(BLOB_FILE_BYTES)}


def has_garbage(files: Sequence[BlobFile]) -> bool:
    """Whether the blob files hold enough garbage to be collected."""
    return sum(file.garbage for file in files) > _GARBAGE_MIN * sum(file.size for file in files)


def files_to_collect(files: Sequence[BlobFile], free: int) -> int:
    """How many of the oldest files to collect in one round. Their live entries may take half of the free
    space, which leaves the rest to appends; a single file may take most of it."""
    useful = max((count for count, file in enumerate(files, 1) if file.garbage), default=0)
    copied = list(accumulate(file.size - file.garbage for file in files[:useful]))
    return sum(size <= free // 2 for size in copied) or sum(size <= free * 0.9 for size in copied[:1])


def unshared(files: Sequence[BlobFile]) -> int:
    """How many of the oldest files no checkpoint links to. Copying others would use space, not free it."""
    for at, file in enumerate(files):
        with suppress(FileNotFoundError):  # a compaction has just removed it
            if file.path.stat().st_nlink > 1:
                return at
    return len(files)


@contextmanager
def collecting(database: Database, count: int, total: int) -> Iterator[None]:
    """Make compactions copy the live entries of the `count` oldest of `total` blob files."""
    events, cutoff = database.events, min(1.0, (count + 0.5) / total)
    with database.pause_gate.pause():
        events.set_options({**_COLLECTING, "blob_garbage_collection_age_cutoff": str(cutoff)})
    try:
        yield
    finally:
        with database.pause_gate.pause():
            events.set_options(_NOT_COLLECTING)


class Reclaimer:
    """The thread that reclaims space, and its queue of work."""

    def __init__(self, database: Database, damage: Damage) -> None:
        self._database = database
        self._damage = damage
        self._thread = ThreadPoolExecutor(1, "allsource-tidy")  # starts with the first task
        self._last: Future[None] | None = None
        self._retry: Timer | None = None
        self._is_closing = False

    def dropped(self, partitions: Iterable[int]) -> None:
        """Reclaim the space of these partitions, and any garbage in the blob files."""
        waiting = list(partitions)
        if waiting or has_garbage(self._database.blob_files()):
            with suppress(RuntimeError):  # the main thread has returned; the next start resumes the work
                self._last = self._thread.submit(self._reclaim, waiting)

    def run(self, task: Callable[[], None]) -> None:
        """Run `task` in the thread, after the waiting work, and wait for it. It must call `check` often."""
        try:
            self._last = future = self._thread.submit(task)
        except RuntimeError:
            raise StorageFault("this storage was closed") from None
        try:
            future.result()
        except CancelledError:
            raise StorageFault("this storage was closed") from None
        finally:
            del future  # its exception refers to this frame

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
        with suppress(Exception):  # the next write reports any error that matters
            # `events` comes last: its tombstones tell the next start that work is left.
            for family in reversed(keys.BY_PARTITION):
                for partition in partitions:
                    begin, end = keys.partition_prefix(partition), keys.partition_prefix(partition + 1)
                    self._compact(family, begin, end)
            if partitions:  # the write-ahead log holds the newest entries until every family is flushed
                for handle in list(self._database.families.values()):
                    handle.flush(wait=True)
            self._collect_blobs()

    def _collect_blobs(self) -> None:
        oldest = None
        while not self._is_closing and has_garbage(files := self._database.blob_files()):
            count = unshared(files[: files_to_collect(files, free_bytes(self._database.path))])
            if not count or files[0].path == oldest or keys.EVENTS in self._damage.families:
                self._retry_later()
                return
            oldest = files[0].path
            with collecting(self._database, count, len(files)):
                self._compact(keys.EVENTS, None, None)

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
        self._retry = Timer(RETRY_S, self._try_again)
        self._retry.daemon = True
        self._retry.start()

    def _try_again(self) -> None:
        with suppress(RuntimeError):  # the storage was closed meanwhile
            self._last = self._thread.submit(self._reclaim, ())
