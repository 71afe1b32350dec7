"""Compares the C kernels with their twins on seeded input, valid and damaged. It is also the fuzzer:

    python -m tests.storage.kernels.comparison SECONDS [PROPERTY...]

That builds the extension with AddressSanitizer and UBSan, and runs each property for so long.
"""

from __future__ import annotations

import gc
import importlib.util
import json
import os
import secrets
import struct
import subprocess
import sys
import sysconfig
import tempfile
import time
import zlib
from pathlib import Path
from random import Random
from types import ModuleType, SimpleNamespace
from unittest import mock

import msgpack
import msgspec
import zstandard

from allsource.client.unpacking import PAGE_RAW_MAX, _check_in_python
from allsource.config.schema import Limits
from allsource.storage.kernels import twins
from allsource.storage.memory import MemoryStorage
from allsource.storage.model.chunks import CHUNK_RAW_MAX, ZSTD, Chunk, uncompressed, unpack_chunk
from allsource.storage.model.entry import RECORD_CLASSES, Entry, decode_in_python
from allsource.storage.model.errors import Corrupt
from allsource.storage.model.events import EVENT_CLASSES, Event
from allsource.storage.model.index_rows import label_digest
from allsource.storage.model.partition import tag_of
from allsource.storage.model.reads.pages import ChunkSlice, Slices, events_in_python
from allsource.storage.model.recent import Recent
from allsource.storage.reading.entries import RecentEntries
from allsource.storage.reading.filters import Filter
from allsource.storage.reading.reader import _add_entry
from allsource.storage.reading.runs import WORK_BYTES_MAX, PageBuilder
from allsource.storage.rocksdb import keys
from allsource.storage.rocksdb.batch import RowBuilder

SOURCE = Path(twins.__file__).parent
ROOT = Path(__file__).parents[3]
WARNINGS = ("-Wall", "-Wextra", "-Wconversion", "-Wshadow", "-Wvla", "-Wcast-align", "-Werror")
SANITIZERS = ("-fsanitize=address,undefined", "-fno-sanitize-recover=all", "-g")

CHARACTERS = 'ab /"\\\n\t\0\x1f\x7f\x80é߿ࠀ퟿\ue000￿\U00010000\U0010ffff'
JSON_PIECES = [
    *(bytes([byte]) for byte in b'{}[]:,"\\ \n\r\t\f\v\0-+.eE019u\x7f\x80\xbf\xc0\xc2\xff'),
    *(b"true", b"null", b"NaN", b"-Infinity", b"1e999", b"\xef\xbb\xbf", b"[" * 70, b'{"a":' * 70),
    *(b"\\ud800", b"\\udc00", b"\\uD83D\\uDE00", b"\\udbff\\u0041", b"\\u00g0", b"\\x"),
    *(b"\xc1\xbf", b"\xe0\x9f\xbf", b"\xed\xa0\x80", b"\xf0\x8f\xbf\xbf", b"\xf4\x90\x80\x80", b"\xf5\x80"),
]
CHUNK_PIECES = [
    *(
        bytes([byte])
        for byte in b"\0\1\2\x0f\x10\x11\x90\x94\x95\x96\xa0\xbf\xc0\xc3\xc4\xc5\xc6\xd9\xdc\xff"
    ),
    *(b"\xcc\0", b"\xda\0\1", b"\xdd\0\0\0\1", b"\xc6\xff\xff\xff\xff", b"\xc5\xff\xff", b"\xdc\1\1"),
]
PAGE_PIECES = [*CHUNK_PIECES, b"\x98", b"\x7f", b"\x80", b"\xcd\1\1", b"\xcf\x7f" + b"\xff" * 7, b"\xd0\1"]
SLICE_DECODING = ChunkSlice, Chunk, msgspec.msgpack.Decoder(Slices).decode


