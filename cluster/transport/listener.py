"""A listening socket that accepts a connection only when there is a slot for it.

asyncio's servers accept all pending connections at once, until the process runs out of file descriptors,
which also breaks any other code that needs one. This listener accepts a few per loop iteration, and leaves
the rest in the kernel's backlog.

A TLS handshake costs half a millisecond before the client has authenticated. A new TLS connection is
therefore first a `PendingHandshake`, which can be evicted like any unauthenticated connection. Its
handshake starts when its first bytes arrive, and only a few start per loop iteration. A client that does
not use TLS gets an error in its own plaintext protocol.

While a cluster moves to TLS, a listener may accept plaintext too. The first byte decides, and until it
arrives and has its turn, both kinds of connection are a `PendingHandshake` under the same limits.
"""

import asyncio
import contextlib
import errno
import ipaddress
import os
import socket
import ssl
from collections.abc import Callable
from typing import NamedTuple, Protocol

from allsource.cluster.sockets.resolver import Resolver
from allsource.cluster.sockets.tls import why_no_tls
from allsource.cluster.transport.accept_budget import AcceptBudget
from allsource.cluster.transport.tls_throttle import PIECES_PER_ITERATION, IterationBudgets, encrypt
from allsource.config.addresses import is_ip_address

ACCEPTS_PER_ITERATION = 8
HANDSHAKES_PER_ITERATION = 4
"""TLS handshakes started per loop iteration, at about 0.5 ms each."""
HANDSHAKE_TIMEOUT_S = 5.0
"""For the first byte of a TLS handshake, and again for the rest of it."""
PAUSE_S = 0.1
"""How long to stop accepting after `accept` failed, or while all slots are held by requests in flight."""

_NOT_HERE = (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
"""`localhost` resolves to an IPv6 address even on a machine without IPv6."""

_TLS_HANDSHAKE = b"\x16"
"""The first byte of every TLS connection (RFC 8446 §5.1), and of no HTTP request or native HELLO."""


class PendingHandshake:
    """An accepted connection whose TLS handshake has not finished."""

    def __init__(self, accepted: socket.socket) -> None:
        self.peername: object = None
        """The remote address, in the format of a transport's `peername`."""
        self.turn: asyncio.Future[None] | None = None
        """Completes when the handshake may start; None until it is queued."""
        self.is_out = False
        """Whether it was evicted."""
        self._socket = accepted
        with contextlib.suppress(OSError):  # already disconnected
            self.peername = accepted.getpeername()

    def check_timeout(self, now: float) -> None:
        """Do nothing: the listener enforces this connection's timeout."""

    def drop(self, why: object = None) -> None:
        """Abort the connection. Its handshake fails or, if it has just finished, the connection ends."""
        self.is_out = True
        if self.turn is not None and not self.turn.done():
            self.turn.set_exception(ConnectionResetError("the connection was evicted"))
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)


class Acceptor(Protocol):
    """The policy that decides which connections a listener accepts."""

    on_slot: Callable[[], None]
    """Called when a slot may have become free."""

    @property
    def is_full(self) -> bool:
        """Whether all slots are taken."""
        ...

    def take_slot(self) -> bool:
        """Take a slot for a connection that is about to be accepted. False if none is free."""
        ...

    def release_slot(self) -> None:
        """Release the slot of a connection that was never established."""
        ...

    def tls_started(self, pending: PendingHandshake) -> None:
        """A TLS handshake begins."""
        ...

    def tls_ended(self, pending: PendingHandshake, refusal: str) -> None:
        """The TLS handshake has ended. `refusal` is the reason for a failure worth reporting, or empty."""
        ...

    def cannot_accept(self, error: OSError) -> None:
        """The system's `accept` call failed."""
        ...


class Encryption(NamedTuple):
    """The TLS settings of a listener."""

    context: Callable[[], ssl.SSLContext]
    """Returns the context for each new connection."""
    plain_answer: bytes
    """The response to a client that does not use TLS."""
    is_optional: bool = False
    """Whether such a client is served instead."""


