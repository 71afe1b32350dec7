"""The node's side of a copy: marks a replica as incomplete, and adds its verified tables to the store.

A replica passes through three durable states. A release that cannot continue the copy removes the folder,
and treats the replica as follows::

    receiving   marked as damaged, and empty             it verifies the replica, and Raft fills it
    installing  also committed beyond any log's end      it cannot load the replica, and replaces it
    complete    the sender's term and commit index       it serves the replica

The replica was never hosted, so it has no vote to keep, and it does not take the sender's. Nor does it take
the sender's progress in scavenging: it starts again, like a replica that Raft has filled.

Only `discard` may run outside the store's writing thread.
"""

import shutil
from collections import deque
from contextlib import suppress
from itertools import islice
from pathlib import Path

from allsource.storage.files.directory import INCOMING
from allsource.storage.files.durable import explained, flush_drive_cache, fsync_directory
from allsource.storage.model.cleanup.scavenge import rewritten_key
from allsource.storage.model.entry import NUMBERS_END
from allsource.storage.model.errors import StorageFault
from allsource.storage.model.log import INCOMPLETE as INCOMPLETE
from allsource.storage.model.log import HardState, damage_key
from allsource.storage.rocksdb import keys
from allsource.storage.rocksdb.bulk import LOAD_BYTES, link_tables
from allsource.storage.rocksdb.copying.receiving import received
from allsource.storage.rocksdb.database import translating_errors
from allsource.storage.rocksdb.storage import RocksStorage

TABLES_AT_ONCE = 4
"""An ingestion holds the GIL while it opens and syncs each table."""
_LEVEL0_FILES_MAX = 16
"""Well below the number at which the node rejects appends."""
_PAUSE_S, _WAIT_S = 0.02, 0.5
_TRANSFER = "the transfer of the node's leaderships"
_REFUSALS_BEFORE_RECLAIM = 4
_INSTALLING = keys.pack_hard(HardState(commit=NUMBERS_END))


def folder_of(data_dir: Path, partition: int) -> Path:
    """Where the tables of a partition arrive."""
    return data_dir / INCOMING / str(partition)


def table_bytes(folder: Path) -> int:
    """The size of the tables in a folder. An installation moves them out, and a worker may remove one."""
    size = 0
    with suppress(OSError):
        for table in folder.glob("*.sst"):
            with suppress(FileNotFoundError):
                size += table.stat().st_size
    return size


def mark_incomplete(storage: RocksStorage, partition: int) -> None:
    """Mark an empty replica that was never hosted. If a crash loses the mark, the replica is only empty."""
    state = storage.load(partition)
    if state.last_index or state.hard != HardState():
        raise StorageFault(f"the replica of partition {partition} was in use, so no copy can replace it")
    storage.stage_meta({damage_key(partition): INCOMPLETE.encode()})


def is_incomplete(storage: RocksStorage, partition: int) -> bool:
    """Whether the replica waits for a copy, and must not be hosted."""
    return storage.get_meta(damage_key(partition)) == INCOMPLETE.encode()


def abandon(storage: RocksStorage, partition: int) -> None:
    """Turn an incomplete replica into an ordinary, empty one. Any other replica stays as it is."""
    if is_incomplete(storage, partition):
        meta = {damage_key(partition): b"", _installing_key(partition): b""}
        if storage.get_meta(_installing_key(partition)):
            storage.drop(partition, meta=meta)
        else:
            storage.stage_meta(meta)


def discard(folder: Path) -> None:
    """Durably remove the folder of a copy that has no receiver any more. Raises `StorageFault`."""
    if folder.exists():
        with explained(folder, "remove"):
            shutil.rmtree(folder)
            fsync_directory(folder.parent)


def _installing_key(partition: int) -> str:
    return f"installing/{partition}"


