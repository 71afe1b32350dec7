"""A file or a pipe as lines: read ahead by a thread, and handed over by the handful.

What came while the last lines were being stored is the next handful: so a quick source is taken in large
portions, and a slow one (`allsource tail -f --json | allsource import -`) without delay.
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
"""Text that is read and not taken yet."""
LINE_BYTES_MAX = 512 << 20
"""An event may have 256 MiB, and be base64."""
_BLOCK = 1 << 20
_FRAME = b"\x28\xb5\x2f\xfd"


class Source(Protocol):
    """A file or what unpacks one."""

    def read1(self, size: int = -1, /) -> bytes: ...


class _AsItComes:
    """A pipe of which a read takes what is there, and does not wait for more."""

    def __init__(self, file: BufferedReader) -> None:
        self.read = file.read1


def unpacked(file: BufferedReader) -> Source:
    """The text of a file, which may be compressed with zstd: that is told by how it begins."""
    if not file.peek(len(_FRAME)).startswith(_FRAME):
        return file
    unpacker = zstandard.ZstdDecompressor()
    return cast(Source, unpacker.stream_reader(_AsItComes(file), read_across_frames=True, closefd=False))  # type: ignore[arg-type]


class LineReader:
    """Reads a source in a thread of its own, which ends with the source or with the process. `told` is
    called from that thread whenever there is something to take."""

    def __init__(self, source: Source, told: Callable[[], None]) -> None:
        self._source = source
        self._told = told
        self._blocks: deque[bytes] = deque()
        self._held = 0
        self._change = threading.Condition()
        self._error: Exception | None = None
        self._ended = False
        self._rest = b""
        threading.Thread(target=self._read, name="allsource-inflow", daemon=True).start()

    def take(self) -> list[bytes] | None:
        """The whole lines that have come; none: wait until there is something; None: there will be no more.
        What stands behind the last line break is a line too. Raises what went wrong."""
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
                    self._told()
                    while self._held > AHEAD_BYTES_MAX:
                        self._change.wait()
        except zstandard.ZstdError as error:
            self._error = InvalidRequest(f"the file is corrupt: {error}")
        except Exception as error:
            self._error = error
        with self._change:
            self._ended = True
            self._told()
