"""Feeds an accepted connection's bytes to TLS in small pieces, so that no client can block the event loop.

OpenSSL processes all available input before it returns. A KeyUpdate record (RFC 8446 §4.6.3) takes 27 bytes
to send and about 30 us to process, so with one megabyte an unauthenticated client could block the loop and
the heartbeats for a second, and cause an election. A certificate may also come with a chain of a hundred
others, which take a tenth of a second to check.

A `TlsThrottle` therefore sits between the socket and TLS. Handshakes, and input with many records for its
size, are passed on in pieces, within a budget per loop iteration. All other input passes immediately. The
size of a handshake is limited.
"""

import asyncio
import socket
import ssl
from collections.abc import Callable
from typing import Any, NamedTuple, cast

from allsource.cluster.transport.accept_budget import AcceptBudget

PIECE_BYTES = 2 << 10
"""About 75 KeyUpdates: two or three milliseconds."""
PIECES_PER_ITERATION = 1
"""For all connections of a listener together. Ordinary handshakes have a separate budget."""
ORDINARY_BYTES = 4 << 10
"""Most handshakes are smaller, even with a client certificate."""
HANDSHAKE_BYTES_MAX = 16 << 10
"""Three certificates with 4096-bit keys need half of this. The worst input of this size takes 15 ms."""
RECORD_BYTES = 1 << 10
FEW_RECORDS = 8
"""This many records pass unthrottled, plus one per RECORD_BYTES. Most records are 16 KiB or arrive
alone."""
FULL_BYTES = 4 << 10
"""How much TLS may buffer for a paused reader. It processes all of that at once when the reader resumes."""
LOOK_S = 0.01
"""The interval at which to check whether a paused reader has resumed."""
FIRST_BYTES = 16 << 10
"""The buffer for input that arrives before TLS has started."""

_HEADER_BYTES = 5


class Records:
    """Counts the TLS records in a stream of bytes: each begins with its length (RFC 8446 §5.1)."""

    def __init__(self) -> None:
        self._to_come = 0
        self._cut = b""
        """The start of an incomplete header."""

    def count(self, data: bytes | memoryview) -> int:
        """The number of records that begin in these next bytes."""
        if self._cut:
            data = self._cut + bytes(data)
        at, end, records = self._to_come, len(data), 0
        if not at and end > _HEADER_BYTES and (data[3] << 8 | data[4]) == end - _HEADER_BYTES:
            self._cut = b""
            return 1  # exactly one record: the common case
        while at + _HEADER_BYTES <= end:
            at += _HEADER_BYTES + (data[at + 3] << 8 | data[at + 4])
            records += 1
        self._cut, self._to_come = bytes(data[at:end]), max(0, at - end)
        return records


class IterationBudgets(NamedTuple):
    """The per-iteration budgets for pieces."""

    handshakes: AcceptBudget
    """For the beginning of each connection."""
    pieces: AcceptBudget
    """For everything else."""


