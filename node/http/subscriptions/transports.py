"""The two transports of a subscription: their message formats and flow control.

**Server-Sent Events** (WHATWG HTML, section 9.2): each event's `id` is a cursor. When the connection
breaks, an `EventSource` reconnects to any node with that cursor in `Last-Event-ID`.

**WebSocket** (RFC 6455): each message is a JSON object, `{"kind": ..., "cursor": ..., "data": ...}`. A
browser buffers all messages, however slowly its page handles them. A page can therefore use credit:
`grant=N` in the URL, and then `{"grant": N}` for N more events.
"""

import asyncio
import json
import sys
from collections import deque
from collections.abc import Awaitable, Sequence
from contextlib import suppress
from time import monotonic
from typing import Any, Protocol

from aiohttp import WSMsgType, web

from allsource.node.http.responses import events_json
from allsource.node.http.timeouts import Timeouts
from allsource.storage.model.events import Event

EVENT_STREAM = "text/event-stream"
RETRY_MS = 500
"""The delay before a browser reconnects."""
UNREAD_S = 30.0
"""How long a client may read nothing."""
LEAST_BYTES_PER_S = Timeouts().bytes_per_s
"""Each byte read extends the deadline by its time at this rate, so a slower client eventually times out."""
POLL_S = 1.0
"""How often the client's progress is checked."""
HEARTBEAT_S = 50.0
"""How often a WebSocket is pinged, before proxies close a silent connection. The client has half of this
time to respond, because the ping may be queued after a large event."""
GRANT_MAX = 1_000_000
MESSAGE_BYTES_MAX = 4096
"""The size limit of a client's WebSocket message."""
_DEADLINE_BYTES = 8 << 10
"""Messages share a deadline until they reach this size, because its timers cost more than a message."""


class SubscriptionTransport(Protocol):
    """Delivers a subscription. Sending raises `ConnectionError` or `TimeoutError` if the client stops
    reading."""

    granted_at: float
    """The monotonic time at which the client last asked for more events; 0 if it never has."""

    @property
    def response(self) -> web.StreamResponse: ...

    async def begin(self, request: web.Request, cursor: str) -> None:
        """Start the response."""
        ...

    async def granted(self) -> int:
        """Wait for credit, and return how many events may be sent."""
        ...

    def text_of(self, events: Sequence[Event], cursors: Sequence[str]) -> Any:
        """Render events, each with the cursor after it. May run in another thread."""
        ...

    async def send_events(self, text: Any, count: int) -> None:
        """Send the output of `text_of` for `count` events."""
        ...

    async def send(self, kind: str, cursor: str, data: Any = None) -> None:
        """Send the cursor alone (`cursor`), `deleted`, `caught-up`, `waiting`, or `end` with the reason."""
        ...

    async def close(self) -> None:
        """Close the transport."""
        ...


class Reader:
    """The client at the other end of a transport."""

    def __init__(self, transport: asyncio.WriteTransport | None) -> None:
        if transport is None:
            raise ConnectionResetError("the client has disconnected")
        self._transport = transport

    async def take(self, writing: Awaitable[None]) -> None:
        """Wait until the client has read what is written. Raises `TimeoutError` if it stalls. An event of
        several megabytes may take longer than `UNREAD_S` on a slow network."""
        loop = asyncio.get_running_loop()
        timer: asyncio.TimerHandle
        async with asyncio.timeout(UNREAD_S) as timeouts:

            def poll(before: int) -> None:
                nonlocal timer
                unsent, end = self._transport.get_write_buffer_size(), timeouts.when()
                if end is not None and unsent < before and not timeouts.expired():
                    more_s = (before - unsent) / LEAST_BYTES_PER_S
                    timeouts.reschedule(min(end + more_s, loop.time() + UNREAD_S))
                timer = loop.call_later(POLL_S, poll, unsent)

            timer = loop.call_later(POLL_S, poll, sys.maxsize)
            try:
                await writing
            finally:
                timer.cancel()


