"""A pytest plugin that delays random iterations of asyncio's event loops, as a busy machine does.

`pytest -p tests.delays --delay-rate 0.2 PATH` exposes the tests that depend on a race. The threads' order
varies too, so the seed of a run does not replay it exactly.
"""

import asyncio
from random import Random
from time import sleep

import pytest


def pytest_addoption(parser):
    parser.addoption("--delay-rate", type=float, default=0.01, help="the share of delayed loop iterations")


@pytest.fixture(autouse=True, scope="session")
def _delayed_loops(pytestconfig):
    rate, random = pytestconfig.getoption("delay_rate"), Random(pytestconfig.getoption("seed"))
    run_once = asyncio.BaseEventLoop._run_once

    def delayed(loop):
        if (draw := random.random()) < rate:
            sleep(0.3 if draw < rate / 100 else random.uniform(0, 0.02))
        run_once(loop)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(asyncio.BaseEventLoop, "_run_once", delayed)
        yield
