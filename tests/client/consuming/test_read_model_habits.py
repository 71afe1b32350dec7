"""The same handlers, with the habits of each library's manual, as a consumer and as a read model."""

import asyncio
import inspect
import sqlite3
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial
from itertools import product

import asyncpg
import psycopg
import pytest
import sqlalchemy
from django.db import DatabaseError, connections
from django.db import transaction as django
from sqlalchemy import orm
from sqlalchemy.event import listen
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine

from allsource.client import (
    Backoff,
    EventNotHandled,
    HandlerFailed,
    InvalidRequest,
    NewEvent,
    SqlAlchemyTable,
)
from allsource.client.consuming import consumer
from allsource.client.read_models import transaction
from allsource.cluster.consumer_groups import coordinator
from allsource.common.appending.causes import is_in_handler
from allsource.testing.node import MemoryNode
from tests.support.databases import InThread, projection
from tests.support.server_fixtures import own_postgres
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.postgres, pytest.mark.each_value]

EVENTS, FAILING = 5, 3
"""One event fails once, so a read model also rolls back the calls before it."""
INSERT = "INSERT INTO applied VALUES ({})".format


class Row(orm.declarative_base()):
    __tablename__ = "applied"
    number = sqlalchemy.Column(sqlalchemy.Integer, primary_key=True, autoincrement=False)


class Plan(orm.declarative_base()):
    __tablename__ = "plans"
    id = sqlalchemy.Column(sqlalchemy.Integer, primary_key=True)
    price = sqlalchemy.Column(sqlalchemy.Integer)
    cost = orm.synonym("price")
    parent_id = sqlalchemy.Column(sqlalchemy.ForeignKey("plans.id"))
    children = orm.relationship("Plan")


server = own_postgres(deadlock_timeout="1s")


@pytest.fixture
async def app(kind, tmp_path, server, monkeypatch):
    monkeypatch.setattr(consumer, "BEAT_S", 0.02)
    monkeypatch.setattr(coordinator, "SETTLING_US", 20_000)
    monkeypatch.setattr(transaction, "CALLS_S", DEADLINE_S)
    options = {"timeout_s": 60, "causation": True}
    with MemoryNode(partitions=1) as node, node.blocking_client(**options) as blocking:
        async with (
            node.client(**options) as client,
            projection(kind, tmp_path / "view.db", server) as view,
            AsyncExitStack() as stack,
        ):
            await client.append("s", [NewEvent.json("T", number) for number in range(EVENTS)])
            yield Application(view, client, blocking, stack)


class Application:
    def __init__(self, view, client, blocking, stack):
        self.view, self.client, self.blocking, self.stack = view, client, blocking, stack
        self.is_async = inspect.iscoroutinefunction(view.clear)
        self.notes, self.has_failed = [], False

    def fail_once(self, event):
        if event.json() == FAILING and not self.has_failed:
            self.has_failed = True
            raise ValueError

    def announce(self, number):
        """For a hook after the commit. Notes what others see, and the cause that an append gets."""
        self.blocking.append("notes", NewEvent.json("Noted", number))
        cause = self.blocking.read_stream("notes").events[-1].metadata
        assert cause
        self.notes.append((number, number in self.view.applied, is_in_handler(), cause))

    async def outcome(self, declare, table, handler, **options):
        """The rows, the notes and the errors of parked events."""
        self.notes, self.has_failed = [], False
        self.view.query("DELETE FROM applied")
        options |= {"table": table, "types": ["T"], "poison": "park", "retry": Backoff(2, 0.001)}
        member = getattr(self.client if self.is_async else self.blocking, declare)(declare, **options)(
            handler
        )
        member, group = member if self.is_async else InThread(member), self.client.group(declare)
        running = asyncio.create_task(member.run())
        try:
            with suppress(EventNotHandled):
                await group.caught_up(timeout_s=DEADLINE_S)
        finally:
            member.stop()
            await running
        return self.view.applied, self.notes, [each.error for each in await group.parked()]

    def handlers(self, habit, begin, advance):
        """Those of the consumer and of the read model. `begin()` gives a connection in a transaction."""

        def apply(event, connection):
            habit(connection, event.json())
            self.fail_once(event)

        async def apply_async(event, connection):
            await habit(connection, event.json())
            self.fail_once(event)

        def handle(event, context):
            with begin() as connection:
                apply(event, connection)
                advance(connection, context)

        async def handle_async(event, context):
            async with begin() as connection:
                await apply_async(event, connection)
                await advance(connection, context)

        return (handle_async, apply_async) if self.is_async else (handle, apply)

    async def compare(self, table, habit, begin, advance=None):
        handle, apply = self.handlers(habit, begin, advance or table.advance)
        rows, notes, errors = await self.outcome("consumer", table, handle)
        assert rows
        assert not errors
        assert await self.outcome("read_model", table, apply) == (rows, notes, [])

    def other_engine(self, options=(), database=None, **query):
        """An engine with another pool, by default on the same database."""
        url = self.view.table._engine.url.update_query_dict(query).set(database=database)
        engine = (create_async_engine if self.is_async else sqlalchemy.create_engine)(url, **dict(options))
        (self.stack.push_async_callback if self.is_async else self.stack.callback)(engine.dispose)
        return engine

    def with_sessions(self, habit):
        """The arguments of `compare`. `habit` configures the class of sessions, and returns a handler."""
        engine, self.session_class = self.view.table._engine, type("Session", (orm.Session,), {})
        self.engine = getattr(engine, "sync_engine", engine)
        self.session_options = {"bind": engine}
        handler = habit(self)
        if self.is_async:
            maker = async_sessionmaker(sync_session_class=self.session_class, **self.session_options)
            handler = partial(run_sync, handler)
        else:
            maker = orm.sessionmaker(class_=self.session_class, **self.session_options)
        return SqlAlchemyTable(engine, session=maker), handler, maker.begin


