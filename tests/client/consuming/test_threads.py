"""The pool in which blocking handlers run: calls share wake-ups, but neither a wait nor a failure."""

import asyncio
import threading
from functools import partial

import pytest

from allsource.client.read_models.threads import Threads
from tests.waiting import DEADLINE_S


@pytest.fixture
def threads():
    pool = Threads()
    yield pool
    pool.close()


async def test_calls_that_end_before_the_loop_wakes_share_one_wake_up(monkeypatch):
    loop, wake_ups, ended = asyncio.get_running_loop(), [], threading.Event()
    wake = loop.call_soon_threadsafe
    monkeypatch.setattr(loop, "call_soon_threadsafe", lambda *given: wake_ups.append(wake(*given)))
    threads = Threads(threads_max=1)
    calls = [*(threads.call(partial(int, number)) for number in range(20)), threads.call(ended.set)]
    assert ended.wait(DEADLINE_S)  # blocks the loop
    threads.close()
    assert len(wake_ups) == 1
    assert await asyncio.gather(*calls) == [*range(20), None]


async def test_one_thread_is_woken_at_a_time(threads, monkeypatch):
    may_run, started, run = threading.Event(), [], threading.Thread.run

    def run_later(thread):
        may_run.wait(DEADLINE_S)
        run(thread)

    start = threading.Thread.start
    monkeypatch.setattr(threading.Thread, "run", run_later)
    monkeypatch.setattr(threading.Thread, "start", lambda thread: started.append(start(thread)))
    calls = [threads.call(int) for _ in range(20)]
    count = len(started)
    may_run.set()
    await asyncio.gather(*calls)
    assert count == 1


async def test_calls_that_block_delay_no_other_in_new_and_in_idle_threads(threads):
    for count in (4, 8, 8, 2):
        together = threading.Barrier(count, timeout=DEADLINE_S)
        places = await asyncio.gather(*[threads.call(together.wait) for _ in range(count)])
        assert sorted(places) == list(range(count))


async def test_each_call_has_its_own_outcome(threads):
    calls = [threads.call(partial(int, text)) for text in ("1", "x", "3", "4")]
    calls[2].cancel()
    first, failed, cancelled, last = await asyncio.gather(*calls, return_exceptions=True)
    assert (first, type(failed), type(cancelled), last) == (1, ValueError, asyncio.CancelledError, 4)


async def test_calls_wait_for_an_existing_thread_if_no_other_starts(threads, monkeypatch):
    def refuse(thread):
        raise RuntimeError("can't start new thread")

    with threads._changed:  # the first thread finds all three calls
        calls = [threads.call(partial(int, number)) for number in range(3)]
        monkeypatch.setattr(threading.Thread, "start", refuse)
    assert await asyncio.gather(*calls) == [0, 1, 2]


def test_a_pool_serves_one_loop_after_another(threads):
    async def call():
        return await threads.call(int)

    assert [asyncio.run(call()) for _ in range(2)] == [0, 0]