def text(random: Random) -> str:
    """Its lengths put special characters at each place of a vector."""
    runs = ["x" * random.randrange(35) + random.choice(CHARACTERS) for _ in range(random.randrange(4))]
    return "".join(runs) + "y" * random.randrange(20)


def value(random: Random, depth: int = 0) -> object:
    kind, size = random.randrange(8 if depth < 4 else 5), random.randrange(4)
    if kind > 5:
        return {text(random): value(random, depth + 1) for _ in range(size)}
    if kind == 5:
        return [value(random, depth + 1) for _ in range(size)]
    number = random.uniform(-9, 9) * 10 ** random.randint(-30, 30)
    return (text(random), text(random), random.choice((None, True, False, 0)), number, int(number))[kind]


def json_text(random: Random) -> bytes:
    nested = value(random)
    for _ in range(random.choice((0, 0, 0, 0, 59))):
        nested = random.choice(([1, nested], {"a": nested, "b": []}))
    style = random.choice(({}, {"separators": (",", ":")}, {"indent": "\t"}, {"separators": (" ,", "\r:")}))
    return json.dumps(nested, ensure_ascii=random.random() < 0.3, **style).encode()


def damaged(random: Random, raw: bytes, pieces: list[bytes]) -> bytes:
    for _ in range(random.choice((1, 1, 1, 2, 5))):
        at = random.randint(0, random.choice((len(raw), min(len(raw), 40))))
        piece = random.choice((b"", random.randbytes(1), *random.choices(pieces, k=4)))
        raw = raw[:at] + piece + raw[at + random.choice((0, 0, 1, 1, len(piece), 3, len(raw))) :]
    return raw


def rows(random: Random) -> list[tuple]:
    """Events whose sizes lie around the limits of msgpack's forms."""
    count = random.choice((1, 1, 2, 3, 3, 15, 16, 17, 256))
    types = [
        random.choice("Té") * random.choice((0, 1, 7, 31, 32, 127)) for _ in range(random.randint(1, 9))
    ]
    sizes = (0, 1, 9, 255, 256) if count > 3 else (0, 1, 9, 9, 255, 256, 65535, 65536)

    def blob() -> bytes:
        return random.randbytes(random.choice(sizes))

    return [
        (random.randbytes(16), random.choice(types), blob(), blob(), random.randrange(2))
        for _ in range(count)
    ]


def outcome(module: ModuleType, name: str, arguments: tuple) -> object:
    try:
        result = getattr(module, name)(*arguments)
    except Exception as error:
        return type(error), str(error)
    if type(result) is list:  # events compare without their labels
        return result, [(type(each), getattr(each, "labels", None)) for each in result]
    return result, repr(result) if type(result) is Entry else type(result)  # entries compare only records


def agree(native: ModuleType, name: str, *arguments: object, is_ordinary: bool = False) -> object:
    """Both give the same result or error. The C code must not pass ordinary input on to its twin."""
    expected = outcome(twins, name, arguments)
    if is_ordinary:
        with mock.patch.object(twins, name, None):
            actual = outcome(native, name, arguments)
    else:
        actual = outcome(native, name, arguments)
    assert actual == expected, (name, arguments, actual, expected)
    return actual[0]


def json_is_validated_alike(native: ModuleType, random: Random) -> None:
    valid = json_text(random)
    assert agree(native, "is_json", valid, is_ordinary=True) is True
    assert agree(native, "all_json", (valid, b"1", valid), is_ordinary=True) is True
    for _ in range(30):
        agree(native, "is_json", other := damaged(random, valid, JSON_PIECES))
        agree(native, "is_json", b"".join(random.choices(JSON_PIECES, k=random.randrange(5))))
    agree(native, "all_json", random.choice((tuple, list))([valid, other]))
    agree(native, "all_json", (valid, random.choice(("1", bytearray(b"1"), None))))


