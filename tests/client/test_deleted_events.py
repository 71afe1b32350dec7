"""Reads and subscriptions of a client leave out deleted events, and always say so."""

import asyncio
from datetime import UTC, datetime
from itertools import chain, repeat

import pytest

from allsource import Client, EventsDeleted, InvalidRequest, NewEvent, Notice, StreamDeleted, Unavailable
from allsource.client.paging import Deadline
from allsource.storage.model.errors import Corrupt
from allsource.storage.model.events import Event
from allsource.storage.model.reads.subscriptions import EventSource, Selection, Span
from allsource.testing.node import MemoryNode
from tests.node.users import grant, listed, token_of, write_users
from tests.support.nodes import until_caught_up
from tests.support.server_fixtures import node_or_database

SELECTIONS = [{"stream": "a{t}"}, {"tag": "t"}, {"prefix": "a"}, {"partition": 0}, {}, {"types": ["E"]}]


node = node_or_database(partitions=1)


@pytest.fixture
async def client(node):
    async with node.client() as client:
        yield client


async def fill(client, stream, count):
    await client.append(stream, [NewEvent.json("E", {"n": n}) for n in range(count)])


async def followed(client, **options):
    async with client.subscribe(**options) as subscription:
        events, deleted = await until_caught_up(subscription)
        assert subscription.deleted == deleted
        assert subscription.trouble is None
    return [event.version for event in events], deleted


def at(*positions):
    return [Event("s", n, 0, n, 1, bytes(16), "E", b"1", b"", 0) for n in positions]


@pytest.mark.parametrize("deleted", [0, 1, 3, -1])
def test_a_span_must_account_for_every_number(deleted):
    source = EventSource("partition", 0)
    Span(1, 6, 5, at(1, 3, 4), 2).check(source, 1, Selection())
    with pytest.raises(Corrupt):
        Span(1, 6, 5, at(1, 3, 4), deleted).check(source, 1, Selection())


def test_a_span_is_split_around_its_deleted_events():
    source, span = EventSource("partition", 0), Span(1, 8, 9, at(1, 4, 5), 4)
    assert span.split_at_deleted(source, Selection()) == [
        Span(1, 2, 9, at(1)),
        Span(2, 4, 9, [], 2),
        Span(4, 6, 9, at(4, 5)),
        Span(6, 8, 9, [], 2),
    ]
    assert span._replace(deleted=3).split_at_deleted(source, Selection(prefix="s")) == [
        Span(1, 2, 9, at(1)),
        Span(2, 4, 9, [], 3),
        Span(4, 8, 9, at(4, 5)),
    ]


async def test_pages_count_deleted_events_and_hide_records(client):
    await fill(client, "a{t}", 5)
    await client.truncate("a{t}", before=4)
    await client.erase("a{t}", [4])
    pages = [
        await client.read_stream("a{t}", from_version=1),
        await client.read_tag("t"),
        await client.read_partition(0),
    ]
    for page in pages:
        assert [(event.version, event.erased) for event in page.events] == [(4, True), (5, False)]
        assert page.deleted == 3
    assert pages[0].first_version == 4
    assert [event.version async for event in client.scan(page=1)] == [4, 5]
    assert [event.version async for page in client.scan_pages() for event in page.events()] == [4, 5]
    assert len([event async for event in client.scan(prefix="$deletions/")]) == 2


async def test_an_unfiltered_page_is_empty_only_at_the_end(client):
    await fill(client, "a", 2)
    await client.truncate("a", before=2)
    await client.erase("a")
    await fill(client, "b", 1)
    await client.delete("b")
    newest = await client.read_partition(0, backward=True, limit=1)
    assert ([event.position for event in newest.events], newest.deleted, newest.next_from) == ([2], 2, 0)
    rest = await client.read_partition(0, from_position=3, limit=1)
    assert (rest.events, rest.deleted, rest.next_from) == ([], 1, rest.last_position + 1)