def run_sync(handler, connection, number):
    return connection.run_sync(handler, number)


# -- SQLAlchemy's sessions


def add(session, number):
    session.info["number"] = number
    session.add(Row(number=number))


def get_bind(app):
    app.session_class.get_bind = lambda *_, **__: app.engine
    return add


def savepoints(app):
    def handler(session, number):
        add(session, number)
        with suppress(sqlalchemy.exc.DBAPIError), session.begin_nested():
            session.execute(sqlalchemy.text(INSERT(-1)))
            session.execute(sqlalchemy.text(INSERT("missing")))
        session.begin_nested()
        add(session, 10 + number)

    return handler


def hooks(app):
    def audit(session, _):
        session.add_all([Row(number=row.number + 10) for row in session.new if row.number < 20])

    listen(app.session_class, "after_begin", lambda session, *_: session.info["number"])
    listen(app.session_class, "after_flush", audit)
    listen(app.session_class, "before_commit", lambda it: it.add(Row(number=100 + it.info["number"])))
    listen(app.session_class, "after_commit", lambda session: app.announce(session.info["number"]))
    return add


def hook_of_a_flush(app):
    def register(session, _):
        if session.info["number"] == 1:
            listen(session, "after_commit", lambda _: app.announce(1))

    listen(app.session_class, "after_flush", register)
    return add


def class_from_a_function(app):
    handler = hooks(app)
    app.session_class = partial(app.session_class)
    return handler


def class_from_the_async_class(app):
    def initialize(session, sync_session_class, **options):
        AsyncSession.__init__(session, sync_session_class=own, **options)

    handler, own, app.session_class = hooks(app), app.session_class, orm.Session
    app.session_options["class_"] = type("OwnAsyncSession", (AsyncSession,), {"__init__": initialize})
    return handler


def late_first_hook(app):
    def announce(session):
        app.announce(session.info["number"])

    def handler(session, number):
        if number == 0:
            if sqlalchemy.event.contains(app.session_class, "after_commit", announce):
                sqlalchemy.event.remove(app.session_class, "after_commit", announce)
            listen(app.session_class, "after_commit", announce, insert=True)
        add(session, number)

    return handler


def remembered_object(app):
    def handler(session, number):
        if number == 0:
            app.remembered = Row(number=100)
        session.add(app.remembered)
        add(session, number)

    listen(app.session_class, "after_commit", lambda _: None)
    return handler


def hook_of_a_new_transaction(app):
    def select(session, transaction):
        if transaction.parent is None:
            session.execute(sqlalchemy.select(1))

    listen(app.session_class, "after_transaction_create", select)
    return get_bind(app)


def no_autobegin(app):
    app.session_options["autobegin"] = False
    return add


