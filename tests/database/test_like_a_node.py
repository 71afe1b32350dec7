"""Random calls have the same outcomes on a database as on a node."""

import asyncio
from collections import Counter
from datetime import UTC, datetime
from importlib import import_module
from itertools import count
from operator import methodcaller
from random import Random

import pytest

from allsource.client import AllsourceError, Client, Mark, Match, NewEvent, Timer
from allsource.database.store import Store
from allsource.storage.model.answers import removals_of
from allsource.storage.model.appends.append import may_change_timers
from allsource.storage.model.partition import partition_of
from allsource.storage.model.stream_names.group_filter import GroupFilter
from allsource.storage.postgres import pages
from allsource.testing.node import MemoryNode
from tests.seeds import draw_seed
from tests.support.samples import slow_after

STREAMS = ["{t}a1", "{t}a2", "{t}b", "alone"]
PARTITION = partition_of(STREAMS[0])
TYPES, LABELS = ["Red", "Green", "Blue"], ["x", "y"]
LATER = datetime(2100, 1, 1, tzinfo=UTC)


def without_times(events):
    """Each store also draws its own ids for deletion records."""
    return [(*each[:4], *each[6:], each.labels, each.stream[0] == "$" or each.id) for each in events]


def of_append(result):
    return result._replace(index=0)


def some(random, values):
    return random.sample(values, random.choice([0, 0, 1, 2]))


def random_write(random):
    stream, version = random.choice(STREAMS), random.randint(1, 12)
    events = [
        NewEvent.json(random.choice(TYPES), random.random(), id=random.randbytes(16))
        for _ in range(random.randint(1, 4))
    ]
    timer = Timer(random.choice(LABELS), LATER, NewEvent.json("Due", id=random.randbytes(16)))
    expected = random.choice(["any", "any", "any", "no_stream", "exists", version])
    labels, is_rare = some(random, LABELS), random.random() < 0.1
    mark = Mark("reader", version, random.randint(0, 3))
    return random.choice(
        [
            *[lambda client: client.append(stream, events, expected, labels=labels)] * 8,
            lambda client: client.append(stream, events, timers=[timer]),
            lambda client: client.append(stream, events, cancel_timers=[timer.name]),
            lambda client: client.append(stream, events, marks=[mark]),
            lambda client: client.append(f"${stream}", events),
            lambda client: client.truncate(stream, version),
            lambda client: client.erase(stream, [version]),
            lambda client: client.delete(stream, forever=is_rare),
        ]
    )


async def all_pages(read, argument, start, newest_of):
    """The two stores may end a page at different events."""
    events, deleted = [], 0
    while True:
        page = await read(**{argument: start})
        events, deleted, start = events + page.events, deleted + page.deleted, page.next_from
        if not 0 < start <= newest_of(page):
            return without_times(events), newest_of(page), deleted


def random_read(random):
    stream, start = random.choice(STREAMS), random.choice([None, random.randint(1, 40)])
    types = {"types": some(random, TYPES), "not_types": some(random, TYPES)[:1]}
    backward, labels = random.random() < 0.4, random.sample(LABELS, 1)
    options = {**types, "backward": backward, "limit": random.choice([1, 3, 100])}
    prefix, notices = random.choice(["", "", "{t}a", "$"]), random.random() < 0.5
    compared = 2 if any(types.values()) or prefix else 3  # with a filter, `deleted` is an upper bound

    async def of_stream(client):
        def read(**at):
            return client.read_stream(stream, **at, **options)

        return (await all_pages(read, "from_version", start, lambda page: page.current_version))[:compared]

    async def of_tag(client):
        def read(**at):
            return client.read_tag("t", **at, **options)

        return (await all_pages(read, "from_number", start, lambda page: page.last_number))[:compared]

    async def of_partition(client):
        def read(**at):
            return client.read_partition(PARTITION, prefix=prefix, **at, **options)

        return (await all_pages(read, "from_position", start, lambda page: page.last_position))[:compared]

    async def by_label(client):
        found = [event async for event in client.find(labels, tag="t", **options)]
        matched = await client.read_tag("t", query=Match(labels))
        return without_times(found), without_times(matched.events), matched.last_number

    async def by_id(client):
        ids = [event.id async for event in client.stream(stream)][:3] or [bytes(16)]
        parts = [of_append(part.result) for part in (await client.lookup(stream, ids)).values()]
        return parts, without_times(await client._find_id(partition_of(stream), ids[-1]))

    async def metadata(client):
        info = await client.stream_info(stream)
        return info.current_version, info.first_version, removals_of(info)

    async def listings(client):
        streams = await client.list_streams(partition=PARTITION, prefix=prefix)
        return (
            [(each.stream, each.first_version, each.current_version) for each in streams],
            (await client.partition_stats(PARTITION))[:5],
            (await client.read_mark(PARTITION, "reader"))[:4],
            [(timer.name, timer.event.id) for timer in await client.timers(stream)],
        )

    async def lag(client):
        wanted = GroupFilter(prefix.strip("$"), *map(tuple, types.values()), notices)
        return (await client._count_lag(PARTITION, start or 0, wanted))[:4]

    exact = [lag] if pages.SCANNED_MAX > 100 else []
    return random.choice([of_stream, of_tag, of_partition, by_label, by_id, metadata, listings, *exact])


