"""The test clock, which ignores the load of other processes."""

import asyncio
import time

import pytest

from tests.load_tolerant_loop import LoadTolerantLoop


async def test_time_that_the_machine_gives_to_others_does_not_count() -> None:
    """To the loop, a sleeping thread looks like a thread that is not scheduled."""
    loop = asyncio.get_running_loop()
    assert isinstance(loop, LoadTolerantLoop)
    begun = loop.time()
    time.sleep(0.3)  # noqa: ASYNC251
    assert loop.time() - begun < 0.1


async def test_waiting_and_working_count() -> None:
    loop = asyncio.get_running_loop()
    begun = loop.time()
    await asyncio.sleep(0.05)
    assert 0.05 <= loop.time() - begun < 0.1
    begun, worked = loop.time(), time.thread_time()
    while time.thread_time() - worked < 0.05:
        sum(range(1000))
    assert 0.05 <= loop.time() - begun < 0.1


async def test_a_timeout_does_not_expire_while_the_thread_is_descheduled() -> None:
    async with asyncio.timeout(0.2):
        time.sleep(0.4)  # noqa: ASYNC251
        await asyncio.sleep(0.01)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.02):
            await asyncio.Event().wait()


async def test_other_threads_may_ask_for_the_time() -> None:
    loop = asyncio.get_running_loop()
    told = await asyncio.to_thread(loop.time)
    assert abs(loop.time() - told) < 1.0