def reads_from(app, other):
    def handler(session, number):
        earlier = session.scalar(sqlalchemy.select(sqlalchemy.func.count(Row.number)))
        add(session, 10 * earlier + number)

    def choose(session, mapper=None, *, clause=None, **_):
        return getattr(other, "sync_engine", other) if isinstance(clause, sqlalchemy.Select) else app.engine

    app.session_class.get_bind = choose
    return handler


def second_pool_for_reads(app):
    return reads_from(app, app.other_engine())


def autocommit_for_reads(app):
    return reads_from(app, app.engine.execution_options(isolation_level="AUTOCOMMIT"))


def reads_of_another_database(app):
    """The hook keeps each session open until the commit, and the pool has one connection."""

    def handler(session, number):
        name = session.scalar(sqlalchemy.text("SELECT current_database()"), bind_arguments={"bind": other})
        add(session, 10 * len(name) + number)

    other = app.other_engine(database="template1", options={"pool_size": 1, "max_overflow": 0})
    other = getattr(other, "sync_engine", other)
    listen(app.session_class, "after_commit", lambda _: None)
    return handler


def second_database(app):
    app.session_options["binds"] = {Row: app.other_engine()}
    return add


def another_database(app):
    app.session_options["bind"] = app.other_engine(database="template1")
    return add


def create_tenant(app):
    app.view.query(
        "CREATE SCHEMA IF NOT EXISTS tenant; CREATE TABLE IF NOT EXISTS tenant.applied (number int)"
    )
    return {"schema_translate_map": {None: "tenant"}}


def tenant_of_event(app):
    def handler(session, number):
        session.connection(execution_options=options if number % 2 else None)
        add(session, number)

    options = create_tenant(app)
    return handler


def tenant_of_engine(app):
    app.session_options["bind"] = app.view.table._engine.execution_options(**create_tenant(app))
    return add


def own_engine_in_binds(app):
    app.session_options["binds"] = {Row: app.view.table._engine}
    return add


def tenant_of_a_setting(app):
    def enter(session, _, connection):
        if session.info["number"] % 2:
            connection.exec_driver_sql("SET LOCAL search_path = tenant, public")

    create_tenant(app)
    listen(app.session_class, "after_begin", enter)
    return add


def tenant_of_get_bind(app):
    def choose(session, *_, **__):
        return app.engine if session.info["number"] % 2 else app.engine.execution_options(**options)

    options, app.session_class.get_bind = create_tenant(app), choose
    return add


def tenant_of_inherited_bind(app):
    """Each event also uses the plain bind, after the tenant's."""

    def choose(session, *arguments, **others):
        bind = orm.Session.get_bind(session, *arguments, **others)
        return bind.execution_options(**options) if session.info["is_of_tenant"] else bind

    def handler(session, number):
        for is_of_tenant in (True, False):
            session.info["is_of_tenant"] = is_of_tenant
            if is_of_tenant != number % 2:
                session.execute(sqlalchemy.insert(Row).values(number=number))
            else:
                session.execute(sqlalchemy.select(Row))

    options, app.session_class.get_bind = create_tenant(app), choose
    return handler


def mapper_on_the_connection(app):
    options = create_tenant(app)
    return lambda session, _: session.bind_mapper(Row, session.get_bind().execution_options(**options))


def variant_of_get_bind(app):
    variant = app.engine.execution_options(tag="variant")
    app.session_class.get_bind = lambda *_, **__: variant
    return savepoints(app)


def named_engine(app):
    def handler(session, number):
        connection = session.connection({"bind": app.engine.execution_options(tag="named")})
        connection.execute(sqlalchemy.text(INSERT(number)))

    return handler


def caught_write_to_a_second_pool(app):
    def handler(session, number):
        with suppress(InvalidRequest):
            session.execute(sqlalchemy.text(INSERT(-1)), bind_arguments={"bind": other})
        add(session, number)

    other = app.other_engine()
    other = getattr(other, "sync_engine", other)
    return handler


def tenant_of_a_listener(app):
    tenant = app.engine.execution_options()
    listen(tenant, "begin", lambda connection: connection.exec_driver_sql("SET LOCAL search_path = tenant"))
    create_tenant(app)
    app.session_class.get_bind = lambda *_, **__: tenant
    return add


def setting_of_one_engine(app):
    def handler(session, number):
        session.execute(sqlalchemy.text("SET LOCAL search_path = tenant"), bind_arguments={"bind": variant})
        add(session, number)

    variant = app.engine.execution_options(**create_tenant(app))
    return handler


