"""`PartitionWorker`: handles one partition for this member, from its claim to its release.

Events go to the handler in order: one at a time, or with `concurrency` in one queue for each stream. The
group's mark moves to the end of the gapless handled prefix a few times a second, when the partition has
caught up, and at the end. A partition without events has no timer.

The work ends in one of three ways. *Released*: the events in progress finish, the mark moves, and the next
member may claim the partition. *Lost*: the mark rejects a move because another member has claimed it, and
the events in progress are cancelled. *Failed*: the handler used up its attempts and the group has
`poison="stop"`, or the group has `on_deleted="raise"` and reached deleted events, so the partition is
released and the failure is raised. By default, a read model waits at such events instead (`gap_stop`).

A forced recovery of the partition also ends the claim as lost: what this member has handled may no longer
exist, so the node rejects its writes (`bound_store`). The next claim starts from the mark that the recovery
has kept.

If the cluster is unreachable during a release, the next member repeats whatever could not be recorded.
"""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import aclosing, suppress
from functools import partial
from traceback import clear_frames
from typing import Any

from allsource.client.consuming.attempts import AHEAD as AHEAD
from allsource.client.consuming.attempts import CANCELLED_WITH, Attempts, PartlyHandled
from allsource.client.consuming.bound_store import BoundStore
from allsource.client.consuming.claim import (
    AlreadyStarted,
    Claim,
    attempt_at,
    attempt_ended,
    claim,
    crashes_at,
)
from allsource.client.consuming.erasure_watch import WatchedClaim
from allsource.client.consuming.failures import record_failure
from allsource.client.consuming.gap_stop import GapStop
from allsource.client.consuming.log import LOG
from allsource.client.consuming.lost_start import lost_start
from allsource.client.consuming.options import Handle, Options
from allsource.client.consuming.parking import Parking
from allsource.client.consuming.positions import ClaimPosition
from allsource.client.consuming.prefetch import BoundedFeed, size_of, stage_bytes
from allsource.client.consuming.release import GIVEN_UP, Reason, Release
from allsource.client.consuming.removals import was_removed
from allsource.client.consuming.retry import FIRST_S, RetryAbandoned, aligned, pause, persist
from allsource.client.consuming.retry_reports import RetryReports
from allsource.client.consuming.shared_state import SharedState
from allsource.client.consuming.stopping import Stopping
from allsource.client.consuming.store import Access
from allsource.client.errors import HandlerFailed, PartitionLost
from allsource.common.groups.erasure_progress import erasures_at
from allsource.common.subscriptions.subscription import Subscription, expect_founding, first_of
from allsource.storage.groups.group_records import discarded_event, newest_deletion
from allsource.storage.model.deletion.stored_errors import REMOVED
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import (
    AllsourceError,
    EventsDeleted,
    HistoryChanged,
    MarkRefused,
    Rejected,
    Unavailable,
)
from allsource.storage.model.events import Event
from allsource.storage.model.history import Lineage, current_history, restores_of
from allsource.storage.model.partition import deletions_stream, partition_of
from allsource.storage.model.printable import pluralize
from allsource.storage.model.queries import MarksIn
from allsource.storage.model.reads.notices import is_record, subject_of
from allsource.storage.model.reads.subscriptions import EventSource, Span, write_cursor
from allsource.storage.model.stream_names.groups import (
    KEEPS_ERASED,
    READS_NOTICES,
    REPLAY_ASKED,
    mark_of_group,
    parked_stream,
    stream_of_group,
    table_mark,
)

MARK_EVERY_S = 0.25
LAST_MARK_S = 2.0
"""The timeout of the final move of the mark."""


