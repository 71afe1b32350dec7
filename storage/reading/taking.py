"""Finds the types of the events that a deletion takes from a log (`model.deletion.taken`).

It reads the entry of each of their appends, in the write path. So it works in short steps, between which
other appends are decided, and it stops at a limit.
"""

from collections.abc import Iterator

from allsource.storage.interface import Storage
from allsource.storage.model.chunks import unpack_chunks
from allsource.storage.model.deletion.deletions import Deletion, DeletionState
from allsource.storage.model.deletion.taken import Taken, combined, unknown
from allsource.storage.model.entry import Entry, LocatedPart
from allsource.storage.model.recent import Recent
from allsource.storage.pacing import Interrupted
from allsource.storage.reading.runs import StreamSequence, part_of

STEP_WORK = 64
"""The work of a step, in small appends. It takes about a millisecond."""
STEPS_MAX = 2000
"""The types of the events that are left after this many steps are unknown."""
_BYTES_PER_WORK, _EVENTS_PER_WORK = 8 << 10, 16
"""How much of an entry is decoded, and how many events are unpacked, in the time of a small append."""
_STREAMS_MAX = 4096
_SHARED_BYTES = 1 << 20


class TakingScans:
    """The progress of a partition's deletions that are not decided yet. Streams that were written together
    are often deleted together, so their scans share the decoded entries."""

    def __init__(self, store: Storage, partition: int) -> None:
        self._store, self._partition = store, partition
        self._scans: dict[str, dict[Deletion, _Scan]] = {}
        self._entries: Recent[int, Entry] = Recent(_SHARED_BYTES, lambda entry: entry.memory_bytes)

    def until(
        self, command: Deletion, state: DeletionState, last: int, *, may_pause: bool
    ) -> tuple[Taken, ...] | None:
        """The summaries of a stream with this state, from its first version to `last`. None if that takes
        another step, as it does for events that are not written yet. Raises `Corrupt` and `Interrupted`."""
        if command.stream not in self._scans and len(self._scans) >= _STREAMS_MAX:  # of abandoned requests
            del self._scans[next(iter(self._scans))]
        scans = self._scans.setdefault(command.stream, {})
        if (scan := scans.get(command)) is None:
            scan = scans[command] = _Scan(
                StreamSequence(self._store, self._partition, command.stream), state
            )
        if scan.next <= last and may_pause and scan.steps < STEPS_MAX:
            self._step(scan, last)
            if scan.next <= last:
                return None
        return scan.found if scan.next > last else (*scan.found, unknown())

    def end(self, stream: str) -> None:
        """Forget a stream's scans, because its state has changed."""
        self._scans.pop(stream, None)
        if not self._scans:
            self._entries.clear()

    def clear(self) -> None:
        """Forget everything, because the log may have been truncated."""
        self._scans.clear()
        self._entries.clear()

    def _step(self, scan: _Scan, last: int) -> None:
        found, work, began = list(scan.found), 0, scan.next
        try:
            most = min(STEP_WORK, last + 1 - scan.next)
            for piece in scan.sequence.slices(scan.next, forward=True, slices_max=most):
                if piece.first_version > last or work >= STEP_WORK:
                    scan.next = max(scan.next, piece.first_version)
                    break
                if (entry := self._entries[piece.index]) is None:
                    (entry,) = self._store.entries_at(self._partition, [piece.index])
                    self._entries.put(piece.index, entry)
                    work += entry.memory_bytes // _BYTES_PER_WORK
                located = part_of(scan.sequence, entry, piece)
                found += scan.taken_from(entry, located, last)
                work += 1 if len(located.part.types) == 1 else 1 + piece.count // _EVENTS_PER_WORK
                scan.next = min(piece.first_version + piece.count, last + 1)
        except Interrupted:
            if scan.next == began:
                raise
        scan.found, scan.steps = combined(found), scan.steps + 1


class _Scan:
    """The progress of one command."""

    def __init__(self, sequence: StreamSequence, state: DeletionState) -> None:
        self.sequence, self._state = sequence, state
        self.next = state.first_version
        self.steps = 0
        self.found: tuple[Taken, ...] = ()

    def taken_from(self, entry: Entry, located: LocatedPart, last: int) -> Iterator[Taken]:
        part, time_us, is_erased = located.part, entry.timestamp_us, self._state.blanks
        low, high = max(self.next, part.first_version), min(last, part.last_version)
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