ENGINES = "sqlalchemy-postgres", "async-asyncpg", "sqlalchemy-sqlite", "async-aiosqlite"


@pytest.mark.parametrize(
    ("kind", "habit"),
    [
        *product(ENGINES, [get_bind, savepoints, hooks]),
        *product(ENGINES[1:3], [variant_of_get_bind, second_pool_for_reads]),
        (ENGINES[1], named_engine),
        *product(ENGINES[:2], [autocommit_for_reads, reads_of_another_database]),
        *product(ENGINES[2:], [hook_of_a_flush, late_first_hook, remembered_object, no_autobegin]),
        *product(ENGINES[2:], [hook_of_a_new_transaction]),
        *product(ENGINES[3:], [class_from_a_function, class_from_the_async_class]),
        *product(ENGINES[:2], [own_engine_in_binds, tenant_of_event, tenant_of_a_setting]),
    ],
)
async def test_a_session_writes_the_same_rows(app, habit, caplog):
    await app.compare(*app.with_sessions(habit))
    with_notes = hooks, late_first_hook, class_from_a_function, class_from_the_async_class
    assert len(app.notes) == (EVENTS if habit in with_notes else habit is hook_of_a_flush)
    assert "hook has failed" not in caplog.text


@pytest.mark.parametrize("kind", ENGINES[:2])
async def test_a_sessionmaker_with_another_engine_is_refused(app):
    with pytest.raises(InvalidRequest) as raised:
        app.with_sessions(another_database)
    assert raised.value.details["reason"] == "other_engine"


@pytest.mark.parametrize("kind", ENGINES[:2])
@pytest.mark.parametrize(
    "habit",
    [
        second_database,
        caught_write_to_a_second_pool,
        tenant_of_a_listener,
        setting_of_one_engine,
        mapper_on_the_connection,
    ],
)
async def test_a_session_that_cannot_stay_in_the_transaction_writes_nothing(app, habit):
    table, handler, _ = app.with_sessions(habit)
    rows, _, (error, *_) = await app.outcome("read_model", table, app.handlers(handler, None, None)[1])
    assert (rows, error.startswith("InvalidRequest")) == ([], True)


@pytest.mark.parametrize("kind", ENGINES[:2])
@pytest.mark.parametrize(
    ("habit", "expected"),
    [
        (tenant_of_get_bind, [0, 2, 4]),
        (tenant_of_inherited_bind, [0, 2, 4]),
        (tenant_of_engine, range(EVENTS)),
    ],
)
async def test_the_engine_of_a_tenant_commits_with_the_positions(app, habit, expected):
    table, handler, _ = app.with_sessions(habit)
    app.view.query("DELETE FROM tenant.applied")
    rows, _, errors = await app.outcome("read_model", table, app.handlers(handler, None, None)[1])
    assert (sorted(rows), errors) == (sorted({*range(EVENTS)} - {*expected}), [])
    assert app.view.query("SELECT number FROM tenant.applied ORDER BY 1") == [(each,) for each in expected]
    assert app.view.query("SELECT to_regclass('tenant.allsource_marks')") == [(None,)]
    assert app.view.query(
        "SELECT position FROM allsource_marks WHERE name = 'read_model'"
        " AND xmin::text IN (SELECT xmin::text FROM tenant.applied)"
    ) == [(EVENTS,)]


@pytest.mark.parametrize("kind", ENGINES[:2])
async def test_a_read_from_a_lagging_standby_sees_the_earlier_events(app, server):
    with server.standby(recovery_min_apply_delay="1h") as standby:
        other = app.other_engine(host=str(standby.directory))
        table, handler, _ = app.with_sessions(partial(reads_from, other=other))
        rows, _, errors = await app.outcome("read_model", table, app.handlers(handler, None, None)[1])
    assert (sorted(rows), errors) == ([11 * number for number in range(EVENTS)], [])


@pytest.mark.parametrize("kind", ["asyncpg"])
@pytest.mark.parametrize("is_declared", [True, False])
async def test_a_clear_can_be_a_lambda_that_returns_a_coroutine(app, is_declared):
    options = {"clear": lambda connection: connection.execute("DELETE FROM applied")}
    member = app.client.read_model("g", table=app.view.table, **options if is_declared else {})
    app.view.query(INSERT(7))
    await member(lambda *_: None).rebuild(**{} if is_declared else options)
    assert app.view.applied == []


