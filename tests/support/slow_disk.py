"""A slow disk under every RocksDB store of this process, and the longest wait for it on the event loop.

Linux counts each thread's read system calls. A call of rocksdict that has made some then sleeps for each,
so the clocks advance, and RocksDB's caches and read-ahead decide what is slow. A *step* is one iteration
of the loop. Steps are measured in reads, so a busy machine does not lengthen them.
"""

import asyncio
import os
import sys
import threading
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from rocksdict import Rdict, RdictIter

from tests.support.nodes import Nodes

READ_S = 0.01
"""The slowest read for which the manual promises that no leadership is lost."""
STEP_READS_MAX = 20
"""At `READ_S`, half of what the default suspicion timeout leaves after a heartbeat interval."""

_COUNTERS = Path("/proc/thread-self/io")
_READERS = {
    Rdict: ("get", "__getitem__", "__contains__", "key_may_exist"),
    RdictIter: ("seek", "seek_for_prev", "seek_to_first", "seek_to_last", "next", "prev"),
}


class SlowDisk:
    """The reads that `slow_disk` has delayed."""

    def __init__(self, read_s: float) -> None:
        self.read_s = read_s
        """The duration of a read. With 0, reads are only counted."""
        self.reads = 0
        self.loop_reads = 0
        """Those that stop the loop: its own, and those for which another thread holds the GIL."""
        self._step: Counter[str] = Counter()
        self._longest: Counter[str] = Counter()
        self._loop_thread = threading.get_ident()
        self._counters: dict[int, int] = {}

    @property
    def longest_step(self) -> int:
        """The most reads for which one step has waited."""
        return self._longest.total()

    def assert_short_steps(self, reads_max: int = STEP_READS_MAX) -> None:
        """Fail, and name the callers, if a step was longer. Also fail if none could have been."""
        callers = "".join(f"\n{reads:5} {stack}" for stack, reads in self._longest.most_common(8))
        assert self.longest_step <= reads_max, f"a step waited for {self.longest_step} reads:{callers}"
        assert self.reads > reads_max, f"only {self.reads} reads reached the disk, which proves nothing"

    def end_step(self) -> None:
        """Begin the next step. A test without a running loop calls this itself."""
        self._step = Counter()

    def _system_calls(self) -> int:
        if (thread := threading.get_native_id()) not in self._counters:
            self._counters[thread] = os.open(_COUNTERS, os.O_RDONLY)
        return int(os.pread(self._counters[thread], 256, 0).split()[5])

    def _delayed(self, method: Callable[..., Any]) -> Callable[..., Any]:
        def call(owner: object, *arguments: Any, **options: Any) -> Any:
            before = self._system_calls() + 1  # reading the counter is one
            try:
                return method(owner, *arguments, **options)
            finally:
                if self._counters and (reads := self._system_calls() - before):
                    self._wait(reads, holds_gil=not (arguments and isinstance(arguments[0], list)))

        return call

    def _wait(self, reads: int, *, holds_gil: bool) -> None:
        self.reads += reads
        if holds_gil or threading.get_ident() == self._loop_thread:
            self.loop_reads += reads
            names = [frame.f_code.co_qualname for frame, _ in traceback.walk_stack(sys._getframe(2))]
            self._step[" < ".join(names[:9])] += reads
            if self._step.total() > self.longest_step:
                self._longest = self._step
        time.sleep(reads * self.read_s)


@contextmanager
def slow_disk(read_s: float = READ_S) -> Iterator[SlowDisk]:
    """Delay the reads of all stores, and measure the steps of the calling thread's loop."""
    if not _COUNTERS.exists():
        pytest.skip("this system does not count the reads of a thread")
    disk, run_once = SlowDisk(read_s), asyncio.BaseEventLoop._run_once

    def step(loop: asyncio.BaseEventLoop) -> None:
        if threading.get_ident() == disk._loop_thread:
            disk.end_step()
        run_once(loop)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(asyncio.BaseEventLoop, "_run_once", step)
        for owner, names in _READERS.items():
            for name in names:
                patch.setattr(owner, name, disk._delayed(getattr(owner, name)))
        try:
            yield disk
        finally:
            while disk._counters:
                os.close(disk._counters.popitem()[1])


async def restart_cold(nodes: Nodes) -> None:
    """Restart the running nodes, so that their data is in table files and in no cache."""
    node_ids = list(nodes.running)
    await nodes.stop()
    await nodes.start(*node_ids)
    await nodes.ready()
