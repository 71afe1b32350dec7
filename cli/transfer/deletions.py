"""Applies the deletions of an import's input to the cluster.

A deletion names versions of the original stream. The cluster's stream of that name may have events of its
own at those versions, or the imported events at others. An import therefore checks event ids first, and
never removes an event of a stream that it cannot identify as the input's.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from hashlib import blake2b
from typing import NamedTuple

from allsource.cli.output import note
from allsource.cli.records import Place
from allsource.cli.transfer.destination import Destination, Head, StreamMismatch, at_line
from allsource.client import AccessDenied, InvalidRequest, WrongExpectedVersion
from allsource.storage.model.deletions import Deletion, DeletionState, Ranges, erasures, merged
from allsource.storage.model.errors import UpgradeRequired

_EVENT = struct.Struct(">Q16s")
"""A version and an event id."""
COPY_KEY_BYTES = 10


def copy_key(stream: str, event_id: bytes) -> bytes:
    """The beginning of the id of each copy that `--undelete` makes of this event, a UUID of version 8. This
    derivation must never change, or a repeated import adds the events again."""
    key = bytearray(blake2b(event_id + stream.encode(), digest_size=COPY_KEY_BYTES).digest())
    key[6], key[8] = key[6] & 0x0F | 0x80, key[8] & 0x3F | 0x80
    return bytes(key)


class Removal(NamedTuple):
    """What the input says was removed from a stream."""

    stream: str
    state: DeletionState
    place: Place
    timestamp_us: int = 0
    """The time to store it with; 0 for the time of the import."""
    is_inferred: bool = False
    """Whether only a gap in the stream's versions says so."""
    earlier: bytes = b""
    """The stream's preceding events in the input (`InputStreams`)."""

    def earlier_events(self) -> Iterator[tuple[int, bytes]]:
        """The version and id of each of `earlier`."""
        return _EVENT.iter_unpack(self.earlier)


class InputStreams:
    """Remembers the events of the input that a later deletion may concern. Pure.

    If events keep their versions, the last one identifies its stream. Otherwise (`keeps_all`) each takes 24
    bytes.
    """

    def __init__(self, *, keeps_all: bool) -> None:
        self._last: dict[str, tuple[int, bytes]] = {}
        """The version at which each stream ends, and the id of that event unless it is deleted."""
        self._all: dict[str, bytearray] | None = {} if keeps_all else None

    def skips(self, stream: str, version: int) -> bool:
        """Whether versions are missing before this one."""
        return version > 1 and version - 1 > self._last.get(stream, (0,))[0]

    def add(self, stream: str, version: int, event_id: bytes) -> None:
        """Take the next event of a stream."""
        self._last[stream] = version, event_id
        if self._all is not None:
            self._all.setdefault(stream, bytearray()).extend(_EVENT.pack(version, event_id))

    def remove(self, removal: Removal) -> Removal:
        """Take the next deletion of a stream. Returns it with its `earlier` events."""
        stream, first = removal.stream, removal.state.first_version
        version, event_id = self._last.get(stream, (0, b""))
        if version < first:
            self._last[stream] = first - 1, b""
        if self._all is None:
            return removal._replace(earlier=_EVENT.pack(version, event_id) if event_id else b"")
        if removal.is_inferred:  # the deletion lines that follow may erase these events
            return removal._replace(earlier=bytes(self._all.get(stream, b"")))
        removal = removal._replace(earlier=bytes(self._all.pop(stream, b"")))
        if kept := [_EVENT.pack(*event) for event in removal.earlier_events() if event[0] >= first]:
            self._all[stream] = bytearray().join(kept)
        return removal


