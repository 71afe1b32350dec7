"""Mutants of deletion, scavenging and the replication of gaps (see `mutants`)."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any
from unittest import mock

from msgspec.structs import replace

from allsource.cluster.consensus.group import Group
from allsource.cluster.consensus.log import RaftLog
from allsource.storage.model.cleanup.scavenge import Scavenge
from allsource.storage.model.deletion.deletions import INTACT, DeletionState
from allsource.storage.model.deletion.views import DeletionViews
from allsource.storage.model.entry import EVENTS, GAP, NOOP, Entry, Part, is_filler, make_gap
from allsource.storage.model.log import PartitionWrite
from allsource.storage.reading.log_view import LogView
from allsource.storage.reading.runs import PageBuilder

_written = LogView.written
_view_at = DeletionViews.at
_init = Scavenge.__init__
_joined = Scavenge._joined
_add_entries = PageBuilder.add_entries
_deleted_in = PageBuilder._deleted_in
_take_write = Group.take_write


def _written_keeps_states(self: LogView) -> None:
    states = dict(self._deletions)
    _written(self)
    self._deletions = states


@contextmanager
def _states_in_memory() -> Iterator[None]:
    """The next leader starts from an intact stream, so its first record undoes the earlier ones."""
    with (
        mock.patch.object(LogView, "written", _written_keeps_states),
        mock.patch.object(LogView, "deletion", lambda self, stream: self._deletions.get(stream, INTACT)),
    ):
        yield


def _view_of_its_own_term(self: DeletionViews, partition: int, bound: int) -> Any:
    """Readers know the deletions only if the newest one has the term of the newest entry."""
    view = _view_at(self, partition, bound)
    if view is None or not view.bound:
        return view
    record, newest = self._store.entries_at(partition, [view.bound, bound])
    return view if record.term == newest.term else None


def _no_window(
    self: Scavenge, store: Any, partition: int, bound: int, _until_us: int, **options: Any
) -> None:
    _init(self, store, partition, bound, 1 << 60, **options)


def _forgets_the_last_part(self: Scavenge, part: Part) -> bool:
    first = self._state_of(part, self._expired).first_version
    return is_filler(part) or (part.first_version > 1 and part.last_version < first)


def _joins_a_live_entry(self: Scavenge, earlier: Entry, later: Entry) -> Entry | None:
    if earlier.kind == GAP and later.kind == EVENTS and earlier.term == later.term:
        return make_gap(later, earlier.first_index, earlier.first_position)
    return _joined(self, earlier, later)


def _gaps_are_not_counted(self: PageBuilder, entries: Sequence[Entry], position: int) -> tuple[int, int]:
    emptied = [
        replace(entry, kind=NOOP, first_position=entry.next_position) if entry.kind == GAP else entry
        for entry in entries
    ]
    return _add_entries(self, emptied, position)


def _one_more_is_deleted(self: PageBuilder, part: Part) -> int:
    deleted = _deleted_in(self, part)
    return min(part.count, deleted + 1) if deleted else 0


def _commit_waits_for_a_heartbeat(self: Group, *, with_commit: bool) -> PartitionWrite | None:
    with mock.patch.object(self.log, "deletion_index", self.log.deletion_index if with_commit else 0):
        return _take_write(self, with_commit=with_commit)


def _patched(owner: object, name: str, replacement: object) -> Any:
    return lambda: mock.patch.object(owner, name, replacement)


DELETION_MUTANTS = {
    "deletion-undone-by-failover": (
        "A deletion's state lives in its leader's memory, so the next leader brings events back",
        _states_in_memory,
    ),
    "deletion-unread-after-failover": (
        "Deleted events are read again after a failover",
        _patched(DeletionViews, "at", _view_of_its_own_term),
    ),
    "deletion-no-window": (
        "The ids of deleted events are forgotten at once, so a retry brings them back",
        _patched(Scavenge, "__init__", _no_window),
    ),
    "deletion-version-restarts": (
        "A reopened stream uses its versions again",
        _patched(
            DeletionState, "head_version", lambda self, version: version * (version > self.deleted_at)
        ),
    ),
    "deletion-version-scavenged": (
        "Scavenging removes a stream's newest version, which is then used again",
        _patched(Scavenge, "_is_forgotten", _forgets_the_last_part),
    ),
    "deletion-gap-over-live": (
        "A gap extends over the live entry after it",
        _patched(Scavenge, "_joined", _joins_a_live_entry),
    ),
    "deletion-silent-skip": (
        "A read passes over a gap without counting its events",
        _patched(PageBuilder, "add_entries", _gaps_are_not_counted),
    ),
    "deletion-skips-live": (
        "A read counts a live event as deleted",
        _patched(PageBuilder, "_deleted_in", _one_more_is_deleted),
    ),
    "deletion-erases-nothing": (
        "Erased data stays readable",
        _patched(DeletionState, "blanked", lambda _self, chunk, *_, **__: chunk),
    ),
    "rule-43-uncommitted-gap": (
        "A gap is stored without its commit index",
        _patched(Group, "take_write", _commit_waits_for_a_heartbeat),
    ),
    "rule-43-cached-data": (
        "A leader sends scavenged data from its cache",
        _patched(RaftLog, "evict", lambda _self, _last: None),
    ),
    "rule-43-token-in-a-gap": (
        "A replica that is catching up serves a token whose entry it holds as a gap",
        _patched(Group, "is_complete", lambda _self, _commit: True),
    ),
}
"""By name: what is broken, and how to break it temporarily. The theme `absences` targets these."""
