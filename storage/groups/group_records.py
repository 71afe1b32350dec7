"""Reads what a consumer group records in its streams: its definition, parked events, failures and retries.

Any consumer of a group may append to these streams. A malformed record is ignored, so that it cannot hide
the state of this group or of others in a list.
"""

import asyncio
from collections.abc import AsyncGenerator, Iterable, Mapping
from contextlib import aclosing, suppress
from datetime import datetime, timedelta
from functools import partial
from typing import Annotated, NamedTuple, Protocol

import msgspec

from allsource.storage.groups.partition_reads import PartitionReads
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.deletion.stored_errors import HELD_UP, NOT_TRIED
from allsource.storage.model.errors import AccessDenied, NotFound
from allsource.storage.model.events import Event, NewEvent
from allsource.storage.model.partition import DELETIONS, partition_of
from allsource.storage.model.reads.notices import Notice
from allsource.storage.model.stream_names.group_filter import Definition, definition_in
from allsource.storage.model.stream_names.groups import (
    CREATED,
    DELETED,
    FAILED,
    PARKED,
    PAUSED,
    REPLAY_ASKED,
    REPLAY_BEGUN,
    REPLAYED,
    attempted_position,
    attempts_mark,
    deleted_mark,
    failures_stream,
    mark_of_group,
    skipped_marks,
    stream_of_group,
)
from allsource.storage.model.times import as_datetime

RECENT = 100
"""How many of the newest failures are read."""

_Number = Annotated[int, msgspec.Meta(ge=0, le=NUMBER_MAX)]
_Milliseconds = Annotated[int, msgspec.Meta(ge=0, le=1 << 40)]


class StoredMark(Protocol):
    """The value of a mark."""

    @property
    def position(self) -> int: ...

    @property
    def generation(self) -> int: ...


class RecordPage(Protocol):
    """A page of a stream."""

    @property
    def events(self) -> list[Event]: ...

    @property
    def current_version(self) -> int: ...

    @property
    def next_from(self) -> int: ...


class GroupReader(Protocol):
    """The reads of a group's streams and marks, as `Client` has them."""

    async def read_mark(self, partition: int, name: str) -> StoredMark: ...

    async def read_stream(
        self, stream: str, *, from_version: int | None = None, limit: int, backward: bool = False
    ) -> RecordPage: ...

    def stream(
        self,
        stream: str,
        *,
        from_version: int | None = None,
        backward: bool = False,
        types: Iterable[str] = (),
        page: int = 1000,
    ) -> AsyncGenerator[Event]: ...


class ParkedEvent(NamedTuple):
    """An event that a group has parked: a dead letter."""

    partition: int
    position: int
    stream: str
    version: int
    type: str
    attempts: int
    """How often the handler failed; 0 if it was parked because an earlier event of its stream was."""
    error: str


class DiscardedEvent(NamedTuple):
    """A parked event that a group has given up."""

    partition: int
    position: int
    stream: str
    version: int
    type: str
    time: datetime
    """When it was discarded."""


class GroupFailure(NamedTuple):
    """An error that stopped a member, or at which a partition waits (`poison="wait"`)."""

    partition: int
    position: int
    """The position of the event; 0 if no event was the cause."""
    stream: str
    """The stream of the event; empty if no event was the cause."""
    error: str
    time: datetime


class GroupRetry(NamedTuple):
    """A call that has failed, and that its member keeps attempting."""

    partition: int
    position: int
    """The position of the event; 0 if no event is the cause, as when the member waits for its database."""
    stream: str
    """The stream of the event; empty if no event is the cause."""
    version: int
    events: int
    """How many events can be the cause. Of a batch, the fields above name the first."""
    attempt: int
    """The number of the last recorded attempt."""
    error: str
    since: datetime
    """When the first attempt failed."""


class OverdueCall(GroupRetry):
    """A call that still runs after its `handler_timeout_s`."""

    __slots__ = ()


def with_overdue(
    failures: Iterable[GroupFailure], retries: Iterable[GroupRetry]
) -> tuple[GroupFailure, ...]:
    """The failures, and one for each other partition with an overdue call, newest first. That one has no
    position to skip to, because earlier events may be unhandled."""
    found = {
        each.partition: GroupFailure(each.partition, 0, "", each.error, each.since)
        for each in retries
        if isinstance(each, OverdueCall)
    }
    found.update({each.partition: each for each in failures})
    return tuple(sorted(found.values(), key=lambda each: each.time, reverse=True))


