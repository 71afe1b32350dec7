"""The core of the write path: drains the append queue and proposes batches to Raft.

Appends collect in the bounded `LockFreeEventQueue`. Once per loop iteration, `Batcher.propose_queued`
drains the queue, decides each append, and proposes a partition's accepted appends as *one* entry. They
share one write, one sync and one frame per peer. When the entry commits, `Responder` responds to all of
them. No code awaits an individual append.

A batch (`pending`) is proposed at the end of that run. It is proposed earlier if it is full, or if a
response depends on one of its appends, because a read barrier must not wait for an index that does not
exist. Until then the batch is in no log, so the appends of a dropped batch were definitely not stored.
"""

from __future__ import annotations

from collections.abc import Callable, Generator

from allsource.cluster.budgets.time_slices import Scheduler
from allsource.cluster.consensus.messages import RoleChange
from allsource.cluster.protocol.requests import AppendRequest
from allsource.config.schema import Limits
from allsource.node.observe.instruments import Instruments
from allsource.node.requests.context import Consensus, RequestContext
from allsource.node.requests.faults import OnFault, not_expected
from allsource.node.requests.queue import LockFreeEventQueue, ServiceRate
from allsource.node.requests.upgrade_gate import UpgradeGate
from allsource.node.requests.write.oversized import (
    HIGHEST_LIMITS,
    first_id_of,
    is_own,
    may_repeat,
    own_limits,
)
from allsource.node.requests.write.pending import PendingAppends, Proposed, Responder
from allsource.node.requests.write.preparation import Preparation
from allsource.node.requests.write.tag_quota import LIMIT, charge_quota
from allsource.storage.interface import Refusal, Storage
from allsource.storage.model.appends.append import (
    accepts_later_time,
    check_append,
    check_append_in_steps,
    may_change_timers,
    size_of,
)
from allsource.storage.model.appends.append_fields import NO_OPTIONS, options_of
from allsource.storage.model.appends.conditions import Unfinished
from allsource.storage.model.appends.decision import (
    DuplicateIds,
    ExpectationFailed,
    decide,
    size_in_record,
    skipped_versions,
)
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.chunks import CheckedEvents
from allsource.storage.model.clock import AHEAD_MAX_US, too_far_ahead
from allsource.storage.model.entry import NewAppend, archives
from allsource.storage.model.errors import (
    AccessDenied,
    AllsourceError,
    Corrupt,
    InvalidRequest,
    NoMajority,
    Overloaded,
    QueueFull,
    TooLarge,
    Unavailable,
    UpgradeRequired,
    WrongExpectedVersion,
)
from allsource.storage.model.lookups import STEP_WORK, LimitReached
from allsource.storage.model.partition import DOT_SEGMENTS, dot_segment_refused
from allsource.storage.model.timer_rules.timed_append import Decision, with_timers
from allsource.storage.model.timer_state.timer_scan import TimerScan
from allsource.storage.model.times import time_of_append
from allsource.storage.pacing import Interrupted
from allsource.storage.reading.entries import RecentEntries
from allsource.storage.reading.log_view import LogView

RUN_US = 10_000
"""Approximate time limit of one run. An append costs from 20 us to 10 ms, and heartbeats must go out in
between. Its size does not tell which, because its decision may read large records, so the run reads the
clock after each. What stays in the queue provides backpressure."""
SHARED_RUN_US = 250
"""The time limit while several users are active: about ten appends, or one large one. A longer run is more
efficient, but other users must wait for it to end."""
CHECKED_APART_BYTES = 16 << 10
"""While several users are active, an append of this size is validated ahead of time, over several loop
iterations. Validation is half of its cost."""
HUGE_BYTES = 256 << 10
"""An append of this size, unpacked or in memory, is validated ahead of time even for a single user."""
_TIMER_BYTES = 2_048
"""The change of a timer counts as an event of this size."""
_PARTS_AT_ONCE = 256
"""A huge append with more parts is decided in another loop iteration than it is written."""
PENDING_MAX = 2_048
PENDING_US = 250_000
"""How many appends may wait for a quorum: `PENDING_MAX`, or as many as commit in `PENDING_US` if that is
more. The rest stay in the queue, where they can still fail definitely. A proposed append that is not
confirmed in time has an unknown outcome."""


