"""Fuzzes the record decoder: any input either round-trips or raises `Corrupt`, at a bounded cost.

A seeded mutator changes valid records: arbitrary bytes, header fields, values in the heads, chunk bytes,
and splices of two records. Most mutations get correct checksums, so that they reach the decoder.
"""

import struct
import time
import tracemalloc
import zlib
from collections import Counter
from collections.abc import Callable
from copy import deepcopy
from random import Random
from typing import Any

import msgpack
import pytest

from allsource.storage.model.chunks import Chunk, pack_events
from allsource.storage.model.entry import (
    CONFIG,
    EVENTS,
    HEADER_BYTES,
    NOOP,
    Append,
    Configuration,
    Entry,
    Mark,
    NewAppend,
    check_record,
    decode_entry,
    make_entry,
    span_of,
)
from allsource.storage.model.errors import Corrupt
from allsource.storage.model.events import BINARY, NewEvent
from allsource.storage.model.packing import pack
from tests.seeds import draw_seed
from tests.storage.logs import labelled, new_append, part, together

ROUNDS = 4000
HEADER = struct.Struct(">IBBBHQQQIQI")
HEADS_BYTES_AT = HEADER_BYTES - 4


def records(random: Random) -> list[bytes]:
    """Valid records of every kind."""

    def sent(count: int, size: int, compress: bool = True) -> tuple[Chunk, ...]:
        data = bytes(size)
        events = [
            NewEvent("T" * random.randint(1, 9), data, encoding=BINARY, id=random.randbytes(16))
            for _ in range(count)
        ]
        return pack_events(events, compress=compress)

    moved = NewAppend(Append((), (Mark("m", 3, 1), Mark("n", 2**63 - 1, 0))), ())
    several = together(part("a", 1), part("b{t}", 1, 2, first_tag_number=4), moved)
    wanted: list[dict[str, Any]] = [
        {"kind": EVENTS, "appends": [part("s", 1)]},
        {"kind": EVENTS, "appends": [several, part("a", 2, 3), moved]},
        {"kind": EVENTS, "appends": [new_append(("žluť", 2**40, 0, sent(300, 9)))]},
        {"kind": EVENTS, "appends": [new_append(("x{t}", 1, 9, sent(3, 5000)), ("y", 1, 0, sent(2, 40)))]},
        {"kind": EVENTS, "appends": [new_append(("x", 1, 0, sent(2, 900, compress=False)))]},
        {"kind": EVENTS, "appends": [part("s", 1), labelled(several, "x", "y", "größe")]},
        {"kind": EVENTS, "appends": []},
        {"kind": NOOP},
        {"kind": CONFIG, "payload": Configuration(("a", "b"), ("c",)).encode()},
    ]
    return [
        make_entry(partition=3, index=9, term=2, first_position=20, timestamp_us=1 << 50, **one).record
        for one in wanted
    ]


# -- mutations


def signed(record: bytes | bytearray) -> bytes:
    """The record with a valid checksum for its header and heads."""
    if len(record) < HEADER_BYTES:
        return bytes(record)
    end = HEADER_BYTES + struct.unpack_from(">I", record, HEADS_BYTES_AT)[0]
    return struct.pack(">I", zlib.crc32(record[4:end])) + bytes(record[4:])


def split(record: bytes) -> tuple[bytearray, bytes, bytes]:
    end = HEADER_BYTES + struct.unpack_from(">I", record, HEADS_BYTES_AT)[0]
    return bytearray(record[:HEADER_BYTES]), record[HEADER_BYTES:end], record[end:]


def joined(header: bytearray, heads: bytes, chunks: bytes) -> bytes:
    struct.pack_into(">I", header, HEADS_BYTES_AT, len(heads))
    return signed(header + heads + chunks)


def any_bytes(random: Random, record: bytes, other: bytes) -> bytes:
    """Change arbitrary bytes, and sometimes leave the checksum wrong."""
    changed = bytearray(record)
    for _ in range(random.choice((1, 1, 2, 8))):
        changed[random.randrange(len(changed))] = random.randrange(256)
    return signed(changed) if random.random() < 0.8 else bytes(changed)


