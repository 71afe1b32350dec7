"""A read without a `limit` returns everything, or raises."""

import asyncio
import tracemalloc
from dataclasses import dataclass

import pytest

from allsource import BINARY, Client, InvalidRequest, Match, NewEvent, TooLarge, open_repository
from allsource.storage.model.reads import whole
from allsource.typed import EventTypes, Typed

STREAM, COUNT = "a{t}", 2500
VERSIONS = list(range(1, COUNT + 1))


def new(count):
    return [NewEvent.json("E", {"n": n}) for n in range(count)]


@pytest.fixture
async def client(new_store):
    with new_store(partitions=1) as node:
        async with node.client(timeout_s=60) as client:
            await client.append(STREAM, new(COUNT))
            yield client


@pytest.fixture
async def repository():
    async with open_repository("memory://") as repository:
        await repository.append(STREAM, new(COUNT))
        yield repository


def typed(store):
    types = EventTypes()
    types.register("E")(Numbered)
    return Typed(store, types)


@dataclass(frozen=True)
class Numbered:
    n: int


async def check_reads(store, monkeypatch):
    partition = (await store.stream_info(STREAM)).partition
    reads = [
        (r"stream\(\)", lambda **limit: store.read_stream(STREAM, **limit)),
        (r"stream\(\)", lambda **limit: typed(store).read_stream(STREAM, **limit)),
        ("from_number", lambda **limit: store.read_tag("t", **limit)),
        ("from_number", lambda **limit: store.read_tag("t", query=Match(), **limit)),
        ("scan", lambda **limit: store.read_partition(partition, **limit)),
    ]

    async def count(read, **limit):
        result = await read(**limit)
        return len(getattr(result, "events", result))

    for _, read in reads:
        assert (await count(read), await count(read, limit=7)) == (COUNT, 7)
    monkeypatch.setattr(whole, "BYTES_MAX", 100_000)
    for instead, read in reads:
        with pytest.raises(TooLarge, match=instead):
            await read()
        assert await count(read, limit=None) == COUNT


async def test_a_client_reads_everything_or_raises(client, monkeypatch):
    await check_reads(client, monkeypatch)


async def test_a_repository_reads_everything_or_raises(repository, monkeypatch):
    await check_reads(repository, monkeypatch)


@pytest.mark.parametrize(
    "backend", ["memory", "rocksdb", pytest.param("postgres", marks=pytest.mark.postgres)]
)
async def test_large_events_count_before_all_are_in_memory(backend, request, tmp_path, monkeypatch):
    event_bytes, count = 500_000, 120
    address = {"memory": "memory://", "rocksdb": f"rocksdb://{tmp_path}"}.get(backend)
    async with open_repository(address or request.getfixturevalue("postgres_url")) as store:
        for _ in range(count):
            result = await store.append(STREAM, NewEvent("E", bytes(event_bytes), encoding=BINARY))
        monkeypatch.setattr(whole, "BYTES_MAX", 4 * event_bytes)
        for read in (
            lambda: store.read_stream(STREAM),
            lambda: store.read_stream(STREAM, backward=True),
            lambda: typed(store).read_stream(STREAM),
            lambda: store.read_tag("t"),
            lambda: store.read_tag("t", query=Match()),
            lambda: store.read_partition(result.partition, types=["E"]),
        ):
            tracemalloc.start()
            try:
                with pytest.raises(TooLarge):
                    await read()
                _, peak = tracemalloc.get_traced_memory()
            finally:
                tracemalloc.stop()
            assert peak < event_bytes * count // 2
        assert len(await store.read_stream(STREAM, from_version=count - 2)) == 3


async def test_a_listing_has_every_stream_or_raises(client, repository, monkeypatch):
    monkeypatch.setattr(whole, "_FIRST_LIMIT", 2)
    names = [f"u-{n:02}" for n in range(70)]
    for store in (client, repository):
        await asyncio.gather(*(store.append(name, new(1)) for name in names))
        assert [info.stream for info in await store.list_streams(prefix="u-")] == names
    monkeypatch.setattr(whole, "BYTES_MAX", 10_000)
    for store in (client, repository):
        with pytest.raises(TooLarge, match="after="):
            await store.list_streams()
        assert len(await store.list_streams(prefix="u-", limit=None)) == len(names)


def before_each_page(monkeypatch, act):
    """Call `act` before each page after the first. It returns the request to send."""
    send = Client._send

    async def sending(client, request):
        return await send(client, await act(request))

    monkeypatch.setattr(Client, "_send", sending)


@pytest.mark.parametrize("backward", [False, True])
async def test_the_version_matches_the_events_despite_appends(client, monkeypatch, backward):
    async def append(request):
        await client.append(STREAM, new(700))
        return request

    before_each_page(monkeypatch, append)
    read = await client.read_stream(STREAM, backward=backward)
    assert [event.version for event in read.events] == sorted(VERSIONS, reverse=backward)
    assert (read.current_version, read.next_from) == (COUNT, 0)


@pytest.mark.parametrize("backward", [False, True])
async def test_a_truncation_between_pages_leaves_no_hole(client, monkeypatch, backward):
    async def truncate(request):
        await client.truncate(STREAM, before=1800)
        return request

    before_each_page(monkeypatch, truncate)
    read = await client.read_stream(STREAM, backward=backward)
    assert sorted(event.version for event in read.events) == VERSIONS[1799:]
    assert (read.first_version, read.current_version) == (1800, COUNT)


async def test_a_local_read_does_not_continue_on_a_replica_that_lags(client, monkeypatch):
    await client.append("short", new(5))

    async def lagging(request):
        return request._replace(stream="short") if request.local else request

    before_each_page(monkeypatch, lagging)
    read = await client.read_stream(STREAM, consistency="local")
    assert [event.version for event in read.events] == VERSIONS


async def test_a_local_iteration_does_not_either(client, monkeypatch):
    await client.append("short", new(5))

    async def lagging(request):
        return request._replace(stream="short") if request.local and request.from_version else request

    before_each_page(monkeypatch, lagging)
    events = client.stream(STREAM, consistency="local", backward=True)
    assert [event.version async for event in events] == VERSIONS[::-1]


async def test_a_short_stream_takes_one_request(client, monkeypatch):
    await client.append("short", new(150))
    before_each_page(monkeypatch, pytest.fail)
    assert len((await client.read_stream("short")).events) == 150


async def test_none_is_no_expected_version(repository):
    with pytest.raises(InvalidRequest, match="expected_version"):
        await repository.append("b", new(1), expected_version=None)
    await repository.append("b", new(1))
    await repository.append("b", new(1), expected_version="any")
    await repository.append("b", new(1), expected_version=2)
