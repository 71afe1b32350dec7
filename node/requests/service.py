"""Every door's one way in: serve here, or at the node that can, or say why not.

Doors call `submit` and get exactly one answer, by callback. For each attempt the `RequestRouter` decides,
and its word is final; this module obeys. All of it ends by the deadline:

    Here         this node serves it: the write path (`batcher`) or the `reads`
    Forward      a peer has it (`forwarding`), and it is taken back when another node is to be asked
    SendBack     it came from a peer, which is told to route it anew
    Unroutable   wait for an owner (`parking`), if there may be one soon; what is parked is tried again when
                 leadership changes and every few milliseconds. Else refuse: at once, definitely, and why

Appends carry event ids, so an append whose attempt ended without an answer may be sent again, to the
same owner or the next. Only when the deadline comes is the caller told that the outcome is unknown.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

from allsource.cluster.budgets.time_slices import Scheduler
from allsource.cluster.consensus.messages import ReadResult, RoleChange
from allsource.cluster.membership.router import HERE, SEND_BACK, Forward, RequestRouter, Unroutable
from allsource.cluster.protocol.requests import (
    TYPES_MAX,
    AppendRequest,
    ClusterView,
    DescribeCluster,
    ListStreams,
    MemberBeat,
    OnBehalf,
    PageRead,
    PassOn,
    Ping,
    Pong,
    ReadMark,
    ReadPartition,
    ReadRequest,
    ReadStats,
    ReadStream,
    ReadTag,
    Request,
    parse_token,
)
from allsource.node.consumer_groups.host import GroupHost
from allsource.node.observe.instruments import Instruments
from allsource.node.requests.context import Deadlines, Reply, RequestContext, Source
from allsource.node.requests.read.long_polls import LongPolls
from allsource.node.requests.read.reads import Barrier, Reads
from allsource.node.requests.routing.forwarding import Forwarding
from allsource.node.requests.routing.parking import Parking, leaving
from allsource.node.requests.routing.retries import RetryQueue
from allsource.node.requests.write.batcher import Batcher
from allsource.storage.model.append import partition_of_append
from allsource.storage.model.errors import AllsourceError, InvalidRequest, Overloaded, QueueFull
from allsource.storage.model.events import check_event_type
from allsource.storage.model.groups import check_group, stream_of_group
from allsource.storage.model.partition import (
    check_beginning,
    check_name,
    check_own_stream,
    check_stream_id,
    check_tag,
    partition_of,
    partition_of_tag,
    partitions_of,
)

SWEEP_S = 0.010
"""How often parked requests are tried again and deadlines looked at, while there are any."""

TIMEOUT_MS_MAX = 600_000
"""Longest deadline that is honoured; what asks for more gets this."""

_WRAPPED = (OnBehalf, PassOn)


class Service:
    """See the module's page."""

    def __init__(
        self,
        router: RequestRouter,
        batcher: Batcher,
        reads: Reads,
        forwarding: Forwarding,
        parking: Parking,
        *,
        loop: asyncio.AbstractEventLoop,
        now_us: Callable[[], int],
        partition_count: int,
        describe: Callable[[], dict[str, Any]],
        instruments: Instruments,
        turns: Scheduler,
        under_way_max: int,
        held_bytes_max: int,
    ) -> None:
        """`describe` builds what `GET /v1/cluster` shows. `turns`: the budget for what is begun anew in one
        turn of the loop. `under_way_max` requests may be without an answer, and they may have
        `held_bytes_max` bytes."""
        self._router = router
        self._decide = router.decide
        self._batcher = batcher
        self._reads = reads
        self._forwarding = forwarding
        self._parking = parking
        self._instruments = instruments
        self._again = RetryQueue(turns, self._start)
        self._under_way_max = under_way_max
        self._held_bytes_max = held_bytes_max
        self._loop = loop
        self._now_us = now_us
        self._partition_count = partition_count
        self._describe = describe
        self._deadlines = Deadlines()
        self._timer: asyncio.TimerHandle | None = None

    # -- in

    def submit(
        self,
        request: Request,
        *,
        timeout_ms: int,
        forwarded: bool,
        reply: Reply,
        source: Source | None = None,
        own: bool = False,
        user: str = "",
    ) -> None:
        """Take a request; `reply` is called exactly once, perhaps before this returns.

        `forwarded`: it came from a peer, which did the routing and will do it again. `source`: the
        connection that it came on, among whose like it is served fairly. `own`: this node itself asks, and
        may append to the store's own streams. `user`: who asks, for the node that it is forwarded to.
        """
        if isinstance(request, Ping):
            reply(Pong())
            return
        if isinstance(request, DescribeCluster):
            reply(ClusterView(self._describe()))
            return
        if self._parking.is_closed:
            self._refuse_at_once(leaving(), reply)
            return
        passes_on = False
        if isinstance(request, _WRAPPED):
            if not forwarded:
                self._refuse_at_once(
                    InvalidRequest("only nodes ask each other to forward a request"), reply
                )
                return
            if isinstance(request, OnBehalf):
                user, request = request.user, request.request
            if isinstance(request, PassOn):
                passes_on, request = True, request.request
        try:
            min_index = 0
            if isinstance(request, AppendRequest):
                partition = partition_of_append(request, self._partition_count)
                if partition == self._partition_count and not (own or forwarded):
                    check_own_stream(request.parts[0].stream)
            else:
                partition = partition_of_read(request, self._partition_count)
                min_index = parse_token(request.token, partition)
        except InvalidRequest as error:
            self._refuse_at_once(error, reply)
            return
        if self._is_full(request, reply):
            return
        now = self._now_us()
        deadline = now + min(timeout_ms, TIMEOUT_MS_MAX) * 1000
        context = RequestContext(
            request, partition, now, deadline, forwarded, reply, min_index, source, passes_on, user
        )
        self._deadlines.add(context)
        if self._timer is None:
            self._timer = self._loop.call_later(SWEEP_S, self._sweep)
        self._start(context)

    def _is_full(self, request: AppendRequest | ReadRequest, reply: Reply) -> bool:
        """Refuse what would be too much, before anything is done for it."""
        deadlines = self._deadlines
        if deadlines.count >= self._under_way_max:
            kind = QueueFull if isinstance(request, AppendRequest) else Overloaded
            reason = f"this node has {deadlines.count} requests under way"
        elif deadlines.size >= self._held_bytes_max:
            kind = Overloaded
            reason = f"this node holds {deadlines.size} bytes of requests"
        elif not isinstance(request, AppendRequest) and self._reads.is_full:
            kind = Overloaded
            reason = "too many reads wait for their turn at this node"
        else:
            return False
        self._refuse_at_once(kind(f"{reason}; nothing was done, try again shortly"), reply)
        return True

    # -- attempts

    def _start(self, context: RequestContext) -> None:
        """Begin an attempt: do what the router says."""
        decision = self._decide(context)
        if decision is HERE:
            if context.local:
                self._reads.local(context)
            elif isinstance(context.request, AppendRequest):
                self._batcher.submit(context)
            else:
                self._reads.linearizable(context)
        elif isinstance(decision, Forward):
            self._forwarding.send(context, decision)
        elif decision is SEND_BACK:
            self._parking.send_back(context)
        else:
            assert isinstance(decision, Unroutable)
            if decision.is_worth_a_wait or context.in_doubt:
                self._parking.retry(context)
            else:
                self._instruments.refused(context.refuse(decision.error))

    def eased(self, source: Source) -> None:
        """A connection takes answers again, or has ended."""
        self._reads.eased(source)

    def _try_parked(self) -> None:
        """Try what is parked again, where the answer may be another one by now.

        One look for each partition: thousands may wait for the same election, and asking for each of
        them every few milliseconds would take the time that the election needs.
        """
        parking = self._parking
        self._again.add(parking.take_local())
        for partition in parking.partitions():
            decision = self._router.route_again(partition)
            if not isinstance(decision, Unroutable):
                self._again.add(parking.take(partition))
            elif not decision.is_worth_a_wait:
                parking.refuse(partition, decision.error)

    def _refuse_at_once(self, error: AllsourceError, reply: Reply) -> None:
        self._instruments.refused(error)
        reply(error)

    def _sweep(self) -> None:
        """Every few milliseconds while anything is under way: deadlines, and another try for the parked."""
        self._timer = None
        try:
            self._expire()
            self._try_parked()
            self._again.add(self._forwarding.take_back())
        finally:  # one sweep that fails must not be the last
            if self._deadlines:
                self._timer = self._loop.call_later(SWEEP_S, self._sweep)

    def _expire(self) -> None:
        self._reads.watchers.look()
        late = self._deadlines.expire(self._now_us())
        if late:
            self._reads.forget_finished()
            for error in late:
                self._instruments.refused(error)

    # -- what came of the replica's turns (`Member.act`)

    def changed(self, change: RoleChange) -> None:
        """A group's role, term or leader changed."""
        self._batcher.changed(change)
        if change.leader is not None:
            self._again.add(self._parking.take(change.partition))

    def committed(self, partition: int, commit: int) -> None:
        """Everything up to `commit` is committed."""
        self._batcher.committed(partition, commit)
        self._reads.committed(partition, commit)

    def damaged(self, partition: int) -> None:
        """This node takes no part in the partition any more."""
        self._reads.damaged(partition)

    def read_ended(self, result: ReadResult) -> None:
        """A read barrier ended."""
        waiting: Barrier = result.context  # type: ignore[assignment]  # the core hands back what it was given
        waiting.confirmed(result.index, ok=result.ok)

    @property
    def groups(self) -> GroupHost:
        """The consumer groups that this node coordinates."""
        return self._reads.groups

    @property
    def watchers(self) -> LongPolls:
        """The reads that wait for news."""
        return self._reads.watchers

    # -- leaving

    @property
    def is_leaving(self) -> bool:
        """Whether every new request is refused."""
        return self._parking.is_closed

    def close_intake(self) -> None:
        """From now on every new request is refused (definite), and so is what is parked, or waits for news:
        other nodes have it too."""
        self._parking.close()
        self._reads.watchers.close()
        for context in self._deadlines.contexts():
            if context.waits:  # at another node, for this one
                context.refuse(leaving())

    def under_way(self) -> int:
        """How many requests have no answer yet."""
        return len(self._deadlines)

    def close(self) -> None:
        """Answer whatever is left: nothing more will happen here."""
        self._parking.close()
        if self._timer is not None:
            self._timer.cancel()
        for context in self._deadlines.contexts():
            context.lost()
            context.refuse(leaving())


