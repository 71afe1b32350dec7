"""Appends imported events to their streams in order, exactly once, and at their original versions
(rule 136).

Partitions are written concurrently, and the appends of each in sequence. An append consists of *parts*,
each with events for one stream. An *undeleted copy* is a deleted event that `--undelete` appends again,
under its `copy_id`.

**Conflicts.** Every append has expected versions. After a conflict, the stream is read, and the events that
it already has are skipped. If it has other events, an export of whole streams raises `StreamMismatch`,
unless `behind` is set. Any other input is appended after them.

**Busy streams.** After `_CONFLICTS_MAX` conflicts, an append is *contended*. Unless it must keep its
versions, it stops expecting them, and relies on its indexed ids. Undeleted copies cannot do that, because
two imports can give them different ids. Their append is halved and retried instead.

**Chains.** Events that keep their times need one append per time. For speed, several are in flight at once,
each expecting a version that the previous one creates (rule 135). If an append fails, its successors fail
too, even if another writer creates the expected version: that write would advance the partition's time, and
the old times would be rejected.

**Indexed ids.** Only the first id of a part is indexed, so most events get a part of their own. The cluster
then recognizes a row even after its deletion, and a handler's output when the handler repeats it. Events
share a part only if their ids are evidently random ones from allsource, which no handler computes again, or
if an id occurs twice (`reused_ids`).
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import groupby, islice, pairwise
from operator import attrgetter
from typing import Literal, NamedTuple

from allsource.cli.event_text.records import Place
from allsource.cli.event_text.schema_versions import version_in
from allsource.cli.output import note
from allsource.cli.transfer.destination import CALL_S, Destination, StreamMismatch, at_line
from allsource.cli.transfer.export_format.lines import Stored
from allsource.cli.transfer.importer.checking import CLOCK_TOLERANCE_US, time_decreases
from allsource.cli.transfer.importer.deleted import DeletedEvents, is_copy
from allsource.cli.transfer.inputs.events import content_digest, is_derived
from allsource.cli.transfer.stream_state.deletions import Removal, Removing
from allsource.client import (
    AccessDenied,
    AppendResult,
    Client,
    Event,
    EventIdConflict,
    InvalidRequest,
    NewEvent,
    NotFound,
    StreamAppend,
    StreamDeleted,
    WrongExpectedVersion,
)
from allsource.storage.model.appends.append import AppendRequest
from allsource.storage.model.errors import Rejected
from allsource.storage.model.events import BINARY, Events
from allsource.storage.model.expected import Expectation
from allsource.storage.model.packing import new_tuple
from allsource.storage.model.part_labels import label_bytes
from allsource.storage.model.partition import is_reserved, partition_of
from allsource.storage.model.queries import append_request

APPEND_EVENTS_MAX = 1000
"""Each event may be for a different stream, and an append names at most 1,024 streams."""
APPEND_BYTES_MAX = 1 << 20
CHAIN_MAX = 256
"""How many appends of a partition can be in flight."""
_CHAIN_S = 1.0
"""How long to wait for the rest of a chain after its first append has returned."""
PLACES_MAX = 100_000
"""How many streams' versions are cached. An evicted stream is read again."""
PASSED_MAX = 1_000_000
"""The size limit of `Storing._passed`."""
_CONFLICTS_MAX = 3
"""After this many conflicts, a stream counts as busy. The first one only shows that it has events."""
_SILENT_CONFLICTS = 20
"""After this many conflicts, the user is told why the import waits."""
_BUSY = "allsource: --undelete waits because stream {!r} keeps changing; pause its writers"
_SHARED_BYTES = 7
"""The ids that allsource generates together are UUIDs of version 7 that share this many bytes."""
_GENERATED_MIN = 8
"""This many consecutive ids with the same `_SHARED_BYTES` count as generated."""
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
_ONLY_MISSING = (
    "to append the missing events, import only their lines. But if you have imported a later export, look"
    " them up in the source first. If it has deleted them, remove their lines instead, and pass --partial"
)


