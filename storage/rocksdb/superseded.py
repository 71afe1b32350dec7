"""Records where the tables may hold old versions and tombstones, so that a purge compacts only there.

Every write that replaces an entry or deletes a key goes through `Superseded.commit`. The record is a
bounded set of key prefixes for each family. It may cover too much, but never too little.

A clean close stores the record with RocksDB's sequence number. If anything else was written after that, as
before a crash or by another release, the record is in doubt. It then has the empty prefix, which covers a
whole family.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from threading import Lock
from typing import Any

import msgspec

from allsource.storage.model.errors import StorageFault
from allsource.storage.rocksdb import keys
from allsource.storage.rocksdb.contiguity import count_keys
from allsource.storage.rocksdb.database import Batch, Database

PREFIXES_MAX = 1024
EVERYTHING = b""
_KEY = keys.named_key("superseded")
_LABEL_BYTES, _ID_BYTES = 4, 8
"""The stored record must not keep the digest of a removed label, or a removed id."""


class Extent(msgspec.Struct):
    """The record of one family."""

    prefixes: set[bytes] = set()
    tombstones: int = 0
    """How many were written. Compactions may have dropped some."""
    width: int = 64
    """The length of the longest prefix. It shrinks when there are too many."""

    def add(self, prefix: bytes) -> None:
        """Cover the keys that begin with `prefix`."""
        self.prefixes.add(prefix[: self.width])
        while len(self.prefixes) > PREFIXES_MAX:
            self.width = max(map(len, self.prefixes)) - 1
            self.prefixes = {each[: self.width] for each in self.prefixes}

    def include(self, other: Extent) -> None:
        """Cover all that `other` covers."""
        self.tombstones += other.tombstones
        for prefix in other.prefixes:
            self.add(prefix)


class NotingBatch:
    """Fills a batch, and notes the entries that it writes and the keys that it deletes."""

    def __init__(self, database: Database, batch: Batch) -> None:
        self.batch = batch
        self.noted: list[tuple[str, bytes, bool]] = []
        """The family, the key or a prefix of it, and whether it is deleted."""
        self._roles = {id(handle): role for role, handle in database.handles.items()}

    def put(self, key: bytes, value: bytes, handle: Any) -> None:
        self.batch.put(key, value, handle)
        if self._roles[id(handle)] == keys.EVENTS:
            self.noted.append((keys.EVENTS, key, False))

    def delete(self, key: bytes, handle: Any) -> None:
        self.batch.delete(key, handle)
        role = self._roles[id(handle)]
        if role == keys.IDS:
            key = key[:_ID_BYTES]
        elif role == keys.TAGS and keys.is_label(key):
            key = key[:_LABEL_BYTES]
        if role != keys.META:
            self.noted.append((role, key, True))

    def note_dropped(self, partitions: Iterable[int]) -> None:
        """Note that the batch deletes all keys of these partitions."""
        for partition in partitions:
            self.noted += [(role, keys.partition_prefix(partition), True) for role in keys.BY_PARTITION]

    def size_in_bytes(self) -> int:
        return self.batch.size_in_bytes()


class Superseded:
    """The record of one database. The writer's thread and the purge's thread share it."""

    def __init__(
        self, database: Database, commit: Callable[[Batch], None], sync: Callable[[], None]
    ) -> None:
        """Create it directly after the opening, whose only write is the new incarnation."""
        self._database = database
        self._commit = commit
        self._sync = sync
        self._lock = Lock()
        self._commits = 0
        self._is_closed = False
        self._extents = _stored(database) or {role: _in_doubt(database, role) for role in keys.BY_PARTITION}
        self._merging: dict[str, Extent] = {}

    def tombstones(self, role: str) -> int:
        """How many keys of a family were deleted since it was last merged."""
        return self._extents[role].tombstones

    def commit(self, batch: NotingBatch) -> None:
        """Write a batch, and record what it supersedes."""
        with self._lock:
            self._write(batch)

    def write_again(self, entry_keys: Sequence[bytes]) -> None:
        """Write the current values of these keys of `events` again, which moves them to new files."""
        database = self._database
        while True:
            commits, batch = self._commits, NotingBatch(database, database.batch())
            for key, value in zip(entry_keys, database.events.get(list(entry_keys)) or [], strict=True):
                if value is not None:
                    batch.put(key, value, database.handles[keys.EVENTS])
            with self._lock:  # the writer must not wait for the reads
                if self._is_closed:
                    raise StorageFault("this storage was closed")
                if commits == self._commits:  # otherwise a value may be outdated
                    self._write(batch)
                    break
        self._sync()  # or the next append would wait for all these bytes

    def _write(self, batch: NotingBatch) -> None:
        for role, key, is_deleted in batch.noted:
            extent = self._extents[role]
            extent.add(key)
            extent.tombstones += is_deleted
        try:
            self._commit(batch.batch)
        finally:
            self._commits += 1

    @contextmanager
    def merging(self, roles: Iterable[str]) -> Iterator[dict[str, Extent]]:
        """Hand out the extents of these families. The record forgets them if the block succeeds."""
        with self._lock:
            self._merging = {role: self._extents[role] for role in roles}
            self._extents.update({role: Extent() for role in self._merging})
        try:
            yield self._merging
            self._merging = {}
        finally:
            with self._lock:
                self._take_back()

    def _take_back(self) -> None:
        for role, extent in self._merging.items():
            self._extents[role].include(extent)
        self._merging = {}

    def close(self, refuses: Callable[[int], str | None]) -> bool:
        """Write the record, unless `refuses` objects to its size, and return whether it was written. It is
        valid only if this is the database's last write."""
        database = self._database
        with self._lock:
            self._is_closed = True
            self._take_back()
            batch, sequence = database.batch(), database.db.latest_sequence_number() + 1
            batch.put(_KEY, msgspec.msgpack.encode((sequence, self._extents)), database.handles[keys.META])
            with suppress(Exception):  # the record is then in doubt
                if refuses(batch.size_in_bytes()) is None:
                    self._commit(batch)
                    return True
            return False


def _stored(database: Database) -> dict[str, Extent] | None:
    """The record that the last close has stored; None if it is in doubt."""
    before_opening = database.db.latest_sequence_number() - 1
    if before_opening == 0:
        return {role: Extent() for role in keys.BY_PARTITION}
    with suppress(Exception):  # it is missing or unreadable
        stored = database.meta.get(_KEY) or b""
        sequence, extents = msgspec.msgpack.decode(stored, type=tuple[int, dict[str, Extent]])
        if sequence == before_opening:
            return {role: extents[role] for role in keys.BY_PARTITION}
    return None


def _in_doubt(database: Database, role: str) -> Extent:
    """Counting holds the GIL while it reads every table, so it must not run once the store serves. Recovery
    has emptied the memtables."""
    count = count_keys(database.families[role])
    tombstones = 1 if count is None else count.tombstones
    return Extent({EVERYTHING}, tombstones, 0) if tombstones or role == keys.EVENTS else Extent()
