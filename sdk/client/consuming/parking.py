"""A group's dead letters: the events on which its handler failed, and the later events of their streams.

While one event of a stream is parked, its later events are parked too, which keeps the stream in order.
Parked events are stored as links in a stream of the group in the same partition. They are replayed in
order, and after the last one, new events of that stream are handled normally again.

Only links after the newest `DELETED` count. A claim that finds many stale links appends another `DELETED`,
followed by the live links. So the cost of a claim depends on what is parked now, not on what ever was.

A parked event that was deleted is dropped when a replay or a later event of its stream reaches it. With
`on_deleted="raise"`, only a skip drops it, as when a read model's gaps are accepted.

Every replay that has begun gets an outcome, because `caught_up` waits for one. A member that releases the
partition asks for the replay again. After a member that has died, the next one keeps the event parked: the
replay may have been the cause.

A discard is a link that an operator appends. It moves the parking mark, so a member cannot write another
link before it has read the discard.

An event is counted as parked in memory first and stored afterwards. No later event can overtake it in
between, and a member that dies before the write has not moved the group's mark past it.
"""

import asyncio
from contextlib import suppress
from functools import partial
from itertools import takewhile
from typing import Any

from allsource.client.consuming.log import LOG
from allsource.client.consuming.removals import error_metadata, was_removed
from allsource.client.consuming.retry import persist
from allsource.client.consuming.store import ConsumerStore
from allsource.client.errors import PartitionLost
from allsource.client.unpacking import PartitionEvents
from allsource.common.subscriptions.subscription import OnDeleted
from allsource.storage.groups.group_records import (
    DeadLetters,
    discard_link,
    discarded_event,
    links_that_count,
)
from allsource.storage.model.deletion.stored_errors import CRASHED, LOST, in_place_of
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import (
    EventsDeleted,
    MarkRefused,
    TooLarge,
    WrongExpectedVersion,
)
from allsource.storage.model.events import Event, Events, NewEvent
from allsource.storage.model.expected import Expectation
from allsource.storage.model.partition import DELETIONS
from allsource.storage.model.reads.notices import subject_of
from allsource.storage.model.reads.pages import ReadPartition
from allsource.storage.model.stream_names.groups import (
    DELETED,
    DISCARDS_BASE,
    PARKED,
    REPLAY_ASKED,
    REPLAY_BEGUN,
    REPLAYED,
)
from allsource.storage.model.stream_names.prefixes import Prefix, prefix_for

ERROR_CHARACTERS_MAX = 1000
STALE_LINKS_MAX = 1000
"""With more stale links than this, the live links are rewritten."""
REWRITE_LINKS_MAX = 1000
"""The rewrite is one append, so it is skipped if there are more live links than this."""


def storable(error: str) -> str:
    """An error's text as a record holds it: shortened, and with each unpaired surrogate escaped."""
    return error[:ERROR_CHARACTERS_MAX].encode(errors="backslashreplace").decode()


