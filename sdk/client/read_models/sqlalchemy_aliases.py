"""The connections of a `clear` that uses several schemas. This module is imported at its first use.

A plain session has a connection for each engine, on which the application can set options. A `clear` may
use more schemas than the pool has connections, and several transactions could wait for each other's locks.
So it gets *aliases*: `Connection` objects with their own options, which share the driver's connection.
"""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from functools import partial
from typing import Any

from sqlalchemy import NestedTransaction

from allsource.client.read_models.hooks import without_hooks


class Aliases:
    """One for each `schema_translate_map`. The connection itself has the usual map, and commits for all."""

    def __init__(self, connection: Any, template: Any) -> None:
        """`template` is a copy of the connection from before its transaction."""
        self._template = template
        self._known = [(template.get_execution_options().get("schema_translate_map"), connection)]
        connection.begin_nested = template.begin_nested = partial(_Savepoint, connection)

    def __contains__(self, bind: object) -> bool:
        return any(bind is each for _, each in self._known)

    def with_schemas(self, schemas: Any) -> Any:
        """The first bind that began with this map. The application may have changed the map since."""
        for first_schemas, each in self._known:
            if first_schemas == schemas:
                return each
        alias = copy(self._template).execution_options(schema_translate_map=schemas)
        alias.engine = alias.engine.execution_options()  # a session has one connection for each engine
        with without_hooks(alias, "begin"):  # on SQLite, such a hook often sends BEGIN
            alias.begin()
        self._known.append((schemas, alias))
        return alias


class _Savepoint(NestedTransaction):
    """A session makes a savepoint on each of its connections, and ends them in any order. In one
    transaction, the end of a savepoint also ends the later ones."""

    __slots__ = ()

    def commit(self) -> None:
        self._end(NestedTransaction.commit)

    def rollback(self) -> None:
        self._end(NestedTransaction.rollback)

    def close(self) -> None:
        self._end(NestedTransaction.close)

    def _end(self, end: Callable[[Any], None]) -> None:
        while self.is_active:
            end(self.connection.get_nested_transaction())
