"""The clients of one process share an embedded store, and no other process can open it."""

import asyncio
import gc
import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest

from allsource import BlockingClient, Client, InvalidRequest, NewEvent, NotFound, Timer, open_repository
from allsource.client import ConnectionRefused
from allsource.client.client import unopened_copy, without_maintenance
from allsource.embedded import sharing
from allsource.storage.embedded.log_engine import LogEngine
from allsource.storage.model.errors import DirectoryInUse
from tests.waiting import DEADLINE_S, block_calls, until


@pytest.fixture
def address(tmp_path):
    return f"rocksdb://{tmp_path}/store"


@pytest.fixture(autouse=True)
def _every_store_is_closed():
    before = set(sharing._stores)
    yield
    assert set(sharing._stores) <= before


def event():
    return NewEvent.json("T")


async def test_a_directory_is_shared_until_its_last_client_closes(address, tmp_path):
    (tmp_path / "link").symlink_to(tmp_path)
    async with Client(address) as first:
        identity = (await first.cluster())["founding_id"]
        await first.append("s", event(), 0)
        async with unopened_copy(first) as copy:
            await copy.append("s", event(), 1)
        last = BlockingClient(f"rocksdb://{tmp_path}/link/store")
        last.append("s", event(), 2)
    with pytest.raises(DirectoryInUse, match="a repository shares it with nothing"):
        await open_repository(address).__aenter__()
    last.append("s", event(), 3)
    last.close()
    async with open_repository(address) as repository:
        await repository.append("s", event(), 4)
    async with Client(address) as again:
        assert (await again.stream_info("s")).current_version == 5
        assert (await again.cluster())["founding_id"] == identity


async def test_memory_is_shared_by_name_and_lost_with_its_last_client():
    async with Client("memory://") as one, Client("memory://") as same, Client("memory://b") as other:
        await one.append("s", event())
        await same.append("s", event(), 1)
        await other.append("s", event(), "no_stream")
    async with Client("memory://") as later:
        with pytest.raises(NotFound):
            await later.stream_info("s")


def test_threads_open_and_close_a_store_at_the_same_time():
    threads, rounds = 4, 15

    async def visit():
        async with Client("memory://visited", timeout_s=DEADLINE_S) as client:
            return (await client.append("s", event())).last_position

    with ThreadPoolExecutor(threads) as pool:
        assert all(pool.map(lambda _: asyncio.run(visit()), range(threads * rounds)))


async def test_a_cancelled_open_releases_the_directory(address, monkeypatch):
    from allsource.storage.embedded import log_engine

    has_begun, may_go_on = block_calls(monkeypatch, log_engine, "_start_history")
    opening = asyncio.create_task(Client(address).open())
    await until(has_begun.is_set)
    opening.cancel()
    asyncio.get_running_loop().call_later(0.01, may_go_on.set)
    await asyncio.wait([opening])
    async with Client(address) as client:
        await client.append("s", event())


async def test_a_client_can_be_collected_in_the_stores_thread():
    async def collect():
        gc.collect()

    async with Client("memory://collected") as client:
        store = client._dispatcher._store
        gc.disable()
        try:
            cycle = [BlockingClient("memory://collected")]
            cycle.append(cycle)
            cycle[0].append("s", event())
            del cycle
            async with asyncio.timeout(DEADLINE_S):
                await client._dispatcher.run(collect())
        finally:
            gc.enable()
        await until(lambda: len(store._clients) == 1)


async def test_a_client_does_not_get_less_durability_than_it_asks_for(address):
    async with Client(f"{address}?durability=os"):
        with pytest.raises(ConnectionRefused) as refused:
            await Client(address).open()
        assert refused.value.details["reason"] == "other_options"
    async with Client(address), Client(f"{address}?durability=os") as weaker:
        await weaker.append("s", event())


async def test_only_an_applications_client_fires_timers(monkeypatch):
    started, start = [], LogEngine.start_background_work
    monkeypatch.setattr(LogEngine, "start_background_work", lambda e: started.append(start(e)))
    async with without_maintenance(Client("memory://timers")) as command:
        await command.append("s", [], timers=[Timer("t", timedelta(0), NewEvent.json("Due"))])
        assert not started
        async with command.subscribe(stream="s") as events, Client("memory://timers"):
            assert (await anext(aiter(events))).type == "Due"


async def test_a_command_that_only_reads_creates_no_store(address, tmp_path):
    with pytest.raises(ConnectionRefused):
        await without_maintenance(Client(address), only_reads=True).open()
    assert os.listdir(tmp_path) == []


@pytest.mark.parametrize(
    "wrong", ["rocksdb://shop", "rocksdb:///shop?sync=no", "memory:///a", "memory://a?b"]
)
def test_a_wrong_address_is_refused_at_once(wrong):
    with pytest.raises(InvalidRequest):
        Client(wrong)


OTHERS = """
import os, sys, warnings
from allsource import BlockingClient, NewEvent
from allsource.client import ConnectionRefused

def refusal(client):
    try:
        client.append("s", NewEvent.json("T"))
    except ConnectionRefused as error:
        return error

error = refusal(BlockingClient(sys.argv[1]))
print(error.details["reason"], error.details["pid"], error, sep="\\n", flush=True)
warnings.simplefilter("ignore", DeprecationWarning)
client = BlockingClient("memory://")
assert refusal(client) is None
if not os.fork():
    print(refusal(client).details["reason"], flush=True)
    os._exit(0)
os.wait()
assert refusal(client) is None
"""


@pytest.mark.process
def test_another_process_is_told_who_has_the_store_and_what_to_do(address, monkeypatch):
    monkeypatch.setattr(sys, "orig_argv", ["/usr/bin/python", "-m", "shop", "--secret", "hidden"])
    with BlockingClient(address):
        command = [sys.executable, "-c", OTHERS, address]
        done = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert done.returncode == 0, done.stderr
    reason, pid, message, in_child = done.stdout.splitlines()
    assert (reason, pid, in_child) == (DirectoryInUse.code, str(os.getpid()), "forked")
    for part in (f"{pid} (python -m shop)", "allsource.worker.running", "allsource move"):
        assert part in message


def test_a_closed_store_leaves_no_thread(address):
    before = set(threading.enumerate())
    with BlockingClient(address) as client:
        client.append("s", event())
    asyncio.run(until(lambda: set(threading.enumerate()) <= before))
