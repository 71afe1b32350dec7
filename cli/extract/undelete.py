"""The command `undelete`, which imports the files of `extract` in three steps:

1. It deletes what the streams hold now, so that all events return in their order. That also cancels their
   timers, which therefore cannot fire between the imported events.
2. It appends the events, as `import --undelete` does.
3. It sets the timers, and tells the streams which ones had fired.

Each step can be repeated, and its end is recorded in the directory.
"""

from __future__ import annotations

from collections import defaultdict
from contextlib import closing, suppress
from pathlib import Path

import click

from allsource.cli.event_text.records import Record
from allsource.cli.extract.changes import Changes, State
from allsource.cli.extract.files import EVENTS, TIMERS, UNCERTAIN, Extraction, read_timers
from allsource.cli.extract.live import check_quota, check_rights
from allsource.cli.file_locks import locked_directory
from allsource.cli.loop import run_loop
from allsource.cli.output import note, say
from allsource.cli.targets import Target, target_options
from allsource.cli.transfer.destination import CALL_S, Destination
from allsource.cli.transfer.importer.importing import Import
from allsource.cli.transfer.progress import ProgressLine
from allsource.cli.transfer.stream_state.timers import InputTimers
from allsource.client import InvalidRequest, PendingTimer, StreamDeleted, WrongExpectedVersion
from allsource.storage.concurrency.tasks import for_each
from allsource.storage.model.appends.append import AppendRequest
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.deletion.deletions import deletion
from allsource.storage.model.printable import pluralize
from allsource.storage.model.timers import FiredTimers

_ATTEMPTS = 5
"""How often a stream's deletion is tried. The other streams stay deleted until that has ended."""
_CHANGED = (
    "an append or an erasure followed `extract`. Stop its writers, take a backup, and extract it again"
)
_TOO_BUSY = (
    "its timers fire faster than this command can follow. Take a backup, and extract it again later or"
    " closer to the cluster"
)
_OUT_OF_ORDER = (
    "events that were appended during the import precede older ones. Read it, and append corrections if the"
    " order matters"
)


