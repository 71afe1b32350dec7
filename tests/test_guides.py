"""The Python snippets of the guides run against a node."""

import asyncio
import re
import shlex
import shutil
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from datetime import timedelta
from io import BytesIO
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer as Server

import allsource.client
from allsource.cli.app import run as run_command
from allsource.client import (
    AccessDenied,
    Backoff,
    BlockingClient,
    Client,
    Context,
    ErasureIncomplete,
    Event,
    NewEvent,
)
from allsource.testing.node import MemoryNode
from tests.examples import README, fenced, page, replaced, run

Load = Callable[[str, str], ModuleType]


@pytest.fixture
async def names() -> AsyncIterator[dict[str, Any]]:
    """The names that a snippet runs with. It may assume a connected `client`, and imports the rest."""
    with MemoryNode() as node:
        async with node.client(timeout_s=60) as client:
            yield {"node": node, "client": client, "secret": node.secret}


def snippets(guide: str) -> list[str]:
    return fenced(page(f"guides/{guide}"), "python")


def add_user(
    name: str, capsys: pytest.CaptureFixture[str], replacements: dict[str, str] | None = None
) -> tuple[Path, str]:
    """Run a page's `users add` in the current directory. Returns the users file and the token."""
    shutil.copy(README.parent / "config/three-nodes.yaml", "allsource.yaml")
    (command,) = re.findall(r"\$ allsource (users add .*?) > \w+\.token", page(name), re.DOTALL)
    assert run_command(shlex.split(replaced(command, replacements or {}).replace("\\\n", ""))) == 0
    return Path("users/three-nodes.yaml").absolute(), capsys.readouterr().out.strip()


async def types_of(client: Client, stream: str) -> list[str]:
    return [event.type async for event in client.stream(stream)]


