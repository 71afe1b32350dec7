"""No caller of a `LoopThread` stays blocked, whatever happens to the loop."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from allsource.storage.concurrency import loop_thread
from allsource.storage.concurrency.loop_thread import LoopThread
from allsource.storage.concurrency.threads import in_thread
from allsource.storage.model.errors import InvalidRequest, OutcomeUnknown, Unavailable

DEADLINE_S = 60


@pytest.fixture
def thread():
    thread = LoopThread()
    thread.start()
    yield thread
    thread.stop()


async def endless(begun):
    begun.set()
    await asyncio.Event().wait()


def stop_the_loop(thread):
    thread._loop.call_soon_threadsafe(thread._loop.stop)


def break_the_selector(thread):
    def fail(timeout):
        raise OSError("bad file descriptor")

    thread._loop.call_soon_threadsafe(setattr, thread._loop._selector, "select", fail)


@pytest.mark.parametrize("end", [LoopThread.stop, stop_the_loop, break_the_selector])
def test_the_end_of_the_loop_fails_waiting_and_later_calls(thread, end):
    reading, writing = threading.Event(), threading.Event()
    with ThreadPoolExecutor(2) as pool:
        read = pool.submit(thread.wait, endless(reading))
        write = pool.submit(thread.request, endless(writing), writes=True)
        assert reading.wait(DEADLINE_S)
        assert writing.wait(DEADLINE_S)
        end(thread)
        assert type(read.exception(DEADLINE_S)) is Unavailable
        assert type(write.exception(DEADLINE_S)) is OutcomeUnknown
    with pytest.raises(Unavailable):
        thread.request(asyncio.sleep(0), writes=True)


def test_a_call_that_raises_system_exit_does_not_end_the_loop(thread):
    async def leave():
        raise SystemExit(3)

    with pytest.raises(SystemExit):
        thread.wait(leave())
    assert thread.wait(asyncio.sleep(0, "alive")) == "alive"


def test_a_blocked_loop_fails_a_request_which_then_never_runs(monkeypatch):
    thread, release, ran = LoopThread(stall_s=0.02), threading.Event(), []

    async def write():
        ran.append(True)

    thread.start()
    thread._loop.call_soon_threadsafe(release.wait, DEADLINE_S)
    with monkeypatch.context() as patched:
        patched.setattr(loop_thread, "CHECK_S", 0.01)
        with pytest.raises(Unavailable, match="blocked"):
            thread.request(write(), writes=True)
    release.set()
    thread.wait(asyncio.sleep(0))
    thread.stop()
    assert not ran


@pytest.mark.parametrize("in_a_worker", [False, True])
def test_its_own_threads_cannot_wait_for_it_but_can_stop_it(thread, in_a_worker):
    closed, refused = threading.Event(), []

    async def last():
        closed.set()

    def finalizer():
        try:
            thread.wait(asyncio.sleep(0))
        except InvalidRequest as error:
            refused.append(error)
        thread.stop(last)

    async def collect():
        await in_thread(finalizer) if in_a_worker else finalizer()

    thread.finish(collect())
    assert closed.wait(DEADLINE_S)
    thread._thread.join(DEADLINE_S)
    assert refused
    assert not thread._thread.is_alive()


def test_calls_that_race_with_the_stop_all_end():
    def call_until_closed(thread, begun):
        while True:
            thread.wait(asyncio.sleep(0))
            begun.set()

    with ThreadPoolExecutor(4) as pool:
        for _ in range(30):
            thread, begun = LoopThread(), threading.Event()
            thread.start()
            callers = [pool.submit(call_until_closed, thread, begun) for _ in range(4)]
            assert begun.wait(DEADLINE_S)
            thread.stop()
            assert {type(caller.exception(DEADLINE_S)) for caller in callers} == {Unavailable}
