"""The conversion of single format-1 records. `tests/releases` has real stores in format 1."""

import struct
import zlib

import msgpack
import pytest

from allsource.storage.migration.format1 import LogConverter, name_in_cluster
from allsource.storage.model.entry import APPENDS_MAX, EVENTS, decode_entry
from allsource.storage.model.errors import Corrupt
from allsource.storage.model.partition import partition_of, tag_of


def record(streams, *, kind=EVENTS, index=1, position=1, count=None, blob=None):
    parts = []
    for number, stream in enumerate(streams):
        id_ = number.to_bytes(16, "big")
        parts.append([stream, 1, 1, id_, blob or msgpack.packb([[id_, "T", b"1", b"", 0]])])
    body = struct.pack(">BHQQQIQ", kind, 0, 1, index, position, count or len(parts), 5) + msgpack.packb(
        parts
    )
    return struct.pack(">I", zlib.crc32(body)) + body


@pytest.mark.long
def test_an_append_to_more_streams_than_format_2_allows_stays_one_entry():
    streams = [f"{{t}}{number}" for number in range(APPENDS_MAX + 1)]
    entry = decode_entry(LogConverter(0, for_cluster=False).convert(record(streams)).record)
    assert [(part.stream, part.first_tag_number) for part in entry.parts] == [
        (stream, number) for number, stream in enumerate(streams, 1)
    ]


@pytest.mark.parametrize(
    "faulty",
    [
        record(["a"])[:20],
        record(["a"])[:-1],
        record(["a"], index=2),
        record(["a"], position=2),
        record(["a"], kind=9),
        record(["a"], count=2),
        record(["a"], blob=b"\x90"),
        record(["a"], blob=b"\x91\x01"),
    ],
)
def test_a_faulty_record_is_corrupt(faulty):
    with pytest.raises(Corrupt) as caught:
        LogConverter(0, for_cluster=False).convert(faulty)
    assert caught.value.details["partition"] == 0


def test_renamed_streams_stay_distinct_and_in_their_partition():
    names = ["$audit", "${$audit}", "$${$audit}", "{$audit}", "$cluster", "${$cluster}", "$auditor"]
    renamed = [name_in_cluster(name) for name in names]
    assert len(set(renamed)) == len(names)
    for old, new in zip(names, renamed, strict=True):
        hashed = old[old.index("{") + 1 : -1] if "{" in old else old
        assert partition_of(new) == zlib.crc32(hashed.encode()) % 32
        assert tag_of(new) == tag_of(old)
