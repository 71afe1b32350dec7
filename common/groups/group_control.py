"""`GroupControl`: inspects and changes a consumer group while its members run.

The client library and the HTTP API both use it, each with its own access to the cluster.

A change of a partition's mark uses a higher generation. That fences the member that holds the partition,
which claims it again and continues from the new position. A group with a table has its position there, so a
skip is also stored in a mark of its own, which the next claim applies to the table.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Literal, NamedTuple, Protocol

import msgspec

from allsource.common.groups.erasure_progress import gets_erasures
from allsource.common.groups.parked_index import ParkedIndex
from allsource.common.groups.pause_wait import Assignment
from allsource.common.groups.stream_standing import (
    GroupFacts,
    NoticesAbout,
    StreamStanding,
    standing_of,
)
from allsource.storage.groups.group_records import (
    DeadLetters,
    DiscardedEvent,
    GroupFailure,
    GroupReader,
    GroupRetry,
    ParkedEvent,
    current_failures,
    current_retry,
    defining,
    discard_link,
    read_definition,
    skipped_positions,
    subjects_of,
    with_overdue,
)
from allsource.storage.groups.partition_reads import PartitionReads, naming_own_partition
from allsource.storage.model.arguments import whole_number
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import (
    AccessDenied,
    InvalidRequest,
    MarkRefused,
    NotFound,
    WrongExpectedVersion,
)
from allsource.storage.model.events import Events, NewEvent, new_event_id
from allsource.storage.model.expected import Expectation
from allsource.storage.model.partition import check_stream_id, deletions_stream, partition_of
from allsource.storage.model.reads.subscriptions import EventSource
from allsource.storage.model.stream_names.group_filter import EVERYTHING, Definition, GroupFilter
from allsource.storage.model.stream_names.groups import (
    PAUSED,
    REPLAY_ASKED,
    REPLAYED,
    RESUMED,
    attempts_mark,
    check_group,
    deleted_mark,
    discarding,
    mark_of_group,
    parked_stream,
    parking_mark,
    retries_stream,
    skip_mark,
    skipped_marks,
    stream_of_group,
)

ABOVE_CLAIMS = 1000
"""A change raises the generation by this much. A member that read the mark earlier claims the next
generation; if the change used that one too, the member would restore its old position or miss the
change."""
UNPARK_MAX = 500
"""The most links that a reset writes in one append."""


class GroupStore(GroupReader, Protocol):
    """The reads and writes of a group's streams and marks, as `Client` has them."""

    async def move_marks(self, partition: int, marks: Iterable[Mark]) -> object: ...

    async def append(
        self,
        stream: str,
        events: Events,
        expected_version: Expectation = "any",
        *,
        marks: Iterable[Mark] = (),
    ) -> object: ...


class PartitionEnds(Protocol):
    """The part of a `Feed` that tells where the partitions end."""

    @property
    def partition_count(self) -> int: ...

    async def newest(self, source: EventSource) -> int: ...


Write = Callable[[], Awaitable[object]]


class CountedLag(Protocol):
    """The count of a backlog (`Lag`)."""

    @property
    def last_position(self) -> int: ...

    @property
    def events(self) -> int: ...

    @property
    def is_exact(self) -> bool: ...

    @property
    def oldest_us(self) -> int: ...


CountLag = Callable[[int, int, GroupFilter], Awaitable[CountedLag]]
"""Counts a partition's events after a position that pass a filter."""


class _PartitionFields(NamedTuple):
    partition: int
    member: str
    """The member that holds it; empty if none does."""
    position: int
    """Every event up to here is handled."""
    newest: int
    """The position of the partition's newest event."""


class GroupPartition(_PartitionFields):
    """A group's progress in one partition."""

    _counted: CountedLag | None = None
    parked: int = 0
    """The number of parked events."""
    oldest_unhandled_age_s: float | None = 0.0
    """The age of the oldest event that `lag` counts; 0 if there is none. None if it is unknown, because the
    user may not read the events, or a long list of groups has only estimated the lag."""

    @property
    def lag(self) -> int:
        """The number of stored events after `position` that pass the group's filter."""
        return max(0, self.newest - self.position) if self._counted is None else self._counted.events

    @property
    def lag_is_exact(self) -> bool:
        """False if `lag` is an estimate. A lag of 0 is always exact."""
        return not self.lag if self._counted is None else self._counted.is_exact


