"""The kernels in Python. They define what the C functions of the same names return and raise.

A function that reads a chunk takes its uncompressed bytes (`storage.model.chunks`), and raises one of
`UNREADABLE`.
"""

from __future__ import annotations

import zlib
from collections import deque
from collections.abc import Callable, Sequence
from functools import lru_cache
from itertools import filterfalse
from operator import add, mul
from struct import Struct
from typing import Annotated, Any

import msgspec

INTERFACE = 9
"""It rises when a function is added or changed, here and in module.c, so that an older build is ignored."""

ID_BYTES = 16
PackedEvent = tuple[
    Annotated[bytes, msgspec.Meta(min_length=ID_BYTES, max_length=ID_BYTES)],
    str,
    bytes,
    bytes,
    Annotated[int, msgspec.Meta(ge=0, le=1)],
]
"""The id, type, data, metadata and encoding of an event."""
_EVENTS_MAX = 256
_EVENTS_KIND = 1
"""`storage.model.entry.EVENTS`."""
_LAST_BYTES = bytes(range(256))
_Natural = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
_Chunk = tuple[_Natural, _Natural, _Natural, bytes]
"""The count, the uncompressed size, the codec and the bytes."""
_Slice = tuple[str, _Natural, _Natural, _Natural, _Natural, _Natural, _Natural, _Chunk]
"""`storage.model.reads.pages.ChunkSlice`."""
_Labels = tuple[tuple[int, tuple[str, ...]], ...]
"""`storage.model.reads.pages.SliceLabels`."""
UNREADABLE = (msgspec.DecodeError, UnicodeDecodeError)

decode_events = msgspec.msgpack.Decoder(list[PackedEvent]).decode
_decode_slices = msgspec.msgpack.Decoder(list[_Slice]).decode
_encode = msgspec.msgpack.Encoder().encode
_skip = msgspec.json.Decoder(msgspec.Raw).decode
_new_tuple = tuple.__new__


def is_json(text: bytes, /) -> bool:
    """Whether the text is one JSON value in UTF-8, without the escape of a lone surrogate."""
    try:
        if not text.isascii():
            text.decode()
        _skip(text)
    except (*UNREADABLE, RecursionError):
        return False
    return True


def all_json(texts: Sequence[object], /) -> bool:
    """Whether each text is of the type `bytes` itself, and `is_json`."""
    if not set(map(type, texts)) <= {bytes}:
        return False
    every: Any = texts
    try:
        deque(map(bytes.decode, filterfalse(bytes.isascii, every)), 0)
        deque(map(_skip, every), 0)
    except (*UNREADABLE, RecursionError):
        return False
    return True


def pack_columns(
    ids: bytes,
    types: tuple[str, ...],
    data: tuple[bytes, ...],
    metadata: tuple[bytes, ...],
    encodings: tuple[int, ...],
    start: int,
    end: int,
    /,
) -> bytes:
    """The chunk of the rows from `start` until `end`. The ids are joined."""
    columns = [column[start:end] for column in (types, data, metadata, encodings)]
    return _encode(list(zip(split_ids(ids[ID_BYTES * start : ID_BYTES * end]), *columns, strict=True)))


def distinct_strings(column: tuple[Any, ...], /) -> tuple[str, ...] | None:
    """Each value once, in order of appearance. None unless all are of the type `str` itself."""
    return tuple(dict.fromkeys(column)) if set(map(type, column)) <= {str} else None


def derive_ids(first: bytes, digests: bytes, count: int, /) -> bytes:
    """`storage.model.batches.derived_ids`, given the joined hashes: 8 bytes for each 256 ids."""
    blocks = []
    for number, start in enumerate(range(0, count, 256)):
        digest = digests[8 * number : 8 * number + 8]
        prefix = first[:7] + digest[:1] + bytes([digest[1] & 0x3F | 0x80]) + digest[2:]
        blocks.append(block := bytearray(prefix + b"\0") * min(256, count - start))
        block[ID_BYTES - 1 :: ID_BYTES] = _LAST_BYTES[: count - start]
    if blocks:
        blocks[0][:ID_BYTES] = first
    return b"".join(blocks)


