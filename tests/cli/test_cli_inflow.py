"""Streaming lines from a file or a pipe."""

from __future__ import annotations

import io
import threading

import pytest
import zstandard

from allsource.cli.transfer import line_reader as inflow
from allsource.cli.transfer.line_reader import LineReader, Source, unpacked
from allsource.client import InvalidRequest

OUTAGE_REPORT_S = 60.0


def lines_of(source: Source) -> list[bytes]:
    news = threading.Event()
    flow = LineReader(source, news.set)
    found: list[bytes] = []
    while (lines := flow.take()) is not None:
        found += lines
        if not lines:
            assert news.wait(OUTAGE_REPORT_S)
            news.clear()
    return found


class SlowPipe:
    """A pipe that returns a few bytes at a time."""

    def __init__(self, text: bytes, size: int) -> None:
        self._file = io.BytesIO(text)
        self._size = size

    def read1(self, size: int = -1, /) -> bytes:
        return self._file.read(self._size)


@pytest.mark.parametrize("size", [1, 2, 3, 100])
@pytest.mark.parametrize("text", [b"", b"a", b"a\n", b"a\nbc\n\nd", b"\n\n"])
def test_lines_are_complete_however_the_input_is_split(text: bytes, size: int) -> None:
    assert b"\n".join([*lines_of(SlowPipe(text, size)), b""]).removesuffix(b"\n") == text.removesuffix(
        b"\n"
    )


def test_read_ahead_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inflow, "AHEAD_BYTES_MAX", 10)
    assert lines_of(SlowPipe(b"abc\n" * 1000, 8)) == [b"abc"] * 1000


def test_compression_is_detected_from_the_first_bytes() -> None:
    packer = zstandard.ZstdCompressor(write_checksum=True)
    packed = packer.compress(b"a\nb\n") + packer.compress(b"c\n")
    for text in (packed, b"a\nb\nc\n"):
        assert lines_of(unpacked(io.BufferedReader(io.BytesIO(text)))) == [b"a", b"b", b"c"]
    broken = packed[:-1] + bytes([packed[-1] ^ 1])
    with pytest.raises(InvalidRequest, match="corrupt"):
        lines_of(unpacked(io.BufferedReader(io.BytesIO(broken))))


def test_an_endless_line_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inflow, "LINE_BYTES_MAX", 100)
    with pytest.raises(InvalidRequest, match="not an export"):
        lines_of(SlowPipe(b"x" * 1000, 50))
