"""Appends imported events to their streams in order, exactly once, and at their original versions.

Each partition's appends are sequential; partitions run concurrently. History needs an append for each time,
so it is sent in *chains* (rule 135): each append expects a version that only the one before it can create.
No other writer can create it, because that write would give the partition a later time than the history
has.

An append has an expected version, so nothing is stored twice, however an earlier run batched the events.
On a version conflict the stream is read, and events that already exist are skipped. If the stream has other
events:

- in an export of whole streams, versions are known, so this raises `StreamMismatch` unless `behind` is set;
- otherwise (`whole` is false: filtered by type or time), events are appended after the existing ones.

In a stream that others write continuously, no expected version is ever met. After `_CONFLICTS_MAX`, an
append that need not keep its versions therefore relies on its indexed ids alone (rule 136). Undeleted
copies cannot, because two imports can give them different ids. Their append is halved, and waits for a
pause.

The cluster indexes only the first id of each part of an append. An exported event whose id a handler may
have derived therefore begins a part, so that the handler's append is still recognized as a retry. That is
any id except those that allsource has generated, because a hash or a field of the handled event can look
like a random id. So does each row without a version, because only its id shows that it was deleted.
An event whose id another one has too may stay in the part before it (`reused_ids`).

`deleted` sorts out the events that the cluster has deleted, and `deletions` applies those of the input.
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
PLACES_MAX = 100_000
"""How many streams' versions are cached. An evicted stream is read again."""
PASSED_MAX = 1_000_000
"""How many stored events are remembered that the search for other events has passed."""
_CONFLICTS_MAX = 3
"""The first conflict only shows that the stream has events."""
_SILENT_CONFLICTS = 20
_BUSY = "allsource: --undelete waits because stream {!r} keeps changing; pause its writers"
_SHARED_BYTES = 7
"""The ids that allsource generates together are UUIDs of version 7 that share this many bytes."""
_GENERATED_MIN = 8
"""So many such ids in a row are not a coincidence, even if each is a hash with the same time before it."""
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
    """Consecutive events that came back: their first version in the input (or 0), and their first now."""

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
    """A stream already has the first `there` of some events; the next belongs after version `place`."""

    there: int
    place: int


