"""The asyncio side of a connection, shared by clients and servers.

A session (`protocol.session`) makes the decisions, and this module does the I/O: it feeds the session
received bytes, handles its events, and writes its queued output once per loop iteration. It uses only
callbacks; no request has its own task, future or timer.
"""

import asyncio
import socket
import ssl
from typing import cast

from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.protocol.session import Established, Session
from allsource.cluster.sockets.tls import why_no_tls

HANDSHAKE_TIMEOUT_S = 5.0
LINGER_S = 1.0
"""How long a closing connection waits for its last frames to reach the other side."""
WRITE_HIGH_WATER_BYTES = 1 << 20
LARGEST_UNSENT_MAX = 4
"""A send buffer always has room for this many times its largest item."""
DEAD_AFTER_MS = 10_000
"""The kernel closes a connection whose sent bytes stay unacknowledged for this long (a pulled cable, a lost
machine)."""


class Connection[EventT](asyncio.Protocol):
    """One socket and its session. `error` is the reason for which the connection was closed, if any."""

    def __init__(self, loop: asyncio.AbstractEventLoop, session: Session[EventT]) -> None:
        self._loop = loop
        self._base_session = session
        self._transport: asyncio.Transport | None = None
        self._handshake_timer: asyncio.TimerHandle | None = None
        self._linger_timer: asyncio.TimerHandle | None = None
        self._flush_scheduled = False
        self._largest_unsent = 0
        """The largest item that was written since the transport last had room."""
        self.write_paused = False
        self.closing = False
        self.established = False
        self.error: ProtocolError | None = None

    # -- hooks for subclasses

    @property
    def handshake_timeout_s(self) -> float:
        """How long the handshake may take."""
        return HANDSHAKE_TIMEOUT_S

    def rejection_reason(self, transport: asyncio.BaseTransport) -> ProtocolError | None:
        """A reason to drop the new connection before sending anything, or None."""
        return None

    def on_event(self, event: EventT) -> None:
        """Handle an event from the session."""
        raise AssertionError("each side handles its own events")

    def on_handshake_step(self) -> None:
        """The other side has sent a valid part of the handshake, and the reply is about to be sent."""

    def on_flushed(self) -> None:
        """Everything queued was handed to the transport."""

    def on_lost(self, error: Exception | None) -> None:
        """The connection has ended; called once."""

    # -- asyncio callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(high=WRITE_HIGH_WATER_BYTES)
        set_options(transport.get_extra_info("socket"))
        rejection_reason = self.rejection_reason(transport)
        if rejection_reason is not None:
            self.drop(rejection_reason)
            return
        self._handshake_timer = self._loop.call_later(self.handshake_timeout_s, self._handshake_overdue)
        self.flush()

    def data_received(self, data: bytes) -> None:
        if self.closing:  # keep reading and discard, so that no TCP reset overtakes our last frame
            return
        try:
            for event in self._base_session.receive(data):
                if type(event) is Established:
                    self._handshake_over()
                self.on_event(event)
                if self.closing:
                    return  # type: ignore[unreachable, unused-ignore]
        except ProtocolError as error:
            self.fail(error)
            return
        if not self.established:
            if self._base_session.has_frames:
                self.on_handshake_step()
            self.flush()

    def eof_received(self) -> bool:
        return False

    def pause_writing(self) -> None:
        self.write_paused = True

    def resume_writing(self) -> None:
        self.write_paused = False

    def connection_lost(self, exc: Exception | None) -> None:
        self.closing = True
        self._cancel_timers()
        if isinstance(exc, ssl.SSLError) and not self.established:
            exc = ProtocolError("tls", why_no_tls(exc))  # TLS 1.3 rejects a client after its handshake
        self.on_lost(self.error or exc)

    # -- writing

    def schedule_flush(self) -> None:
        """Write the queued output after the other callbacks of this loop iteration have added theirs."""
        if not self._flush_scheduled:
            self._flush_scheduled = True
            self._loop.call_soon(self._scheduled_flush)

    def _scheduled_flush(self) -> None:
        self._flush_scheduled = False
        self.flush()

    def flush(self) -> None:
        """Write everything queued now."""
        if self.closing or self._transport is None:
            return
        pieces = self._base_session.take()
        if not self.write_paused:
            self._largest_unsent = 0
        if len(pieces) > 1:  # a large item is a piece of its own, after its frame's header
            self._largest_unsent = max(self._largest_unsent, *map(len, pieces))
        if len(pieces) == 1:
            self._transport.write(pieces[0])
        elif pieces:
            self._transport.writelines(pieces)
        self.on_flushed()

    def outgoing_bytes(self) -> int:
        """Bytes queued here and in the transport that have not been sent yet."""
        waiting = 0 if self._transport is None else self._transport.get_write_buffer_size()
        return waiting + self._base_session.queued_bytes

    def is_unread(self, bytes_max: int) -> bool:
        """Whether more than `bytes_max` wait for the other side to read them. A stored event can exceed any
        configured size, so there is also room for a few items as large as the largest one that waits."""
        return self.outgoing_bytes() > max(bytes_max, LARGEST_UNSENT_MAX * self._largest_unsent)

    # -- closing

    def fail(self, error: ProtocolError) -> None:
        """Send the other side an error, and close the connection."""
        if self.closing:
            return
        self.error = error
        self._base_session.refuse(error)
        self.flush()
        if self.closing:  # the flush dropped a slow reader
            return  # type: ignore[unreachable, unused-ignore]
        self.closing = True
        assert self._transport is not None
        self._transport.resume_reading()
        if error.by_peer or not self._transport.can_write_eof():
            self._transport.close()
        else:
            self._transport.write_eof()
        self._linger_timer = self._loop.call_later(LINGER_S, self._transport.abort)

    def close(self) -> None:
        """Close the connection without an error, after writing the queued output."""
        if self.closing or self._transport is None:
            return
        self.flush()
        self.closing = True
        self._transport.close()
        self._linger_timer = self._loop.call_later(LINGER_S, self._transport.abort)

    def drop(self, error: ProtocolError | None = None) -> None:
        """Abort the connection and discard unsent output, for example because the other side does not
        read."""
        self.error = self.error or error
        self.closing = True
        self._cancel_timers()
        if self._transport is not None:
            self._transport.abort()

    def _cancel_timers(self) -> None:
        for timer in (self._handshake_timer, self._linger_timer):
            if timer is not None:
                timer.cancel()

    def _handshake_over(self) -> None:
        self.established = True
        assert self._handshake_timer is not None
        self._handshake_timer.cancel()
        self.flush()

    def _handshake_overdue(self) -> None:
        self.fail(ProtocolError("timeout", f"no handshake within {self.handshake_timeout_s:g} s"))


def set_options(sock: socket.socket, dead_after_ms: int = DEAD_AFTER_MS) -> None:
    """Disable Nagle's algorithm, and have the kernel detect a dead machine with or without traffic. The
    kernel treats a peer that reads nothing the same way."""
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    if hasattr(socket, "TCP_KEEPIDLE"):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, dead_after_ms // 2000)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
    if hasattr(socket, "TCP_USER_TIMEOUT"):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, dead_after_ms)