class Removing:
    """Applies removals. `whole`: the input has every version of its streams. `renumbers`: its events may
    be stored at other versions. With `undelete`, only a deletion forever deletes events."""

    def __init__(self, destination: Destination, *, whole: bool, renumbers: bool, undelete: bool) -> None:
        self._destination = destination
        self._whole = whole
        self._renumbers = renumbers
        self._undelete = undelete

    async def apply(self, removal: Removal) -> bool:
        """Returns whether the cluster changed. Raises `StreamMismatch` or the cluster's error, with the
        line."""
        has_changed = False
        while (head := await self._destination.head(removal.stream)) is not None:
            try:
                for command in await self._commands(removal, head):
                    await self._destination.remove(command, head, removal.timestamp_us)
                    has_changed = True
                break
            except WrongExpectedVersion:  # somebody has appended
                continue
            except (InvalidRequest, AccessDenied, UpgradeRequired) as error:
                raise at_line(removal.place, error) from None
        return has_changed

    async def _commands(self, removal: Removal, head: Head) -> list[Deletion]:
        if not head.has_events:
            return await self._at_versions(removal, head, 0) if self._whole else []
        if self._renumbers:
            return await self._by_ids(removal, head)
        state = removal.state
        if removal.is_inferred and head.version >= state.first_version:
            return []  # the event after the gap is compared next, and a deletion line follows
        version, event_id = next(removal.earlier_events(), (0, b""))
        existing, _ = await self._destination.read(removal.stream, max(version, head.first_version), 1)
        known = version if [event.id for event in existing] == [event_id] else 0
        last_deleted = head.version if state.forever else min(head.version, state.first_version - 1)
        if max(last_deleted, version) >= max(known + 1, head.first_version):
            raise StreamMismatch(
                f"the input deletes events of stream {removal.stream!r}, which has other events in the"
                " cluster; nothing was removed from it. Delete those events yourself, or pass --behind to"
                " keep them"
            )
        return await self._at_versions(removal, head, known)

    async def _at_versions(self, removal: Removal, head: Head, known: int) -> list[Deletion]:
        """The commands for a stream that has the input's events, up to version `known`, in their places."""
        stream, state = removal.stream, removal.state
        first, deleted_at = state.first_version, state.deleted_at
        clipped = ((max(low, head.first_version), min(high, known)) for low, high in state.erased)
        commands = await self._erasure(stream, head, tuple(span for span in clipped if span[0] <= span[1]))
        if self._spares(state) and head.has_events and head.first_version < first:
            return commands
        skip_to = first - 1 if first - 1 > head.version else 0
        is_deleted = deleted_at == first - 1 >= max(head.version, 1)
        if state.forever or (is_deleted and head.deleted_at < deleted_at):
            commands.append(Deletion("delete", stream, forever=state.forever, skip_to=skip_to))
        elif head.first_version < first or (
            head.first_version == first == deleted_at + 1 and head.is_truncated
        ):
            commands.append(
                Deletion("truncate", stream, before=first, skip_to=skip_to, deleted_at=deleted_at)
            )
        return commands

    async def _by_ids(self, removal: Removal, head: Head) -> list[Deletion]:
        """The commands for a stream in which the input's events may be anywhere."""
        stream, state = removal.stream, removal.state
        versions = {event_id: version for version, event_id in removal.earlier_events()}
        if not versions:
            return []
        versions |= {copy_key(stream, event_id): version for event_id, version in versions.items()}
        originals = {
            event.version: original
            async for event in self._destination.events(stream, head.first_version, head.version)
            if (original := versions.get(event.id) or versions.get(event.id[:COPY_KEY_BYTES]))
        }
        in_place = len(originals) == head.version + 1 - head.first_version
        if self._whole and in_place and all(map(int.__eq__, originals, originals.values())):
            return await self._at_versions(removal, head, head.version)
        first = 1 if self._spares(state) else state.first_version
        before = head.first_version
        while originals.get(before, first) < first:
            before += 1
        erases = DeletionState(first, erased=state.erased).blanks
        erased = [at for at, original in originals.items() if at >= before and erases(original, original)]
        commands = await self._erasure(stream, head, merged((at, at) for at in erased))
        if commands and any(originals[at] < first for at in erased):
            note(
                f"allsource: {removal.place}: stream {stream!r} has other events before those that the"
                " input deletes, so they are erased instead"
            )
        if before > head.version and state.deleted_at == first - 1:
            commands.append(Deletion("delete", stream, forever=state.forever))
        elif before > head.first_version:
            is_reopened = state.deleted_at == first - 1
            commands.append(
                Deletion("truncate", stream, before=before, deleted_at=before - 1 if is_reopened else 0)
            )
        return commands

    def _spares(self, state: DeletionState) -> bool:
        return self._undelete and not state.forever

    async def _erasure(self, stream: str, head: Head, versions: Ranges) -> list[Deletion]:
        """The commands to erase these versions, unless they are erased. An event that was imported without
        data needs them too: snapshots and notices go by the record."""
        commands = list(erasures(stream, versions))
        if head.erased < sum(high - low + 1 for low, high in versions):
            return commands
        for low, high in versions:
            async for event in self._destination.events(stream, low, high):
                if not event.erased:
                    return commands
        return []