def cut(random: Random, record: bytes, other: bytes) -> bytes:
    at = random.randrange(len(record) + 1)
    return signed(record[:at] if random.random() < 0.5 else record + other[at:])


def header_field(random: Random, record: bytes, other: bytes) -> bytes:
    fields = list(HEADER.unpack_from(record))
    bits = (32, 8, 8, 8, 16, 64, 64, 64, 32, 64, 32)
    at = random.randrange(1, len(fields))
    near = (fields[at] + random.choice((-1, 1)), 0, 1, 2, 3, 2**63, 2**62 - 1, 2**64 - 1)
    fields[at] = random.choice(near) % (1 << bits[at])
    return signed(HEADER.pack(*fields) + record[HEADER_BYTES:])


def head_bytes(random: Random, record: bytes, other: bytes) -> bytes:
    header, heads, chunks = split(record)
    changed = bytearray(heads)
    for _ in range(random.choice((1, 1, 2, 5))):
        at = random.randrange(len(changed) + 1)
        changed[at : at + random.choice((0, 1, 1, 1, 4))] = random.randbytes(random.choice((0, 1, 1, 1, 5)))
    return joined(header, bytes(changed), chunks)


ODD = (
    *(0, 1, 2, 5, -1, 255, 256, 65_537, 2**31, 2**32, 2**62, 2**63, 2**64 - 1, None, True, 1.5),
    *("", "s", "m", "s" * 129, "a\0", "é" * 65, "s{t}", "$s{t}", b"", bytes(16), bytes(17)),
    *([], [[]], {}, msgpack.ExtType(1, b"x")),
)


def head_value(random: Random, record: bytes, other: bytes) -> bytes:
    """Replace, duplicate, drop or move a value in the heads, or copy one from elsewhere."""
    header, heads, chunks = split(record)
    try:
        tree, strange = msgpack.unpackb(heads), msgpack.unpackb(split(other)[1])
    except ValueError:
        return joined(header, heads + b"\x90", chunks)
    for _ in range(random.choice((1, 1, 1, 2))):
        _change(random, tree, strange)
    return joined(header, msgpack.packb(tree), chunks)


def _change(random: Random, tree: Any, strange: Any) -> None:
    lists = _lists(tree)
    if not lists:
        return
    chosen = random.choice(lists)
    at = random.randrange(len(chosen))
    match random.randrange(7):
        case 0 | 1:
            chosen[at] = deepcopy(random.choice(ODD))
        case 2:
            chosen.insert(at, deepcopy(chosen[at]))
        case 3:
            del chosen[at]
        case 4:
            random.shuffle(chosen)
        case 5:
            chosen[at] = deepcopy(random.choice(_lists(strange) or [[]]))
        case _ if isinstance(chosen[at], int):
            chosen[at] = min(max(0, chosen[at] + random.choice((-1, 1))), 2**64 - 1)
        case _:
            pass


def _lists(tree: Any) -> list[list[Any]]:
    """Every non-empty list in the value."""
    found = [tree] if isinstance(tree, list) and tree else []
    return found + [one for value in (tree if isinstance(tree, list) else ()) for one in _lists(value)]


def chunk_bytes(random: Random, record: bytes, other: bytes) -> bytes:
    """Change bytes of the chunks, and correct their checksums."""
    header, heads, chunks = split(record)
    if not chunks:
        return record
    changed = bytearray(chunks)
    for _ in range(random.choice((1, 1, 2, 8))):
        changed[random.randrange(len(changed))] = random.randrange(256)
    tree = msgpack.unpackb(heads)
    at = 0
    for parts, _ in tree:
        for one in parts:
            for head in one[6]:
                head[4] = zlib.crc32(changed[at : at + head[2]])
                at += head[2]
    return joined(header, msgpack.packb(tree), bytes(changed))


def noise(random: Random, record: bytes, other: bytes) -> bytes:
    return signed(record[: random.randrange(HEADER_BYTES + 1)] + random.randbytes(random.randrange(200)))


