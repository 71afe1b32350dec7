"""Decides which failures do not count as attempts, because the store or database could not take the write.

`wait_out` makes that decision for a handler. The store's errors say themselves whether they are temporary,
and so does a conflict with another transaction. Such a call is repeated without a limit, unless the
handler may have overloaded the store itself (`overload`).

For an outage of the database, an exception alone does not tell: a handler may wrap it, or use other
servers. So after each failure, the table probes whether its database accepts writes. If it does not, the
consumer waits, and the attempt does not count.

A probe that succeeds does not prove that the event is at fault. The database may have restarted since the
failure, which the probe's result shows. Or the handler got a connection that an earlier restart has left
dead or read-only in a pool, which the exception shows. An event can cause both itself, so it gets a bounded
number of such free attempts.

A session can stay read-only after its database accepts writes again, and a pool keeps such a connection.
So when a probe or a call meets read-only mode, the table replaces the connections of its pool.

A pool can hide an outage by blocking, and an idle member makes no calls. So a member also probes
periodically. After a restart or an outage, the database may lack commits, and all positions are read again.

A pool also blocks while healthy handlers hold all its connections. So a probe's timeout proves nothing: it
cancels no handler, gives only bounded free attempts, and is void if a handler has committed meanwhile.

A call that its `handler_timeout_s` has cancelled does not count if a probe fails. If the store or the
database has only responded late, the handler's own load can be the cause, so few such calls are free.
"""

import asyncio
import sys
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from enum import Enum, auto
from functools import partial
from math import inf
from random import SystemRandom
from typing import NamedTuple, Protocol

from allsource.client.consuming.database_errors import (
    Cause,
    ReadOnlyDatabase,
    RestoreInProgress,
    cause_of,
    error_chain,
    is_timeout,
    kind_of,
    may_be_overload,
    store_outage_in,
)
from allsource.client.consuming.log import LOG
from allsource.client.consuming.overload import FREE_REFUSALS
from allsource.client.consuming.retry import RetryAbandoned, pause, unless_given_up
from allsource.client.consuming.retry_reports import Report
from allsource.client.errors import Park, RetryAfter
from allsource.client.outcomes import Outcomes
from allsource.storage.model.arguments import is_async
from allsource.storage.model.backoff import backoff_s
from allsource.storage.model.errors import AllsourceError, InvalidRequest
from allsource.storage.model.events import Event

PROBE_EVERY_S, PROBE_TIMEOUT_S = 5.0, 30.0
"""A probe keeps its place in the queue of a busy pool until its timeout."""
SLOW_S = 5.0
"""A probe that takes this long has met a busy pool or a short outage."""
LATE_S, FREE_TIMEOUTS = 1.0, 3
"""A response that takes this long can explain a handler's timeout, this many times for one call."""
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
QUIET_CONFLICTS = 16
"""A call's conflicts are logged as warnings from this number on. Fewer are normal under contention."""

_SHOW_AN_OUTAGE = (Cause.LOST_CONNECTION, Cause.POOL_TIMEOUT, Cause.READ_ONLY)
"""Without a table, only these errors lead to a probe."""
_jitter = SystemRandom().random
_replacements: dict[int, tuple[float, int]] = {}
"""By the id of a pool: when its connections were last replaced, and how many times in a row."""
_replacements_lock = threading.Lock()


def take_replacement(pool: object) -> bool:
    """Whether the caller may replace a pool's connections now. That slows the application, so all consumers
    of the pool share one backoff. Its longest delay ends before a call's free attempts do."""
    with _replacements_lock:
        now = time.monotonic()
        for key in [key for key, (at, _) in _replacements.items() if now > at + REMIND_S]:
            del _replacements[key]
        at, count = _replacements.get(id(pool), (-inf, 0))
        if count and now < at + backoff_s(count, MOST_S, 5 * MOST_S):
            return False
        _replacements[id(pool)] = now, count + 1
        return True


def waiting_for(error: BaseException) -> str:
    """The error of a retry that waits for the database."""
    return f"the member waits for its database: {kind_of(error)}"


class Probed(NamedTuple):
    """What a member has found at a handler's timeout."""

    refusal: AllsourceError | None
    """The store's temporary error."""
    was_late: bool
    """Whether the store or the database has responded late since the call began."""


class HandlerTimeout(TimeoutError):
    """The error of a call that its `handler_timeout_s` has cancelled."""

    probe: Awaitable[Probed]


