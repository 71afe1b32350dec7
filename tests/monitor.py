"""Reports the memory that a run of `scripts/test` uses, and the tests that are running.

    python -m tests.monitor watch FOLDER    reports twice a minute, and keeps the peak in FOLDER/peak
    python -m tests.monitor has-free GB     fails unless that much memory is free

`watch` measures its parent's descendants, and ends with its parent. It adds the files in the
run's folders that are on a tmpfs: FOLDER, and the one that FOLDER/memory links to. It needs Linux.

As a pytest plugin, this module writes the id of the running test to a file in the folder `$RUNNING_TESTS`.
"""

import os
import re
import subprocess
import sys
import time
from collections.abc import Generator
from contextlib import suppress
from pathlib import Path

import pytest

from allsource.config.resources import _groups

GB = 10**9
SAMPLE_S = 10.0
"""A sample makes the kernel walk all pages of the run, which takes about 40 ms for each GB."""
REPORT_S = 30.0
_RUNNING = os.environ.get("RUNNING_TESTS")
_CGROUP_FILES = (
    ("memory.max", "memory.current", ""),
    ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_"),
)
"""For cgroups of version 2 and 1: the limit, the usage, and the prefix of the sums in `memory.stat`."""


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    if not _RUNNING:
        return (yield)
    path = Path(_RUNNING, str(os.getpid()))
    path.write_text(item.nodeid)
    try:
        return (yield)
    finally:
        path.unlink(missing_ok=True)


def _read(path: Path) -> str:
    """Empty if the process has ended, or if this system lacks the file."""
    try:
        return path.read_text()
    except OSError:
        return ""


def _sizes(path: Path) -> dict[str, int]:
    """The lines of the forms "Name: 12 kB" and "name 12288", in bytes."""
    lines = re.findall(r"^(\w+):? +(\d+)( kB)?$", _read(path), re.MULTILINE)
    return {name: int(number) * (1024 if unit else 1) for name, number, unit in lines}


def free_memory(proc: Path = Path("/proc")) -> int:
    """The bytes that are available on the machine, and under the limit of each cgroup of this process."""
    free = _sizes(proc / "meminfo").get("MemAvailable", 0)
    for group in _groups("memory", proc / "self"):
        sizes = _sizes(group / "memory.stat")
        for limit, usage, prefix in _CGROUP_FILES:
            page_cache = sizes.get(f"{prefix}inactive_file", 0) + sizes.get(f"{prefix}active_file", 0)
            with suppress(ValueError):  # the group has no such limit
                free = min(free, int(_read(group / limit)) - int(_read(group / usage)) + page_cache)
    return free


def _memory_of_tree(pid: str) -> int:
    """The proportional set size of a process and its descendants."""
    process = Path("/proc", pid)
    sizes = _sizes(process / "smaps_rollup")
    children = []
    with suppress(OSError):  # it has just ended
        children = [
            one for task in (process / "task").iterdir() for one in _read(task / "children").split()
        ]
    return sizes.get("Pss", 0) + sum(map(_memory_of_tree, children))


def _output(*command: str) -> str:
    """A file may vanish while the command reads its folder, so its status means nothing."""
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout


def _size_of(folders: list[str]) -> int:
    return sum(int(line.split()[0]) for line in _output("du", "-sk", *folders).splitlines()) * 1024


def _running_tests(folder: Path) -> str:
    """A line for each. The file of a worker that has crashed remains."""
    paths = [path for path in folder.glob("running/*") if Path("/proc", path.name).exists()]
    return "".join(f"    {test[:200]}\n" for test in sorted(map(_read, paths)) if test)


def watch(folder: Path) -> None:
    parent, began = os.getppid(), time.monotonic()
    in_memory = [f"{folder}/memory/"]
    if _output("stat", "-f", "-c", "%T", str(folder)) == "tmpfs\n":
        in_memory.append(str(folder))
    peak = reports = 0
    while os.getppid() == parent:
        seconds = int(time.monotonic() - began)
        clock = f"{seconds // 60}:{seconds % 60:02}"
        files = _size_of(in_memory)
        used = _memory_of_tree(str(parent)) + files
        usage = f"{used / GB:.1f} GB, of which {files / GB:.1f} GB in tmpfs"
        tests = _running_tests(folder)
        if used > peak:
            peak = used
            (folder / "peak.new").write_text(f"peak memory: {usage}, at {clock}\n{tests}")
            (folder / "peak.new").replace(folder / "peak")
        if seconds >= reports * REPORT_S:
            reports = seconds // REPORT_S + 1
            sys.stderr.write(f"\n[{clock}] {free_memory() / GB:.1f} GB free; the run uses {usage}\n{tests}")
        time.sleep(SAMPLE_S)


if __name__ == "__main__":
    command, argument = sys.argv[1:]
    if command == "has-free":
        sys.exit(free_memory() < float(argument) * GB)
    if sys.platform == "linux":
        watch(Path(argument))