MUTATORS: tuple[Callable[[Random, bytes, bytes], bytes], ...] = (
    any_bytes, cut, header_field, head_bytes, head_value, head_value, chunk_bytes, noise,
)  # fmt: skip


# -- required outcomes


def encoded_again(entry: Entry) -> Entry:
    """Encode a decoded entry again, as a leader would."""
    appends = [
        NewAppend(append, tuple(chunk.data for chunks in entry.content(n) for chunk in chunks))
        for n, append in enumerate(entry.appends)
    ]
    return make_entry(
        partition=entry.partition,
        index=entry.index,
        term=entry.term,
        kind=entry.kind,
        first_position=entry.first_position,
        timestamp_us=entry.timestamp_us,
        appends=appends,
        payload=b"" if entry.kind == EVENTS else entry.payload(),
        rewritten=entry.needs_deletions,
    )


def outcome(record: bytes) -> str:
    """Decode the record, check the result, and return the outcome."""
    try:
        entry = decode_entry(record)
    except Corrupt as error:
        return "checksum" if "CRC" in error.message else "refused"
    again = encoded_again(entry)
    assert again.appends == entry.appends
    if entry.kind != EVENTS or pack(entry.appends) == entry.payload():
        assert again.record == record
    else:  # msgpack has several encodings of a value; each must decode to the same entry
        assert decode_entry(again.record).appends == entry.appends
    assert decode_entry(record, whole=False) == entry
    check_record(record, entry.partition, entry.index)
    assert span_of(record) == (entry.first_position, entry.count) == (again.first_position, again.count)
    _check_meaning(entry)
    try:
        events = entry.events()
    except Corrupt:
        return "events refused"
    assert len(events) == entry.count
    assert [event.position for event in events] == list(range(entry.first_position, entry.next_position))
    return "read"


def _check_meaning(entry: Entry) -> None:
    """Check the invariants that a storage and its indexes rely on."""
    assert max(entry.term, entry.index, entry.next_position, entry.timestamp_us) < 2**63
    for append in entry.appends:
        for one in append.parts:
            assert 0 < len(one.stream.encode()) <= 128
            assert "\0" not in one.stream
            assert 0 < one.first_version <= one.last_version < 2**63
            assert 0 <= one.first_tag_number + one.count < 2**63
            assert one.count == sum(head.count for head in one.chunks)
        for mark in append.marks:
            assert 0 < len(mark.name.encode()) <= 128
            assert "\0" not in mark.name
            assert max(mark.position, mark.generation) < 2**63


@pytest.mark.long
def test_any_record_round_trips_or_is_corrupt() -> None:
    random = Random(draw_seed())
    valid = records(random)
    met: Counter[tuple[str, str]] = Counter()
    tracemalloc.start()
    try:
        for _ in range(ROUNDS):
            mutate = random.choice(MUTATORS)
            record = mutate(random, random.choice(valid), random.choice(valid))
            if random.random() < 0.2:
                record = any_bytes(random, record or b"\0", record)
            tracemalloc.reset_peak()
            before, began = tracemalloc.get_traced_memory()[0], time.thread_time()
            came = outcome(record)
            took, peak = time.thread_time() - began, tracemalloc.get_traced_memory()[1]
            assert took < 1, f"{took} seconds for {record.hex()}"
            assert peak - before < 60 * len(record) + (1 << 20), f"{peak - before} bytes for {record.hex()}"
            met[mutate.__name__, came] += 1
    finally:
        tracemalloc.stop()
    # The test is useless if all mutations fail the same check.
    for came in ("checksum", "refused", "read", "events refused"):
        assert sum(count for (_, what), count in met.items() if what == came) > 20, met
    assert met["head_value", "refused"] > 100
    assert met["head_value", "read"] > 20


@pytest.mark.parametrize("number", range(8))
def test_the_unmutated_records_are_valid(number: int) -> None:
    assert outcome(records(Random(1))[number]) == "read"
