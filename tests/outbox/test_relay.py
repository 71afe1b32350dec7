"""The relay stores each row once and in order, whatever fails."""

import asyncio
import logging
import random
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, closing
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import pytest

from allsource.client import Client, InvalidRequest, MarkRefused, NewEvent, Timer
from allsource.outbox import Relay, term
from allsource.outbox import relay as relay_module
from allsource.outbox.databases import database_of
from allsource.outbox.rows import Row, Transaction
from allsource.outbox.table import OutboxTable
from allsource.storage.model.errors import OutcomeUnknown, Overloaded, StorageFault
from allsource.storage.model.partition import partition_of
from allsource.testing.node import MemoryNode
from allsource.typed import EventTypes
from tests.outbox.shop import OUTBOX, Shop, types_of
from tests.storage.postgres_server import PostgresServer
from tests.support.server_fixtures import node_or_database
from tests.support.stores import on_a_node
from tests.waiting import until

SEND = term.send_append


node = node_or_database(partitions=4)


def timer(name: str = "expiry") -> Timer:
    return Timer(name, timedelta(days=1), NewEvent.json("Expired"), labels=["late"])


def stream_in(partition: int) -> str:
    return next(name for n in range(999) if partition_of(name := f"order-{n}", 4) == partition)


@asynccontextmanager
async def old_term(shop: Shop, client: Client) -> AsyncIterator[tuple[term.Term, OutboxTable]]:
    """The term of a relay whose lease has expired."""
    database = database_of(shop.url)
    try:
        table = OutboxTable(database)
        begun = term.Term(client, table, await table.lease(0))
        await begun.begin()
        yield begun, table
    finally:
        await database.close()


async def test_everything_of_an_append_passes_through(shop: Shop, client: Client) -> None:
    types: EventTypes[Any] = EventTypes()

    @types.register("Placed")
    @dataclass
    class Placed:
        total: int

    event, expiry = types.to_event(Placed(42), {"user": "ada"}), timer()
    shop.append("order-'?%é", event, labels=["customer:7"], timers=[expiry, timer("other")])
    shop.append("order-'?%é", [], 1, cancel_timers=["other"])
    await shop.drain(client)
    (stored,) = [each async for each in client.find(["customer:7"])]
    assert NewEvent.again(stored) == event
    assert types.to_value(stored) == Placed(42)
    (pending,) = await client.timers("order-'?%é")
    assert (pending.event.type, pending.labels) == ("Expired", ("late", "customer:7"))


async def test_appends_at_the_limits(shop: Shop, client: Client) -> None:
    shop.append("many", [NewEvent.json("Counted") for _ in range(10_000)])
    data = random.Random(1).randbytes((1 << 20) - 64)
    for _ in range(3):  # more than a page
        shop.append("large", [NewEvent("Big", data, encoding=1) for _ in range(8)])
    shop.append("timed", [], timers=[timer(str(number)) for number in range(1024)])
    await shop.drain(client)
    assert shop.rows() == 0
    assert (await client.stream_info("many")).current_version == 10_000
    assert (await client.stream_info("large")).current_version == 24
    assert len(await client.timers("timed")) == 1024


async def test_transactions_keep_their_order_across_partitions_and_relays(
    shop: Shop, node: MemoryNode
) -> None:
    for turn in range(3):
        with closing(shop.connect()) as connection:
            for number in range(20 * turn, 20 * turn + 20):
                OUTBOX.append(connection, f"order-{number % 7}", NewEvent.json("Counted", number))
                if number % 2:
                    connection.commit()
        async with node.client(timeout_s=60) as client:
            await shop.drain(client)
            stored = [event.json() async for event in client.scan(prefix="order-", ordered=True)]
    assert stored == list(range(60))


async def test_a_new_term_dates_its_rows_after_those_of_the_last(
    sqlite: Shop, node: MemoryNode, client: Client
) -> None:
    earlier = await client.append("order-1", NewEvent.json("Placed"))
    async with node.client(timeout_s=60) as other, old_term(sqlite, other):
        assert other._clock.seen_us >= earlier.timestamp_us


async def test_a_late_commit_with_an_early_number_is_stored(postgres: Shop, client: Client) -> None:
    with closing(postgres.connect()) as late:
        OUTBOX.append(late, "order-1", NewEvent.json("Late"))
        async with postgres.relaying(client):
            postgres.append("order-1", "Prompt")
            await until(lambda: not postgres.rows())
            late.commit()
    assert await types_of(client, "order-1") == ["Prompt", "Late"]