class Parking:
    """The parked events of one partition. `links` is the group's stream for them, and `mark` the claim's
    `parking`. Writes raise `PartitionLost` if another member has claimed the partition since, and
    `RetryAbandoned` (see `persist`). `prefix` selects the group's streams."""

    def __init__(
        self,
        store: ConsumerStore,
        links: str,
        mark: Mark,
        given_up: asyncio.Event | None = None,
        *,
        partition: int = 0,
        prefix: Prefix = "",
        on_deleted: OnDeleted = "skip",
    ) -> None:
        self._on_deleted = on_deleted
        self._partition = partition
        self._prefix = prefix
        self._store = store
        self._given_up = given_up
        self._mark = mark
        self._writing = asyncio.Lock()
        self._begun = 0
        """The position of the last event whose replay has begun."""
        self._interrupted: dict[str, int] = {}
        """The position of each stream's replay that an earlier claim has left without an outcome."""
        self.links = links
        self.by_stream: dict[str, dict[int, None]] = {}
        """Positions of events that wait for a replay, by their stream, in order."""
        self.replay_requested: list[str] = []
        """Streams whose replay was requested before the claim and is not finished."""
        self.crashed: set[int] = set()
        """Positions of events that were parked because they crashed members."""
        self.discarded: set[int] = set()
        """Positions of events that the handler must not get. They stay in `by_stream` until `forget`."""
        self._version = 0
        """The links up to here were searched for discards."""
        self._has_parked = asyncio.Event()
        self._requests_after = 0

    async def load(self) -> int:
        """Read the stored links, and return the last version of `links` that was read."""
        count, letters = 0, DeadLetters()
        async for link in links_that_count(self._store, self.links):
            count += 1
            letters.apply(link)
            if link.type == PARKED and CRASHED in link.json().get("error", ""):
                self.crashed.add(link.json()["position"])
        parked, version = letters.by_stream, letters.version
        self.by_stream = {stream: dict.fromkeys(sorted(parked[stream])) for stream in parked}
        self.replay_requested = [stream for stream in parked if stream in letters.asked]
        self._interrupted = {stream: min(parked[stream]) for stream in letters.begun - letters.asked}
        self.discarded, self._version = set(letters.discarded), version
        left = sum(map(len, parked.values())) + len(self.discarded)
        if count - left > STALE_LINKS_MAX and left <= REWRITE_LINKS_MAX:
            self._version = await self._rewrite_links(version)
        if left:
            self._expect_requests(self._version)
        return self._version

    async def requests_after(self) -> int:
        """The version after which links can ask this claim for a replay or a discard. It waits until an
        event is parked, because earlier requests have no effect."""
        await self._has_parked.wait()
        return self._requests_after

    def _expect_requests(self, version: int) -> None:
        if not self._has_parked.is_set():
            self._requests_after = version
            self._has_parked.set()

    async def end_interrupted_replays(self) -> None:
        """Give the replays of earlier claims their outcome. Call it after a table has recorded the one
        whose effects are committed."""
        for stream, position in self._interrupted.items():
            if position in self.by_stream.get(stream, ()):
                LOG.get().warning(
                    "%s: the replay of %r was interrupted at position %d, so the event stays parked",
                    *(self.links, stream, position),
                )
                await self.keep_parked(position)
            elif stream in self.by_stream:
                self.replay_requested.append(stream)

    async def keep_parked(self, position: int) -> None:
        """End a replay without a new error, by repeating the event's last link."""

        async def last_link() -> list[NewEvent]:
            links = [
                NewEvent(PARKED, link.data, link.metadata)
                async for link in links_that_count(self._store, self.links)
                if link.type == PARKED and link.json()["position"] == position
            ]
            return links[-1:]

        async with self._writing:
            links = await persist(last_link, self._given_up)
            if links and any(position in waiting for waiting in self.by_stream.values()):
                await self._append(links, unless_discarded=position)

    async def keep_deleted(self, stream: str) -> None:
        """End any replay of a stream whose next parked event is deleted."""
        position = await self.next_of(stream)
        await self._write(REPLAY_BEGUN, position, {"stream": stream})
        await self.keep_parked(position)

    async def _rewrite_links(self, version: int) -> int:
        """Invalidate the links up to this version and rewrite the live ones. Returns the new last
        version."""
        left: dict[int, NewEvent] = {}
        discards: dict[int, NewEvent] = {}
        async for link in links_that_count(self._store, self.links):
            if (event := discarded_event(link)) and event.position in self.discarded:
                discards[event.position] = NewEvent.json(
                    REPLAYED, {"time_us": link.timestamp_us, **link.json()}
                )
            elif link.type == PARKED:
                position, stream = link.json()["position"], link.json()["stream"]
                if position in self.by_stream.get(stream, ()):
                    left[position] = NewEvent(PARKED, link.data, link.metadata)
        asked = [NewEvent.json(REPLAY_ASKED, {"stream": stream}) for stream in self.replay_requested]
        links = [NewEvent.json(DELETED, {}), *discards.values(), *left.values(), *asked]
        with suppress(WrongExpectedVersion, TooLarge):  # or the next claim does it
            await self._append(links, version)
            version += len(links)
        return version

    async def read_discards(self) -> None:
        """Add the discards since the last call to `discarded`."""

        async def read() -> None:
            async for link in self._store.stream(
                self.links, from_version=self._version + 1, types=[REPLAYED]
            ):
                if (event := discarded_event(link)) and event.position in self.by_stream.get(
                    event.stream, ()
                ):
                    self.discarded.add(event.position)
                self._version = max(self._version, link.version)

        await persist(read, self._given_up)

    def holds_up(self, event: Event) -> bool:
        """Whether the event must be parked without an attempt. A notice does not wait for the others in
        its partition, which can be about anyone's streams, and can take effect in any order."""
        return self.is_parked(event) if event.stream.startswith(DELETIONS) else self.has_parked_until(event)

    def has_parked_until(self, event: Event) -> bool:
        """Whether this event, or an earlier event of its stream, is parked."""
        waiting = self.by_stream.get(event.stream)
        return waiting is not None and next(iter(waiting)) <= event.position

    def is_parked(self, event: Event) -> bool:
        """Whether this event itself is parked."""
        return event.position in self.by_stream.get(event.stream, ())

    async def park(self, event: Event, reason: str, attempts: int) -> None:
        """Park an event."""
        # Without an attempt it has no error of its own, and no replay of its stream may end meanwhile.
        reason, metadata = await self._error(event, reason) if attempts else (reason, None)
        await self._park(
            event.stream,
            event.position,
            event.version,
            event.type,
            reason,
            attempts,
            metadata,
            subject_of(event),
        )

    async def failed_again(self, event: Event, reason: str, attempts: int) -> None:
        """Store the error of a replay, unless the event was deleted and dropped meanwhile."""
        reason, metadata = await self._error(event, reason)
        if self.is_parked(event):
            place = event.stream, event.position, event.version
            await self._park(*place, event.type, reason, attempts, metadata, subject_of(event))

    async def _error(self, event: Event, reason: str) -> tuple[str, Any]:
        """The error to store, and its metadata. A handler can fail after an erasure's receipt."""
        if await persist(partial(was_removed, self._store, [event]), self._given_up):
            return in_place_of(reason), None
        return reason, await persist(partial(error_metadata, self._store, event), self._given_up)

    async def park_again(self, stream: str, position: int) -> None:
        """Park an event whose link a restore has lost. If it is deleted, its version and type are
        unknown."""
        await self._park(stream, position, *await self._version_and_type(stream, position), LOST, 0)

    async def discard_again(self, stream: str, position: int) -> None:
        """Repeat a discard that a restore has lost."""
        link = discard_link(stream, position, *await self._version_and_type(stream, position))
        async with self._writing:
            await self._append([link, NewEvent.json(REPLAY_ASKED, {"stream": stream})])
        self.discarded.add(position)
        self.forget(stream, position)

    async def _version_and_type(self, stream: str, position: int) -> tuple[int, str]:
        page = await persist(partial(self._read, stream, position), self._given_up)
        remaining = [(event.version, event.type) for event in page.events if event.position == position]
        return remaining[0] if remaining else (0, "")

    async def _park(
        self,
        stream: str,
        position: int,
        version: int,
        kind: str,
        reason: str,
        attempts: int,
        metadata: Any = None,
        subject: str = "",
    ) -> None:
        waiting = self.by_stream.setdefault(stream, {})
        is_earlier = position not in waiting and position < next(reversed(waiting), 0)
        waiting[position] = None
        if CRASHED in reason:
            self.crashed.add(position)
        if is_earlier:  # than the events parked before a reset
            self.by_stream[stream] = dict.fromkeys(sorted(waiting))
        error = storable(reason)
        link = {"stream": stream, "version": version, "type": kind, "attempts": attempts, "error": error}
        await self._write(PARKED, position, link | ({"subject": subject} if subject else {}), metadata)

    async def next_of(self, stream: str) -> int:
        """The position of the stream's next event to replay; 0 if there is none."""
        async with self._writing:  # wait until a concurrent park is stored
            return next(iter(self.by_stream.get(stream, ())), 0)

    async def next_event_of(self, stream: str) -> Event | None:
        """The stream's next event to replay, as it is stored now. Drops the deleted events before it, or
        raises `EventsDeleted` for all deleted events that are parked."""
        deleted, event = await self._split(stream)
        # A notice is deleted only for a later one that includes it.
        if deleted and self._on_deleted == "raise" and not stream.startswith(DELETIONS):
            for other in self.by_stream.keys() - {stream}:
                deleted += [] if other.startswith(DELETIONS) else (await self._split(other))[0]
            raise EventsDeleted(
                "parked events were deleted",
                partition=self._partition,
                count=len(deleted),
                last=max(deleted),
            )
        await self._drop(stream, deleted)
        return await self.next_event_of(stream) if deleted else event

    async def drop_deleted(self, until: int) -> None:
        """Drop the deleted events up to a position."""
        for stream in list(self.by_stream):
            await self._drop(
                stream, [parked for parked in (await self._split(stream))[0] if parked <= until]
            )

    async def _split(self, stream: str) -> tuple[list[int], Event | None]:
        """The positions of a stream's first parked events that are deleted, and the event after them."""
        deleted: list[int] = []
        position = await self.next_of(stream)
        while position:
            page = await persist(partial(self._read, stream, position), self._given_up)
            following = page.events[0].position if page.events else page.next_from
            if page.events and following == position:
                return deleted, page.events[0]
            if not page.deleted:
                LOG.get().warning("%s: no event %d in partition %d", self.links, position, self._partition)
                break
            waiting = [parked for parked in self.by_stream.get(stream, ()) if parked >= position]
            deleted += takewhile(following.__gt__, waiting)
            position = next((parked for parked in waiting if parked >= following), 0)
        return deleted, None

    async def _drop(self, stream: str, positions: list[int]) -> None:
        if positions:
            LOG.get().warning(
                "%s: dropping the deleted events of %r at positions %d to %d",
                *(self.links, stream, positions[0], positions[-1]),
            )
        for position in positions:
            await self.replayed(stream, position)

    async def _read(self, stream: str, position: int) -> PartitionEvents:
        if stream.startswith(DELETIONS):  # a notice, whose stream the user may not be allowed to read
            read = ReadPartition(self._partition, position, 1, notices=True)
            return await self._store._read_page(read.among(self._prefix))
        return await self._store.read_partition(
            self._partition, from_position=position, limit=1, prefix=prefix_for(stream)
        )

    async def replay_begins(self, event: Event) -> None:
        """Record that a parked event goes to the handler, which may crash this process."""
        await self._write(REPLAY_BEGUN, event.position, {"stream": event.stream})
        self._begun = event.position

    async def replay_abandoned(self, event: Event) -> None:
        """Ask the next member for a replay that has begun, because `replay_begins` has used up the
        request."""
        if self._begun == event.position:
            self._begun = 0
            async with self._writing:
                await self._append(NewEvent.json(REPLAY_ASKED, {"stream": event.stream}))

    async def replayed(self, stream: str, position: int) -> None:
        """Record that a parked event was handled or dropped."""
        await self._write(REPLAYED, position, {"stream": stream})
        self.discarded.discard(position)  # the handler was already running, and has succeeded
        self.forget(stream, position)

    def forget(self, stream: str, position: int) -> None:
        """Stop holding up a stream for an event."""
        waiting = self.by_stream.get(stream, {})
        waiting.pop(position, None)  # it may have been deleted and dropped during its replay
        if not waiting:
            self.by_stream.pop(stream, None)

    async def _write(self, kind: str, position: int, facts: dict[str, Any], metadata: Any = None) -> None:
        """Append a link idempotently. Only a replay that has succeeded overrules a discard."""
        link = NewEvent.json(kind, {"position": position, **facts}, metadata)
        async with self._writing:
            await self._append(link, unless_discarded=0 if kind == REPLAYED else position)

    async def _append(
        self, links: Events, expected_version: Expectation = "any", *, unless_discarded: int = 0
    ) -> None:
        while unless_discarded not in self.discarded:
            self._mark = mark = self._mark._replace(position=self._mark.position + 1)
            append = partial(self._store.append, self.links, links, expected_version, marks=[mark])
            try:
                result = await persist(append, self._given_up)
            except MarkRefused as refused:
                stored = refused.details
                if stored.get("generation") != mark.generation or stored.get("position", 0) < DISCARDS_BASE:
                    raise PartitionLost("another member has claimed the partition", **stored) from refused
                await self.read_discards()
                self._mark = mark._replace(position=stored["position"])
            else:
                if self.by_stream:
                    self._expect_requests(result.streams[0].last_version)
                return
