"""Awaitable requests, mainly those that the node itself makes for system streams.

The service responds through a callback, because a future for each request would cost more than the request.
Code that is not on the hot path awaits a `PendingResult` instead.
"""

import asyncio
from collections.abc import Awaitable
from typing import Any, Protocol

from allsource.cluster.protocol.requests import Request, Result
from allsource.node.requests.context import Reply, RequestSource
from allsource.storage.model.errors import AllsourceError

TIMEOUT_MS = 5_000


class Submit(Protocol):
    """`Service.submit`, as a port calls it. It calls `reply` exactly once, within `timeout_ms`, possibly
    before it returns."""

    def __call__(
        self,
        request: Request,
        *,
        timeout_ms: int,
        forwarded: bool,
        reply: Reply,
        source: RequestSource | None = None,
        user: str = "",
    ) -> None: ...


class SubmitSystem(Protocol):
    """`Service.submit`, as called for system streams."""

    def __call__(
        self,
        request: Request,
        *,
        timeout_ms: int,
        forwarded: bool,
        reply: Reply,
        is_system: bool,
    ) -> None: ...


class PendingResult:
    """The outcome of one request. Pass `reply` to `submit`, and then await `result` or `future`."""

    __slots__ = ("future",)

    def __init__(self) -> None:
        self.future: asyncio.Future[Result | AllsourceError] = asyncio.get_running_loop().create_future()

    def reply(self, outcome: Result | AllsourceError) -> None:
        """Store the outcome, unless the waiting task was cancelled."""
        if not self.future.done():
            self.future.set_result(outcome)

    async def result[T](self, kind: type[T]) -> T:
        """Wait for the result, which has the type `kind`. Raises the request's error."""
        outcome = await self.future
        if isinstance(outcome, AllsourceError):
            raise outcome
        assert isinstance(outcome, kind), f"expected {kind.__name__}, not {type(outcome).__name__}"
        return outcome


async def call[T](submit: SubmitSystem, request: Request, kind: type[T]) -> T:
    """Submit a request and return its result, of type `kind`. Raises its error, within `TIMEOUT_MS`."""
    pending = PendingResult()
    submit(request, timeout_ms=TIMEOUT_MS, forwarded=False, reply=pending.reply, is_system=True)
    return await pending.result(kind)


class NodeEngine:
    """The `Engine` of a node's own work. Its reads go to the partitions' leaders, unless they are local."""

    reads_all_partitions = False

    def __init__(self, submit: SubmitSystem, partition_count: int) -> None:
        self._submit, self.partition_count = submit, partition_count

    def submit(self, request: Request) -> Awaitable[Any]:
        """See `call`."""
        return call(self._submit, request, object)


def within(submit: Submit, timeout_ms: int) -> SubmitSystem:
    """Adapt a listener's `submit` to `call`, with the caller's timeout and without `is_system`."""
    limit_ms = timeout_ms

    def timed(
        request: Request,
        *,
        timeout_ms: int,
        forwarded: bool,
        reply: Reply,
        is_system: bool,
    ) -> None:
        submit(request, timeout_ms=limit_ms, forwarded=forwarded, reply=reply)

    return timed
