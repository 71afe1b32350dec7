"""`Driver`: all that the built-in tables and a member need from a database library.

A table has the SQL and the decisions, and its driver runs the statements. Applications subclass the tables,
so these methods are on an object of their own, where no name of a subclass can replace them.
"""

import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, nullcontext
from typing import Any, NamedTuple

from allsource.client.read_models.open_transaction import OpenTransaction
from allsource.client.read_models.threads import Threads
from allsource.storage.model.errors import InvalidRequest

STATEMENT_TIMEOUT_S = 30.0
"""How long a table on an asynchronous driver waits for one of its own statements."""
_NUMBERED = re.compile(r"\$(\d)")

Statement = tuple[Any, ...]
"""SQL with the placeholders `$1`, `$2` and so on, followed by its arguments."""


class Outcome(NamedTuple):
    """The result of a statement."""

    changed: int
    rows: Sequence[Sequence[Any]]


def with_placeholders(statement: Statement, placeholder: str) -> tuple[str, list[Any]]:
    """A statement's SQL and arguments, for a driver whose placeholders have no numbers."""
    sql = statement[0]
    return _NUMBERED.sub(placeholder, sql), [statement[int(number)] for number in _NUMBERED.findall(sql)]


def commits_each(connection: Any) -> bool:
    """Whether a connection of sqlite3 or psycopg would commit its next statement at once."""
    is_automatic = getattr(connection, "autocommit", None) is True
    if hasattr(connection, "in_transaction"):
        return (is_automatic or connection.isolation_level is None) and not connection.in_transaction
    return is_automatic and getattr(getattr(connection, "info", None), "transaction_status", 0) == 0


class Driver(ABC):
    """Runs statements and transactions with one library."""

    def __init__(self, dialect: str, *, is_awaited: bool = False) -> None:
        if dialect not in ("postgresql", "sqlite"):
            raise InvalidRequest(f"a table needs PostgreSQL or SQLite, and this database is {dialect}")
        self.is_sqlite = dialect == "sqlite"
        self.is_awaited = is_awaited
        """Whether the handler awaits `advance`, and a rebuild its `clear`."""
        self.threads: Threads | None = None
        """Where the statements of a blocking library run."""

    @abstractmethod
    async def transact(
        self, statements: Sequence[Statement], then: Callable[[Any], Any] | None = None
    ) -> Outcome:
        """Run the statements, and `then` with the connection, in one transaction. Returns the outcome of
        the last statement."""

    @abstractmethod
    def open(self) -> AbstractAsyncContextManager[OpenTransaction]:
        """A transaction for a read model. It commits unless the block raises."""

    async def execute(self, *statement: Any) -> Outcome:
        """Run one statement, and commit it."""
        return await self.transact([statement])

    async def value(self, *statement: Any) -> Any:
        """The first value of a statement's result; None if it has no rows."""
        rows = (await self.execute(*statement)).rows
        return rows[0][0] if rows else None

    async def replace_connections(self) -> None:  # noqa: B027
        """Have the pool close its connections, each once it is idle, because some may be read-only."""

    def read_model_obstacle(self, *, in_threads: bool) -> str:
        """Why a read model cannot use `open`, as the rest of a sentence about the table; else empty."""
        return ""

    def in_turn(self, call: Coroutine[Any, Any, None], *, writes: bool) -> Coroutine[Any, Any, None]:
        """Wrap a call that can have a transaction in the event loop. With `writes`, it begins with one."""
        return call

    def check_thread(self) -> None:
        """Raise `InvalidRequest` if the connection works only in another thread than the calling one."""
        return

    def share_between_threads(self) -> AbstractContextManager[object]:
        """Prepare for handlers in threads. Returns the lock that each handler must hold."""
        return nullcontext()

    def close(self) -> None:
        """End the threads, which closes their connections. A later statement starts new ones."""
        if self.threads is not None:
            self.threads.close()
