"""The sessions of a read model on SQLAlchemy. Each event gets one, as if from `with sessions.begin()`.

A session joins the read model's transaction, and commits in two steps. The first belongs to the handler's
call: it runs `before_commit`, releases open savepoints, and flushes until the session is clean. The second
follows the real commit, and runs `after_commit`. SQLAlchemy has no public way to separate the steps, so
this module uses `_prepare_impl` and `_connections` of a `SessionTransaction`. It also wraps a session's
`_autobegin_t`, because adding a listener would cost a tenth of a short call.

A session can also choose another engine, such as a replica. That connection would miss the uncommitted rows
of earlier events, so such an event gets its own transaction. The other connection commits first: a crash
can repeat its writes, and never loses them.

A *variant* of the table's engine differs only in its `schema_translate_map`, so it uses the transaction's
connection. A connection has one map. Once an event has needed two, variants count as other engines.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import Context, copy_context
from functools import cached_property
from typing import Any

from allsource.client.consuming.log import LOG
from allsource.client.read_models.hooks import run_hook
from allsource.client.read_models.open_transaction import CannotShare, Handler, ended_by_handler
from allsource.storage.model.arguments import describe_value
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import Event


class SessionFactory:
    """The `session` argument of a table."""

    def __init__(self, given: Any, engine: Any, *, is_awaited: bool) -> None:
        if is_awaited:
            from sqlalchemy.ext.asyncio import async_sessionmaker as maker
        else:
            from sqlalchemy.orm import sessionmaker as maker  # type: ignore[assignment]
        if given is not True and not isinstance(given, maker):
            raise InvalidRequest(
                f"session must be True or, for this engine, a {maker.__name__}, not {describe_value(given)}"
            )
        self._maker, self._engine = maker() if given is True else given, engine
        self.is_awaited = is_awaited
        self._has_warned = False
        self.joins_variants = True

    def session_on(self, connection: Any) -> Any:
        """A session whose objects stay readable after its end."""
        return self._maker(
            bind=connection,
            binds=self._other_binds(),
            join_transaction_mode="rollback_only",
            expire_on_commit=False,
        )

    def _other_binds(self) -> dict[Any, Any]:
        """If the `sessionmaker` does not know the table's database, as in a test, that replaces all."""
        binds, url = self._maker.kw.get("binds") or {}, self._engine.url
        named = [self._maker.kw.get("bind"), *binds.values()]
        if not binds or all(each is None or each.engine.url != url for each in named):
            return {}
        usual = self.schemas, self.schemas or _schemas_of(self._engine)
        return {
            key: each
            for key, each in binds.items()
            if each.engine.url != url or _schemas_of(each.engine) not in usual
        }

    @property
    def schemas(self) -> Any:
        """The `schema_translate_map` of the engine that the table's connection replaces."""
        bind = self._maker.kw.get("bind")
        return bind and _schemas_of(bind.engine)

    def warn_of(self, other: Any) -> None:
        """Report once that a session has used another engine."""
        if not self._has_warned:
            self._has_warned = True
            LOG.get().warning(
                "the session of a read model uses %r, which is not its table's engine. Such events get a"
                " transaction each, and a failure can repeat their writes to that engine",
                other.engine,
            )


class Sessions:
    """The sessions of one transaction. For an `AsyncEngine`, `end` needs `run_sync`."""

    def __init__(self, factory: SessionFactory, connection: Any) -> None:
        """`connection` is the blocking one."""
        self._factory, self._connection = factory, connection
        self._open: list[tuple[_JoinedSession, Context]] = []
        self._calls, self._must_repeat = 0, False
        self._schemas: list[Any] = []
        """The schemas of the first bind that the current call has chosen, if any."""
        self.can_share = True
        """Whether the sessions have used only the transaction's connection."""
        if schemas := factory.schemas:
            connection.execution_options(schema_translate_map=schemas)
        self._usual_schemas = _schemas_of(connection)

    async def call(self, handler: Handler, event: Event, connection: Any) -> None:
        """The first step of the commit belongs to the call, so that its error counts against this event."""
        self._calls += 1
        self._schemas.clear()
        session, is_awaited = self._factory.session_on(connection), self._factory.is_awaited
        joined = _JoinedSession(
            session.sync_session if is_awaited else session, self._connection, self._route, self._note_other
        )
        try:
            await handler(event, session)
            self._check_sharing()
            if is_awaited:
                await session.run_sync(lambda _: joined.prepare())
            else:
                joined.prepare()
        except Exception:
            self._check_sharing()  # the handler may have wrapped that error
            raise
        finally:
            if not joined.is_closed:
                self._open.append((joined, copy_context()))

    def end(self, *, is_committed: bool) -> None:
        """Tell the sessions how the transaction has ended, and close them."""
        for joined, context in self._open:
            run_hook(context, joined.commit if is_committed else joined.roll_back)

    def _route(self, bind: Any) -> Any:
        """What a session uses in place of the bind that it has chosen."""
        connection = self._connection
        if bind is connection:
            return self._connection_with(self._usual_schemas)
        schemas = _schemas_of(bind)
        if _is_variant(bind, connection.engine) and (
            self._factory.joins_variants or schemas == self._usual_schemas
        ):
            return self._connection_with(schemas)
        self._note_other(bind)
        return self._engine_copy if bind is connection.engine else bind

    @cached_property
    def _engine_copy(self) -> Any:
        """A session has one connection for each engine."""
        return self._connection.engine.execution_options()

    def _connection_with(self, schemas: Any) -> Any:
        if not self._schemas:
            self._schemas.append(schemas)
            if schemas != self._usual_schemas:
                self._connection.execution_options(schema_translate_map=schemas)
        elif schemas not in self._schemas:
            self._factory.joins_variants, self._must_repeat = False, True
            raise CannotShare
        return self._connection

    def _note_other(self, bind: Any) -> None:
        self.can_share = False
        self._factory.warn_of(bind)
        self._check_sharing()

    def _check_sharing(self) -> None:
        if self._must_repeat or (self._calls > 1 and not self.can_share):
            raise CannotShare


