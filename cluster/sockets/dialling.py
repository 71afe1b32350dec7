"""Connects to one host and port, in rounds with a backoff between them.

A *round* resolves the name and makes one *attempt* at each of its IP addresses. The next attempt starts
when the previous one fails, or after `STAGGER_S`, and the first to complete the protocol handshake wins.

A slow address cannot be told from a dead one. A short timeout would never connect to the first, and a long
one would delay recovery from the second. So an attempt that exceeds a short timeout is only *overdue*: its
round counts it as failed and the next round starts, but the oldest overdue attempt at each address
continues until `DialOptions.limit_s`, and can still win.

An attempt whose handshake advances ends all others. A node keeps only the newest connection of a peer, so
two handshakes that finish together could each close the other.

The caller is told of each failed round, and asks for a redial after a connection has ended.
`protocol.redial` computes the backoff, and the error of a round.
"""

import asyncio
import os
import socket
import ssl
from collections.abc import Callable, Mapping
from typing import NamedTuple, Protocol, cast

from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.protocol.redial import Redial, error_of_round, is_refusal
from allsource.cluster.sockets.resolver import Resolver
from allsource.cluster.sockets.tls import why_no_tls

STAGGER_S = 0.25
"""The delay between the attempts at two addresses of a name, as in RFC 8305."""
LOOKUP_OVERDUE_S = 2.0
HANDSHAKE_OVERDUE_S = 2.0
"""For each response in the handshake. The first also includes the TLS handshake."""
LIMIT_S = 30.0

LOOKUP_PENDING = "the name lookup has not finished"
_CONNECT_PENDING = "no response to the TCP connection request"
_HANDSHAKE_PENDING = "connected, but no response to the handshake"

Address = tuple[str, int]


class Dialled(Protocol):
    """What `Dialling` needs from a connection that is being established."""

    def drop(self) -> None:
        """Abort the connection."""
        ...


class DialOptions(NamedTuple):
    """How to dial."""

    jitter: Callable[[], float]
    """Returns a random number from 0 to 1, to spread the attempts."""
    connect_timeout_s: float
    """An attempt without a TCP connection is overdue after this long."""
    tls: Callable[[], ssl.SSLContext] | None = None
    """Returns the context for each new connection; None disables TLS. If the context checks host names, the
    dialled host must be in the certificate."""
    limit_s: float = LIMIT_S
    """An attempt is aborted after this long."""


class _Attempt:
    """The attempt at one IP address."""

    def __init__(self, address: Address, ip: str) -> None:
        self.address = address
        self.ip = ip
        self.connection: Dialled | None = None
        """None until the socket is connected."""
        self.is_overdue = False
        self.task: asyncio.Task[None] | None = None
        self.overdue_timer: asyncio.TimerHandle | None = None
        self.limit_timer: asyncio.TimerHandle | None = None

    def timeout(self) -> TimeoutError:
        """The error that says what the attempt waits for."""
        return TimeoutError(_CONNECT_PENDING if self.connection is None else _HANDSHAKE_PENDING)


