"""Reads the input of `import` as UTF-8 text, in blocks of bounded size.

Compression and encoding are recognized by the content, because standard input has no name. A background
thread reads ahead, so each batch holds the text that arrived while the previous one was being stored. A
fast source therefore gives large batches, and a slow one (`allsource tail -f --json | allsource import -`)
has no delay.
"""

from __future__ import annotations

import codecs
import threading
import zlib
from collections.abc import Callable, Iterator
from io import BufferedIOBase
from itertools import chain

import zstandard

from allsource.node.http.rawjson import encoding_of
from allsource.storage.model.errors import InvalidRequest

AHEAD_BYTES_MAX = 8 << 20
"""The limit for text that was read but not yet taken."""
_BLOCK = 1 << 20
_ZSTD_STEP = 512
"""The compressed bytes per decompression step, which expand to 16 MiB at most."""
_GZIP = b"\x1f\x8b"
_ZSTD = (b"\x28\xb5\x2f\xfd", b"\x50\x2a\x4d\x18")
"""A frame, or the skippable frame with which `pzstd` begins."""
_UNSUPPORTED = {b"BZh": "bzip2", b"\xfd7zX": "xz", b"PK\x03\x04": "zip", b"\x04\x22\x4d\x18": "lz4"}


def text_of(file: BufferedIOBase, encoding: str | None = None) -> Iterator[bytes]:
    """Yield the file's text. `encoding` applies unless the first bytes show a Unicode encoding. Raises
    `InvalidRequest` if the text is corrupt or its compression is cut off."""
    start, blocks = _peek(iter(lambda: file.read1(_BLOCK), b""))
    for magic, name in _UNSUPPORTED.items():
        if start.startswith(magic):
            raise InvalidRequest(
                f"the input is compressed with {name}, but only gzip and zstd are read: decompress it into"
                " a pipe to `allsource import -`" + (". Save a workbook as CSV" if name == "zip" else "")
            )
    if start.startswith(_GZIP):
        blocks = _from_gzip(blocks)
    elif start.startswith(_ZSTD):
        blocks = _from_zstd(blocks)
    start, blocks = _peek(blocks)
    if (detected := encoding_of(start)) != "utf-8" or encoding is None:
        encoding = detected
    yield from blocks if encoding.startswith("utf-8") else _in_utf8(blocks, encoding)


def _peek(blocks: Iterator[bytes]) -> tuple[bytes, Iterator[bytes]]:
    """The first four bytes, and an iterator that still yields all the data."""
    start = b""
    for block in blocks:
        start += block
        if len(start) >= 4:
            break
    return start[:4], chain([start], blocks)


def _from_gzip(blocks: Iterator[bytes]) -> Iterator[bytes]:
    member = None  # decompresses the current one of the file's concatenated gzip streams
    try:
        for block in blocks:
            rest = block
            while rest := rest if member else rest.lstrip(b"\0"):  # members may be padded with zeros
                member = member or zlib.decompressobj(wbits=zlib.MAX_WBITS | 16)  # 16 selects gzip
                yield member.decompress(rest, _BLOCK)
                rest = member.unconsumed_tail
                if member.eof:
                    rest, member = member.unused_data, None
    except zlib.error as error:
        raise InvalidRequest(f"the gzip data is corrupt: {error}") from None
    if member:
        raise InvalidRequest("the gzip data is cut off")


def _from_zstd(blocks: Iterator[bytes]) -> Iterator[bytes]:
    decompressor, frame = zstandard.ZstdDecompressor(), None
    try:
        for block in blocks:
            for at in range(0, len(block), _ZSTD_STEP):
                rest = block[at : at + _ZSTD_STEP]
                while rest:
                    frame = frame or decompressor.decompressobj()
                    yield frame.decompress(rest)
                    rest, frame = (frame.unused_data, None) if frame.eof else (b"", frame)
    except zstandard.ZstdError as error:
        raise InvalidRequest(f"the zstd data is corrupt: {error}") from None
    if frame:
        raise InvalidRequest("the zstd data is cut off")


def _in_utf8(blocks: Iterator[bytes], encoding: str) -> Iterator[bytes]:
    decoder = codecs.getincrementaldecoder(encoding)()
    try:
        for block in blocks:
            yield decoder.decode(block).encode()
        decoder.decode(b"", final=True)
    except UnicodeDecodeError as error:
        raise InvalidRequest(
            f"the input begins as {encoding.upper()}, but is cut off or continues in another encoding"
            f" ({error.reason}): save all of it as UTF-8"
        ) from None


class ReadAhead:
    """Reads blocks in a daemon thread, which calls `notify` whenever there is something to take."""

    def __init__(self, source: Iterator[bytes], notify: Callable[[], None]) -> None:
        self.first_text = b""
        """The beginning of the input, which is read again to suggest a field for `--id`."""
        self._source = source
        self._notify = notify
        self._blocks: list[bytes] = []
        self._held = 0
        self._change = threading.Condition()
        self._error: Exception | None = None
        self._ended = False
        threading.Thread(target=self._read, name="allsource-import", daemon=True).start()

    def take(self) -> bytes | None:
        """Return the text read so far: empty if there is none yet, None at the end. Raises the reading
        thread's error, after the text that preceded it."""
        with self._change:
            blocks, ended = self._blocks, self._ended
            self._blocks, self._held = [], 0
            self._change.notify()
        if blocks or not ended:
            text = b"".join(blocks)
            self.first_text = self.first_text or text[:_BLOCK]
            return text
        if self._error is not None:
            raise self._error
        return None

    def _read(self) -> None:
        try:
            for block in filter(None, self._source):
                with self._change:
                    self._blocks.append(block)
                    self._held += len(block)
                    self._notify()
                    while self._held > AHEAD_BYTES_MAX:
                        self._change.wait()
        except Exception as error:
            self._error = error
        with self._change:
            self._ended = True
            self._notify()