async def test_only_a_timeout_of_the_call_covers_all_emptied_pages(client, monkeypatch):
    await fill(client, "a", 1)
    for _ in range(3):
        await fill(client, "b", 1)
        await client.delete("b")
    left_s = chain([30.0], repeat(0.0))  # the first page takes all the time
    monkeypatch.setattr(Deadline, "left_s", lambda _: next(left_s))
    with pytest.raises(Unavailable) as raised:
        await client.read_partition(0, backward=True, limit=1, timeout_s=30)
    assert raised.value.details["reason"] == "timeout"
    page = await client.read_partition(0, backward=True, limit=1)
    assert [event.stream for event in page.events] == ["a"]


async def test_listings_and_statistics_show_live_events(client):
    for stream in "abc":
        await fill(client, stream, 5)
    await client.truncate("a", before=3)
    await client.delete("b")
    for limit in (2, None):
        listed = await client.list_streams(limit=limit)
        assert [(one.stream, one.first_version, one.current_version) for one in listed] == [
            ("a", 3, 5),
            ("c", 1, 5),
        ]
    stats = await client.partition_stats(0)
    assert (stats.stream_count, stats.total_events) == (2, 8)


@pytest.mark.parametrize("backward", [False, True])
@pytest.mark.parametrize("removal", ["truncate", "delete", "reopen"])
async def test_an_iteration_never_leaves_a_hole(client, backward, removal):
    await fill(client, "a", 10)
    seen = []

    async def read():
        async for event in client.stream("a", page=1, backward=backward):
            if not seen:
                await (client.truncate("a", before=6) if removal == "truncate" else client.delete("a"))
                if removal == "reopen":
                    await fill(client, "a", 1)
            seen.append(event.version)

    with pytest.raises(EventsDeleted) as raised:
        await read()
    assert seen == [*(range(10, 0, -1) if backward else range(1, 11))][: len(seen)]
    deleted = range(1, 6 if removal == "truncate" else 11)
    assert raised.value.details["count"] == len(set(deleted) - set(seen))


async def test_a_truncation_behind_an_iteration_is_harmless(client):
    await fill(client, "a", 6)
    await client.truncate("a", before=2)
    assert [event.version async for event in client.stream("a", page=2, backward=True)] == [6, 5, 4, 3, 2]
    seen = []
    async for event in client.stream("a", from_version=1, page=1):
        seen.append(event.version)
        await client.truncate("a", before=event.version + 1)
    assert seen == [2, 3, 4, 5, 6]


@pytest.mark.parametrize("selection", SELECTIONS, ids=str)
async def test_a_subscriber_is_told_of_deleted_events(client, selection):
    await fill(client, "a{t}", 5)
    await client.truncate("a{t}", before=3)
    assert await followed(client, **selection) == ([3, 4, 5], 2)
    await client.delete("a{t}")
    assert await followed(client, **selection) == ([], 5)
    async with client.subscribe(**selection, start="end", on_deleted="raise") as live:
        assert await until_caught_up(live) == ([], 0)
        await fill(client, "a{t}", 1)
        assert (await anext(aiter(live))).version == 6
    assert await followed(client, **selection) == ([6], 5)


@pytest.mark.parametrize("selection", SELECTIONS, ids=str)
async def test_a_start_time_is_found_among_deleted_events(client, selection):
    await fill(client, "a{t}", 5)
    await client.truncate("a{t}", before=5)
    since = datetime.now(UTC)
    await asyncio.sleep(0.01)
    await fill(client, "a{t}", 2)
    assert await followed(client, **selection, start=since) == ([6, 7], 0)
    await client.delete("a{t}")
    assert await followed(client, **selection, start=datetime(2001, 1, 1, tzinfo=UTC)) == ([], 7)