def partition_of_read(request: ReadRequest, partition_count: int) -> int:
    """The partition that a read is for; raises `InvalidRequest`."""
    if isinstance(request, MemberBeat):
        return _partition_of_beat(request, partition_count)
    if isinstance(request, PageRead):
        if request.waits and not request.local:
            raise InvalidRequest("only a local read waits for news: a linearizable one is answered at once")
        _check_types(request.types)
        _check_types(request.not_types)
    if isinstance(request, ReadStream):
        check_stream_id(request.stream)
        return partition_of(request.stream, partition_count)
    if isinstance(request, ReadTag):
        check_tag(request.tag)
        return partition_of_tag(request.tag, partition_count)
    if isinstance(request, ReadMark):
        check_name(request.name, "a mark")
    if isinstance(request, ReadPartition | ListStreams):
        check_beginning(request.prefix, "prefix")
    if isinstance(request, ListStreams | ReadStats):
        check_beginning(request.after, "after")
    listed = partitions_of(request.prefix if isinstance(request, ListStreams) else "", partition_count)
    if request.partition not in listed:
        raise InvalidRequest(f"partition {request.partition} is out of range: 0 to {partition_count - 1}")
    return request.partition


def _check_types(types: Sequence[str]) -> None:
    if len(types) > TYPES_MAX:
        raise InvalidRequest(f"a read names at most {TYPES_MAX} event types")
    for type_ in types:
        check_event_type(type_)


def _partition_of_beat(beat: MemberBeat, partition_count: int) -> int:
    check_group(beat.group)
    if beat.member:
        check_name(beat.member, "a member's name")
    if (
        not all(partition < partition_count for partition in beat.holds)
        or len(beat.holds) > partition_count
    ):
        raise InvalidRequest(f"a member holds partitions from 0 to {partition_count - 1}, each once")
    return partition_of(stream_of_group(beat.group), partition_count)