class Listener:
    """Listens on all addresses of one host."""

    def __init__(
        self,
        acceptor: Acceptor,
        make: Callable[[], asyncio.Protocol],
        *,
        backlog: int,
        encryption: Encryption | None = None,
    ) -> None:
        """`make` creates the protocol of a connection. `backlog` is the number of connections that the
        kernel completes before they are accepted."""
        self._acceptor = acceptor
        self._make = make
        self._backlog = backlog
        self._encryption = encryption
        self._loop = asyncio.get_running_loop()
        self._handshakes = AcceptBudget(HANDSHAKES_PER_ITERATION, self._loop)
        self._budgets = IterationBudgets(self._handshakes, AcceptBudget(PIECES_PER_ITERATION, self._loop))
        self._sockets: list[socket.socket] = []
        self._pending: set[PendingHandshake] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self._pause: asyncio.TimerHandle | None = None
        acceptor.on_slot = self._resume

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
        """Listen; raises `OSError`. `::` is every IPv6 and IPv4 address, or every IPv4 address on a machine
        without IPv6."""
        # Two sockets instead of one dual-stack socket, which would report IPv4 clients as `::ffff:a.b.c.d`.
        is_dual_stack = is_ip_address(host) and ipaddress.ip_address(host) == ipaddress.IPv6Address("::")
        addresses = [
            info
            for ip in (["0.0.0.0", "::"] if is_dual_stack else await Resolver().resolve(host))
            for info in socket.getaddrinfo(ip, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
        ]
        refusal = OSError(errno.EADDRNOTAVAIL, os.strerror(errno.EADDRNOTAVAIL))
        for family, kind, protocol, _, address in dict.fromkeys(addresses):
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
        """Stop listening, and abort pending TLS handshakes. Established connections stay open."""
        if self._pause is not None:
            self._pause.cancel()
        for listening in self._sockets:
            self._loop.remove_reader(listening)
            listening.close()
        self._sockets = []
        for pending in self._pending:
            pending.drop()

    async def wait_closed(self) -> None:
        """Wait until no accepted connection is still being set up."""
        if self._tasks:
            await asyncio.wait(self._tasks)

    def _accept(self, listening: socket.socket) -> None:
        for nth in range(ACCEPTS_PER_ITERATION):
            if nth and self._acceptor.is_full:
                return  # if another connection is pending, the loop calls again
            if not self._acceptor.take_slot():
                self._hold_off()
                return
            try:
                accepted, _ = listening.accept()
            except OSError as error:
                self._acceptor.release_slot()
                if not isinstance(error, BlockingIOError | ConnectionAbortedError | InterruptedError):
                    self._acceptor.cannot_accept(error)
                    self._hold_off()
                return
            accepted.setblocking(False)
            connecting = (
                self._connect(accepted, self._make)
                if self._encryption is None
                else self._run_handshake(accepted)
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
                await encrypt(accepted, make, context, self._budgets, HANDSHAKE_TIMEOUT_S)
        except OSError:  # already disconnected, or its handshake failed
            accepted.close()
            self._acceptor.release_slot()
            if context is not None:
                raise

    async def _run_handshake(self, accepted: socket.socket) -> None:
        """Run the TLS handshake of an accepted connection, and report its outcome to the acceptor."""
        pending = PendingHandshake(accepted)
        self._pending.add(pending)
        self._acceptor.tls_started(pending)

        def make() -> asyncio.Protocol:
            self._acceptor.tls_ended(pending, "")  # first: the acceptor counts the connection as a new one
            return self._make()

        try:
            await self._start_tls(pending, accepted, make)
        except OSError as error:
            refusal = "" if isinstance(error, ConnectionResetError) else why_no_tls(error)
            self._acceptor.tls_ended(pending, refusal)
        self._pending.discard(pending)

    async def _start_tls(
        self, pending: PendingHandshake, accepted: socket.socket, make: Callable[[], asyncio.Protocol]
    ) -> None:
        assert self._encryption is not None
        try:
            async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
                await _readable(self._loop, accepted)
            first = accepted.recv(1, socket.MSG_PEEK)
            if not first or pending.is_out:
                raise ConnectionResetError("the connection ended before it sent any data")
            if first != _TLS_HANDSHAKE and not self._encryption.is_optional:
                _send_final(accepted, self._encryption.plain_answer)
                raise ConnectionAbortedError("it does not speak TLS")
            pending.turn = self._handshakes.turn(1)
            await pending.turn
        except OSError:  # includes TimeoutError
            accepted.close()
            self._acceptor.release_slot()
            raise
        if first == _TLS_HANDSHAKE:
            await self._connect(accepted, make, self._encryption.context())
        else:
            self._acceptor.tls_ended(pending, "")
            await self._connect(accepted, self._make)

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
    """Wait until a socket has data or EOF to read."""
    arrived: asyncio.Future[None] = loop.create_future()
    loop.add_reader(connection, lambda: None if arrived.done() else arrived.set_result(None))
    try:
        await arrived
    finally:
        loop.remove_reader(connection)


def _send_final(connection: socket.socket, words: bytes) -> None:
    """Send a last message without blocking, and drain the socket: closing with unread data sends a TCP
    reset, which may overtake the message."""
    with contextlib.suppress(OSError):
        connection.send(words)
        connection.shutdown(socket.SHUT_WR)
        connection.recv(1 << 16)
