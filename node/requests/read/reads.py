"""Decides when a read may be served, and how much of the log it may see.

Every read is served from this node's storage, up to a log index that is known to be committed. That bound
distinguishes the three consistency levels:

- Linearizable, at the leader: the index that a read barrier confirmed (RULES.md rule 14). Concurrent reads
  share one round of messages.
- Local, at any replica: this replica's commit index, which may lag.
- Local with a token: the same, after waiting until this replica has committed the token's entry.

A token also names a history (rule 40). A token is rejected if its entry belongs to another
history here. A subscription's read names the history that it follows. It is rejected unless that history
is the current one, and the leader's error lists the forks of what was to be read.
Any replica lists the fork of the founding, so that a new subscription needs no leader.

A local read can also wait for new events (`long_polls`).

Reads get a few milliseconds of each loop iteration, and less while appends are being committed. Callers are
served round-robin, and a caller that does not consume its responses is skipped (RULES.md rule 37).
A costly page takes several turns (`storage.reading.continuation`). It alternates with its caller's other
reads. Further costly pages wait for it, so a caller has at most one unfinished page in memory.
A read that has to wait for the disk steps aside (`cold`).
"""

import heapq
from collections import deque
from collections.abc import Callable, Sequence
from operator import call
from typing import Any, NamedTuple, Protocol

from allsource.cluster.budgets.time_slices import Scheduler
from allsource.cluster.consensus.messages import ReadResult
from allsource.cluster.consumer_groups.host import GroupHost
from allsource.cluster.protocol.requests import (
    FindEvents,
    FoundPage,
    GroupHeartbeat,
    IdsPage,
    ListStreams,
    MarkState,
    MemberShare,
    PageRead,
    ReadDeleted,
    ReadLag,
    ReadMark,
    ReadPartition,
    ReadRequest,
    ReadStream,
    ReadTag,
    StreamPage,
    TagPage,
)
from allsource.cluster.protocol.subscriptions import Page
from allsource.node.observe.instruments import Instruments
from allsource.node.requests.context import Consensus, ReadContext, RequestSource, Stage
from allsource.node.requests.faults import OnFault, not_expected
from allsource.node.requests.read.cold import CallSoon, ColdReads
from allsource.node.requests.read.long_polls import BYTES_MAX, LongPolls, stale_replica
from allsource.storage.interface import INDEX_MAX
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.errors import (
    AllsourceError,
    Corrupt,
    HistoryChanged,
    InvalidRequest,
    NotFound,
    Overloaded,
    ShuttingDown,
)
from allsource.storage.model.history import (
    end_of,
    founding_of,
    history_at,
    lineage_details,
    stamped,
)
from allsource.storage.model.partition import GROUPS, SYSTEM_PREFIX
from allsource.storage.model.reads.pages import is_empty_at_end, read_after
from allsource.storage.pacing import Interrupted, Progress
from allsource.storage.reading.answers import Found, Pages
from allsource.storage.reading.continuation import Continuation

Answer = Found | MemberShare

READY_MAX = 16_384
"""The most reads that may be queued. Further reads are rejected before any work is done."""
RENDERING_US_PER_EVENT = 8
"""Approximate time that the HTTP API needs to serialize one event, later in the same loop iteration."""
RESTRICTED_SEARCH_US = 500_000
"""How long a search passes over the streams that its user may not read, before it returns an empty page."""
BEHIND_MAX = 8192
"""The most local reads that may wait for entries that this node has not received."""


class Barrier(Protocol):
    """Something else than a read that waits for a read barrier, as a `ReadResult.context`."""

    def confirmed(self, index: int, *, ok: bool) -> None:
        """Receive the barrier's result. `ok` means that everything up to `index` is committed, and that
        this node was the leader when the barrier was requested."""


class _WaitingRead(NamedTuple):
    """A local read that waits for an entry. It is kept in a min-heap by log index."""

    log_index: int
    order: int
    """The arrival order. It breaks ties, because contexts cannot be compared."""
    context: ReadContext


