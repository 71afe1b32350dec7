"""The write path at the owner: queue, pump, and the groups that the pump proposes.

Nothing here awaits one append at a time. Appends gather in the bounded `LockFreeEventQueue`; once per
loop turn the pump drains it, decides about each append, and proposes what was decided for a partition as
*one* entry, so that one entry, one write, one sync and one frame per peer carry them all. When the core
says that a partition is committed up to an index, everything that waited for it is answered in one go
(`answering`).

A group (`lanes`) is proposed at the end of the pump; earlier if it is full, and as soon as an answer rests
on one of its appends, because a read barrier must not ask for an index that does not exist. Until then
nothing of it is in any log: what is given up with a group was surely not appended.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from typing import Protocol

from allsource.cluster.budgets.time_slices import Scheduler
from allsource.cluster.consensus.messages import RoleChange
from allsource.cluster.protocol.requests import AppendRequest
from allsource.config.schema import Limits
from allsource.node.observe.instruments import Instruments
from allsource.node.requests.context import RequestContext
from allsource.node.requests.entries import RecentEntries
from allsource.node.requests.faults import OnFault, not_expected
from allsource.node.requests.queue import LockFreeEventQueue
from allsource.node.requests.write.log_view import Indexes, LogView
from allsource.node.requests.write.pending import PendingAppends, Proposed, size_in_record
from allsource.node.requests.write.responder import Confirmer, Responder
from allsource.node.requests.write.service_rate import ServiceRate
from allsource.node.requests.write.tag_quota import LIMIT, counted
from allsource.storage.interface import Refusal
from allsource.storage.model.append import Known, Unmet, check_append, check_append_in_steps, decide
from allsource.storage.model.chunks import CheckedEvents
from allsource.storage.model.entry import Entry, NewAppend
from allsource.storage.model.errors import (
    AccessDenied,
    AllsourceError,
    Corrupt,
    InvalidRequest,
    NoMajority,
    Overloaded,
    QueueFull,
)

PUMP_US = 10_000
"""About how long one turn's pump may take. An append may cost 20 us or, with thousands of events, ten
milliseconds; the beats must go out in between, and what is left in the queue is the back-pressure."""
SHARED_PUMP_US = 250
"""The same while several users ask: some ten appends, or a large one. The next are cheaper in one turn, but
others wait for its end."""
CHECKED_APART_BYTES = 16 << 10
"""An append of so many bytes is checked ahead then, in as many turns as it takes: that is half its work."""
PENDING_MAX = 2_048
PENDING_US = 250_000
"""Appends that may wait for a majority at once: so many, or what is committed in so long, whichever is
more. The rest waits in the queue, where it can be refused definitely; what is proposed and not confirmed
in time ends as unknown."""
DRAIN_AT_ONCE = 16


class Proposer(Confirmer, Protocol):
    """What the write path asks of consensus; `Driver` has it."""

    def is_leader(self, partition: int) -> bool: ...

    def can_propose(self, partition: int) -> bool: ...

    def is_handing_over(self, partition: int) -> bool: ...

    def quorum_is_up(self, partition: int) -> bool: ...

    def next_index(self, partition: int) -> int:
        """The index that the next proposed entry will have."""
        ...

    def propose(self, partition: int, appends: Sequence[NewAppend], timestamp_us: int) -> Entry: ...

    def read(self, partition: int, context: object, min_index: int) -> None: ...


class Store(Indexes, Protocol):
    """The part of `Storage` that the write path reads."""

    def pressure(self) -> Refusal | None: ...


class Batcher:
    """See the module's page. `retry` is given tickets whose attempt here has ended without an answer;
    `now_us` is the monotonic clock of the deadlines, `wall_us` the time that events are stamped with;
    `turns` is the budget for giving answers; `entries` gives the entries that retries are answered from."""

    def __init__(
        self,
        core: Proposer,
        store: Store,
        entries: RecentEntries,
        queue: LockFreeEventQueue[RequestContext],
        limits: Limits,
        instruments: Instruments,
        *,
        retry: Callable[[RequestContext], None],
        now_us: Callable[[], int],
        wall_us: Callable[[], int],
        turns: Scheduler,
        on_fault: OnFault = not_expected,
        control: int = -1,
        tag_bytes_of: Callable[[str], int | None] = lambda user: None,
    ) -> None:
        """`control`: the partition of the store's own stream, to which only nodes append. `tag_bytes_of`:
        how many bytes a user may store under one tag; None for any number."""
        self._control = control
        self._allows_reserved = limits.reserved_streams == "allow"
        self._tag_bytes_of = tag_bytes_of
        self._instruments = instruments
        self._pace = ServiceRate()
        self._now = 0
        self._timestamp_us = 0
        self._pressure: Refusal | None = None
        self._on_fault = on_fault
        self._core = core
        self._store = store
        self._queue = queue
        self._limits = limits
        self._retry = retry
        self._now_us = now_us
        self._wall_us = wall_us
        self._turns = turns
        self._answers = Responder(
            core, entries, queue, self._pace, instruments, retry=retry, now_us=now_us, turns=turns
        )
        self._lanes: dict[int, PendingAppends] = {}
        self._open: list[PendingAppends] = []
        """Those with a group that was begun since the last turn, perhaps proposed already."""
        self._touched: dict[int, LogView] = {}
        self._checking: tuple[RequestContext, Generator[None, None, list[CheckedEvents]]] | None = None
        """The append of the queue that is checked in steps."""
        self._on_held: Callable[[int], None] | None = None
        """Set while appends are held."""
        self._held_bytes = 0

    # -- in

    def submit(self, context: RequestContext) -> None:
        """Queue an append for the next turn's pump. Refused if the queue is full, or so long that it would
        take more than half of the time that the append has."""
        if self._on_held is not None:
            self._on_held(self._slack_us(context))
        if self._pace.per_us is not None:
            wait_us = self._pace.wait_us(self._answers.unanswered())
            if 2 * wait_us > context.deadline_us - self._now_us():
                self._answers.refuse(context, _too_late(context, wait_us))
                return
        try:
            self._queue.try_push(context)
        except QueueFull as error:
            self._answers.refuse(context, error)
        else:
            self._core.schedule()

    def pump(self) -> bool:
        """Propose what the queue holds; storage has everything of earlier turns. True if more can be
        proposed."""
        if self._touched:
            for view in self._touched.values():
                view.written()
            self._touched.clear()
        if self._queue.is_empty or self._on_held is not None:
            return False
        room = self._room()
        at_once, most_us, shared = DRAIN_AT_ONCE, PUMP_US, self._turns.are_shared()
        if shared:
            at_once, most_us = 1, SHARED_PUMP_US
            if room > 0 and (large := self._large_next()) is not None:
                self._check_some(large)
                return True
        self._checking = None
        contexts = self._queue.drain(min(room, at_once)) if room > 0 else []
        if not contexts:
            return False
        self._pressure = self._store.pressure()
        self._timestamp_us = self._wall_us()
        self._now = self._now_us()
        end = self._now + most_us
        drained, pending_before = 0, self._answers.pending_count
        while contexts:
            drained += len(contexts)
            for context in contexts:
                if context.reply is not None:
                    self._take(context)
            self._now = self._now_us()
            room = self._room()
            if self._now >= end or room <= 0 or (shared and self._large_next() is not None):
                break
            contexts = self._queue.drain(min(room, at_once))
        for lane in self._open:
            if lane.is_open:
                self._propose(lane)
        self._open.clear()
        proposed = self._answers.pending_count - pending_before
        self._pace.served(drained - proposed, self._answers.unanswered(), self._now)
        return room > 0 and len(self._queue) > 0

    def _large_next(self) -> RequestContext | None:
        """The append that is next, if it is large, is decided here and was not checked yet."""
        context = self._queue.peek()
        if context is None or context.reply is None or context.checked is not None:
            return None
        request = context.request
        assert isinstance(request, AppendRequest)
        if sum([part.size for part in request.parts]) < CHECKED_APART_BYTES:
            return None
        return context if self._core.is_leader(context.partition) else None

    def _check_some(self, context: RequestContext) -> None:
        """Check as much of a large append as is enough for one turn."""
        if self._checking is None or self._checking[0] is not context:
            request, own = context.request, self._allows_reserved or context.partition == self._control
            assert isinstance(request, AppendRequest)
            self._checking = context, check_append_in_steps(request, self._limits, own=own)
        steps, end = self._checking[1], self._now_us() + SHARED_PUMP_US
        try:
            while self._now_us() < end:
                next(steps)
        except StopIteration as checked:
            context.checked = checked.value
        except Exception as error:
            self._refuse_unchecked(context, error)

    def _refuse_unchecked(self, context: RequestContext, error: Exception) -> None:
        """Something is wrong with it, or the check has a bug: nothing was decided yet."""
        self._answers.refuse(context, error if isinstance(error, InvalidRequest) else self._on_fault(error))

    def _room(self) -> int:
        """How many more may be proposed. When none may, the next answers make room, and ask for a turn."""
        per_us = self._pace.per_us
        most = PENDING_MAX if per_us is None else max(PENDING_MAX, int(PENDING_US * per_us))
        return most - self._answers.pending_count

    def _take(self, context: RequestContext) -> None:
        """Decide about an append, and do what was decided."""
        partition = context.partition
        core = self._core
        if not core.is_leader(partition):
            self._retry(context)
            return
        request = context.request
        assert isinstance(request, AppendRequest)
        pending_us = self._pace.wait_us(self._answers.pending_count)
        if pending_us and self._now + pending_us > context.deadline_us:  # it would end as unknown
            self._answers.refuse(context, _too_late(context, pending_us))
            return
        lane = self._lanes.get(partition)
        if lane is None:
            lane = self._lanes[partition] = PendingAppends(
                LogView(self._store, partition), self._answers.answer
            )
        checked = context.checked
        try:
            if checked is None:
                own = self._allows_reserved or partition == self._control
                checked = check_append(request, self._limits, own=own)
        except Exception as error:
            self._refuse_unchecked(context, error)
            return
        try:
            decision = decide(request, checked, lane.view)
            if (
                type(decision) is NewAppend
                and context.user
                and (bytes_max := self._tag_bytes_of(context.user)) is not None
            ):
                decision = counted(decision, context.user, bytes_max, lane.view)
        except Corrupt as damage:
            core.quarantine(partition, damage)
            self._retry(context)
            return
        except AccessDenied as denied:
            self._instruments.limited(LIMIT)
            self._answers.refuse(context, denied)
            return
        if type(decision) is NewAppend:
            self._join(lane, decision, context)
        elif isinstance(decision, Known):
            if self._is_proposed(lane, decision.place.index):
                self._answers.again(lane, decision.place, context)
            else:
                self._retry(context)
        else:
            assert isinstance(decision, Unmet)
            if self._is_proposed(lane, decision.index):
                # What it rests on may never be committed, or this node may be deposed without knowing: a
                # definite "no" needs the same proof as a linearizable read.
                core.read(partition, _Rejection(self, context, decision.error), decision.index)
            else:
                self._retry(context)

    # -- holding (`node.cut`)

    def hold(self, on_held: Callable[[int], None]) -> None:
        """Leave appends in the queue until `release`. For each, `on_held` is told how many microseconds the
        hold may still last; if none, it must call `release` at once."""
        self._on_held, self._held_bytes = on_held, 0
        oldest = self._queue.peek()
        if oldest is not None:
            on_held(self._slack_us(oldest))

    def release(self) -> None:
        """End the hold."""
        self._on_held = None
        self._pace.served(0, 0, self._now_us())  # the hold must not count as slow service
        self._core.schedule()

    def _slack_us(self, context: RequestContext) -> int:
        """How long this append can be held, well before it or a later one would be refused."""
        self._held_bytes += context.size
        if 2 * len(self._queue) >= self._queue.capacity - 1:
            return 0
        if 4 * self._held_bytes >= self._limits.held_bytes_max:
            return 0
        wait_us = self._pace.wait_us(self._answers.unanswered())
        return (context.deadline_us - self._now_us()) // 2 - 2 * wait_us

    # -- groups

    def _join(self, lane: PendingAppends, new: NewAppend, context: RequestContext) -> None:
        """Put an append that was decided into its partition's group, if something may be appended now."""
        core, partition = self._core, context.partition
        size = size_in_record(new)
        refusal = None if self._pressure is None else _refusal_of(context, self._pressure)
        if lane.is_open and not lane.has_room(size) and not self._propose(lane):
            self._retry(context)
        elif refusal is None and core.can_propose(partition) and core.quorum_is_up(partition):
            if not lane.is_open:
                lane.index = core.next_index(partition)
                self._open.append(lane)
            lane.join(new, context, size)
            self._answers.pending_count += 1
        else:
            self._put_off(context, refusal)

    def _is_proposed(self, lane: PendingAppends, index: int) -> bool:
        """An answer rests on the entry at `index`: propose it, if it is the open group. False if that
        cannot be done any more."""
        return not lane.is_open or index < lane.index or self._propose(lane)

    def _propose(self, lane: PendingAppends) -> bool:
        """Propose a lane's group. False if that cannot be done any more, because the partition was given up
        or over since: nothing of it happened, and all of it is tried anew."""
        core, partition = self._core, lane.view.partition
        if not core.can_propose(partition):
            contexts = lane.drop(core.entry_term)
            self._answers.pending_count -= len(contexts)
            for context in contexts:
                self._retry(context)
            return False
        appends, contexts = lane.close()
        entry = core.propose(partition, appends, self._timestamp_us)
        for context in contexts:
            context.out = True
        lane.pending.append(Proposed(entry, contexts))
        self._touched[partition] = lane.view
        return True

    def _put_off(self, context: RequestContext, refusal: Refusal | None) -> None:
        """Nothing may be appended now; say why, before a version is assigned (rules 21 and 24)."""
        core, partition = self._core, context.partition
        error: AllsourceError
        if refusal is not None:
            error = refusal.as_error(partition)
        elif not core.quorum_is_up(partition):
            error = NoMajority(
                f"partition {partition} has too few replicas up to commit anything; nothing happened",
                partition=partition,
            )
        elif core.is_handing_over(partition):
            self._retry(context)
            return
        else:
            error = Overloaded(
                f"partition {partition} has too many bytes that wait for a majority; try again shortly",
                partition=partition,
            )
        self._answers.refuse(context, error)

    # -- out

    def committed(self, partition: int, commit: int) -> None:
        """Everything up to `commit` is committed."""
        lane = self._lanes.get(partition)
        if lane is not None:
            self._answers.committed(lane, commit)

    def changed(self, change: RoleChange) -> None:
        """A group's role, term or leader changed."""
        lane = self._lanes.get(change.partition)
        if lane is not None:
            self._answers.changed(lane, change)
            if not lane.pending:  # and nothing is remembered that storage would have to get
                self._touched.pop(change.partition, None)

    def under_way(self) -> int:
        """How many appends are queued here, or wait for a majority."""
        return len(self._queue) + sum(lane.under_way() for lane in self._lanes.values())

    def rejection_confirmed(self, context: RequestContext, error: AllsourceError, *, ok: bool) -> None:
        """The read barrier of a failed expectation ended."""
        if ok:
            self._answers.refuse(context, error)
        else:
            self._retry(context)


def _refusal_of(context: RequestContext, pressure: Refusal) -> Refusal | None:
    """The storage's refusal, unless the append may use the space that is held back (rule 24)."""
    request = context.request
    assert isinstance(request, AppendRequest)
    return pressure if pressure.applies_to(request) else None


def _too_late(context: RequestContext, wait_us: int) -> QueueFull:
    return QueueFull(
        f"those before it take about {wait_us // 1000} ms, which is too much of the time that this append "
        "has; nothing was done, retry later or wait longer",
        partition=context.partition,
        wait_ms=wait_us // 1000,
    )


class _Rejection:
    """The ticket that a failed expectation takes through the read barrier (see `reads.Barrier`)."""

    __slots__ = ("_batcher", "_context", "_error")

    def __init__(self, batcher: Batcher, context: RequestContext, error: AllsourceError) -> None:
        self._batcher = batcher
        self._context = context
        self._error = error

    def confirmed(self, index: int, *, ok: bool) -> None:
        """The core's answer; `index` does not matter here."""
        self._batcher.rejection_confirmed(self._context, self._error, ok=ok)
