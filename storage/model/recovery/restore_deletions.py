"""What a restore to an earlier point does about the deletions that came after it (rules 127 and 128).

The restored log lacks the records of those deletions, so the restore appends new ones:

- Without `undelete`, the deletions stay in effect, and are recorded again.
- With `undelete`, only the events that were scavenged before the backup are missing. Those at the start of
  a stream are recorded as truncated. Those after a readable event become erased placeholders.

Scavenging may also have left only fillers of a stream's last events before the point (rule 113). If the
restored log shows versions 1-3, and the backup continues with version 7 after the point, then 4-6 may lie
on either side of it. They are the stream's *tail*. The stream continues at 7, so that no version is reused.

`LaterDeletions` reads the entries after the point, `_RestoredScan` those up to it, and `LogRepair` decides.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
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
    with_taken,
)
from allsource.storage.model.deletion.taken import Taken, unknown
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
from allsource.storage.model.recovery.restore_point import Moment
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


class LaterDeletions:
    """The deletions in one partition after the restore point."""

    def __init__(self, partition: int, partitions: int) -> None:
        self.deletion_stream = deletions_stream(partition, partitions)
        self.states: dict[str, DeletionState] = {}
        """The newest state of each stream with such a deletion."""
        self.only_truncates = True
        """Whether all these deletions are truncations of events, which a restore can repeat."""
        self.deleted_by_users: set[str] = set()
        """The streams with a deletion that counts as a user's (rule 109)."""
        self.erased_streams: set[str] = set()
        """The streams with an erasure of events or of timers."""
        self.barrier: Moment | None = None
        """The last timer barrier, which ends an erasure by search (rule 126)."""
        self.next_versions: dict[str, int] = {}
        """By stream, the first version that the backup holds after the point."""
        self.next_tag_numbers: dict[str, int] = {}
        """By tag, the first number that the backup holds after the point."""
        self._archived: dict[str, list[tuple[int, int]]] = {}

    def read_later(self, entry: Entry, *, is_same_backup: bool) -> None:
        """Collect the deletions in the next entry after the point. If the entry is from the restored backup
        and not a newer one, also note where its streams and tags continue. Raises `Corrupt`."""
        for located in entry.located_parts():
            part = located.part
            if part.stream == self.deletion_stream and part.chunks:
                command, state = record_in(entry.chunks(located)[0])
                if state.is_barrier:
                    moment = Moment(entry.timestamp_us, entry.index)
                    self.barrier = max(self.barrier or moment, moment)
                if not state.is_notice:  # a barrier, or an erasure of a group's stored errors (rule 107)
                    continue
                self.states[command.stream] = state
                self._archived.setdefault(command.stream, []).extend(state.archived)
                self.only_truncates &= command.only_truncates
                if not command.deletes_events:
                    self.erased_streams.add(command.stream)
                names_no_author = state.by_user is None
                if state.by_user or names_no_author:
                    self.deleted_by_users.add(command.stream)
            elif is_same_backup:
                self.next_versions.setdefault(part.stream, part.first_version)
                self.next_tag_numbers.setdefault(tag_of(part.stream), part.first_tag_number)

    def erased(self, stream: str) -> Ranges:
        """A stream's erased versions, including those that these deletions have archived (rule 104)."""
        return self.states[stream].with_erased(self._archived[stream]).erased


@dataclass(slots=True)
class _RestoredStream:
    """What the restored log holds of a stream."""

    version: int = 0
    """The last version of its last part."""
    tail: range = range(0)
    next_position: int = 0
    """The position after its last part."""
    next_tag_number: int = 0
    last_type: str = ""
    state: DeletionState = INTACT
    """Its deletions up to the restore point."""
    removed: list[tuple[int, int]] = field(default_factory=list)
    """The ranges of versions that scavenging has removed, including the tail."""
    forgotten: list[Forgotten] = field(default_factory=list)
    """The removed ranges before `version` of which not even a hollow part is left."""
    blank: list[int] = field(default_factory=list)
    """The versions that are still in a chunk, but without their data."""

    @property
    def last_version(self) -> int:
        """Its version at the restore point, or the highest that it can have had."""
        return self.version + len(self.tail)

    def add_part(self, entry: Entry, located: LocatedPart) -> None:
        """Advance past the next part, and note what scavenging has removed before it or in it."""
        part = located.part
        skipped = range(self.version + 1, part.first_version)
        if skipped:
            positions = range(self.next_position, located.first_position)
            tag_numbers = range(self.next_tag_number, part.first_tag_number)
            self.forgotten.append(Forgotten(part.stream, skipped, positions, tag_numbers))
        is_hollow = not part.chunks
        if skipped or is_hollow:
            removed = (self.version + 1, part.last_version if is_hollow else skipped[-1])
            self.removed[-1:] = merged([*self.removed[-1:], removed])  # it may touch the previous range
        if entry.needs_deletions:  # set on every entry that scavenging has rewritten
            self.blank += [event.version for event in entry.events_of(located) if event.erased]
        self.version, self.last_type = part.last_version, part.types[-1]
        self.next_position = located.first_position + part.count
        self.next_tag_number = part.first_tag_number + part.count if part.first_tag_number else 0

    def add_tail(self, next_version: int) -> None:
        """Count the versions between its last part and `next_version` as removed."""
        self.tail = range(self.version + 1, next_version)
        if self.tail:
            self.removed.append((self.tail[0], self.tail[-1]))


