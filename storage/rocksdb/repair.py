"""Removes a file with a corrupt block from a database, online.

RocksDB cannot do that itself. The block stays until a compaction reads it, and then RocksDB rejects all
writes, even if the block held only deleted data. But RocksDB can drop a whole column family without reading
it. This module therefore copies the affected family incrementally, and then swaps in the copy.

Invariant: the copy equals the family for every key that was copied, or written since copying began. Each
write updates both in one batch (`families.MirroredBatch`), and copying runs in the writing thread.

Each step stores a cursor in its batch, and the next start continues there (`families`). At the time of the
swap both families are complete, so a crash may leave either. Copying pauses while disk space is low.

Live data in a corrupt block must be dropped first. Copying raises `Corrupt` with the affected partition,
and can continue after `Storage.drop`.
"""

import logging
import re
import struct
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from rocksdict import DbClosedError, Rdict, WriteBatch

from allsource.storage.files.directory import DataDirectory
from allsource.storage.interface import Storage
from allsource.storage.model.entry import Entry, decode_entry, indexes_of
from allsource.storage.model.errors import STORE_ADVICE, Corrupt
from allsource.storage.model.recent import Recent
from allsource.storage.rocksdb import keys
from allsource.storage.rocksdb.batch import BatchBuilder, Tail
from allsource.storage.rocksdb.database import Database, fault_of, of_partition, opens_without_indexes
from allsource.storage.rocksdb.families import CURSOR, OneFamilyBatch
from allsource.storage.rocksdb.options import RocksOptions

_FILE = re.compile(r"(\d+)\.sst")
_CORRUPT_TABLE = re.compile(r"(checksum mismatch|Bad table magic number).*\d\.sst")
_BLOB = re.compile(r"Blob| blob |\d\.blob")
_REBUILD_STEP_BYTES = 4 << 20
_PLACE = struct.Struct(">HQ")
"""The value of `CURSOR`: a partition and an index."""
_UNFLUSHED_MAX = 2
"""Copying waits while the copy has this many full write buffers. More would stall all writes."""

_log = logging.getLogger("allsource.storage")


class Damage:
    """Tracks the column families with corrupt files, and disables their compaction until they are
    repaired."""

    def __init__(self, database: Database, directory: DataDirectory, log: Storage, partitions: int) -> None:
        """If the directory is suspect, the database must have been opened with compaction disabled.
        `partitions` is the number of logs."""
        self._database = database
        self._log = log
        self._partitions = partitions
        self._directory = directory
        self._copying: Copying | None = None
        self.families: list[str] = []
        if directory.is_suspect:
            self.families = families_with(database, directory.suspicion)
            if not self.families:  # those files are gone
                directory.clear()
        for blob in database.blob_files():  # on opening, RocksDB checks only its tables
            if not blob.path.exists() or blob.path.stat().st_size < blob.size:
                self.note(Corrupt(f"{blob.path} is missing or truncated"))
        if database.copied_family not in self.families or _holds(database.copy, directory.suspicion):
            database.discard_copy()

    def start_compactions(self, families: Iterable[str]) -> None:
        """Enable the compaction of these families, except those that are corrupt."""
        self._compact((family for family in families if family not in self.families), "false")

    def note(self, fault: Corrupt) -> None:
        """Record a corrupt block, and disable compaction of its family, including after a restart."""
        try:
            damaged = [
                family
                for family in families_with(self._database, fault.message)
                if family not in self.families
            ]
            is_in_copy = _holds(self._database.copy, fault.message)  # the next start discards the copy
        except DbClosedError:  # found while closing: the next start determines the families
            with suppress(OSError):
                if fault.message not in self._directory.suspicion:
                    self._directory.suspect(fault.message)
            return
        if damaged or (is_in_copy and fault.message not in self._directory.suspicion):
            self.families += damaged
            self._database.pause_gate.defer(partial(self._record, damaged, fault.message))

    def _record(self, families: Iterable[str], message: str) -> None:
        self._compact(families, "true")
        with suppress(OSError):
            self._directory.suspect(message)

    def repair_step(self, bytes_max: int, sync: Callable[[], None]) -> bool:
        """Copy the next part of the first corrupt family. Returns False if no corrupt family remains."""
        if not self.families:
            return False
        gate = self._database.pause_gate
        if self._copying is None:
            if not gate.request():
                return True
            gate.run_deferred()  # or `_record` might follow the end of the repair
            # An unfinished copy is first. `meta` is last, because its repair may be impossible.
            self.families.sort(key=lambda name: (name != self._database.copied_family, name == keys.META))
            self._copying = Copying(self._database, self.families[0], self._log, self._partitions)
        if self._awaits_flush() or self._copying.step(bytes_max):
            return True
        # The copy of `meta` cannot be continued, so it ends in the pause in which it began.
        if self._copying.family != keys.META and not gate.request():
            return True
        self._database.take_copy(sync)
        self._copying = None
        del self.families[0]
        if not self.families:
            self._directory.clear()
        return bool(self.families)

    def progress(self, last_indexes: Mapping[int, int]) -> tuple[int, int]:
        """How many entries the repair has read, and how many it reads in all: each one once per family."""
        partition, index = (0, 1) if self._copying is None else self._copying.place
        done = sum(last for p, last in last_indexes.items() if p < partition)
        done += min(index - 1, last_indexes.get(partition, 0))
        return done, sum(last_indexes.values()) * len(set(self.families) - {keys.META})

    def _awaits_flush(self) -> bool:
        copy = self._database.copy
        if copy is None:
            return False
        return (copy.property_int_value("rocksdb.num-immutable-mem-table") or 0) >= _UNFLUSHED_MAX

    def _compact(self, families: Iterable[str], disabled: str) -> None:
        for family in families:
            with suppress(Exception):  # a compaction may have failed on the block already
                self._database.families[family].set_options({"disable_auto_compactions": disabled})


