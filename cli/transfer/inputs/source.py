"""Reads the input of `import` as UTF-8 text, in blocks of bounded size.

Compression is recognized by the content, because standard input has no name. A background thread reads
ahead, so each batch holds the text that arrived while the previous one was being stored. A fast source
therefore gives large batches, and a slow one (`allsource tail -f --json | allsource import -`) no delay.
"""

import codecs
import gzip
import threading
import zlib
from collections.abc import Buffer, Callable, Iterator
from io import BufferedIOBase, BufferedReader, BytesIO, RawIOBase
from itertools import chain

import webencodings
import zstandard

from allsource.storage.model.errors import InvalidRequest

AHEAD_BYTES_MAX = 8 << 20
"""The limit for text that was read but not yet taken."""
_BLOCK = 1 << 20
_FIELD_BYTES_MAX = 16
_ZSTD_STEP = 512
"""So many bytes expand to at most 16 MiB."""
NOT_UTF8 = (
    "the input is not UTF-8 text. Name its encoding, such as --encoding windows-1252 or utf-16-le. Save a"
    " workbook as CSV and UTF-32 as UTF-8, and decompress anything but gzip and zstd"
)


class _Arrived(BufferedIOBase):
    """A file for a decompressor, which would otherwise wait until a pipe has filled its buffer."""

    def __init__(self, file: BufferedReader) -> None:
        self._file = file

    def read(self, size: int | None = -1, /) -> bytes:
        """What has arrived, except that a short field, such as gzip's magic number, is read whole."""
        return self._file.read1(size) if size and size > _FIELD_BYTES_MAX else self._file.read(size)


class _Zstd(RawIOBase):
    """The content of zstd frames. Python may be built without `compression.zstd`, and the reader of
    `zstandard` takes a frame that is cut off for complete."""

    def __init__(self, file: BufferedIOBase) -> None:
        self._file = file
        self._unpacker = zstandard.ZstdDecompressor()
        self._frame: zstandard.ZstdDecompressionObj | None = None
        self._after_frame = b""
        self._content = BytesIO()

    @classmethod
    def open(cls, file: BufferedIOBase) -> BufferedIOBase:
        return BufferedReader(cls(file))

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Buffer, /) -> int:
        while not (size := self._content.readinto(buffer)):
            if not (packed := self._after_frame or self._file.read(_ZSTD_STEP)):
                if self._frame:
                    raise EOFError("it ends inside a frame")
                break
            frame = self._frame or self._unpacker.decompressobj()
            self._content = BytesIO(frame.decompress(packed))
            self._frame, self._after_frame = (None, frame.unused_data) if frame.eof else (frame, b"")
        return size


_OPENERS: dict[bytes, Callable[[BufferedIOBase], BufferedIOBase]] = {
    b"\x1f\x8b": gzip.open,
    b"\x28\xb5\x2f\xfd": _Zstd.open,
    b"\x50\x2a\x4d\x18": _Zstd.open,  # the skippable frame with which `pzstd` begins
}


def text_of(file: BufferedReader, encoding: str | None = None) -> Iterator[bytes]:
    """Yield the file's text in UTF-8. `encoding` applies unless the text has a byte order mark. Raises
    `InvalidRequest`. Text that needs no conversion is left to its parser to validate, which is faster."""
    magic, codec = file.peek(4), codecs.lookup(encoding or "utf-8")
    openers = (opener for start, opener in _OPENERS.items() if magic.startswith(start))
    plain = next((opener(_Arrived(file)) for opener in openers), file)
    named = webencodings.Encoding(codec.name, codec)  # not by its label: the web's latin-1 is windows-1252
    try:
        start, rest = plain.read(4), iter(lambda: plain.read1(_BLOCK), b"")
        text, found = webencodings.decode(start, named)
        if "\0" in text:  # UTF-32, UTF-16 without its mark, or no text at all
            raise InvalidRequest(NOT_UTF8)
        blocks = chain([start + next(rest, b"")], rest)
        if found.name == "utf-8":
            yield from blocks
        else:
            yield from map(str.encode, webencodings.iter_decode(blocks, named, "strict")[0])
    except UnicodeError as error:
        raise InvalidRequest(f"the input is cut off, or needs another --encoding: {error}") from None
    except (EOFError, gzip.BadGzipFile, zlib.error, zstandard.ZstdError) as error:
        raise InvalidRequest(f"the compressed input is cut off or corrupt: {error}") from None


class ReadAhead:
    """Reads blocks in a daemon thread, which calls `notify` whenever there is something to take."""

    def __init__(self, source: Iterator[bytes], notify: Callable[[], None]) -> None:
        self.first_text = b""
        """The beginning of the input, which is read again to list its fields."""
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
