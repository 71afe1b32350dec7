"""A node's sync thread acquires the GIL promptly, however short the loop iterations are."""

import subprocess
import sys
from pathlib import Path

import pytest

from allsource.node.tuning import TIMER_SLACK_NS
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.process

PROGRAM = """
from threading import Thread, get_native_id
from allsource.node.tuning import shorten_switch_interval
shorten_switch_interval()
Thread(target=lambda: print(open(f"/proc/{get_native_id()}/timerslack_ns").read())).start()
"""


@pytest.mark.skipif(not Path("/proc/self/timerslack_ns").exists(), reason="timer slack is Linux's")
def test_the_kernel_does_not_prolong_a_later_threads_wait() -> None:
    assert (
        int(subprocess.check_output([sys.executable, "-c", PROGRAM], timeout=DEADLINE_S)) == TIMER_SLACK_NS
    )
