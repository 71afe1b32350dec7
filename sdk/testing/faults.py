"""Injects faults between a node's listeners and its service.

Everything here runs in the node's loop. A request that passes has its real effect, and every response is
one that a real node could give.
"""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from allsource.cluster.protocol.requests import (
    AppendRequest,
    GroupHeartbeat,
    PageRead,
    ReadRequest,
    Request,
    Result,
    parse_token,
)
from allsource.node.replica.member import ServingNode
from allsource.node.requests.context import Reply, RequestSource
from allsource.node.requests.internal import Submit
from allsource.node.requests.service import partition_of_read
from allsource.storage.model.chunks import unpack_chunks
from allsource.storage.model.errors import AllsourceError, OutcomeUnknown, Unavailable
from allsource.storage.model.history import current_history, unstamped


class Unknown:
    """An append that gets no response: the call that sent it, and the client's retries until its
    deadline."""

    def __init__(self, stored: bool) -> None:
        self.stored = stored
        self._event_id = b""
        """The id of its first event; empty until the append has arrived."""
        self._source: RequestSource | None = None
        self._until_s = 0.0

    def takes(self, event_id: bytes, source: RequestSource | None, now_s: float, timeout_ms: int) -> bool:
        """Whether this append is the one to leave unanswered. The first to arrive is.

        A client retries only on another connection. The same events on the same connection, or over HTTP,
        belong to a new call.
        """
        if not self._event_id:
            self._event_id, self._until_s = event_id, now_s + timeout_ms / 1000
        elif event_id != self._event_id or source is self._source or now_s >= self._until_s:
            return False
        self._source = source
        return True


class Faults:
    """The faults of one node. Call `intercept` once, then set the faults."""

    def __init__(self) -> None:
        self.delay_s = 0.0
        """The delay of every response."""
        self._unknown: list[Unknown] = []
        self._lags = 0
        """The calls of `lag` that `catch_up` has not ended."""
        self._seen: Sequence[int] | None = None
        """By partition, the last log index that local reads see; None for no limit."""
        self._held: list[Callable[[], None]] = []
        """The subscription reads that arrived during the lag."""
        self._member: ServingNode
        self._submit: Submit
        self._loop: asyncio.AbstractEventLoop

    def intercept(self, member: ServingNode) -> None:
        """Intercept the node's requests from now on."""
        self._loop = asyncio.get_running_loop()
        self._member, self._submit = member, member.submit
        member.submit = self.submit

    def leave_unknown(self, *, stored: bool) -> None:
        """Leave the outcome of the next append unknown. Calls accumulate."""
        self._unknown.append(Unknown(stored))

    def lag(self, partitions: int) -> None:
        """Freeze local reads and subscriptions at the current commit indexes."""
        self._lags += 1
        if self._lags > 1:
            return
        member = self._member
        self._seen = [member.replica.commit_index(partition) for partition in range(partitions)]
        member.requests.service.long_polls.committed = _ignore_commit  # type: ignore[method-assign]  # until `catch_up`

    def catch_up(self) -> None:
        """End a `lag`. Nested lags end with the last one."""
        self._lags -= 1
        if self._lags:
            return
        long_polls, seen, held = self._member.requests.service.long_polls, self._seen or (), self._held
        self._seen, self._held = None, []
        del long_polls.committed
        for partition in range(len(seen)):
            long_polls.committed(partition, self._member.replica.commit_index(partition))
        for submit in held:
            submit()

    def submit(
        self,
        request: Request,
        *,
        timeout_ms: int,
        forwarded: bool,
        reply: Reply,
        source: RequestSource | None = None,
        **options: Any,
    ) -> None:
        """`Service.submit`, with the faults applied."""
        if self.delay_s:
            reply = self._later(reply, self.delay_s)
        if isinstance(request, AppendRequest) and request.parts and self._unknown:
            fault = self._fault_of(request, source, timeout_ms)
            if fault is not None:
                reply = self._swallowed(reply, timeout_ms, source)
                if not fault.stored:
                    return
        submit = partial(
            self._submit,
            request,
            timeout_ms=timeout_ms,
            forwarded=forwarded,
            reply=reply,
            source=source,
            **options,
        )
        if self._seen is None or not isinstance(request, ReadRequest) or not self._is_delayed(request):
            submit()
        elif not isinstance(request, PageRead) or not request.waits:
            self._read_behind(request, self._seen, reply)
        else:
            self._held.append(submit)

    def _is_delayed(self, request: ReadRequest) -> bool:
        """Whether a read is local or a subscription's. The node itself rejects a token that is invalid,
        and a read of another history."""
        followed = request.history if isinstance(request, PageRead) else None
        if followed is None and not request.token:
            return request.local
        assert self._seen is not None
        try:
            partition = partition_of_read(request, len(self._seen))
            history = unstamped(parse_token(request.token, partition))[1] if followed is None else followed
        except AllsourceError:
            return False
        is_current = history == current_history(self._member.replica.lineage(partition))
        return is_current and (request.local or followed is not None)

    def _later(self, reply: Reply, delay_s: float) -> Reply:
        def later(result: Result | AllsourceError) -> None:
            self._loop.call_later(delay_s, reply, result)

        return later

    def _fault_of(
        self, request: AppendRequest, source: RequestSource | None, timeout_ms: int
    ) -> Unknown | None:
        event_id = unpack_chunks(request.parts[0].chunks)[0][0]
        now_s = self._loop.time()
        faults = self._unknown
        return next((fault for fault in faults if fault.takes(event_id, source, now_s, timeout_ms)), None)

    def _swallowed(self, reply: Reply, timeout_ms: int, source: RequestSource | None) -> Reply:
        """Drop the response. A native client times out by itself; an HTTP client gets the node's
        timeout."""
        if source is None:
            error = OutcomeUnknown("the deadline passed before the append was confirmed")
            self._loop.call_later(timeout_ms / 1000, reply, error)
        return lambda result: None

    def _read_behind(self, request: ReadRequest, seen: Sequence[int], reply: Reply) -> None:
        answer: Result | AllsourceError
        try:
            partition = partition_of_read(request, len(seen))
            if unstamped(parse_token(request.token, partition))[0] > seen[partition]:
                raise Unavailable("this replica has not received the token's entry", reason="behind")
            assert not isinstance(request, GroupHeartbeat), "only the owner answers it"
            answer = self._member.requests.pages.answer(request, partition, seen[partition])
        except AllsourceError as error:
            answer = error
        reply(answer)


def _ignore_commit(partition: int, commit: int) -> None:
    """Replaces `LongPolls.committed` during a lag."""
