"""Finds the events of an import that the cluster has deleted, and skips or undeletes them (rule 137).

A deleted event cannot be read, so it looks like a new one. In an export of whole streams, its version shows
that it is deleted. In other input, any of these does:

- An earlier import has stored its line.
- The stream has an event that follows it in the input.
- The cluster still knows its id, or the first id of its *part*: the events of one append to one stream.

Without such evidence, `precautions.forgotten` gives a *verdict* from the order and the times.

`--undelete` appends a deleted event to its stream as a *copy* with a new id, because the old id would count
as a retry. A deleted snapshot never comes back: it is only a cache, and may hold data that was erased
since.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import compress
from operator import not_
from typing import NamedTuple

from allsource.cli.event_text.records import Place
from allsource.cli.output import note
from allsource.cli.transfer.destination import Destination, Head, StoredPart, StreamMismatch, at_line
from allsource.cli.transfer.export_format.lines import Stored
from allsource.cli.transfer.inputs.events import content_digest, is_derived
from allsource.cli.transfer.precautions.interface import Forgotten, Verdict
from allsource.cli.transfer.stream_state.deleted_copies import COPY_KEY_BYTES
from allsource.cli.transfer.stream_state.deletions import Removal, copy_key
from allsource.cli.transfer.stream_state.erasures import Erasures
from allsource.cli.transfer.stream_state.later_lines import LaterLines
from allsource.client import AccessDenied, Event, NewEvent
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.deletion.deletions import INTACT, DeletionState
from allsource.storage.model.recent import Recent
from allsource.storage.model.stream_names.snapshots import is_snapshot_stream

IDS_MAX = 1_000_000
"""About how many ids of stored events are cached. An evicted stream is read again."""
_DELETED_ID = (
    "the store has deleted an event with this id, and still knows the id. If the event is to stay"
    " deleted, remove its line, and pass --partial for an export. Pass --undelete to store it with a new"
    " id, which also brings back every other deleted event of the input"
)
_LOST_MEANWHILE = "this event's stream has lost events during the import. Repeat the import"
_MISSED_BY_LABEL = (
    "this event has labels, and an erasure by label may have missed it because it was deleted. Pass"
    " --undelete-unverified to bring back all such events, and then repeat the erasures by label"
)


class _Content(NamedTuple):
    """What a stream holds."""

    version: int
    ids: dict[bytes, int | None]
    """Maps each event's id to the digest of its content. The id's prefix is a key too, because a copy's id
    begins with its *copy key*, a hash of the original id."""
    first_us: int
    """The time of its first event."""

    def has_original(self, incoming: Stored, *, may_be_reused: bool) -> bool:
        """Whether the stream has this event under its own id. With `may_be_reused`, another event may have
        taken the id after a deletion, so the content must match too."""
        return incoming.event.id in self.ids and not (may_be_reused and self.has_other_content(incoming))

    def has_other_content(self, incoming: Stored) -> bool:
        """Whether the stream has an event with this id but other content. Erased events never differ."""
        stored, given = self.ids.get(incoming.event.id), _digest(incoming.event, incoming.labels)
        return stored is not None and given is not None and stored != given

    def has_copy(self, incoming: Stored) -> bool:
        return copy_key(incoming.stream, incoming.event.id) in self.ids


class _Missing:
    """The input's events that one stream lacks. Their ids are looked up together, on first use."""

    def __init__(self, destination: Destination, events: list[Stored], first_version: int) -> None:
        self._destination, self._events, self._first_version = destination, events, first_version
        self.parts: dict[bytes, StoredPart] | None = None
        """The stored parts that begin with one of the events, by id; None until the lookup."""
        self.is_exact = True
        """Whether the lengths of all `parts` are reliable."""

    async def deleted_from(self, incoming: Stored) -> int:
        """The number of deleted events in the part that begins with this event; 0 if there is no such
        part."""
        if self.parts is None:
            self.parts = await self._destination.parts_from(self._events)
            self.is_exact = all(part.is_exact for part in self.parts.values())
        part = self.parts.get(incoming.event.id)
        # The stream's versions below `_first_version` are deleted.
        return 0 if part is None else max(0, min(part.last + 1, self._first_version) - part.first)