@pytest.mark.parametrize("kind", ["asyncpg"])
@pytest.mark.parametrize("is_declared", [True, False])
async def test_a_lambda_that_returns_no_awaitable_has_not_cleared(app, is_declared):
    for clear in (lambda connection: [connection.execute("DELETE FROM applied")], lambda _: None):
        options = {"clear": clear}
        member = app.client.read_model("g", table=app.view.table, **options if is_declared else {})
        with pytest.raises(HandlerFailed) as raised:
            await member(lambda *_: None).rebuild(**{} if is_declared else options)
        assert raised.value.details["reason"] == "not_run"


@pytest.mark.parametrize("kind", ENGINES[:1])
async def test_a_clear_can_use_several_schemas(app):
    def clear(session):
        for each in ({}, options):
            session.execute(sqlalchemy.delete(Row), execution_options=each)

    table, options = app.with_sessions(lambda _: add)[0], create_tenant(app)
    app.view.query("INSERT INTO applied VALUES (7); INSERT INTO tenant.applied VALUES (7)")
    await InThread(app.blocking.read_model("g", table=table, clear=clear)(lambda *_: None)).rebuild()
    assert app.view.query("TABLE applied UNION TABLE tenant.applied") == []


@pytest.mark.parametrize("kind", ENGINES[:2])
@pytest.mark.parametrize("habit", [get_bind, hook_of_a_flush, hooks, remembered_object])
async def test_sessions_share_a_transaction_also_with_hooks_for_its_end(app, habit):
    table, handler, _ = app.with_sessions(habit)
    app.fail_once = lambda _: None
    await app.outcome("read_model", table, app.handlers(handler, None, None)[1])
    assert app.view.query("SELECT count(DISTINCT xmin::text) FROM applied") == [(1,)]


@pytest.mark.parametrize("kind", ENGINES[2:])
@pytest.mark.parametrize("hook", ["after_commit", "after_transaction_end"])
async def test_a_hook_finds_the_objects_of_its_session_attached(app, hook):
    def handler(session, number):
        session.info["row"] = Row(number=number)
        session.add_all([shared, session.info["row"]])

    def note(session, ended=None):
        if (ended is None or ended.parent is None) and session.info["row"].number in app.view.applied:
            app.notes.append(sorted(each.number for each in session))

    shared = Row(number=100)  # its first insert is rolled back
    table, habit, _ = app.with_sessions(lambda _: handler)
    listen(app.session_class, hook, note)
    rows, notes, errors = await app.outcome("read_model", table, app.handlers(habit, None, None)[1])
    assert (sorted(rows), errors) == ([*range(EVENTS), 100], [])
    assert notes == [[number, 100] for number in range(EVENTS)]


@pytest.mark.parametrize("kind", ENGINES[2:])
async def test_the_rollback_of_a_later_event_expires_only_the_objects_that_were_updated(app):
    def handler(session, number):
        if not remembered:
            remembered.extend(session.get(Plan, key) for key in (1, 2))
            assert remembered[0].children == []
        read, updated = remembered
        assert (read.children, updated.id) == ([], 2)
        if number == 0:
            session.add(updated)
            updated.price += 1
        session.info["row"] = Row(number=read.price + number)
        session.add(session.info["row"])

    remembered = []
    app.view.query("CREATE TABLE plans (id int, price int, parent_id int)")
    app.view.query("INSERT INTO plans VALUES (1, 0, NULL), (2, 0, NULL)")
    table, habit, _ = app.with_sessions(lambda _: handler)
    listen(app.session_class, "after_commit", lambda _: None)
    listen(app.session_class, "persistent_to_transient", lambda _, row: app.notes.append(row.number))
    outcome = await app.outcome("read_model", table, app.handlers(habit, None, None)[1])
    assert outcome == (list(range(EVENTS)), list(range(FAILING)), [])
    assert app.view.query("SELECT price FROM plans ORDER BY id") == [(0,), (1,)]


@pytest.mark.parametrize("kind", ENGINES[2:3])
@pytest.mark.parametrize("method", ["begin", "rollback", "reset"])
async def test_a_handler_may_begin_or_roll_back_an_unused_session(app, method):
    def handler(event, session):
        getattr(session, method)()
        add(session, event.json())

    outcome = await app.outcome("read_model", app.with_sessions(no_autobegin)[0], handler)
    assert outcome == (list(range(EVENTS)), [], [])


