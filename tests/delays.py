"""A pytest plugin that delays random iterations of asyncio's event loops, as a busy machine does.

`pytest -p tests.delays --delay-rate 0.2 PATH` exposes the tests that depend on a race. The threads' order
varies too, so the seed of a run does not replay it exactly. `--delay-limit` bounds the sum of a test's
delays, so that a test with many iterations stays within its deadlines.
"""

import asyncio
import math
from random import Random
from time import sleep

import pytest


def pytest_addoption(parser):
    parser.addoption("--delay-rate", type=float, default=0.01, help="the share of delayed loop iterations")
    parser.addoption("--delay-limit", type=float, default=math.inf, help="the most seconds for each test")


class _Delays:
    def __init__(self, config):
        self._rate, self._limit_s = config.getoption("delay_rate"), config.getoption("delay_limit")
        self._random = Random(config.getoption("seed"))
        self._left_s = self._limit_s

    def pytest_runtest_logreport(self):
        """Set-up does not use up the delays of the test itself."""
        self._left_s = self._limit_s

    def maybe_sleep(self):
        if self._left_s > 0 and (draw := self._random.random()) < self._rate:
            delay_s = 0.3 if draw < self._rate / 100 else self._random.uniform(0, 0.02)
            self._left_s -= delay_s
            sleep(delay_s)


@pytest.fixture(autouse=True, scope="session")
def _delayed_loops(pytestconfig):
    delays = _Delays(pytestconfig)
    pytestconfig.pluginmanager.register(delays)
    run_once = asyncio.BaseEventLoop._run_once

    def delayed(loop):
        delays.maybe_sleep()
        run_once(loop)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(asyncio.BaseEventLoop, "_run_once", delayed)
        yield
