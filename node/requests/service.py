"""The entry point for requests from every listener: serve here, forward, or fail with the reason.

A listener calls `submit` and gets exactly one response, by callback, no later than the deadline. For each
attempt, `RequestRouter` makes one of these decisions, and this module carries it out:

    Here         This node serves the request (`write.batcher` or `read.reads`).
    Forward      Send it to a peer (`routing.forwarding`), and take it back if the route changes.
    SendBack     It came from a peer, which is told to route it again.
    Unroutable   Wait for a leader if one is likely soon (`routing.wait_queue`), retrying when leadership
                 changes and every few milliseconds. Otherwise fail at once with a definite error.

Event ids make appends idempotent, so an attempt that ended without a response can be repeated, at the same
leader or the next. The caller learns that the outcome is unknown only if no retry resolves it.
"""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

from allsource.cluster.budgets.request_inbox import RequestInbox
from allsource.cluster.budgets.time_slices import Scheduler
from allsource.cluster.consensus.messages import ReadResult, RoleChange
from allsource.cluster.consumer_groups.host import GroupHost
from allsource.cluster.membership.router import HERE, SEND_BACK, Forward, RequestRouter, Unroutable
from allsource.cluster.protocol.requests import (
    TYPES_MAX,
    AppendRequest,
    ClusterView,
    DescribeCluster,
    FindEvents,
    GroupHeartbeat,
    ListStreams,
    LookupIds,
    OfferRows,
    OnBehalf,
    PageRead,
    PassOn,
    Ping,
    Pong,
    ReadDeleted,
    ReadHiddenGroups,
    ReadLag,
    ReadMark,
    ReadPartition,
    ReadReceipt,
    ReadRequest,
    ReadRows,
    ReadStats,
    ReadStream,
    ReadTag,
    ReadTimers,
    Request,
    Result,
    parse_token,
)
from allsource.node.observe.control_partition import rename_in_error
from allsource.node.observe.instruments import Instruments
from allsource.node.requests.context import (
    AppendContext,
    Deadlines,
    ReadContext,
    Reply,
    RequestContext,
    RequestSource,
    respond,
)
from allsource.node.requests.read.long_polls import TICK_US, LongPolls
from allsource.node.requests.read.reads import Reads
from allsource.node.requests.routing.forwarding import Forwarding
from allsource.node.requests.routing.wait_queue import RetryQueue, WaitQueue, leaving
from allsource.node.requests.upgrade_gate import UpgradeGate
from allsource.node.requests.write.batcher import Batcher
from allsource.storage.model.appends.append import partition_of_append
from allsource.storage.model.appends.append_fields import NO_OPTIONS, options_in, options_of
from allsource.storage.model.entry import FORMAT_WITH_LABELS
from allsource.storage.model.errors import AllsourceError, InvalidRequest, Overloaded, QueueFull
from allsource.storage.model.events import check_event_type
from allsource.storage.model.labels import Match
from allsource.storage.model.partition import (
    SYSTEM_PREFIX,
    USERS_STREAM,
    check_beginning,
    check_name,
    check_own_stream,
    check_stream_id,
    check_tag,
    partition_of,
    partition_of_tag,
    partitions_of,
)
from allsource.storage.model.stream_names.groups import check_group, stream_of_group
from allsource.storage.model.stream_names.prefixes import check_prefix_fields

SWEEP_S = 0.010
"""How often deadlines are checked and waiting requests retried, while any request is in flight."""

TIMEOUT_MS_MAX = 600_000
"""Longer timeouts are reduced to this one."""

_WITHOUT_PARTITION = frozenset(
    (Ping, DescribeCluster, OnBehalf, PassOn, OfferRows, ReadRows, ReadReceipt, ReadHiddenGroups)
)


class NodeInfo(NamedTuple):
    """The sources of the responses that concern no partition."""

    describe: Callable[[], dict[str, Any]]
    """Builds the response to `GET /v1/cluster`."""
    earliest_us: Callable[[], int]
    """Returns the time by which timers fire, or 0 while it is unknown."""


