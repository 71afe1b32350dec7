"""The state of a request in flight on this node, and the deadlines of all such requests.

Thousands of requests are in flight at once, and nearly all finish long before their deadline. A timer, task
or future for each would cost more than the work itself. So a request is one small object, and a single
timer checks the deadlines, which are grouped in buckets.

An `AppendContext` also records whether any attempt may have put the append into a log. That fact decides
whether a failure is a definite error or an unknown outcome.
"""

import heapq
from collections.abc import Callable, Collection, Sequence
from enum import Enum
from itertools import islice
from typing import Protocol

import structlog

from allsource.cluster.budgets.request_inbox import RequestInbox
from allsource.cluster.protocol.requests import (
    AppendRequest,
    AppendResult,
    FindEvents,
    LookupIds,
    PageRead,
    ReadRequest,
    ReadStream,
    ReadTag,
    Result,
)
from allsource.storage.model.appends.append_fields import NAME_BYTES, NO_OPTIONS, held_bytes, options_of
from allsource.storage.model.appends.append_results import advice_in_doubt
from allsource.storage.model.appends.append_results import settles as _settles
from allsource.storage.model.appends.append_results import unknown_because as unknown_because
from allsource.storage.model.chunks import CheckedEvents
from allsource.storage.model.entry import Entry, NewAppend
from allsource.storage.model.errors import (
    AllsourceError,
    Corrupt,
    NoOwner,
    OutcomeUnknown,
    Unavailable,
)
from allsource.storage.model.history import Lineage, unstamped
from allsource.storage.model.timer_state.timer_scan import TimerScan
from allsource.storage.pacing import Progress
from allsource.storage.reading.continuation import Continuation

Reply = Callable[[Result | AllsourceError], None]

EXPIRED_AT_ONCE = 2_000
"""The most requests that one sweep expires. At 5 us each, that takes 10 ms."""

_BUCKET_SHIFT = 14
"""Deadlines are grouped in buckets of 2**14 us (16 ms), and a bucket expires as a whole."""


class RequestSource(Protocol):
    """The connection that a request arrived on, as backpressure sees it."""

    @property
    def closing(self) -> bool:
        """Whether responses can no longer be delivered."""
        ...

    def accepts_responses(self) -> bool:
        """Whether the connection can accept more responses. If not, `Reads.on_drain` is called once it
        can."""
        ...

    def release_slots(self, more: int) -> None:
        """Change the number of its requests that wait as long polls, and so cause no work, by `more`."""
        ...


class ReplicaState(Protocol):
    """The part of `Replica` that the request paths use. Their tests have stand-ins for it."""

    def is_leader(self, partition: int) -> bool: ...

    def is_handing_over(self, partition: int) -> bool: ...

    def quorum_is_up(self, partition: int) -> bool: ...

    def short_of_space(self) -> Collection[int]: ...

    def commit_index(self, partition: int) -> int: ...

    def leader_commit(self, partition: int) -> int: ...

    def is_complete(self, partition: int, commit: int) -> bool: ...

    def lineage(self, partition: int) -> Lineage: ...

    def entry_term(self, partition: int, index: int) -> int | None: ...

    def next_index(self, partition: int) -> int: ...

    def last_timestamp_us(self, partition: int) -> int: ...

    def can_propose(self, partition: int) -> bool: ...

    def propose(self, partition: int, appends: Sequence[NewAppend], timestamp_us: int) -> Entry: ...


class Consensus(Protocol):
    """The part of `Driver` that the request paths use."""

    @property
    def replica(self) -> ReplicaState: ...

    def read(self, partition: int, context: object, min_index: int) -> None: ...

    def quarantine(self, partition: int, error: Corrupt) -> None: ...

    def schedule(self) -> None: ...


def respond(reply: Reply | RequestInbox, request_id: int, result: Result | AllsourceError) -> None:
    """Send a response to a callback, or to a native caller, which needs no callback per request."""
    if isinstance(reply, RequestInbox):
        reply.reply(request_id, result)
    else:
        reply(result)


REQUEST_OVERHEAD_BYTES = 512
"""Approximate memory of a request without its events: context, callback and table entries."""


def _size_of(names: Sequence[str]) -> int:
    return sum([len(name) + NAME_BYTES for name in names])


class Stage(Enum):
    """What a read is waiting for. This selects the error that the caller gets at the deadline."""

    OWNER = "owner"
    """Waiting for the partition to have a leader, or for the leader's response."""
    TOKEN = "token"
    """Waiting for this replica to receive the entry that the consistency token names."""
    READ = "read"
    """Waiting for this node to build the page, or to continue it."""