def chunks_are_read_alike(native: ModuleType, random: Random) -> None:
    events = rows(random)
    valid, count = msgpack.packb(events), len(events)
    numbers = [random.choice((1, 300, 1 << 62)) for _ in range(4)]
    first = "s", *numbers, random.choice((0, 7))
    window = random.choice((0, 0, 1, count - 1, count, 256)), random.choice((0, 1, 2, 256, 1 << 40))
    agree(native, "summarize", valid, count, is_ordinary=True)
    for event in agree(native, "events_of", Event, valid, count, *window, first, is_ordinary=True):
        assert (type(event), hash(event)) == (Event, hash((*event,)))
        assert not gc.is_tracked(event)
    for _ in range(20 if len(valid) < 2000 else 2):
        raw = damaged(random, valid, CHUNK_PIECES)
        declared = random.choice((count,) * 12 + (0, -1, count + 1, 1 << 70))
        agree(native, "summarize", raw, declared)
        agree(native, "events_of", Event, raw, declared, *window, first)
    odd = random.choice((-1, (1 << 63) - 1, 1 << 64, None))
    agree(native, "events_of", Event, valid, count, 0, 256, ("s", odd, 0, odd, 0, odd))
    agree(native, "events_of", random.choice((tuple, int, None)), valid, count, 0, 256, first)
    agree(native, "events_of", Event, valid, count, odd, odd, first)


def pages_are_read_alike(native: ModuleType, random: Random) -> None:
    def piece() -> list:
        events = rows(random)[: random.choice((1, 1, 3, 256))]
        events = [(*each[:2], each[2][:300], each[3][:300], each[4]) for each in events]
        numbers = [random.choice((0, 1, 127, 128, 300, 1 << 16, 1 << 32, 1 << 62)) for _ in range(4)]
        skip, raw = random.randrange(len(events)), msgpack.packb(events)
        window = skip, random.randint(1, len(events) - skip)
        return [
            random.choice(("s", "s", "t" * 40, "é")),
            *numbers,
            *window,
            [len(events), len(raw), 0, raw],
        ]

    slices, forward = [piece() for _ in range(random.choice((0, 1, 1, 2, 3, 17)))], random.random() < 0.5
    valid = msgpack.packb(slices)
    labels = tuple((each[2], random.choice(((), ("a",), ("é", "b")))) for each in slices[::2])
    rest = 3, forward, labels, EVENT_CLASSES

    def as_objects(**options: bool) -> object:
        pieces = tuple(
            ChunkSlice(*each[:7], Chunk(*each[7]) if type(each[7]) is list and each[7] else each[7])
            for each in slices
        )
        agree(native, "check_slices", pieces, PAGE_RAW_MAX, _check_in_python)
        agree(native, "slice_fields", pieces, uncompressed, unpack_chunk, **options)
        return agree(native, "slice_events", pieces, *rest, uncompressed, events_in_python, **options)

    events = agree(native, "page_events", valid, *rest, is_ordinary=True)
    assert len(events) == sum(each[6] for each in slices)
    assert not any(map(gc.is_tracked, events))
    for _ in range(20 if len(valid) < 2000 else 2):
        agree(native, "page_events", raw := damaged(random, valid, PAGE_PIECES), *rest)
        agree(native, "decode_slices", raw, *SLICE_DECODING)
    for each in agree(native, "decode_slices", msgspec.Raw(valid), *SLICE_DECODING, is_ordinary=True):
        assert (type(each), type(each.chunk), gc.is_tracked(each)) == (ChunkSlice, Chunk, False)
    for each in slices:
        if random.random() < 0.2:
            each[7][2:] = ZSTD, zstandard.compress(each[7][3])
    assert as_objects(is_ordinary=True) == events
    for each in random.sample(slices, min(1, len(slices))):
        intact = each[7][3]
        for _ in range(6 if len(valid) < 2000 else 1):
            each[7][3] = damaged(random, intact, CHUNK_PIECES)
            as_objects()
        each[7][3] = intact
        fields = random.choice((each, each[7]))
        at = random.randrange(len(fields))
        fields[at] = random.choice((0, 1, 2, 257, -1, (1 << 63) - 1, 1 << 63, True, None, b"", "", []))
        as_objects()
        odd = msgpack.packb(slices)
        for raw in (odd, damaged(random, odd, PAGE_PIECES)):
            agree(native, "page_events", raw, *rest)
            agree(native, "decode_slices", raw, *SLICE_DECODING)
    at, odd = random.randrange(4), random.choice((None, 0, (), (tuple, int), ((1, ["a"]),), (([], ()),)))
    agree(native, "page_events", random.choice((valid, bytearray(valid))), *rest[:at], odd, *rest[at + 1 :])


