"""`Consumer`: this process as a member of a group.

Once a second it sends the coordinator a heartbeat with the partitions that it holds, and receives its
assignment. It claims new partitions and releases those that it has lost. A handler may take any amount of
time: a member keeps its partitions as long as it sends heartbeats.

A heartbeat with `leaves` promises that the member starts no more events. So a member whose calls are still
in progress confirms a pause with it.
"""

import asyncio
import os
import socket
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import compress
from math import inf
from typing import Any

from allsource.client.consuming.attempts import LastAttempt
from allsource.client.consuming.failures import record_failure
from allsource.client.consuming.filter_gap import FilterGap
from allsource.client.consuming.log import LOG
from allsource.client.consuming.lost_start import has_lost_its_stream
from allsource.client.consuming.notices import routing_notices
from allsource.client.consuming.options import Context, Handle, Options, ReplayContext
from allsource.client.consuming.ordered_worker import OrderedWorker
from allsource.client.consuming.outages import ProbedConnections
from allsource.client.consuming.partition_worker import PartitionWorker
from allsource.client.consuming.positions import EventCalls, Positions, mark_positions
from allsource.client.consuming.release import check_held
from allsource.client.consuming.results import finish, may_be_async
from allsource.client.consuming.retry import RetryAbandoned, aligned, pause, persist
from allsource.client.consuming.shared_names import checking_group_name
from allsource.client.consuming.shared_state import Backlog, SharedState
from allsource.client.consuming.store import Access, ConsumerStore
from allsource.client.errors import ClientClosed, HandlerFailed
from allsource.cluster.protocol.requests import MemberShare
from allsource.common.appending.causes import HandlerCall
from allsource.common.appending.contexts import CONTEXT, derived, only
from allsource.common.appending.outputs import batch_handler
from allsource.common.subscriptions.subscription import OnDeleted
from allsource.storage.groups.group_records import defining, read_definition
from allsource.storage.model.appends.append_context import NO_CONTEXT, AppendContext, caused_by
from allsource.storage.model.arguments import NUMBER_MAX, describe_value
from allsource.storage.model.errors import (
    AllsourceError,
    EventsDeleted,
    InvalidRequest,
    NotFound,
    OutcomeUnknown,
    Unavailable,
    WrongExpectedVersion,
)
from allsource.storage.model.events import Event
from allsource.storage.model.partition import partition_of
from allsource.storage.model.queries import MarksIn
from allsource.storage.model.reads.pages import ReadPartition
from allsource.storage.model.reads.subscriptions import EventSource
from allsource.storage.model.stream_names.group_filter import (
    Activity,
    Definition,
    GroupFilter,
    decide_filter,
)
from allsource.storage.model.stream_names.groups import DELETED, PAUSED, stream_of_group

BEAT_S = 1.0
VACANT_BEATS = 4
"""A group without holders for this many heartbeats has no members. A new coordinator assigns sooner."""
RELEASE_BEATS = 3
"""For this many heartbeats, a rebuild waits until the members have released their partitions."""
NOTICE_BEATS = 2
"""Within this many heartbeats, the members of a deleted group create it again."""
_STEADY_BEATS = 3
"""After this many equal responses, a member aligns its heartbeats with those of the other groups. During a
handover, that would make the new holder learn of the release a whole period late."""
_START_CHECK_S = 2.0
"""How long a member with `start="end"` looks for partitions without a position in an existing group."""
SILENT_S = 5.0
"""A member without a response to its heartbeats for this long is not ready."""
_PROBE_S = 0.5
_OVERLAP_CAUGHT = (
    "the handler has caught an error with the reason batch_overlaps, so that append is not stored. Let the"
    " error leave the handler"
)
_OVERLAPS = "the batch overlaps an earlier one, so its events are handled singly"
LEAVING_S = 2.0
"""The timeout of the last heartbeat. If it is lost, the other members wait for the session to expire."""


OnCall = Callable[[float, bool], None]
"""Takes the duration of a handler's call, and whether the call has returned."""