class DeletedEvents:
    """Classifies the input's events as present, deleted or new. `without_stored` is the entry point.

    With `by_version`, versions identify events: the input has whole streams, and the cluster has no other
    events in them. With `unverified`, an event is undeleted even if an erasure may cover it.
    """

    def __init__(
        self,
        destination: Destination,
        *,
        by_version: bool,
        undelete: bool,
        skip_deleted: bool,
        unverified: bool,
    ) -> None:
        self.present = 0
        """How many events `without_stored` has found in their streams."""
        self.edited: set[Place] = set()
        """The lines of present events whose stored type, data, metadata or labels differ."""
        self.by_field = False
        """Whether `--id` identifies the events, so that their order proves nothing."""
        self.reads_all_streams = False
        """Whether `without_stored` also reads the streams without deletions, to find their events in any
        order."""
        self.skipped = 0
        """How many events `without_stored` has found to be deleted."""
        self.missing: set[str] = set()
        """The streams with skipped events whose absence the user does not expect."""
        self._last_skipped: dict[str, int] = {}
        """For `missing` streams and snapshot streams, the last skipped version. It is dropped when the
        input deletes that version too."""
        self.imported_lines = 0
        """The last line that an earlier import has stored."""
        self.forgotten: Forgotten | None = None
        self.later = LaterLines(notes_events=False)
        """What reading ahead has found in the input's later lines."""
        self.ends: dict[str, int] = {}
        """For each stream whose new events go to its end instead of their original versions, its newest
        version."""
        self.emptied: set[str] = set()
        """The streams that the cluster has deleted as a whole, or whose timers it has erased."""
        self._erased: dict[str, DeletionState] = {}
        self._maybe_erased: dict[str, int] = {}
        """By stream, the lowest erased version whose event can have another version in the input."""
        self._erased_late: dict[str, int] = {}
        """By stream, the highest version that was erased after its deletion. It may have held a copy."""
        self._erasures = Erasures(destination)
        self._unverified = unverified
        self._destination = destination
        self.by_version = by_version
        self._undelete = undelete
        self._skip_deleted = skip_deleted
        self._states: dict[str, DeletionState] = {}
        self._record_versions: dict[int, int] = {}
        """By partition, the version up to which its deletion stream has been read."""
        self._is_denied = False
        """Whether the user may not read deletion records."""
        self._renumbered: set[str] = set()
        """The streams in which versions no longer identify events."""
        self._contents: Recent[str, _Content] = Recent(IDS_MAX, lambda content: len(content.ids) + 1)
        self._outdated: set[str] = set()
        """The streams that may have grown since `_contents` cached them."""
        self._left_in_part: dict[str, int] = {}
        """By stream, how many of its next input events belong to a deleted part; -1 if they are probably
        new."""
        self._counted: set[str] = set()
        """The streams whose last event counted as deleted only because of `_left_in_part`."""

    def state_of(self, stream: str) -> DeletionState:
        """The stream's deletions as of the last `refresh`; `INTACT` if it had no deleted events."""
        return self._states.get(stream, INTACT)

    def erased_in(self, stream: str) -> DeletionState:
        """The state that has only the stream's erasures, including those of deleted versions."""
        return self._erased.get(stream, INTACT)

    async def load(self, partition: int) -> bool:
        """Read a partition's deletion records, once. Returns False if the user may not."""
        if partition not in self._record_versions:
            await self.refresh(partition, ())
        return not self._is_denied

    async def refresh(self, partition: int, streams: Sequence[str]) -> None:
        """Read the partition's new deletion records, and expect new events in these streams."""
        self._outdated.update(stream for stream in streams if self._contents[stream] is not None)
        for stream in streams:
            self.ends.pop(stream, None)
            if self._left_in_part.get(stream) == -1:
                del self._left_in_part[stream]
        known = self._record_versions.setdefault(partition, 0)
        if self._is_denied:
            return
        try:
            records, self._record_versions[partition], _ = await self._destination.records(
                partition, known + 1
            )
        except AccessDenied:
            if not self._is_denied:
                note(
                    "allsource: this user cannot see which events are deleted until all nodes are upgraded"
                )
            self._is_denied = True
            return
        self._contents.drop([record.stream for record in records])
        erased: dict[str, list[tuple[int, int]]] = {}
        for record in records:
            stream, state = record.stream, record.state
            if state.first_version > 1:
                self._states[stream] = state
            # A record that removes no event has erased only timers.
            if state.deleted_at or state == INTACT:
                self.emptied.add(stream)
            # Both hold (first, last) ranges of versions. `erased_deleted` were erased after their deletion.
            if ranges := state.erased + record.erased_deleted:
                erased.setdefault(stream, []).extend(ranges)
            if record.erased_deleted:
                _, highest = record.erased_deleted[-1]
                self._erased_late[stream] = max(highest, self._erased_late.get(stream, 0))
            # An erased event may have another version in the input. With `by_version`, that happens only to
            # an undeleted copy, and so only after a deletion.
            if ranges and (not self.by_version or (state.first_version > 1 and state.erased)):
                lowest, _ = min(state.erased if self.by_version else ranges)
                self._maybe_erased[stream] = min(lowest, self._maybe_erased.get(stream, lowest))
        self._erased |= {stream: self.erased_in(stream).with_erased(own) for stream, own in erased.items()}

    def removed(self, removal: Removal) -> None:
        """Note a deletion in the input. The skipped events that it covers are no longer reported as
        `missing`."""
        stream = removal.stream
        if self._last_skipped.get(stream, NUMBER_MAX) < removal.state.first_version:
            del self._last_skipped[stream]
            self.missing.discard(stream)
        # `--undelete` keeps the earlier events, so the stream cannot skip to the versions after them.
        if self._undeletes(stream) and removal.earlier:
            self._renumbered.add(stream)

    def _undeletes(self, stream: str) -> bool:
        return self._undelete and not is_snapshot_stream(stream)

    def is_absent(self, incoming: Stored) -> bool:
        """Whether `without_stored` would certainly return this event unchanged. It uses only the cache."""
        if (stream := incoming.stream) in self._states:
            return False
        if not (self.reads_all_streams or stream in self._renumbered):
            return True
        content = self._contents[stream] if stream in self.ends and stream not in self._outdated else None
        return content is not None and not (incoming.event.id in content.ids or content.has_copy(incoming))

    async def without_stored(self, events: Sequence[Stored]) -> Sequence[Stored]:
        """The events to append. In streams with deletions, present events are dropped, and deleted ones are
        dropped or replaced by copies. Other streams are examined only with `reads_all_streams`. Raises
        `StreamMismatch`."""
        if not (self.reads_all_streams or self._states or self._renumbered):
            return events
        numbers: dict[str, list[int]] = {}
        for number, incoming in enumerate(events):
            if (
                self.reads_all_streams
                or incoming.stream in self._states
                or incoming.stream in self._renumbered
            ):
                numbers.setdefault(incoming.stream, []).append(number)
        left: list[Stored | None] = list(events)
        for own in numbers.values():
            for number, outcome in zip(own, await self._classify([events[at] for at in own]), strict=True):
                left[number] = outcome
        return [kept for kept in left if kept is not None]

    async def _classify(self, events: list[Stored]) -> Sequence[Stored | None]:
        """For each of these events of one stream, what to append: the event, its copy, or None."""
        stream = events[0].stream
        state = self.state_of(stream)
        keeps_versions = self.by_version and stream not in self._renumbered
        if keeps_versions and events[0].version >= state.first_version and stream not in self._last_skipped:
            return events
        content = await self._content(stream)
        are_original = [
            content.has_original(
                candidate, may_be_reused=self.by_version and candidate.version < state.first_version
            )
            for candidate in events
        ]
        are_present = [
            is_original or content.has_copy(candidate)
            for candidate, is_original in zip(events, are_original, strict=True)
        ]
        last_present = max((at for at, is_present in enumerate(are_present) if is_present), default=-1)
        # Once a stream has undeleted copies or is about to get some, its further events go to its end.
        starts_deleted = events[0].version < state.first_version
        has_copies = self.by_version and are_present != are_original
        if not keeps_versions or has_copies or (self._undeletes(stream) and starts_deleted):
            self.ends.setdefault(stream, content.version)
            self._renumbered.add(stream)
        outcomes: list[Stored | None] = []
        absent = list(compress(events, map(not_, are_present)))
        missing = _Missing(self._destination, absent, state.first_version)
        for at, incoming in enumerate(events):
            outcome: Stored | None = incoming
            if are_present[at] and (stream in self.ends or incoming.version < state.first_version):
                self.present += 1
                if are_original[at] and content.has_other_content(incoming):
                    self.edited.add(incoming.place)
                # A present event ends a deleted part. The value -1 stays.
                self._left_in_part[stream] = min(0, self._left_in_part.get(stream, 0))
                self._counted.discard(stream)
                outcome = None
            elif not incoming.copy_id and await self._is_deleted(
                incoming, state, content, missing, precedes_present=at < last_present
            ):
                outcome = await self._copy_or_skip(incoming, state)
            elif stream in self.missing and content.version == state.deleted_at and not self._skip_deleted:
                raise at_line(incoming.place, _would_reopen(stream))
            outcomes.append(outcome)
        return outcomes

    async def _content(self, stream: str) -> _Content:
        """The stream's cached content. A refresh reads only the new events, so that it can keep up with a
        busy writer."""
        if (content := self._contents[stream]) is not None and stream not in self._outdated:
            return content
        self._outdated.discard(stream)
        self._contents.drop([stream])
        head = await self._destination.head(stream) or Head(version=0, first_version=1)
        version, ids, first_us = (
            content if content and content.version <= head.version else (0, {}, NUMBER_MAX)
        )
        async for event in self._destination.events(
            stream, max(version + 1, head.first_version), head.version
        ):
            ids[event.id], ids[event.id[:COPY_KEY_BYTES]] = _digest(event, event.labels), None
            first_us = min(first_us, event.timestamp_us)
        self._contents.put(stream, content := _Content(head.version, ids, first_us))
        return content

    async def _is_deleted(
        self,
        incoming: Stored,
        state: DeletionState,
        content: _Content,
        missing: _Missing,
        *,
        precedes_present: bool,
    ) -> bool:
        """Whether the stream had this event, which it does not have now."""
        if self.by_version and incoming.version < state.first_version:
            return True
        if state.forever and incoming.version and not self.by_version:
            return True  # whatever its version was here
        if state is INTACT:
            return False
        keeps_versions = self.by_version and incoming.stream not in self._renumbered
        if is_snapshot_stream(incoming.stream):
            # In doubt it counts as deleted. So does a successor that would reopen the stream.
            is_empty = content.version < state.first_version
            return not keeps_versions or (is_empty and incoming.stream in self._last_skipped)
        if keeps_versions:
            return False
        forgotten = self.forgotten
        verdict = forgotten.verdict(incoming, content.ids, content.first_us) if forgotten else None
        if incoming.place.line <= self.imported_lines or verdict is Verdict.DELETED:
            return True
        if verdict is None and precedes_present:
            return await self._is_deleted_meanwhile(incoming, missing)
        if self.by_field and verdict in (Verdict.PROBABLY_DELETED, Verdict.DISPUTED):
            verdict = Verdict.UNDECIDED
        return await self._is_deleted_by_id(incoming, verdict, missing)

    async def _is_deleted_meanwhile(self, incoming: Stored, missing: _Missing) -> bool:
        """Whether a missing event that precedes a stored one was deleted during this import. A version or a
        derived id proves that it was stored first. An event with neither may be new, and needs a lookup of
        its id."""
        has_fixed_order = not self.by_field and (incoming.version or is_derived(incoming.event.id))
        if has_fixed_order or await self._is_deleted_by_id(incoming, None, missing):
            return True
        if incoming.stream not in self._destination.with_kept_ids:
            raise at_line(incoming.place, StreamMismatch(_LOST_MEANWHILE))
        return False

    async def _is_deleted_by_id(self, incoming: Stored, verdict: Verdict | None, missing: _Missing) -> bool:
        """Whether a missing event belongs to a deleted part, or else counts as deleted by its `verdict`.
        The cluster knows only a part's first id and its length, so the other events are *counted off*: if
        an id begins a deleted part of three, the stream's next two input events count as deleted too."""
        forgotten, count = self.forgotten, self._left_in_part.get(incoming.stream, 0)
        follows_counted = incoming.stream in self._counted
        self._counted.discard(incoming.stream)
        is_doubtful = count >= 0 or verdict not in (None, Verdict.NEW) or missing.parts is not None
        # A *kept* id stays known however long ago its event was deleted.
        may_be_kept = self._destination.keeps_ids or not is_derived(incoming.event.id)
        # The event either begins a deleted part, lies within the count of one, or follows that count.
        if (is_doubtful or may_be_kept) and (known := await missing.deleted_from(incoming)):
            count = known
            if forgotten:
                forgotten.found_deleted(incoming)
        elif count > 0 and forgotten and forgotten.disputes_count(incoming, is_exact=missing.is_exact):
            count = count if forgotten.counts_as_deleted(incoming, Verdict.DISPUTED) else 0
        elif count > 0:
            self._counted.add(incoming.stream)
        elif follows_counted and forgotten:
            forgotten.check_after_counted(incoming)
        has_kept_ids = incoming.stream in self._destination.with_kept_ids
        if (
            count <= 0
            and forgotten
            and forgotten.counts_as_deleted(
                incoming, verdict, has_kept_ids=has_kept_ids, by_field=self.by_field
            )
        ):
            return True
        self._left_in_part[incoming.stream] = count - 1 if count > 0 else -1
        return count > 0

    async def with_free_id(self, incoming: Stored) -> list[Stored] | None:
        """What to append after the cluster has rejected an event's id as used; None unless a deleted event
        has that id.

        That deleted event can be in another stream, such as one whose name was misread. The result is a
        copy, or empty if an earlier copy stays deleted. Raises `StreamMismatch` if a first copy would need
        `--undelete`.
        """
        stream = incoming.stream
        if incoming.copy_id or not await self._destination.is_deleted_id(stream, incoming.event.id):
            return None
        first = _copy(incoming, INTACT)
        if is_snapshot_stream(stream) or await self._destination.is_deleted_id(stream, first.copy_id):
            return list(filter(None, [await self._copy_or_skip(incoming, self.state_of(stream))]))
        if not self._undelete:
            raise at_line(incoming.place, StreamMismatch(_DELETED_ID))
        return [first]

    async def _checked_for_erasure(self, incoming: Stored, state: DeletionState) -> Stored:
        """The event to undelete, without its data if it was erased. Raises `StreamMismatch` if that is
        uncertain."""
        if self._is_erased(incoming, state):
            return incoming.erased()
        if self._unverified or incoming == incoming.erased():
            return incoming
        # The event may have been erased at another version, or as a copy that is newer than the export.
        is_unsure = self._maybe_erased.get(incoming.stream, NUMBER_MAX) < state.first_version
        is_unsure |= self._erased_late.get(incoming.stream, 0) > self.later.last_version(incoming)
        if is_unsure or await self._erasures.is_imported(incoming.stream):
            raise at_line(incoming.place, _may_be_erased(incoming.stream))
        lowest_version = incoming.version if self.by_version else 1
        if incoming.labels and lowest_version <= await self._erasures.missed_by_label(incoming.stream):
            raise at_line(incoming.place, StreamMismatch(_MISSED_BY_LABEL))
        return incoming

    def _is_erased(self, incoming: Stored, state: DeletionState) -> bool:
        """Whether a deleted event is certainly erased. If its version here is unknown, all deleted versions
        of the stream must be erased."""
        # `blanks(first, last)` says whether any version of that range is erased, and `blanks_all` whether
        # each is.
        erased, version = self.erased_in(incoming.stream), incoming.version
        if self.by_version and 0 < version < state.first_version:
            return erased.blanks(version, version) or self.later.has_erased_copy(incoming, erased)
        return erased.blanks_all(1, state.first_version - 1)

    async def _copy_or_skip(self, incoming: Stored, state: DeletionState) -> Stored | None:
        """The copy of a deleted event for `--undelete`. Otherwise count the event as skipped, and return
        None."""
        stream = incoming.stream
        if self._undeletes(stream) and not state.forever:
            return _copy(await self._checked_for_erasure(incoming, state), state)
        self.skipped += 1
        is_truncated = state.first_version > state.deleted_at + 1
        # An event without a version counts as `NUMBER_MAX`, which no deletion in the input covers.
        if is_snapshot_stream(stream):
            self._last_skipped[stream] = incoming.version or NUMBER_MAX
        # The user expects an imported event to be truncated later, for example by a retention policy.
        elif not (is_truncated and incoming.place.line <= self.imported_lines):
            self._last_skipped[stream] = incoming.version or NUMBER_MAX
            self.missing.add(stream)
        return None


