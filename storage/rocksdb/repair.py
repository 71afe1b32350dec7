"""How a database gets rid of a file with a damaged block, while it goes on.

RocksDB cannot do that. A compaction that meets the block makes it take no write any more, though everything
in the block may have been deleted long ago, and until one meets it, the block stays. But RocksDB drops a
whole column family without reading it. So what the family with the damaged file holds is copied into a new
one, a little at a time; when all of it is there, the new one takes the place of the old.

Invariant: of what was copied, and of every key that was written since the copy began, the copy says what
the family says. For each write changes both in one batch (`families.BothBatch`), and copying is the work of
the thread that writes.

A crash: until `families` durably says that the copy counts, the next start drops the copy, from then on the
family. Both are whole then, so that either is right. A full disk: nothing is copied while room is short.

What a damaged block held must be gone before: a copy that meets it raises `Corrupt` with the partition.
When that was dropped (`Storage.drop`), copying goes on.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Protocol

from rocksdict import DbClosedError, WriteBatch

from allsource.storage.files.directory import DataDirectory
from allsource.storage.model.entry import Entry
from allsource.storage.model.errors import BEGIN_ANEW, Corrupt
from allsource.storage.model.recent import Recent
from allsource.storage.rocksdb import keys
from allsource.storage.rocksdb.batch import BatchBuilder, Tail
from allsource.storage.rocksdb.database import Database, fault_of, of_partition
from allsource.storage.rocksdb.families import OneFamilyBatch

_FILE = re.compile(r"(\d+)\.sst")
_BLOB = re.compile(r"Blob| blob |\d\.blob")


class Log(Protocol):
    """The part of `Storage` that copies are made from."""

    def entries(self, partition: int, first: int, last: int, bytes_max: int) -> list[Entry]: ...

    def records(self, partition: int, first: int, last: int, bytes_max: int) -> list[bytes]: ...


class Damage:
    """The families that have damaged files. They are not compacted until they are mended."""

    def __init__(self, database: Database, directory: DataDirectory, log: Log, partitions: int) -> None:
        """The database is open; if the directory is suspect, none of its families is compacted yet.
        `partitions`: how many logs there are."""
        self._database = database
        self._log = log
        self._partitions = partitions
        self._directory = directory
        self._copying: Copying | None = None
        self.families: list[str] = []
        if directory.is_suspect:
            self.families = families_with(database, directory.suspicion)
            self._compact(set(database.families) - set(self.families), "false")
            if not self.families:  # those files are gone
                directory.clear()
        for blob in database.blob_files():  # on opening, RocksDB checks only its tables
            if not blob.path.exists() or blob.path.stat().st_size < blob.size:
                self.note(Corrupt(f"{blob.path} is missing or truncated"))

    def note(self, fault: Corrupt) -> None:
        """A block fails its checksum: compact no more where it is, now and after a restart."""
        try:
            found = [
                one for one in families_with(self._database, fault.message) if one not in self.families
            ]
        except DbClosedError:  # it was met as the database closed: the next start finds the families
            with suppress(OSError):
                if fault.message not in self._directory.suspicion:
                    self._directory.suspect(fault.message)
            return
        if found:
            self.families += found
            self._compact(found, "true")
            with suppress(OSError):
                self._directory.suspect(fault.message)

    def mend(self, bytes_max: int, sync: Callable[[], None]) -> bool:
        """Copy a little more of the first of them. False: no family has a damaged file (any more)."""
        if not self.families:
            return False
        if self._copying is None:
            self._copying = Copying(self._database, self.families[0], self._log, self._partitions)
        if self._copying.step(bytes_max):
            return True
        self._database.take_copy(sync)
        self._copying = None
        del self.families[0]
        if not self.families:
            self._directory.clear()
        return bool(self.families)

    def _compact(self, families: Iterable[str], disabled: str) -> None:
        for family in families:
            with suppress(Exception):  # a compaction may have met the block already
                self._database.families[family].set_options({"disable_auto_compactions": disabled})


def families_with(database: Database, found: str) -> list[str]:
    """The families that the files belong to which are named in `found`, the texts of RocksDB's errors. All,
    if it names none."""
    has_blob = _BLOB.search(found) is not None  # only `events` has them
    numbers = set(_FILE.findall(found))
    if not numbers:
        return [keys.EVENTS] if has_blob else list(keys.COLUMN_FAMILIES)
    files = re.compile(rf"^ 0*({'|'.join(str(int(number)) for number in numbers)}):", re.MULTILINE)
    return [
        name
        for name, family in database.families.items()
        if files.search(family.property_value("rocksdb.sstables") or "")
        or (has_blob and name == keys.EVENTS)
    ]


class Copying:
    """The copying of one family, partition by partition along the log, whose end is known.

    An iterator that walks over the end of a partition would read the block behind it too, which may be the
    damaged one: so the neighbour of a damaged partition would be blamed for it, again and again. And an
    index is not copied but written anew from the log, so that damage in it costs no partition.
    """

    def __init__(self, database: Database, family: str, log: Log, partitions: int) -> None:
        self.family = family
        self._database = database
        self._log = log
        self._partitions = partitions
        self._partition, self._next = 0, 1
        """The entry that is copied next."""
        self._copy = database.begin_copy(family)

    def step(self, bytes_max: int) -> bool:
        """Copy about so much, one entry at least; False if nothing was left. Raises `Corrupt`."""
        if self.family == keys.META:
            self._copy_all()
            return False
        while self._partition < self._partitions:
            try:
                found = self._copy_some(bytes_max)
            except Exception as error:
                raise of_partition(error, self._partition, self._database.path) from error
            if found:
                self._next += found
                return True
            self._partition, self._next = self._partition + 1, 1
        return False

    def _copy_some(self, bytes_max: int) -> int:
        partition, first = self._partition, self._next
        if self.family != keys.EVENTS:
            bytes_max >>= 1  # an index takes longer
            entries = self._log.entries(partition, first, keys.INDEX_MAX, bytes_max)
            if entries:
                self._database.db.write(self._indexed(entries))
            return len(entries)
        batch = WriteBatch(raw_mode=True)
        records = self._log.records(partition, first, keys.INDEX_MAX, bytes_max)
        for index, record in enumerate(records, first):
            batch.put(keys.entry_key(partition, index), record, self._copy)
        if records:
            self._database.db.write(batch)
        return len(records)

    def _indexed(self, entries: Sequence[Entry]) -> WriteBatch:
        """What the entries have in this index."""
        batch = OneFamilyBatch(self._database.handles[self.family], self._copy)
        builder = BatchBuilder(self._database, Recent(1), lambda _: Tail(), batch)
        for entry in entries:
            builder.index(entry)
        return batch.batch

    def _copy_all(self) -> None:
        """Of `meta`, which is small."""
        batch = WriteBatch(raw_mode=True)
        try:
            for key, value in self._database.scan(keys.META, b""):
                batch.put(key, value, self._copy)
        except Exception as error:
            advice = f"this file holds Raft votes and cannot be rebuilt from the log; {BEGIN_ANEW}"
            raise fault_of(error, self._database.path, advice=advice) from error
        self._database.db.write(batch)
