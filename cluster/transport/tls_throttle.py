"""TLS for an accepted connection, in pieces that hold nobody up.

OpenSSL deals with everything that has arrived before it returns. A record may do no more than ask for a new
key (KeyUpdate, RFC 8446 §4.6.3): 27 bytes to send, and some 30 us of work. So a stranger could hold up the
loop for a second with a megabyte, and with it the heartbeats; that was an election.

And a certificate may come with a hundred others, which take a tenth of a second to look at.

So a `TlsThrottle` lies between the socket and TLS. A handshake, and what has many records for its size, goes on
in pieces that take turns; everything else passes at once. A handshake has so many bytes and no more.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Callable
from typing import Any, NamedTuple, cast

from allsource.cluster.transport.accept_budget import AcceptBudget

PIECE_BYTES = 2 << 10
"""Some 75 KeyUpdates: two or three milliseconds."""
PIECES_PER_TURN = 1
"""Of all connections of a listener together; those of ordinary handshakes have turns of their own."""
ORDINARY_BYTES = 4 << 10
"""Most handshakes have less, with a client's certificate."""
HANDSHAKE_BYTES_MAX = 16 << 10
"""Three certificates with keys of 4096 bits need half of it. What could be in it besides takes 15 ms."""
RECORD_BYTES = 1 << 10
FEW_RECORDS = 8
"""So many records pass at once, and one more for each RECORD_BYTES: most have 16 KiB, or are alone."""
FULL_BYTES = 4 << 10
"""What TLS may keep for a reader who rests. It deals with all of that when the reader goes on."""
LOOK_S = 0.01
"""How often it is looked whether a reader goes on for whom pieces wait."""
FIRST_BYTES = 16 << 10
"""What may arrive before TLS is there to take it."""

_HEADER_BYTES = 5


class Records:
    """Counts the TLS records in a stream of bytes: each begins with its length (RFC 8446 §5.1)."""

    def __init__(self) -> None:
        self._to_come = 0
        self._cut = b""
        """A header that has begun."""

    def count(self, data: bytes | memoryview) -> int:
        """How many begin in the next bytes."""
        if self._cut:
            data = self._cut + bytes(data)
        at, end, found = self._to_come, len(data), 0
        if not at and end > _HEADER_BYTES and (data[3] << 8 | data[4]) == end - _HEADER_BYTES:
            self._cut = b""
            return 1  # one whole record, as nearly always
        while at + _HEADER_BYTES <= end:
            at += _HEADER_BYTES + (data[at + 3] << 8 | data[at + 4])
            found += 1
        self._cut, self._to_come = bytes(data[at:end]), max(0, at - end)
        return found


class Turns(NamedTuple):
    """The turns of the loop that pieces take."""

    handshakes: AcceptBudget
    """For the beginning of each connection."""
    pieces: AcceptBudget
    """For everything else."""


class TlsThrottle(asyncio.BufferedProtocol):
    """See the module's page. It takes the place of the TLS protocol at the socket's transport."""

    def __init__(self, turns: Turns) -> None:
        self._turns = turns
        self._records = Records()
        self._transport: asyncio.Transport
        self._tls: asyncio.BufferedProtocol | None = None
        self._has_begun = False
        """Whether TLS has been told of the transport, and takes what arrives."""
        self._is_through = False
        """Whether its handshake is over."""
        self._passed = 0
        """Bytes that it was given for that."""
        self._room: memoryview = memoryview(b"")
        self._held = bytearray()
        self._waits = False
        """Whether a piece waits for its turn."""
        self._tls_is_full = False
        """Whether TLS itself has paused the transport."""

    def step_between(self) -> None:
        """TLS has been put at the transport, and nothing has happened yet: take its place."""
        found = self._transport.get_protocol()
        if found is not self:
            self._tls = cast(asyncio.BufferedProtocol, found)
            self._transport.set_protocol(self)
            asyncio.get_running_loop().call_soon(self._begin)

    def _begin(self) -> None:
        first, self._held, self._has_begun = self._held, bytearray(), True
        self._transport.resume_reading()
        if first:
            self.get_buffer(len(first))[: len(first)] = first
            self.buffer_updated(len(first))

    def through(self) -> None:
        """The handshake is over."""
        self._is_through = True
        self._ask_turn()

    # -- from the transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def get_buffer(self, sizehint: int) -> memoryview:
        if self._tls is not None and self._has_begun:
            self._room = cast(memoryview, self._tls.get_buffer(sizehint))
        else:
            self._room = memoryview(bytearray(FIRST_BYTES))
        return self._room

    def buffer_updated(self, nbytes: int) -> None:
        arrived = self._room[:nbytes]
        if self._tls is None or not self._has_begun:
            self._held += arrived
            self._transport.pause_reading()
            return
        has_many = self._records.count(arrived) > FEW_RECORDS + nbytes // RECORD_BYTES
        if self._is_through and not self._held and not has_many:
            self._tls.buffer_updated(nbytes)
            return
        self._held += arrived
        self._tls_is_full = False  # or nothing would have been read
        self._transport.pause_reading()
        self._ask_turn()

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

    def _ask_turn(self) -> None:
        """Have the next piece passed on when it is its turn, if there is one."""
        if self._waits or not self._held or not (self._is_through or self._passed < HANDSHAKE_BYTES_MAX):
            return
        self._waits = True
        is_ordinary = not self._is_through and self._passed < ORDINARY_BYTES
        (self._turns.handshakes if is_ordinary else self._turns.pieces).call(1, self._pass_on)

    def _pass_on(self) -> None:
        """Give TLS the next piece, unless its own reader rests: it may pause the transport at any time, and
        let it go on, but tells nobody."""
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
            self._ask_turn()


class _Lobby(asyncio.Protocol):
    """Where a connection is between its TLS handshake and its own protocol."""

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
        """Make the connection's own protocol, and give it what has arrived. Raises
        `ConnectionResetError` if the connection is lost."""
        if self._is_lost:
            raise ConnectionResetError("it has gone already")
        self._own = make()
        transport.set_protocol(self._own)
        self._own.connection_made(transport)
        for data in self._arrived:
            self._own.data_received(data)


class _Encrypted:
    """TLS's transport, but for one thing: it knows how much of what was written has not left. TLS itself
    forgets what it has handed on to the socket's transport, which is all that is written at once."""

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
    turns: Turns,
    timeout_s: float,
) -> None:
    """Have an accepted connection speak TLS, with the protocol that `make` makes. Raises `OSError` if that
    comes to nothing, within `timeout_s`; the socket is the caller's to close then."""
    loop, throttle, lobby = asyncio.get_running_loop(), TlsThrottle(turns), _Lobby()
    plain, _ = await loop.connect_accepted_socket(lambda: throttle, accepted)
    loop.call_soon(throttle.step_between)  # before TLS is told of the transport
    transport = await loop.start_tls(
        plain, lobby, context, server_side=True, ssl_handshake_timeout=timeout_s
    )
    if transport is None:
        raise ConnectionResetError("it has gone already")
    cast(Any, transport).set_read_buffer_limits(high=FULL_BYTES)  # both loops have it, and no type says so
    lobby.lead(cast(asyncio.Transport, _Encrypted(transport, plain)), make)
    throttle.through()
