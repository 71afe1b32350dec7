"""Finds the connections that a gateway or a failover has dropped without a reset, and aborts them.

Silence proves nothing, because a statement may be slow. So a new connection asks the server whether the
statement is running. Only if it is not, the silent connection is aborted, and its caller sees a lost
connection. A running statement is never cancelled: a commit that waits for a synchronous standby would
become visible without that standby, and a retry would acknowledge it.

If the server does not accept the new connection, the silent one waits for its timeout.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import Context
from functools import cache
from math import inf
from time import monotonic
from typing import Any

from allsource.storage.postgres.driver import dial, untraced
from allsource.storage.postgres.failures import all_errors, driver
from allsource.storage.postgres.target import Target

SILENT_S = 1.0
"""After this time without a response, the server is asked about a statement."""
_TICK_S = 0.25
_IN_TRANSIT_S = 0.2
"""How long the response to a statement that has just ended may still take."""
_RECHECK_S = 1.5
"""The pause after a check that has found no dead connection. Each check costs the server a process."""
_SLOWEST_BYTES_PER_S = 128 << 10
"""The server shows a statement only once it has received all of it."""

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
        self._protocol = connection._transport.get_protocol()
        connection._transport.set_protocol(self)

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
        self._liveness.wake()

    def is_overdue(self, now: float) -> bool:
        """Whether a statement has had no response for too long."""
        late_s = now - max(self.sent_at, self.received_at) - SILENT_S - self.expected_s
        return self.statement is not None and late_s > 0 and late_s > _sending_s(self.statement)

    def is_unused_since(self, moment: float) -> bool:
        """Whether the connection is idle, and has shown no sign of life since the moment."""
        is_idle = self.statement is None and self.expected_s != inf
        return is_idle and self.received_at < moment and not self.connection.is_in_transaction()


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

    def _overdue(self) -> list[Traffic]:
        now = monotonic()
        return [each for each in self.watched if each.is_overdue(now)]

    async def _check_overdue(self) -> None:
        await asyncio.sleep(0.01)  # if this process was suspended, the responses are waiting to be read
        if not self._overdue():
            return
        with suppress(*all_errors()), untraced():
            probe, _ = await dial(self._target, {}, writable=self._target.wants_primary)
            try:
                async with asyncio.timeout(self._target.number("connect_timeout")):
                    if await self._abort_dead(probe):
                        return
            finally:
                probe.terminate()
        await asyncio.sleep(_RECHECK_S)

    async def _abort_dead(self, probe: Any) -> bool:
        """Returns whether any connection was dead."""
        began_at = monotonic()
        suspects = {each for each in self._overdue() if not await _is_running(probe, each)}
        if suspects:
            await asyncio.sleep(_IN_TRANSIT_S)
        # In a pooler's queue, the question can take so long that a later statement is overdue by now.
        if not (dead := {each for each in suspects & self.watched if each.received_at < began_at}):
            return False
        _log.info("%s: a connection was lost without notice, and is replaced", self._target.description)
        silent_since = max(each.sent_at for each in dead)
        # The same cause has probably ended the idle ones, and each would cost a later call as much time.
        for each in dead.union(other for other in self.watched if other.is_unused_since(silent_since)):
            each.connection.terminate()
        for each in dead:
            if each.pid is not None:
                await probe.execute(_END_TRANSACTION.format(pid=each.pid, age_s=_age_s(each.opened_at)))
        return True


async def _is_running(probe: Any, traffic: Traffic) -> bool:
    if traffic.pid is None:
        is_candidate = _BEGAN_WITH_OURS.format(age_s=_age_s(traffic.sent_at))
    else:
        is_candidate = f"pid = {traffic.pid}"
    return bool(await probe.execute(_IS_RUNNING.format(is_candidate=is_candidate)) == "SELECT 1")


def _age_s(moment: float) -> float:
    return monotonic() - moment


def _sending_s(value: object) -> float:
    """How long the slowest network takes for a value, or for the nested sequences of a statement."""
    if isinstance(value, list | tuple):
        return sum(map(_sending_s, value))
    return (len(value) if isinstance(value, str | bytes | memoryview) else 8) / _SLOWEST_BYTES_PER_S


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
            finally:
                traffic.statement = None

        return run

    methods = {
        name: reporting(name) for name in ("execute", "executemany", "fetch", "fetchrow", "fetchval")
    }
    return type("Connection", (base,), {"traffic": None, **methods})
