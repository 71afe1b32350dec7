"""Finds the types of the events that a deletion takes from a log (`model.deletion.taken`).

It reads the entry of each of their appends, in the write path. So it works in short steps, between which
other appends are decided, and it stops at a limit. An entry can hold a thousand appends, so a part far
inside one is found without decoding the others. Its positions are then known only to be within that entry.
"""

from collections.abc import Iterator, Sequence

import msgpack

from allsource.storage.interface import Storage
from allsource.storage.model.chunks import unpack_chunks
from allsource.storage.model.deletion.deletions import DeletionState
from allsource.storage.model.deletion.taken import Taken, combined, unknown
from allsource.storage.model.entry import Entry, LocatedPart, Part, heads_of, span_of
from allsource.storage.model.log import StreamSlice
from allsource.storage.pacing import Interrupted, pacer_of
from allsource.storage.reading.runs import StreamSequence, part_of

STEP_WORK = 32
"""The work of a step, in small appends."""
STEPS_MAX = 4000
"""The types of the events that are left after this many steps are unknown."""
_BYTES_PER_WORK, _EVENTS_PER_WORK = 16 << 10, 16
"""How much of an entry is decoded, and how many events are unpacked, in the time of a small append."""
_DISK_S = 0.002
"""A step ends when it has waited this long for the disk."""
_PARTS_DECODED_MAX = 8
"""The entry is decoded for a part with up to this many before it."""

type _Kind = tuple[tuple[str, ...], bool]
"""A part's types, and whether it has labels."""


def kind_in(record: bytes, stream: str, piece: StreamSlice) -> _Kind | None:
    """The kind of a part, found by its first three fields in a verified record. None in doubt."""
    heads, start = heads_of(record), msgpack.packb([stream, piece.first_version, piece.count])[1:]
    at = heads.find(start)
    if at < 1 or heads.find(start, at + 1) >= 0:
        return None
    unpacker = msgpack.Unpacker(use_list=False)
    unpacker.feed(heads[at - 1 :])
    match unpacker.unpack():
        case (_, _, _, _, _, tuple(types), _, *labels):
            return types, any(labels)
    return None


class TakingScan:
    """Summarizes the events of a stream that has this state, from its first version on."""

    def __init__(self, store: Storage, partition: int, stream: str, state: DeletionState) -> None:
        self._store, self._partition, self._stream, self._state = store, partition, stream, state
        self._sequence = StreamSequence(store, partition, stream)
        self._next = state.first_version
        self._steps = self._work = 0
        self._found: list[Taken] = []

    def with_unwritten(
        self, last: int, unwritten: Sequence[Part], *, may_pause: bool
    ) -> tuple[Taken, ...] | None:
        """Like `until`, if the stream ends with these parts, which have no positions yet."""
        parts = [
            part for part in unwritten if self._next <= part.last_version and part.first_version <= last
        ]
        if (
            found := self.until(parts[0].first_version - 1 if parts else last, may_pause=may_pause)
        ) is None:
            return None
        after = max((each.last for each in found), default=0)
        newest = [
            Taken(each, after + 1, 0, 0, labelled_in=int(bool(part.labels)))
            for part in parts
            for each in part.types
        ]
        return combined([*found, *newest])

    def until(self, last: int, *, may_pause: bool) -> tuple[Taken, ...] | None:
        """The summaries up to a version, or None if that takes another step. Raises `Corrupt` and
        `Interrupted`."""
        if self._next <= last and may_pause and self._steps < STEPS_MAX:
            self._step(last)
            if self._next <= last:
                return None
        return combined(self._found if self._next > last else [*self._found, unknown()])

    def _step(self, last: int) -> None:
        pacer, began, self._work = pacer_of(self._store), self._next, 0
        until_s = pacer.waited_s() + _DISK_S
        try:
            most = min(STEP_WORK, last + 1 - began)
            for piece in self._sequence.slices(began, forward=True, slices_max=most):
                if piece.first_version <= last:
                    self._take(piece, last)
                self._next = min(piece.first_version + piece.count, last + 1)
                if self._next > last or self._work >= STEP_WORK or pacer.waited_s() > until_s:
                    break
        except Interrupted:
            if self._next == began:
                raise
        self._found, self._steps = list(combined(self._found)), self._steps + 1

    def _take(self, piece: StreamSlice, last: int) -> None:
        self._work += 1
        low, high = piece.first_version, piece.first_version + piece.count - 1
        is_whole = self._next <= low and high <= last and not self._state.blanks(low, high)
        if is_whole and piece.part > _PARTS_DECODED_MAX:
            (record,) = self._store.records(self._partition, piece.index, piece.index, 1)
            if (kind := kind_in(record, self._stream, piece)) is not None:
                (types, has_labels), (start, count) = kind, span_of(record)
                place = start + piece.part, start + count - 1, piece.timestamp_us
                self._found += [Taken(each, *place, labelled_in=int(has_labels)) for each in types]
                return
        (entry,) = self._store.entries_at(self._partition, [piece.index])
        located = part_of(self._sequence, entry, piece)
        self._found += self._taken_from(entry, located, last)
        self._work += entry.memory_bytes // _BYTES_PER_WORK
        self._work += piece.count // _EVENTS_PER_WORK * (len(located.part.types) > 1)

    def _taken_from(self, entry: Entry, located: LocatedPart, last: int) -> Iterator[Taken]:
        part, time_us, is_erased = located.part, entry.timestamp_us, self._state.blanks
        low, high = max(self._next, part.first_version), min(last, part.last_version)
        to_position = located.first_position - part.first_version
        labelled_in = int(bool(part.labels))
        if len(part.types) == 1 and not is_erased(low, high):
            yield Taken(
                part.types[0], low + to_position, high + to_position, time_us, labelled_in=labelled_in
            )
            return
        firsts: dict[tuple[str, bool], int] = {}
        lasts: dict[tuple[str, bool], int] = {}
        events = unpack_chunks(entry.chunks(located))
        for version, (_, event_type, _, _, _) in enumerate(events, part.first_version):
            if low <= version <= high:
                kind = event_type, is_erased(version, version)
                firsts.setdefault(kind, version + to_position)
                lasts[kind] = version + to_position
        for kind, first in firsts.items():
            yield Taken(
                kind[0], first, lasts[kind], time_us, kind[1], labelled_in=0 if kind[1] else labelled_in
            )
