"""A failure stays with the caller that it concerns ("Isolation" in docs/guarantees.md).

The rows are the things that a process shares. The columns are the troubles of some participants, whose
names begin with "stuck". Each cell shows that the other participants finish before any timeout.
"""

import asyncio
import threading
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from datetime import timedelta
from functools import partial
from itertools import count

import asyncpg
import pytest

from allsource.client import AllsourceError, Backoff, Client, Mark, NewEvent, Timer
from allsource.client.client import without_maintenance
from allsource.client.consuming.saves import Saves
from allsource.database import heartbeats, hints, suspended
from allsource.database.store import POOL_SIZE, Store
from allsource.storage.groups.group_records import newest_type
from allsource.storage.model.partition import partition_of
from allsource.storage.postgres import liveness, lock_waits
from allsource.storage.postgres.driver import connect
from allsource.storage.postgres.engine import PostgresEngine
from allsource.storage.postgres.group_commit import ROWS_MAX
from allsource.storage.postgres.target import parse_target
from allsource.testing.node import MemoryNode
from tests.client.consuming.members import running
from tests.storage.postgres_proxies import Relay
from tests.support.postgres import sql
from tests.waiting import DEADLINE_S, until

NEVER_S = 10 * DEADLINE_S
BY_PARTITION = {
    prefix: {partition_of(name): name for name in (f"{prefix}-{number}" for number in range(500))}
    for prefix in ("stuck", "well")
}
STUCK = [BY_PARTITION["stuck"][partition] for partition in range(POOL_SIZE + 1)]
"""More than the pool has connections. Each participant has a partition of its own."""
WELL = [BY_PARTITION["well"][partition] for partition in (30, 31)]
_PENDING = "SELECT count(queued_us) FROM timers"
_numbers = count(1)


def event():
    return NewEvent.json("T")


@pytest.fixture(autouse=True)
def only_isolation_ends_a_wait(monkeypatch):
    defaults = PostgresEngine.__init__.__kwdefaults__
    monkeypatch.setitem(defaults, "statement_timeout_s", NEVER_S)
    monkeypatch.setattr(Store, "_frozen_s", NEVER_S)
    monkeypatch.setattr(heartbeats, "SHARED_S", NEVER_S)
    monkeypatch.setattr(liveness, "SILENT_S", 0.2)
    monkeypatch.setattr(lock_waits, "ATTEMPTS", NEVER_S / 0.5)


# -- what the calls to a database share


async def in_a_transaction(client, name):
    await client.append(name, [event() for _ in range(ROWS_MAX + 1)])


async def append(client, name):
    await client.append(name, event())


async def set_timer(client, name):
    await client.append(name, event(), timers=[Timer("t", timedelta(days=1), event())])


async def move_mark(client, name):
    await client.move_marks(partition_of(name), [Mark(name, next(_numbers), 1)])


async def beat(client, name):
    await client._beat(name, "member", ())


async def read_mark(client, name):
    await client.read_mark(partition_of(name), name)


async def read_stream(client, name):
    await client.read_stream(name)


async def read_head(client, name):
    await newest_type(client, name)


async def follow(client, name):
    async with client.subscribe(partition=partition_of(name), prefix=name, start="end") as events:
        received = asyncio.ensure_future(anext(aiter(events)))
        try:
            while not (await asyncio.wait([received], timeout=0.05))[0]:
                await client.append(name, event())
            received.result()
        finally:
            received.cancel()


_saves = Saves()


async def save_position(client, name):
    """All participants share one partition here."""
    await _saves.save(0, 0, [Mark(name, next(_numbers), 1)], lambda marks: client.move_marks(0, marks))


WRITES = (in_a_transaction, append, set_timer, move_mark, beat)
OTHER_CALLS = (read_mark, read_stream, read_head, follow, save_position)


