"""Lists the deleted appends that a retry would still meet, for `export`.

The result does not depend on scavenging: a deleted part keeps its head until the deduplication window has
passed, and the deletion records tell when that is (`committed.was_deleted_by`).
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from allsource.storage.interface import Storage
from allsource.storage.model.appends.kept_ids import keeps_ids
from allsource.storage.model.deletion.deleted_parts import SKIPPED_TYPE, DeletedPart
from allsource.storage.model.deletion.deletions import INTACT
from allsource.storage.model.deletion.views import DeletionView
from allsource.storage.model.entry import Entry, Part, Place
from allsource.storage.model.partition import SYSTEM_PREFIX
from allsource.storage.model.stream_names.prefixes import Prefix
from allsource.storage.reading.committed import are_expired, last_record_by

WORK_BYTES = 2 << 20
"""The entry memory that one page examines."""
PARTS_MAX = 1000
STREAMS_MAX = 100
"""The streams with deletions that one page examines. The state of each can cost a read of another entry."""
_SLICES_AT_ONCE = 64


class _Found(NamedTuple):
    number: int
    part: Part
    entry: Entry
    ordinal: int


class DeletedSoFar:
    """What the steps of one page have found."""

    def __init__(self) -> None:
        self.rows: list[tuple[str, DeletedPart]] = []
        self.streams: set[str] = set()
        self.work = 0
        self.has_expired: dict[Place, bool] = {}
        self.expired_parts: dict[Place, int] = {}
        """How many of an append's first parts have expired, if a step has paused within it."""

    def copy(self) -> DeletedSoFar:
        other = DeletedSoFar()
        other.rows, other.streams, other.work = self.rows.copy(), self.streams.copy(), self.work
        other.has_expired, other.expired_parts = self.has_expired.copy(), self.expired_parts.copy()
        return other


class DeletedScan:
    """One step of a page of a partition, as of the committed log index `bound`. Raises `Corrupt`."""

    def __init__(
        self,
        log: Storage,
        partition: int,
        bound: int,
        deletions: DeletionView,
        window_start_us: int,
        so_far: DeletedSoFar,
    ) -> None:
        self._log, self._partition, self._bound = log, partition, bound
        self._deletions, self._window_start_us = deletions, window_start_us
        self._expired = DeletionView(log, partition, last_record_by(log, partition, window_start_us))
        self._so_far = so_far
        self._step_end = deletions.end_of_step()
        self.is_paused = False
        """Whether the step has ended before the page."""
        self._next = 0
        """The number at which the scan has run out of work, or 0."""

    def step(self, tag: str, prefix: Prefix, first: int, last: int) -> int:
        """Add a row for the deleted events of each part that begins at the positions `first` to `last`,
        or at these numbers of a tag. Returns the number at which to continue, or 0."""
        rows, streams = self._so_far.rows, self._so_far.streams
        for found in self._of_tag(tag, first) if tag else self._of_partition(first):
            stream = found.part.stream
            if found.number > last:
                return 0
            if len(rows) >= PARTS_MAX or len(streams) >= STREAMS_MAX or self._pauses():
                return found.number
            if self._so_far.has_expired.get(Place(found.entry.index, found.ordinal)):
                continue
            is_wanted = found.number >= first and stream[:1] != SYSTEM_PREFIX and stream.startswith(prefix)
            if is_wanted and self._deletions.state_of(stream) is not INTACT:
                if (deleted := self._remembered(found)) is not None:
                    rows.append((stream, deleted))
                if self.is_paused:
                    return found.number
                streams.add(stream)
        return self._next if self._next <= last else 0

    def _pauses(self) -> bool:
        self.is_paused = self._deletions.work + self._expired.work > self._step_end
        return self.is_paused

    def _remembered(self, found: _Found) -> DeletedPart | None:
        """The part's row. None if it has none, or if the step pauses before that is known."""
        part, place = found.part, Place(found.entry.index, found.ordinal)
        events = min(part.count, self._deletions.state_of(part.stream).first_version - part.first_version)
        if events <= 0 or part.types == (SKIPPED_TYPE,):
            return None
        has_expired = self._so_far.has_expired
        if keeps_ids(found.entry.appends[found.ordinal].marks):
            has_expired[place] = False
        elif place not in has_expired:
            self._check_expiry(place, found.entry.appends[found.ordinal].parts)
        if self.is_paused or has_expired[place]:
            return None
        if self._log.place_of_append(self._partition, part.first_id) != place:
            return None
        return DeletedPart(part.first_version, events, part.first_id, part.types)

    def _check_expiry(self, place: Place, parts: Sequence[Part]) -> None:
        """Record whether an append has expired, or pause after at least one more of its parts."""
        so_far = self._so_far
        start = so_far.expired_parts.pop(place, 0)
        for at in range(start, len(parts)):
            if at > start and self._pauses():
                so_far.expired_parts[place] = at
                return
            if not are_expired([parts[at]], self._expired, self._window_start_us):
                so_far.has_expired[place] = False
                return
        so_far.has_expired[place] = True

    def _of_partition(self, position: int) -> Iterator[_Found]:
        index = self._log.index_of_position(self._partition, position)
        while index is not None and index <= self._bound:
            for entry in self._log.entries(self._partition, index, self._bound, WORK_BYTES // 32):
                position, index = entry.first_position, entry.index + 1
                for part, ordinal in _parts_of(entry):
                    yield _Found(position, part, entry, ordinal)
                    position += part.count
                if self._is_spent(entry):
                    self._next = entry.next_position
                    return

    def _of_tag(self, tag: str, number: int) -> Iterator[_Found]:
        log, partition = self._log, self._partition
        entry: Entry | None = None
        parts: list[tuple[Part, int]] = []
        while slices := log.tag_slices(partition, tag, number, forward=True, slices_max=_SLICES_AT_ONCE):
            for piece in slices:
                if piece.index > self._bound:
                    return
                if entry is None or entry.index != piece.index:
                    if entry is not None and self._is_spent(entry):
                        self._next = piece.first_number
                        return
                    (entry,) = log.entries_at(partition, [piece.index])
                    parts = _parts_of(entry)
                part, ordinal = parts[piece.part]
                yield _Found(piece.first_number, part, entry, ordinal)
                number = piece.first_number + piece.count

    def _is_spent(self, examined: Entry) -> bool:
        self._so_far.work += examined.memory_bytes
        return self._so_far.work >= WORK_BYTES


def _parts_of(entry: Entry) -> list[tuple[Part, int]]:
    """Each part, with the ordinal of its append."""
    return [(part, ordinal) for ordinal, append in enumerate(entry.appends) for part in append.parts]
