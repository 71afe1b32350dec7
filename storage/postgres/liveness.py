"""Repeats a call on a new connection if its own is silent, as after a gateway or a failover has dropped it.

Nobody can tell a dead connection from a late one. These rules make that unnecessary:

1. Only a call that will be repeated (`repeating`) loses its connection, so a replacement fails no call.
2. A call waits for `SILENT_S`, and for as long again as it had taken before the silence. A brief stall
   therefore does not undo long work, and each repetition waits twice as long as the previous one.
3. A new connection, the *probe*, asks the server whether the statement is running. A running statement is
   never cancelled: a commit that waits for a synchronous standby would become visible without that standby,
   and a retry would acknowledge it.
4. The server shows a statement only once it has received all of it. So the probe must first deliver as many
   bytes. It sends for only a tenth of the time, and cannot overtake an upload that makes progress.

If the server does not accept the probe, the silent connection waits for its timeout.
"""

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import Context, ContextVar
from functools import cache
from math import inf
from time import monotonic
from typing import Any, NamedTuple

from allsource.storage.postgres.driver import dial, untraced
from allsource.storage.postgres.driver_internals import transport_of
from allsource.storage.postgres.failures import all_errors, connection_errors, driver
from allsource.storage.postgres.target import Target

SILENT_S = 1.0
"""After this time without a response, the server is asked about a statement."""
_TICK_S = 0.25
_IN_TRANSIT_S = 0.2
"""How long the response to a statement that has just ended may still take."""
_RECHECK_S = 1.5
"""The pause after a check that has found no dead connection. Each check costs the server a process."""
_FIRST_PIECE_BYTES, _PIECE_BYTES_MAX = 2 << 10, 32 << 10
_PAUSES = 9
"""After each piece, the probe pauses this many times as long as the piece has occupied the link."""

# After SET ROLE, a session may not see the other sessions of the role with which it has logged in.
_IS_RUNNING = """
    SET LOCAL ROLE NONE;
    SELECT FROM pg_stat_activity
    WHERE usename = session_user AND backend_type = 'client backend' AND pid <> pg_backend_pid()
      AND wait_event_type IS DISTINCT FROM 'Client' AND ({is_candidate}) IS NOT FALSE
    LIMIT 1
"""
_BEGAN_WITH_OURS = "extract(epoch FROM clock_timestamp() - query_start) BETWEEN 0.5 AND {age_s:f} + 1"
"""A pooler does not say which session it has lent, so any statement of that age may be ours."""
_END_TRANSACTION = """
    SET LOCAL ROLE NONE;
    SELECT pg_terminate_backend(pid) FROM pg_stat_activity
    WHERE pid = {pid} AND usename = session_user AND wait_event_type = 'Client' AND xact_start IS NOT NULL
      AND abs(extract(epoch FROM clock_timestamp() - backend_start) - {age_s:f}) < 2
"""
"""Releases the locks of a dead connection's session. The age excludes another session with its pid."""

_log = logging.getLogger("allsource.storage")


_attempt: ContextVar[tuple[float, float]] = ContextVar("attempt", default=(-inf, 0.0))
"""When the current call began, and how long its replaced attempts took. Outside `repeating`, a call is
infinitely old, so it is never overdue."""


class Replaced(ConnectionError):
    """A connection was aborted because it was silent. Its last statement may still have arrived."""

    def __str__(self) -> str:
        return "the connection was silent, while a new one got responses"


async def repeating[T](attempt: Callable[[], Awaitable[T]]) -> T:
    """Call `attempt` until it does not raise `Replaced`. That ends once the wait of rule 2 exceeds the
    attempt's timeout. A nested call also counts the time that the outer one has lost."""
    _, lost_s = _attempt.get()
    began_at = monotonic() - lost_s
    while True:
        token = _attempt.set((began_at, lost_s))
        try:
            return await attempt()
        except Replaced:
            lost_s = _age_s(began_at)
        finally:
            _attempt.reset(token)


