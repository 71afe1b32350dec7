"""`OrderedWorker`: the active member of an ordered group, which handles every cause before its effects.

Each partition has a `PartitionWorker`, with its claim, its marks, its attempts and its parked events. But
the workers do not subscribe: one ordered subscription starts at their positions, and each event goes to the
worker of its partition. When one worker ends, all end, and the next claims start from the stored positions.

Those positions must be a *cut*: a prefix of the delivered events. Otherwise a successor would repeat a
cause without repeating its effect. A table's positions are a cut, because they move in the handler's
transactions. Marks of different partitions cannot move together, so a group without a table first stores
all its positions in one partition (`StoredCut`).
"""

import asyncio
import heapq
from collections.abc import Iterator
from contextlib import aclosing, suppress
from itertools import groupby
from operator import attrgetter

from allsource.client.consuming.attempts import PartlyHandled
from allsource.client.consuming.log import LOG
from allsource.client.consuming.options import Context, Handle, Options
from allsource.client.consuming.partition_worker import PartitionWorker, admitted
from allsource.client.consuming.release import Reason, Release
from allsource.client.consuming.retry import RetryAbandoned, persist, unless_given_up
from allsource.client.consuming.retry_reports import InheritedRetry
from allsource.client.consuming.shared_state import SharedState
from allsource.client.consuming.store import Access, ConsumerStore
from allsource.client.errors import PartitionLost
from allsource.common.subscriptions.ordered import OrderedSubscription
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import AllsourceError, EventsDeleted, MarkRefused
from allsource.storage.model.events import Event
from allsource.storage.model.history import current_history
from allsource.storage.model.printable import pluralize
from allsource.storage.model.queries import MarksIn
from allsource.storage.model.reads.subscriptions import Delivery, write_cursor
from allsource.storage.model.stream_names.groups import cut_mark, skip_mark

CLAIMS_LATE_S = 3.0
"""After this time, a member logs the partitions that it has not been able to claim."""


