"""A partition's log as its writer, a leader or an embedded store, must see it to decide the next append.

`model.appends.decision` makes the decision. Its input must include uncommitted entries, and appends that
are decided but not yet proposed, because a second append is ordered after the first before the first
commits.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import partial

from allsource.storage.interface import Storage
from allsource.storage.model.appends.conditions import Matched, Unfinished
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.chunks import PLAIN, Chunk
from allsource.storage.model.deletion.deletions import Deletion, DeletionState, bitmaps_of, record_in
from allsource.storage.model.deletion.taken import Taken
from allsource.storage.model.deletion.views import DeletionRecords, head_of
from allsource.storage.model.entry import Entry, NewAppend, Part, Place
from allsource.storage.model.history import Lineage, current_history
from allsource.storage.model.labels import Match
from allsource.storage.model.log import MarkAt
from allsource.storage.model.partition import DELETION_MARKS, tag_of
from allsource.storage.model.recent import Recent
from allsource.storage.model.timer_state.timer_history import NOWHERE
from allsource.storage.model.timer_state.timer_records import StreamTimers, may_hold, stream_mark, timers_in
from allsource.storage.model.timer_state.timer_scan import Pausing, finished
from allsource.storage.pacing import pacer_of
from allsource.storage.reading.committed import began_with_kept_ids, was_deleted_by
from allsource.storage.reading.conditions import ConditionSearch
from allsource.storage.reading.taking import TakingScan
from allsource.storage.reading.timers import DecodedRecords, record_at

HEADS_MAX = 4096
"""Stream heads cached per partition, in each of two generations. The same limit applies to tags,
labels and marks."""


class LogView:
    """The leader's `decision.DecisionLog`: one partition's newest stream heads, tag numbers, labels, marks
    and event ids, including uncommitted ones.

    Invariant: the view equals a replay of the core's in-memory log, followed by the appends passed to
    `decided` that are about to be proposed. Storage holds the log up to the last write, and this class
    holds everything newer until `written`. Whatever else it holds is a cache.
    """

    __slots__ = (
        "_decoded",
        "_deletions",
        "_heads",
        "_ids",
        "_indexes",
        "_is_ahead",
        "_labels",
        "_lineage",
        "_marks",
        "_parts",
        "_records",
        "_scans",
        "_tagged",
        "_tags",
        "_timers",
        "_unwritten_labels",
        "_window_start_us",
        "lookups",
        "pacer",
        "partition",
        "timer_bytes",
    )

    def __init__(
        self,
        indexes: Storage,
        partition: int,
        window_start_us: Callable[[], int],
        lineage: Callable[[int], Lineage],
    ) -> None:
        """`window_start_us` returns the time at which the deduplication window begins now, and `lineage`
        the forks of a partition."""
        self._lineage = lineage
        self.partition = partition
        self._window_start_us = window_start_us
        self._indexes = indexes
        self.pacer = pacer_of(indexes)
        self._heads: Recent[str, tuple[int, int]] = Recent(HEADS_MAX)
        self._tags: Recent[str, tuple[int, int]] = Recent(HEADS_MAX)
        self._marks: Recent[str, MarkAt] = Recent(HEADS_MAX)
        self._labels: Recent[tuple[str, str], int] = Recent(HEADS_MAX)
        """By tag and label: the number of the newest event with both, or 0."""
        self._unwritten_labels = 0
        """How many labels storage does not have yet. If they exceed the cache, it is not used."""
        self._tagged: list[tuple[Part, NewAppend, int]] = []
        """The parts with a tag that storage does not have yet, each with its append and log index."""
        self._ids: dict[bytes, Place] = {}
        self._parts: list[Part] = []
        """All parts that storage does not have yet."""
        self._deletions: dict[str, DeletionState] = {}
        """The states that storage does not have yet."""
        self._scans: dict[str, dict[Deletion, TakingScan]] = {}
        """By stream, the progress of the deletions that are not decided yet."""
        self._timers: dict[str, tuple[bytes, Place]] = {}
        """The timer records that storage does not have yet, by their marks."""
        self._records = DeletionRecords(indexes, partition, with_taken=True)
        self.lookups = self._records.lookups
        """Fetches every entry that the view reads. While it has a limit, a lookup can raise
        `LimitReached`."""
        self._decoded = DecodedRecords(indexes, partition, self.lookups)
        self.timer_bytes = 0
        """See `timer_records.TimerLog.timer_bytes`."""
        self._is_ahead = False
        """Whether the view holds state that storage does not have yet."""

    def head(self, stream: str) -> tuple[int, int]:
        """See `decision.DecisionLog.head`."""
        head = self._heads[stream]
        if head is None:
            head = head_of(self._indexes, self.partition, stream, self._records)
            if not self._is_ahead:  # `written` is not called if every append is rejected
                self._heads.age()
            self._heads[stream] = head
        return head

    def deletion(self, stream: str) -> DeletionState:
        """The effect of the stream's deletions so far."""
        state = self._deletions.get(stream)
        return self._records.state_at(stream)[0] if state is None else state

    def taken_by(self, command: Deletion, last: int, *, may_pause: bool) -> tuple[Taken, ...] | None:
        """See `decision.DecisionLog.taken_by`."""
        stream = command.stream
        if stream not in self._scans and len(self._scans) >= HEADS_MAX:  # of abandoned requests
            del self._scans[next(iter(self._scans))]
        scans = self._scans.setdefault(stream, {})
        if command not in scans:
            scans[command] = TakingScan(self._indexes, self.partition, stream, self.deletion(stream))
        unwritten = [part for part in self._parts if part.stream == stream]
        return scans[command].with_unwritten(last, unwritten, may_pause=may_pause)

    def timers(self, stream: str) -> tuple[StreamTimers, Place]:
        """See `timer_records.TimerLog.timers`."""
        found = self._timer_record(stream)
        return (StreamTimers(stream), NOWHERE) if found is None else (timers_in(found[0]), found[1])

    def may_have_timers(self, stream: str, names: Sequence[str]) -> bool:
        """See `timer_records.TimerLog.may_have_timers`."""
        found = self._timer_record(stream)
        return found is not None and may_hold(found[0], names)

    def _timer_record(self, stream: str) -> tuple[bytes, Place] | None:
        found = self._timers.get(stream_mark(stream)) if self._timers else None
        if found is None:
            found = record_at(self._indexes, self.partition, stream, decoded=self._decoded)
        if found is not None:
            self.timer_bytes += len(found[0])
        return found

    def tag(self, tag: str) -> tuple[int, int]:
        """`(newest number, index of the entry that holds it)`, or zeros if the tag has no events."""
        newest = self._tags[tag]
        if newest is None:
            head = self._indexes.tag_head(self.partition, tag)
            if not self._is_ahead:
                self._tags.age()
            newest = self._tags[tag] = (head.number, head.index) if head is not None else (0, 0)
        return newest

    def mark(self, name: str) -> MarkAt | None:
        """The mark's newest state, or None if it was never moved."""
        mark = self._marks[name]
        if mark is None:
            mark = self._indexes.mark(self.partition, name)
            if not self._is_ahead:
                self._marks.age()
            if mark is not None:
                self._marks[name] = mark
        return mark

    def history(self) -> int:
        """See `decision.DecisionLog.history`."""
        return current_history(self._lineage(self.partition))

    def first_match(self, tag: str, query: Sequence[Match], after: int) -> Matched | Unfinished | None:
        """See `decision.DecisionLog.first_match`."""
        possible = [item for item in query if self._may_match(tag, item, after)]
        if query and not possible:  # the common case
            return None
        search = ConditionSearch(tag, possible, after, self.deletion)
        if (stored := search.in_storage(self._indexes, self.partition, self.lookups)) is not None:
            return stored
        return self._first_unwritten(search, tag)

    def _may_match(self, tag: str, item: Match, after: int) -> bool:
        """Whether each label of the item may have been used above the number `after`."""
        if self._unwritten_labels > HEADS_MAX:
            return True
        for label in item.labels:
            newest = self._labels[tag, label]
            if newest is None:
                rows = self._indexes.label_slices(
                    self.partition, label, tag, NUMBER_MAX, forward=False, slices_max=1
                )
                if not self._is_ahead:
                    self._labels.age()
                newest = self._labels[tag, label] = rows[0].first_number + rows[0].count - 1 if rows else 0
            if newest <= after:
                return False
        return True

    def _first_unwritten(self, search: ConditionSearch, tag: str) -> Matched | None:
        for part, new, index in self._tagged:
            if tag_of(part.stream) == tag and (number := search.in_part(part, partial(_chunks, new, part))):
                return Matched(number, index)
        return None

    def place_of_append(self, first_event_id: bytes) -> Place | None:
        """Where the append is that has a part with this first event id, or None."""
        place = self._ids.get(first_event_id)
        if place is None:
            place = self._indexes.place_of_append(self.partition, first_event_id)
        return place

    def has_expired(self, place: Place, unless_kept: bool = False) -> bool:
        """See `decision.DecisionLog.has_expired`."""
        return self.has_deletions and finished(self.expiry(place, unless_kept))

    def expiry(self, place: Place, unless_kept: bool = False) -> Pausing[bool]:
        """`has_expired`, with a pause for each stream of that append."""
        return was_deleted_by(
            self._indexes, self.partition, place, self._window_start_us(), self._records, unless_kept
        )

    def began_with_kept_ids(self, stream: str) -> bool:
        """Whether the stream has lost its first append, and that one's entry keeps the id of each of
        the stream's events."""
        if not self.has_deletions or self.deletion(stream).first_version == 1:
            return False
        return began_with_kept_ids(self._indexes, self.partition, stream, self.lookups)

    @property
    def has_deletions(self) -> bool:
        """Whether `head`, `deletion` and `has_expired` may have to fetch entries."""
        return self._indexes.has_deletions

    def decided(self, new: NewAppend, place: Place) -> None:
        """Record an append that will be at `place`. Storage receives it with the next write."""
        index = place.index
        heads, ids = self._heads, self._ids
        self._is_ahead = True
        for part in new.append.parts:
            heads[part.stream] = (part.first_version + part.count - 1, index)
            ids[part.first_id] = place
            self._parts.append(part)
            if part.first_tag_number:
                tag, last = tag_of(part.stream), part.first_tag_number + part.count - 1
                self._tags[tag] = (last, index)
                self._tagged.append((part, new, index))
                if part.labels:
                    self._note_labels(tag, part.labels, last)
        for name, position, generation in new.append.marks:
            self._marks[name] = MarkAt(position, generation, index, place.ordinal)
            if name.startswith(DELETION_MARKS):
                self._deleted(new.data[0], index)
        if new.append.marks:
            for record in new.append.timers:
                self._timers[record.mark] = record.content, place

    def _deleted(self, packed: bytes, index: int) -> None:
        command, state = record_in(Chunk(1, len(packed), PLAIN, packed))
        self._deletions[command.stream] = state.with_archive(bitmaps_of(command.stream, self.mark))
        self._scans.pop(command.stream, None)
        version, _ = self.head(command.stream)
        self._heads[command.stream] = (state.head_version(abs(version)), index)

    def proposed(self, entry: Entry) -> None:
        """Record all the appends of an entry that storage may not have yet."""
        for ordinal, append in enumerate(entry.appends):
            data = [chunk.data for chunks in entry.content(ordinal) for chunk in chunks]
            self.decided(NewAppend(append, tuple(data)), Place(entry.index, ordinal))

    def _note_labels(self, tag: str, labels: Sequence[str], last: int) -> None:
        self._unwritten_labels += len(labels)
        if self._unwritten_labels > HEADS_MAX:
            self._labels.clear()
            return
        for label in labels:
            self._labels[tag, label] = last

    def written(self) -> None:
        """Note that storage now holds everything decided so far."""
        self._ids.clear()
        self._parts.clear()
        self._deletions.clear()
        if self._timers:
            self._timers.clear()
            self._decoded.clear()
        self._is_ahead = False
        self._heads.age()
        if self._tags:
            self._tags.age()
        if self._tagged:
            self._tagged.clear()
            self._unwritten_labels = 0
        if self._labels:
            self._labels.age()
        if self._marks:
            self._marks.age()

    def forget(self) -> None:
        """Clear the view after a change of leadership: another leader may have truncated or appended."""
        self._heads.clear()
        self._tags.clear()
        self._labels.clear()
        self._tagged.clear()
        self._unwritten_labels = 0
        self._marks.clear()
        self._deletions.clear()
        self._scans.clear()
        self._timers.clear()
        self._decoded.clear()
        self._records.clear()
        self._ids.clear()
        self._parts.clear()
        self._is_ahead = False


def _chunks(new: NewAppend, wanted: Part) -> Iterator[Chunk]:
    """The chunks of one of an append's parts."""
    data = iter(new.data)
    for part in new.append.parts:
        for head in part.chunks:
            packed = next(data)
            if part is wanted:
                yield Chunk(head.count, head.raw_size, head.codec, packed)