class Traffic:
    """When a connection has last sent and received. It stands between the transport and the driver's
    protocol, so it also sees a response that arrives slowly."""

    def __init__(self, connection: Any, liveness: Liveness, *, is_pooled: bool) -> None:
        self.connection, self._liveness = connection, liveness
        self.pid: int | None = None if is_pooled else connection.get_server_pid()
        self.opened_at = self.sent_at = self.received_at = monotonic()
        self.statement: tuple[Any, ...] | None = None
        """The text and the arguments of the statement that awaits its response."""
        self.expected_s = 0.0
        """How long the current statements may take without being suspected."""
        self.running_at = 0.0
        """When the server has last shown a statement as running."""
        self.is_replaced = False
        self._call_began_at = -inf
        self._protocol: Any = None

    def intercept(self, transport: Any) -> None:
        """Receive the transport's data from now on."""
        self._protocol = transport.get_protocol()
        transport.set_protocol(self)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._protocol, name)

    def data_received(self, data: bytes) -> None:
        self.received_at = monotonic()
        self._protocol.data_received(data)

    def connection_lost(self, error: Exception | None) -> None:
        self._liveness.watched.discard(self)
        self._protocol.connection_lost(error)

    def begin(self, statement: tuple[Any, ...]) -> None:
        """Note that a statement is being sent."""
        self.statement, self.sent_at = statement, monotonic()
        self._call_began_at, _ = _attempt.get()
        self._liveness.wake()

    @contextmanager
    def expecting(self, seconds: float) -> Iterator[None]:
        """Set `expected_s` for the block."""
        before, self.expected_s = self.expected_s, seconds
        try:
            yield
        finally:
            self.expected_s = before

    def is_overdue(self, now: float) -> bool:
        """Whether a statement has had no response for too long."""
        alive_at = max(self.sent_at, self.received_at, self.running_at)
        patience_s = SILENT_S + self.expected_s + alive_at - self._call_began_at
        return self.statement is not None and now - alive_at > patience_s

    def is_unused_since(self, moment: float) -> bool:
        """Whether the connection is idle, and has shown no sign of life since the moment."""
        is_idle = self.statement is None and self.expected_s != inf
        return is_idle and self.received_at < moment and not self.connection.is_in_transaction()


class _Statement(NamedTuple):
    """In a pooler's queue, a check can take so long that the connection's next statement is overdue."""

    traffic: Traffic
    sent_at: float


