"""The contract of `allsource serve`: what differs from a node, `--read-only`, outages and moves."""

import asyncio
import json
from datetime import UTC, datetime

import aiohttp
import pytest
from openapi_spec_validator import validate

from allsource import AllsourceError, Client, NewEvent, RetentionPolicy, Timer
from allsource.cli.serve import status
from allsource.client.client import without_maintenance
from allsource.cluster.protocol.requests import FindEvents, FoundPage
from allsource.config.schema import Limits
from allsource.node import group_states
from allsource.storage.model.partition import partition_of
from allsource.storage.model.reads.finding import Scope
from allsource.storage.postgres import listings, searching
from allsource.storage.postgres.driver import connect
from allsource.storage.postgres.moving import Move, replace_move
from allsource.storage.postgres.target import parse_target
from tests.examples import fenced, page
from tests.storage.postgres_server import PostgresServer
from tests.support.serving import serving
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.postgres

EVENT = {"events": [{"type": "Placed", "data": 1}]}
POLICIES = {"policies": [{"prefix": "order-", "max_count": 1}]}


@pytest.fixture
async def http(monkeypatch):
    monkeypatch.setattr(status, "PROBE_EVERY_S", 0.1)
    monkeypatch.setattr(status, "HOLDS_PAUSE_MAX_S", 0.1)
    monkeypatch.setattr(group_states, "REFRESH_S", 0.1)
    monkeypatch.setattr(group_states, "PAUSE_MAX_S", 0.1)
    async with aiohttp.ClientSession() as session:
        yield session


@pytest.fixture
def ask(http):
    async def ask(server, route, body=None, headers=None, **query):
        method, path = route.split()
        query = {"timeout": "60s", **query}
        async with http.request(
            method, server.base + path, json=body, params=query, headers=headers
        ) as response:
            return response.status, await (response.text() if path == "/metrics" else response.json())

    return ask


async def until_response(ask, server, route, condition):
    async with asyncio.timeout(DEADLINE_S):
        while not condition(*(response := await ask(server, route))):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    return response[1]


async def next_message(subscription, kind="event"):
    """The data of the next Server-Sent Event of this kind."""
    async with asyncio.timeout(DEADLINE_S):
        while block := (await subscription.content.readuntil(b"\n\n")).decode():
            fields = dict(line.split(": ", 1) for line in block.splitlines() if ": " in line)
            if fields.get("event") == kind:
                return json.loads(fields["data"])
    raise AssertionError("the subscription has ended")


async def fill(url):
    """Three events, of which two have expired, and an overdue timer."""
    async with without_maintenance(Client(url, timeout_s=DEADLINE_S)) as client:
        await client.append("order-1", [NewEvent.json("Placed") for _ in range(3)], labels=["ada"])
        timer = Timer("reminder", datetime(2020, 1, 1, tzinfo=UTC), NewEvent.json("Reminded"))
        await client.append("cart-1", [], timers=[timer])
        await client.set_retention([RetentionPolicy("order-", max_count=1)])


async def test_what_needs_nodes_gives_one_error_and_is_not_described(own_url, ask):
    async with serving(own_url) as server:
        _, document = await ask(server, "GET /v1/openapi.json")
        for route in (
            *("GET /v1/cluster/activity", "POST /v1/cluster/cordon", "GET /v1/checkpoints"),
            *("POST /v1/scavenge", "GET /v1/backup/deletions", "GET /v1/streams/$audit/events"),
        ):
            code, body = await ask(server, route)
            assert (code, body["error"], body["definite"]) == (501, "needs_nodes", True)
            assert route.split()[1] not in document["paths"]
        _, view = await ask(server, "GET /v1/cluster")
    validate(document)
    assert view.keys() == document["components"]["schemas"]["DatabaseView"]["properties"].keys()


async def test_it_fires_timers_and_runs_retention(own_url, ask):
    await fill(own_url)
    async with serving(own_url) as server:
        await until_response(ask, server, "GET /v1/streams/cart-1", lambda code, _: code == 200)
        await until_response(ask, server, "GET /v1/streams/order-1", lambda _, it: it["first_version"] == 3)


async def test_the_earliest_timers_are_listed_whatever_their_streams_are_called(own_url, ask, monkeypatch):
    monkeypatch.setattr(listings, "PAGE_BYTES", 1)
    streams = [f"{{t}} {letter}".ljust(128, "x") for letter in "edcba"]
    async with serving(own_url) as server, Client(own_url, timeout_s=DEADLINE_S) as client:
        for year, stream in enumerate(streams, 2100):
            timer = Timer("t", datetime(year, 1, 1, tzinfo=UTC), NewEvent.json("Due"))
            await client.append(stream, [], timers=[timer])
        for limit in (3, 9):
            _, listed = await ask(server, "GET /v1/timers", limit=limit)
            assert [timer["stream"] for timer in listed["timers"]] == streams[:limit]
            assert listed["complete"] == (limit == 9)