class Scene:
    """A client behind a gateway, and the calls of its participants."""

    def __init__(self, call, client, url, gateway, monkeypatch):
        self.call, self.client, self.url, self.gateway = call, client, url, gateway
        self.monkeypatch = monkeypatch
        self.stuck, self.well = [], []

    def start(self):
        """Start the calls together, so that they share whatever they can."""
        self.stuck = [asyncio.create_task(self.call(self.client, name)) for name in STUCK]
        self.well = [asyncio.create_task(self.call(self.client, name)) for name in WELL]

    def before_stuck_statements(self, act):
        for name in ("fetch", "fetchrow", "fetchval"):

            async def run(connection, query, *arguments, method=getattr(asyncpg.Connection, name)):  # noqa: B008
                if "stuck" in str(arguments):
                    await act(connection)
                return await method(connection, query, *arguments)

            self.monkeypatch.setattr(asyncpg.Connection, name, run)

    @asynccontextmanager
    async def locked(self, *statements):
        """Another session holds the locks, and each of the stuck calls waits for one."""
        other = await connect(parse_target(self.url))
        try:
            await other.execute(";".join(["BEGIN", *statements]))
            self.start()
            yield
            assert not any(task.done() for task in self.stuck)
        finally:
            other.terminate()
        await asyncio.gather(*self.stuck)


@asynccontextmanager
async def fails(scene):
    scene.before_stuck_statements(lambda connection: connection.execute("SELECT 1 / 0"))
    scene.start()
    yield
    for outcome in await asyncio.gather(*scene.stuck, return_exceptions=True):
        assert isinstance(outcome, AllsourceError)


@asynccontextmanager
async def hangs_on_its_connection(scene):
    scene.gateway.forgets_at = b"stuck"
    scene.start()
    yield
    await asyncio.gather(*scene.stuck)
    assert scene.gateway.forgets_at is None


@asynccontextmanager
async def is_cancelled(scene):
    is_sent, may_continue = threading.Event(), threading.Event()

    async def pause(_):
        is_sent.set()
        await until(may_continue.is_set)

    scene.before_stuck_statements(pause)
    scene.start()
    await until(is_sent.is_set)
    for task in scene.stuck:
        task.cancel()
    await asyncio.wait(scene.stuck)
    may_continue.set()
    yield


def hangs_on_its_rows(scene):
    rows = {"event_streams": "stream_id", "marks": "name", "meta": "name"}
    return scene.locked(*[f"SELECT FROM {t} WHERE {key} ~ 'stuck' FOR UPDATE" for t, key in rows.items()])


def is_suspended_in_another_process(scene):
    """That process has stopped in the middle of the same writes."""
    return scene.locked(
        f"SELECT FROM partitions WHERE partition_id < {len(STUCK)} FOR NO KEY UPDATE",
        "SELECT FROM meta WHERE name ~ 'stuck' FOR NO KEY UPDATE",
    )


def cells(calls, troubles):
    return [pytest.param(c, t, id=f"{c.__name__}-{t.__name__}") for c in calls for t in troubles]


@pytest.mark.parametrize(
    ("call", "trouble"),
    [
        *cells(WRITES + OTHER_CALLS, (fails, hangs_on_its_connection, is_cancelled)),
        # A read waits for no row, and a lock may delay the saves of its own partition.
        *cells(WRITES, (hangs_on_its_rows, is_suspended_in_another_process)),
    ],
)
async def test_the_other_calls_to_a_database_finish(postgres_server, own_url, monkeypatch, call, trouble):
    with Relay(postgres_server) as gateway:
        url = f"{gateway.url}&schema={parse_target(own_url).schema}"
        async with (
            without_maintenance(Client(url, timeout_s=NEVER_S)) as client,
            asyncio.timeout(DEADLINE_S),
        ):
            for name in STUCK + WELL:
                await (call if call in WRITES else append)(client, name)
            scene = Scene(call, client, own_url, gateway, monkeypatch)
            async with trouble(scene):
                await asyncio.gather(*scene.well)
                for name in WELL:
                    await call(client, name)


