"""Faults to order, between a node's doors and its service: what a request meets instead of its answer.

Everything here runs in the node's loop. A request that is let through has its true effect, and every answer
that is given is one that a real node gives.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from allsource.cluster.protocol.requests import (
    AppendRequest,
    MemberBeat,
    PageRead,
    ReadRequest,
    Request,
    Result,
    parse_token,
)
from allsource.node.participation import Submit
from allsource.node.replica.member import ServingNode
from allsource.node.requests.context import Reply, Source
from allsource.node.requests.service import partition_of_read
from allsource.storage.model.chunks import unpack_chunks
from allsource.storage.model.errors import AllsourceError, OutcomeUnknown, Unavailable


class Unknown:
    """An append whose answer never comes: the call that brought it, and all that its client sends again for
    that call, until its deadline."""

    def __init__(self, stored: bool) -> None:
        self.stored = stored
        self._event_id = b""
        """Of its first event; empty until it has come."""
        self._source: Source | None = None
        self._until_s = 0.0

    def takes(self, event_id: bytes, source: Source | None, now_s: float, timeout_ms: int) -> bool:
        """Whether this append is meant, which may be the first one that comes.

        A client that waits for an answer sends the same events again only where it was not sent before, on
        another connection. On the same one (or over HTTP) they belong to a new call.
        """
        if not self._event_id:
            self._event_id, self._until_s = event_id, now_s + timeout_ms / 1000
        elif event_id != self._event_id or source is self._source or now_s >= self._until_s:
            return False
        self._source = source
        return True


class Faults:
    """`stand_before` a member, once; then set what is to happen."""

    def __init__(self) -> None:
        self.delay_s = 0.0
        """How much later every answer is given."""
        self._unknown: list[Unknown] = []
        self._lags = 0
        """Calls of `lag` that `catch_up` has not ended."""
        self._seen: Sequence[int] | None = None
        """By partition, up to which log index local reads see; None: everything."""
        self._held: list[Callable[[], None]] = []
        """Reads of subscriptions that came meanwhile."""
        self._member: ServingNode
        self._submit: Submit
        self._loop: asyncio.AbstractEventLoop

    def stand_before(self, member: ServingNode) -> None:
        """Take the member's requests from now on."""
        self._loop = asyncio.get_running_loop()
        self._member, self._submit = member, member.submit
        member.submit = self.submit

    def leave_unknown(self, *, stored: bool) -> None:
        """The outcome of the next append that nothing else was ordered for."""
        self._unknown.append(Unknown(stored))

    def lag(self, partitions: int) -> None:
        """Let local reads see what is committed now, and nothing later. Subscriptions hear nothing."""
        self._lags += 1
        if self._lags > 1:
            return
        member = self._member
        self._seen = [member.driver.commit_index(partition) for partition in range(partitions)]
        member.service.watchers.committed = _no_news  # type: ignore[method-assign]  # until `catch_up`

    def catch_up(self) -> None:
        """The end of `lag`; of several, the last one counts."""
        self._lags -= 1
        if self._lags:
            return
        watchers, seen, held = self._member.service.watchers, self._seen or (), self._held
        self._seen, self._held = None, []
        del watchers.committed
        for partition in range(len(seen)):
            watchers.committed(partition, self._member.driver.commit_index(partition))
        for submit in held:
            submit()

    def submit(
        self,
        request: Request,
        *,
        timeout_ms: int,
        forwarded: bool,
        reply: Reply,
        source: Source | None = None,
        **options: Any,
    ) -> None:
        """What `Service.submit` is, with faults."""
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
        if self._seen is None or not isinstance(request, ReadRequest) or not request.local:
            submit()
        elif not isinstance(request, PageRead) or not request.waits:
            self._read_behind(request, self._seen, reply)
        else:
            self._held.append(submit)

    def _later(self, reply: Reply, delay_s: float) -> Reply:
        def later(result: Result | AllsourceError) -> None:
            self._loop.call_later(delay_s, reply, result)

        return later

    def _fault_of(self, request: AppendRequest, source: Source | None, timeout_ms: int) -> Unknown | None:
        event_id = unpack_chunks(request.parts[0].chunks)[0][0]
        now_s = self._loop.time()
        faults = self._unknown
        return next((one for one in faults if one.takes(event_id, source, now_s, timeout_ms)), None)

    def _swallowed(self, reply: Reply, timeout_ms: int, source: Source | None) -> Reply:
        """A client of the native protocol is never answered, and knows by itself when its time is up. Over
        HTTP the node says so."""
        if source is None:
            error = OutcomeUnknown("the deadline passed before the append was confirmed")
            self._loop.call_later(timeout_ms / 1000, reply, error)
        return lambda result: None

    def _read_behind(self, request: ReadRequest, seen: Sequence[int], reply: Reply) -> None:
        answer: Result | AllsourceError
        try:
            partition = partition_of_read(request, len(seen))
            if parse_token(request.token, partition) > seen[partition]:
                raise Unavailable("this replica has not received the token's entry", reason="behind")
            assert not isinstance(request, MemberBeat), "only the owner answers it"
            answer = self._member.pages.answer(request, partition, seen[partition])
        except AllsourceError as error:
            answer = error
        reply(answer)


def _no_news(partition: int, commit: int) -> None:
    """In place of `Watchers.committed`."""