class Allowance:
    """The free attempts that one call has left."""

    def __init__(self) -> None:
        self.repeats = 0
        """How often it was repeated for a cause that has no bound."""
        self.refusals = 0
        """How often in a row it may have overloaded the store."""
        self.timeouts = 0
        """How many of its timeouts a late response has explained."""
        self.outcomes: Outcomes | None = None
        """Those of the requests in its last repetition after a refusal."""
        self.renew()

    def recording(self) -> AbstractContextManager[None]:
        """Surrounds a call. A first refusal never counts, so ordinary calls avoid the cost."""
        self.outcomes = Outcomes() if self.refusals else None
        return self.outcomes.recording() if self.outcomes else nullcontext()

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


class Repeats:
    """Paces the calls of one member that are repeated without a limit, and logs why they wait."""

    def __init__(self, group: str) -> None:
        self._group = group
        self._logged_at: dict[str, float] = {}

    def log(self, what: str, error: BaseException) -> None:
        """Warn once in `REMIND_S` for each `what`, however many calls wait."""
        now = asyncio.get_running_loop().time()
        if now >= self._logged_at.get(what, -inf) + REMIND_S:
            self._logged_at[what] = now
            LOG.get().warning("group %s: %s, trying again: %r", self._group, what, error)

    async def pause(
        self, why: str, allowance: Allowance, report: Report, given_up: asyncio.Event, *events: Event
    ) -> None:
        """The delay is random, because calls that are repeated together conflict or overload again."""
        allowance.repeats += 1
        report(why, allowance.repeats, *events)
        await pause(_jitter() * backoff_s(allowance.repeats, FIRST_S, MOST_S), given_up)


class Connections(Protocol):
    """The connections to a database that a member can replace."""

    is_sqlite: bool

    async def replace_connections(self) -> None:
        """Close each connection once it is idle, because some may be read-only."""


class ProbedConnections(Connections, Protocol):
    """The connections of a handler without a table."""

    async def probe_database(self) -> object:
        """As a table's."""


