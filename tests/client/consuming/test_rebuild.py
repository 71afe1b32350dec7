"""A rebuild empties a projection and its positions together, and the group handles every event again."""

import asyncio

import asyncpg
import pytest

from allsource.client import Client, EventsDeleted, InvalidRequest, NewEvent, PostgresTable, WaitTimeout
from allsource.client.consuming import consumer, partition_worker
from allsource.client.consuming.group import ConsumerGroup
from allsource.cluster.consumer_groups import coordinator
from allsource.testing.node import MemoryNode
from tests.client.consuming.members import caught_up, running
from tests.node.users import grant, listed, token_of, write_users
from tests.support.read_model import clear, names_of, write_chains
from tests.waiting import until

ALL = names_of(range(6))


@pytest.fixture
def node(monkeypatch, tmp_path):
    monkeypatch.setattr(consumer, "BEAT_S", 0.02)
    monkeypatch.setattr(partition_worker, "MARK_EVERY_S", 0.02)
    monkeypatch.setattr(coordinator, "SETTLING_US", 100_000)
    grants = [grant("read", streams="customer-* order-* payment-*"), grant("consume", groups="g")]
    with MemoryNode(
        partitions=4, users_file=write_users(tmp_path / "users", listed("worker", grants))
    ) as node:
        yield node


@pytest.fixture
async def client(client):
    await write_chains(client, range(6))
    return client


async def test_running_members_replay_all_events_and_the_parked_ones_are_forgotten(client, model):
    model.failing, member = {"order-1"}, model.member(client, poison="park")
    async with running(member):
        await caught_up(client)
        model.failing, model.calls = set(), []
        await member.rebuild(clear)
        await until(lambda: len(model.calls) == len(ALL))
        await caught_up(client)
    assert (model.names, await client.group("g").parked()) == (ALL, [])


async def test_a_rebuild_starts_at_the_beginning_whatever_the_start_is(client, model):
    member = model.member(client, start="end")
    await member.rebuild(clear)
    assert await client.group("g").has_table()
    async with running(member):
        await until(lambda: model.names == ALL)


async def test_a_wait_after_a_rebuild_does_not_go_by_the_former_filter(client, model):
    async with running(model.member(client, types=["Misspelled"])):
        await caught_up(client)
    await model.member(client).rebuild(clear)
    with pytest.raises(WaitTimeout):
        await client.group("g").caught_up(timeout_s=0.5)
    async with running(model.member(client)):
        await client.group("g").caught_up()
        assert model.names == ALL


async def test_a_clear_that_fails_changes_nothing(client, model):
    def fails(db):
        clear(db)
        raise KeyError

    async with running(model.member(client)) as member:
        await caught_up(client)
        with pytest.raises(KeyError):
            await member.rebuild(fails)
        assert model.names == ALL
        await write_chains(client, [6])
        await until(lambda: model.names == names_of(range(7)))
    assert len(model.calls) == 21


async def test_an_interrupted_rebuild_leaves_the_group_paused_and_can_be_repeated(
    client, model, monkeypatch
):
    async def dies(self, **options):
        raise asyncio.CancelledError

    async with running(model.member(client)) as member:
        await caught_up(client)
        with monkeypatch.context() as patch:
            patch.setattr(ConsumerGroup, "_forget", dies)
            with pytest.raises(asyncio.CancelledError):
                await member.rebuild(clear)
        assert ((await client.group("g").state()).status, model.names) == ("paused", set())
        await member.rebuild(clear)
        await until(lambda: model.names == ALL)


async def test_deleted_events_must_be_accepted(node, client, model):
    """The member may read only its own streams."""
    await client.append("other", [NewEvent.json("T")])
    await client.delete("other")
    async with Client(node.address, secret=token_of("worker").text, timeout_s=60) as worker:
        member = model.member(worker)
        await member.rebuild(clear)
        async with running(member):
            await caught_up(client)
            await client.truncate("payment-3", before=2)
            with pytest.raises(EventsDeleted) as error:
                await member.rebuild(clear)
            assert (error.value.details["stream"], model.names) == ("payment-3", ALL)
            await member.rebuild(clear, on_deleted="skip")
            await until(lambda: model.names == ALL - {"payment-3"})


async def test_a_rebuild_needs_a_table_and_the_right_kind_of_function(client, model):
    for member, given in [
        (model.member(client, table=None), clear),
        (model.member(client), asyncio.sleep),
        (model.member(client), "DELETE FROM things"),
    ]:
        with pytest.raises(InvalidRequest):
            await member.rebuild(given)
    assert not (await client.group("g").state()).paused


@pytest.mark.postgres
@pytest.mark.parametrize("ordered", [False, True])
async def test_a_transaction_in_progress_cannot_commit_into_the_rebuilt_tables(
    client, ordered, postgres_server
):
    release, stalled = asyncio.Event(), []
    async with asyncpg.create_pool(postgres_server.dsn, min_size=1, max_size=6) as pool:
        await pool.execute("DROP TABLE IF EXISTS allsource_marks, seen; CREATE TABLE seen (name text)")
        table = await PostgresTable(pool).open()

        @client.consumer("g", table=table, ordered=ordered, batch=4)
        async def handle(events, context):
            async with pool.acquire() as connection, connection.transaction():
                await connection.executemany("INSERT INTO seen VALUES ($1)", [(e.stream,) for e in events])
                if not stalled and any(event.stream == "order-4" for event in events):
                    stalled.append(context)
                    await release.wait()
                await table.advance(connection, context)

        async def empty(connection):
            await connection.execute("DELETE FROM seen")
            release.set()

        async with running(handle):
            await until(lambda: stalled)
            await handle.rebuild(empty)
            await caught_up(client)
        assert sorted(name for (name,) in await pool.fetch("SELECT name FROM seen")) == sorted(ALL)
