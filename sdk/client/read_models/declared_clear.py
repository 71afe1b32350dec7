"""The `clear` of `read_model`. It runs in a transaction like the handler's, so it gets the same kind of
connection or session, and cannot commit."""

import inspect
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from allsource.client.consuming.results import as_async, check_has_run, finish, may_be_async
from allsource.client.read_models.driver import Driver, Statement
from allsource.client.read_models.open_transaction import CannotShare, ended_by_handler, run_blocking
from allsource.client.read_models.settings_watch import Watch, watching
from allsource.storage.model.arguments import describe_value, is_async
from allsource.storage.model.errors import InvalidRequest

_NO_EVENT: Any = None


def check_clear(clear: object, driver: Driver, *, in_threads: bool) -> None:
    """Raise `InvalidRequest` unless it can be called. SQLite in the event loop takes both kinds."""
    if in_threads if is_async(clear) else driver.is_awaited and not may_be_async(clear):
        kind = "a plain function" if in_threads else "an `async def`"
        raise InvalidRequest(f"clear must be {kind}, as the handler is, not {describe_value(clear)}")


class DeclaredClear:
    """A table's `rebuild` gets it in place of the function. An overriding method can still call it."""

    def __init__(self, clear: Callable[[Any], Any], *, is_awaited: bool) -> None:
        self._clear = as_async(clear, "clear") if is_awaited else clear
        self._is_awaited = is_awaited

    def __call__(self, connection: Any) -> Any:
        if is_async(self._clear) and not self._is_awaited:  # the rows would stay, and be applied again
            raise InvalidRequest(
                "clear must be a plain function, because the table's own `rebuild` calls it, not"
                f" {describe_value(self._clear)}"
            )
        result = self._clear(connection)
        if self._is_awaited:
            return finish(result, "clear")
        check_has_run(result, "clear")
        return result

    async def transact(self, driver: Driver, statements: Sequence[Statement]) -> None:
        """Run the statements and then the function, in one transaction."""
        if driver.threads is None or is_async(self._clear):
            await driver.in_turn(self._transact(driver, statements), writes=True)
        else:
            await driver.threads.call(lambda: run_blocking(self._transact(driver, statements)))

    async def _transact(self, driver: Driver, statements: Sequence[Statement]) -> None:
        """The table can learn something about another connection, and ask for the call again."""
        while True:
            with watching() as watch, suppress(CannotShare):
                await self._transact_once(driver, statements, watch)
                return

    async def _transact_once(self, driver: Driver, statements: Sequence[Statement], watch: Watch) -> None:
        has_cleared = False
        async with driver.open() as opened:
            for statement in statements:
                await opened.send(statement)
            async with opened.guarded(is_sqlite=driver.is_sqlite):
                with watch:
                    await opened.call(partial(self._as_handler, driver), _NO_EVENT)
            has_cleared = True
        if not has_cleared:  # the library has swallowed the exception, as psycopg does with its `Rollback`
            raise ended_by_handler()

    async def _as_handler(self, driver: Driver, _: object, connection: Any) -> None:
        """In the event loop, the wrapper of an `async def` cannot have run it."""
        if is_async(self._clear) or (driver.threads is None and is_async(inspect.unwrap(self._clear))):
            await finish(as_async(self._clear, "clear")(connection), "clear")
        else:
            result = self._clear(connection)
            check_has_run(await result if inspect.isawaitable(result) else result, "clear")
