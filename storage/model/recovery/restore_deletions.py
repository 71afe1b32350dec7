"""What a restore to an earlier point does about the deletions that came after it (rules 127 and 128).

The restored log lacks the records of those deletions, so the restore appends new ones:

- Without `undelete`, the deletions stay in effect, and are recorded again.
- With `undelete`, only the events that were scavenged before the backup are missing. Those at the start of
  a stream are recorded as truncated. Those after a readable event become erased placeholders.

Scavenging may also have removed a stream's last versions before the point without a trace. The versions
that it may have had there are its *tail*. The stream continues after them, so that no version is reused.

A *part* is what one append adds to one stream. Scavenging first makes a deleted part *hollow*, without
chunks of data. It later *forgets* the part, and leaves a *filler* or a *gap*, which only occupy positions.
An *archive* holds a stream's erased versions as bitmaps in marks (rule 104).
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import cached_property
from itertools import accumulate
from typing import NamedTuple

from msgspec.structs import replace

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
    merged,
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
from allsource.storage.model.recovery.placeholders import Forgotten, Placeholders, placeholders
from allsource.storage.model.stream_names.snapshots import is_snapshot_stream

FORGOTTEN_MAX = 1_000_000
"""The most placeholders for forgotten versions in a partition. Under retention, a gap of a few bytes can
stand for more events than the disk holds."""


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
    next_tag_number: int = 0
    removed: list[tuple[int, int]] = field(default_factory=list)
    """The ranges of versions that scavenging has removed."""
    forgotten: list[Forgotten] = field(default_factory=list)
    """The removed ranges of which not even a hollow part is left."""
    blank: list[int] = field(default_factory=list)
    """The versions that are still in a chunk, but without their data."""


class LaterDeletions:
    """The deletions in one partition after the restore point. Call `read_later` with the entries that
    follow the point, and then `read_restored` with all those up to it. Both raise `Corrupt`."""

    def __init__(self, partition: int, partitions: int, *, undelete: bool) -> None:
        self.states: dict[str, DeletionState] = {}
        """The newest state of each stream with such a deletion."""
        self.only_truncates = True
        """Whether all these deletions are truncations of events, which a restore can repeat."""
        self.by_users: set[str] = set()
        """The streams with a deletion that counts as a user's (rule 109)."""
        self.barrier: tuple[int, int] | None = None
        """The timestamp and index of the last timer barrier, which ends an erasure by search (rule 126)."""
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
        """By tag, the first number that the backup holds after the point."""
        self._numbers: dict[str, int] = {}
        """By tag, the last restored number."""
        self._placeholders = Placeholders()
        self._hole_position = 0
        """The first position of the last filler or gap."""

    def read_later(self, entry: Entry, *, is_same_backup: bool) -> None:
        """Collect the deletions in the next entry after the point. If the entry is from the restored backup
        and not a newer one (`is_same_backup`), also note where its streams and tags continue."""
        for located in entry.located_parts():
            part = located.part
            if part.stream == self._records and part.chunks:
                command, state = record_in(entry.chunks(located)[0])
                if state.is_barrier:
                    self.barrier = max(self.barrier or (0, 0), (entry.timestamp_us, entry.index))
                # Skip barriers, and erasures of a group's stored errors, which the restored cluster
                # repeats.
                if not state.is_notice:
                    continue
                self.states[command.stream] = state
                # Track the unused numbers of this tag, from number 1 and position 1 on.
                self._placeholders.tags[tag_of(command.stream)] = 1, 1
                self._archived.setdefault(command.stream, []).extend(state.archived)
                self.only_truncates &= command.only_truncates
                # None means that the record names no author, which counts as a user.
                if state.by_user is not False:
                    self.by_users.add(command.stream)
            elif is_same_backup:
                self._next_versions.setdefault(part.stream, part.first_version)
                self._next_numbers.setdefault(tag_of(part.stream), part.first_tag_number)

    def read_restored(self, entry: Entry) -> None:
        """Note what the next restored entry still holds of the streams with later deletions."""
        if self._undelete:
            self._placeholders.read(entry)
        if entry.kind == GAP and entry.count:
            self._hole_position = entry.first_position
        # Only entries of log format 5 have archives.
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
        """Advance a stream past its next part, and note the versions that scavenging has removed before it
        or in it."""
        part = located.part
        stream = self._streams.setdefault(part.stream, _RestoredStream())
        if versions := range(stream.version + 1, part.first_version):
            positions = range(stream.next_position, located.first_position)
            numbers = range(stream.next_tag_number, part.first_tag_number)
            stream.forgotten.append(Forgotten(part.stream, versions, positions, numbers))
        if versions or not part.chunks:
            last = versions[-1] if part.chunks else part.last_version
            stream.removed[-1:] = merged([*stream.removed[-1:], (stream.version + 1, last)])
        if entry.needs_deletions:
            stream.blank += [event.version for event in entry.events_of(located) if event.erased]
        stream.version, stream.last_type = part.last_version, part.types[-1]
        stream.next_position = located.first_position + part.count
        # It stays 0 for a stream without a tag.
        stream.next_tag_number = part.first_tag_number and part.first_tag_number + part.count

    def missing(self) -> list[Missing]:
        """What the restored streams lack, ordered by stream."""
        candidates = map(self._missing_in, sorted(self._streams))
        return [missing for missing in candidates if missing.deleted or missing.erased]

    def extended(self) -> list[str]:
        """The streams with a tail. `missing` omits such a stream if a deletion before the point covers its
        tail."""
        return sorted(filter(self._tail, self._streams))

    def filled(self, entry: Entry) -> list[Entry]:
        """What the new log holds in place of an entry of the restored one."""
        return self._placeholders.filled(entry) if self._first_versions else [entry]

    @cached_property
    def _first_versions(self) -> dict[str, int]:
        """The first readable version of each stream. Computing it also places the placeholders for later
        removed versions. If some find no room, their stream begins after them, and the placement is
        repeated."""
        firsts = {
            name: self._first_held(name, each.state.first_version) for name, each in self._streams.items()
        }
        while self._undelete:
            forgotten = [
                each
                for name, stream in self._streams.items()
                for each in (*stream.forgotten, Forgotten(name, self._tail(name), range(0), range(0)))
                if each.versions and each.versions[0] > firsts[name]
            ]
            # Tails are appended after the log, so only the other ranges need room inside it.
            inner = [each for each in forgotten if each.versions[0] <= self._streams[each.stream].version]
            if not (unplaced := _over_limit(forgotten) or self._placeholders.place(firsts, inner)):
                break
            for name, versions, _, _ in unplaced:
                firsts[name] = self._first_held(name, max(firsts[name], versions.stop))
        return firsts

    def _first_held(self, name: str, first: int) -> int:
        """The version from `first` on at which the restored stream can begin."""
        removed, deleted_below = self._removed(name), self.states[name].first_version
        if removed and (not self._undelete or is_snapshot_stream(name)):
            first = max(first, removed[-1][1] + 1)
        if not self._undelete:
            return max(first, min(deleted_below, self._last_version(name) + 1))
        # A truncation that ends inside a chunk leaves blank events.
        truncated = [(blank, blank) for blank in self._blanked_later(name) if blank < deleted_below]
        return next(
            (high + 1 for low, high in merged([*removed, *truncated]) if low <= first <= high), first
        )

    def _removed(self, name: str) -> list[tuple[int, int]]:
        """The ranges of versions that scavenging has removed, including the tail."""
        tail = self._tail(name)
        return self._streams[name].removed + ([(tail[0], tail[-1])] if tail else [])

    def _tail(self, name: str) -> range:
        """The versions that the stream may have had after its last part."""
        return range(self._streams[name].version + 1, self._last_version(name) + 1)

    def _blanked_later(self, name: str) -> list[int]:
        """The versions without data that no deletion before the point explains."""
        state = self._state_of(name)
        # `blanks(first, last)` says whether any version in that range is deleted or erased.
        return [blank for blank in self._streams[name].blank if not state.blanks(blank, blank)]

    def _state_of(self, name: str) -> DeletionState:
        return self._streams[name].state.with_archive(bitmaps_of(name, self._blocks.get))

    def _missing_in(self, name: str) -> Missing:
        state, first, version = self._state_of(name), self._first_versions[name], self._last_version(name)
        if self._undelete:
            erased = merged(
                [*self._removed(name), *((blank, blank) for blank in self._blanked_later(name))]
            )
        else:
            erased = self.states[name].with_erased(self._archived[name]).erased
        clipped = [(max(low, first), min(high, version)) for low, high in erased]
        return Missing(
            name,
            (state.first_version, first - 1) if first > state.first_version else None,
            tuple((low, high) for low, high in clipped if not state.blanks_all(low, high)),
        )

    def _last_version(self, name: str) -> int:
        """The stream's version at the restore point, or the highest that it can have had."""
        stream = self._streams[name]
        # Further versions can hide only in a filler or gap after the stream's last part.
        if self._hole_position < stream.next_position:
            return stream.version
        return max(stream.version, self._next_versions.get(name, 1) - 1)

    def appends(self, event_ids: Iterator[bytes]) -> Iterator[NewAppend]:
        """The appends to add after the restored log: for each stream, the parts for its tail, and then the
        deletion records for what is missing."""
        number, tag_numbers, blocks = self._record_count, dict(self._numbers), dict(self._blocks)
        for name, deleted, erased in map(self._missing_in, sorted(self._streams)):
            stream, version = self._streams[name], self._last_version(name)
            if tail := self._tail(name):
                # If the whole tail is deleted, one hollow part at its last version stands for it.
                is_deleted, tag_number = self._first_versions[name] > version, 0
                count = 1 if is_deleted else len(tail)
                if tag := tag_of(name):
                    tag_number = max(tag_numbers[tag] + 1, self._next_numbers[tag] - count)
                    tag_numbers[tag] = tag_number + count - 1
                if is_deleted:
                    hollow = Part(name, version, 1, next(event_ids), tag_number, (stream.last_type,), ())
                    yield NewAppend(Append((hollow,)), ())
                else:
                    for part, data in placeholders(name, tail, tag_number):
                        yield NewAppend(Append((part,)), data)
            commands = [Deletion("truncate", name, before=deleted[1] + 1)] if deleted else []
            commands += erasures(name, erased)
            state = stream.state
            for command in commands:
                outcome = applied(command, state, version)
                if not isinstance(outcome, DeletionState):
                    raise outcome
                state = replace(outcome, by_user=False) if outcome.by_user else outcome
                number += 1
                marks = record_marks(name, number, state, blocks.get)
                # The first mark points to the record, and the others are the archive's bitmaps.
                blocks.update((mark.name, mark) for mark in marks[1:])
                yield self._record(marks, next(event_ids), command, state)

    def _record(
        self, marks: tuple[Mark, ...], event_id: bytes, command: Deletion, state: DeletionState
    ) -> NewAppend:
        kind, number = TYPES[command.operation], marks[0].position
        chunks = pack_chunks([(event_id, kind, command.encode(), state.encode(), JSON)], compress=False)
        part = Part(self._records, number, 1, event_id, 0, (kind,), chunk_heads(chunks))
        return NewAppend(Append((part,), marks), (chunks[0].data,))


def _over_limit(forgotten: list[Forgotten]) -> list[Forgotten]:
    """The longest ranges, which must be dropped so that the others fit into `FORGOTTEN_MAX`."""
    ordered = sorted(forgotten, key=lambda each: len(each.versions))
    totals = accumulate(len(each.versions) for each in ordered)
    return [each for each, total in zip(ordered, totals, strict=True) if total > FORGOTTEN_MAX]
