"""Applies the deletions of an import's input to the cluster (rule 138).

An export names deleted events by their versions in the source. In the destination, a version may hold
another event: the stream may have events of its own, and `--behind`, `--undelete` or a filter shift the
imported ones. So the import first identifies the *copies* of the source's events by their ids:

1. While the input is read, `InputStreams` collects each stream's ids, and attaches them to the stream's
   next deletion, a `Removal`.
2. `Removing` compares those ids with the stream. If events keep their versions, a few ids show that the
   stream is the source's. Otherwise it reads the whole stream, and maps each event to its original version.
3. `Removing` sends the commands that the stream still needs, with an expected version. A repeated import
   therefore sends only what is missing, and a concurrent append only causes another attempt.

An export omits deleted events, which leaves a *gap* in a stream's versions. A command then skips those
versions (rule 106), and carries the ids of their events (rule 134). It carries them as *deleted parts*: the
first id, the count and the types of the events that one append had added to the stream.

In this module, `removal.state` describes a stream in the source, and `head` describes it in the
destination. In both, the events below `first_version` are deleted, and `deleted_at` is the version at which
the whole stream was deleted, or 0. `head` is None for a stream that is deleted forever.
"""

from __future__ import annotations

import struct
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from hashlib import blake2b
from itertools import chain
from typing import Literal, NamedTuple

from allsource.cli.event_text.records import Place
from allsource.cli.output import note, to_type
from allsource.cli.transfer.destination import Destination, Head, StreamMismatch, at_line
from allsource.cli.transfer.export_format.lines import Stored
from allsource.cli.transfer.stream_state.deleted_copies import COPY_KEY_BYTES, DeletedCopies
from allsource.cli.transfer.stream_state.old_copies import possible_copies
from allsource.client import AccessDenied, Event, InvalidRequest, Mark, NewEvent, WrongExpectedVersion
from allsource.storage.model.deletion.deleted_parts import PARTS_MAX, DeletedPart, Remembered
from allsource.storage.model.deletion.deletions import (
    INTACT,
    Deletion,
    DeletionState,
    Ranges,
    erasures,
    merged,
)
from allsource.storage.model.errors import TimerFired, UpgradeRequired
from allsource.storage.model.partition import partition_of
from allsource.storage.model.printable import pluralize
from allsource.storage.model.stream_names.snapshots import is_snapshot_stream

_EVENT = struct.Struct(">Q16s")
"""A version and an event id."""
_PARTS_BYTES = 32 << 10
"""The most bytes of deleted parts in one command. A larger part gets a command of its own."""
_IDS_LEFT_OUT = (
    "the ids of deleted events of {}, such as {!r}, are left out, because {}. A consumer group that handles"
    " the imported events again may store its deleted outputs again, and repeat their changes of timers."
    " Start such a group at the end"
)
_IN_DOUBT = (
    "the input deletes the event that stream {stream!r} has at version {first}, but does not show whether"
    " the source still has those after it, up to version {last}. Nothing was removed from the stream. Look"
    " them up in the source, and remove version {first} and the other deleted ones yourself: truncate the"
    " stream, or erase them if other events precede them. Then repeat the import"
)
_MAY_REMAIN = (
    "the input deletes or erases events that it cannot identify, and copies of them may remain in {}, such"
    " as {!r}. If an earlier import has stored them, continue that export and import it again, or compare"
    " the events with the source, and truncate or erase the copies"
)
_OTHER_EVENTS = (
    "the input deletes events of stream {!r}, which has other events in the store; nothing was removed"
    " from it. Pass --behind to keep them"
)
_NOT_RECORDED = (
    "cannot record in a mark that streams such as {!r} keep their own events. Pass --behind to every later"
    " import, or it may delete them"
)
_ERASURE_NOT_RECORDED = (
    "cannot record this erasure of deleted events, so --undelete could bring their data back from an older"
    " file. Repeat the import with the role delete, when all nodes run release 0.5 or later"
)
_TOO_OLD = "a node runs a release before 0.5"
_NO_GAP = "the import has not created the gap at their versions"
_MarkKind = Literal["kept", "spared", "erased"]


