"""Reads a partition's deleted events from the backups.

Scavenging has removed other events and records from each chain, so all chains contribute. The first pass
reads only the files with deletion records. The second ends when it has found every wanted event.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from allsource.cli.backup.archive import Archive
from allsource.cli.backup.manifest import Manifest, Segment
from allsource.cli.backup.stores import Archived
from allsource.cli.extract.spool import Recorded, Spool
from allsource.cli.output import note
from allsource.cli.transfer.records import DeletionRecord
from allsource.storage.model.deletion.deletions import DeletionState, record_in
from allsource.storage.model.entry import Entry
from allsource.storage.model.errors import Corrupt, InvalidRequest
from allsource.storage.model.events import JSON, Event
from allsource.storage.model.partition import DELETIONS
from allsource.storage.model.recovery.before_deletion import is_by_user
from allsource.storage.model.timer_state.timer_records import StreamTimers, stream_mark, timers_in

_AFTER_BACKUPS = 1 << 62
"""Above every log index in a backup."""


@dataclass(slots=True)
class Undo:
    """What comes back of one stream."""

    deletion: Recorded
    versions: range
    """From the stream's first version before that deletion, to its last version that is deleted now."""
    timers: dict[Recorded, StreamTimers | None] = field(default_factory=dict)
    """The timer record before that deletion and each later one, oldest first. None if no backup has it."""


