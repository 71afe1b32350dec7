"""The limits of control groups, in trees that imitate those of systemd and of container runtimes."""

import os
from pathlib import Path

import pytest

from allsource.config.resources import usable_cores, usable_memory, within_requests

UNIT = "shop.slice/allsource.service"
CORES, GIB = 64, 1 << 30
V1 = "4:memory:/{0}\n3:cpu,cpuacct:/{0}\n2:cpuset:/\n0::/{0}\n"


@pytest.fixture(autouse=True)
def large_machine(monkeypatch) -> None:
    sysconf, sizes = os.sysconf, {"SC_PHYS_PAGES": 64, "SC_PAGE_SIZE": GIB}
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(CORES)), raising=False)
    monkeypatch.setattr(os, "sysconf", lambda name: sizes.get(name) or sysconf(name))


def limits(directory: Path, own: str, files: dict[str, object], root: str = "/") -> tuple[int, float]:
    """The cores and GiB of a process in the groups `own`. Each tree has its group `root` mounted."""
    trees = {"v2": "cgroup2 none rw", "cpu": "cgroup none rw,cpu,cpuacct", "mem": "cgroup none rw,memory"}
    mounts = [
        f"9 1 0:9 {root} {directory}/a\\040b/{name} rw shared:4 - {kind}" for name, kind in trees.items()
    ]
    (directory / "mountinfo").write_text("\n".join(["1 0 8:1 / / rw - ext4 /dev/sda rw", *mounts]))
    (directory / "cgroup").write_text(own)
    for name, content in files.items():
        (directory / "a b" / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / "a b" / name).write_text(f"{content}\n")
    return usable_cores(directory), usable_memory(directory) / GIB


@pytest.mark.parametrize("strictest", ["", "shop.slice", UNIT])
@pytest.mark.parametrize("memory", ["memory.max", "memory.high"])
def test_the_lowest_limit_of_the_group_and_its_ancestors_holds(tmp_path, strictest, memory) -> None:
    files = {f"v2/{group}/cpu.max": "800000 100000" for group in ("", "shop.slice", UNIT)}
    files |= {f"v2/{UNIT}/memory.max": 8 * GIB, "v2/other.slice/cpu.max": "100000 100000"}
    files |= {f"v2/{strictest}/cpu.max": "175000 50000", f"v2/{strictest}/{memory}": 2 * GIB}
    assert limits(tmp_path, f"0::/{UNIT}\n", files) == (3, 2)


@pytest.mark.parametrize(("root", "group"), [("/", "shop.slice"), ("/", UNIT), (f"/{UNIT}", "")])
def test_version_1_has_a_tree_for_each_controller(tmp_path, root, group) -> None:
    files = {
        f"cpu/{group}/cpu.cfs_quota_us": 200000,
        f"cpu/{group}/cpu.cfs_period_us": 100000,
        f"mem/{group}/memory.limit_in_bytes": GIB,
    }
    assert limits(tmp_path, V1.format(UNIT), files, root) == (2, 1)


def test_part_of_a_core_counts_as_one(tmp_path) -> None:
    assert limits(tmp_path, "0::/\n", {"v2/cpu.max": "20000 100000"}) == (1, 64)


def test_without_a_limit_the_whole_machine_is_usable(tmp_path) -> None:
    files = {
        "v2/cpu.max": "max 100000",
        "v2/memory.max": "max",
        "cpu/cpu.cfs_quota_us": -1,
        "cpu/cpu.cfs_period_us": 100000,
        "mem/memory.limit_in_bytes": 9223372036854771712,
    }
    assert limits(tmp_path, V1.format(""), files) == (CORES, 64)
    assert (usable_cores(tmp_path / "no proc"), usable_memory(tmp_path / "no proc")) == (CORES, 64 * GIB)


@pytest.mark.parametrize(("own", "root"), [("/../elsewhere", "/"), ("/elsewhere", "/shop.slice")])
def test_a_tree_that_does_not_hold_the_process_does_not_limit_it(tmp_path, own, root) -> None:
    assert limits(tmp_path, f"0::{own}\n", {"v2/cpu.max": "100000 100000"}, root) == (CORES, 64)


@pytest.mark.parametrize(
    ("millicores", "reserved", "expected"),
    [
        ("2500", str(2 * GIB), (2, 2 * GIB)),
        ("100", "0", (1, 8 * GIB)),
        ("0", "", (4, 8 * GIB)),
        ("16000", str(64 * GIB), (4, 8 * GIB)),
    ],
)
def test_a_request_only_lowers_and_0_is_unknown(monkeypatch, millicores, reserved, expected) -> None:
    monkeypatch.setenv("ALLSOURCE_REQUESTED_MILLICORES", millicores)
    monkeypatch.setenv("ALLSOURCE_REQUESTED_BYTES", reserved)
    assert within_requests(4, 8 * GIB) == expected