def _copy(incoming: Stored, state: DeletionState) -> Stored:
    # The id ends in the stream's first version, so that it differs from that of an earlier, deleted copy.
    generation = (state.first_version % (1 << 48)).to_bytes(16 - COPY_KEY_BYTES)
    return incoming._replace(copy_id=copy_key(incoming.stream, incoming.event.id) + generation)


def is_copy(event: Event, incoming: Stored) -> bool:
    """Whether `event` is an undeleted copy of `incoming`."""
    # A copy's id is a UUID of version 8.
    return event.id[6] >> 4 == 8 and event.id.startswith(copy_key(event.stream, incoming.event.id))


def _digest(event: Event | NewEvent, labels: Sequence[str]) -> int | None:
    """A hash of the event's content; None if it has no data, and so may be erased."""
    return content_digest(event, labels) if event.data else None


def _may_be_erased(stream: str) -> StreamMismatch:
    return StreamMismatch(
        f"stream {stream!r} has had an erasure that may cover this deleted event. Pass"
        " --undelete-unverified to bring back all such events, and then repeat the erasure"
    )


def _would_reopen(stream: str) -> StreamMismatch:
    return StreamMismatch(
        f"stream {stream!r} is deleted in the store, and this event would reopen it without the earlier"
        " events of the input; pass --undelete to bring those back, or --skip-deleted to go on without them"
    )
