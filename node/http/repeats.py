"""A node's memory of its newest responses to requests with a key (see `idempotency`)."""

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from hashlib import blake2b
from typing import NamedTuple

from aiohttp import web
from aiohttp.typedefs import Handler

from allsource.node.admission.grants import Rights
from allsource.node.http.bodies import read_ahead
from allsource.node.http.callers import caller_of
from allsource.node.http.clock import add_clock_header
from allsource.node.http.errors import PreconditionFailed, error_response
from allsource.node.http.idempotency import identity_of, key_of
from allsource.node.http.responses import Answer
from allsource.storage.model.errors import NotFound, WrongExpectedVersion

REMEMBERED_BYTES_MAX = 8 << 20
BODY_BYTES_MAX = 128 << 10
"""No route that is remembered takes more."""
_OVERHEAD_BYTES = 1 << 10
_DISTINGUISHING = ("Accept", "If-Match", "If-None-Match")
_FINAL = (NotFound, WrongExpectedVersion, PreconditionFailed)
"""The rejections whose late copy could succeed. After any other error, a copy is a new attempt."""


class _Response(NamedTuple):
    status: int
    headers: dict[str, str]
    body: bytes
    rights: Rights
    """Those of the caller. A caller who has lost some of them must be authorized again."""


class Repeats:
    """Runs a handler once for all copies of a request."""

    def __init__(self) -> None:
        self._responses: OrderedDict[bytes, _Response] = OrderedDict()
        self._bytes = 0
        self._running: dict[bytes, asyncio.Event] = {}

    async def respond(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Like `once`, for a request whose body is unread."""
        if not key_of(request) or (request.content_length or 0) > BODY_BYTES_MAX:
            return await handler(request)
        return await self.once(request, handler, await read_ahead(request, BODY_BYTES_MAX))

    async def once(
        self,
        request: web.Request,
        handler: Handler,
        content: bytes,
        is_needed: Callable[[], bool] = lambda: True,
    ) -> web.StreamResponse:
        """The response to an earlier copy with this content, which may still be in progress, or else the
        handler's. That is remembered if it then `is_needed`."""
        if (identity := identity_of(request)) is None:
            return await handler(request)
        headers = ascii([request.headers.getall(name, ()) for name in _DISTINGUISHING]).encode()
        key = blake2b(headers + content, key=identity.digest).digest()
        while (running := self._running.get(key)) is not None:
            await running.wait()
        caller = caller_of(request)
        if (earlier := self._responses.get(key)) is not None:
            caller.check_again()
            if caller.user.rights.include(earlier.rights):
                return Answer(body=earlier.body, status=earlier.status, headers=earlier.headers)
            self._forget(key)
        self._running[key] = asyncio.Event()
        try:
            try:
                response = await handler(request)
            except _FINAL as error:
                response = error_response(request, error)
            add_clock_header(request, response)
            if is_needed():
                self._remember(key, response, caller.user.rights)
            return response
        finally:
            self._running.pop(key).set()

    def _remember(self, key: bytes, response: web.StreamResponse, rights: Rights) -> None:
        assert isinstance(response, web.Response)
        assert isinstance(response.body, bytes)
        if response.status >= 500:  # from the node to which the request was forwarded
            return
        self._responses[key] = _Response(response.status, dict(response.headers), response.body, rights)
        self._bytes += _OVERHEAD_BYTES + len(response.body)
        while self._bytes > REMEMBERED_BYTES_MAX:
            self._forget(next(iter(self._responses)))

    def _forget(self, key: bytes) -> None:
        self._bytes -= _OVERHEAD_BYTES + len(self._responses.pop(key).body)
