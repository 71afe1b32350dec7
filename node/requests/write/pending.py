"""A partition's appends in flight at its leader, from the open batch to their responses.

The appends accepted for a partition in one loop iteration form a *batch*, as far as they fit, and a batch
becomes one entry (`storage.model.entry`). Until it is proposed, its appends exist only here and in the
`LogView`. Then they wait as one `Proposed`, and each gets its own response.
"""

from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from allsource.cluster.budgets.time_slices import Scheduler
from allsource.cluster.consensus.messages import Role, RoleChange
from allsource.node.observe.instruments import Instruments
from allsource.node.requests.context import AppendContext, Consensus
from allsource.node.requests.queue import LockFreeEventQueue, ServiceRate
from allsource.storage.model.answers import AppendResult
from allsource.storage.model.appends.append_results import result_of, result_of_retry
from allsource.storage.model.appends.decision import DuplicateIds
from allsource.storage.model.entry import Entry, NewAppend, Place, StoredAppend
from allsource.storage.model.errors import AllsourceError, Corrupt
from allsource.storage.model.history import ORIGIN, current_history, history_at, stamped
from allsource.storage.model.packing import new_tuple
from allsource.storage.reading.entries import RecentEntries
from allsource.storage.reading.log_view import LogView

GROUP_BYTES_MAX = 256 << 10
"""The most bytes that a batch adds to a record. A larger append gets an entry of its own, so an entry never
exceeds the larger of the two limits."""
GROUP_APPENDS_MAX: int = 1_024

ANSWERED_AT_ONCE = 64
"""Appends that get their response in one step of a time slice."""


class WaitingRetry(NamedTuple):
    """A retry of an append that is in the log and not committed yet."""

    term: int | None
    """The entry's term when the retry arrived."""
    duplicate: DuplicateIds
    context: AppendContext


class Proposed:
    """An entry that waits for a quorum, and the request for each of its appends, in the same order."""

    __slots__ = ("_answered", "_contexts", "_position", "entry")

    def __init__(self, entry: Entry, contexts: list[AppendContext]) -> None:
        self.entry = entry
        self._contexts = contexts
        self._answered = 0
        self._position = entry.first_position

    def __len__(self) -> int:
        """The number of requests still waiting."""
        return len(self._contexts) - self._answered

    def unanswered(self) -> list[AppendContext]:
        """The requests still waiting."""
        return self._contexts[self._answered :]

    def answers(self, count_max: int, history: int = ORIGIN) -> list[tuple[AppendContext, AppendResult]]:
        """Remove up to `count_max` waiting requests, and return each with its result. `history`: the
        entry's."""
        entry, position = self.entry, self._position
        index = stamped(entry.index, history)
        first = self._answered
        end = min(first + count_max, len(self._contexts))
        results = []
        for ordinal in range(first, end):
            parts = entry.appends[ordinal].parts
            stored = StoredAppend(entry.partition, index, position, parts, entry.timestamp_us)
            result = result_of(stored, duplicate=False)
            position = result.last_position + 1
            results.append((self._contexts[ordinal], result))
        self._answered, self._position = end, position
        return results


class PendingAppends:
    """One partition's open batch, proposed entries and waiting retries.

    `answer` sends some of the responses that are due, and returns whether more are due.
    """

    __slots__ = (
        "_answer",
        "_appends",
        "_contexts",
        "_size",
        "after_us",
        "commit",
        "has_timers",
        "index",
        "is_open",
        "proposed",
        "view",
        "waiting",
    )

    def __init__(self, view: LogView, answer: Callable[[PendingAppends], bool]) -> None:
        self.view = view
        self._answer = answer
        self.commit = 0
        """The commit index. Appends up to it are due a response."""
        self.proposed: deque[Proposed] = deque()
        """Proposed entries. Indexes only grow within a term, so commits pop from the left."""
        self.waiting: list[WaitingRetry] = []
        self.is_open = False
        """Whether there is a batch that is not proposed yet."""
        self.index = 0
        """The log index that the open batch will have."""
        self.after_us = 0
        """The highest `AppendRequest.after_us` in the open batch."""
        self.has_timers = False
        """Whether the open batch has a timer record."""
        self._appends: list[NewAppend] = []
        self._contexts: list[AppendContext] = []
        self._size = 0

    def step(self) -> bool:
        """Send some responses (`time_slices.Worker`)."""
        return self._answer(self)

    # -- the open batch

    def has_room(self, size: int) -> bool:
        """Whether an append of this size still fits into the open batch."""
        return self._size + size <= GROUP_BYTES_MAX and len(self._appends) < GROUP_APPENDS_MAX

    def join(self, new: NewAppend, context: AppendContext, size: int) -> None:
        """Add an accepted append to the batch that will be proposed at `index`."""
        self.view.decided(new, new_tuple(Place, (self.index, len(self._appends))))
        self._appends.append(new)
        self._contexts.append(context)
        self._size += size
        self.is_open = True

    def close(self) -> tuple[list[NewAppend], list[AppendContext]]:
        """Close the open batch, and return its appends and their requests."""
        batch = self._appends, self._contexts
        self._appends, self._contexts, self._size = [], [], 0
        self.is_open, self.after_us, self.has_timers = False, 0, False
        return batch

    def drop(self, term_at: Callable[[int, int], int | None]) -> list[AppendContext]:
        """Discard the open batch, remove it from the view, and return its requests. `term_at` returns the
        term of a partition's entry in this node's log."""
        _, contexts = self.close()
        self.view.forget()
        for proposed in self.proposed:  # storage may not have these yet
            if term_at(self.view.partition, proposed.entry.index) == proposed.entry.term:
                self.view.proposed(proposed.entry)
        return contexts

    def in_flight(self) -> int:
        """The number of requests waiting here."""
        return sum(map(len, self.proposed)) + len(self.waiting) + len(self._contexts)