class BackedUpLog:
    """One partition in `manifests`, which are ordered newest first. `erased` has the erasures of each
    selected stream that the cluster knows. `progress` receives the number of positions in each file."""

    def __init__(
        self,
        archive: Archive,
        manifests: Sequence[Manifest],
        partition: int,
        erased: Mapping[str, DeletionState],
        spool: Spool,
        progress: Callable[[int], None],
    ) -> None:
        self._archive, self._spool, self._progress = archive, spool, progress
        self._erased = dict(erased)
        self._newest = manifests[0].logs[partition]
        # A forced recovery reuses versions, so a backup of an earlier history may have other events there.
        history = manifests[0].end(partition).history
        logs = [each.logs[partition] for each in manifests if each.end(partition).history == history]
        self._segments = list(dict.fromkeys(segment for log in logs for segment in log))

    async def _read(self, segment: Segment, *, is_required: bool = False) -> Iterator[Entry]:
        try:
            return await asyncio.to_thread(self._archive.entries, segment)
        except (Corrupt, Archived) as error:
            if is_required:
                raise InvalidRequest(f"{error}. Take a backup with --full, and try again") from None
            note(f"warning: {error}; continuing without that file")
            return iter(())

    async def find_deletions(
        self, states: Mapping[str, DeletionState], expiries: Iterable[DeletionRecord]
    ) -> None:
        """Add the records of the streams that now have these states to the spool. `expiries` are the
        cluster's records of retention, which continues after a backup. Raises `InvalidRequest`."""
        for segment in self._segments:
            if segment.has_deletion:
                for entry in await self._read(segment, is_required=segment in self._newest):
                    self._add_records(entry)
        unrecorded = {}
        for stream, state in states.items():
            backed_up = max((each.first_version for each in self._spool.records(stream)), default=1)
            # Only retention may have deleted more since the backup.
            if not (state.expired_from or state.first_version) <= backed_up <= state.first_version:
                raise InvalidRequest(
                    f"the backups lack the last deletion from stream {stream!r}. Take a backup first"
                )
            unrecorded[stream] = range(backed_up + 1, state.first_version + 1)
        for each in expiries:
            if (first := each.state.first_version) in unrecorded.get(each.stream, ()):
                record = Recorded(
                    each.version, _AFTER_BACKUPS, each.timestamp_us, first, by_user=False, timer_revision=0
                )
                self._spool.add_record(each.stream, record)

    def choose(self, stream: str, end: int, since_us: int | None, *, expired: bool) -> Undo | None:
        """What to undo in a stream that now begins at version `end`: a user's first deletion since that
        time, or without a time the newest. With `expired`, those of retention count too."""
        if undo := _choose(self._spool.records(stream), since_us, end, expired=expired):
            undo.timers = dict.fromkeys(
                each
                for each in self._spool.records(stream)
                if each.by_user and each.timer_revision and each.number >= undo.deletion.number
            )
        return undo

    def loses_timers(self, stream: str, undo: Undo | None, since_us: int | None) -> bool:
        """Whether a selected deletion has removed only timers. They do not return, because an erasure
        may leave no trace in a stream without events."""
        if since_us is None:
            since_us = undo.deletion.timestamp_us if undo else 0
        return any(
            each.timer_revision and each.timestamp_us >= since_us and not (undo and each in undo.timers)
            for each in self._spool.records(stream)
        )

    def _add_records(self, entry: Entry) -> None:
        for ordinal, append in enumerate(entry.appends if entry.needs_deletions else ()):
            if not (
                append.parts and append.parts[0].stream.startswith(DELETIONS) and append.parts[0].chunks
            ):
                continue
            command, state = record_in(entry.content(ordinal)[0][0])
            if (stream := command.stream) not in self._erased:
                continue
            erased = state.erased
            if command.operation == "erase" and state.first_version > 1:  # a state omits deleted versions
                erased += command.versions or ((1, state.first_version - 1),)
            self._erased[stream] = self._erased[stream].with_erased(erased)
            cancels_timers = append.timers and command.operation == "delete"
            record = Recorded(
                append.parts[0].first_version,
                entry.index,
                entry.timestamp_us,
                state.first_version,
                is_by_user(command, state),
                timers_in(append.timers[0].content).revision - 1 if cancels_timers else 0,
            )
            self._spool.add_record(stream, record)

    async def find_events(self, undos: Mapping[str, Undo]) -> None:
        """Add the deleted events to the spool, and the cancelled timers to `undos`."""
        wanted = sum(len(undo.versions) for undo in undos.values())
        with_timers = {stream_mark(name): undo for name, undo in undos.items() if undo.timers}
        for segment in self._segments:
            if not (wanted or with_timers):
                return
            positions = 0
            for entry in await self._read(segment):
                positions += entry.count
                if events := list(self._events_in(segment, entry, undos)):
                    wanted -= self._spool.add_events(events)
                if with_timers and entry.needs_deletions:  # set on every entry with a timer record
                    _take_timers(entry, with_timers)
            self._progress(positions)

    def _events_in(self, segment: Segment, entry: Entry, undos: Mapping[str, Undo]) -> Iterator[Event]:
        for located in entry.located_parts():
            if (undo := undos.get(located.part.stream)) is None:
                continue
            # Scavenging leaves blank events where a truncation ends inside a chunk.
            may_be_scavenged = entry.needs_deletions and segment.rewritten_as_of >= undo.deletion.log_index
            for event in entry.events_of(located):
                if event.version not in undo.versions:
                    continue
                if self._erased[event.stream].blanks(event.version, event.version):
                    yield event._replace(data=b"", metadata=b"", encoding=JSON)
                elif not (event.erased and may_be_scavenged):
                    yield event.with_labels(located.part.labels)


def _choose(records: Iterable[Recorded], since_us: int | None, end: int, *, expired: bool) -> Undo | None:
    chosen, first, was_user = None, 1, False
    for record in records:
        if record.first_version > first:
            was_user = record.by_user
            if (was_user or expired) and record.timestamp_us >= (since_us or 0):
                chosen = Undo(record, range(first, end))
                if since_us is not None:
                    break
            first = record.first_version
        elif record.by_user and not was_user:  # retention had left nothing to delete
            chosen = None
    return chosen


def _take_timers(entry: Entry, by_mark: dict[str, Undo]) -> None:
    """Add the entry's timer records to the items, and remove complete ones. An earlier revision is no
    substitute, because its timers may have been cancelled or erased."""
    for append in entry.appends:
        for mark, content in append.timers:
            if mark in by_mark:
                timers, cancelled = timers_in(content), by_mark[mark].timers
                for deletion in cancelled:
                    if timers.revision == deletion.timer_revision:
                        cancelled[deletion] = timers
                if None not in cancelled.values():
                    del by_mark[mark]
