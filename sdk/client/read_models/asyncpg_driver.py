"""The driver of a `PostgresTable`."""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, nullcontext
from functools import partial
from typing import Any

from allsource.client.consuming.outages import take_replacement
from allsource.client.read_models.driver import STATEMENT_TIMEOUT_S, Driver, Outcome, Statement
from allsource.client.read_models.open_transaction import OpenTransaction
from allsource.client.read_models.settings_watch import noting_asyncpg


class AsyncpgDriver(Driver):
    """`pool` returns a pool or a single connection. A subclass of the table may create it later."""

    def __init__(self, pool: Callable[[], Any]) -> None:
        super().__init__("postgresql", is_awaited=True)
        self._pool = pool

    def read_model_obstacle(self, *, in_threads: bool) -> str:
        is_single = hasattr(self._pool(), "is_in_transaction")
        return "has a single connection, and a read model needs a pool" if is_single else ""

    async def replace_connections(self) -> None:
        if take_replacement(self._pool()):
            await self._pool().expire_connections()

    async def transact(
        self, statements: Sequence[Statement], then: Callable[[Any], Any] | None = None
    ) -> Outcome:
        async with self._connect() as connection, connection.transaction():
            outcomes = [await self.send(connection, statement) for statement in statements]
            if then is not None:
                await then(connection)
        return outcomes[-1]

    @asynccontextmanager
    async def open(self) -> AsyncIterator[OpenTransaction]:
        async with self._connect() as connection, connection.transaction():
            with noting_asyncpg(connection):
                yield OpenTransaction(connection, connection, partial(self.send, connection))

    async def execute(self, *statement: Any) -> Outcome:
        """Raises `TimeoutError` if the server is silent."""
        async with asyncio.timeout(STATEMENT_TIMEOUT_S), self._connect() as connection:
            try:
                return await self.send(connection, statement)
            except asyncio.CancelledError:
                if connection is not self._pool():
                    connection.terminate()  # or else the pool would wait for the server's response
                raise

    async def send(self, connection: Any, statement: Statement) -> Outcome:
        """Run one statement on a connection."""
        if statement[0].lstrip().startswith("SELECT") or "RETURNING" in statement[0]:
            return Outcome(0, await connection.fetch(*statement))
        count = (await connection.execute(*statement)).rpartition(" ")[2]
        return Outcome(int(count) if count.isdigit() else 0, [])

    def _connect(self) -> Any:
        pool = self._pool()
        return pool.acquire() if hasattr(pool, "acquire") else nullcontext(pool)
