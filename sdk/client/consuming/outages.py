"""Tells an outage of a table's database from a failure of the handler, and waits until it ends.

An exception alone does not tell: a handler may wrap it, or use other servers. So after each failure, the
table probes its database. If the probe fails too, the consumer waits, and the attempt does not count.

A probe that succeeds does not prove that the event is at fault. The database may have restarted since the
failure, which the probe's result shows. Or the handler got a connection that an earlier restart has left
dead in a pool, which the exception shows. An event can cause both itself, so it gets a bounded number of
such free attempts.

A pool can hide an outage by blocking, and an idle member makes no calls. So a member also probes
periodically. After a restart or an outage, the database may lack commits, and all positions are read again.

A pool also blocks while healthy handlers hold all its connections. So a probe's timeout proves nothing: it
cancels no handler, gives only bounded free attempts, and is void if a handler has committed meanwhile.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress

from allsource.client.consuming.log import LOG
from allsource.client.consuming.retry import RetryAbandoned, pause, unless_given_up
from allsource.client.consuming.retry_reports import Report
from allsource.storage.model.arguments import is_async
from allsource.storage.model.backoff import backoff_s
from allsource.storage.model.errors import InvalidRequest

PROBE_EVERY_S, PROBE_TIMEOUT_S = 5.0, 30.0
"""A probe keeps its place in the queue of a busy pool until its timeout."""
SLOW_S = 5.0
"""A probe that takes this long has met a busy pool or a short outage."""
FIRST_S, MOST_S = 0.05, 2.0
"""The delays between probes."""
REMIND_S = 60.0
"""How often a lasting outage is logged."""
FREE_ATTEMPTS, FREE_S = 100, 30.0
"""The bounds on the free attempts of one call. Each uses up a dead connection, and PostgreSQL allows 100
connections by default."""
QUICK_ATTEMPTS, PACE_S = 10, 0.2
"""Further free attempts wait, because the error may be that of another server."""
SERVERS_MAX = 64
"""How many results of probes a member remembers. A load balancer can alternate between servers."""

_DRIVERS = ("asyncpg", "psycopg", "psycopg2")
_LOST_STATES = ("08", "57P")
"""The SQLSTATE classes of a broken connection, and of a server that shuts down or starts."""
_POOL_TIMEOUTS = (("psycopg_pool", "PoolTimeout"), ("sqlalchemy.exc", "TimeoutError"))
_SQLITE_BUSY = 5


def error_chain(error: BaseException | None) -> Iterator[BaseException]:
    """An exception, and those that it wraps or that led to it."""
    seen = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.__cause__ or error.__context__


def _own_state(error: BaseException) -> str:
    return str(getattr(error, "sqlstate", None) or getattr(error, "pgcode", None) or "")


def sqlstate_of(error: BaseException) -> str:
    """PostgreSQL's code of an error, which SQLAlchemy or Django may have wrapped; empty if it has none."""
    return next(filter(None, map(_own_state, error_chain(error))), "")


def is_lost_connection(error: BaseException) -> bool:
    """Whether a PostgreSQL driver reports that its connection has ended, or could not be made."""
    for each in error_chain(error):
        kind, state = type(each), _own_state(each)
        if kind.__module__.partition(".")[0] in _DRIVERS and (
            state.startswith(_LOST_STATES)
            or (not state and kind.__name__ == "OperationalError")
            or (kind.__name__ == "InterfaceError" and "closed" in str(each))
        ):
            return True
    return False


def is_read_only(error: BaseException) -> bool:
    """Whether PostgreSQL has refused a write, as a standby does."""
    return sqlstate_of(error) == "25006"


def is_pool_timeout(error: BaseException) -> bool:
    """Whether a pool had no connection in time."""
    return any(
        (type(each).__module__, type(each).__name__) in _POOL_TIMEOUTS for each in error_chain(error)
    )


def is_timeout(error: BaseException) -> bool:
    """Whether a probe's error may only mean that slow handlers hold all connections."""
    return isinstance(error, TimeoutError) or is_pool_timeout(error)


def is_busy(error: BaseException) -> bool:
    """Whether another connection holds the lock of a SQLite database."""
    return any(getattr(each, "sqlite_errorcode", 0) & 0xFF == _SQLITE_BUSY for each in error_chain(error))


def kind_of(error: BaseException) -> str:
    """An error as the cluster may store it for good. Its text can quote a password, or any event."""
    state = sqlstate_of(error)
    return f"{type(error).__name__} (SQLSTATE {state})" if state else type(error).__name__


def waiting_for(error: BaseException) -> str:
    """The error of a retry that waits for the database."""
    return f"the member waits for its database: {kind_of(error)}"


class Allowance:
    """The free attempts that one call has left."""

    def __init__(self) -> None:
        self.busy = 0
        """How often the database was busy, which has no bound."""
        self.renew()

    def renew(self) -> None:
        """Start again, because an outage has left new dead connections."""
        self._left = FREE_ATTEMPTS
        self._until: float | None = None

    def take(self) -> bool:
        """Use one up. Returns False if none is left."""
        now = asyncio.get_running_loop().time()
        self._until = self._until or now + FREE_S
        self._left -= 1
        return self._left >= 0 and now < self._until

    @property
    def wait_s(self) -> float:
        """The delay before the attempt that was taken last."""
        return PACE_S if FREE_ATTEMPTS - self._left > QUICK_ATTEMPTS else 0.0