class Dialling:
    """The attempts to connect to one host and port.

    `make` creates the connection, an asyncio protocol, once the socket is connected. Its owner must report
    its handshake through `advanced`, `established` and `ended`. `on_failed` receives the error of a failed
    round, after the next one has been scheduled.
    """

    def __init__(
        self,
        address: Address,
        make: Callable[[], Dialled],
        on_failed: Callable[[Exception], None],
        options: DialOptions,
        *,
        name: str = "",
    ) -> None:
        self.redial = Redial()
        self.address = address
        """Where the next round goes. The caller may change it."""
        self.dialled = address
        """Where the latest round went."""
        self._make = make
        self._on_failed = on_failed
        self._options = options
        self._name = name or f"dial {address[0]}:{address[1]}"
        self._loop = asyncio.get_running_loop()
        self._resolver = Resolver()
        self._found: dict[str, list[str]] = {}
        """By host, the IP addresses of its latest round. The one that worked last is first."""
        self._working_ip = ""
        self._resolving: asyncio.Task[None] | None = None
        self._untried: list[str] = []
        self._attempts: list[_Attempt] = []
        self._errors: dict[str, Exception] = {}
        """By IP address, the failures of this round."""
        self._last_reasons = ""
        self._tasks: set[asyncio.Task[None]] = set()
        self._stagger: asyncio.TimerHandle | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._in_round = False
        self._stopped = False

    @property
    def is_at_work(self) -> bool:
        """Whether a round is in progress or scheduled."""
        return self._in_round or self._timer is not None

    def reasons(self) -> str:
        """Why there is no connection, for each IP address: in the last failed round, or else so far."""
        waiting = {attempt.ip: attempt.timeout() for attempt in self._attempts}
        so_far = explain(self.dialled[0], {**waiting, **self._errors})
        return self._last_reasons or so_far or (LOOKUP_PENDING if self._resolving else "")

    def dial(self) -> None:
        """Begin a round now."""
        self._timer = None
        self._in_round = True
        self._errors = {}
        self.dialled = self.address
        self._resolving = self._track(self._loop.create_task(self._resolve(), name=self._name))

    def retry(self, *, at_once: bool = False) -> None:
        """Dial again after the backoff. `at_once`: the last round timed out, which counts as the wait."""
        if not self._stopped:
            wait_s = self.redial.next_wait_s(self._options.jitter(), at_once=at_once)
            self._timer = self._loop.call_later(wait_s, self.dial)

    def dial_now(self) -> bool:
        """Begin the scheduled round now. False if none was scheduled."""
        if self._timer is None:
            return False
        self._timer.cancel()
        self.redial.reset()
        self.dial()
        return True

    async def stop(self) -> None:
        """Stop dialling, and abort the connections that are not established."""
        self._stopped = True
        self._end_all_but(None)
        if self._tasks:
            await asyncio.wait(self._tasks)
        await asyncio.sleep(0)  # an aborted transport closes its socket in the next loop iteration

    # -- reports about the handshake

    def advanced(self, connection: Dialled) -> None:
        """The other side has sent a valid part of the handshake, and more must follow."""
        attempt = self._attempt_of(connection)
        if attempt is None:
            return
        self._end_all_but(attempt)
        if attempt.is_overdue:  # its round may be over, so it starts a new one
            self._errors, attempt.is_overdue = {}, False
        self._in_round, self.dialled = True, attempt.address
        others = (ip for ip in self._found[attempt.address[0]] if ip != attempt.ip)
        self._untried = [ip for ip in others if ip not in self._errors]
        self._allow(attempt, HANDSHAKE_OVERDUE_S)

    def established(self, connection: Dialled) -> None:
        """The handshake is complete. Dialling ends, and the caller owns the connection."""
        attempt = self._attempt_of(connection)
        assert attempt is not None, "an aborted connection receives nothing"
        self._end_all_but(attempt)
        self._forget(attempt)
        self.dialled, self._working_ip = attempt.address, attempt.ip
        self._errors, self._last_reasons = {}, ""

    def ended(self, connection: Dialled, error: Exception) -> None:
        """A connection has ended before it was established."""
        attempt = self._attempt_of(connection)
        if attempt is not None:
            attempt.connection = None
            self._fail(attempt, error)

    # -- a round

    async def _resolve(self) -> None:
        host = self.dialled[0]
        try:
            async with asyncio.timeout(LOOKUP_OVERDUE_S):  # the lookup continues, for the next round
                addresses = await self._resolver.resolve(host)
        except TimeoutError:
            self._end_round(TimeoutError(LOOKUP_PENDING), self._last_reasons or LOOKUP_PENDING)
        except Exception as error:
            self._end_round(error, reason_of(error))
        else:
            self._resolving = None
            self._found[host] = sorted(addresses, key=lambda ip: ip != self._working_ip)
            self._untried = list(self._found[host])
            self._try_next()

    def _try_next(self) -> None:
        """Start the next attempt, or end the round if all its attempts have failed."""
        _cancel(self._stagger)
        if self._untried:
            self._start(_Attempt(self.dialled, self._untried.pop(0)))
            if self._untried:
                self._stagger = self._loop.call_later(STAGGER_S, self._try_next)
        elif all(attempt.is_overdue for attempt in self._attempts):
            self._end_round(error_of_round(self._errors), explain(self.dialled[0], self._errors))

    def _end_round(self, error: Exception, reasons: str) -> None:
        self._in_round, self._resolving, self._last_reasons = False, None, reasons
        self.redial.failed(error)
        self.retry(at_once=isinstance(error, TimeoutError))
        self._on_failed(error)

    def _end_all_but(self, kept: _Attempt | None) -> None:
        """End the round, the scheduled one, and every attempt except `kept`."""
        _cancel(self._timer, self._stagger, self._resolving)
        self._timer = self._resolving = None
        self._in_round, self._untried = False, []
        for attempt in [attempt for attempt in self._attempts if attempt is not kept]:
            self._abort(attempt)

    # -- an attempt

    def _start(self, attempt: _Attempt) -> None:
        self._attempts.append(attempt)
        self._allow(attempt, self._options.connect_timeout_s)
        attempt.limit_timer = self._loop.call_later(
            self._options.limit_s, lambda: self._fail(attempt, attempt.timeout())
        )
        attempt.task = self._track(self._loop.create_task(self._connect(attempt), name=self._name))

    async def _connect(self, attempt: _Attempt) -> None:
        def make() -> asyncio.BaseProtocol:
            attempt.connection = self._make()
            if not attempt.is_overdue:
                self._allow(attempt, HANDSHAKE_OVERDUE_S)
            return cast(asyncio.BaseProtocol, attempt.connection)

        try:
            await connect(self._loop, make, attempt.ip, attempt.address, self._options)
        except Exception as error:  # whatever it is, dialling must continue
            attempt.task = None
            if attempt in self._attempts:
                self._fail(attempt, error)

    def _allow(self, attempt: _Attempt, seconds: float) -> None:
        _cancel(attempt.overdue_timer)
        attempt.overdue_timer = self._loop.call_later(seconds, self._overdue, attempt)

    def _overdue(self, attempt: _Attempt) -> None:
        if self._twin_of(attempt) is not None:
            self._abort(attempt)
        attempt.is_overdue = True
        self._errors[attempt.ip] = attempt.timeout()
        self._try_next()

    def _fail(self, attempt: _Attempt, error: Exception) -> None:
        self._abort(attempt)
        is_definite = is_refusal(error) or isinstance(error, ConnectionRefusedError)
        if not attempt.is_overdue:
            self._errors[attempt.ip] = error
            self._try_next()
        elif is_definite and (newer := self._twin_of(attempt)) is not None:
            self._fail(newer, error)  # it would be aborted before it got the same slow response

    def _abort(self, attempt: _Attempt) -> None:
        """End an attempt without waiting for a callback. If its task is cancelled just as it connects,
        uvloop closes the socket and never calls `connection_lost`."""
        self._forget(attempt)
        _cancel(attempt.task)
        if attempt.connection is not None:
            attempt.connection.drop()

    def _forget(self, attempt: _Attempt) -> None:
        self._attempts.remove(attempt)
        _cancel(attempt.overdue_timer, attempt.limit_timer)

    def _attempt_of(self, connection: Dialled) -> _Attempt | None:
        return next((attempt for attempt in self._attempts if attempt.connection is connection), None)

    def _twin_of(self, attempt: _Attempt) -> _Attempt | None:
        """The other attempt at the same IP address and port. At most one of the two is overdue."""
        others = (other for other in self._attempts if other is not attempt)
        return next(
            (other for other in others if (other.address, other.ip) == (attempt.address, attempt.ip)), None
        )

    def _track(self, task: asyncio.Task[None]) -> asyncio.Task[None]:
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task


