"""A rejected row holds back its stream alone, until it is retried or discarded."""

import json
import random
from contextlib import closing
from datetime import timedelta
from pathlib import Path
from uuid import uuid4

import pytest

from allsource.cli.app import run
from allsource.client import AccessDenied, Client, NewEvent, NotFound, Rejected, Timer
from allsource.outbox import HeldRows, Outbox, Relay
from allsource.outbox.table import PAGE_ROWS
from allsource.testing.node import MemoryNode
from tests.node.users import grant, listed, token_of, write_users
from tests.outbox.shop import OUTBOX, Shop, types_of
from tests.waiting import until


async def test_a_held_row_starves_no_other_stream(
    shop: Shop, client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    shop.append("order-'1?", "Early", 1)
    with closing(shop.connect()) as connection:
        for _ in range(PAGE_ROWS + 1):
            OUTBOX.append(connection, "order-'1?", NewEvent.json("Waiting"))
        connection.commit()
    shop.append("order-2", "Placed")
    async with shop.relaying(client):
        await until(lambda: not shop.rows("state = 0"))
        shop.append("order-'1?", "Last")
    assert await types_of(client, "order-2") == ["Placed"]
    assert await types_of(client, "order-'1?") == []
    assert "allsource outbox retry URL 1" in caplog.text

    (held,) = await HeldRows(shop.url).list()
    assert (held.id, held.error_code, held.waiting) == (1, "wrong_expected_version", PAGE_ROWS + 2)

    await client.append("order-'1?", NewEvent.json("First"))
    await HeldRows(shop.url).retry(1)
    await shop.drain(client)
    assert await types_of(client, "order-'1?") == ["First", "Early", *["Waiting"] * (PAGE_ROWS + 1), "Last"]


async def test_a_row_that_repeats_an_id_of_the_caller_is_held(shop: Shop, client: Client) -> None:
    a, b, n = (NewEvent.json(name, id=uuid4()) for name in "ABN")
    with closing(shop.connect()) as connection:
        counts = [OUTBOX.append(connection, "order-1", each).events for each in ([a, b], [a, b], [n, b])]
        connection.commit()
    async with shop.relaying(client):
        await until(lambda: not shop.rows("state = 0"))
    assert (counts, await types_of(client, "order-1")) == ([2, 2, 2], ["A", "B"])
    assert [(row.id, row.error_code) for row in await HeldRows(shop.url).list()] == [
        (3, "event_id_conflict")
    ]


async def test_retry_and_discard_while_a_relay_runs(shop: Shop, client: Client) -> None:
    held = HeldRows(shop.url)
    for stream in ("forced", "discarded", "emptied"):
        shop.append(stream, "Rejected", 5)
        shop.append(stream, "Next")
    async with shop.relaying(client):
        await until(lambda: not shop.rows("state = 0"))
        await held.retry(1)
        await until(lambda: not shop.rows("state = 0"))
        assert [row.id for row in await held.list()] == [1, 3, 5]
        with pytest.raises(NotFound):
            await held.discard(2)
        await held.retry(1, force=True)
        await held.discard(3)
        await held.discard(5, waiting=True)
    assert await types_of(client, "forced") == ["Rejected", "Next"]
    assert await types_of(client, "discarded") == ["Next"]
    assert await types_of(client, "emptied") == []
    assert shop.rows() == 0


async def test_a_stream_continues_if_its_held_row_is_deleted_by_hand(
    shop: Shop, client: Client, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("allsource.outbox.relay._LOG_INTERVAL_S", 0)
    shop.append("order-1", "Rejected", 5)
    shop.append("order-1", "Next")
    async with shop.relaying(client):
        await until(lambda: "held rows in the outbox: 1" in caplog.text)
        shop.sql("DELETE FROM allsource_outbox WHERE id = 1")
        await until(lambda: not shop.rows())
    assert await types_of(client, "order-1") == ["Next"]


async def test_a_single_run_fails_while_a_row_is_held(sqlite: Shop, client: Client) -> None:
    sqlite.append("order-1", "Rejected", 5)
    sqlite.append("order-2", "Placed")
    for _ in range(2):
        with pytest.raises(Rejected) as raised:
            await Relay(client, sqlite.url, once=True).run()
        assert raised.value.details == {"reason": "held", "row": 1, "stream": "order-1"}
    assert await types_of(client, "order-2") == ["Placed"]
    await HeldRows(sqlite.url).retry(1, force=True)
    await Relay(client, sqlite.url, once=True).run()


def test_the_commands(sqlite: Shop, node: MemoryNode, capsys: pytest.CaptureFixture[str]) -> None:
    for stream in ("order-1", "order-1", "order-2", "order-3"):
        sqlite.append(stream, "Rejected", 5)
    sqlite.drain_into(node)
    assert run(["outbox", "list", sqlite.url, "--json"]) == 0
    assert [json.loads(line)["waiting"] for line in capsys.readouterr().out.splitlines()] == [1, 0, 0]
    assert run(["outbox", "discard", sqlite.url, "1", "--waiting"]) == 0
    assert run(["outbox", "retry", sqlite.url, "1"]) == 1
    assert run(["outbox", "retry", sqlite.url]) == 2
    assert run(["outbox", "retry", sqlite.url, "--all"]) == 0
    assert sqlite.rows() == sqlite.rows("state = 0") == 2


@pytest.mark.parametrize("events", [[], ["Paid"]])
async def test_force_drops_the_cancellation_of_a_fired_timer(
    sqlite: Shop, client: Client, events: list[str]
) -> None:
    await client.append("order-1", [], timers=[Timer("expiry", timedelta(0), NewEvent.json("Expired"))])
    async with client.subscribe(prefix="order-") as fired:
        await anext(aiter(fired))
    sqlite.append("order-1", list(map(NewEvent.json, events)), cancel_timers=["expiry"])
    await sqlite.drain(client)
    assert (await HeldRows(sqlite.url).retry(1, force=True)).error_code == "timer_fired"
    await sqlite.drain(client)
    assert await types_of(client, "order-1") == ["Expired", *events]
    assert sqlite.rows() == 0


async def test_rows_that_cannot_be_stored_are_held(shop: Shop, client: Client) -> None:
    await client.append("deleted", NewEvent.json("Placed"))
    await client.delete("deleted", forever=True)
    for stream in ("deleted", "newer", "corrupt"):
        shop.append(stream, "Placed")
    shop.sql("UPDATE allsource_outbox SET format = 2 WHERE stream = 'newer'")
    shop.sql("UPDATE allsource_outbox SET content = substr(content, 1, 9) WHERE stream = 'corrupt'")
    with closing(shop.connect()) as connection:
        Outbox(event_bytes_max=2 << 20).append(
            connection, "large", NewEvent("Big", bytes(2 << 20), encoding=1)
        )
        connection.commit()
    await shop.drain(client)
    codes = [row.error_code for row in await HeldRows(shop.url).list()]
    assert codes == ["stream_deleted", "invalid", "invalid", "too_large"]


async def test_grants_and_quotas(sqlite: Shop, tmp_path: Path) -> None:
    appends = grant("append", streams="order-*")
    marks = grant("consume", groups="outbox:*")
    users = write_users(
        tmp_path / "users.yaml",
        listed("unmarked", [appends]),
        {**listed("narrow", [appends, marks]), "limits": {"tag_bytes": "1KiB"}},
        listed("wide", [grant("append"), marks]),
    )
    sqlite.append("invoice-1", "Issued")
    sqlite.append("order-{a}", NewEvent("Big", random.Random(1).randbytes(2000), encoding=1))
    sqlite.append("order-1", "Placed")
    held = HeldRows(sqlite.url)
    with MemoryNode(users_file=users, partitions=2) as node:

        async def drain_as(user: str) -> None:
            async with Client(node.address, secret=token_of(user).text, timeout_s=60) as client:
                await sqlite.drain(client)

        with pytest.raises(AccessDenied, match="outbox:"):
            await drain_as("unmarked")
        await drain_as("narrow")
        assert [(row.id, row.error_code) for row in await held.list()] == [
            (1, "access_denied"),
            (2, "access_denied"),
        ]
        for row in (1, 2):
            await held.retry(row)
        await drain_as("wide")
    assert sqlite.rows() == 0


async def test_a_relay_needs_no_read_for_a_row_with_other_metadata(sqlite: Shop, tmp_path: Path) -> None:
    relay = listed("relay", [grant("append"), grant("consume", groups="outbox:*")])
    event = NewEvent.json("Placed")
    for request in (1, 2):
        sqlite.append("order-1", event._replace(metadata=b"%d" % request), labels=[f"request:{request}"])
    with MemoryNode(users_file=write_users(tmp_path / "users.yaml", relay)) as node:
        async with Client(node.address, secret=token_of("relay").text, timeout_s=60) as client:
            await sqlite.drain(client)
            assert (await client.append("order-1", NewEvent.json("Paid"))).streams[0].first_version == 2
    assert sqlite.rows() == 0
