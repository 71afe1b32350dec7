"""Reads lines from a file or a pipe in a background thread and returns them in batches.

Each batch holds the lines that arrived while the previous one was being stored. A fast source therefore
gives large batches, and a slow one (`allsource tail -f --json | allsource import -`) has no delay.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from io import BufferedReader
from typing import Protocol, cast

import zstandard

from allsource.storage.model.errors import InvalidRequest

AHEAD_BYTES_MAX = 8 << 20
"""The limit for text that was read but not yet taken."""
LINE_BYTES_MAX = 512 << 20
"""Fits an event of 256 MiB encoded as base64."""
_BLOCK = 1 << 20
_FRAME = b"\x28\xb5\x2f\xfd"


class Source(Protocol):
    """A file or a decompressing reader."""

    def read1(self, size: int = -1, /) -> bytes: ...


class _PartialReads:
    """Adapts a pipe so that `read` returns the available bytes without waiting for more."""

    def __init__(self, file: BufferedReader) -> None:
        self.read = file.read1


def unpacked(file: BufferedReader) -> Source:
    """Return the file's text, decompressed if it starts with zstd's magic number."""
    if not file.peek(len(_FRAME)).startswith(_FRAME):
        return file
    unpacker = zstandard.ZstdDecompressor()
    return cast(Source, unpacker.stream_reader(_PartialReads(file), read_across_frames=True, closefd=False))  # type: ignore[arg-type]


class LineReader:
    """Reads a source in a daemon thread, which calls `notify` whenever there is something to take."""

    def __init__(self, source: Source, notify: Callable[[], None]) -> None:
        self._source = source
        self._notify = notify
        self._blocks: deque[bytes] = deque()
        self._held = 0
        self._change = threading.Condition()
        self._error: Exception | None = None
        self._ended = False
        self._rest = b""
        threading.Thread(target=self._read, name="allsource-inflow", daemon=True).start()

    def take(self) -> list[bytes] | None:
        """Return the complete lines read so far: an empty list if there are none yet, None at the end. Text
        after the last line break counts as a line. Raises the reading thread's error."""
        with self._change:
            blocks, ended, error = list(self._blocks), self._ended, self._error
            self._blocks.clear()
            self._held = 0
            self._change.notify()
        lines = b"".join([self._rest, *blocks]).split(b"\n")
        self._rest = lines.pop()
        if len(self._rest) > LINE_BYTES_MAX:
            raise InvalidRequest(
                f"a line is longer than {LINE_BYTES_MAX} bytes: the input is not an export"
            )
        if lines or not ended:
            return lines
        if error is not None:
            raise error
        rest, self._rest = self._rest, b""
        return [rest] if rest else None

    def _read(self) -> None:
        try:
            while block := self._source.read1(_BLOCK):
                with self._change:
                    self._blocks.append(block)
                    self._held += len(block)
                    self._notify()
                    while self._held > AHEAD_BYTES_MAX:
                        self._change.wait()
        except zstandard.ZstdError as error:
            self._error = InvalidRequest(f"the file is corrupt: {error}")
        except Exception as error:
            self._error = error
        with self._change:
            self._ended = True
            self._notify()
