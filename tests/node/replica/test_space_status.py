"""Sizes, disks and the time left, from the nodes to the commands and the metrics."""

import asyncio
import math
import os
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from allsource.cli.members.space_report import DISK_COLUMNS, disk_rows, size_lines, tight_lines
from allsource.cluster.membership.inventory import HeldReplica, Inventory
from allsource.cluster.membership.space import Space
from allsource.node.activity import growth
from allsource.node.replica.space_status import space_samples, space_view
from allsource.storage.files.site import file_system_id
from allsource.storage.model.events import BINARY, NewEvent
from allsource.storage.rocksdb.storage import RocksStorage
from tests.support.nodes import running
from tests.waiting import DEADLINE_S

MIB = 1 << 20


def machine(free, **fields):
    return Space(free * MIB, 10 * MIB, 200 * MIB, total=400 * MIB, **fields)


INVENTORY = Inventory(
    {p: {"n1": HeldReplica((1 + p) * MIB)} for p in range(256)},
    spaces={
        "n1": machine(200),
        "n2": machine(50, growth_per_s=1),
        "n3": machine(20, reclaimable=10 * MIB, growth_per_s=MIB),
        "n4": machine(5, growth_per_s=MIB),
    },
)


def test_the_space_lasts_until_the_reserve():
    found = [(each.level, each.seconds_left) for each in space_view(INVENTORY, 1).machines]
    assert found == [("roomy", None), ("filling", 40 * MIB), ("tight", 20), ("full", 0)]


def test_machines_on_one_file_system_use_up_its_space_together():
    spaces = {node: machine(70, growth_per_s=MIB) for node in ("n1", "n2", "n3", "n4", "n5")}
    spaces["n6"] = machine(70)
    file_systems = {"n1": "a", "n2": "a", "n3": "b", "n6": "a", "down": "b"}
    machines = space_view(Inventory(spaces=spaces, file_systems=file_systems), 1).machines
    assert [each.seconds_left for each in machines] == [30, 30, 60, 60, 60, 30]


def test_a_node_exports_its_own_replicas_and_machine():
    def samples(node):
        return {(name, *labels): value for name, value, *labels in space_samples(INVENTORY, 2, node, node)}

    first, third = samples("n1"), samples("n3")
    assert (first["partition_bytes", "1"], ("partition_bytes", "2") in first) == (2 * MIB, False)
    assert math.isnan(first["disk_time_left_seconds",])
    assert {key: value for key, value in third.items() if value} == {
        ("disk_total_bytes",): 400 * MIB,
        ("disk_stored_bytes",): 200 * MIB,
        ("disk_time_left_seconds",): 20,
        ("disk_level", "tight"): 1,
    }
    assert samples("n5") == {}


def test_the_commands_show_each_disk_and_each_size_in_few_lines():
    space = space_view(INVENTORY, 256)
    rows = [dict(zip(DISK_COLUMNS, row, strict=True)) for row in disk_rows(space)]
    assert [row["disk used"].count("#") for row in rows] == [10, 17, 19, 19]
    assert "20s" in rows[2]["lasts"]
    assert ["n3" in line for line in tight_lines(space)] == [True]
    summary, *lines = size_lines(space)
    assert "256M (partition 255)" in summary
    assert (len(lines), " ".join(lines).count("M")) == (32, 256)


@pytest.mark.parametrize("space", [None, space_view(Inventory(), 4)], ids=["redacted", "PostgreSQL"])
def test_the_commands_show_nothing_that_is_not_measured(space):
    assert disk_rows(space) == size_lines(space) == tight_lines(space) == []


def test_a_disk_of_unknown_size_has_no_bar():
    space = space_view(replace(INVENTORY, spaces={"n1": Space(MIB, 0, MIB)}), 1)
    assert "#" not in str(disk_rows(space))


async def test_appends_give_every_machine_a_time_left(tmp_path, monkeypatch):
    monkeypatch.setattr("allsource.node.reconcile.inventory_watch.MEASURE_EVERY_US", 0)
    monkeypatch.setattr(growth, "SAMPLE_EVERY_S", 0.125)
    async with running(tmp_path, 2) as nodes, nodes.client() as client:

        async def times_left():
            machines = (await client.cluster())["space"]["machines"]
            return [each["seconds_left"] for each in machines if each["seconds_left"]]

        async with asyncio.timeout(DEADLINE_S):
            while len(await times_left()) < 2:
                await client.append("s", NewEvent("T", os.urandom(1000), encoding=BINARY))
        machines = (await client.cluster())["space"]["machines"]
        assert [each["file_system_id"] for each in machines] == [file_system_id(tmp_path)] * 2


async def test_the_activity_and_the_status_have_the_same_free_space(tmp_path, monkeypatch):
    monkeypatch.setattr(RocksStorage, "disk_space", lambda self: (777 * MIB, 0))
    async with running(tmp_path, 1) as nodes, asyncio.timeout(DEADLINE_S):
        await nodes.shows("n1", lambda view: view["space"] and view["space"]["machines"])
        while not (samples := (await nodes.http("n1", "/v1/cluster/activity"))[1]["samples"]):  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        _, view = await nodes.http("n1", "/v1/cluster")
        assert samples[-1]["nodes"]["n1"]["disk_free_bytes"] == view["space"]["machines"][0]["free_bytes"]


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux identifies its boot")
def test_only_paths_on_one_file_system_have_the_same_id(tmp_path):
    assert file_system_id(tmp_path) == file_system_id(tmp_path.parent) != file_system_id(Path("/proc"))
    assert file_system_id(tmp_path / "missing") == ""
