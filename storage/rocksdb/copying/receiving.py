"""Verifies the batches of a partition, and writes them to table files in a folder.

After each full table, the folder's `Progress` is replaced atomically. A receiver that starts after a kill
continues from there, and removes all files that the progress does not list.
"""

import os
import shutil
from collections.abc import Sequence
from contextlib import closing
from operator import lt
from pathlib import Path

import msgspec

from allsource.storage.files.directory import take_lock
from allsource.storage.files.durable import DIRECTORY_MODE, fsync, fsync_directory, write_durably
from allsource.storage.model import checksum
from allsource.storage.model.errors import Corrupt, DiskFull
from allsource.storage.rocksdb import keys
from allsource.storage.rocksdb.bulk import LOAD_BYTES, TableWriter, link_tables
from allsource.storage.rocksdb.copying.checking import CheckedLog, RowSum, confirmed_ids, empty_sums
from allsource.storage.rocksdb.copying.sending import WORKER_OPTIONS
from allsource.storage.rocksdb.copying.stream import FAMILIES, Batch, Cursor, Offer, decompressed
from allsource.storage.rocksdb.database import translating_errors
from allsource.storage.rocksdb.pressure import free_bytes
from allsource.storage.rocksdb.storage import claim_and_open

_PROGRESS, _LOOKUPS = "PROGRESS", "lookups"
_SYNCED_AT_ONCE_BYTES = 2 << 20
"""A sync of the node's log may wait for so much of a table."""


class Table(msgspec.Struct, frozen=True):
    """A table file in the folder."""

    name: str
    family: str
    first_key: bytes


class Progress(msgspec.Struct):
    """What the tables of a folder hold."""

    offer: Offer
    log: CheckedLog
    cursor: Cursor = Cursor()
    sums: dict[str, RowSum] = msgspec.field(default_factory=empty_sums)
    """By index, the rows that have arrived."""
    tables: list[Table] = []
    size: int = 0
    """The bytes of the finished tables."""
    is_verified: bool = False

    @property
    def share(self) -> float:
        """About how much of the work is done, from 0 to 1. Each entry and each event counts once, and the
        index rows of an entry count twice."""
        offer, end = self.offer, self.log.tail
        rows, wanted = (sum(each.count for each in sums.values()) for sums in (self.sums, self.log.sums))
        log = end.last_index + min(end.next_position - 1, offer.events)
        work = 3 * offer.last_index + offer.events
        return (log + 2 * offer.last_index * rows / max(1, wanted)) / max(1, work)


def received(folder: Path) -> Progress | None:
    """The progress of a copy that is complete and verified, or None."""
    progress = saved_progress(folder)
    return progress if progress is not None and progress.is_verified else None


def saved_progress(folder: Path) -> Progress | None:
    """The progress from which a copy can continue, or None."""
    try:
        crc, body = msgspec.msgpack.decode((folder / _PROGRESS).read_bytes(), type=tuple[int, bytes])
        return msgspec.msgpack.decode(body, type=Progress) if checksum.crc32(body) == crc else None
    except OSError, msgspec.DecodeError:
        return None


