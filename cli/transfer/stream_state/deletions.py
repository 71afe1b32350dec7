"""Collects the deletions of an import's input, with the ids that identify their events (rule 138). Pure.

An export names deleted events by their versions in the source. In the destination, a version may hold
another event: the stream may have events of its own, and `--behind`, `--undelete` or a filter shift the
imported ones. So `InputStreams` remembers each stream's ids, and attaches them to the stream's next
deletion, a `Removal`. The module `removing` compares them with the destination.

An export omits deleted events. If the source has deleted versions 1 to 3 of a stream, the input has:

1. *Deleted parts* for versions 1 to 3: the first id, the count and the types of each append (rule 134).
2. The event at version 4. The import infers a removal from the *gap* before it.
3. After all events, a deletion line with `first_version` 4, which is a second removal.
"""

import struct
from collections.abc import Callable, Iterator, Sequence
from hashlib import blake2b
from itertools import chain
from typing import NamedTuple

from allsource.cli.event_text.records import Place
from allsource.cli.transfer.stream_state.deleted_copies import COPY_KEY_BYTES, DeletedCopies
from allsource.storage.model.deletion.deleted_parts import DeletedPart
from allsource.storage.model.deletion.deletions import DeletionState

_EVENT = struct.Struct(">Q16s")
"""A version and an event id."""


def copy_key(stream: str, event_id: bytes) -> bytes:
    """The beginning of the id of each copy that `--undelete` makes of this event, a UUID of version 8. This
    derivation must never change, or a repeated import adds the events again."""
    key = bytearray(blake2b(event_id + stream.encode(), digest_size=COPY_KEY_BYTES).digest())
    key[6], key[8] = key[6] & 0x0F | 0x80, key[8] & 0x3F | 0x80  # the UUID's version and variant
    return bytes(key)


class DeletedLine(NamedTuple):
    """A line of an export that identifies a deleted part of a stream."""

    stream: str
    part: DeletedPart


class Removal(NamedTuple):
    """What the input says was removed from a stream."""

    stream: str
    state: DeletionState
    """The stream's state in the source. The events below its `first_version` are deleted."""
    place: Place
    timestamp_us: int = 0
    """The time to store it with; 0 for the time of the import."""
    is_inferred: bool = False
    """Whether it is inferred from a gap in the stream's versions, and not read from a deletion line."""
    earlier: bytes = b""
    """The stream's events before this removal in the input, packed as `_EVENT`."""
    parts: Sequence[DeletedPart] = ()
    """The deleted parts that the input lists for this removal (rule 134), in version order."""
    deleted_us: int = 0
    """When the source deleted the events, if that is known and the import keeps the times."""
    after_gap: bytes | bytearray = b""
    """For a gap, the stream's events after it. The buffer grows until the section ends."""
    complete_types: frozenset[str] = frozenset()
    """The event types in `parts` for which the input lists every event that the source still has."""
    previous_first_version: int = 1
    """The `first_version` of the stream's previous removal."""
    later_timers: frozenset[bytes] = frozenset()
    """The event ids of the stream's timers that the input lists after this removal (`later_lines`)."""

    def earlier_events(self) -> Iterator[tuple[int, bytes]]:
        """The version and id of each of `earlier`."""
        return _EVENT.iter_unpack(self.earlier)

    @property
    def id_after_gap(self) -> bytes:
        """The id of the first event after this gap; empty if it is unknown."""
        first = self.state.first_version
        return next((event_id for at, event_id in _EVENT.iter_unpack(self.after_gap) if at == first), b"")

    def new_matcher(self) -> DeletedCopies:
        """A matcher that maps the destination's events to their versions in the source."""
        events = chain(_EVENT.iter_unpack(self.after_gap), self.earlier_events())
        versions = {event_id: version for version, event_id in events}
        versions |= {copy_key(self.stream, event_id): version for event_id, version in versions.items()}
        part_keys = {copy_key(self.stream, part.first_id) for part in self.parts}
        return DeletedCopies(
            self.state, versions, self.parts, self.complete_types, self.previous_first_version, part_keys
        )


