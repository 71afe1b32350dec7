"""Counts the bytes of each namespace's live events, labels, timers and marks in a committed log.

Each prefix has a tally of its own, so a namespace keeps its size when it gets another. The count is exact
as of one log index. Three kinds of work advance it, in this order of priority:

1. **Following** reads the new entries. It adds their events and new marks, and replaces streams' timers.
2. A **removal** subtracts what the deletion records of one page have removed. It finds the events through
   the index, so it costs as much as was deleted, whatever the size of the log.
3. **Filling** reads the entries from before a namespace was declared, once.

What leaves the size waits for scavenging, and is counted apart until then (`waiting_bytes`).

A removal needs the events, so scavenging must not pass the saved count (rule 147). If it has, the saved
count is ignored, and everything is counted again.
"""

from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import suppress
from copy import replace
from functools import lru_cache
from typing import NamedTuple, Protocol

import msgspec

from allsource.storage.model.cleanup.pace import UNPACED, Pace
from allsource.storage.model.cleanup.retention_cache import CacheStore
from allsource.storage.model.cleanup.retention_sizes import live_runs
from allsource.storage.model.cleanup.scavenge import Scavenge, ScavengeStore, rewritten_as_of
from allsource.storage.model.cleanup.waiting_bytes import Notes, WaitingBytes, note
from allsource.storage.model.deletion.deletions import INTACT, DeletionState, mark_name, merged, record_in
from allsource.storage.model.deletion.views import DeletionView, state_at
from allsource.storage.model.entry import GAP, Append, Entry, LocatedPart, Part, with_deletions
from allsource.storage.model.errors import Unavailable
from allsource.storage.model.log import StreamSlice
from allsource.storage.model.part_labels import label_bytes
from allsource.storage.model.partition import DELETIONS
from allsource.storage.model.recovery.forced import RESTORED
from allsource.storage.model.stream_names.namespaces import NO_NAMESPACES, Namespace, Namespaces
from allsource.storage.model.timer_state.timer_records import (
    COUNT_MARK,
    STREAM_MARKS,
    pending_in,
    stream_mark,
)

MARK_BYTES = 64
"""What a mark counts besides its name. Groups' marks belong to no namespace."""
LABEL_BYTES = 32
"""What a label counts besides its text, for its row in the index."""
SAVE_AFTER_BYTES = 4 << 20
"""The count is saved once its loss would repeat the reading of this much of the log."""
_PAGE_BYTES = 64 << 10
_WRITTEN_BYTES = 16 << 20
"""For all partitions together."""
_TAKEN_MAX = 128
_CACHED_NAMES = 256
_SLICES_AT_ONCE = 256
_PARTS_MAX = 20_000
"""How many parts a removal collects before it reads them. Many streams can share an entry."""


class CountedLog(ScavengeStore, CacheStore, Protocol):
    """The part of `Storage` that a count uses."""


class Tally(msgspec.Struct, array_like=True):
    """One prefix's `size` in the entries up to `filled` and after `declared`."""

    declared: int
    filled: int = 0
    size: int = 0
    waiting: WaitingBytes = msgspec.field(default_factory=WaitingBytes)
    timers: int = 0
    """How many are pending."""
    removals: int = 0
    """How many streams have removed events that are not yet subtracted."""
    new_events: int = 0
    new_bytes: int = 0
    """What this replica has appended as a leader since `take_appended`."""

    def has(self, index: int) -> bool:
        """Whether the entry at this index is counted."""
        return not self.filled < index <= self.declared

    def take_appended(self) -> tuple[int, int]:
        """The events and bytes that were appended since the last call."""
        appended, self.new_events, self.new_bytes = (self.new_events, self.new_bytes), 0, 0
        return appended


class _Saved(msgspec.Struct, array_like=True):
    index: int
    replica: tuple[int, bytes | None, list[int]]
    """See `_identity`."""
    tallies: dict[str, tuple[int, int, int]]
    waiting: dict[str, WaitingBytes] | None = None
    """None in a count of 0.13, which also lacks the labels."""
    timers: dict[str, int] = {}


