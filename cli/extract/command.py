"""The command `extract`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

import click

from allsource.cli.backup.archive import Archive
from allsource.cli.backup.command import microseconds_of, showing
from allsource.cli.backup.manifest import Manifest
from allsource.cli.backup.stores import Archived
from allsource.cli.extract.backed_up import BackedUpLog, Undo
from allsource.cli.extract.files import (
    TIME_KEY,
    ExtractedStream,
    Extraction,
    Files,
    new_files,
    with_original_time,
)
from allsource.cli.extract.live import LivePartition, check_quota, check_rights
from allsource.cli.extract.spool import Spool
from allsource.cli.extract.timers import returning_timers
from allsource.cli.loop import run_loop
from allsource.cli.options import PREFIX
from allsource.cli.output import note, say, to_type
from allsource.cli.targets import Target, target_options
from allsource.cli.transfer.destination import Destination
from allsource.cli.transfer.stream_state.deletions import copy_key
from allsource.cli.transfer.stream_state.erasures import Erasures
from allsource.cli.transfer.temporary import explaining_disk_errors
from allsource.client import Client, Event, InvalidRequest
from allsource.client.client import limits_of
from allsource.storage.concurrency.tasks import for_each
from allsource.storage.model.errors import Corrupt
from allsource.storage.model.events import NewEvent, new_event_id
from allsource.storage.model.packing import new_tuple
from allsource.storage.model.partition import check_beginning, check_stream_id, partition_of
from allsource.storage.model.printable import pluralize, printable
from allsource.storage.model.stream_names.snapshots import is_snapshot_stream
from allsource.storage.model.times import rfc3339


class _Request(NamedTuple):
    stream: str | None
    prefix: str | None
    since_us: int | None
    unverified: bool

    def selects(self, stream: str) -> bool:
        is_named = stream.startswith(self.prefix) if self.prefix else stream == self.stream
        return is_named and not is_snapshot_stream(stream)


@click.command()
@target_options
@click.argument("source", metavar="DEST")
@click.option("--out", "directory", type=click.Path(path_type=Path), required=True, help="A new directory.")
@click.option("--stream", help="One stream.")
@click.option("--prefix", type=PREFIX, help="All streams with this prefix. Needs --since.")
@click.option(
    "--since",
    "since_us",
    metavar="TIME",
    callback=microseconds_of,
    help="Undo all deletions since then, instead of the newest.",
)
@click.option(
    "--undelete-unverified", "unverified", is_flag=True, help="Accept events that an erasure may cover."
)
def extract(
    target: Target,
    directory: Path,
    source: str,
    stream: str | None,
    prefix: str | None,
    since_us: int | None,
    unverified: bool,
) -> int:
    """Copy deleted events from backups into files to import."""
    if (stream is None) == (prefix is None) or prefix == "":
        raise click.UsageError("specify either --stream, or a --prefix that is not empty")
    if stream is not None:
        check_stream_id(stream)
    elif prefix is not None:
        check_beginning(prefix, "--prefix")
        if since_us is None:
            raise click.UsageError(
                "--prefix needs --since with a time just before the mistake, so that earlier deletions stay"
            )
    request = _Request(stream, prefix, since_us, unverified)
    with showing("read", "positions") as line:
        extraction = _Extraction(Archive(source), request, line.passed)
        try:
            files = run_loop(extraction.run(target, directory))
        except InvalidRequest as error:  # caused by the backups or the cluster, not by the arguments
            raise click.ClickException(f"{error.message}. Nothing was changed [{error.code}]") from None
    _report(extraction, files, directory)
    return int(extraction.is_incomplete)


def _report(extraction: _Extraction, files: Files, directory: Path) -> None:
    for line in sorted(extraction.streams):
        say(printable(line))
    if extraction.undated:
        note(
            f"warning: the metadata of {pluralize(extraction.undated, 'event')} is too large or no JSON"
            f" object, and gets no {TIME_KEY}. events.jsonl has all times"
        )
    counts = f"{pluralize(files.event_count, 'event')} and {pluralize(files.timer_count, 'timer')}"
    say(f"Extracted {counts}. To bring them back, keep their writers stopped, and run:")
    say(f"  {to_type('undelete', directory)}")


def _manifests(archive: Archive) -> list[Manifest]:
    """The newest readable backup of each chain, newest first."""
    by_chain: dict[str, Manifest] = {}
    for backup_id in reversed(archive.complete()):
        try:
            manifest = archive.manifest(backup_id)
            by_chain.setdefault(manifest.chain, manifest)
        except (Corrupt, Archived) as error:
            note(f"warning: {error}; continuing without backup {backup_id}")
    return list(by_chain.values())


class _Extraction:
    """One run of the command. It handles one partition at a time."""

    def __init__(
        self, archive: Archive, request: _Request, progress: Callable[[int, float | None], None]
    ) -> None:
        self._archive, self._request, self._progress = archive, request, progress
        self._manifests: list[Manifest] = []
        self._seen = Extraction(("", ""))
        self.streams: list[str] = []
        """A line of the report for each extracted stream."""
        self.undated = 0
        self.is_incomplete = False

    async def run(self, target: Target, directory: Path) -> Files:
        """Write the files. Raises `InvalidRequest`, and then leaves none."""
        stream = self._request.stream
        async with target.connect() as client:
            view = await client.cluster()
            identity, count = (view["cluster_id"], view.get("founding_id", "")), len(view["partitions"])
            # These raise `AccessDenied`. The deletion records would only omit the unreadable streams.
            if stream:
                await Destination(client, count).head(stream)
            else:
                await client.list_streams(prefix=self._request.prefix or "", limit=1)
            # So does this. The import's check would take an unreadable erasure for none.
            erased_us = await Erasures(Destination(client, count)).last_by_label_us()
            self._seen = Extraction(identity, erased_us, self._request.unverified)
            manifests = await asyncio.to_thread(_manifests, self._archive)
            self._manifests = [each for each in manifests if each.is_of(*identity)]
            if not self._manifests:
                raise InvalidRequest(
                    f"{self._archive.destination} holds no readable backup of this cluster"
                )
            with new_files(directory, self._seen, count) as files, explaining_disk_errors():
                for partition in [partition_of(stream, count)] if stream else range(count):
                    with closing(Spool()) as spool:
                        await self._extract(client, partition, count, spool, files)
                if not self.streams:
                    raise InvalidRequest("found no events to bring back from a user's delete or truncate")
                check_quota(view, self._seen.streams)
        return files

    async def _extract(
        self, client: Client, partition: int, count: int, spool: Spool, files: Files
    ) -> None:
        request = self._request
        live = LivePartition(client, count, unverified=request.unverified)
        await live.load(partition)
        names = filter(request.selects, {*live.deletions.states, *live.deletions.emptied})
        states = {name: live.deletions.state_of(name) for name in sorted(names)}
        if not states:
            return
        self._seen.read_until |= live.deletions.read_until
        log = BackedUpLog(
            self._archive,
            self._manifests,
            partition,
            {name: live.deletions.erased_in(name) for name in states},
            spool,
            lambda positions: self._progress(positions, None if request.stream else partition / count),
        )
        undos = await log.find_deletions(states, request.since_us)
        for name, state in states.items():
            if not state.forever and log.loses_timers(name, undos.get(name), request.since_us):
                self._leave_out(name, "the timers of a deletion that removed no event")
        for name in [name for name in undos if states[name].forever]:
            self._leave_out(name, "all events, because it is deleted forever")
            del undos[name]
        await log.find_events(undos)

        async def complete(name: str) -> None:
            if not await self._complete(name, undos[name], live, spool, files):
                spool.drop(name)

        await for_each(undos, complete)
        bytes_max = (await limits_of(client)).event_bytes_max
        for event in spool.events():
            await live.check_event(event)
            files.add_event(self._dated(event, bytes_max))
            seen = self._seen.streams[event.stream]
            seen.events += 1
            seen.has_labels |= bool(event.labels)
            seen.first_copy_key = seen.first_copy_key or copy_key(event.stream, event.id)

    async def _complete(
        self, name: str, undo: Undo, live: LivePartition, spool: Spool, files: Files
    ) -> bool:
        """Add the events that the stream has now, and its timers. Returns False to leave it out."""
        # The timers are read first, so that one that fires meanwhile is not missed.
        page = await live.timers(name)
        pending = {timer.event.id: timer for timer in page.timers()}
        head, last = await live.cluster.head(name), spool.last_event(name)
        if head is None or last is None:
            self._leave_out(
                name, f"all events, because no backup in {self._archive.destination} holds them"
            )
            return False
        async for event in live.cluster.events(name, head.first_version, head.version):
            spool.add_events([last := event])
            pending.pop(event.id, None)
        if spool.has_undeleted_copy(name):
            self._leave_out(
                name,
                "all events, because an import has already brought some back. Repeat that import if it was"
                " interrupted, or pass a later --since",
            )
            return False
        for low, high in spool.missing(name, undo.versions.start, head.version):
            self._leave_out(name, f"versions {low}-{high}, which no readable backup holds")
        live.note_end(last, head.version)
        await live.check_event(last)  # reads the stream's marks, so the later checks need no round trip
        timers = await returning_timers(name, undo, live, page, pending.values(), head.version)
        for timer in timers.listed:  # the stream remembers that the timer with the old id has ended
            renewed = new_tuple(NewEvent, (new_event_id(), *timer.event[1:]))
            files.add_timer(timer._replace(event=renewed), is_uncertain=timer.name in timers.uncertain)
        self._seen.streams[name] = seen = ExtractedStream(
            head.version,
            bool(head.deleted_at),
            {timer.name: event_id for event_id, timer in pending.items()},
            timers.fired,
            last_copy_key=copy_key(name, last.id),
            has_labelled_timers=any(timer.labels for timer in timers.listed),
        )
        await check_rights(live.cluster, name, seen)
        deleted_at = rfc3339(undo.deletion.timestamp_us)
        self.streams.append(
            f"{name}: from version {undo.versions.start}, which was deleted at {deleted_at}"
        )
        return True

    def _dated(self, event: Event, bytes_max: int) -> Event:
        if len(event.data) + len(event.metadata) > bytes_max:
            raise InvalidRequest(
                f"version {event.version} of stream {event.stream!r} exceeds limits.event_bytes_max. Raise"
                " that limit"
            )
        dated = with_original_time(event, bytes_max)
        self.undated += dated is None
        return dated or event

    def _leave_out(self, stream: str, what: str) -> None:
        self.is_incomplete = True
        note(f"warning: stream {stream!r}: leaving out {what}")
