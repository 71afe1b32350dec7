"""Verifies a partition's log, and checks its indexes against a replay of it.

The guarantee that indexes match the log (`storage.interface`) needs a check that is independent of the code
that maintains them. This module replays the raw records, and compares each index with the expected rows
(`index_rows`). Stream heads, tag numbers and marks are held in memory.

The module is pure: the backend supplies the records and rows. Each problem is reported as a message for an
operator.
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Protocol

from allsource.storage.model.appends.decision import moves
from allsource.storage.model.chunks import check_chunks
from allsource.storage.model.deletion.views import DeletionLookup, state_at
from allsource.storage.model.entry import (
    GAP,
    Entry,
    LocatedPart,
    Mark,
    Part,
    Place,
    decode_entry,
    is_filler,
)
from allsource.storage.model.errors import Corrupt, InvalidRequest
from allsource.storage.model.index_rows import IDS, INDEXES, Index, Row, Sums, contradictions, rows_of
from allsource.storage.model.log import MarkAt, PartitionState, StreamHead
from allsource.storage.model.partition import tag_of
from allsource.storage.model.printable import pluralize
from allsource.storage.model.recovery.placeholders import LOST

_STREAMS = 1000
"""The page size for listing streams."""

type RecordSource = Callable[[], Iterable[tuple[int, bytes]]]
"""Returns a new iterator over the raw log, as `(index, record)` in order."""


class Indexed(DeletionLookup, Protocol):
    """What verification needs from a backend, besides the log."""

    def streams(self, partition: int, *, after: str, limit: int) -> list[tuple[str, StreamHead]]: ...

    def place_of_append(self, partition: int, first_event_id: bytes) -> Place | None: ...

    def index_rows(self, partition: int, index: Index) -> Iterable[Row]:
        """All rows of one of `INDEXES`, in any order."""
        ...


def audit(state: PartitionState, records: RecordSource, indexed: Indexed) -> Iterator[str]:
    """Yield one message for each problem in the partition. `state` is the result of `Storage.load`."""
    for fault in _faults(state, records, indexed):
        yield f"partition {state.partition}: {fault}"


def _faults(state: PartitionState, records: RecordSource, indexed: Indexed) -> Iterator[str]:
    replay = _Replay(state.partition, PartitionState(state.partition))
    for index, record in records():
        replay.read(index, record)
        if replay.faults:
            yield from replay.faults
            replay.faults.clear()
    for number, expected in enumerate(replay.rows):
        try:
            yield from _check_index(number, expected, replay, records, indexed)
        except Corrupt as error:  # the other indexes can still be checked
            yield f"the index of {expected.kind.name} cannot be read: {error.message}"
    if not replay.unreadable:
        # The contents of an unreadable record are unknown, so these checks would report false errors.
        yield from _check_state(replay.state, state)
        yield from _check_heads(replay, indexed)  # last: a backend may raise if a stream's rows are missing


@dataclass(slots=True)
class _Replay:
    """The state that results from the records read so far."""

    partition: int
    state: PartitionState
    faults: list[str] = field(default_factory=list)
    """The problems that have not been reported yet."""
    unreadable: set[int] = field(default_factory=set)
    """The log indexes of the records that cannot be read."""
    has_holes: bool = False
    """Whether scavenging has removed parts so far (rule 113). Versions and tag numbers may then skip."""
    has_deletions: bool = False
    """Whether an entry so far needs the log format of deletions (rule 110). Ids may then be reused."""
    heads: dict[str, StreamHead] = field(default_factory=dict)
    tags: dict[str, int] = field(default_factory=dict)
    """The newest number of each tag."""
    marks: dict[str, MarkAt] = field(default_factory=dict)
    rows: list[Sums] = field(default_factory=lambda: [Sums(kind) for kind in INDEXES])
    """For each of `INDEXES`, a checksum of the rows that it must hold."""

    def read(self, index: int, record: bytes) -> None:
        """Decode and check the next record, and add its rows to the checksums."""
        try:
            entry = decode_entry(record)
        except Corrupt as error:
            self.unreadable.add(index)
            self.faults.append(f"index {index}: {error.message}")
            return
        if entry.index != index or entry.partition != self.partition:
            self.faults.append(f"index {index} holds the entry {entry.partition}/{entry.index}")
        self._check_entry(entry)
        for sums, rows in zip(self.rows, rows_of(entry), strict=True):
            if rows:
                sums.add(rows)

    def _check_entry(self, entry: Entry) -> None:
        say, at, state = self.faults.append, f"index {entry.index}", self.state
        if not self.unreadable:
            if entry.first_index != state.last_index + 1:
                say(f"{at} follows {state.last_index}: entries are missing")
            if entry.first_position != state.next_position:
                say(f"{at} starts at position {entry.first_position}, expected {state.next_position}")
        if entry.term < state.last_term:
            say(f"{at} has term {entry.term} after term {state.last_term}")
        if entry.timestamp_us < state.last_timestamp_us:
            advice = "" if entry.timestamp_us else "; an embedded store is repaired when it is opened"
            say(f"{at} has an earlier timestamp than the entry before it{advice}")
        try:
            state.append(entry)
        except Corrupt as error:
            say(f"{at}: {error.message}")
        self.has_deletions |= entry.needs_deletions
        self.has_holes |= entry.kind == GAP
        for located in entry.located_parts():
            if is_filler(located.part):
                self.has_holes = True
            else:
                # A restore writes placeholders of the type `LOST` for scavenged events (rule 128).
                self.has_holes |= entry.needs_deletions and located.part.types == (LOST,)
                self._check_part(entry, located)
        for ordinal, append in enumerate(entry.appends):
            for mark in append.marks:
                self._check_mark(entry, ordinal, mark)

    def _check_part(self, entry: Entry, located: LocatedPart) -> None:
        part, say = located.part, self.faults.append
        at = f"index {entry.index}, stream {part.stream!r}"
        head = self.heads.get(part.stream)
        version = head.version if head else 0
        # An import can skip versions of an existing stream, with a part that has no data (rule 106).
        is_skip = not part.chunks and part.first_version > version > 0
        if not is_skip and not self._continues(part.first_version, version):
            say(f"{at}: it continues at version {part.first_version} after {version}")
        if part.chunks and (fault := _fault_of_chunks(entry, located)):
            say(f"{at}: {fault}")
        created_us = head.created_us if head else entry.timestamp_us
        self.heads[part.stream] = StreamHead(part.last_version, entry.index, created_us, entry.timestamp_us)
        self._check_tag_numbers(at, part)

    def _check_tag_numbers(self, at: str, part: Part) -> None:
        tag = tag_of(part.stream)
        newest = self.tags.get(tag, 0)
        # A stream without a tag always has tag number 0, which is the successor of -1.
        if not self._continues(part.first_tag_number, newest if tag else -1):
            self.faults.append(f"{at}: its tag continues at number {part.first_tag_number} after {newest}")
        if tag:
            self.tags[tag] = part.first_tag_number + part.count - 1

    def _continues(self, number: int, newest: int) -> bool:
        """Whether `number` may follow `newest`. After an unreadable record, any number may."""
        return number == newest + 1 or bool(self.unreadable) or (self.has_holes and number > newest)

    def _check_mark(self, entry: Entry, ordinal: int, mark: Mark) -> None:
        before = self.marks.get(mark.name)
        if before is not None and not moves(before, mark.position, mark.generation):
            self.faults.append(f"index {entry.index}: {mark} moves back what was {before}")
        self.marks[mark.name] = MarkAt(mark.position, mark.generation, entry.index, ordinal)


def _fault_of_chunks(entry: Entry, located: LocatedPart) -> str:
    part = located.part
    try:
        checked = check_chunks(entry.chunks(located), events_max=part.count, event_bytes_max=1 << 62)
    except (InvalidRequest, Corrupt) as error:
        return error.message
    if checked == (part.count, part.first_id, part.types):
        return ""
    return (
        f"it claims {pluralize(part.count, 'event')} {part.types} from {part.first_id.hex()}, its "
        f"chunks hold {checked.count} {checked.types} from {checked.first_id.hex()}"
    )


def _check_state(replay: PartitionState, state: PartitionState) -> Iterator[str]:
    if state.hard.commit > replay.last_index:
        yield f"committed up to {state.hard.commit}, but the log ends at {replay.last_index}"
    for what, loaded, replayed in (
        ("last index", state.last_index, replay.last_index),
        ("last term", state.last_term, replay.last_term),
        ("next position", state.next_position, replay.next_position),
        ("term starts", state.terms, replay.terms),
        ("configurations", state.configurations, replay.configurations),
    ):
        if loaded != replayed:
            yield f"{what}: stored {loaded}, the log says {replayed}"


def _check_heads(replay: _Replay, indexed: Indexed) -> Iterator[str]:
    expected, after = replay.heads, ""
    while heads := indexed.streams(replay.partition, after=after, limit=_STREAMS):
        for stream, head in heads:
            if (replayed := expected.pop(stream, None)) != head:
                yield f"stream {stream!r}: its head is stored as {head}, the log says {replayed}"
        after, _ = heads[-1]
    for stream, replayed in expected.items():
        yield f"stream {stream!r}: its head is not stored, the log says {replayed}"


def _check_index(
    number: int, expected: Sums, replay: _Replay, records: RecordSource, indexed: Indexed
) -> Iterator[str]:
    """Compare the stored rows of `INDEXES[number]` with those that the log implies."""
    kind, unreadable = expected.kind, replay.unreadable

    def expected_rows() -> Iterator[Row]:
        for index, record in records():
            if index not in unreadable:
                yield from rows_of(decode_entry(record, whole=False))[number]

    def expected_ids() -> Iterator[Row]:
        """The expected rows of the id index, without deleted parts whose ids a later append has reused."""
        for index, record in records():
            appends = () if index in unreadable else decode_entry(record, whole=False).appends
            for ordinal, append in enumerate(appends):
                for part in append.parts:
                    if not is_filler(part) and (
                        not is_deleted(part, replay.partition, indexed)
                        or indexed.place_of_append(replay.partition, part.first_id) == (index, ordinal)
                    ):
                        yield part.first_id, index, ordinal

    def stored() -> Iterable[Row]:
        rows = indexed.index_rows(replay.partition, kind)
        # `row[kind.at]` is the log index of the entry that the row points to.
        return (row for row in rows if row[kind.at] not in unreadable) if unreadable else rows

    faults = list(contradictions(expected, expected_rows, stored))
    # The ids of deleted events can be reused, so compare again with the slower `expected_ids`.
    if faults and kind is IDS and replay.has_deletions:
        expected = Sums(kind)
        expected.add(expected_ids())
        return contradictions(expected, expected_ids, stored)
    return iter(faults)


def is_deleted(part: Part, partition: int, indexed: Indexed) -> bool:
    """Whether the part's data is scavenged, or its stream now begins after it."""
    if not part.chunks:
        return True
    state, _ = state_at(indexed, partition, part.stream)
    return part.last_version < state.first_version
