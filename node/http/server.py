"""The server that runs the HTTP application on one address until it is stopped."""

import asyncio
import errno
import socket
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

from aiohttp import web

from allsource.cluster.transport.certificates import NodeCertificates
from allsource.cluster.transport.listener import Encryption, Listener
from allsource.cluster.transport.server import OnLimit
from allsource.node.http.connection import HttpConnection
from allsource.node.http.error_log import ClientErrorLog, default_error_log
from allsource.node.http.listener import HttpListener, ListenerLimits
from allsource.storage.model.errors import AllsourceError

BACKLOG = 256
SHUTDOWN_TIMEOUT_S = 2.0
"""How long `HttpServer.stop` waits for responses in flight."""

DRAIN: web.AppKey[Callable[[], Awaitable[None]]] = web.AppKey("drain")
"""Ends the application's work that outlives requests."""

_PLAIN_BODY = (
    b'{"error":"tls_needed","message":"this port requires TLS: connect with https://","definite":true}\n'
)
_PLAIN_ANSWER = (
    b"HTTP/1.1 400 Bad Request\r\nContent-Type: application/json\r\nConnection: close\r\n"
    b"Content-Length: %d\r\n\r\n%b" % (len(_PLAIN_BODY), _PLAIN_BODY)
)


class HttpServer:
    """Serves an application on one address. `port` is valid after `start`."""

    def __init__(
        self,
        app: web.Application,
        host: str,
        port: int,
        *,
        limits: ListenerLimits | None = None,
        error_log: ClientErrorLog | None = None,
        certificates: NodeCertificates | None = None,
        accepts_plain: bool = False,
        on_limit: OnLimit = lambda *_: None,
    ) -> None:
        """`port` 0 lets the system choose. Without `certificates` nothing is encrypted. With them,
        `accepts_plain` makes TLS optional."""
        self._runner = web.AppRunner(app, access_log=None, shutdown_timeout=SHUTDOWN_TIMEOUT_S)
        self._host = host
        self._port = port
        self._limits = limits or ListenerLimits()
        self._error_log = error_log or default_error_log()
        self._certificates = certificates
        self._accepts_plain = accepts_plain
        self._on_limit = on_limit
        self._http_listener: HttpListener | None = None
        self._listener: Listener | None = None

    @property
    def port(self) -> int:
        """The port that is listened on (of interest when 0 was asked for)."""
        assert self._listener is not None
        return self._listener.port

    @property
    def connections(self) -> Sequence[HttpConnection]:
        """The open connections."""
        open_ones = self._http_listener.connections if self._http_listener is not None else ()
        return tuple(connection for connection in open_ones if isinstance(connection, HttpConnection))

    @property
    def held_bytes(self) -> int:
        """Bytes held for pending requests and unread responses."""
        return self._http_listener.budget.total if self._http_listener is not None else 0

    async def start(self, advice: str = "") -> None:
        """Start listening. Raises `AllsourceError` if the address cannot be bound, with this `advice` or
        with that for a node."""
        await self._runner.setup()
        loop, server = asyncio.get_running_loop(), self._runner.server
        assert server is not None
        http_listener = self._http_listener = HttpListener(
            self._limits, self._error_log, loop, self._on_limit
        )
        certificates, encryption = self._certificates, None
        if certificates is not None:
            encryption = Encryption(lambda: certificates.now.http, _PLAIN_ANSWER, self._accepts_plain)
        self._listener = Listener(
            http_listener,
            lambda: HttpConnection(server, http_listener, loop, certificates),
            backlog=BACKLOG,
            encryption=encryption,
        )
        try:
            await self._listener.start(self._host, self._port)
        except OSError as error:
            await self.stop()
            advice = advice or (
                "check `http_listen` of the node"
                if isinstance(error, socket.gaierror) or error.errno == errno.EADDRNOTAVAIL
                else "stop what uses the port, or give the node another http_port"
            )
            raise AllsourceError(
                f"cannot listen for HTTP on {self._host}:{self._port}: {error.strerror or error}; {advice}"
            ) from error

    async def drain(self, timeout_s: float) -> None:
        """Begin a graceful stop, while the node still serves requests."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._runner.app[DRAIN]()

    async def stop(self) -> None:
        """Stop listening, let the responses in flight finish, and close the connections."""
        if self._listener is not None:
            self._listener.close()
            await self._listener.wait_closed()
        await self._runner.cleanup()
        if self._http_listener is not None:
            self._http_listener.close()