class RetryRecord(msgspec.Struct, omit_defaults=True):
    """The data of an event in a stream of retries. Without an `attempt`, no call is failing."""

    generation: _Number
    attempt: _Number = 0
    error: str = ""
    elapsed_ms: _Milliseconds = 0
    events: _Number = 0
    partition: _Number = 0
    position: _Number = 0
    stream: str = ""
    version: _Number = 0
    waited_ms: _Milliseconds | None = None
    """The time since the attempt failed. Only a retry that a successor continues has it."""
    delay_ms: Annotated[int, msgspec.Meta(ge=0, le=86_400_000)] | None = None
    """The delay that the handler has asked for, if any."""
    is_overdue: bool = False
    """Whether it describes an `OverdueCall`."""
    subject: str = ""
    """As in `StoredError`."""


class _Link(msgspec.Struct):
    position: _Number


class _ParkedLink(_Link):
    stream: str
    version: _Number
    type: str
    attempts: _Number
    error: str


class _DiscardLink(_Link):
    stream: str
    version: _Number
    type: str
    discarded: bool
    time_us: Annotated[int, msgspec.Meta(ge=0, le=1 << 57)] = 0
    """Only the copy in a rewritten list has it."""


class _StreamLink(msgspec.Struct):
    stream: str = ""
    reset: bool = False


class _Failure(msgspec.Struct):
    partition: _Number
    position: _Number
    stream: str
    error: str
    generation: _Number
    member: str = ""
    """The member that waits at a gap."""


def _record[T](event: Event, kind: type[T]) -> T | None:
    try:
        return msgspec.convert(event.json(), kind)
    except ValueError, msgspec.ValidationError:
        return None


async def newest_type(store: GroupReader, group: str) -> str:
    """The type of the newest event in a group's own stream, for `group_exists`. Empty if the group never
    had a member."""
    try:
        events = (await store.read_stream(stream_of_group(group), limit=1, backward=True)).events
    except NotFound:
        return ""
    return events[0].type if events else ""


async def read_definition(store: GroupReader, group: str) -> Definition:
    """The group's definition, which is empty if the group does not exist."""
    with suppress(NotFound):
        events = store.stream(stream_of_group(group), backward=True, types=[CREATED, DELETED], page=1)
        async with aclosing(events):
            async for event in events:
                return definition_in([event])
    return Definition()


def defining(definition: Definition, *, paused: bool) -> list[NewEvent]:
    """The events that store a definition. The newest event of the stream says whether the group is
    paused."""
    created = NewEvent.json(CREATED, msgspec.to_builtins(definition))
    return [created, NewEvent.json(PAUSED)] if paused else [created]


async def skipped_positions(store: GroupReader, group: str, partition: int) -> range:
    """What the newest skip or forward reset has passed over in a partition, with the earlier ones that
    adjoin it. A reset to an earlier position shortens the range, and a deletion or a rebuild ends it."""
    after_name, last_name = skipped_marks(group)
    last = await store.read_mark(partition, last_name)
    if not last.position:
        return range(0)
    after = await store.read_mark(partition, after_name)
    deleted = await store.read_mark(partition, deleted_mark(group))
    return range(after.position + 1, last.position + 1) if deleted.position < last.generation else range(0)


async def newest_deletion(store: GroupReader, links: str) -> Event | None:
    """The newest `DELETED` among a group's links, if any."""
    with suppress(NotFound):
        return await _newest_deletion(store, links)
    return None


async def _newest_deletion(store: GroupReader, links: str) -> Event | None:
    """Raises `NotFound` if there are no links."""
    async with aclosing(store.stream(links, backward=True, types=[DELETED], page=1)) as events:
        return await anext(events, None)


async def links_that_count(store: GroupReader, links: str) -> AsyncGenerator[Event]:
    """A group's links from the newest `DELETED` on. Another `DELETED` may arrive meanwhile."""
    with suppress(NotFound):
        deleted = await _newest_deletion(store, links)
        first = 1 if deleted is None else deleted.version
        async with aclosing(store.stream(links, from_version=first)) as events:
            async for link in events:
                yield link