async def outcome(call, client):
    try:
        result = await call(client)
    except AllsourceError as error:
        return error.code
    return of_append(result) if hasattr(result, "duplicate") else result


@pytest.fixture(params=["whole pages", "short scans"])
def _bounds(request, monkeypatch):
    if request.param == "short scans":
        import_module("allsource.database.service")  # or its modules would keep the patched values
        monkeypatch.setattr(pages, "SCANNED_MAX", 5)
        monkeypatch.setattr(pages, "PAGE_BYTES", 50)
        monkeypatch.setattr(pages, "_statement", pages._statement.__wrapped__)


@pytest.mark.usefixtures("_bounds")
@pytest.mark.parametrize("seed", slow_after(2, range(20)))
async def test_random_calls_have_the_outcomes_that_they_have_on_a_node(postgres_url, seed):
    print("seed", seed)
    random, writes, successes = Random(seed), [], 0
    with MemoryNode() as node:
        async with node.client(timeout_s=60) as expected, Client(postgres_url, timeout_s=60) as actual:
            for step in range(250):
                if (draw := random.random()) < 0.3 or not writes:
                    writes.append(call := random_write(random))
                else:
                    call = random.choice(writes) if draw < 0.36 else random_read(random)
                wanted = await outcome(call, expected)
                assert await outcome(call, actual) == wanted, (step, call)
                successes += not isinstance(wanted, str)
    assert successes > 100


# -- concurrent calls

SPREAD = [*STREAMS, "{u}a", "{u}b", "second", "third", "fourth"]
SHARED_OUTCOMES = {
    ("events", "AppendResult"),
    ("events", "WrongExpectedVersion"),
    ("timers", "AppendResult"),
    ("marks", "AppendResult"),
    ("marks", "MarkRefused"),
    ("reads", "events"),
}


def small_append(random):
    stream, labels = random.choice(SPREAD), some(random, LABELS)
    events = [NewEvent.json("Red", n, id=random.randbytes(16)) for n in range(random.randint(1, 3))]
    expected = random.choice(["any", "any", "no_stream", "exists", random.randint(1, 6)])
    tag = {"expected_tag": random.randint(0, 6)} if "{" in stream and random.random() < 0.2 else {}
    timer = Timer(random.choice(LABELS), LATER, NewEvent.json("Due", id=random.randbytes(16)))
    timers = random.choice([{}, {}, {}, {"timers": [timer]}, {"timers": [timer]}, {"cancel_timers": ["x"]}])
    return lambda client: client.append(stream, events, expected, labels=labels, **tag, **timers)


def timers_of(stream):
    async def read(client):
        return [(timer.name, timer.event.id) for timer in await client.timers(stream)]

    return read


def move_of_marks(random):
    names, partition = random.sample("abcdef", random.randint(1, 2)), random.choice([0, PARTITION])
    marks = [Mark(name, random.randint(0, 9), random.randint(0, 3)) for name in names]
    return lambda client: client.move_marks(partition, marks)


def one_page(random):
    stream, start = random.choice(SPREAD), random.choice([None, random.randint(1, 12)])
    options = {"backward": random.random() < 0.4, "limit": random.choice([1, 3, 100])}

    async def read(client):
        page = await client.read_stream(stream, from_version=start, **options)
        return without_times(page.events), page.current_version, page.next_from, page.deleted

    return read


@pytest.fixture
def shared(monkeypatch):
    """Counts the outcomes of the calls that have shared a statement with another call."""
    counts, append_all, stream_ranges = Counter(), Store.append_all, pages.stream_ranges

    async def count_appends(store, appends, *, waits):
        verdicts = await append_all(store, appends, waits=waits)
        if len(appends) > 1:
            kind = "events" if appends[0].request.parts else "marks"
            kind = "timers" if may_change_timers(appends[0].request) else kind
            counts.update((kind, type(each).__name__) for each in verdicts)
        return verdicts

    async def count_reads(store, reads):
        rows = await stream_ranges(store, reads)
        counts.update(("reads", "events") for row in rows if row[-1] and len(rows) > 1)
        return rows

    monkeypatch.setattr(Store, "append_all", count_appends)
    monkeypatch.setattr(pages, "stream_ranges", count_reads)
    return counts


async def test_concurrent_calls_have_the_outcomes_that_they_have_on_a_node(postgres_url, shared):
    """The node gets the calls one by one, so the database must also keep their order."""
    random, appends = Random(draw_seed()), []
    with MemoryNode() as node:
        async with node.client(timeout_s=60) as expected, Client(postgres_url, timeout_s=60) as actual:
            for rounds in count():
                if rounds >= 5 and set(shared) >= SHARED_OUTCOMES:
                    break
                assert rounds < 50, shared
                appends += [small_append(random) for _ in range(16)]
                stream, version = random.choice(SPREAD), random.randint(1, 6)
                for calls in (
                    appends[-16:] + random.sample(appends, 2),
                    [move_of_marks(random) for _ in range(12)],
                    [random_write(random)],
                    [
                        random.choice(
                            [methodcaller("truncate", stream, version), methodcaller("delete", stream)]
                        )
                    ],
                    [one_page(random) for _ in range(16)] + [random_read(random)],
                    [timers_of(each) for each in SPREAD],
                ):
                    wanted = [await outcome(call, expected) for call in calls]
                    assert await asyncio.gather(*[outcome(call, actual) for call in calls]) == wanted
