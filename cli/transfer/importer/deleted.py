"""Finds the events of an import that the cluster has deleted, and skips or undeletes them (rule 137).

Suppose that A, B, C were imported, their stream was truncated before C, and the input is imported again. A
and B cannot be read, so they look new. In an export of whole streams, an event is deleted if its version is
below the stream's `first_version`. For other input, `stored_rows` has decided before the write. If the
stream has lost events since then, the cluster still knows their ids.

`--undelete` appends a deleted event to its stream as a *copy* with a new id. The stream is then
*renumbered*: its further events go to its end, and no longer to their original versions. Input without
whole streams is always renumbered.

A deleted snapshot never comes back: it is only a cache, and may hold data that was erased since.
"""

import asyncio
from collections.abc import Sequence

from allsource.cli.event_text.records import Place
from allsource.cli.transfer.destination import Destination, StoredPart, StreamMismatch, at_line
from allsource.cli.transfer.export_format.lines import Stored
from allsource.cli.transfer.importer.counts import Counts
from allsource.cli.transfer.importer.known_deletions import KnownDeletions
from allsource.cli.transfer.importer.options import Options
from allsource.cli.transfer.importer.stored_rows import StoredRows
from allsource.cli.transfer.importer.stream_contents import StreamContents, copy_of
from allsource.cli.transfer.inputs.events import is_derived
from allsource.cli.transfer.stream_state.deletions import Removal
from allsource.cli.transfer.stream_state.later_lines import LaterLines
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.deletion.deletions import INTACT, DeletionState
from allsource.storage.model.stream_names.snapshots import is_snapshot_stream

_DELETED_ID = (
    "the store has deleted an event with this id, and still knows the id. If the event is to stay"
    " deleted, remove its line, and pass --partial for an export. Pass --undelete to store it with a new"
    " id, which also brings back every other deleted event of the input"
)


class _IdLookup:
    """Looks up the ids of the events that one stream lacks: all together, and only on first use."""

    def __init__(self, destination: Destination, events: list[Stored], first_version: int) -> None:
        self._destination, self._events, self._first_version = destination, events, first_version
        self.parts: dict[bytes, StoredPart] | None = None
        """The stored parts that begin with one of the events, by id; None until the lookup."""

    async def deleted_from(self, incoming: Stored) -> int:
        """The number of deleted events in the part that begins with this event, if there is one."""
        if self.parts is None:
            ids = (item.event.id for item in self._events)
            self.parts = await self._destination.parts_from(incoming.stream, ids)
        part = self.parts.get(incoming.event.id)
        # The stream's versions below `_first_version` are deleted.
        return 0 if part is None else max(0, min(part.last + 1, self._first_version) - part.first)


