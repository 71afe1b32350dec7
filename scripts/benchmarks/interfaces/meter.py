"""The CPU time and the peak memory of running processes (Linux)."""

import ctypes
import gc
import os
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path


@dataclass
class Cost:
    units: int
    client_s: float = 0
    server_s: float = 0
    client_mib: float = 0
    server_mib: float = 0

    @property
    def us(self) -> float:
        return 1e6 * (self.client_s + self.server_s)


def _cpu_s(pid: int) -> float:
    """Of a process and its descendants, ended ones too. The clock is finer than the ticks of `stat`."""
    total = 0.0
    with suppress(OSError):  # it has ended
        ended = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[13:15]
        clock = ~pid << 3 | 2  # as clock_getcpuclockid(3) returns it
        total = time.clock_gettime(clock) + sum(map(int, ended)) / os.sysconf("SC_CLK_TCK")
        for children in Path(f"/proc/{pid}/task").glob("*/children"):
            total += sum(_cpu_s(int(child)) for child in children.read_text().split())
    return total


def _peak_mib(pid: int) -> float:
    """The peak since the previous call."""
    peak = int(Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0]) / 1024
    with suppress(OSError):
        Path(f"/proc/{pid}/clear_refs").write_text("5")
    return peak


@contextmanager
def meter(units: int, servers: Sequence[int] = (), *, client: bool = True) -> Iterator[Cost]:
    """Measure these processes, and this one as the client. Memory is the rise of the peak."""
    cost, own = Cost(units), os.getpid()
    gc.collect()
    with suppress(AttributeError):  # only glibc has it
        ctypes.CDLL(None).malloc_trim(0)
    for pid in (own, *servers):
        _peak_mib(pid)
    client_mib, server_mib = _peak_mib(own), sum(map(_peak_mib, servers))
    server_s, client_s = sum(map(_cpu_s, servers)), time.process_time()
    yield cost
    if client:
        cost.client_s, cost.client_mib = time.process_time() - client_s, _peak_mib(own) - client_mib
    cost.server_s = sum(map(_cpu_s, servers)) - server_s
    cost.server_mib = sum(map(_peak_mib, servers)) - server_mib
