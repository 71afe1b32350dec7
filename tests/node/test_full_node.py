"""Whole nodes on disks that are full: they drop what has moved, and the cluster map still changes."""

import re
from dataclasses import replace
from functools import partial
from random import Random

import pytest

from allsource.cli.members.api import ClusterApi
from allsource.cluster.membership import changes
from allsource.cluster.protocol.requests import OfferRows
from allsource.storage.model.errors import DiskFull
from allsource.storage.model.events import BINARY, NewEvent
from allsource.storage.rocksdb import reclaim
from allsource.storage.rocksdb.working_space import working_bytes
from tests.node.copying.growing import PARTITIONS, STREAMS, Growing, Pages, response_to, until
from tests.node.members import with_limits
from tests.support.copying import rows_of
from tests.support.small_disks import MIB, SmallDisks

pytestmark = pytest.mark.process

RESERVE = 8 * MIB
APPEND = {"expected_version": "any", "events": [{"type": "T", "data": 1}]}


class Full(Growing):
    """Three nodes with all partitions, and n4, which the map names but which has not started."""

    def __init__(self, directory, monkeypatch):
        super().__init__(directory, founders=3)
        monkeypatch.setattr(reclaim, "RETRY_S", 0.1)
        monkeypatch.setattr("allsource.node.reconcile.reconciler.POLLS_BEHIND", 2)
        self.disks = SmallDisks(monkeypatch)
        self.settings = with_limits(self.settings, disk_free_bytes_min=RESERVE)
        self.full = replace(with_limits(self.full, disk_free_bytes_min=RESERVE), replication_factor=3)

    def path(self, node):
        return self.full.node(node).data_dir

    async def leave(self, node, free):
        self.disks.leave(self.path(node), free)
        await until(lambda: self.storage(node).pressure())

    async def append_everywhere(self):
        async with self.client("n1") as client:
            for stream in STREAMS:
                await client.append(
                    stream, NewEvent("T", Random(stream).randbytes(20_000), encoding=BINARY)
                )

    async def get_stuck(self, node, free):
        await self.leave(node, free)
        await until(lambda: not any(map(self.member(node).core.is_leader, range(PARTITIONS))) or not free)
        await self.append_everywhere()
        await until(lambda: self.member(node).replica.stuck)

    async def replace_with_n4(self, node):
        """Give the node's replicas of all data partitions to n4, and start n4."""
        others = [each for each in ("n1", "n2", "n3", "n4") if each != node]
        await self.start("n4")
        await until(lambda: self.member("n4"))
        await self.member("n1").placement.controller.change(
            partial(changes.move, moved=dict.fromkeys(range(PARTITIONS), others))
        )

    async def has_dropped_all(self, node):
        """Wait until the node has no data partition, has reclaimed their space, and is ready."""
        reconciler = self.member(node).placement.reconciler
        await until(lambda: all(reconciler.generation_of(p) is None for p in range(PARTITIONS)))
        await until(lambda: not list(self.path(node).glob("db/*.blob")))
        await self.ready(node)


