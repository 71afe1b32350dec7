"""Copies one partition's log into the stores of a restore, in pieces.

`pieces` reads and verifies the log, and may run in another process. `Target.add` stores a piece, and then
what is known about the log so far (`Copied`). The next attempt therefore reads at most one piece again.
"""

from collections import deque
from collections.abc import Iterator, Sequence
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from allsource.storage.model.entry import CONFIG, Entry, decode_entry
from allsource.storage.model.errors import Corrupt
from allsource.storage.model.log import PartitionWrite
from allsource.storage.model.partition import POLICY_STREAM
from allsource.storage.model.recovery.restore_point import GroupRewind, RestoredTimers
from allsource.storage.rocksdb import keys
from allsource.storage.rocksdb.batch import Tail
from allsource.storage.rocksdb.bulk import Load, LoadBuilder
from allsource.storage.rocksdb.storage import RocksStorage

TABLES_FROM_BYTES = 256 << 10
"""A shorter log does not pay for files of its own."""
_READ_BYTES = 4 << 20


class Copied(msgspec.Struct):
    """What a restore needs to know of a log up to the entry at `index`."""

    partition: int
    has_policies: bool
    rewind: GroupRewind
    timers: RestoredTimers = msgspec.field(default_factory=RestoredTimers)
    index: int = 0
    term: int = 0
    events: int = 0
    policy_event: tuple[Any, ...] = ()
    """The fields of the newest event of `POLICY_STREAM`."""
    meta: dict[bytes, bytes] = {}
    """The rows that mark terms and configurations."""
    may_lack_records: bool = False
    """Whether entries came from a replica that may have had a gap, but not its deletion record."""

    def read(self, entries: Sequence[Entry]) -> None:
        """Account for the next entries."""
        self.rewind.read(entries)
        self.timers.read(entries)
        for entry in entries:
            if entry.term != self.term or not self.meta:
                self.term = entry.term
                self.meta[keys.term_key(self.partition, entry.first_index)] = keys.pack_u64(entry.term)
            if entry.kind == CONFIG:
                self.meta[keys.configuration_key(self.partition, entry.index)] = b""
            if self.has_policies and (events := entry.events(POLICY_STREAM)):
                self.policy_event = tuple(events[-1])
        self.index, self.events = entries[-1].index, entries[-1].next_position - 1


class Piece(NamedTuple):
    """The next entries of a log, either as records or as a load."""

    copied: Copied
    """It includes this piece, and may change when the next piece is read."""
    records: Sequence[bytes] = ()
    load: Load | None = None
    is_last: bool = False


def pieces(copied: Copied, log: Iterator[list[Entry]], folder: Path | None) -> Iterator[Piece]:
    """The pieces of the log that follows `copied`. Their files are written to `folder`. Without one, the
    log is only read."""
    first, size = [], 0
    while size < TABLES_FROM_BYTES and (some := next(log, None)):
        first.append(some)
        size += sum([len(entry.record) for entry in some])
    if folder is not None and size >= TABLES_FROM_BYTES:
        yield from _loads(copied, chain(first, log), folder)
    else:
        for entries in chain(first, log):
            copied.read(entries)
            yield Piece(copied, [entry.record for entry in entries] if folder else ())
    yield Piece(copied, is_last=True)


def _loads(copied: Copied, log: Iterator[list[Entry]], folder: Path) -> Iterator[Piece]:
    while True:
        builder = LoadBuilder()
        while not builder.is_full and (entries := next(log, None)):
            builder.add(entries, Tail(copied.index, copied.term, copied.events + 1))
            copied.read(entries)
        if not builder.size:
            return
        yield Piece(copied, load=builder.finish(folder / f"{copied.partition}-{copied.index}"))


def saved_key(partition: int) -> str:
    """The metadata key of a partition's `Copied`. Its value is empty after the restore."""
    return f"restoring/{partition}"


class Target:
    """One partition of one new store."""

    def __init__(self, storage: RocksStorage, empty: Copied, end: int) -> None:
        """Verify what an earlier attempt wrote after it last saved. The copy ends at the index `end`.
        Raises `Corrupt`."""
        self.storage = storage
        self._partition = empty.partition
        self.held = storage.load(empty.partition).last_index
        """The last index that earlier attempts wrote."""
        saved = storage.get_meta(saved_key(empty.partition))
        try:
            self.copied = msgspec.msgpack.decode(saved, type=Copied) if saved else empty
        except msgspec.DecodeError as error:
            raise Corrupt(f"the progress of the restore is unreadable: {error}") from None
        if self.copied.index > self.held:
            raise Corrupt(f"partition {empty.partition} lacks entries that were restored")
        for entries in self._written(self.copied.index + 1, min(self.held, end)):
            self.copied.read(entries)
        deque(self._written(end + 1, self.held), maxlen=0)
        self.resumed = self.copied.events

    def _written(self, first: int, last: int) -> Iterator[list[Entry]]:
        while first <= last:
            entries = list(
                map(decode_entry, self.storage.records(self._partition, first, last, _READ_BYTES))
            )
            first = entries[-1].index + 1
            yield entries

    def add(self, piece: Piece, *, moves: bool) -> None:
        """Store what the log lacks of a piece. With `moves`, it takes the piece's files."""
        storage, partition = self.storage, self._partition
        if piece.load is not None and piece.copied.index > self.held:
            storage.ingest(partition, piece.load, moves=moves)
            storage.put_meta({saved_key(partition): msgspec.msgpack.encode(piece.copied)})
        if entries := [entry for entry in map(decode_entry, piece.records) if entry.index > self.held]:
            storage.write([PartitionWrite(partition, entries=entries)])
        if piece.is_last:
            storage.ingest(partition, Load({keys.META: piece.copied.meta}))