async def test_a_restricted_search_advances_in_bounded_pages(own_url, monkeypatch):
    monkeypatch.setattr(searching, "SCOPED_LOOKUPS_MAX", 4)
    async with without_maintenance(Client(own_url, timeout_s=DEADLINE_S)) as client:
        for stream, count in (("{t}hidden", 9), ("{t}own", 1), ("{t}hidden", 9), ("{t}own", 1)):
            await client.append(stream, [NewEvent.json("T") for _ in range(count)], labels=["x"])
        read, pages = FindEvents(partition_of("{t}"), ("x",), scope=Scope((), ("{t}o",), (), ())), []
        while not pages or read.from_number:
            found = await client._fetch(read, FoundPage)
            pages.append([event.position for event in found.events()])
            read = read._replace(from_number=found.next_from)
    assert pages == [[], [], [10], [], [], [20]]


async def test_a_worker_joins_again_at_another_server_and_both_report_its_group(own_url, ask):
    async with serving(own_url) as first, serving(own_url) as second:
        for _ in range(3):
            await ask(second, "POST /v1/streams/order-1/events", EVENT)
        members, wanted = "POST /v1/groups/g/members", {"prefixes": ["order-"], "lease_ms": 120_000}
        member = (await ask(first, members, wanted))[1]["member"]
        assert (await ask(first, f"{members}/{member}/fetch", wait="60s"))[1]["events"]
        assert (await ask(second, f"{members}/{member}/fetch"))[1]["error"] == "member_gone"

        await ask(first, "PUT /v1/retention", POLICIES)
        view = await until_response(ask, second, "GET /v1/cluster", lambda _, it: it["retention_holds"])
        assert view["retention_holds"] == [{"group": "g", "prefix": "order-", "events": 2, "by_parked": 0}]
        metrics = await until_response(ask, second, "GET /metrics", lambda _, it: "group_members{" in it)
        labels = f'{{cluster="{view["cluster_id"]}",group="g",store="database"}}'
        for name, value in (("group_events_behind", 3), ("group_members", 1), ("retention_held_events", 2)):
            assert f"allsource_{name}{labels} {value}.0" in metrics
        assert "allsource_events_total 3.0" in metrics
        assert 'allsource_rejections_total{reason="not_found"} 0.0' in metrics
        assert "allsource_partition" not in metrics
        await ask(first, "PUT /v1/retention", {"policies": []}, {"If-Match": "*"})
        assert not (await ask(second, "GET /v1/cluster"))[1]["retention_holds"]

        await ask(first, f"DELETE /v1/groups/g/members/{member}")
        member = (await ask(second, members, {**wanted, "replaces": member}))[1]["member"]
        _, batch = await ask(second, f"{members}/{member}/fetch", wait="60s")
        assert batch["events"][0]["version"] == 1


async def test_a_locked_partition_delays_only_its_own_appends(own_url, ask):
    async with serving(own_url) as server:
        holder = await connect(parse_target(own_url))
        await holder.execute("CREATE TABLE customers ()")  # an application's, in the store's schema
        await holder.execute(
            "BEGIN; LOCK customers;"
            f" SELECT FROM partitions WHERE partition_id = {partition_of('stuck')} FOR UPDATE"
        )
        stuck = asyncio.gather(*[ask(server, "POST /v1/streams/stuck/events", EVENT) for _ in range(20)])
        for _ in range(5):
            assert (await ask(server, "POST /v1/streams/free/events", EVENT))[0] == 201
            assert (await ask(server, "GET /v1/cluster"))[0] == 200
        assert not stuck.done()
        await holder.close()
        assert sorted(body["last_version"] for _, body in await stuck) == list(range(1, 21))


@pytest.mark.filterwarnings("ignore:Sending a large body")
async def test_the_limits_of_its_settings_apply(own_url, ask):
    async with serving(own_url, limits=Limits(event_bytes_max=2 << 20)) as server:
        for size, code in ((3 << 19, 201), (2 << 20, 413)):
            body = {"events": [{"type": "T", "data": "x" * size}]}
            assert (await ask(server, "POST /v1/streams/a/events", body))[0] == code


