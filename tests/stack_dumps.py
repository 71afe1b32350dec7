"""A pytest plugin that prints all stacks shortly before a test's own timeout ends the process.

faulthandler reads the stacks without the GIL, which can crash a running interpreter. So pytest's
`faulthandler_timeout`, which is the same for all tests, would endanger those that may take longer.
"""

import faulthandler
import os

import pytest
from pytest_timeout import Settings

_STDERR = pytest.StashKey[int]()
_SHARE_OF_TIMEOUT = 0.97


def pytest_configure(config: pytest.Config) -> None:
    config.stash[_STDERR] = descriptor = os.dup(2)  # a test's output is captured
    config.add_cleanup(lambda: os.close(descriptor))


def pytest_timeout_set_timer(item: pytest.Item, settings: Settings) -> None:
    faulthandler.dump_traceback_later(settings.timeout * _SHARE_OF_TIMEOUT, file=item.config.stash[_STDERR])


def pytest_timeout_cancel_timer() -> None:
    faulthandler.cancel_dump_traceback_later()
