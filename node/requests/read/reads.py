"""Reads: when one may be served, and up to where it may see.

Every read is served from this node's storage and bounded by a log index up to which everything is
known to be committed; that bound is what distinguishes the three kinds:

* linearizable, at the owner: the index that a read barrier confirmed (RULES.md rule 14); all
  reads that wait at the same time share one round of messages,
* local, at any replica: this replica's commit index, which may lag and is never uncommitted,
* local with a token: as local, after waiting until this replica has committed the token's entry.

A token also names a history (rule 40). A token with an index is refused if that entry is of another history
here. A subscription states the history that it follows as a token with the index 0. That token is refused
unless the history is the current one, and the leader's refusal lists the forks of what was to be read.

A local read may also wait until there is something to tell (`watchers`).

Reads are served in turns: so many milliseconds of them in each turn of the loop, every caller's in turn,
and none for a caller that does not take its answers (RULES.md rule 37).
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Callable
from typing import NamedTuple, Protocol, TypeGuard

from allsource.cluster.budgets.time_slices import Scheduler
from allsource.cluster.protocol.requests import (
    AppendRequest,
    MarkState,
    MemberBeat,
    MemberShare,
    PageRead,
    PartitionPage,
    ReadRequest,
    ReadStream,
    StreamPage,
    TagPage,
    read_from,
)
from allsource.cluster.protocol.subscriptions import Page, newest_of
from allsource.node.consumer_groups.host import GroupHost
from allsource.node.observe.instruments import Instruments
from allsource.node.requests.context import RequestContext, Source, Stage
from allsource.node.requests.faults import OnFault, not_expected
from allsource.node.requests.read.long_polls import BYTES_MAX, LongPolls
from allsource.node.requests.read.pages import Found, Pages
from allsource.storage.interface import INDEX_MAX
from allsource.storage.model.errors import (
    AllsourceError,
    Corrupt,
    HistoryChanged,
    InvalidRequest,
    NotFound,
    Overloaded,
    ShuttingDown,
)
from allsource.storage.model.history import Lineage, end_of, history_at, stamped

Answer = Found | MemberShare

READY_MAX = 16_384
"""Reads that may wait for their turn to be served; beyond it they are refused before any work."""
RENDERING_US_PER_EVENT = 8
"""About what the HTTP door takes to make one event of a page into text, later in the same turn."""
BEHIND_MAX = 8192
"""Local reads of a node that may wait at once for entries which it has not received."""


class Confirmer(Protocol):
    """The part of the core that reads use."""

    def read(self, partition: int, context: object, min_index: int) -> None: ...

    def commit_index(self, partition: int) -> int: ...

    def told_commit(self, partition: int) -> int: ...

    def lineage(self, partition: int) -> Lineage: ...

    def quarantine(self, partition: int, error: Corrupt) -> None: ...


class Barrier(Protocol):
    """What the core's `ReadResult.context` is at this node: somebody who waits for a read barrier."""

    def confirmed(self, index: int, *, ok: bool) -> None:
        """`ok`: everything up to `index` is committed, and this node led when it was asked. Else it did
        not."""


class _Behind(NamedTuple):
    """A local read that waits for an entry, in a heap: the smallest index comes first."""

    log_index: int
    order: int
    """Of its arrival: tickets are not compared."""
    context: RequestContext


