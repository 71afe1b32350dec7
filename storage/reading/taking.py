"""Finds the types of the events that a deletion takes from a log (`model.deletion.taken`).

It reads the entry of each of their appends, so it works in steps, and stops at a limit.
"""

from collections.abc import Iterator

from allsource.storage.interface import Storage
from allsource.storage.model.chunks import unpack_chunks
from allsource.storage.model.deletion.deletions import DeletionState
from allsource.storage.model.deletion.taken import Taken, combined, unknown
from allsource.storage.model.entry import Entry, LocatedPart
from allsource.storage.model.lookups import STEP_WORK
from allsource.storage.pacing import Interrupted
from allsource.storage.reading.runs import StreamSequence, part_of

STEPS_MAX = 400
"""The types of the events that are left after this many steps are unknown. A step takes about 250 small
appends."""
_PART_WORK, _EVENT_WORK = 16 << 10, 512
"""The work of an append and of an unpacked event, in the unit of `STEP_WORK`."""
_SLICES_AT_ONCE = 64


class TakingScan:
    """Summarizes the events of a stream that has this state, from its first version on."""

    def __init__(self, store: Storage, partition: int, stream: str, state: DeletionState) -> None:
        self._store, self._partition, self._state = store, partition, state
        self._sequence = StreamSequence(store, partition, stream)
        self._next = state.first_version
        self._steps = 0
        self._found: tuple[Taken, ...] = ()

    def until(self, last: int, *, may_pause: bool) -> tuple[Taken, ...] | None:
        """The summaries up to a version, or None if that takes another step. It also pauses for events that
        are not written yet. Raises `Corrupt` and `Interrupted`."""
        if self._next <= last and may_pause and self._steps < STEPS_MAX:
            self._step(last)
            self._steps += 1
            if self._next <= last:
                return None
        return self._found if self._next > last else (*self._found, unknown())

    def _step(self, last: int) -> None:
        found, work, began = list(self._found), 0, self._next
        entry: Entry | None = None
        try:
            while self._next <= last:
                most = min(_SLICES_AT_ONCE, last + 1 - self._next)
                if not (slices := self._sequence.slices(self._next, forward=True, slices_max=most)):
                    return
                for piece in slices:
                    if piece.first_version > last or work >= STEP_WORK:
                        self._next = max(self._next, piece.first_version)
                        return
                    if entry is None or entry.index != piece.index:
                        (entry,) = self._store.entries_at(self._partition, [piece.index])
                        work += entry.memory_bytes
                    found += self._taken_from(entry, part_of(self._sequence, entry, piece), last)
                    work += _PART_WORK + _EVENT_WORK * piece.count
                    self._next = min(piece.first_version + piece.count, last + 1)
        except Interrupted:
            if self._next == began:
                raise
        finally:
            self._found = combined(found)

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