def summarize(raw: bytes, count: int, /) -> tuple[bytes, tuple[str, ...], int]:
    """The joined ids of a chunk's `count` events, their distinct types in order, and the most bytes that
    one has of data and metadata."""
    events = _decoded(raw, count)
    if count == 1:  # the common case
        id_, type_, its_data, its_metadata, _ = events[0]
        return id_, (type_,), len(its_data) + len(its_metadata)
    ids, types, data, metadata, _ = zip(*events, strict=True)
    largest = max(
        map(add, map(len, data), map(len, metadata), strict=False) if any(metadata) else map(len, data)
    )
    return b"".join(ids), tuple(dict.fromkeys(types)), largest


def all_distinct(ids: bytes, /) -> bool:
    """Whether no two of these joined ids are equal."""
    return ID_BYTES * len(set(split_ids(ids))) == len(ids)


def events_of[Event: tuple[Any, ...]](
    kind: type[Event],
    raw: bytes,
    count: int,
    skip: int,
    take: int,
    first: tuple[str, int, int, int, int, int],
    /,
) -> list[Event]:
    """Up to `take` of a chunk's `count` events after `skip`, as instances of `Event`. `first` has the
    stream, version, partition, position, timestamp and tag number of the chunk's first event."""
    stream, first_version, partition, first_position, timestamp_us, first_tag_number = first
    rows = _decoded(raw, count)[skip : skip + take]
    ahead = first_position - first_version
    ahead_of_tag, has_tag = first_tag_number - first_version, first_tag_number > 0
    # The fields are listed explicitly: star-unpacking is a fifth slower, and this dominates a scan.
    return [
        _new_tuple(
            kind,
            (
                stream,
                version,
                partition,
                version + ahead,
                timestamp_us,
                id_,
                type_,
                data,
                metadata,
                encoding,
                version + ahead_of_tag if has_tag else 0,
            ),
        )
        for version, (id_, type_, data, metadata, encoding) in enumerate(rows, first_version + skip)
    ]


def decode_slices[Piece](
    packed: msgspec.Raw,
    slice_class: type[Piece],
    chunk_class: type,
    decode: Callable[[msgspec.Raw], tuple[Piece, ...]],
    /,
) -> tuple[Piece, ...]:
    """A page's slices, as `decode` returns them. The C code hides them from the garbage collector, which
    would otherwise scan two named tuples for each append."""
    return decode(packed)


def page_events[Event: tuple[Any, ...]](
    packed: bytes,
    partition: int,
    forward: bool,
    labels: _Labels,
    kinds: tuple[type[Event], type[Event]],
    /,
) -> list[Event] | None:
    """The events of a page's packed slices, in reading order. None if one of their chunks is compressed.
    `kinds` are the classes of events without and with labels."""
    slices = _decode_slices(packed)
    if any(codec for *_, (_, _, codec, _) in slices):
        return None
    events: list[Event] = []
    labels_at = dict(labels)
    for stream, version, position, tag_number, timestamp_us, skip, take, (count, _, _, raw) in slices:
        if take < 1 or not skip + take <= count <= _EVENTS_MAX:
            raise msgspec.DecodeError(f"a slice has {take} events behind {skip} in a chunk of {count}")
        first = stream, version, partition, position, timestamp_us, tag_number
        some: list[Any] = events_of(kinds[0], raw, count, skip, take, first)
        if shared := labels_at.get(position):
            some = [event.with_labels(shared) for event in some]
        events += some if forward else reversed(some)
    return events


def slice_events[Event: tuple[Any, ...]](
    slices: Sequence[_Slice],
    partition: int,
    forward: bool,
    labels: _Labels,
    kinds: tuple[type[Event], type[Event]],
    uncompressed: Callable[[Any], bytes | None],
    in_python: Callable[[Any, int, bool, _Labels], list[Event]],
    /,
) -> list[Event]:
    """`storage.model.reads.pages.events_in`. Its Python code stays beside the pages, and is passed as
    `in_python`. The C code calls `uncompressed` for each compressed chunk, and propagates its errors."""
    return in_python(slices, partition, forward, labels)