Index = Literal["auto", "all", "first"]
"""Which ids begin a part: those that may be derived, all, or as few as possible."""


class Undeleted(NamedTuple):
    """A run of undeleted events: its first version in the input (or 0), its first version now, and its
    length."""

    original: int
    version: int
    events: int


_Part = tuple[str, Events, Expectation]


class _Link(NamedTuple):
    """An append of a chain, the number of its parts, and the versions at which it leaves its streams."""

    events: list[Stored]
    request: AppendRequest
    parts: int
    ends: dict[str, int]


class _Existing(NamedTuple):
    """The result of searching a stream for some events: it has the first `found_count`, and the next
    belongs after `version`."""

    found_count: int
    version: int


class Storing:
    """Appends imported events, and applies imported deletions. `whole` says that the input is an export of
    whole streams. The other arguments are the options of `import`."""

    def __init__(
        self,
        client: Client,
        partitions: int,
        *,
        whole: bool,
        behind: bool,
        undelete: bool = False,
        unverified: bool = False,
        skip_deleted: bool = False,
        index: Index = "auto",
        keep_ids: bool | None = None,
    ) -> None:
        self.new = 0
        """How many events were stored now, without the `undeleted` ones."""
        self.renumbered = 0
        """How many of those have another version than in the input."""
        self.edited: set[Place] = set()
        """The events that were there already, but with other content."""
        self.other_schema: set[Place] = set()
        """Those that differ only in their schema version, and do not count as `edited`."""
        self.undeleted: dict[str, list[Undeleted]] = {}
        self.undeleted_with_labels = 0
        self.not_kept = 0
        """How many ids were to be kept, but could not be indexed."""
        self.keep_ids = keep_ids
        self.shared: Container[str] = ()
        """The streams that have rows of another input."""
        self.joined = self.joined_without_id = 0
        """How many new events went to `shared` streams, and how many of these have a derived id."""
        self.was_empty = False
        """Whether the cluster had never had an event before this import."""
        self.on_progress: Callable[[], None] = lambda: None
        self.removed_from: set[str] = set()
        """The streams that the input's deletions have changed."""
        self.unindexed: set[Place] = set()
        """The events that must not begin a part, because others have their ids."""
        self.renumbers = behind or undelete or not whole
        """Whether events may be stored at other versions than in the input."""
        self._destination = destination = Destination(client, partitions)
        # Kept ids stay known after a deletion (rule 137). `keep_ids` is None if the user has not chosen.
        destination.keeps_ids, destination.finds_kept_ids = bool(keep_ids), keep_ids is not False
        self._keeps_own_ids = keep_ids is None and index != "first" and (behind or not whole)
        self.deleted = DeletedEvents(
            destination,
            by_version=whole and not behind,
            undelete=undelete,
            skip_deleted=skip_deleted,
            unverified=unverified,
        )
        self.removing = Removing(destination, whole=whole, renumbers=self.renumbers, undelete=undelete)
        self._known = 0
        self._client = client
        self._partitions = partitions
        self._whole = whole
        self._behind = behind
        self._index: Index = index
        self._last_versions: OrderedDict[str, int] = OrderedDict()
        """By stream, the version after which its next event belongs. Unused if events keep their
        versions."""
        self._passed: set[int] = set()
        """Hashes of the stored events that a search has read past without a match. If the input lists one
        of them later, it is out of order."""
        self._reserved: dict[str, str] = {}
        """Caches `_name_for_reserved`."""
        self._latest: dict[int, Stored] = {}
        """By partition, the last event that brought its own time."""

    @property
    def known(self) -> int:
        """How many events the cluster had already."""
        return self._known + self.deleted.present

    @property
    def undeleted_count(self) -> int:
        """How many events came back."""
        return sum(run.events for runs in self.undeleted.values() for run in runs)

    def expect_own_ids(self) -> None:
        """Note that the input has ids which are not derived. By default the cluster keeps those (rule 137),
        unless versions identify the events. Derived ids are hashes of data, and should not outlast a
        deletion."""
        self._destination.keeps_ids |= self._keeps_own_ids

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
            *map(self._store_partition, by_partition, by_partition.values()), return_exceptions=True
        )
        if errors := [error for error in done if error is not None]:
            raise min(errors, key=lambda error: getattr(error, "details", {}).get("line", 0))

    async def has(self, item: Stored | Removal) -> bool:
        """Whether this is an event that its stream has at its original version."""
        if isinstance(item, Removal) or not item.version:
            return False
        with suppress(AccessDenied):  # the append reports that with its line
            found, _ = await self._destination.read(item.stream, item.version, 1)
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
                if (
                    await self._destination.retrying(self._client.stream_info, stream)
                ).partition < self._partitions:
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
                continue
            await self._store_events(events)
            events = []
            self.deleted.removed(item)
            if await self.removing.apply(item, is_repeated=item.place.line <= self.deleted.imported_lines):
                await self._after_removal(partition, item.stream)
            known = self.deleted.state_of(item.stream), self.deleted.erased_in(item.stream)
            if not self.deleted.by_version:
                await self.removing.record_unmatched(item)
            elif await self.removing.erase_deleted(item, *known):
                await self._after_removal(partition, item.stream)
        await self._store_events(events)

    async def _after_removal(self, partition: int, stream: str) -> None:
        self.removed_from.add(stream)
        self._last_versions.pop(stream, None)
        await self.deleted.refresh(partition, [stream])

    async def _store_events(self, events: Sequence[Stored]) -> None:
        """Store events of one partition, in chains where possible. The chains double in length while they
        succeed."""
        appends = deque(appends_of(events, whole=self._whole, unindexed=self.unindexed))
        heads: dict[str, int] = {}
        """The versions at which this call has left streams."""
        length = 2
        while appends:
            if heads and len(links := self._chain(islice(appends, length), heads)) > 1:
                for _ in range(stored := await self._append_chain(links, heads)):
                    appends.popleft()
                self.on_progress()
                if stored == len(links):
                    length = min(2 * length, CHAIN_MAX)
                    continue
                heads, length = {}, 2
            left = await self.deleted.without_stored(appends.popleft())
            # A reserved stream refuses an append that expects version 0.
            if any(is_reserved(incoming.stream) or self._was_passed(incoming) for incoming in left):
                left = await self._missing_events(left)
            # A chain can follow only a newly stored append whose events keep their times.
            if (done := await self._append(left)) and not done.duplicate and left[0].timestamp_us:
                heads |= {stream: last_version for stream, _, last_version in done.streams}
            else:
                heads = {}
            self.on_progress()

    def _chain(self, appends: Iterable[list[Stored]], heads: dict[str, int]) -> list[_Link]:
        """The longest chain that begins these appends. `heads` has the known versions of streams."""
        links: list[_Link] = []
        versions, size = dict(heads), 0
        until_us = time.time_ns() // 1000 - CLOCK_TOLERANCE_US
        for events in appends:
            firsts = {each.stream: each for each in reversed(events)}
            size += sum(map(weight_of, events))
            # A chain needs original times that are certainly in the cluster's past. 0 means a new time.
            if size > APPEND_BYTES_MAX or not 0 < events[0].timestamp_us < until_us:
                break
            # The chain also ends where a stream must be read first, or its original versions have a gap.
            if not all(map(self._is_plainly_new, events)) or any(
                self._keeps_versions(stream)
                and first.version != versions.get(stream, first.version - 1) + 1
                for stream, first in firsts.items()
            ):
                break
            # Every stream's version is known if the cluster began empty and the cache has evicted none.
            knows_all = self.was_empty and len(self._last_versions) < PLACES_MAX
            is_confirmed = knows_all or versions.keys() >= firsts.keys()
            parts = self._parts(events, self._index_for(events), versions=versions)
            count = len(parts)
            # A part without events makes this append depend on the previous one.
            if links and (previous := links[-1].events[0].stream) not in firsts:
                parts.append((previous, [], versions[previous]))
            ends = {stream: versions[stream] for stream in firsts}
            links.append(_Link(events, self._request(parts, events), count, ends))
            # A stream of unknown version might meet the next expectation even if this append fails.
            if not is_confirmed:
                break
        return links

    def _is_plainly_new(self, incoming: Stored) -> bool:
        """Whether the event can be appended without reading its stream first."""
        return self.deleted.is_absent(incoming) and not (
            is_reserved(incoming.stream) or self._was_passed(incoming)
        )

    async def _append_chain(self, links: Sequence[_Link], heads: dict[str, int]) -> int:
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
                events, _, parts, ends = links[stored]
                if {stream: last_version for stream, _, last_version in done.streams} != ends:
                    return stored
                if done.duplicate and not is_resent:  # an earlier run has stored it
                    return stored
                self._count(events, done._replace(duplicate=False), parts)
                heads |= ends
                stored += 1
            is_resent = True
        return stored

    async def _send_together(self, requests: Sequence[AppendRequest]) -> list[AppendResult | BaseException]:
        """Send the requests concurrently, and return their outcomes. Calls that take `_CHAIN_S` longer than
        the first are cancelled, because after a failover the client would retry them in random order."""
        calls = [asyncio.create_task(self._destination.append(request)) for request in requests]
        try:
            await asyncio.wait(calls[:1])
            await asyncio.wait(calls, timeout=_CHAIN_S, return_when=asyncio.FIRST_EXCEPTION)
        finally:
            for call in calls:
                call.cancel()
            outcomes = await asyncio.gather(*calls, return_exceptions=True)
        return outcomes

    def _request(self, parts: Sequence[_Part], events: Sequence[Stored]) -> AppendRequest:
        request = append_request("parts", parts, None, (), None, compress=self._client._compress)
        return request._replace(timestamp_us=events[0].timestamp_us or None)

    def _index_for(self, events: Sequence[Stored]) -> Index:
        """Which ids of this append to index."""
        if len({incoming.event.id for incoming in events}) < len(events):
            return "first"
        return "all" if self._destination.keeps_ids else self._index

    async def _append(self, events: Sequence[Stored]) -> AppendResult | None:
        """Append the missing events, in one request if the size limit allows. Returns the result of the
        last request, unless that has failed."""
        keeps_ids, index = self._destination.keeps_ids, self._index_for(events)
        # Merging parts leaves ids unindexed. If ids are to be kept, only events with versions may merge.
        may_merge = not keeps_ids or any(incoming.version for incoming in events)
        conflicts = 0
        while events:
            is_contended = conflicts >= _CONFLICTS_MAX and not any(each.copy_id for each in events)
            parts = self._parts(events, index, is_contended)
            try:
                done = await self._destination.append(self._request(parts, events))
            except (InvalidRequest, AccessDenied, StreamDeleted) as error:
                events = await self._append_first_half(events, error)
            except (WrongExpectedVersion, EventIdConflict) as error:
                events = await self._missing_events(await self._filter_after_refresh(events))
                was_deleted = error.details.get("expected") == "exists"  # and may be open again
                # Retry if reading the streams has changed the request.
                if was_deleted or self._parts(events, index, is_contended) != parts:
                    conflicts = 0 if was_deleted else conflicts + 1
                    events = await self._halve_copies(events, conflicts)
                    continue
                if may_merge and self._parts(events, "first", is_contended) != parts:
                    index = "first"  # the source can have an id twice
                else:  # a retry would fail too, for example because another stream has one of the ids
                    cause = error if isinstance(error, EventIdConflict) else StreamMismatch(error.message)
                    if isinstance(cause, EventIdConflict):
                        advice = _REUSED_ID if events[0].version else _NEW_ID
                        cause = EventIdConflict(f"{cause.message}. {advice}", **cause.details)
                    events = await self._append_first_half(events, cause)
            else:
                # The known ids may be those of events that were deleted meanwhile.
                if done.duplicate and any(
                    appended.stream in self.deleted.ends for appended in done.streams
                ):
                    left = await self._filter_after_refresh(events)
                    if list(left) != list(events):
                        events = left
                        continue
                if self._is_earlier_version(events[0], done):
                    raise at_line(events[0].place, StreamMismatch(_EARLIER_VERSION))
                # In reverse order, so that each stream's first event determines its entry.
                searched = (
                    {each.stream: self._version_before(each) for each in events[::-1]}
                    if is_contended
                    else {}
                )
                self._count(events, done, len(parts))
                if is_contended:
                    await self._search_between(events, searched, done)
                return done
        return None

    async def _halve_copies(self, events: Sequence[Stored], conflicts: int) -> Sequence[Stored]:
        """If a contended append has undeleted copies, store about its first half. Returns the events that
        are still missing. A stream's exported events stay together, because a later export identifies them
        by their timestamp."""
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
        await self._append(events[: (half := cuts[len(cuts) // 2])])
        return await self._missing_events(await self._filter_after_refresh(events[half:]))

    async def _search_between(
        self, events: Sequence[Stored], searched: dict[str, int], done: AppendResult
    ) -> None:
        """After a contended append, read what other writers have stored between each stream's `searched`
        version and the append. Raises `StreamMismatch` if they have stored one of these events too."""
        places = {(each.stream, each.event.id): each.place for each in events}
        for stream, first_version, _ in done.streams:
            async for event in self._destination.events(stream, searched[stream] + 1, first_version - 1):
                if place := places.get((stream, event.id)):
                    message = _STORED_TWICE.format(stream=stream, version=event.version)
                    raise at_line(place, StreamMismatch(message))
                self._note_passed(event)
        await self.deleted.refresh(done.partition, list(searched))

    def _is_earlier_version(self, first: Stored, done: AppendResult) -> bool:
        """Whether the cluster took these events of an export for a retry of the stream's earlier ones."""
        keeps_versions = self._keeps_versions(first.stream)
        return done.duplicate and keeps_versions and done.streams[0].first_version < first.version

    async def _filter_after_refresh(self, events: Sequence[Stored]) -> Sequence[Stored]:
        """After a conflict, read the new deletion records, and apply `DeletedEvents.without_stored`
        again."""
        partition = partition_of(events[0].stream, self._partitions)
        # With `--id`, rows can be stored in any order, so from the first conflict on every stream is read.
        self.deleted.reads_all_streams = self.deleted.by_field
        await self.deleted.refresh(partition, [incoming.stream for incoming in events])
        return await self.deleted.without_stored(events)

    def _count(self, events: Sequence[Stored], done: AppendResult, parts: int) -> None:
        """Account for a successful append of this many parts."""
        self.not_kept += len(events) - parts if self._destination.keeps_ids else 0
        ends = self.deleted.ends
        for stream, _, last_version in done.streams:
            self._remember(stream, last_version)
            if stream in ends:
                ends[stream] = max(ends[stream], last_version)
        if done.duplicate:
            self._known += len(events)
            return
        versions = {stream: first_version - 1 for stream, first_version, _ in done.streams}
        for incoming in events:
            version = versions[incoming.stream] = versions[incoming.stream] + 1
            if not incoming.copy_id:
                self.new += 1
                self.renumbered += incoming.version not in (0, version)  # 0: the line has no version
                if incoming.stream in self.shared:
                    self.joined += 1
                    self.joined_without_id += not self.deleted.by_field and is_derived(incoming.event.id)
                continue
            self.undeleted_with_labels += bool(incoming.labels)
            runs = self.undeleted.setdefault(incoming.stream, [])
            original, first, count = runs[-1] if runs else (0, 0, 0)
            next_original = original + count if original else 0
            if incoming.version == next_original and version == first + count:  # it continues the run
                runs[-1] = Undeleted(original, first, count + 1)
            else:
                runs.append(Undeleted(incoming.version, version, 1))

    async def _append_first_half(self, events: Sequence[Stored], error: Rejected) -> Sequence[Stored]:
        """Halve a rejected append, until it fits or one event is the cause. Returns what is left."""
        if len(events) == 1:
            is_conflict = isinstance(error, EventIdConflict) and not self._whole
            if is_conflict and (copy := await self.deleted.with_free_id(events[0])) is not None:
                return copy
            raise at_line(events[0].place, error)
        cuts = [at for at in range(1, len(events)) if events[at].place not in self.unindexed]
        half = cuts[len(cuts) // 2] if cuts else len(events) // 2
        await self._append(events[:half])
        return events[half:]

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
        versions = {} if versions is None else versions
        for part_events in _split_into_parts(events, index, self.unindexed):
            stream, labels = part_events[0].stream, part_events[0].labels
            before = versions[stream] if stream in versions else self._version_before(part_events[0])
            is_deleted = stream not in versions and before == self.deleted.state_of(stream).deleted_at
            new = [
                new_tuple(NewEvent, (incoming.copy_id, *incoming.event[1:]))  # replaces only the id
                if incoming.copy_id
                else incoming.event
                for incoming in part_events
            ]
            expected: Expectation = 0 if is_deleted else before
            if is_contended and not self._keeps_versions(stream):
                expected = "exists" if expected else "any"
            part = (stream, new, expected)
            parts.append(StreamAppend(*part, labels=labels) if labels else part)
            versions[stream] = before + len(part_events)
        return parts

    # -- where a stream's events belong

    def _keeps_versions(self, stream: str) -> bool:
        # `deleted.ends` has the streams whose events go to their end, for example after undeleted copies.
        return self._whole and not self._behind and stream not in self.deleted.ends

    def _version_before(self, first: Stored) -> int:
        """The version that the stream should have before its next event is appended."""
        version = self.deleted.ends.get(first.stream, self._last_versions.get(first.stream))
        if version is not None:
            return version
        return first.version - 1 if self._whole else 0

    def _remember(self, stream: str, version: int) -> None:
        if self._whole and not self._behind:
            return  # each event carries its version
        self._last_versions[stream] = version
        self._last_versions.move_to_end(stream)
        if len(self._last_versions) > PLACES_MAX:
            self._last_versions.popitem(last=False)

    async def _missing_events(self, events: Sequence[Stored]) -> list[Stored]:
        """The events that their streams do not have yet. Raises `StreamMismatch`."""
        # `DeletedEvents.without_stored` has already checked the streams in `ends`.
        unchecked = [candidate for candidate in events if candidate.stream not in self.deleted.ends]
        in_order = await self._stored_in_order(unchecked) if unchecked else 0
        stored_counts = Counter(candidate.stream for candidate in unchecked[:in_order])
        streams: dict[str, list[Stored]] = {}
        for incoming in unchecked[in_order:]:
            streams.setdefault(incoming.stream, []).append(incoming)
        for stream, own in streams.items():
            count, place = await self._find_existing(own)
            stored_counts[stream] += count
            self._remember(stream, place)
        left = []
        for incoming in events:
            if stored_counts[incoming.stream]:
                stored_counts[incoming.stream] -= 1
                self._known += 1
            elif await self._has_fired(incoming):
                self._known += 1
            elif self._was_passed(incoming):
                mismatch = StreamMismatch(
                    f"stream {incoming.stream!r} has this event before one that precedes it in the file;"
                    f" {_ONLY_MISSING}"
                )
                raise at_line(incoming.place, mismatch)
            else:
                left.append(incoming)
        return left

    async def _has_fired(self, incoming: Stored) -> bool:
        """Whether a timer explains why the stream has this event earlier than the input does. A timer that
        fires in both clusters need not follow the same events in each."""
        stream, event_id = incoming.stream, incoming.event.id
        return self._was_passed(incoming) and await self._destination.may_have_fired(stream, event_id)

    async def _stored_in_order(self, events: Sequence[Stored]) -> int:
        """How many of the first events the partition has in this order, as an earlier run leaves them.
        Reading the partition is far faster than reading many streams that share its log entries."""
        first = events[0]
        existing, _ = await self._destination.read(first.stream, max(self._version_before(first), 0) + 1, 1)
        if not existing or existing[0].id != first.event.id:
            return 0
        partition, position, found, found_before = existing[0].partition, existing[0].position, 0, -1
        with suppress(AccessDenied):  # the user may read only some streams
            while found_before < found < len(events):  # until a page has no match, or all are found
                page = await self._destination.retrying(
                    self._client.read_partition,
                    partition,
                    from_position=position,
                    limit=len(events),
                    timeout_s=CALL_S,
                )
                position, found_before = page.next_from, found
                for event in page.events:
                    if found < len(events) and self._is_stored_as(events[found], event):
                        self._note_edits(events[found], event)
                        self._remember(event.stream, event.version)
                        found += 1
                    elif found < len(events):
                        self._note_passed(event)
        return found

    def _note_edits(self, incoming: Stored, event: Event) -> None:
        """Note for the report if a stored event differs from its line. Erased events are not compared."""
        new = incoming.event
        if event.erased or (not new.data and new.encoding != BINARY):  # empty JSON: an erased line
            return
        if (new.type, new.data, new.metadata, incoming.labels) == (
            event.type,
            event.data,
            event.metadata,
            event.labels,
        ):
            return
        if content_digest(new, incoming.labels) != content_digest(event, event.labels):
            self.edited.add(incoming.place)
        elif version_in(new.metadata) != version_in(event.metadata):
            self.other_schema.add(incoming.place)

    def _note_passed(self, event: Event) -> None:
        if (self._behind or not self._whole) and len(self._passed) < PASSED_MAX:
            self._passed.add(hash((event.stream, event.id)))

    def _was_passed(self, incoming: Stored) -> bool:
        return bool(self._passed) and hash((incoming.stream, incoming.event.id)) in self._passed

    def _is_stored_as(self, incoming: Stored, event: Event) -> bool:
        is_in_place = not self._whole or self._behind or incoming.version == event.version
        return is_in_place and (incoming.stream, incoming.event.id) == (event.stream, event.id)

    async def _find_existing(self, events: Sequence[Stored]) -> _Existing:
        """Find which of these events their stream already has. Raises `StreamMismatch`."""
        if self._whole and events[0].stream not in self._last_versions:
            existing = await self._find_at_original_versions(events)
            if existing is not None:
                return existing
            if not self._behind:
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
        head = head or self.deleted.state_of(events[0].stream).deleted_at
        if head < first:
            return _Existing(0, head) if head == first - 1 else None
        if not existing or any(
            incoming.event.id != event.id for incoming, event in zip(events, existing, strict=False)
        ):
            return None
        for incoming, event in zip(events, existing, strict=False):
            self._note_edits(incoming, event)
        return _Existing(len(existing), existing[-1].version)

    async def _find_at_any_version(self, events: Sequence[Stored]) -> _Existing:
        """Search for the events at any version after the last one seen. If all are found, the next search
        continues after them. Otherwise the first missing event belongs at the stream's end. Raises
        `StreamMismatch` if the stream lacks an event but has a later one."""
        stream = events[0].stream
        last_read, limit = self._last_versions.get(stream, 0), len(events)
        fired = {number for number, incoming in enumerate(events) if await self._has_fired(incoming)}
        wanted = (number for number in range(len(events)) if number not in fired)
        if (next_wanted := next(wanted, len(events))) == len(events):
            return _Existing(next_wanted, last_read)
        numbers = {incoming.event.id: number for number, incoming in enumerate(events)}
        while True:
            page, head = await self._destination.read(stream, last_read + 1, limit)
            limit = min(2 * limit, APPEND_EVENTS_MAX)
            for event in page:
                last_read = event.version
                if event.id == events[next_wanted].event.id or is_copy(event, events[next_wanted]):
                    self._note_edits(events[next_wanted], event)
                    if (next_wanted := next(wanted, len(events))) == len(events):
                        return _Existing(next_wanted, last_read)
                elif numbers.get(event.id, 0) <= next_wanted:  # it is none of the later input events
                    self._note_passed(event)
                elif await self._destination.may_have_fired(stream, event.id):
                    self._note_passed(event)
                    fired.add(numbers[event.id])
                else:
                    mismatch = StreamMismatch(
                        f"stream {stream!r} has the event of {events[numbers[event.id]].place}, but not"
                        f" this earlier one; {_ONLY_MISSING}"
                    )
                    raise at_line(events[next_wanted].place, mismatch)
            if not page or last_read >= head:
                return _Existing(next_wanted, head)


def _split_into_parts(
    events: Sequence[Stored], index: Index, unindexed: Container[Place]
) -> list[list[Stored]]:
    """Split an append's events into parts, so that each id that must be indexed begins one."""
    runs: list[list[Stored]] = []
    for _, same in groupby(events, attrgetter("stream", "labels")):
        own = list(same)
        if index == "first":
            runs.append(own)
            continue
        for prefix, alike in groupby(own, lambda each: each.event.id[:_SHARED_BYTES]):
            some = list(alike)
            # `prefix[6] >> 4` is the version of a UUID.
            is_generated = some[0].version and len(some) >= _GENERATED_MIN and prefix[6] >> 4 == 7
            for run in [some] if is_generated and index == "auto" else [[each] for each in some]:
                if run[0].place in unindexed and run[0] is not own[0]:
                    runs[-1] += run
                else:
                    runs.append(run)
    return runs


def appends_of(
    events: Sequence[Stored], *, whole: bool, unindexed: Collection[Place] = ()
) -> Iterator[list[Stored]]:
    """Split a partition's events into appends, in order. An event whose version does not follow its
    stream's previous one, or that has another time, starts a new append."""
    some: list[Stored] = []
    versions: dict[str, int] = {}
    size = 0
    cuts = _forced_splits(events, unindexed) if unindexed else set()
    for at, incoming in enumerate(events):
        weight = weight_of(incoming)
        before = versions.get(incoming.stream)
        is_full = len(some) >= APPEND_EVENTS_MAX or size + weight > APPEND_BYTES_MAX
        if some and (
            at in cuts
            or (is_full and not (incoming.place in unindexed and incoming.stream == some[-1].stream))
            or incoming.timestamp_us != some[0].timestamp_us
            or (before is not None and not _follows(before, incoming.version, whole=whole))
        ):
            yield some
            some, versions, size = [], {}, 0
        some.append(incoming)
        versions[incoming.stream] = incoming.version
        size += weight
    if some:
        yield some


def weight_of(incoming: Stored) -> int:
    """What an event counts towards `APPEND_BYTES_MAX`."""
    size = len(incoming.event.data) + len(incoming.event.metadata)
    return size + label_bytes([incoming.labels]) if incoming.labels else size


def _forced_splits(events: Sequence[Stored], unindexed: Container[Place]) -> set[int]:
    """Where appends must start, so that none has an id twice. An `unindexed` event stays with the events
    before it, unless one of these has its id."""
    cuts: set[int] = set()
    last_with: dict[bytes, int] = {}
    cut = start = 0  # the last cut, and the last index at which an append may start
    for at, incoming in enumerate(events):
        if incoming.place not in unindexed:
            start = at
        if (earlier := last_with.get(incoming.event.id, -1)) >= cut:
            cut = start = max(start, earlier + 1)
            cuts.add(cut)
        last_with[incoming.event.id] = at
    return cuts


def _follows(before: int, version: int, *, whole: bool) -> bool:
    return version == before + 1 if whole else version > before or version == 0