class FilterCheck:
    """Decides, at each heartbeat of one run, whether the member may hold partitions. It compares the
    member's filter with the one that its group has stored (`storage.model.stream_names.group_filter`).

    A group counts as vacant when it has had no holder for `vacant_s`. `fence` ends the claims of all other
    members, which may not have noticed a wider filter yet.
    """

    def __init__(
        self,
        store: ConsumerStore,
        options: Options,
        member: str,
        stop: asyncio.Event,
        *,
        vacant_s: float,
        fence: Callable[[], Awaitable[object]],
        gap: FilterGap,
    ) -> None:
        self._store, self._member, self._stop = store, member, stop
        self._group, self._own, self._is_ordered = options.group, options.filter, options.ordered
        self._vacant_s, self._fence, self._gap = vacant_s, fence, gap
        self._vacant_at: float | None = None
        self._stored = Definition()
        self._version = -1
        """The version of the group's stream at which `_stored` was read."""
        self._action = ""
        self._has_worked = False
        self.is_on_trial = False
        """Whether the member's filter is stored, and may still be refused for a gap."""
        self.is_superseded = False
        """Whether the group was widened from the member's filter, and no other member holds partitions. It
        does not wait for `vacant_s`, because a deployment would take the member for ready meanwhile."""

    @property
    def may_work(self) -> bool:
        """Whether the member's filter is the group's."""
        return self._action == "work"

    def lost_contact(self) -> None:
        """Handle a heartbeat that failed. A new coordinator does not know the holders at first."""
        self._vacant_at = None

    async def update(self, share: MemberShare) -> bool:
        """Handle the response to a heartbeat, and return whether the next one is due at once. Raises
        `InvalidRequest` if the filter conflicts with that of other members or would leave a gap, and
        `RetryAbandoned`."""
        if share.version != self._version:
            read = partial(read_definition, self._store, self._group)
            self._stored, self._version = await persist(read, self._stop), share.version
        others, stored = self._activity(share), self._stored
        is_waiting = self._action not in ("", "work")
        action, new = decide_filter(
            stored, self._member, self._own, others, is_waiting=is_waiting, is_ordered=self._is_ordered
        )
        if action == "superseded" and await self._gap.allows_rollback(stored, has_worked=self._has_worked):
            action, new = "work", Definition(self._member, self._own, ordered=stored.ordered)
        self._has_worked |= action == "work"
        if action == "order_conflict":
            raise InvalidRequest(
                f"group {self._group!r} is ordered, and this member is not. Pass ordered=True, or stop the"
                f" ordered members and run `allsource groups reset-filter {self._group}`"
                if stored.ordered
                else f"group {self._group!r} has members that are not ordered. Stop them first, or use"
                " another group",
                reason=action,
            )
        if action == "conflict":
            raise InvalidRequest(
                f"group {self._group!r} has members with the filter ({stored.filter}), and neither that nor"
                f" this member's ({self._own}) covers the other, so events would be skipped. Stop those"
                " members first, deploy a filter that covers both, or use another group",
                reason="filter_conflict",
            )
        if not share.paused:  # a paused group has no holders in any case
            self.is_superseded = (
                action != "work" and others != "busy" and stored.was_widened_from(self._own)
            )
        if new is not None and not await self._define(await self._gap.replacing(stored, new), share):
            return True
        self.is_on_trial = action == "work" and self._stored.former is not None
        if self.is_on_trial:
            assert self._stored.former is not None
            self._action = ""
            if new is None:  # or else the next heartbeat first brings the version of the group's stream
                await self._end_trial(self._stored.former, share)
            return True
        if action == self._action:
            return False
        self._action = action
        await self._report()
        return True

    def _activity(self, share: MemberShare) -> Activity:
        now = asyncio.get_running_loop().time()
        is_busy = any(holder != self._member for _, holder in share.holders)
        if is_busy or share.paused or self.may_work:
            self._vacant_at = None
            return "busy" if is_busy else "unknown"
        if self._vacant_at is None:
            self._vacant_at = now + self._vacant_s
        return "vacant" if now >= self._vacant_at else "unknown"

    async def _define(self, new: Definition, share: MemberShare) -> bool:
        """Store a definition. Returns False if the group has changed since the heartbeat."""
        old = self._stored.filter
        if new.former is not None and (missed := await self._gap.find(new)):
            if (
                await persist(partial(read_definition, self._store, self._group), self._stop)
            ) != self._stored:
                return False  # another member may have handled that event
            raise self._gap.refusal(new.former, missed)
        if not await self._store_definition(new, share):
            return False
        if old is not None:
            change = f"group {self._group}: the filter changes from ({old}) to ({self._own})"
            if self._own == old:
                LOG.get().info("group %s is ordered from now on", self._group)
            elif self._own.covers(old):
                LOG.get().info("%s", change)
            else:
                LOG.get().warning("%s; events that only the old one selects are no longer handled", change)
            if new.former is None:
                await self._fence()
        return True

    async def _end_trial(self, former: GroupFilter, share: MemberShare) -> None:
        """Members with the former filter may have passed over further events since the first search."""
        await self._fence()
        missed = await self._gap.find(self._stored)
        if await self._store_definition(self._stored.after_trial(has_passed=not missed), share) and missed:
            raise self._gap.refusal(former, missed)

    async def _store_definition(self, new: Definition, share: MemberShare) -> bool:
        events = defining(new, paused=share.paused)
        append = partial(self._store.append, stream_of_group(self._group), events, share.version)
        try:
            await persist(append, self._stop)
        except WrongExpectedVersion:
            return False
        self._stored = new
        return True

    async def _report(self) -> None:
        group, own, stored = self._group, self._own, self._stored.filter
        if self._action == "wait" and self._is_ordered and not self._stored.ordered:
            LOG.get().warning(
                "group %s: this ordered member waits until the group has no other members", group
            )
        elif self._action == "wait":
            LOG.get().warning(
                "group %s: this member takes no partitions while the group has the filter (%s), which its"
                " own (%s) does not cover",
                *(group, stored, own),
            )
        elif self._action == "superseded":
            error = InvalidRequest(
                f"group {group!r}: no member has the group's filter ({stored}), and members with its"
                f" earlier filter ({own}) would skip events. Start a member with the wider filter, or"
                f" accept the narrower one with `allsource groups reset-filter {group}`"
            )
            LOG.get().error("%s", error.message)
            await record_failure(self._store, group, 0, error)


