"""Tells an outage of a table's database from a failure of the handler, and waits until it ends.

An exception alone does not tell: a handler may wrap it, or use other servers. So after each failure, the
table probes its database. If the probe fails too, the consumer waits, and the attempt does not count.

A probe that succeeds does not prove that the event is at fault. The database may have restarted since the
failure, which the probe's result shows. Or the handler got a connection that an earlier restart has left
dead in a pool, which the exception shows. An event can cause both itself, so it gets a bounded number of
such free attempts.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress

from allsource.client.consuming.log import LOG
from allsource.client.consuming.retry import RetryAbandoned, pause, unless_given_up
from allsource.client.consuming.retry_reports import Report
from allsource.storage.model.backoff import backoff_s
from allsource.storage.model.errors import InvalidRequest

PROBE_TIMEOUT_S = 30.0
FIRST_S, MOST_S = 0.05, 2.0
"""The delays between probes."""
REMIND_S = 60.0
"""How often a lasting outage is logged."""
FREE_ATTEMPTS, FREE_S = 100, 30.0
"""The bounds on the free attempts of one call. Each uses up a dead connection, and PostgreSQL allows 100
connections by default."""

_DRIVERS = ("asyncpg", "psycopg", "psycopg2")
_LOST_STATES = ("08", "57P")
"""The SQLSTATE classes of a broken connection, and of a server that shuts down or starts."""


def _chain(error: BaseException | None) -> Iterator[BaseException]:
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
    return next(filter(None, map(_own_state, _chain(error))), "")


def is_lost_connection(error: BaseException) -> bool:
    """Whether a PostgreSQL driver reports that its connection has ended, or could not be made."""
    for each in _chain(error):
        kind, state = type(each), _own_state(each)
        if kind.__module__.partition(".")[0] in _DRIVERS and (
            state.startswith(_LOST_STATES)
            or (not state and kind.__name__ == "OperationalError")
            or (kind.__name__ == "InterfaceError" and "closed" in str(each))
        ):
            return True
    return False


class Allowance:
    """The free attempts that one call has left."""

    def __init__(self) -> None:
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


class Outages:
    """The database of a table, as one claim sees it. A table without `probe` has no outages."""

    def __init__(self, table: object, given_up: asyncio.Event) -> None:
        self._probe: Callable[[], Awaitable[object]] | None = getattr(table, "probe", None)
        self._given_up = given_up
        self.is_waiting = False
        """Whether the last probe has failed."""
        self._start: object = None
        """The result of the last probe, which changes with a restart."""

    async def look(self, subject: str, report: Report) -> None:
        """Note which start of the database this is. Waits and raises as `excuses` does."""
        if self._probe is not None and not self._given_up.is_set():
            with suppress(InvalidRequest):
                await self._wait(subject, report)

    async def excuses(
        self, error: BaseException, allowance: Allowance, subject: str, report: Report
    ) -> bool:
        """Whether a call has failed because of the database, and is to be repeated without counting. Waits
        until the database is available. `subject` begins the log lines. Raises `RetryAbandoned`."""
        if self._probe is None or (self._given_up.is_set() and not is_lost_connection(error)):
            return False
        start = self._start
        try:
            if await self._wait(subject, report):
                allowance.renew()
                return True
        except InvalidRequest:  # the application has closed its pool, so waiting cannot help
            return False
        if (self._start != start or is_lost_connection(error)) and allowance.take():
            LOG.get().info("%s: the database connection was lost, trying again: %r", subject, error)
            return True
        return False

    async def _wait(self, subject: str, report: Report) -> bool:
        """Probe until that succeeds. Returns whether a probe has failed."""
        now = asyncio.get_running_loop().time
        began = remind_at = now()
        failures = 0
        while (error := await self._probe_error()) is not None:
            failures += 1
            if now() >= remind_at:
                remind_at = now() + REMIND_S
                LOG.get().warning("%s: waiting for the database, which is unavailable: %r", subject, error)
            report(f"the member waits for its database: {error!r}", failures)
            await pause(backoff_s(failures, FIRST_S, MOST_S), self._given_up)
        if failures:
            LOG.get().info("%s: the database is available again after %.1f s", subject, now() - began)
        return failures > 0

    async def _probe_error(self) -> Exception | None:
        is_given_up = self._given_up.is_set
        error = None if is_given_up() else await unless_given_up(self._try_probe(), self._given_up)
        if is_given_up():
            raise RetryAbandoned
        if isinstance(error, InvalidRequest):
            raise error
        self.is_waiting = error is not None
        return error

    async def _try_probe(self) -> Exception | None:
        assert self._probe is not None
        try:
            async with asyncio.timeout(PROBE_TIMEOUT_S):
                self._start = await self._probe()
        except Exception as error:  # whatever the database's library raises
            return error
        return None
