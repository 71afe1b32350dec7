"""Finds the live entries of a blob file, which RocksDB does not list.

A wrong result only costs work: a purge writes the current values of these keys again, and then checks that
RocksDB has released the file.
"""

import os
import struct
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from allsource.storage.rocksdb.database import BlobFile, Database

GROUP_BYTES = 512 << 10
_FILE_HEADER_BYTES, _RECORD_HEADER_BYTES = 30, 32
_RECORD = struct.Struct("<QQ16x10s5s")
"""The sizes of key and value, the key, and the start of the value: its uncompressed size as a varint. The
file's footer is shorter than this."""


class Blob(NamedTuple):
    """One record of a blob file."""

    key: bytes
    stored_bytes: int
    entry_bytes: int


def live_blobs(database: Database, file: BlobFile, check: Callable[[], None]) -> list[Blob]:
    """The records that hold the current version of their entry. `check` raises to end the search."""
    live: dict[bytes, Blob] = {}
    for group in in_groups(_blobs_in(file.path)):
        check()
        values = database.events.get([blob.key for blob in group]) or []
        for blob, value in zip(group, values, strict=True):
            if value is not None and len(value) == blob.entry_bytes:
                live[blob.key] = blob
    # A newer version can have the same size, as after an interrupted purge. Moving that one would leave
    # garbage in its file, and so would every later purge.
    excess = sum(blob.stored_bytes for blob in live.values()) - (file.size - file.garbage)
    for newer in reversed(database.blob_files() if excess > 0 else []):
        if excess <= 0 or int(newer.path.stem) <= int(file.path.stem):
            break
        check()
        excess -= sum(live.pop(blob.key).stored_bytes for blob in _blobs_in(newer.path) if blob.key in live)
    return list(live.values())


def in_groups(blobs: Iterable[Blob]) -> Iterator[list[Blob]]:
    """Consecutive records whose entries have about `GROUP_BYTES` together."""
    group, size = [], 0
    for blob in blobs:
        group.append(blob)
        size += blob.entry_bytes
        if size >= GROUP_BYTES:
            yield group
            group, size = [], 0
    if group:
        yield group


def _blobs_in(path: Path) -> Iterator[Blob]:
    with suppress(FileNotFoundError), path.open("rb", buffering=0) as file:  # a compaction can remove it
        offset, size = _FILE_HEADER_BYTES, os.fstat(file.fileno()).st_size
        while offset + _RECORD.size <= size:
            key_bytes, value_bytes, key, start = _RECORD.unpack(
                os.pread(file.fileno(), _RECORD.size, offset)
            )
            stored_bytes = _RECORD_HEADER_BYTES + key_bytes + value_bytes
            yield Blob(key, stored_bytes, _varint(start))
            offset += stored_bytes


def _varint(data: bytes) -> int:
    number = 0
    for at, byte in enumerate(data):
        number |= (byte & 0x7F) << 7 * at
        if not byte & 0x80:
            break
    return number
