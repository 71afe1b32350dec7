"""Nodes remove the snapshots of removed events, which are in other partitions (rule 107)."""

import asyncio

import pytest

from allsource import NewEvent
from allsource.cluster.protocol.requests import ReadStream, StreamPage
from allsource.node.retention import rounds
from allsource.storage.model.appends.append import AppendRequest, append_part, deletion_request
from allsource.storage.model.deletion.deletions import erasure
from allsource.storage.model.errors import AllsourceError, Unavailable
from allsource.storage.model.events import new_event_id
from allsource.storage.model.partition import partition_of
from tests.node.members import DEADLINE_S, Cluster
from tests.support.snapshots import snapshots_of

PARTITIONS, STREAM = 8, "{Bank}/a"
SNAPSHOTS = snapshots_of(STREAM)


@pytest.fixture(autouse=True)
def no_rounds(monkeypatch):
    for name in ("PAUSE_US", "IDLE_PAUSE_US"):
        monkeypatch.setattr(rounds, name, 10**12)


async def erase_with_snapshots(cluster):
    """Returns the leader of the erased stream, and the other nodes."""
    appends = {STREAM: NewEvent.json("T"), **SNAPSHOTS}.items()
    requests = [AppendRequest((append_part(stream, [event], "any"),)) for stream, event in appends]
    for request in [*requests, deletion_request(erasure(STREAM), new_event_id(), PARTITIONS)]:
        assert not isinstance(await cluster.ask("n1", request), AllsourceError)
    (leader,) = cluster.leaders(partition_of(STREAM, PARTITIONS))
    return leader, [node for node in cluster.members if node != leader]


async def are_gone(cluster, node):
    pages = [await cluster.ask(node, ReadStream(name)) for name in SNAPSHOTS]
    return all(isinstance(page, StreamPage) and not page.events() for page in pages)


async def test_the_next_leader_removes_what_a_killed_one_has_left(monkeypatch):
    async with Cluster(3) as cluster:
        leader, others = await erase_with_snapshots(cluster)
        assert not await are_gone(cluster, leader)
        cluster.kill(leader)
        monkeypatch.setattr(rounds, "PAUSE_US", 20_000)
        async with asyncio.timeout(DEADLINE_S):
            while not await are_gone(cluster, others[0]):  # noqa: ASYNC110
                await asyncio.sleep(0.02)


async def test_a_request_to_any_node_covers_all_partitions():
    async with Cluster(3, replication_factor=1) as cluster:
        _, others = await erase_with_snapshots(cluster)
        await cluster.members[others[0]].tasks.scavenger.request()
        assert await are_gone(cluster, others[0])


async def test_a_scavenge_that_cannot_remove_them_reports_a_problem(monkeypatch):
    async def fail(*_):
        raise Unavailable("no leader")

    monkeypatch.setattr("allsource.storage.upkeep.snapshots.remove", fail)
    async with Cluster(1) as cluster:
        await erase_with_snapshots(cluster)
        scavenger = cluster.members["n1"].tasks.scavenger
        await scavenger.request()
        async with asyncio.timeout(DEADLINE_S):
            while not scavenger.report()["finished"]:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
        assert len(scavenger.report()["problems"]) == 1