def slices_are_checked_alike(native: ModuleType, random: Random) -> None:
    def piece(skip: int, take: int, *of_chunk: int) -> ChunkSlice:
        return ChunkSlice("s", 1, 1, 0, 1, skip, take, Chunk(*of_chunk, b""))

    count, size = random.choice((1, 2, 256)), random.choice((1, CHUNK_RAW_MAX))
    numbers = [skip := random.randrange(count), count - skip, count, size, random.randrange(2)]
    valid = piece(*numbers)
    agree(native, "check_slices", (valid, valid), 2 * size, _check_in_python, is_ordinary=True)
    assert agree(native, "check_slices", (valid, valid), 2 * size - 1, _check_in_python) is Corrupt
    for at, number in enumerate(numbers):
        for odd in (number + 1, number - 1, 0, 1 << 62, 1 << 63, None):
            other = piece(*numbers[:at], odd, *numbers[at + 1 :])
            agree(native, "check_slices", (valid, other), PAGE_RAW_MAX, _check_in_python)
    for slices in ([valid], (None,), (valid[1:],), None, ()):
        agree(native, "check_slices", slices, random.choice((size, -1, None)), _check_in_python)


def columns_are_packed_alike(native: ModuleType, random: Random) -> None:
    events = rows(random)
    ids, *columns = zip(*events, strict=True)
    joined, count = b"".join(ids), len(events)
    start, end = random.choice(((0, count), sorted(random.choices(range(count + 1), k=2))))
    packed = agree(native, "pack_columns", joined, *columns, start, end, is_ordinary=True)
    assert packed == msgpack.packb(events[start:end])
    twice = 2 * joined, *(2 * column for column in columns)
    assert agree(native, "pack_columns", *twice, count + start, count + end, is_ordinary=True) == packed
    bounds = random.choices((0, 0, 1, -1, 257, 2 * count, 2 * count + 1, 1 << 31, 1 << 70, None), k=2)
    agree(native, "pack_columns", *twice, *bounds)
    agree(native, "pack_columns", joined[: random.choice((-1, -16))], *columns, start, end)
    at, odd = random.randrange(4), random.choice(("\ud800", "T" * 256, 2, -1, True, None, bytearray(2)))
    columns[at] = random.choice((columns[at][1:], (*columns[at][1:], odd), list(columns[at])))
    agree(native, "pack_columns", joined, *columns, start, end)


class Subclass(str):
    pass


def distinct_strings_are_found_alike(native: ModuleType, random: Random) -> None:
    names = [f"é{random.randrange(300)}" for _ in range(random.choice((1, 5, 600)))]  # some are equal
    column = random.choices(names, k=random.choice((0, 1, 9, 900)))
    assert set(agree(native, "distinct_strings", tuple(column), is_ordinary=True)) == set(column)
    agree(native, "distinct_strings", random.choice((column, None)))
    column.insert(random.randint(0, len(column)), random.choice((Subclass(names[0]), b"", None, [])))
    assert agree(native, "distinct_strings", tuple(column)) is None