class TlsThrottle(asyncio.BufferedProtocol):
    """Throttles the input to TLS. It replaces the TLS protocol on the socket's transport, and forwards to
    it."""

    def __init__(self, budgets: IterationBudgets) -> None:
        self._budgets = budgets
        self._records = Records()
        self._transport: asyncio.Transport
        self._tls: asyncio.BufferedProtocol | None = None
        self._has_begun = False
        """Whether TLS has been given the transport and accepts input."""
        self._is_through = False
        """Whether the TLS handshake has finished."""
        self._passed = 0
        """The bytes passed to TLS in pieces so far."""
        self._buffer: memoryview = memoryview(b"")
        self._held = bytearray()
        self._waits = False
        """Whether a piece is queued for the budget."""
        self._tls_is_full = False
        """Whether TLS itself has paused the transport."""

    def step_between(self) -> None:
        """Replace the TLS protocol that `start_tls` has just installed, before it receives anything."""
        protocol = self._transport.get_protocol()
        if protocol is not self:
            self._tls = cast(asyncio.BufferedProtocol, protocol)
            self._transport.set_protocol(self)
            asyncio.get_running_loop().call_soon(self._begin)

    def _begin(self) -> None:
        first, self._held, self._has_begun = self._held, bytearray(), True
        self._transport.resume_reading()
        if first:
            self.get_buffer(len(first))[: len(first)] = first
            self.buffer_updated(len(first))

    def through(self) -> None:
        """The handshake has finished."""
        self._is_through = True
        self._schedule_piece()

    # -- from the transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def get_buffer(self, sizehint: int) -> memoryview:
        if self._tls is not None and self._has_begun:
            self._buffer = cast(memoryview, self._tls.get_buffer(sizehint))
        else:
            self._buffer = memoryview(bytearray(FIRST_BYTES))
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        arrived = self._buffer[:nbytes]
        if self._tls is None or not self._has_begun:
            self._held += arrived
            self._transport.pause_reading()
            return
        has_many = self._records.count(arrived) > FEW_RECORDS + nbytes // RECORD_BYTES
        if self._is_through and not self._held and not has_many:
            self._tls.buffer_updated(nbytes)
            return
        self._held += arrived
        self._tls_is_full = False  # otherwise nothing would have been read
        self._transport.pause_reading()
        self._schedule_piece()

    def eof_received(self) -> bool | None:
        return None if self._tls is None else self._tls.eof_received()

    def pause_writing(self) -> None:
        if self._tls is not None:
            self._tls.pause_writing()

    def resume_writing(self) -> None:
        if self._tls is not None:
            self._tls.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self._held.clear()
        if self._tls is not None:
            self._tls.connection_lost(exc)

    # -- pieces

    def _schedule_piece(self) -> None:
        """Schedule the next piece, if there is one."""
        if self._waits or not self._held or not (self._is_through or self._passed < HANDSHAKE_BYTES_MAX):
            return
        self._waits = True
        is_ordinary = not self._is_through and self._passed < ORDINARY_BYTES
        (self._budgets.handshakes if is_ordinary else self._budgets.pieces).call(1, self._pass_on)

    def _pass_on(self) -> None:
        """Pass TLS the next piece, unless its reader is paused. TLS pauses and resumes the transport
        without notice, so this has to poll."""
        if self._tls is None or not self._held:
            return  # the connection is lost
        transport = self._transport
        if self._tls_is_full and not transport.is_reading():
            asyncio.get_running_loop().call_later(LOOK_S, self._pass_on)
            return
        transport.resume_reading()
        piece = self._held[:PIECE_BYTES]
        memoryview(self._tls.get_buffer(len(piece)))[: len(piece)] = piece
        self._tls.buffer_updated(len(piece))
        self._tls_is_full = not transport.is_reading()
        self._passed += len(piece)
        del self._held[:PIECE_BYTES]
        self._waits = False
        if self._held:
            transport.pause_reading()
            self._schedule_piece()


class _BufferingProtocol(asyncio.Protocol):
    """A placeholder protocol that buffers data between the TLS handshake and the creation of the real
    protocol."""

    def __init__(self) -> None:
        self._arrived: list[bytes] = []
        self._own: asyncio.Protocol | None = None
        self._is_lost = False

    def data_received(self, data: bytes) -> None:
        self._arrived.append(data)

    def connection_lost(self, exc: Exception | None) -> None:
        self._is_lost = True
        if self._own is not None:
            self._own.connection_lost(exc)

    def lead(self, transport: asyncio.Transport, make: Callable[[], asyncio.Protocol]) -> None:
        """Create the real protocol, and pass it the buffered data. Raises `ConnectionResetError` if the
        connection is lost."""
        if self._is_lost:
            raise ConnectionResetError("the connection is already closed")
        self._own = make()
        transport.set_protocol(self._own)
        self._own.connection_made(transport)
        for data in self._arrived:
            self._own.data_received(data)


class _Encrypted:
    """Wraps the TLS transport so that its write buffer size includes the socket transport's. TLS does not
    count what it has passed down, and it passes down all of a single write."""

    def __init__(self, encrypted: asyncio.Transport, plain: asyncio.Transport) -> None:
        self._encrypted = encrypted
        self._plain = plain

    def __getattr__(self, name: str) -> Any:
        return getattr(self._encrypted, name)

    def get_write_buffer_size(self) -> int:
        return self._encrypted.get_write_buffer_size() + self._plain.get_write_buffer_size()


async def encrypt(
    accepted: socket.socket,
    make: Callable[[], asyncio.Protocol],
    context: ssl.SSLContext,
    budgets: IterationBudgets,
    timeout_s: float,
) -> None:
    """Start TLS on an accepted connection, with the protocol that `make` creates. Raises `OSError` if the
    handshake fails or exceeds `timeout_s`; the caller must then close the socket."""
    loop, throttle, buffering = asyncio.get_running_loop(), TlsThrottle(budgets), _BufferingProtocol()
    plain, _ = await loop.connect_accepted_socket(lambda: throttle, accepted)
    loop.call_soon(throttle.step_between)  # runs before TLS is given the transport
    transport = await loop.start_tls(
        plain, buffering, context, server_side=True, ssl_handshake_timeout=timeout_s
    )
    if transport is None:
        raise ConnectionResetError("the connection is already closed")
    cast(Any, transport).set_read_buffer_limits(high=FULL_BYTES)  # both loops have this untyped method
    buffering.lead(cast(asyncio.Transport, _Encrypted(transport, plain)), make)
    throttle.through()