def _cancel(*pending: asyncio.TimerHandle | asyncio.Task[None] | None) -> None:
    for waiting in pending:
        if waiting is not None:
            waiting.cancel()


def explain(host: str, errors: Mapping[str, Exception]) -> str:
    """The reason for each IP address of a host."""
    return ", ".join(reason_of(why) + ("" if ip == host else f" at {ip}") for ip, why in errors.items())


def reason_of(error: BaseException) -> str:
    """Why an attempt failed, in a few words. Never empty."""
    if isinstance(error, ssl.SSLError):
        return why_no_tls(error)
    if isinstance(error, socket.gaierror) and error.strerror:
        return error.strerror
    if isinstance(error, OSError) and error.errno:
        return os.strerror(error.errno)
    return str(error) or type(error).__name__


async def connect(
    loop: asyncio.AbstractEventLoop,
    make: Callable[[], asyncio.BaseProtocol],
    ip: str,
    address: Address,
    options: DialOptions,
) -> None:
    """Connect to one IP address of a host, and start TLS if it is on. `make` is called when the socket is
    connected. Raises `ProtocolError` if the TLS handshake fails."""
    host, port = address
    context = None if options.tls is None else options.tls()
    connected = await _connected(loop, ip, port)
    if context is None:
        await loop.create_connection(make, sock=connected)
        return
    try:
        await loop.create_connection(
            make,
            sock=connected,
            ssl=context,
            server_hostname=host if context.check_hostname else "",
            ssl_handshake_timeout=options.limit_s,
        )
    except ssl.SSLEOFError, ssl.SSLZeroReturnError:
        raise ConnectionResetError("the connection was closed during the TLS handshake") from None
    except ssl.SSLError as error:
        raise ProtocolError("tls", why_no_tls(error)) from error


async def _connected(loop: asyncio.AbstractEventLoop, ip: str, port: int) -> socket.socket:
    """Open a TCP connection."""
    connecting = socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET, socket.SOCK_STREAM)
    try:
        connecting.setblocking(False)
        await loop.sock_connect(connecting, (ip, port))
    except BaseException:
        connecting.close()
        raise
    return connecting
