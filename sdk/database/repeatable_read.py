"""Lets `export` read a database as of one moment, as pg_dump does.

A node finds in its log which timers were pending at an exported position. A database has only the newest
ones, so an export that followed the application's writes would never catch up with them.
"""

import asyncio
from contextlib import AsyncExitStack
from functools import partial
from typing import Any

from allsource.database.store import Store
from allsource.storage.postgres.driver import set_statement
from allsource.storage.postgres.failures import connection_errors, explain
from allsource.storage.postgres.liveness import repeating
from allsource.storage.postgres.pool import Pool

_NO_TIMEOUTS = {"idle_in_transaction_session_timeout": "0", "lock_timeout": "0"}


class _RepeatableReadPool(Pool):
    """Runs all queries in one transaction. After an error, the next query begins a later one."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._lock, self._holding = asyncio.Lock(), AsyncExitStack()
        self._reader: Any = None

    async def fetch(self, query: str, *arguments: Any) -> list[Any]:
        async with self._lock:
            try:
                return await repeating(partial(self._read, query, arguments))
            except connection_errors() as error:
                raise explain(error, self._target) from error

    async def _read(self, query: str, arguments: tuple[Any, ...]) -> list[Any]:
        try:
            if self._reader is None:
                self._reader = await self._holding.enter_async_context(self.connection())
                settings = self._settings | _NO_TIMEOUTS
                await self._reader.execute(
                    f"BEGIN ISOLATION LEVEL REPEATABLE READ; {set_statement(settings, local=True)}"
                )
            return list(await self._reader.fetch(query, *arguments))
        except connection_errors():
            await self._end()
            raise

    async def _end(self) -> None:
        self._reader = None
        await self._holding.__aexit__(
            ConnectionError, ConnectionError(), None
        )  # which drops the connection

    async def drain(self) -> None:
        """The transaction's connection is in use until `close`, so there is nothing to wait for."""

    async def close(self) -> None:
        await self._end()
        await super().close()


class RepeatableReadStore(Store):
    """A store for a client that only reads."""

    _pool_class = _RepeatableReadPool