def parked_event(link: Event) -> ParkedEvent | None:
    """The event that a link parks; None for any other link."""
    record = _record(link, _ParkedLink) if link.type == PARKED else None
    if record is None:
        return None
    event = ParkedEvent(link.partition, *msgspec.structs.astuple(record))
    return event._replace(error=NOT_TRIED) if event.error == HELD_UP else event


def apply_link[T](parked: dict[int, T], link: Event, value: T) -> None:
    """Apply a partition's next link to its parked positions. A position that it parks maps to `value`."""
    if event := parked_event(link):
        parked[event.position] = value
    elif link.type == DELETED:
        parked.clear()
    elif link.type == REPLAYED and (record := _record(link, _Link)):
        parked.pop(record.position, None)


def generation_of(record: Event) -> int:
    """The generation of the claim that has stored a failure or a retry; 0 if the record is malformed."""
    said = _record(record, RetryRecord)
    return 0 if said is None else said.generation


async def newest_retry(store: GroupReader, retries: str) -> tuple[RetryRecord, datetime] | None:
    """The newest record in a stream of retries and its time, unless it says that no call is failing."""
    with suppress(NotFound):
        for event in (await store.read_stream(retries, limit=1, backward=True)).events:
            if (said := _record(event, RetryRecord)) is not None and said.attempt:
                return said, event.timestamp
    return None


async def current_retry(store: GroupReader, retries: str, generation: int) -> GroupRetry | None:
    """The newest record in a stream of retries, if the claim with this generation is still retrying."""
    newest = await newest_retry(store, retries)
    if newest is None or newest[0].generation != generation:
        return None
    said, time = newest
    place = said.partition, said.position, said.stream, said.version
    since = time - timedelta(milliseconds=said.elapsed_ms)
    kind = OverdueCall if said.is_overdue else GroupRetry
    return kind(*place, said.events, said.attempt, said.error, since)


def discard_link(stream: str, position: int, version: int, kind: str) -> NewEvent:
    """The link that discards a parked event. It has no error, which could quote the event."""
    link = {"position": position, "stream": stream, "version": version, "type": kind, "discarded": True}
    return NewEvent.json(REPLAYED, link)


def discarded_event(link: Event) -> DiscardedEvent | None:
    """The event that a link discards; None for any other link."""
    record = _record(link, _DiscardLink) if link.type == REPLAYED else None
    if record is None or not record.discarded:
        return None
    time = as_datetime(record.time_us or link.timestamp_us)
    return DiscardedEvent(link.partition, record.position, record.stream, record.version, record.type, time)


class DeadLetters:
    """The parked and the discarded events of a partition, by position, as its links define them."""

    def __init__(self) -> None:
        self.parked: dict[int, ParkedEvent] = {}
        self.discarded: dict[int, DiscardedEvent] = {}
        self.by_stream: dict[str, set[int]] = {}
        """The parked positions of each stream that has any."""
        self.asked: set[str] = set()
        """The streams whose next parked event is due for a replay."""
        self.begun: set[str] = set()
        """The streams whose next parked event has gone to a handler, with no outcome yet."""
        self.version = 0
        """The version of the last link."""

    @classmethod
    async def read(cls, store: GroupReader, links: str) -> DeadLetters:
        """Apply all links that count."""
        letters = cls()
        async for link in links_that_count(store, links):
            letters.apply(link)
        return letters

    def apply(self, link: Event) -> None:
        """Apply the next link. A discard has no effect if a replay or another discard came first."""
        self.version = link.version
        if parked := parked_event(link):
            if parked.position in self.parked:  # its replay has failed
                self.begun.discard(parked.stream)
            self.parked[parked.position] = parked
            self.by_stream.setdefault(parked.stream, set()).add(parked.position)
            self.discarded.pop(parked.position, None)
        elif link.type == DELETED:
            for known in (self.parked, self.discarded, self.by_stream, self.asked, self.begun):
                known.clear()
        elif discarded := discarded_event(link):
            if self._unpark(discarded.position, continues=True) or "time_us" in link.json():
                self.discarded[discarded.position] = discarded
        elif about := _record(link, _StreamLink):
            self._apply_replay(link, about)

    def _apply_replay(self, link: Event, about: _StreamLink) -> None:
        stream = about.stream
        if link.type == REPLAY_ASKED:
            self.asked.update(self.by_stream.keys() & {stream} if stream else self.by_stream)
        elif link.type == REPLAY_BEGUN and stream in self.by_stream:
            self.asked.discard(stream)
            self.begun.add(stream)
        elif link.type == REPLAYED and (record := _record(link, _Link)):
            # A member also writes this link when it drops a deleted event, which does not start a replay.
            self._unpark(record.position, continues=stream in self.begun and not about.reset)
            self.discarded.pop(record.position, None)

    def _unpark(self, position: int, *, continues: bool) -> bool:
        """Returns whether the event was parked. With `continues`, its stream's next event is replayed."""
        if (event := self.parked.pop(position, None)) is None:
            return False
        stream, left = event.stream, self.by_stream.get(event.stream, set())
        left.discard(position)
        self.begun.discard(stream)
        if not left:
            self.by_stream.pop(stream, None)
            self.asked.discard(stream)
        elif continues:
            self.asked.add(stream)
        return True

    def is_replaying(self, stream: str) -> bool:
        """Whether a replay of the stream was requested or has begun, and has no outcome yet."""
        return stream in self.asked or stream in self.begun

    def of_stream(self, stream: str) -> list[ParkedEvent]:
        """A stream's parked events, in order."""
        return sorted(event for event in self.parked.values() if event.stream == stream)


