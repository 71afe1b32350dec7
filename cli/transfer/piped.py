"""Holds the beginning of a pipe in a temporary file, so that `import` can check its derived ids.

A pipe may never end, so the wait is bounded. Its text may exist nowhere else, so only an event that would
be stored twice rejects it: any other fault stops the import at its line, as if nothing had been held.
"""

from __future__ import annotations

import asyncio
import tempfile
import time
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice

from allsource.cli.records import Record, Splitter
from allsource.cli.transfer.checking import InputCheck
from allsource.cli.transfer.destination import Destination
from allsource.cli.transfer.source import ReadAhead
from allsource.client import InvalidRequest

PAUSE_S = 1.0
HOLD_S = 10.0
HELD_BYTES_MAX = 1 << 30
_BLOCK_BYTES = 1 << 20
_EXPORT = b'{"allsource_export"'


class HeldPipe:
    """Reads from `source`, whose thread sets `readable`. `bytes_max` is the limit of one record."""

    def __init__(self, source: ReadAhead, readable: asyncio.Event, bytes_max: int) -> None:
        self._source, self._readable, self._bytes_max = source, readable, bytes_max
        self._file = tempfile.TemporaryFile()  # noqa: SIM115
        self._has_ended = False

    def close(self) -> None:
        self._file.close()

    async def fill(self) -> None:
        """Hold the text until the pipe ends or pauses, or a limit is reached. An export needs no check."""
        ends = 0.0
        with suppress(TimeoutError, InvalidRequest):  # the source raises its error again after the text
            while not ends or (time.monotonic() < ends and self._file.tell() < HELD_BYTES_MAX):
                self._readable.clear()
                if (text := self._source.take()) is None:
                    self._has_ended = True
                    return
                if not text:
                    await asyncio.wait_for(self._readable.wait(), PAUSE_S if ends else None)
                    continue
                self._file.write(text)
                if text.startswith(_EXPORT):
                    return
                ends = ends or time.monotonic() + HOLD_S

    def texts(self) -> Iterator[bytes]:
        """What is held."""
        self._file.seek(0)
        return iter(lambda: self._file.read(_BLOCK_BYTES), b"")

    async def check(self, check: InputCheck, destination: Destination) -> None:
        """Raise `InvalidRequest` if the cluster has a held event under another id."""
        with suppress(InvalidRequest):
            for batch in self._batches():
                check.add(batch)
                if check.is_done:
                    break
                await asyncio.sleep(0)  # for signals and the client's connections
        readable = islice((record for batch in self._batches() for record in batch), check.records)
        await check.end(destination, [readable])

    def _batches(self) -> Iterator[Iterator[Record]]:
        splitter = Splitter(self._bytes_max)
        yield from map(splitter.feed, self.texts())
        yield splitter.feed(b"", last=self._has_ended)
