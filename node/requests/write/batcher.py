"""The core of the write path: drains the append queue, and takes each append to a batch or a response.

Appends collect in the bounded `LockFreeEventQueue`. Once per loop iteration, a *run* drains the queue:

1. `Validator` checks an append's form and size.
2. `Decider` compares it with the log, and returns a `Verdict`.
3. `Proposer` proposes a partition's accepted appends as *one* entry. They share one write, one sync and one
   frame per peer.
4. `Responder` responds to all of them when the entry commits. No code awaits an individual append.

If the first two steps would take too long for one iteration, `LargeAppends` does their work in advance.
"""

from collections.abc import Callable

from allsource.cluster.budgets.time_slices import Scheduler
from allsource.cluster.consensus.messages import RoleChange
from allsource.node.observe.instruments import Instruments
from allsource.node.requests.context import AppendContext, Consensus
from allsource.node.requests.faults import OnFault, not_expected
from allsource.node.requests.queue import LockFreeEventQueue, ServiceRate
from allsource.node.requests.write.decider import Decider, Searching, Skipping
from allsource.node.requests.write.large_appends import HUGE_BYTES, LargeAppends, costs_at_least
from allsource.node.requests.write.pending import PendingAppends, Responder
from allsource.node.requests.write.policy import AppendPolicy
from allsource.node.requests.write.proposer import Proposer
from allsource.node.requests.write.run_clock import RUN_US, SHARED_RUN_US, RunClock
from allsource.node.requests.write.tag_quota import LIMIT
from allsource.node.requests.write.validator import Validator
from allsource.storage.interface import Storage
from allsource.storage.model.appends.append import deletion_in
from allsource.storage.model.appends.decision import (
    DuplicateIds,
    ExpectationFailed,
)
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.deletion.taken import READING_TYPES
from allsource.storage.model.entry import NewAppend
from allsource.storage.model.errors import (
    AccessDenied,
    Corrupt,
    InvalidRequest,
    Overloaded,
    QueueFull,
    Unavailable,
)
from allsource.storage.model.lookups import LimitReached
from allsource.storage.reading.entries import RecentEntries
from allsource.storage.reading.log_view import LogView

PENDING_MAX = 2_048
PENDING_US = 250_000
"""How many appends may wait for a quorum: `PENDING_MAX`, or as many as commit in `PENDING_US` if that is
more. The rest stay in the queue, where they can still fail definitely. A proposed append that is not
confirmed in time has an unknown outcome."""