class Batcher:
    """Decides appends and proposes them in batches.

    `retry` receives requests whose attempt here ended without a response. `now_us` is the monotonic clock
    for deadlines, and `wall_us` the clock for event timestamps. `scheduler` limits the time spent on
    responses. `entries` supplies the stored entries from which duplicates are answered.
    """

    def __init__(  # noqa: PLR0913
        self,
        driver: Consensus,
        store: Storage,
        entries: RecentEntries,
        queue: LockFreeEventQueue[RequestContext],
        limits: Limits,
        instruments: Instruments,
        *,
        retry: Callable[[RequestContext], None],
        now_us: Callable[[], int],
        wall_us: Callable[[], int],
        scheduler: Scheduler,
        on_fault: OnFault = not_expected,
        control: int = -1,
        tag_bytes_of: Callable[[str], int | None] = lambda user: None,
        deduplication_window_us: int = NUMBER_MAX,
        clock_lag_us: Callable[[], int] = lambda: 0,
        upgrades: UpgradeGate,
    ) -> None:
        """`control` is the partition of the system streams, to which only nodes append. `tag_bytes_of`
        returns how many bytes a user may store under one tag, or None for no limit. `clock_lag_us` is
        `ClusterClock.lag`."""
        self._upgrades = upgrades
        self._clock_lag_us = clock_lag_us
        self._control = control
        self._deduplication_window_us = deduplication_window_us
        self._allows_reserved = limits.reserved_streams == "allow"
        self._tag_bytes_of = tag_bytes_of
        self._instruments = instruments
        self._rate = ServiceRate()
        self._now = 0
        self._timestamp_us = 0
        self._pressure: Refusal | None = None
        self._on_fault = on_fault
        self._driver = driver
        self._replica = driver.replica
        self._store = store
        self._entries = entries
        self._queue = queue
        self._limits = limits
        self._retry = retry
        self._now_us = now_us
        self._wall_us = wall_us
        self._scheduler = scheduler
        self._responder = Responder(
            driver, entries, queue, self._rate, instruments, retry=retry, now_us=now_us, scheduler=scheduler
        )
        self._backlogs: dict[int, PendingAppends] = {}
        self._open: list[PendingAppends] = []
        """The partitions in which this run opened a batch. Some may be proposed already."""
        self._touched: dict[int, LogView] = {}
        self._checking: tuple[RequestContext, Generator[None, None, list[CheckedEvents]]] | None = None
        """The queued append that is being validated in steps."""
        self._preparation: Preparation | None = None
        """The decision on the `_costly` append."""
        self._skipped: list[NewAppend] = []
        """The `skipped_versions` of the last accepted append with marks."""
        self._costly: RequestContext | None = None
        """The first append of the queue, if it is known to need a `Preparation`."""
        self._oversized: RequestContext | None = None
        """The first append of the queue, if its validation in steps found that it exceeds a limit."""
        self._until_huge = 0
        """After this many more appends are drained, the queue has none of `HUGE_BYTES`."""
        self._on_held: Callable[[int], None] | None = None
        """Set while appends are held."""
        self._held_bytes = 0

    # -- queueing and deciding

    def submit(self, context: RequestContext) -> None:
        """Queue an append for the next run. Rejects it if the queue is full, or if the queue delay would
        use more than half of its remaining time."""
        if self._on_held is not None:
            self._on_held(self._slack_us(context))
        if self._rate.per_us is not None:
            wait_us = self._rate.wait_us(self._responder.unanswered())
            if 2 * wait_us > context.deadline_us - self._now_us():
                self._responder.refuse(context, _too_late(context, wait_us))
                return
        try:
            self._queue.try_push(context)
        except QueueFull as error:
            self._responder.refuse(context, error)
        else:
            if _size_of(context) >= HUGE_BYTES:
                self._until_huge = len(self._queue)
            self._driver.schedule()

    def propose_queued(self) -> bool:
        """Decide and propose queued appends. Returns True if more can be proposed.

        Storage must already hold everything that earlier calls proposed.
        """
        if self._touched:
            self._note_written()
        if self._queue.is_empty or self._on_held is not None:
            return False
        slots = self._free_slots()
        shared = self._scheduler.has_many_users()
        budget_us, large_bytes = (SHARED_RUN_US, CHECKED_APART_BYTES) if shared else (RUN_US, HUGE_BYTES)
        may_be_large = shared or self._until_huge > 0 or self._costly is not None
        if may_be_large and slots > 0 and (large := self._large_next(large_bytes)) is not None:
            if large.checked is None:
                self._check_some(large, budget_us)
            else:
                self._prepare_some(large)
            return True
        self._checking = None
        if slots <= 0 or len(self._queue) == 0:
            return False
        self._pressure = self._store.pressure()
        self._timestamp_us = self._wall_us()
        self._now = self._now_us()
        end = self._now + budget_us
        drained, pending_before = 0, self._responder.pending_count
        costly: RequestContext | None = None
        while (context := self._queue.try_pop()) is not None:
            try:
                if context.reply is not None:
                    self._decide(context)
            except LimitReached:
                self._queue.put_back(context)
                costly = context
                break
            drained += 1
            self._now = self._now_us()
            slots = self._free_slots()
            if self._now >= end or slots <= 0:
                break
            if may_be_large and self._large_next(large_bytes) is not None:
                break
        self._preparation = None if costly is None else self._preparation_of(costly)
        self._costly, self._oversized = costly, None
        self._until_huge = max(0, self._until_huge - drained)
        for backlog in self._open:
            self._propose_open(backlog, self._timestamp_us)
        self._open.clear()
        proposed = self._responder.pending_count - pending_before
        self._rate.served(drained - proposed, self._responder.unanswered(), self._now)
        return slots > 0 and len(self._queue) > 0

    def _note_written(self) -> None:
        for view in self._touched.values():
            view.written()
        self._touched.clear()

    def _large_next(self, large_bytes: int) -> RequestContext | None:
        """The next append in the queue, if it is large or costly, for a partition led here, and not yet
        validated and prepared."""
        context = self._queue.peek()
        if context is None or context.reply is None or context is self._oversized:
            return None
        if context is not self._costly and _size_of(context) < large_bytes:
            return None
        if not self._replica.is_leader(context.partition):
            return None
        if context.checked is None:
            return context
        request = context.request
        assert isinstance(request, AppendRequest)
        is_wide = len(request.parts) > _PARTS_AT_ONCE
        if not (is_wide or request.timers or request.cancelled_timers or context is self._costly):
            return None
        preparation = self._preparation_of(context)
        return context if preparation is None or not preparation.is_done else None

    def _preparation_of(self, context: RequestContext) -> Preparation | None:
        """The work done so far on this append, unless the log has changed since it began."""
        preparation = self._preparation
        return preparation if preparation is not None and preparation.holds_for(context) else None

    def _prepare_some(self, context: RequestContext) -> None:
        """Work on the decision of a validated append for one time slice. Later appends wait for it, so a
        shorter slice would not help other users."""
        preparation = self._preparation_of(context)
        if preparation is None:
            request, backlog = context.request, self._backlog_of(context.partition)
            assert isinstance(request, AppendRequest)
            self._timestamp_us = self._wall_us()
            now_us, room = self._start_of_delays(backlog, request), self._limits.append_bytes_max
            preparation = self._preparation = Preparation(context, self._replica, backlog, now_us, room)
            self._costly = context
        end = self._now_us() + RUN_US
        while preparation.advance() and self._now_us() < end:
            pass

    def _check_some(self, context: RequestContext, budget_us: int) -> None:
        """Validate a large append for one time slice."""
        if self._checking is None or self._checking[0] is not context:
            request, is_system = (
                context.request,
                self._allows_reserved or context.partition == self._control,
            )
            assert isinstance(request, AppendRequest)
            self._checking = context, check_append_in_steps(request, self._limits, is_system=is_system)
        steps, end = self._checking[1], self._now_us() + budget_us
        try:
            while self._now_us() < end:
                next(steps)
        except StopIteration as checked:
            context.checked = checked.value
        except TooLarge:
            self._checking, self._oversized = None, context
        except Exception as error:
            self._refuse_unchecked(context, error)

    def _refuse_unchecked(self, context: RequestContext, error: Exception) -> None:
        """Reject an append that is invalid, or whose validation hit a bug. Nothing was decided yet."""
        self._responder.refuse(
            context, error if isinstance(error, InvalidRequest) else self._on_fault(error)
        )

    def _check(
        self, backlog: PendingAppends, context: RequestContext, request: AppendRequest
    ) -> list[CheckedEvents] | None:
        """Validate an append at once. Returns None if it has been rejected, or will be tried again."""
        try:
            is_system = self._allows_reserved or context.partition == self._control
            return check_append(request, self._limits, is_system=is_system)
        except TooLarge as excess:
            return self._check_oversized(backlog, context, excess)
        except Exception as error:
            self._refuse_unchecked(context, error)
            return None

    def _check_oversized(
        self, backlog: PendingAppends, context: RequestContext, excess: TooLarge
    ) -> list[CheckedEvents] | None:
        """Like `_check`, for an append that exceeds the limits, which may not apply (`oversized`)."""
        request, partition = context.request, context.partition
        assert isinstance(request, AppendRequest)
        try:
            if is_own(request):
                limits = own_limits(self._limits)
            elif self._admits_retry(backlog, context, excess):
                limits = HIGHEST_LIMITS
            else:
                return None
            is_system = self._allows_reserved or partition == self._control
            return check_append(request, limits, is_system=is_system)
        except Corrupt as damage:
            self._driver.quarantine(partition, damage)
            self._retry(context)
        except Unavailable as outage:
            self._responder.refuse(context, outage)
        except Exception as error:
            self._refuse_unchecked(context, error)
        return None

    def _admits_retry(self, backlog: PendingAppends, context: RequestContext, excess: TooLarge) -> bool:
        """Whether an oversized append's first id is committed, so that it cannot be stored again. If not,
        the append has been rejected, or will be tried again."""
        request, partition, view = context.request, context.partition, backlog.view
        assert isinstance(request, AppendRequest)
        first_id = first_id_of(request)
        place = view.place_of_append(first_id) if first_id else None
        if place is not None and not view.has_expired(place, request.keeps_ids):
            if place.index > self._replica.commit_index(partition):
                self._retry(context)
                return False
            (entry,) = self._entries.at(partition, [place.index])
            if may_repeat(request, entry.content(place.ordinal), self._limits.append_bytes_max):
                return True
        # A newer leader with higher limits may have stored an earlier attempt, so confirm the leadership.
        self._driver.read(partition, _Rejection(self, context, excess), 0)
        return False

    def _free_slots(self) -> int:
        """How many more appends may be proposed. At zero, the next responses schedule another run."""
        per_us = self._rate.per_us
        limit = PENDING_MAX if per_us is None else max(PENDING_MAX, int(PENDING_US * per_us))
        return limit - self._responder.pending_count

    def _window_start_us(self) -> int:
        return self._timestamp_us - self._deduplication_window_us

    def _backlog_of(self, partition: int) -> PendingAppends:
        backlog = self._backlogs.get(partition)
        if backlog is None:
            backlog = self._backlogs[partition] = PendingAppends(
                LogView(self._store, partition, self._window_start_us, self._replica.lineage),
                self._responder.answer,
            )
        return backlog

    def _decide(self, context: RequestContext) -> None:  # noqa: C901
        """Decide an append, and act on the decision. Raises `LimitReached`, without any effect, if its
        lookups are too much work for one step, or wait too long for the disk."""
        partition = context.partition
        replica = self._replica
        if not replica.is_leader(partition):
            self._retry(context)
            return
        request = context.request
        assert isinstance(request, AppendRequest)
        pending_us = self._rate.wait_us(self._responder.pending_count)
        if pending_us and self._now + pending_us > context.deadline_us:  # its outcome would be unknown
            self._responder.refuse(context, _too_late(context, pending_us))
            return
        backlog = self._backlog_of(partition)
        checked = context.checked
        if checked is None:
            checked = self._check(backlog, context, request)
        if checked is None:
            return
        try:
            decision, scan = self._look_up_decision(backlog, context, request, checked)
        except Corrupt as damage:
            self._driver.quarantine(partition, damage)
            self._retry(context)
            return
        except AccessDenied as denied:
            self._instruments.limited(LIMIT)
            self._responder.refuse(context, denied)
            return
        except Unavailable as outage:  # a lookup did not reach the database server
            self._responder.refuse(context, outage)
            return
        if type(decision) is NewAppend:
            for part in decision.append.parts:
                if part.first_version == 1 and part.stream in DOT_SEGMENTS and not self._allows_reserved:
                    self._responder.refuse(context, dot_segment_refused(part.stream))
                    return
            if request.timestamp_us is not None:
                self._propose_with_time(backlog, decision, context, request.timestamp_us)
            elif request.after_us < self._timestamp_us:  # the common case: the wall clock is later
                self._join(backlog, decision, context)
            else:
                self._join_after(backlog, decision, context, request.after_us)
        elif isinstance(decision, DuplicateIds):
            if self._is_proposed(backlog, decision.place.index):
                self._responder.again(backlog, decision, context)
            else:
                self._retry(context)
        elif isinstance(decision, Unfinished):
            # A new leader could put other events at the numbers that were examined, unless they commit.
            context.checked = checked
            if self._is_proposed(backlog, backlog.index):
                step = _SearchStep(self, context, max(context.checked_to, decision.checked_to), scan)
                self._driver.read(partition, step, replica.next_index(partition) - 1)
            else:
                self._retry(context)
        else:
            assert isinstance(decision, ExpectationFailed)
            if self._is_proposed(backlog, decision.index):
                # The state behind the rejection may never commit, or this node may have been deposed
                # without knowing. A definite rejection needs the same proof as a linearizable read.
                self._driver.read(partition, _Rejection(self, context, decision.error), decision.index)
            else:
                self._retry(context)

    def _look_up_decision(
        self,
        backlog: PendingAppends,
        context: RequestContext,
        request: AppendRequest,
        checked: list[CheckedEvents],
    ) -> tuple[Decision, TimerScan | None]:
        """The part of `_decide` that reads the log, and has no effect. See `_decide_with_scan`."""
        view, is_costly = backlog.view, context is self._costly
        scan: TimerScan | None = None
        # A plain append makes three lookups at most, so the time limit of the run is enough.
        is_paced = len(request.parts) != 1 or options_of(request) != NO_OPTIONS or self._store.has_deletions
        view.lookups.limit = 0 if is_costly else view.lookups.work + STEP_WORK
        if is_paced:
            view.pacer.begin(context.progress, False)
            context.progress = None
        try:
            if is_costly or may_change_timers(request):
                decision, scan = self._decide_with_scan(backlog, context, checked)
            else:
                decision = decide(request, checked, view, True, context.checked_to)
            if type(decision) is NewAppend and (context.user or decision.append.marks):
                decision = self._completed(decision, request, context, view)
            return self._keeping_ids(decision, view) if request.keeps_ids else decision, scan
        except Interrupted as interrupted:
            context.progress = interrupted.progress
            raise LimitReached from None
        finally:
            view.lookups.limit = 0
            if is_paced:
                view.pacer.end()

    def _completed(
        self, new: NewAppend, request: AppendRequest, context: RequestContext, view: LogView
    ) -> NewAppend:
        """Make the remaining lookups of an accepted append: its quota, and the versions that it skips."""
        if context.user and (bytes_max := self._tag_bytes_of(context.user)) is not None:
            new = charge_quota(new, context.user, bytes_max, view, request)
        if new.append.marks:
            prepared = self._preparation_of(context)
            self._skipped = (
                skipped_versions(request, view) if prepared is None else prepared.skipped(request)
            )
        return new

    def _keeping_ids(self, decision: Decision, view: LogView) -> Decision:
        """The decision on an append with `keeps_ids`. A replica of release 0.4 would remove them."""
        if isinstance(decision, ExpectationFailed) and isinstance(decision.error, WrongExpectedVersion):
            if view.began_with_kept_ids(decision.error.details["stream"]):
                decision.error.details["keeps_ids"] = True
        elif type(decision) is NewAppend and (too_early := self._upgrades.archive_refusal()) is not None:
            message = "ids can be kept only after every member is upgraded; nothing was written"
            return ExpectationFailed(UpgradeRequired(message, **too_early.details), 0)
        return decision

    def _decide_with_scan(
        self, backlog: PendingAppends, context: RequestContext, checked: list[CheckedEvents]
    ) -> tuple[Decision, TimerScan]:
        """The decision, and the scan with which to continue if it is `Unfinished`."""
        request = context.request
        assert isinstance(request, AppendRequest)
        now_us, room = self._start_of_delays(backlog, request), self._limits.append_bytes_max
        preparation = self._preparation_of(context)
        if preparation is not None:
            return preparation.decision(now_us), preparation.scan
        scan = context.timer_scan or TimerScan()
        decision: Decision = decide(request, checked, backlog.view, True, context.checked_to)
        if may_change_timers(request):
            decision = with_timers(request, decision, backlog.view, now_us, room, scan)
        context.timer_scan = None  # not earlier: after `LimitReached`, the preparation continues the scan
        return decision, scan

    # -- holding appends for a consistent cut (`node.cut`)

    def hold(self, on_held: Callable[[int], None]) -> None:
        """Leave appends in the queue until `release`. For each append, `on_held` receives how many more
        microseconds the hold may last. If that is not positive, it must call `release` at once."""
        self._on_held, self._held_bytes = on_held, 0
        oldest = self._queue.peek()
        if oldest is not None:
            on_held(self._slack_us(oldest))

    def release(self) -> None:
        """End the hold."""
        self._on_held = None
        self._rate.served(0, 0, self._now_us())  # the hold must not count as slow service
        self._driver.schedule()

    def _slack_us(self, context: RequestContext) -> int:
        """How long this append can be held, with a wide margin before it or a later one is rejected."""
        self._held_bytes += context.size
        if 2 * len(self._queue) >= self._queue.capacity - 1:
            return 0
        if 4 * self._held_bytes >= self._limits.held_bytes_max:
            return 0
        wait_us = self._rate.wait_us(self._responder.unanswered())
        return (context.deadline_us - self._now_us()) // 2 - 2 * wait_us

    # -- batches

    def _join(self, backlog: PendingAppends, new: NewAppend, context: RequestContext) -> None:
        """Add an accepted append to its partition's batch, if the partition can take appends now."""
        replica, partition = self._replica, context.partition
        if (
            new.append.marks
            and archives(new.append.marks)
            and (too_early := self._upgrades.archive_refusal())
        ):
            self._responder.refuse(context, too_early)
            return
        size = size_in_record(new)
        refusal = None if self._pressure is None else _refusal_of(context, self._pressure)
        if backlog.is_open and not backlog.has_room(size) and not self._propose(backlog):
            self._retry(context)
        elif refusal is None and replica.can_propose(partition) and replica.quorum_is_up(partition):
            if not backlog.is_open:
                backlog.index = replica.next_index(partition)
                self._open.append(backlog)
            if new.append.marks:
                self._join_skipped(backlog, context)
                backlog.has_timers = backlog.has_timers or bool(new.append.timers)
            backlog.join(new, context, size)
            self._responder.pending_count += 1
        else:
            self._reject_or_retry(context, refusal)

    def _join_after(
        self, backlog: PendingAppends, new: NewAppend, context: RequestContext, after_us: int
    ) -> None:
        """Add an append whose writer has seen a timestamp that the wall clock has not passed.

        A partition that is already dated that late gains a microsecond, less than an entry takes.
        """
        partition, wall_us = context.partition, self._timestamp_us
        if after_us > max(wall_us + AHEAD_MAX_US, self._replica.last_timestamp_us(partition)):
            wait_max_us = (context.deadline_us - self._now) // 2
            self._responder.refuse(context, too_far_ahead(partition, after_us, wall_us, wait_max_us))
            return
        # The delays of the batch's timers count from its timestamp, which must then stay as it is.
        if backlog.has_timers and after_us > backlog.after_us and not self._propose(backlog):
            self._retry(context)
            return
        self._join(backlog, new, context)
        if backlog.is_open:
            backlog.after_us = max(backlog.after_us, after_us)

    def _start_of_delays(self, backlog: PendingAppends, request: AppendRequest) -> int:
        """The timestamp that an append will get, or the cluster's time if this node's clock is behind."""
        if request.timestamp_us is not None:
            return request.timestamp_us
        return max(
            self._timestamp_us + self._clock_lag_us(),
            self._replica.last_timestamp_us(backlog.view.partition),
            max(backlog.after_us, request.after_us) + 1,
        )

    def _join_skipped(self, backlog: PendingAppends, context: RequestContext) -> None:
        """Add the appends that precede a deletion which skips versions. Nobody waits for their results."""
        if not self._skipped:
            return
        # They share a context, because creating one measures the whole request.
        unawaited = RequestContext(
            context.request, context.partition, context.started_us, 0, False, _discard
        )
        unawaited.reply = None
        for hollow in self._skipped:
            backlog.join(hollow, unawaited, size_in_record(hollow))
            self._responder.pending_count += 1

    def _propose_with_time(
        self, backlog: PendingAppends, new: NewAppend, context: RequestContext, timestamp_us: int
    ) -> None:
        """Propose an append that brings its own timestamp. It needs an entry for itself."""
        request, partition = context.request, context.partition
        assert isinstance(request, AppendRequest)
        if backlog.is_open and not self._propose(backlog):
            self._retry(context)
            return
        newest_us = self._replica.last_timestamp_us(partition)
        if timestamp_us < newest_us and accepts_later_time(request):
            timestamp_us = newest_us
        else:
            try:
                time_of_append(partition, timestamp_us, newest_us, self._timestamp_us)
            except InvalidRequest as error:
                self._responder.refuse(context, error)
                return
        self._join(backlog, new, context)
        self._propose_open(backlog, timestamp_us)

    def _propose_open(self, backlog: PendingAppends, timestamp_us: int) -> None:
        if backlog.is_open:
            self._propose(backlog, timestamp_us)

    def _is_proposed(self, backlog: PendingAppends, index: int) -> bool:
        """Make sure that the entry at `index` is proposed, because a response depends on it. Returns False
        if it is the open batch and can no longer be proposed."""
        return not backlog.is_open or index < backlog.index or self._propose(backlog)

    def _propose(self, backlog: PendingAppends, timestamp_us: int = 0) -> bool:
        """Propose the open batch. Returns False if the partition was given up or handed over in the
        meantime. Then nothing was written, and all its appends are retried."""
        replica, partition = self._replica, backlog.view.partition
        if not replica.can_propose(partition):
            contexts = backlog.drop(replica.entry_term)
            self._responder.pending_count -= len(contexts)
            for context in contexts:
                self._retry(context)
            return False
        timestamp_us = max(timestamp_us or self._timestamp_us, backlog.after_us + 1)
        appends, contexts = backlog.close()
        entry = replica.propose(partition, appends, timestamp_us)
        for context in contexts:
            context.out = True
        backlog.pending.append(Proposed(entry, contexts))
        self._touched[partition] = backlog.view
        return True

    def _reject_or_retry(self, context: RequestContext, refusal: Refusal | None) -> None:
        """Reject or retry an append that cannot be proposed, before it gets a version (rules 21 and 24)."""
        replica, partition = self._replica, context.partition
        error: AllsourceError
        if refusal is not None:
            error = refusal.as_error(partition)
        elif not replica.quorum_is_up(partition):
            error = NoMajority(
                f"partition {partition} has no quorum: too few replicas are up; nothing was written",
                partition=partition,
            )
        elif replica.is_handing_over(partition):
            self._retry(context)
            return
        else:
            error = Overloaded(
                f"partition {partition} has too much data waiting for a quorum; try again shortly",
                partition=partition,
            )
        self._responder.refuse(context, error)

    # -- outcomes

    def committed(self, partition: int, commit: int) -> None:
        """Handle a partition's commit index advancing to `commit`."""
        backlog = self._backlogs.get(partition)
        if backlog is not None:
            self._responder.committed(backlog, commit)

    def changed(self, change: RoleChange) -> None:
        """Handle a change of a Raft group's role, term or leader."""
        backlog = self._backlogs.get(change.partition)
        if backlog is not None:
            self._responder.changed(backlog, change)
            if not backlog.pending:  # the view holds nothing that storage still lacks
                self._touched.pop(change.partition, None)

    def in_flight(self) -> int:
        """How many appends are queued here or waiting for a quorum."""
        return len(self._queue) + sum(backlog.in_flight() for backlog in self._backlogs.values())

    def rejection_confirmed(self, context: RequestContext, error: AllsourceError, *, ok: bool) -> None:
        """Handle the result of the read barrier for a failed expectation."""
        if ok:
            self._responder.refuse(context, error)
        else:
            self._retry(context)

    def step_confirmed(
        self, context: RequestContext, checked_to: int, scan: TimerScan | None, *, ok: bool
    ) -> None:
        """Handle the result of the read barrier for a step of a search, and queue the next."""
        if not ok:
            self._retry(context)
        elif 2 * self._now_us() > context.started_us + context.deadline_us:
            self._responder.refuse(context, _too_far_behind(checked_to))
        elif context.reply is not None:
            context.checked_to, context.timer_scan = checked_to, scan
            self.submit(context)