@pytest.mark.parametrize("selection", [{}, {"tag": "t"}, {"types": ["E"]}], ids=str)
async def test_on_deleted_raise_stops_at_the_deleted_events_and_can_continue(client, selection):
    for stream in ("a{t}", "b{t}", "c{t}"):
        await fill(client, stream, 2)
    await client.delete("b{t}")
    async with client.subscribe(**selection, on_deleted="raise") as subscription:
        each = aiter(subscription)
        assert [(await anext(each)).stream for _ in range(2)] == ["a{t}"] * 2
        with pytest.raises(EventsDeleted) as raised:
            await anext(each)
        assert raised.value.details["count"] == 2
        before = subscription.cursor
        events, deleted = await until_caught_up(subscription)
        assert ([event.stream for event in events], deleted) == (["c{t}"] * 2, 2)
    with pytest.raises(EventsDeleted):
        await followed(client, **selection, on_deleted="raise", after=before)
    after = raised.value.details["cursor"]
    assert await followed(client, **selection, on_deleted="raise", after=after) == ([1, 2], 0)


async def test_a_tombstone_ends_a_waiting_subscription(client):
    await fill(client, "a", 1)
    async with client.subscribe(stream="a") as subscription:
        await until_caught_up(subscription)
        await client.delete("a", forever=True)
        with pytest.raises(StreamDeleted):
            async with asyncio.timeout(20):  # shorter than a long poll
                await anext(aiter(subscription))


@pytest.mark.parametrize(
    ("selection", "streams"),
    [
        ({}, "aba"),
        ({"partition": 0, "types": ["Other"]}, "aba"),
        ({"prefix": "a"}, "aa"),
        ({"prefix": "b", "not_types": [f"T{n}" for n in range(256)]}, "b"),
    ],
)
async def test_notices_reach_those_who_select_their_stream(client, selection, streams):
    await fill(client, "a", 5)
    await fill(client, "b", 1)
    await client.truncate("a", before=2)
    await client.delete("b", forever=True)
    await client.erase("a", [3, 4])
    async with client.subscribe(**selection, notices=True) as subscription:
        events, _ = await until_caught_up(subscription)
    notices = [notice for notice in map(Notice.of, events) if notice]
    assert "".join(notice.stream for notice in notices) == streams
    if streams == "b":
        assert notices == [Notice("delete", "b", 2, (), forever=True)]
    else:
        assert notices[-1] == Notice("erase", "a", 2, (range(3, 5),), forever=False)
        assert [version for version in range(1, 6) if notices[-1].removes(version)] == [1, 3, 4]


@pytest.mark.parametrize(
    "options",
    [{"stream": "a", "notices": True}, {"tag": "t", "notices": True}, {"notices": 1}, {"on_deleted": "x"}],
)
async def test_invalid_options_are_refused(client, options):
    with pytest.raises(InvalidRequest):
        client.subscribe(**options)


def test_the_blocking_client_takes_the_same_options(node):
    with node.blocking_client() as client:
        client.append("a", [NewEvent.json("E", 1), NewEvent.json("E", 2)])
        client.truncate("a", before=2)
        with client.subscribe(on_deleted="raise", notices=True) as subscription:
            with pytest.raises(EventsDeleted):
                next(iter(subscription))
            batches = subscription.batches()
            assert next(batches).deleted == subscription.deleted == 1
            assert [event.type for event in next(batches).events] == ["E", "$StreamTruncated"]


@pytest.mark.parametrize(
    ("readable", "only", "streams"), [("a*", {"prefix": "a"}, ["a"]), ("*", {}, ["a", "b"])]
)
async def test_a_user_gets_the_notices_of_the_streams_that_it_may_read(tmp_path, readable, only, streams):
    users = write_users(tmp_path / "users.yaml", listed("reader", [grant("read", streams=readable)]))
    with MemoryNode(users_file=users, partitions=1) as node:
        async with node.client() as owner, Client(node.address, secret=token_of("reader").text) as client:
            for stream in "ab":
                await fill(owner, stream, 1)
                await owner.delete(stream)
            async with client.subscribe(**only, notices=True) as subscription:
                events, _ = await until_caught_up(subscription)
            assert [Notice.of(event).stream for event in events] == streams
            assert await followed(client, **only) == ([], len(streams))
