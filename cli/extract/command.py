"""The command `extract`."""

import asyncio
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

import click

from allsource.cli.backup.archive import Archive
from allsource.cli.backup.command import microseconds_of, showing
from allsource.cli.backup.manifest import Manifest
from allsource.cli.backup.stores import Archived
from allsource.cli.by_namespace import check_within, namespace_of, namespace_option, warn_of_left_out
from allsource.cli.extract.backed_up import BackedUpLog, Undo
from allsource.cli.extract.files import (
    TIME_KEY,
    ExtractedStream,
    Extraction,
    Files,
    new_files,
    with_original_time,
)
from allsource.cli.extract.live import LivePartition, check_quota, check_rights, policies_since
from allsource.cli.extract.report import Report
from allsource.cli.extract.spool import Spool
from allsource.cli.extract.timers import returning_timers
from allsource.cli.extract.undelete import erased_label_option
from allsource.cli.loop import run_loop
from allsource.cli.options import PREFIX
from allsource.cli.output import note, say, to_type
from allsource.cli.output_disk import OutputDisk
from allsource.cli.targets import Target, target_options
from allsource.cli.transfer.destination import Destination
from allsource.cli.transfer.records import read_all_records
from allsource.cli.transfer.stream_state.deletions import copy_key
from allsource.cli.transfer.stream_state.erasures import NONE_NAMED, Erasures, LabelSets, NamedErasures
from allsource.cli.transfer.temporary import explaining_disk_errors
from allsource.client import Client, Event, InvalidRequest
from allsource.client.client import limits_of
from allsource.storage.concurrency.tasks import for_each
from allsource.storage.model.deletion.deletions import DeletionState
from allsource.storage.model.deletion.retention import Policies, policy_for
from allsource.storage.model.errors import Corrupt
from allsource.storage.model.events import JSON, NewEvent, new_event_id
from allsource.storage.model.packing import new_tuple
from allsource.storage.model.partition import check_beginning, check_stream_id, partition_of
from allsource.storage.model.printable import pluralize
from allsource.storage.model.stream_names.namespaces import Namespace
from allsource.storage.model.stream_names.snapshots import is_snapshot_stream
from allsource.storage.model.times import rfc3339

_ONLY_BY_USERS = (
    " from a user's delete or truncate. For those that a retention policy has deleted, pass --expired and"
    " --since"
)


class _Request(NamedTuple):
    stream: str | None
    prefix: str | None
    namespace: Namespace | None
    since_us: int | None
    expired: bool
    unverified: bool
    label_sets: LabelSets

    def check(self) -> None:
        given = [each for each in (self.stream, self.prefix) if each is not None]
        if len(given) > 1 or not (given or self.namespace):
            raise click.UsageError("specify either --stream or --prefix, or --namespace")
        if self.stream is not None:
            check_stream_id(self.stream)
        elif self.prefix is not None:
            check_beginning(self.prefix, "--prefix")
        check_within(self.namespace, self.prefix if self.stream is None else self.stream)
        if self.since_us is None and (self.prefixes or self.expired):
            option = "--prefix" if self.prefix else "--namespace" if self.prefixes else "--expired"
            raise click.UsageError(
                f"{option} needs --since with a time just before the mistake, so that earlier deletions"
                " stay"
            )

    @property
    def prefixes(self) -> tuple[str, ...]:
        """Empty for one stream."""
        if self.prefix is not None:
            return (self.prefix,)
        return self.namespace.stream_prefixes if self.namespace and self.stream is None else ()

    def selects(self, stream: str) -> bool:
        return (stream == self.stream or stream.startswith(self.prefixes)) and not is_snapshot_stream(
            stream
        )

    async def deleted_streams(self, client: Client, prefixes: tuple[str, ...]) -> set[str]:
        """The streams with these prefixes that may have lost events which it would bring back."""
        await _check_readable(client, prefixes)
        return {
            each.stream
            for each in await read_all_records(client, prefixes)
            if each.timestamp_us >= (self.since_us or 0) and each.state.first_version > 1
        }


async def _check_readable(client: Client, prefixes: tuple[str, ...]) -> None:
    for prefix in prefixes:
        await client.list_streams(prefix=prefix, limit=1, complete=True)


