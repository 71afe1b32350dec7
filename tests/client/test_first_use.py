"""Tests "Connecting" in docs/guarantees.md. integration/test_blocking_programs.py has the forks."""

import asyncio
import gc
import threading
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar

import pytest

from allsource.client import (
    BlockingClient,
    Client,
    ConnectionRefused,
    InvalidRequest,
    NewEvent,
    Unavailable,
)
from allsource.common.blocking.lazy_thread import Attempt, LazyThread
from tests.support.server_fixtures import memory_node
from tests.support.stores import new_store
from tests.waiting import DEADLINE_S

__all__ = ["new_store"]


node = memory_node(partitions=1)


def append(client):
    return client.append("s", NewEvent.json("T")).last_position


async def nothing():
    pass


def test_threads_connect_at_the_first_use_and_a_closed_client_stays_closed(new_store):
    with new_store() as store, ThreadPoolExecutor(8) as pool:
        client = store.blocking_client(timeout_s=60)
        assert sorted(pool.map(append, [client] * 8)) == list(range(1, 9))
        with client:
            with pytest.raises(InvalidRequest):
                client.open()
            assert append(client) == 9
        with pytest.raises(InvalidRequest):
            client.open()
        with pytest.raises(Unavailable, match="closed"):
            append(client)


def test_a_client_that_is_closed_before_its_first_use_needs_an_open(node):
    client = node.blocking_client(timeout_s=60)
    client.close()
    with pytest.raises(Unavailable, match="closed"):
        append(client)
    with client:
        assert append(client) == 1


def test_declarations_do_not_connect_and_an_early_stop_is_kept(node):
    with node.away():
        client = node.blocking_client(timeout_s=60)
        events, subscription = client.scan(), client.subscribe()
        consumer = client.consumer("g")(lambda event, context: None)
        consumer.stop()
        subscription.close()
    assert list(events) == []
    consumer.run()
    client.close()


def test_a_client_that_was_never_opened_disconnects_when_it_is_collected(node):
    before = set(threading.enumerate())
    client = node.blocking_client(timeout_s=60)
    append(client)
    (thread,) = (each for each in set(threading.enumerate()) - before if each.name == "allsource-client")
    events = client.stream("s")
    del client
    assert len(list(events)) == 1
    gc.collect()
    thread.join(DEADLINE_S)
    assert not thread.is_alive()


async def test_a_client_opens_after_a_cancelled_open(node):
    client = node.client(timeout_s=60)
    with node.away(), pytest.raises(TimeoutError):
        await asyncio.wait_for(client.open(), 0.01)
    async with client:
        await client.append("s", NewEvent.json("T"))


@pytest.mark.postgres
async def test_both_clients_open_after_a_failed_open(postgres_server):
    url = f"{postgres_server.dsn}&dbname=created_later"
    client, blocking = Client(url, timeout_s=60), BlockingClient(url, timeout_s=60)
    with pytest.raises(ConnectionRefused):
        await client.open()
    with pytest.raises(ConnectionRefused):
        blocking.open()
    postgres_server.psql("CREATE DATABASE created_later")
    async with client:
        await client.append("s", NewEvent.json("T"))
    with blocking:
        assert append(blocking) == 2
    postgres_server.psql("DROP DATABASE created_later")


@pytest.mark.parametrize("is_closed", [False, True])
def test_a_failed_attempt_affects_only_the_calls_that_waited_for_it(monkeypatch, is_closed):
    waiting, may_fail, attempts, wait = threading.Semaphore(0), threading.Event(), [], Attempt.wait

    async def connect():
        attempts.append(None)
        if len(attempts) == 1:
            waiting.release()
            await asyncio.to_thread(may_fail.wait, DEADLINE_S)
            raise Unavailable("the store is down")

    monkeypatch.setattr(Attempt, "wait", lambda *arguments: (waiting.release(), wait(*arguments)))
    thread = LazyThread(connect, nothing, DEADLINE_S)
    with ThreadPoolExecutor(4) as pool:
        calls = [pool.submit(thread.request, nothing(), writes=True) for _ in range(4)]
        assert all(waiting.acquire(timeout=DEADLINE_S) for _ in calls)
        if is_closed:
            thread.close()
        may_fail.set()
        assert [type(call.exception()) for call in calls] == [Unavailable] * 4
    assert len(attempts) == 1
    if not is_closed:
        thread.request(nothing())
        thread.close()


def test_the_connection_does_not_keep_the_context_of_the_first_call():
    user, seen = ContextVar("user", default=None), []

    async def note():
        seen.append(user.get())

    user.set("ada")
    LazyThread(note, nothing, DEADLINE_S).request(note())
    assert seen == [None, "ada"]