@pytest.mark.parametrize(
    ("kind", "constraint"),
    [
        *product(ENGINES, ["CREATE UNIQUE INDEX once ON applied (number)"]),
        *product(ENGINES[:2], ["ALTER TABLE applied ADD UNIQUE (number) INITIALLY DEFERRED"]),
    ],
)
async def test_a_session_whose_commit_fails_learns_of_the_rollback(app, constraint):
    table, habit, _ = app.with_sessions(lambda _: lambda session, number: add(session, min(number, 1)))
    app.view.query(constraint)
    app.fail_once = lambda _: None
    for name in ("begin", "commit", "rollback"):
        listen(app.session_class, f"after_{name}", lambda *_, name=name: app.notes.append(name))
    rows, notes, (error, *_) = await app.outcome("read_model", table, app.handlers(habit, None, None)[1])
    assert (rows, "IntegrityError" in error) == ([0, 1], True)
    assert (notes.count("commit"), notes.count("rollback")) == (2, notes.count("begin") - 2)


@pytest.mark.parametrize("kind", ENGINES[3:])
async def test_a_session_with_hooks_does_not_commit_after_its_timeout(app):
    async def handler(event, session):
        add(session, event.json())
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()

    table = app.with_sessions(hooks)[0]
    rows, notes, (error, *_) = await app.outcome("read_model", table, handler, handler_timeout_s=0.05)
    assert (rows, notes, "HandlerTimeout" in error) == ([], [], True)


@pytest.mark.parametrize("kind", ENGINES[:2])
async def test_a_handler_may_close_a_session_that_it_has_flushed(app):
    def handler(session, number):
        with session:
            add(session, number)
            session.flush()

    table, habit, _ = app.with_sessions(lambda _: handler)
    outcome = await app.outcome("read_model", table, app.handlers(habit, None, None)[1])
    assert outcome == (list(range(EVENTS)), [], [])


@pytest.mark.parametrize("kind", ENGINES[:1])
@pytest.mark.parametrize("end", ["commit", "rollback", "close"])
async def test_a_session_that_its_handler_ends_gives_an_error(app, end):
    def handler(event, session):
        add(session, event.json())
        getattr(session, end)()

    rows, notes, (error, *_) = await app.outcome("read_model", app.with_sessions(hooks)[0], handler)
    assert (rows, notes, "commit or roll back" in error) == ([], [], True)


@pytest.mark.parametrize("kind", ENGINES)
async def test_each_session_learns_how_its_transaction_has_ended(app, caplog):
    def note(name, session):
        app.notes.append((name, session.info["number"]))
        raise ZeroDivisionError

    table, habit, _ = app.with_sessions(get_bind)
    for name in ("commit", "rollback"):
        listen(app.session_class, f"after_{name}", partial(note, name))
    ends = [*product(["rollback"], [FAILING, *range(FAILING)]), *product(["commit"], range(EVENTS))]
    outcome = await app.outcome("read_model", table, app.handlers(habit, None, None)[1])
    assert outcome == (list(range(EVENTS)), ends, [])
    assert caplog.text.count("hook has failed") == len(ends)


@pytest.mark.parametrize("kind", ENGINES)
@pytest.mark.parametrize("flushes", [False, True])
async def test_a_hook_can_use_its_session_after_the_real_rollback(app, flushes):
    def count_rows(session, _):
        app.notes.append(session.query(Row).count())

    def add(session, number):
        session.add(Row(number=number))
        if flushes:
            session.flush()

    table, handler, begin = app.with_sessions(lambda _: add)
    listen(app.session_class, "after_soft_rollback", count_rows)
    _, counts, _ = await app.outcome("read_model", table, app.handlers(handler, begin, None)[1])
    assert counts == [0] * (FAILING + 1)


@pytest.mark.parametrize("kind", ENGINES)
async def test_a_session_with_hooks_reports_each_object_once(app):
    def note(name, session, _):
        session.info.setdefault("calls", []).append(name)

    def add(session, row):
        note("add", session, row)
        session.info["row"] = row  # keeps it alive
        orm.Session.add(session, row)

    arguments = app.with_sessions(lambda _: lambda session, number: session.add(Row(number=number)))
    app.session_class.add = add
    for name in ("before_attach", "after_attach", "detached_to_persistent", "persistent_to_detached"):
        listen(app.session_class, name, partial(note, name))
    listen(app.session_class, "after_commit", lambda session: app.notes.append(session.info["calls"]))
    await app.compare(*arguments)