class OrderedWorker:
    """Claims all partitions and passes their events to the handler in one order. Its interface is that of a
    `PartitionWorker`. `version` is that of the group's stream when the partitions were assigned."""

    def __init__(
        self,
        access: Access,
        options: Options,
        handle: Handle,
        version: int,
        fenced_by: int,
        shared: SharedState,
    ) -> None:
        self._access, self._options, self._version = access, options, version
        self._positions, self._uncounted = shared.positions, shared.uncounted
        self._release = Release(options.group)
        self._given_up = self._release.given_up
        self.ended = asyncio.Event()
        """Set when no more events go to the handler."""
        self.inherited: dict[tuple[int, int], InheritedRetry] = {}
        """One for all partitions, because a batch's retry is stored in the partition of its last event."""
        one_call = asyncio.Semaphore()
        self._partitions = [
            _OrderedPartition(
                self, access, options, handle, partition, one_call, fenced_by, self._release, shared=shared
            )
            for partition in range(access.feed.partition_count)
        ]
        self.cut = StoredCut(access.store, options.group, self._partitions)
        self._replays: asyncio.Queue[Event] = asyncio.Queue()

    @property
    def fenced_by(self) -> int:
        """The highest generation that has refused a claim of this member."""
        return max(partition.fenced_by for partition in self._partitions)

    @property
    def behind(self) -> int:
        """The positions that were read and are not handled."""
        return sum(partition.behind for partition in self._partitions)

    @property
    def positions(self) -> list[int]:
        """The position up to which each partition is handled."""
        return [partition.progress.position for partition in self._partitions]

    def report_handled(self, partition: int, position: int) -> None:
        """See `HandledPositions.report`."""
        self._partitions[partition].progress.report(position)

    def handled_position(self, partition: int) -> int:
        """The position up to which a partition is handled."""
        return self._partitions[partition].progress.position

    @property
    def is_releasing(self) -> bool:
        """Whether it starts no further events."""
        return self._given_up.is_set()

    @property
    def activity(self) -> str:
        """What its partitions are doing. Each waits for all others."""
        return ", or ".join(sorted({partition.activity for partition in self._partitions}))

    def give_up(self) -> None:
        """Finish the events in progress and release the partitions."""
        self._release.begin(Reason.REQUESTED)

    def note_stop(self) -> None:
        """See `PartitionWorker.note_stop`."""
        for partition in self._partitions:
            partition.note_stop()

    def endings(self) -> list[tuple[int, MarksIn]]:
        """See `PartitionWorker.endings`."""
        return [ending for partition in self._partitions for ending in partition.endings()]

    def look_at_claim(self) -> None:
        """Check that the claims are still valid."""
        for partition in self._partitions:
            partition.look_at_claim()

    async def run(self) -> None:
        """Run until the partitions are released or one is lost. Raises as `PartitionWorker.run` does."""
        tasks = [asyncio.create_task(partition.run()) for partition in self._partitions]
        report = asyncio.get_running_loop().call_later(CLAIMS_LATE_S, self._report_unclaimed)
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            if self.ended.is_set():
                await asyncio.wait(tasks)
        finally:
            report.cancel()
            for task in tasks:
                task.cancel()
            outcomes = await asyncio.gather(*tasks, return_exceptions=True)
            self.cut.close()
        for outcome in outcomes:
            if isinstance(outcome, Exception):
                raise outcome

    # -- events

    async def deliver(self, work: asyncio.TaskGroup) -> None:
        """Pass events to the handler until the partitions are released."""
        try:
            if await self._prepare():
                replays = work.create_task(self._replay_when_asked())
                try:
                    await self._follow()
                except EventsDeleted as error:
                    await self._partitions[error.details["partition"]].stop_at(error)
                except RetryAbandoned:
                    pass
                self._release.begin(Reason.DELIVERY_ENDED)
                await replays
        finally:
            self._release.begin(Reason.DELIVERY_ENDED)
            self.ended.set()

    async def _prepare(self) -> bool:
        """Wait for all claims, and find the start. Returns False if a reset may have come between them."""
        for partition in self._partitions:
            await partition.is_claimed.wait()
        share = await persist(lambda: self._access.beat(self._options.group), self._given_up)
        if share.paused or share.version != self._version:
            return False
        if not self._positions.are_transactional:
            await self.cut.load(self._given_up)
        return True

    def _report_unclaimed(self) -> None:
        late = [each.source.partition for each in self._partitions if not each.is_claimed.is_set()]
        if late:
            LOG.get().warning(
                "group %s: this ordered member waits for partitions %s", self._options.group, late
            )

    def _report_waiting(self, trouble: AllsourceError | None) -> None:
        if trouble is None:
            LOG.get().info("group %s: this ordered member continues", self._options.group)
        else:
            LOG.get().warning("group %s: %s", self._options.group, trouble.message)

    async def _follow(self) -> None:
        options, partitions = self._options, self._partitions
        cursor = {partition.source: partition.progress.position + 1 for partition in partitions}
        after = write_cursor(cursor, {partition.source: partition.lineage for partition in partitions})
        selection = options.selection._replace(ordered=True)
        events = OrderedSubscription(
            self._access.feed, selection, after=after, on_deleted=options.on_deleted
        )
        events.held_bytes_max = options.prefetch_bytes
        if options.stops_at_gaps:
            events.is_loss = lambda source, span: partitions[source.partition].gap_stop.has_gap(span)
        events.on_waiting = lambda late: self._report_waiting(events.trouble)
        async with events:
            while (delivery := await unless_given_up(events.next_delivery(), self._given_up)) is not None:
                for number, following in delivery.ends.items():
                    partitions[number].check_history(events.history_of(partitions[number].source))
                    partitions[number].newest = following - 1
                if not await self._handle_delivery(delivery):
                    return
                events.passed_all(delivery)
                if events.is_caught_up:
                    for partition in partitions:
                        partition.attempts.end_isolation()

    async def _handle_delivery(self, delivery: Delivery) -> bool:
        """Returns False if the rest is left to the next member."""
        if delivery.deleted:
            count = pluralize(delivery.deleted, "deleted event")
            LOG.get().warning("group %s: passing over %s", self._options.group, count)
        wanted = await admitted(self._options, delivery.events, self._partitions.__getitem__)
        at = 0
        while at < len(wanted):
            some = wanted[at : at + (1 if self._uncounted.has(wanted[at]) else max(self._options.batch, 1))]
            try:
                if not await self._handle(some):
                    return False
            except PartlyHandled as partly:
                partly.__traceback__ = None  # its frames hold it, and the events
                some = some[: partly.count]
                for event in some:
                    self._partitions[event.partition].progress.reach(event.position)
            at += len(some)
        for number, following in delivery.ends.items():
            self._partitions[number].progress.reach(following - 1)
        for number in {event.partition for event in wanted}:
            self._partitions[number].save_if_caught_up()
        return True

    async def _handle(self, events: list[Event]) -> bool:
        """Handle one event or one batch. Raises `PartlyHandled` only for a call with all of them."""
        last_positions = {event.partition: event.position for event in events}
        if len(last_positions) > 1 and self._can_share_a_call(events, last_positions):
            if await self._handle_together(events, last_positions):
                return True
            runs = [[event] for event in events]  # find the one that fails
        else:
            runs = [list(run) for _, run in groupby(events, attrgetter("partition"))]
        for run in runs:
            if not await self._partitions[run[0].partition].handle_in_turn(run):
                return False
        return True

    def _can_share_a_call(self, events: list[Event], partitions: dict[int, int]) -> bool:
        return self._positions.can_span_partitions and all(
            self._partitions[number].is_plain(events) for number in partitions
        )

    async def _handle_together(self, events: list[Event], last_positions: dict[int, int]) -> bool:
        """Pass events of several partitions to one call. Returns whether it succeeded."""
        parts = []
        for number, position in sorted(last_positions.items()):
            partition = self._partitions[number]
            await partition.attempts.record_first()
            parts.append(Context(self._options.group, number, position, partition.generation, 1))
        if not await self._partitions[events[-1].partition].attempts.handle_together(events, parts):
            return False
        for number, position in last_positions.items():
            self._partitions[number].progress.reach(position)
        return True

    # -- parked events

    def request_replay(self, link: Event) -> None:
        """Handle a link that asks for a replay."""
        self._replays.put_nowait(link)

    async def _replay_when_asked(self) -> None:
        """A request has a link with the same `request` in each partition. The first replays all
        partitions, because a parked cause may be in a partition whose link has not arrived."""
        with suppress(RetryAbandoned):
            partitions, served = self._partitions, set()
            await self._replay(
                [(each, name) for each in partitions for name in each.parking.replay_requested]
            )
            while (link := await unless_given_up(self._replays.get(), self._given_up)) is not None:
                if (request := str(link.json().get("request", link.id))) not in served:
                    served.add(request)
                    await self._replay(list(self._parked_streams(link.json().get("stream"))))

    def _parked_streams(self, wanted: str | None) -> Iterator[tuple[_OrderedPartition, str]]:
        for partition in self._partitions:
            for stream in partition.parking.by_stream:
                if not wanted or stream == wanted:
                    yield partition, stream

    async def _replay(self, streams: list[tuple[_OrderedPartition, str]]) -> None:
        """Replay the parked events of these streams by timestamp. A stream stops at an event that fails."""
        heads: list[tuple[int, int, int, Event]] = []

        async def add_next(partition: _OrderedPartition, stream: str) -> None:
            if (event := await partition.attempts.next_parked(stream)) is not None:
                heapq.heappush(heads, (event.timestamp_us, event.partition, event.position, event))

        for partition, stream in streams:
            await add_next(partition, stream)
        while heads:
            event = heapq.heappop(heads)[-1]
            if await self._partitions[event.partition].replay(event):
                await add_next(self._partitions[event.partition], event.stream)