class Installation:
    """Turns the verified tables of a folder into a replica, in short steps. After a kill, a new
    installation continues. After a `StorageFault`, `abandon` the copy."""

    def __init__(self, storage: RocksStorage, partition: int) -> None:
        self._storage = storage
        self._partition = partition
        self._folder = folder_of(storage.path, partition)
        progress, wanted = received(self._folder), (partition, storage.partition_count)
        if progress is None or (progress.offer.partition, progress.offer.partitions) != wanted:
            raise StorageFault(f"{self._folder} has no verified copy of partition {partition}")
        self._offer, self._log, self._size = progress.offer, progress.log, progress.size
        self._left = deque(progress.tables)
        """In ascending order, so that a start finds no hole in the log."""
        self._has_begun = False
        self._refusals = 0
        self.waits_for = ""
        """Why the last step did nothing, or ""."""

    @property
    def pause_s(self) -> float:
        """How long to wait before the next step."""
        return _PAUSE_S if self.waits_for in ("", _TRANSFER) else _WAIT_S

    @property
    def rewritten_bytes(self) -> int:
        """The free space that the next step needs if it `overlaps`. Its tables then arrive in level 0, and
        one compaction writes all of them again before it removes any."""
        return min(self._size, (self._level0_files() + TABLES_AT_ONCE) * LOAD_BYTES) if self._left else 0

    def overlaps(self) -> bool:
        """Whether a table of the store spans the keys of the next ones. This lists all tables."""
        first, after = self._left[0].first_key, keys.partition_prefix(self._partition + 1)
        ranges = [(file["start_key"], file["end_key"]) for file in self._storage.database.db.live_files()]
        return any(start < first and end >= after for start, end in ranges)

    def step(self) -> bool:
        """Do the next step, which blocks for a few syncs. Returns whether the replica is complete and
        durable."""
        with translating_errors(self._folder):
            return self._step()

    def _step(self) -> bool:
        self._check_unchanged()
        self.waits_for = self._obstacle()
        if self.waits_for:
            return False
        if not self._has_begun:
            self._write(_INSTALLING, {_installing_key(self._partition): self._identity()}, {})
            self._has_begun = True
        elif self._left:
            self._add_tables()
        else:
            self._complete()
            return True
        return False

    def _identity(self) -> bytes:
        """Tables of another checkpoint must not join those in the store. Nor may a repair replace a family,
        because it would rebuild an index from an incomplete log."""
        names = map(self._storage.database.name_of, keys.BY_PARTITION)
        return " ".join([self._offer.checkpoint, *names]).encode()

    def _check_unchanged(self) -> None:
        storage, partition = self._storage, self._partition
        if storage.database.meta.get(keys.hard_key(partition)) == _INSTALLING:
            is_same = storage.get_meta(_installing_key(partition)) == self._identity()
        else:
            is_same = not self._has_begun
        if not is_same or not is_incomplete(storage, partition):
            raise StorageFault(f"partition {partition} was dropped or repaired while its tables were added")

    def _obstacle(self) -> str:
        database = self._storage.database
        if database.copied_family:  # the copy of a family gets only the writes of batches
            return "the repair of a damaged file"
        if self._left and self._level0_files() > _LEVEL0_FILES_MAX:
            return "a compaction"
        return "" if database.pause_gate.request() else _TRANSFER

    def _level0_files(self) -> int:
        family = self._storage.database.families[self._left[0].family]
        return int(family.property_value("rocksdb.num-files-at-level0") or 0)

    def _add_tables(self) -> None:
        database, family = self._storage.database, self._left[0].family
        tables = [table for table in islice(self._left, TABLES_AT_ONCE) if table.family == family]
        stored = database.families[family]
        paths = [self._folder / table.name for table in tables if stored.get(table.first_key) is None]
        if not paths or link_tables(database, family, paths):
            for _ in tables:
                self._left.popleft()
            return
        self.waits_for = "a compaction"
        if not stored.property_int_value("rocksdb.num-running-compactions"):
            self._refusals += 1
            if self._refusals == _REFUSALS_BEFORE_RECLAIM:  # an earlier replica has left tombstones
                self._storage.reclaim(self._partition)

    def _complete(self) -> None:
        offer, partition = self._offer, self._partition
        flush_drive_cache(self._storage.database.path)
        named = {
            rewritten_key(partition): b"%d" % offer.rewritten_as_of,
            _installing_key(partition): b"",
            damage_key(partition): b"",
        }
        hard = HardState(term=offer.term, commit=max(offer.commit, self._log.last_gap))
        self._write(keys.pack_hard(hard), named, self._log.meta)

    def _write(self, hard: bytes, named: dict[str, bytes], rows: dict[bytes, bytes]) -> None:
        """Change the replica's state atomically. A table is durable at once, so this must be too."""
        meta = {keys.named_key(name): value for name, value in named.items()}
        meta[keys.hard_key(self._partition)] = hard
        self._storage.ingest(self._partition, self._log.load_of(meta | rows))
        self._storage.sync_meta()