def _new_name() -> str:
    return f"{socket.gethostname()[:60]}-{os.getpid()}-{os.urandom(3).hex()}"


class Consumer[H: Callable[..., Any]]:
    """A handler and its group. `await run()` runs until `stop()` is called or the task is cancelled.

    Calling the consumer calls the handler, which is useful in tests.
    """

    def __init__(
        self,
        access: Access,
        options: Options,
        handler: H,
        *,
        positions_of: Callable[[Options, ProbedConnections | None], Positions] = mark_positions,
    ) -> None:
        """Raises `InvalidRequest` for a handler that would block the event loop."""
        if not may_be_async(handler):
            raise InvalidRequest(
                f"{describe_value(handler)} is not an `async def`: make it one, or use"
                " `BlockingClient`, which "
                "takes plain functions"
            )
        self.handler = handler
        """The decorated function."""
        self.member = ""
        """This member's name in the group. It is generated at the first run, because a program may create
        the consumer before it forks its workers."""
        self._access = access
        self._options = options.for_handler(handler, closes=False)
        self._worker_tasks: dict[int, asyncio.Task[None]] = {}
        self._held: dict[int, PartitionWorker | OrderedWorker] = {}
        """By partition. An ordered member has one worker for all, under the number 0."""
        self._stop = asyncio.Event()
        self._wakeup = asyncio.Event()
        self._fenced_by: dict[int, int] = {}
        self._failure: HandlerFailed | EventsDeleted | None = None
        self._is_running = False
        self._has_start = self._has_group = self._is_superseded = False
        self._probed: ProbedConnections | None = None
        """Has `probe_database` for the handler's database, if the consumer has no table."""
        self._has_batch_out: Callable[[], bool] = bool
        """Whether an HTTP worker has events, which it starts without asking this member."""
        self._positions_of = positions_of
        self._shared = self._new_state()
        self._partition_count = 0
        self._heard_at = -inf
        """When the coordinator last responded to a heartbeat."""
        self._on_call: OnCall | None = None
        self._checking: asyncio.Task[None] | None = None

    def _new_state(self) -> SharedState:
        positions = self._positions_of(self._options, self._probed)
        return SharedState(self._options, positions, _store_of(self._access), self._access, self.handler)

    def __call__(self, *arguments: Any) -> Any:
        return self.handler(*arguments)

    @property
    def partitions(self) -> tuple[int, ...]:
        """The partitions that this member holds now."""
        if self._options.ordered and self._worker_tasks:
            return tuple(range(self._partition_count))
        return tuple(sorted(self._worker_tasks))

    async def rebuild(
        self, clear: Callable[[Any], Any] | None = None, *, on_deleted: OnDeleted | None = None
    ) -> None:
        """Empty a projection with a table, so that the group handles all events again.

        It starts at the time in `start`, and otherwise at the beginning.

        `clear(connection)` deletes the application's rows, and must not commit. It is an `async def` for a
        `PostgresTable` and an `AsyncEngine`, and otherwise a plain function. The default is the `clear` of
        `read_model`. The same transaction resets the group's positions and fences its members. Then the
        parked events are forgotten, and the group resumes. The call does not wait for the replay, which the
        running members do, or else the next `run`.

        If it is interrupted, the group may stay paused: call it again. If the read model would stop at
        deleted events, it raises `EventsDeleted` and changes nothing. `on_deleted="skip"` accepts those
        gaps, and no later ones. The default is the consumer's setting.
        """
        self._options = self._options.for_handler(self.handler)
        await self._shared.positions.rebuild(
            self._access, self._options, clear, on_deleted, RELEASE_BEATS * BEAT_S
        )

    def stop(self) -> None:
        """Finish the events in progress and let `run` return, even if it has not started yet. If the
        cluster is unreachable, another member handles again whatever could not be recorded."""
        self._stop.set()
        self._wakeup.set()
        for worker in self._held.values():
            worker.note_stop()

    async def run(self) -> None:
        """Join the group and handle its events. With `poison="stop"`, raises `HandlerFailed` if the
        handler uses up its attempts, after the other events in progress have finished. Also raises the
        cluster's permanent rejections.

        Cancelling it cancels the handlers in progress, and another member handles their events again.
        """
        if self._is_running:
            raise InvalidRequest("this consumer is already running")
        # The program may have registered more event types since the consumer was declared.
        self._options = self._options.for_handler(self.handler)
        self._is_running = True
        self.member = self.member or _new_name()
        self._shared = self._new_state()
        self._shared.erasures.has_batch_out = self._has_batch_out
        self._shared.member = self.member
        self._handle = self._shared.positions.handle_with(self._adapted_handler(), self._event_calls())
        watching = asyncio.create_task(self._shared.watch(self._troubles, self._backlogs))
        probing = asyncio.create_task(self._shared.database.watch())
        try:
            with checking_group_name(self._access.address, self._options.group, self.handler):
                await self._work()
        finally:
            watching.cancel()
            probing.cancel()
            if self._checking is not None:
                self._checking.cancel()
                self._checking = None
            self._shared.positions.close()
            for task in self._worker_tasks.values():
                task.cancel()
            await asyncio.gather(watching, probing, *self._worker_tasks.values(), return_exceptions=True)
            for probe in self._shared.calls.probes:
                probe.cancel()
            self._worker_tasks.clear()
            self._held.clear()
            self._stop, self._wakeup = asyncio.Event(), asyncio.Event()  # the next loop may be another
            self._failure = None
            self._is_running = False
            await self._leave()

    async def _troubles(self) -> dict[int, AllsourceError]:
        """The errors of the partitions that cannot be read. An ordered member logs its own."""
        workers = [each for each in self._held.values() if isinstance(each, PartitionWorker)]
        errors = {each.source.partition: each.trouble for each in workers if each.trouble is not None}
        # A subscription keeps its error until its long poll has returned, so a read confirms it.
        down = await asyncio.gather(*map(self._is_unavailable, errors))
        return dict(compress(errors.items(), down))

    async def _is_unavailable(self, partition: int) -> bool:
        with suppress(AllsourceError, TimeoutError):
            async with asyncio.timeout(_PROBE_S):
                await self._access.feed.newest(EventSource("partition", partition))
            return False
        return True

    async def _backlogs(self) -> dict[int, Backlog]:
        """The held partitions with unhandled events. It asks the store, because a worker that hangs knows
        of no new events."""
        held = self.partitions
        found = await asyncio.gather(*map(self._backlog, held))
        return {partition: backlog for partition, backlog in zip(held, found, strict=True) if backlog}

    async def _backlog(self, partition: int) -> Backlog | None:
        newest = 0
        with suppress(AllsourceError, TimeoutError):  # `OutageLog` reports an unavailable partition
            async with asyncio.timeout(SILENT_S):
                newest = await self._access.feed.newest(EventSource("partition", partition))
        position = handled_position(self, partition)
        if position is None or newest <= position:
            return None
        call = self._shared.calls.describe(partition)
        if not self._shared.stopped and (awaited := waits_for(self)):
            return Backlog(position, f"the member waits for {awaited}{call}")
        return Backlog(position, self._held[0 if self._options.ordered else partition].activity + call)

    async def _work(self) -> None:
        options = self._options
        self._partition_count = self._access.feed.partition_count
        self._slots = asyncio.Semaphore(options.total_concurrency or NUMBER_MAX)
        check = FilterCheck(
            self._access.store,
            options,
            self.member,
            self._stop,
            vacant_s=VACANT_BEATS * BEAT_S,
            fence=self._fence,
            gap=FilterGap(self._access, options, self._shared.positions, self._stop),
        )
        try:
            await persist(self._check_readable, self._stop)
            await self._store_start()
            share = await persist(lambda: self._beat(check), self._stop)
        except RetryAbandoned:
            return
        version, previous, unchanged = share.version, share, 0
        confirms = False
        while True:
            previous, unchanged = share, unchanged + 1 if share == previous else 0
            self._shared.is_paused = share.paused
            if share.version != version:  # the group was changed, and perhaps its marks
                version = share.version
                for worker in self._held.values():
                    worker.look_at_claim()
            if not self._stop.is_set():
                with suppress(RetryAbandoned):
                    if await check.update(share):  # it also creates a deleted group that has members
                        self._wakeup.set()
                    self._is_superseded = check.is_superseded
                    self._has_group = self._has_group or not check.is_on_trial
            self._check_others(share)
            if self._stop.is_set() and not self._worker_tasks:
                self._reap_workers()
                return
            self._take_up(
                share if check.may_work and not self._stop.is_set() else share._replace(partitions=())
            )
            if confirms != self._owes_confirmation(share):  # a pause waits for it, or a resume for its end
                self._wakeup.set()
            is_steady = unchanged >= _STEADY_BEATS and bool(share.partitions)
            await pause(aligned(BEAT_S) if is_steady else BEAT_S, self._wakeup)
            self._wakeup.clear()  # before the heartbeat, during which a worker may end or a stop may arrive
            self._reap_workers()
            confirms = self._owes_confirmation(share)
            try:
                share = await self._beat(check, confirms=confirms)
            except ClientClosed:
                raise
            except Unavailable, OutcomeUnknown:  # no coordinator: keep the current partitions
                share = share._replace(partitions=self.partitions)
                check.lost_contact()

    def _check_others(self, share: MemberShare) -> None:
        """Start a check of the other members, which must not delay a heartbeat."""
        others = [held for held in share.holders if held[1] != self.member]
        if others and (self._checking is None or self._checking.done()):
            self._checking = asyncio.create_task(self._look_at(others))

    async def _look_at(self, others: list[tuple[int, str]]) -> None:
        try:
            await self._shared.positions.check_others(self._access.store, others)
        except HandlerFailed as failure:
            self._fail(failure)

    def _fail(self, failure: HandlerFailed | EventsDeleted) -> None:
        LOG.get().error("%s", failure.message)
        self._failure = self._failure or failure
        self.stop()

    def _owes_confirmation(self, share: MemberShare) -> bool:
        return share.paused and bool(self._worker_tasks) and not self._has_batch_out()

    async def _check_readable(self) -> None:
        """Raise `AccessDenied` if the group would get a new filter whose streams the user may not read. The
        read finds no event, but unlike one from `NUMBER_MAX`, it needs the grant."""
        store, group, wanted = self._access.store, self._options.group, self._options.filter
        if (await read_definition(store, group)).filter != wanted:
            partition = partition_of(stream_of_group(group), self._partition_count)
            read = ReadPartition(
                partition, NUMBER_MAX - 1, 1, prefix=wanted.prefix, prefixes=wanted.prefixes
            )
            await store._read_page(read)

    async def _store_start(self) -> None:
        """Store the end of every partition in which the group is new. The first assignment can take
        seconds, or wait for a resume, and an end that was found then would skip the events in between."""
        options = self._options
        if options.start == "end":
            has_filter = await persist(self._has_filter, self._stop)
            continues = has_filter or await persist(self._outlives_deletion, self._stop)
            # A group with a filter can lack positions too, as after a deletion while it had members. But it
            # usually has them, and an unavailable partition must not keep the member from the others.
            with suppress(TimeoutError):
                async with asyncio.timeout(_START_CHECK_S if has_filter else None):
                    workers = map(self._worker, range(self._partition_count))
                    storing = [worker.store_start(self._stop, continues=continues) for worker in workers]
                    for error in await asyncio.gather(*storing, return_exceptions=True):
                        if error is not None:
                            raise error
        self._has_start = True

    async def _outlives_deletion(self) -> bool:
        """Whether the group was deleted, and has other members that continue from there. Those of a paused
        group hold no partitions, and show only by creating the group again. A recovery that has lost the
        group's stream counts too."""
        store, group = self._access.store, self._options.group
        try:
            newest = (await store.read_stream(stream_of_group(group), limit=2, backward=True)).events
        except NotFound:
            return await has_lost_its_stream(self._access, group)
        wait_s = 0.0
        if [event.type for event in newest] == [DELETED, PAUSED]:
            wait_s = NOTICE_BEATS * BEAT_S - max(0.0, time.time() - newest[0].timestamp_us / 1e6)
        end = time.monotonic() + wait_s
        while not ((await self._access.beat(group)).holders or await self._has_filter()):
            if time.monotonic() >= end or self._stop.is_set():
                return False
            await pause(BEAT_S / 10, self._stop)
        return True

    async def _has_filter(self) -> bool:
        return (await read_definition(self._access.store, self._options.group)).filter is not None

    async def _beat(self, check: FilterCheck, *, confirms: bool = False) -> MemberShare:
        leaves = confirms or self._stop.is_set() or not check.may_work
        if leaves:
            for worker in self._held.values():
                worker.give_up()
        behind = sum([worker.behind for worker in self._held.values()])
        beat = self._access.beat(
            self._options.group,
            self.member,
            self.partitions,
            behind=behind,
            leaves=leaves,
            ordered=self._options.ordered,
            has_prefixes=bool(self._options.filter.prefixes),
        )
        sent_at = time.monotonic()
        try:
            share = await beat
        except (Unavailable, OutcomeUnknown) as error:
            self._shared.outages.heartbeat(error)
            raise
        self._shared.outages.heartbeat(None)
        self._shared.erasures.heard(sent_at)
        self._heard_at = time.monotonic()
        return share

    def _worker(self, partition: int) -> PartitionWorker:
        fenced_by = self._fenced_by.get(partition, 0)
        return PartitionWorker(
            self._access,
            self._options,
            self._handle,
            partition,
            self._slots,
            fenced_by,
            shared=self._shared,
        )

    def _ordered_worker(self, share: MemberShare) -> OrderedWorker:
        fenced_by = self._fenced_by.get(0, 0)
        return OrderedWorker(
            self._access, self._options, self._handle, share.version, fenced_by, self._shared
        )

    async def _fence(self) -> None:
        partitions = range(self._partition_count)
        await asyncio.gather(*[self._worker(partition).fence() for partition in partitions])

    async def _leave(self) -> None:
        with suppress(Unavailable, OutcomeUnknown, TimeoutError):
            async with asyncio.timeout(LEAVING_S):
                await self._access.beat(self._options.group, self.member, (), leaves=True)

    def _take_up(self, share: MemberShare) -> None:
        """Claim newly assigned partitions, and release those that are no longer assigned."""
        assigned = share.partitions
        if self._options.ordered:
            assigned = (0,) if len(assigned) == self._partition_count else ()
        for partition in assigned:
            if partition not in self._worker_tasks:
                worker = self._ordered_worker(share) if self._options.ordered else self._worker(partition)
                task = asyncio.create_task(worker.run())
                task.add_done_callback(lambda _: self._wakeup.set())
                self._worker_tasks[partition], self._held[partition] = task, worker
        for partition, worker in self._held.items():
            if partition not in assigned:
                worker.give_up()

    def _reap_workers(self) -> None:
        """Remove finished workers and raise their errors. After a handler failure, the other workers first
        finish their events in progress."""
        for partition, task in list(self._worker_tasks.items()):
            if task.done():
                del self._worker_tasks[partition]
                self._fenced_by[partition] = self._held.pop(partition).fenced_by
                try:
                    task.result()
                except (HandlerFailed, EventsDeleted) as failure:
                    self._fail(failure)
        if self._failure is not None and not self._worker_tasks:
            raise self._failure

    def _event_calls(self) -> EventCalls:
        options, on_call = self._options, self._on_call
        routed = routing_notices(self.handler, options)
        calls, running = self._shared.calls, self._shared.calls.coroutines

        async def call(
            handler: Callable[[Event], Awaitable[object]], event: Event, context: Context
        ) -> None:
            token, is_replay = CONTEXT.set(_context_of(event, options)), type(context) is ReplayContext
            call = HandlerCall(context.group, event.partition, [event], True, is_replay)
            try:
                with call:
                    work = handler(event) if on_call is None else _timed(on_call, handler, event)
                    running[call] = work
                    await (calls.with_timeout(call) if calls.cancels else work)
            finally:
                running.pop(call, None)
                CONTEXT.reset(token)

        async def checked(event: Event, connection: object) -> None:
            if (result := await routed(event, connection)) is not None:
                await finish(result)

        in_thread = getattr(self.handler, "__in_thread__", None)
        return EventCalls(checked, call, partial(is_releasing, self), in_thread)

    def _adapted_handler(self) -> Handle:
        """The handler, adapted to take a list of events."""
        handler, options = routing_notices(self.handler, self._options), self._options
        calls, running = self._shared.calls, self._shared.calls.coroutines

        def call_of(events: list[Event], context: Context) -> HandlerCall:
            flags = options.concurrency == 1, type(context) is ReplayContext
            if options.batch and isinstance(worker := self._held.get(0), OrderedWorker):
                return HandlerCall(context.group, worker.positions, events, *flags)
            return HandlerCall(context.group, context.partition, events, *flags)

        async def batch(events: list[Event], context: Context) -> None:
            check_held()
            with batch_handler(), only(CONTEXT.get() or NO_CONTEXT), call_of(events, context) as call:
                try:
                    running[call] = work = handler(events, context)
                    await finish(await (calls.with_timeout(call) if calls.cancels else work))
                except Exception as error:
                    if call.must_divide:
                        raise LastAttempt(_OVERLAPS, context.attempt, parks=False) from error
                    raise
                finally:
                    running.pop(call, None)
                if call.must_divide and not await self._shared.positions.may_have_committed(context):
                    raise LastAttempt(_OVERLAPS, context.attempt, parks=False)
                if call.must_divide:
                    LOG.get().error("group %s: %s", context.group, _OVERLAP_CAUGHT)

        async def singly(events: list[Event], context: Context) -> None:
            check_held()
            token = CONTEXT.set(_context_of(events[0], options))  # `only` would add a microsecond
            call = call_of(events, context)
            try:
                with call:
                    running[call] = work = handler(events[0], context)
                    if (result := await (calls.with_timeout(call) if calls.cancels else work)) is not None:
                        running[call] = work = finish(result)
                        await work
            finally:
                running.pop(call, None)
                CONTEXT.reset(token)

        handle = batch if options.batch else singly
        return handle if self._on_call is None else partial(_timed, self._on_call, handle)