@click.command()
@target_options
@click.argument("source", metavar="DEST")
@click.option("--out", "directory", type=click.Path(path_type=Path), required=True, help="A new directory.")
@click.option("--stream", help="One stream.")
@click.option("--prefix", type=PREFIX, help="All streams with this prefix. Needs --since.")
@namespace_option("All streams of this namespace. Needs --since.")
@click.option(
    "--since",
    "since_us",
    metavar="TIME",
    callback=microseconds_of,
    help="Undo each delete and truncate since then, instead of the newest.",
)
@click.option(
    "--expired", is_flag=True, help="Also undo what retention policies have deleted. Needs --since."
)
@erased_label_option("the deletion")
@click.option(
    "--undelete-unverified", "unverified", is_flag=True, help="Accept events that an erasure may cover."
)
def extract(target: Target, directory: Path, source: str, namespace: str | None, **options: Any) -> int:
    """Copy deleted events from backups into files to import."""
    request = _Request(**options, namespace=None if namespace is None else namespace_of(target, namespace))
    request.check()
    with showing("read", "positions") as line:
        extraction = _Extraction(Archive(source), request, line.passed)
        try:
            files = run_loop(extraction.run(target, directory))
        except InvalidRequest as error:  # caused by the backups or the cluster, not by the arguments
            line.end()
            extraction.report.results.clear()
            extraction.report.show(None)
            raise click.ClickException(f"{error.message}. Nothing was changed [{error.code}]") from None
    _report(extraction, files, directory)
    return int(extraction.is_incomplete)


