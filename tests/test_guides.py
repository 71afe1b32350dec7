"""The Python snippets of the guides run against a node."""

from __future__ import annotations

import ast
import asyncio
import inspect
import re
import sqlite3
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy

import allsource.client
from allsource.client import Client, NewEvent
from allsource.testing.node import MemoryNode
from tests.examples import fenced, page, replaced
from tests.waiting import until


@pytest.fixture
async def names() -> AsyncIterator[dict[str, Any]]:
    """The names that a snippet may assume: the client's exports, a node and a connected `client`."""
    with MemoryNode() as node:
        async with node.client(timeout_s=60) as client:
            exported = {name: getattr(allsource.client, name) for name in allsource.client.__all__}
            yield {**exported, "node": node, "client": client, "secret": node.secret}


def snippets(guide: str) -> list[str]:
    return fenced(page(f"guides/{guide}"), "python")


async def run(snippet: str, names: dict[str, Any]) -> None:
    result = eval(compile(snippet, "snippet", "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), names)
    if inspect.iscoroutine(result):
        await result


async def types_of(client: Client, stream: str) -> list[str]:
    return [event.type async for event in client.stream(stream)]


async def test_appending(names: dict[str, Any]) -> None:
    first, retry, several = snippets("appending")
    client = names["client"]
    await run(replaced(first, {"127.0.0.1:7101": names["node"].address}), dict(names))
    names["event"] = NewEvent.json("OrderPaid")
    for is_repeated in (False, True):
        await run(retry, names)
        assert names["result"].duplicate is is_repeated
    assert await types_of(client, "order-1") == ["OrderPlaced", "OrderPaid"]
    await client.append("{ada}-account", [NewEvent.json("Earlier") for _ in range(7)])
    await run(several, {**names, "paid": NewEvent.json("Paid"), "noted": NewEvent.json("Noted")})
    assert [event.type for event in (await client.read_tag("ada", from_number=8)).events] == [
        "Paid",
        "Noted",
    ]


async def test_reading(names: dict[str, Any], capsys: pytest.CaptureFixture[str]) -> None:
    whole, pages, token = snippets("reading")
    await names["client"].append("order-1", [NewEvent.json("Counted", n) for n in range(250)])
    await run(whole, names)
    assert "250 Counted 249\n" in capsys.readouterr().out
    await run(pages, names)
    assert [event.version for event in names["page"].events] == list(range(201, 251))
    names["event"] = NewEvent.json("OrderPaid")
    await run(token, names)
    assert names["page"].current_version == 251


async def test_a_bad_token_raises_what_the_guide_says(names: dict[str, Any]) -> None:
    client, event = names["client"], NewEvent.json("OrderPlaced")
    partition, _, index = (await client.append("order-1", event)).token.partition(":")
    with MemoryNode() as other, other.blocking_client(timeout_s=60) as stranger:
        foreign = stranger.append("order-1", event).token
    tokens = ("nonsense", foreign, f"{partition}:{int(index) + 1000}")
    rows = re.findall(r"^\| [^|]+ \| `(\w+)` \| `(\w+)`[^|]*\|$", page("guides/reading"), re.MULTILINE)
    for token, errors in zip(tokens, [row for row in rows if row[0] in names], strict=True):
        for consistency, error in zip(("linearizable", "local"), errors, strict=True):
            timeout_s = 0.5 if error == "Unavailable" else 60
            with pytest.raises(names[error]):
                await client.read_stream(
                    "order-1", consistency=consistency, token=token, timeout_s=timeout_s
                )


async def test_tags_and_marks(names: dict[str, Any]) -> None:
    seat, mark = snippets("tags-and-marks")
    client = names["client"]
    for snippet in (seat, seat, mark, mark):
        await run(snippet, names)
    assert [event.json()["seat"] for event in (await client.read_tag("concert-7")).events] == [1, 2]
    assert (await client.read_mark(3, "mailer")).position == 200


async def test_conditions(names: dict[str, Any]) -> None:
    enrol, unique, check = snippets("conditions")
    client = names["client"]
    await run(enrol, names)
    assert sum(await asyncio.gather(*[names["enrol"](f"s{n}", "maths") for n in range(33)])) == 30
    assert sum(await asyncio.gather(*[names["enrol"]("ada", f"c{n}") for n in range(7)])) == 5
    await run(unique, names)
    with pytest.raises(names["ConditionFailed"]):
        await run(unique, names)
    await client.append("customer-{ada}", NewEvent.json("Registered"))
    await run(check, names)
    assert [event.type for event in (await client.read_tag("ada")).events] == ["Registered", "OrderPlaced"]


async def test_timers(names: dict[str, Any], capsys: pytest.CaptureFixture[str]) -> None:
    place, pay, listing = snippets("timers")
    client = names["client"]
    await run(place, names)
    await run(listing, names)
    assert [(timer.stream, timer.name) for timer in names["pending"]] == [("order-17", "payment")]
    await run(pay, names)
    assert await client.timers("order-17") == []
    assert await types_of(client, "order-17") == ["OrderPlaced", "OrderPaid"]

    await run(replaced(place, {"order-17": "order-18", "minutes=15": "0"}), names)
    async with client.subscribe(prefix="order-18", types=["PaymentTimedOut"]) as events:
        await anext(aiter(events))
    await run(replaced(pay, {"order-17": "order-18"}), names)
    assert "too late" in capsys.readouterr().out
    assert await types_of(client, "order-18") == ["OrderPlaced", "PaymentTimedOut"]


async def test_subscribing(names: dict[str, Any]) -> None:
    snippet, _ = snippets("subscriptions")
    await names["client"].append("order-1", [NewEvent.json(name) for name in ("Paid", "Sent", "Paid")])
    names["cursor"] = ""
    for version in (1, 3):
        await run(replaced(snippet, {"...": "cursor = events.cursor; break"}), names)
        assert names["event"].version == version


async def test_ordering(names: dict[str, Any], capsys: pytest.CaptureFixture[str]) -> None:
    scan, follow, observe = snippets("ordering")
    await run(scan, names)
    wanted = ["CustomerRegistered", "OrderPlaced", "PaymentReceived"]
    assert capsys.readouterr().out.split() == wanted
    async with names["node"].client(timeout_s=60) as billing:
        await run(observe, {**names, "shop": names["client"], "billing": billing})
    applied: list[str] = []
    names |= {"cursor": "", "apply": lambda events, _: applied.extend(event.type for event in events)}
    await run(
        replaced(follow, {"batch.cursor)": "batch.cursor)\n        if batch.caught_up: break"}), names
    )
    assert applied == [*wanted, "OrderPlaced", "InvoiceIssued"]


async def test_receiving_notices(names: dict[str, Any]) -> None:
    _, snippet = snippets("subscriptions")
    await names["client"].append("customer-1", [NewEvent.json("Noted") for _ in range(3)])
    await names["client"].truncate("customer-1", 3)
    seen = []
    names["apply"] = lambda event: seen.append(event.version)
    names["purge"] = lambda stream, before, erased: seen.append((stream, before))
    await run(replaced(snippet, {"notice.erased)": "notice.erased); break"}), names)
    assert seen == [3, ("customer-1", 3)]


async def consume(consumer: Any, client: Client, group: str) -> None:
    """Run a consumer until its group has no lag."""
    running = asyncio.create_task(consumer.run())
    async with asyncio.timeout(60):
        while (await client.group(group).state()).lag and not running.done():  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    consumer.stop()
    await running


async def test_consumer_groups(names: dict[str, Any], tmp_path: Path) -> None:
    billing, ordered = snippets("consumer-groups")
    totals, _, rebuild = snippets("read-models")[:3]
    client = names["client"]
    await client.append("order-1", [NewEvent.json("OrderPaid", {"amount": 21}) for _ in range(2)])
    await run(replaced(billing, {"await bill.run()": ""}), names)
    await consume(names["bill"], client, "billing")
    await run(ordered, names)
    await consume(names["project"], client, "read-model")
    names["sqlite3"] = sqlite3
    await run(replaced(totals, {"totals.db": str(tmp_path / "totals.db")}), names)
    db = names["db"]
    try:
        db.execute("create table totals as select 0 as paid")
        await consume(names["total"], client, "totals")
        assert db.execute("select paid from totals").fetchall() == [(42,)]
        await run(rebuild, names)
        assert db.execute("select paid from totals").fetchall() == [(0,)]
        await consume(names["total"], client, "totals")
        assert db.execute("select paid from totals").fetchall() == [(42,)]
    finally:
        db.close()


async def test_a_blocking_read_model(names: dict[str, Any], tmp_path: Path) -> None:
    await names["client"].append("order-1", [NewEvent.json("OrderPaid", {"amount": 21}) for _ in range(2)])
    path = tmp_path / "totals.db"
    with names["node"].blocking_client() as client, closing(sqlite3.connect(path, timeout=60)) as db:
        db.execute("create table totals as select 0 as paid")
        names.update(client=client, sqlalchemy=sqlalchemy)
        await run(replaced(snippets("read-models")[3], {"totals.db": str(path)}), names)
        running = asyncio.create_task(asyncio.to_thread(names["total"].run))
        await until(lambda: running.done() or db.execute("select paid from totals").fetchall() == [(42,)])
        names["total"].stop()
        await running
    names["engine"].dispose()


async def test_labels(names: dict[str, Any], capsys: pytest.CaptureFixture[str]) -> None:
    for snippet in snippets("labels"):
        await run(snippet, names)
        assert capsys.readouterr().out.splitlines() == re.findall(r"print\(.*\)  # (.*)", snippet)
