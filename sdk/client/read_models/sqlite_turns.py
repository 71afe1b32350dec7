"""Keeps the coroutines that share a SQLite connection out of each other's transactions.

A commit or a rollback applies to the whole connection. So while a call is suspended inside its transaction,
no other call continues, and the table runs no statement. Calls that wait outside their transactions still
overlap. Only a call's own task is watched, and not the tasks that it starts.
"""

from __future__ import annotations

import asyncio
import sqlite3
import types
from collections.abc import Coroutine, Generator
from contextlib import closing, suppress
from contextvars import ContextVar
from typing import Any

_CALL: ContextVar[object] = ContextVar("allsource.sqlite_call", default=None)
_BUSY = 5


class Turns:
    """The turns on one connection."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._connection = connection
        self._owner: object = None
        """The call that is suspended inside its transaction."""
        self._ended = asyncio.Event()

    async def wait(self) -> None:
        """Return when no other call is inside a transaction."""
        while self._owner is not None and self._owner is not _CALL.get():
            await self._ended.wait()

    async def run(self, call: Coroutine[Any, Any, None]) -> None:
        """Await a call, which continues only in its turn."""
        token = _CALL.set(call)
        try:
            await self._steps(call)
        finally:
            call.close()
            self._set_owner(call, is_inside=False)
            with suppress(ValueError):  # the garbage collector closes a coroutine in any context
                _CALL.reset(token)

    @types.coroutine
    def _steps(self, call: Coroutine[Any, Any, None]) -> Generator[Any, None, None]:
        thrown: BaseException | None = None
        while True:
            while self._owner not in (None, call):
                try:
                    yield from self._ended.wait().__await__()
                except asyncio.CancelledError as error:  # the call may catch it and go on, so it waits too
                    thrown = error
            before = self._state()
            try:
                awaited = call.send(None) if thrown is None else call.throw(thrown)
            except StopIteration:
                return
            self._set_owner(call, is_inside=self._is_inside(before, was_inside=self._owner is call))
            try:
                thrown = None
                yield awaited
            except (Exception, asyncio.CancelledError) as error:
                thrown = error

    def _set_owner(self, call: object, *, is_inside: bool) -> None:
        if is_inside and self._owner is None:
            self._owner, self._ended = call, asyncio.Event()
        elif not is_inside and self._owner is call:
            self._owner = None
            self._ended.set()

    def _state(self) -> tuple[bool, int]:
        try:
            return self._connection.in_transaction, self._connection.total_changes
        except sqlite3.ProgrammingError:  # it is closed, which the call finds out itself
            return False, 0

    def _is_inside(self, before: tuple[bool, int], *, was_inside: bool) -> bool:
        """Whether the step of a call has left its own transaction open."""
        now = self._state()
        if not now[0] or (now == before and not was_inside):
            return False
        return getattr(self._connection, "autocommit", None) is not False or _has_written(self._connection)


class _Probed(Exception):
    """Ends a backup after its first step, and has its status."""


def _has_written(connection: sqlite3.Connection) -> bool:
    """With autocommit=False, a transaction is always open. Only a backup tells whether it has written."""

    def end(status: int, remaining: int, total: int) -> None:
        raise _Probed(status)

    try:
        with closing(sqlite3.connect(":memory:")) as target:
            connection.backup(target, pages=1, progress=end)
    except _Probed as probed:
        return bool(probed.args[0] == _BUSY)
    return False
