"""The two forms of a subscription: what is said in them, and how much at a time.

**Server-Sent Events** (WHATWG HTML, section 9.2): each event has a cursor as its `id`. When the connection
breaks, an `EventSource` asks again by itself, here or at another node, with that cursor in `Last-Event-ID`.

**WebSocket** (RFC 6455): each message is a JSON object, `{"kind": ..., "cursor": ..., "data": ...}`. A
browser takes in what comes, however slowly its page deals with it. So a page may say how much it wants:
with `grant=N` in the URL, and then `{"grant": N}` for so many more events.
"""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import Awaitable, Sequence
from contextlib import suppress
from typing import Any, Protocol

from aiohttp import WSMsgType, web

from allsource.node.http.responses import event_json
from allsource.node.http.timeouts import Timeouts
from allsource.storage.model.events import Event

EVENT_STREAM = "text/event-stream"
RETRY_MS = 500
"""After this a browser connects again."""
UNREAD_S = 30.0
"""So long a client may take nothing of what is written to it."""
LEAST_BYTES_PER_S = Timeouts().bytes_per_s
"""A client that takes less than this has that time once, and not again with every byte."""
LOOK_S = 1.0
"""So often it is looked how much was taken."""
HEARTBEAT_S = 50.0
"""So often a WebSocket's client is asked whether it is there: before proxies close a silent connection.
Half of that it has to answer, for the question may stand behind a large event."""
GRANT_MAX = 1_000_000
MESSAGE_BYTES_MAX = 4096
"""Of what a client may say over a WebSocket."""

Said = Sequence[tuple[Event, str]]
"""Events, each with the cursor behind it."""


class SubscriptionTransport(Protocol):
    """Where a subscription goes. What it sends raises `ConnectionError` or `TimeoutError` when nobody
    reads."""

    @property
    def response(self) -> web.StreamResponse: ...

    async def begin(self, request: web.Request, cursor: str) -> None:
        """Answer the request."""
        ...

    async def granted(self) -> int:
        """How many events may be sent now, one at least; waits for that."""
        ...

    def text_of(self, said: Said) -> Any:
        """Events as they are to be sent. May run in another thread."""
        ...

    async def send_events(self, text: Any, count: int) -> None:
        """Send what `text_of` has made of so many events."""
        ...

    async def send(self, kind: str, cursor: str, data: Any = None) -> None:
        """Send something else: the cursor alone (`cursor`), `caught-up`, or `end` with the reason."""
        ...

    async def close(self) -> None:
        """It is over, for whatever reason."""
        ...


class Reader:
    """The client at the other end of a transport."""

    def __init__(self, transport: asyncio.WriteTransport | None) -> None:
        if transport is None:
            raise ConnectionResetError("the client has gone")
        self._transport = transport

    async def take(self, writing: Awaitable[None]) -> None:
        """Wait until it has taken what is written; raises `TimeoutError` if it does not get on. An event
        may have megabytes, which a slow network carries for longer than `UNREAD_S`."""
        loop = asyncio.get_running_loop()
        timer: asyncio.TimerHandle
        async with asyncio.timeout(UNREAD_S) as timeouts:

            def look(before: int) -> None:
                nonlocal timer
                unsent, end = self._transport.get_write_buffer_size(), timeouts.when()
                if end is not None and unsent < before and not timeouts.expired():
                    more_s = (before - unsent) / LEAST_BYTES_PER_S
                    timeouts.reschedule(min(end + more_s, loop.time() + UNREAD_S))
                timer = loop.call_later(LOOK_S, look, unsent)

            timer = loop.call_later(LOOK_S, look, sys.maxsize)
            try:
                await writing
            finally:
                timer.cancel()


