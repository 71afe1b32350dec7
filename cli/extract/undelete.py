"""The command `undelete`, which imports the files of `extract` in three steps:

1. It deletes what the streams hold now, so that all events return in their order. That also cancels their
   timers, which therefore cannot fire between the imported events.
2. It appends the events, as `import --undelete` does.
3. It sets the timers, and tells the streams which ones had fired.

Each step can be repeated, and its end is recorded in the directory.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, NamedTuple

import click
import msgspec

from allsource.cli.by_namespace import namespace_of, namespace_option
from allsource.cli.event_text.records import Record
from allsource.cli.extract.changes import Changes, State
from allsource.cli.extract.files import (
    EVENTS,
    TIMERS,
    UNCERTAIN,
    ExtractedStream,
    Extraction,
    part_for,
    read_originals,
    read_timers,
)
from allsource.cli.extract.live import check_quota, check_rights
from allsource.cli.extract.report import Report
from allsource.cli.file_locks import locked_directory
from allsource.cli.loop import run_loop
from allsource.cli.options import LABEL
from allsource.cli.output import note, say
from allsource.cli.targets import Target, target_options
from allsource.cli.transfer.destination import CALL_S, Destination
from allsource.cli.transfer.importer.following_groups import (
    ALL_GROUPS,
    FollowingGroups,
    handle_again_option,
)
from allsource.cli.transfer.importer.importing import Import
from allsource.cli.transfer.progress import ProgressLine
from allsource.cli.transfer.stream_state.erasures import Erasures, LabelSets, NamedErasures
from allsource.cli.transfer.stream_state.timers import InputTimers
from allsource.client import InvalidRequest, PendingTimer, StreamDeleted, WrongExpectedVersion
from allsource.storage.concurrency.tasks import for_each
from allsource.storage.model.appends.append import AppendRequest
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.deletion.deletions import deletion
from allsource.storage.model.labels import labels_of
from allsource.storage.model.printable import pluralize
from allsource.storage.model.timers import FiredTimers

_ATTEMPTS = 5
"""How often a stream's deletion is tried. The other streams stay deleted until that has ended."""
_CHANGED = (
    "an append or an erasure followed `extract`. Stop its writers, take a backup, and extract it again"
)
_LABEL_ERASED = (
    "an erasure by label followed `extract`. Take a backup, and extract it again with --erased-label for"
    " each label that was erased since the deletion"
)
_TOO_BUSY = (
    "its timers fire faster than this command can follow. Take a backup, and extract it again later or"
    " closer to the cluster"
)
_UNNAMED_ERASURES = "any that followed the deletion, except those that you have named with --erased-label"
_OUT_OF_ORDER = (
    "events that were appended during the import precede older ones. Read it, and append corrections if the"
    " order matters"
)


def erased_label_option(since: str) -> Callable[[Any], Any]:
    """The option that names the erasures by label."""
    return click.option(
        "--erased-label",
        "label_sets",
        type=LABEL,
        multiple=True,
        callback=_label_sets,
        help=f"A label that was erased since {since}; repeat it to name all. Its events return erased.",
    )


def _label_sets(context: click.Context, option: click.Parameter, values: Sequence[str]) -> LabelSets:
    """Each value is a label, or a JSON array with the labels of one erasure."""
    found = []
    for value in values:
        labels = [value]
        if value.startswith("["):
            try:
                labels = msgspec.json.decode(value, type=list[str])
            except ValueError:
                labels = []
        if not labels:
            raise click.BadParameter(f'{value!r} must be a JSON array of labels, such as ["a:1", "b:2"]')
        found.append(frozenset(labels_of("--erased-label", labels)))
    return tuple(dict.fromkeys(found))