class Database:
    """The database of a table, as one run of a member sees it. Without a probe, it has no outages."""

    def __init__(self, table: object, group: str) -> None:
        self._probe: Callable[[], Awaitable[object]] | None = getattr(table, "probe_database", None)
        if self._probe is not None and not is_async(self._probe):
            LOG.get().warning("group %s: `probe_database` is not used: it must be `async def`", group)
            self._probe = None
        self._successes = 0
        """Counts the commits and the probes that have succeeded."""
        self._is_sqlite = getattr(table, "_sql_is_sqlite", False)
        self._group = group
        self._probing = asyncio.Lock()  # a probe that has timed out keeps its thread
        self._servers: deque[object] = deque(maxlen=SERVERS_MAX)
        self._has_failed = False
        self._down_at = self._remind_at = 0.0
        self.error: Exception | None = None
        """The error of the last probe."""
        self.failures = 0
        """How many probes in a row have failed."""
        self.epoch = 0
        """Rises whenever the database may have lost commits."""
        self.checks_left = 0
        """For this many calls, a handler's return does not prove its commit (`last_commit`)."""

    async def watch(self) -> None:
        """Probe periodically until cancelled."""
        while self._probe is not None:
            await asyncio.sleep(PROBE_EVERY_S if self.error is None else MOST_S)
            with suppress(InvalidRequest):
                await self._look()

    def note_commit(self) -> None:
        """Note that a handler has committed, which proves that the database is available."""
        self._successes += 1
        self._end_outage()

    async def wait(self, report: Report, given_up: asyncio.Event) -> list[Exception]:
        """Probe until the database is known to be available, and return the probes' errors, one of each
        class. Raises `RetryAbandoned`, and `InvalidRequest` if waiting cannot help."""
        errors: dict[type, Exception] = {}
        failures = 0
        while self._probe is not None:
            error = None if given_up.is_set() else await unless_given_up(self._look_or_hear(), given_up)
            if given_up.is_set():
                raise RetryAbandoned
            if error is None:
                break
            errors[type(error)], failures, successes = error, failures + 1, self._successes
            report(waiting_for(error), failures)
            await pause(backoff_s(failures, FIRST_S, MOST_S), given_up)
            if self._successes != successes and not given_up.is_set():
                break
        return list(errors.values())

    async def _look_or_hear(self) -> Exception | None:
        """`_look`, which any other success ends if it is slow. Only a probe shows a restart, so it gets
        `SLOW_S` first."""
        successes, look = self._successes, asyncio.create_task(self._look())
        try:
            while not (await asyncio.wait([look], timeout=SLOW_S))[0]:
                if self._successes != successes:
                    return None
            return look.result()
        finally:
            look.cancel()

    async def excuses(
        self, error: BaseException, allowance: Allowance, report: Report, given_up: asyncio.Event
    ) -> bool:
        """Whether a call has failed because of the database, and is to be repeated without counting. Waits
        until the database is available. Raises `RetryAbandoned`."""
        if self._is_sqlite and is_busy(error):
            allowance.busy += 1
            if allowance.busy.bit_count() == 1:
                LOG.get().warning("group %s: the database is busy, trying again: %r", self._group, error)
            report(waiting_for(error), allowance.busy)
            await pause(backoff_s(allowance.busy, FIRST_S, MOST_S), given_up)
            return True
        lacks_connection = is_pool_timeout(error) or (not self._is_sqlite and is_lost_connection(error))
        if self._probe is None or (given_up.is_set() and not lacks_connection):
            return False
        now = asyncio.get_running_loop().time
        epoch, slow_at = self.epoch, now() + SLOW_S
        try:
            errors = await self.wait(report, given_up)
        except InvalidRequest:  # the application has closed its pool, so waiting cannot help
            return False
        is_silent = bool(errors) or now() >= slow_at
        if (errors and lacks_connection) or not all(map(is_timeout, errors)):
            allowance.renew()
            return True
        if (self.epoch != epoch or lacks_connection or is_silent) and allowance.take():
            LOG.get().info("group %s: no database connection, trying again: %r", self._group, error)
            await pause(allowance.wait_s, given_up)
            return True
        return False

    async def _look(self) -> Exception | None:
        """Probe once, and return the error."""
        assert self._probe is not None
        async with self._probing:
            successes = self._successes
            try:
                async with asyncio.timeout(PROBE_TIMEOUT_S):
                    server = await self._probe()
            except InvalidRequest:
                self.error, self.failures = None, 0
                raise
            except Exception as error:  # whatever the database's library raises
                if self._successes == successes or not is_timeout(error):
                    self._note_failure(error)
            else:
                self._note_success(server)
            return self.error

    def _note_failure(self, error: Exception) -> None:
        now = asyncio.get_running_loop().time()
        if self.error is None:
            self._down_at = self._remind_at = now
        self.error, self.failures = error, self.failures + 1
        self._has_failed |= not is_timeout(error)
        if now >= self._remind_at:
            self._remind_at = now + REMIND_S
            LOG.get().warning(
                "group %s: waiting for the database, which is unavailable: %r", self._group, error
            )

    def _end_outage(self) -> None:
        if self.error is not None:
            lasted_s = asyncio.get_running_loop().time() - self._down_at
            LOG.get().info("group %s: the database is available again after %.1f s", self._group, lasted_s)
        self.error, self.failures = None, 0

    def _note_success(self, server: object) -> None:
        self._successes += 1
        self._end_outage()
        is_new = server not in self._servers
        if is_new:
            self._servers.append(server)
        if is_new or self._has_failed:
            self.epoch += 1
        self._has_failed = False
