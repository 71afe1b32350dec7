"""A read model that has handled an erased event removes its copy, declares that it keeps it, or parks the
notice. One that has never had the data is left alone."""

import asyncio
import sqlite3
from contextlib import asynccontextmanager, closing
from datetime import UTC, datetime, timedelta

import pytest
import sqlalchemy
from sqlalchemy.ext.asyncio import create_async_engine

from allsource.client import (
    Backoff,
    Client,
    EventNotHandled,
    HandlerFailed,
    InvalidRequest,
    NewEvent,
    SqlAlchemyTable,
    SqliteTable,
    WaitTimeout,
)
from allsource.client.consuming import consumer
from allsource.cluster.consumer_groups import coordinator
from allsource.common.groups.erasure_progress import erasure_progress
from allsource.storage.groups.group_records import subjects_of
from allsource.storage.model.partition import partition_of
from allsource.storage.model.stream_names.groups import HAS_TABLE, claim_mark, mark_of_group, table_mark
from allsource.testing.node import MemoryNode
from tests.client.consuming.members import running
from tests.examples import fenced, page, replaced
from tests.node.users import grant, listed, token_of, write_users
from tests.support.databases import EVERY_KIND, ON_POSTGRES, projection
from tests.typed.orders import OrderPaid, order_types
from tests.waiting import DEADLINE_S, until

pytestmark = [pytest.mark.long, pytest.mark.each_value]

PARTITIONS = 2
ADA, BOB, *_ = (name for n in range(20) if partition_of(name := f"c-{n}", PARTITIONS) == 0)
EVE = next(name for n in range(20) if partition_of(name := f"c-{n}", PARTITIONS) == 1)
on_a_node = pytest.mark.parametrize("new_store", ["node"], indirect=True)
in_both_orders = pytest.mark.parametrize("ordered", [False, True], ids=["partitions", "ordered"])


@pytest.fixture(autouse=True)
def _fast_members(monkeypatch):
    monkeypatch.setattr(consumer, "BEAT_S", 0.05)
    monkeypatch.setattr(coordinator, "SETTLING_US", 50_000)


@pytest.fixture
async def shop(new_store):
    with new_store(partitions=PARTITIONS) as node, closing(sqlite3.connect(":memory:")) as database:
        async with node.client(timeout_s=60) as client:
            yield Shop(node, client, database)


class Shop:
    """A store, and a read model with a row for each event that has data."""

    def __init__(self, node, client, database):
        self.node = node
        self.client, self.group, self.database = client, client.group("g"), database
        database.execute("CREATE TABLE copies (stream, version)")
        self.table, self.notices = SqliteTable(database), []

    @property
    def rows(self):
        return set(self.database.execute("SELECT * FROM copies"))

    async def write(self, *streams, types=("Moved",)):
        for stream in streams:
            await self.client.append(stream, [NewEvent.json(each, "an address") for each in types])

    async def add(self, event, connection):
        if not event.erased:
            connection.execute("INSERT INTO copies VALUES (?, ?)", [event.stream, event.version])

    async def forget(self, notice, connection):
        self.notices.append(notice.stream)
        connection.execute("DELETE FROM copies WHERE stream = ?", [notice.stream])

    async def clear(self, connection):
        connection.execute("DELETE FROM copies")

    async def scavenge(self):
        await asyncio.to_thread(self.node.advance, timedelta(days=2))  # past the deduplication window
        scavenger = self.node._node.parts.participation.member.tasks.scavenger
        await asyncio.to_thread(self.node._thread.wait, scavenger.request())

    def member(self, handler=None, **options):
        usual = {"table": self.table, "retry": Backoff(1), "types": ["Moved"], "clear": self.clear}
        return self.client.read_model("g", **usual | options)(handler or self.add)

    @asynccontextmanager
    async def running(self, member=None, **options):
        async with running(member or self.member(**options)) as member:
            await until(lambda: member.partitions)
            yield

    async def parked(self):
        """The streams that the parked notices are about, once the group has got to the end."""
        try:
            await self.group.caught_up(timeout_s=DEADLINE_S)
        except EventNotHandled:
            parked = await self.group.parked()
            subjects = await subjects_of(self.client, parked)
            return sorted(subjects.get(each[:2], "") for each in parked)
        return []

    async def work(self, member=None, **options):
        async with self.running(member, **options):
            return await self.parked()

    async def pass_over(self, erasure):
        """Move the group past the notice, with the marks that a member of release 0.12 has left."""
        partition, position = erasure.partition, erasure.last_position
        generation = (await self.client.read_mark(partition, mark_of_group("g"))).generation + 1
        marks = {mark_of_group("g"): position, claim_mark("g"): 0, table_mark("g"): HAS_TABLE}
        await self.client.move_marks(partition, [(*mark, generation) for mark in marks.items()])
        await self.table.claim("g", partition, generation)
        await self.table.begin("g", partition, generation, position)

    async def progress(self, erasure):
        return await erasure_progress(
            self.client, "g", PARTITIONS, [erasure.partition], erasure.timestamp_us
        )


