"""Finds which events of an import their streams already have, and after which version the others belong
(rule 136).

An export of whole streams belongs at its original versions. If a stream has other events there, that is a
`StreamMismatch`, unless the user passes `--behind`.

Other input may be mixed with other writers' events, so it is searched for in order. For the input A, B, C:

    the stream has    result
    A X B             C belongs after B. X is remembered as *unmatched*.
    A C               `StreamMismatch`, because B would be stored after C

If the input later lists X, that is a `StreamMismatch` too. Only a timer's event may be out of order: a
timer that fires in both clusters need not follow the same events in each.
"""

from collections import Counter, OrderedDict
from collections.abc import Container, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from allsource.cli.transfer.destination import CALL_S, Destination, StreamMismatch, at_line
from allsource.cli.transfer.export_format.lines import Stored
from allsource.cli.transfer.importer.batching import APPEND_EVENTS_MAX
from allsource.cli.transfer.importer.counts import Counts
from allsource.cli.transfer.importer.deleted import DeletedEvents
from allsource.cli.transfer.importer.stream_contents import is_copy
from allsource.client import AccessDenied, Event

STREAMS_MAX = 100_000
"""How many streams' versions are cached. An evicted stream is read again."""
UNMATCHED_MAX = 1_000_000
"""How many unmatched events are remembered."""
_ONLY_MISSING = (
    "to append the missing events, import only their lines. But if you have imported a later export, look"
    " them up in the source first. If it has deleted them, remove their lines instead, and pass --partial"
)


class _Existing(NamedTuple):
    """A stream has the first `found_count` of some events, and the next belongs after `version`."""

    found_count: int
    version: int