class _Held(NamedTuple):
    """What a mark counts: its name, or its stream's pending timers."""

    size: int = 0
    record_bytes: int = 0
    """The length of that timer record."""
    superseded_bytes: int = 0
    """The length of the earlier ones among the same appends."""
    timers: int = 0


class _Removed(NamedTuple):
    """The versions of a stream that may be live in the state `before`, but not `after`."""

    stream: str
    versions: list[tuple[int, int]]
    before: DeletionState
    after: DeletionState
    tally: Tally
    counted: Tally
    """The tally at that time. Filling counts later entries by the newer state."""
    waiting: Notes
    record: int
    """The log index of the last record that has removed them."""
    only_truncates: bool
    """Otherwise, clearing also removes the stream's timer records."""


class Written:
    """The newest consecutive entries of a log, so that following need not read and decode them again."""

    def __init__(self, bytes_max: int) -> None:
        self._entries: list[Entry] = []
        self._room = self._bytes_max = bytes_max
        self._next_index = 0

    def add(self, entries: Sequence[Entry]) -> None:
        """Note a write, which replaces all entries from its first one on."""
        for entry in entries:
            self._room -= len(entry.record)
            if entry.index != self._next_index or self._room < 0 or entry.kind == GAP:
                self._entries, self._room, self._next_index = [], self._bytes_max, entry.index + 1
            else:
                self._entries.append(entry)
                self._next_index += 1

    def take(self, after: int, last: int) -> list[Entry]:
        """A page of the entries after an index, up to the committed `last`; empty if it lacks them."""
        start = after + 1 - (self._next_index - len(self._entries))
        if start < 0:
            return []
        end = start + min(_TAKEN_MAX, last - after)
        self._room += sum([len(entry.record) for entry in self._entries[:end]])
        taken, self._entries = self._entries[start:end], self._entries[end:]
        return taken


