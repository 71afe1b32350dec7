"""Awaitable requests that the node itself makes, for system streams, to which clients cannot append."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterable
from typing import Protocol, TypeVar

from allsource.cluster.protocol.requests import AppendRequest, ReadRequest, Request
from allsource.node.requests.context import Reply, Source
from allsource.storage.model.errors import AllsourceError

TIMEOUT_MS = 5_000

_T = TypeVar("_T")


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
        source: Source | None = None,
        user: str = "",
    ) -> None: ...


class SubmitOwn(Protocol):
    """`Service.submit`, as called for system streams."""

    def __call__(
        self,
        request: AppendRequest | ReadRequest,
        *,
        timeout_ms: int,
        forwarded: bool,
        reply: Reply,
        own: bool,
    ) -> None: ...


async def asked(submit: SubmitOwn, request: AppendRequest | ReadRequest, kind: type[_T]) -> _T:
    """Submit a request and return its result, of type `kind`. Raises its error, within `TIMEOUT_MS`."""
    answer: asyncio.Future[object] = asyncio.get_running_loop().create_future()

    def reply(result: object) -> None:
        if not answer.done():
            answer.set_result(result)

    submit(request, timeout_ms=TIMEOUT_MS, forwarded=False, reply=reply, own=True)
    result = await answer
    if isinstance(result, AllsourceError):
        raise result
    assert isinstance(result, kind)
    return result


def within(submit: Submit, timeout_ms: int) -> SubmitOwn:
    """Adapt a listener's `submit` to `asked`, with the caller's timeout and without `own`."""
    limit_ms = timeout_ms

    def timed(
        request: AppendRequest | ReadRequest, *, timeout_ms: int, forwarded: bool, reply: Reply, own: bool
    ) -> None:
        submit(request, timeout_ms=limit_ms, forwarded=forwarded, reply=reply)

    return timed


async def together(requests: Iterable[Awaitable[_T]]) -> list[_T]:
    """Await the requests concurrently. Raises the first error, but only when all of them have ended."""
    results = []
    for outcome in await asyncio.gather(*requests, return_exceptions=True):
        if isinstance(outcome, BaseException):
            raise outcome
        results.append(outcome)
    return results