def _context_of(event: Event, options: Options) -> AppendContext:
    """What the handler of a single event adds to its appends."""
    outer = CONTEXT.get()
    return derived(caused_by(event).within(outer), outer) if options.causation else outer or NO_CONTEXT


async def _timed(on_call: OnCall, handle: Callable[..., Awaitable[object]], *arguments: object) -> None:
    began = time.monotonic()
    try:
        await handle(*arguments)
    except RetryAbandoned:  # the claim was given up before the handler began
        raise
    except BaseException:
        on_call(time.monotonic() - began, False)
        raise
    on_call(time.monotonic() - began, True)


def time_calls(consumer: Consumer[Any], on_call: OnCall) -> None:
    """Report each call of the handler, from the next run on."""
    consumer._on_call = on_call


def options_of(consumer: Consumer[Any]) -> Options:
    """The options with which the member runs."""
    return consumer._options


def access_of(consumer: Consumer[Any]) -> Access:
    """The member's access to its store."""
    return consumer._access


@contextmanager
def attended(consumer: Consumer[Any]) -> Iterator[None]:
    """Surrounds a run whose result somebody awaits: the member stops where it would wait at an event."""
    options = consumer._options
    poison = "stop" if options.poison == "wait" else options.poison
    consumer._options = options._replace(poison=poison, waits_at_gaps=False)
    try:
        yield
    finally:
        consumer._options = options