class Placement:
    """Searches the streams. `whole` says that the input is an export of whole streams.

    The streams in `deleted.checked_heads` need no search: `DeletedEvents` has read them completely, and
    their new events belong at their end.
    """

    def __init__(
        self, destination: Destination, deleted: DeletedEvents, counts: Counts, *, whole: bool
    ) -> None:
        self._destination, self._deleted, self._counts = destination, deleted, counts
        self._whole = whole
        self._by_version = deleted.by_version
        """Whether versions identify the events: the input is `whole`, and there is no `--behind`."""
        self._last_versions: OrderedDict[str, int] = OrderedDict()
        """By stream, the version after which its next event belongs. Unused with `_by_version`."""
        self._unmatched: set[int] = set()
        """Hashes of the unmatched events' streams and ids."""

    @property
    def remembers_all_streams(self) -> bool:
        return len(self._last_versions) < STREAMS_MAX

    def keeps_versions(self, stream: str) -> bool:
        """Whether the stream's events must be stored at their original versions."""
        return self._by_version and stream not in self._deleted.checked_heads

    def version_before(self, first: Stored) -> int:
        """The version that the stream should have before its next event is appended."""
        version = self._deleted.checked_heads.get(first.stream, self._last_versions.get(first.stream))
        if version is not None:
            return version
        return first.version - 1 if self._whole else 0

    def remember(self, stream: str, version: int) -> None:
        if self._by_version:
            return  # each event carries its version
        self._last_versions[stream] = version
        self._last_versions.move_to_end(stream)
        if len(self._last_versions) > STREAMS_MAX:
            self._last_versions.popitem(last=False)

    def forget(self, stream: str) -> None:
        self._last_versions.pop(stream, None)

    async def missing_events(self, events: Sequence[Stored]) -> list[Stored]:
        """The events that their streams do not have yet. Raises `StreamMismatch`."""
        unchecked = [
            candidate for candidate in events if candidate.stream not in self._deleted.checked_heads
        ]
        in_order = await self._stored_in_order(unchecked) if unchecked else 0
        stored_counts = Counter(candidate.stream for candidate in unchecked[:in_order])
        streams: dict[str, list[Stored]] = {}
        for incoming in unchecked[in_order:]:
            streams.setdefault(incoming.stream, []).append(incoming)
        for stream, stream_events in streams.items():
            count, version = await self._find_existing(stream_events)
            stored_counts[stream] += count
            self.remember(stream, version)
        missing = []
        for incoming in events:
            if stored_counts[incoming.stream]:
                stored_counts[incoming.stream] -= 1
                self._counts.known += 1
            elif await self._has_fired(incoming):
                self._counts.known += 1
            elif self.was_unmatched(incoming):
                mismatch = StreamMismatch(
                    f"stream {incoming.stream!r} has this event before one that precedes it in the file;"
                    f" {_ONLY_MISSING}"
                )
                raise at_line(incoming.place, mismatch)
            else:
                missing.append(incoming)
        return missing

    async def _has_fired(self, incoming: Stored) -> bool:
        """Whether a timer explains why the stream has this event earlier than the input does."""
        stream, event_id = incoming.stream, incoming.event.id
        return self.was_unmatched(incoming) and await self._destination.may_have_fired(stream, event_id)

    async def _stored_in_order(self, events: Sequence[Stored]) -> int:
        """Count the leading events that the partition has in the same order, as after an earlier import.
        Reading the partition is far faster than reading many streams that share its log entries."""
        first = events[0]
        existing, _ = await self._destination.read(first.stream, max(self.version_before(first), 0) + 1, 1)
        if not existing or existing[0].id != first.event.id:
            return 0
        read_page = partial(self._destination.client.read_partition, limit=len(events), timeout_s=CALL_S)
        partition, position, found = existing[0].partition, existing[0].position, 0
        with suppress(AccessDenied):  # the user may read only some streams
            while True:
                page = await self._destination.retrying(read_page, partition, from_position=position)
                position, found_before = page.next_from, found
                for event in page.events:
                    if not self._is_stored_as(events[found], event):
                        self.note_unmatched(event)
                        continue
                    self._counts.note_edits(events[found], event)
                    self.remember(event.stream, event.version)
                    found += 1
                    if found == len(events):
                        return found
                if found == found_before:
                    break
        return found

    def note_unmatched(self, event: Event) -> None:
        if not self._by_version and len(self._unmatched) < UNMATCHED_MAX:
            self._unmatched.add(hash((event.stream, event.id)))

    def was_unmatched(self, incoming: Stored) -> bool:
        return bool(self._unmatched) and hash((incoming.stream, incoming.event.id)) in self._unmatched

    def _is_stored_as(self, incoming: Stored, event: Event) -> bool:
        is_in_place = not self._by_version or incoming.version == event.version
        return is_in_place and (incoming.stream, incoming.event.id) == (event.stream, event.id)

    async def _find_existing(self, events: Sequence[Stored]) -> _Existing:
        """Find which of these events their stream already has. Raises `StreamMismatch`."""
        if self._whole and events[0].stream not in self._last_versions:
            existing = await self._find_at_original_versions(events)
            if existing is not None:
                return existing
            if self._by_version:
                mismatch = StreamMismatch(
                    f"stream {events[0].stream!r} has other events in the store than in the file, at"
                    f" version {events[0].version} or before; pass --behind to append the file's events"
                    " after them, or --partial if you removed lines from the export"
                )
                raise at_line(events[0].place, mismatch)
        return await self._find_at_any_version(events)

    async def _find_at_original_versions(self, events: Sequence[Stored]) -> _Existing | None:
        """Like `_find_existing`, if the stream has these events at their original versions or ends just
        before them; otherwise None."""
        first = events[0].version
        existing, head = await self._destination.read(events[0].stream, first, len(events))
        # `read` reports version 0 for a deleted stream, which continues after `deleted_at`.
        head = head or self._deleted.records.state_of(events[0].stream).deleted_at
        if head < first:
            return _Existing(0, head) if head == first - 1 else None
        pairs = list(zip(events, existing, strict=False))
        if not pairs or any(incoming.event.id != event.id for incoming, event in pairs):
            return None
        for incoming, event in pairs:
            self._counts.note_edits(incoming, event)
        return _Existing(len(existing), existing[-1].version)

    async def _find_at_any_version(self, events: Sequence[Stored]) -> _Existing:
        """Search for the events at any version after the last one seen. If all are found, the next search
        continues after them. Otherwise the first missing event belongs at the stream's end. Raises
        `StreamMismatch` if the stream lacks an event but has a later one."""
        stream = events[0].stream
        last_read, limit = self._last_versions.get(stream, 0), len(events)
        fired = {at for at, incoming in enumerate(events) if await self._has_fired(incoming)}
        wanted = _first_not_in(fired, start=0)  # the index of the event to find next
        if wanted == len(events):
            return _Existing(wanted, last_read)
        index_by_id = {incoming.event.id: at for at, incoming in enumerate(events)}
        while True:
            page, head = await self._destination.read(stream, last_read + 1, limit)
            limit = min(2 * limit, APPEND_EVENTS_MAX)
            for event in page:
                last_read = event.version
                if event.id == events[wanted].event.id or is_copy(event, events[wanted]):
                    self._counts.note_edits(events[wanted], event)
                    wanted = _first_not_in(fired, start=wanted + 1)
                    if wanted == len(events):
                        return _Existing(wanted, last_read)
                elif index_by_id.get(event.id, 0) <= wanted:  # it is none of the later input events
                    self.note_unmatched(event)
                elif await self._destination.may_have_fired(stream, event.id):
                    self.note_unmatched(event)
                    fired.add(index_by_id[event.id])
                else:
                    mismatch = StreamMismatch(
                        f"stream {stream!r} has the event of {events[index_by_id[event.id]].place}, but"
                        f" not this earlier one; {_ONLY_MISSING}"
                    )
                    raise at_line(events[wanted].place, mismatch)
            if not page or last_read >= head:
                return _Existing(wanted, head)


def _first_not_in(numbers: Container[int], start: int) -> int:
    while start in numbers:
        start += 1
    return start
