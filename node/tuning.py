"""Tunes the interpreter, the allocator and the limit on open files for a server process."""

import gc
import resource
import sys
from contextlib import suppress
from pathlib import Path

from allsource.cluster.budgets.descriptors import wanted

SWITCH_INTERVAL_S = 0.00005
"""How long the sync thread waits for the GIL before it forces a switch. Python's default of 5 ms is ten
times the sync itself, and would be added to every commit of a busy node.

The interval must be much shorter than a loop iteration. The loop releases the GIL after each iteration and
takes it back before a waiting thread wakes up, which restarts that thread's wait. With iterations as short
as the interval, a busy node's syncs wait for up to 120 ms.
"""
TIMER_SLACK_NS = 1_000
"""How much Linux may prolong that wait. The default is 50 us (prctl(2), PR_SET_TIMERSLACK)."""

LARGE_BYTES = 1 << 20
"""Larger allocations (bodies, pages) use mmap, and return to the system when freed. By default glibc raises
this threshold up to 32 MiB, and a few large bodies then leave holes in the heap (mallopt(3))."""
_SPARE_BYTES = 4 * LARGE_BYTES
"""How much free memory the top of a heap keeps. With a fixed `LARGE_BYTES`, glibc would keep 128 KiB, and
fault in the buffers of each larger message again."""
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3


def shorten_switch_interval() -> None:
    """See `SWITCH_INTERVAL_S`. Threads started after this call inherit the timer slack."""
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    with suppress(OSError):  # not Linux
        Path("/proc/self/timerslack_ns").write_text(str(TIMER_SLACK_NS))


def raise_descriptors() -> None:
    """Raise the soft limit on open files, within the hard limit (`cluster.budgets.descriptors`)."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(OSError, ValueError):  # the connection limits then follow from the current value
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted(soft, hard, resource.RLIM_INFINITY), hard))


def tune_memory() -> None:
    """Freeze the objects created at startup, and collect garbage less often. Requests create thousands of
    objects, hardly any in cycles, and each full collection would pause the node for milliseconds. A higher
    threshold lets the cycles of closed connections and members add up to a pause of 100 ms."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(15_000, 20, 100)
    with suppress(ImportError, OSError, AttributeError):  # only glibc has mallopt
        import ctypes

        mallopt = ctypes.CDLL(None).mallopt
        mallopt(_M_MMAP_THRESHOLD, LARGE_BYTES)
        mallopt(_M_TRIM_THRESHOLD, _SPARE_BYTES)
