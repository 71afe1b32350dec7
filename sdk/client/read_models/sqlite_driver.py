"""The driver of a `SqliteTable`."""

from __future__ import annotations

import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Sequence
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager, nullcontext
from typing import TYPE_CHECKING, Any
from weakref import WeakValueDictionary

from allsource.client.read_models.driver import Driver, Outcome, Statement, with_placeholders
from allsource.client.read_models.open_transaction import OpenTransaction
from allsource.client.read_models.sqlite_turns import HandlerLock, Turns
from allsource.client.read_models.threads import Threads
from allsource.storage.concurrency.threads import start_thread
from allsource.storage.model.errors import InvalidRequest

if TYPE_CHECKING:
    import sqlite3

_LOCKS: WeakValueDictionary[int, threading.RLock] = WeakValueDictionary()
"""By the id of a connection, which several tables may share."""


class SqliteDriver(Driver):
    """Uses the handlers' connection, on which it first runs the statement `create`."""

    def __init__(self, connection: sqlite3.Connection, create: str) -> None:
        super().__init__("sqlite")
        self._connection = connection
        self._lock = _LOCKS.setdefault(id(connection), threading.RLock())
        with self._lock, _sqlite_transaction(connection):
            connection.execute(create)
            self._turns = Turns(connection)

    def check_thread(self) -> None:
        import sqlite3

        try:
            self._connection.cursor().close()
        except sqlite3.ProgrammingError as error:
            if "thread" in str(error):
                raise InvalidRequest(
                    "this consumer runs in another thread than the one that has opened its table's"
                    " connection: open that with check_same_thread=False"
                ) from error

    def share_between_threads(self) -> AbstractContextManager[object]:
        """Run the statements in a thread from now on."""
        errors: list[Exception] = []

        def use() -> None:
            try:
                self._connection.cursor().close()
            except Exception as error:
                errors.append(error)

        start_thread(use, "allsource-sqlite").join()
        if errors:
            raise InvalidRequest(
                "the handlers of a blocking consumer run in threads: open the table's connection with"
                f" check_same_thread=False ({errors[0]})"
            )
        self.threads = self.threads or Threads(threads_max=1)
        return HandlerLock(self._connection, self._lock)

    async def transact(
        self, statements: Sequence[Statement], then: Callable[[Any], Any] | None = None
    ) -> Outcome:
        connection = self._connection
        # A read must not commit what a handler has left. But with autocommit=False, only a commit ends its
        # lock.
        is_read = statements[0][0].startswith(("SELECT", "PRAGMA"))
        ends = not is_read or getattr(connection, "autocommit", None) is False

        def transact() -> Outcome:
            with self._lock, _sqlite_transaction(connection) if ends else nullcontext():
                if then is not None and not connection.in_transaction:
                    connection.execute("BEGIN IMMEDIATE")
                outcomes = [self.send(statement) for statement in statements]
                if then is not None:
                    then(connection)
            return outcomes[-1]

        if self.threads is not None:
            return await self.threads.call(transact)
        await self._turns.wait(writes=not is_read)
        return transact()

    def in_turn(self, call: Coroutine[Any, Any, None], *, writes: bool) -> Coroutine[Any, Any, None]:
        return self._turns.run(call, writes=writes) if writes or self.threads is None else call

    @asynccontextmanager
    async def open(self) -> AsyncIterator[OpenTransaction]:
        async def send(statement: Statement) -> Outcome:
            return self.send(statement)

        connection = self._connection
        with self._lock, _sqlite_transaction(connection):
            if not connection.in_transaction:
                connection.execute("BEGIN IMMEDIATE")
            yield OpenTransaction(connection, connection, send)

    def send(self, statement: Statement) -> Outcome:
        """Run one statement in the current transaction."""
        cursor = self._connection.execute(*with_placeholders(statement, "?"))
        cursor.row_factory = None
        return Outcome(cursor.rowcount, cursor.fetchall())


@contextmanager
def _sqlite_transaction(connection: sqlite3.Connection) -> Iterator[None]:
    """`with connection`, which does nothing with autocommit=True."""
    if getattr(connection, "autocommit", None) is not True:
        with connection:
            yield
        return
    try:
        yield
        if connection.in_transaction:
            connection.execute("COMMIT")
    finally:
        if connection.in_transaction:
            connection.execute("ROLLBACK")