class DeletedEvents:
    """Classifies the input's events as present, deleted or new. `without_stored` is the entry point.

    With `by_version`, versions identify events: the input has whole streams, and the cluster has no other
    events in them. With `by_field`, `--id` identifies them, and their order proves nothing.
    """

    def __init__(
        self,
        destination: Destination,
        options: Options,
        counts: Counts,
        later: LaterLines,
        *,
        by_version: bool,
        by_field: bool,
    ) -> None:
        self.by_version, self.by_field = by_version, by_field
        self.records = KnownDeletions(destination, later, options.named_erasures, by_version=by_version)
        self.records.originals_until |= options.originals_until
        self.compared: StoredRows | None = None
        """Knows which rows were deleted before the import. The import sets it before the first event."""
        self.imported_lines = 0
        """The last line that an earlier import has stored. The import raises it while it resumes."""
        self.skipped_below: dict[str, int] = {}
        """For streams with deletions, the input's version below which events count as present."""
        self.incomplete: set[str] = set()
        """The streams with skipped events whose absence the user does not expect."""
        self.checked_heads: dict[str, int] = {}
        """The newest version of each renumbered stream that was read since its last `refresh`. The
        stream's next append expects that version."""
        self._destination, self._options, self._counts = destination, options, counts
        self._contents = StreamContents(destination)
        self._reads_all_streams = False
        self._renumbered: set[str] = set()
        self._rest_of_part: dict[str, int] = {}
        """By stream, how many of an export's next events belong to a deleted part. The cluster knows only a
        part's first id and its length."""
        self._last_skipped: dict[str, int] = {}
        """For `incomplete` streams and snapshot streams, the last skipped version. It is dropped when the
        input deletes that version too."""

    async def load(self, partition: int) -> None:
        """Read a partition's deletion records, once."""
        if partition not in self.records.read_until:
            await self.refresh(partition, ())

    async def load_all(self) -> None:
        await asyncio.gather(*map(self.load, range(self._destination.partitions)))

    async def refresh(self, partition: int, streams: Sequence[str]) -> None:
        """Read the partition's new deletion records, and expect new events in these streams."""
        self._contents.expect_new_events(streams)
        for stream in streams:
            self.checked_heads.pop(stream, None)
        self._contents.drop(await self.records.refresh(partition))

    def note_conflict(self) -> None:
        """With `--id`, rows can be stored in any order. So once an append has had a conflict, even the
        streams without deletions are read."""
        self._reads_all_streams = self.by_field

    def note_removal(self, removal: Removal) -> None:
        """Note a deletion in the input. The user expects the skipped events that it covers to be absent."""
        stream = removal.stream
        if self._last_skipped.get(stream, NUMBER_MAX) < removal.state.first_version:
            del self._last_skipped[stream]
            self.incomplete.discard(stream)
        # `--undelete` keeps the input's events before this deletion (`earlier`), so the stream cannot skip
        # to the versions after them.
        if self._undeletes(stream) and removal.earlier:
            self._renumbered.add(stream)

    def was_imported(self, place: Place) -> bool:
        return place.line <= self.imported_lines

    def _undeletes(self, stream: str) -> bool:
        return self._options.undelete and not is_snapshot_stream(stream)

    def _keeps_versions(self, stream: str) -> bool:
        return self.by_version and stream not in self._renumbered

    def is_absent(self, incoming: Stored) -> bool:
        """Whether `without_stored` would certainly return this event unchanged. It uses only the cache."""
        if (stream := incoming.stream) in self.records.states:  # it has deleted events
            return False
        if not (self._reads_all_streams or stream in self._renumbered):
            return True
        content = self._contents.cached(stream) if stream in self.checked_heads else None
        return content is not None and not (incoming.event.id in content.ids or content.has_copy(incoming))

    async def without_stored(self, events: Sequence[Stored]) -> Sequence[Stored]:
        """The events to append. In streams with deletions, present events are dropped, and deleted ones are
        dropped or replaced by copies. Raises `StreamMismatch`."""
        with_deletions = self.records.states
        if not (self._reads_all_streams or with_deletions or self._renumbered):
            return events
        indexes_by_stream: dict[str, list[int]] = {}
        for at, incoming in enumerate(events):
            stream = incoming.stream
            if self._reads_all_streams or stream in with_deletions or stream in self._renumbered:
                indexes_by_stream.setdefault(stream, []).append(at)
        to_append: list[Stored | None] = list(events)
        for indexes in indexes_by_stream.values():
            outcomes = await self._classify([events[at] for at in indexes])
            for at, outcome in zip(indexes, outcomes, strict=True):
                to_append[at] = outcome
        return [each for each in to_append if each is not None]

    async def _classify(self, events: list[Stored]) -> Sequence[Stored | None]:
        """For each of these events of one stream, what to append: the event, its copy, or None."""
        stream = events[0].stream
        state, keeps_versions = self.records.state_of(stream), self._keeps_versions(stream)
        starts_deleted = events[0].version < state.first_version
        if keeps_versions and not starts_deleted and stream not in self._last_skipped:
            return events
        content = await self._contents.read(stream)
        # Another event may have reused a deleted event's id, so the content must then match too.
        are_original = [
            content.has_original(each, may_be_reused=self.by_version and each.version < state.first_version)
            for each in events
        ]
        skipped_below = self.skipped_below.get(stream, 0)
        are_present = [
            are_original[at] or each.version < skipped_below or content.has_copy(each)
            for at, each in enumerate(events)
        ]
        has_copies = are_present != are_original
        gets_copies = starts_deleted and self._undeletes(stream)
        if not keeps_versions or has_copies or gets_copies:
            self.checked_heads.setdefault(stream, content.version)
            self._renumbered.add(stream)

        last_present = max((at for at, is_present in enumerate(are_present) if is_present), default=-1)
        absent = [each for at, each in enumerate(events) if not are_present[at]]
        lookup = _IdLookup(self._destination, absent, state.first_version)
        is_stream_deleted = content.version == state.deleted_at
        outcomes: list[Stored | None] = []
        for at, incoming in enumerate(events):
            # Drop a present event, unless it must be at its original version: the append verifies that.
            if are_present[at] and (stream in self.checked_heads or incoming.version < state.first_version):
                self._counts.known += 1
                is_compared = are_original[at] and incoming.version >= skipped_below
                if is_compared and content.has_other_content(incoming):
                    self._counts.edited.add(incoming.place)
                self._rest_of_part.pop(stream, None)
                outcomes.append(None)
            elif not incoming.copy_id and await self._is_deleted(
                incoming, state, content.version, lookup, precedes_present=at < last_present
            ):
                outcomes.append(await self._copy_or_skip(incoming, state))
            elif is_stream_deleted and stream in self.incomplete and not self._options.skip_deleted:
                raise at_line(incoming.place, _would_reopen(stream))
            else:
                outcomes.append(incoming)
        return outcomes

    async def _is_deleted(
        self,
        incoming: Stored,
        state: DeletionState,
        head_version: int,
        lookup: _IdLookup,
        *,
        precedes_present: bool,
    ) -> bool:
        """Whether the stream had this event, which it does not have now."""
        if self.by_version and incoming.version < state.first_version:
            return True
        if state.forever and not self.by_version:
            return True  # the whole stream is gone, whether or not it had this event
        if state is INTACT:
            return False
        keeps_versions = self._keeps_versions(incoming.stream)
        if is_snapshot_stream(incoming.stream):
            is_empty = head_version < state.first_version
            would_reopen = is_empty and incoming.stream in self._last_skipped
            return would_reopen or not keeps_versions  # in doubt, a snapshot counts as deleted
        if keeps_versions:
            return False
        if self.was_imported(incoming.place):
            return True
        verdict = self.compared.is_deleted(incoming, state.first_version) if self.compared else None
        if verdict is not None:
            return verdict
        # A version or a derived id proves that an event was stored before those that follow it.
        if precedes_present and not self.by_field and (incoming.version or is_derived(incoming.event.id)):
            return True
        rest = await lookup.deleted_from(incoming) or self._rest_of_part.pop(incoming.stream, 0)
        if rest and incoming.version:
            self._rest_of_part[incoming.stream] = rest - 1
        return rest > 0

    async def has_deleted_id(self, incoming: Stored) -> bool:
        """Whether a deleted event has the id that the cluster has rejected as used. That event can be in
        another stream, such as one whose name was misread."""
        if incoming.copy_id:
            return False
        return await self._destination.is_deleted_id(incoming.stream, incoming.event.id)

    async def with_free_id(self, incoming: Stored) -> Stored | None:
        """The copy to append for an event that `has_deleted_id`; None if an earlier copy stays deleted.
        Raises `StreamMismatch` if a first copy would need `--undelete`."""
        stream, first_copy = incoming.stream, copy_of(incoming, INTACT)
        if is_snapshot_stream(stream) or await self._destination.is_deleted_id(stream, first_copy.copy_id):
            return await self._copy_or_skip(incoming, self.records.state_of(stream))
        if not self._options.undelete:
            raise at_line(incoming.place, StreamMismatch(_DELETED_ID))
        return first_copy

    async def _copy_or_skip(self, incoming: Stored, state: DeletionState) -> Stored | None:
        """The copy of a deleted event for `--undelete`. Otherwise None, and it counts as skipped."""
        stream = incoming.stream
        if self._undeletes(stream) and not state.forever:
            unverified = self._options.unverified
            checked = await self.records.checked_for_erasure(incoming, state, unverified=unverified)
            return copy_of(checked, state)
        self._counts.skipped += 1
        is_truncated = state.first_version > state.deleted_at + 1  # as opposed to deleted as a whole
        version = incoming.version or NUMBER_MAX  # no deletion in the input covers an event without one
        if is_snapshot_stream(stream):
            self._last_skipped[stream] = version
        # The user expects an imported event to be truncated later, for example by a retention policy.
        elif not (is_truncated and self.was_imported(incoming.place)):
            self._last_skipped[stream] = version
            self.incomplete.add(stream)
        return None


def _would_reopen(stream: str) -> StreamMismatch:
    return StreamMismatch(
        f"stream {stream!r} is deleted in the store, and this event would reopen it without the earlier"
        " events of the input; pass --undelete to bring those back, or --skip-deleted to go on without them"
    )