@in_both_orders
async def test_a_notice_is_parked_beside_the_other_events_until_a_handler_gets_it(shop, ordered):
    await shop.write(ADA, BOB, EVE)
    assert await shop.work(ordered=ordered) == []
    await shop.write(EVE, BOB)
    erasure = await shop.client.erase(ADA)
    await shop.write(BOB, EVE)
    assert await shop.progress(erasure) == "behind"
    async with shop.running(ordered=ordered):
        assert await shop.parked() == [ADA]
        await shop.write(BOB, EVE)
        await shop.group.replay()
        assert await shop.parked() == [ADA]
    others = {(stream, version) for stream in (BOB, EVE) for version in (1, 2, 3, 4)}
    assert shop.rows == {(ADA, 1), *others}
    assert (await shop.group.state()).parked == 1
    assert await shop.progress(erasure) == (await shop.group.standing(ADA)).status == "parked"

    await shop.group.replay(ADA)
    assert await shop.work(ordered=ordered, on_erased=shop.forget) == []
    assert (shop.rows, shop.notices) == (others, [ADA])
    assert await shop.progress(erasure) == "clear"


@on_a_node
@pytest.mark.parametrize("batch", [0, 10])
async def test_a_consumer_with_a_table_parks_it_too_and_stops_for_nothing(shop, batch):
    def member(**options):
        @shop.client.consumer("g", table=shop.table, batch=batch, **options)
        async def add(given, context):
            with shop.database:
                shop.table.advance(context)
                for event in given if batch else [given]:
                    await shop.add(event, shop.database)

        return add

    await shop.write(ADA)
    await shop.work(member())
    await shop.write(BOB)
    await shop.client.erase(ADA)
    await shop.write(BOB)
    assert await shop.work(member()) == [ADA]
    await shop.group.replay()
    assert await shop.work(member(on_erased="keep")) == []
    assert shop.rows == {(ADA, 1), (BOB, 1), (BOB, 2)}


async def test_a_read_model_may_declare_that_it_keeps_the_data(shop):
    await shop.write(ADA)
    async with shop.running(on_erased="keep"):
        await shop.parked()
        erasure = await shop.client.erase(ADA)
        assert await shop.parked() == []
    assert shop.rows == {(ADA, 1)}
    assert await shop.progress(erasure) == "keeps"


@pytest.mark.parametrize("has_handler", [False, True])
async def test_what_the_filter_has_not_selected_and_what_is_no_erasure_concerns_nobody(shop, has_handler):
    await shop.write("other", ADA, BOB, EVE, types=["Moved", "Paid", "Moved"])
    async with shop.running(prefix="c-", on_erased=shop.forget if has_handler else None):
        await shop.parked()
        outside = await shop.client.erase("other")
        await shop.client.erase(ADA, [2])
        await shop.client.truncate(BOB, before=2)
        await shop.client.erase(BOB, [2])
        await shop.client.delete(EVE)
        assert await shop.parked() == []
    assert (len(shop.rows), shop.notices) == (6, [])
    assert await shop.progress(outside) == "clear"


@pytest.mark.parametrize("removal", ["truncate", "delete"])
async def test_the_erasure_of_deleted_events_concerns_a_read_model_that_may_have_them(shop, removal):
    await shop.write(ADA, types=["Moved", "Paid"])
    await shop.work()
    await (shop.client.delete(ADA) if removal == "delete" else shop.client.truncate(ADA, before=2))
    await shop.client.erase(ADA)
    assert await shop.work() == [ADA]
    await shop.member().rebuild(on_deleted="skip")
    assert await shop.work(on_deleted="skip") == []