class _RestoredScan:
    """What the log up to the restore point holds of the streams with later deletions."""

    def __init__(self, later: LaterDeletions) -> None:
        self.streams: dict[str, _RestoredStream] = {}
        self.record_count = 0
        """The version of the deletion stream."""
        self.last_tag_numbers: dict[str, int] = {}
        self.archive_marks: dict[str, Mark] = {}
        """By name, the marks with bitmaps of erased versions (rule 104)."""
        self._later = later
        self._last_hole = 0
        """The first position of the last filler or gap."""

    def read(self, entry: Entry) -> None:
        if entry.kind == GAP and entry.count:
            self._last_hole = entry.first_position
        if entry.has_format_5:  # only such an entry can archive erasures (rule 110)
            for append in entry.appends:
                self.archive_marks.update(
                    (mark.name, mark) for mark in append.marks if archives(append.marks)
                )
        for located in entry.located_parts():
            part = located.part
            if is_filler(part):
                self._last_hole = located.first_position
            elif part.stream == self._later.deletion_stream:
                self.record_count = part.last_version
                for chunk in entry.chunks(located):
                    command, state = record_in(chunk)
                    if command.stream in self.streams:
                        self.streams[command.stream].state = state
            elif part.stream in self._later.states:
                self.streams.setdefault(part.stream, _RestoredStream()).add_part(entry, located)
            if part.first_tag_number and (tag := tag_of(part.stream)) in self._later.next_tag_numbers:
                self.last_tag_numbers[tag] = part.first_tag_number + part.count - 1

    def add_tails(self) -> None:
        """Call this after the last entry. A tail can hide only in a hole after its stream's last part."""
        for name, stream in self.streams.items():
            if self._last_hole >= stream.next_position and name in self._later.next_versions:
                stream.add_tail(self._later.next_versions[name])

    def state_of(self, name: str) -> DeletionState:
        """A stream's deletions up to the point, including the archived ones."""
        return self.streams[name].state.with_archive(bitmaps_of(name, self.archive_marks.get))

    def blanked_later(self, name: str) -> list[int]:
        """A stream's versions without data that were neither deleted nor erased before the point."""
        state = self.state_of(name)
        return [version for version in self.streams[name].blank if not state.blanks(version, version)]