def _report(extraction: _Extraction, files: Files, directory: Path) -> None:
    extraction.report.show(directory)
    for labels, count in extraction.erased.items():
        named = " and ".join(map(repr, sorted(labels)))
        if count:
            say(f"{pluralize(count, 'event')} with {named} will return erased")
        else:
            note(f"warning: no deleted event has {named}. If that is misspelled, extract again")
    if extraction.undated:
        note(
            f"warning: the metadata of {pluralize(extraction.undated, 'event')} is too large or no JSON"
            f" object, and gets no {TIME_KEY}. events.jsonl has all times"
        )
    counts = f"{pluralize(files.event_count, 'event')} and {pluralize(files.timer_count, 'timer')}"
    streams = pluralize(len(extraction.report.results), "stream")
    say(f"Extracted {counts} of {streams}. To bring them back, keep their writers stopped, and run:")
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
        self._named = NONE_NAMED
        self._policies: list[Policies] = []
        """The retention policies at `--since`, and after each later change."""
        self.report = Report()
        """Has one result for each extracted stream."""
        self.erased = Counter(dict.fromkeys(request.label_sets, 0))
        """How many events each named erasure covers."""
        self.undated = 0
        self.is_incomplete = False

    async def run(self, target: Target, directory: Path) -> Files:
        """Write the files. Raises `InvalidRequest`, and then leaves none."""
        stream = self._request.stream
        async with target.connect() as client:
            view = await client.cluster()
            identity, count = (view["cluster_id"], view["founding_id"]), len(view["partitions"])
            # These raise `AccessDenied`. The deletion records would only omit the unreadable streams.
            if stream:
                await Destination(client, count).head(stream)
            else:
                await _check_readable(client, self._request.prefixes)
                await warn_of_left_out(client, self._request.prefixes, self._request.deleted_streams)
            # So does this. The import's check would take an unreadable erasure for none.
            erasures, names = (
                Erasures(Destination(client, count)),
                [stream] if stream else self._request.prefixes,
            )
            erased_us = max([await erasures.last_by_label_us(name) for name in names])
            self._seen = Extraction(identity, erased_us, self._request.unverified)
            if self._request.label_sets:
                self._named = NamedErasures(self._request.label_sets, erased_us)
            if self._request.since_us is not None:
                self._policies = await policies_since(client, self._request.since_us)
            manifests = await asyncio.to_thread(_manifests, self._archive)
            self._manifests = [each for each in manifests if each.is_of(*identity)]
            if not self._manifests:
                raise InvalidRequest(
                    f"{self._archive.destination} holds no readable backup of this cluster"
                )
            disk = OutputDisk.of(directory, target, view)
            with (
                disk.explained("Nothing was changed"),
                new_files(directory, self._seen, count, disk.check) as files,
                explaining_disk_errors(),
            ):
                for partition in [partition_of(stream, count)] if stream else range(count):
                    with closing(Spool()) as spool:
                        await self._extract(client, partition, count, spool, files)
                if not self._seen.streams:
                    raise InvalidRequest(
                        f"found no events to bring back{'' if self._request.expired else _ONLY_BY_USERS}"
                    )
                check_quota(view, self._seen.streams)
        return files

    async def _extract(
        self, client: Client, partition: int, count: int, spool: Spool, files: Files
    ) -> None:
        request = self._request
        live = LivePartition(client, count, self._named, unverified=request.unverified)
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
        expiries = []
        if request.since_us is not None and any(each.by_retention for each in states.values()):
            expiries = await live.expiries(partition, request.since_us)
        await log.find_deletions(states, expiries)
        undos = self._choose(log, states)
        await log.find_events(undos)

        async def complete(name: str) -> None:
            if not await self._complete(name, undos[name], live, spool, files):
                spool.drop(name)

        await for_each(undos, complete)
        bytes_max = (await limits_of(client)).event_bytes_max
        for stored in spool.events():
            # An erasure has found the events that are not deleted, unless they were appended after it.
            event = (
                self._after_erasures(stored) if stored.version in undos[stored.stream].versions else stored
            )
            await live.check_event(event)
            files.add_event(self._dated(event, bytes_max))
            seen = self._seen.streams[event.stream]
            seen.events += 1
            seen.has_labels |= bool(event.labels)
            seen.first_copy_key = seen.first_copy_key or copy_key(event.stream, event.id)

    def _choose(self, log: BackedUpLog, states: Mapping[str, DeletionState]) -> dict[str, Undo]:
        """What returns of each stream. Warns of the rest."""
        undos, since_us = {}, self._request.since_us
        for name, state in states.items():
            undo = log.choose(name, state.first_version, since_us, expired=self._request.expired)
            if state.forever:
                if undo:
                    self._leave_out(name, "all events, because it is deleted forever")
                continue
            if log.loses_timers(name, undo, since_us):
                self._leave_out(name, "the timers of a deletion that removed no event")
            if since_us is not None and (
                whole := log.choose(name, state.first_version, since_us, expired=True)
            ):
                end = undo.versions.start if undo else state.first_version
                self._warn_of_retention(name, range(whole.versions.start, end))
            if undo:
                undos[name] = undo
        return undos

    def _warn_of_retention(self, name: str, left_out: range) -> None:
        policies = [policy_for(each, name) for each in self._policies]
        if left_out:
            # An unchanged policy deletes events all the time, so it does not fail the undo of a mistake.
            self.is_incomplete |= len(set(policies)) > 1
            self.report.warn(
                name,
                "leaving out versions {}-{}, which retention has deleted. To include them, extract with"
                " --expired instead",
                left_out[0],
                left_out[-1],
            )
        elif self._request.expired and (policy := policies[-1]):
            self.report.warn(
                name,
                "the retention policy for {!r} also applies to the events that return. If it is wrong,"
                " change it before `undelete`",
                policy.prefix,
            )

    def _after_erasures(self, event: Event) -> Event:
        """The event, without its data, metadata and labels if a named erasure covers it."""
        if not (covering := self._named.covering(event.labels)):
            return event
        self.erased.update(covering)
        return event._replace(data=b"", metadata=b"", encoding=JSON)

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
                name, "all events, because no backup in {} holds them", self._archive.destination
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
        originals_until = head.version if spool.has_only_originals(name) else 0
        for low, high in spool.missing(name, undo.versions.start, head.version):
            self._leave_out(name, "versions {}-{}, which no readable backup holds", low, high)
            if live.deletions.erased_in(name).blanks(low, high):
                originals_until = 0
        live.note_end(last, head.version, originals_until)
        await live.check_event(last)  # reads the stream's marks, so the later checks need no round trip
        timers = await returning_timers(name, undo, live, page, pending.values(), head.version, self.report)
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
            originals_until=originals_until,
        )
        await check_rights(live.cluster, name, seen)
        how = "was deleted at" if undo.deletion.by_user else "retention had deleted by"
        self.report.results.append(
            f"{name}: from version {undo.versions.start}, which {how} {rfc3339(undo.deletion.timestamp_us)}"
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

    def _leave_out(self, stream: str, template: str, *values: object) -> None:
        self.is_incomplete = True
        self.report.warn(stream, f"leaving out {template}", *values)