class Batcher:
    """Admits appends to the queue, bounds each run, and acts on the verdicts.

    `retry` receives requests whose attempt here ended without a response. `scheduler` limits the time spent
    on responses. `entries` supplies the stored entries from which duplicates are answered.
    """

    def __init__(
        self,
        driver: Consensus,
        store: Storage,
        entries: RecentEntries,
        queue: LockFreeEventQueue[AppendContext],
        policy: AppendPolicy,
        clock: RunClock,
        instruments: Instruments,
        *,
        retry: Callable[[AppendContext], None],
        scheduler: Scheduler,
        on_fault: OnFault = not_expected,
    ) -> None:
        self._driver = driver
        self._replica = replica = driver.replica
        self._store = store
        self._queue = queue
        self._limits = policy.limits
        self._clock = clock
        self._instruments = instruments
        self._scheduler = scheduler
        self._rate = rate = ServiceRate()
        self._responder = Responder(
            driver, entries, queue, rate, instruments, retry=retry, now_us=clock.now_us, scheduler=scheduler
        )
        self._validator = Validator(replica, entries, policy, self._responder, on_fault)
        self._large = LargeAppends(queue, replica, self._validator, clock, policy.limits)
        self._decider = Decider(replica, store, policy, clock, self._large)
        self._proposer = Proposer(replica, policy.upgrades, clock, self._responder)
        self._pending: dict[int, PendingAppends] = {}
        self._on_held: Callable[[int], None] | None = None
        """Set while appends are held."""
        self._held_bytes = 0

    # -- the queue and its runs

    def submit(self, context: AppendContext) -> None:
        """Queue an append for the next run. Rejects it if the queue is full, or if the queue delay would
        use more than half of its remaining time."""
        if self._on_held is not None:
            self._on_held(self._slack_us(context))
        if self._rate.per_us is not None:
            wait_us = self._rate.wait_us(self._responder.unanswered())
            if 2 * wait_us > context.deadline_us - self._clock.now_us():
                self._responder.refuse(context, _too_late(context, wait_us))
                return
        try:
            self._queue.try_push(context)
        except QueueFull as error:
            self._responder.refuse(context, error)
        else:
            if costs_at_least(context, HUGE_BYTES):
                self._large.queued_huge()
            self._driver.schedule()

    def propose_queued(self) -> bool:
        """Decide and propose queued appends. Returns True if more can be proposed.

        Storage must already hold everything that earlier calls proposed.
        """
        if self._proposer.unwritten:
            self._proposer.written()
        if self._queue.is_empty or self._on_held is not None:
            return False
        large, has_slots = self._large, self._free_slots() > 0
        shared = self._scheduler.has_many_users()
        budget_us, may_be_large = SHARED_RUN_US if shared else RUN_US, large.are_possible(shared)
        if may_be_large and has_slots and (first := large.first_unready(shared)) is not None:
            large.advance(first, self._pending_of(first.partition), budget_us)
            return True
        large.drop_validation()
        return has_slots and self._run(budget_us, shared, may_be_large)

    def _run(self, budget_us: int, shared: bool, may_be_large: bool) -> bool:
        """Serve appends until the time or the slots are used up, or the next one needs steps. Then propose
        the batches. Returns True if more can be proposed."""
        clock, queue, responder = self._clock, self._queue, self._responder
        self._proposer.begin_run(self._store.pressure())
        clock.timestamp_us = clock.wall_us()
        clock.last_us = clock.now_us()
        end = clock.last_us + budget_us
        drained, pending_before, has_slots = 0, responder.pending_count, True
        costly: AppendContext | None = None
        while (context := queue.try_pop()) is not None:
            try:
                if context.reply is not None:
                    self._serve(context)
            except LimitReached:
                queue.put_back(context)
                costly = context
                break
            drained += 1
            clock.last_us = clock.now_us()
            has_slots = self._free_slots() > 0
            if clock.last_us >= end or not has_slots:
                break
            if may_be_large and self._large.first_unready(shared) is not None:
                break
        self._large.run_ended(drained, costly)
        self._proposer.propose_all()
        proposed = responder.pending_count - pending_before
        self._rate.served(drained - proposed, responder.unanswered(), clock.last_us)
        return has_slots and len(queue) > 0

    def _free_slots(self) -> int:
        """How many more appends may be proposed. At zero, the next responses schedule another run."""
        per_us = self._rate.per_us
        limit = PENDING_MAX if per_us is None else max(PENDING_MAX, int(PENDING_US * per_us))
        return limit - self._responder.pending_count

    def _pending_of(self, partition: int) -> PendingAppends:
        pending = self._pending.get(partition)
        if pending is None:
            pending = self._pending[partition] = PendingAppends(
                LogView(self._store, partition, self._clock.window_start_us, self._replica.lineage),
                self._responder.answer,
            )
        return pending

    # -- one append

    def _serve(self, context: AppendContext) -> None:
        """Have an append validated and decided, and act on the verdict. Raises `LimitReached`, without any
        effect, if the decision needs steps."""
        responder = self._responder
        if not self._replica.is_leader(context.partition):
            responder.retry(context)
            return
        pending_us = self._rate.wait_us(responder.pending_count)
        if pending_us and self._clock.last_us + pending_us > context.deadline_us:
            responder.refuse(context, _too_late(context, pending_us))  # its outcome would be unknown
            return
        pending, checked = self._pending_of(context.partition), context.checked
        if checked is None:
            checked = self._validator.check(pending.view, context)
        if checked is None:
            return
        try:
            verdict = self._decider.decide(pending, context, checked)
        except Corrupt as damage:
            responder.retry_elsewhere(context, damage)
        except AccessDenied as denied:
            self._instruments.limited(LIMIT)
            responder.refuse(context, denied)
        except Unavailable as outage:  # a lookup did not reach the database server
            responder.refuse(context, outage)
        else:
            if isinstance(verdict, NewAppend):
                self._proposer.add(pending, verdict, None, context)
            elif isinstance(verdict, Skipping):
                self._proposer.add(pending, verdict.new, verdict.skipped, context)
            elif isinstance(verdict, Searching):
                self._pause_search(pending, context, verdict)
            else:
                self._respond(pending, context, verdict)

    def _respond(
        self,
        pending: PendingAppends,
        context: AppendContext,
        verdict: DuplicateIds | ExpectationFailed | InvalidRequest,
    ) -> None:
        """Respond to an append that stores nothing, once the entry behind its verdict is committed."""
        if isinstance(verdict, InvalidRequest):
            self._responder.refuse(context, verdict)
            return
        index = verdict.place.index if isinstance(verdict, DuplicateIds) else verdict.index
        if not self._proposer.ensure_proposed(pending, index):
            self._responder.retry(context)
        elif isinstance(verdict, DuplicateIds):
            self._responder.answer_duplicate(pending, verdict, context)
        else:
            self._responder.refuse_after_barrier(context, verdict.error, index)

    def _pause_search(self, pending: PendingAppends, context: AppendContext, search: Searching) -> None:
        """Wait until the examined events are committed. Until then, a new leader could replace them."""
        context.checked = search.checked
        if self._proposer.ensure_proposed(pending, pending.index):
            last_index = self._replica.next_index(context.partition) - 1
            self._driver.read(context.partition, _SearchStep(self, context, search), last_index)
        else:
            self._responder.retry(context)

    def resume_search(self, context: AppendContext, search: Searching, *, ok: bool) -> None:
        """Handle the result of the read barrier for a step of a search, and queue the next."""
        is_late = 2 * self._clock.now_us() > context.started_us + context.deadline_us
        command = deletion_in(context.request)
        if not ok:
            self._responder.retry(context)
        elif is_late and command is None:
            self._responder.refuse(context, _too_far_behind(search.checked_to))
        elif is_late and command is not None and command.by_retention:  # a retry continues the search
            self._responder.refuse(context, Overloaded("the types are not all read", reason=READING_TYPES))
        elif context.reply is not None:  # a user's late deletion leaves the remaining types unknown
            context.checked_to = NUMBER_MAX if is_late else search.checked_to
            context.timer_scan = search.scan
            self.submit(context)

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
        self._rate.served(0, 0, self._clock.now_us())  # the hold must not count as slow service
        self._driver.schedule()

    def _slack_us(self, context: AppendContext) -> int:
        """How long this append can be held, with a wide margin before it or a later one is rejected."""
        self._held_bytes += context.size
        if 2 * len(self._queue) >= self._queue.capacity - 1:
            return 0
        if 4 * self._held_bytes >= self._limits.held_bytes_max:
            return 0
        wait_us = self._rate.wait_us(self._responder.unanswered())
        return (context.deadline_us - self._clock.now_us()) // 2 - 2 * wait_us

    # -- outcomes

    def committed(self, partition: int, commit: int) -> None:
        """Handle a partition's commit index advancing to `commit`."""
        pending = self._pending.get(partition)
        if pending is not None:
            self._responder.committed(pending, commit)

    def role_changed(self, change: RoleChange) -> None:
        """Handle a change of a Raft group's role, term or leader."""
        pending = self._pending.get(change.partition)
        if pending is not None:
            self._responder.role_changed(pending, change)
            if not pending.proposed:  # the view holds nothing that storage still lacks
                self._proposer.unwritten.pop(change.partition, None)

    def in_flight(self) -> int:
        """How many appends are queued here or waiting for a quorum."""
        return len(self._queue) + sum(pending.in_flight() for pending in self._pending.values())


def _too_late(context: AppendContext, wait_us: int) -> QueueFull:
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
    """A step of a search (`Searching`) that waits for its `reads.Barrier`."""

    __slots__ = ("_batcher", "_context", "_search")

    def __init__(self, batcher: Batcher, context: AppendContext, search: Searching) -> None:
        self._batcher = batcher
        self._context = context
        self._search = search

    def confirmed(self, index: int, *, ok: bool) -> None:
        """Receive the barrier's result. `index` is not used."""
        self._batcher.resume_search(self._context, self._search, ok=ok)
