"""Finds how many bytes of a table or a blob file belong to each partition.

rocksdict cannot measure a range of keys. But both kinds of files are sorted by key, so a few reads find
where each partition begins. A file in a format that this module does not know raises `ValueError`. No
checksum is verified, so a corrupt file can raise any exception.
"""

import os
import re
import struct
from bisect import bisect_left
from collections import Counter
from functools import cache
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

import lz4.block

from allsource.storage.rocksdb import keys
from allsource.storage.rocksdb.database import BlobFile, Database

_FOOTER = struct.Struct("<13xI24xIQ")
"""The end of a table: the size of the block that lists its other blocks, the format version, and the magic
number."""
_TABLE_FORMAT, _TABLE_MAGIC, _TRAILER_BYTES = 6, 0x88E241B785F4CFF7, 5
_UNCOMPRESSED, _LZ4 = 0, 4
_BLOB_HEADER = struct.Struct("<II5xB16x")
"""The start of a blob file: the magic number, the format version, and the compression."""
_BLOB_FORMAT = 0x248F37, 1, _LZ4
_INDEX = b"rocksdb.index"
_BLOB = re.compile(rb"\x0a\0{7}(.{4})\0{12}.{8}(.{10})(.{5})", re.DOTALL)
"""A record's header with the size of its value, its key, and the start of its value."""
_BEFORE_VALUE_BYTES, _MATCH_BYTES = 42, 47
_READ_BYTES = 16 << 10
_RECORDS_WALKED = 8
"""So few records are cheaper to follow than to bisect."""
_SAMPLES = 128
"""About so many records of a file with garbage are looked up."""


def table_shares(path: Path, partitions: range) -> dict[int, int]:
    """Divide a table among the `partitions` that its keys span, as its two-level index divides its data."""
    with path.open("rb", buffering=0) as file:
        descriptor, size = file.fileno(), path.stat().st_size

        @cache
        def block(offset: int, length: int) -> bytes:
            stored = os.pread(descriptor, min(length, size) + 1, offset)
            if stored[-1] not in (_UNCOMPRESSED, _LZ4):
                raise ValueError(f"unknown compression {stored[-1]}")
            return _decompressed(stored[:-1]) if stored[-1] == _LZ4 else stored[:-1]

        length, version, magic = _FOOTER.unpack(os.pread(descriptor, _FOOTER.size, size - _FOOTER.size))
        if (version, magic) != (_TABLE_FORMAT, _TABLE_MAGIC):
            raise ValueError(f"unknown table format {version}, with the magic number {magic:#x}")
        names = block(size - _FOOTER.size - _TRAILER_BYTES - length, length)
        top = block(*_two_varints(names, names.index(_INDEX) + len(_INDEX))[:2])
        if not (last := block(*_seek(top, keys.LAST))):  # the table only deletes ranges
            return {}
        prefixes = [b"", *map(keys.partition_prefix, partitions[1:])]
        bounds = [_seek(block(*_seek(top, prefix)), prefix)[0] for prefix in prefixes]
        end = sum(_seek(last, keys.LAST))
    bounds.append(end)
    if bounds[0] != 0 or bounds != sorted(bounds) or end > size:
        raise ValueError("unknown layout of the index")
    spans = zip(partitions, pairwise(bounds), strict=True)
    return {partition: (stop - start) * size // end for partition, (start, stop) in spans if stop > start}


def _seek(index: bytes, key: bytes) -> tuple[int, int]:
    """The offset and size of the first block with keys from `key` on, or of the last block. In an index
    block, each row is a restart point, and so has its whole key."""

    def row(start: int) -> tuple[bytes, int]:
        _, length, at = _two_varints(index, start)
        return index[at : at + length], at + length

    count = int.from_bytes(index[-4:], "little")
    starts = struct.unpack_from(f"<{count}I", index, len(index) - 4 * (count + 1))
    found = bisect_left(starts, key, hi=count - 1, key=lambda start: row(start)[0])
    return _two_varints(index, row(starts[found])[1])[:2]


def _varint(data: bytes, at: int) -> tuple[int, int]:
    """The number, and the offset after it."""
    number = shift = 0
    while data[at] & 0x80:
        number, shift, at = number | (data[at] & 0x7F) << shift, shift + 7, at + 1
    return number | data[at] << shift, at + 1


def _two_varints(data: bytes, at: int) -> tuple[int, int, int]:
    first, at = _varint(data, at)
    return first, *_varint(data, at)


def _decompressed(data: bytes) -> bytes:
    """Decode an LZ4 block that follows its size."""
    size, at = _varint(data, 0)
    return bytes(lz4.block.decompress(data[at:], uncompressed_size=size))


class _Record(NamedTuple):
    start: int
    end: int
    key: bytes = b""
    entry_bytes: int = 0


def blob_shares(database: Database, file: BlobFile) -> dict[int, int]:
    """Divide a blob file's live bytes. RocksDB does not say whose its garbage is, so that is sampled."""
    with file.path.open("rb", buffering=0) as opened:
        if (found := _BLOB_HEADER.unpack(opened.read(_BLOB_HEADER.size))) != _BLOB_FORMAT:
            raise ValueError(f"unknown magic number, version or compression of a blob file: {found}")
        records = _bisect(opened.fileno(), file.size // _SAMPLES if file.garbage else file.size)
    if records[0].start != _BLOB_HEADER.size:
        raise ValueError("unknown layout of a blob record")
    shares: Counter[int] = Counter()
    for record, following in pairwise(records):
        if not file.garbage or _is_live(database, record):
            shares[keys.partition_of(record.key)] += following.start - record.start
    return shares


def _is_live(database: Database, record: _Record) -> bool:
    (value,) = database.events.get([record.key]) or [None]  # with a list, it releases the GIL
    return value is not None and len(value) == record.entry_bytes


def _bisect(descriptor: int, gap_bytes_max: int) -> list[_Record]:
    """Ascending records, with the first of each partition, and an empty one for the end of the file."""
    size = os.fstat(descriptor).st_size
    found = [_Record(0, 0), _Record(size, size, keys.LAST)]
    gaps = [(found[0], found[1], size)]  # no record starts between the third element and the second
    while gaps:
        left, right, stop = gaps.pop()
        is_known = left.key[:2] == right.key[:2] and right.start - left.end <= gap_bytes_max
        if is_known or left.end >= stop:
            continue
        is_near = not left.key or stop - left.end < _RECORDS_WALKED * (left.end - left.start)
        middle = left.end if is_near else (left.end + stop) // 2
        record = _first_record(descriptor, middle, stop)
        gaps.append((left, record or right, middle))
        if record is not None:
            found.append(record)
            gaps.append((record, right, stop))
    return sorted(found)[1:]


def _first_record(descriptor: int, start: int, stop: int) -> _Record | None:
    for offset in range(start, stop, _READ_BYTES):
        data = os.pread(descriptor, min(_READ_BYTES, stop - offset) + _MATCH_BYTES - 1, offset)
        if match := _BLOB.search(data):
            at, length = offset + match.start(), int.from_bytes(match[1], "little")
            return _Record(at, at + _BEFORE_VALUE_BYTES + length, match[2], _varint(match[3], 0)[0])
    return None
