"""What a restore to an earlier point does about the deletions that came after it.

Such a deletion concerns the restored log in two ways. It must stay in effect, unless the operator asks to
undo it. And scavenging may have removed its events before the backup copied them, so that the log lacks
events and also the record that explains why. In both cases the restore appends deletion records. Readers,
subscribers and scavenging then treat the missing events like any other deleted ones.

Scavenging may also have removed a stream's last versions before the point without a trace. The stream then
continues at the last version that it can have had, so that no version from before the point is reused.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from allsource.storage.model.chunks import pack_chunks
from allsource.storage.model.deletion.deletions import (
    INTACT,
    TYPES,
    Deletion,
    DeletionState,
    Ranges,
    applied,
    bitmaps_of,
    erasures,
    record_in,
    record_marks,
)
from allsource.storage.model.entry import (
    GAP,
    Append,
    Entry,
    LocatedPart,
    Mark,
    NewAppend,
    Part,
    archives,
    chunk_heads,
    is_filler,
)
from allsource.storage.model.events import JSON
from allsource.storage.model.partition import deletions_stream, tag_of


class Missing(NamedTuple):
    """The versions of a stream that were written before the restore point, and are not restored."""

    stream: str
    deleted: tuple[int, int] | None
    """The first and the last version."""
    erased: Ranges


@dataclass(slots=True)
class _RestoredStream:
    """What the restored log holds of a stream."""

    version: int = 0
    next_position: int = 0
    """The position after its last event."""
    last_type: str = ""
    state: DeletionState = INTACT
    first_stored: int = 1
    """The first version after the last one that scavenging has removed."""
    blank: list[int] = field(default_factory=list)
    """The versions whose data it has removed from a chunk that stays."""


class LaterDeletions:
    """The deletions in one partition after the restore point. Call `read_later` with the entries that
    follow the point, and then `read_restored` with all those up to it. Both raise `Corrupt`."""

    def __init__(self, partition: int, partitions: int, *, undelete: bool) -> None:
        self.states: dict[str, DeletionState] = {}
        """The newest state of each stream with such a deletion."""
        self.only_truncates = True
        self.barrier: tuple[int, int] | None = None
        """The timestamp and index of the last timer barrier."""
        self._undelete = undelete
        self._records = deletions_stream(partition, partitions)
        self._record_count = 0
        self._archived: dict[str, list[tuple[int, int]]] = {}
        """By stream, the ranges that records after the point have archived."""
        self._blocks: dict[str, Mark] = {}
        """The marks of the restored log's archives, by name."""
        self._streams: dict[str, _RestoredStream] = {}
        self._next_versions: dict[str, int] = {}
        """By stream, the first version that the backup holds after the point."""
        self._next_numbers: dict[str, int] = {}
        self._numbers: dict[str, int] = {}
        """By tag, the last restored number."""
        self._hole_position = 0
        """The first position of the last filler or gap."""

    def read_later(self, entry: Entry, *, is_same_backup: bool) -> None:
        """Take the next entry of the restored backup, or of a newer one."""
        for located in entry.located_parts():
            part = located.part
            if part.stream == self._records and part.chunks:
                command, state = record_in(entry.chunks(located)[0])
                if state.is_barrier:
                    self.barrier = max(self.barrier or (0, 0), (entry.timestamp_us, entry.index))
                if not state.is_notice:  # the restored cluster removes stored errors again
                    continue
                self.states[command.stream] = state
                self._archived.setdefault(command.stream, []).extend(state.archived)
                self.only_truncates &= command.only_truncates
            elif is_same_backup:
                self._next_versions.setdefault(part.stream, part.first_version)
                self._next_numbers.setdefault(tag_of(part.stream), part.first_tag_number)

    def read_restored(self, entry: Entry) -> None:
        """Take the next entry of the restored log."""
        if entry.kind == GAP and entry.count:
            self._hole_position = entry.first_position
        for append in entry.appends if entry.has_format_5 else ():
            self._blocks.update((mark.name, mark) for mark in append.marks if archives(append.marks))
        for located in entry.located_parts():
            part = located.part
            if is_filler(part):
                self._hole_position = located.first_position
            elif part.stream == self._records:
                self._record_count = part.last_version
                for chunk in entry.chunks(located):
                    command, state = record_in(chunk)
                    if command.stream in self._streams:
                        self._streams[command.stream].state = state
            elif part.stream in self.states:
                self._read_part(entry, located)
            if part.first_tag_number and (tag := tag_of(part.stream)) in self._next_numbers:
                self._numbers[tag] = part.first_tag_number + part.count - 1

    def _read_part(self, entry: Entry, located: LocatedPart) -> None:
        part = located.part
        stream = self._streams.setdefault(part.stream, _RestoredStream())
        if not part.chunks:
            stream.first_stored = part.last_version + 1
        elif part.first_version > stream.version + 1:
            stream.first_stored = part.first_version
        if entry.needs_deletions:
            stream.blank += [event.version for event in entry.events_of(located) if event.erased]
        stream.version, stream.last_type = part.last_version, part.types[-1]
        stream.next_position = located.first_position + part.count

    def missing(self) -> list[Missing]:
        """What the restored streams lack, ordered by stream."""
        candidates = map(self._missing_in, sorted(self._streams))
        return [missing for missing in candidates if missing.deleted or missing.erased]

    def _missing_in(self, name: str) -> Missing:
        stream, later, version = self._streams[name], self.states[name], self._last_version(name)
        state = stream.state.with_archive(bitmaps_of(name, self._blocks.get))
        later = later.with_erased(self._archived[name])
        first = version + 1 if version > stream.version else max(state.first_version, stream.first_stored)
        if self._undelete:
            erased = _ranges(
                [blank for blank in stream.blank if blank >= first and not state.blanks(blank, blank)]
            )
            if erased and erased[0][0] == first < later.first_version:  # a truncation ended inside a chunk
                first = min(erased[0][1] + 1, later.first_version)
        else:
            first, erased = max(first, min(later.first_version, version + 1)), later.erased
        clipped = [(max(low, first), min(high, version)) for low, high in erased]
        return Missing(
            name,
            (state.first_version, first - 1) if first > state.first_version else None,
            tuple((low, high) for low, high in clipped if not state.blanks_all(low, high)),
        )

    def _last_version(self, name: str) -> int:
        """The stream's version at the restore point, or the highest that it can have had."""
        stream = self._streams[name]
        if self._hole_position < stream.next_position:
            return stream.version
        return max(stream.version, self._next_versions.get(name, 1) - 1)

    def appends(self, event_ids: Iterator[bytes]) -> Iterator[NewAppend]:
        """The appends that record what is missing, to follow the restored log."""
        number, tag_numbers, blocks = self._record_count, dict(self._numbers), dict(self._blocks)
        for name, deleted, erased in self.missing():
            stream, version = self._streams[name], self._last_version(name)
            if version > stream.version:
                tag_number = 0
                if tag := tag_of(name):
                    tag_number = tag_numbers[tag] = max(tag_numbers[tag] + 1, self._next_numbers[tag] - 1)
                hollow = Part(name, version, 1, next(event_ids), tag_number, (stream.last_type,), ())
                yield NewAppend(Append((hollow,)), ())
            commands = [Deletion("truncate", name, before=deleted[1] + 1)] if deleted else []
            commands += erasures(name, erased)
            state = stream.state
            for command in commands:
                outcome = applied(command, state, version)
                if not isinstance(outcome, DeletionState):
                    raise outcome
                state, number = outcome, number + 1
                marks = record_marks(name, number, state, blocks.get)
                blocks.update((mark.name, mark) for mark in marks[1:])
                yield self._record(marks, next(event_ids), command, state)

    def _record(
        self, marks: tuple[Mark, ...], event_id: bytes, command: Deletion, state: DeletionState
    ) -> NewAppend:
        kind, number = TYPES[command.operation], marks[0].position
        chunks = pack_chunks([(event_id, kind, command.encode(), state.encode(), JSON)], compress=False)
        part = Part(self._records, number, 1, event_id, 0, (kind,), chunk_heads(chunks))
        return NewAppend(Append((part,), marks), (chunks[0].data,))


def _ranges(versions: list[int]) -> Ranges:
    ranges: list[tuple[int, int]] = []
    for version in versions:
        first = ranges.pop()[0] if ranges and ranges[-1][1] == version - 1 else version
        ranges.append((first, version))
    return tuple(ranges)
