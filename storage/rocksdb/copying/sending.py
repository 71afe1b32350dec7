"""Reads a partition's rows from a checkpoint.

An iterator yields only live values, so the erased bytes that the files may still hold do not leave the
machine.
"""

import heapq
from bisect import bisect_left
from collections.abc import Iterator
from itertools import chain, groupby, islice
from pathlib import Path
from typing import Any

from rocksdict import Rdict, ReadOptions

from allsource.storage.files.directory import claim_existing
from allsource.storage.model.cleanup.scavenge import rewritten_as_of
from allsource.storage.model.entry import indexes_of
from allsource.storage.model.errors import StorageFault
from allsource.storage.model.log import damage_key
from allsource.storage.rocksdb import keys
from allsource.storage.rocksdb.batch import label_key
from allsource.storage.rocksdb.copying.stream import (
    BATCH_BYTES,
    BATCH_ROWS,
    FAMILIES,
    Batch,
    Cursor,
    Offer,
    compressed,
)
from allsource.storage.rocksdb.database import noted_fault
from allsource.storage.rocksdb.options import RocksOptions
from allsource.storage.rocksdb.storage import RocksStorage

WORKER_OPTIONS = RocksOptions(block_cache_bytes=16 << 20)
_READAHEAD_BYTES = 256 << 10
_FRAMING_BYTES = 5 * BATCH_ROWS + 8
"""The most that msgpack adds to the records of a batch."""

type _Column = tuple[bytes, ...]


class Source(RocksStorage):
    """A checkpoint, opened read-only. Its methods raise `StorageFault` or a subclass."""

    def __init__(self, checkpoint: Path) -> None:
        super().__init__(claim_existing(checkpoint, read_only=True), options=WORKER_OPTIONS, read_only=True)

    def offer(self, partition: int) -> Offer:
        """What the checkpoint holds of a partition. Raises unless that is an intact replica."""
        if (mark := self._directory.format.checkpoint) is None:
            raise StorageFault(f"{self.path} is not a checkpoint")
        if damage := self.get_meta(damage_key(partition)):
            raise StorageFault(f"partition {partition} cannot be copied: {damage.decode()}")
        if not 0 <= partition <= self.partition_count or not (state := self.load(partition)).last_index:
            raise StorageFault(f"{self.path} has no replica of partition {partition}")
        return Offer(
            checkpoint=mark.id,
            partition=partition,
            partitions=self.partition_count,
            last_index=state.last_index,
            events=state.next_position - 1,
            term=max(state.hard.term, state.last_term),
            commit=state.hard.commit,
            rewritten_as_of=rewritten_as_of(self, partition),
        )

    def batches(self, partition: int, cursor: bytes) -> Iterator[bytes]:
        """The encoded batches of an offered partition, from a receiver's cursor to the end."""
        at = Cursor.decode(cursor)
        first, end = keys.partition_prefix(partition), keys.partition_prefix(partition + 1)
        try:
            for number, name in enumerate(FAMILIES[at.family :], at.family):
                start = max(first, at.after + b"\0") if number == at.family else first
                if name == keys.EVENTS:
                    for records in read_records(self._database.events, start, end):
                        yield Batch(number, (), records).encode()
                else:
                    for columns in self._index(name, partition, start, end):
                        yield Batch(number, *columns).encode()
                yield Batch(number).encode()
        except Exception as error:
            raise noted_fault(self, error) from error

    def page(self, partition: int, cursor: bytes, size: int) -> tuple[list[bytes], bytes]:
        """The batches from a cursor until they reach `size`, and the next cursor: empty at the end.
        `size` counts them before they are compressed."""
        page = []
        for encoded in self.batches(partition, cursor):
            page.append(compressed(encoded))
            size -= len(encoded)
            if size <= 0 and (last := Batch.decode(encoded)).values:
                key = (
                    last.keys[-1]
                    if last.keys
                    else keys.entry_key(partition, indexes_of(last.values[-1])[1])
                )
                return page, Cursor(last.family, key).encode()
        return page, b""

    def _index(
        self, name: str, partition: int, start: bytes, end: bytes
    ) -> Iterator[tuple[_Column, _Column]]:
        stored = _read_rows(self._database.families[name], start, end)
        if name != keys.TAGS or not self._backlog.labels:
            return stored
        # The node had written only some label rows of these entries when the checkpoint was taken.
        late = sorted(
            (key, keys.pack_tag_slice(index, part, count))
            for digest, first, count, index, part in self._backlog.with_rows((), partition)
            if (key := label_key(partition, (digest, first))) >= start
        )
        merged = heapq.merge(chain.from_iterable(zip(*columns, strict=True) for columns in stored), late)
        return _in_columns(row for row, _ in groupby(merged))


def read_records(events: Rdict, start: bytes, end: bytes) -> Iterator[_Column]:
    """The records from the key `start` up to `end`, in batches."""
    records: list[bytes] = []
    key, size = None, _FRAMING_BYTES
    for key, record in _items(events, start):
        if key >= end:
            break
        records.append(record)
        size += len(record)
        if size >= BATCH_BYTES or len(records) == BATCH_ROWS:
            yield tuple(records)
            records, size = [], _FRAMING_BYTES
    else:
        _check_end(events, start if key is None else key + b"\0")
    if records:
        yield tuple(records)


def _read_rows(family: Rdict, start: bytes, end: bytes) -> Iterator[tuple[_Column, _Column]]:
    for row_keys, values in _in_columns(_items(family, start)):
        if count := bisect_left(row_keys, end):
            yield row_keys[:count], values[:count]
        if count < len(row_keys):
            return
        start = row_keys[-1] + b"\0"
    _check_end(family, start)


def _in_columns(rows: Iterator[tuple[bytes, bytes]]) -> Iterator[tuple[_Column, _Column]]:
    while flat := tuple(chain.from_iterable(islice(rows, BATCH_ROWS))):
        yield flat[::2], flat[1::2]


def _items(family: Rdict, start: bytes) -> Iterator[Any]:
    options = ReadOptions()
    options.fill_cache(False)  # type: ignore[call-arg]  # its stub lacks the argument
    options.set_readahead_size(_READAHEAD_BYTES)
    return family.items(from_key=start, read_opt=options)


def _check_end(family: Rdict, key: bytes) -> None:
    """`items` is quicker than a cursor, but also ends at a corrupt block. So repeat its last step."""
    cursor = family.iter()
    cursor.seek(key)
    cursor.status()