async def test_only_overlapping_transactions_are_sent_together(
    postgres: Shop, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    with ExitStack() as transactions:
        for partition in range(3):
            connection = transactions.enter_context(postgres.connect())
            OUTBOX.append(connection, stream_in(partition), NewEvent.json("Concurrent"))
    postgres.append(stream_in(3), "Later")
    steps = []

    async def send(*arguments: Any) -> None:
        steps.append("sent")
        await SEND(*arguments)
        steps.append("stored")

    monkeypatch.setattr(term, "send_append", send)
    await postgres.drain(client)
    assert steps == ["sent"] * 3 + ["stored"] * 3 + ["sent", "stored"]


def test_rows_from_another_server_are_not_concurrent() -> None:
    dumped, new = (
        Row(1, "a", 1, b"", 1, False, False, Transaction.of(text))
        for text in ("9000:9000:9000:", "7:5:7:5,6")
    )
    assert not new.is_concurrent_with(dumped)
    assert not dumped.is_concurrent_with(new)


async def test_a_paused_relay_cannot_repeat_a_row(
    shop: Shop, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop.append("order-1", [], cancel_timers=["expiry"])
    is_paused, resumed = asyncio.Event(), asyncio.Event()

    async def send(*arguments: Any) -> None:
        if not is_paused.is_set():
            is_paused.set()
            await resumed.wait()
        await SEND(*arguments)

    monkeypatch.setattr(term, "send_append", send)
    async with old_term(shop, client) as (old, _):
        paused = asyncio.create_task(old.relay_page(lambda: False))
        await is_paused.wait()
        shop.append("order-1", [], timers=[timer()])
        await shop.drain(client)
        resumed.set()
        with pytest.raises(MarkRefused):
            await paused
    assert len(await client.timers("order-1")) == 1
    assert shop.rows() == 0


@pytest.mark.parametrize("deletions", [0, 1])
async def test_rows_that_a_dead_relay_has_stored_are_not_sent_again(
    shop: Shop, client: Client, monkeypatch: pytest.MonkeyPatch, deletions: int
) -> None:
    for number in range(term.SLOTS + 2):
        shop.append("order-1", [], timers=[timer(str(number))])
    sent = []

    async def send(client: Client, request: Any, timeout_s: float) -> None:
        sent.append(request.timers[0].name)
        await SEND(client, request, 60)

    monkeypatch.setattr(term, "send_append", send)
    async with old_term(shop, client) as (old, table):
        left = [table.delete] * deletions
        monkeypatch.setattr(table, "delete", lambda rows: left.pop()(rows))
        with pytest.raises(IndexError):
            await old.relay_page(lambda: False)
    await shop.drain(client)
    assert sent == [str(number) for number in range(term.SLOTS + 2)]


async def test_a_lost_response_and_a_rate_limit_hold_no_row(
    shop: Shop, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop.append("order-1", "Placed", "no_stream")
    shop.append("order-1", "Paid", 1)
    errors = [OutcomeUnknown("lost"), Overloaded("limited")]

    async def send(*arguments: Any) -> None:
        if len(errors) != 2:
            await SEND(*arguments)
        if errors:
            raise errors.pop()

    monkeypatch.setattr(term, "send_append", send)
    await shop.drain(client)
    assert await types_of(client, "order-1") == ["Placed", "Paid"]
    assert shop.rows() == 0


async def test_a_restored_database_repeats_no_event_and_loses_none(shop: Shop, client: Client) -> None:
    for _ in range(term.SLOTS + 2):
        shop.append("order-1", "Old")
    shop.sql("CREATE TABLE backup AS SELECT * FROM allsource_outbox")
    shop.append("order-1", "Unsaved")
    await shop.drain(client)
    await client.erase("order-1")
    shop.sql("INSERT INTO allsource_outbox SELECT * FROM backup")
    shop.append("order-1", "New")
    shop.sql("UPDATE allsource_outbox SET id = id - 1 WHERE id > (SELECT max(id) FROM backup)")
    await shop.drain(client)
    assert await types_of(client, "order-1") == ["Old"] * (term.SLOTS + 2) + ["Unsaved", "New"]
    assert shop.rows() == 0


async def test_two_outboxes_share_a_cluster(postgres: Shop, sqlite: Shop, client: Client) -> None:
    async with old_term(postgres, client) as (first, _), old_term(sqlite, client) as (second, _):
        for shop, own in ((postgres, first), (sqlite, second)):
            shop.append("order-1", "Placed")
            assert await own.relay_page(lambda: False) == 1
    assert await types_of(client, "order-1") == ["Placed", "Placed"]


async def test_a_standby_takes_over(shop: Shop, client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(relay_module, "LEASE_S", 600.0)
    async with shop.relaying(client) as first:
        await until(lambda: first.is_active)
        async with shop.relaying(client) as second:
            shop.append("order-1", "Placed")
            await until(lambda: not shop.rows())
            assert not second.is_active
            first.stop()
            await until(lambda: second.is_active)
            shop.append("order-1", "Paid")
    assert await types_of(client, "order-1") == ["Placed", "Paid"]


async def test_it_waits_out_a_restart_of_the_database(
    server: PostgresServer, postgres: Shop, client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    postgres.url = postgres.url.replace("postgres@", "postgres:hunter2@")
    async with postgres.relaying(client) as relay:
        await until(lambda: relay.is_active)
        await asyncio.to_thread(server.stop)
        try:
            await until(lambda: relay.last_error is not None)
        finally:
            server.start()  # a server ends with the thread that started it
        postgres.append("order-1", "Placed")
    assert await types_of(client, "order-1") == ["Placed"]
    assert relay.last_error is None
    assert "keeps trying" in caplog.text
    assert "hunter2" not in caplog.text


@on_a_node
async def test_it_waits_out_an_outage_of_the_cluster(
    sqlite: Shop, node: MemoryNode, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with sqlite.relaying(client) as relay:
        await until(lambda: relay.is_active)
        with node.away(), monkeypatch.context() as patch:
            patch.setattr(term, "_TIMEOUT_S", 0.05)
            sqlite.append("order-1", "Placed")
            await until(lambda: relay.last_error is not None)
    assert await types_of(client, "order-1") == ["Placed"]


async def test_a_database_without_an_outbox_ends_it(shop: Shop, client: Client) -> None:
    shop.sql("DROP TABLE allsource_outbox")
    with pytest.raises(StorageFault, match="has no outbox"):
        await Relay(client, shop.url).run()


async def test_it_waits_until_a_restore_has_built_the_key(postgres: Shop, client: Client) -> None:
    postgres.append("order-1", "Placed")
    postgres.sql("ALTER TABLE allsource_outbox_relay DROP CONSTRAINT allsource_outbox_relay_pkey")
    async with postgres.relaying(client) as relay:
        await until(lambda: relay.last_error or relay.is_active)
        assert postgres.sql("SELECT * FROM allsource_outbox_relay") == []
        await asyncio.to_thread(postgres.sql, relay.last_error.message.rpartition("run: ")[2])
    assert await types_of(client, "order-1") == ["Placed"]


async def test_a_running_relay_waits_for_dropped_tables(postgres: Shop, client: Client) -> None:
    async with postgres.relaying(client) as relay:
        await until(lambda: relay.is_active)
        # In a thread, because it waits for the lock of a poll that needs this loop to end.
        await asyncio.to_thread(postgres.sql, "ALTER TABLE allsource_outbox RENAME TO away")
        await until(lambda: relay.last_error or not relay.is_active)
        await asyncio.to_thread(postgres.sql, "ALTER TABLE away RENAME TO allsource_outbox")
        postgres.append("order-1", "Placed")
    assert await types_of(client, "order-1") == ["Placed"]


async def test_it_warns_once_of_an_outbox_that_was_recreated(
    shop: Shop, client: Client, tmp_path: Any, caplog: pytest.LogCaptureFixture
) -> None:
    def warnings() -> int:
        return sum("recreated" in record.getMessage() for record in caplog.records)

    for each in (shop, shop, Shop(f"sqlite:///{tmp_path}/another.db")):
        await Relay(client, each.url, once=True).run()
    assert warnings() == 0

    shop.sql("DROP TABLE allsource_outbox_relay")
    async with Shop(shop.url).relaying(client) as relay:
        await until(lambda: relay.is_active)
        assert warnings() == 1
        shop.sql("DELETE FROM allsource_outbox_relay")
        await until(lambda: warnings() == 2)
        shop.append("order-1", "Placed")
    await Relay(client, shop.url, once=True).run()
    assert warnings() == 2
    assert await types_of(client, "order-1") == ["Placed"]


async def test_the_url_can_name_a_schema(server: PostgresServer, postgres: Shop, client: Client) -> None:
    postgres.append("order-1", "Placed")
    relay = Relay(client, f"{server.dsn}&schema={postgres.sql('SELECT current_schema()')[0][0]}")
    running = asyncio.create_task(relay.run())
    await until(lambda: running.done() or not postgres.rows())
    relay.stop()
    await running


@pytest.mark.parametrize(
    "url",
    ["mysql://a:hunter2@db/shop", "sqlite://shop.db", "postgresql://a:hunter2@db/shop?connect_timeout=x"],
)
def test_a_bad_url_is_rejected_without_its_password(url: str) -> None:
    with pytest.raises(InvalidRequest) as raised:
        Relay(Client("127.0.0.1:1", secret="unused"), url)
    assert "hunter2" not in str(raised.value)


async def test_sqlite_keeps_no_copy_of_a_stored_row(sqlite: Shop, client: Client, tmp_path: Any) -> None:
    sqlite.append("customer-1", NewEvent.json("Registered", "Ada Lovelace"))
    assert b"Lovelace" in (tmp_path / "shop.db").read_bytes()
    await sqlite.drain(client)
    assert b"Lovelace" not in (tmp_path / "shop.db").read_bytes()