def copy_key(stream: str, event_id: bytes) -> bytes:
    """The beginning of the id of each copy that `--undelete` makes of this event, a UUID of version 8. This
    derivation must never change, or a repeated import adds the events again."""
    key = bytearray(blake2b(event_id + stream.encode(), digest_size=COPY_KEY_BYTES).digest())
    key[6], key[8] = key[6] & 0x0F | 0x80, key[8] & 0x3F | 0x80  # the UUID's version and variant
    return bytes(key)


async def stream_mark(destination: Destination, kind: _MarkKind, stream: str) -> Mark:
    """Read a mark (a named number in the cluster). Its `position` is a version of the stream that an
    earlier import has recorded, or 0:

    - `kept`: the last event of the stream's own that `--behind` has kept at a version which the input
      deletes. An import without `--behind` must not take that event for a copy.
    - `spared`: the version at which the input deletes the stream, if `--undelete` has skipped that
      deletion.
    - `erased`: the last deleted version that an imported erasure may cover.
    """
    name = f"import:{kind}/{blake2b(stream.encode(), digest_size=12).hexdigest()}"
    with suppress(AccessDenied):
        return await destination.mark(partition_of(stream, destination.partitions), name)
    return Mark(name, position=0, generation=0)


class DeletedLine(NamedTuple):
    """A line of an export that identifies a deleted part of a stream."""

    stream: str
    part: DeletedPart


class Removal(NamedTuple):
    """What the input says was removed from a stream."""

    stream: str
    state: DeletionState
    place: Place
    timestamp_us: int = 0
    """The time to store it with; 0 for the time of the import."""
    is_inferred: bool = False
    """Whether it is inferred from a gap in the stream's versions, and not read from a deletion line."""
    earlier: bytes = b""
    """The stream's events before this removal in the input, packed as `_EVENT`."""
    parts: Sequence[DeletedPart] = ()
    """The deleted parts that the input lists for it (rule 134), in version order."""
    deleted_us: int = 0
    """When the source deleted the events, if that is known and the import keeps the times."""
    later: bytes | bytearray = b""
    """For a gap, the stream's events from there to the end of the section. It grows until the section
    ends."""
    complete_types: frozenset[str] = frozenset()
    """The event types in `parts` for which the input lists every event that the source still has."""
    since: int = 1
    """The `first_version` of the stream's previous removal."""
    later_timers: frozenset[bytes] = frozenset()
    """The event ids of the stream's timers that the input lists after it (`later_lines`)."""

    def earlier_events(self) -> Iterator[tuple[int, bytes]]:
        """The version and id of each of `earlier`."""
        return _EVENT.iter_unpack(self.earlier)

    @property
    def id_after_gap(self) -> bytes:
        """The id of the first event after this gap; empty if it is unknown."""
        first = self.state.first_version
        return next((event_id for at, event_id in _EVENT.iter_unpack(self.later) if at == first), b"")

    def copies(self) -> DeletedCopies:
        """A new matcher, which maps the destination's events to their versions in the source."""
        events = chain(_EVENT.iter_unpack(self.later), self.earlier_events())
        versions = {event_id: version for version, event_id in events}
        versions |= {copy_key(self.stream, event_id): version for event_id, version in versions.items()}
        return DeletedCopies(self.state, versions, self.parts, self.complete_types, self.since)