class ServerSentEvents:
    """Server-Sent Events."""

    granted_at = 0.0

    def __init__(self) -> None:
        self.response = web.StreamResponse(
            headers={"Content-Type": EVENT_STREAM, "Cache-Control": "no-store", "X-Accel-Buffering": "no"}
        )

    async def begin(self, request: web.Request, cursor: str) -> None:
        await self.response.prepare(request)
        self._reader = Reader(request.transport)
        await self._write(b"retry: %d\nid: %b\n\n" % (RETRY_MS, cursor.encode()))

    async def granted(self) -> int:
        return GRANT_MAX  # TCP backpressure blocks the next write

    def text_of(self, events: Sequence[Event], cursors: Sequence[str]) -> bytes:
        lines = events_json(events)
        if b"\n" in (joined := b"".join(lines)) or b"\r" in joined:
            lines = list(map(_one_line, lines))
        pieces = [b"event: event\nid: ", b"", b"\ndata: ", b"", b"\n\n"] * len(lines)
        pieces[1::5], pieces[3::5] = map(str.encode, cursors), lines
        return b"".join(pieces)

    async def send_events(self, text: bytes, count: int) -> None:
        await self._write(text)

    async def send(self, kind: str, cursor: str, data: Any = None) -> None:
        if kind == "cursor":  # without data, nothing is dispatched: only `Last-Event-ID` moves
            await self._write(b"id: %b\n\n" % cursor.encode())
        else:
            await self._write(_server_sent(kind, cursor, json.dumps(data or {}, default=str).encode()))

    async def close(self) -> None:
        """Nothing to do: the connection closes with the response."""

    async def _write(self, text: bytes) -> None:
        await self._reader.take(self.response.write(text))


def _server_sent(kind: str, cursor: str, data: bytes) -> bytes:
    """One server-sent event."""
    return b"event: %b\nid: %b\ndata: %b\n\n" % (kind.encode(), cursor.encode(), _one_line(data))


def _one_line(data: bytes) -> bytes:
    """Server-sent data must be one line, so line breaks between JSON values become spaces."""
    return data.replace(b"\r", b" ").replace(b"\n", b" ")


class WebSocket:
    """A WebSocket transport. `grant` is the initial credit in events; None means unlimited."""

    def __init__(self, grant: int | None) -> None:
        self.response: web.WebSocketResponse = web.WebSocketResponse(
            max_msg_size=MESSAGE_BYTES_MAX, compress=False, timeout=UNREAD_S, heartbeat=HEARTBEAT_S
        )
        self._left = grant
        self.granted_at = 0.0
        self._more = asyncio.Event()
        self._receiver: asyncio.Task[None] | None = None

    async def begin(self, request: web.Request, cursor: str) -> None:
        await self.response.prepare(request)
        self._reader = Reader(request.transport)
        self._receiver = asyncio.create_task(self._receive())
        await self.send("cursor", cursor)

    async def granted(self) -> int:
        while self._left == 0:
            self._more.clear()
            await self._more.wait()
            if self.response.closed:
                raise ConnectionResetError("the client has closed the WebSocket")
        return GRANT_MAX if self._left is None else self._left

    def text_of(self, events: Sequence[Event], cursors: Sequence[str]) -> list[str]:
        return [
            f'{{"kind":"event","cursor":"{cursor}","data":{text.decode()}}}'
            for text, cursor in zip(events_json(events), cursors, strict=True)
        ]

    async def send_events(self, text: list[str], count: int) -> None:
        if self._left is not None:
            self._left -= count
        left = deque(text)
        while left:
            await self._reader.take(self._send_some(left))

    async def _send_some(self, messages: deque[str]) -> None:
        size = 0
        while messages and size < _DEADLINE_BYTES:
            size += len(messages[0])
            await self.response.send_str(messages.popleft())

    async def send(self, kind: str, cursor: str, data: Any = None) -> None:
        await self._write(json.dumps({"kind": kind, "cursor": cursor, "data": data}, default=str))

    async def close(self) -> None:
        if self._receiver is not None:
            self._receiver.cancel()
            with suppress(ConnectionError):
                await self.response.close()

    async def _write(self, text: str) -> None:
        await self._reader.take(self.response.send_str(text))

    async def _receive(self) -> None:
        """Read grants, and close the connection on any other message. Also handles pings and close
        frames."""
        async for message in self.response:
            more = _grant_in(message.data) if message.type is WSMsgType.TEXT else None
            if more is None:
                await self.response.close(code=1003, message=b'a client may only send {"grant": N}')
                break
            if self._left is not None:
                self._left = min(self._left + more, GRANT_MAX)
                self.granted_at = monotonic()
            self._more.set()
        self._more.set()


def _grant_in(text: str) -> int | None:
    """The number in `{"grant": N}`; None for anything else."""
    try:
        message = json.loads(text)
    except ValueError, RecursionError:
        return None
    more = message.get("grant") if isinstance(message, dict) and len(message) == 1 else None
    return more if type(more) is int and 1 <= more <= GRANT_MAX else None
