"""Random programs leave the same rows in a read model's sessions as in `with sessions.begin()`.

A program configures its sessions, and has a list of steps for each event and for `clear`. It does not write
through a connection that it has kept while a savepoint of the session is about to roll back.
"""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack, closing, suppress
from functools import partial
from pprint import pformat
from random import Random
from typing import NamedTuple

import psycopg
import pytest
import sqlalchemy
from sqlalchemy import delete, func, insert, orm, select, update
from sqlalchemy.event import listen
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

from allsource.client import Backoff, NewEvent, SqlAlchemyTable
from allsource.client.consuming import consumer
from allsource.client.read_models import transaction
from allsource.cluster.consumer_groups import coordinator
from allsource.testing.node import MemoryNode
from tests.seeds import draw_seed
from tests.storage.postgres_server import PostgresServer
from tests.support.databases import InThread
from tests.waiting import DEADLINE_S

pytestmark = [
    pytest.mark.postgres,
    pytest.mark.filterwarnings("ignore:Connection is already established for the given bind"),
]

PROGRAMS, EVENTS = 12, 4
CLEAR = EVENTS
"""The calls have the numbers of their events, and `clear` has the next."""
SCHEMAS = "public", "acme", "bolt", "core"
BINDS = "engine", "acme", "bolt"
"""The engine, and its variants for two tenants."""
HOOKS = (
    *("after_begin", "after_flush", "before_commit", "before_insert", "do_orm_execute"),
    *("after_commit", "after_rollback"),
)


class Base(orm.DeclarativeBase):
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    call: orm.Mapped[int]
    tag: orm.Mapped[int]
    value: orm.Mapped[int]


class Entry(Base):
    __tablename__ = "entries"


class Note(Base):
    __tablename__ = "notes"


TABLES = [f"{schema}.{table}" for schema in SCHEMAS for table in Base.metadata.tables]


class Step(NamedTuple):
    action: str
    """A method of `Call`."""
    model: type
    tag: int
    bind: str | None
    """The bind that the step names, if any."""
    schema: str
    inner: list

    def __repr__(self):
        return f"{self.action}({self.model.__name__}, {self.tag}, {self.bind}, {self.schema}, {self.inner})"


class Program(NamedTuple):
    bind: str
    table_bind: str
    bind_of_notes: str | None
    has_get_bind: bool
    autoflush: bool
    hooks: list[str]
    calls: list[list[Step]]
    failing: list[int]
    """These calls fail once after their steps, by an exception or in a flush."""


WRITES = "add", "add", "insert", "increment", "copy_sum", "delete", "flush", "insert_with_map"
CHOICES = "set_map", "connect_with_map", "set_option", "set_search_path", "switch_bind", "keep_connection"
SAVEPOINTS = "commit_savepoint", "roll_back_savepoint", "fail_in_savepoint"


def draw_steps(random, binds, count, depth=0, *, is_undone=False):
    """A setting is refused beside several engines."""
    has_several = len(set(binds) - {None}) > 1
    actions = [each for each in (*WRITES, *CHOICES) if not (has_several and each == "set_search_path")]
    actions += SAVEPOINTS if depth < 2 else ()
    actions += () if is_undone else ["insert_on_kept"] * 2
    actions += () if depth else ["leave_savepoint_open"]
    steps = []
    for action in random.choices(actions, k=count):
        inner = []
        if action in SAVEPOINTS:
            undoes = is_undone or action != "commit_savepoint"
            inner = draw_steps(random, binds, random.randint(1, 3), depth + 1, is_undone=undoes)
        model, tag = random.choice([Entry, Note]), random.randrange(1000)
        steps.append(Step(action, model, tag, random.choice(binds), random.choice(SCHEMAS), inner))
    return steps


def draw_program(random):
    bind = random.choice(BINDS)
    named = [None, None, *random.choice([[bind], BINDS])]
    calls = [draw_steps(random, named, random.randint(1, 7)) for _ in range(EVENTS)]
    return Program(
        bind=bind,
        table_bind=random.choice(BINDS),
        bind_of_notes=random.choice(named),
        has_get_bind=random.random() < 0.5,
        autoflush=random.random() < 0.8,
        hooks=[hook for hook in HOOKS if random.random() < 0.3],
        calls=[*calls, draw_steps(random, named, random.randint(6, 16))],
        failing=[call for call in range(CLEAR + 1) if random.random() < 0.2],
    )


class PlannedFailure(Exception):
    pass


