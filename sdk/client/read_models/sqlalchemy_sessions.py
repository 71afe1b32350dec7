"""The sessions of a read model on SQLAlchemy. Each event gets one, as if from `with sessions.begin()`.

A session joins the read model's transaction. When the handler returns, the session's own `commit` runs its
hooks and flushes, and leaves the transaction open. If the session has hooks for the end of a transaction,
our `after_commit` listener, which precedes them, interrupts that `commit`. The session is then *suspended*
until the real commit or rollback, which dispatches those hooks. Its objects are detached meanwhile, because
the sessions of later events may use them. The application's hooks do not see that.

Our listeners are on each session, however the application has built it. `event.listen` would put them after
those of its class, and would cost a tenth of a short call, so `_Preceded` wraps the collection instead.

`sqlalchemy_binds` decides which connection a session gets for each engine.
"""

import sys
import weakref
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context, copy_context
from functools import partial
from typing import Any

from allsource.client.read_models.hooks import run_hook, without_hooks
from allsource.client.read_models.open_transaction import Handler, ended_by_handler, is_refusal
from allsource.client.read_models.other_connections import Destination
from allsource.client.read_models.sqlalchemy_binds import Binds, is_variant, other_engine
from allsource.storage.model.arguments import describe_value
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import Event

_EVENTS = "after_begin", "after_flush", "before_commit", "after_commit", "after_transaction_end"
"""The events of a session for which `_JoinedSession` has a method."""
_ATTACH_EVENTS = "before_attach", "after_attach", "detached_to_persistent", "transient_to_pending"


class _Suspend(Exception):
    """Interrupts a session's `commit` before the application's `after_commit` hooks."""


class _Preceded:
    """Stands for a session's listeners of one event, and calls ours before them."""

    __slots__ = ("_first", "others")

    def __init__(self, first: Callable[..., None], others: Any) -> None:
        self._first, self.others = first, others

    def __call__(self, *arguments: Any) -> None:
        self._first(*arguments)
        self.others(*arguments)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.others, name)

    def for_modify(self, dispatch: Any) -> Any:
        """`event.listen` adds to the result."""
        setattr(dispatch, self.others.name, self.others)
        self.others = self.others.for_modify(dispatch)
        setattr(dispatch, self.others.name, self)
        return self.others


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
        self.destinations = weakref.WeakKeyDictionary[Any, Destination]()
        """See `Binds`."""
        options = self._maker.kw
        named = [each for each in (options.get("bind"), *(options.get("binds") or {}).values()) if each]
        if named and not any(is_variant(_blocking(each).engine, _blocking(engine)) for each in named):
            raise other_engine(named[0])

    def sessions_on(self, connection: Any) -> Sessions:
        """`connection` is the blocking one, and has not begun."""
        return Sessions(self, connection)

    def session_on(self, connection: Any) -> Any:
        """A session whose objects stay readable after its end."""
        bind = self._maker.kw.get("bind")
        if bind is None or _blocking(bind) is _blocking(self._engine):
            bind = connection
        return self._maker(bind=bind, join_transaction_mode="rollback_only", expire_on_commit=False)


class Sessions:
    """The sessions of one transaction. For an `AsyncEngine`, `end_failed` and `end` need `run_sync`."""

    def __init__(self, factory: SessionFactory, connection: Any) -> None:
        self._factory, self._binds = factory, Binds(connection, factory.destinations)
        self._failed: list[tuple[Context, _JoinedSession]] = []
        self._suspended: list[tuple[Context, _JoinedSession]] = []

    async def call(self, handler: Handler, event: Event, connection: Any) -> None:
        """The session's commit belongs to the call, so that its error counts against this event."""
        session, is_awaited = self._factory.session_on(connection), self._factory.is_awaited
        self._binds.forget_session()  # and the table's own statements
        joined = _JoinedSession(session.sync_session if is_awaited else session, self._binds)
        try:
            if is_awaited and session.sync_session.dispatch.after_transaction_create:  # it may run SQL
                await session.run_sync(lambda _: joined.begin())
            else:
                joined.begin()
            await handler(event, session)
            if self._binds.refusal:
                raise self._binds.refusal
            if is_awaited:
                await session.run_sync(lambda _: joined.commit())
            else:
                joined.commit()
        except BaseException as error:
            self._failed.append((copy_context(), joined))
            if isinstance(error, Exception) and (hidden := joined.hidden_flush_error(error)):
                raise hidden from hidden.__cause__
            raise
        self._binds.forget_session()
        if joined.is_suspended:
            self._suspended.append((copy_context(), joined))

    def end(self, *, is_committed: bool) -> None:
        """Tell the open sessions how the transaction has ended, and close them."""
        for context, joined in self._failed:
            run_hook(context, joined.roll_back)
        for context, joined in self._suspended:
            run_hook(context, joined.finish_commit if is_committed else joined.roll_back)
        self._failed.clear()
        self._suspended.clear()

    def end_failed(self) -> None:
        """Let the session of a failed call roll back its connections. SQLite refuses that in the call."""
        for context, joined in self._failed:
            run_hook(context, joined.roll_back_connections)