class Reads:
    """See the module's page. `turns`: the budget of each loop turn for serving; `retry` is given tickets
    whose leadership was not confirmed."""

    def __init__(
        self,
        core: Confirmer,
        pages: Pages,
        groups: GroupHost,
        instruments: Instruments,
        *,
        retry: Callable[[RequestContext], None],
        now_us: Callable[[], int],
        turns: Scheduler,
        on_fault: OnFault = not_expected,
        waiting_bytes_max: int = BYTES_MAX,
    ) -> None:
        self.watchers = LongPolls(
            core, pages, ready=self._ready, now_us=now_us, bytes_max=waiting_bytes_max
        )
        self._instruments = instruments
        self._on_fault = on_fault
        self._now_us = now_us
        self._core = core
        self._pages = pages
        self.groups = groups
        self._retry = retry
        self._turns = turns
        self._lanes: dict[Source | str, _ReadQueue] = {}
        """By caller; by user for those who have one request at a time."""
        self._ready_count = 0
        self._waiting: dict[int, list[_Behind]] = {}
        self._waiting_count = 0
        self._order = 0

    # -- in

    def linearizable(self, context: RequestContext) -> None:
        """Serve a read at the owner, once its leadership is confirmed."""
        self._core.read(context.partition, _Read(self, context), context.min_index)

    def local(self, context: RequestContext) -> None:
        """Serve a read from what this replica has, perhaps after waiting for the token's entry.

        An entry that never comes costs nothing until the deadline: a replica cannot tell it from one
        that is on its way.
        """
        partition = context.partition
        commit = self._core.commit_index(partition)
        if context.min_index <= commit or self._is_lost(context):
            self._ready(context, commit)
        elif self._waiting_count >= BEHIND_MAX:
            error = Overloaded(
                f"{BEHIND_MAX} reads wait for entries that this replica has not received; ask another one",
                partition=partition,
            )
            self._instruments.refused(error)
            context.finish(error)
        else:
            self._order += 1
            self._waiting_count += 1
            context.stage = Stage.TOKEN
            waiting = self._waiting.setdefault(partition, [])
            heapq.heappush(waiting, _Behind(context.min_index, self._order, context))

    def committed(self, partition: int, commit: int) -> None:
        """This replica's commit index moved: serve the local reads that waited for it."""
        self.watchers.committed(partition, commit)
        waiting = self._waiting.get(partition)
        if waiting is None:
            return
        while waiting and waiting[0].log_index <= commit:
            self._waiting_count -= 1
            self._ready(heapq.heappop(waiting).context, commit)
        if not waiting:
            del self._waiting[partition]

    def damaged(self, partition: int) -> None:
        """This replica will never have what these wait for: have them served elsewhere."""
        self.watchers.damaged(partition)
        waiting = self._waiting.pop(partition, [])
        self._waiting_count -= len(waiting)
        for behind in waiting:
            self._retry(behind.context)

    def forget_finished(self) -> None:
        """Drop waiting reads whose deadline has passed."""
        for caller, lane in list(self._lanes.items()):
            self._ready_count -= lane.forget_finished()
            if not lane.contexts:
                del self._lanes[caller]
        for partition, waiting in list(self._waiting.items()):
            kept = [behind for behind in waiting if behind.context.reply is not None]
            self._waiting_count -= len(waiting) - len(kept)
            if kept:
                heapq.heapify(kept)
                self._waiting[partition] = kept
            else:
                del self._waiting[partition]

    # -- out

    def barrier_ended(self, context: RequestContext, index: int, *, ok: bool) -> None:
        """The read barrier of a linearizable read ended."""
        if not ok:
            self._retry(context)
        elif index < context.min_index and not self._is_lost(context):
            error = _from_the_future(context)
            self._instruments.refused(error)
            context.finish(error)
        else:
            self._ready(context, index)

    def _is_lost(self, context: RequestContext) -> bool:
        """Whether the token's history ended before the token's entry, so that waiting is pointless."""
        end = end_of(self._core.lineage(context.partition), context.history)
        return end is not None and context.min_index > end

    @property
    def is_full(self) -> bool:
        """Whether so many reads wait for their turn that a new one is to be refused."""
        return self._ready_count >= READY_MAX

    def _ready(self, context: RequestContext, bound: int) -> None:
        """The read may be served with what is committed up to `bound`, when it is its turn."""
        caller = context.user if context.source is None else context.source
        lane = self._lanes.get(caller)
        if lane is None:
            lane = self._lanes[caller] = _ReadQueue(self, context.source, context.user)
        lane.contexts.append((context, bound))
        self._ready_count += 1
        self._turns.add(lane, lane.user)

    def eased(self, source: Source) -> None:
        """A connection takes answers again, or has ended."""
        if source.closing:
            self.watchers.forget(source)
        lane = self._lanes.get(source)
        if lane is not None:
            self._turns.add(lane, lane.user)

    def serve_next(self, lane: _ReadQueue) -> bool:
        """Serve the first read of a lane, if its caller takes answers. True if more can be served."""
        source, contexts = lane.source, lane.contexts
        if contexts and source is not None and not source.may_be_given_answers():
            return False
        if contexts:
            self._ready_count -= 1
            context, bound = contexts.popleft()
            if self._core.commit_index(context.partition) >= bound:
                self.serve(context, bound)
            else:  # this copy was given up while the read waited for its turn, and perhaps begun anew
                self._retry(context)
        caller = lane.user if source is None else source
        if not contexts and self._lanes.get(caller) is lane:
            del self._lanes[caller]
        return bool(contexts)

    def serve(self, context: RequestContext, bound: int) -> None:
        """Answer a read with what is committed up to log index `bound`."""
        request = context.request
        if context.source is not None and context.source.closing:
            context.finish(ShuttingDown("the connection has ended"))  # nobody hears it
        if context.reply is None:
            return
        assert not isinstance(request, AppendRequest)
        answer: Answer | AllsourceError
        try:
            if request.token and (changed := self._check_history(context, request)) is not None:
                context.finish(changed)
                return
            answer = self._read(request, context.partition, bound, context.user)
        except Corrupt as damage:  # another replica has it whole
            self._core.quarantine(context.partition, damage)
            self._retry(context)
            return
        except AllsourceError as refusal:
            answer = refusal
            self._instruments.refused(refusal)
        except Exception as error:  # a read changes nothing, so a bug in it costs this read alone
            answer = self._on_fault(error)
        if not context.waits:
            self._instruments.read_took(self._now_us() - context.started_us)
        elif _says_nothing(answer) and self.watchers.may_wait(context):
            behind = _behind(request, answer)
            if behind == request or context.has_waited:  # else there is something, and none of it is wanted
                context.request = behind
                self.watchers.wait(context, bound, passed_over=behind != request)
                return
        if context.source is None and isinstance(answer, Page):
            self._turns.charge(RENDERING_US_PER_EVENT * sum(run.take for run in answer.runs))
        context.finish(answer)

    def _check_history(self, context: RequestContext, request: ReadRequest) -> HistoryChanged | None:
        """The refusal of a token of another history; None if the token is valid. Raises `Corrupt`."""
        partition = context.partition
        lineage = self._core.lineage(partition)
        if context.history == history_at(lineage, context.min_index or INDEX_MAX):
            return None
        error = HistoryChanged(
            f"token {request.token!r} belongs to another history of partition {partition}: a restore or a "
            "forced recovery has lost the append that returned it. Read without the token, and repeat the "
            "append if it is still wanted",
            partition=partition,
        )
        if context.min_index:
            self._instruments.refused(error)
        elif isinstance(request, PageRead) and not context.local:
            error.details["forks"] = [
                [self._pages.newest(request, partition, fork.after), fork.history] for fork in lineage
            ]
        return error

    def _read(self, request: ReadRequest, partition: int, bound: int, user: str) -> Answer:
        if isinstance(request, MemberBeat):
            return self.groups.beat(request, partition, bound, user)
        try:
            found = self._pages.answer(request, partition, bound)
        except NotFound:
            if not isinstance(request, ReadStream) or not request.waits:
                raise
            return StreamPage(request.stream, partition, 0, 0, 0, 0, True, ())
        if isinstance(found, MarkState):  # its index is a token too
            history = history_at(self._core.lineage(partition), found.index)
            return found._replace(index=stamped(found.index, history))
        return found