class InputStreams:
    """Remembers the ids of the input's events, for the deletions that follow them. Pure.

    If events keep their versions, each stream's last id suffices. With `keeps_all`, every id is remembered.
    `has_all(type)` says whether the input lists every remaining event of that type. With `undelete`, the
    ids of deleted events are remembered too, because those events stay and a later line may erase them.
    """

    def __init__(self, has_all: Callable[[str], bool], *, keeps_all: bool, undelete: bool) -> None:
        self._undelete = undelete
        self._has_all = has_all
        self._last: dict[str, tuple[int, bytes]] = {}
        """The version at which each stream ends, and the id of that event unless it is deleted."""
        self._all: dict[str, bytearray] | None = {} if keeps_all else None
        self._deleted: dict[str, list[DeletedPart]] = {}
        """The parts that no removal has taken yet."""
        self._later: dict[str, bytearray] = {}
        """The `later` events of the gaps in this section."""
        self._first_versions: dict[str, int] = {}
        """By stream, the first version that its removals so far have left."""
        self._deferred: dict[str, Removal] = {}
        """By stream, the deletion that `remove` has postponed."""

    def skips(self, stream: str, version: int) -> bool:
        """Whether versions are missing before this one."""
        if version <= 1:
            return False
        last_version, _ = self._last.get(stream, (0, b""))
        return version - 1 > last_version

    def add(self, stream: str, version: int, event_id: bytes) -> None:
        """Remember the id of a stream's next input event."""
        self._last[stream] = version, event_id
        if self._all is not None:
            self._all.setdefault(stream, bytearray()).extend(_EVENT.pack(version, event_id))
        if stream in self._later:
            self._later[stream].extend(_EVENT.pack(version, event_id))

    def section_end(self) -> None:
        """Stop collecting `later` events for the gaps so far."""
        self._later.clear()

    def add_deleted(self, line: DeletedLine) -> None:
        """Remember a deleted part until the removal that covers it, which comes later in the input."""
        self._deleted.setdefault(line.stream, []).append(line.part)

    def _deleted_before(self, stream: str, first: int) -> list[DeletedPart]:
        """Remove and return the stream's deleted parts below version `first`. A part is shortened if it
        overlaps the next one or `first`, as happens if the source deleted events during the export."""
        parts = sorted(self._deleted.pop(stream, ()))
        if later := [part for part in parts if part.first_version >= first]:
            self._deleted[stream] = later
        del parts[len(parts) - len(later) :]
        ends = [*(part.first_version for part in parts[1:]), first]
        return [
            part._replace(events=min(part.events, end - part.first_version))
            for part, end in zip(parts, ends, strict=False)
            if end > part.first_version
        ]

    def remove(self, removal: Removal) -> Removal:
        """Return a stream's next deletion with the ids that identify its events.

        If the deleted parts extend beyond this deletion, a later line will delete more. Only the erasures
        apply now, and the rest is deferred: deleting a part's first event would make its other events
        unidentifiable.
        """
        stream, state = removal.stream, removal.state
        self._deferred.pop(stream, None)
        since, parts = self._first_versions.get(stream, 1), self._deleted.get(stream)
        if parts and not removal.is_inferred and since < state.first_version <= parts[-1].last_version:
            self._deferred[stream] = removal
            removal = removal._replace(state=DeletionState(since, erased=state.erased))
        return self._completed(removal)

    def end(self) -> list[Removal]:
        """At the end of the input, the deferred deletions that no later line has replaced."""
        deferred, self._deferred = self._deferred, {}
        return list(map(self._completed, deferred.values()))

    def _completed(self, removal: Removal) -> Removal:
        """The removal with the ids that identify its events. Ids that no later line needs are dropped."""
        stream, first = removal.stream, removal.state.first_version
        parts = self._deleted_before(stream, first)
        types = frozenset(filter(self._has_all, {type_ for part in parts for type_ in part.types}))
        since = self._first_versions.get(stream, 1)
        self._first_versions[stream] = max(since, first)
        removal = removal._replace(parts=parts, complete_types=types, since=since)
        if removal.is_inferred:
            removal = removal._replace(later=self._later.setdefault(stream, bytearray()))
        version, event_id = self._last.get(stream, (0, b""))
        if version < first:  # the stream's last event is deleted too
            self._last[stream] = first - 1, b""
        if self._all is None:
            return removal._replace(earlier=_EVENT.pack(version, event_id) if event_id else b"")
        if removal.is_inferred or self._undelete:  # the deletion lines that follow may erase these events
            return removal._replace(earlier=bytes(self._all.get(stream, b"")))
        removal = removal._replace(earlier=bytes(self._all.pop(stream, b"")))
        if kept := [_EVENT.pack(at, id_) for at, id_ in removal.earlier_events() if at >= first]:
            self._all[stream] = bytearray().join(kept)
        return removal