def slice_fields(
    slices: Sequence[_Slice],
    uncompressed: Callable[[Any], bytes | None],
    unpack: Callable[[Any], list[PackedEvent]],
    /,
) -> list[object]:
    """The fields of the slices' packed events. The list is flat, because the garbage collector would scan
    each row. `unpack` is `unpack_chunk`."""
    fields: list[object] = []
    for _, _, _, _, _, skip, take, chunk in slices:
        for row in unpack(chunk)[skip : skip + take]:
            fields += row
    return fields


def check_slices(slices: Sequence[_Slice], raw_max: int, in_python: Callable[[Any, int], None], /) -> None:
    """Raise if a page's slices are inconsistent, or unpack to more than `raw_max` bytes. `in_python` is the
    client's check. The C code accepts only pages without a large event."""
    in_python(slices, raw_max)


def scan_records(
    records: tuple[bytes, ...],
    numbers: tuple[int, ...],
    wanted: tuple[frozenset[str], frozenset[str], tuple[str, ...]],
    is_intact: Callable[[str, int, int], bool] | None,
    slice_class: type,
    chunk_class: type,
    crc32: Callable[[bytes], int],
    /,
) -> tuple[tuple[int, int, int], list[Any], list[Any], tuple[int, int, int]] | None:
    """The shortcut in `PageBuilder.add_records`, which names the arguments and the results. None declines
    the first record. The twin declines all, because the path that a declined record takes is the
    definition."""
    return None


def decode_record[Entry](
    record: bytes,
    whole: bool,
    classes: tuple[type, ...],
    crc32: Callable[[bytes], int],
    in_python: Callable[[bytes, bool], Entry],
    /,
) -> Entry:
    """`storage.model.entry.decode_entry`. Its Python code stays beside the format, and is passed as
    `in_python`. The C code needs the classes of the result, and the checksum function."""
    return in_python(record, whole)


def are_plain(
    records: tuple[bytes, ...],
    prefix: bytes,
    crc32: Callable[[bytes], int],
    decode: Callable[[bytes], Any],
    /,
) -> bool:
    """Whether these log records are consecutive entries of one term that hold only appends, without
    deletions, timers or a mark with this prefix. If so, all are verified. `decode` is `decode_entry`."""
    expected = None
    for entry in map(decode, records):
        if entry.kind != _EVENTS_KIND or entry.needs_deletions:
            return False
        if expected not in (None, (entry.index, entry.term, entry.first_position)):
            return False
        if any(mark.name.encode().startswith(prefix) for each in entry.appends for mark in each.marks):
            return False
        expected = entry.index + 1, entry.term, entry.next_position
    return True


def derive_rows(
    records: tuple[bytes, ...],
    whole: bool,
    indexes: tuple[dict[bytes, bytes], ...],
    crc32: Callable[[bytes], int],
    label_digest: Callable[[str, str], bytes],
    in_python: Callable[[bytes], None],
    /,
) -> None:
    """Verify log records as `decode_record` does, and add their rows to RocksDB's `indexes`. The Python
    code for one record stays beside the keys (`storage.rocksdb.bulk`), and is passed as `in_python`."""
    for record in records:
        in_python(record)


def sum_rows(keys: tuple[bytes, ...], values: tuple[bytes, ...], /) -> int:
    """The sum of the rows' hashes, modulo 2**64. A hash is the product of two checksums. A checksum is
    linear, so with a single one the sum would often stay the same if two rows exchanged their values."""
    total: int = sum(map(mul, map(zlib.crc32, keys), map(zlib.crc32, values), strict=False))
    return total % (1 << 64)


def _decoded(raw: bytes, count: int) -> list[PackedEvent]:
    events = decode_events(raw)
    if not 0 < len(events) == count:
        raise msgspec.DecodeError(f"a chunk has {len(events)} events but declares {count}")
    return events


_IDS_AT_ONCE = 256


def split_ids(ids: bytes) -> tuple[bytes, ...]:
    """The ids that were joined. Raises `struct.error` if the last one is incomplete."""
    step = ID_BYTES * _IDS_AT_ONCE
    if len(ids) <= step:
        return _ids_struct(len(ids) // ID_BYTES).unpack(ids)
    every: list[bytes] = []
    for at in range(0, len(ids), step):
        every += split_ids(ids[at : at + step])
    return tuple(every)


@lru_cache(maxsize=16)
def _ids_struct(count: int) -> Struct:
    return Struct(f"{ID_BYTES}s" * count)