@in_both_orders
async def test_an_event_that_was_erased_before_the_group_read_it_leaves_nothing_to_do(shop, ordered):
    await shop.write(ADA)
    await shop.client.erase(ADA)
    assert await shop.work(ordered=ordered) == [], "a new read model"
    await shop.write(BOB)
    await shop.client.erase(BOB)
    assert await shop.work(ordered=ordered) == [], "one that was stopped"


@on_a_node
async def test_a_member_that_falls_behind_knows_what_it_has_read_erased(shop):
    has_begun, may_continue = asyncio.Event(), asyncio.Event()

    async def wait(event, context):
        has_begun.set()
        await may_continue.wait()

    async with shop.running(shop.client.consumer("g", table=shop.table, prefetch_bytes=1)(wait)):
        await shop.write(BOB)
        await has_begun.wait()
        await shop.write(BOB, types=["Moved"] * 100)  # more than it fetches ahead
        await shop.write(ADA)
        await shop.client.erase(ADA)
        may_continue.set()
        assert await shop.parked() == []


@on_a_node
async def test_a_successor_knows_that_the_backlog_was_read_after_the_erasure(shop):
    async def fail_at_bob(event, connection):
        assert event.stream != BOB

    await shop.write(ADA, BOB, BOB)
    erasure = await shop.client.erase(ADA)
    with pytest.raises(HandlerFailed):
        await asyncio.wait_for(shop.member(fail_at_bob, poison="stop").run(), DEADLINE_S)
    assert (await shop.group.state()).partitions[0].position in range(1, erasure.last_position)
    assert await shop.work() == []


@on_a_node
@pytest.mark.parametrize("start", ["end", "time"])
async def test_an_event_before_the_start_was_never_handled(shop, start):
    await shop.write(ADA, EVE)
    start = start if start == "end" else datetime.now(UTC)
    await shop.work(start=start)
    await shop.client.erase(ADA)
    assert await shop.work(start=start) == []
    if start != "end":
        await shop.member(start=start).rebuild()
        await shop.work(start=start)
    await shop.write(BOB)
    await shop.work(start=start)
    for stream in (BOB, EVE):
        await shop.client.erase(stream)
    assert await shop.work(start=start) == [BOB]


@pytest.mark.parametrize("way", ["rebuild", "discard"])
async def test_a_rebuild_or_a_discard_ends_it_until_further_events_are_erased(shop, way):
    await shop.write(ADA, BOB)
    await shop.work()
    await shop.client.erase(ADA)
    assert await shop.work() == [ADA]
    if way == "rebuild":
        await shop.member().rebuild()
    else:
        await shop.group.discard((await shop.group.parked())[0].stream)
    assert await shop.work() == []
    assert ((ADA, 1) in shop.rows) == (way == "discard")

    await shop.write(ADA, types=["Paid"])
    again = await shop.client.erase(ADA)
    assert await shop.work() == []
    assert await shop.progress(again) == ("discarded" if way == "discard" else "clear")

    await shop.write(ADA)
    await shop.work()
    await shop.client.erase(ADA)
    assert await shop.work() == [ADA]


@on_a_node
async def test_a_notice_that_replaces_a_parked_one_takes_its_place(shop):
    await shop.write(ADA, types=["Moved", "Paid"])
    await shop.work()
    await shop.client.erase(ADA, [1])
    assert await shop.work(on_deleted="raise") == [ADA]
    await shop.client.erase(ADA, [2])
    await shop.scavenge()
    await shop.write(BOB)
    assert await shop.work(on_deleted="raise") == [ADA]
    assert (BOB, 1) in shop.rows


@in_both_orders
async def test_a_parked_notice_holds_up_no_other(shop, ordered):
    async def forget(notice, connection):
        assert notice.stream != first
        await shop.forget(notice, connection)

    first, second = "c-1-{one}", "c-2-{one}"
    await shop.write(first, second)
    await shop.work(ordered=ordered)
    await shop.client.erase(first)
    await shop.client.erase(second)
    assert await shop.work(ordered=ordered, on_erased=forget, poison="park") == [first]
    assert shop.rows == {(first, 1)}


@on_a_node
async def test_the_progress_shows_a_skipped_notice_and_groups_that_get_none(shop):
    await shop.write(ADA)
    await shop.work()
    erasure = await shop.client.erase(ADA)
    assert await erasure_progress(shop.client, "no-table", PARTITIONS, range(PARTITIONS), 1) == "no_table"
    await shop.group.reset("end")
    assert await shop.progress(erasure) == "skipped"
    await shop.client.erase(ADA)
    assert await shop.work() == [ADA]