class InputStreams:
    """Remembers the ids of the input's events, for the deletions that follow them. Pure.

    If events keep their versions, each stream's last id suffices. Otherwise `keeps_all` retains every id.
    `has_all(type)` says whether the input lists every remaining event of that type. With `undelete`, the
    ids of deleted events are remembered too, because those events stay and a later line may erase them.
    """

    def __init__(self, has_all: Callable[[str], bool], *, keeps_all: bool, undelete: bool) -> None:
        self._undelete = undelete
        self._has_all = has_all
        self._keeps_all = keeps_all
        # All of the following are by stream.
        self._last: dict[str, tuple[int, bytes]] = {}
        """The version at which the stream ends, and the id of that event unless it is deleted."""
        self._events: dict[str, bytearray] = {}
        """With `keeps_all`, the events that a later line may remove, packed as `_EVENT`."""
        self._deleted_parts: dict[str, list[DeletedPart]] = {}
        """The parts that no removal has taken yet."""
        self._after_gap: dict[str, bytearray] = {}
        """The buffer that this section's gaps share as their `Removal.after_gap`."""
        self._first_versions: dict[str, int] = {}
        """The first version that the removals so far have left."""
        self._deferred: dict[str, Removal] = {}
        """The deletion that `remove` has postponed."""

    def skips(self, stream: str, version: int) -> bool:
        """Whether versions are missing before this one."""
        if version <= 1:
            return False
        last_version, _ = self._last.get(stream, (0, b""))
        return version - 1 > last_version

    def add(self, stream: str, version: int, event_id: bytes) -> None:
        """Remember the id of a stream's next input event."""
        self._last[stream] = version, event_id
        if self._keeps_all:
            self._events.setdefault(stream, bytearray()).extend(_EVENT.pack(version, event_id))
        if stream in self._after_gap:
            self._after_gap[stream].extend(_EVENT.pack(version, event_id))

    def section_end(self) -> None:
        """Stop collecting the events after the gaps so far."""
        self._after_gap.clear()

    def add_deleted(self, line: DeletedLine) -> None:
        """Remember a deleted part until the removal that covers it, which comes later in the input."""
        self._deleted_parts.setdefault(line.stream, []).append(line.part)

    def _take_parts_before(self, stream: str, first: int) -> list[DeletedPart]:
        """Remove and return the stream's deleted parts below version `first`. A part is shortened if it
        overlaps the next one or `first`, as happens if the source deleted events during the export."""
        parts = sorted(self._deleted_parts.pop(stream, ()))
        if later := [part for part in parts if part.first_version >= first]:
            self._deleted_parts[stream] = later
        del parts[len(parts) - len(later) :]
        ends = [*(part.first_version for part in parts[1:]), first]
        return [
            part._replace(events=min(part.events, end - part.first_version))
            for part, end in zip(parts, ends, strict=False)
            if end > part.first_version
        ]

    def remove(self, removal: Removal) -> Removal:
        """Return a stream's next deletion with the ids that identify its events.

        If it deletes up to version 3, but the deleted parts extend to version 5, a later line will delete
        more. Only the erasures apply now, and the rest is deferred: deleting a part's first event would
        make its other events unidentifiable.
        """
        stream, state = removal.stream, removal.state
        self._deferred.pop(stream, None)
        previous_first = self._first_versions.get(stream, 1)
        is_new_deletion = not removal.is_inferred and state.first_version > previous_first
        parts = self._deleted_parts.get(stream)
        if is_new_deletion and parts and parts[-1].last_version >= state.first_version:
            self._deferred[stream] = removal
            removal = removal._replace(state=DeletionState(previous_first, erased=state.erased))
        return self._with_ids(removal)

    def end(self) -> list[Removal]:
        """At the end of the input, the deferred deletions that no later line has replaced."""
        deferred, self._deferred = self._deferred, {}
        return list(map(self._with_ids, deferred.values()))

    def _with_ids(self, removal: Removal) -> Removal:
        stream, first = removal.stream, removal.state.first_version
        previous_first = self._first_versions.get(stream, 1)
        self._first_versions[stream] = max(previous_first, first)
        parts = self._take_parts_before(stream, first)
        types = {type_ for part in parts for type_ in part.types}
        if removal.is_inferred:
            removal = removal._replace(after_gap=self._after_gap.setdefault(stream, bytearray()))
        return removal._replace(
            earlier=self._take_earlier_events(removal),
            parts=parts,
            complete_types=frozenset(filter(self._has_all, types)),
            previous_first_version=previous_first,
        )

    def _take_earlier_events(self, removal: Removal) -> bytes:
        """Return the stream's remembered events, and forget those that no later line needs."""
        stream, first = removal.stream, removal.state.first_version
        last_version, last_id = self._last.get(stream, (0, b""))
        if last_version < first:  # the stream's last event is deleted too
            self._last[stream] = first - 1, b""
        if not self._keeps_all:
            return _EVENT.pack(last_version, last_id) if last_id else b""
        if removal.is_inferred or self._undelete:  # the deletion lines that follow may erase these events
            return bytes(self._events.get(stream, b""))
        events = bytes(self._events.pop(stream, b""))
        if remaining := [_EVENT.pack(at, id_) for at, id_ in _EVENT.iter_unpack(events) if at >= first]:
            self._events[stream] = bytearray().join(remaining)
        return events