class _OrderedPartition(PartitionWorker):
    """A partition that gets its events from an `OrderedWorker`. The first one also runs the delivery."""

    def __init__(
        self,
        owner: OrderedWorker,
        access: Access,
        options: Options,
        handle: Handle,
        partition: int,
        slots: asyncio.Semaphore,
        fenced_by: int,
        release: Release,
        *,
        shared: SharedState,
    ) -> None:
        super().__init__(
            access, options, handle, partition, slots, fenced_by, shared=shared, release=release
        )
        self._owner = owner
        self._reports.inherited = owner.inherited
        self.is_claimed = asyncio.Event()

    @property
    def generation(self) -> int:
        """The generation of the claim."""
        return self._claim.generation

    def is_plain(self, events: list[Event]) -> bool:
        """Whether none of these next events can be a suspect, be discarded, or be parked after another."""
        has_discarded = max(self.parking.discarded, default=0) > self.progress.position
        is_held_up = bool(self.parking.by_stream) and any(map(self.parking.has_parked_until, events))
        return not (self.attempts.is_isolating or is_held_up or has_discarded)

    def _update_unchecked(self) -> None:
        self._isolation.unchecked.discard(self)  # an event must not wait for suspects that come after it

    async def _follow(self, work: asyncio.TaskGroup) -> None:
        self.is_claimed.set()
        try:
            await (self._owner.ended.wait() if self.source.partition else self._owner.deliver(work))
        finally:
            self.give_up()

    async def _before_mark(self, position: int) -> None:
        if not self._shared.positions.are_transactional:
            await self._owner.cut.save(self.source.partition, position)

    async def _replay_when_asked(self, work: asyncio.TaskGroup) -> None:
        async with aclosing(self._replay_requests()) as links:
            async for link in links:
                self._owner.request_replay(link)