class Storing:
    """Appends imported events, and applies imported deletions."""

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
        """How many new events went to those, and how many of these have a derived id."""
        self.was_empty = False
        """Whether the cluster has never had another event than these."""
        self.on_progress: Callable[[], None] = lambda: None
        self.removed_from: set[str] = set()
        """The streams that the input's deletions have changed."""
        self.unindexed: set[Place] = set()
        """The events that must not begin a part, because others have their ids."""
        self.renumbers = behind or undelete or not whole
        """Whether events may be stored at other versions than in the input."""
        self._destination = destination = Destination(client, partitions)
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
        self._places: OrderedDict[str, int] = OrderedDict()
        """The version that each stream's next event follows, where the event's own version does not
        tell."""
        self._passed: set[int] = set()
        """Hashes of stored events that a search has passed, and that later searches may start after."""
        self._reserved: dict[str, str] = {}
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
        """The input has ids that are not derived. They are kept by default, unless versions identify its
        events. A derived id is a hash of data, which must not outlast a deletion."""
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
                # The export read it after its last event, and the next run's events may be older.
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
        """Where a format-1 stream with a reserved name goes. No client can create such a stream,
        so `_` replaces the `$` unless the cluster already has it."""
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
        self._places.pop(stream, None)
        await self.deleted.refresh(partition, [stream])

    async def _store_events(self, events: Sequence[Stored]) -> None:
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
                left = await self._not_there(left)
            if (done := await self._append(left)) and not done.duplicate and left[0].timestamp_us:
                heads |= {stream: last_version for stream, _, last_version in done.streams}
            else:
                heads = {}
            self.on_progress()

    def _chain(self, appends: Iterable[list[Stored]], heads: dict[str, int]) -> list[_Link]:
        """The first of these appends, as far as each can succeed only if the one before it has."""
        links: list[_Link] = []
        versions, size = dict(heads), 0
        until_us = time.time_ns() // 1000 - CLOCK_TOLERANCE_US
        for events in appends:
            firsts = {each.stream: each for each in reversed(events)}
            size += sum(map(weight_of, events))
            if size > APPEND_BYTES_MAX or not 0 < events[0].timestamp_us < until_us:
                break
            if not all(map(self._is_plainly_new, events)) or any(
                self._keeps_versions(stream)
                and first.version != versions.get(stream, first.version - 1) + 1
                for stream, first in firsts.items()
            ):
                break
            knows_all = self.was_empty and len(self._places) < PLACES_MAX
            is_confirmed = knows_all or versions.keys() >= firsts.keys()
            parts = self._parts(events, self._index_for(events), places=versions)
            count = len(parts)
            if links and (previous := links[-1].events[0].stream) not in firsts:
                parts.append((previous, [], versions[previous]))
            ends = {stream: versions[stream] for stream in firsts}
            links.append(_Link(events, self._request(parts, events), count, ends))
            if not is_confirmed:  # that stream may have the version without this append
                break
        return links

    def _is_plainly_new(self, incoming: Stored) -> bool:
        return self.deleted.is_absent(incoming) and not (
            is_reserved(incoming.stream) or self._was_passed(incoming)
        )

    async def _append_chain(self, links: Sequence[_Link], heads: dict[str, int]) -> int:
        """Returns how many of the first appends are stored."""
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
        """The outcomes. Those that do not follow the first one soon are cancelled: after a failover, the
        client repeats each call at a random time, and only one of them is in its turn."""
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
        if len({incoming.event.id for incoming in events}) < len(events):
            return "first"
        return "all" if self._destination.keeps_ids else self._index

    async def _append(self, events: Sequence[Stored]) -> AppendResult | None:
        """Append the missing events, in one request if the size limit allows. Returns the result of the
        last request, unless that has failed."""
        keeps_ids, index = self._destination.keeps_ids, self._index_for(events)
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
                events = await self._not_there(await self._sorted_again(events))
                was_deleted = error.details.get("expected") == "exists"  # and may be open again
                if was_deleted or self._parts(events, index, is_contended) != parts:
                    conflicts = 0 if was_deleted else conflicts + 1
                    events = await self._halve_copies(events, conflicts)
                    continue
                if may_merge and self._parts(events, "first", is_contended) != parts:
                    index = "first"  # the source can have an id twice
                else:  # it would fail again, as if an id is in another stream
                    cause = error if isinstance(error, EventIdConflict) else StreamMismatch(error.message)
                    if isinstance(cause, EventIdConflict):
                        advice = _REUSED_ID if events[0].version else _NEW_ID
                        cause = EventIdConflict(f"{cause.message}. {advice}", **cause.details)
                    events = await self._append_first_half(events, cause)
            else:
                if done.duplicate and any(
                    appended.stream in self.deleted.ends for appended in done.streams
                ):
                    left = await self._sorted_again(events)
                    if list(left) != list(events):
                        events = left
                        continue
                if self._is_earlier_version(events[0], done):
                    raise at_line(events[0].place, StreamMismatch(_EARLIER_VERSION))
                searched = (
                    {each.stream: self._before(each) for each in events[::-1]} if is_contended else {}
                )
                self._count(events, done, len(parts))
                if is_contended:
                    await self._search_between(events, searched, done)
                return done
        return None

    async def _halve_copies(self, events: Sequence[Stored], conflicts: int) -> Sequence[Stored]:
        """Append about half of a contended append with copies, and return the missing events. A stream's
        exported events stay together, because a later export identifies them by their timestamp."""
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
        return await self._not_there(await self._sorted_again(events[half:]))

    async def _search_between(
        self, events: Sequence[Stored], searched: dict[str, int], done: AppendResult
    ) -> None:
        """Read what others have stored between each stream's `searched` version and this append. That can
        include events of the input. Raises `StreamMismatch`."""
        places = {(each.stream, each.event.id): each.place for each in events}
        for stream, first_version, _ in done.streams:
            async for event in self._destination.events(stream, searched[stream] + 1, first_version - 1):
                if place := places.get((stream, event.id)):
                    message = _STORED_TWICE.format(stream=stream, version=event.version)
                    raise at_line(place, StreamMismatch(message))
                self._pass(event)
        await self.deleted.refresh(done.partition, list(searched))

    def _is_earlier_version(self, first: Stored, done: AppendResult) -> bool:
        """Whether the cluster took these events of an export for a retry of the stream's earlier ones."""
        keeps_versions = self._keeps_versions(first.stream)
        return done.duplicate and keeps_versions and done.streams[0].first_version < first.version

    async def _sorted_again(self, events: Sequence[Stored]) -> Sequence[Stored]:
        partition = partition_of(events[0].stream, self._partitions)
        self.deleted.sorts_all = self.deleted.by_field  # until a conflict, no stream needs to be read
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
                self.renumbered += incoming.version not in (0, version)
                if incoming.stream in self.shared:
                    self.joined += 1
                    self.joined_without_id += not self.deleted.by_field and is_derived(incoming.event.id)
                continue
            self.undeleted_with_labels += bool(incoming.labels)
            runs = self.undeleted.setdefault(incoming.stream, [])
            original, first, count = runs[-1] if runs else (0, 0, 0)
            if (original and original + count, first + count) == (incoming.version, version):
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
        places: dict[str, int] | None = None,
    ) -> list[_Part]:
        """Build a multi-stream append that keeps the event order, so a stream may appear several times.
        `places` has the versions that streams will have before it, and gets those after it."""
        parts: list[_Part] = []
        places = {} if places is None else places
        for own in _runs(events, index, self.unindexed):
            stream, labels = own[0].stream, own[0].labels
            before = places[stream] if stream in places else self._before(own[0])
            is_deleted = stream not in places and before == self.deleted.state_of(stream).deleted_at
            new = [
                new_tuple(NewEvent, (incoming.copy_id, *incoming.event[1:]))
                if incoming.copy_id
                else incoming.event
                for incoming in own
            ]
            expected: Expectation = 0 if is_deleted else before
            if is_contended and not self._keeps_versions(stream):
                expected = "exists" if expected else "any"
            part = (stream, new, expected)
            parts.append(StreamAppend(*part, labels=labels) if labels else part)
            places[stream] = before + len(own)
        return parts

    # -- where a stream's events belong

    def _keeps_versions(self, stream: str) -> bool:
        return self._whole and not self._behind and stream not in self.deleted.ends

    def _before(self, first: Stored) -> int:
        """The version that the stream should have before its next event is appended."""
        place = self.deleted.ends.get(first.stream, self._places.get(first.stream))
        if place is not None:
            return place
        return first.version - 1 if self._whole else 0

    def _remember(self, stream: str, version: int) -> None:
        if self._whole and not self._behind:
            return  # each event carries its version
        self._places[stream] = version
        self._places.move_to_end(stream)
        if len(self._places) > PLACES_MAX:
            self._places.popitem(last=False)

    async def _not_there(self, events: Sequence[Stored]) -> list[Stored]:
        """The events that their streams do not have yet. Raises `StreamMismatch`."""
        unsorted = [candidate for candidate in events if candidate.stream not in self.deleted.ends]
        in_order = await self._stored_in_order(unsorted) if unsorted else 0
        there = Counter(candidate.stream for candidate in unsorted[:in_order])
        streams: dict[str, list[Stored]] = {}
        for incoming in unsorted[in_order:]:
            streams.setdefault(incoming.stream, []).append(incoming)
        for stream, own in streams.items():
            count, place = await self._find_existing(own)
            there[stream] += count
            self._remember(stream, place)
        left = []
        for incoming in events:
            if there[incoming.stream]:
                there[incoming.stream] -= 1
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
        """Whether the stream has this event earlier than the input, and a timer can have stored it. A timer
        that fires in both clusters need not follow the same events in each."""
        stream, event_id = incoming.stream, incoming.event.id
        return self._was_passed(incoming) and await self._destination.may_have_fired(stream, event_id)

    async def _stored_in_order(self, events: Sequence[Stored]) -> int:
        """How many of the first events the partition has in this order, as an earlier run leaves them.
        Reading the partition is far faster than reading many streams that share its log entries."""
        first = events[0]
        existing, _ = await self._destination.read(first.stream, max(self._before(first), 0) + 1, 1)
        if not existing or existing[0].id != first.event.id:
            return 0
        partition, position, there, before = existing[0].partition, existing[0].position, 0, -1
        with suppress(AccessDenied):  # the user may read only some streams
            while before < there < len(events):
                page = await self._destination.retrying(
                    self._client.read_partition,
                    partition,
                    from_position=position,
                    limit=len(events),
                    timeout_s=CALL_S,
                )
                position, before = page.next_from, there
                for event in page.events:
                    if there < len(events) and self._is_stored_as(events[there], event):
                        self._compare(events[there], event)
                        self._remember(event.stream, event.version)
                        there += 1
                    elif there < len(events):
                        self._pass(event)
        return there

    def _compare(self, incoming: Stored, event: Event) -> None:
        new = incoming.event
        if event.erased or (not new.data and new.encoding != BINARY):  # that is erased too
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

    def _pass(self, event: Event) -> None:
        if (self._behind or not self._whole) and len(self._passed) < PASSED_MAX:
            self._passed.add(hash((event.stream, event.id)))

    def _was_passed(self, incoming: Stored) -> bool:
        return bool(self._passed) and hash((incoming.stream, incoming.event.id)) in self._passed

    def _is_stored_as(self, incoming: Stored, event: Event) -> bool:
        is_in_place = not self._whole or self._behind or incoming.version == event.version
        return is_in_place and (incoming.stream, incoming.event.id) == (event.stream, event.id)

    async def _find_existing(self, events: Sequence[Stored]) -> _Existing:
        """Find which of these events their stream already has. Raises `StreamMismatch`."""
        if self._whole and events[0].stream not in self._places:
            existing = await self._at_their_versions(events)
            if existing is not None:
                return existing
            if not self._behind:
                mismatch = StreamMismatch(
                    f"stream {events[0].stream!r} has other events in the store than in the file, at"
                    f" version {events[0].version} or before; pass --behind to append the file's events"
                    " after them, or --partial if you removed lines from the export"
                )
                raise at_line(events[0].place, mismatch)
        return await self._anywhere(events)

    async def _at_their_versions(self, events: Sequence[Stored]) -> _Existing | None:
        """Like `_find_existing`, if the stream has these events at their original versions or ends just
        before them; otherwise None."""
        first = events[0].version
        existing, head = await self._destination.read(events[0].stream, first, len(events))
        head = head or self.deleted.state_of(events[0].stream).deleted_at
        if head < first:
            return _Existing(0, head) if head == first - 1 else None
        if not existing or any(
            incoming.event.id != event.id for incoming, event in zip(events, existing, strict=False)
        ):
            return None
        for incoming, event in zip(events, existing, strict=False):
            self._compare(incoming, event)
        return _Existing(len(existing), existing[-1].version)

    async def _anywhere(self, events: Sequence[Stored]) -> _Existing:
        """Search for the events at any version after the last one seen. If all are found, later events of
        the same file may follow them. If one is missing, none follow, and it belongs at the stream's
        end."""
        stream = events[0].stream
        seen, limit = self._places.get(stream, 0), len(events)
        fired = {number for number, incoming in enumerate(events) if await self._has_fired(incoming)}
        wanted = (number for number in range(len(events)) if number not in fired)
        if (there := next(wanted, len(events))) == len(events):
            return _Existing(there, seen)
        numbers = {incoming.event.id: number for number, incoming in enumerate(events)}
        while True:
            page, head = await self._destination.read(stream, seen + 1, limit)
            limit = min(2 * limit, APPEND_EVENTS_MAX)
            for event in page:
                seen = event.version
                if event.id == events[there].event.id or is_copy(event, events[there]):
                    self._compare(events[there], event)
                    if (there := next(wanted, len(events))) == len(events):
                        return _Existing(there, seen)
                elif numbers.get(event.id, 0) <= there:
                    self._pass(event)
                elif await self._destination.may_have_fired(stream, event.id):
                    self._pass(event)
                    fired.add(numbers[event.id])
                else:
                    mismatch = StreamMismatch(
                        f"stream {stream!r} has the event of {events[numbers[event.id]].place}, but not"
                        f" this earlier one; {_ONLY_MISSING}"
                    )
                    raise at_line(events[there].place, mismatch)
            if not page or seen >= head:
                return _Existing(there, head)


def _runs(events: Sequence[Stored], index: Index, unindexed: Container[Place]) -> list[list[Stored]]:
    """The events of each part."""
    runs: list[list[Stored]] = []
    for _, same in groupby(events, attrgetter("stream", "labels")):
        own = list(same)
        if index == "first":
            runs.append(own)
            continue
        for prefix, alike in groupby(own, lambda each: each.event.id[:_SHARED_BYTES]):
            some = list(alike)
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
    cuts = _cuts(events, unindexed) if unindexed else set()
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


def _cuts(events: Sequence[Stored], unindexed: Container[Place]) -> set[int]:
    """Where appends must start, so that none has an id twice. An `unindexed` event stays with the events
    before it, unless one of these has its id."""
    cuts: set[int] = set()
    last_with: dict[bytes, int] = {}
    cut = start = 0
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
