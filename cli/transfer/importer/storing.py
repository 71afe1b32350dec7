"""Appends imported events in order, exactly once, and at their original versions (rule 136).

An interrupted import has stored A and B of the events A B C. The next run appends all three, and expects an
empty stream. That append has a *conflict*, so `Placement` reads the stream, and C is appended alone.

Partitions are written concurrently, and the appends of each in sequence. `DeletedEvents` first drops the
events that the cluster has deleted. With `--undelete`, it turns them into *copies*, which have a `copy_id`.

**Busy streams.** After `_CONFLICTS_MAX` conflicts, an append is *contended*. Unless it must keep its
versions, it stops expecting them, and relies on the cluster to recognize a repeated id. Copies cannot do
that, because two imports can give them different ids. Their append is halved and retried instead.

**Chains.** Events that keep their times need one append per time. For speed, several are in flight at once,
each expecting a version that the previous one creates (rule 135). If an append fails, its successors fail
too, even if another writer creates the expected version: that write would advance the partition's time, and
the old times would be rejected.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from itertools import islice, pairwise
from typing import NamedTuple

from allsource.cli.event_text.records import Place
from allsource.cli.output import note
from allsource.cli.transfer.destination import Destination, StreamMismatch, at_line
from allsource.cli.transfer.export_format.lines import Stored
from allsource.cli.transfer.importer.batching import (
    APPEND_BYTES_MAX,
    appends_of,
    split_into_parts,
    weight_of,
)
from allsource.cli.transfer.importer.checking import CLOCK_TOLERANCE_US, time_decreases
from allsource.cli.transfer.importer.counts import Counts
from allsource.cli.transfer.importer.deleted import DeletedEvents
from allsource.cli.transfer.importer.following_groups import FollowingGroups, Original
from allsource.cli.transfer.importer.options import Index, Options
from allsource.cli.transfer.importer.placement import Placement
from allsource.cli.transfer.stream_state.deletions import Removal
from allsource.cli.transfer.stream_state.later_lines import LaterLines
from allsource.cli.transfer.stream_state.removing import Removing
from allsource.client import (
    AccessDenied,
    AppendResult,
    EventIdConflict,
    InvalidRequest,
    NewEvent,
    NotFound,
    StreamDeleted,
    WrongExpectedVersion,
)
from allsource.storage.model.appends.append import AppendPart, AppendRequest, StreamCheck
from allsource.storage.model.chunks import pack_chunks
from allsource.storage.model.errors import Rejected
from allsource.storage.model.expected import Expectation, parse_expected
from allsource.storage.model.packing import new_tuple
from allsource.storage.model.partition import (
    SYSTEM_PREFIX,
    is_reserved,
    is_unlisted,
    partition_of,
    reserved_refused,
)

CHAIN_MAX = 256
"""How many appends of a partition can be in flight."""
_CHAIN_S = 1.0
"""How long to wait for the rest of a chain after its first append has returned."""
_CONFLICTS_MAX = 3
"""After this many conflicts, a stream counts as busy. The first one only shows that it has events."""
_SILENT_CONFLICTS = 20
"""After this many conflicts, the user is told why the import waits."""
_BUSY = "allsource: --undelete waits because stream {!r} keeps changing; pause its writers"
_NEW_ID = "Give this line a new id, and repeat the import"
_REUSED_ID = (
    f"{_NEW_ID}. Or, if the source has deleted the other event and"
    " forgotten its id, export into a new file, and import that into a store without this stream"
)
_EARLIER_VERSION = (
    "an earlier version of the stream has this id. If an import with --partial has stored this event,"
    f" repeat that option. If the source has used the id twice, do one of these. {_REUSED_ID}"
)
_STORED_TWICE = (
    "another writer has stored this event at version {version} of stream {stream!r} in the same moment,"
    " without indexing its id, so the stream has it twice. Compare the ids from that version on, erase the"
    " second copies, and run one import at a time"
)

_Part = tuple[str, Expectation, list[NewEvent], tuple[str, ...]]
"""A stream, its expected version, and events with their labels."""


class _Link(NamedTuple):
    """An append of a chain. `heads` has the versions at which it leaves its streams."""

    events: list[Stored]
    request: AppendRequest
    part_count: int
    heads: dict[str, int]


class Storing:
    """Stores the events and deletions of one export, or the rows of another input.

    `whole`: the input is an export of whole streams.
    `by_field`: `--id` identifies the rows.
    `was_empty`: the cluster has never had an event before.
    """

    def __init__(
        self,
        destination: Destination,
        options: Options,
        later: LaterLines,
        *,
        whole: bool,
        by_field: bool = False,
        was_empty: bool = False,
        on_progress: Callable[[], None] = lambda: None,
    ) -> None:
        by_version = whole and not options.behind  # whether original versions identify the events
        self.counts = Counts()
        self.removed_from: set[str] = set()
        """The streams that the input's deletions have changed."""
        self.unindexed: set[Place] = set()
        """The lines that must not begin a part, because their ids occur twice. The caller adds them."""
        self.renumbers = options.undelete or not by_version
        """Whether events may be stored at other versions than in the input."""
        self.deleted = DeletedEvents(
            destination, options, self.counts, later, by_version=by_version, by_field=by_field
        )
        self.removing = Removing(
            destination, whole=whole, renumbers=self.renumbers, undelete=options.undelete
        )
        self._groups = FollowingGroups(destination, options.handle_again)
        self._placement = Placement(destination, self.deleted, self.counts, whole=whole)
        self.destination, self._index, self._on_progress = destination, options.index, on_progress
        self._client, self._partitions = destination.client, destination.partitions
        self._whole, self._was_empty = whole, was_empty
        # Kept ids stay known after a deletion (rule 137). `keep_ids` is None if the user has not chosen.
        destination.keeps_ids = bool(options.keep_ids)
        destination.finds_kept_ids = options.keep_ids is not False
        self._keeps_given_ids = options.keep_ids is None and options.index != "first" and not by_version
        self._reserved: dict[str, str] = {}  # caches `_name_for_reserved`
        self._latest: dict[int, Stored] = {}
        """By partition, the last event that keeps its original time."""

    def expect_given_ids(self) -> None:
        """Note that the input has ids which are not derived. By default the cluster keeps those (rule 137),
        unless versions identify the events. Derived ids are hashes of data, and should not outlast a
        deletion."""
        self.destination.keeps_ids |= self._keeps_given_ids

    async def store(self, items: Iterable[Stored | Removal]) -> None:
        """Store the events and deletions durably. Raises `StreamMismatch`, or the cluster's error for one,
        with its line. Of several errors, it raises the one on the earliest line."""
        by_partition: dict[int, list[Stored | Removal]] = {}
        for item in items:
            if is_reserved(item.stream):
                item = item._replace(stream=await self._name_for_reserved(item.stream))
            partition = partition_of(item.stream, self._partitions)
            if item.timestamp_us and isinstance(item, Stored):
                self._check_time(partition, item)
            elif item.timestamp_us and isinstance(item, Removal) and not item.is_inferred:
                # Date a deletion like the event before it. Its own time may be after the next run's events.
                item = item._replace(timestamp_us=self._latest.get(partition, item).timestamp_us)
            by_partition.setdefault(partition, []).append(item)
        done = await asyncio.gather(
            *map(self._store_partition, by_partition, by_partition.values(), strict=False),
            return_exceptions=True,
        )
        if errors := [error for error in done if error is not None]:
            raise min(errors, key=lambda error: getattr(error, "details", {}).get("line", 0))

    async def has(self, item: Stored | Removal) -> bool:
        """Whether this is an event that its stream has at its original version."""
        if isinstance(item, Removal) or not item.version:
            return False
        with suppress(AccessDenied):  # the append reports that with its line
            found, _ = await self.destination.read(item.stream, item.version, 1)
            return [event.id for event in found] == [item.event.id]
        return False

    def _check_time(self, partition: int, item: Stored) -> None:
        """Reject the whole batch if its times decrease, so that the sorted file can still be imported."""
        before = self._latest.get(partition, item)
        if item.timestamp_us < before.timestamp_us:
            raise time_decreases(partition, before, item)
        self._latest[partition] = item

    async def _name_for_reserved(self, stream: str) -> str:
        """The name under which a stream with a reserved name is imported. Only the oldest log format let
        clients create such streams, so `_` replaces the `$` unless the cluster already has the stream."""
        if stream not in self._reserved:
            self._reserved[stream] = f"_{stream[1:]}"
            with suppress(NotFound):
                info = await self.destination.retrying(self._client.stream_info, stream)
                if info.partition < self._partitions:
                    self._reserved[stream] = stream
            if self._reserved[stream] != stream:
                note(f"stream {stream!r} has a reserved name and is imported as {self._reserved[stream]!r}")
        return self._reserved[stream]

    async def _store_partition(self, partition: int, items: Sequence[Stored | Removal]) -> None:
        """Store one partition's events and deletions in their order."""
        await self.deleted.load(partition)
        events: list[Stored] = []
        for item in items:
            if isinstance(item, Stored):
                events.append(item)
            else:
                await self._store_events(events)
                events = []
                await self._apply_removal(partition, item)
        await self._store_events(events)

    async def _apply_removal(self, partition: int, removal: Removal) -> None:
        stream, records = removal.stream, self.deleted.records
        self.deleted.note_removal(removal)
        is_repeated = self.deleted.was_imported(removal.place)
        if has_changed := await self.removing.apply(removal, is_repeated=is_repeated):
            await self._after_removal(partition, stream)
        # The input may erase events that the cluster has only deleted. `--undelete` must not restore them.
        if not self.deleted.by_version:
            await self.removing.record_unmatched(removal, has_changed=has_changed)
        elif await self.removing.erase_deleted(
            removal, records.state_of(stream), records.erased_in(stream)
        ):
            await self._after_removal(partition, stream)

    async def _after_removal(self, partition: int, stream: str) -> None:
        self.removed_from.add(stream)
        self._placement.forget(stream)
        await self.deleted.refresh(partition, [stream])

    async def _store_events(self, events: Sequence[Stored]) -> None:
        """Store events of one partition, in chains where possible. The chains double in length while they
        succeed."""
        appends = deque(appends_of(events, whole=self._whole, unindexed=self.unindexed))
        heads: dict[str, int] = {}
        """The versions at which this call has left streams. Empty if no chain can follow."""
        length = 2
        while appends:
            chain = self._chain(islice(appends, length), heads) if heads else []
            if len(chain) > 1:
                stored = await self._append_chain(chain)
                for link in chain[:stored]:
                    appends.popleft()
                    heads |= link.heads
                self._on_progress()
                if stored == len(chain):
                    length = min(2 * length, CHAIN_MAX)
                    continue
                heads, length = {}, 2
            missing = await self.deleted.without_stored(appends.popleft())
            if any(map(self._needs_search, missing)):
                missing = await self._placement.missing_events(missing)
            done = await self._append(missing)
            # A chain can follow only a newly stored append whose events keep their times.
            if done and not done.duplicate and missing[0].timestamp_us:
                heads |= _heads_after(done)
            else:
                heads = {}
            self._on_progress()

    def _needs_search(self, incoming: Stored) -> bool:
        """Whether the event's stream must be searched without waiting for a conflict. A reserved stream
        refuses an append that expects version 0. An *unmatched* event is one that an earlier search
        has passed over: the stream has it, but in another order than the input."""
        return is_reserved(incoming.stream) or self._placement.was_unmatched(incoming)

    # -- chains

    def _chain(self, appends: Iterable[list[Stored]], heads: dict[str, int]) -> list[_Link]:
        """The longest chain that begins these appends. `heads` has the known versions of streams."""
        links: list[_Link] = []
        versions, size = dict(heads), 0
        certainly_past_us = time.time_ns() // 1000 - CLOCK_TOLERANCE_US
        knows_all_streams = self._was_empty and self._placement.remembers_all_streams
        for events in appends:
            firsts = _first_by_stream(events)
            size += sum(map(weight_of, events))
            keeps_old_time = 0 < events[0].timestamp_us < certainly_past_us
            if size > APPEND_BYTES_MAX or not keeps_old_time:
                break
            if not all(self.deleted.is_absent(each) and not self._needs_search(each) for each in events):
                break
            if any(self._skips_versions(first, versions) for first in firsts.values()):
                break
            knows_versions = knows_all_streams or versions.keys() >= firsts.keys()
            parts = self._parts(events, self._index_for(events), versions=versions)
            request = self._request(parts, events)
            # A check makes this append depend on the previous one.
            if links and (previous_stream := links[-1].events[0].stream) not in firsts:
                request = request._replace(
                    checks=(StreamCheck(previous_stream, versions[previous_stream]),)
                )
            new_heads = {stream: versions[stream] for stream in firsts}
            links.append(_Link(events, request, len(parts), new_heads))
            # A stream of unknown version might meet the next expectation even if this append fails.
            if not knows_versions:
                break
        return links

    def _skips_versions(self, first: Stored, heads: dict[str, int]) -> bool:
        """Whether the event must keep a version that does not follow its stream's known head."""
        stream = first.stream
        return (
            stream in heads
            and first.version != heads[stream] + 1
            and self._placement.keeps_versions(stream)
        )

    async def _append_chain(self, links: Sequence[_Link]) -> int:
        """Send a chain, and resend what was cancelled. Returns how many of its appends were stored before
        the first unexpected result."""
        stored, is_resent = 0, False
        while stored < len(links):
            for done in await self._send_together([link.request for link in links[stored:]]):
                if isinstance(done, asyncio.CancelledError):
                    break
                if isinstance(done, Rejected):
                    return stored  # `_append` gets the error again, if it lasts
                if isinstance(done, BaseException):
                    raise done
                link = links[stored]
                if _heads_after(done) != link.heads:
                    return stored
                if done.duplicate and not is_resent:  # an earlier run has stored it
                    return stored
                self._note_stored(link.events, done._replace(duplicate=False), link.part_count)
                stored += 1
            is_resent = True
        return stored

    async def _send_together(self, requests: Sequence[AppendRequest]) -> list[AppendResult | BaseException]:
        """Send the requests concurrently, and return their outcomes. Calls that take `_CHAIN_S` longer than
        the first are cancelled, because after a failover the client would retry them in random order."""
        calls = [asyncio.create_task(self.destination.append(request)) for request in requests]
        try:
            await asyncio.wait(calls[:1])
            await asyncio.wait(calls, timeout=_CHAIN_S, return_when=asyncio.FIRST_EXCEPTION)
        finally:
            for call in calls:
                call.cancel()
            outcomes = await asyncio.gather(*calls, return_exceptions=True)
        return outcomes

    # -- single appends

    async def _append(self, events: Sequence[Stored]) -> AppendResult | None:
        """Append the missing events, in one request if the size limit allows. Returns the result of the
        last request, unless that has failed."""
        index = self._index_for(events)
        # Merging parts leaves ids unindexed. If ids are to be kept, only events with versions may merge.
        may_merge = not self.destination.keeps_ids or any(incoming.version for incoming in events)
        conflicts = 0
        while events:
            await self._groups.check(
                Original(each.stream, each.event.type) for each in events if each.copy_id
            )
            is_contended = conflicts >= _CONFLICTS_MAX and not any(each.copy_id for each in events)
            parts = self._parts(events, index, is_contended)
            try:
                done = await self.destination.append(self._request(parts, events))
            except (InvalidRequest, AccessDenied, StreamDeleted) as error:
                events = await self._append_first_half(events, error)
            except (WrongExpectedVersion, EventIdConflict) as error:
                events = await self._placement.missing_events(await self._filter_after_refresh(events))
                if error.details.get("expected") == "exists":  # a stream was deleted, and may be open again
                    conflicts = 0
                elif self._parts(events, index, is_contended) != parts:  # the request has changed
                    conflicts += 1
                    events = await self._halve_copies(events, conflicts)
                elif may_merge and self._parts(events, "first", is_contended) != parts:
                    index = "first"  # the source may have reused an id, which conflicts only if indexed
                else:  # a retry would fail too, for example because another stream has one of the ids
                    events = await self._append_first_half(events, _explained(error, events[0]))
            else:
                # The cluster also reports a duplicate if it has deleted these events meanwhile.
                # `checked_heads` has the streams that were read whole, and take new events at their end.
                if done.duplicate and not self.deleted.checked_heads.keys().isdisjoint(_heads_after(done)):
                    missing = await self._filter_after_refresh(events)
                    if list(missing) != list(events):
                        events = missing
                        continue
                if self._is_earlier_version(events[0], done):
                    raise at_line(events[0].place, StreamMismatch(_EARLIER_VERSION))
                if is_contended:
                    await self._note_contended(events, done, len(parts))
                else:
                    self._note_stored(events, done, len(parts))
                return done
        return None

    async def _halve_copies(self, events: Sequence[Stored], conflicts: int) -> Sequence[Stored]:
        """If a contended append has undeleted copies, store about its first half. Returns the events that
        are still missing. Exported events (those with versions) of one stream stay together, because a
        later export identifies them by their common timestamp."""
        if conflicts < _CONFLICTS_MAX or not any(each.copy_id for each in events):
            return events
        cuts = [
            at
            for at, (before, each) in enumerate(pairwise(events), 1)
            if each.place not in self.unindexed and not (each.version and each.stream == before.stream)
        ]
        if not cuts:
            if conflicts == _SILENT_CONFLICTS:
                note(_BUSY.format(events[0].stream))
            return events
        half = cuts[len(cuts) // 2]
        await self._append(events[:half])
        return await self._placement.missing_events(await self._filter_after_refresh(events[half:]))

    async def _note_contended(self, events: Sequence[Stored], done: AppendResult, part_count: int) -> None:
        """Like `_note_stored`, but also read what other writers have stored between the last search and the
        append. Raises `StreamMismatch` if they have stored one of these events too."""
        firsts = _first_by_stream(events)
        searched = {stream: self._placement.version_before(first) for stream, first in firsts.items()}
        self._note_stored(events, done, part_count)
        places = {(each.stream, each.event.id): each.place for each in events}
        for stream, first_version, _ in done.streams:
            async for event in self.destination.events(stream, searched[stream] + 1, first_version - 1):
                if place := places.get((stream, event.id)):
                    message = _STORED_TWICE.format(stream=stream, version=event.version)
                    raise at_line(place, StreamMismatch(message))
                self._placement.note_unmatched(event)
        await self.deleted.refresh(done.partition, list(searched))

    def _is_earlier_version(self, first: Stored, done: AppendResult) -> bool:
        """Whether the cluster took these events of an export for a retry of the stream's earlier ones."""
        keeps_versions = self._placement.keeps_versions(first.stream)
        return done.duplicate and keeps_versions and done.streams[0].first_version < first.version

    async def _filter_after_refresh(self, events: Sequence[Stored]) -> Sequence[Stored]:
        """After a conflict, read the new deletion records, and drop deleted and present events again."""
        partition = partition_of(events[0].stream, self._partitions)
        self.deleted.note_conflict()
        await self.deleted.refresh(partition, [incoming.stream for incoming in events])
        return await self.deleted.without_stored(events)

    def _note_stored(self, events: Sequence[Stored], done: AppendResult, part_count: int) -> None:
        """After a successful append, remember its streams' versions and count its events."""
        counts, checked_heads = self.counts, self.deleted.checked_heads
        for stream, _, last_version in done.streams:
            self._placement.remember(stream, last_version)
            if stream in checked_heads:
                checked_heads[stream] = max(checked_heads[stream], last_version)
        if self.destination.keeps_ids:
            counts.ids_not_kept += len(events) - part_count  # each part indexes one id
        if done.duplicate:
            counts.known += len(events)
            return
        versions = {stream: first_version - 1 for stream, first_version, _ in done.streams}
        for incoming in events:
            version = versions[incoming.stream] = versions[incoming.stream] + 1
            if incoming.copy_id:
                counts.add_undeleted(incoming, version)
                continue
            counts.new += 1
            if incoming.version and incoming.version != version:
                counts.renumbered += 1

    async def _append_first_half(self, events: Sequence[Stored], error: Rejected) -> Sequence[Stored]:
        """Halve a rejected append, until it fits or one event is the cause. Returns what is left."""
        if len(events) == 1:
            may_be_deleted = isinstance(error, EventIdConflict) and not self._whole
            if may_be_deleted and await self.deleted.has_deleted_id(events[0]):
                copy = await self.deleted.with_free_id(events[0])
                return [copy] if copy else []
            raise at_line(events[0].place, error)
        cuts = [at for at in range(1, len(events)) if events[at].place not in self.unindexed]
        half = cuts[len(cuts) // 2] if cuts else len(events) // 2
        await self._append(events[:half])
        return events[half:]

    # -- requests

    def _request(self, parts: Sequence[_Part], events: Sequence[Stored]) -> AppendRequest:
        """The reader has validated the names and events, and `_parts` has chosen the ids to index."""
        compress, packed = self._client._compress, list[AppendPart]()
        for stream, expected, new, _ in parts:
            if stream[0] == SYSTEM_PREFIX and is_unlisted(stream):
                raise reserved_refused(stream)
            chunks = pack_chunks(new, compress=compress)
            packed.append(new_tuple(AppendPart, (stream, parse_expected(expected), chunks)))
        labels = tuple([part_labels for _, _, _, part_labels in parts])
        time_us = events[0].timestamp_us or None
        return AppendRequest(tuple(packed), labels=labels if any(labels) else (), timestamp_us=time_us)

    def _index_for(self, events: Sequence[Stored]) -> Index:
        """Which ids of this append to index."""
        if len({incoming.event.id for incoming in events}) < len(events):
            return "first"
        return "all" if self.destination.keeps_ids else self._index

    def _parts(
        self,
        events: Sequence[Stored],
        index: Index,
        is_contended: bool = False,
        versions: dict[str, int] | None = None,
    ) -> list[_Part]:
        """Build a multi-stream append that keeps the event order, so a stream may appear several times.
        In a chain, `versions` has each stream's version after the preceding appends, and is updated in
        place."""
        parts: list[_Part] = []
        records = self.deleted.records
        versions = {} if versions is None else versions
        for part_events in split_into_parts(events, index, self.unindexed):
            first = part_events[0]
            if (before := versions.get(stream := first.stream)) is not None:
                expected: Expectation = before
            else:
                before = self._placement.version_before(first)
                # A deleted stream counts as absent.
                expected = 0 if before == records.state_of(stream).deleted_at else before
            if is_contended and not self._placement.keeps_versions(stream):
                expected = "exists" if expected else "any"
            new = [_with_copy_id(each) if each.copy_id else each.event for each in part_events]
            parts.append((stream, expected, new, first.labels))
            versions[stream] = before + len(new)
        return parts


def _with_copy_id(incoming: Stored) -> NewEvent:
    return new_tuple(NewEvent, (incoming.copy_id, *incoming.event[1:]))


def _first_by_stream(events: Sequence[Stored]) -> dict[str, Stored]:
    return {each.stream: each for each in reversed(events)}


def _heads_after(done: AppendResult) -> dict[str, int]:
    return {stream: last_version for stream, _, last_version in done.streams}


def _explained(conflict: Rejected, first: Stored) -> Rejected:
    """The user's error for a conflict that no retry resolves."""
    if not isinstance(conflict, EventIdConflict):
        return StreamMismatch(conflict.message)
    advice = _REUSED_ID if first.version else _NEW_ID
    return EventIdConflict(f"{conflict.message}. {advice}", **conflict.details)
