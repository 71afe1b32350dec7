"""One HTTP connection: aiohttp's protocol, plus memory accounting and timeouts.

This class adds three things that aiohttp lacks:

* **Timeouts and memory limits.** A connection is in one `Phase`. The listener checks all connections once a
  second and drops the overdue ones (`timeouts`). Received bytes that have no response yet, and unread
  response bytes, count against the listener's budget.
* **Time slicing.** Received data goes to aiohttp in this loop iteration or a later one (`AcceptBudget`).
* **Protocol errors.** For input that it cannot parse, aiohttp would echo the input and log a traceback.
  Here the client gets the common error shape, and the log a rate-limited line. No exception caused by input
  escapes this class.
"""

import asyncio
import socket
import sys
from collections import deque
from collections.abc import Callable, Sequence

from aiohttp import web
from aiohttp.http_websocket import WebSocketReader

from allsource.cluster.budgets.memory import MemoryAccount
from allsource.cluster.transport.certificates import NodeCertificates
from allsource.node.http.connection_context import ConnectionContext
from allsource.node.http.errors import http_error, internal_error
from allsource.node.http.listener import PACKET_BYTES, PACKETS_PER_TURN, HttpListener
from allsource.node.http.responses import respond
from allsource.node.http.timeouts import Phase, TimeoutWatch

LINGER_S = 2.0
"""How long the rest of a rejected body is read and discarded, so that the sender sees the response."""

PIPELINED_BYTES_MAX = 64 << 10
"""Bytes of pipelined requests that may arrive before the current request has its response."""

UNSENT_BYTES = 128 << 10
"""The kernel's limit for unsent response bytes. By default it takes megabytes and asks for more only when
half is sent, so a slow but steady reader would appear stalled for a minute."""
_TCP_NOTSENT_LOWAT = getattr(socket, "TCP_NOTSENT_LOWAT", 25 if sys.platform == "linux" else None)
"""A Python that was built for old kernels, such as conda-forge's, lacks the name of this option."""
WRITE_BUFFER_BYTES = 64 << 10
"""Response bytes that a transport may buffer before writers wait."""
FIRST_POLL_S = 0.001
"""The first delay in polling whether a response was read. Each delay is a quarter longer, so the next
request waits little longer than necessary."""

MESSAGES_BYTES = 4 << 10
"""Bytes from a WebSocket client that are handled per loop iteration. They may be 700 pings, which take as
long as one iteration's packets."""

_OVERLOADED_BODY = (
    b'{"error":"overloaded","message":"this node has reached its memory limit for HTTP requests; '
    b'nothing was done, try again later","definite":true}\n'
)
_OVERLOADED = (
    b"HTTP/1.1 503 Service Unavailable\r\nContent-Type: application/json\r\nRetry-After: 1\r\n"
    b"Connection: close\r\nContent-Length: %d\r\n\r\n%b" % (len(_OVERLOADED_BODY), _OVERLOADED_BODY)
)