async def check_only_reads(url, http, ask):
    async with serving(url, read_only=True) as server:
        for path in ("streams", "streams/order-1/events", "events?label=ada", "timers", "groups", "log"):
            assert (await ask(server, f"GET /v1/{path}"))[0] == 200
        _, preview = await ask(
            server,
            "PUT /v1/retention",
            {"policies": [{"prefix": "order-", "max_count": 2}]},
            dry_run="true",
        )
        assert preview["effects"][0]["events"] == 1
        assert (await ask(server, "POST /v1/erasures", {"labels": ["ada"], "dry_run": True}))[0] == 200
        async with http.get(f"{server.base}/v1/subscribe?stream=order-1") as subscription:
            assert (await next_message(subscription))["version"] == 1
        for route, body in {
            "POST /v1/streams/a/events": EVENT,
            "DELETE /v1/streams/order-1": None,
            "POST /v1/erasures": {"labels": ["ada"]},
            "PUT /v1/retention": {"policies": [*POLICIES["policies"], {"prefix": "a", "max_count": 1}]},
            "POST /v1/groups/g/members": {},
        }.items():
            code, error = await ask(server, route, body)
            assert (code, error["error"]) == (403, "read_only"), route
        view = await until_response(
            ask, server, "GET /v1/cluster", lambda _, it: it["retention_holds"] == []
        )
        assert view["read_only"]
        assert view["timers_late_ms"] > 0
        await until_response(ask, server, "GET /health/ready", lambda code, _: code == 200)


async def test_read_only_writes_nothing_and_works_for_a_reader_and_on_a_standby(http, ask):
    with PostgresServer(autovacuum="off") as primary:
        await fill(primary.dsn)
        primary.psql("CREATE ROLE support LOGIN;" + fenced(page("operating/serve"), "sql")[0])
        primary.restart()  # after a crash, a writer would record a new history
        next_transaction = "SELECT pg_snapshot_xmax(pg_current_snapshot())"
        before = primary.psql(next_transaction)
        await check_only_reads(primary.dsn, http, ask)
        await check_only_reads(primary.dsn.replace("postgres@", "support@"), http, ask)
        assert primary.psql(next_transaction) == before
        with pytest.raises(AllsourceError, match="--read-only"):
            await serving(primary.dsn.replace("postgres@", "support@")).__aenter__()
        with primary.standby() as standby:
            await check_only_reads(f"{standby.dsn}&target_session_attrs=prefer-standby", http, ask)


async def test_an_outage_gives_503_and_a_subscription_continues(own_url, postgres_server, http, ask):
    append = "POST /v1/streams/a/events"
    async with serving(own_url) as server, http.get(f"{server.base}/v1/subscribe?prefix=a") as subscription:
        await ask(server, append, EVENT)
        assert (await next_message(subscription))["version"] == 1
        postgres_server.stop(gently=False)
        try:
            await until_response(ask, server, "GET /health/ready", lambda code, _: code == 503)
            for route, body in (
                (append, EVENT),
                ("GET /v1/streams/a", None),
                ("GET /v1/cluster", None),
                ("GET /v1/log", None),
            ):
                code, error = await ask(server, route, body, timeout="2s")
                assert (code, error["definite"]) == (503, True)
                assert parse_target(own_url).description in error["message"]
            assert (await ask(server, "GET /health/live"))[0] == 200
            assert "allsource_ready 0.0" in (await ask(server, "GET /metrics"))[1]
        finally:
            postgres_server.start()
        for version in (2, 3):
            await ask(server, append, EVENT)
            assert (await next_message(subscription))["version"] == version
        await until_response(ask, server, "GET /health/ready", lambda code, _: code == 200)


async def test_after_a_move_errors_name_the_cluster(own_url, http, ask):
    async def error_of(group, joined):
        """That of the join, or else the first of the member's fetches."""
        if "error" in joined:
            return joined
        fetch = f"POST /v1/groups/{group}/members/{joined['member']}/fetch"
        return await until_response(ask, server, fetch, lambda code, _: code != 200)

    async with serving(own_url) as server, http.get(f"{server.base}/v1/subscribe?stream=a") as subscription:
        await ask(server, "POST /v1/streams/a/events", EVENT)
        _, joined = await ask(server, "POST /v1/groups/g/members", {"prefixes": ["none"]})
        mover = await connect(parse_target(own_url))
        async with mover.transaction():
            await replace_move(mover, None, Move("1", "f", "shop at db1:7101", None, "done"))
        await mover.close()
        errors = [
            await next_message(subscription, "end"),
            (await ask(server, "POST /v1/streams/a/events", EVENT))[1],
            await error_of("g", joined),
            await error_of("new", (await ask(server, "POST /v1/groups/new/members", {}))[1]),
        ]
        for error in errors:
            assert error.get("error") == "store_moved", errors
            assert "shop at db1:7101" in error["message"]
        assert "db1:7101" in (await ask(server, "GET /v1/cluster"))[1]["refuses_writes"]
        assert (await ask(server, "GET /v1/streams/a?consistency=local"))[1]["current_version"] == 1
        await until_response(ask, server, "GET /health/ready", lambda code, _: code == 503)