class BaseContext:
    """What routing and deadlines need of a request for one partition. `finish` responds exactly once."""

    __slots__ = (
        "bucket",
        "deadline_us",
        "deadlines",
        "forwarded",
        "in_doubt",
        "is_sent",
        "local",
        "partition",
        "passes_on",
        "reply",
        "request_id",
        "size",
        "started_us",
        "user",
        "waits",
    )

    def __init__(
        self,
        partition: int,
        started_us: int,
        deadline_us: int,
        forwarded: bool,
        reply: Reply | RequestInbox,
        request_id: int,
        user: str,
    ) -> None:
        self.partition = partition
        self.started_us = started_us
        self.deadline_us = deadline_us
        self.forwarded = forwarded
        self.reply: Reply | RequestInbox | None = reply
        """None once the request is finished."""
        self.request_id = request_id
        self.user = user
        """The user on whose behalf the request is forwarded, or empty."""
        self.passes_on = False
        """Whether a peer has asked this node to relay the request to the leader."""
        self.local = False
        """Whether any replica may serve the request. Never true of an append."""
        self.waits = False
        """Whether the request is a long poll (`long_polls`)."""
        self.is_sent = False
        """Whether the current attempt waits for a peer or for a quorum."""
        self.in_doubt = False
        """Whether an earlier attempt may have put the request into a log. Never true of a read."""
        self.bucket: dict[BaseContext, None] | None = None
        self.deadlines: Deadlines | None = None
        self.size = REQUEST_OVERHEAD_BYTES

    def finish(self, result: Result | AllsourceError) -> None:
        """Send the response. Later calls, such as for a result that arrives after the deadline, do nothing.

        An append that this node sent twice can match its own first attempt. That is not reported as a
        duplicate.
        """
        reply = self.reply
        if reply is None:
            return
        self.reply = None
        bucket = self.bucket
        if bucket is not None:
            del bucket[self]
            self.bucket = None
            deadlines = self.deadlines
            assert deadlines is not None
            deadlines.count -= 1
            deadlines.size -= self.size
        if self.in_doubt and isinstance(result, AppendResult) and result.duplicate:
            result = result._replace(duplicate=False)
        try:
            respond(reply, self.request_id, result)
        except Exception:  # a failed reply must not affect the callers after it
            structlog.get_logger("allsource").error("failed to send a response", exc_info=True)

    def refuse(self, error: AllsourceError) -> AllsourceError:
        """Fail the request with the current attempt's error. Returns the error that was sent."""
        self.is_sent = False
        self.finish(error)
        return error

    def attempt_lost(self) -> None:
        """Record that the current attempt ended without a response."""
        self.is_sent = False

    def expire(self) -> AllsourceError:
        """Fail the request because its deadline has passed. Returns the error that was sent."""
        error = self._too_late()
        self.finish(error)
        return error

    def _too_late(self) -> AllsourceError:
        return NoOwner(
            f"no leader of partition {self.partition} responded before the deadline; nothing was "
            "done, try again",
            partition=self.partition,
        )


class AppendContext(BaseContext):
    """An append, and the work that earlier steps have done on it."""

    __slots__ = ("checked", "checked_to", "progress", "request", "timer_scan")

    def __init__(
        self,
        request: AppendRequest,
        partition: int,
        started_us: int,
        deadline_us: int,
        forwarded: bool,
        reply: Reply | RequestInbox,
        request_id: int = 0,
        user: str = "",
    ) -> None:
        BaseContext.__init__(self, partition, started_us, deadline_us, forwarded, reply, request_id, user)
        self.request = request
        self.checked: list[CheckedEvents] | None = None
        """The result of validating the events ahead of time, if that was done."""
        self.checked_to = 0
        """The tag number up to which no committed event matches the condition, or 0."""
        self.timer_scan: TimerScan | None = None
        """What committed steps have found in the timer records of the append's streams."""
        self.progress: Progress | None = None
        """What the interrupted attempts at the decision have fetched."""
        if len(request.parts) == 1 and options_of(request) == NO_OPTIONS:
            self.size += request.data_bytes()
        else:
            self.size += held_bytes(request)

    def refuse(self, error: AllsourceError) -> AllsourceError:
        """Fail the append with the current attempt's error, or with `OutcomeUnknown` if an earlier attempt
        may have succeeded. Returns the error that was sent."""
        is_unknown = self.in_doubt and not _settles(error, self.request)
        return super().refuse(unknown_because(error, self.request) if is_unknown else error)

    def attempt_lost(self) -> None:
        """Record that the current attempt ended without a response. If it was sent, it is now in doubt."""
        if self.is_sent:
            self.in_doubt = True
        self.is_sent = False

    def _too_late(self) -> AllsourceError:
        if self.in_doubt or self.is_sent:
            return OutcomeUnknown(
                "the deadline passed before the write was confirmed, so it may or may not have been "
                f"stored; {advice_in_doubt(self.request)}",
                partition=self.partition,
            )
        return super()._too_late()