@click.command()
@target_options
@click.argument("directory", type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.option(
    "--undelete-unverified", "unverified", is_flag=True, help="Accept data that an erasure may cover."
)
def undelete(target: Target, directory: Path, unverified: bool) -> int:
    """Import the events and timers that extract has written."""
    try:
        with locked_directory(directory, f"another `undelete` is importing {directory}"):
            extraction = Extraction.load(directory)
            timers = [
                each
                for each in read_timers(directory)
                if each[0].event.id not in extraction.finished_timers
            ]
            if extraction.next_step == "none" and not timers:
                note(f"allsource: {directory} was imported earlier. Nothing was changed")
            else:
                run_loop(_run(target, directory, extraction, timers, unverified))
    except InvalidRequest as error:  # caused by the files or the cluster, not by the arguments
        raise click.ClickException(f"{error.message} [{error.code}]") from None
    for name, reason in sorted(extraction.left_out.items()):
        note(f"warning: stream {name!r}: left as it is, because {reason}")
    for name in sorted(extraction.out_of_order):
        note(f"warning: stream {name!r}: {_OUT_OF_ORDER}")
    left_out = f", {len(extraction.left_out):,} left out" if extraction.left_out else ""
    say(f"{pluralize(len(extraction.streams), 'stream')} brought back{left_out}")
    return int(bool(extraction.left_out or extraction.out_of_order))


async def _run(
    target: Target,
    directory: Path,
    extraction: Extraction,
    timers: list[tuple[PendingTimer, Record]],
    unverified: bool,
) -> None:
    if (missing := extraction.timers - len(extraction.finished_timers) - len(timers)) > 0:
        note(
            f"warning: {TIMERS} lacks {pluralize(missing, 'extracted timer')}. To set one of {UNCERTAIN},"
            " add its line, and repeat this command"
        )
    async with target.connect() as client:
        view = await client.cluster()
        if extraction.identity != (view["cluster_id"], view.get("founding_id", "")):
            raise InvalidRequest(f"{directory} is from another cluster, or from before a restore")
        check_quota(view, extraction.streams)
        steps = _Steps(Destination(client, len(view["partitions"])), extraction, timers, unverified)
        extraction.runs += 1
        extraction.save(directory)  # a read-only directory must fail before the first deletion
        try:
            await steps.run(target, directory)
        except BaseException:
            note(f"allsource: the import is incomplete. Keep {directory}, and repeat this command")
            raise


class _Steps:
    """Changes the cluster, and notes the results in the extraction."""

    def __init__(
        self,
        cluster: Destination,
        extraction: Extraction,
        timers: list[tuple[PendingTimer, Record]],
        unverified: bool,
    ) -> None:
        self._cluster, self._extraction, self._unverified = cluster, extraction, unverified
        self._changes = Changes(cluster, extraction)
        self._timers: defaultdict[str, dict[str, Record]] = defaultdict(dict)
        """The lines by stream and name, the earliest first, because overdue timers fire at once."""
        for timer, line in sorted(timers, key=lambda each: each[0].due_us):
            self._timers[timer.stream][timer.name] = line
        self._timer_ids = {timer.event.id for timer, _ in timers}

    async def run(self, target: Target, directory: Path) -> None:
        """Take the steps that remain."""
        extraction = self._extraction
        if extraction.next_step == "delete":
            await self.delete_streams()
            extraction.next_step = "events"
            extraction.save(directory)
        if extraction.next_step == "events":
            await self.import_events(target, directory / EVENTS)
            extraction.next_step = "timers"
            extraction.save(directory)
        try:
            await self.set_timers()
            extraction.next_step = "none"
            extraction.finished_timers |= self._timer_ids
        finally:
            extraction.save(directory)

    async def delete_streams(self) -> None:
        """Delete each stream whose content the files have, and leave the others out."""
        streams = self._extraction.streams
        await for_each(streams, lambda name: check_rights(self._cluster, name, streams[name]))
        erased = await self._changes.erased(lambda each: each.has_labels or each.has_labelled_timers)
        names, progress = list(streams), ProgressLine("prepared", "streams")

        async def delete(name: str) -> None:
            if reason := await self._delete(name, may_be_erased=name in erased and not self._unverified):
                self._extraction.leave_out(name, reason)
            progress.passed(1, progress.events / len(names))

        try:
            await for_each(names, delete)
        finally:
            progress.end()

    async def _delete(self, name: str, *, may_be_erased: bool) -> str | None:
        """Returns the reason if the stream must stay as it is."""
        stream = self._extraction.streams[name]
        for _ in range(_ATTEMPTS):
            if (found := await self._changes.state(name, self._timers.get(name, ()))) is None:
                return "it is deleted forever"
            state, head = found
            if state is State.DELETED:
                stream.version = head.first_version - 1
                return None
            if state is State.IMPORTED:
                return "another import has brought events back. Repeat that one if it was interrupted"
            if state is State.CHANGED or may_be_erased:
                return _CHANGED
            with suppress(WrongExpectedVersion):  # a timer may just have fired
                if stream.has_content:
                    await self._cluster.remove(deletion(name, False, "any"), head, 0)
                stream.version = head.version
                return None
        return _TOO_BUSY

    async def import_events(self, target: Target, file: Path) -> None:
        extraction = self._extraction
        if not self._unverified and await self._changes.erased_by_label(lambda each: each.has_labels):
            raise InvalidRequest(
                "an erasure by label has missed the events that are not imported yet. Repeat this command"
                " with --undelete-unverified, and then the erasure"
            )
        skipped = await self._changes.truncated_copies(file) | dict.fromkeys(
            extraction.left_out, NUMBER_MAX
        )
        unverified = self._unverified or extraction.is_unverified
        command = Import(undelete=True, unverified=unverified, skipped_below=skipped)
        try:
            with closing(command), file.open("rb") as opened:
                await command.run(target, opened)
        finally:
            command.report.print_differences()

        async def examine(name: str) -> None:
            if (head := await self._cluster.head(name)) is None:
                extraction.leave_out(name, "it is deleted forever")
            elif await self._changes.is_out_of_order(name, head):
                extraction.out_of_order.add(name)

        await for_each(list(extraction.streams), examine)

    async def set_timers(self) -> None:
        """Set the timers. Then raises `InvalidRequest` if an erasure may cover some, which are not set."""
        extraction = self._extraction
        streams = self._timers.keys() & extraction.streams.keys()
        erased = await self._changes.erased(lambda each: each.has_labelled_timers)
        withheld = (erased & streams) - (extraction.doubted if self._unverified else set())
        if extraction.next_step == "timers":
            await for_each(extraction.streams, self._remember_fired)
        timers = InputTimers(None, partial=True)

        async def add(stream: str) -> None:
            pending = await self._cluster.timers(stream)
            for name, line in self._timers[stream].items():
                if name in pending:
                    note(f"stream {stream!r}: timer {name!r} is set already")
                else:
                    timers.add(line, 0)

        await for_each(streams - withheld, add)
        await timers.store(self._cluster.client)
        say(f"{pluralize(timers.set_count, 'timer')} set")
        for stream in sorted(withheld):
            note(f"warning: stream {stream!r}: an erasure since the extraction may cover its timers")
        if withheld:
            extraction.doubted |= withheld
            raise InvalidRequest(
                f"the timers of {pluralize(len(withheld), 'stream')} were not set. Remove the erased ones"
                f" from {TIMERS}, and repeat this command with --undelete-unverified"
            )

    async def _remember_fired(self, name: str) -> None:
        """Make a late cancellation raise `TimerFired` again."""
        if keys := self._extraction.streams[name].fired_timers:
            fired = FiredTimers(name, keys=keys, former_keys=(), number=0, ended=(), earlier=b"")
            cluster, request = self._cluster, AppendRequest((), fired_timers=fired)
            with suppress(StreamDeleted):
                await cluster.retrying(cluster.client._append_reserved, request, CALL_S)
