"""The export file format: sections of events, each ending in a line with the cursor to resume from.

A section is valid once its last line exists, and that line is written only after everything before it is
synced. After Ctrl-C or a power cut, the file is therefore intact up to its last cursor; the next export
truncates the rest and resumes there. In a `.zst` file each section is one frame, and zstd tools read the
frames as one text.
"""

import errno
import os
from collections.abc import Iterator
from functools import cached_property
from pathlib import Path
from typing import BinaryIO, NamedTuple, Protocol

import zstandard

from allsource.cli.transfer.export_format.lines import (
    Header,
    SectionEnd,
    header_in,
    other_bytes,
    section_end_in,
)
from allsource.storage.files.durable import fsync
from allsource.storage.model.errors import InvalidRequest

COMPRESSED = ".zst"
_COMPRESSION_SUFFIXES = frozenset(
    (".gz", ".bz2", ".xz", ".lzma", ".lz4", ".br", ".z", ".zip", ".7z", ".zstd", ".zst")
)
"""Suffixes that suggest compression, in lower case."""
_BLOCK = 1 << 20
_COMPRESSED_BLOCK = 1 << 14
"""The compressed bytes per decompression step. It is small, because 4 bytes can expand to 128 KiB."""
_LAST_LINE_MAX = 1 << 18
"""An upper bound for the length of a cursor line."""


class ExistingExport(NamedTuple):
    """The export that a file already contains."""

    header: Header
    last_line: SectionEnd
    """The last line of the last complete section."""
    size: int
    """The file offset at the end of the last complete section."""


class Sink(Protocol):
    """The destination of an export."""

    def write(self, lines: bytes) -> None:
        """Add lines to the section that is being written."""
        ...

    def end_section(self, section_end: SectionEnd) -> None:
        """End the section, which makes its lines valid."""
        ...

    def copy_section_end(self, line: bytes) -> None:
        """End the section with the line of another file. The caller syncs the file."""
        ...


class PlainSink:
    """Writes uncompressed lines to a file or a pipe."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file

    def write(self, lines: bytes) -> None:
        self._file.write(lines)

    def end_section(self, section_end: SectionEnd) -> None:
        sync(self._file)
        self._file.write(other_bytes(section_end))
        self._file.flush()

    def copy_section_end(self, line: bytes) -> None:
        self._file.write(line)


class PackedSink:
    """Writes zstd frames. Each has a checksum, which detects a torn write."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._compressor = zstandard.ZstdCompressor(level=3, write_checksum=True)
        self._frame = self._compressor.compressobj()

    def write(self, lines: bytes) -> None:
        self._file.write(self._frame.compress(lines))

    def end_section(self, section_end: SectionEnd) -> None:
        self.copy_section_end(other_bytes(section_end))
        sync(self._file)

    def copy_section_end(self, line: bytes) -> None:
        self._file.write(self._frame.compress(line) + self._frame.flush())
        self._frame = self._compressor.compressobj()


class ResumedSink:
    """Continues an export. What follows its last section is removed only when there is something to write,
    so a run that fails before that leaves the file as it was."""

    def __init__(self, path: Path, file: BinaryIO, size: int) -> None:
        self._path = path
        self._file = file
        self._size = size

    @cached_property
    def _sink(self) -> Sink:
        self._file.truncate(self._size)
        self._file.seek(self._size)
        return sink_for(self._path, self._file)

    def write(self, lines: bytes) -> None:
        self._sink.write(lines)

    def end_section(self, section_end: SectionEnd) -> None:
        self._sink.end_section(section_end)

    def copy_section_end(self, line: bytes) -> None:
        self._sink.copy_section_end(line)


def sync(file: BinaryIO) -> None:
    """Flush the file, and fsync it if it is on a disk."""
    file.flush()
    try:
        fsync(file.fileno())
    except OSError as error:
        # Other errors say that the file cannot be synced, like a pipe. They differ between platforms.
        if error.errno in (errno.EIO, errno.ENOSPC, errno.EDQUOT):
            raise


def is_misnamed(path: Path) -> bool:
    """Whether a file's name promises a compression that it would not get."""
    return path.suffix != COMPRESSED and path.suffix.lower() in _COMPRESSION_SUFFIXES


def sink_for(path: Path, file: BinaryIO) -> Sink:
    """The sink that matches the file's name."""
    return PackedSink(file) if path.suffix == COMPRESSED else PlainSink(file)


def what_is_in(path: Path, file: BinaryIO) -> ExistingExport | None:
    """Inspect an existing export; None if the file is empty. Raises `InvalidRequest` for other content."""
    size = file.seek(0, os.SEEK_END)
    if size == 0:
        return None
    file.seek(0)
    try:
        export = _inspect_zstd(file) if path.suffix == COMPRESSED else _inspect_plain(file, size)
    except zstandard.ZstdError:
        export = None
    if export is None:
        raise InvalidRequest(f"{path} is not an export; name another file")
    return export


def _inspect_plain(file: BinaryIO, size: int) -> ExistingExport | None:
    """Read the header, and search backward for the last complete cursor line."""
    header = header_in(file.readline(_LAST_LINE_MAX))
    if header is None:
        return None
    for at in _section_end_offsets(file, size):
        file.seek(at)
        line = file.readline(_LAST_LINE_MAX)
        section_end = section_end_in(line) if line.endswith(b"\n") else None
        if section_end is not None:
            return ExistingExport(header, section_end, at + len(line))
    return None


def _section_end_offsets(file: BinaryIO, size: int) -> Iterator[int]:
    """Yield the offsets of lines that look like section ends, last first. An event's data cannot match,
    because an event's line contains no line break."""
    begin = b'\n{"cursor"'
    end, overlap = size, b""
    while end > 0:
        start = max(0, end - _BLOCK)
        file.seek(start)
        block = file.read(end - start) + overlap
        at = len(block)
        while (at := block.rfind(begin, 0, at)) >= 0:
            yield start + at + 1
        # The overlap finds a match that spans two blocks.
        end, overlap = start, block[: len(begin) - 1]


def _inspect_zstd(file: BinaryIO) -> ExistingExport | None:
    """Read the header and the end of the last complete frame. This decompresses and so verifies all
    frames."""
    header: Header | None = None
    export: ExistingExport | None = None
    for first, last, end in _frames(file):
        header = header or header_in(first)
        section_end = section_end_in(last)
        if header is None or section_end is None:
            break
        export = ExistingExport(header, section_end, end)
    return export


def _frames(file: BinaryIO) -> Iterator[tuple[bytes, bytes, int]]:
    """Yield the first line, last line and end offset of each complete frame."""
    unpacker = zstandard.ZstdDecompressor()
    # `first` and `last` are the two ends of the text of this frame. `rest` has the compressed bytes that
    # were read beyond the end of the previous frame.
    frame, first, last, rest = unpacker.decompressobj(), b"", b"", b""
    end = 0
    while block := rest or file.read(_COMPRESSED_BLOCK):
        end += len(block)
        try:
            text = frame.decompress(block)
        except zstandard.ZstdError:  # torn or corrupt; the earlier frames are intact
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
