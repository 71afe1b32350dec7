"""Physical removal: rewrites a log without what its deletion records and newer mark moves made obsolete.

Suppose that five appends wrote the versions 1 to 5 of a stream, which is then truncated before 5. The parts
1 to 4 first lose their data, but keep their ids, so that a retry is still recognized. After the
deduplication *window*, 2 and 3 only occupy their positions. RULES.md defines the terms.

Each replica scavenges the committed entries of its own log (rule 111). There are four passes, each with its
own cursor (`ScavengeProgress`):

1. **Clear** removes the data of deleted and erased events, and leaves *hollow* parts (rule 112).
2. **Forget** turns hollow parts into *fillers* and empty entries into *gaps* (rule 113), and removes
   superseded deletion records (rule 114). A stream's last part before each fork of the log stays hollow,
   to show what the stream and its tag had reached there. So do the parts with kept ids (rule 137).
3. **Prune** removes the superseded moves of marks (rule 115).
4. **Prune timers** removes the superseded timer records and their marks (rule 125). If a deletion removes
   timers, or the event of a fired one, clearing removes those records at once. A deletion that cancels all
   timers leaves an empty timer record. That stays as long as the deletion record, because a backup may
   still hold the cancelled timers.

Pruning finds the moves in a long stretch of the log through the index of marks. It reads the entries of a
stretch that is short, or has nearly as many marks as entries.

The first two passes stop before a record that waits for a backup (rule 117). The later records that do not
wait are cleared ahead of the cursor, so that erasures and retention still take effect.

Every step is idempotent and stores its progress atomically with its changes, so a crash only repeats work.

Each pass first *collects* the indexes of the affected entries, and then rewrites them with `_scavenged`. A
`piece` is an index row that locates one part, here usually a deletion record. An `ordinal` numbers an
append within its entry.
"""

from bisect import bisect_left
from collections.abc import Generator, Iterable, Iterator, Mapping, Sequence
from itertools import product
from typing import NamedTuple, Protocol

import msgspec

from allsource.storage.model.appends.kept_ids import keeps_ids
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.cleanup.backup_wait import BackupWait
from allsource.storage.model.cleanup.pace import UNPACED, Pace
from allsource.storage.model.cleanup.retention_sizes import RetentionLog
from allsource.storage.model.cleanup.waiting_bytes import Scavenged
from allsource.storage.model.deletion.deletions import (
    INTACT,
    Deletion,
    DeletionState,
    mark_name,
    record_in,
    replaces,
)
from allsource.storage.model.deletion.views import DeletionView, state_at
from allsource.storage.model.entry import (
    EVENTS,
    GAP,
    GAP_POSITIONS_MAX,
    Append,
    Entry,
    LocatedPart,
    Mark,
    NewAppend,
    Part,
    append_with,
    archives,
    chunk_heads,
    filler,
    is_filler,
    make_entry,
    make_gap,
    with_content,
)
from allsource.storage.model.log import MarkAt, PartitionState, StreamSlice, forks_in, progress_key
from allsource.storage.model.partition import (
    ARCHIVE_MARKS,
    DELETION_MARKS,
    DELETIONS,
    KEPT_IDS_MARK,
    TIMER_MARKS,
    deletions_stream,
)
from allsource.storage.model.stream_names.groups import sets_position
from allsource.storage.model.timer_state.timer_records import (
    COUNT_MARK,
    QUEUE_MARKS,
    STREAM_MARKS,
    may_be_timer_id,
    stream_mark,
    stream_mark_of,
)

STEP_BYTES = 32 << 10
"""The approximate memory of the entries that one step examines."""
_UNPRUNED = (DELETION_MARKS, ARCHIVE_MARKS, KEPT_IDS_MARK)
_NOT_LISTED = (*_UNPRUNED, STREAM_MARKS, QUEUE_MARKS)
"""The prefixes of the marks that the third pass skips."""
STRETCH_MIN = 256
"""Pruning reads a shorter stretch of the log."""
MARKS_MAX = 20_000
"""It also reads the log of a partition with more marks, because each run would look up all of them."""
_NAMES_AT_ONCE = 128
_RECORDS_AT_ONCE = 32
_SLICES_AT_ONCE = 256
_INDEXES_MAX = 100_000
"""How many affected entries are collected before they are rewritten. Many streams share an entry, so
collecting saves rewriting it once for each."""


