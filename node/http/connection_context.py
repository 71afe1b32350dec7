"""What a request's handlers tell its connection, so that it knows what it is doing and what is held for
it."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from aiohttp import web

_T = TypeVar("_T")


class ConnectionContext:
    """The connection of a request. This base keeps no account; a test's server has such connections."""

    __slots__ = ()

    certified = ""
    """The user whom the client's certificate names, if it has shown one."""

    def begun(self, has_body: bool) -> None:
        """A request's head is complete and a handler has it."""

    def room_for(self, size: int) -> bool:
        """Whether a body of so many bytes may be held."""
        return True

    def received(self) -> None:
        """The body is complete."""

    async def turn(self, size: int) -> None:
        """Return when the loop has a turn for something that takes as long as parsing so many bytes."""

    async def work(self, size: int, run: Callable[[], _T]) -> _T:
        """What `run` returns or raises: something that takes the longer, the larger `size` is, and touches
        nothing that the loop's thread changes. It may run in another thread."""
        return run()

    def hold_page(self, size: int) -> bool:
        """A page of events was read: hold so many bytes for it, if there is room."""
        return True

    def has_room_ahead(self) -> bool:
        """Whether a subscription may hold another page that its client has not taken yet."""
        return True

    def hold_ahead(self, more: int) -> None:
        """Hold so many more bytes, or fewer, of such pages."""

    def follows(self, end: Callable[[], object]) -> bool:
        """The answer will go on without an end: `end` is called when the connection has ended. False if too
        many do so already."""
        return True

    def at_end(self, end: Callable[[], object]) -> None:
        """Call this when the connection has ended."""

    def answering(self, size: int) -> None:
        """An answer of this size is being written; nothing else is held for the request any more."""

    async def taken(self) -> None:
        """Return when the caller has taken the answer, but for a little."""

    def answered(self, *, is_last: bool) -> None:
        """The answer was written, as far as the socket took it; the last one if `is_last`."""


_NOBODY = ConnectionContext()


def connection_context_of(request: web.BaseRequest) -> ConnectionContext:
    """Who holds a request."""
    protocol = request.protocol
    return protocol if isinstance(protocol, ConnectionContext) else _NOBODY
