""" "Lost nodes" in docs/guarantees.md on whole nodes, and what operators see of it."""

import asyncio
from collections import Counter
from types import SimpleNamespace

import pytest

from allsource.cli.control.status import ClusterStatus, node_rows, warning_lines
from allsource.cli.deletion.scavenge import _scavenge
from allsource.cli.members.command import _cordon
from allsource.cli.web import web_of
from allsource.cluster.consensus.messages import Heartbeat
from allsource.cluster.membership import changes
from allsource.config.fields import all_settings
from allsource.storage.model.events import NewEvent
from tests.node.members import Cluster, streams_in, until
from tests.support.nodes import Nodes, _quiet, settings_in

__all__ = ["_quiet"]


def test_the_setting_is_a_time_or_never():
    kind = dict(all_settings())["reassign_after"].kind
    for text, value in {"never": 0, "10s": 10_000, "90m": 5_400_000, "2h": 7_200_000}.items():
        assert (kind.parse(text), kind.show(value)) == (value, text)
    with pytest.raises(ValueError, match="0"):
        kind.parse("0")


async def test_the_status_says_when_replicas_will_move():
    async with Cluster(4) as cluster:
        cluster.kill("n4")
        view = cluster.views["n2"]
        await until(lambda: view.describe()["nodes"][3]["reassign_in_s"])
        states = [row[1] for row in node_rows(ClusterStatus.read(view.describe()))]
        assert states[3] == "down, replicas move in 30 min"
        (line,) = warning_lines(ClusterStatus.read(view.describe()))
        assert "move to other nodes in 30 min" in line


async def test_the_replicas_of_a_node_that_hears_nobody_count_as_missing():
    async with Cluster(3) as cluster:
        moves = cluster.members["n1"].monitors.moves
        await until(lambda: not moves.progress().under_replicated)
        cluster.members["n3"].placement.controller.watch._hears = lambda node, _: node == "n3"
        await until(lambda: moves.progress().under_replicated)


@pytest.mark.parametrize("reason", [{"stuck": True}, {"sync_wait_us": 1}])
async def test_a_node_that_reports_a_full_or_hung_disk_is_heard(reason):
    async with Cluster(4) as cluster:
        cluster.kill("n4")
        watch = cluster.members["n1"].placement.controller.watch
        await until(watch.outlooks)
        cluster.members["n1"].beat("n4", Heartbeat(1 << 40, [], **reason))
        watch.poll()
        assert not watch.outlooks()


async def test_a_removed_node_that_hears_no_member_predicts_nothing():
    async with Cluster(3) as cluster:
        member = cluster.members["n3"]
        watch, reconciler = member.placement.controller.watch, member.placement.reconciler
        without = changes.take_out(reconciler.map, "n3", living=["n1", "n2"])
        watch._map, watch._hears, watch._peer_reports = lambda: without, lambda *_: False, lambda _: {}
        watch.poll()
        assert (watch.outlooks(), list(watch.warnings())) == ({}, [])


async def test_no_warning_advises_removing_a_node_that_a_quorum_needs():
    async with Cluster(5, reassign_after_ms=0) as cluster:
        watch = cluster.members["n1"].placement.controller.watch
        cluster.kill("n4")
        await until(lambda: any("--dead" in warning.advice for warning in watch.warnings()))
        cluster.kill("n5")
        await until(lambda: len(list(watch.warnings())) == 2)
        assert [warning for warning in watch.warnings() if "--dead" in warning.advice] == []


@pytest.mark.long
async def test_a_lost_node_is_replaced_and_gets_its_share_and_the_erasures_when_it_returns(tmp_path):
    nodes = Nodes(settings_in(tmp_path, 4, reassign_after_ms=1000))
    streams = [streams_in(partition, 1)[0] for partition in range(8)]

    async def all_show(condition):
        for node in nodes.running:
            await nodes.shows(node, condition)

    def held(view):
        return [part["partition"] for part in view["partitions"] if "n1" in part["replicas"]]

    async with nodes:
        await _cordon(nodes.settings, "cordon", "n1", waits=True)
        async with nodes.client("n2") as client, asyncio.timeout(120):
            for stream in streams:
                await client.append(stream, [NewEvent.json("T", "secret"), NewEvent.json("T", "public")])
            await nodes.stop("n1")
            await all_show(lambda view: held(view) and "lost_node" in [w["kind"] for w in view["warnings"]])

            await _cordon(nodes.settings, "uncordon", "n1", waits=False)
            await all_show(lambda view: view["nodes"][0]["lost"] and not held(view) and not view["moves"])
            samples = [
                s for node in nodes.running.values() for s in node.parts.participation.view.samples()
            ]
            assert ("members_lost", 1) in samples
            assert any(s[0] == "repair_decisions" and s[1] and s[2] == "reassign" for s in samples)
            for stream in streams:
                await client.erase(stream, [1])
            target = SimpleNamespace(web=web_of(nodes.settings), timeout_s=60)
            status = ClusterStatus.read(await client.cluster())
            lost, *_ = await _scavenge(target, status, starts=False, waits=False)
            assert "remove n1 --dead" in lost.problems[0]

            await nodes.start("n1")
            even = dict.fromkeys(nodes.running, 2)
            await all_show(lambda view: Counter(part["owner"] for part in view["partitions"]) == even)
            await all_show(lambda view: len(held(view)) == 6 and not view["nodes"][0]["lost"])
            for stream in streams:
                assert [event.erased async for event in client.stream(stream)] == [True, False]
            recorded = set()
            while not recorded >= {"reassign n1", "readmit n1"}:
                await asyncio.sleep(0.01)
                recorded = {event.json()["what"] async for event in client.stream("$audit")}
