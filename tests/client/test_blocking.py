"""The blocking client returns the same results, from synchronous code and from many threads."""

import asyncio
import subprocess
import sys
import threading
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from allsource.client import (
    Backoff,
    BlockingClient,
    ConnectionRefused,
    Context,
    Event,
    HandlerFailed,
    NewEvent,
    NotFound,
    OutcomeUnknown,
    Unavailable,
)
from allsource.storage.concurrency.loop_thread import LoopThread
from allsource.storage.model.partition import partition_of
from allsource.testing.node import MemoryNode
from tests.client.fake_node import SECRET, FakeCluster


@pytest.fixture
def fake() -> Iterator[FakeCluster]:
    """A cluster that runs in its own thread, independent of the caller like a real one."""
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()

    async def start() -> FakeCluster:
        return await FakeCluster("n1", "n2").start()

    cluster = asyncio.run_coroutine_threadsafe(start(), loop).result(10)
    yield cluster
    asyncio.run_coroutine_threadsafe(cluster.stop(), loop).result(10)
    loop.call_soon_threadsafe(loop.stop)
    thread.join(10)
    loop.close()


def test_every_call(fake: FakeCluster) -> None:
    with BlockingClient(fake["n1"].address, secret=SECRET) as client:
        result = client.append("{t}a", [NewEvent.json("T", n) for n in range(5)], "no_stream")
        assert result.streams == (("{t}a", 1, 5),)
        assert client.append_many([("{t}b", NewEvent.json("T", 5), "any")]).first_position == 6
        assert client.read_stream("{t}a", limit=2).next_from == 3
        assert client.stream_info("{t}a").current_version == 5
        assert [e.json() for e in client.stream("{t}a", page=2)] == [0, 1, 2, 3, 4]
        assert [e.json() for e in client.stream("{t}a", backward=True)] == [4, 3, 2, 1, 0]
        assert client.read_partition(partition_of("{t}a")).last_position == 6
        assert [e.json() for e in client.scan(page=4)] == [0, 1, 2, 3, 4, 5]
        assert [info.stream for info in client.list_streams(prefix="{t}", after="{t}a")] == ["{t}b"]
        assert client.partition_stats(partition_of("{t}a")).total_events == 6
        assert client.cluster() == fake.store.view
        with pytest.raises(NotFound):
            client.read_stream("nobody")
        with pytest.raises(NotFound):
            list(client.stream("nobody"))


@pytest.mark.long
def test_a_long_stream_is_read_in_batches_and_can_be_left_early(fake: FakeCluster) -> None:
    with BlockingClient(fake["n1"].address, secret=SECRET) as client:
        for first in range(0, 2500, 500):
            client.append("s", [NewEvent.json("T", n) for n in range(first, first + 500)])
        assert [e.json() for e in client.stream("s", page=700)] == list(range(2500))
        events = client.stream("s", page=10)
        assert next(events).version == 1
        del events


def test_an_iterator_may_be_collected_in_the_clients_own_thread(fake: FakeCluster) -> None:
    with BlockingClient(fake["n1"].address, secret=SECRET) as client:
        client.append("s", [NewEvent.json("T") for _ in range(3)])
        events = client.stream("s", page=1)
        next(events)

        async def collect() -> None:
            events.close()  # type: ignore[attr-defined]  # as the garbage collector does

        client._thread.wait(collect())
        assert client.stream_info("s").current_version == 3


