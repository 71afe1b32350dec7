"""Buffers the beginning of a pipe, so that `import` can read it twice like a file.

The first pass compares the rows with their streams (rule 140), and looks for lines that erase earlier
events. A pipe may never end, so the buffer is limited in time and size.

Text from a pipe may exist nowhere else, so the check rejects it only if the user must decide on a row.
After any other fault, the import still stores the lines before the faulty one.
"""

import asyncio
import math
import time
from collections.abc import Callable, Iterator
from contextlib import suppress

from allsource.cli.event_text.records import Record, Splitter
from allsource.cli.transfer.destination import Destination
from allsource.cli.transfer.importer.checking import InputCheck
from allsource.cli.transfer.inputs.source import ReadAhead
from allsource.client import InvalidRequest

PAUSE_S = 1.0
"""Buffering ends when the pipe is silent for this long."""
HOLD_S = 10.0
"""It also ends this long after the first text."""
HELD_BYTES_MAX = 128 << 20
_EXPORT = b'{"allsource_export"'


class HeldPipe:
    """Reads from `source`, whose thread sets `readable`. `splitter` makes a new splitter for its text."""

    def __init__(
        self, source: ReadAhead, readable: asyncio.Event, splitter: Callable[[], Splitter]
    ) -> None:
        self._source, self._readable, self._splitter = source, readable, splitter
        self.texts: list[bytes] = []
        """The buffered blocks."""
        self.has_ended = self._is_stopped = False

    def stop(self) -> None:
        """Let `fill` return with the text that has arrived."""
        self._is_stopped = True
        self._readable.set()

    async def fill(self, *, holds_rows: bool, holds_export: bool) -> None:
        """Buffer text until the pipe ends or pauses, or a limit is reached. `holds_rows` and `holds_export`
        say whether rows and exports need buffering. For an input that needs none, this returns after the
        first block."""
        deadline, size, needs_buffer = math.inf, 0, holds_rows
        with suppress(TimeoutError, InvalidRequest):  # the source raises its error again after the text
            while time.monotonic() < deadline and size < HELD_BYTES_MAX:
                self._readable.clear()
                if (text := self._source.take()) is None:
                    self.has_ended = True
                    return
                if text:
                    self.texts.append(text)
                    size += len(text)
                    deadline = min(deadline, time.monotonic() + HOLD_S)
                    needs_buffer = holds_export if text.startswith(_EXPORT) else needs_buffer
                if self._is_stopped or (text and not needs_buffer):
                    return
                if not text:
                    await asyncio.wait_for(self._readable.wait(), PAUSE_S if self.texts else None)

    async def check(self, check: InputCheck, destination: Destination) -> None:
        """Raise `InvalidRequest` if the user must decide on a held row."""
        with suppress(InvalidRequest):  # the import reports an invalid line when it gets there
            for batch in self.batches():
                check.add(batch)
                if check.stopped_at_export:  # that export is checked later, while it is put in order
                    break
                await asyncio.sleep(0)  # for signals and the client's connections
        await check.end(destination, is_whole=self.has_ended)

    def batches(self) -> Iterator[Iterator[Record]]:
        """The held records."""
        splitter = self._splitter()
        yield from map(splitter.feed, self.texts)
        yield splitter.feed(b"", last=self.has_ended)
