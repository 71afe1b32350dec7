"""`allsource import`: appends exported events to a running cluster.

The cluster records the progress in a mark named after the export's id. The mark moves to the end of a
section once all earlier events are stored. An import can therefore resume from any machine, and a
re-created cluster starts from the beginning.

Two files can have the same id but different content, if one was copied or truncated by a power cut and both
were continued. The mark therefore also stores a checksum of the section's last line.
"""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from hashlib import blake2b
from io import BufferedReader
from pathlib import Path
from typing import NamedTuple

import click

from allsource.cli.loop import run_loop
from allsource.cli.output import say
from allsource.cli.targets import Target, target_options
from allsource.cli.transfer.line_reader import LineReader, unpacked
from allsource.cli.transfer.lines import Header, Stored, event_in, header_in, section_end_in
from allsource.cli.transfer.progress import ProgressLine
from allsource.cli.transfer.storing import Storing
from allsource.client import Client, InvalidRequest, Mark, MarkRefused
from allsource.storage.model.partition import partition_of


@click.command("import")
@target_options
@click.argument("file", type=click.Path(exists=True, dir_okay=False, allow_dash=True, path_type=Path))
@click.option(
    "--behind",
    is_flag=True,
    help="If a stream already has other events, append the file's events after them.",
)
@click.option("--again", is_flag=True, help="Check every event, even in parts imported earlier.")
def load(target: Target, file: Path, behind: bool, again: bool) -> int:
    """Import events written by `allsource export`.

    `-` is standard input. Events keep their ids, types, data, metadata and order, and get new timestamps.
    They keep their versions if their stream was empty. The import is idempotent: if it was interrupted or
    the file has grown, run it again.

    The import stops at a stream that has other events than the file, unless you pass --behind. An export
    that was filtered by type or time is always appended after the existing events.
    """
    command = Import(behind=behind, again=again)
    with _opened(file) as opened:
        try:
            run_loop(command.run(target, opened))
        except InvalidRequest as error:  # caused by the file or the cluster, not by the arguments
            raise click.ClickException(error.message) from None
        finally:
            command.progress.end()
    say(command.summary())
    return 0


@contextmanager
def _opened(file: Path) -> Iterator[BufferedReader]:
    if str(file) != "-":
        with file.open("rb") as opened:
            yield opened
        return
    if sys.stdin is None or sys.stdin.isatty():
        raise click.UsageError("no input: pass a FILE, or pipe in an export")
    # Not `sys.stdin`: the reader thread may still be blocked on it when the process exits.
    yield open(0, "rb", closefd=False)  # noqa: SIM115


class Import:
    """One run of `import`."""

    def __init__(self, *, behind: bool, again: bool) -> None:
        self.progress = ProgressLine("imported")
        self._behind = behind
        self._again = again
        self._storing: Storing | None = None
        self._place: _ImportMark | None = None
        self._line = 0
        self._at = 0
        """Bytes of text that were read."""
        self._known: _Section | None = None
        """The last section that was imported earlier; None once the reader has passed it."""
        self._ended: _Section | None = None
        """The last section that was read."""
        self._skipped = 0
        """The number of events skipped because they were imported earlier."""

    def summary(self) -> str:
        """What was done."""
        stored = self._storing
        new, known = (stored.new, stored.known) if stored else (0, 0)
        words = [f"{new:,} events imported"]
        if self._skipped + known:
            words.append(f"{self._skipped + known:,} were there already")
        return ", ".join(words)

    async def run(self, target: Target, file: BufferedReader) -> None:
        readable, loop = asyncio.Event(), asyncio.get_running_loop()

        def notify() -> None:
            with suppress(RuntimeError):  # the loop has ended before the file
                loop.call_soon_threadsafe(readable.set)

        size = os.fstat(file.fileno()).st_size
        async with target.connect() as client:
            reader = LineReader(unpacked(file), notify)
            while (lines := reader.take()) is not None:
                if lines:
                    await self._take(client, lines)
                    self._report_progress(file, size)
                else:
                    await readable.wait()
                    readable.clear()
            if self._known is not None:
                raise _other_text()

    async def _take(self, client: Client, lines: list[bytes]) -> None:
        if self._storing is None:
            await self._begin(client, header_in(lines[0]))
        assert self._storing is not None
        events: list[Stored] = []
        before = self._ended
        try:
            self._read(lines, events)
        finally:  # still store the events before an invalid line
            await self._storing.store(events)
            if self._place is not None and self._ended is not None and self._ended is not before:
                await self._place.move(client, self._ended)

    async def _begin(self, client: Client, header: Header | None) -> None:
        partitions = len((await client.cluster())["partitions"])
        whole = header is not None and header.whole_streams
        self._storing = Storing(client, partitions, whole=whole, behind=self._behind)
        if header is not None:
            self._place = _ImportMark(header.export, partitions)
            self._known = await self._place.read(client, again=self._again)

    def _read(self, lines: list[bytes], events: list[Stored]) -> None:
        """Parse the lines that were not imported earlier into `events`."""
        for line in lines:
            self._line += 1
            self._at += len(line) + 1
            if self._known is not None:
                self._pass_over(line, self._known)
            elif section_end_in(line):
                self._ended = _Section.ending(self._at, line)
            elif line.strip() and not (self._line == 1 and header_in(line)):
                try:
                    events.append(event_in(line))
                except InvalidRequest as error:
                    raise InvalidRequest(f"line {self._line}: {error.message}") from None

    def _pass_over(self, line: bytes, known: _Section) -> None:
        if self._at < known.size:
            return
        mark = section_end_in(line)
        if mark is None or _Section.ending(self._at, line) != known:
            raise _other_text()
        self._skipped = mark.count
        self._known = None

    def _report_progress(self, file: BufferedReader, size: int) -> None:
        assert self._storing is not None
        done = self._storing.new + self._storing.known - self.progress.events
        self.progress.passed(done, os.lseek(file.fileno(), 0, os.SEEK_CUR) / size if size else None)


class _Section(NamedTuple):
    """The end of a section."""

    size: int
    """Its offset in the uncompressed text."""
    check: int
    """A checksum of its last line."""

    @classmethod
    def ending(cls, size: int, line: bytes) -> _Section:
        return cls(size, int.from_bytes(blake2b(line, digest_size=7).digest()))


class _ImportMark:
    """The mark that records an import's progress. Its generation, which only increases, holds the restart
    count in the high bits and the byte offset in the low bits. Its position holds the checksum."""

    def __init__(self, export: str, partitions: int) -> None:
        self._name = f"import:{export}"
        self._partition = partition_of(self._name, partitions)
        self._times = 0

    async def read(self, client: Client, *, again: bool) -> _Section | None:
        """The last imported section; None to start from the beginning."""
        found = await client.read_mark(self._partition, self._name)
        self._times, size = divmod(found.generation, _SIZES)
        if again:
            self._times += 1
        return _Section(size, found.position) if size and not again else None

    async def move(self, client: Client, section: _Section) -> None:
        generation = self._times * _SIZES + section.size
        with suppress(MarkRefused):  # another import is further ahead
            await client.move_marks(self._partition, [Mark(self._name, section.check, generation)])


_SIZES = 1 << 44


def _other_text() -> InvalidRequest:
    return InvalidRequest(
        "this file does not match what was already imported from the same export: it is an older copy, or"
        " it was continued separately. Pass --again to check every event and store the missing ones"
    )