class StoredCut:
    """The positions of all partitions, as marks of partition 0 that move together.

    The group's own mark in a partition moves only to a position that the cut has reached. A successor
    starts at the cut, except where a reset or a skip is newer.
    """

    def __init__(self, store: ConsumerStore, group: str, partitions: list[_OrderedPartition]) -> None:
        self._store, self._group, self._partitions = store, group, partitions
        self._saved = [-1] * len(partitions)
        """The positions that this member has stored, so its first write has all partitions."""
        self._writing: asyncio.Task[None] | None = None
        self._unconfirmed: dict[int, int] = {}
        """The positions of the last write, which is repeated exactly until its outcome is known."""

    def _name(self, partition: _OrderedPartition) -> str:
        return cut_mark(self._group, partition.source.partition, current_history(partition.lineage))

    async def load(self, given_up: asyncio.Event) -> None:
        """Move the claimed partitions to the stored cut, and store it again with the new generations, which
        fences the previous member. Raises `PartitionLost`, and as `persist` does."""
        before = None
        while (positions := await persist(self._read, given_up)) != before:  # that member may still write
            before = positions
        for partition, position in zip(self._partitions, positions, strict=True):
            partition.progress.reach(position)
        await persist(lambda: self.save(0, 0), given_up)

    async def _read(self) -> list[int]:
        async def position_of(partition: _OrderedPartition) -> int:
            cut = await self._store.read_mark(0, self._name(partition))
            changed = await self._store.read_mark(partition.source.partition, skip_mark(self._group))
            return cut.position if cut.generation >= changed.generation else 0

        return await asyncio.gather(*map(position_of, self._partitions))

    async def save(self, partition: int, position: int) -> None:
        """Store the current cut, unless the stored one has reached this position. Raises `PartitionLost`,
        and the errors of the client's calls."""
        while self._saved[partition] < position:
            if self._writing is None or self._writing.done():
                self._writing = asyncio.create_task(self._write())
                self._writing.add_done_callback(lambda task: task.cancelled() or task.exception())
            await asyncio.shield(self._writing)

    def close(self) -> None:
        """Cancel a write that nobody waits for."""
        if self._writing is not None:
            self._writing.cancel()

    async def _write(self) -> None:
        partitions = self._partitions
        if not self._unconfirmed:
            current = enumerate([partition.progress.position for partition in partitions])
            self._unconfirmed = {number: at for number, at in current if at > self._saved[number]}
        marks = [
            Mark(self._name(partitions[number]), position, partitions[number].generation)
            for number, position in self._unconfirmed.items()
        ]
        try:
            await self._store.move_marks(0, marks)
        except MarkRefused as refused:
            raise PartitionLost("another member has claimed the group", **refused.details) from refused
        for number, position in self._unconfirmed.items():
            self._saved[number] = position
        self._unconfirmed = {}
