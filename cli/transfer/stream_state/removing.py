"""Applies the deletions of an import's input to the cluster (rule 138).

A `Removal` may affect only *copies*: events that were imported from the source. Ids identify them:

- If the import keeps the versions, a few ids show that the stream is the source's (`SameStreamCheck`). The
  removal then applies *by version*.
- Otherwise it applies *by id*: the whole stream is read, and each copy is mapped to its original version.

Only the commands that the stream still needs are sent, with an expected version. A repeated import
therefore sends only what is missing, and a concurrent append only causes another attempt.

If the source has deleted up to version 5, and the stream ends at version 2 here, the command has
`skip_to=5` (rule 106). It carries the *deleted parts* with the ids of versions 3 to 5 (rule 134).

`removal.state` describes a stream in the source, and `head` describes it in the destination. In both, the
events below `first_version` are deleted, and `deleted_at` is the version at which the whole stream was
deleted, or 0. In `head`, it is 0 again once the stream is reopened. `head` is None for a stream that is
deleted forever.
"""

import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress

from allsource.cli.output import note
from allsource.cli.transfer.destination import Destination, Head, StreamMismatch, at_line
from allsource.cli.transfer.records import clipped
from allsource.cli.transfer.stream_state.deletions import Removal
from allsource.cli.transfer.stream_state.old_copies import possible_copies
from allsource.cli.transfer.stream_state.same_stream import SameStreamCheck
from allsource.cli.transfer.stream_state.stream_marks import advance_mark, record_erased, stream_mark
from allsource.client import AccessDenied, InvalidRequest, WrongExpectedVersion
from allsource.storage.model.deletion.deleted_parts import PARTS_MAX, DeletedPart, Remembered
from allsource.storage.model.deletion.deletions import (
    INTACT,
    Deletion,
    DeletionState,
    Ranges,
    erasures,
    merged,
)
from allsource.storage.model.errors import TimerFired
from allsource.storage.model.printable import pluralize
from allsource.storage.model.stream_names.snapshots import is_snapshot_stream

