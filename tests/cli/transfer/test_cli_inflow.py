"""Streaming JSON objects from a file or a pipe."""

import gzip
import io
import json
import threading
from codecs import BOM_UTF8

import pytest
import zstandard
from hypothesis import given
from hypothesis import strategies as st

from allsource.cli.event_text.event_fields import fields_of
from allsource.cli.event_text.records import Record, Splitter
from allsource.cli.transfer.inputs import source as inflow
from allsource.cli.transfer.inputs.source import ReadAhead, text_of
from allsource.client import InvalidRequest, TooLarge
from tests.json_values import JSON_VALUES

PATIENCE_S = 60.0


def read(source: io.BufferedIOBase) -> bytes:
    news = threading.Event()
    flow = ReadAhead(text_of(source), news.set)
    found = b""
    while (text := flow.take()) is not None:
        found += text
        if not text:
            assert news.wait(PATIENCE_S)
            news.clear()
    return found


def records(text: bytes, size: int, most: int = 1 << 20) -> list[Record]:
    """Split and validate a text that arrives in blocks of this size."""
    splitter, found = Splitter(most), []
    for at in range(0, len(text) + size, size):
        for record in splitter.feed(text[at : at + size], last=at >= len(text)):
            fields_of(record)
            found.append(record)
    return found


class SlowPipe(io.BytesIO):
    """A pipe that returns a few bytes at a time."""

    def __init__(self, text: bytes, size: int) -> None:
        super().__init__(text)
        self._size = size

    def read1(self, size: int = -1, /) -> bytes:
        return super().read1(self._size)

    def peek(self, size: int) -> bytes:
        return self.getvalue()[:size]


@given(
    st.lists(st.dictionaries(st.text(), JSON_VALUES, max_size=3), max_size=4),
    st.sampled_from([None, 0, 2]),
    st.sampled_from(["\n", "\r\n", "\r", " \t\n\n", "", "\n\ufeff", ",", "\n,\n"]),
    st.sampled_from([1, 2, 3, 1000]),
)
def test_objects_are_complete_however_the_input_is_split(objects, indent, between, size):
    texts = [json.dumps(one, indent=indent) for one in objects]
    text = f"[{between.join(texts)}]" if "," in between else between.join(texts)
    assert [record.text.decode() for record in records(text.encode(), size)] == texts


@pytest.mark.parametrize("size", [1, 1000])
def test_records_know_their_lines(size):
    found = records(b'\n{"a":\n1}\r\n\r\n{}\n[{},\n{}]', size)
    assert [tuple(record.place) for record in found] == [(2, 0), (5, 0), (6, 1), (7, 2)]


@pytest.mark.parametrize("size", [1, 1000])
@pytest.mark.parametrize(
    "line",
    [
        *(b'{"a":1', b'{"a":"x', b'{"a":', b'{"a":1},"b":2}', b'{"a":1},', b'{"a":1]', b"{'a':1}", b"a,b"),
        *(b'{"a":NaN}', b'{"a":1,"a":1}', b'{"a":"\xe9"}', b"[{},]", b"[{} {}]", b"[1]", b"]"),
    ],
)
def test_a_syntax_error_names_its_line(line, size):
    with pytest.raises(InvalidRequest, match=r"^line 2\b"):
        records(b"{}\n" + line + b"\n{}\n{}\n", size)


def test_an_array_that_is_cut_anywhere_is_rejected():
    text = json.dumps([{"a": "]"}, {"b": [{}]}], indent=1).encode()
    for size in range(1, len(text)):
        with pytest.raises(InvalidRequest):
            records(text[:size], 5)


def test_read_ahead_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inflow, "AHEAD_BYTES_MAX", 10)
    assert read(SlowPipe(b"abc\n" * 1000, 8)) == b"abc\n" * 1000


PACKERS = [gzip.compress, zstandard.ZstdCompressor(write_checksum=True).compress]


@pytest.mark.parametrize("size", [1, 1000])
@pytest.mark.parametrize("pack", [*PACKERS, bytes])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-be", "utf-16-le"])
def test_compression_and_encoding_are_detected_from_the_first_bytes(encoding, pack, size):
    text = '{"a":"\u00e9\U0001f600"}\n'
    raw = f"\ufeff{text}".encode(encoding)
    assert read(SlowPipe(pack(raw[:7]) + pack(raw[7:]), size)).removeprefix(BOM_UTF8) == text.encode()


@pytest.mark.parametrize("size", [1, 1000])
@pytest.mark.parametrize("encoding", ["utf-16-be", "utf-16-le", "utf-32"])
def test_another_encoding_must_be_named(encoding, size):
    text = '{"a":"\u00e9"}\n'
    with pytest.raises(InvalidRequest, match="--encoding"):
        read(SlowPipe(text.encode(encoding), size))
    if encoding != "utf-32":  # its mark begins with that of UTF-16
        assert b"".join(text_of(SlowPipe(text.encode(encoding), size), encoding)) == text.encode()


def test_a_named_encoding_is_that_of_python():
    assert b"".join(text_of(SlowPipe(b"\x80abc", 10), "latin-1")) == "\x80abc".encode()


@pytest.mark.parametrize("pack", PACKERS)
def test_damaged_compression_is_rejected(pack):
    packed = pack(b"a\nb\n")
    with pytest.raises(InvalidRequest, match="corrupt"):
        read(SlowPipe(packed[:-1] + bytes([packed[-1] ^ 1]), 100))
    for size in range(4, len(packed)):
        with pytest.raises(InvalidRequest, match="cut off"):
            read(SlowPipe(packed[:size], 100))


@pytest.mark.parametrize("pack", PACKERS)
def test_highly_compressed_input_is_expanded_in_bounded_blocks(pack):
    sizes = [len(block) for block in text_of(SlowPipe(pack(b"x" * (64 << 20)), 1 << 20))]
    assert sum(sizes) == 64 << 20
    assert max(sizes) <= 17 << 20


def test_the_skippable_frames_of_zstd_are_skipped():
    skippable = b"\x50\x2a\x4d\x18\x04\0\0\0size"
    assert read(SlowPipe(2 * (skippable + zstandard.compress(b"a\n")), 100)) == b"a\na\n"


@pytest.mark.parametrize("start", [b" ", b"\n", b'{"a":"', b'[{"a":[', b"{}"])
def test_endless_input_is_rejected(start):
    splitter = Splitter(100)
    list(splitter.feed(start))
    with pytest.raises(TooLarge):
        list(splitter.feed((start if len(start) == 1 else b" ") * 150))
