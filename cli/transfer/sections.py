"""An export's file: sections, each ended by a line with the cursor that goes on behind it.

A section counts when its last line is there, and that is written after everything before it was synced. So
a file whose export was interrupted, by Ctrl-C or by a power cut, is whole up to its last cursor: what
stands behind it is cut off, and the export goes on from there. In a `.zst` file each section is a frame of
its own, which any zstd reads as one text.
"""

from __future__ import annotations

import io
import os
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO, NamedTuple, Protocol

import zstandard

from allsource.cli.transfer.lines import Header, SectionEnd, header_in, mark_in, other_bytes
from allsource.storage.files.durable import fsync
from allsource.storage.model.errors import InvalidRequest

COMPRESSED = ".zst"
_OTHERS = frozenset((".gz", ".bz2", ".xz", ".lzma", ".lz4", ".br", ".z", ".zip", ".7z", ".zstd", ".zst"))
"""What other programs would take for compressed, in whatever letters it is written."""
_BLOCK = 1 << 20
_PACKED_BLOCK = 1 << 14
"""Packed bytes that are unpacked in one step: as little as 4 may become 128 KiB."""
_LAST_LINE_MAX = 1 << 16
"""A cursor's line is shorter."""


class Found(NamedTuple):
    """What a file holds already."""

    header: Header
    mark: SectionEnd
    size: int
    """Bytes of the file up to the end of its last whole section."""


class Sink(Protocol):
    """Where an export goes."""

    def write(self, lines: bytes) -> None:
        """Add lines to the section that is being written."""
        ...

    def end_section(self, mark: SectionEnd) -> None:
        """End it: from now on the lines before count."""
        ...


class PlainSink:
    """Lines as they are, into a file or a pipe."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file

    def write(self, lines: bytes) -> None:
        self._file.write(lines)

    def end_section(self, mark: SectionEnd) -> None:
        sync(self._file)
        self._file.write(other_bytes(mark))
        self._file.flush()


class PackedSink:
    """The same with zstd. A frame has a checksum, so that a torn one is known."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._compressor = zstandard.ZstdCompressor(level=3, write_checksum=True)
        self._frame = self._compressor.compressobj()

    def write(self, lines: bytes) -> None:
        self._file.write(self._frame.compress(lines))

    def end_section(self, mark: SectionEnd) -> None:
        self._file.write(self._frame.compress(other_bytes(mark)) + self._frame.flush())
        sync(self._file)
        self._frame = self._compressor.compressobj()


def sync(file: BinaryIO) -> None:
    """Have what was written on the disk, if the file is on one."""
    file.flush()
    try:
        fsync(file.fileno())
    except (OSError, io.UnsupportedOperation):  # a pipe has nothing to sync
        return


def is_misnamed(path: Path) -> bool:
    """Whether a file's name promises a compression that it would not get."""
    return path.suffix != COMPRESSED and path.suffix.lower() in _OTHERS


def sink_for(path: Path, file: BinaryIO) -> Sink:
    """What writes sections into a file of this name."""
    return PackedSink(file) if path.suffix == COMPRESSED else PlainSink(file)


def what_is_in(path: Path, file: BinaryIO) -> Found | None:
    """What an open file holds of an export; None if it is empty. Raises `InvalidRequest` if it holds
    anything else."""
    size = file.seek(0, os.SEEK_END)
    if size == 0:
        return None
    file.seek(0)
    try:
        found = _packed(file) if path.suffix == COMPRESSED else _plain(file, size)
    except zstandard.ZstdError:
        found = None
    if found is None:
        raise InvalidRequest(f"{path} is not an export; name another file")
    return found


def _plain(file: BinaryIO, size: int) -> Found | None:
    """The header, and the last whole line with a cursor, which is looked for from the end."""
    header = header_in(file.readline(_LAST_LINE_MAX))
    if header is None:
        return None
    for at in _starts_of_marks(file, size):
        file.seek(at)
        line = file.readline(_LAST_LINE_MAX)
        mark = mark_in(line) if line.endswith(b"\n") else None
        if mark is not None:
            return Found(header, mark, at + len(line))
    return None


def _starts_of_marks(file: BinaryIO, size: int) -> Iterator[int]:
    """Where lines begin that look like marks, the last one first. An event's line holds no line break,
    whatever its data is."""
    begin = b'\n{"cursor"'
    end, behind = size, b""
    while end > 0:
        start = max(0, end - _BLOCK)
        file.seek(start)
        block = file.read(end - start) + behind
        at = len(block)
        while (at := block.rfind(begin, 0, at)) >= 0:
            yield start + at + 1
        end, behind = start, block[: len(begin) - 1]


def _packed(file: BinaryIO) -> Found | None:
    """The header, and the mark at the end of the last whole frame. That is found by unpacking all of them,
    which also proves them."""
    header: Header | None = None
    found: Found | None = None
    for first, last, end in _frames(file):
        header = header or header_in(first)
        mark = mark_in(last)
        if header is None or mark is None:
            break
        found = Found(header, mark, end)
    return found


def _frames(file: BinaryIO) -> Iterator[tuple[bytes, bytes, int]]:
    """Of each whole frame the first line, the last line, and where it ends in the file."""
    unpacker = zstandard.ZstdDecompressor()
    frame, first, last, rest = unpacker.decompressobj(), b"", b"", b""
    end = 0
    while block := rest or file.read(_PACKED_BLOCK):
        end += len(block)
        try:
            text = frame.decompress(block)
        except zstandard.ZstdError:  # torn, or damaged: whole up to here
            return
        if len(first) < _LAST_LINE_MAX:
            first += text[:_LAST_LINE_MAX]
        last = (last + text)[-_LAST_LINE_MAX:]
        rest = b""
        if frame.eof:
            rest = frame.unused_data
            end -= len(rest)
            yield first.partition(b"\n")[0], last.rstrip(b"\n").rpartition(b"\n")[2], end
            frame, first, last = unpacker.decompressobj(), b"", b""