def test_an_interrupted_consumer_finishes_its_running_handlers_and_leaves(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """KeyboardInterrupt is raised where `run` waits; a real signal would reach the test runner."""
    handled: list[int] = []
    begun, waits = threading.Event(), LoopThread.wait

    def interrupted(thread: LoopThread, call: Coroutine[Any, Any, Any]) -> Any:
        if call.__qualname__ != "BlockingConsumer.run.<locals>.end":
            return waits(thread, call)
        monkeypatch.undo()
        call.close()
        assert begun.wait(60)
        raise KeyboardInterrupt

    with MemoryNode(partitions=1) as node, node.blocking_client(timeout_s=60) as client:

        @client.consumer("g")
        def handle(event: Event, context: Context) -> None:
            begun.set()
            handled.append(event.json())

        client.append("s", [NewEvent.json("T", number) for number in range(100)])
        monkeypatch.setattr(LoopThread, "wait", interrupted)
        with pytest.raises(KeyboardInterrupt):
            handle.run()
        state = client.group("g").state()
    assert handled
    assert (state.members, state.partitions[0].position) == ((), len(handled))


def test_many_threads_share_one_client(fake: FakeCluster) -> None:
    with BlockingClient(fake["n1"].address, secret=SECRET) as client, ThreadPoolExecutor(16) as pool:

        def work(thread: int) -> list[int]:
            return [
                client.append(f"s{thread}", NewEvent.json("T", n)).streams[0].last_version
                for n in range(25)
            ]

        assert list(pool.map(work, range(16))) == [list(range(1, 26))] * 16
    assert fake["n1"].accepted == 1


def test_lifecycle(fake: FakeCluster) -> None:
    before = threading.active_count()
    client = BlockingClient(fake["n1"].address, secret=SECRET)
    client.cluster()
    client.open()
    client.close()
    client.close()
    with pytest.raises(Unavailable):
        client.append("s", NewEvent("T"))
    with pytest.raises(ConnectionRefused), BlockingClient(fake["n1"].address, secret="guess"):
        pass
    assert threading.active_count() == before


def test_closing_a_client_that_is_in_use_leaves_no_caller_waiting(fake: FakeCluster) -> None:
    """Late calls get an error, and accepted calls complete. The test repeats because this is a race."""
    for _ in range(20):
        client = BlockingClient(fake["n1"].address, secret=SECRET)
        client.open()
        begun = threading.Barrier(9)

        def use(client: BlockingClient = client, begun: threading.Barrier = begun) -> None:
            begun.wait()
            while True:
                try:
                    client.append("s", NewEvent.json("T"))
                    list(client.stream("s", page=1))
                except Unavailable, OutcomeUnknown:  # Unavailable has several subclasses
                    return

        with ThreadPoolExecutor(8) as pool:
            ends = [pool.submit(use) for _ in range(8)]
            begun.wait()
            client.close()
            for end in ends:
                end.result(30)


@pytest.mark.long
def test_a_consumer_runs_handlers_in_threads_up_to_its_concurrency_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The limit exceeds an event loop's default thread pool. Idle threads exit."""
    monkeypatch.setattr("allsource.client.read_models.threads.IDLE_S", 0.01)
    together = threading.Barrier(40)
    with MemoryNode(partitions=1) as node, node.blocking_client(timeout_s=60) as client:

        @client.consumer("g", concurrency=40, retry=Backoff(1))
        def handle(event: Event, context: Context) -> None:
            together.wait(20)
            handle.stop()

        for number in range(40):
            client.append(f"s{number}", NewEvent.json("T"))
        handle.run()
    for thread in [one for one in threading.enumerate() if one.name == "consumer"]:
        thread.join(20)
        assert not thread.is_alive()


LATE = """
import sys, threading
from allsource.client import Backoff, BlockingClient, NewEvent

def work():
    with BlockingClient(sys.argv[1], secret=sys.argv[2], timeout_s=60) as client:

        @client.consumer("g", retry=Backoff(1))
        def handle(event, context):
            print("handled", event.json())
            handle.stop()

        threading.main_thread().join()
        client.append("s", NewEvent.json("T", 5))
        handle.run()

threading.Thread(target=work).start()
"""


@pytest.mark.process
def test_a_consumer_keeps_running_after_the_main_thread_ends() -> None:
    with MemoryNode(partitions=1) as node:
        command = (sys.executable, "-c", LATE, node.address, node.secret)
        run = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert (run.stdout, run.stderr) == ("handled 5\n", "")


@pytest.mark.parametrize(
    ("act", "error"), [(sys.exit, "SystemExit"), (lambda: next(iter(())), "StopIteration")]
)
def test_any_exception_from_a_handler_is_a_failure(act: Callable[[], Any], error: str) -> None:
    with MemoryNode(partitions=1) as node, node.blocking_client(timeout_s=60) as client:

        @client.consumer("g", retry=Backoff(1))
        def handle(event: Event, context: Context) -> None:
            act()

        client.append("s", NewEvent.json("T"))
        with pytest.raises(HandlerFailed, match=error):
            handle.run()
        assert client.stream_info("s").current_version == 1