def indexes_to_rebuild(path: Path, options: RocksOptions, fault: Corrupt) -> list[str]:
    """The indexes whose corrupt tables made opening fail with `fault`. Empty if a rebuild would not help or
    is unsafe, and for a lost or short file, which the operator can put back. Changes no file."""
    if not (_CORRUPT_TABLE.search(fault.message) and opens_without_indexes(path, options)):
        return []
    with closing(Database(path, replace(options, checks_tables=False), read_only=True)) as database:
        families = families_with(database, fault.message)
    return [] if {keys.EVENTS, keys.META}.intersection(families) else families


def rebuild_indexes(
    database: Database, families: Iterable[str], log: Storage, partitions: int, sync: Callable[[], None]
) -> None:
    """Rebuild these indexes from the log, without pauses."""
    for family in families:
        _log.warning(
            f"the index {family} in {database.path} is damaged; rebuilding it from the log."
            " Check whether the disk is failing"
        )
        copying = Copying(database, family, log, partitions)
        while copying.step(_REBUILD_STEP_BYTES):
            pass
        database.take_copy(sync)


def is_in_table(fault: Corrupt) -> bool:
    """Whether RocksDB has found this fault in a table or a blob file."""
    return bool(_CORRUPT_TABLE.search(fault.message) or _BLOB.search(fault.message))


def families_with(database: Database, messages: str) -> list[str]:
    """The families that own the files named in `messages`, which holds RocksDB's error messages. Returns
    all families if it names no file."""
    has_blob = _BLOB.search(messages) is not None  # only `events` has them
    if not _FILE.search(messages):
        return [keys.EVENTS] if has_blob else list(keys.COLUMN_FAMILIES)
    return [
        name
        for name, family in database.families.items()
        if _holds(family, messages) or (has_blob and name == keys.EVENTS)
    ]


def _holds(family: Rdict | None, messages: str) -> bool:
    """Whether the family has a table that `messages` names."""
    numbers = "|".join({str(int(number)) for number in _FILE.findall(messages)})
    if family is None or not numbers:
        return False
    tables = family.property_value("rocksdb.sstables") or ""
    return re.search(rf"^ 0*({numbers}):", tables, re.MULTILINE) is not None


class Copying:
    """Copies one column family, partition by partition, up to the known end of each log.

    An iterator that ran past a partition's end would read the next block too. If that were the corrupt one,
    the intact neighbour would be blamed every time. Indexes are rebuilt from the log rather than copied, so
    a corrupt index never costs a partition.
    """

    def __init__(self, database: Database, family: str, log: Storage, partitions: int) -> None:
        self.family = family
        self._database = database
        self._log = log
        self._partitions = partitions
        self._meta = _read_meta(database) if family == keys.META else []  # raises before a copy exists
        cursor = database.begin_copy(family)
        self._partition, self._next = _PLACE.unpack(cursor) if cursor else (0, 1)

    @property
    def place(self) -> tuple[int, int]:
        """The partition and the index of the entry that is copied next."""
        return self._partition, self._next

    def step(self, bytes_max: int) -> bool:
        """Copy about `bytes_max`, and at least one entry. Returns False when done. Raises `Corrupt`."""
        if self.family == keys.META:
            self._copy_all()
            return False
        while self._partition < self._partitions:
            try:
                copied = self._copy_some(bytes_max)
            except Exception as error:
                raise of_partition(error, self._partition, self._database.path) from error
            if copied:
                self._next += copied
                return True
            self._partition, self._next = self._partition + 1, 1
        return False

    def _copy_some(self, bytes_max: int) -> int:
        partition, first = self.place
        is_index = self.family != keys.EVENTS
        if is_index:
            bytes_max >>= 1  # an index takes longer
        if not (records := self._log.records(partition, first, keys.INDEX_MAX, bytes_max)):
            return 0
        if is_index:
            batch = self._indexed([decode_entry(record, whole=False) for record in records])
        else:
            batch = WriteBatch(raw_mode=True)
            for record in records:
                batch.put(
                    keys.entry_key(partition, indexes_of(record)[1]), record, self._database.copy_handle
                )
        following = indexes_of(records[-1])[1] + 1
        batch.put(CURSOR, _PLACE.pack(partition, following), self._database.copy_handle)
        self._database.db.write(batch)
        return following - first

    def _indexed(self, entries: Sequence[Entry]) -> WriteBatch:
        """The rows that these entries have in this index."""
        batch = OneFamilyBatch(self._database.handles[self.family], self._database.copy_handle)
        builder = BatchBuilder(self._database, Recent(1), lambda _: Tail(), batch)
        for entry in entries:
            builder.index(entry)
        return batch.batch

    def _copy_all(self) -> None:
        """Copy `meta` in one step, since it is small."""
        batch = WriteBatch(raw_mode=True)
        for key, value in self._meta:
            batch.put(key, value, self._database.copy_handle)
        self._database.db.write(batch)


def _read_meta(database: Database) -> list[tuple[bytes, bytes]]:
    try:
        return list(database.scan(keys.META, b""))
    except Exception as error:
        advice = f"this file holds Raft votes and cannot be rebuilt from the log; {STORE_ADVICE}"
        raise fault_of(error, database.path, advice=advice) from error