class Service:
    """Admits the node's requests, routes each attempt, and enforces the deadlines."""

    def __init__(  # noqa: PLR0913
        self,
        router: RequestRouter,
        batcher: Batcher,
        reads: Reads,
        forwarding: Forwarding,
        wait_queue: WaitQueue,
        *,
        loop: asyncio.AbstractEventLoop,
        now_us: Callable[[], int],
        partition_count: int,
        info: NodeInfo,
        instruments: Instruments,
        scheduler: Scheduler,
        in_flight_max: int,
        held_bytes_max: int,
        upgrades: UpgradeGate,
    ) -> None:
        """`scheduler` limits how many retries start in one loop iteration. At most `in_flight_max`
        requests, of `held_bytes_max` bytes in total, may be in flight."""
        self._upgrades = upgrades
        self._router = router
        self._batcher = batcher
        self._reads = reads
        self._forwarding = forwarding
        self._wait_queue = wait_queue
        self._instruments = instruments
        self._retries = RetryQueue(scheduler, self._start)
        self._in_flight_max = in_flight_max
        self._held_bytes_max = held_bytes_max
        self._loop = loop
        self.now_us = now_us
        self._partition_count = partition_count
        self._info = info
        self._deadlines = Deadlines()
        self._timer: asyncio.TimerHandle | None = None
        self._sweeps_soon = False
        """Whether the timer is due within `SWEEP_S`."""

    def _about_node(self, request: Ping | DescribeCluster) -> Pong | ClusterView:
        if isinstance(request, Ping):
            return Pong(self._info.earliest_us() if request.wants_time else 0)
        return ClusterView(self._info.describe())

    # -- incoming requests

    def submit(
        self,
        request: Request,
        *,
        timeout_ms: int,
        forwarded: bool,
        reply: Reply,
        source: RequestSource | None = None,
        is_system: bool = False,
        user: str = "",
    ) -> None:
        """Accept a request. `reply` is called exactly once, possibly before this method returns.

        - `forwarded`: it came from a peer, which routed it and will route any retry.
        - `source`: the connection that it arrived on. Connections are served fairly.
        - `is_system`: the node itself is the caller, and may append to system streams.
        - `user`: the caller's name, passed along if the request is forwarded.
        """
        self.accept(request, self.now_us(), timeout_ms, forwarded, reply, 0, source, is_system, user)

    def accept(  # noqa: PLR0917
        self,
        request: Any,
        now_us: int,
        timeout_ms: int,
        forwarded: bool,
        reply: Reply | RequestInbox,
        request_id: int,
        source: RequestSource | None,
        is_system: bool,
        user: str,
    ) -> None:
        """`submit` for a `Request` of a batch, all of which share one reading of the clock."""
        passes_on = False
        try:
            if type(request) in _WITHOUT_PARTITION:
                if isinstance(request, (Ping, DescribeCluster)):
                    respond(reply, request_id, self._about_node(request))
                    return
                _check_wrapper(request, forwarded)
                if isinstance(request, OnBehalf):
                    user, request = request.user, request.request
                if isinstance(request, PassOn):
                    passes_on, request = True, request.request
            if self._wait_queue.is_closed:
                raise leaving()
            is_append, min_index = type(request) is AppendRequest, 0
            if is_append:
                partition = self._partition_of_append(request, is_system or forwarded)
            else:
                partition = partition_of_read(request, self._partition_count)
                if partition == self._partition_count and not (is_system or forwarded):
                    _check_public(request)
                min_index = parse_token(request.token, partition) if request.token else 0
            self._check_capacity(is_append)
        except AllsourceError as error:
            self._instruments.refused(error)
            respond(reply, request_id, error)
            return
        if partition == self._partition_count:
            reply = partial(self._respond_for_control_partition, reply, request_id)
        deadline = now_us + min(timeout_ms, TIMEOUT_MS_MAX) * 1000
        context: RequestContext
        if is_append:
            context = AppendContext(
                request, partition, now_us, deadline, forwarded, reply, request_id, user
            )
        else:
            context = ReadContext(
                request, partition, now_us, deadline, forwarded, reply, min_index, source, request_id, user
            )
        context.passes_on = passes_on
        self._deadlines.add(context)
        if not self._sweeps_soon:
            self._schedule_sweep(SWEEP_S)
        self._start(context)

    def _respond_for_control_partition(
        self, reply: Reply | RequestInbox, request_id: int, result: Result | AllsourceError
    ) -> None:
        if isinstance(result, AllsourceError):
            rename_in_error(self._partition_count, result)
        respond(reply, request_id, result)

    def _partition_of_append(self, request: AppendRequest, is_trusted: bool) -> int:
        """The append's partition. Raises the reason if it may not write to its system stream, or use
        log format 4, now."""
        partition = partition_of_append(request, self._partition_count)
        if options_of(request) != NO_OPTIONS:
            for field in options_in(request):
                name = field.format_4
                if name and (too_early := self._upgrades.refusal(FORMAT_WITH_LABELS, f"storing {name}")):
                    raise too_early
        if request.firing is not None and not is_trusted:
            raise InvalidRequest("only a node can fire timers")
        if partition == self._partition_count and not is_trusted and (stream := system_stream_of(request)):
            check_own_stream(stream)
        return partition

    def _check_capacity(self, is_append: bool) -> None:
        """Raise `Overloaded` or `QueueFull` if the node is at capacity."""
        deadlines = self._deadlines
        if deadlines.count >= self._in_flight_max:
            kind = QueueFull if is_append else Overloaded
            reason = f"this node has {deadlines.count} requests in flight"
        elif deadlines.size >= self._held_bytes_max:
            kind = Overloaded
            reason = f"this node holds {deadlines.size} bytes of requests"
        elif not is_append and self._reads.is_full:
            kind = Overloaded
            reason = "too many reads are queued on this node"
        else:
            return
        raise kind(f"{reason}; nothing was done, try again shortly")

    # -- attempts

    def _start(self, context: RequestContext) -> None:
        """Start an attempt, as the router decides."""
        decision = self._router.decide(context)
        if decision is HERE:
            if isinstance(context, AppendContext):
                self._batcher.submit(context)
            elif context.local:
                self._reads.local(context)
            else:
                self._reads.linearizable(context)
        elif isinstance(decision, Forward):
            self._forwarding.send(context, decision)
        elif decision is SEND_BACK:
            self._wait_queue.send_back(context)
        else:
            assert isinstance(decision, Unroutable)
            if decision.is_worth_a_wait or context.in_doubt:
                self._wait_queue.retry(context)
            else:
                self._instruments.refused(context.refuse(decision.error))

    def on_drain(self, source: RequestSource) -> None:
        """Handle a connection that can accept responses again, or has closed."""
        self._reads.on_drain(source)

    def _retry_waiting(self) -> None:
        """Retry the waiting requests whose route may have changed.

        The router is consulted once per partition. Thousands of requests may wait for one election, and
        routing each of them every few milliseconds would starve that election.
        """
        wait_queue = self._wait_queue
        self._retries.add(wait_queue.take_local())
        wait_queue.refuse_during_outage()
        for partition in wait_queue.partitions():
            decision = self._router.route_again(partition)
            if not isinstance(decision, Unroutable):
                self._retries.add(wait_queue.take(partition))
            elif not decision.is_worth_a_wait:
                wait_queue.refuse(partition, decision.error)

    def _sweep(self) -> None:
        """Expire and retry requests. Runs every `SWEEP_S` while any request is in flight, but only once a
        tick while all of them are long polls, so that idle subscriptions cost little."""
        self._timer, self._sweeps_soon = None, False
        try:
            self._expire()
            self._retry_waiting()
            self._retries.add(self._forwarding.take_back())
        finally:  # a failed sweep must still schedule the next
            if self._deadlines.count > self._reads.long_polls.count:
                self._schedule_sweep(SWEEP_S)
            elif self._deadlines:
                self._schedule_sweep((TICK_US - self.now_us() % TICK_US) / 1e6 + SWEEP_S / 2)

    def _schedule_sweep(self, delay_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._sweeps_soon = self._loop.call_later(delay_s, self._sweep), delay_s <= SWEEP_S

    def _expire(self) -> None:
        self._reads.long_polls.poll()
        late = self._deadlines.expire(self.now_us())
        if late:
            self._reads.forget_finished()
            for error in late:
                self._instruments.refused(error)

    # -- outcomes from the Raft driver (`ServingNode.act`)

    def role_changed(self, change: RoleChange) -> None:
        """Handle a change of a Raft group's role, term or leader."""
        self._batcher.role_changed(change)
        if change.leader is not None:
            self._retries.add(self._wait_queue.take(change.partition))

    def committed(self, partition: int, commit: int) -> None:
        """Handle a partition's commit index advancing to `commit`."""
        self._batcher.committed(partition, commit)
        self._reads.committed(partition, commit)

    def damaged(self, partition: int) -> None:
        """Handle the loss of this node's replica of a partition."""
        self._reads.damaged(partition)

    def reads_ended(self, results: Sequence[ReadResult]) -> None:
        """Handle the results of read barriers."""
        self._reads.barriers_ended(results)

    @property
    def groups(self) -> GroupHost:
        """The consumer groups that this node coordinates."""
        return self._reads.groups

    @property
    def long_polls(self) -> LongPolls:
        """The long polls on this node."""
        return self._reads.long_polls

    # -- shutdown

    @property
    def is_leaving(self) -> bool:
        """Whether the node is shutting down and rejects every new request."""
        return self._wait_queue.is_closed

    def stop_accepting(self) -> None:
        """Reject new requests with a definite error. Also fail waiting requests and long polls, which other
        nodes can serve."""
        self._wait_queue.close()
        self._reads.long_polls.close()
        for context in self._deadlines.contexts():
            if context.waits:  # a long poll that was forwarded to a peer
                context.refuse(leaving())

    def in_flight(self) -> int:
        """The number of requests in flight."""
        return len(self._deadlines)

    def close(self) -> None:
        """Fail every remaining request."""
        self._wait_queue.close()
        if self._timer is not None:
            self._timer.cancel()
        for context in self._deadlines.contexts():
            context.attempt_lost()
            context.refuse(leaving())


def _check_public(request: ReadRequest) -> None:
    if isinstance(request, ReadStream | LookupIds) and request.stream == USERS_STREAM:
        raise InvalidRequest(f"only nodes read {USERS_STREAM}; `allsource users list` shows the users")


def system_stream_of(request: AppendRequest) -> str:
    """The append's first stream if that is a system stream, and otherwise the empty string."""
    parts = request.parts
    return parts[0].stream if parts and parts[0].stream.startswith(SYSTEM_PREFIX) else ""


def partition_of_read(request: ReadRequest, partition_count: int) -> int:  # noqa: C901
    """The partition that a read addresses. Raises `InvalidRequest`."""
    if type(request) is ReadStream or isinstance(request, PageRead):  # the former is faster
        if request.waits and not request.local:
            raise InvalidRequest("only a local read can wait for new events; a linearizable read cannot")
        if request.history is not None and request.token:
            raise InvalidRequest("a read can have a token or name a history, but not both")
        if request.types or request.not_types:
            _check_types(request.types)
            _check_types(request.not_types)
    if isinstance(request, ReadStream) or isinstance(request, LookupIds):  # noqa: SIM101 (faster)
        check_stream_id(request.stream)
        return partition_of(request.stream, partition_count)
    if isinstance(request, ReadTag):
        check_tag(request.tag)
        for item in request.query or ():
            Match(item.labels, item.types)  # decoding has checked only the types and lengths
        return partition_of_tag(request.tag, partition_count)
    if isinstance(request, (FindEvents, ReadDeleted)):
        _check_search(request, partition_count)
    if isinstance(request, GroupHeartbeat):
        return _partition_of_beat(request, partition_count)
    if isinstance(request, ReadMark):
        check_name(request.name, "a mark")
    if isinstance(request, (ReadPartition, ReadLag, ReadDeleted)):
        check_prefix_fields(request.prefix, request.prefixes)
    if isinstance(request, ListStreams):
        check_beginning(request.prefix, "prefix")
    if isinstance(request, ReadTimers) and request.stream:
        check_stream_id(request.stream)
        if request.partition != partition_of(request.stream, partition_count):
            raise InvalidRequest(f"stream {request.stream!r} is not in partition {request.partition}")
    if isinstance(request, (ListStreams, ReadStats, ReadTimers)):
        check_beginning(request.after, "after")
    listed = partitions_of(request.prefix if isinstance(request, ListStreams) else "", partition_count)
    if request.partition not in listed:
        raise InvalidRequest(f"partition {request.partition} is out of range: 0 to {partition_count - 1}")
    return request.partition


def _check_search(request: FindEvents | ReadDeleted, partition_count: int) -> None:
    if isinstance(request, FindEvents):
        if not Match(request.labels, request.types).labels:
            raise InvalidRequest("a search by label needs at least one label")
        _check_types(request.not_types)
    if request.tag:
        check_tag(request.tag)
        if partition_of_tag(request.tag, partition_count) != request.partition:
            raise InvalidRequest(f"tag {request.tag!r} is not in partition {request.partition}")


def _check_types(types: Sequence[str]) -> None:
    if len(types) > TYPES_MAX:
        raise InvalidRequest(f"a read can name at most {TYPES_MAX} event types")
    for type_ in types:
        check_event_type(type_)


def _partition_of_beat(beat: GroupHeartbeat, partition_count: int) -> int:
    check_group(beat.group)
    if beat.member:
        check_name(beat.member, "a member's name")
    if (
        not all(partition < partition_count for partition in beat.holds)
        or len(beat.holds) > partition_count
    ):
        raise InvalidRequest(f"a member can hold only partitions 0 to {partition_count - 1}, each once")
    return partition_of(stream_of_group(beat.group), partition_count)


def _check_wrapper(request: object, forwarded: bool) -> None:
    """Raise `InvalidRequest` unless this is a request that a peer has wrapped."""
    if isinstance(request, (OfferRows, ReadRows)):
        raise InvalidRequest("only a node can ask for a partition's rows, and only a node with RocksDB")
    if isinstance(request, ReadReceipt | ReadHiddenGroups):
        raise InvalidRequest("a request for a receipt or for hidden groups cannot be forwarded")
    if not forwarded:
        raise InvalidRequest("only a node can ask another node to forward a request")
