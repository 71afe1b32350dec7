"""Decides which events of a destination stream are *copies*: imported from the source (rule 138). Pure.

An event is a copy if the input has its id. But an export names a deleted append (a *part*) only by its
first id, its count and its types. Suppose that the part was A B C, and the destination has A X. X may be B.
It may also be the destination's own event, if an earlier import stored only A. So an event after the part's
first is a copy only if all of these hold:

1. It directly follows a copy from that part, and fits the part's count and types.
2. It was written with that copy: they share a timestamp, or their ids were generated consecutively.
3. The source has deleted it. Any of these proves that:
   - The input lists all remaining events of its type.
   - The source has deleted the whole stream since.
   - The original of a later copy is deleted, or is the source's first remaining event.

If only condition 3 is unknown, the event is *unsure*, and is reported as a `Doubt`. Any other event stays.
"""

from collections.abc import Container, Mapping, Sequence
from typing import NamedTuple

from allsource.client import Event
from allsource.storage.model.deletion.deleted_parts import DeletedPart
from allsource.storage.model.deletion.deletions import DeletionState

COPY_KEY_BYTES = 10
"""The length of a *copy key*: a hash of an event's id. If `--undelete` appends the event again, its new id
begins with that key."""


def may_be_copy(event_id: bytes, version: int) -> bool:
    """Whether the event at this version has an id like that of an undeleted copy: a UUID of version 8, in
    which the copy key is followed by a stream version that is at most the copy's own."""
    return event_id[6] >> 4 == 8 and int.from_bytes(event_id[COPY_KEY_BYTES:]) <= version


class Doubt(NamedTuple):
    """The destination's versions of a deleted append's first event, and of the last event that may belong
    to it."""

    first: int
    last: int


class _PartMatch(NamedTuple):
    """The consecutive events that match a deleted `part` so far."""

    part: DeletedPart
    matched_events: int
    known_id: bytes
    """The id of the last of them that was read. If all are truncated, the part's first id."""
    timestamp_us: int
    """The time of the event with `known_id`."""
    first_version: int | None
    """The destination's version of the part's first event. None if it is deleted or erased there, and so
    raises no doubt."""
    distance: int = 1
    """The number of versions from the event with `known_id` to the next one to match."""

    def continues_with(self, event: Event) -> bool:
        """Whether the event meets conditions 1 and 2."""
        if self.matched_events >= self.part.events or event.type not in self.part.types:
            return False
        return event.timestamp_us == self.timestamp_us or self._is_next_generated_id(event.id)

    def _is_next_generated_id(self, later: bytes) -> bool:
        """Whether `new_event_id` can have returned `later` for the next event. It makes UUIDs of version 7,
        counts in their eighth byte, and takes a new time when that byte overflows."""
        overflows, counter = divmod(self.known_id[7] + self.distance, 256)
        are_both_uuid7 = self.known_id[6] >> 4 == later[6] >> 4 == 7
        if not (are_both_uuid7 and later[7] == counter):
            return False
        # The first 7 bytes hold the id's time, and the first 6 of them are its milliseconds.
        if overflows:
            generated_us = int.from_bytes(later[:6]) * 1000
            return self.known_id[:7] <= later[:7] and generated_us <= self.timestamp_us
        return self.known_id[:7] == later[:7]


