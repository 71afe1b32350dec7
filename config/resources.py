"""The cores, the memory and the part of a disk that this process may use.

systemd and container runtimes limit the first two through control groups (cgroups(7)). A limit can be on
the process's own group or on any group above it, such as a slice, and the lowest one holds. Version 2 has
one tree, version 1 a tree for each controller, and a machine can mix them.
"""

import os
import re
import shutil
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path, PurePosixPath

KEEP_FREE_VARIABLE = "ALLSOURCE_KEEP_FREE"
_SELF = Path("/proc/self")
_MEASUREMENTS = 3
_LOCAL_FILE_SYSTEMS = ("bcachefs", "btrfs", "ext3", "ext4", "f2fs", "overlay", "tmpfs", "xfs", "zfs")
"""A look at any other mount could hang with its server, or start an automounter."""
_MEMORY_LIMITS = ("memory.max", "memory.high", "memory.limit_in_bytes")
"""Above `memory.high`, systemd's `MemoryHigh=`, the kernel throttles a process instead of killing it."""


def usable_cores(process: Path = _SELF) -> int:
    """The whole cores within the CPU affinity and every CPU quota, and at least one. `process` is the
    directory in `/proc`."""
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    for group in _groups("cpu", process):
        match _numbers(group / "cpu.max") or [
            *_numbers(group / "cpu.cfs_quota_us"),
            *_numbers(group / "cpu.cfs_period_us"),
        ]:
            case [quota, period] if quota > 0 and period > 0:  # version 1 writes -1 for no quota
                cores = min(cores, quota // period)
    return max(1, cores)


def usable_memory(process: Path = _SELF) -> int:
    """The bytes within the machine's memory and every memory limit."""
    files = [group / name for group in _groups("memory", process) for name in _MEMORY_LIMITS]
    installed = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    return min([installed, *(limit for file in files for limit in _numbers(file))])


def within_requests(cores: int, memory: int) -> tuple[int, int]:
    """The cores and the bytes, lowered to what an orchestrator has reserved for this container. No control
    group shows that, so variables do. Raises `ValueError` if one is not a number."""
    millicores, reserved = _request("ALLSOURCE_REQUESTED_MILLICORES"), _request("ALLSOURCE_REQUESTED_BYTES")
    return min(cores, max(1, millicores // 1000)) if millicores else cores, min(memory, reserved or memory)


def _request(variable: str) -> int:
    """The variable's number. 0 means unknown, as in the downward API of Kubernetes."""
    text = os.environ.get(variable) or "0"
    if not text.isdecimal():
        raise ValueError(
            f"${variable} is {text!r}; allowed: a whole number without a unit, or 0 if unknown"
        )
    return int(text)


def withheld_bytes(path: Path) -> int:
    """What must stay free on the file system of `path`, because an orchestrator would otherwise evict this
    process. The variable names a share and a file system, as in `15%:/var`. Raises `ValueError` if it has
    another form."""
    if not (text := os.environ.get(KEEP_FREE_VARIABLE)):
        return 0
    if not (match := re.fullmatch(r"([0-9]{1,2})%:(/.*)", text)):
        raise ValueError(
            f"${KEEP_FREE_VARIABLE} is {text!r}; allowed: 0% to 99% and an absolute path, as in 15%:/var"
        )
    with suppress(OSError):  # a missing path is on no file system
        if Path(match[2]).stat().st_dev == path.stat().st_dev:
            return shutil.disk_usage(path).total * int(match[1]) // 100
    return 0


def share_space(one: Path, other: Path) -> bool:
    """Whether a write to one of these paths takes the other's free space. Raises `OSError`.

    A container's overlay, a btrfs subvolume and a ZFS dataset have device numbers of their own, but report
    the free space of their disk. That changes while it is in use, so it is measured before and after.
    """
    if one.stat().st_dev == other.stat().st_dev:
        return True
    for _ in range(_MEASUREMENTS):
        before, free, after = (shutil.disk_usage(path).free for path in (one, other, one))
        if free and min(before, after) <= free <= max(before, after):
            return True
    return False


def mounts_sharing_space(path: Path, process: Path = _SELF) -> Iterator[Path]:
    """The local mount points that `share_space` with `path`. In a container, /etc/hosts is usually one."""
    for kind, _, _, point in _mount_table(process):
        with suppress(OSError):  # it may be hidden from this user
            if kind in _LOCAL_FILE_SYSTEMS and share_space(path, point):
                yield point


def _groups(controller: str, process: Path) -> Iterator[Path]:
    """The directories of the process's groups that may have this controller, and of their ancestors."""
    own: dict[str, PurePosixPath] = {}
    for line in _text(process / "cgroup").splitlines():
        controllers, _, path = line.partition(":")[2].partition(":")
        if not controllers or controller in controllers.split(","):
            own["cgroup" if controllers else "cgroup2"] = PurePosixPath(path)
    for kind, root, mount_point in _mounts(controller, process):
        # A container without a cgroup namespace has only its own part of the tree mounted.
        if kind in own and own[kind].is_relative_to(root) and ".." not in own[kind].parts:
            below = own[kind].relative_to(root)
            yield from (mount_point / group for group in (below, *below.parents))


def _mounts(controller: str, process: Path) -> Iterator[tuple[str, str, Path]]:
    """The type, the mounted group and the mount point of each tree."""
    for kind, options, root, point in _mount_table(process):
        if kind == "cgroup2" or (kind == "cgroup" and controller in options.split(",")):
            yield kind, root, point


def _mount_table(process: Path) -> Iterator[tuple[str, str, str, Path]]:
    """The type, the options, the root and the mount point of each mount (proc_pid_mountinfo(5))."""
    for line in _text(process / "mountinfo").splitlines():
        mount, _, file_system = line.partition(" - ")
        match mount.split(" "), file_system.split(" "):
            case [_, _, _, root, point, *_], [kind, _, options]:
                yield kind, options, _unescaped(root), Path(_unescaped(point))


def _unescaped(path: str) -> str:
    return re.sub(r"\\([0-7]{3})", lambda octal: chr(int(octal[1], 8)), path)


def _numbers(file: Path) -> list[int]:
    """The numbers in a file; none if it is missing or says `max`."""
    with suppress(ValueError):
        return [int(word) for word in _text(file).split()]
    return []


def _text(file: Path) -> str:
    with suppress(OSError):  # not Linux, or the group lacks the controller
        return os.fsdecode(file.read_bytes())
    return ""