class UnavailablePartition(NamedTuple):
    """A partition that is missing from a group's state."""

    partition: int
    member: str
    """The member that holds it; empty if none does."""
    error: str
    """Why it could not be read."""


class _GroupFields(NamedTuple):
    name: str
    paused: bool
    partitions: tuple[GroupPartition, ...]


class GroupState(_GroupFields):
    """The current state of a consumer group. As a tuple, it has only its first three fields."""

    failures: tuple[GroupFailure, ...] = ()
    """The failures that the group has not got past, at most one for each partition, newest first."""
    retries: tuple[GroupRetry, ...] = ()
    """The retries in progress: the longest of each partition, the longest first. A retry appears about a
    second after its first failure."""
    filter: GroupFilter | None = None
    """The stored filter; None if no member has stored one."""
    ordered: bool = False
    """Whether one member handles all partitions in one order."""
    unavailable: tuple[UnavailablePartition, ...] = ()
    """The partitions that `state(allow_partial=True)` could not read. If there are any, `partitions`, `lag`
    and `parked` cover only the others, and failures and retries may be missing."""

    @property
    def last_error(self) -> str:
        """The error of the newest failure; empty if there is none."""
        return self.failures[0].error if self.failures else ""

    @property
    def status(self) -> Literal["paused", "stopped", "failing", "running"]:
        """`stopped`: no member holds a partition. `failing`: members are at work, but one has failed at an
        event that is still not handled."""
        if self.paused:
            return "paused"
        if not self.members:
            return "stopped"
        return "failing" if self.failures else "running"

    @property
    def members(self) -> tuple[str, ...]:
        """The members that hold partitions."""
        holders = {each.member for each in self.partitions} | {each.member for each in self.unavailable}
        return tuple(sorted(holders - {""}))

    @property
    def lag(self) -> int:
        """The total lag of all partitions."""
        return sum(partition.lag for partition in self.partitions)

    @property
    def lag_is_exact(self) -> bool:
        """False if the lag of any partition is an estimate, or a partition is unavailable."""
        return not self.unavailable and all(partition.lag_is_exact for partition in self.partitions)

    @property
    def parked(self) -> int:
        """The number of parked events in all partitions."""
        return sum(partition.parked for partition in self.partitions)

    @property
    def oldest_unhandled_age_s(self) -> float | None:
        """The age of the oldest event that `lag` counts; 0 if there is none. None if it is unknown in any
        partition."""
        ages = [partition.oldest_unhandled_age_s for partition in self.partitions]
        return None if self.unavailable or None in ages else max(filter(None, ages), default=0.0)