class ScavengeStore(RetentionLog, Protocol):
    """The part of `Storage` that scavenging needs."""

    @property
    def has_format_4(self) -> bool: ...  # False if the store cannot have timer records

    def load(self, partition: int) -> PartitionState: ...

    def rewrite(self, partition: int, entries: Sequence[Entry], meta: Mapping[str, bytes]) -> None: ...

    def mark_names(self, partition: int, prefix: str, after: str, limit: int) -> list[str]: ...

    def get_meta(self, key: str) -> bytes | None: ...


class ScavengeProgress(NamedTuple):
    """How far each pass has come in one partition."""

    cleared: int = 0
    """The last version of the deletion stream whose data is removed."""
    forgotten: int = 0
    """The last version of the deletion stream whose event ids are removed."""
    pruned: int = 0
    """The log index up to which moves of marks were examined, and the moves that they supersede removed."""
    timers: int = 0
    """The same for timer records."""


def progress_of(store: ScavengeStore, partition: int) -> ScavengeProgress:
    """The stored progress of a partition."""
    stored = store.get_meta(progress_key(partition))
    return ScavengeProgress() if stored is None else msgspec.msgpack.decode(stored, type=ScavengeProgress)


def pending_barrier(store: ScavengeStore, partition: int, bound: int = NUMBER_MAX) -> MarkAt | None:
    """The mark of the newest timer barrier up to `bound`, unless the timer records before it are pruned. A
    barrier is a deletion record that declares the data of all ended timers deleted (rule 126). The mark's
    position is that record's version."""
    name = mark_name(deletions_stream(partition, store.partition_count))
    mark = store.mark(partition, name, index_max=bound) if store.has_format_4 else None
    return mark if mark is not None and mark.index > progress_of(store, partition).timers else None


def cleared_of(store: ScavengeStore, partition: int) -> int:
    """`ScavengeProgress.cleared`, limited to the records before the `pending_barrier`."""
    cleared, barrier = progress_of(store, partition).cleared, pending_barrier(store, partition)
    return cleared if barrier is None else min(cleared, barrier.position - 1)


def rewritten_as_of(store: ScavengeStore, partition: int) -> int:
    """The `bound` of the newest run that rewrote an entry here, or 0. A copy of the log that ends before
    this index may lack the records that justify a rewrite (rule 119)."""
    return int(store.get_meta(rewritten_key(partition)) or 0)


def rewritten_key(partition: int) -> str:
    """The metadata key of `rewritten_as_of`."""
    return f"rewritten-as-of/{partition}"


