"""A consumer's table on a database of Django's ORM.

Django has one connection for each thread, and checks and closes it only around a request. A consumer has no
requests. So a thread closes its connections after a failure, which replaces a stale one, and when it ends.
"""

from __future__ import annotations

import re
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
from allsource.storage.model.arguments import describe_value
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import Event

_WRITES = re.compile(
    r"\b(INSERT\s+(OR\s+\w+\s+)?INTO|UPDATE\s+\S+\s+SET|DELETE\s+FROM|MERGE\s+INTO)\b", re.I
)


class DjangoTable(SqlTable):
    """A table in the PostgreSQL or SQLite database with the alias `using`. A migration of the app
    `allsource.django` creates it."""

    _sql_driver: BlockingDriver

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
        _guard_others(connection)


class _DjangoDriver(BlockingDriver):
    def __init__(self, using: str) -> None:
        threads = Threads(connections.close_all, THREADS_MAX, return_pooled)
        super().__init__(connections[using].vendor, threads)
        self._using = using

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
                    invoke=_call,
                )

    def send(self, connection: Any, statement: Statement) -> Outcome:
        with connection.cursor() as cursor:
            return send_to_cursor(cursor, statement)


def _execute(execute: Callable[..., Any], sql: Any, parameters: Any, many: bool, context: Any) -> Any:
    note(sql, context["cursor"].cursor)
    return execute(sql, parameters, many, context)


class _WriteGuard:
    """An execute wrapper for this thread's other databases. While a position's transaction is open, a write
    there would commit apart from it, and be repeated."""

    def __init__(self, own: Any) -> None:
        self._own, self._blocks = own, own.atomic_blocks[-1:]

    def __call__(
        self, execute: Callable[..., Any], sql: Any, parameters: Any, many: bool, context: Any
    ) -> Any:
        if any(block in self._own.atomic_blocks for block in self._blocks) and _WRITES.search(str(sql)):
            alias = context["connection"].alias
            raise InvalidRequest(
                f"a read model writes only to the database of its table, and not to {alias!r}. Pass"
                f" DjangoTable(using={alias!r}), or write in `transaction.on_commit`"
            )
        return execute(sql, parameters, many, context)


def _guard_others(own: Any) -> None:
    """Django removes the last wrapper when a block ends, so the guard comes first."""
    for other in connections.all():
        if other.alias != own.alias:
            kept = [each for each in other.execute_wrappers if not isinstance(each, _WriteGuard)]
            other.execute_wrappers[:] = [_WriteGuard(own), *kept]


async def _call(handler: Handler, event: Event, connection: Any) -> None:
    """Call the handler, and tie its `on_commit` callbacks to the call."""
    first = len(connection.run_on_commit)
    _guard_others(connection)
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