class Call:
    """One call of the handler or of `clear`."""

    def __init__(self, run, number, session):
        self.program, self.engines, self.number, self.session = run.program, run.engines, number, session
        self.chosen, self.kept = None, []

    def take(self, steps):
        for step in steps:
            getattr(self, step.action)(step)

    def row(self, tag, value=1):
        return {"call": self.number, "tag": tag, "value": value}

    def arguments(self, step):
        return {"bind": self.engines[step.bind]} if step.bind else {"mapper": step.model}

    def execute(self, step, statement, **options):
        return self.session.execute(statement, bind_arguments=self.arguments(step), **options)

    def connection(self, step, **options):
        return self.session.connection(self.arguments(step), **options)

    def earlier_rows(self, step):
        """Each bind has its share of them, or the connections of a plain session would block each other."""
        of_model = self.program.bind_of_notes if step.model is Note else None
        bind, columns = step.bind or self.chosen or of_model or self.program.bind, step.model.__table__.c
        return (columns.call < self.number) & (columns.tag % len(BINDS) == BINDS.index(bind))

    def add(self, step):
        self.session.add(step.model(**self.row(step.tag)))

    def flush(self, _):
        self.session.flush()

    def insert(self, step, value=1, **options):
        self.execute(step, insert(step.model).values(self.row(step.tag, value)), **options)

    def insert_with_map(self, step):
        self.insert(step, execution_options=map_to(step.schema))

    def increment(self, step):
        table = step.model.__table__
        self.execute(step, update(table).where(self.earlier_rows(step)).values(value=table.c.value + 1))

    def copy_sum(self, step):
        total = self.execute(step, select(func.sum(step.model.value)).where(self.earlier_rows(step)))
        self.insert(step, total.scalar() or 0)

    def delete(self, step):
        self.execute(step, delete(step.model.__table__).where(self.earlier_rows(step)))

    def set_map(self, step):
        self.connection(step).execution_options(**map_to(step.schema))

    def connect_with_map(self, step):
        self.connection(step, execution_options=map_to(step.schema))

    def set_option(self, step):
        connection = self.connection(step)
        self.insert(step, connection.get_execution_options().get("tag", 0))
        connection.execution_options(tag=step.tag)

    def set_search_path(self, step):
        self.connection(step).exec_driver_sql(f"SET LOCAL search_path = {step.schema}")

    def switch_bind(self, step):
        self.chosen = step.bind if self.program.has_get_bind else None

    def keep_connection(self, step):
        self.kept.append(self.connection(step))

    def insert_on_kept(self, step):
        for connection in self.kept:
            connection.execute(insert(step.model).values(self.row(step.tag)))

    def leave_savepoint_open(self, _):
        self.session.begin_nested()

    def commit_savepoint(self, step):
        with self.session.begin_nested():
            self.take(step.inner)

    def roll_back_savepoint(self, step):
        with self.session.begin_nested() as savepoint:
            self.take(step.inner)
            savepoint.rollback()

    def fail_in_savepoint(self, step):
        with suppress(sqlalchemy.exc.IntegrityError), self.session.begin_nested():
            self.take(step.inner)
            self.session.add(step.model(**self.row(step.tag, -1)))


def map_to(schema):
    return {"schema_translate_map": {None: schema}}


class Run:
    """A program with its `sessionmaker`. The methods with the names of `HOOKS` are its listeners."""

    def __init__(self, program, engines, *, is_async):
        self.program, self.is_async = program, is_async
        self.engines = {name: getattr(each, "sync_engine", each) for name, each in engines.items()}
        self.failing, self.committed = set(program.failing), []

        class Session(orm.Session):
            def get_bind(session, mapper=None, *, bind=None, **options):
                chosen = self.engines.get(session.info["call"].chosen)
                return bind or chosen or super().get_bind(mapper, **options)

        for hook in set(program.hooks) - {"before_insert"}:
            listen(Session, hook, getattr(self, hook))
        options = {"bind": engines[program.bind], "autoflush": program.autoflush}
        if program.bind_of_notes:
            options["binds"] = {Note: engines[program.bind_of_notes]}
        if is_async:
            self.sessions = async_sessionmaker(sync_session_class=Session, **options)
        else:
            self.sessions = orm.sessionmaker(class_=Session, **options)

    def call(self, session, number):
        session.info["call"] = call = Call(self, number, session)
        call.take(self.program.calls[number])
        if number in self.failing:
            self.failing.remove(number)
            if len(self.program.calls[number]) % 2:
                raise PlannedFailure
            session.add(Entry(**call.row(0, -1)))
            session.flush()

    def after_begin(self, session, begun, connection):
        if begun.parent is None and (number := session.info["call"].number) % 2 == 0:
            connection.execution_options(**map_to(SCHEMAS[1 + number % 3]))

    def after_flush(self, session, _):
        tags = [each.tag for each in session.new if isinstance(each, Entry)]
        session.add_all([Note(**session.info["call"].row(tag)) for tag in tags])

    def before_commit(self, session):
        session.add(Entry(**session.info["call"].row(1000)))

    def do_orm_execute(self, state):
        if state.is_update:
            state.update_execution_options(**map_to("core"))

    def after_commit(self, session):
        if not session.in_nested_transaction():
            self.committed.append(session.info["call"].number)

    def after_rollback(self, _):
        """A read model also rolls back calls that have not failed, so this only has to exist."""