class Reads:
    """Queues and serves this node's reads. `scheduler` limits the time spent in each loop iteration.
    `retry` receives the reads that this node turns out to be unable to serve. `call_soon` is the loop's
    thread-safe one, which only a storage that interrupts its readers needs."""

    def __init__(
        self,
        driver: Consensus,
        pages: Pages,
        groups: GroupHost,
        instruments: Instruments,
        *,
        retry: Callable[[ReadContext], None],
        now_us: Callable[[], int],
        scheduler: Scheduler,
        on_fault: OnFault = not_expected,
        waiting_bytes_max: int = BYTES_MAX,
        call_soon: CallSoon = call,
    ) -> None:
        self._cold = ColdReads(self._serve_cold, scheduler, call_soon)
        self.long_polls = LongPolls(
            driver, pages, ready=self._ready, now_us=now_us, bytes_max=waiting_bytes_max
        )
        self._instruments = instruments
        self._on_fault = on_fault
        self._now_us = now_us
        self._driver = driver
        self._replica = driver.replica
        self._pages = pages
        self.groups = groups
        self._retry = retry
        self._scheduler = scheduler
        self._queues: dict[RequestSource | str, _ReadQueue] = {}
        """One queue per connection, or per user for callers with one request at a time (HTTP)."""
        self._ready_count = 0
        self._waiting: dict[int, list[_WaitingRead]] = {}
        self._waiting_count = 0
        self._order = 0
        self._confirmed: dict[_ReadQueue, None] | None = None
        """While `barriers_ended` runs, the queues that have got reads."""

    # -- incoming reads

    def linearizable(self, context: ReadContext) -> None:
        """Serve a read at the leader, once its leadership is confirmed."""
        self._driver.read(context.partition, context, context.min_index)

    def local(self, context: ReadContext) -> None:
        """Serve a read from this replica, after waiting for the token's entry if necessary.

        A replica cannot tell an entry that will never arrive from one in flight, so such a read waits, at
        no cost, until its deadline.
        """
        partition = context.partition
        commit = self._replica.commit_index(partition)
        if context.min_index <= commit or self._is_lost(context):
            self._ready(context, commit)
        elif self._waiting_count >= BEHIND_MAX:
            error = Overloaded(
                f"{BEHIND_MAX} reads are waiting for entries that this replica lacks; try another node",
                partition=partition,
            )
            self._instruments.refused(error)
            context.finish(error)
        else:
            self._order += 1
            self._waiting_count += 1
            context.stage = Stage.TOKEN
            waiting = self._waiting.setdefault(partition, [])
            heapq.heappush(waiting, _WaitingRead(context.min_index, self._order, context))

    def committed(self, partition: int, commit: int) -> None:
        """Handle a new commit index: serve the local reads that waited for it."""
        self._scheduler.yield_to_others()
        self.long_polls.committed(partition, commit)
        waiting = self._waiting.get(partition)
        if waiting is None:
            return
        while waiting and waiting[0].log_index <= commit:
            self._waiting_count -= 1
            self._ready(heapq.heappop(waiting).context, commit)
        if not waiting:
            del self._waiting[partition]

    def damaged(self, partition: int) -> None:
        """Route the partition's waiting reads elsewhere, because this replica will not catch up."""
        self._pages.forget(partition)
        self.long_polls.damaged(partition)
        waiting = self._waiting.pop(partition, [])
        self._waiting_count -= len(waiting)
        for behind in waiting:
            self._retry(behind.context)

    def forget_finished(self) -> None:
        """Drop waiting reads whose deadline has passed."""
        self._cold.forget_finished()
        for caller, queue in list(self._queues.items()):
            self._ready_count -= queue.forget_finished()
            if queue.is_empty:
                del self._queues[caller]
        for partition, waiting in list(self._waiting.items()):
            kept = [behind for behind in waiting if behind.context.reply is not None]
            self._waiting_count -= len(waiting) - len(kept)
            if kept:
                heapq.heapify(kept)
                self._waiting[partition] = kept
            else:
                del self._waiting[partition]

    # -- serving

    def barriers_ended(self, results: Sequence[ReadResult]) -> None:
        """Handle the results of one round. All its reads are queued first, so that each caller's are served
        in one go."""
        confirmed: dict[_ReadQueue, None] = {}
        outer, self._confirmed = self._confirmed, confirmed
        try:
            for result in results:
                waiting: Any = result.context  # the core hands back what it was given
                if type(waiting) is ReadContext:
                    self._barrier_ended(waiting, result.index, ok=result.ok)
                else:
                    waiting.confirmed(result.index, ok=result.ok)
        finally:
            self._confirmed = outer
        for queue in confirmed:
            self._scheduler.add(queue, queue.user)

    def _barrier_ended(self, context: ReadContext, index: int, *, ok: bool) -> None:
        """Handle the result of a linearizable read's barrier."""
        if not ok:
            self._retry(context)
        elif index < context.min_index and not self._is_lost(context):
            error = _from_the_future(context)
            self._instruments.refused(error)
            context.finish(error)
        else:
            self._ready(context, index)

    def _is_lost(self, context: ReadContext) -> bool:
        """Whether the token's history ended before the token's entry, so that waiting is pointless."""
        end = end_of(self._replica.lineage(context.partition), context.history)
        return end is not None and context.min_index > end

    @property
    def is_full(self) -> bool:
        """Whether so many reads are queued that a new one must be rejected."""
        return self._ready_count + self._cold.count >= READY_MAX

    def _ready(self, context: ReadContext, bound: int) -> None:
        """Queue a read to be served with what is committed up to `bound`."""
        caller = context.user if context.source is None else context.source
        queue = self._queues.get(caller)
        if queue is None:
            queue = self._queues[caller] = _ReadQueue(self, context.source, context.user)
        queue.contexts.append((context, bound))
        context.stage = Stage.READ
        self._ready_count += 1
        if self._confirmed is None:
            self._scheduler.add(queue, queue.user)
        else:
            self._confirmed[queue] = None

    def on_drain(self, source: RequestSource) -> None:
        """Handle a connection that can accept responses again, or has closed."""
        if source.closing:
            self.long_polls.forget(source)
        queue = self._queues.get(source)
        if queue is not None:
            self._scheduler.add(queue, queue.user)

    def serve_next(self, queue: _ReadQueue) -> bool:
        """Serve the first read of a queue, if its caller accepts responses. True if more can be served."""
        source, contexts = queue.source, queue.next_in_turn() if queue.paused else queue.contexts
        if contexts and source is not None and not source.accepts_responses():
            return False
        if contexts:
            self._ready_count -= 1
            context, bound = contexts.popleft()
            if self._take_turn(context, bound):
                if context.progress is not None:
                    self._cold.add(context, bound)
                else:
                    queue.pause(context, bound, was_paused=contexts is queue.paused)
                    self._ready_count += 1
        if queue.contexts or queue.paused:
            return True
        caller = queue.user if source is None else source
        if self._queues.get(caller) is queue:
            del self._queues[caller]
        return False

    def _serve_cold(self, context: ReadContext, bound: int) -> bool:
        """Like `_take_turn`. If the caller accepts no responses, the read waits for `on_drain` instead."""
        source = context.source
        if source is None or context.reply is None or source.accepts_responses():
            return self._take_turn(context, bound)
        queue = self._queues.setdefault(source, _ReadQueue(self, source, context.user))
        queue.pause(context, bound, was_paused=False)
        self._ready_count += 1
        return False

    def _take_turn(self, context: ReadContext, bound: int) -> bool:
        """Serve a queued read. Returns whether it needs another turn."""
        context.stage = Stage.OWNER
        if self._replica.commit_index(context.partition) < bound:
            # The replica was dropped, and perhaps re-created, while the read was queued.
            context.continuation = context.progress = None
            self._retry(context)
        elif self.serve(context, bound):
            context.stage = Stage.READ
            return True
        return False

    def serve(self, context: ReadContext, bound: int) -> bool:
        """Respond to a read with what is committed up to log index `bound`. Returns True if it leaves
        unfinished work in the context instead."""
        request, before, progress = context.request, context.continuation, context.progress
        context.continuation = context.progress = None
        if context.source is not None and context.source.closing:
            context.finish(ShuttingDown("the connection has ended"))  # the response is discarded
        if context.reply is None:
            return False
        is_scavenged = self._pages.is_scavenged
        so_far = None if before is None else before.copy()  # an interrupted step must leave no trace
        if so_far is None and not context.waits and _may_pause(request, is_scavenged):
            so_far = Continuation()
        bound = max(bound, self._replica.commit_index(context.partition)) if is_scavenged else bound
        if is_scavenged and self._may_lack_token(context, bound):
            context.local = False  # only the leader can answer
            self._retry(context)
            return False
        answer: Answer | AllsourceError
        try:
            names_history = context.is_subscription or request.token != ""
            if names_history and (changed := self._check_history(context, request)) is not None:
                context.finish(changed)
                return False
            answer = self._read(request, context.partition, bound, context.user, so_far, progress)
        except Interrupted as interrupted:
            context.continuation, context.progress = before, interrupted.progress
            return True
        except Corrupt as damage:  # another replica has an intact copy
            self._driver.quarantine(context.partition, damage)
            self._retry(context)
            return False
        except AllsourceError as refusal:
            answer = refusal
            self._instruments.refused(refusal)
        except Exception as error:  # a read has no side effects, so only this read fails
            answer = self._on_fault(error)
        if so_far is not None and so_far.is_paused and self._has_time(context, so_far):
            context.continuation = so_far
            self._scheduler.yield_to_others()  # a request must not wait for a step in each iteration
            return True
        self._conclude(context, request, bound, answer)
        return False

    def _may_lack_token(self, context: ReadContext, bound: int) -> bool:
        """Whether a gap may stand for the entry of a local read's token."""
        has_token = context.local and context.min_index > 0 and not context.waits
        return has_token and not self._replica.is_complete(context.partition, bound)

    def _has_time(self, context: ReadContext, so_far: Continuation) -> bool:
        """Whether to extend a paused page. A page that would never meet its deadline is returned after
        four fifths of the time, so that a caller who follows the next page still advances."""
        now = self._now_us()
        if not so_far.end_us:
            so_far.end_us = now + (context.deadline_us - now) * 4 // 5
        request = context.request
        return now < so_far.end_us or (
            isinstance(request, ReadDeleted) and so_far.number <= max(request.first, 1)
        )

    def _conclude(
        self, context: ReadContext, request: ReadRequest, bound: int, answer: Answer | AllsourceError
    ) -> None:
        """Respond, unless the read has to search on, wait for events or go to the leader."""
        if type(answer) is FoundPage and self._searches_on(context, answer):
            self._ready(context, bound)
            return
        if not context.waits:
            self._instruments.read_took(self._now_us() - context.started_us, _is_system_read(request))
        elif isinstance(answer, Page) and is_empty_at_end(answer) and self.long_polls.may_wait(context):
            assert isinstance(request, PageRead)
            resumed = read_after(request, answer)
            if resumed == request or context.has_waited:  # else report the filtered events now
                context.request = resumed
                self.long_polls.wait(context, bound, passed_over=resumed != request)
                return
        elif self._may_lack_erasure(context, answer):
            # Not forwarded: if this node is then cut off, the poll would wait for its whole timeout.
            context.refuse(stale_replica(context.partition))
            return
        self._respond(context, answer)

    def _respond(self, context: ReadContext, answer: Answer | AllsourceError) -> None:
        if context.is_subscription and isinstance(answer, Page) and answer.deleted and answer.forward:
            self._instruments.passed_over(answer.deleted)
        if context.source is None and isinstance(answer, Page | FoundPage):
            self._scheduler.charge(RENDERING_US_PER_EVENT * sum(piece.take for piece in answer.slices))
        context.finish(answer)

    def _may_lack_erasure(self, context: ReadContext, answer: Answer | AllsourceError) -> bool:
        """Whether a long poll would get events from a replica that knows of commits that it lacks."""
        if not (context.local and isinstance(answer, Page) and answer.slices):
            return False
        partition = context.partition
        return self._replica.leader_commit(partition) > self._replica.commit_index(partition)

    def _searches_on(self, context: ReadContext, page: FoundPage) -> bool:
        """Advance a restricted search past an empty page, which would tell the user where the events of
        hidden streams are. Returns False if the page is the response."""
        if page.slices or not page.next_from or not page.is_restricted:
            return False
        request = context.request
        assert isinstance(request, FindEvents)
        context.request = request._replace(from_number=page.next_from)
        return self._now_us() - context.started_us < RESTRICTED_SEARCH_US

    def _check_history(self, context: ReadContext, request: ReadRequest) -> HistoryChanged | None:
        """The error for a read that names another history, or else None. Raises `Corrupt`."""
        partition = context.partition
        lineage = self._replica.lineage(partition)
        if context.history == history_at(
            lineage, INDEX_MAX if context.is_subscription else context.min_index
        ):
            return None
        if not context.is_subscription:
            error = HistoryChanged(
                f"token {request.token!r} belongs to another history of partition {partition}: another "
                "cluster returned it, or a restore or a forced recovery has lost its append. Read without "
                "the token, and repeat the append if it is still wanted",
                partition=partition,
            )
            self._instruments.refused(error)
            return error
        error = HistoryChanged(
            f"history {context.history} is not the current one of partition {partition}",
            partition=partition,
        )
        if isinstance(request, PageRead) and (not context.local or lineage == founding_of(lineage)):
            forks = [
                fork._replace(after=self._pages.newest(request, partition, fork.after)) for fork in lineage
            ]
            error.details.update(lineage_details(forks))
        return error

    def _read(
        self,
        request: ReadRequest,
        partition: int,
        bound: int,
        user: str,
        so_far: Continuation | None,
        progress: Progress | None,
    ) -> Answer:
        if isinstance(request, GroupHeartbeat):
            return self.groups.beat(request, partition, bound, user)
        self._pages.pacer.begin(progress)
        try:
            answer = self._pages.answer(request, partition, bound, so_far)
        except NotFound:
            if not isinstance(request, ReadStream) or not request.waits:
                raise
            return StreamPage(request.stream, partition, 0, 0, 0, 0, True, ())
        finally:
            self._pages.pacer.end()
        if isinstance(answer, StreamPage):
            return answer
        if isinstance(answer, MarkState):  # its index also serves as a token
            history = history_at(self._replica.lineage(partition), answer.index)
            return answer._replace(index=stamped(answer.index, history))
        if isinstance(answer, IdsPage):
            lineage = self._replica.lineage(partition)
            appends = [
                each._replace(index=stamped(each.index, history_at(lineage, each.index)))
                for each in answer.appends
            ]
            return answer._replace(appends=tuple(appends))
        if isinstance(answer, TagPage):
            bound = bound if so_far is None else so_far.bound
            return answer._replace(history=history_at(self._replica.lineage(partition), bound))
        return answer