async def test_only_an_erasure_makes_a_stopped_read_model_wait_for_a_worker(shop):
    await shop.write(ADA, BOB, BOB)
    await shop.work(on_erased=shop.forget)
    await shop.client.truncate(BOB, before=2)
    assert (await shop.group.state()).lag == 0
    await shop.group.caught_up(timeout_s=DEADLINE_S)
    await shop.client.erase(ADA)
    with pytest.raises(WaitTimeout):
        await shop.group.caught_up(timeout_s=0.3)
    assert await shop.work(on_erased=shop.forget) == []
    assert shop.notices == [ADA]


@in_both_orders
@pytest.mark.parametrize("way", ["function", "failing function", "no function"])
async def test_a_notice_that_was_passed_over_is_handled_once_by_the_next_member(shop, ordered, way):
    async def fail(notice, connection):
        raise ValueError

    async def work(on_erased):
        await shop.write(BOB)  # so that the wait needs a member
        return await shop.work(ordered=ordered, on_erased=on_erased)

    await shop.write(ADA)
    await work(None)
    await shop.pass_over(erasure := await shop.client.erase(ADA))
    assert await shop.progress(erasure) == "unaware"
    if way != "function":
        assert await work(fail if way == "failing function" else None) == [ADA]
        assert await shop.progress(erasure) == "parked"
        await shop.group.replay()
    for _ in range(2):
        assert await work(shop.forget) == []
    assert (shop.notices, await shop.progress(erasure)) == ([ADA], "clear")
    versions = [(BOB, event.version) async for event in shop.client.stream(BOB)]
    assert sorted(shop.database.execute("SELECT * FROM copies")) == versions


async def test_the_grants_of_a_worker_are_enough_for_a_notice_that_was_passed_over(tmp_path):
    grants = [grant("read", streams="c-*"), grant("consume", groups="g")]
    users = write_users(tmp_path / "users.yaml", listed("worker", grants))
    with (
        MemoryNode(partitions=PARTITIONS, users_file=users) as node,
        closing(sqlite3.connect(":memory:")) as db,
    ):
        async with node.client() as client, Client(node.address, secret=token_of("worker").text) as worker:
            shop = Shop(node, client, db)
            member = worker.read_model("g", table=shop.table, prefix="c-", on_erased=shop.forget)(shop.add)
            await shop.write(ADA)
            await shop.work(member)
            await shop.pass_over(await client.erase(ADA))
            await shop.write(BOB)
            assert await shop.work(member) == []
            assert shop.rows == {(BOB, 1)}


@on_a_node
async def test_a_table_that_cannot_replay_continues_and_is_not_clear(shop):
    class Plain:
        claim, begin = shop.table.claim, shop.table.begin

    @shop.client.consumer("g", table=Plain())
    async def add(event, context):
        with shop.database:
            shop.table.advance(context)
            await shop.add(event, shop.database)

    await shop.write(ADA)
    await shop.work(add)
    await shop.pass_over(erasure := await shop.client.erase(ADA))
    await shop.write(BOB)
    assert await shop.work(add) == []
    assert (shop.rows, await shop.progress(erasure)) == ({(ADA, 1), (BOB, 1)}, "unaware")


@on_a_node
async def test_a_read_model_that_stops_keeping_erased_data_gets_the_earlier_notices(shop):
    await shop.write(ADA)
    await shop.work(on_erased="keep")
    await shop.client.erase(ADA)
    for on_erased in ("keep", shop.forget):
        await shop.write(BOB)
        await shop.work(on_erased=on_erased)
    assert shop.rows == {(BOB, 1), (BOB, 2)}


@on_a_node
async def test_asking_for_notices_does_not_clear_one_that_was_passed_over(shop):
    await shop.write(ADA)
    await shop.work()
    await shop.pass_over(erasure := await shop.client.erase(ADA))
    await shop.write(BOB)
    await shop.work(notices=True)
    assert await shop.progress(erasure) == "unaware"
    await shop.member(notices=True).rebuild()
    await shop.work(notices=True)
    assert await shop.progress(erasure) == "clear"


