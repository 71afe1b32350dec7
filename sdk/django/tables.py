"""A consumer's table on a database of Django's ORM.

Django has one connection for each thread, and checks and closes it only around a request. A consumer has no
requests. So a thread closes its connections after a failure, which replaces a stale one, and when it ends.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from typing import Any

from django.db import connections, transaction

from allsource.client.consuming.log import LOG
from allsource.client.consuming.options import Context
from allsource.client.read_models.blocking_tables import BlockingTable, send_to_cursor
from allsource.client.read_models.open_transaction import OpenTransaction
from allsource.client.read_models.search_path import is_present
from allsource.client.read_models.tables import _CREATE, TABLE, Outcome, Statement
from allsource.django.connections import replace_pooled, return_pooled
from allsource.storage.model.arguments import describe_value
from allsource.storage.model.errors import InvalidRequest


class DjangoTable(BlockingTable):
    """A table in the PostgreSQL or SQLite database with the alias `using`. A migration of the app
    `allsource.django` creates it."""

    def __init__(self, using: str = "default") -> None:
        super().__init__(connections.close_all, return_pooled)
        if using not in connections:
            raise InvalidRequest(f"the setting DATABASES has no alias {describe_value(using)}")
        self._set_dialect(connections[using].vendor)
        self._using = using

    def advance(self, context: Context) -> None:
        """Record the event as handled. Call it once, in the `transaction.atomic()` of the event's effects.
        Raises `PartitionLost` if the event was already handled, or if another member has claimed the
        partition."""
        connection = connections[self._using]
        self._sql_advance(
            context, partial(self._sql_send, connection), in_transaction=connection.in_atomic_block
        )

    async def _sql_prepare(self) -> None:
        """Leave the table to the migration."""

    async def _sql_replace_connections(self) -> None:
        """The table's threads hold a connection each. A handler's thread closes its own when it fails."""
        await self._sql_threads.call(partial(replace_pooled, self._using))
        self._sql_threads.retire()

    @contextmanager
    def _transaction(self) -> Iterator[Any]:
        with transaction.atomic(self._using):
            yield connections[self._using]

    @asynccontextmanager
    async def _sql_open(self) -> AsyncIterator[OpenTransaction]:
        """Django drops the later `on_commit` callbacks if one raises, and here they are other events'."""
        async with super()._sql_open() as opened:
            yield opened
            callbacks = opened.connection.run_on_commit
            callbacks[:] = [(ids, partial(_call_and_log, each), *rest) for ids, each, *rest in callbacks]

    def _sql_opened(self, opened: OpenTransaction) -> OpenTransaction:
        connection = opened.connection
        return opened._replace(
            driver=connection.connection, is_usable=lambda: not connection.needs_rollback
        )

    def _sql_send(self, connection: Any, statement: Statement) -> Outcome:
        with connection.cursor() as cursor:
            return send_to_cursor(cursor, statement)


def _call_and_log(callback: Callable[[], object]) -> None:
    try:
        callback()
    except Exception:
        LOG.get().exception(
            "the on_commit callback %r of a read model has failed, and is not repeated", callback
        )


def create_positions(connection: Any) -> None:
    """Create the table of positions for a migration, unless the connection has it."""
    with connection.cursor() as cursor:
        if connection.vendor == "postgresql":
            cursor.execute(f"SELECT {is_present(TABLE)}")
            if cursor.fetchone()[0]:
                return
        cursor.execute(_CREATE)
