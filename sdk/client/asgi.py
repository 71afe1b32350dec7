"""Gives each request of an ASGI application its own context. It needs no web framework."""

from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from allsource.common.appending.contexts import CONTEXT, only, own_request
from allsource.storage.model.arguments import describe_value, is_async
from allsource.storage.model.errors import InvalidRequest


class ContextMiddleware:
    """ASGI middleware that starts each HTTP request and each WebSocket without an outer `context`::

        def in_request(scope):
            return allsource.context(metadata={"path": scope["path"]})

        app.add_middleware(ContextMiddleware, context=in_request)

    Without it, a server can start a request in the context of the one before. Its appends then fail, or
    get another user's labels if that request is still running.

    - `app`: the ASGI application. Its lifespan keeps the context in which the server runs.
    - `context`: a plain function that takes a request's ASGI scope, and returns the `context` for all that
      the application does for this request, or None.
    """

    def __init__(
        self,
        app: Callable[..., Awaitable[None]],
        context: Callable[[Any], AbstractContextManager[object] | None] | None = None,
    ) -> None:
        if context is not None and (
            not callable(context) or is_async(context) or isinstance(context, AbstractContextManager)
        ):
            raise InvalidRequest(
                "context must be a plain function that takes the ASGI scope and returns"
                f" `allsource.context(...)`, not {describe_value(context)}"
            )
        self._app = app
        self._context = context or (lambda scope: None)

    async def __call__(
        self, scope: Any, receive: Callable[[], Awaitable[Any]], send: Callable[[Any], Awaitable[None]]
    ) -> None:
        if scope["type"] not in ("http", "websocket"):
            return await self._app(scope, receive, send)
        outer = CONTEXT.get()

        # In these calls a server registers the callbacks that start the connection's next request. They
        # must not inherit this one's context: code outside the middleware would run in it.
        async def receive_outside() -> Any:
            with only(outer):
                return await receive()

        async def send_outside(message: Any) -> None:
            with only(outer):
                await send(message)

        with own_request(), self._context(scope) or nullcontext():
            return await self._app(scope, receive_outside, send_outside)
