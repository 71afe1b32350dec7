"""The calls through which request handlers report their phase and memory use to the connection."""

import sys
from collections.abc import Callable

from aiohttp import web

from allsource.cluster.budgets.memory import MemoryAccount


class ConnectionContext:
    """The connection of a request. This base class does no accounting; test servers use it as it is."""

    __slots__ = ()

    certified = ""
    """The user that the client's certificate names, if it presented one."""

    @property
    def budget(self) -> MemoryAccount:
        """The memory budget that all connections share."""
        return MemoryAccount(sys.maxsize)

    def on_request_start(self, has_body: bool) -> None:
        """The request's headers are complete and a handler has started."""

    def has_room_for(self, size: int) -> bool:
        """Whether the budget has space for a body of this size."""
        return True

    def on_body_end(self) -> None:
        """The body is complete."""

    async def turn(self, size: int) -> None:
        """Wait for a time slice for work that takes as long as parsing `size` bytes."""

    async def work[T](self, size: int, run: Callable[[], T]) -> T:
        """Call `run`, whose cost is proportional to `size`. It may run in another thread, so it must not
        touch state that the event loop changes."""
        return run()

    def charge_for(self, size: int) -> int:
        """How much `hold_page` charges for a page of this size."""
        return size

    def hold_page(self, size: int) -> bool:
        """Charge a page of events to the budget. Returns False if it does not fit."""
        return True

    def has_room_ahead(self) -> bool:
        """Whether a subscription may buffer another page."""
        return True

    def hold_ahead(self, more: int) -> None:
        """Adjust the bytes charged for a subscription's buffered pages."""

    def start_streaming(self, end: Callable[[], object]) -> bool:
        """Register a streaming response; `end` is called when the connection closes. Returns False if there
        are too many already."""
        return True

    def call_on_close(self, end: Callable[[], object]) -> None:
        """Call `end` when the connection closes."""

    def on_response_start(self, size: int) -> None:
        """A response of this size is being written. It replaces all else charged to the request."""

    async def wait_until_read(self) -> None:
        """Wait until the client has read nearly all of the response."""

    def on_response_end(self, *, is_last: bool) -> None:
        """The response was handed to the socket. `is_last` says that the connection will close."""


_NOBODY = ConnectionContext()


def connection_context_of(request: web.BaseRequest) -> ConnectionContext:
    """The context of the request's connection."""
    protocol = request.protocol
    return protocol if isinstance(protocol, ConnectionContext) else _NOBODY
