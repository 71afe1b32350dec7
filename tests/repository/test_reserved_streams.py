"""The store decides about an append to a stream whose name begins with `$`."""

from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from allsource import Client, InvalidRequest, NewEvent, StreamAppend, WrongExpectedVersion, open_repository
from allsource.common.appending.outputs import batch_handler
from allsource.storage.embedded import local_engine
from allsource.storage.model.partition import deletions_stream
from tests.support.nodes import Nodes, settings_in

OLD, NEW = "$old{a}", "$new{a}"


def event():
    return NewEvent.json("T")


@pytest.fixture(
    params=[
        "memory",
        "rocksdb",
        pytest.param("postgres", marks=pytest.mark.postgres),
        pytest.param("database", marks=pytest.mark.postgres),
    ]
)
def opening(request, tmp_path):
    """A store without nodes, which is not open yet."""
    if request.param in ("memory", "rocksdb"):
        return open_repository("memory:" if request.param == "memory" else f"rocksdb://{tmp_path}/store")
    url = request.getfixturevalue("postgres_url")
    return open_repository(url) if request.param == "postgres" else Client(url, timeout_s=60)


@pytest.fixture
def first():
    return event()


@pytest.fixture
async def store(opening, first, monkeypatch):
    """It has the stream `OLD`, as one of log format 1 can."""
    async with opening as store:
        with monkeypatch.context() as patch:
            patch.setattr(local_engine, "without_creating_reserved", lambda request: request)
            patch.setattr("allsource.storage.model.appends.append.check_own_stream", lambda *_: None)
            await store.append(OLD, first, "no_stream")
        yield store


async def version_of(store, stream):
    return (await store.stream_info(stream)).current_version


async def check_system_streams_are_refused(store):
    for expected in ("any", "no_stream", "exists", 1):
        for stream in ("$retention", deletions_stream(0, 32)):
            with pytest.raises(InvalidRequest, match="reserved"):
                await store.append(stream, event(), expected)
        for stream in ("$cluster", "$audit"):
            with pytest.raises((InvalidRequest, WrongExpectedVersion)):
                await store.append(stream, event(), expected)


async def test_an_existing_stream_stays_appendable(store, first):
    assert (await store.append(OLD, first, "no_stream")).duplicate
    for expected in ("any", "exists", 3):
        await store.append(OLD, event(), expected)
    with batch_handler():
        await store.append(OLD, [event(), event()], 4)
    for expected in ("no_stream", 2):
        with pytest.raises(WrongExpectedVersion) as conflict:
            await store.append(OLD, event(), expected)
        assert (conflict.value.details["expected"], conflict.value.details["actual"]) == (expected, 6)
    assert await version_of(store, OLD) == 6


async def test_a_new_stream_is_refused(store):
    for expected in ("any", "no_stream"):
        with pytest.raises(InvalidRequest, match="are reserved"):
            await store.append(NEW, event(), expected)
        with pytest.raises(InvalidRequest, match="are reserved"):
            await store.append_many([StreamAppend(OLD, event()), StreamAppend(NEW, event(), expected)])
    with pytest.raises(WrongExpectedVersion):
        await store.append(NEW, event(), "exists")
    await check_system_streams_are_refused(store)
    assert [(each.stream, each.current_version) for each in await store.list_streams(prefix="$")] == [
        (OLD, 1)
    ]


async def test_a_node_decides_by_its_setting(tmp_path):
    @asynccontextmanager
    async def node_that_does(choice):
        limits = replace(settings.limits, reserved_streams=choice)
        async with Nodes(replace(settings, limits=limits)) as nodes, nodes.client() as client:
            yield client
            await check_system_streams_are_refused(client)

    settings = settings_in(tmp_path, 1)
    async with node_that_does("allow") as client:
        await client.append(OLD, event())
        await client.append(OLD, event())
    async with node_that_does("refuse") as client:
        for stream in (OLD, NEW):
            with pytest.raises(InvalidRequest, match="are reserved"):
                await client.append(stream, event())
        await client.append(OLD, event(), "exists")
        assert await version_of(client, OLD) == 3
