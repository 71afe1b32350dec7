"""Reads the input of `import` once before the first write. `InputCheck` validates the records, and
`LaterLines` finds the lines that erase earlier events."""

import asyncio
from collections.abc import Callable, Iterable, Iterator, Set
from contextlib import suppress
from dataclasses import replace
from io import BufferedReader

from allsource.cli.event_text.records import Place, Record
from allsource.cli.transfer.destination import destination_of
from allsource.cli.transfer.importer.checked_rows import CheckedRows
from allsource.cli.transfer.importer.checking import InputCheck, Newest, newest_of
from allsource.cli.transfer.importer.options import Options
from allsource.cli.transfer.importer.piped import HeldPipe
from allsource.cli.transfer.importer.report import warn
from allsource.cli.transfer.importer.stored_rows import StoredRows
from allsource.cli.transfer.importer.verdict import NeedsName
from allsource.cli.transfer.inputs.events import EventReader
from allsource.cli.transfer.inputs.reading import Reading
from allsource.cli.transfer.progress import ProgressLine
from allsource.cli.transfer.stream_state.later_lines import LaterLines
from allsource.client import Client, InvalidRequest
from allsource.client.client import limits_of

Batches = Callable[[], Iterable[Iterable[Record]]]
"""Reads the input from its beginning, as batches of records."""


class FirstPass:
    """Call `check_input` or `check_pipe`, which fill in the public attributes. The pass parses with readers
    of its own, because a reader has state. `reader` is the one that the import then uses for storing."""

    def __init__(self, options: Options, reading: Reading, reader: EventReader, later: LaterLines) -> None:
        self.rows = CheckedRows(keep_times=options.keep_times)
        self.was_empty = False
        """Whether the cluster has never had an event."""
        self.stored = StoredRows(options, reading.id_field, reading.header_lines, reading.input_name)
        self.has_unchecked_rows = False
        """Whether a pipe may bring rows that `stored` must still compare."""
        self.unindexed: Set[Place] = frozenset()
        """The lines whose ids must not be indexed, because other events have the same ids."""
        self._options, self._reading, self._reader = options, reading, reader
        self._later = later
        self._check: InputCheck | None = None
        self._skipped_text: list[str] = []
        """The warnings about text that the check has ignored, such as titles above a CSV header."""

    def close(self) -> None:
        self.rows.discard()
        if self._check is not None:
            self._check.close()

    async def can_sort(self, client: Client) -> bool:
        """Whether to recommend `--sort` for times that are out of order."""
        if self._check is not None:
            return self._check.can_sort
        return not any((await newest_of(await destination_of(client))).times_us)

    async def check_input(self, client: Client, batches: Batches, share: Callable[[int], float]) -> int:
        """Check the whole input without storing it. `share` converts a number of records to a fraction of
        the input. Returns about how many events it has; 0 if that is unknown."""
        try:
            return await self._check_input(client, batches, share)
        except NeedsName as needed:
            self._reading = reading = replace(self._reading, input_name=needed.name)
        self.close()
        self._reader.input_name = reading.input_name
        self.rows = CheckedRows(keep_times=self._options.keep_times)
        self.stored = StoredRows(self._options, reading.id_field, reading.header_lines, reading.input_name)
        return await self._check_input(client, batches, share)

    async def _check_input(self, client: Client, batches: Batches, share: Callable[[int], float]) -> int:
        destination, warnings = await destination_of(client), list[str]()
        newest, options = await newest_of(destination), self._options
        self.was_empty, self.stored.is_cluster_used = newest.is_unused, not newest.is_unused
        reader = self._reading.reader(
            warnings.append,
            keep_times=options.keep_times or options.sort,
            new_times=options.has_chosen_times,
            unordered=options.unordered,
        )
        reader.beginning = self._reader.beginning  # the first rows, whose fields an error lists
        self._check = check = InputCheck(
            reader,
            newest if self._options.keep_times else newest._replace(times_us=[]),
            (await limits_of(client)).event_bytes_max,
            self.stored,
            partitions=destination.partitions,
            is_partial=self._options.partial,
            rows=self.rows,
        )
        await self._check_all(check, batches, share)
        check.check_version_field()
        if not check.stopped_at_export:
            self.stored.own_name = reader.own_name()
        await check.end(destination)
        self.unindexed = check.unindexed
        # Cached rows are not parsed again, so this pass supplies the count of repeats and the warnings.
        if self.rows.is_available:
            self._reader.repeated = reader.repeated
            for warning in dict.fromkeys(self._skipped_text + warnings):
                warn(warning)
        if not check.stopped_at_export:
            return check.events
        # Causal order reads the whole export before storing it, and so needs no look ahead.
        return 0 if self._options.orders_causally else await self._look_ahead(batches())

    async def check_pipe(self, client: Client, held: HeldPipe) -> None:
        """Buffer the beginning of a pipe in `held`, and compare it with the cluster."""
        destination = await destination_of(client)
        self.stored.is_cluster_used = is_used = not (await newest_of(destination)).is_unused
        self.has_unchecked_rows = True
        # An empty cluster has no rows to compare, and causal order sees an export's erasures in time.
        if self._options.orders_causally and not is_used:
            return
        check = InputCheck(
            self._reading.reader(
                new_times=self._options.has_chosen_times, unordered=self._options.unordered
            ),
            Newest(times_us=[], is_unused=False),
            (await limits_of(client)).event_bytes_max,
            self.stored,
            partitions=destination.partitions,
            is_partial=True,
        )
        await held.fill(holds_rows=is_used, holds_export=not self._options.orders_causally)
        if is_used:
            await held.check(check, destination)
        await self._look_ahead(held.batches())

    async def _check_all(self, check: InputCheck, batches: Batches, share: Callable[[int], float]) -> None:
        progress = ProgressLine("checked", "records")
        try:
            for batch in batches():
                progress.passed(check.add(self._later.noting(batch)), share(check.records))
                if check.stopped_at_export:
                    break
                await asyncio.sleep(0)  # for signals and the client's connections
        except InvalidRequest:
            if not check.records:  # the skipped text may explain why the first record fails
                for warning in dict.fromkeys(self._skipped_text):
                    warn(warning)
            raise
        finally:
            progress.end()

    async def _look_ahead(self, batches: Iterable[Iterable[Record]]) -> int:
        """Read ahead only for `LaterLines`. Returns the number of records."""
        count = 0
        with suppress(InvalidRequest):  # the import stops when it reaches that line
            for batch in batches:
                count += sum(1 for _ in self._later.noting(batch))
                await asyncio.sleep(0)  # for signals and the client's connections
        return count

    def file_batches(self, file: BufferedReader, start: int, bytes_max: int) -> Iterator[Iterable[Record]]:
        """Read the file's records from the offset `start`."""
        file.seek(start)
        splitter = self._reading.splitter(bytes_max, self._skipped_text.append)
        texts = self._reading.texts(file, bytes_max, self._skipped_text.append)
        try:
            yield from map(splitter.feed, filter(None, texts))
        except InvalidRequest as error:
            raise InvalidRequest(f"line {splitter.line}: {error.message}") from None
        yield splitter.feed(b"", last=True)
