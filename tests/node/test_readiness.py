"""When a new node becomes ready (guarantees: "Changes of the membership", 5), and a leaving one unready."""

import math
import shutil
from contextlib import contextmanager
from dataclasses import replace

import pytest

from allsource.cli.members.api import ClusterApi
from allsource.cluster.membership import departure
from allsource.storage.model.events import NewEvent
from tests.node.members import streams_in
from tests.support.nodes import Nodes, apply, running, settings_in
from tests.waiting import until

pytestmark = pytest.mark.long

PARTITIONS = 4
STREAMS = [streams_in(partition, 1, PARTITIONS)[0] for partition in range(PARTITIONS)]


@pytest.fixture
async def nodes(tmp_path):
    """Three founders, whose entries are only on their disks. `larger` has a fourth node."""
    larger = settings_in(tmp_path, 4, partitions=PARTITIONS, replication_factor=3, durability="os")
    nodes = Nodes(replace(larger, nodes=larger.nodes[:3]))
    nodes.larger = larger
    try:
        await nodes.start()
        await nodes.shows("n1", lambda view: view["map_version"] == 1)
        await append_everywhere(nodes)
        await nodes.stop()
        await nodes.start()
        await nodes.ready()
        yield nodes
    finally:
        await nodes.stop()


async def append_everywhere(nodes):
    async with nodes.client("n1") as client:
        for stream in STREAMS:
            await client.append(stream, NewEvent.json("T", 1))


@contextmanager
def without_copying(nodes):
    with pytest.MonkeyPatch.context() as patch:
        for node in nodes.running.values():
            patch.setattr(node.parts.participation.member.core._reader, "has_time_to_read", lambda: False)
        yield


def knows_all_leaders(view):
    return all(partition["owner"] for partition in view["partitions"])


async def test_a_replaced_node_is_ready_only_when_the_cluster_can_spare_another(nodes):
    await nodes.stop("n2")
    shutil.rmtree(nodes.settings.node("n2").data_dir)
    for node in nodes.running:
        await nodes.shows(node, lambda view: view["nodes"][1]["state"] == "down")
    await append_everywhere(nodes)
    async with ClusterApi(nodes.settings) as api:
        await api.change("replace", {"map_version": (await api.map()).version, "node": "n2"})
    with without_copying(nodes):
        for _ in ("its first start", "a restart"):
            await nodes.start("n2")
            await nodes.shows("n2", knows_all_leaders)
            for probe in ("/health/ready", "/health/ready?partial=true"):
                assert (await nodes.http("n2", probe))[0] == 503
            await nodes.ready("n1", "n3")
            await nodes.stop("n2")
    await nodes.start("n2")
    await nodes.ready("n2")
    await nodes.stop("n3")
    await append_everywhere(nodes)


async def test_a_node_that_only_joins_is_ready_before_it_has_its_replicas(nodes):
    nodes.settings = nodes.larger
    with without_copying(nodes):
        await apply(nodes.settings)
        await nodes.start("n4")
        await nodes.ready("n4")
        assert not any(map(nodes.running["n4"].parts.participation.member.replica.hosts, range(PARTITIONS)))


async def remove(nodes, node):
    async with ClusterApi(nodes.settings) as api:
        await api.change("remove", {"map_version": (await api.map()).version, "node": node})


def lacks_n4(view):
    return "n4" not in [node["id"] for node in view["nodes"]]


@pytest.mark.parametrize("sign", ["/health/ready?partial=true", "/v1/groups"])
async def test_a_removed_node_is_unready_and_forwards_until_its_notice_ends(tmp_path, monkeypatch, sign):
    monkeypatch.setattr(departure, "NOTICE_S", math.inf)
    async with running(tmp_path, 4, partitions=PARTITIONS, replication_factor=3, durability="os") as nodes:
        assert (await nodes.http("n4", sign))[0] == 200
        members = [node.parts.participation.member for node in nodes.running.values()]
        await remove(nodes, "n4")
        await until(lambda: all(member.placement.controller.departure.drained for member in members))
        for member in members:  # each takes the step that is due
            controller = member.placement.controller
            await until(lambda one=controller, last=controller._polled_at: one._polled_at > last)
        for probe in ("/health/ready", "/health/ready?partial=true"):
            assert (await nodes.http("n4", probe))[0] == 503
        await nodes.ready("n1", "n2", "n3")
        for stream in STREAMS:
            body = {"events": [{"type": "T", "data": 1}]}
            assert (await nodes.http("n4", f"/v1/streams/{stream}/events", body))[0] == 201
        assert not lacks_n4((await nodes.http("n1", "/v1/cluster"))[1])
        monkeypatch.setattr(departure, "NOTICE_S", 0)
        await nodes.shows("n1", lacks_n4)


async def test_a_node_without_http_clients_is_removed_without_a_notice(tmp_path, monkeypatch):
    monkeypatch.setattr(departure, "NOTICE_S", math.inf)
    async with running(tmp_path, 4, partitions=PARTITIONS, replication_factor=3, durability="os") as nodes:
        await remove(nodes, "n4")
        await nodes.shows("n1", lacks_n4)