class _ReadQueue:
    """One caller's reads that are ready to be served, in order."""

    __slots__ = ("_is_turn_of_paused", "_reads", "contexts", "paused", "source", "user")

    def __init__(self, reads: Reads, source: RequestSource | None, user: str) -> None:
        self._reads = reads
        self.source = source
        self.user = user
        self.paused: deque[tuple[ReadContext, int]] = deque()
        """The reads that need several steps. Only the first keeps its unfinished page."""
        self._is_turn_of_paused = False
        self.contexts: deque[tuple[ReadContext, int]] = deque()

    def step(self) -> bool:
        """Serve one read (`time_slices.Worker`)."""
        return self._reads.serve_next(self)

    def forget_finished(self) -> int:
        """Drop the reads whose deadline has passed, and return their number."""
        before = len(self.contexts) + len(self.paused)
        self.contexts = deque([item for item in self.contexts if item[0].reply is not None])
        self.paused = deque([item for item in self.paused if item[0].reply is not None])
        return before - len(self.contexts) - len(self.paused)

    @property
    def is_empty(self) -> bool:
        return not self.contexts and not self.paused

    def next_in_turn(self) -> deque[tuple[ReadContext, int]]:
        """The paused reads and the others, alternately. There must be a paused one."""
        self._is_turn_of_paused = not self._is_turn_of_paused or not self.contexts
        return self.paused if self._is_turn_of_paused else self.contexts

    def pause(self, context: ReadContext, bound: int, *, was_paused: bool) -> None:
        """Queue a read for its next step. Behind another paused read, it starts again, and its wait
        counts towards its time. So each of many concurrent pages advances before its deadline."""
        if was_paused or not self.paused:
            self.paused.appendleft((context, bound))
        else:
            context.restart_read()
            self.paused.append((context, bound))


