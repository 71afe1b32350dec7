"""Decides which events of a stream are copies of those that an import's input has or deletes. Pure.

A new export names a deleted append only by its first id, its count and its types (`DeletedPart`). The
import of an earlier file may have stored all of its events, or only some, and the stream's own events may
follow them. An event after the first one is a copy if all of these hold:

1. It directly follows a copy from that append, and fits the append's count and types.
2. It belongs with that copy: they have one timestamp here, or their ids were generated in a row.
3. The source has deleted it: the input would otherwise have it, or the source has deleted the whole stream
   since the append, or it precedes an event that is deleted or is the first to stay.

If only the third is unknown, the event is in doubt. Any other event stays.
"""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from typing import NamedTuple

from allsource.client import Event
from allsource.storage.model.deletion.deleted_parts import DeletedPart
from allsource.storage.model.deletion.deletions import DeletionState

COPY_KEY_BYTES = 10
"""The length of a `copy_key`."""


class Doubt(NamedTuple):
    """The versions here of a deleted append's first event, and of the last one that may belong to it."""

    first: int
    last: int


class _Run(NamedTuple):
    """The copies of a part so far, and the last of them whose id is known."""

    part: DeletedPart
    events: int
    id: bytes
    timestamp_us: int
    steps: int = 1
    """How many events of the append lie between that id and the next event, plus one."""
    first: int = 0
    """The version here of the first event; 0 if it is deleted or erased, so that it raises no doubt."""

    def continues_with(self, event: Event) -> bool:
        if self.events >= self.part.events or event.type not in self.part.types:
            return False
        return event.timestamp_us == self.timestamp_us or self._has_generated(event.id)

    def _has_generated(self, later: bytes) -> bool:
        """Whether `new_event_id` returned this id next. It counts in the eighth byte, and takes a new time
        when that overflows."""
        overflows, counter = divmod(self.id[7] + self.steps, 256)
        if not (self.id[6] >> 4 == later[6] >> 4 == 7 and later[7] == counter):
            return False
        if overflows:
            return self.id[:7] <= later[:7] and int.from_bytes(later[:6]) * 1000 <= self.timestamp_us
        return self.id[:7] == later[:7]


class DeletedCopies:
    """Takes a stream's events in order. `versions` are those of the input's events, by id or copy key.
    The input has every event of the `complete_types` that the source still has. Earlier removals have dealt
    with the versions below `since`."""

    def __init__(
        self,
        state: DeletionState,
        versions: Mapping[bytes, int],
        parts: Sequence[DeletedPart],
        complete_types: Container[str],
        since: int,
    ) -> None:
        self.originals: dict[int, int] = {}
        """For each identified event, its version in the source. If an earlier filter has dropped events of
        a deleted append, that can be a lower version of the same append."""
        self.doubt: Doubt | None = None
        """The first events that may or may not be deleted ones."""
        self._state, self._versions, self._since = state, versions, since
        self._parts = {part.first_id: part for part in parts}
        self._complete_types = complete_types
        self._run: _Run | None = None
        self._unsure: dict[int, int] = {}
        """The `originals` for which the third condition is unknown so far."""
        self._other_types: set[str] = set()
        """The types of the other events with data."""
        self._unsure_types: set[str] = set()
        self._is_in_front = True

    def begin_within(self, part: DeletedPart, version: int, timestamp_us: int) -> None:
        """The stream begins at this version of a part, whose first event was stored at this time, or 0."""
        before = version - part.first_version
        self._run = _Run(part, before, part.first_id, timestamp_us, before)

    def add(self, event: Event) -> None:
        """Take the stream's next event."""
        run, part = self._run, self._parts.get(event.id)
        original = self._versions.get(event.id) or self._versions.get(event.id[:COPY_KEY_BYTES])
        self._run = None
        if part is not None:
            self._run = _Run(
                part, 1, event.id, event.timestamp_us, first=event.version * (not event.erased)
            )
            self._identify(event.version, original or part.first_version)
        elif original:
            self._identify(event.version, original)
        elif run is not None and run.continues_with(event):
            self._run = _Run(run.part, run.events + 1, event.id, event.timestamp_us, first=run.first)
            self._follow(run, event)
        elif not event.erased:
            self._other_types.add(event.type)

    def _identify(self, version: int, original: int) -> None:
        # A copy that `--undelete` has made follows newer events.
        is_newer = original > next(reversed(self._unsure.values()), original)
        if is_newer and original <= self._state.first_version and self._is_in_front:
            self.originals |= self._unsure
            self._unsure, self._unsure_types, self.doubt = {}, set(), None
        self.originals[version] = original
        self._is_in_front &= original < self._state.first_version

    def _follow(self, run: _Run, event: Event) -> None:
        original, state = run.part.first_version + run.events, self._state
        if event.type in self._complete_types or run.part.last_version <= state.deleted_at:
            self._identify(event.version, original)
            return
        self._unsure[event.version] = original
        if event.erased:
            return
        self._unsure_types.add(event.type)
        if run.first and (self.doubt is None or self.doubt.first == run.first):
            self.doubt = Doubt(run.first, event.version)

    @property
    def may_keep_erased(self) -> bool:
        """Whether an unidentified event can be the copy of an erased one that the input does not name."""
        state = self._state
        named = {at for at in self._versions.values() if at >= state.first_version and state.blanks(at, at)}
        erased = sum(high + 1 - low for low, high in state.erased)
        return bool(self._other_types or self._unsure_types) and len(named) < erased

    @property
    def may_keep_deleted(self) -> bool:
        """Whether an unidentified event can be the copy of a deleted one that the input does not name."""
        deleted = range(self._since, self._state.first_version)
        named = {*self._versions.values(), *self.originals.values()}
        types, listed = self._other_types | self._unsure_types, 0
        for part in self._parts.values():
            following = range(part.first_version + 1, part.last_version + 1)
            if not (types.isdisjoint(part.types) or named.issuperset(following)):
                return True
            named.difference_update(range(part.first_version, part.last_version + 1))
            listed += part.events
        return bool(types) and listed + sum(map(deleted.__contains__, named)) < len(deleted)
