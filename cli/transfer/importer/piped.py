"""Holds the beginning of a pipe in memory, so that `import` can check its derived ids and see its erasures.

A pipe may never end, so the wait is bounded. Its text may exist nowhere else, so only an event that would
be stored twice rejects it: any other fault stops the import at its line, as if nothing had been held.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from contextlib import suppress
from itertools import chain, islice

from allsource.cli.event_text.records import Record, Splitter
from allsource.cli.transfer.destination import Destination
from allsource.cli.transfer.importer.checking import InputCheck
from allsource.cli.transfer.inputs.source import ReadAhead
from allsource.client import InvalidRequest

PAUSE_S = 1.0
HOLD_S = 10.0
HELD_BYTES_MAX = 128 << 20
_EXPORT = b'{"allsource_export"'


class HeldPipe:
    """Reads from `source`, whose thread sets `readable`. `bytes_max` is the limit of one record."""

    def __init__(self, source: ReadAhead, readable: asyncio.Event, bytes_max: int) -> None:
        self._source, self._readable, self._bytes_max = source, readable, bytes_max
        self.texts: list[bytes] = []
        """What is held."""
        self.has_ended = self._is_stopped = False

    def stop(self) -> None:
        """Let `fill` return with the text that has arrived."""
        self._is_stopped = True
        self._readable.set()

    async def fill(self, *, holds_rows: bool, holds_export: bool) -> None:
        """Hold the text until the pipe ends or pauses, or a limit is reached. Input of a kind that is not
        to be held ends the wait at once."""
        ends, size, holds = 0.0, 0, holds_rows
        with suppress(TimeoutError, InvalidRequest):  # the source raises its error again after the text
            while not ends or (time.monotonic() < ends and size < HELD_BYTES_MAX):
                self._readable.clear()
                if (text := self._source.take()) is None:
                    self.has_ended = True
                    return
                if text:
                    self.texts.append(text)
                    ends, size = ends or time.monotonic() + HOLD_S, size + len(text)
                    holds = holds_export if text.startswith(_EXPORT) else holds
                if self._is_stopped or (text and not holds):
                    return
                if not text:
                    await asyncio.wait_for(self._readable.wait(), PAUSE_S if ends else None)

    async def check(self, check: InputCheck, destination: Destination) -> list[str]:
        """Raise `InvalidRequest` if the cluster has a held event under another id. Returns warnings."""
        with suppress(InvalidRequest):
            for batch in self.batches():
                check.add(batch)
                if check.is_done:
                    break
                await asyncio.sleep(0)  # for signals and the client's connections
        return await check.end(
            destination,
            lambda: [islice(chain.from_iterable(self.batches()), check.records)],
            is_whole=self.has_ended,
        )

    def batches(self) -> Iterator[Iterator[Record]]:
        """The held records."""
        splitter = Splitter(self._bytes_max)
        yield from map(splitter.feed, self.texts)
        yield splitter.feed(b"", last=self.has_ended)
