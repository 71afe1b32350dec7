"""A listening socket that accepts as many connections as there are places, and no more.

asyncio's own servers accept whatever arrives, in one go, and learn from the system when there are no
descriptors left, as does whoever else needs one in that moment. Here a connection is accepted when it has a
place, a few in each turn; the others wait in the kernel's queue.

**With TLS** a newcomer costs half a millisecond before it has shown anything. So it is a `PendingHandshake` first,
whom the door can put out like any other stranger. Its handshake begins when its first bytes are there, and
few are begun in one turn of the loop. Who does not speak TLS is told so in its own language.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import socket
import ssl
from collections.abc import Callable
from typing import NamedTuple, Protocol

from allsource.cluster.sockets.tls import why_no_tls
from allsource.cluster.transport.accept_budget import AcceptBudget
from allsource.cluster.transport.tls_throttle import PIECES_PER_TURN, Turns, encrypt

ACCEPTS_PER_TURN = 8
HANDSHAKES_PER_TURN = 4
"""TLS handshakes that are begun in one turn of the loop, at some 0.5 ms each."""
HANDSHAKE_TIMEOUT_S = 5.0
"""For the first byte of a TLS handshake, and again for the rest of it."""
PAUSE_S = 0.1
"""How long nothing is accepted after the system refused, or while all places are taken by requests
under way."""

_NOT_HERE = (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
"""`localhost` has an IPv6 address also where the machine has none."""

_TLS_HANDSHAKE = b"\x16"
"""How every TLS connection begins (RFC 8446 §5.1)."""


class PendingHandshake:
    """A connection whose TLS handshake is not over."""

    def __init__(self, accepted: socket.socket) -> None:
        self.peername: object = None
        """Where it comes from, as a transport tells it."""
        self.turn: asyncio.Future[None] | None = None
        """To begin its handshake, when it has asked for that."""
        self.is_out = False
        """It was put out."""
        self._socket = accepted
        with contextlib.suppress(OSError):  # it has gone already
            self.peername = accepted.getpeername()

    def look(self, now: float) -> None:
        """Its time is kept here."""

    def drop(self, why: object = None) -> None:
        """End it. Its handshake fails by that, or its connection ends if it has just been made."""
        self.is_out = True
        if self.turn is not None and not self.turn.done():
            self.turn.set_exception(ConnectionResetError("it was put out"))
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)


class Acceptor(Protocol):
    """Who may come in."""

    on_place: Callable[[], None]
    """Called when there may be a place again."""

    @property
    def is_full(self) -> bool:
        """Whether all places are taken."""
        ...

    def take_place(self) -> bool:
        """Take a place for a connection that is about to be accepted; False if there is none."""
        ...

    def give_place(self) -> None:
        """The connection was never made."""
        ...

    def greet(self, guest: PendingHandshake) -> None:
        """A TLS handshake begins."""
        ...

    def greeted(self, guest: PendingHandshake, refusal: str) -> None:
        """It is over. `refusal`: what was wrong with the newcomer, if that is why."""
        ...

    def cannot_accept(self, error: OSError) -> None:
        """The system refused to accept a connection."""
        ...


class Encryption(NamedTuple):
    """How to speak TLS at a door."""

    context: Callable[[], ssl.SSLContext]
    """Asked for each connection."""
    plain_answer: bytes
    """What is said to somebody who does not speak TLS."""


class Listener:
    """Listens on all addresses of one host."""

    def __init__(
        self,
        door: Acceptor,
        make: Callable[[], asyncio.Protocol],
        *,
        backlog: int,
        encryption: Encryption | None = None,
    ) -> None:
        """`make` makes the protocol of a connection. `backlog`: connections that the kernel completes
        before they are accepted."""
        self._door = door
        self._make = make
        self._backlog = backlog
        self._encryption = encryption
        self._loop = asyncio.get_running_loop()
        self._handshakes = AcceptBudget(HANDSHAKES_PER_TURN, self._loop)
        self._turns = Turns(self._handshakes, AcceptBudget(PIECES_PER_TURN, self._loop))
        self._sockets: list[socket.socket] = []
        self._guests: set[PendingHandshake] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self._pause: asyncio.TimerHandle | None = None
        door.on_place = self._resume

    @property
    def port(self) -> int:
        """The port that is listened on."""
        port: int = self._sockets[0].getsockname()[1]
        return port

    @property
    def is_open(self) -> bool:
        """Whether it listens."""
        return bool(self._sockets)

    async def start(self, host: str, port: int) -> None:
        """Listen; raises `OSError`."""
        found = await self._loop.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        refusal = OSError(errno.EADDRNOTAVAIL, os.strerror(errno.EADDRNOTAVAIL))
        for family, kind, protocol, _, address in dict.fromkeys(found):
            try:
                self._sockets.append(_bound(family, kind, protocol, address, self._backlog))
            except OSError as error:
                refusal = error
                if error.errno not in _NOT_HERE:
                    self.close()
                    raise
        if not self._sockets:
            raise refusal
        for listening in self._sockets:
            self._loop.add_reader(listening, self._accept, listening)

    def close(self) -> None:
        """Stop listening. Connections that were accepted stay, but for those still in their handshakes."""
        if self._pause is not None:
            self._pause.cancel()
        for listening in self._sockets:
            self._loop.remove_reader(listening)
            listening.close()
        self._sockets = []
        for guest in self._guests:
            guest.drop()

    async def wait_closed(self) -> None:
        """Return when nobody is on the way in any more."""
        if self._tasks:
            await asyncio.wait(self._tasks)

    def _accept(self, listening: socket.socket) -> None:
        for nth in range(ACCEPTS_PER_TURN):
            if nth and self._door.is_full:
                return  # whether another newcomer waits is not known; if one does, the loop calls again
            if not self._door.take_place():
                self._hold_off()
                return
            try:
                accepted, _ = listening.accept()
            except OSError as error:
                self._door.give_place()
                if not isinstance(error, BlockingIOError | ConnectionAbortedError | InterruptedError):
                    self._door.cannot_accept(error)
                    self._hold_off()
                return
            accepted.setblocking(False)
            connecting = (
                self._connect(accepted, self._make) if self._encryption is None else self._greet(accepted)
            )
            task = self._loop.create_task(connecting)
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _connect(
        self,
        accepted: socket.socket,
        make: Callable[[], asyncio.Protocol],
        context: ssl.SSLContext | None = None,
    ) -> None:
        try:
            if context is None:
                await self._loop.connect_accepted_socket(make, accepted)
            else:
                await encrypt(accepted, make, context, self._turns, HANDSHAKE_TIMEOUT_S)
        except OSError:  # it has gone already, or its handshake failed
            accepted.close()
            self._door.give_place()
            if context is not None:
                raise

    async def _greet(self, accepted: socket.socket) -> None:
        """Make an encrypted connection of it, if it wants one."""
        guest = PendingHandshake(accepted)
        self._guests.add(guest)
        self._door.greet(guest)

        def make() -> asyncio.Protocol:
            self._door.greeted(guest, "")  # first: to the door its connection is another newcomer
            return self._make()

        try:
            await self._shake_hands(guest, accepted, make)
        except OSError as error:
            refusal = "" if isinstance(error, ConnectionResetError) else why_no_tls(error)
            self._door.greeted(guest, refusal)
        self._guests.discard(guest)

    async def _shake_hands(
        self, guest: PendingHandshake, accepted: socket.socket, make: Callable[[], asyncio.Protocol]
    ) -> None:
        assert self._encryption is not None
        try:
            async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
                await _readable(self._loop, accepted)
            first = accepted.recv(1, socket.MSG_PEEK)
            if not first or guest.is_out:
                raise ConnectionResetError("a probe, perhaps: it said nothing")
            if first != _TLS_HANDSHAKE:
                _say_goodbye(accepted, self._encryption.plain_answer)
                raise ConnectionAbortedError("it does not speak TLS")
            guest.turn = self._handshakes.turn(1)
            await guest.turn
        except OSError:  # TimeoutError is one
            accepted.close()
            self._door.give_place()
            raise
        await self._connect(accepted, make, self._encryption.context())

    def _hold_off(self) -> None:
        if self._pause is None:
            for listening in self._sockets:
                self._loop.remove_reader(listening)
            self._pause = self._loop.call_later(PAUSE_S, self._resume)

    def _resume(self) -> None:
        if self._pause is not None:
            self._pause.cancel()
            self._pause = None
            for listening in self._sockets:
                self._loop.add_reader(listening, self._accept, listening)


def _bound(family: int, kind: int, protocol: int, address: object, backlog: int) -> socket.socket:
    listening = socket.socket(family, kind, protocol)
    try:
        listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            listening.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        listening.bind(address)  # type: ignore[arg-type]  # of the family's own form
        listening.listen(backlog)
        listening.setblocking(False)
    except OSError:
        listening.close()
        raise
    return listening


async def _readable(loop: asyncio.AbstractEventLoop, connection: socket.socket) -> None:
    """Return when a socket has something to read, or its end."""
    arrived: asyncio.Future[None] = loop.create_future()
    loop.add_reader(connection, lambda: None if arrived.done() else arrived.set_result(None))
    try:
        await arrived
    finally:
        loop.remove_reader(connection)


def _say_goodbye(connection: socket.socket, words: bytes) -> None:
    """Say it if it goes into the socket's buffer at once, and take what has arrived: closing with something
    unread sends a reset, which may overtake the words."""
    with contextlib.suppress(OSError):
        connection.send(words)
        connection.shutdown(socket.SHUT_WR)
        connection.recv(1 << 16)