class Removing:
    """Applies removals to the cluster.

    With `whole`, the input has every version of its streams. With `renumbers`, its events may be stored at
    other versions. With `undelete`, deletions are *spared* (skipped), unless they are forever or concern
    snapshots.
    """

    def __init__(self, destination: Destination, *, whole: bool, renumbers: bool, undelete: bool) -> None:
        self._destination = destination
        self._whole = whole
        self._renumbers = renumbers
        self._undelete = undelete
        self.spared: dict[str, Removal] = {}
        """By stream, the input's deletion of the whole stream that `undelete` has left out."""
        self._left_out: dict[str, str] = {}
        """By stream, why the cluster does not know the ids of its deleted events."""
        self._may_remain: set[str] = set()
        """The streams that may keep copies of deleted events."""
        self._may_keep_erased: set[str] = set()
        """The same for erased events, according to the stream's last removal."""
        self._not_recorded: set[str] = set()
        """The streams whose `kept` mark could not be written."""
        self._unmatched: dict[str, int] = {}
        """For each stream in which an imported erasure has not found all its events, the last deleted
        version."""
        self._erased: dict[str, DeletionState] = {}
        """By stream, all erasures of the input so far."""

    def warnings(self) -> Iterator[str]:
        """Say which deleted events may remain, and which of their ids are left out."""
        if unsure := self._may_remain | self._may_keep_erased:
            yield _MAY_REMAIN.format(pluralize(len(unsure), "stream"), min(unsure))
        if self._not_recorded:
            yield _NOT_RECORDED.format(min(self._not_recorded))
        for why in sorted(set(self._left_out.values())):
            streams = [stream for stream, reason in self._left_out.items() if reason == why]
            yield _IDS_LEFT_OUT.format(pluralize(len(streams), "stream"), min(streams), why)

    async def apply(self, removal: Removal, *, is_repeated: bool = False) -> bool:
        """Apply a removal, and return whether the cluster changed. With `is_repeated`, an earlier import
        has applied it. Raises `StreamMismatch` or the cluster's error, with the line."""
        has_changed = False
        if removal.state.deleted_at and self._spares(removal):
            self.spared[removal.stream] = removal
        while (head := await self._destination.head(removal.stream)) is not None:
            try:
                unsent_parts = removal.parts
                for command in await self._commands(removal, head, is_repeated=is_repeated):
                    await self._run(command, head, removal)
                    has_changed = True
                    if command.skip_to:  # it has carried the parts beyond the stream's end
                        unsent_parts = [part for part in unsent_parts if part.first_version <= head.version]
                if unsent_parts and not is_repeated:
                    await self._check_known(removal.stream, unsent_parts[-1])
                break
            except WrongExpectedVersion:  # somebody has appended
                continue
            except (InvalidRequest, AccessDenied, UpgradeRequired) as error:
                raise at_line(removal.place, error) from None
        return has_changed

    async def _run(self, command: Deletion, head: Head, removal: Removal) -> None:
        """Send a command with the ids of the parts that it skips. If they exceed one request, preceding
        truncations carry the first ones."""
        if command.operation == "delete" and not command.forever:
            command = await self._sparing_timers(command, head, removal)
        skipped = [part for part in removal.parts if head.version < part.first_version <= command.skip_to]
        *earlier_portions, last_portion = _portions(skipped)
        for parts in earlier_portions:
            end = parts[-1].last_version
            step = Deletion("truncate", command.stream, before=end + 1, skip_to=end)
            await self._send(step, head, removal, parts)
            head = Head(version=end, first_version=end + 1)
        await self._send(command, head, removal, last_portion)

    async def _sparing_timers(self, command: Deletion, head: Head, removal: Removal) -> Deletion:
        """The command to send for the deletion of a whole stream, which would cancel all its timers.

        An earlier import may have set timers that the source set after this deletion. To keep them, cancel
        the other timers one by one, and return a truncation that leaves the stream deleted.
        """
        stream, destination = command.stream, self._destination
        pending = await destination.timers(stream)
        to_cancel = {name for name, timer in pending.items() if timer.event.id not in removal.later_timers}
        spared = (await stream_mark(destination, "spared", stream)).position if to_cancel else 0
        # An earlier `--undelete` has skipped this deletion and then set timers. Keep those too.
        if to_cancel and spared >= removal.state.deleted_at:
            copies = await destination.retrying(
                possible_copies, destination.client, destination.partitions, list(pending.values())
            )
            to_cancel.difference_update(copies)
        if len(to_cancel) == len(pending):
            return command
        for name in to_cancel:
            with suppress(TimerFired):
                await destination.retrying(destination.client.append, stream, [], cancel_timers=[name])
        last = max(head.version, command.skip_to)
        return Deletion("truncate", stream, before=last + 1, skip_to=command.skip_to, deleted_at=last)

    async def _send(
        self, command: Deletion, head: Head, removal: Removal, parts: Sequence[DeletedPart]
    ) -> None:
        """Send one command with these deleted parts, and with `from_us`, the start of the period in which
        the cluster remembers deleted ids (rule 134). A node that supports neither gets the command
        alone."""
        time_us, from_us = removal.timestamp_us, 0
        # `time_us` comes from the events around the deletion, and may be too early to start that period.
        if time_us and command.operation != "erase":
            now_us = time.time_ns() // 1000
            from_us = now_us if parts else min(removal.deleted_us, now_us)
        if parts or from_us > time_us:
            with suppress(UpgradeRequired):
                await self._destination.remove(command, head, time_us, Remembered(tuple(parts), from_us))
                return
        await self._destination.remove(command, head, time_us)
        if parts:
            self._left_out[command.stream] = _TOO_OLD

    async def _check_known(self, stream: str, part: DeletedPart) -> None:
        """Prepare a warning if the cluster lacks the id of a deleted part that no command has carried."""
        with suppress(AccessDenied):
            if await self._destination.first_known(stream, [part.first_id]) is not None:
                return
        self._left_out.setdefault(stream, _NO_GAP)

    async def _commands(self, removal: Removal, head: Head, *, is_repeated: bool) -> list[Deletion]:
        """The commands that the stream still needs. If events keep their versions, this first shows that
        the stream has the input's events up to the last deleted one, or raises `StreamMismatch`."""
        if removal.state.erased:
            self._unmatched[removal.stream] = head.first_version - 1
        if not head.has_events:
            return await self._commands_by_version(removal, head, known=0) if self._whole else []
        if self._renumbers:
            return await self._commands_by_id(removal, head, is_repeated=is_repeated)
        state = removal.state
        # The events keep their versions. If the stream extends past a gap, it must continue like the input.
        spans_gap = removal.is_inferred and head.version >= state.first_version
        if spans_gap and not await self._has(removal.stream, state.first_version, removal.id_after_gap):
            return []  # the event after the gap is compared next
        last_deleted = head.version if state.forever else min(head.version, state.first_version - 1)
        parts = [
            part
            for part in removal.parts
            if head.first_version <= part.last_version and part.first_version <= last_deleted
        ]
        intact_parts = [part for part in parts if head.first_version <= part.first_version]
        # The events to delete are the stream's own if an earlier import has kept them. Matching ids after
        # them prove nothing, because `--behind` can store an event at its original version by chance.
        was_kept = head.first_version <= last_deleted and is_repeated
        if head.first_version <= last_deleted and (removal.is_inferred or not removal.earlier):
            kept = await stream_mark(self._destination, "kept", removal.stream)
            was_kept |= head.first_version <= kept.position
        if was_kept or not await self._has_in_place(removal, head, intact_parts, last_deleted):
            raise _other_events(removal.stream, head, last_deleted)
        if spans_gap:
            return []  # a deletion line follows
        # Find the version up to which ids show that the stream is the source's.
        version, event_id = next(removal.earlier_events(), (0, b""))
        is_in_place = await self._has(removal.stream, max(version, head.first_version), event_id)
        verified_version = version if is_in_place else 0
        parts_cover_rest = bool(parts) and verified_version < last_deleted <= parts[-1].last_version
        if parts_cover_rest and (
            parts == intact_parts or await self._has_in_place(removal, head, parts, last_deleted)
        ):
            verified_version = last_deleted
        # Stop if a readable version that the input lists or deletes is still unverified.
        first_unverified = max(verified_version + 1, head.first_version)
        if max(last_deleted, version) >= first_unverified:
            raise _other_events(removal.stream, head, last_deleted)
        return await self._commands_by_version(removal, head, verified_version)

    async def _has(self, stream: str, version: int, event_id: bytes) -> bool:
        existing, _ = await self._destination.read(stream, version, 1)
        return [event.id for event in existing] == [event_id]

    async def _has_in_place(
        self, removal: Removal, head: Head, parts: Sequence[DeletedPart], version: int
    ) -> bool:
        """Whether the stream has copies of these parts at their original versions. Only its readable events
        up to `version` are compared."""
        if not parts:
            return True
        copies, start = removal.copies(), max(parts[0].first_version, head.first_version)
        async for event in self._destination.events(removal.stream, start, version):
            # At the first event read: the destination may have truncated the first part's beginning.
            if parts[0].first_version < start == event.version:
                copies.begin_within(parts[0], start, await self._time_of(parts[0], event, removal.place))
            copies.add(event)
        return all(
            copies.originals.get(at) == at
            for part in parts
            for at in range(max(part.first_version, start), min(part.last_version, version) + 1)
        )

    async def _time_of(self, part: DeletedPart, later: Event, place: Place) -> int:
        """When the cluster stored a part's first event, which it has deleted since; 0 if that is unknown.
        `later` is the first event that the stream still has."""
        destination = self._destination
        position = await destination.append_with(later.stream, part.first_id)
        if position is not None and position == await destination.append_with(later.stream, later.id):
            return later.timestamp_us
        # The lookup takes a whole event, so b"0" stands in for the unknown data. Only a node of release 0.4
        # compares the data, and only until it has physically removed the deleted event's data.
        first = NewEvent(part.types[0], b"0", id=part.first_id)
        wanted = Stored(later.stream, version=0, event=first, place=place, labels=later.labels)
        stored = await destination.parts_from([wanted])
        return stored[first.id].timestamp_us if stored else 0

    async def _commands_by_version(self, removal: Removal, head: Head, known: int) -> list[Deletion]:
        """The commands for a stream whose events up to version `known` are copies at their original
        versions."""
        stream, state = removal.stream, removal.state
        first, deleted_at = state.first_version, state.deleted_at
        clipped = ((max(low, head.first_version), min(high, known)) for low, high in state.erased)
        to_erase = tuple((low, high) for low, high in clipped if low <= high)
        commands = await self._erasure(stream, head, to_erase)
        if self._spares(removal) and head.has_events and head.first_version < first:
            return commands
        last_deleted = first - 1
        skip_to = last_deleted if last_deleted > head.version else 0  # a shorter stream advances to it
        was_deleted_whole = deleted_at == last_deleted  # and not truncated since; also true if both are 0
        deletes_all_here = was_deleted_whole and deleted_at >= 1 and deleted_at >= head.version
        # The same events are gone here, but the stream counts as truncated instead of deleted and reopened.
        is_only_truncated = was_deleted_whole and head.first_version == first and head.is_truncated
        if state.forever or (deletes_all_here and head.deleted_at < deleted_at):
            commands.append(Deletion("delete", stream, forever=state.forever, skip_to=skip_to))
        elif head.first_version < first or is_only_truncated:
            commands.append(
                Deletion("truncate", stream, before=first, skip_to=skip_to, deleted_at=deleted_at)
            )
        return commands

    async def erase_deleted(self, removal: Removal, state: DeletionState, erased: DeletionState) -> bool:
        """After `apply`, erase the versions that the input erases but the cluster has only deleted.
        Otherwise `--undelete` could bring their data back from an older file. `state` and `erased` are the
        stream's deletions and erasures in the cluster. Returns whether the cluster changed."""
        stream, last = removal.stream, state.first_version - 1
        if removal.state.erased:
            self._erased[stream] = self._erased.get(stream, INTACT).with_erased(removal.state.erased)
        wanted = [
            (low, min(high, last)) for low, high in self._erased.get(stream, INTACT).erased if low <= last
        ]
        # `blanks_all` says whether a state covers every version of a range.
        lacking = tuple(span for span in wanted if not erased.blanks_all(*span))
        while lacking and (head := await self._destination.head(stream)) is not None:
            try:
                for command in erasures(stream, lacking):
                    await self._destination.remove(command, head, removal.timestamp_us)
            except WrongExpectedVersion:  # somebody has appended
                continue
            except (InvalidRequest, AccessDenied, UpgradeRequired) as error:
                raise at_line(removal.place, error) from None
            return True
        return False

    async def _commands_by_id(self, removal: Removal, head: Head, *, is_repeated: bool) -> list[Deletion]:
        """The commands for a stream whose copies may have any versions. Deleted copies at the start of the
        stream are truncated. Those after an event that must stay can only be erased."""
        stream, state = removal.stream, removal.state
        originals = await self._originals(removal, head, is_repeated=is_repeated)
        if not state.erased or _covers(originals.values(), state.erased):
            self._unmatched.pop(stream, None)
        # Record the last own event that stays although the input deletes its version.
        deleted = range(min(head.version, state.first_version - 1), head.first_version - 1, -1)
        if (
            self._whole
            and not self._undelete
            and (last := next((at for at in deleted if at not in originals), 0))
            and not await self._record("kept", removal, last)
        ):
            self._not_recorded.add(stream)
        if not originals:
            return []
        has_only_copies = len(originals) == head.version + 1 - head.first_version
        if self._whole and has_only_copies and all(at == original for at, original in originals.items()):
            return await self._commands_by_version(removal, head, head.version)
        # The copies have moved. `first` is a version in the source, and `before` is the version here of the
        # first event that must stay.
        first = 1 if self._spares(removal) else state.first_version
        before = head.first_version
        while originals.get(before, first) < first:  # while it is the copy of a deleted event
            before += 1
        # `erases(low, high)` says whether the input deletes or erases a source version in that range.
        erases = DeletionState(first, erased=state.erased).blanks
        erased = [at for at, original in originals.items() if at >= before and erases(original, original)]
        commands = await self._erasure(stream, head, merged((at, at) for at in erased))
        if commands and any(originals[at] < first for at in erased):
            note(
                f"allsource: {removal.place}: stream {stream!r} has other events before those that the"
                " input deletes, so they are erased instead"
            )
        was_deleted_whole = state.deleted_at == first - 1
        if before > head.version and was_deleted_whole:
            commands.append(Deletion("delete", stream, forever=state.forever))
        elif before > head.first_version:
            deleted_at = before - 1 if was_deleted_whole else 0  # the remaining events have reopened it
            commands.append(Deletion("truncate", stream, before=before, deleted_at=deleted_at))
        return commands

    async def _originals(self, removal: Removal, head: Head, *, is_repeated: bool) -> dict[int, int]:
        """Map the version of each copy in the stream to its version in the source. Raises `StreamMismatch`
        if an event is in doubt."""
        deletes_nothing_new = removal.since >= removal.state.first_version
        if not (removal.earlier or removal.state.erased) and deletes_nothing_new:
            return {}
        copies = removal.copies()
        async for event in self._destination.events(removal.stream, head.first_version, head.version):
            copies.add(event)
        deletes = not self._spares(removal)
        if deletes and copies.doubt is not None:
            raise StreamMismatch(_IN_DOUBT.format(stream=removal.stream, **copies.doubt._asdict()))
        if deletes:  # this removal erases or deletes all that the previous one has erased
            self._may_keep_erased.discard(removal.stream)
        if deletes and copies.may_keep_deleted and not is_repeated:
            self._may_remain.add(removal.stream)
        if copies.may_keep_erased and not is_repeated:
            self._may_keep_erased.add(removal.stream)
        return copies.originals

    async def record_spared(self, streams: Iterable[str]) -> None:
        """Set the `spared` mark of these streams, whose timers the import has set. An older file may have
        the same deletion without the timers, and must not cancel them."""
        for stream in self.spared.keys() & streams:
            await self._record("spared", self.spared[stream], self.spared[stream].state.deleted_at)

    async def record_unmatched(self, removal: Removal) -> None:
        """After `apply`, record if the input's erasures may concern events that the cluster has deleted."""
        last = self._unmatched.pop(removal.stream, 0)
        if last and not await self._record("erased", removal, last):
            note(f"allsource: {removal.place}: {_ERASURE_NOT_RECORDED}")

    async def _record(self, kind: _MarkKind, removal: Removal, version: int) -> bool:
        """Advance the `stream_mark` to this version. Returns False if the cluster rejects that."""
        mark, destination = await stream_mark(self._destination, kind, removal.stream), self._destination
        if mark.position < version:
            partition = partition_of(removal.stream, destination.partitions)
            moved = Mark(mark.name, version, mark.generation + 1)
            try:
                await destination.move_marks(partition, (moved,), keep_times=bool(removal.timestamp_us))
            except (AccessDenied, InvalidRequest):
                return False
        return True

    def _spares(self, removal: Removal) -> bool:
        """Whether `--undelete` skips this deletion. Snapshots stay deleted, because they may hold erased
        data."""
        return self._undelete and not (removal.state.forever or is_snapshot_stream(removal.stream))

    async def _erasure(self, stream: str, head: Head, versions: Ranges) -> list[Deletion]:
        """The commands to erase these versions, unless they are erased. An event that was imported without
        data needs the commands too, because snapshots and subscribers learn of an erasure only from its
        deletion record."""
        commands = list(erasures(stream, versions))
        if head.erased < sum(high - low + 1 for low, high in versions):
            return commands
        for low, high in versions:
            async for event in self._destination.events(stream, low, high):
                if not event.erased:
                    return commands
        return []


def _covers(versions: Iterable[int], ranges: Ranges) -> bool:
    """Whether `versions` has every version in the ranges."""
    covered = INTACT.with_erased(merged((at, at) for at in versions))
    return all(covered.blanks_all(*span) for span in ranges)


def _other_events(stream: str, head: Head, last_deleted: int) -> StreamMismatch:
    """The error for a stream whose events are not the source's. It advises a truncation, because deleting
    the stream would cancel its timers."""
    message = _OTHER_EVENTS.format(stream)
    if head.first_version <= last_deleted:
        command = to_type("truncate", stream, "--before", str(last_deleted + 1))
        message += f". To delete them, run `{command}`, and repeat the import"
    return StreamMismatch(message)


def _portions(parts: Sequence[DeletedPart]) -> list[list[DeletedPart]]:
    """The parts for each request. There is at least one request."""
    portions: list[list[DeletedPart]] = [[]]
    size = 0
    for part in parts:
        if portions[-1] and (len(portions[-1]) == PARTS_MAX or size + part.size > _PARTS_BYTES):
            portions.append([])
            size = 0
        portions[-1].append(part)
        size += part.size
    return portions
