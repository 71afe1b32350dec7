"""`Relay`: runs one term after another, while it has the outbox's lease.

The lease only keeps two relays from fencing each other in turns. Correctness does not depend on it, or on a
clock (`term`).
"""

import asyncio
import hashlib
import time
from contextlib import suppress

from allsource.client.client import Client, uses_database
from allsource.client.consuming.retry import pause
from allsource.client.errors import ClientClosed, ConnectionRefused
from allsource.outbox.binding import another_store, has_fence, is_of_a_test, prefix_of, stamp_of
from allsource.outbox.databases import database_of
from allsource.outbox.held import check_none_held
from allsource.outbox.table import OutboxTable
from allsource.outbox.term import LOG, Term, fence_of
from allsource.storage.model.arguments import flag
from allsource.storage.model.backoff import IDLE_POLL_S, poll_interval_s
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import (
    AccessDenied,
    AllsourceError,
    InvalidRequest,
    MarkRefused,
    StorageFault,
    Unavailable,
)

LEASE_S = 3.0
_STANDBY_S = 0.25
_IDLE_POLL_S = 0.04
"""The relay polls, because PostgreSQL's NOTIFY would make the application's commits wait for each other."""
_FIRST_RETRY_S, _LAST_RETRY_S = 0.05, 1.0
_LOG_INTERVAL_S = 60.0
_VACUUM_INTERVAL_S = 60.0
"""Autovacuum waits for 50 deleted rows, which can take a quiet application weeks."""
_PERMANENT = (AccessDenied, ClientClosed, ConnectionRefused, InvalidRequest, StorageFault)