_PARTS_BYTES = 32 << 10
"""The most bytes of deleted parts in one command. A larger part gets a command of its own."""
_IDS_LEFT_OUT = (
    "the ids of deleted events of {}, such as {!r}, are left out, because the import has not created the"
    " gap at their versions. A consumer group that handles the imported events again may store its deleted"
    " outputs again, and repeat their changes of timers. Start such a group at the end"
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
_NOT_RECORDED = (
    "cannot record in a mark that streams such as {!r} keep their own events. Pass --behind to every later"
    " import, or it may delete them"
)
_ERASURE_NOT_RECORDED = (
    "cannot record this erasure of deleted events, so --undelete could bring their data back from an older"
    " file. Repeat the import with the role delete"
)


class Removing:
    """Applies removals to the cluster.

    With `whole`, the input has every version of its streams. With `renumbers`, its events may be stored at
    other versions. With `undelete`, deletions are *spared* (skipped), as `_spares` decides.
    """

    def __init__(self, destination: Destination, *, whole: bool, renumbers: bool, undelete: bool) -> None:
        self._destination = destination
        self._has_whole_streams = whole
        self._renumbers = renumbers
        self._undelete = undelete
        self.spared: dict[str, Removal] = {}
        """By stream, the input's deletion of the whole stream that `undelete` has left out."""
        self._ids_left_out: set[str] = set()
        """The streams of which the cluster does not know the ids of the deleted events."""
        self._may_keep_deleted: set[str] = set()
        """The streams that may keep copies of deleted events."""
        self._may_keep_erased: set[str] = set()
        """The same for erased events, according to the stream's last removal."""
        self._lacks_kept_mark: set[str] = set()
        self._unmatched_erasures: dict[str, int] = {}
        """For each stream in which an imported erasure has not found all its events, the last version that
        is deleted here. The missing events may be among the deleted ones."""
        self._input_erasures: dict[str, DeletionState] = {}
        """By stream, all versions that the input has erased so far."""

    def warnings(self) -> Iterator[str]:
        """Say which deleted events may remain, and which of their ids are left out."""
        if unsure := self._may_keep_deleted | self._may_keep_erased:
            yield _MAY_REMAIN.format(pluralize(len(unsure), "stream"), min(unsure))
        if self._lacks_kept_mark:
            yield _NOT_RECORDED.format(min(self._lacks_kept_mark))
        if streams := self._ids_left_out:
            yield _IDS_LEFT_OUT.format(pluralize(len(streams), "stream"), min(streams))

    async def apply(self, removal: Removal, *, is_repeated: bool = False) -> bool:
        """Apply a removal, and return whether the cluster changed. With `is_repeated`, an earlier import
        has applied it. Raises `StreamMismatch` or the cluster's error, with the line."""
        has_changed = False
        if removal.state.deleted_at and self._spares(removal):
            self.spared[removal.stream] = removal
        if removal.state.erased:
            known = self._input_erasures.get(removal.stream, INTACT)
            self._input_erasures[removal.stream] = known.with_erased(removal.state.erased)
        while (head := await self._destination.head(removal.stream)) is not None:
            try:
                unsent_parts = removal.parts
                for command in await self._commands(removal, head, is_repeated=is_repeated):
                    await self._send_in_portions(command, head, removal)
                    has_changed = True
                    if command.skip_to:  # it has carried the parts beyond the stream's end
                        unsent_parts = [part for part in unsent_parts if part.first_version <= head.version]
                if unsent_parts and not is_repeated:
                    await self._warn_if_unknown(removal.stream, unsent_parts[-1])
                break
            except WrongExpectedVersion:  # somebody has appended
                continue
            except (InvalidRequest, AccessDenied) as error:
                raise at_line(removal.place, error) from None
        return has_changed

    async def erase_deleted(self, removal: Removal, state: DeletionState, erased: DeletionState) -> bool:
        """After `apply`, erase the versions that the input erases but the cluster has only deleted.
        Otherwise `--undelete` could bring their data back from an older file. `state` and `erased` are the
        stream's deletions and erasures in the cluster. Returns whether the cluster changed."""
        stream = removal.stream
        wanted = clipped(self._input_erasures.get(stream, INTACT).erased, 1, state.first_version - 1)
        # `blanks_all` says whether a state covers every version of a range.
        lacking = tuple(span for span in wanted if not erased.blanks_all(*span))
        while lacking and (head := await self._destination.head(stream)) is not None:
            try:
                for command in erasures(stream, lacking):
                    await self._destination.remove(command, head, removal.timestamp_us)
            except WrongExpectedVersion:  # somebody has appended
                continue
            except (InvalidRequest, AccessDenied) as error:
                raise at_line(removal.place, error) from None
            return True
        return False

    async def record_spared(self, streams: Iterable[str]) -> None:
        """Set the `spared` mark of these streams, whose timers the import has set. An older file may have
        the same deletion without the timers, and must not cancel them."""
        for stream in self.spared.keys() & streams:
            removal = self.spared[stream]
            await advance_mark(self._destination, "spared", removal, removal.state.deleted_at)

    async def record_unmatched(self, removal: Removal, *, has_changed: bool) -> None:
        """After `apply`, whose result is `has_changed`, record the input's erasures that may have missed
        their copies. They miss those that the cluster has deleted, and those that this removal deletes if
        the input does not list their events."""
        stream, is_recorded = removal.stream, True
        if last := self._unmatched_erasures.pop(stream, 0):
            is_recorded = await advance_mark(self._destination, "erased", removal, last)
        elif has_changed or stream in self._may_keep_deleted or stream in self._may_keep_erased:
            erased = self._input_erasures.get(stream, INTACT).erased
            deleted = clipped(erased, removal.previous_first_version, removal.state.first_version - 1)
            if deleted and not _covers((version for version, _ in removal.earlier_events()), deleted):
                is_recorded = await record_erased(self._destination, removal, deleted)
        if not is_recorded:
            note(f"allsource: {removal.place}: {_ERASURE_NOT_RECORDED}")

    # -- sending a command

    async def _send_in_portions(self, command: Deletion, head: Head, removal: Removal) -> None:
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
        # If an earlier `--undelete` has skipped this deletion, keep the timers that it has set, too.
        if to_cancel and await self._was_spared(removal):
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

    async def _was_spared(self, removal: Removal) -> bool:
        mark = await stream_mark(self._destination, "spared", removal.stream)
        return mark.position >= removal.state.deleted_at

    async def _send(
        self, command: Deletion, head: Head, removal: Removal, parts: Sequence[DeletedPart]
    ) -> None:
        """Send one command with these deleted parts and the start of their window (rule 134)."""
        time_us, window_start_us = removal.timestamp_us, 0
        # `time_us` comes from the events around the deletion, and may be too early to start the window.
        # It is 0 if the deletion gets the time of the import.
        if time_us and command.operation != "erase":
            now_us = time.time_ns() // 1000
            window_start_us = now_us if parts else min(removal.deleted_us, now_us)
        remembered = (
            Remembered(tuple(parts), window_start_us) if parts or window_start_us > time_us else None
        )
        await self._destination.remove(command, head, time_us, remembered)

    async def _warn_if_unknown(self, stream: str, part: DeletedPart) -> None:
        """Prepare a warning if the cluster lacks the id of a deleted part that no command has carried."""
        with suppress(AccessDenied):
            if await self._destination.first_known(stream, [part.first_id]) is not None:
                return
        self._ids_left_out.add(stream)

    # -- choosing the commands

    async def _commands(self, removal: Removal, head: Head, *, is_repeated: bool) -> list[Deletion]:
        """The commands that the stream still needs. Raises `StreamMismatch`."""
        if removal.state.erased:
            self._unmatched_erasures[removal.stream] = head.first_version - 1
        if not head.has_events:
            if not self._has_whole_streams:
                return []
            return await self._commands_by_version(removal, head, verified=0)
        if self._renumbers:
            return await self._commands_by_id(removal, head, is_repeated=is_repeated)
        check = SameStreamCheck(self._destination, removal, head, is_repeated=is_repeated)
        # An *inferred* removal stands for a gap in the input's versions, and not for a deletion line.
        extends_past_gap = removal.is_inferred and head.version >= removal.state.first_version
        if extends_past_gap:
            await check.verify_gap()
            return []  # a deletion line follows
        return await self._commands_by_version(removal, head, await check.verified_version())

    async def _commands_by_version(self, removal: Removal, head: Head, verified: int) -> list[Deletion]:
        """The commands for a stream that equals the source's up to version `verified`."""
        to_erase = clipped(removal.state.erased, head.first_version, verified)
        commands = await self._erase_commands(removal.stream, head, to_erase)
        deletes_events = head.has_events and head.first_version < removal.state.first_version
        if deletes_events and self._spares(removal):
            return commands
        return commands + _delete_or_truncate(removal.stream, removal.state, head)

    async def _commands_by_id(self, removal: Removal, head: Head, *, is_repeated: bool) -> list[Deletion]:
        """The commands for a stream whose copies may have any versions."""
        originals = await self._originals(removal, head, is_repeated=is_repeated)
        if not removal.state.erased or _covers(originals.values(), removal.state.erased):
            self._unmatched_erasures.pop(removal.stream, None)
        if self._has_whole_streams and not self._undelete:
            await self._record_kept(removal, head, originals)
        if not originals:
            return []
        has_only_copies = len(originals) == head.version + 1 - head.first_version
        has_moved = any(at != original for at, original in originals.items())
        if self._has_whole_streams and has_only_copies and not has_moved:
            return await self._commands_by_version(removal, head, verified=head.version)
        return await self._commands_for_moved(removal, head, originals)

    async def _record_kept(self, removal: Removal, head: Head, originals: dict[int, int]) -> None:
        """Record the last event that is no copy, and so stays although the input deletes its version."""
        deleted = range(head.first_version, min(head.version + 1, removal.state.first_version))
        last_kept = next((version for version in reversed(deleted) if version not in originals), None)
        if last_kept and not await advance_mark(self._destination, "kept", removal, last_kept):
            self._lacks_kept_mark.add(removal.stream)

    async def _commands_for_moved(
        self, removal: Removal, head: Head, originals: dict[int, int]
    ) -> list[Deletion]:
        """Truncate the copies of deleted events at the start of the stream. Those after an event that must
        stay can only be erased."""
        stream, state = removal.stream, removal.state
        first_in_source = 1 if self._spares(removal) else state.first_version
        deleted_copies = {at for at, original in originals.items() if original < first_in_source}
        first_to_keep = head.first_version
        while first_to_keep in deleted_copies:
            first_to_keep += 1
        is_deleted_or_erased = DeletionState(first_in_source, erased=state.erased).blanks
        to_erase = [
            at
            for at, original in originals.items()
            if at >= first_to_keep and is_deleted_or_erased(original, original)
        ]
        commands = await self._erase_commands(stream, head, merged((at, at) for at in to_erase))
        if commands and deleted_copies.intersection(to_erase):
            note(
                f"allsource: {removal.place}: stream {stream!r} has other events before those that the"
                " input deletes, so they are erased instead"
            )
        was_deleted_whole = state.deleted_at == first_in_source - 1
        if first_to_keep > head.version and was_deleted_whole:
            commands.append(Deletion("delete", stream, forever=state.forever))
        elif first_to_keep > head.first_version:
            deleted_at = first_to_keep - 1 if was_deleted_whole else 0  # the rest has reopened it
            commands.append(Deletion("truncate", stream, before=first_to_keep, deleted_at=deleted_at))
        return commands

    async def _originals(self, removal: Removal, head: Head, *, is_repeated: bool) -> dict[int, int]:
        """Map the version of each copy in the stream to its version in the source. Raises `StreamMismatch`
        if an event is in doubt."""
        deletes_nothing_new = removal.previous_first_version >= removal.state.first_version
        # `earlier` has the stream's events that precede this removal in the input.
        if not (removal.earlier or removal.state.erased) and deletes_nothing_new:
            return {}
        copies = removal.new_matcher()
        async for event in self._destination.events(removal.stream, head.first_version, head.version):
            copies.add(event)
        if not self._spares(removal):
            if copies.doubt is not None:
                raise StreamMismatch(_IN_DOUBT.format(stream=removal.stream, **copies.doubt._asdict()))
            # This removal erases or deletes all that the previous one has erased.
            self._may_keep_erased.discard(removal.stream)
            if copies.may_keep_deleted and not is_repeated:
                self._may_keep_deleted.add(removal.stream)
        if copies.may_keep_erased and not is_repeated:
            self._may_keep_erased.add(removal.stream)
        return copies.originals

    def _spares(self, removal: Removal) -> bool:
        """Whether `--undelete` skips this deletion. Snapshots may hold erased data, so stay deleted."""
        return self._undelete and not (removal.state.forever or is_snapshot_stream(removal.stream))

    async def _erase_commands(self, stream: str, head: Head, versions: Ranges) -> list[Deletion]:
        """The commands to erase these versions, unless they are erased. An event that was imported without
        data needs the commands too, because snapshots and subscribers learn of an erasure only from its
        deletion record."""
        commands = list(erasures(stream, versions))
        if head.erased < sum(high - low + 1 for low, high in versions):  # too few events are erased
            return commands
        for low, high in versions:
            async for event in self._destination.events(stream, low, high):
                if not event.erased:
                    return commands
        return []


def _delete_or_truncate(stream: str, source: DeletionState, head: Head) -> list[Deletion]:
    """The command, if one is needed, that deletes the same versions as the source."""
    first, deleted_at = source.first_version, source.deleted_at
    last_deleted = first - 1
    skip_to = last_deleted if last_deleted > head.version else 0
    is_source_truncated = deleted_at != last_deleted  # otherwise it is intact, or was deleted as a whole
    is_new_deletion = not is_source_truncated and deleted_at > head.deleted_at
    if source.forever or (is_new_deletion and deleted_at >= head.version):
        return [Deletion("delete", stream, forever=source.forever, skip_to=skip_to)]
    # The same events are gone here, but the stream counts as truncated instead of deleted and reopened.
    lacks_deleted_at = head.first_version == first and head.is_truncated and not is_source_truncated
    if head.first_version < first or lacks_deleted_at:
        return [Deletion("truncate", stream, before=first, skip_to=skip_to, deleted_at=deleted_at)]
    return []


def _covers(versions: Iterable[int], ranges: Ranges) -> bool:
    """Whether `versions` has every version in the ranges."""
    covered = INTACT.with_erased(merged((at, at) for at in versions))
    return all(covered.blanks_all(*span) for span in ranges)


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
