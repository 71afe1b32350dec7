"""The removal of snapshots is not a loss of events, before or after scavenging. Every other deletion is."""

import asyncio
import sqlite3
from contextlib import closing

import aiohttp
import pytest

from allsource import Client, EventsDeleted, NewEvent, SqliteTable, Unavailable
from allsource.client.feed import ClientFeed
from allsource.storage.model.stream_names.snapshots import SNAPSHOT, stream_of_snapshots
from tests.node.users import grant, token_of
from tests.support.followers import messages
from tests.support.nodes import until_caught_up
from tests.support.transfers import starting
from tests.waiting import until

USUAL, SCOPED = (stream_of_snapshots("a", "State", is_scoped=is_scoped) for is_scoped in (False, True))
EVENTS = 12
"""With two deletion records for each, the records need more than one page."""


@pytest.fixture(params=["hidden", "scavenged"])
def cluster(request, tmp_path, capsys):
    """Has the stream `a` and its newest snapshots. `settle` scavenges if the parameter says so."""
    with starting(tmp_path, capsys) as start:
        cluster = start(
            1, window_ms=1, reader=[grant("read", streams="a*")], admin=[grant("admin"), grant("ops")]
        )

        def settle():
            if request.param == "scavenged":
                cluster.user = "admin"
                status, printed = cluster.run("scavenge", "--wait")
                cluster.user = ""
                assert status == 0, printed

        for version in range(1, EVENTS + 1):
            cluster.add("a", version)
            for stream in (USUAL, SCOPED):
                cluster.db.append(stream, NewEvent.json(SNAPSHOT, version))
                cluster.db.truncate(stream, version)
        cluster.db.delete(SCOPED)
        cluster.settle = settle
        settle()
        yield cluster


@pytest.mark.parametrize("ordered", [False, True])
def test_a_subscription_reports_only_real_deletions(cluster, ordered):
    async def follow(secret, options):
        async with (
            Client(cluster.node.address, secret=secret) as client,
            client.subscribe(ordered=ordered, on_deleted="raise", **options) as subscription,
        ):
            events, deleted = await until_caught_up(subscription)
        return sum(event.stream == "a" for event in events), deleted

    owner, reader = cluster.node.secret, token_of("reader").text
    subscribers = [(owner, {}), (owner, {"types": ["T"]}), (reader, {"prefix": "a"})]
    for subscriber in subscribers:
        assert asyncio.run(follow(*subscriber)) == (EVENTS, 0)
    cluster.db.truncate("a", 2)
    for _ in range(20):  # records that the reader may not see
        cluster.db.append(USUAL, NewEvent.json(SNAPSHOT))
        cluster.db.delete(USUAL)
    cluster.settle()
    for subscriber in subscribers:
        with pytest.raises(EventsDeleted):
            asyncio.run(follow(*subscriber))


async def test_an_http_subscription_reports_only_real_deletions(cluster):
    headers = {"Authorization": f"Bearer {token_of('reader').text}"}
    async with aiohttp.ClientSession(cluster.node.http, headers=headers) as http:
        for ordered in ("false", "true"):
            found = await messages(http, prefix="a", on_deleted="raise", ordered=ordered)
            assert [one.kind for one in found] == ["event"] * EVENTS + ["caught-up"]
        cluster.db.truncate("a", 2)
        *_, end = await messages(http, prefix="a", on_deleted="raise")
        assert end.data["error"] == "events_deleted"


@pytest.mark.parametrize("ordered", [False, True])
async def test_a_group_and_its_rebuild_stop_only_at_real_deletions(cluster, ordered, caplog):
    seen = []
    async with cluster.node.client() as client:
        with closing(sqlite3.connect(":memory:")) as database:
            table = SqliteTable(database)

            @client.consumer("g", types=["T"], table=table, ordered=ordered, on_deleted="raise")
            async def handle(event, context):
                with database:
                    table.advance(context)
                seen.append(event.version)

            await handle.rebuild(lambda connection: None)
            running = asyncio.create_task(handle.run())
            await until(lambda: len(seen) == EVENTS or running.done())
            handle.stop()
            await running
            assert seen == list(range(1, EVENTS + 1))
            assert "deleted" not in caplog.text
            await client.truncate("a", 2)
            with pytest.raises(EventsDeleted):
                await handle.rebuild(lambda connection: None)


async def test_an_election_stops_no_subscriber(cluster, monkeypatch):
    read, failures = ClientFeed.deletion_records, [Unavailable("no leader")] * 2

    async def failing(*arguments):
        if failures:
            raise failures.pop()
        return await read(*arguments)

    monkeypatch.setattr(ClientFeed, "deletion_records", failing)
    async with cluster.node.client() as client:
        for on_deleted, is_counted in [("skip", True), ("raise", False)]:
            async with client.subscribe(on_deleted=on_deleted) as subscription:
                events, deleted = await until_caught_up(subscription)
            assert (len(events), deleted > 0) == (EVENTS + 1, is_counted)


def test_an_export_counts_removed_snapshots_and_tail_does_not(cluster):
    assert "deleted before the export" in cluster.export()
    status, printed = cluster.run("tail", "--from", "start")
    assert (status, "passed over" in printed) == (0, False), printed