class Relay:
    """Moves the committed rows of an outbox into the store, each exactly once, and deletes them.

    `client` is an open `Client`. `url` is `postgresql://...`, which needs asyncpg, or `sqlite:///...`.
    Several relays may run: one is active, and another takes over within about three seconds of its death.
    They log to the logger `allsource.relay`. With `once`, a relay stops when it finds no row to send, and
    raises `Rejected` if a row is held.

    `is_active` is whether this relay is the one that moves the rows. `last_error` is the failure that it is
    waiting out, or None.
    """

    def __init__(self, client: Client, url: str, *, once: bool = False) -> None:
        if not isinstance(client, Client):
            raise InvalidRequest(f"a relay needs an asynchronous Client, not a {type(client).__name__}")
        self.is_active = False
        self.last_error: AllsourceError | None = None
        self._client, self._url = client, url
        self._idle_poll_s = IDLE_POLL_S if uses_database(client) else _IDLE_POLL_S
        """A database that is also the store gets no more polls than the client sends it."""
        self._once = flag("once", once)
        self._database = database_of(url)
        self._table = OutboxTable(self._database)
        self._outbox: str | None = None
        """The outbox's identity in the last term."""
        self._stamp = ""
        """That of the client's store, once the outbox is known to belong to it."""
        self._stop = asyncio.Event()
        self._is_running = False
        self._retry_s = _FIRST_RETRY_S
        self._reported_at = 0.0

    def stop(self) -> None:
        """Finish the appends in flight and let `run` return, even if it has not started yet."""
        self._stop.set()

    async def run(self) -> None:
        """Relay until `stop`. It waits out outages of the database and the cluster, and is safe to cancel.

        Raises `StorageFault` if the database rejects the login or has no outbox, and `ConnectionRefused` or
        `AccessDenied` if the cluster rejects the relay itself. Raises `InvalidRequest` if the outbox
        belongs to another store than the client's.
        """
        if self._is_running:
            raise InvalidRequest("this relay is already running")
        self._is_running = True
        try:
            while not self._stop.is_set():
                try:
                    await self._lead_or_stand_by()
                except _PERMANENT:
                    raise
                except AllsourceError as error:
                    self._report(error)
                    await pause(self._retry_s, self._stop)
                    self._retry_s = min(2 * self._retry_s, _LAST_RETRY_S)
        finally:
            self._is_running = self._database.awaits_tables = False
            await self._database.close()
        if self._once:
            await self._vacuum()
            await check_none_held(self._url)

    async def _lead_or_stand_by(self) -> None:
        if not self._stamp:  # a relay with the wrong store must not wait as a standby
            await self._check_store(await self._table.identity())
        outbox = await self._table.lease(LEASE_S, self._stamp)
        if outbox is None:
            self._recovered()
            if self._once and not await self._table.page():
                self.stop()
            await pause(max(_STANDBY_S, self._idle_poll_s), self._stop)
            return
        renewing = asyncio.create_task(self._renew(outbox))
        vacuuming = asyncio.create_task(self._vacuum_regularly())
        try:
            if not await self._check_store(outbox):
                return
            await self._warn_if_recreated(outbox)
            await self._warn_if_stranded()
            await self._lead(Term(self._client, self._table, outbox), renewing)
        finally:
            self.is_active = False
            renewing.cancel()
            vacuuming.cancel()
            await asyncio.gather(renewing, vacuuming, return_exceptions=True)
            with suppress(AllsourceError, TimeoutError):  # the lease then expires
                async with asyncio.timeout(LEASE_S):
                    await self._table.end_lease()

    async def _check_store(self, outbox: str | None) -> bool:
        """Whether the outbox with this identity belongs to the client's store. If not, it raises, or
        removes the identity that an earlier test has left."""
        # First, so that a user without grants is told of the one that a relay needs.
        self._table.prefix = await prefix_of(self._client)
        is_fenced = await has_fence(self._client, outbox, self._table.prefix)
        stamp = await stamp_of(self._client)
        is_own = outbox is None or is_fenced or outbox.endswith(stamp)
        if outbox is not None and not is_own:
            if not is_of_a_test(outbox):
                raise another_store()
            await self._table.forget(outbox)
        self._stamp = stamp
        return is_own

    async def _warn_if_recreated(self, outbox: str) -> None:
        """A running relay sees another identity. A starting one finds none, although a mark in the store
        says that a relay has served this location before."""
        digest = hashlib.sha256(ascii(self._database.location).encode()).hexdigest()
        name = fence_of(f"{self._table.prefix}at:{digest[:32]}")
        was_served = (await self._client.read_mark(0, name)).generation > 0
        if outbox != self._outbox and (self._outbox or (was_served and outbox == self._table.created)):
            LOG.warning(
                "the outbox was recreated, emptied or replaced, so appends that were committed and not yet"
                " stored may be lost. If that was not intended, look for them in a backup of the table"
                " allsource_outbox"
            )
        self._outbox = outbox
        if not was_served:
            await self._client.move_marks(0, [Mark(name, 0, 1)])

    async def _warn_if_stranded(self) -> None:
        for name in await self._table.stranded():
            LOG.warning(
                "%s has appends that are not stored, and this relay serves another outbox, which comes"
                " earlier on the search path. To store them, run a relay with ?schema=NAME in its URL",
                name,
            )

    async def _lead(self, term: Term, renewing: asyncio.Task[None]) -> None:
        def must_end() -> bool:
            return self._stop.is_set() or renewing.done()

        await term.begin()
        if self.last_error is None:
            LOG.info("this relay is active")
        self.is_active = self._database.awaits_tables = True
        found_at = reviewed_at = time.monotonic()
        while not must_end():
            if time.monotonic() - reviewed_at >= _LOG_INTERVAL_S:
                await term.review()
                reviewed_at = time.monotonic()
            found = await term.relay_page(must_end)
            self._recovered()
            if found:
                found_at = time.monotonic()
            elif self._once:
                self.stop()
            else:
                await asyncio.sleep(poll_interval_s(time.monotonic() - found_at, self._idle_poll_s))
        if renewing.done():
            renewing.result()

    async def _renew(self, outbox: str) -> None:
        """Return when the lease is lost, or the outbox has another identity."""
        found: str | None = outbox
        while found == outbox:
            await asyncio.sleep(LEASE_S / 4)
            found = await self._table.renew(outbox, LEASE_S, self._stamp)
        if found is None:
            LOG.info("another relay has taken over")

    async def _vacuum_regularly(self) -> None:
        while True:
            await asyncio.sleep(_VACUUM_INTERVAL_S)
            await self._vacuum()

    async def _vacuum(self) -> None:
        database = database_of(self._url)
        try:
            await database.vacuum()
        except AllsourceError as error:
            LOG.warning("the outbox's files may keep rows that are stored: %s", error.message)
        finally:
            await database.close()

    def _report(self, error: AllsourceError) -> None:
        if isinstance(error, MarkRefused):
            error = Unavailable(
                "another relay has fenced this one; if that repeats, it serves a copy of the database"
            )
        if self.last_error is None or time.monotonic() - self._reported_at >= _LOG_INTERVAL_S:
            self._reported_at = time.monotonic()
            LOG.warning("the relay is interrupted, and keeps trying: %s [%s]", error.message, error.code)
        self.last_error = error

    def _recovered(self) -> None:
        if self.last_error is not None:
            LOG.info("the relay continues")
        self.last_error, self._retry_s = None, _FIRST_RETRY_S