async def test_appending(names: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    connect, first, several, retry = snippets("appending")
    monkeypatch.setenv("ALLSOURCE_SECRET", names["secret"])
    await run(replaced(connect, {"127.0.0.1:7101": names["node"].address}), names)
    client = names["client"]
    try:
        for snippet in (first, several, retry):
            await run(snippet, names)
        await run(replaced(retry, {'event = NewEvent.json("OrderPaid")': ""}), names)
        assert names["result"].duplicate
        assert await types_of(client, "order-1") == ["OrderPlaced", "OrderPaid"]
        assert [event.type for event in (await client.read_tag("ada")).events] == ["Opened", "Noted"]
    finally:
        await client.close()


async def test_reading(names: dict[str, Any], capsys: pytest.CaptureFixture[str]) -> None:
    whole, pages, token = snippets("reading")
    await names["client"].append("order-1", [NewEvent.json("Counted", n) for n in range(250)])
    await run(whole, names)
    assert "250 Counted 249\n" in capsys.readouterr().out
    await run(pages, names)
    assert [event.version for event in names["page"].events] == list(range(201, 251))
    await run(token, names)
    assert names["page"].current_version == 251


async def test_a_bad_token_raises_what_the_guide_says(names: dict[str, Any]) -> None:
    client, event = names["client"], NewEvent.json("OrderPlaced")
    partition, _, index = (await client.append("order-1", event)).token.partition(":")
    with MemoryNode() as other, other.blocking_client(timeout_s=60) as stranger:
        foreign = stranger.append("order-1", event).token
    tokens = ("nonsense", foreign, f"{partition}:{int(index) + 1000}")
    rows = re.findall(r"^\| [^|]+ \| `(\w+)` \| `(\w+)`[^|]*\|$", page("guides/reading"), re.MULTILINE)
    rows = [row for row in rows if row[0] in allsource.client.__all__]
    for token, errors in zip(tokens, rows, strict=True):
        for consistency, error in zip(("linearizable", "local"), errors, strict=True):
            timeout_s = 0.5 if error == "Unavailable" else 60
            with pytest.raises(getattr(allsource.client, error)):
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
    place, pay, listing = snippets("timers")[:3]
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
    snippet = replaced(snippet, {"= events.cursor": "= events.cursor; break"})
    for version, code in ((1, snippet), (3, replaced(snippet, {'cursor = ""': ""}))):
        await run(code, names)
        assert names["event"].version == version


async def test_ordering(names: dict[str, Any], capsys: pytest.CaptureFixture[str]) -> None:
    scan, follow, observe = snippets("ordering")
    await run(scan, names)
    wanted = ["CustomerRegistered", "OrderPlaced", "PaymentReceived"]
    assert capsys.readouterr().out.split() == wanted
    async with names["node"].client(timeout_s=60) as billing:
        await run(observe, {**names, "billing": billing})
    await run(replaced(follow, {"batch.cursor": "batch.cursor\n        if batch.caught_up: break"}), names)
    assert capsys.readouterr().out.split() == [*wanted, "OrderPlaced", "InvoiceIssued"]


async def test_receiving_notices(names: dict[str, Any]) -> None:
    _, snippet = snippets("subscriptions")
    await names["client"].append("customer-1", [NewEvent.json("Noted") for _ in range(3)])
    await names["client"].truncate("customer-1", 3)
    copied = {
        "copies = {}": "copies = {('customer-1', 1): b''}",
        "        else:": "            break\n        else:",
    }
    await run(replaced(snippet, copied), names)
    assert list(names["copies"]) == [("customer-1", 3)]


async def consume(consumer: Any, client: Client, group: str) -> None:
    """Run a consumer until its group has no lag."""
    running = asyncio.create_task(consumer.run())
    async with asyncio.timeout(60):
        while (await client.group(group).state()).lag and not running.done():  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    consumer.stop()
    await running


@pytest.fixture
def load(names: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Load:
    """Imports a snippet that is a whole module, with the node's address. Its files go to `tmp_path`."""
    monkeypatch.setenv("ALLSOURCE_SECRET", names["secret"])
    monkeypatch.chdir(tmp_path)

    def load(name: str, snippet: str) -> ModuleType:
        module = ModuleType(name)
        monkeypatch.setitem(sys.modules, name, module)
        exec(snippet.replace("127.0.0.1:7101", names["node"].address), vars(module))
        return module

    return load


async def test_consumer_groups(load: Load, capsys: pytest.CaptureFixture[str]) -> None:
    billing = load("billing", "".join(snippets("consumer-groups")))
    async with billing.client as client:
        await client.append("order-1", NewEvent.json("OrderPaid", {"amount": 21}))
        for _ in range(2):
            await consume(billing.bill, client, "billing")
            assert await types_of(client, "invoice-order-1") == ["InvoiceIssued"]
            await client.group("billing").reset()
        await consume(billing.journal, client, "journal")
    assert capsys.readouterr().out == "order-1 OrderPaid\n"


async def test_a_handler_passes_its_time_left_to_a_thread(
    load: Load, monkeypatch: pytest.MonkeyPatch
) -> None:
    billing, timeouts = load("billing", "".join(snippets("consumer-groups"))), []
    monkeypatch.setenv("RECEIPTS_URL", "http://127.0.0.1/receipts")
    monkeypatch.setattr(billing, "urlopen", lambda _, timeout: timeouts.append(timeout) or BytesIO())
    async with billing.client as client:
        await client.append("order-1", NewEvent.json("OrderPaid", {"amount": 21}))
        await consume(billing.receipts, client, "receipts")
    assert 0 < timeouts[-1] <= 10


async def test_a_schedule(names: dict[str, Any], load: Load, capsys: pytest.CaptureFixture[str]) -> None:
    reports = load("reports", snippets("timers")[3])
    async with names["node"].working([reports.nightly, reports.report]) as app:
        await app.advance(timedelta(hours=26))
        page = await reports.client.read_stream("schedule-nightly-report")
    assert capsys.readouterr().out.splitlines() == [f"report for {e.json()['due']}" for e in page.events]


@pytest.fixture
def run_reports(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> Callable[[dict[str, str], dict[str, str]], None]:
    """Runs the guide's worker for a day as the guide's user, with changes to the grant and the code."""
    monkeypatch.chdir(tmp_path)

    def run_reports(in_grant: dict[str, str], in_code: dict[str, str]) -> None:
        users, token = add_user("guides/timers", capsys, in_grant)
        monkeypatch.setenv("ALLSOURCE_SECRET", token)
        with MemoryNode(partitions=2, users_file=users) as node:
            reports: dict[str, Any] = {}
            exec(replaced(snippets("timers")[3], {"127.0.0.1:7101": node.address, **in_code}), reports)
            with node.working([reports["nightly"], reports["report"]], timeout_s=60) as app:
                app.advance(timedelta(hours=26))

    return run_reports


def test_a_schedule_and_its_consumer_need_only_the_documented_grant(
    run_reports: Any, capsys: pytest.CaptureFixture[str]
) -> None:
    run_reports({}, {})
    assert "report for" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("in_grant", "in_code", "advice"),
    [({"report*": "report"}, {}, r"\*"), ({}, {"prefix=nightly.stream, ": ""}, "prefix")],
)
def test_a_consumer_that_reads_beyond_its_grant_is_told_what_to_change(
    run_reports: Any, in_grant: dict[str, str], in_code: dict[str, str], advice: str
) -> None:
    with pytest.raises(AccessDenied, match=advice):
        run_reports(in_grant, in_code)


async def test_a_repeated_job_keeps_its_first_result(names: dict[str, Any], load: Load) -> None:
    reports, client, node = load("reports", "".join(snippets("timers")[3:])), names["client"], names["node"]
    async with reports.client:
        async with node.working([reports.nightly, reports.count]) as app:
            await app.advance(timedelta(hours=26))
        first = (await client.read_stream("order-counts")).events
        await client.append("order-1", NewEvent.json("OrderPlaced"))
        await client.group("counts").reset("beginning")
        async with node.working(reports.count) as app:
            await app.settle()
    assert first[0].json() == {"orders": 0}
    assert list((await client.read_stream("order-counts")).events) == list(first)


async def test_a_report_that_keeps_failing_does_not_hold_back_the_next(
    names: dict[str, Any], load: Load, capsys: pytest.CaptureFixture[str]
) -> None:
    failing = {"    print(": "    assert event.version > 1, 'bad night'\n    print("}
    reports, node = load("reports", replaced(snippets("timers")[3], failing)), names["node"]
    async with reports.client:
        async with node.working([reports.nightly, reports.report]) as app:
            with pytest.raises(AssertionError, match="bad night"):
                await app.advance(timedelta(hours=26))
        async with node.working(reports.nightly) as app:
            await app.advance(timedelta(hours=26))
        async with node.working(reports.report) as app:
            await app.settle()
    _, second = (await names["client"].read_stream(reports.nightly.stream)).events
    assert capsys.readouterr().out == f"report for {second.json()['due']}\n"


async def test_a_webhook_repeats_its_key_until_it_is_refused(
    load: Load, monkeypatch: pytest.MonkeyPatch
) -> None:
    received = []

    async def receive(request: web.Request) -> web.Response:
        received.append((request.headers["Idempotency-Key"], await request.json()))
        return web.Response(status=(409, 429, 204, 410)[len(received) - 1], headers={"Retry-After": "0"})

    app = web.Application()
    app.router.add_post("/", receive)
    async with Server(app, host="127.0.0.1") as server:
        monkeypatch.setenv("WEBHOOK_URL", str(server.make_url("/")))
        module = load("webhook", replaced(snippets("webhooks")[0], {"first_s=1,": "first_s=0.01,"}))
        async with module.client as client, asynccontextmanager(module.webhook)() as send:
            await client.append("order-1", NewEvent.json("OrderPaid", {"amount": 21}))
            await client.append("order-1", NewEvent.json("OrderPaid", {"amount": 22}))
            await consume(send, client, "webhook")
            event, _ = (await client.read_stream("order-1")).events
            (parked,) = await client.group("webhook").parked()
    body = {"stream": "order-1", "type": "OrderPaid", "data": {"amount": 21}}
    assert received[:3] == [(str(event.uuid), body)] * 3
    assert (parked.version, parked.attempts, parked.error[-3:]) == (2, 1, "410")


async def test_a_failing_order_holds_up_no_other_webhook(
    load: Load, monkeypatch: pytest.MonkeyPatch
) -> None:
    accepted: asyncio.Queue[str] = asyncio.Queue()

    async def receive(request: web.Request) -> web.Response:
        if (stream := (await request.json())["stream"]) == "order-{ada}-0":
            return web.Response(status=503, headers={"Retry-After": "3600"})
        accepted.put_nowait(stream)
        return web.Response(status=204)

    app = web.Application()
    app.router.add_post("/", receive)
    async with Server(app, host="127.0.0.1") as server:
        monkeypatch.setenv("WEBHOOK_URL", str(server.make_url("/")))
        module, streams = (
            load("webhook", snippets("webhooks")[0]),
            [f"order-{{ada}}-{n}" for n in range(100)],
        )
        async with module.client as client, asynccontextmanager(module.webhook)() as send:
            for stream in streams:  # the tag puts them into one partition
                await client.append(stream, NewEvent.json("OrderPaid", {}))
            running = asyncio.create_task(send.run())
            try:
                async with asyncio.timeout(60):
                    assert {await accepted.get() for _ in streams[1:]} == set(streams[1:])
            finally:
                send.stop()
                await running


def test_the_commands_for_a_stuck_event(monkeypatch: pytest.MonkeyPatch) -> None:
    async def park(node: MemoryNode) -> None:
        async with node.client(timeout_s=60) as client:

            @client.consumer("billing", retry=Backoff(attempts=1), poison="park")
            async def bill(event: Event, context: Context) -> None:
                raise ValueError("no such customer")

            await client.append("order-77", NewEvent.json("OrderPaid"))
            await consume(bill, client, "billing")

    with MemoryNode() as node, node.blocking_client(timeout_s=60) as client:
        monkeypatch.setenv("ALLSOURCE_SECRET", node.secret)
        asyncio.run(park(node))
        later = client.append("order-77", NewEvent.json("OrderPaid"))
        typed = {"8 120": f"{later.partition} {later.last_position}"}
        for line in replaced("".join(fenced(page("guides/stuck-events"), "sh")), typed).splitlines():
            assert run_command([*line.split()[1:], "--node", node.address]) == 0, line
        assert [event.version for event in client.group("billing").discarded()] == [1]
        assert client.group("billing").state().lag == 0


async def test_threads(names: dict[str, Any], load: Load) -> None:
    (snippet,) = snippets("threads-and-processes")
    await asyncio.to_thread(load, "orders", snippet)
    assert len([event async for event in names["client"].scan(prefix="order-")]) == 100


def test_scavenging_an_embedded_store(tmp_path: Path) -> None:
    _, snippet = snippets("embedded")
    exec(replaced(snippet, {"/var/lib/orders": str(tmp_path / "orders")}), {})


async def test_labels(names: dict[str, Any], capsys: pytest.CaptureFixture[str]) -> None:
    for snippet in snippets("labels"):
        await run(snippet, names)
        assert capsys.readouterr().out.splitlines() == re.findall(r"print\(.*\)  # (.*)", snippet)


def test_the_documented_grant_makes_an_erasure_by_label_complete(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    users, token = add_user("operating/deploy", capsys)
    labels, event = ["customer:7"], NewEvent.json("Noted")
    with (
        MemoryNode(partitions=2, users_file=users) as node,
        BlockingClient(node.address, secret=token, timeout_s=60) as shop,
        pytest.raises(ErasureIncomplete),
    ):
        shop.erase_by_label(labels)
    (grant,) = fenced(page("guides/labels"), "yaml")
    users.write_text(replaced(users.read_text(), {"  grants:\n": grant}))
    with (
        MemoryNode(partitions=2, users_file=users) as node,
        BlockingClient(node.address, secret=token, timeout_s=60) as shop,
        node.blocking_client(timeout_s=60) as other,
    ):
        shop.append("order-17", event, labels=labels)
        assert shop.erase_by_label(labels).events == 1
        other.append("payment-3", NewEvent.json("Noted"), labels=labels)
        with pytest.raises(AccessDenied):
            shop.erase_by_label(labels)