@pytest.mark.parametrize("restarts", [False, True])
async def test_a_stuck_node_drops_what_has_moved_and_is_ready_again(tmp_path, monkeypatch, restarts):
    async with Full(tmp_path, monkeypatch) as nodes:
        await nodes.get_stuck("n3", 3 * MIB // 2)
        if restarts:
            await nodes.stop("n3")
            nodes.disks.leave(nodes.path("n3"), 3 * MIB // 2)
        await nodes.replace_with_n4("n3")
        if restarts:
            await nodes.start("n3")
            await until(lambda: nodes.member("n3"))
        await nodes.has_dropped_all("n3")
        await nodes.filled()


async def test_a_node_without_any_space_says_how_much_to_free_and_then_continues(tmp_path, monkeypatch):
    async with Full(tmp_path, monkeypatch) as nodes:
        await nodes.get_stuck("n3", 0)
        await nodes.replace_with_n4("n3")
        await nodes.votes()
        mib = nodes.logged("the disk is full; free")[-1]["missing_mib"]
        status, answer = await nodes.http("n3", "/health/ready")
        assert (status, re.findall(r"(\d+) MiB", str(answer["missing"]))) == (503, [str(mib)])
        warnings = (await nodes.http("n3", "/v1/cluster"))[1]["warnings"]
        assert any(each["kind"] == "disk_space" and f"{mib} MiB" in each["advice"] for each in warnings)
        nodes.disks.enlarge(nodes.path("n3"), mib * MIB)
        await nodes.has_dropped_all("n3")
        assert list(nodes.member("n3").monitors.disk.warnings()) == []


async def test_12_a_node_whose_deletions_free_nothing_says_why_and_is_not_relieved(tmp_path, monkeypatch):
    async with Full(tmp_path, monkeypatch) as nodes:
        monkeypatch.setattr(nodes.storage("n3"), "keeps_deleted_files", lambda: True)
        await nodes.shows("n3", lambda view: "snapshot of its file system" in str(view["warnings"]))
        await nodes.shows(
            "n1",
            lambda view: [m["machine"] for m in view["space"]["machines"] if m["checkpointed"]] == ["n3"],
        )


async def test_a_stuck_node_discards_a_copy_that_was_cancelled(tmp_path, monkeypatch):
    pages = Pages(monkeypatch)
    async with Full(tmp_path, monkeypatch) as nodes:
        await nodes.replace_with_n4("n3")
        await until(lambda: pages.held)

        def no_space(_):
            raise DiskFull("no space left")

        monkeypatch.setattr(nodes.storage("n4"), "write", no_space)
        back = dict.fromkeys(range(PARTITIONS), ("n1", "n2", "n3"))
        await nodes.member("n1").placement.controller.change(partial(changes.move, moved=back))
        reconciler = nodes.member("n4").placement.reconciler
        await until(lambda: all(reconciler.generation_of(p) is None for p in range(PARTITIONS)))
        assert nodes.member("n4").replica.stuck is not None
        assert nodes.files_of_copies("n4") == []


async def test_a_sender_keeps_no_checkpoint_of_a_replica_that_it_has_dropped(tmp_path, monkeypatch):
    monkeypatch.setattr("allsource.node.copying.sender.IDLE_S", 3600)
    async with Full(tmp_path, monkeypatch) as nodes:
        sender = nodes.member("n3").tasks.copies.sender
        await response_to(nodes.member("n3"), "n4", OfferRows(0, ""))
        assert list(sender.folder.iterdir())
        monkeypatch.setattr("allsource.node.copying.sender.INTERRUPTED_RETIRED_S", 0)
        await nodes.replace_with_n4("n3")
        await nodes.has_dropped_all("n3")
        await until(lambda: not list(sender.folder.iterdir()))


@pytest.mark.parametrize("full", [("n1", "n2", "n3"), ("n2", "n3")], ids=["all", "a quorum"])
async def test_a_change_is_cancelled_while_disks_have_no_space_for_events(tmp_path, monkeypatch, full):
    async with Full(tmp_path, monkeypatch) as nodes:
        for node in full:
            await nodes.leave(node, MIB)
        await until(lambda: all(nodes.member("n1").core.newest_beats[n].cannot_store for n in ("n2", "n3")))
        status, answer = await nodes.http("n1", "/v1/streams/a/events", APPEND)
        assert answer["error"] == "disk_full", status
        async with ClusterApi(nodes.settings) as api:
            await api.change("cancel", {"map_version": (await api.map()).version})
        await until(lambda: nodes.member("n1").placement.reconciler.map.member("n4") is None)


async def test_10_a_nearly_full_node_purges_while_it_rewrites(tmp_path, monkeypatch):
    monkeypatch.setattr("allsource.storage.rocksdb.pressure._DISK_EVERY_S", 0.005)
    async with Full(tmp_path, monkeypatch) as nodes, nodes.client("n1") as client:
        random, stream, storage = Random(0), STREAMS[0], nodes.storage("n3")
        for _ in range(60):  # each entry loses one event, and keeps the other
            await client.append(
                stream, [NewEvent("T", random.randbytes(size), encoding=BINARY) for size in (10, 200_000)]
            )
        await until(lambda: storage.head(0, stream).version == 121)
        for family in storage.database.families.values():
            family.flush(wait=True)
        nodes.disks.leave(nodes.path("n3"), working_bytes(storage.database) + RESERVE - 3 * MIB // 2)
        free, rewrite = [], storage.rewrite

        def measured(partition, entries, meta):
            rewrite(partition, entries, meta)
            free.extend(nodes.disks.free(nodes.path("n3")) for _ in entries)

        monkeypatch.setattr(storage, "rewrite", measured)
        await client.erase(stream, versions=list(range(2, 122, 2)))
        await until(lambda: len(free) >= 60)
        assert min(free) >= RESERVE // 2


async def _delete_most(nodes, client, free):
    """Store much, leave n3 this much usable space, and delete it."""
    async with ClusterApi(nodes.settings) as api:
        await api.change("cancel", {"map_version": (await api.map()).version})
    storage = nodes.storage("n3")
    for stream in STREAMS:
        await client.append(stream, NewEvent("T", Random(stream).randbytes(600_000), encoding=BINARY))
    await until(lambda: all(rows_of(storage, p) == rows_of(nodes.storage("n1"), p) for p in (0, 1)))
    for family in storage.database.families.values():
        family.flush(wait=True)
    await nodes.leave("n3", working_bytes(storage.database) + free)
    await until(lambda: not any(map(nodes.member("n3").core.is_leader, range(PARTITIONS))))
    await nodes.append_everywhere()
    for stream in STREAMS:
        await client.truncate(stream, 3)


@pytest.mark.parametrize(
    ("free", "is_copied"), [(RESERVE // 2 - MIB, True), (RESERVE * 9 // 16, False)], ids=["stuck", "nearly"]
)
async def test_14_deletions_make_room_on_a_full_node(tmp_path, monkeypatch, free, is_copied):
    monkeypatch.setattr("allsource.node.replica.scavenger.ROUND_S", 0.1)
    async with Full(tmp_path, monkeypatch) as nodes, nodes.client("n1") as client:
        await _delete_most(nodes, client, free)
        await until(lambda: not nodes.storage("n3").pressure())
        await nodes.ready("n3")
        await until(lambda: all(map(nodes.member("n3").core.votes, range(PARTITIONS))))
        assert bool(nodes.logged("the disk is too full to receive deletions")) == is_copied
        for stream in STREAMS:
            await until(lambda: nodes.storage("n3").head(STREAMS.index(stream) // 8, stream).version == 3)  # noqa: B023
        assert [fault for p in range(PARTITIONS) for fault in nodes.storage("n3").verify(p)] == []