@sqlalchemy.event.listens_for(Entry, "before_insert")
def read_during_flush(_mapper, _connection, entry):
    """The flush has chosen its connection, and this query may choose another."""
    session = orm.object_session(entry)
    if "before_insert" in session.info["call"].program.hooks:
        session.execute(select(Note.id).limit(1))


@pytest.fixture(scope="module")
def server():
    with PostgresServer(deadlock_timeout="1min", lock_timeout="20s") as server:
        columns = "id serial, call int, tag int, value int CHECK (value >= 0)"
        server.psql("".join(f"CREATE SCHEMA {schema};" for schema in SCHEMAS[1:]))
        server.psql("".join(f"CREATE TABLE {table} ({columns});" for table in TABLES))
        yield server


@pytest.fixture(params=["psycopg", "asyncpg"])
async def bench(request, server, monkeypatch):
    monkeypatch.setattr(consumer, "BEAT_S", 0.02)
    monkeypatch.setattr(coordinator, "SETTLING_US", 20_000)
    monkeypatch.setattr(transaction, "CALLS_S", DEADLINE_S)
    is_async = request.param == "asyncpg"
    url = server.dsn.replace("postgresql:", f"postgresql+{request.param}:")
    async with AsyncExitStack() as stack:
        engine = (create_async_engine if is_async else sqlalchemy.create_engine)(url)
        (stack.push_async_callback if is_async else stack.callback)(engine.dispose)
        engines = {"engine": engine} | {
            name: engine.execution_options(**map_to(name)) for name in BINDS[1:]
        }
        node = stack.enter_context(MemoryNode(partitions=1))
        client = await stack.enter_async_context(node.client(timeout_s=60))
        await client.append("s", [NewEvent.json("T", number) for number in range(EVENTS)])
        blocking = None if is_async else stack.enter_context(node.blocking_client(timeout_s=60))
        admin = stack.enter_context(closing(psycopg.connect(server.dsn, autocommit=True)))
        admin.execute("DROP TABLE IF EXISTS allsource_marks")
        yield Bench(engines, client, blocking, admin)


class Bench:
    """`plain` and `read_model` return the rows after the events, after `clear`, and the committed calls."""

    def __init__(self, engines, client, blocking, admin):
        self.engines, self.client, self.blocking, self.admin = engines, client, blocking, admin

    def start(self, program):
        rows = f"SELECT -1, generate_series(1, {len(BINDS)}), 1"
        self.admin.execute(
            "".join(f"DELETE FROM {each}; INSERT INTO {each} (call, tag, value) {rows};" for each in TABLES)
        )
        return Run(program, self.engines, is_async=self.blocking is None)

    def rows(self):
        query = " UNION ALL ".join(f"SELECT '{each}', call, tag, value FROM {each}" for each in TABLES)
        return Counter(self.admin.execute(query))

    async def plain(self, program):
        async def call(number):
            if run.is_async:
                async with run.sessions.begin() as session:
                    await session.run_sync(run.call, number)
            else:
                with run.sessions.begin() as session:
                    run.call(session, number)

        run = self.start(program)
        for number in range(EVENTS):
            await repeat_after_failure(partial(call, number))
        handled = self.rows()
        await repeat_after_failure(partial(call, CLEAR))
        return handled, self.rows(), run.committed

    async def read_model(self, program, name):
        async def handle(event, session):
            await session.run_sync(run.call, event.json())

        async def clear(session):
            await session.run_sync(run.call, CLEAR)

        run = self.start(program)
        table = SqlAlchemyTable(self.engines[program.table_bind], session=run.sessions)
        options = {"table": table, "poison": "park", "retry": Backoff(2, 0.001)}
        if run.is_async:
            member = self.client.read_model(name, clear=clear, **options)(handle)
        else:
            declare = self.blocking.read_model(name, clear=lambda it: run.call(it, CLEAR), **options)
            member = InThread(declare(lambda event, session: run.call(session, event.json())))
        running = asyncio.create_task(member.run())
        try:
            await self.client.group(name).caught_up(timeout_s=DEADLINE_S)
        finally:
            member.stop()
            await running
        handled = self.rows()
        await repeat_after_failure(member.rebuild)
        return handled, self.rows(), run.committed


async def repeat_after_failure(call):
    try:
        await call()
    except PlannedFailure, sqlalchemy.exc.IntegrityError:
        await call()


async def test_random_programs_leave_the_rows_of_plain_sessions(bench, caplog):
    random = Random(draw_seed())
    for number in range(PROGRAMS):
        program = draw_program(random)
        expected = await bench.plain(program)
        for found, wanted in zip(await bench.read_model(program, f"g{number}"), expected, strict=True):
            assert found == wanted, pformat(program._asdict())
        assert "hook has failed" not in caplog.text