class Liveness:
    """Watches connections of `connection_class` to one target, while any of them awaits a response."""

    def __init__(self, target: Target) -> None:
        self.watched: set[Traffic] = set()
        self._target = target
        self._timer: asyncio.TimerHandle | None = None
        self._check: asyncio.Task[None] | None = None

    def watch(self, connection: Any, *, is_pooled: bool) -> None:
        """Watch a new connection until it ends."""
        connection.traffic = Traffic(connection, self, is_pooled=is_pooled)
        if transport := transport_of(connection):  # without it, a slow response would look like silence
            connection.traffic.intercept(transport)
            self.watched.add(connection.traffic)

    def wake(self) -> None:
        """Look for overdue statements soon."""
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(_TICK_S, self._tick, context=Context())

    async def stop(self) -> None:
        """End the timer and the check. The next statement starts them again."""
        timer, check, self._timer, self._check = self._timer, self._check, None, None
        if timer is not None:
            timer.cancel()
        if check is not None and check.cancel():
            await asyncio.wait([check])

    def _tick(self) -> None:
        self._timer = None
        if any(each.statement is not None for each in self.watched):
            self.wake()
            if (self._check is None or self._check.done()) and self._overdue():
                self._check = asyncio.create_task(self._check_overdue())

    def _overdue(self) -> set[_Statement]:
        now = monotonic()
        return {_Statement(each, each.sent_at) for each in self.watched if each.is_overdue(now)}

    async def _check_overdue(self) -> None:
        await asyncio.sleep(0.01)  # if this process was suspended, the responses are waiting to be read
        if not self._overdue():
            return
        with suppress(*all_errors()), untraced():
            target, timeout_s = self._target, self._target.number("connect_timeout")
            probe, _ = await dial(target, {}, writable=target.wants_primary, command_timeout=timeout_s)
            try:
                if await self._abort_dead(probe):
                    return
            finally:
                probe.terminate()
        await asyncio.sleep(_RECHECK_S)

    async def _abort_dead(self, probe: Any) -> bool:
        """Returns whether it has aborted any connection."""
        if not (dead := await self._overtaken(probe)):
            return False
        _log.info("%s: a connection is silent, and is replaced", self._target.description)
        silent_since = max(each.sent_at for each in dead)
        # The same cause has probably ended the idle ones, and each would cost a later call as much time.
        for each in dead.union(other for other in self.watched if other.is_unused_since(silent_since)):
            each.is_replaced = True
            each.connection.terminate()
        for each in dead:
            if each.pid is not None:
                await probe.execute(_END_TRANSACTION.format(pid=each.pid, age_s=_age_s(each.opened_at)))
        return True

    async def _overtaken(self, probe: Any) -> set[Traffic]:
        """Race against the overdue statements that are not running, until the probe has overtaken some, or
        none is left. A statement's *lead* is the number of bytes that the probe has yet to send."""
        leads: dict[_Statement, int] = {}
        piece = _FIRST_PIECE_BYTES
        while overdue := self._overdue():
            asked_at = monotonic()
            suspects = [each for each in overdue if not await _is_running(probe, each.traffic)]
            round_trip_s = _age_s(asked_at) / len(overdue)
            leads = {
                each: leads[each] if each in leads else _size(each.traffic.statement) for each in suspects
            }
            if not leads:
                break
            if passed := {each for each in leads if leads[each] <= 0}:
                await asyncio.sleep(_IN_TRANSIT_S)
                return {each.traffic for each in passed & self._overdue()}
            size, sent_at = min(piece, max(leads.values())), monotonic()
            await probe.execute(f"SELECT /* {os.urandom(size // 2).hex()} */")  # a tunnel may compress
            leads, piece = {each: leads[each] - size for each in leads}, min(2 * piece, _PIECE_BYTES_MAX)
            if min(leads.values()) > 0:
                await self._pause(_PAUSES * (_age_s(sent_at) - round_trip_s), set(leads))
        return set()

    async def _pause(self, seconds: float, suspects: set[_Statement]) -> None:
        """It ends early once no suspect is overdue."""
        end = monotonic() + seconds
        while (left_s := end - monotonic()) > 0 and suspects & self._overdue():  # noqa: ASYNC110
            await asyncio.sleep(min(left_s, _TICK_S))


async def _is_running(probe: Any, traffic: Traffic) -> bool:
    if traffic.pid is None:
        is_candidate = _BEGAN_WITH_OURS.format(age_s=_age_s(traffic.sent_at))
    else:
        is_candidate = f"pid = {traffic.pid}"
    if await probe.execute(_IS_RUNNING.format(is_candidate=is_candidate)) != "SELECT 1":
        return False
    traffic.running_at = monotonic()
    return True


def _age_s(moment: float) -> float:
    return monotonic() - moment


def _size(value: object) -> int:
    """About how many bytes are sent for a value, or for the nested sequences of a statement."""
    if isinstance(value, (list, tuple)):
        return sum(map(_size, value))
    return len(value) if isinstance(value, (str, bytes, bytearray, memoryview)) else 8


@cache
def connection_class() -> type:
    """The driver's connection, which reports its statements once it is watched, and accepts attributes."""
    base = driver().Connection

    def reporting(name: str) -> Callable[..., Awaitable[Any]]:
        async def run(connection: Any, *statement: Any, **options: Any) -> Any:
            method, traffic = getattr(base, name), connection.traffic  # a tracer may replace the method
            if traffic is None:
                return await method(connection, *statement, **options)
            traffic.begin(statement)
            try:
                return await method(connection, *statement, **options)
            except connection_errors() as error:
                if traffic.is_replaced:
                    raise Replaced from error
                raise
            finally:
                traffic.statement = None

        return run

    methods = {
        name: reporting(name) for name in ("execute", "executemany", "fetch", "fetchrow", "fetchval")
    }
    return type("Connection", (base,), {"traffic": None, **methods})