class GroupControl:
    """One consumer group. `beat` asks the coordinator of the named group for its assignment. `retry` runs
    each write, which is idempotent. Controls that share an `index` count parked events faster."""

    def __init__(
        self,
        name: str,
        store: GroupStore,
        ends: PartitionEnds,
        beat: Callable[[str], Awaitable[Assignment]],
        count_lag: CountLag,
        retry: Callable[[Write], Awaitable[object]] = lambda write: write(),
        *,
        index: ParkedIndex | None = None,
    ) -> None:
        check_group(name)
        self.name = name
        self._store, self._ends, self._beat, self._retry = store, ends, beat, retry
        self._count_lag, self._index = count_lag, index or ParkedIndex()

    @property
    def _partitions(self) -> range:
        return range(self._ends.partition_count)

    async def state(self, *, allow_partial: bool = False) -> GroupState:
        """Return the member and the progress of each partition, and the group's failures and retries.

        Raises `Unavailable` if a partition cannot be read. With `allow_partial`, the state lists such
        partitions in `unavailable` instead, and only the partition that stores the group itself is needed.
        """
        return await self._state(self._count_lag, PartitionReads(allow_partial=allow_partial))

    async def _state(self, count_lag: CountLag, reads: PartitionReads) -> GroupState:
        count = len(self._partitions)
        with naming_own_partition(self.name, count):
            share, stored = await self._beat(self.name), await read_definition(self._store, self.name)
        holders = dict(share.holders)
        retries: list[GroupRetry] = []

        async def state_of(partition: int) -> GroupPartition:
            mark = await self._store.read_mark(partition, mark_of_group(self.name))
            member = holders.get(partition, "")
            progress = await self._progress(
                count_lag, partition, member, mark.position, stored.filter or EVERYTHING
            )
            progress.parked = await self._index.count(self._store, self._links(partition))
            records = retries_stream(self.name, partition, count)
            if member and (retry := await current_retry(self._store, records, mark.generation)):
                retries.append(retry)
            return progress

        states, failures = await asyncio.gather(
            asyncio.gather(*[reads.read(each, partial(state_of, each)) for each in self._partitions]),
            current_failures(self._store, self.name, count, reads),
        )
        known = tuple(each for each in states if each and each.partition not in reads.errors)
        state = GroupState(self.name, share.paused, known)
        state.failures = with_overdue(failures, retries)
        state.filter, state.ordered = stored.filter, stored.ordered
        state.retries = tuple(sorted(retries, key=lambda retry: retry.since))
        state.unavailable = tuple(
            UnavailablePartition(partition, holders.get(partition, ""), error.message)
            for partition, error in sorted(reads.errors.items())
        )
        return state

    async def _progress(
        self, count_lag: CountLag, partition: int, member: str, position: int, wanted: GroupFilter
    ) -> GroupPartition:
        try:
            counted = await count_lag(partition, position, wanted)
            newest = counted.last_position
        except AccessDenied:  # a user who may not read the events
            counted, newest = None, await self._ends.newest(EventSource("partition", partition))
        progress = GroupPartition(partition, member, position, newest)
        progress._counted = counted
        if counted is not None and counted.oldest_us:
            progress.oldest_unhandled_age_s = round(max(0.0, time.time() - counted.oldest_us / 1e6), 3)
        elif progress.lag:
            progress.oldest_unhandled_age_s = None
        return progress

    async def standing(self, stream: str) -> StreamStanding:
        """Return where the group stands with a stream. It reads the stream, so it needs the role `read`
        there, and raises `NotFound` if there is no such stream. A notice counts for the stream that it is
        about, so a deleted stream has a standing until the group has handled the notice."""
        return await self._standing(NoticesAbout(self._store, stream))

    async def _standing(self, notices: NoticesAbout) -> StreamStanding:
        stream = notices.stream
        check_stream_id(stream)
        count, store, name = len(self._partitions), self._store, self.name
        share, stored = await self._beat(name), await read_definition(store, name)
        home, holders = partition_of(stream, count), dict(share.holders)
        shared = self._partitions if stored.ordered else [home]
        marks = await asyncio.gather(*[store.read_mark(each, mark_of_group(name)) for each in shared])
        retries = await asyncio.gather(
            *[
                current_retry(store, retries_stream(name, each, count), mark.generation)
                for each, mark in zip(shared, marks, strict=True)
                if each in holders
            ]
        )
        wanted = stored.filter or EVERYTHING
        facts = GroupFacts(
            name,
            msgspec.structs.replace(wanted, notices=True)
            if await gets_erasures(store, name, home)
            else wanted,
            marks[shared.index(home)].position,
            share.paused,
            home in holders,
            await self._dead_letters(home),
            [retry for retry in retries if retry is not None],
            [each for each in await current_failures(store, name, count) if each.partition in shared],
            deletions_stream(home, count),
            await skipped_positions(store, name, home),
        )
        return await standing_of(store, stream, facts, notices)

    async def _begin_pause(self) -> None:
        """Store a pause. The members learn of it from their next heartbeats."""
        await self._record(PAUSED)

    async def resume(self) -> None:
        """Let the members continue."""
        await self._record(RESUMED)

    async def reset_filter(self) -> None:
        """Forget the stored filter, those that it was widened from, and whether the group is ordered. The
        widest filter among the members takes its place, even if that leaves a gap."""
        await self._define((await read_definition(self._store, self.name)).without_filter())

    async def _define(self, definition: Definition) -> None:
        while True:
            share = await self._beat(self.name)
            events = defining(definition, paused=share.paused)
            with suppress(WrongExpectedVersion):
                await self._retry(
                    partial(self._store.append, stream_of_group(self.name), events, share.version)
                )
                return

    def _event_id(self, purpose: str) -> bytes:
        """The id of an event that a change writes. A subclass can derive it from the change's identity."""
        return new_event_id()

    async def _record(self, kind: str, expected: Expectation = "any") -> None:
        event = NewEvent.json(kind, id=self._event_id(kind))
        await self._retry(lambda: self._store.append(stream_of_group(self.name), event, expected))

    def _checked(self, partition: int) -> int:
        return whole_number("partition", partition, 0, len(self._partitions) - 1)

    async def skip(self, partition: int, position: int) -> None:
        """Skip every event up to a position, such as one on which the handler fails. A group that is
        already past it does not move. Parked events stay, unless they are deleted. Raises `InvalidRequest`
        if the partition has no such position yet."""
        writer = await self._writer(self._checked(partition))
        newest = await self._ends.newest(EventSource("partition", partition))
        if whole_number("position", position) > newest:
            raise InvalidRequest(
                f"partition {partition} ends at position {newest}: later positions cannot be skipped"
            )
        await self._move(writer, partition, position, only_forward=True)
        await self._notify_members()

    async def _notify_members(self) -> None:
        """Make the members check their claims, as any event in the group's stream does."""
        share = await self._beat(self.name)
        with suppress(WrongExpectedVersion):  # a concurrent pause or resume has notified them too
            await self._record(PAUSED if share.paused else RESUMED, share.version)

    async def _writer(self, partition: int) -> GroupStore:
        """The store for a position that is read next. A subclass whose writes can outlast the cluster's
        nodes binds them to the partition's history."""
        return self._store

    async def _move(self, writer: GroupStore, partition: int, position: int, *, only_forward: bool) -> None:
        """Set a partition's mark, retrying if a member moves it concurrently."""
        name, generation = mark_of_group(self.name), 0
        while True:
            mark = await self._store.read_mark(partition, name)
            target, skipped = position, 0
            if only_forward:
                if mark.position >= position and not await self._has_parked(partition, position):
                    return
                pending = await self._store.read_mark(partition, skip_mark(self.name))
                target, skipped = max(position, mark.position), max(position, pending.position)
            generation = max(generation, mark.generation) + ABOVE_CLAIMS
            marks = [
                Mark(name, target, generation),
                Mark(attempts_mark(self.name), 0, generation),  # resets the count of crashes
                Mark(skip_mark(self.name), skipped, generation),
                *await self._skipped_range(partition, mark.position, target, generation),
            ]
            with suppress(MarkRefused):
                if only_forward:
                    await self._retry(partial(writer.move_marks, partition, marks))
                    return
                if await self._move_and_unpark(writer, partition, marks):
                    return

    async def _skipped_range(self, partition: int, old: int, new: int, generation: int) -> list[Mark]:
        """The marks that record what a move from one position to another has passed over."""
        names = skipped_marks(self.name)
        after, last = [await self._store.read_mark(partition, name) for name in names]
        deleted = await self._store.read_mark(partition, deleted_mark(self.name))
        is_valid = deleted.position < last.generation
        if new > old:
            ends = (after.position if is_valid and last.position == old else old), new
        elif is_valid and new < last.position:
            ends = min(after.position, new), new
        else:
            return []
        return [Mark(name, end, generation) for name, end in zip(names, ends, strict=True)]

    async def _move_and_unpark(self, writer: GroupStore, partition: int, marks: list[Mark]) -> bool:
        """Move the marks, of which the first is the position. The same append takes the events after it off
        the lists of parked and discarded events, because they are delivered again. Returns False if the
        move must be repeated for further events."""
        _, position, generation = marks[0]
        marks = [*marks, Mark(parking_mark(self.name), 0, generation)]
        letters = await self._dead_letters(partition)
        streams = {at: event.stream for at, event in (letters.parked | letters.discarded).items()}
        later = sorted(at for at in streams if at > position)
        links = [
            NewEvent.json(REPLAYED, {"position": at, "stream": streams[at], "reset": True})
            for at in later[-UNPARK_MAX:]
        ]
        if links:
            with suppress(WrongExpectedVersion):  # the plain move then stops the member that parks events
                append = partial(writer.append, self._links(partition), links, letters.version)
                await self._retry(partial(append, marks=marks))
                return len(links) == len(later)
        await self._retry(partial(writer.move_marks, partition, marks))
        return not links

    async def _has_parked(self, partition: int, until: int) -> bool:
        return any(event.position <= until for event in await self._parked_in(partition))

    async def parked(self) -> list[ParkedEvent]:
        """Return the parked events that were not replayed, ordered by partition."""
        by_partition = await asyncio.gather(*[self._parked_in(partition) for partition in self._partitions])
        return [event for events in by_partition for event in events]

    async def _parked_in(self, partition: int) -> list[ParkedEvent]:
        return sorted((await self._dead_letters(partition)).parked.values())

    async def _dead_letters(self, partition: int) -> DeadLetters:
        return await DeadLetters.read(self._store, self._links(partition))

    async def discarded(self) -> list[DiscardedEvent]:
        """Return the events that `discard` has given up, ordered by partition."""
        by_partition = await asyncio.gather(*map(self._dead_letters, self._partitions))
        return sorted(event for letters in by_partition for event in letters.discarded.values())

    async def discard(self, stream: str, version: int | None = None) -> DiscardedEvent:
        """Give up the first parked event of a stream, and replay the stream's other parked events. The
        event stays in the store, and `discarded` lists it.

        Pass its `version` if the call may be repeated: it then never discards another event. Raises
        `NotFound` if the event is neither parked nor discarded, and `InvalidRequest` if an earlier event of
        the stream is parked. A handler call that is in progress may still succeed.
        """
        check_stream_id(stream)
        if version is not None:
            whole_number("version", version, 0)
        # The stream of a notice is not named after its partition, so all are searched.
        for letters in await asyncio.gather(*map(self._dead_letters, self._partitions)):
            for earlier in letters.discarded.values():
                if (earlier.stream, earlier.version) == (stream, version):
                    return earlier
            waiting = letters.of_stream(stream)
            if waiting and version in (None, waiting[0].version):
                return await self._discard(waiting[0], letters)
            if any(event.version == version for event in waiting):
                raise InvalidRequest(
                    f"version {version} of stream {stream!r} waits for version {waiting[0].version}, which"
                    " is parked too: replay or discard that one first"
                )
        parked = await self.parked()
        subjects = await subjects_of(self._store, parked)
        notices = (event for event in parked if subjects.get(event[:2]) == stream)
        advice = "".join(
            f". A notice about it is parked, as version {notice.version} of stream {notice.stream!r}"
            for notice in islice(notices, 1)
        )
        which = "no event" if version is None else f"no event with version {version}"
        raise NotFound(
            f"group {self.name!r} has parked {which} of stream {stream!r}{advice}", stream=stream
        )

    async def _discard(self, event: ParkedEvent, letters: DeadLetters) -> DiscardedEvent:
        """The order of the links decides between this discard and a concurrent replay."""
        links, writer = self._links(event.partition), await self._writer(event.partition)
        discard = discard_link(event.stream, event.position, event.version, event.type)
        which = f"{event.version} {event.stream}"
        request = [
            discard._replace(id=self._event_id(f"{REPLAYED} {which}")),
            NewEvent.json(REPLAY_ASKED, {"stream": event.stream}, id=self._event_id(which)),
        ]
        while True:
            mark = await self._store.read_mark(event.partition, parking_mark(self.name))
            fence = discarding(self.name, mark.position, mark.generation)
            with suppress(MarkRefused):
                await self._retry(partial(writer.append, links, request, marks=[fence]))
                break
        async for link in self._store.stream(links, from_version=letters.version + 1):
            letters.apply(link)
        if event.position not in letters.discarded:
            raise NotFound(
                f"version {event.version} of stream {event.stream!r} was not discarded: group"
                f" {self.name!r} has replayed it meanwhile, or was reset",
                stream=event.stream,
            )
        return letters.discarded[event.position]

    def _links(self, partition: int) -> str:
        return parked_stream(self.name, partition, len(self._partitions))

    async def replay(self, stream: str = "") -> int:
        """Replay the parked events of one stream or of all, and return their number. Events that fail again
        stay parked. A partition without a member is replayed by its next member. A partition's notices
        are replayed together, so a parked notice about the stream brings the others with it."""
        parked = await self.parked()
        subjects = await subjects_of(self._store, parked) if stream else {}
        streams = {stream} | {event.stream for event in parked if subjects.get(event[:2]) == stream}
        wanted = [event for event in parked if not stream or event.stream in streams]
        request = self._event_id("replay").hex()  # an ordered member serves all partitions' links at once
        requests = dict.fromkeys((event.partition, stream and event.stream) for event in wanted)
        for partition, name in requests:
            event_id = self._event_id(f"{REPLAY_ASKED} {partition} {name}")
            facts = {"stream": name, "request": request if name == stream else event_id.hex()}
            asked = NewEvent.json(REPLAY_ASKED, facts, id=event_id)
            await self._retry(lambda: self._store.append(self._links(partition), asked))  # noqa: B023
        return len(wanted)