class Scavenge:
    """One run over a partition's log up to the committed index `bound`.

    It forgets the events whose deletion is dated `forget_until_us` or earlier. The methods are generators
    that yield after each short step, and raise `Corrupt`. The log may grow between steps. If the partition
    is dropped, the caller must abandon the run.
    """

    def __init__(
        self,
        store: ScavengeStore,
        partition: int,
        bound: int,
        forget_until_us: int,
        prune_until_us: int = NUMBER_MAX,
        prune_entries_max: int = NUMBER_MAX,
        *,
        is_thorough: bool = False,
        wait: BackupWait | None = None,
        examined: int = 0,
        pace: Pace = UNPACED,
    ) -> None:
        """Only moves dated `prune_until_us` or earlier supersede others, and pruning examines about
        `prune_entries_max` entries. Superseded timer records also stay for the window, unless the run
        `is_thorough` (rule 125). `examined` comes from the previous run, and only saves work."""
        self.examined = examined
        """The last version of the deletion stream that was cleared ahead of the cursor, or left to wait."""
        self.progress = progress_of(store, partition)
        self.has_more = False
        """Whether pruning stopped at `prune_entries_max`."""
        self.rewritten_entries = 0
        self.removed_bytes = 0
        self._store = store
        self._read = pace.read
        self._partition = partition
        self._bound = bound
        self._stream = deletions_stream(partition, store.partition_count)
        self._forget_until_us = forget_until_us
        self._until_us = {"pruned": prune_until_us, "timers": prune_until_us}
        """For each pruning pass, by its field in `ScavengeProgress`, the time up to which it examines
        entries."""
        if not is_thorough:
            self._until_us["timers"] = min(prune_until_us, forget_until_us)
        elif barrier := pending_barrier(store, partition, bound):  # its leader's clock may be ahead
            self._until_us["timers"] = max(prune_until_us, self._entry(barrier.index).timestamp_us)
        self._prune_entries_max = prune_entries_max
        self._pruned = {cursor: min(getattr(self.progress, cursor), bound) for cursor in self._until_us}
        """The moves up to these indexes supersede earlier ones."""
        self._timers_cleared: dict[str, int] = {}
        """By a stream's timer mark, the index of a deletion that supersedes its earlier timer records."""
        self._replaced: set[tuple[int, int]] = set()
        """The index and ordinal of each deletion record that a collected one `replaces`."""
        self._replaced_after: dict[tuple[str, int], int] = {}
        """By a collected record's mark and index, the index at which `_collect_replaced` stopped for it.
        The search for a later record skips to there."""
        self._deleted_by_user: dict[str, int] = {}
        """By stream, the first version that the newest collected deletion by a user leaves."""
        self._wait = wait
        self._clearable = DeletionView(store, partition, bound)
        """The deletion states by which data is cleared: those before the first record that waits for a
        backup."""
        self._ahead: dict[str, DeletionState] = {}
        """By stream, the state that overrides `_clearable` during `_clear_ahead`."""
        self._expired = DeletionView(store, partition, 0)
        """The states as of the newest record that is outside the deduplication window."""
        self._fork_ends = [fork.after for fork in forks_in(store.load(partition).configurations)]

    def steps(self) -> Iterator[None]:
        """Run all passes. Forgetting comes first, because it also clears what it touches."""
        if self._wait:
            yield from self._find_waiting(self._wait)
        yield from self._follow_records(forgets=True)
        yield from self._follow_records(forgets=False)
        if self._wait:
            yield from self._clear_ahead(self._wait)
        yield from self._prune("pruned")
        # `COUNT_MARK` exists once the partition has had a timer.
        if self._store.has_format_4 and (yield from self._read(self._mark, COUNT_MARK)) is not None:
            yield from self._prune("timers")

    def reached(self, prefix: str = "") -> Scavenged:
        """How far the finished run has come, for the streams of a namespace's prefix, or else for all."""
        has_ended = prefix and self._wait and self._wait.has_ended_for(prefix)
        cleared = self._bound if has_ended else self._clearable.bound
        return Scavenged(self._bound, cleared, self._pruned["timers"])

    # -- finding the affected entries

    def _find_waiting(self, wait: BackupWait) -> Iterator[None]:
        """Move `_clearable` back to before the first record that waits for a backup."""
        for piece in self._records_after(self.progress.cleared):
            may_wait = piece.timestamp_us in wait.period_us
            record = (yield from self._read(self._record_at, piece)) if may_wait else None
            if record and wait.holds(*record):
                self._clearable = DeletionView(self._store, self._partition, piece.index - 1)
                return
            yield

    def _clear_ahead(self, wait: BackupWait) -> Iterator[None]:
        """Clear for the records after the cursor that do not wait themselves. The cursor does not move."""
        records = self._records_after(max(self.examined, self.progress.cleared))
        while True:
            indexes, last = set[int](), 0
            for piece in records:
                last = piece.first_version
                if command := (yield from self._read(self._command_ahead, piece, wait)):
                    yield from self._collect_ahead(piece, command, indexes)
                yield
                if len(indexes) + len(self._ahead) >= _INDEXES_MAX:
                    break
            if not last:
                return
            yield from self._rewrite(indexes)
            self.examined = last
            self._ahead.clear()
            self._timers_cleared.clear()

    def _command_ahead(self, piece: StreamSlice, wait: BackupWait) -> Deletion | None:
        """The command of the record at `piece`, if it can be cleared ahead of the cursor."""
        record = self._record_at(piece)
        if record and wait.has_ended_for(record[0].stream):
            return record[0]
        return record[0] if record and not (wait.holds(*record) or self._covers_waiting(*record)) else None

    def _covers_waiting(self, command: Deletion, state: DeletionState) -> bool:
        """Whether this is a truncation by retention that follows a user's waiting deletion of the same
        stream. States are cumulative, so clearing it would also remove the events that wait (rule 109)."""
        # Retention alone has deleted the versions from `expired_from` on, and a user the one before.
        return state.expired_from > self._clearable.state_of(command.stream).first_version

    def _collect_ahead(self, piece: StreamSlice, command: Deletion, indexes: set[int]) -> Iterator[None]:
        """Like `_collect`, for a record ahead of the cursor. Its stream's state goes into `_ahead`."""
        stream = command.stream
        yield from self._collect(piece, indexes, forgets=False)
        if command.operation == "truncate" and not command.only_truncates:  # it concerns only timers
            return
        state, _ = yield from self._state_at(stream, piece.index)
        self._ahead[stream] = state
        if command.operation == "erase":  # it also covers the deleted events that wait
            first, last = self._clearable.state_of(stream).first_version, state.first_version - 1
            # An erasure without `versions` covers the whole stream.
            ranges = [(max(low, first), min(high, last)) for low, high in command.versions or [(1, last)]]
            indexes.update((yield from self._indexes_of(stream, ranges)))

    def _records_after(self, version: int) -> Iterator[StreamSlice]:
        """The later records of the deletion stream, up to the bound."""
        while True:
            pieces = self._slices(self._stream, version + 1, _RECORDS_AT_ONCE)
            if not (committed := [piece for piece in pieces if piece.index <= self._bound]):
                return
            yield from committed
            version = committed[-1].first_version

    def _record_at(self, piece: StreamSlice) -> tuple[Deletion, DeletionState] | None:
        """The deletion record at this index row; None if scavenging has removed it."""
        entry = self._entry(piece.index)
        chunks = entry.chunks(entry.located_parts()[piece.part])
        return record_in(chunks[0]) if chunks else None

    def _follow_records(self, *, forgets: bool) -> Iterator[None]:
        """Run the pass that forgets, or else the one that clears, over the deletion records after its
        cursor."""
        done = self.progress.forgotten if forgets else self.progress.cleared
        indexes: set[int] = set()
        while True:
            pieces = yield from self._read(self._slices, self._stream, done + 1, _RECORDS_AT_ONCE)
            due = [
                piece
                for piece in pieces
                if piece.index <= self._clearable.bound
                and (not forgets or piece.timestamp_us <= self._forget_until_us)
            ]
            for at, piece in enumerate(due):
                if not (yield from self._collect(piece, indexes, forgets=forgets)):
                    due = due[:at]
                    break
                done = piece.first_version
            if due and forgets:
                self._expired = DeletionView(self._store, self._partition, due[-1].index)
            if not due or len(indexes) >= _INDEXES_MAX:
                yield from self._rewrite(indexes)
                self._save(self.progress._replace(**{"forgotten" if forgets else "cleared": done}))
                indexes.clear()
                self._timers_cleared.clear()
                self._replaced.clear()
                self._replaced_after.clear()
                self._deleted_by_user.clear()
            if not due:
                return

    def _collect(
        self, piece: StreamSlice, indexes: set[int], *, forgets: bool
    ) -> Generator[None, None, bool]:
        """Add the indexes of the entries that the deletion record at `piece` affects. Returns False if it
        is too early to forget them."""
        if (record := (yield from self._read(self._record_at, piece))) is None:
            return True
        command, state = record
        # An import can start the window later than the record's timestamp.
        if forgets and state.remembered_from_us > self._forget_until_us:
            return False
        previous, previous_index = yield from self._state_at(command.stream, piece.index - 1)
        if forgets:
            # 0 means no previous record. The record's own entry may hold an earlier record too.
            indexes.update({previous_index, piece.index} - {0})
            if not command.only_truncates:
                yield from self._collect_replaced(command, state, piece.index, indexes)
            if state.by_user:
                if command.stream not in self._deleted_by_user:
                    yield from self._collect_previous_by_user(command.stream, previous_index, indexes)
                self._deleted_by_user[command.stream] = state.first_version
            # Begin one version early: the previous deletion's last part has stayed hollow until now.
            ranges = [(max(1, previous.first_version - 1), state.first_version - 1)]
        else:
            erased = set(state.erased).difference(previous.erased)
            ranges = [(previous.first_version, state.first_version - 1), *erased]
        yield
        removed = yield from self._indexes_of(command.stream, ranges)
        indexes.update(removed)
        if self._store.has_format_4:
            # A truncation of events cancels no timer, but may delete the event of a fired one.
            clears_all = not command.only_truncates
            until = piece.index if clears_all else (yield from self._last_firing(command.stream, removed))
            yield from self._collect_timers(stream_mark(command.stream), until, indexes)
        return True

    def _indexes_of(
        self, stream: str, ranges: Iterable[tuple[int, int]]
    ) -> Generator[None, None, set[int]]:
        """The indexes of the entries that hold these versions of a stream."""
        indexes: set[int] = set()
        for version, last in ranges:
            while version <= last:
                slices = self._slices(stream, version, min(_SLICES_AT_ONCE, last - version + 1))
                indexes.update(piece.index for piece in slices if piece.first_version <= last)
                version = slices[-1].first_version + slices[-1].count if slices else last + 1
                yield
        return indexes

    def _collect_replaced(
        self, command: Deletion, state: DeletionState, index: int, indexes: set[int]
    ) -> Iterator[None]:
        """Add the stream's records that the one at `index` replaces, back to the first that must stay."""
        name, bound = mark_name(command.stream), index - 1
        while bound and (mark := (yield from self._read(self._mark, name, bound))):
            # A record is in the first chunk of its append's first part.
            earlier = record_in(self._entry(mark.index).content(mark.ordinal)[0][0])
            _, earlier_state = earlier
            # Later records omit the `archived` ranges of erased versions, so a record with any stays.
            if earlier_state.archived or not replaces((command, state), earlier):
                break
            self._replaced.add((mark.index, mark.ordinal))
            indexes.add(mark.index)
            bound = self._replaced_after.get((name, mark.index), mark.index - 1)
            yield
        self._replaced_after[name, index] = bound

    def _collect_previous_by_user(self, stream: str, bound: int, indexes: set[int]) -> Iterator[None]:
        """Add the stream's records from `bound` back to the previous deletion by a user. That record was
        kept for `--before-deletion`, and a newer deletion by a user now supersedes it (rule 114)."""
        first_version = 0
        while bound:
            state, index = yield from self._state_at(stream, bound)
            if not index or state.first_version < first_version:
                return
            if state.by_user:
                first_version = state.first_version
            indexes.add(index)
            bound = index - 1
            yield

    def _last_firing(self, stream: str, indexes: set[int]) -> Generator[None, None, int]:
        """The last of these entries in which a timer of the stream has fired, or 0. The timer records
        before it have a copy of that event."""
        name, first, index = stream_mark(stream), min(indexes, default=1), max(indexes, default=0)
        while index >= first and (record := (yield from self._read(self._mark, name, index))):
            parts = self._entry(record.index).parts if record.index in indexes else ()
            if any(part.stream == stream and may_be_timer_id(part.first_id) for part in parts):
                return record.index
            index = record.index - 1
            yield
        return 0

    def _collect_timers(self, name: str, index: int, indexes: set[int]) -> Iterator[None]:
        """Add the indexes of a stream's timer records up to `index`."""
        while index and (record := (yield from self._read(self._mark, name, index))):
            self._timers_cleared[name] = max(record.index, self._timers_cleared.get(name, 0))
            indexes.add(record.index)
            index = record.index - 1
            yield

    def _prune(self, cursor: str) -> Iterator[None]:
        """Run a pruning pass. `cursor` is its field in `ScavengeProgress`: `pruned` for marks, or
        `timers`."""
        if (yield from self._prune_by_index(cursor)) < self._prune_entries_max:
            yield from self._prune_by_log(cursor)
        else:
            self.has_more = True

    def _prune_by_index(self, cursor: str) -> Generator[None, None, int]:
        """Advance a pruning pass for as long as the index is cheaper than the log. Returns the number of
        entries that it has examined."""
        pruned = self._pruned
        end = yield from self._end_of_stretch(pruned[cursor], self._until_us[cursor])
        names = yield from self._names_to_prune(cursor, min(MARKS_MAX, (end - pruned[cursor]) // 2))
        if names is None:
            return 0
        examined, length = 0, max(STRETCH_MIN, 2 * len(names))
        while length and pruned[cursor] < end and examined < self._prune_entries_max:
            last = min(end, pruned[cursor] + length)
            indexes = yield from self._superseded_by(names, pruned[cursor], last)
            if indexes is None:
                length //= 4
                continue
            pruned[cursor] = last
            yield from self._rewrite(indexes)
            self._save(self.progress._replace(**{cursor: last}))
            examined += len(indexes)
            length *= 2
        return examined

    def _end_of_stretch(self, after: int, until_us: int) -> Generator[None, None, int]:
        """The last index that is dated `until_us` or earlier, or `after` if it is within `STRETCH_MIN`."""
        low, high, probe = after, self._bound, after + STRETCH_MIN
        while low < probe <= high:
            if (yield from self._read(self._entry, probe)).timestamp_us <= until_us:
                low = probe
            else:
                high = probe - 1 if low > after else after
            probe = (low + high + 1) // 2
            yield
        return low

    def _names_to_prune(self, cursor: str, limit: int) -> Generator[None, None, list[str] | None]:
        """The marks that a pass prunes; None unless they are fewer than `limit`."""
        prefix, skipped = (STREAM_MARKS, ()) if cursor == "timers" else ("", _NOT_LISTED)
        names, after = list[str](), ""
        while len(names) < limit:
            page = yield from self._read(
                self._store.mark_names, self._partition, prefix, after, _NAMES_AT_ONCE
            )
            if not page:
                return names
            names += [name for name in page if not name.startswith(skipped)]
            after = max([page[-1], *(f"{each}\U0010ffff" for each in skipped if page[-1].startswith(each))])
            yield
        return None

    def _superseded_by(
        self, names: Iterable[str], after: int, last: int
    ) -> Generator[None, None, set[int] | None]:
        """The indexes of the entries whose moves may be superseded by those after `after` and up to
        `last`; None if they are too many."""
        indexes: set[int] = set()
        for name in names:
            move = yield from self._read(self._mark, name, last)
            while move and move.index > after:
                if move.ordinal:  # an earlier append of its entry may have moved the mark too
                    indexes.add(move.index)
                if move := (yield from self._read(self._mark, name, move.index - 1)):
                    indexes.add(move.index)
                if len(indexes) > _INDEXES_MAX:
                    return None
                yield
            yield
        return indexes

    def _prune_by_log(self, cursor: str) -> Iterator[None]:
        store, partition, pruned = self._store, self._partition, self._pruned
        indexes: set[int] = set()
        examined, is_last, has_more = 0, pruned[cursor] == self._bound, False
        while not is_last:
            first = pruned[cursor] + 1
            entries = yield from self._read(store.entries, partition, first, self._bound, STEP_BYTES // 2)
            for entry in entries:
                if is_last := entry.timestamp_us > self._until_us[cursor]:
                    break
                if names := _moved_in(entry, timers=cursor == "timers"):
                    if len(set(names)) < len(names):  # the entry supersedes one of its own moves
                        indexes.add(entry.index)
                    for name in set(names):
                        if previous := (yield from self._read(self._mark, name, entry.index - 1)):
                            indexes.add(previous.index)
                pruned[cursor] = min(entry.index, self._bound)
                examined += 1
            yield
            is_last = is_last or pruned[cursor] == self._bound
            has_more = not is_last and examined >= self._prune_entries_max
            is_last = is_last or has_more
            if is_last or len(indexes) >= _INDEXES_MAX:
                yield from self._rewrite(indexes)
                self._save(self.progress._replace(**{cursor: pruned[cursor]}))
                indexes.clear()
        self.has_more |= has_more

    # -- rewriting them

    def _rewrite(self, indexes: Iterable[int]) -> Iterator[None]:
        """Scavenge the entries at these indexes, and store them in steps of bounded work."""
        changed: list[tuple[Entry, Entry]] = []
        clearable, expired = self._clearable, self._expired
        # A step ends when the lookup work of both views together exceeds `end`.
        size, end = 0, clearable.end_of_step() + expired.work
        for index in sorted(indexes):
            entry, new = yield from self._read(self._scavenged_if_small, index)
            if new is None:
                for part, view in product(entry.parts, (clearable, expired)):
                    if view.bound and not (is_filler(part) or view.is_cached(part.stream)):
                        yield from self._read(view.state_of, part.stream)  # this can read another entry
                        if clearable.work + expired.work > end:
                            end = clearable.end_of_step() + expired.work
                            yield
                new = yield from self._read(self._scavenged, entry)
            size += entry.memory_bytes
            if new is not entry:
                changed.append((entry, new))
            if size >= STEP_BYTES or clearable.work + expired.work > end:
                yield from self._write(changed)
                changed, size, end = [], 0, clearable.end_of_step() + expired.work
                yield
        yield from self._write(changed)

    def _scavenged_if_small(self, index: int) -> tuple[Entry, Entry | None]:
        """An entry, and its `_scavenged` form unless that needs the states of several streams."""
        entry = self._entry(index)
        if entry.kind != EVENTS:
            return entry, entry
        return entry, self._scavenged(entry) if len(entry.parts) <= 1 else None

    def _write(self, changed: Sequence[tuple[Entry, Entry]]) -> Iterator[None]:
        """Replace the first entry of each pair with the second."""
        if changed:
            yield from self._read(self._replace, [new for _, new in changed])
            self.rewritten_entries += len(changed)
            self.removed_bytes += sum(len(old.record) - len(new.record) for old, new in changed)

    def _replace(self, changed: Sequence[Entry]) -> None:
        """Store the rewritten entries, with each gap extended over the gaps next to it."""
        merged: list[Entry] = []
        indexes = {entry.index for entry in changed}
        for entry in changed:
            if entry.kind == GAP:
                if merged and merged[-1].index == entry.index - 1:
                    if joined := self._joined(merged[-1], entry):
                        merged.pop()
                        entry = joined
                elif entry.index > 1:
                    entry = self._joined(self._entry(entry.index - 1), entry) or entry
                if entry.index < self._bound and entry.index + 1 not in indexes:
                    entry = self._joined(entry, self._entry(entry.index + 1)) or entry
            merged.append(entry)
        as_of = max(self._bound, self.progress.pruned)  # an earlier run may have had a higher bound
        self._store.rewrite(self._partition, merged, {rewritten_key(self._partition): b"%d" % as_of})

    def _save(self, progress: ScavengeProgress) -> None:
        if progress != self.progress:
            meta = {progress_key(self._partition): msgspec.msgpack.encode(progress)}
            self._store.rewrite(self._partition, (), meta)
            self.progress = progress

    def _scavenged(self, entry: Entry) -> Entry:
        """The entry without what is obsolete, or `entry` itself if that is nothing."""
        all_parts, at = entry.located_parts(), 0
        appends: list[NewAppend] = []
        for ordinal, append in enumerate(entry.appends):
            located = all_parts[at : at + len(append.parts)]
            at += len(located)
            appends.append(self._scavenged_append(entry, ordinal, append, located))
        # An entry without marks whose parts are all fillers becomes a gap.
        if not any(new.append.marks or not all(map(is_filler, new.append.parts)) for new in appends):
            return make_gap(entry, entry.index, entry.first_position)
        if all(new.append == old for new, old in zip(appends, entry.appends, strict=True)):
            return entry
        return make_entry(
            partition=entry.partition,
            index=entry.index,
            term=entry.term,
            kind=EVENTS,
            first_position=entry.first_position,
            timestamp_us=entry.timestamp_us,
            appends=appends,
            rewritten=True,
        )

    def _scavenged_append(
        self, entry: Entry, ordinal: int, append: Append, located: Sequence[LocatedPart]
    ) -> NewAppend:
        """One append without its obsolete marks, timer records and data."""
        # Restores need a consumer group's claims and resets, and reads the bitmaps of erased versions.
        stays = sets_position(append.marks) or archives(append.marks)
        marks = tuple(
            mark
            for mark in append.marks
            if (stays and not mark.name.startswith(TIMER_MARKS))
            or mark.name == KEPT_IDS_MARK
            or not self._is_superseded(mark.name, entry.index, ordinal)
            or (mark.name.startswith(DELETION_MARKS) and self._is_needed(entry, ordinal, located[0]))
        )
        # A deletion record that stays also keeps its empty timer record.
        if append.timers and marks and marks[0].name.startswith(DELETION_MARKS):
            marks = tuple(mark for mark in append.marks if mark in marks or _leaves_no_timers(mark))
        names = {mark.name for mark in marks} if append.timers else ()
        parts, timers = append.parts, tuple(record for record in append.timers if record.mark in names)
        # A deletion record is removed with its mark. As in any stream, the first part stays hollow.
        is_record = bool(parts) and parts[0].stream.startswith(DELETIONS)
        if is_record and not (marks and marks[0].name.startswith(DELETION_MARKS)):
            gone = _hollow(parts[0]) if parts[0].first_version == 1 else filler(1)
            return NewAppend(append_with((gone,), marks, timers), ())
        # An append's parts are forgotten together, so that a retry gets the whole result.
        forgotten = (
            self._is_forgotten(part) and not self._ends_at_fork(part, entry.index) for part in parts
        )
        if not keeps_ids(marks) and all(forgotten):
            return NewAppend(append_with(tuple(filler(part.count) for part in parts), marks, timers), ())
        cleared = [
            _cleared(
                entry, each, self._ahead.get(each.part.stream) or self._state_of(each.part, self._clearable)
            )
            for each in located
        ]
        data = tuple(packed for _, chunks in cleared for packed in chunks)
        return NewAppend(append_with(tuple(part for part, _ in cleared), marks, timers), data)

    def _is_superseded(self, name: str, index: int, ordinal: int) -> bool:
        """Whether a later move of the mark, within the range that its pass has reached, replaces this
        one."""
        # All marks of a timer record are superseded together, by its stream's next timer record.
        if record_mark := stream_mark_of(name):
            name, cleared = record_mark, self._timers_cleared.get(record_mark, 0)
            bound = max(self._pruned["timers"], cleared)
            if cleared < index <= bound and self._waits_for_backup(name, index, bound):
                return False
        else:
            bound = self._expired.bound if name.startswith(DELETION_MARKS) else self._pruned["pruned"]
        newest = self._store.mark(self._partition, name, index_max=bound) if index <= bound else None
        return newest is not None and (newest.index, newest.ordinal) > (index, ordinal)

    def _waits_for_backup(self, name: str, index: int, bound: int) -> bool:
        """Whether the stream's next timer record after `index` belongs to a deletion that waits. An undo
        needs the timers that it has cancelled, and clearing it removes them."""
        wait = self._wait
        if wait is None or bound <= self._clearable.bound:
            return False

        def has_moved_by(last: int) -> bool:
            return (move := self._mark(name, last)) is not None and move.index > index

        first = max(index, self._clearable.bound)
        if has_moved_by(first) or not has_moved_by(bound):
            return False
        entry = self._entry(bisect_left(range(bound), True, first + 1, key=has_moved_by))
        parts = [entry.chunks(each) for each in entry.located_parts() if each.part.stream == self._stream]
        records = [
            record_in(chunks[0]) for chunks in parts if chunks and entry.timestamp_us in wait.period_us
        ]
        return any(stream_mark(each[0].stream) == name and wait.holds(*each) for each in records)

    def _is_needed(self, entry: Entry, ordinal: int, record: LocatedPart) -> bool:
        """Whether exports and restores need a deletion record that is superseded (rule 114)."""
        command, state = record_in(entry.chunks(record)[0])
        # A user's record stays until a user deletes more events of the stream.
        if state.by_user and state.first_version >= self._deleted_by_user.get(command.stream, 0):
            return True
        return not command.only_truncates and (entry.index, ordinal) not in self._replaced

    def _is_forgotten(self, part: Part) -> bool:
        """Whether a part was deleted before the window, and is not its stream's first or last deleted one
        (rule 113)."""
        if is_filler(part):
            return True
        first_version = self._state_of(part, self._expired).first_version
        return part.first_version > 1 and part.last_version < first_version - 1

    def _ends_at_fork(self, part: Part, index: int) -> bool:
        """Whether a part of the entry at `index` is its stream's last one before a fork."""
        ends = [end for end in self._fork_ends if end >= index]
        if not ends or is_filler(part):
            return False
        following = self._slices(part.stream, part.last_version + 1, 1)
        return not following or following[0].index > min(ends)

    def _joined(self, earlier: Entry, later: Entry) -> Entry | None:
        """One gap for two adjacent entries, or None unless both are gaps of one term and one history."""
        if not earlier.kind == later.kind == GAP or earlier.term != later.term:
            return None
        if earlier.count + later.count > GAP_POSITIONS_MAX or earlier.index in self._fork_ends:
            return None
        return make_gap(later, earlier.first_index, earlier.first_position)

    def _state_of(self, part: Part, view: DeletionView) -> DeletionState:
        return INTACT if not view.bound or is_filler(part) else view.state_of(part.stream)

    def _state_at(self, stream: str, bound: int) -> Generator[None, None, tuple[DeletionState, int]]:
        return self._read(state_at, self._store, self._partition, stream, bound)

    def _mark(self, name: str, bound: int = NUMBER_MAX) -> MarkAt | None:
        return self._store.mark(self._partition, name, index_max=bound)

    def _entry(self, index: int) -> Entry:
        return self._store.entries_at(self._partition, [index])[0]

    def _slices(self, stream: str, version: int, slices_max: int) -> list[StreamSlice]:
        return self._store.slices(self._partition, stream, version, forward=True, slices_max=slices_max)


def _moved_in(entry: Entry, *, timers: bool) -> list[str]:
    """The marks of an entry's timer records, or else its marks that the third pass prunes."""
    if timers:
        return [record.mark for append in entry.appends for record in append.timers]
    return [
        name
        for append in entry.appends
        for name, _, _ in append.marks
        if not name.startswith(_UNPRUNED) and not stream_mark_of(name)
    ]


def _leaves_no_timers(mark: Mark) -> bool:
    """Whether the mark points to an empty timer record: its position, the next due time, is 0."""
    return mark.name.startswith(STREAM_MARKS) and not mark.position


def _cleared(entry: Entry, located: LocatedPart, state: DeletionState) -> tuple[Part, list[bytes]]:
    """A part without its deleted and erased data, and the bytes of its chunks."""
    part = located.part
    if part.last_version < state.first_version:
        return _hollow(part), []
    chunks = entry.chunks(located)
    if state.blanks(part.first_version, part.last_version):  # any of these is deleted or erased
        version = part.first_version
        for at, chunk in enumerate(chunks):
            chunks[at] = state.blanked(chunk, version)
            version += chunk.count
        labels = () if state.blanks_all(part.first_version, part.last_version) else part.labels
        part = with_content(part, chunk_heads(chunks), labels)
    return part, [chunk.data for chunk in chunks]


def _hollow(part: Part) -> Part:
    return with_content(part, (), ())