class HandledPositions:
    """The handled positions of one partition, whose events may finish out of order. Every event up to
    `position` is handled or filtered out."""

    def __init__(self, position: int) -> None:
        self._reached = position
        self._open: dict[int, None] = {}
        """The positions in progress, in order."""
        self._reported = position
        self.changed = asyncio.Event()
        """Set whenever `position` may have advanced."""

    @property
    def position(self) -> int:
        """The position after which a successor may resume."""
        return max(self._reported, next(iter(self._open)) - 1 if self._open else self._reached)

    @property
    def is_idle(self) -> bool:
        """Whether no event is in progress."""
        return not self._open

    def begin(self, *positions: int) -> None:
        """Record that some events are in progress. Events start in order."""
        self._open.update(dict.fromkeys(positions))
        if positions[0] > self._reached + 1:
            self.changed.set()
        self._reached = positions[-1]

    def done(self, *positions: int) -> None:
        """Record that some events are handled."""
        for position in positions:
            del self._open[position]
        self.changed.set()

    def report(self, position: int) -> None:
        """Record that a call in progress has handled everything up to this position, however it ends."""
        self._reported = max(self._reported, position)
        self.changed.set()

    def reach(self, position: int) -> None:
        """Record that there are no other events to handle up to this position."""
        if position > self._reached:
            self._reached = position
            self.changed.set()


