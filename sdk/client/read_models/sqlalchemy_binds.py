"""Gives the sessions of a read model a connection for each engine that they choose.

`engine.execution_options(...)` makes a *variant* of the table's engine, as for a tenant's schema. A plain
session opens a connection for each variant. Here each gets an *alias*: a `Connection` object with the
variant's options and listeners, on the driver's connection of the transaction. So all tenants commit with
the positions, and an alias's options never apply to another engine or event.

Any other engine keeps its own connection, which may only read (`other_connections`).
"""

from collections.abc import Callable, MutableMapping, Sequence
from functools import partial
from typing import Any

from sqlalchemy import Connection, NestedTransaction
from sqlalchemy.event import listen
from sqlalchemy.util.concurrency import in_greenlet

from allsource.client.read_models.other_connections import Destination, destination_of, writes
from allsource.client.read_models.settings_watch import (
    changes_settings,
    note,
    share_no_transaction,
)
from allsource.storage.model.errors import InvalidRequest

_OF_SAVEPOINTS = "SAVEPOINT ", "RELEASE SAVEPOINT ", "ROLLBACK TO SAVEPOINT "


def is_variant(engine: Any, own: Any) -> bool:
    """Whether a transaction of the table's engine `own` can serve this engine too. Another pool can have
    another role, and it is too late for the listeners that prepare a transaction."""
    if engine.pool is not own.pool or not _preparations(engine) <= _preparations(own):
        return False
    return not _preparations(engine) or _options_but_schemas(engine) == _options_but_schemas(own)


def _preparations(engine: Any) -> set[object]:
    """The option `isolation_level` is such a listener too."""
    return {*engine.dispatch.engine_connect, *engine.dispatch.begin}


def _options_but_schemas(engine: Any) -> dict[str, Any]:
    return {**engine.get_execution_options(), "schema_translate_map": None}


def other_engine(bind: Any) -> InvalidRequest:
    """The error of a session that would write outside the transaction."""
    return InvalidRequest(
        "a read model's session writes only in its table's transaction, and would use a separate connection"
        f" to {bind.engine.url!r}. Pass that engine to SqlAlchemyTable, or derive it from the table's"
        " with `execution_options`, without an isolation level or `begin` listeners of its own",
        reason="other_engine",
    )


class Binds:
    """For one transaction, in which one session is active at a time."""

    def __init__(self, connection: Any, destinations: MutableMapping[Any, Destination]) -> None:
        """`destinations` is the table's memory of other engines, by their pools."""
        self.connection, self._destinations = connection, destinations
        self._aliases: dict[Any, Any] = {}
        self._settings: dict[Any, list[object]] = {}
        """For the connection and its aliases, the statements of this call that have changed a setting."""
        self._separate: list[Any] = []
        self._compared: set[Any] = set()
        """Other pools of the table's database. The next transaction may find a standby there."""
        self.refusal: InvalidRequest | None = None
        """It fails the call even if the handler has caught it."""
        connection.begin_nested = partial(_Savepoint, connection)
        if connection.dialect.name == "postgresql":
            listen(connection, "before_cursor_execute", self._check_settings)

    def forget_session(self) -> None:
        """Forget the engines of the last session."""
        self._aliases, self._settings, self._separate = {}, {}, []

    def close_separate(self) -> None:
        """A session that waits for the real commit must not keep connections from their pools."""
        for each in self._separate:
            each.close()

    def route(self, bind: Any) -> Any:
        """What a session uses in place of the bind that it has chosen. Raises `CannotShare`."""
        own = self.connection.engine
        if bind is own or bind is self.connection:
            return self.connection
        if bind in self._aliases:
            return self._aliases[bind]
        if isinstance(bind, Connection):
            raise self._refuse(other_engine(bind))
        if is_variant(bind, own):
            return self._alias_of(bind, bind)
        if self._destination_of(bind) is Destination.STANDBY:
            schemas = bind.get_execution_options().get("schema_translate_map")
            return self._alias_of(bind, own.execution_options(schema_translate_map=schemas))
        return bind

    def _destination_of(self, engine: Any) -> Destination | None:
        """None if it does not matter. Raises `CannotShare`."""
        pool, dialect = engine.pool, engine.dialect
        if pool in self._destinations or dialect.name != self.connection.dialect.name:
            return self._destinations.get(pool)
        if pool in self._compared or (dialect.is_async and not in_greenlet()):
            return None  # outside a greenlet, the handler has called `get_bind`, and sends no statement
        with engine.connect() as other:
            own = self._without_listeners(self.connection.engine)
            destination = destination_of(dialect.name, partial(_ask, own), partial(_ask, other))
        if destination in (Destination.OTHER_DATABASE, Destination.STANDBY):
            self._destinations[pool] = destination
        else:
            self._compared.add(pool)
            share_no_transaction()
        return destination

    def _without_listeners(self, engine: Any) -> Any:
        alias = Connection(engine, self.connection.connection, _has_events=False, _allow_revalidate=False)
        alias.begin()  # it sends nothing
        return alias

    def _alias_of(self, bind: Any, engine: Any) -> Any:
        alias = self._without_listeners(engine)
        alias.dispatch = alias.dispatch._join(engine.dispatch)
        alias.begin_nested = self.connection.begin_nested
        if engine.dialect.name == "postgresql":
            listen(alias, "before_cursor_execute", self._check_settings)
        self._aliases[bind] = self._aliases[alias] = alias
        return alias

    def _check_settings(
        self, connection: Any, _: object, sql: str, parameters: object, *__: object
    ) -> None:
        """In a plain session, a setting applies to one engine. So here all engines must have the same."""
        if sql.startswith(_OF_SAVEPOINTS):  # the connection sends them for its aliases too
            return
        settings = self._settings.setdefault(connection, [])
        if changes_settings(sql):
            settings.append((sql, parameters))
            note(sql)
        elif self._aliases and any(each != settings for each in self._settings.values()):
            raise self._refuse(
                InvalidRequest(
                    "the session's engines share the read model's transaction, so the `SET` of one would"
                    " apply to the others. Use one engine for an event, or the same settings for all",
                    reason="other_engine",
                )
            )

    def after_begin(self, connection: Any) -> None:
        """Prepare a connection that a session has taken."""
        if connection is self.connection or connection in self._aliases or connection in self._separate:
            return
        self._separate.append(connection)
        if connection.dialect.name == "postgresql":  # for the functions that a query calls
            _ask(connection, "SELECT set_config('transaction_read_only', 'on', true)")
        listen(connection, "before_cursor_execute", self._check_reads)

    def _check_reads(self, connection: Any, _: object, sql: str, *__: object) -> None:
        if writes(sql):
            raise self._refuse(other_engine(connection))

    def _refuse(self, error: InvalidRequest) -> InvalidRequest:
        self.refusal = error
        return error


def _ask(connection: Any, sql: str) -> Sequence[Any]:
    row: Sequence[Any] = connection.exec_driver_sql(sql).one()
    return row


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