class LogRepair:
    """The placeholders and deletion records that account for what one restored log lacks."""

    def __init__(self, later: LaterDeletions, restored: Iterable[Entry], *, undelete: bool) -> None:
        """`restored` has all entries up to the point. Raises `Corrupt`."""
        self._later = later
        self._undelete = undelete
        self._scan = _RestoredScan(later)
        self._placeholders = Placeholders(tags=map(tag_of, later.states))
        for entry in restored:
            if undelete:
                self._placeholders.read(entry)
            self._scan.read(entry)
        self._scan.add_tails()
        self._streams = self._scan.streams
        self._first_versions = {
            name: self._first_readable(name, stream.state.first_version)
            for name, stream in self._streams.items()
        }
        """The version at which each stream begins in the new log."""
        if undelete:
            self._place_forgotten()

    def _first_readable(self, name: str, first: int) -> int:
        """The version from `first` on at which the restored stream can begin."""
        stream, deleted_below = self._streams[name], self._later.states[name].first_version
        gets_placeholders = self._undelete and not is_snapshot_stream(name)
        if stream.removed and not gets_placeholders:
            _, last_removed = stream.removed[-1]
            first = max(first, last_removed + 1)
        if not self._undelete:
            return max(first, min(deleted_below, stream.last_version + 1))
        # A truncation that ends inside a chunk leaves blank events.
        truncated = [(blank, blank) for blank in self._scan.blanked_later(name) if blank < deleted_below]
        for low, high in merged([*stream.removed, *truncated]):
            if low <= first <= high:
                return high + 1
        return first

    def _place_forgotten(self) -> None:
        """Find room for the placeholders of the forgotten versions that follow a readable one. If some get
        none, their stream begins after them, and the placement is repeated."""
        firsts = self._first_versions
        while True:
            forgotten = [
                each
                for name, stream in self._streams.items()
                for each in (*stream.forgotten, Forgotten(name, stream.tail))
                if each.versions and each.versions[0] > firsts[name]
            ]
            # Tails are appended after the log, so only the other ranges need room inside it.
            inner = [each for each in forgotten if each.versions[0] <= self._streams[each.stream].version]
            unplaced = _over_limit(forgotten) or self._placeholders.place(firsts, inner)
            if not unplaced:
                return
            for each in unplaced:
                name = each.stream
                firsts[name] = self._first_readable(name, max(firsts[name], each.versions.stop))

    def missing(self) -> list[Missing]:
        """What the restored streams lack, ordered by stream."""
        candidates = map(self._missing_in, sorted(self._streams))
        return [missing for missing in candidates if missing.deleted or missing.erased]

    def _missing_in(self, name: str) -> Missing:
        stream, first = self._streams[name], self._first_versions[name]
        if self._undelete:
            erased = merged(
                [*stream.removed, *((blank, blank) for blank in self._scan.blanked_later(name))]
            )
        else:
            erased = self._later.erased(name)
        clipped = [(max(low, first), min(high, stream.last_version)) for low, high in erased]
        # What was already deleted or erased at the point is not missing.
        at_point = self._scan.state_of(name)
        return Missing(
            name,
            deleted=(at_point.first_version, first - 1) if first > at_point.first_version else None,
            erased=tuple((low, high) for low, high in clipped if not at_point.blanks_all(low, high)),
        )

    def streams_with_tail(self) -> list[str]:
        """The streams for which `appends` writes a tail. `missing` may not list them all, because a
        deletion before the point can cover a tail."""
        return sorted(name for name, stream in self._streams.items() if stream.tail)

    def filled(self, entry: Entry) -> list[Entry]:
        """What the new log holds in place of an entry of the restored one."""
        return self._placeholders.filled(entry)

    def appends(self, event_ids: Iterator[bytes]) -> Iterator[NewAppend]:
        """The appends to add after the restored log: for each stream, the parts for its tail, and then the
        deletion records for what is missing."""
        record_number = self._scan.record_count
        last_tag_numbers, archive_marks = dict(self._scan.last_tag_numbers), dict(self._scan.archive_marks)
        for name in sorted(self._streams):
            stream = self._streams[name]
            if stream.tail:
                yield from self._tail_appends(name, last_tag_numbers, event_ids)
            state = stream.state
            for command in _commands_for(self._missing_in(name)):
                taken = state.taken_in(record_number)
                outcome = applied(command, state, stream.last_version)
                if not isinstance(outcome, DeletionState):
                    raise outcome
                # The restore writes this record, so it must not count as a user's (rule 109).
                state = replace(outcome, by_user=False) if outcome.by_user else outcome
                record_number += 1
                found = self._taken_later(name) if command.only_truncates else ()
                state = with_taken(state, command, taken, found, record_number)
                marks = record_marks(name, record_number, state, archive_marks.get)
                # The first mark points to the record, and the others are bitmaps.
                archive_marks.update((mark.name, mark) for mark in marks[1:])
                yield self._record(marks, next(event_ids), command, state)

    def _taken_later(self, name: str) -> list[Taken]:
        """What the stream has lost after the point. The new log uses the later positions again."""
        known = self._streams[name].state.taken or ()
        later = [each for each in self._later.states[name].taken or () if each not in known]
        found = [Taken(t.type, t.first, 0, 0, t.erased, labelled_in=t.labelled_in) for t in later]
        return found or [unknown()]

    def _tail_appends(
        self, name: str, last_tag_numbers: dict[str, int], event_ids: Iterator[bytes]
    ) -> Iterator[NewAppend]:
        """Placeholders for a stream's tail, or one hollow part at its last version if all of it is deleted.
        Advances `last_tag_numbers`."""
        stream = self._streams[name]
        is_deleted = self._first_versions[name] > stream.last_version
        tag_number = 0
        if tag := tag_of(name):
            # If those numbers are free, end just before the tag's first number after the point.
            count = 1 if is_deleted else len(stream.tail)
            tag_number = max(last_tag_numbers[tag] + 1, self._later.next_tag_numbers[tag] - count)
            last_tag_numbers[tag] = tag_number + count - 1
        if is_deleted:
            hollow = Part(
                name,
                first_version=stream.last_version,
                count=1,
                first_id=next(event_ids),
                first_tag_number=tag_number,
                types=(stream.last_type,),
                chunks=(),
            )
            yield NewAppend(Append((hollow,)), ())
        else:
            for part, data in placeholders(name, stream.tail, tag_number):
                yield NewAppend(Append((part,)), data)

    def _record(
        self, marks: tuple[Mark, ...], event_id: bytes, command: Deletion, state: DeletionState
    ) -> NewAppend:
        kind, number = TYPES[command.operation], marks[0].position
        chunks = pack_chunks([(event_id, kind, command.encode(), state.encode(), JSON)], compress=False)
        part = Part(self._later.deletion_stream, number, 1, event_id, 0, (kind,), chunk_heads(chunks))
        return NewAppend(Append((part,), marks), (chunks[0].data,))


def _commands_for(missing: Missing) -> Iterator[Deletion]:
    if missing.deleted:
        _, last = missing.deleted
        yield Deletion("truncate", missing.stream, before=last + 1)
    yield from erasures(missing.stream, missing.erased)


def _over_limit(forgotten: list[Forgotten]) -> list[Forgotten]:
    """The longest ranges, which must be dropped so that the others fit into `FORGOTTEN_MAX`."""
    ordered = sorted(forgotten, key=lambda each: len(each.versions))
    totals = accumulate(len(each.versions) for each in ordered)
    return [each for each, total in zip(ordered, totals, strict=True) if total > FORGOTTEN_MAX]