class PartitionWorker:
    """Claims one partition and passes its events to the handler."""

    def __init__(
        self,
        access: Access,
        options: Options,
        handle: Handle,
        partition: int,
        member_slots: asyncio.Semaphore,
        fenced_by: int = 0,
        *,
        shared: SharedState,
        release: Release | None = None,
    ) -> None:
        self._shared = shared
        self._is_save_due = asyncio.Event()
        self._events: Subscription | None = None
        self.fenced_by = fenced_by
        """The highest generation that has refused a claim of this member here."""
        self._member_slots = member_slots
        self._stage_bytes = stage_bytes(options.prefetch_bytes, access.feed.partition_count)
        self._queued = self._queued_bytes = 0
        self._dequeued = asyncio.Event()
        self._access, self._feed = access, access.feed
        self._store = BoundStore(access, partition, PartitionLost)
        self._options = options
        self.source = EventSource("partition", partition)
        self._links = parked_stream(options.group, partition, access.feed.partition_count)
        self.gap_stop = GapStop(access, options, partition, shared)
        self._release = release or Release(options.group)
        self._is_doubtful = False
        self.progress = HandledPositions(0)
        self.newest = 0
        self.lineage: Lineage = ()
        """The partition's lineage, read before the claim."""
        self._attempt: Mark | None = None
        """The last attempt that was recorded."""
        self._ended: Mark | None = None
        """The last attempt whose end was recorded before the release."""
        self._is_stopping = False
        self._waits_at = 0
        """The position of the last event that was recorded as holding back the partition."""
        self._waits_until = 0
        """No event is queued until this position is handled, because a successor would repeat it."""
        self._stream_queues: dict[str, deque[Event]] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._handle = handle
        self._isolation = access.isolation
        self._crash_updates = 0
        self._may_replay = asyncio.Event()
        """Set after the notices that earlier claims have passed over, which use the table's replay row."""
        self._reports = RetryReports(
            self._store, options.group, partition, access.feed.partition_count, self._retry_text
        )
        self._erasures = WatchedClaim(
            shared.erasures,
            self._store,
            partition,
            deletions_stream(partition, access.feed.partition_count),
            wanted=options.filter,
            release=self._release,
            progress=self,
        )

    @property
    def _given_up(self) -> asyncio.Event:
        return self._release.given_up

    @property
    def handled(self) -> int:
        """The position up to which all events are handled."""
        return self.progress.position

    @property
    def behind(self) -> int:
        """The lag, in positions."""
        return max(0, self.newest - self.progress.position)

    @property
    def is_releasing(self) -> bool:
        """Whether it starts no further events."""
        return self._given_up.is_set()

    @property
    def is_delayed(self) -> bool:
        """Whether an event waits before its next attempt."""
        return hasattr(self, "attempts") and self.attempts.delayed > 0

    @property
    def activity(self) -> str:
        """What it is doing, for the log of a partition without progress."""
        if not hasattr(self, "attempts"):
            return "the claim is not complete"
        if self.source.partition in self._shared.stopped:
            return "events that the read model needs were deleted, and `allsource groups show` names them"
        if self._reports.is_retrying:
            return "a call is being retried, and `allsource groups show` has its error"
        return (
            "the member waits for events from the store"
            if self.progress.is_idle
            else "a call has not returned"
        )

    @property
    def trouble(self) -> AllsourceError | None:
        """The error of the last read of the partition, if it has failed."""
        return None if self._events is None else self._events.trouble

    def save_if_caught_up(self) -> None:
        """Move the mark without delay after the last event, because its writer may wait for that."""
        is_caught_up = self.progress.is_idle and not self.behind
        if is_caught_up and not self._is_save_due.is_set() and self._shared.early_saves.take():
            self._is_save_due.set()
            self.progress.changed.set()

    def give_up(self) -> None:
        """Finish the events in progress and release the partition."""
        self._release.begin(Reason.REQUESTED)

    def note_stop(self) -> None:
        """Record soon that the member stops. However its process ends then, that is not a crash."""
        self._is_stopping = True
        self.progress.changed.set()

    def endings(self) -> list[tuple[int, MarksIn]]:
        """The partition and the mark that end an unfinished attempt. Any thread may ask."""
        if (attempt := self._attempt) is None or attempt == self._ended:
            return []
        return [(self.source.partition, MarksIn(current_history(self.lineage), [attempt_ended(attempt)]))]

    def look_at_claim(self) -> None:
        """Check that the claim is still valid, because the group's mark may have been reset."""
        self._is_doubtful = True
        self.progress.changed.set()

    async def run(self) -> None:
        """Run until the partition is released or lost. Raises `HandlerFailed` and permanent rejections."""
        self._isolation.unchecked.add(self)
        try:
            await self._run()
        except Unavailable:  # the client is closed
            raise
        except (HandlerFailed, Rejected) as failure:
            quoted = self.stopping.failed_event if hasattr(self, "stopping") else None
            await record_failure(
                self._access.store, self._options.group, self.source.partition, failure, quoted
            )
            raise
        finally:
            self._reports.close()
            self._erasures.close()
            for stream_queue in self._stream_queues.values():  # its parts hold this worker in a cycle
                stream_queue.clear()
            self._isolation.unchecked.discard(self)

    async def fence(self) -> None:
        """Claim the partition without handling it, so that its holder can no longer move the position."""
        with suppress(PartitionLost):  # that claim is newer than this call
            await self._claimed()

    async def store_start(self, stop: asyncio.Event, *, continues: bool) -> None:
        """Give the group a position here, unless it has one or `stop` is set. A permanent error is left to
        the member that is assigned the partition, which records it. For `continues`, see `_claimed`."""
        self._release = Release(self._options.group, stop)
        with suppress(AlreadyStarted, RetryAbandoned, HandlerFailed):
            while not stop.is_set():
                try:
                    await self._claimed(only_new=True, continues=continues)
                except PartitionLost as lost:  # the other member may end before it has stored a start
                    self.fenced_by = max(self.fenced_by, lost.details.get("generation", 0))
                    await pause(FIRST_S, stop)
                except Unavailable:  # the client is closed
                    raise
                except Rejected:
                    return
                else:
                    return

    async def _run(self) -> None:
        try:
            await self._hold()
        except RetryAbandoned:
            pass
        except (PartitionLost, BaseExceptionGroup) as error:
            first = _first_of(error) if isinstance(error, BaseExceptionGroup) else error
            if not isinstance(first, PartitionLost | HistoryChanged):
                raise first from first.__cause__
            self.fenced_by = max(self.fenced_by, first.details.get("generation", 0))
            # All partitions of a database change their history together, and the client logs that once.
            if not (self._access.can_move and first.details.get("new_history")):
                LOG.get().info("group %s: %s", self._options.group, first.message)

    async def _hold(self) -> None:
        options = self._options
        self._claim = await self._claimed()
        self._reports.generation = self._claim.generation
        if not self._claim.is_first:
            await persist(self._reports.inherit, self._given_up)
        # After the claim, because a member that widens the filter fences only the claims before it.
        read = partial(self._shared.definitions.read, self._store, self._given_up)
        stored = await persist(read, self._given_up)
        if not stored.admits(options.filter, is_ordered=options.ordered):
            raise PartitionLost(f"the filter has changed since {self.source} was assigned")
        await self._position.check_suspect(self._claim, self._feed.partition_count)
        self.parking = Parking(
            self._store,
            self._links,
            self._claim.parking,
            self._given_up,
            partition=self.source.partition,
            prefix=options.selection.prefix,
            on_deleted=options.on_deleted,
        )
        await persist(self._erasures.open, self._given_up)
        await persist(self.parking.load, self._given_up)
        await persist(
            partial(self._position.prepare, self._access, self._store, self._claim, stored), self._given_up
        )
        await self._position.open(self._claim, self.parking)
        await self.parking.end_interrupted_replays()
        if self._claim.skipped:
            await self.parking.drop_deleted(self._claim.skipped)
        self.stopping = Stopping(options, self._release, lambda: self.progress.position)
        self.attempts = Attempts(
            self._options,
            self._handle,
            self._claim,
            self.parking,
            self._position,
            self._access,
            self._record_attempt,
            self.stopping,
            self._member_slots,
            reports=self._reports,
            shared=self._shared,
            record_wait=self._record_wait,
        )
        self._update_unchecked()
        self.progress = HandledPositions(self._claim.position)
        # After a crash or a skip, a table can be ahead of the mark.
        self._marked = 0 if self._shared.positions.are_transactional else self._claim.position
        GIVEN_UP.set(self._given_up)
        try:
            async with asyncio.TaskGroup() as work:
                CANCELLED_WITH.set(idle := work.create_task(asyncio.Event().wait()))
                beside = [
                    idle,
                    work.create_task(self._keep_marking()),
                    work.create_task(self._erasures.keep_confirming(self._check_claim)),
                    work.create_task(self._replay_when_asked(work)),
                    work.create_task(self._position.watch(self._claim)),
                    work.create_task(
                        self._shared.calls.report_overdue(self.source.partition, self._reports)
                    ),
                ]
                following = work.create_task(self._follow_and_finish(work))
                try:
                    await asyncio.wait([following])  # awaiting the task would cancel it before `idle`
                except asyncio.CancelledError:
                    if not idle.cancelling():
                        idle.cancel()
                        following.cancel()
                    with suppress(Exception):  # the group raises it
                        await following  # passes on further cancellations, which the group does not
                    raise
                for task in beside:
                    task.cancel()
            if (failed := self.stopping.failed_event) is not None:
                self.progress.report(failed.position - 1)  # the earlier events of its batch are handled
            if self.stopping.failure is not None:
                raise self.stopping.failure
        finally:  # also after a failure or cancellation
            with suppress(TimeoutError):
                async with asyncio.timeout(LAST_MARK_S):
                    await self._save_final_position()
                    await self._reports.hand_over()

    async def _retry_text(self, text: str, *events: Event) -> str:
        """A retry is stored some time after its failure, and its event may be gone by then."""
        if len(events) == 1 and await persist(lambda: was_removed(self._store, events)):
            return REMOVED
        return text

    async def _record_wait(self, event: Event, failure: HandlerFailed) -> None:
        """The advice is to skip the event, so it becomes a failure only after all earlier events."""
        self._isolation.unchecked.discard(self)
        self._waits_until = max(self._waits_until, event.position)
        if self._options.concurrency == 1:
            self.progress.report(event.position - 1)  # the earlier events of its batch are handled
        if self._waits_at == event.position or self.progress.position < event.position - 1:
            return
        LOG.get().error("%s", failure.message)
        await self._move_mark(given_up=self._given_up)
        if await record_failure(self._access.store, self._options.group, event.partition, failure, event):
            self._waits_at = event.position

    def _update_unchecked(self) -> None:
        """Let events with a counted crash run, unless this partition has suspects without one."""
        if self._claim.crashes or not self.attempts.is_isolating:
            self._isolation.unchecked.discard(self)

    async def _claimed(self, *, only_new: bool = False, continues: bool = True) -> Claim:
        """With `continues`, a deleted group has had members ever since, so its "end" is the deletion."""
        options, partition = self._options, self.source.partition
        self.lineage = await persist(self._store.bind, self._given_up)
        self._shared.histories.setdefault(partition, current_history(self.lineage))
        position = self._shared.positions.for_claim(self._release, self.lineage, self._reports)
        self._position: ClaimPosition = position
        await persist(partial(position.convert, self._store, partition), self._given_up)

        async def begin() -> int:
            await position.note_start(self._store, partition, self._feed.partition_count)
            return await first_of(self._feed, self.source, options.start) - 1

        async def begin_new() -> int:
            fixed = await self._fixed_end() if continues and options.start == "end" else None
            self._shared.starts[partition] = await begin() if fixed is None else fixed
            return self._shared.starts[partition]

        async def begin_again() -> int:
            mark = await self._store.read_mark(partition, mark_of_group(options.group))
            await position.report_missing(partition, mark.position)
            return await begin()

        prefix = options.selection.prefix
        take = partial(claim, self._store, options.group, partition, position.table, begin_again, prefix)
        behind = partial(position.note_behind, self._store, partition, self._feed.partition_count)
        take = partial(take, lineage=self.lineage, begin_new=begin_new, note_behind=behind)
        try:
            claimed = await persist(
                lambda: take(above=self.fenced_by, check_new=self._check_new, only_new=only_new),
                self._given_up,
            )
        except MarkRefused as refused:
            raise PartitionLost(
                f"another member claimed partition {partition} first", **refused.details
            ) from refused
        if options.on_erased == "keep":
            await self._record_kind(KEEPS_ERASED, claimed)
        newest = partial(self._feed.newest, self.source)
        await position.check_claimed(claimed, lambda: persist(newest, self._given_up))
        return claimed

    async def _record_kind(self, kind: int, claimed: Claim) -> None:
        marks = [Mark(table_mark(self._options.group), kind, claimed.generation)]
        with suppress(MarkRefused):  # a retry, or a later claim
            await persist(partial(self._store.move_marks, claimed.partition, marks), self._given_up)

    async def _fixed_end(self) -> int | None:
        """The "end" of a group whose position a deletion has removed, or a recovery has lost."""
        partition, shared = self.source.partition, self._shared
        # The deletion has appended this link to the partition, atomically with its marks.
        deletion = await newest_deletion(self._store, self._links)
        group, met_in = self._options.group, shared.histories[partition]
        lost = await lost_start(self._access, group, self.source, self.lineage, met_in)
        if deletion is None:
            return lost
        return max(deletion.position, min(lost or 0, shared.starts.get(partition, 0)))

    async def _check_new(self) -> None:
        """Raise `HandlerFailed` if a restore may have lost the position, and `start` could be after it."""
        group, partition = self._options.group, self.source.partition
        if self._options.start == "beginning":
            return
        stream = stream_of_group(group)
        forks = await self._feed.lineage(
            EventSource("stream", partition_of(stream, self._feed.partition_count), stream)
        )
        if any(fork.after for fork in restores_of(forks)):
            raise HandlerFailed(
                f"group {group!r} is older than a restore, and has no position in partition {partition}."
                f" Its `start` could skip events. Choose a position with `allsource groups reset {group}"
                f" --partition {partition} --to start|end|TIME`",
                partition=partition,
                reason="position_lost",
            )

    # -- events

    async def _follow_and_finish(self, work: asyncio.TaskGroup) -> None:
        """Deleted events become the failure only once all earlier ones are handled, because its advice is
        to skip. After a release, the next member gets there again."""
        deleted = None
        try:
            await self._handle_passed_notices()
            self._may_replay.set()
            await self._follow(work)
        except RetryAbandoned:
            pass
        except EventsDeleted as error:
            deleted = error
        except asyncio.CancelledError as cancelled:
            clear_frames(cancelled.__traceback__)  # a `TaskGroup` keeps it in a cycle, and they hold events
            raise
        while self._tasks:
            await asyncio.wait(self._tasks)
        if deleted is not None and self.progress.is_idle:
            await self.stop_at(deleted)

    async def stop_at(self, deleted: EventsDeleted) -> None:
        """Fail or wait at deleted events. The caller has handled all earlier ones, and ends the work."""
        if self._options.table is None:
            self.stopping.reached_deleted(self.stopping.explained(deleted))
            return
        handled, given_up = self.progress.position, self._given_up
        with suppress(RetryAbandoned):
            error = await self.gap_stop.explained(deleted, handled, given_up)
            if error is not None and self._options.waits_at_gaps:
                await self.gap_stop.wait(error, handled, self._reports, given_up)
            elif error is not None:
                self.stopping.reached_deleted(error)

    async def _handle_passed_notices(self) -> None:
        """Handle the erasures before the claim's position, if the last claim may have ignored them. Its
        table may have been restored too, so all count. A table that cannot replay them needs a rebuild."""
        options, claimed, parking = self._options, self._claim, self.parking
        if claimed.has_read_notices or not options.routes_notices or options.on_erased == "keep":
            return
        records = deletions_stream(claimed.partition, self._feed.partition_count)
        read = partial(erasures_at, self._store, records, options.filter, range(1, claimed.position + 1))
        for notice in await persist(read, self._given_up):
            if self.is_releasing:
                raise RetryAbandoned
            is_known = parking.is_parked(notice) or notice.position in parking.discarded
            if not is_known and await self.admits(notice):
                if not self._position.can_replay:
                    return
                await self.attempts.handle_passed(notice)
        await self._record_kind(READS_NOTICES, claimed)

    async def _follow(self, work: asyncio.TaskGroup) -> None:
        selection, source = self._options.selection, self.source
        events = self._events = Subscription(
            BoundedFeed(self._feed, self._stage_bytes),
            selection._replace(partition=source.partition),
            after=write_cursor({source: self.progress.position + 1}, {source: self.lineage}),
            on_deleted=self._options.on_deleted,
        )
        events.held_bytes_max = self._stage_bytes
        if self._options.stops_at_gaps:
            events.is_loss = lambda _, span: self.gap_stop.has_gap(span)
        expect_founding(events, self.lineage)
        async with events, aclosing(self._spans_until_release(events)) as spans:
            async for span in spans:
                self.check_history(events.history_of(source))
                self.newest = span.newest
                if span.deleted:
                    LOG.get().warning(
                        "group %s: passing over %s at positions %d to %d of %s",
                        self._options.group,
                        pluralize(span.deleted, "deleted event"),
                        *(span.first, span.next - 1, source),
                    )
                wanted = await admitted(self._options, span.events, lambda _: self)
                is_concurrent = self._options.concurrency > 1
                if not await (
                    self._side_by_side(wanted, work) if is_concurrent else self.handle_in_turn(wanted)
                ):
                    return
                self.progress.reach(span.next - 1)
                if wanted:
                    self.save_if_caught_up()
                if span.next > span.newest:
                    self.attempts.end_isolation()
                self._update_unchecked()

    async def admits(self, event: Event) -> bool:
        """See `ClaimPosition.admits`."""
        return await self._position.admits(event, self._store)

    async def _spans_until_release(self, events: Subscription) -> AsyncGenerator[Span]:
        """One task ends the wait for all spans. `unless_given_up` would start two for each."""

        async def close_at_release() -> None:
            await self._given_up.wait()
            await events.close()

        closing = asyncio.create_task(close_at_release())
        joined_max = self._options.batch if self._options.is_read_model else 0
        try:
            while not self.is_releasing:
                span = await events.next_joined_span(joined_max)
                if not self.is_releasing:
                    yield span
        except AllsourceError:
            if not self.is_releasing:
                raise
        finally:
            closing.cancel()

    def check_history(self, history: int) -> None:
        """Raise `PartitionLost` unless the partition was claimed in this history."""
        if history != current_history(self.lineage):
            raise PartitionLost(
                f"{self.source} has begun a new history since it was claimed", new_history=True
            )

    async def handle_in_turn(self, events: list[Event]) -> bool:
        """Handle events one at a time. Returns False if the rest is left to the next member."""
        at = 0
        while at < len(events):
            is_single = self.attempts.is_isolating or self._shared.uncounted.has(events[at])
            some = events[at : at + (1 if is_single else max(self._options.batch, 1))]
            positions = [event.position for event in some]
            self.progress.begin(*positions)
            await self.attempts.record_first()
            try:
                if self._given_up.is_set() or not await self.attempts.handle(some):
                    return False
            except PartlyHandled as partly:
                partly.__traceback__ = None  # its frames hold it, and the events
                positions = [position for position in positions if position < partly.next.position]
            at += len(positions)
            self.progress.done(*positions)
            self._update_unchecked()
        return True

    async def _side_by_side(self, events: list[Event], work: asyncio.TaskGroup) -> bool:
        """Handle streams concurrently, each in order. Returns False if the rest is left to the next
        member."""
        for event in events:
            if self.attempts.is_isolating:
                if not await self.handle_in_turn([event]):
                    return False
                continue
            while self._is_queue_full and not self._given_up.is_set():
                self._dequeued.clear()
                await self._dequeued.wait()
            if self._given_up.is_set():
                return False
            self._queued += 1
            self._queued_bytes += size_of(event)
            self.progress.begin(event.position)
            await self.attempts.record_first()
            stream = _subject_of(event)
            stream_queue = self._stream_queues.get(stream)
            if stream_queue is not None:
                stream_queue.append(event)
                continue
            self._stream_queues[stream] = deque([event])
            self._begin(self._drain(stream), work)
        return True

    @property
    def _is_queue_full(self) -> bool:
        """Whether the next event must wait. The byte budget never leaves an allowed call unused."""
        concurrency, total = self._options.concurrency, self._options.total_concurrency
        if self.progress.position < self._waits_until:
            return True
        if self._queued_bytes >= self._stage_bytes:
            return self._queued >= min(concurrency, total or concurrency)
        return self._queued >= concurrency * AHEAD

    def _begin(self, handling: Coroutine[Any, Any, None], work: asyncio.TaskGroup) -> asyncio.Task[None]:
        """Start a task that is finished even if the partition is released."""
        task = work.create_task(handling)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _drain(self, stream: str) -> None:
        """Handle the queued events of one stream."""
        stream_queue = self._stream_queues[stream]
        while stream_queue:
            event = stream_queue.popleft()
            try:
                is_done = await self.attempts.handle([event])
            except RetryAbandoned:
                is_done = False
            self._dequeued.set()  # also lets `_side_by_side` see a release
            if not is_done:
                return  # keep the queue, so that later events of this stream do not start
            self.progress.done(event.position)
            self.stopping.check()
            self._queued -= 1
            self._queued_bytes -= size_of(event)
        del self._stream_queues[stream]
        self.save_if_caught_up()

    # -- marks

    async def _keep_marking(self) -> None:
        while True:
            await pause(aligned(MARK_EVERY_S), self._is_save_due)
            self.progress.changed.clear()
            self._is_save_due.clear()
            self.stopping.check()
            if self._is_doubtful:
                self._is_doubtful = False
                await self._check_claim()
            await self._move_mark()
            if self._is_stopping:
                await self._end_attempt()
            await self.progress.changed.wait()

    async def _end_attempt(self) -> None:
        if (attempt := self._attempt) is not None and attempt != self._ended:
            await self._move_mark(attempt_ended(attempt))
            self._ended = attempt

    async def _save_final_position(self) -> None:
        """Record the final position, and that the last attempt did not crash this process."""
        attempt = self._attempt
        await self._move_mark(
            *([] if attempt is None or attempt == self._ended else [attempt_ended(attempt)])
        )

    async def _move_mark(self, *others: Mark, given_up: asyncio.Event | None = None) -> None:
        """Move the group's mark to the end of the handled prefix. Raises `PartitionLost`, and as `persist`
        does."""
        position = self.progress.position
        marks = list(others)
        if position > self._marked:
            marks.append(Mark(mark_of_group(self._options.group), position, self._claim.generation))
            marks += self._position.marks_beside(position)
        if not marks:
            return

        async def move() -> None:
            if position > self._marked:
                await self._before_mark(position)
            await (self._store.move_marks if others else self._store.save)(self.source.partition, marks)

        try:
            await persist(move, given_up)
        except MarkRefused as refused:
            if refused.details.get("generation") != self._claim.generation:
                raise PartitionLost(
                    f"another member has claimed {self.source}", **refused.details
                ) from refused
            if others and len(marks) > len(others):  # one of them is already there
                await self._move_mark(given_up=given_up)
                await self._move_mark(*others, given_up=given_up)
        self._marked = max(self._marked, position)

    async def _before_mark(self, position: int) -> None:
        """Store what must be stored before the group's mark moves to this position."""

    async def _check_claim(self) -> None:
        name = mark_of_group(self._options.group)
        state = await persist(lambda: self._store.read_mark(self.source.partition, name))
        if state.generation != self._claim.generation:
            raise PartitionLost(f"the group's position in {self.source} was changed")

    async def _record_attempt(self, crashes: int | None) -> None:
        """See `attempts.Record`."""
        group = self._options.group
        attempt = attempt_at(self._claim, group, self.progress.position)
        marks = [] if attempt == self._attempt else [attempt]
        self._attempt = attempt
        if crashes is not None:
            self._crash_updates += 1
            marks.append(crashes_at(self._claim, group, self._crash_updates, crashes))
        await self._move_mark(*marks, given_up=self._given_up)

    # -- parked events

    async def _replay_when_asked(self, work: asyncio.TaskGroup) -> None:
        """Replay parked events whenever the stream of links requests it, including requests from before the
        claim."""
        await self._may_replay.wait()
        for stream in self.parking.replay_requested:
            await self._begin(self._replay_stream(stream), work)
        async with aclosing(self._replay_requests()) as links:
            async for link in links:
                wanted = link.json().get("stream")
                for stream in [wanted] if wanted else list(self.parking.by_stream):
                    await self._begin(self._replay_stream(stream), work)

    async def _replay_requests(self) -> AsyncGenerator[Event]:
        """The new links that ask for a replay. A partition without parked events does not poll for them."""
        first = await self.parking.requests_after() + 1
        source = EventSource("stream", partition_of(self._links), self._links)
        links = self._store.subscribe(stream=self._links, after=write_cursor({source: first}))
        links.trusts_cursor = True  # read under this claim
        expect_founding(links, self.lineage)
        async with links:
            async for link in links:
                if link.type == REPLAY_ASKED:
                    yield link
                elif discarded_event(link):  # a request for its stream follows
                    with suppress(RetryAbandoned):
                        await self.parking.read_discards()

    async def _replay_stream(self, stream: str) -> None:
        """Replay a stream's parked events in order, until one fails again."""
        with suppress(RetryAbandoned):
            while (event := await self.attempts.next_parked(stream)) is not None:
                if not await self.replay(event):
                    return

    async def replay(self, event: Event) -> bool:
        """Handle a parked event. Returns whether the replay of its stream continues. Raises as
        `Attempts.replay` does."""
        if not self._shared.positions.are_transactional or self.progress.position >= event.position:
            return await self.attempts.replay(event)
        await pause(MARK_EVERY_S, self._given_up)  # a table that is before the event would apply it again
        return not self._given_up.is_set()


async def admitted(
    options: Options, events: list[Event], worker_of: Callable[[int], PartitionWorker]
) -> list[Event]:
    """Those of the events just read that go on to the handler. `worker_of` takes a partition."""
    wanted = options.wanted(events)
    if not options.routes_notices:
        return wanted
    return [
        event
        for event in wanted
        if not (event.erased or is_record(event)) or await worker_of(event.partition).admits(event)
    ]


def _subject_of(event: Event) -> str:
    """The stream in whose order the event is handled. A notice must not overtake the events it removes."""
    return subject_of(event) or event.stream


def _first_of(group: BaseExceptionGroup[BaseException]) -> BaseException:
    """The error that ended the work. A lost partition takes precedence over the errors that it caused."""
    errors: list[BaseException] = []
    for error in group.exceptions:
        errors.append(_first_of(error) if isinstance(error, BaseExceptionGroup) else error)
    return next((error for error in errors if isinstance(error, PartitionLost)), errors[0])