class Database:
    """The database of a table, as one run of a member sees it. Without a probe, it has no outages."""

    def __init__(
        self,
        table: object,
        group: str,
        connections: Connections | None = None,
        *,
        are_lost: Callable[[], Awaitable[bool]] | None = None,
    ) -> None:
        """Without a table, `connections` are `ProbedConnections`. `are_lost` tells whether the database
        lacks positions that this member has stored."""
        self._has_table = table is not None
        self._probe: Callable[[], Awaitable[object]] | None
        self._probe = getattr(connections if table is None else table, "probe_database", None)
        if self._probe is not None and not is_async(self._probe):
            LOG.get().warning("group %s: `probe_database` is not used: it must be `async def`", group)
            self._probe = None
        self._connections = connections
        self._replaced_at = -inf
        self._late_at = -inf
        """The end of the last probe that has failed, or has taken `LATE_S`."""
        self._successes = 0
        """Counts the commits and the probes that have succeeded."""
        self._is_sqlite = connections is not None and connections.is_sqlite
        self._group = group
        self._probing = asyncio.Lock()  # a probe that has timed out keeps its thread
        self._probes = self._last_good_probe = 0
        """How many probes have begun, and the number of the last one that has succeeded."""
        self._servers: deque[object] = deque(maxlen=SERVERS_MAX)
        self._has_failed = False
        self._down_at = self._remind_at = 0.0
        self._are_lost = are_lost
        self.repeats = Repeats(group)
        self.error: Exception | None = None
        """The error of the last probe."""
        self.failures = 0
        """How many probes in a row have failed."""
        self.epoch = 0
        """Rises whenever the database may have lost commits."""
        self._troubled = asyncio.Event()

    async def watch(self) -> None:
        """Probe periodically until cancelled."""
        while self._probe is not None:
            await asyncio.sleep(PROBE_EVERY_S if self.error is None else MOST_S)
            with suppress(InvalidRequest, TimeoutError):
                if await self._probe_once() is None:
                    async with asyncio.timeout(PROBE_TIMEOUT_S):
                        await self._check_positions()

    async def _check_positions(self) -> None:
        epoch = self.epoch
        if self._are_lost is not None and await self._are_lost() and self.epoch == epoch:
            LOG.get().warning(
                "group %s: the table has older positions than this member has stored. It was restored or"
                " emptied, or the database has lost commits. The member continues from the table's"
                " positions",
                self._group,
            )
            self.begin_epoch()

    def begin_epoch(self) -> None:
        """Note that the database may have lost commits."""
        self.epoch += 1
        self._troubled.set()

    async def next_trouble(self) -> None:
        """Wait for the next failed probe or the next epoch."""
        self._troubled.clear()
        await self._troubled.wait()

    def note_commit(self) -> None:
        """Note that a handler has committed, which proves that the database is available."""
        self._successes += 1
        self._end_outage()

    async def wait(
        self, report: Report, given_up: asyncio.Event, *, shares: bool = False
    ) -> list[Exception]:
        """Probe until the database is known to be available, and return the probes' errors, one of each
        class. Raises `RetryAbandoned`, and `InvalidRequest` if waiting cannot help. With `shares`, the
        success of any probe that begins after this call is enough."""
        errors: dict[type, Exception] = {}
        failures, look = 0, partial(self._probe_until_any_success, self._probes if shares else inf)
        while self._probe is not None:
            error = None if given_up.is_set() else await unless_given_up(look(), given_up)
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

    async def _probe_until_any_success(self, after: float) -> Exception | None:
        """`_probe_once`, which any other success ends if it is slow. Only a probe shows a restart, so it
        gets `SLOW_S` first."""
        successes, look = self._successes, asyncio.create_task(self._probe_once(after))
        try:
            while not (await asyncio.wait([look], timeout=SLOW_S))[0]:
                if self._successes != successes:
                    return None
            return look.result()
        finally:
            look.cancel()

    async def wait_if_at_fault(
        self, error: BaseException, allowance: Allowance, report: Report, given_up: asyncio.Event
    ) -> bool:
        """Whether a call has failed because of the database, and is to be repeated without counting. Waits
        until the database is available. Raises `RetryAbandoned`."""
        cause = cause_of(error)
        if cause in (Cause.CONFLICT, Cause.DISK_FULL):
            if cause is Cause.DISK_FULL:
                self.repeats.log("the disk of the database is full", error)
            elif self._is_sqlite or allowance.repeats + 1 >= QUIET_CONFLICTS:
                self.repeats.log("the database is busy", error)
            await self.repeats.pause(waiting_for(error), allowance, report, given_up)
            return True
        if self._probe is None or not (self._has_table or cause in _SHOW_AN_OUTAGE):
            return False
        lacks_connection = cause is Cause.POOL_TIMEOUT or (cause in _SHOW_AN_OUTAGE and not self._is_sqlite)
        if given_up.is_set() and not lacks_connection:
            return False
        now = asyncio.get_running_loop().time
        epoch, slow_at = self.epoch, now() + SLOW_S
        try:
            errors = await self.wait(report, given_up)
        except InvalidRequest:  # waiting cannot help, as with a closed pool
            return False
        is_silent = bool(errors) or now() >= slow_at
        if cause is Cause.READ_ONLY:  # the probe may have got another connection than the call
            await unless_given_up(self._replace_connections(), given_up)
        if (errors and lacks_connection) or not all(map(is_timeout, errors)):
            allowance.renew()
            return True
        if (self.epoch != epoch or lacks_connection or is_silent) and allowance.take():
            LOG.get().info("group %s: no database connection, trying again: %r", self._group, error)
            await pause(allowance.wait_s, given_up)
            return True
        return False

    async def was_late_since(self, since: float) -> bool:
        """Probe, and return whether a probe has failed or was late since this time of the event loop."""
        if self._probe is not None:
            with suppress(InvalidRequest):
                await self._probe_once(self._probes)
        return self._late_at >= since

    async def _probe_once(self, after: float = inf) -> Exception | None:
        """Probe once and return the error, unless a probe later than number `after` has succeeded."""
        assert self._probe is not None
        async with self._probing:
            if self._probes == self._last_good_probe > after:
                return None
            self._probes += 1
            now = asyncio.get_running_loop().time
            successes, late_at = self._successes, now() + LATE_S
            try:
                async with asyncio.timeout(PROBE_TIMEOUT_S):
                    server = await self._probe()
            except InvalidRequest:
                self.error, self.failures = None, 0
                raise
            except Exception as error:  # whatever the database's library raises
                if self._successes == successes or not is_timeout(error):
                    self._note_failure(error)
                if isinstance(error, ReadOnlyDatabase):
                    await self._replace_connections()
            else:
                self._last_good_probe = self._probes
                self._note_success(server)
            if self.error is not None or now() >= late_at:
                self._late_at = now()
            return self.error

    async def _replace_connections(self) -> None:
        """Ask the table once in `MOST_S`, however many calls wait. It applies `take_replacement`."""
        now = asyncio.get_running_loop().time()
        if self._connections is None or now < self._replaced_at + MOST_S:
            return
        self._replaced_at = now
        try:
            async with asyncio.timeout(PROBE_TIMEOUT_S):
                await self._connections.replace_connections()
        except Exception as error:  # whatever the database's library raises
            self.repeats.log("the read-only connections were not replaced", error)

    def _note_failure(self, error: Exception) -> None:
        now = asyncio.get_running_loop().time()
        if self.error is None:
            self._down_at = self._remind_at = now
        if isinstance(error, RestoreInProgress):  # handlers could succeed, so the claims end now
            self.begin_epoch()
        self._troubled.set()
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
            self.begin_epoch()
        self._has_failed = False