@pytest.mark.parametrize("call", [append, in_a_transaction, move_mark])
async def test_a_write_that_waits_its_turn_is_not_cancelled(own_url, monkeypatch, call):
    """The server would log each cancellation as an error."""
    monkeypatch.setattr(lock_waits, "ATTEMPTS", 1)
    monkeypatch.setattr(lock_waits, "QUEUE_S", NEVER_S)
    monkeypatch.delattr(lock_waits.LockWaits, "turn")  # which precedes each further attempt
    has_waited = f"""SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'
        AND query_start < clock_timestamp() - interval '{2 * lock_waits.BRIEF_S} s'"""
    async with without_maintenance(Client(own_url, timeout_s=DEADLINE_S)) as client:
        other = await connect(parse_target(own_url))
        try:
            await other.execute("BEGIN; SELECT FROM partitions FOR NO KEY UPDATE")
            write = asyncio.create_task(call(client, "a"))
            await until(lambda: write.done() or sql(own_url, has_waited), pause_s=0.2)
        finally:
            other.terminate()
        await write


@pytest.mark.parametrize("pool_size", [2, POOL_SIZE])
@pytest.mark.parametrize("call", [append, in_a_transaction])
async def test_writes_that_wait_their_turn_leave_a_connection(own_url, monkeypatch, call, pool_size):
    monkeypatch.setattr(lock_waits, "QUEUE_S", NEVER_S)
    monkeypatch.setattr(lock_waits, "ATTEMPTS", 1 / NEVER_S)
    async with without_maintenance(Client(f"{own_url}&pool_size={pool_size}", timeout_s=NEVER_S)) as client:
        scene = Scene(call, client, own_url, None, monkeypatch)
        async with is_suspended_in_another_process(scene), asyncio.timeout(20):  # before statements end
            await asyncio.gather(*scene.well)
            for name in WELL:
                await call(client, name)


async def test_the_other_timers_fire_beside_locked_streams(own_url, monkeypatch):
    monkeypatch.setattr("allsource.storage.upkeep.firing.LATE_S", 0.1)

    async def set_due_timer(client, name):
        await client.append(name, event(), timers=[Timer("t", timedelta(0), event())])

    async with AsyncExitStack() as stack:
        await stack.enter_async_context(asyncio.timeout(DEADLINE_S))
        writer = await stack.enter_async_context(without_maintenance(Client(own_url, timeout_s=NEVER_S)))
        for name in STUCK:
            await set_due_timer(writer, name)
        other = await connect(parse_target(own_url))
        stack.callback(other.terminate)
        await other.execute("BEGIN; SELECT FROM event_streams FOR UPDATE")
        await stack.enter_async_context(Client(own_url, timeout_s=NEVER_S))
        for name in WELL:
            await set_due_timer(writer, name)
            await until(lambda: sql(own_url, _PENDING) == len(STUCK), pause_s=0.1)
        await other.execute("COMMIT")
        await until(lambda: sql(own_url, _PENDING) == 0, pause_s=0.1)


# -- the listener


@pytest.mark.parametrize("trouble", ["fails", "hangs", "is cancelled", "is suspended"])
async def test_the_others_get_their_events_beside_a_listener(
    postgres_server, own_url, monkeypatch, trouble
):
    monkeypatch.setattr(suspended, "BLOCKED_S", 0.2)
    monkeypatch.setattr(liveness, "_RECHECK_S", 0.05)
    has_hint, receive = threading.Event(), hints.Hints._receive
    monkeypatch.setattr(hints.Hints, "_receive", lambda *given: has_hint.set() or receive(*given))
    sessions = "FROM pg_stat_activity WHERE application_name = 'stuck'"
    async with AsyncExitStack() as stack:
        gateway = stack.enter_context(Relay(postgres_server))
        await stack.enter_async_context(asyncio.timeout(DEADLINE_S))
        url = (
            f"{gateway.url}&schema={parse_target(own_url).schema}&application_name=stuck&connect_timeout=2"
        )
        listener = await stack.enter_async_context(Client(url, timeout_s=NEVER_S))
        writer = await stack.enter_async_context(Client(own_url, timeout_s=NEVER_S))
        events = await stack.enter_async_context(listener.subscribe(stream="s", types=["Last"]))
        last = asyncio.ensure_future(anext(aiter(events)))
        while not has_hint.is_set():
            await writer.append("s", event())
        if trouble == "fails":
            sql(own_url, f"SELECT count(pg_terminate_backend(pid)) {sessions}")
        elif trouble == "is cancelled":
            last.cancel()
        elif trouble == "hangs":
            gateway.forget()
        else:
            gateway.go_silent()
            before = sql(own_url, f"SELECT count(*) {sessions}")
            channel = listener._dispatcher._service._polls.hints._channel
            notify = f"pg_notify('{channel}', lpad(n::text, 999))"
            sql(own_url, f"SELECT count({notify}) FROM generate_series(1, 999) AS n")
        await follow(writer, WELL[0])
        if trouble == "is suspended":
            while sql(own_url, f"SELECT count(*) {sessions}") == before:  # only the writer can end one
                await follow(writer, WELL[0])
        gateway.server = postgres_server
        await writer.append("s", NewEvent.json("Last"))
        if trouble != "is cancelled":
            assert (await last).type == "Last"