class _JoinedSession:
    """The blocking session of one event. It takes the connection at its first statement, because the
    handler may first set what `after_begin` reads."""

    def __init__(self, session: Any, binds: Binds) -> None:
        self._session, self._binds = session, binds
        self._root: Any = None
        self._own_begin = session.begin
        self._has_connected = self._has_returned = self.is_suspended = False
        self._detached: list[weakref.ref[Any]] = []
        """The objects of a suspended session. Like the session, this keeps none of them alive."""
        self._inserted: list[weakref.ref[Any]] = []
        self._updated: list[tuple[weakref.ref[Any], set[str]]] = []
        """Each with the attributes that its flush has not changed."""
        self._inserted_values: list[tuple[Any, dict[str, Any]]] = []
        """As of the suspension. The session of a later event can change or expire them."""
        self._can_roll_back = True
        """Whether the session's own `rollback` would still run its hooks."""
        self._rolled_back: Any = None
        """The transaction whose `after_soft_rollback` hooks have yet to run."""
        self._flush_error: BaseException | None = None
        self._overrides = {
            "get_bind": partial(self._get_bind, session.get_bind),
            "connection": partial(self._connection, session.connection),
            "bind_mapper": partial(self._bind, session.bind_mapper),
            "bind_table": partial(self._bind, session.bind_table),
            "begin": self._begin,
            "rollback": partial(self._unless_unused, session.rollback),
            "close": partial(self._close, session.close),
            "reset": partial(self._close, session.reset),
        }
        vars(session).update(self._overrides)
        dispatch = session.dispatch
        for name in _EVENTS:
            setattr(dispatch, name, _Preceded(getattr(self, name), getattr(dispatch, name)))

    def begin(self) -> None:
        """Begin the session, unless its constructor has."""
        self._root = self._session.get_transaction() or self._own_begin()

    def _get_bind(self, choose: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        """The application chooses among engines, as in a plain session. If it derived a tenant's variant
        from the transaction's connection, `execution_options` would change that for all statements."""
        session, connection = self._session, self._binds.connection
        is_bound = session.bind is connection
        if is_bound:
            session.bind = connection.engine
        try:
            chosen = choose(*arguments, **options)
        finally:
            if is_bound and session.bind is connection.engine:
                session.bind = connection
        return self._binds.route(chosen)

    def _connection(
        self, connect: Callable[..., Any], /, bind_arguments: Any = None, *others: Any, **options: Any
    ) -> Any:
        """This method does not ask `get_bind` about a bind that the caller names."""
        if bind_arguments and (bind := bind_arguments.get("bind")) is not None:
            bind_arguments = {"bind": self._binds.route(bind)}
        return connect(bind_arguments, *others, **options)

    def _bind(self, add: Callable[..., None], /, *arguments: Any, **options: Any) -> None:
        """A plain session would have given the handler an engine, whose variants are copies."""
        if any(each is self._binds.connection for each in (*arguments, *options.values())):
            raise InvalidRequest(
                "this bind is the connection of the read model's transaction, whose `execution_options`"
                " would apply to all tables. Derive the bind from `session.bind.engine`",
                reason="other_engine",
            )
        add(*arguments, **options)

    def _begin(self, nested: bool = False) -> Any:
        """A handler may begin the session itself."""
        return self._own_begin(nested=True) if nested else self._root

    def _unless_unused(self, roll_back: Callable[[], None]) -> None:
        if self._has_connected or self._has_changes():
            roll_back()

    def _close(self, close: Callable[[], None]) -> None:
        """A handler's `with session` keeps the transaction. If it discards changes, `commit` raises."""
        if self._has_changes():
            close()
        else:
            self._session.expunge_all()

    def _has_changes(self) -> bool:
        session = self._session
        return bool(session.new or session.dirty or session.deleted or session.in_nested_transaction())

    def after_begin(self, _session: object, _transaction: object, connection: Any) -> None:
        """It precedes the application's hooks, which may use the connection."""
        self._has_connected = True
        self._binds.after_begin(connection)

    def after_transaction_end(self, _: object, transaction: Any) -> None:
        """A flush has a transaction of its own, which ends while its error is being handled."""
        if self._root and transaction.parent is self._root and not self._root.is_active:
            self._flush_error = sys.exception()

    def after_flush(self, session: Any, _: object) -> None:
        """The session still lists what it has flushed."""
        from sqlalchemy.orm.attributes import instance_state

        self._inserted += map(weakref.ref, session.new)
        self._updated += [(weakref.ref(each), instance_state(each).unmodified) for each in session.dirty]

    def before_commit(self, _: object) -> None:
        """The handler may commit only savepoints."""
        if not (self._has_returned or self._session.in_nested_transaction()):
            raise ended_by_handler()

    def after_commit(self, session: Any) -> None:
        """The session has flushed, and has committed its other connections."""
        self.before_commit(session)  # an open savepoint has hidden the handler's commit
        if session.in_nested_transaction():
            return
        self._can_roll_back, hooks = False, session.dispatch
        if (
            hooks.after_commit.others
            or hooks.after_rollback
            or hooks.after_soft_rollback
            or hooks.after_transaction_end.others
        ):
            raise _Suspend

    def commit(self) -> None:
        """Commit the session after the handler has returned, and close or suspend it."""
        if self._session.get_transaction() is not self._root or not self._session.is_active:
            raise ended_by_handler()
        self._has_returned = True
        try:
            self._root.commit()
        except _Suspend:
            self.is_suspended = True
            self._binds.close_separate()
            self._detached = [weakref.ref(each) for each in self._session]
            self._inserted_values = [(each, dict(vars(each))) for each in _alive(self._inserted)]
            with without_hooks(self._session, "persistent_to_detached"):
                self._session.expunge_all()
        else:
            self._remove_overrides()
            run_hook(copy_context(), self._session.close)

    def finish_commit(self) -> None:
        """Run the hooks of a suspended session after the real commit, and close it."""
        self._remove_overrides()
        with self._session as session:
            self._attach_objects()
            session.dispatch.after_commit(session)
            self._root.close()

    def _attach_objects(self) -> None:
        from sqlalchemy.exc import InvalidRequestError
        from sqlalchemy.orm import Session

        with without_hooks(self._session, *_ATTACH_EVENTS):
            for each in _alive(self._detached):
                with suppress(InvalidRequestError):  # it was deleted since, or another session has it
                    Session.add(self._session, each)  # a subclass may record the calls of its `add`

    def hidden_flush_error(self, error: Exception) -> BaseException | None:
        """A flush that fails rolls back. SQLite refuses that, and its error replaces that of the flush."""
        if self._flush_error is None or not is_refusal(error.__cause__ or error):
            return None
        self._can_roll_back = False
        return self._flush_error

    def roll_back_connections(self) -> None:
        """Precedes `roll_back` after a failed call. A session without a connection waits for that, or its
        hooks would meet the locks of earlier events. So do the hooks that may use the session again."""
        from sqlalchemy.exc import DBAPIError

        self._remove_overrides()
        if self._has_connected and self._can_roll_back and (transaction := self._session.get_transaction()):
            try:
                with without_hooks(self._session, "after_soft_rollback"):
                    transaction.rollback()
                self._rolled_back = transaction
            except DBAPIError:  # the connection or a savepoint is gone
                self._can_roll_back = False

    def roll_back(self) -> None:
        """Run the session's remaining hooks after the real rollback, and close it."""
        self._remove_overrides()
        with self._session as session:
            if self._rolled_back is not None:
                session.dispatch.after_soft_rollback(session, self._rolled_back)
                return
            if self._can_roll_back:
                (session.get_transaction() or session).rollback()
                return
            # The transaction has rolled back without the session, so take the steps of its `rollback`.
            self._attach_objects()
            try:
                session.dispatch.after_rollback(session)
            finally:
                self._restore_objects()
            self._root.close()
            session.dispatch.after_soft_rollback(session, self._root)

    def _restore_objects(self) -> None:
        """Inserted objects become new again, and updated ones expire. The rest stays, because a handler
        that has not failed may have remembered the objects."""
        from sqlalchemy import inspect
        from sqlalchemy.orm import attributes, make_transient, object_mapper

        session = self._session
        for each, values in self._inserted_values:
            with without_hooks(session, "persistent_to_detached"):
                make_transient(each)
            for name in values.keys() & object_mapper(each).column_attrs.keys():
                attributes.set_committed_value(each, name, values[name])
            session.dispatch.persistent_to_transient(session, inspect(each))
        for reference, unmodified in self._updated:
            each = reference()
            is_persistent = each is not None and each in session and inspect(each).persistent
            if is_persistent and (names := _outdated(object_mapper(each), unmodified)):
                session.expire(each, names)

    def _remove_overrides(self) -> None:
        """Their reference cycles would also cost garbage collections."""
        if self._overrides:
            dispatch = self._session.dispatch
            for name in _EVENTS:
                setattr(dispatch, name, getattr(dispatch, name).others)
        while self._overrides:
            delattr(self._session, self._overrides.popitem()[0])


def _outdated(mapper: Any, unmodified: set[str]) -> set[str]:
    """The attributes to expire after a rollback. An update can also change columns such as a version."""
    names = set(mapper.attrs.keys())
    if unmodified.issuperset(mapper.column_attrs.keys()):
        return names - unmodified
    return names - (unmodified & {mapper.get_property_by_column(each).key for each in mapper.primary_key})


def _alive(references: list[weakref.ref[Any]]) -> list[Any]:
    return [each for reference in references if (each := reference()) is not None]


def _blocking(bind: Any) -> Any:
    return getattr(bind, "sync_engine", bind)