def _size_of(context: RequestContext) -> int:
    """The size of an append's unpacked events and the cost of its timers, or its memory if that is more."""
    request = context.request
    assert isinstance(request, AppendRequest)
    size = _TIMER_BYTES * (len(request.timers) + len(request.cancelled_timers))
    for part in request.parts:
        size += size_of(part.chunks)
    return size if size > context.size else context.size


def _discard(outcome: object) -> None:
    """The reply of a request that nobody waits for."""


def _refusal_of(context: RequestContext, pressure: Refusal) -> Refusal | None:
    """The storage's refusal, unless the append may use the reserved disk space (rule 24)."""
    request = context.request
    assert isinstance(request, AppendRequest)
    return pressure if pressure.applies_to(request) else None


def _too_late(context: RequestContext, wait_us: int) -> QueueFull:
    return QueueFull(
        f"the queue delay of about {wait_us // 1000} ms would use too much of this append's timeout; "
        "nothing was written, retry later or raise the timeout",
        partition=context.partition,
        wait_ms=wait_us // 1000,
    )


def _too_far_behind(checked_to: int) -> Overloaded:
    if not checked_to:
        return Overloaded(
            "the timers of the append's streams were not examined in half of its timeout; nothing was"
            " written. Split the append, or raise the timeout"
        )
    return Overloaded(
        f"the condition was checked only up to event {checked_to} in half of the append's timeout; nothing"
        " was written. Pass the last_number of a read as its after, give each Match a label, or raise the"
        " timeout",
        checked_to=checked_to,
    )


class _SearchStep:
    """A step of a search, for a condition or in timer records, that waits for its `reads.Barrier`."""

    __slots__ = ("_batcher", "_checked_to", "_context", "_scan")

    def __init__(
        self, batcher: Batcher, context: RequestContext, checked_to: int, scan: TimerScan | None
    ) -> None:
        self._scan = scan
        self._batcher = batcher
        self._context = context
        self._checked_to = checked_to

    def confirmed(self, index: int, *, ok: bool) -> None:
        """Receive the barrier's result. `index` is not used."""
        self._batcher.step_confirmed(self._context, self._checked_to, self._scan, ok=ok)


class _Rejection:
    """A failed expectation that is waiting for its read barrier (see `reads.Barrier`)."""

    __slots__ = ("_batcher", "_context", "_error")

    def __init__(self, batcher: Batcher, context: RequestContext, error: AllsourceError) -> None:
        self._batcher = batcher
        self._context = context
        self._error = error

    def confirmed(self, index: int, *, ok: bool) -> None:
        """Receive the barrier's result. `index` is not used."""
        self._batcher.rejection_confirmed(self._context, self._error, ok=ok)