class Responder:
    """Sends the responses to appends, including retries of appends that are already in the log.

    `retry` receives requests whose attempt here ended without a response. `scheduler` spreads the work over
    loop iterations, because one commit can complete tens of thousands of appends.

    Invariant: an append is reported as committed only if the entry committed at its index is the one that
    was proposed, with the same term (RULES.md rules 6 and 32). The response gives its own place in that
    entry.

    When a leadership ends, all its waiting appends become "in doubt" and are routed again with the same
    event ids. The two safeguards are independent: responses are correct even if the end of a leadership is
    never reported.
    """

    def __init__(
        self,
        driver: Consensus,
        entries: RecentEntries,
        queue: LockFreeEventQueue[AppendContext],
        rate: ServiceRate,
        instruments: Instruments,
        *,
        retry: Callable[[AppendContext], None],
        now_us: Callable[[], int],
        scheduler: Scheduler,
    ) -> None:
        self._driver = driver
        self._replica = driver.replica
        self._entries = entries
        self._queue = queue
        self._rate = rate
        self._instruments = instruments
        self.retry = retry
        self._now_us = now_us
        self._scheduler = scheduler
        self.pending_count = 0
        """The number of accepted appends that wait for a quorum."""

    def unanswered(self) -> int:
        """How many appends are queued or waiting for a quorum."""
        return len(self._queue) + self.pending_count

    def committed(self, pending: PendingAppends, commit: int) -> None:
        """Record the new commit index, and schedule the responses that waited for it."""
        pending.commit = commit
        if pending.proposed or pending.waiting:
            self._scheduler.add(pending)

    def answer(self, pending: PendingAppends) -> bool:
        """Respond to some committed appends, oldest first. Returns True if more are due."""
        if pending.proposed and pending.proposed[0].entry.index <= pending.commit:
            self._answer_pending(pending)
            if pending.proposed and pending.proposed[0].entry.index <= pending.commit:
                return True
        if pending.waiting:
            self._answer_waiting(pending)
        return False

    def _answer_pending(self, pending: PendingAppends) -> None:
        in_log, partition, commit = pending.proposed, pending.view.partition, pending.commit
        now = self._now_us()
        term_at = self._replica.entry_term
        term = term_at(partition, commit)
        history = current_history(self._replica.lineage(partition))
        taken = appends = events = size = 0
        while in_log and in_log[0].entry.index <= commit and taken < ANSWERED_AT_ONCE:
            proposed = in_log[0]
            entry = proposed.entry
            # If the newest committed entry has the same term, this node proposed both, so they are in the
            # same log. An entry from an older term has to be looked up.
            if entry.term != term and term_at(partition, entry.index) != entry.term:
                in_log.popleft()
                taken += len(proposed)
                self._lose(proposed.unanswered())
                continue
            answers = proposed.answers(ANSWERED_AT_ONCE - taken, history)
            if not proposed:
                in_log.popleft()
                size += len(entry.record)
                self._entries.offer(entry)
            taken += len(answers)
            for context, result in answers:
                context.finish(result)
                count = result.last_position - result.first_position + 1
                if count:
                    appends += 1
                    events += count
                    self._instruments.append_waited(now - context.started_us)
                else:
                    self._instruments.marks_moved()
        self.pending_count -= taken
        if len(self._queue):
            self._driver.schedule()
        self._instruments.appended(appends, events, size)
        self._rate.served(taken, self.unanswered(), now)

    def _answer_waiting(self, pending: PendingAppends) -> None:
        waiting, pending.waiting = pending.waiting, []
        for retry in waiting:
            if (index := retry.duplicate.place.index) > pending.commit:
                pending.waiting.append(retry)
            elif self._replica.entry_term(pending.view.partition, index) == retry.term:
                self._answer_from_log(retry.duplicate, retry.context)
            else:
                self._lose([retry.context])

    def role_changed(self, pending: PendingAppends, change: RoleChange) -> None:
        """Handle a change of the Raft group's role, term or leader. Appends from an earlier leadership are
        now in doubt, and the cached view of the log may be stale."""
        while self.answer(pending):  # committed entries stay committed under any leader
            pass
        leads_in = change.term if change.role == Role.LEADER else None
        in_log, pending.proposed = pending.proposed, deque()
        lost: list[AppendContext] = []
        for proposed in in_log:  # the batcher can propose in a new term before this call
            if proposed.entry.term == leads_in:
                pending.proposed.append(proposed)
            else:
                lost += proposed.unanswered()
        if not pending.proposed:
            pending.view.forget()
        self.pending_count -= len(lost)
        self._driver.schedule()
        waiting, pending.waiting = pending.waiting, []
        self._lose(lost + [retry.context for retry in waiting])

    def _lose(self, contexts: list[AppendContext]) -> None:
        """Mark these requests as in doubt, and route them again."""
        for context in contexts:
            context.attempt_lost()
            self.retry(context)

    def answer_duplicate(
        self, pending: PendingAppends, duplicate: DuplicateIds, context: AppendContext
    ) -> None:
        """Respond to a retry from the entry that holds its append, once that entry is committed."""
        partition, place = context.partition, duplicate.place
        if place.index > self._replica.commit_index(partition):
            context.is_sent = True
            pending.waiting.append(
                WaitingRetry(self._replica.entry_term(partition, place.index), duplicate, context)
            )
        else:
            self._answer_from_log(duplicate, context)

    def _answer_from_log(self, duplicate: DuplicateIds, context: AppendContext) -> None:
        """Respond with the result of the one append that it repeats, not of its whole entry."""
        if context.reply is not None:
            request, place, unmade = context.request, duplicate.place, duplicate.unmade
            try:
                (entry,) = self._entries.at(context.partition, [place.index])
                history = history_at(self._replica.lineage(context.partition), place.index)
                stored = entry.stored(place.ordinal, history)
                answer = result_of_retry(request, stored, entry.content(place.ordinal), unmade)
                if isinstance(answer, AllsourceError) and (newer := self._entries.rewritten(entry)):
                    # A conflict with what scavenging has removed would let a caller guess it.
                    stored = newer.stored(place.ordinal, history)
                    answer = result_of_retry(request, stored, newer.content(place.ordinal), unmade)
            except Corrupt as error:
                self._driver.quarantine(context.partition, error)
                self._lose([context])
                return
            if isinstance(answer, AllsourceError):
                self.refuse(context, answer)
            else:
                self._instruments.duplicate()
                context.finish(answer)

    def refuse(self, context: AppendContext, error: AllsourceError) -> None:
        """Fail a request with the current attempt's error."""
        if context.reply is not None:  # otherwise it has already timed out
            self._instruments.refused(context.refuse(error))

    def refuse_after_barrier(self, context: AppendContext, error: AllsourceError, index: int) -> None:
        """Fail a request because of the log up to `index`. That entry may never commit, or this node may
        have been deposed without knowing, so the rejection needs the same proof as a linearizable read."""
        self._driver.read(context.partition, _Rejection(self, context, error), index)

    def retry_elsewhere(self, context: AppendContext, damage: Corrupt) -> None:
        """Quarantine the replica in which a lookup found corruption, and route the request again."""
        self._driver.quarantine(context.partition, damage)
        self.retry(context)


class _Rejection:
    """A failed expectation that is waiting for its read barrier (see `reads.Barrier`)."""

    __slots__ = ("_context", "_error", "_responder")

    def __init__(self, responder: Responder, context: AppendContext, error: AllsourceError) -> None:
        self._responder = responder
        self._context = context
        self._error = error

    def confirmed(self, index: int, *, ok: bool) -> None:
        """Receive the barrier's result. `index` is not used."""
        if ok:
            self._responder.refuse(self._context, self._error)
        else:
            self._responder.retry(self._context)