class ReadContext(BaseContext):
    """A read, what it waits for, and its unfinished page."""

    __slots__ = (
        "continuation",
        "has_waited",
        "history",
        "is_subscription",
        "min_index",
        "passed_over_us",
        "progress",
        "request",
        "source",
        "stage",
    )

    def __init__(  # noqa: PLR0917
        self,
        request: ReadRequest,
        partition: int,
        started_us: int,
        deadline_us: int,
        forwarded: bool,
        reply: Reply | RequestInbox,
        min_index: int = 0,
        source: RequestSource | None = None,
        request_id: int = 0,
        user: str = "",
    ) -> None:
        """`min_index` is the result of `parse_token`, which includes the history."""
        BaseContext.__init__(self, partition, started_us, deadline_us, forwarded, reply, request_id, user)
        self.request = request
        self.local = request.local
        self.source = source
        """The connection, or None for a caller with one request at a time (HTTP)."""
        self.min_index, self.history = unstamped(min_index) if min_index else (0, 0)
        """The log index and the history in the token, or 0 without a token."""
        self.is_subscription = False
        """Whether the read is a subscription's. `history` is then the one that it names."""
        self.stage = Stage.OWNER
        self.continuation: Continuation | None = None
        """The unfinished page, while the read waits for its next step."""
        self.progress: Progress | None = None
        """What the interrupted attempts at that step have fetched."""
        self.has_waited = False
        """Whether the long poll has blocked at least once."""
        self.passed_over_us = 0
        """When the long poll was first woken by events that its filter excludes, or 0."""
        if type(request) is ReadStream or isinstance(request, PageRead):  # the former is faster
            self.waits = request.waits
            if request.history is not None:
                self.history, self.is_subscription = request.history, True
            if request.types or request.not_types:
                self.size += _size_of(request.types + request.not_types)
        if isinstance(request, ReadTag):
            for item in request.query or ():
                self.size += _size_of(item.labels + item.types)
        elif isinstance(request, FindEvents):
            self.size += _size_of(request.labels + request.types + request.not_types)
            for names in request.scope or ():
                self.size += _size_of(names)
        elif isinstance(request, LookupIds):
            self.size += NAME_BYTES * len(request.ids)

    def restart_read(self) -> None:
        """Free the memory of an unfinished read. It starts again, with the time that it has left."""
        self.progress = None
        if self.continuation is not None:
            self.continuation = Continuation(self.continuation.end_us)

    def _too_late(self) -> AllsourceError:
        partition = self.partition
        if self.stage is Stage.TOKEN:
            return Unavailable(
                f"this replica of partition {partition} had not received the token's entry before the "
                "deadline; raise the timeout, or use a linearizable read",
                partition=partition,
                reason="behind",
            )
        if self.stage is Stage.READ:
            return Unavailable(
                f"the read of partition {partition} timed out while this node worked on it or on earlier "
                "reads; raise the timeout, or send fewer reads at once",
                partition=partition,
                reason="timeout",
            )
        return super()._too_late()


RequestContext = AppendContext | ReadContext


class Deadlines:
    """The requests in flight, by deadline. Times are microseconds of the caller's monotonic clock."""

    def __init__(self) -> None:
        self.count = 0
        """Number of requests in flight."""
        self.size = 0
        """Their approximate size in bytes."""
        self._buckets: dict[int, dict[BaseContext, None]] = {}
        self._order: list[int] = []
        """A min-heap of the bucket keys."""

    def add(self, context: BaseContext) -> None:
        """Track the request until it finishes."""
        key = context.deadline_us >> _BUCKET_SHIFT
        bucket = self._buckets.get(key)
        if bucket is None:
            bucket = self._buckets[key] = {}
            heapq.heappush(self._order, key)
        bucket[context] = None
        context.bucket = bucket
        context.deadlines = self
        self.count += 1
        self.size += context.size

    def expire(self, now: int, at_most: int = EXPIRED_AT_ONCE) -> list[AllsourceError]:
        """Fail overdue requests, and return their errors. Unless many are due, this is at most 16 ms late.

        Expires at most `at_most` requests, oldest first. A hundred thousand may be due together, and
        failing them all in one loop iteration would delay heartbeats past the suspicion timeout.
        """
        due, order = now >> _BUCKET_SHIFT, self._order
        errors: list[AllsourceError] = []
        while order and order[0] < due:
            bucket = self._buckets[order[0]]
            errors += [context.expire() for context in list(islice(bucket, at_most - len(errors)))]
            if bucket:
                return errors
            del self._buckets[heapq.heappop(order)]
        return errors

    def contexts(self) -> list[BaseContext]:
        """All requests in flight."""
        return [context for bucket in self._buckets.values() for context in bucket]

    def __len__(self) -> int:
        return self.count