# -- a node's connection


@pytest.mark.parametrize("trouble", ["fails", "hangs", "is cancelled", "is suspended"])
async def test_the_other_calls_on_a_nodes_connection_finish(trouble):
    with MemoryNode() as node:
        async with node.client(timeout_s=NEVER_S) as client, AsyncExitStack() as stack:
            await stack.enter_async_context(asyncio.timeout(DEADLINE_S))
            if trouble == "is suspended":  # a subscriber that takes no further event
                await client.append(STUCK[0], [NewEvent.json("T", "x" * 999) for _ in range(5000)])
                await anext(aiter(await stack.enter_async_context(client.subscribe(stream=STUCK[0]))))
            elif trouble != "fails":
                node.leave_next_append_unknown(stored=False)
            expected = 7 if trouble == "fails" else "any"
            stuck = asyncio.create_task(client.append(STUCK[0], event(), expected))
            await asyncio.sleep(0)
            await read_mark(client, STUCK[0])  # the node has received the append
            well = asyncio.gather(*[append(client, name) for name in WELL])
            if trouble == "is cancelled":
                stuck.cancel()
            await well
            await follow(client, WELL[0])
            assert trouble != "hangs" or not stuck.done()
            stuck.cancel()
            with suppress(AllsourceError, asyncio.CancelledError):
                await stuck


# -- a worker


@pytest.mark.parametrize("trouble", ["fails", "hangs", "is cancelled", "is suspended"])
async def test_the_other_partitions_and_groups_of_a_worker_finish(new_store, trouble):
    """The group "troubled" has trouble with one stream. It shares its client with the group "well"."""
    stuck, well = (
        next(n for n in BY_PARTITION["well"].values() if partition_of(n, 2) == p) for p in (0, 1)
    )
    handled, has_trouble, may_continue = set(), asyncio.Event(), threading.Event()

    async def handle(group, received, context):
        if (group, received.stream) == ("troubled", stuck) and not may_continue.is_set():
            has_trouble.set()
            if trouble == "fails":
                raise ValueError
            if trouble == "is cancelled":
                raise asyncio.CancelledError
            await (
                until(may_continue.is_set) if trouble == "hangs" else asyncio.to_thread(may_continue.wait)
            )
        handled.add((group, received.stream, received.version))

    with new_store(partitions=2) as store:
        async with store.client(timeout_s=NEVER_S) as client, AsyncExitStack() as stack:
            for group in ("troubled", "well"):
                declare = client.consumer(group, poison="wait", retry=Backoff(1, 0.01, 0.01))
                await stack.enter_async_context(running(declare(partial(handle, group))))
            stack.callback(may_continue.set)
            await append(client, stuck)
            await until(has_trouble.is_set)
            await asyncio.gather(append(client, stuck), append(client, well))
            others = {("troubled", well, 1), ("well", well, 1), ("well", stuck, 1), ("well", stuck, 2)}
            await until(lambda: handled == others)
            may_continue.set()
            await until(lambda: ("troubled", stuck, 2) in handled)