@on_a_node
async def test_a_typed_handler_gets_neither_notices_nor_erased_events(shop):
    types = order_types()

    @types.handler
    async def add(paid, connection):
        connection.execute("INSERT INTO copies VALUES (?, ?)", [paid.event.stream, paid.value.amount])

    for stream in (ADA, BOB):
        await shop.client.append(stream, types.to_event(OrderPaid(amount=7)))
    member = shop.member(add, types=["OrderPaid"], poison="stop", on_erased=shop.forget)
    await shop.work(member)
    await shop.client.erase(ADA)
    await shop.work(member)
    assert shop.rows == {(BOB, 7)}
    await member.rebuild()
    await shop.work(member)
    assert shop.rows == {(BOB, 7)}


@on_a_node
async def test_a_handler_of_notices_gets_a_session(shop, tmp_path):
    engine, sessions = create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/view.db"), []

    async def note(given, session):
        sessions.append((given.stream, type(session), await session.scalar(sqlalchemy.text("SELECT 1"))))

    await shop.write(ADA)
    async with shop.running(shop.member(note, table=SqlAlchemyTable(engine, session=True), on_erased=note)):
        await shop.parked()
        await shop.client.erase(ADA)
        await shop.parked()
    await engine.dispose()
    assert sessions == [(ADA, sqlalchemy.ext.asyncio.AsyncSession, 1)] * 2


@on_a_node
async def test_the_handler_of_the_guide_removes_an_erased_customer(shop):
    (module,) = [each for each in fenced(page("guides/read-models"), "python") if "on_erased" in each]
    exec(replaced(module, {'"emails", table': '"g", table'}), names := {})
    with closing(sqlite3.connect(":memory:")) as database:
        database.execute("CREATE TABLE emails (stream text, version int, email text)")
        for stream in (ADA, BOB, BOB):
            await shop.client.append(
                stream, NewEvent.json("Registered", {"email": f"{stream}@example.com"})
            )
        async with shop.running(names["emails"](shop.client, SqliteTable(database))):
            await shop.parked()
            await shop.client.erase(ADA)
            await shop.client.erase(BOB, [1])
            assert await shop.parked() == []
        assert database.execute("SELECT stream, version FROM emails").fetchall() == [(BOB, 2)]


@pytest.mark.parametrize("kind", EVERY_KIND)
async def test_every_table_parks_a_notice_and_removes_the_rows_in_its_transaction(kind, request, tmp_path):
    server = request.getfixturevalue("server") if kind in ON_POSTGRES else None
    with MemoryNode(partitions=1) as node, node.blocking_client(timeout_s=60) as blocking:
        async with (
            node.client(timeout_s=60) as client,
            projection(kind, tmp_path / "view.db", server) as view,
        ):
            group = client.group("g")

            def forget(notice, connection):
                return view.run(connection, f"DELETE FROM applied WHERE number = {notice.stream[2:]}")

            def forget_blocking(notice, connection):
                forget(notice, connection)

            async def forget_async(notice, connection):
                await forget(notice, connection)

            for number in (1, 2, 3):
                await client.append(f"s-{number}", NewEvent.json("T", number))
            async with running(view.read_model(client, blocking)):
                await group.caught_up(timeout_s=DEADLINE_S)
                await client.erase("s-1")
                with pytest.raises(EventNotHandled):
                    await group.caught_up(timeout_s=DEADLINE_S)
            on_erased = forget_async if view.table._sql_driver.is_awaited else forget_blocking
            await group.replay()
            async with running(view.read_model(client, blocking, on_erased=on_erased)):
                await group.caught_up(timeout_s=DEADLINE_S)
                await client.erase("s-2")
                await group.caught_up(timeout_s=DEADLINE_S)
            assert view.applied == [3]


async def test_an_on_erased_that_would_not_be_called_is_refused():
    with (
        MemoryNode(partitions=1) as node,
        node.blocking_client() as blocking,
        closing(sqlite3.connect(":memory:", check_same_thread=False)) as database,
    ):
        client, table = node.client(), SqliteTable(database)
        for declare, options in [
            (client.read_model, {"on_erased": print}),
            (client.read_model, {"on_erased": "ignore"}),
            (client.read_model, {"on_erased": "keep", "notices": True}),
            (blocking.read_model, {"on_erased": asyncio.sleep}),
            (client.consumer, {"on_erased": asyncio.sleep}),
            (client.consumer, {"on_erased": "keep", "table": None}),
        ]:
            with pytest.raises(InvalidRequest):
                declare("g", **{"table": table, **options})