@click.command()
@target_options
@click.argument("directory", type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.option(
    "--undelete-unverified", "unverified", is_flag=True, help="Accept data that an erasure may cover."
)
@erased_label_option("the extraction")
@handle_again_option
@namespace_option("Only the streams of this namespace.")
def undelete(target: Target, directory: Path, namespace: str | None, **accepted: Any) -> int:
    """Import the events and timers that extract has written."""
    selected = None if namespace is None else namespace_of(target, namespace)
    try:
        with locked_directory(directory, f"another `undelete` is importing {directory}"):
            extraction = Extraction.load(directory)
            if selected and (part := part_for(directory, extraction, selected)) != directory:
                note(f"allsource: the files of the namespace {selected.name} are in {part}")
                directory, extraction = part, Extraction.load(part)
            timers = [
                each
                for each in read_timers(directory)
                if each[0].event.id not in extraction.finished_timers
            ]
            report = Report()
            try:
                if extraction.next_step == "none" and not timers:
                    note(f"allsource: an earlier run has finished with {directory}. Nothing was changed")
                else:
                    run_loop(_run(target, directory, extraction, timers, _Accepted(**accepted), report))
            finally:
                for name, reason in extraction.left_out.items():
                    report.warn(name, f"left as it is, because {reason}")
                for name in extraction.out_of_order:
                    report.warn(name, _OUT_OF_ORDER)
                report.show(directory)
    except InvalidRequest as error:  # caused by the files or the cluster, not by the arguments
        raise click.ClickException(f"{error.message} [{error.code}]") from None
    left_out = f", {len(extraction.left_out):,} left out" if extraction.left_out else ""
    say(f"{pluralize(len(extraction.streams), 'stream')} brought back{left_out}")
    return int(bool(extraction.left_out or extraction.out_of_order))


class _Accepted(NamedTuple):
    """The options with which the user accepts a risk."""

    unverified: bool
    label_sets: LabelSets
    handle_again: tuple[str, ...]


async def _run(
    target: Target,
    directory: Path,
    extraction: Extraction,
    timers: list[tuple[PendingTimer, Record]],
    accepted: _Accepted,
    report: Report,
) -> None:
    if (missing := extraction.timers - len(extraction.finished_timers) - len(timers)) > 0:
        note(
            f"warning: {TIMERS} lacks {pluralize(missing, 'extracted timer')}. To set one of {UNCERTAIN},"
            " add its line, and repeat this command"
        )
    async with target.connect() as client:
        view = await client.cluster()
        if extraction.identity != (view["cluster_id"], view["founding_id"]):
            raise InvalidRequest(f"{directory} is from another cluster, or from before a restore")
        size = sum([(directory / name).stat().st_size for name in (EVENTS, TIMERS)])
        check_quota(view, extraction.streams, 0 if extraction.runs else size)
        cluster = Destination(client, len(view["partitions"]))
        named = await _named_erasures(cluster, extraction, accepted.label_sets)
        if extraction.next_step == "delete":
            groups = FollowingGroups(cluster, accepted.handle_again)
            await groups.check(read_originals(directory, extraction))
        steps = _Steps(cluster, extraction, timers, accepted.unverified, named, report)
        extraction.runs += 1
        extraction.save(directory)  # a read-only directory must fail before the first deletion
        try:
            await steps.run(target, directory)
        except BaseException:
            note(f"allsource: the import is incomplete. Keep {directory}, and repeat this command")
            raise


async def _named_erasures(
    cluster: Destination, extraction: Extraction, label_sets: LabelSets
) -> NamedErasures:
    """The files account for the erasures before the extraction, and `label_sets` for those until now."""
    if not label_sets:
        return NamedErasures(until_us=extraction.label_erasure_us)
    erased_us = await Erasures(cluster).last_by_label_us()
    if not await Changes(cluster, extraction, extraction.label_erasure_us).erased_by_label(lambda _: True):
        # The option would also erase the events that were appended after an earlier erasure.
        raise InvalidRequest(
            "no erasure by label has followed the extraction, so leave out --erased-label. Only `extract`"
            " takes the labels of earlier erasures"
        )
    return NamedErasures(label_sets, erased_us)


def _has_labels(stream: ExtractedStream) -> bool:
    return stream.has_labels or stream.has_labelled_timers


class _Steps:
    """Changes the cluster, and notes the results in the extraction."""

    def __init__(
        self,
        cluster: Destination,
        extraction: Extraction,
        timers: list[tuple[PendingTimer, Record]],
        unverified: bool,
        named: NamedErasures,
        report: Report,
    ) -> None:
        self._cluster, self._extraction, self._unverified = cluster, extraction, unverified
        self._named, self._report = named, report
        self._changes = Changes(cluster, extraction, named.until_us)
        self._timers: defaultdict[str, dict[str, Record]] = defaultdict(dict)
        """The lines by stream and name, the earliest first, because overdue timers fire at once."""
        for timer, line in sorted(timers, key=lambda each: each[0].due_us):
            if named.covering(timer.labels):
                report.warn(timer.stream, "leaving out a timer with an erased label")
            else:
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
        erased = await self._changes.erased(_has_labels)
        by_label = await self._changes.erased_by_label(_has_labels)
        names, progress = list(streams), ProgressLine("prepared", "streams")

        async def delete(name: str) -> None:
            if reason := await self._delete(name, may_be_erased=name in erased and not self._unverified):
                is_by_label = reason == _CHANGED and name in by_label and not self._unverified
                self._extraction.leave_out(name, _LABEL_ERASED if is_by_label else reason)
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
                " with --erased-label for each label that was erased since the extraction"
            )
        skipped = await self._changes.truncated_copies(file) | dict.fromkeys(
            extraction.left_out, NUMBER_MAX
        )
        unverified = self._unverified or extraction.is_unverified
        command = Import(
            undelete=True,
            handle_again=(ALL_GROUPS,),  # they were checked before the first step
            unverified=unverified,
            named_erasures=self._named,
            originals_until={name: each.originals_until for name, each in extraction.streams.items()},
            skipped_below=skipped,
        )
        try:
            with closing(command), file.open("rb") as opened:
                await command.run(target, opened)
        finally:
            command.report.print_differences(self._report.results.append, _UNNAMED_ERASURES)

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
                    self._report.warn(stream, "timer {!r} is set already", name)
                else:
                    timers.add(line, 0)

        await for_each(streams - withheld, add)
        await timers.store(self._cluster.client)
        say(f"{pluralize(timers.set_count, 'timer')} set")
        for stream in withheld:
            self._report.warn(stream, "an erasure since the extraction may cover its timers")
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