def _may_pause(request: ReadRequest, has_deletions: bool) -> bool:
    """Whether a read can need several steps. The others do not pay for a `Continuation`."""
    if isinstance(request, ReadStream):  # a group's links depend on the states of other streams
        return has_deletions and request.stream.startswith(GROUPS)
    if isinstance(request, ReadTag):
        return has_deletions or request.query is not None
    if isinstance(request, ReadPartition):  # a merge follows `next_from`, and may have an earlier deadline
        return has_deletions and not request.ordered
    return has_deletions or isinstance(request, FindEvents)


def _is_system_read(request: ReadRequest) -> bool:
    """Whether a read is for system streams, marks or the state of a consumer group."""
    if isinstance(request, ReadStream):
        return request.stream.startswith(SYSTEM_PREFIX)
    if isinstance(request, ListStreams):
        return request.prefix.startswith(SYSTEM_PREFIX)
    if isinstance(request, ReadPartition):  # a read past the end only asks for the newest position
        return request.forward and request.from_position == NUMBER_MAX
    return isinstance(request, (ReadMark, ReadLag, GroupHeartbeat))


def _from_the_future(context: ReadContext) -> InvalidRequest:
    return InvalidRequest(
        f"token {context.request.token!r} names an entry that partition {context.partition} does not "
        "have: no append to this cluster returned it",
        partition=context.partition,
        reason="token_from_the_future",
    )