class HttpConnection(web.RequestHandler, ConnectionContext):
    """An aiohttp connection with timeouts, memory accounting and time slicing."""

    def __init__(
        self,
        server: web.Server,
        listener: HttpListener,
        loop: asyncio.AbstractEventLoop,
        certificates: NodeCertificates | None = None,
    ) -> None:
        super().__init__(
            server,
            loop=loop,
            logger=listener.logger,
            access_log=None,  # type: ignore[arg-type]  # None turns it off; aiohttp's annotation forgets that
            keepalive_timeout=10 * listener.timeouts.idle_s,  # ours is shorter
            lingering_time=LINGER_S,
            auto_decompress=False,  # 16 KiB can become 16 MiB: `bodies` rejects compression
        )
        self._listener = listener
        self._certificates = certificates
        self._clock = loop.time
        self._timeout_watch = TimeoutWatch(listener.timeouts, loop.time())
        self._buffered_bytes = 0
        """The memory of the connection's requests and responses."""
        self._charged_bytes = 0
        """How much of that memory counts against the budget (`_set_buffered`)."""
        self._pipelined_bytes = 0
        """Bytes of later requests that have arrived before the current one has its response."""
        self._unsent_bytes = 0
        """The transport's write buffer at the last `check_timeout`."""
        self._deferred_packets: deque[bytes] = deque()
        """Received data that waits for a later loop iteration."""
        self._is_paused = False
        self._stop_streaming: Callable[[], object] | None = None
        """Set while the response is a stream (SSE or WebSocket). Called when the connection closes."""
        self._close_callbacks: list[Callable[[], object]] = []

    # -- from the transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._listener.opened(self)
        if self._certificates is not None:
            self.certified = self._certificates.shown_by(transport).user
        if _TCP_NOTSENT_LOWAT is not None:
            sock = transport.get_extra_info("socket")
            sock.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, UNSENT_BYTES)
        super().connection_made(transport)

    def connection_lost(self, exc: BaseException | None) -> None:
        self._deferred_packets.clear()
        self._set_buffered(0)
        if self._stop_streaming is not None:
            self._listener.streaming -= 1
            self._stop_streaming()
        for end in self._close_callbacks:
            end()
        self._listener.ended(self)
        super().connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        if not data:  # aiohttp calls this to process its own buffer again
            self._feed(data)
        elif self._account_for(len(data)):
            for packet in [data] if self._stop_streaming is None else _pieces(data):
                if self._deferred_packets or not self._listener.packets.take(self._cost(packet)):
                    self._deferred_packets.append(packet)
                    self._schedule_packets([packet])
                else:
                    self._feed(packet)

    def set_parser(
        self, parser: WebSocketReader, data_received_cb: Callable[[], None] | None = None
    ) -> None:
        """Switch to WebSocket. Data that the client sent early is time-sliced too."""
        early, self._message_tail = _pieces(self._message_tail), b""
        super().set_parser(parser, data_received_cb)
        self._deferred_packets.extendleft(reversed(early))
        self._schedule_packets(early)

    def _cost(self, packet: bytes) -> int:
        """The packet's cost, in units of `PACKETS_PER_TURN`."""
        return 1 + len(packet) // (
            PACKET_BYTES if self._stop_streaming is None else MESSAGES_BYTES // PACKETS_PER_TURN
        )

    def _schedule_packets(self, queued: Sequence[bytes]) -> None:
        if queued and self.transport is not None:
            self.transport.pause_reading()
        for packet in queued:
            self._listener.packets.call(self._cost(packet), self._feed_deferred)

    def _feed_deferred(self) -> None:
        if not self._deferred_packets:
            return
        self._feed(self._deferred_packets.popleft())
        if not self._deferred_packets and not self._is_paused and self.transport is not None:
            self.transport.resume_reading()

    def _feed(self, data: bytes) -> None:
        try:
            super().data_received(data)
        except Exception as error:  # else the loop would print a traceback for each such packet
            self._listener.error_log.defect("HTTP: a packet could not be handled", error)
            self.force_close()

    def pause_reading(self) -> None:
        self._is_paused = True
        super().pause_reading()

    def resume_reading(self, resume_parser: bool = True) -> None:
        self._is_paused = False
        super().resume_reading(resume_parser)
        if self._deferred_packets and self.transport is not None:
            self.transport.pause_reading()

    # -- memory accounting

    def _account_for(self, size: int) -> bool:
        """Charge received bytes to the budget. Returns False if the connection is closed instead."""
        phase = self._timeout_watch.phase
        if phase is Phase.CLOSING or self._stop_streaming is not None:
            return True  # discarded, or handled at once (WebSocket credit)
        if phase is Phase.IDLE:
            self._enter(Phase.HEAD)
        elif phase in (Phase.WORKING, Phase.ANSWER):
            self._pipelined_bytes += size
            if self._pipelined_bytes > PIPELINED_BYTES_MAX:
                self.drop("HTTP: a client pipelined too many bytes; connection closed")
                return False
        self._timeout_watch.moved(size)
        if size > self._listener.budget.room():
            self._reject_over_budget()
            return False
        self._set_buffered(self._buffered_bytes + size)
        return True

    def _reject_over_budget(self) -> None:
        self._listener.error_log.client(
            "HTTP: memory limit reached; connection closed", held=self._listener.budget.total
        )
        if self._timeout_watch.phase in (Phase.HEAD, Phase.BODY) and self.transport is not None:
            self.transport.write(_OVERLOADED)  # no response has started
            self._enter(Phase.CLOSING)
            self.force_close()
        else:
            self.drop("HTTP: memory limit reached; connection closed")

    def _set_buffered(self, size: int) -> None:
        """Record that the connection buffers `size` bytes, and charge them to the budget.

        A large response is charged only up to a cap, as long as the other connections together are charged
        less than that cap. So at most one response is undercharged. Request bodies and pages are always
        charged in full, because only the budget stops their growth.
        """
        budget = self._listener.budget
        charge = budget.charge_for(size)
        if charge < size and (
            self._timeout_watch.phase in (Phase.BODY, Phase.WORKING)
            or budget.total - self._charged_bytes >= charge
        ):
            charge = size
        budget.change(charge - self._charged_bytes)
        self._buffered_bytes, self._charged_bytes = size, charge

    def _enter(self, phase: Phase) -> None:
        self._timeout_watch.enter(phase, self._clock())
        is_evictable = phase in (Phase.IDLE, Phase.HEAD)
        if phase is Phase.CLOSING and self.transport is not None:
            is_evictable = not self.transport.get_write_buffer_size()  # TLS waits for close_notify
        self._listener.is_waiting(self, is_evictable)

    def check_timeout(self, now: float) -> None:
        """Called once a second. Drops the connection if it has timed out."""
        transport = self.transport
        if transport is None:
            return
        unsent = transport.get_write_buffer_size()
        if self._timeout_watch.phase is Phase.ANSWER:
            self._timeout_watch.moved(max(0, self._unsent_bytes - unsent))
            self._set_buffered(self._buffered_bytes)  # the cap may have become available
        elif self._timeout_watch.phase in (Phase.IDLE, Phase.CLOSING):
            self._set_buffered(unsent)
        self._unsent_bytes = unsent
        if self._timeout_watch.is_overdue(now):
            self.drop("HTTP: a connection was too slow")

    def drop(self, why: str) -> None:
        """Abort the connection, whatever its phase."""
        self._listener.error_log.client(why, phase=self._timeout_watch.phase.value)
        if self.transport is not None:
            self.transport.abort()

    # -- ConnectionContext: calls from request handlers

    @property
    def budget(self) -> MemoryAccount:
        return self._listener.budget

    def on_request_start(self, has_body: bool) -> None:
        self._pipelined_bytes = 0
        self._enter(Phase.BODY if has_body else Phase.WORKING)

    def has_room_for(self, size: int) -> bool:
        return size <= self._listener.budget.room() + self._charged_bytes  # part of it has already arrived

    def on_body_end(self) -> None:
        self._enter(Phase.WORKING)

    async def turn(self, size: int) -> None:
        await self._listener.bytes.turn(size)

    async def work[T](self, size: int, run: Callable[[], T]) -> T:
        return await self._listener.work(size, run)

    def charge_for(self, size: int) -> int:
        return self._listener.budget.charge_for(size)

    def hold_page(self, size: int) -> bool:
        size = self.charge_for(size)
        if self.transport is None or size > self._listener.budget.room():
            return False
        self._set_buffered(self._buffered_bytes + size)
        return True

    def has_room_ahead(self) -> bool:
        return not self._listener.budget.is_under_pressure  # the other half is for requests

    def hold_ahead(self, more: int) -> None:
        if self.transport is not None:
            self._set_buffered(self._buffered_bytes + more)

    def start_streaming(self, end: Callable[[], object]) -> bool:
        if self.transport is None:
            return False
        if self._listener.streaming >= self._listener.streaming_max:
            self._listener.on_limit("http_subscriptions", self._listener.streaming_max, "")
            return False
        self._listener.streaming += 1
        self._stop_streaming = end
        return True

    def call_on_close(self, end: Callable[[], object]) -> None:
        if self.transport is None:
            end()
        else:
            self._close_callbacks.append(end)

    def on_response_start(self, size: int) -> None:
        if self.transport is None:
            return
        self._enter(Phase.ANSWER)
        self._set_buffered(size + self._pipelined_bytes)
        self._unsent_bytes = size

    async def wait_until_read(self) -> None:
        """Wait until the client has read most of the response.

        Without TLS, aiohttp has already waited. The TLS layer accepts all writes at once, so without this
        wait the closing timeout could cut off a slow reader in the middle of its last response.
        """
        wait_s = FIRST_POLL_S
        while self.transport is not None and self.transport.get_write_buffer_size() > WRITE_BUFFER_BYTES:
            await asyncio.sleep(wait_s)
            wait_s = min(1.25 * wait_s, self._listener.timeouts.poll_s)

    def on_response_end(self, *, is_last: bool) -> None:
        if self.transport is None:
            return
        self._set_buffered(self.transport.get_write_buffer_size() + self._pipelined_bytes)
        if is_last:
            self._enter(Phase.CLOSING)
        else:
            self._enter(Phase.HEAD if self._pipelined_bytes else Phase.IDLE)

    # -- errors that the application does not see

    async def start(self) -> None:
        """Run aiohttp's connection task, and log its exceptions without a traceback."""
        try:
            await super().start()
        except Exception as error:
            if self.transport is not None:  # else the client disconnected just as a request arrived
                self._listener.error_log.defect("HTTP: a connection failed", error)
                self.force_close()

    async def finish_response(
        self, request: web.BaseRequest, resp: web.StreamResponse, start_time: float | None
    ) -> tuple[web.StreamResponse, bool]:
        if isinstance(resp, web.HTTPException):  # raised by aiohttp itself, as for `Expect: x`
            resp = http_error(request, resp)
        return await super().finish_response(request, resp, start_time)

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        """Respond to invalid HTTP (400), or to an exception that escaped the middleware (500). The response
        never echoes the client's input."""
        if request.writer.output_size > 0:
            raise ConnectionError("the response has already started; closing the connection")
        if status < 500:
            self._listener.error_log.client(
                "HTTP: a client sent a request that is not HTTP", peer=request.remote
            )
            body = {
                "error": "malformed_request",
                "message": "the request is not valid HTTP/1.1 (RFC 9112), or a header is too long; the "
                "connection is closed",
                "definite": True,
            }
            response = respond(request, body, status)
        else:
            if exc is not None:
                self._listener.error_log.defect("HTTP: a request failed outside the application", exc)
            response = internal_error(request)
        response.force_close()
        return response


def _pieces(data: bytes) -> list[bytes]:
    return [data[at : at + MESSAGES_BYTES] for at in range(0, len(data), MESSAGES_BYTES)]