class PartitionSizes:
    """The count for the replica with this `number`, whose log is committed up to `bound`. It continues from
    the saved one if it `may_load`. After an exception from `step`, it cannot be used."""

    def __init__(
        self,
        store: CountedLog,
        partition: int,
        number: int,
        bound: int,
        pace: Pace = UNPACED,
        *,
        may_load: bool = True,
    ) -> None:
        self.bound = bound
        """The caller raises it as entries are committed."""
        self.namespaces = NO_NAMESPACES
        """The caller sets them. `step` applies them."""
        self.led_term = 0
        """The caller sets it to the last term that the replica has led. Only its entries are traffic."""
        self.index = bound
        """The log index as of which the sizes hold."""
        self.tallies: dict[str, Tally] = {}
        """By prefix."""
        self.saved = 0
        """The index up to which the log may be scavenged."""
        self.save_at = 0
        """The caller sets it to the `saved` that it waits for."""
        self.written = Written(_WRITTEN_BYTES // store.partition_count)
        """The caller adds all further writes to it, or none."""
        self._store, self._partition, self._number = store, partition, number
        self._read = pace.read
        self._key = f"namespace-sizes/{partition}"
        self._opened_at = bound
        self._cleared = 0
        """No deletion up to this index waits for a backup."""
        self._declared: Namespaces | None = None
        self._tally_of: Callable[[str], Tally | None] = lambda name: None
        """For a stream or a mark."""
        self._removals: deque[Iterator[None]] = deque()
        self._unfilled: list[Tally] = []
        self._unsaved_bytes = 0
        self._steps = self._work()
        if may_load:
            self._load()

    @property
    def is_behind(self) -> bool:
        """Whether new entries are uncounted."""
        return self.index < self.bound

    def is_provisional(self, tally: Tally) -> bool:
        """Whether the size may be far from the truth."""
        return tally.filled < tally.declared or tally.removals > 0 or self.index < self._opened_at

    def step(self) -> bool:
        """Work for a short time. Returns False if nothing is left. Raises the errors of the store."""
        return not next(self._steps)

    def note_scavenged(self, run: Scavenge) -> None:
        """Release what a finished run has removed from the log."""
        self._cleared = run.reached().for_backup
        for prefix, tally in self.tallies.items():
            if tally.waiting.release(run.reached(prefix)):
                self._unsaved_bytes = SAVE_AFTER_BYTES

    def _work(self) -> Iterator[bool | None]:
        """Yields True when idle. A page of following or filling ends before other work begins."""
        while True:
            if self._declared is not self.namespaces:
                yield from self._declare(self.namespaces)
            elif self.is_behind:
                yield from self._follow()
            elif self._removals:
                self._removals.rotate()  # a small removal must not wait for a large one
                if next(self._removals[0], True):
                    self._removals.popleft()
            elif self.saved < self.save_at <= self.index or self._unsaved_bytes >= SAVE_AFTER_BYTES:
                yield from self._save()
            elif self._unfilled:
                yield from self._fill()
            else:
                yield True
                continue
            yield None

    # -- the saved count

    def _identity(self, index: int) -> tuple[int, bytes | None, list[int]]:
        """An index and a term identify a log's beginning. Another replica may have received less of it."""
        terms = [entry.term for entry in self._store.entries(self._partition, max(1, index), index, 0)]
        return self._number, self._store.get_meta(RESTORED), terms

    def _load(self) -> None:
        with suppress(msgspec.DecodeError):  # none is saved
            saved = msgspec.msgpack.decode(self._store.get_meta(self._key) or b"", type=_Saved)
            is_current = rewritten_as_of(self._store, self._partition) <= saved.index
            is_whole = saved.waiting is not None or not (
                self._store.has_format_4 or self._store.has_deletions
            )
            if is_current and is_whole and saved.replica == self._identity(saved.index):
                self.index = self.saved = saved.index
                for key, values in saved.tallies.items():
                    self.tallies[key] = Tally(
                        *values, (saved.waiting or {}).get(key, WaitingBytes()), saved.timers.get(key, 0)
                    )

    def _save(self) -> Iterator[None]:
        tallies = {key: (each.declared, each.filled, each.size) for key, each in self.tallies.items()}
        identity = yield from self._read(self._identity, self.index)
        waiting = {key: each.waiting for key, each in self.tallies.items() if each.waiting}
        timers = {key: each.timers for key, each in self.tallies.items() if each.timers}
        saved = _Saved(self.index, identity, tallies, waiting, timers)
        with suppress(Unavailable):  # scavenging must continue on a full disk
            self._store.stage_meta({self._key: msgspec.msgpack.encode(saved)})
        self.saved, self._unsaved_bytes = self.index, 0

    # -- the namespaces

    def _declare(self, namespaces: Namespaces) -> Iterator[None]:
        by_prefix, tallies = (
            Namespaces(Namespace(p, (p,)) for each in namespaces for p in each.prefixes),
            {},
        )
        for each in by_prefix:
            if (tally := self.tallies.get(each.name)) is None:
                is_new = yield from self._lacks(each)
                tally = Tally(self.index, filled=self.index if is_new else 0)
            tallies[each.name] = tally

        @lru_cache(_CACHED_NAMES)
        def tally_of(name: str) -> Tally | None:
            owner = by_prefix.owning(name)
            return None if owner is None else tallies[owner.name]

        self._declared, self._tally_of, self.tallies = namespaces, tally_of, tallies
        self._unfilled = [tally for tally in tallies.values() if tally.filled < tally.declared]

    def _lacks(self, namespace: Namespace) -> Generator[None, None, bool]:
        """Whether the indexes show that the partition has nothing of a namespace."""
        store, partition = self._store, self._partition

        def has_names(prefix: str) -> bool:
            return bool(
                store.streams(partition, prefix=prefix, limit=1)
                or store.mark_names(partition, prefix, "", 1)
            )

        for prefix in namespace.stream_prefixes:
            if (yield from self._read(has_names, prefix)):
                return False
        timers = yield from self._read(lambda: store.mark(partition, COUNT_MARK, index_max=self.index))
        return timers is None or not timers.position

    # -- reading the log

    def _page(self, after: int, last: int, known: list[Entry]) -> Generator[None, None, list[Entry]]:
        entries = known or (
            yield from self._read(self._store.entries, self._partition, after + 1, last, _PAGE_BYTES)
        )
        self._unsaved_bytes += sum([len(entry.record) for entry in entries])
        return entries

    def _follow(self) -> Iterator[None]:
        bound = self.bound
        entries = yield from self._page(self.index, bound, self.written.take(self.index, bound))
        last = min(bound, entries[-1].index)  # a gap can end later
        marked: list[Append] = []
        tally_of, led_term, may_have_labels = self._tally_of, self.led_term, self._store.has_format_4
        for entry in entries:
            is_new = entry.term == led_term and entry.index > self._opened_at
            for append in entry.appends:
                if append.marks:
                    marked.append(append)
                for part in append.parts:
                    if (tally := tally_of(part.stream)) is not None:
                        for chunk in part.chunks:
                            tally.size += chunk.raw_size
                            if is_new:
                                tally.new_events += chunk.count
                                tally.new_bytes += chunk.raw_size
                        if may_have_labels and part.labels:
                            tally.size += _label_bytes(part)
        removed = yield from self._removed_by(with_deletions(entries), last)
        emptied = {stream_mark(each.stream): each for each in removed if not each.only_truncates}
        for name, (tally, held) in self._held_in(marked).items():
            replaced = yield from self._read(self._counted, name, tally)
            tally.size += held.size - replaced.size
            tally.timers += held.timers - replaced.timers
            waiting = emptied[name].waiting if name in emptied else tally.waiting.for_window
            note(waiting, last, replaced.record_bytes + held.superseded_bytes)
        if removed:
            self._removals.append(self._subtract(removed))
        self.index = last

    def _held_in(self, appends: Iterable[Append]) -> dict[str, tuple[Tally, _Held]]:
        """By mark, what it holds after these appends."""
        held: dict[str, tuple[Tally, _Held]] = {}
        for append in appends:
            for name, _, _ in append.marks:
                if (tally := self._tally_of(name)) is not None:
                    held[name] = tally, _Held(MARK_BYTES + len(name))
            for name, record in append.timers:
                stream, size, timers = pending_in(record)
                if (tally := self._tally_of(stream)) is not None:
                    _, old = held.get(name, (tally, _Held()))
                    held[name] = (
                        tally,
                        _Held(size, len(record), old.record_bytes + old.superseded_bytes, timers),
                    )
        return held

    def _counted(self, name: str, tally: Tally) -> _Held:
        mark = self._store.mark(self._partition, name, index_max=self.index)
        if mark is None or not tally.has(mark.index):
            return _Held()
        if not name.startswith(STREAM_MARKS):
            return _Held(MARK_BYTES + len(name))
        (entry,) = self._store.entries_at(self._partition, [mark.index])
        record = dict(entry.appends[mark.ordinal].timers)[name]
        _, size, timers = pending_in(record)
        return _Held(size, len(record), timers=timers)

    def _removed_by(self, entries: list[Entry], last: int) -> Generator[None, None, list[_Removed]]:
        erased: dict[str, list[tuple[int, int]]] = {}
        newest: dict[str, tuple[int, bool]] = {}
        for entry in entries:
            for located in entry.located_parts():
                if located.part.chunks and located.part.stream.startswith(DELETIONS):
                    command, state = record_in(entry.chunks(located)[0])
                    ranges = (command.versions or state.erased) if command.operation == "erase" else ()
                    erased.setdefault(command.stream, []).extend(ranges)
                    newest[command.stream] = entry.index, command.only_truncates
        if not erased:
            return []
        views, removed = [DeletionView(self._store, self._partition, at) for at in (self.index, last)], []
        for stream, versions in erased.items():
            if (tally := self._tally_of(stream)) is not None:
                before = yield from self._read(views[0].state_of, stream)
                after = yield from self._read(views[1].state_of, stream)
                versions.append((before.first_version, after.first_version - 1))
                waiting = tally.waiting.for_round
                if after.first_version > before.first_version:
                    waiting = yield from self._notes_for(tally, stream, after)
                counted = replace(tally)
                removed.append(
                    _Removed(stream, versions, before, after, tally, counted, waiting, *newest[stream])
                )
                tally.removals += 1
        return removed

    def _notes_for(self, tally: Tally, stream: str, state: DeletionState) -> Generator[None, None, Notes]:
        cleared, _ = yield from self._read(state_at, self._store, self._partition, stream, self._cleared)
        return tally.waiting.of_events(stream, cleared, state)

    def _subtract(self, removed: list[_Removed]) -> Iterator[None]:
        parts: dict[int, list[tuple[int, _Removed]]] = {}
        collected = 0
        for each in removed:
            version = each.before.first_version
            for low, high in merged(each.versions):
                while (version := max(version, low)) <= high:
                    slices = yield from self._read(self._slices, each.stream, version, high)
                    version = slices[-1].first_version + slices[-1].count if slices else high + 1
                    for piece in slices:
                        if each.counted.has(piece.index):
                            parts.setdefault(piece.index, []).append((piece.part, each))
                    if (collected := collected + len(slices)) >= _PARTS_MAX:
                        yield from self._subtract_parts(parts)
                        parts, collected = {}, 0
                    yield
        yield from self._subtract_parts(parts)
        for each in removed:
            each.tally.removals -= 1

    def _slices(self, stream: str, first: int, last: int) -> list[StreamSlice]:
        most = min(_SLICES_AT_ONCE, last - first + 1)
        slices = self._store.slices(self._partition, stream, first, forward=True, slices_max=most)
        return [piece for piece in slices if piece.first_version <= last]

    def _subtract_parts(self, parts: dict[int, list[tuple[int, _Removed]]]) -> Iterator[None]:
        for index in sorted(parts):
            (entry,) = yield from self._read(self._store.entries_at, self._partition, [index])
            for number, each in parts[index]:
                located = entry.located_parts()[number]
                had = yield from self._read(_live_bytes, entry, located, each.before)
                has = yield from self._read(_live_bytes, entry, located, each.after)
                each.tally.size -= had - has
                note(each.waiting, each.record, had - has)

    def _fill(self) -> Iterator[None]:
        """Count a page for the tallies that have come least far. They join the others on the way."""
        after = min(tally.filled for tally in self._unfilled)
        ends = [each.filled if each.filled > after else each.declared for each in self._unfilled]
        entries = yield from self._page(after, min(ends), [])
        view = DeletionView(self._store, self._partition, self.index)
        for entry in entries:
            for located in entry.located_parts():
                stream = located.part.stream
                if (tally := self._tally_of(stream)) and tally.filled == after < tally.declared:
                    state = yield from self._read(view.state_of, stream)
                    size = yield from self._read(_live_bytes, entry, located, state)
                    tally.size += size
                    if state is not INTACT and (gone := _live_bytes(entry, located, INTACT) - size):
                        record = yield from self._read(self._newest_index, mark_name(stream))
                        note((yield from self._notes_for(tally, stream, state)), record, gone)
            for name, (tally, held) in self._held_in(entry.appends).items():
                if tally.filled == after < tally.declared:
                    newest = yield from self._read(self._newest_index, name)
                    is_newest = newest == entry.index
                    tally.size += held.size if is_newest else 0
                    tally.timers += held.timers if is_newest else 0
                    gone = held.superseded_bytes + (0 if is_newest else held.record_bytes)
                    note(tally.waiting.for_window, newest, gone)
        for tally in self._unfilled:
            if tally.filled == after:
                tally.filled = min(*ends, entries[-1].index)
        self._unfilled = [tally for tally in self._unfilled if tally.filled < tally.declared]
        if not self._unfilled:
            self._unsaved_bytes = SAVE_AFTER_BYTES

    def _newest_index(self, name: str) -> int:
        mark = self._store.mark(self._partition, name, index_max=self.index)
        return 0 if mark is None else mark.index


def _live_bytes(entry: Entry, located: LocatedPart, state: DeletionState) -> int:
    """A part's labels count as long as any of its events."""
    size = sum([size for _, _, size in live_runs(entry, located, state)])
    return size and size + _label_bytes(located.part)


def _label_bytes(part: Part) -> int:
    return label_bytes([part.labels]) + LABEL_BYTES * len(part.labels)