class EventStream:
    """Server-Sent Events."""

    def __init__(self) -> None:
        self.response = web.StreamResponse(
            headers={"Content-Type": EVENT_STREAM, "Cache-Control": "no-store", "X-Accel-Buffering": "no"}
        )

    async def begin(self, request: web.Request, cursor: str) -> None:
        await self.response.prepare(request)
        self._reader = Reader(request.transport)
        await self._write(b"retry: %d\nid: %b\n\n" % (RETRY_MS, cursor.encode()))

    async def granted(self) -> int:
        return GRANT_MAX  # a reader that does not read holds up the next write

    def text_of(self, said: Said) -> bytes:
        return b"".join([_server_sent("event", cursor, event_json(event)) for event, cursor in said])

    async def send_events(self, text: bytes, count: int) -> None:
        await self._write(text)

    async def send(self, kind: str, cursor: str, data: Any = None) -> None:
        if kind == "cursor":  # without data, nothing is dispatched: only `Last-Event-ID` moves
            await self._write(b"id: %b\n\n" % cursor.encode())
        else:
            await self._write(_server_sent(kind, cursor, json.dumps(data or {}, default=str).encode()))

    async def close(self) -> None:
        """The connection ends with the answer."""

    async def _write(self, text: bytes) -> None:
        await self._reader.take(self.response.write(text))


def _server_sent(kind: str, cursor: str, data: bytes) -> bytes:
    """One event. Its data has no line breaks; JSON text may, between its values."""
    line = data.replace(b"\r", b" ").replace(b"\n", b" ")
    return b"event: %b\nid: %b\ndata: %b\n\n" % (kind.encode(), cursor.encode(), line)


class WebSocket:
    """Messages over a WebSocket. `grant`: events that may be sent until the client grants more; None for
    all."""

    def __init__(self, grant: int | None) -> None:
        self.response: web.WebSocketResponse = web.WebSocketResponse(
            max_msg_size=MESSAGE_BYTES_MAX, compress=False, timeout=UNREAD_S, heartbeat=HEARTBEAT_S
        )
        self._left = grant
        self._more = asyncio.Event()
        self._hears: asyncio.Task[None] | None = None

    async def begin(self, request: web.Request, cursor: str) -> None:
        await self.response.prepare(request)
        self._reader = Reader(request.transport)
        self._hears = asyncio.create_task(self._hear())
        await self.send("cursor", cursor)

    async def granted(self) -> int:
        while self._left == 0:
            self._more.clear()
            await self._more.wait()
            if self.response.closed:
                raise ConnectionResetError("the client has closed the WebSocket")
        return GRANT_MAX if self._left is None else self._left

    def text_of(self, said: Said) -> list[str]:
        return [
            f'{{"kind":"event","cursor":"{cursor}","data":{event_json(event).decode()}}}'
            for event, cursor in said
        ]

    async def send_events(self, text: list[str], count: int) -> None:
        if self._left is not None:
            self._left -= count
        for one in text:
            await self._write(one)

    async def send(self, kind: str, cursor: str, data: Any = None) -> None:
        await self._write(json.dumps({"kind": kind, "cursor": cursor, "data": data}, default=str))

    async def close(self) -> None:
        if self._hears is not None:
            self._hears.cancel()
            with suppress(ConnectionError):
                await self.response.close()

    async def _write(self, text: str) -> None:
        await self._reader.take(self.response.send_str(text))

    async def _hear(self) -> None:
        """Grants; anything else ends the connection. This also answers pings and the client's goodbye."""
        async for message in self.response:
            more = _grant_in(message.data) if message.type is WSMsgType.TEXT else None
            if more is None:
                await self.response.close(
                    code=1003, message=b'a client says {"grant": N}, and nothing else'
                )
                break
            if self._left is not None:
                self._left = min(self._left + more, GRANT_MAX)
            self._more.set()
        self._more.set()


def _grant_in(text: str) -> int | None:
    """The number in `{"grant": N}`; None for anything else."""
    try:
        said = json.loads(text)
    except (ValueError, RecursionError):
        return None
    more = said.get("grant") if isinstance(said, dict) and len(said) == 1 else None
    return more if type(more) is int and 1 <= more <= GRANT_MAX else None