def _store_of(access: Access) -> str:
    return "the store's database" if access.can_move else "the cluster"


def has_start(consumer: Consumer[Any]) -> bool:
    """Whether the member's `start` no longer depends on when it gets its partitions."""
    return consumer._has_start or consumer._options.start != "end"


def has_group(consumer: Consumer[Any]) -> bool:
    """Whether the member has found its group, or created it."""
    return consumer._has_group


def waits_for(consumer: Consumer[Any]) -> str:
    """What keeps a running member from its work, if anything. Any thread may ask."""
    if time.monotonic() - consumer._heard_at > SILENT_S or not consumer._has_group:
        return _store_of(consumer._access)
    group = consumer._options.group
    if consumer._shared.stopped:
        return f"`allsource groups accept-gaps {group}`, because events that it needs were deleted"
    if consumer._is_superseded:
        return f"a member with its wider filter, or for `allsource groups reset-filter {group}`"
    return "" if consumer._shared.database.error is None else "its database"


def endings_of_attempts(consumer: Consumer[Any]) -> list[tuple[int, MarksIn]]:
    """The marks that a stop has yet to store, with their partitions. Any thread may ask."""
    return [ending for worker in list(consumer._held.values()) for ending in worker.endings()]


def release(consumer: Consumer[Any], partition: int) -> None:
    """Give up a partition and what was prefetched of it. The member claims it again if it is assigned."""
    if (worker := consumer._held.get(0 if consumer._options.ordered else partition)) is not None:
        worker.give_up()


def handled_position(consumer: Consumer[Any], partition: int) -> int | None:
    """The position up to which the member has handled a partition; None if it does not hold it."""
    worker = consumer._held.get(0 if consumer._options.ordered else partition)
    if isinstance(worker, OrderedWorker):
        return worker.handled_position(partition)
    return None if worker is None else worker.progress.position


def report_handled(consumer: Consumer[Any], partition: int, position: int) -> None:
    """Record that the handler's call in progress has handled a partition up to this position."""
    worker = consumer._held.get(0 if consumer._options.ordered else partition)
    if isinstance(worker, OrderedWorker):
        worker.report_handled(partition, position)
    elif worker is not None:
        worker.progress.report(position)


def is_delayed(consumer: Consumer[Any], partition: int) -> bool:
    """Whether an event of this partition waits before its next attempt, in a group that is not ordered."""
    worker = consumer._held.get(partition)
    return isinstance(worker, PartitionWorker) and worker.is_delayed


def is_releasing(consumer: Consumer[Any], partition: int) -> bool:
    """Whether the member starts no further events of this partition."""
    worker = consumer._held.get(0 if consumer._options.ordered else partition)
    return worker is None or worker.is_releasing