class Receiver:
    """Fills the folder of one partition. Its methods raise `Corrupt` for invalid rows, `DiskFull`, or
    another `StorageFault`. After an error, only `close` may be called."""

    def __init__(
        self, folder: Path, offer: Offer, *, disk_free_bytes_min: int = 0, table_bytes: int = LOAD_BYTES
    ) -> None:
        """Lock the folder. Continue its copy if that has the same offer, and otherwise empty it."""
        self._folder = folder
        self._disk_free_bytes_min = disk_free_bytes_min
        self._table_bytes = table_bytes
        self._writer: TableWriter | None = None
        self._synced_bytes = 0
        """Of the writer's table."""
        with translating_errors(self._folder):
            for directory in (folder.parent, folder):
                directory.mkdir(DIRECTORY_MODE, exist_ok=True)
                fsync_directory(directory.parent)
            self._lock = os.fdopen(take_lock(folder))
            try:
                self._progress = self._resume(offer)
            except BaseException:
                self.close()
                raise

    def _resume(self, offer: Offer) -> Progress:
        folder, progress = self._folder, saved_progress(self._folder)
        if progress is None or progress.offer != offer:
            progress = Progress(offer, CheckedLog(offer.partition))
            (folder / _PROGRESS).unlink(missing_ok=True)
            fsync_directory(folder)
        for path in set(folder.glob("*.sst")) - {folder / table.name for table in progress.tables}:
            path.unlink()
        shutil.rmtree(folder / _LOOKUPS, ignore_errors=True)
        return progress

    @property
    def cursor(self) -> bytes:
        """Where the next batch must begin."""
        return self._progress.cursor.encode()

    @property
    def has_all_rows(self) -> bool:
        return self._progress.cursor.family == len(FAMILIES)

    @property
    def last_index(self) -> int:
        """The end of the log so far."""
        return self._progress.log.tail.last_index

    @property
    def share(self) -> float:
        """See `Progress.share`."""
        return self._progress.share

    @property
    def size(self) -> int:
        """The bytes of all tables so far."""
        return self._progress.size + (self._writer.size if self._writer else 0)

    def add(self, encoded: bytes) -> None:
        """Verify and write the next batch."""
        encoded = decompressed(encoded)
        batch, progress = Batch.decode(encoded), self._progress
        if self.has_all_rows or batch.family != progress.cursor.family:
            raise self._invalid("a batch belongs to another column family")
        family = FAMILIES[batch.family]
        if len(batch.keys) != (0 if family == keys.EVENTS else len(batch.values)):
            raise self._invalid("a batch has the wrong number of keys")
        with translating_errors(self._folder):
            if free_bytes(self._folder) - len(encoded) < self._disk_free_bytes_min:
                raise DiskFull(
                    f"the disk of {self._folder} has too little space, so the copy ends; free some space",
                    path=str(self._folder),
                )
            if not batch.values:
                self._end(family)
            elif family == keys.EVENTS:
                self._write(family, self._check_records(batch.values), batch.values)
            else:
                self._check_rows(family, batch)
                self._write(family, batch.keys, batch.values)

    def _check_records(self, records: Sequence[bytes]) -> list[bytes]:
        log, offer = self._progress.log, self._progress.offer
        entry_keys = log.add(records)
        if log.tail.last_index > offer.last_index or log.tail.last_term > offer.term:
            raise self._invalid("the log exceeds the offered index or term")
        return entry_keys

    def _check_rows(self, family: str, batch: Batch) -> None:
        progress, partition = self._progress, self._progress.offer.partition
        after = progress.cursor.after or keys.partition_prefix(partition)
        if not all(
            map(lt, (after, *batch.keys), (*batch.keys, keys.partition_prefix(partition + 1)), strict=False)
        ):
            raise self._invalid(f"the keys of `{family}` do not ascend within the partition")
        progress.sums[family].add(batch.keys, batch.values)
        if progress.sums[family].count > progress.log.sums[family].count:
            raise self._mismatch(family)

    def _write(self, family: str, row_keys: Sequence[bytes], values: Sequence[bytes]) -> None:
        progress = self._progress
        if (writer := self._writer) is None:
            progress.tables.append(table := Table(f"{len(progress.tables)}.sst", family, row_keys[0]))
            writer = self._writer = TableWriter(family, self._folder / table.name)
        writer.add(row_keys, values)
        progress.cursor = Cursor(progress.cursor.family, row_keys[-1])
        if writer.size >= self._table_bytes:
            self._finish_table()
            self._save()
        elif writer.size >= self._synced_bytes + _SYNCED_AT_ONCE_BYTES:
            self._synced_bytes = writer.size
            with writer.path.open("rb") as file:
                fsync(file.fileno())

    def _end(self, family: str) -> None:
        progress, log, offer = self._progress, self._progress.log, self._progress.offer
        if family == keys.EVENTS:
            if not offer.commit <= self.last_index == offer.last_index:
                raise self._invalid(f"the log ends at {self.last_index}, before the offered index")
        elif progress.sums[family] != log.sums[family] and not (family == keys.IDS and log.needs_deletions):
            raise self._mismatch(family)  # `finish` decides about ids that may be reused
        progress.cursor = Cursor(progress.cursor.family + 1)
        if self._writer is not None:
            self._finish_table()
            self._save()

    def finish(self) -> None:
        """After the last batch, complete the verification. If ids were reused, this reads the log again."""
        progress = self._progress
        if not self.has_all_rows:
            raise self._invalid("its last rows are missing")
        if not progress.is_verified:
            with translating_errors(self._folder):
                ids = progress.sums[keys.IDS]
                if ids != progress.log.sums[keys.IDS] and ids != self._look_up_ids():
                    raise self._mismatch(keys.IDS)
                progress.is_verified = True
                self._save()

    def _look_up_ids(self) -> RowSum:
        """Run `confirmed_ids` in a temporary store that has hard links to the tables."""
        progress, offer, place = self._progress, self._progress.offer, self._folder / _LOOKUPS
        storage = claim_and_open(
            place,
            cluster_id=_LOOKUPS,
            node_id=_LOOKUPS,
            partitions=offer.partitions,
            options=WORKER_OPTIONS,
        )
        with closing(storage):
            for table in progress.tables:
                os.link(self._folder / table.name, place / table.name)
                is_added = link_tables(storage.database, table.family, [place / table.name])
                assert is_added, "no two tables overlap"
            storage.ingest(offer.partition, progress.log.load_of({}))
            confirmed = confirmed_ids(storage, offer.partition)
        shutil.rmtree(place)
        return confirmed

    def close(self) -> None:
        """Release the folder. The next receiver repeats the unfinished table."""
        self._writer = None
        self._lock.close()

    def _finish_table(self) -> None:
        assert self._writer is not None
        self._writer.finish()
        self._progress.size += self._writer.path.stat().st_size
        self._writer, self._synced_bytes = None, 0

    def _save(self) -> None:
        body, new = msgspec.msgpack.encode(self._progress), self._folder / f"{_PROGRESS}.new"
        write_durably(new, msgspec.msgpack.encode((checksum.crc32(body), body)))  # also the tables' names
        new.replace(self._folder / _PROGRESS)
        fsync_directory(self._folder)

    def _mismatch(self, family: str) -> Corrupt:
        return self._invalid(f"the sender's index `{family}` does not match its log")

    def _invalid(self, reason: str) -> Corrupt:
        return Corrupt(f"the copy of partition {self._progress.offer.partition} is invalid: {reason}")
