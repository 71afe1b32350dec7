"""A consumer's table on a database of Django's ORM.

Django has one connection for each thread, and checks and closes it only around a request. A consumer has no
requests. So a thread closes its connections after a failure, which replaces a stale one, and when it ends.
"""

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, nullcontext
from contextvars import copy_context
from functools import partial
from typing import Any

from django.db import connections, transaction

from allsource.client.consuming.options import Context
from allsource.client.read_models.blocking_tables import THREADS_MAX, BlockingDriver, send_to_cursor
from allsource.client.read_models.driver import Outcome, Statement
from allsource.client.read_models.hooks import run_hook
from allsource.client.read_models.open_transaction import Handler, OpenTransaction
from allsource.client.read_models.search_path import is_present
from allsource.client.read_models.settings_watch import note
from allsource.client.read_models.tables import _CREATE, TABLE, SqlTable
from allsource.client.read_models.threads import Threads
from allsource.django.connections import replace_pooled, return_pooled
from allsource.django.other_aliases import OtherAliases
from allsource.storage.model.arguments import describe_value
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import Event


class DjangoTable(SqlTable):
    """A table in the PostgreSQL or SQLite database with the alias `using`. A migration of the app
    `allsource.django` creates it."""

    _sql_driver: _DjangoDriver

    def __init__(self, using: str = "default") -> None:
        if using not in connections:
            raise InvalidRequest(f"the setting DATABASES has no alias {describe_value(using)}")
        super().__init__(_DjangoDriver(using))
        self._using = using

    def advance(self, context: Context) -> None:
        """Record the event as handled. Call it once, in the `transaction.atomic()` of the event's effects.
        Raises `PartitionLost` if the event was already handled, or if another member has claimed the
        partition."""
        connection = connections[self._using]
        self._sql_rows.advance(
            context, partial(self._sql_driver.send, connection), in_transaction=connection.in_atomic_block
        )
        self._sql_driver.others.after_advance(connection)


class _DjangoDriver(BlockingDriver):
    def __init__(self, using: str) -> None:
        threads = Threads(connections.close_all, THREADS_MAX, return_pooled)
        super().__init__(connections[using].vendor, threads)
        self._using, self.others = using, OtherAliases()

    async def replace_connections(self) -> None:
        """The table's threads hold a connection each. A handler's thread closes its own when it fails."""
        await self.threads.call(partial(replace_pooled, self._using))
        self.threads.retire()

    @contextmanager
    def _transaction(self) -> Iterator[Any]:
        with transaction.atomic(self._using):
            yield connections[self._using]

    @asynccontextmanager
    async def open(self) -> AsyncIterator[OpenTransaction]:
        async with super().open() as opened:
            connection, depth = opened.connection, len(opened.connection.atomic_blocks)
            with nullcontext() if self.is_sqlite else connection.execute_wrapper(_execute):
                yield opened._replace(
                    driver=connection.connection,
                    is_usable=lambda: (
                        not connection.needs_rollback and len(connection.atomic_blocks) == depth
                    ),
                    invoke=partial(_call, self.others),
                )

    def send(self, connection: Any, statement: Statement) -> Outcome:
        with connection.cursor() as cursor:
            return send_to_cursor(cursor, statement)


def _execute(execute: Callable[..., Any], sql: Any, parameters: Any, many: bool, context: Any) -> Any:
    note(sql, context["cursor"].cursor)
    return execute(sql, parameters, many, context)


async def _call(others: OtherAliases, handler: Handler, event: Event, connection: Any) -> None:
    """Call the handler, and tie its `on_commit` callbacks to the call."""
    first = len(connection.run_on_commit)
    with others.during_call(connection):
        await handler(event, connection)
    context, callbacks = copy_context(), connection.run_on_commit
    callbacks[first:] = [
        (ids, partial(run_hook, context, each), *rest) for ids, each, *rest in callbacks[first:]
    ]


def create_positions(connection: Any) -> None:
    """Create the table of positions for a migration, unless the connection has it."""
    with connection.cursor() as cursor:
        if connection.vendor == "postgresql":
            cursor.execute(f"SELECT {is_present(TABLE)}")
            if cursor.fetchone()[0]:
                return
        cursor.execute(_CREATE)