class _ReadQueue:
    """The reads of one caller that may be served, in order, one in each step."""

    __slots__ = ("_reads", "contexts", "source", "user")

    def __init__(self, reads: Reads, source: Source | None, user: str) -> None:
        self._reads = reads
        self.source = source
        self.user = user
        self.contexts: deque[tuple[RequestContext, int]] = deque()

    def step(self) -> bool:
        """Serve one (`turns.Worker`)."""
        return self._reads.serve_next(self)

    def forget_finished(self) -> int:
        """Drop those whose deadline has passed; how many they were."""
        before = len(self.contexts)
        self.contexts = deque([item for item in self.contexts if item[0].reply is not None])
        return before - len(self.contexts)


class _Read:
    """The ticket that a linearizable read takes through the core."""

    __slots__ = ("_context", "_reads")

    def __init__(self, reads: Reads, context: RequestContext) -> None:
        self._reads = reads
        self._context = context

    def confirmed(self, index: int, *, ok: bool) -> None:
        """The core's answer."""
        self._reads.barrier_ended(self._context, index, ok=ok)


def _behind(request: ReadRequest, page: Page) -> ReadRequest:
    """The read from behind a page that found nothing: what a filter left out is looked at once."""
    assert isinstance(request, PageRead)
    following = newest_of(page) + 1
    return request if following <= max(request[1], 1) else read_from(request, following)


def _says_nothing(answer: Answer | AllsourceError) -> TypeGuard[Page]:
    """Whether a page reached the end of what there is and found nothing."""
    if isinstance(answer, PartitionPage):
        return not answer.runs and answer.next_from > answer.last_position
    return isinstance(answer, StreamPage | TagPage) and not answer.runs and not answer.next_from


def _from_the_future(context: RequestContext) -> InvalidRequest:
    request = context.request
    assert not isinstance(request, AppendRequest)
    return InvalidRequest(
        f"token {request.token!r} names an entry that partition {context.partition} does not have: no "
        "append to this cluster returned it",
        partition=context.partition,
        reason="token_from_the_future",
    )
