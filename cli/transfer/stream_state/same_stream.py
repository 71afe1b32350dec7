"""Checks that a stream is the source's, before an import removes its events by version (rule 138).

Suppose that the input deletes versions 1 to 5 of a stream. The destination may have its own events at those
versions, which must stay. The input offers two kinds of evidence: the id of its last event before the
removal, and its *deleted parts*, each with the first id, the count and the types of a deleted append. The
stream must have those events at their original versions.
"""

from collections.abc import Sequence

from allsource.cli.output import to_type
from allsource.cli.transfer.destination import Destination, Head, StreamMismatch
from allsource.cli.transfer.stream_state.deletions import Removal
from allsource.cli.transfer.stream_state.stream_marks import stream_mark
from allsource.client import Event
from allsource.storage.model.deletion.deleted_parts import DeletedPart

_OTHER_EVENTS = (
    "the input deletes events of stream {!r}, which has other events in the store; nothing was removed"
    " from it. Pass --behind to keep them"
)


class SameStreamCheck:
    """Compares one removal with a stream that has events, and raises `StreamMismatch` if they differ.

    `head` describes the stream in the destination, where it is readable from `head.first_version` to
    `head.version`. With `is_repeated`, an earlier import has applied the removal.
    """

    def __init__(
        self, destination: Destination, removal: Removal, head: Head, *, is_repeated: bool
    ) -> None:
        self._destination, self._removal, self._head = destination, removal, head
        self._is_repeated = is_repeated
        state = removal.state
        self._last_to_delete = head.version if state.forever else min(head.version, state.first_version - 1)
        self._deletes_events = head.first_version <= self._last_to_delete
        self._parts = [
            part
            for part in removal.parts
            if head.first_version <= part.last_version and part.first_version <= self._last_to_delete
        ]
        """The deleted parts that overlap the versions to delete."""
        self._intact_parts = [part for part in self._parts if head.first_version <= part.first_version]
        """Those whose beginning the destination has not truncated."""

    async def verify_gap(self) -> None:
        """Check a stream that already has version 6, say, when the input skips from version 2 to 6. If the
        two events at version 6 differ, this passes, because the import compares them next."""
        if await self._has_event(self._removal.state.first_version, self._removal.id_after_gap):
            await self._reject_other_events()

    async def verified_version(self) -> int:
        """The version up to which ids show that the stream is the source's. It must include every readable
        version that the input lists or deletes."""
        await self._reject_other_events()
        first_readable = self._head.first_version
        last_listed, event_id = next(self._removal.earlier_events(), (0, b""))
        verified = 0
        # `last_listed` may be 0, or deleted here. It then cannot be read, and verifies no readable event.
        if await self._has_event(max(last_listed, first_readable), event_id):
            verified = last_listed
        if verified < self._last_to_delete and await self._parts_verify_deletion():
            verified = self._last_to_delete
        required = max(self._last_to_delete, last_listed)
        if required >= first_readable and verified < required:
            raise self._mismatch()
        return verified

    async def _reject_other_events(self) -> None:
        if await self._were_kept() or not await self._has_parts(self._intact_parts):
            raise self._mismatch()

    async def _were_kept(self) -> bool:
        """Whether an earlier import has kept the events to delete, which are then the stream's own.
        Matching ids after them prove nothing: `--behind` can hit an event's original version by chance."""
        if not self._deletes_events:
            return False
        # Skip the mark if a deletion line follows listed events: their ids can identify the kept events.
        if self._removal.is_inferred or not self._removal.earlier:
            last_kept = (await stream_mark(self._destination, "kept", self._removal.stream)).position
            if last_kept >= self._head.first_version:
                return True
        return self._is_repeated  # the events have outlasted this same removal, so they are no copies

    async def _parts_verify_deletion(self) -> bool:
        """Whether the deleted parts extend to the last version to delete, and the stream has them."""
        if not self._parts or self._parts[-1].last_version < self._last_to_delete:
            return False
        are_compared = self._parts == self._intact_parts  # by `_reject_other_events`
        return are_compared or await self._has_parts(self._parts)

    async def _has_event(self, version: int, event_id: bytes) -> bool:
        existing, _ = await self._destination.read(self._removal.stream, version, 1)
        return [event.id for event in existing] == [event_id]

    async def _has_parts(self, parts: Sequence[DeletedPart]) -> bool:
        """Whether the events to delete match these parts, at their original versions."""
        if not parts:
            return True
        first_part, matcher = parts[0], self._removal.new_matcher()
        start, end = max(first_part.first_version, self._head.first_version), self._last_to_delete
        begins_within_part = start > first_part.first_version
        async for event in self._destination.events(self._removal.stream, start, end):
            if begins_within_part and event.version == start:
                # The event with the part's id is deleted here. The others can match by its timestamp.
                matcher.begin_within(first_part, start, await self._time_of(first_part, event))
            matcher.add(event)
        return all(
            matcher.originals.get(version) == version
            for part in parts
            for version in range(max(part.first_version, start), min(part.last_version, end) + 1)
        )

    async def _time_of(self, part: DeletedPart, later: Event) -> int:
        """When the cluster stored a part's first event, which it has deleted since; 0 if that is unknown.
        `later` is the first event that the stream still has."""
        destination = self._destination
        position = await destination.append_with(later.stream, part.first_id)
        if position is not None and position == await destination.append_with(later.stream, later.id):
            return later.timestamp_us
        stored = await destination.parts_from(later.stream, [part.first_id])
        return stored[part.first_id].timestamp_us if stored else 0

    def _mismatch(self) -> StreamMismatch:
        """The error. It advises a truncation, because deleting the stream would cancel its timers."""
        message = _OTHER_EVENTS.format(self._removal.stream)
        if self._deletes_events:
            command = to_type("truncate", self._removal.stream, "--before", str(self._last_to_delete + 1))
            message += f". To delete them, run `{command}`, and repeat the import"
        return StreamMismatch(message)