async def subjects_of(
    store: GroupReader, events: Iterable[ParkedEvent | DiscardedEvent]
) -> dict[tuple[int, int], str]:
    """The streams that the notices among these events are about, by partition and position. A notice's own
    stream is the partition's deletion stream, which users may only read backward, and only for the streams
    that they may read."""
    notices = {event[:2]: event for event in events if event.stream.startswith(DELETIONS)}
    subjects: dict[tuple[int, int], str] = {}
    with suppress(AccessDenied, NotFound):
        for place, event in sorted(notices.items(), reverse=True):
            if event.version and place not in subjects:
                page = await store.read_stream(
                    event.stream, from_version=event.version, limit=RECENT, backward=True
                )
                for record in page.events:
                    if (record.partition, record.position) in notices and (notice := Notice.of(record)):
                        subjects[record.partition, record.position] = notice.stream
    return subjects


async def current_failures(
    store: GroupReader,
    group: str,
    partitions: int,
    reads: PartitionReads | None = None,
    *,
    holders: Mapping[int, str] | None = None,
) -> tuple[GroupFailure, ...]:
    """The newest failure of each partition, if it still applies. The newest comes first. With `holders`,
    only the gaps at which those members wait count."""
    reads, stream = reads or PartitionReads(), failures_stream(group)
    try:
        read = partial(store.read_stream, stream, limit=RECENT, backward=True)
        page = await reads.read(partition_of(stream, partitions), read)
    except NotFound:
        return ()
    newest: dict[int, tuple[_Failure, datetime]] = {}
    for event in () if page is None else page.events:
        if event.type == FAILED and (record := _record(event, _Failure)) and record.partition < partitions:
            newest.setdefault(record.partition, (record, event.timestamp))
    if holders is not None:
        newest = {each: latest for each, latest in newest.items() if holders.get(each) == latest[0].member}
    failures = await asyncio.gather(
        *[reads.read(each, partial(_if_current, store, group, *latest)) for each, latest in newest.items()]
    )
    return tuple(failure for failure in failures if failure is not None)


async def _if_current(
    store: GroupReader, group: str, record: _Failure, time: datetime
) -> GroupFailure | None:
    partition, position, generation = record.partition, record.position, record.generation
    mark = await store.read_mark(partition, mark_of_group(group))
    if position:
        # A reset, a deletion and a later member's first attempt all move the attempts mark.
        tried = await store.read_mark(partition, attempts_mark(group))
        is_unchanged = tried.generation <= generation or attempted_position(tried.position) == position
        is_current = mark.position < position and is_unchanged
    else:
        is_current = mark.generation <= generation
    if not is_current:
        return None
    return GroupFailure(partition, position, record.stream, record.error, time)
