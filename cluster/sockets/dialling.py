"""Connects to one address: one attempt at a time, with a backoff between attempts.

The caller is told of each failed attempt, and asks for a redial after a connection has ended.
`protocol.redial` computes the backoff.
"""

from __future__ import annotations

import asyncio
import ipaddress
import socket
import ssl
from collections.abc import Callable
from typing import Generic, NamedTuple, Protocol, TypeVar

from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.protocol.redial import Redial
from allsource.cluster.sockets.tls import why_no_tls

RESOLVE_TIMEOUT_S = 2.0
TLS_TIMEOUT_S = 2.0
"""For a TLS handshake, once the socket is connected."""


class Dialled(Protocol):
    """What `Dialling` needs from a connection that is being established."""

    def drop(self) -> None:
        """Abort the connection."""
        ...


ConnectionT = TypeVar("ConnectionT", bound=Dialled)


class DialOptions(NamedTuple):
    """How to dial."""

    jitter: Callable[[], float]
    """Returns a random number from 0 to 1, to spread the attempts."""
    connect_timeout_s: float
    """The TCP connect timeout for each address."""
    tls: Callable[[], ssl.SSLContext] | None = None
    """Returns the context for each new connection; None disables TLS. If the context checks host names, the
    dialled host must be in the certificate."""


class Dialling(Generic[ConnectionT]):
    """The attempts to connect to one host and port.

    `make` creates the connection once the socket is connected; the connection must call `opened` from its
    `connection_made`. `on_failed` receives the error of a failed attempt, after the next one has been
    scheduled.
    """

    def __init__(
        self,
        address: tuple[str, int],
        make: Callable[[], asyncio.BaseProtocol],
        on_failed: Callable[[Exception], None],
        options: DialOptions,
        *,
        name: str = "",
    ) -> None:
        self.trying: ConnectionT | None = None
        """The new connection, until the caller reports it `over`."""
        self.redial = Redial()
        self.address = address
        """Where the next attempt goes. The caller may change it."""
        self.dialled = address
        """Where the latest attempt went."""
        self._make = make
        self._on_failed = on_failed
        self._options = options
        self._name = name or f"dial {address[0]}:{address[1]}"
        self._loop = asyncio.get_running_loop()
        self._found: dict[str, list[str]] = {}
        """By host, the result of its last lookup."""
        self._attempt: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._stopped = False

    @property
    def is_at_work(self) -> bool:
        """Whether an attempt is in progress or scheduled."""
        is_dialling = self._attempt is not None and not self._attempt.done()
        return is_dialling or self.trying is not None or self._timer is not None

    def dial(self) -> None:
        """Begin an attempt now."""
        self._timer = None
        self._attempt = self._loop.create_task(self._dial(), name=self._name)

    def retry(self, *, at_once: bool = False) -> None:
        """Dial again after the backoff. `at_once`: the last attempt timed out, which counts as the wait."""
        if not self._stopped:
            wait_s = self.redial.next_wait_s(self._options.jitter(), at_once=at_once)
            self._timer = self._loop.call_later(wait_s, self.dial)

    def dial_now(self) -> bool:
        """Make the scheduled attempt now. False if none was scheduled."""
        if self._timer is None:
            return False
        self._timer.cancel()
        self.redial.reset()
        self.dial()
        return True

    def opened(self, connection: ConnectionT) -> None:
        """The socket is connected; the handshake begins."""
        self._abandon()
        self.trying = connection

    def over(self, connection: ConnectionT) -> bool:
        """Stop tracking a connection that has ended or is established. False if it was already replaced or
        abandoned."""
        if connection is not self.trying:
            return False
        self.trying = None
        return True

    def failed(self, error: Exception) -> None:
        """Record a failed attempt, and schedule the next."""
        if self._stopped:
            return
        self.redial.failed(error)
        self.retry(at_once=isinstance(error, TimeoutError))
        self._on_failed(error)

    async def stop(self) -> None:
        """Stop dialling. The caller must close the connection in `trying`, if there is one."""
        self._stopped = True
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None  # `dial_now` must not dial now
        if self._attempt is not None:
            self._attempt.cancel()
            await asyncio.wait([self._attempt])
            if self._attempt.cancelled():
                self._abandon()

    async def _dial(self) -> None:
        address = self.dialled = self.address
        try:
            await connect(self._loop, self._make, await self._resolve(*address), address, self._options)
        except (OSError, ValueError, ProtocolError) as error:
            # TimeoutError is an OSError; a bad host name is a ValueError
            self._abandon()
            self.failed(error)

    async def _resolve(self, host: str, port: int) -> list[str]:
        """Resolve the host. If DNS fails, perhaps because of the same network partition, use the last
        result. A host with such a result gets a shorter timeout."""
        is_known = host in self._found
        try:
            async with asyncio.timeout(self._options.connect_timeout_s if is_known else RESOLVE_TIMEOUT_S):
                self._found[host] = await resolve(self._loop, host, port)
        except (OSError, ValueError):
            if not is_known:
                raise
        return self._found[host]

    def _abandon(self) -> None:
        """Drop a connection that was created in the same loop iteration in which its attempt was cancelled.

        No callback would follow for it: uvloop then closes the socket without calling `connection_lost`.
        """
        orphan, self.trying = self.trying, None
        if orphan is not None:
            orphan.drop()


async def resolve(loop: asyncio.AbstractEventLoop, host: str, port: int) -> list[str]:
    """The IP addresses of a host. An IP address resolves to itself."""
    try:
        return [str(ipaddress.ip_address(host))]
    except ValueError:
        found = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        return [str(info[4][0]) for info in found]


async def connect(
    loop: asyncio.AbstractEventLoop,
    make: Callable[[], asyncio.BaseProtocol],
    found: list[str],
    address: tuple[str, int],
    options: DialOptions,
) -> None:
    """Connect to the first of the host's addresses (`found`) that responds in time.

    asyncio can do this too, but hides "connection refused" when a name has two addresses.
    """
    host, port = address
    for one in found:
        try:
            if options.tls is None:
                async with asyncio.timeout(options.connect_timeout_s):
                    await loop.create_connection(make, one, port)
            else:
                connected = await _connected(loop, one, port, options.connect_timeout_s)
                await _encrypt(loop, make, connected, options.tls(), host)
        except OSError:
            if one == found[-1]:
                raise
        else:
            return


async def _encrypt(
    loop: asyncio.AbstractEventLoop,
    make: Callable[[], asyncio.BaseProtocol],
    connected: socket.socket,
    context: ssl.SSLContext,
    host: str,
) -> None:
    """Start TLS on a connected socket. Raises `ProtocolError` if the TLS handshake fails."""
    try:
        await loop.create_connection(
            make,
            sock=connected,
            ssl=context,
            server_hostname=host if context.check_hostname else "",
            ssl_handshake_timeout=TLS_TIMEOUT_S,
        )
    except (ssl.SSLEOFError, ssl.SSLZeroReturnError):
        raise ConnectionResetError("the connection was closed during the TLS handshake") from None
    except ssl.SSLError as error:
        raise ProtocolError("tls", why_no_tls(error)) from error


async def _connected(
    loop: asyncio.AbstractEventLoop, address: str, port: int, timeout_s: float
) -> socket.socket:
    """Open a TCP connection to an address within the timeout."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    connecting = socket.socket(family, socket.SOCK_STREAM)
    try:
        connecting.setblocking(False)
        async with asyncio.timeout(timeout_s):
            await loop.sock_connect(connecting, (address, port))
    except BaseException:
        connecting.close()
        raise
    return connecting