class Outage(Enum):
    """What could not take a handler's write."""

    STORE = auto()
    DATABASE = auto()


async def wait_out(
    error: BaseException,
    database: Database,
    allowance: Allowance,
    report: Report,
    given_up: asyncio.Event,
    *,
    events: Sequence[Event],
    probe_store: Callable[[], Awaitable[AllsourceError | None]] | None,
    is_blocked: Callable[[Outcomes], bool],
) -> Outage | None:
    """Decide whether a handler's failure is an attempt, and return None if it is. Otherwise wait until the
    call is to be repeated. Without `probe_store`, the store's errors count. Raises `RetryAbandoned`."""

    async def wait(refusal: AllsourceError) -> None:
        database.repeats.log("the handler waits for the store", refusal)
        await database.repeats.pause(_waiting_for_store(refusal), allowance, report, given_up, *events)
        if given_up.is_set():
            raise RetryAbandoned

    if isinstance(error, Park | RetryAfter):  # the handler has decided, whatever the cause was
        allowance.refusals = 0
        return None
    if probe_store is None or (refusal := store_outage_in(error, sys.exception())) is None:
        return await _wait_if_probes_fail(error, database, allowance, report, given_up, wait)
    await wait(refusal)
    if not may_be_overload(refusal):
        return Outage.STORE
    # Most refusals are single, and their repetition should not depend on unrelated partitions.
    while allowance.refusals and (refusal := await unless_given_up(probe_store(), given_up)):
        if not may_be_overload(refusal):
            return Outage.STORE
        await wait(refusal)
    if given_up.is_set():
        raise RetryAbandoned
    if allowance.outcomes and is_blocked(allowance.outcomes):
        return Outage.STORE
    allowance.refusals += 1
    return Outage.STORE if allowance.refusals <= FREE_REFUSALS else None


async def _wait_if_probes_fail(
    error: BaseException,
    database: Database,
    allowance: Allowance,
    report: Report,
    given_up: asyncio.Event,
    wait_for_store: Callable[[AllsourceError], Awaitable[None]],
) -> Outage | None:
    """`wait_out`, for an error that is not the store's."""
    probed = await _probed_at_timeout(error, given_up)
    if probed.refusal is not None:
        await wait_for_store(probed.refusal)
        return Outage.STORE
    if await database.wait_if_at_fault(error, allowance, report, given_up):
        return Outage.DATABASE
    if probed.was_late and allowance.timeouts < FREE_TIMEOUTS:
        allowance.timeouts += 1
        database.repeats.log("the store or the database has responded late", error)
        return Outage.DATABASE
    allowance.refusals = 0
    return None


async def _probed_at_timeout(error: BaseException, given_up: asyncio.Event) -> Probed:
    """The error of a rollback can have replaced the timeout. Raises `RetryAbandoned`."""
    earlier = list(error_chain(outer)) if (outer := sys.exception()) else []  # see `store_outage_in`
    for each in error_chain(error):
        if isinstance(each, HandlerTimeout) and each not in earlier:
            if (probed := await unless_given_up(each.probe, given_up)) is None:
                raise RetryAbandoned
            return probed
    return Probed(None, was_late=False)


def _waiting_for_store(error: AllsourceError) -> str:
    """The message is left out, because it can name streams that a reader of the state may not see."""
    named = [f"{key} {error.details[key]}" for key in ("partition", "limit") if key in error.details]
    return f"the handler waits for the store: {', '.join([type(error).__name__, *named])}"