class _JoinedSession:
    """The blocking session of one event. It joins at its first statement, because the handler may first
    set what `after_begin` reads."""

    def __init__(
        self, session: Any, connection: Any, route: Callable[[Any], Any], note_other: Callable[[Any], None]
    ) -> None:
        self._session, self._connection, self._note_other = session, connection, note_other
        self._root: Any = None
        """The session's first transaction."""
        self.is_closed = False
        choose_bind = session.get_bind
        session.get_bind = lambda *arguments, **options: route(choose_bind(*arguments, **options))
        self._close_fully, session.close = session.close, self._close
        self._autobegin, session._autobegin_t = session._autobegin_t, self._transaction

    def _close(self) -> None:
        """A handler's `with session` keeps the transaction. If it discards changes, `prepare` raises."""
        session = self._session
        if (
            self.is_closed
            or session.new
            or session.dirty
            or session.deleted
            or session.in_nested_transaction()
        ):
            self._close_fully()
        else:
            session.expunge_all()

    def _transaction(self, begin: bool = False) -> Any:
        """The session's current transaction. Every outermost one begins here."""
        transaction = self._autobegin(begin)
        if transaction is not self._root and transaction.parent is None and not self.is_closed:
            self._root = self._root or transaction
            transaction.commit = _refuse_commit
        return transaction

    def prepare(self) -> None:
        """The first step of the commit. Closes a session that has nothing to do in the second."""
        session, hooks = self._session, self._session.dispatch
        root = self._root or self._transaction(begin=True)
        if session.get_transaction() is not root or not session.is_active:
            raise ended_by_handler()
        root._prepare_impl()
        others = {each for each, *_ in root._connections.values()} - {self._connection}
        for other in others:
            self._note_other(other)
            other.connection.commit()
        del root.commit
        ends = hooks.after_commit, hooks.after_rollback, hooks.after_soft_rollback
        if not (others or any(ends) or hooks.after_transaction_end):
            self.commit()

    def commit(self) -> None:
        """The second step."""
        self._close_after(self._root.commit)

    def roll_back(self) -> None:
        """The connection has rolled back already, and SQLAlchemy would warn of a second time."""
        if (root := self._session.get_transaction()) is None:
            self._close_after(self._session.rollback)
            return
        for bind, (connection, *_) in list(root._connections.items()):
            if connection is self._connection:
                del root._connections[bind]
        self._close_after(root.rollback)

    def _close_after(self, end: Callable[[], None]) -> None:
        self.is_closed = True
        with self._session:
            end()
        # Reference cycles would cost garbage collections.
        del self._session.get_bind, self._session.close, self._session._autobegin_t
        del self._close_fully, self._autobegin
        self._session = self._root = None


def _schemas_of(bind: Any) -> Any:
    return bind.get_execution_options().get("schema_translate_map")


def _is_variant(bind: Any, engine: Any) -> bool:
    """Another pool can have another role or search path. On a SQLite file, it could never write."""
    if bind is engine or (engine.dialect.name == "sqlite" and bind.engine.url == engine.url):
        return True
    ours, theirs = (
        {**each.get_execution_options(), "schema_translate_map": None} for each in (engine, bind)
    )
    return bind.engine.pool is engine.pool and ours == theirs


def _refuse_commit(**_: object) -> None:
    raise ended_by_handler()