class DeletedCopies:
    """Identifies the copies in one stream. Call `add` with its events in order, and then read `originals`.

    `state` and `parts` say what the source has deleted. `versions` maps the id or copy key of each input
    event to its version in the source. For the `complete_types`, the input lists every event that is not
    deleted. Earlier deletion lines have covered the versions below `previous_first_version`. `part_keys`
    has the copy keys of the parts' first events.
    """

    def __init__(
        self,
        state: DeletionState,
        versions: Mapping[bytes, int],
        parts: Sequence[DeletedPart],
        complete_types: Container[str],
        previous_first_version: int,
        part_keys: Container[bytes],
    ) -> None:
        self.originals: dict[int, int] = {}
        """Maps each copy's version in the destination to its version in the source. If an earlier filter
        has dropped events of a deleted append, that can be a lower version of the same append."""
        self.doubt: Doubt | None = None
        """The first events that may or may not be deleted ones."""
        self._state, self._versions_by_id = state, versions
        self._newly_deleted = range(previous_first_version, state.first_version)
        self._parts_by_id = {part.first_id: part for part in parts}
        self._part_keys = part_keys
        self._has_undeleted = False
        """Whether a part's first event has an undeleted copy. That stays: the source may have made it."""
        self._complete_types = complete_types
        self._match: _PartMatch | None = None
        self._unsure: dict[int, int] = {}
        """Like `originals`, for the events whose condition 3 is still unknown."""
        self._other_types: set[str] = set()
        """The types of the unerased events that match nothing."""
        self._unsure_types: set[str] = set()
        self._are_originals_deleted = True
        """Whether the source has deleted the original of every copy that was identified so far."""

    def begin_within(self, part: DeletedPart, version: int, timestamp_us: int) -> None:
        """Start in the middle of a part, because the destination has truncated the stream before `version`.
        `timestamp_us` is when it stored the part's first event, or 0."""
        truncated = version - part.first_version
        self._match = _PartMatch(
            part, truncated, part.first_id, timestamp_us, first_version=None, distance=truncated
        )

    def add(self, event: Event) -> None:
        """Classify the destination stream's next event as a copy, as unsure, or as another event."""
        match, self._match = self._match, None
        versions = self._versions_by_id
        original = versions.get(event.id) or versions.get(event.id[:COPY_KEY_BYTES])
        if (part := self._parts_by_id.get(event.id)) is not None:
            first_version = None if event.erased else event.version
            self._match = _PartMatch(part, 1, event.id, event.timestamp_us, first_version)
            self._add_copy(event.version, original or part.first_version)
        elif original:
            self._add_copy(event.version, original)
        elif match is not None and match.continues_with(event):
            self._match = _PartMatch(
                match.part, match.matched_events + 1, event.id, event.timestamp_us, match.first_version
            )
            self._add_continuation(match, event)
        elif not event.erased:
            self._other_types.add(event.type)
            self._has_undeleted |= event.id[:COPY_KEY_BYTES] in self._part_keys

    def _add_copy(self, version: int, original: int) -> None:
        """Record a certain copy. If the source has deleted everything before its original, that proves
        condition 3 for the unsure events."""
        # A copy that `--undelete` has appended is out of order, and proves nothing about earlier events.
        last_unsure = next(reversed(self._unsure.values()), None)
        follows_unsure = last_unsure is not None and original > last_unsure
        is_deleted_or_first_remaining = original <= self._state.first_version
        if follows_unsure and is_deleted_or_first_remaining and self._are_originals_deleted:
            self.originals |= self._unsure
            self._unsure, self._unsure_types, self.doubt = {}, set(), None
        self.originals[version] = original
        self._are_originals_deleted &= original < self._state.first_version

    def _add_continuation(self, match: _PartMatch, event: Event) -> None:
        """Record an event that meets conditions 1 and 2, as a copy or as unsure."""
        original, state = match.part.first_version + match.matched_events, self._state
        is_stream_deleted_since = match.part.last_version <= state.deleted_at
        if event.type in self._complete_types or is_stream_deleted_since:
            self._add_copy(event.version, original)
            return
        self._unsure[event.version] = original
        if event.erased:
            return
        self._unsure_types.add(event.type)
        # Only the first part in doubt is reported. Each further event of that part extends the doubt.
        if match.first_version and (self.doubt is None or self.doubt.first == match.first_version):
            self.doubt = Doubt(match.first_version, event.version)

    @property
    def may_keep_erased(self) -> bool:
        """Whether an unidentified event can be the copy of an erased one that the input does not name."""
        state = self._state
        remaining = {at for at in self._versions_by_id.values() if at >= state.first_version}
        erased_with_id = sum(state.blanks(version, version) for version in remaining)
        erased = sum(high + 1 - low for low, high in state.erased)
        return bool(self._other_types or self._unsure_types) and erased_with_id < erased

    @property
    def may_keep_deleted(self) -> bool:
        """Whether an unidentified event can be the copy of a deleted one that the input does not name."""
        unidentified_types, parts = self._other_types | self._unsure_types, self._parts_by_id.values()
        if not unidentified_types:
            return False
        if self._has_undeleted:
            return True
        identified = {*self._versions_by_id.values(), *self.originals.values()}  # the source's versions
        # It may belong to a part, which names only its first event.
        for part in parts:
            versions = range(part.first_version, part.last_version + 1)
            if unidentified_types.intersection(part.types) and not identified.issuperset(versions[1:]):
                return True
            identified.difference_update(versions)
        # Or the source has deleted versions for which the input has neither a part nor an id.
        in_parts = sum(part.events for part in parts)
        outside_parts = sum(version in self._newly_deleted for version in identified)
        return in_parts + outside_parts < len(self._newly_deleted)