# -- connections


@pytest.mark.parametrize("kind", ENGINES)
async def test_a_connection_of_sqlalchemy_writes_the_same_rows(app):
    def habit(connection, number):
        connection.execute(sqlalchemy.insert(Row), [{"number": number}, {"number": 10 + number}])
        with orm.Session(connection) as session, session.begin():
            add(session, 20 + number)
        with connection.begin_nested() as savepoint:
            connection.exec_driver_sql(INSERT(-1))
            savepoint.rollback()
        connection.begin_nested()
        connection.exec_driver_sql(INSERT(30 + number))

    table = app.view.table
    await app.compare(table, partial(run_sync, habit) if app.is_async else habit, table._engine.begin)


@pytest.mark.parametrize("kind", ["django-postgres", "django-sqlite"])
async def test_django_writes_the_same_rows_and_runs_the_same_callbacks(app):
    def habit(connection, number):
        with suppress(DatabaseError), django.atomic("view"):
            django.on_commit(partial(app.announce, -1), "view")
            app.view.run(connection, INSERT("missing"))
        with django.atomic("view"):
            app.view.run(connection, INSERT(number))
            django.on_commit(partial(app.announce, number), "view")
        savepoint = django.savepoint_create("view")
        app.view.run(connection, INSERT(-1))
        django.savepoint_rollback(savepoint, "view")

    @contextmanager
    def begin():
        with django.atomic("view"):
            yield connections["view"]

    await app.compare(app.view.table, habit, begin, lambda _, context: app.view.table.advance(context))
    assert len(app.notes) == EVENTS


@pytest.mark.parametrize("kind", ["psycopg"])
async def test_psycopg_writes_the_same_rows(app, server):
    def habit(connection, number):
        with connection.cursor().copy("COPY applied FROM STDIN") as copy:
            copy.write_row([number])
        with connection.transaction():
            connection.execute(INSERT(-1))
            raise psycopg.Rollback
        with connection.pipeline():
            connection.cursor().executemany(INSERT("%s"), [[10 + number], [20 + number]])
        with connection.cursor("named") as cursor:
            connection.execute(INSERT(100 + len(cursor.execute("SELECT * FROM applied").fetchall())))

    await app.compare(app.view.table, habit, partial(psycopg.connect, server.dsn))


@pytest.mark.parametrize("kind", ["asyncpg"])
async def test_asyncpg_writes_the_same_rows(app):
    async def habit(connection, number):
        await connection.copy_records_to_table("applied", records=[[number]])
        with suppress(asyncpg.PostgresError):
            async with connection.transaction():
                await connection.execute(f"{INSERT(-1)}; {INSERT('missing')}")
        await connection.transaction().start()
        earlier = [row async for row in connection.cursor("SELECT * FROM applied")]
        await connection.executemany(INSERT("$1"), [[10 + number], [100 + len(earlier)]])

    @asynccontextmanager
    async def begin():
        async with app.view.table._pool.acquire() as connection, connection.transaction():
            yield connection

    await app.compare(app.view.table, habit, begin)


@pytest.mark.parametrize("kind", ["sqlite3"])
async def test_sqlite3_writes_the_same_rows(app):
    def habit(connection, number):
        connection.row_factory = sqlite3.Row
        connection.executemany(INSERT("?"), [[number], [10 + number]])
        for sql in ("SAVEPOINT own", INSERT(-1), "ROLLBACK TO own", INSERT(20 + number)):
            connection.execute(sql)

    table = app.view.table
    await app.compare(table, habit, lambda: table._connection, lambda _, context: table.advance(context))


@pytest.mark.parametrize("kind", ["sqlite3"])
@pytest.mark.parametrize("commits_by", ["with", "executescript"])
async def test_an_implicit_commit_of_sqlite3_gives_an_error(app, commits_by):
    def handler(event, connection):
        if commits_by == "executescript":
            connection.executescript(INSERT(event.json()))
            return
        with connection:
            connection.execute(INSERT(event.json()))

    rows, _, (error, *_) = await app.outcome("read_model", app.view.table, handler)
    assert (rows, "commit or roll back" in error) == ([], True)