def ids_are_derived_alike(native: ModuleType, random: Random) -> None:
    count = random.choice((1, 2, 255, 256, 257, 512, 700))
    first, digests = random.randbytes(16), random.randbytes(8 * -(-count // 256))
    ids = agree(native, "derive_ids", first, digests, count, is_ordinary=True)
    assert (ids[:16], len(set(twins.split_ids(ids)))) == (first, count)
    agree(native, "derive_ids", random.choice((first[1:], 2 * first, b"", None)), digests, count)
    agree(native, "derive_ids", first, digests[: random.choice((0, -1, -8))], count)
    agree(native, "derive_ids", first, digests, random.choice((0, -1, count + 256, 1 << 70, True, None)))


def ids_are_compared_alike(native: ModuleType, random: Random) -> None:
    shift, base = 8 * random.randrange(14), random.getrandbits(128)
    ids = [(base ^ number << shift).to_bytes(16) for number in range(random.choice((1, 2, 3, 256, 700)))]
    assert agree(native, "all_distinct", b"".join(ids), is_ordinary=True) is True
    ids.insert(random.randint(0, len(ids)), random.choice(ids))
    assert agree(native, "all_distinct", b"".join(ids), is_ordinary=True) is False
    agree(native, "all_distinct", b"".join(ids)[: random.randrange(18)])


NO_ENTRIES = RecentEntries(MemoryStorage())
NAMES = ("s", "a b", "~" * 128, "{t}", "a{t}b}", "a{}{t}", "}{", "{{}", "${t}", "$")
ODD_FIELDS = (
    *(-1, 0, 1, 2, 257, 65537, 1 << 29, 1 << 32, 1 << 62, 1 << 63, True, None, b"", bytes(17), (), *NAMES),
    *("", " s", "s ", "é", "é" * 65, "s" * 129, "\x1f", "\x7f", "\x85"),
)


def record_fields(random: Random) -> tuple[list[int], list, bytes]:
    """The header, the heads and the chunks of an ordinary record."""
    data = []

    def number() -> int:
        return random.choice((1, 127, 128, 1 << 16, 1 << 32, (1 << 62) - 1))

    def names(*counts: int) -> list[str]:
        return random.sample(NAMES, random.choice(counts))

    def chunk() -> list:
        size, codec = random.choice((1, 9, 300)), random.randrange(2)
        data.append(random.randbytes(size))
        return [random.choice((1, 2, 256)), 65536 if codec else size, size, codec, zlib.crc32(data[-1])]

    def part(stream: str) -> list:
        chunks, tag_number = [chunk() for _ in range(random.randint(1, 2))], tag_of(stream) and number()
        fields = [stream, number(), sum(each[0] for each in chunks), random.randbytes(16), tag_number or 0]
        return [*fields, names(1, 2), chunks, *random.choice(([], [["é", *names(0, 2)]]))]

    heads = [
        [list(map(part, names(0, 1, 1, 2))), [[name, number(), 0] for name in names(0, 0, 2)]]
        for _ in range(random.choices((1, 2, 16), (20, 9, 1))[0])
    ]
    parts = [each for append in heads for each in append[0]]
    form, count = 4 if any(len(each) == 8 for each in parts) else 2, sum(each[2] for each in parts)
    return [form, 1, 0, 65535, number(), number(), number(), count, number()], heads, b"".join(data)


def arrays_in(array: list) -> list[list]:
    return [array, *(inner for item in array if type(item) is list and item for inner in arrays_in(item))]


def rows_agree(native: ModuleType, *records: bytes, whole: bool, is_ordinary: bool = False) -> None:
    """Both derive the same index rows, or raise the same error."""

    def rows_from(module: ModuleType) -> object:
        families = {name: {} for name in keys.COLUMN_FAMILIES}
        batch = SimpleNamespace(put=lambda key, value, family: family.update({key: value}))

        def in_python(record: bytes) -> None:
            assert module is twins or not is_ordinary
            RowBuilder(batch, families, Recent(1)).index(decode_in_python(record, whole))

        indexes = tuple(families[name] for name in keys.INDEXES)
        arguments = records, whole, indexes, zlib.crc32, label_digest, in_python
        error, message = outcome(module, "derive_rows", arguments)
        return (error, message) if error else indexes

    assert rows_from(native) == rows_from(twins), records


def slices_agree(
    native: ModuleType,
    random: Random,
    records: tuple[bytes, ...],
    header: list[int],
    is_ordinary: bool = False,
) -> None:
    """The records that the kernel takes are valid, and the Python code makes the same page of them."""
    types, not_types, prefixes = (
        tuple(random.sample(NAMES, random.choice((0, 0, 0, 4)))) for _ in range(3)
    )
    wanted = Filter(types, not_types, prefixes or "")
    events, size = 1 << 20, 1 << 25
    if not is_ordinary:
        events, size = random.choice((events, events, 1, 257)), random.choice((size, size, 9, 400, 65600))
    limits = Limits(read_events_max=events, read_bytes_max=size)
    partition, _, index, position = header[3:7]
    page = PageBuilder(NO_ENTRIES, partition, limits, events, wanted)
    refused = None if is_ordinary else random.choice(NAMES)

    def is_intact(stream: str, first: int, last: int) -> bool:
        if stream == refused and last % 2:
            raise Corrupt("a lookup has failed")
        return stream != refused

    numbers = 0, partition, index, position, 0, events, size, WORK_BYTES_MAX
    arguments = [
        records,
        numbers,
        wanted.for_kernel,
        random.choice((None, is_intact)),
        ChunkSlice,
        Chunk,
        zlib.crc32,
    ]
    result, _ = outcome(native, "scan_records", tuple(arguments))
    if result in (None, Corrupt):
        assert not is_ordinary or any(
            each.stream[0] == "$" for each in decode_in_python(records[0], False).parts
        )
        return
    entries = [decode_in_python(record, False) for record in records[: result[0][0]]]
    for expected, entry in enumerate(entries, index):
        assert (entry.partition, entry.index, entry.first_position, page.is_full) == (
            partition,
            expected,
            position,
            False,
        )
        position = _add_entry(page, entry, position)
    left = page.events_left, page.bytes_left, WORK_BYTES_MAX - sum(entry.memory_bytes for entry in entries)
    assert result == ((len(entries), position, entries[-1].timestamp_us), page.slices, page.labels, left)
    assert arguments[3] is None or refused not in {piece.stream for piece in page.slices}
    arguments[random.choice((0, 1, 2, 4, 5))] = random.choice((None, tuple, (), (None,) * 3, (-1,) * 8))
    assert native.scan_records(*arguments) is None


def records_are_decoded_alike(native: ModuleType, random: Random) -> None:
    def sealed(header: list[int], packed: bytes) -> bytes:
        body = struct.pack(">BBBHQQQIQI", *header, len(packed)) + packed
        return zlib.crc32(body).to_bytes(4) + body + data

    def in_python(record: bytes) -> Entry:
        return decode_in_python(record, True)

    def decode(record: bytes, **options: bool) -> object:
        agree(native, "are_plain", (record,), b"absent", zlib.crc32, in_python, **options)
        arguments = record, random.random() < 0.8, RECORD_CLASSES, zlib.crc32, decode_in_python
        rows_agree(native, record, whole=arguments[1], **options)
        slices_agree(native, random, (record,), header, **options)
        return agree(native, "decode_record", *arguments, **options)

    header, heads, data = record_fields(random)
    valid = sealed(header, packed := msgpack.packb(heads))
    assert decode(valid, is_ordinary=True).record is valid
    for changed in (4, 5, 6, 8):  # the term, the index, the position and the time
        second = [*header[:5], header[5] + 1, header[6] + header[7], *header[7:]]
        second[changed] ^= 1
        prefix = random.choice((b"absent", b"", b"a", b"s", b"s2"))
        agree(native, "are_plain", (valid, sealed(second, packed)), prefix, zlib.crc32, in_python)
        slices_agree(native, random, (valid, sealed(second, packed)), header)
    rows_agree(native, valid, sealed(second, packed), whole=True)
    for _ in range(6):  # the checksum would hide most damage, so it is computed afterwards
        decode(damaged(random, valid, PAGE_PIECES))
        decode(sealed(header, damaged(random, packed, PAGE_PIECES)))
        at = random.randrange(len(header))
        odd = 1 << 62 if at in (4, 5, 6, 8) else random.randrange(6)
        decode(sealed([*header[:at], odd, *header[at + 1 :]], packed))
    for array in random.choices(arrays_in(heads), k=30):
        before, at = array[:], random.randrange(len(array))
        choices = [random.choice(ODD_FIELDS)], [], [array[at]] * 2
        array[at : at + 1] = random.choices(choices, (6, 1, 1))[0]
        decode(sealed(header, msgpack.packb(heads)))
        array[:] = before


def rows_are_summed_alike(native: ModuleType, random: Random) -> None:
    count = random.choice((0, 1, 2, 40))
    row_keys, values = (
        tuple(random.randbytes(random.randrange(longest)) for _ in range(count)) for longest in (200, 30)
    )
    agree(native, "sum_rows", row_keys, values, is_ordinary=True)
    odd = random.choice((None, list(values), values[1:], (*values[1:], "a"), (*values[1:], bytearray(3))))
    agree(native, "sum_rows", row_keys, odd)
    agree(native, "sum_rows", odd, values)


PROPERTIES = {
    each.__name__: each
    for each in (
        json_is_validated_alike,
        chunks_are_read_alike,
        pages_are_read_alike,
        slices_are_checked_alike,
        columns_are_packed_alike,
        distinct_strings_are_found_alike,
        ids_are_derived_alike,
        ids_are_compared_alike,
        records_are_decoded_alike,
        rows_are_summed_alike,
    )
}


def build(folder: Path, *options: str) -> Path:
    """Compile the extension with warnings as errors."""
    target = folder / "_native.abi3.so"
    common = ("-std=c2x", "-O1", "-shared", "-fPIC", "-DPy_LIMITED_API=0x030E0000", *WARNINGS)
    headers = ("-isystem", sysconfig.get_path("include"))
    subprocess.run(["gcc", *common, *headers, *options, *SOURCE.glob("*.c"), "-o", target], check=True)
    return target


def load(path: Path) -> ModuleType:
    spec = importlib.util.spec_from_file_location("_native", path)
    spec.loader.exec_module(module := importlib.util.module_from_spec(spec))
    return module


def run(native: ModuleType, name: str, seed: int, rounds: float, seconds: float = float("inf")) -> int:
    print(f"{name}: seed {seed}", flush=True)
    random, end, done = Random(seed), time.process_time() + seconds, 0
    while done < rounds and time.process_time() < end:
        PROPERTIES[name](native, random)
        done += 1
    return done


def run_with_sanitizers(
    folder: Path, seed: int, rounds: float, seconds: float, names: list[str], *options: str
) -> int:
    """Returns the exit status of a process that runs these properties on an instrumented build."""
    path = build(folder, *SANITIZERS, *options)
    runtime = subprocess.check_output(["gcc", "-print-file-name=libasan.so"], text=True).strip()
    # Python's allocator would hide the bounds of its objects, and Python frees little at exit.
    variables = {"LD_PRELOAD": runtime, "PYTHONMALLOC": "malloc", "ASAN_OPTIONS": "detect_leaks=0"}
    program = (
        f"from math import inf; from tests.storage.kernels.comparison import *\nfor name in {names}:\n"
        f"    print(run(load({str(path)!r}), name, {seed}, {rounds}, {seconds}))"
    )
    return subprocess.run([sys.executable, "-c", program], env=os.environ | variables, cwd=ROOT).returncode


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as work:
        chosen = sys.argv[2:] or list(PROPERTIES)
        sys.exit(
            run_with_sanitizers(Path(work), secrets.randbits(32), float("inf"), float(sys.argv[1]), chosen)
        )
