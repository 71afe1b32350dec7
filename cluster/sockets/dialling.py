"""Reaching one address: one attempt at a time, and the next one after a wait.

Who dials is told of each attempt that came to nothing, and says when to dial again after a connection has
ended. How long to wait is decided in `protocol.redial`.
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
    """What is needed of a connection that is being made."""

    def drop(self) -> None:
        """End it at once."""
        ...


ConnectionT = TypeVar("ConnectionT", bound=Dialled)


class DialOptions(NamedTuple):
    """How to dial."""

    jitter: Callable[[], float]
    """Numbers from 0 to 1, which spread the attempts."""
    connect_timeout_s: float
    """For the first answer of each address."""
    tls: Callable[[], ssl.SSLContext] | None = None
    """Asked for each connection; None: nothing is encrypted. If it checks host names, that of the address
    must be in the certificate."""


class Dialling(Generic[ConnectionT]):
    """Attempts to reach one host and port.

    `make` makes the connection when the socket is connected; it has to call `opened` from its
    `connection_made`. `on_failed` is told why an attempt came to nothing, when the next one is on its way.
    """

    def __init__(
        self,
        address: tuple[str, int],
        make: Callable[[], asyncio.BaseProtocol],
        on_failed: Callable[[Exception], None],
        manner: DialOptions,
        *,
        name: str = "",
    ) -> None:
        self.trying: ConnectionT | None = None
        """The connection that was made, until who dials says that it is `over`."""
        self.redial = Redial()
        self.address = address
        """Where the next attempt goes. The caller may change it."""
        self.dialled = address
        """Where the latest attempt went."""
        self._make = make
        self._on_failed = on_failed
        self._manner = manner
        self._name = name or f"dial {address[0]}:{address[1]}"
        self._loop = asyncio.get_running_loop()
        self._found: dict[str, list[str]] = {}
        """By host, the result of its last lookup."""
        self._attempt: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._stopped = False

    @property
    def is_at_work(self) -> bool:
        """Whether an attempt is under way or about to be made."""
        is_dialling = self._attempt is not None and not self._attempt.done()
        return is_dialling or self.trying is not None or self._timer is not None

    def dial(self) -> None:
        """Begin an attempt now."""
        self._timer = None
        self._attempt = self._loop.create_task(self._dial(), name=self._name)

    def retry(self, *, at_once: bool = False) -> None:
        """Dial again when the wait is over. `at_once`: the last attempt has taken its time."""
        if not self._stopped:
            wait_s = self.redial.next_wait_s(self._manner.jitter(), at_once=at_once)
            self._timer = self._loop.call_later(wait_s, self.dial)

    def hurry(self) -> bool:
        """Do not wait for the next attempt: make it now. False if none was being waited for."""
        if self._timer is None:
            return False
        self._timer.cancel()
        self.redial.begin_anew()
        self.dial()
        return True

    def opened(self, connection: ConnectionT) -> None:
        """The socket is connected; the handshake begins."""
        self._abandon()
        self.trying = connection

    def over(self, connection: ConnectionT) -> bool:
        """The connection has ended, or stands and is not dialling's concern any more. False if that was not
        waited for: another one has been made since, or it was let go of."""
        if connection is not self.trying:
            return False
        self.trying = None
        return True

    def failed(self, error: Exception) -> None:
        """The attempt came to nothing."""
        if self._stopped:
            return
        self.redial.failed(error)
        self.retry(at_once=isinstance(error, TimeoutError))
        self._on_failed(error)

    async def stop(self) -> None:
        """Dial no more. What is `trying` is left to the caller."""
        self._stopped = True
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None  # `hurry` must not dial now
        if self._attempt is not None:
            self._attempt.cancel()
            await asyncio.wait([self._attempt])
            if self._attempt.cancelled():
                self._abandon()

    async def _dial(self) -> None:
        address = self.dialled = self.address
        try:
            await connect(self._loop, self._make, await self._resolve(*address), address, self._manner)
        except (OSError, ValueError, ProtocolError) as error:
            # TimeoutError is an OSError; a bad host name is a ValueError
            self._abandon()
            self.failed(error)

    async def _resolve(self, host: str, port: int) -> list[str]:
        """Look the host up. While names cannot be looked up (that may be behind the same cut), go on with
        what was found last, and do not wait long for more."""
        is_known = host in self._found
        try:
            async with asyncio.timeout(self._manner.connect_timeout_s if is_known else RESOLVE_TIMEOUT_S):
                self._found[host] = await resolve(self._loop, host, port)
        except (OSError, ValueError):
            if not is_known:
                raise
        return self._found[host]

    def _abandon(self) -> None:
        """Let go of a connection that was made in the very turn in which its dialling was given up.

        Nothing more is heard of it: uvloop then closes the socket without calling `connection_lost`.
        """
        orphan, self.trying = self.trying, None
        if orphan is not None:
            orphan.drop()


async def resolve(loop: asyncio.AbstractEventLoop, host: str, port: int) -> list[str]:
    """The addresses of a host; of an address, itself."""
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
    manner: DialOptions,
) -> None:
    """Connect to the first of the addresses `found` for this host that answers within its time.

    asyncio would do it too, but hides "connection refused" when a name has two addresses.
    """
    host, port = address
    for one in found:
        try:
            if manner.tls is None:
                async with asyncio.timeout(manner.connect_timeout_s):
                    await loop.create_connection(make, one, port)
            else:
                connected = await _connected(loop, one, port, manner.connect_timeout_s)
                await _encrypt(loop, make, connected, manner.tls(), host)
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
    """Speak TLS on a connected socket from now on; raises `ProtocolError` if the other side is not fit."""
    try:
        await loop.create_connection(
            make,
            sock=connected,
            ssl=context,
            server_hostname=host if context.check_hostname else "",
            ssl_handshake_timeout=TLS_TIMEOUT_S,
        )
    except (ssl.SSLEOFError, ssl.SSLZeroReturnError):
        raise ConnectionResetError("it ended during the TLS handshake") from None
    except ssl.SSLError as error:
        raise ProtocolError("tls", why_no_tls(error)) from error


async def _connected(
    loop: asyncio.AbstractEventLoop, address: str, port: int, timeout_s: float
) -> socket.socket:
    """A socket that is connected to an address, within this time."""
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
