""" "An empty disk" in docs/guarantees.md on whole nodes, and what operators see of it."""

import asyncio
import shutil
from contextlib import asynccontextmanager, suppress
from dataclasses import replace

import pytest
import structlog

from allsource.cli.control.status import ClusterStatus, node_rows, warning_lines
from allsource.cli.members.api import ClusterApi
from allsource.cli.members.command import _commit_unplanned, _cordon
from allsource.cli.members.progress import progress
from allsource.cli.members.report import problems, status_json
from allsource.cluster.membership.changes import apply, members_of
from allsource.cluster.membership.decisions import Action, Decision
from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.protocol.origin import EmptyPeer
from allsource.node.bootstrap.empty_disks import KNOWN_FOR_US, EmptyDisks
from allsource.node.http.groups.workers import member_name
from allsource.node.running import start_node
from allsource.storage.model.errors import NoOwner, NotFound
from allsource.storage.model.events import NewEvent
from allsource.storage.rocksdb.storage import RocksStorage
from tests.node.members import streams_in, until
from tests.support.nodes import Nodes, _quiet, settings_in

__all__ = ["_quiet"]

STREAMS = [streams_in(partition, 1)[0] for partition in range(8)]


@asynccontextmanager
async def three_nodes(tmp_path, **settings):
    async with Nodes(settings_in(tmp_path, 3, **settings)) as nodes:
        await nodes.shows("n1", lambda view: view["map_version"])
        await append_to_all(nodes)
        async with asyncio.timeout(120):
            yield nodes


async def append_to_all(nodes):
    async with nodes.client("n1") as client:
        for stream in STREAMS:
            await client.append(stream, [NewEvent.json("T", stream)])


async def swap(nodes, node, *, away, back=None):
    """Stop the node, move its directory away, and put another or none in its place."""
    await nodes.stop(node)
    directory = nodes.settings.node(node).data_dir
    shutil.move(directory, directory.with_name(away))
    if back:
        shutil.move(directory.with_name(back), directory)


async def status_of(nodes, node):
    return ClusterStatus.read((await nodes.http(node, "/v1/cluster"))[1])


def controller_of(nodes, node):
    return nodes.running[node].parts.participation.member.placement.controller


def warns(text):
    return lambda view: any(w["kind"] == "empty_disk" and text in w["message"] for w in view["warnings"])


async def test_1_and_3_the_status_tells_an_empty_disk_and_the_old_directory_returns_unchanged(tmp_path):
    async with three_nodes(tmp_path) as nodes:
        before = (await nodes.http("n1", "/v1/cluster/map"))[1]
        await swap(nodes, "n3", away="old")
        await nodes.shows("n1", lambda view: view["nodes"][2]["state"] == "down")
        assert node_rows(await status_of(nodes, "n1"))[2][1] == "down"

        await nodes.start("n3")
        for node in ("n1", "n2"):
            await nodes.shows(node, warns("will be replaced"))
        status = await status_of(nodes, "n1")
        while status.nodes[2].replace_in_s is None:  # a leader is changing
            status = await status_of(nodes, "n1")
        assert node_rows(status)[2][1] == "empty disk, replaced in 30 min"
        now = progress([status, await status_of(nodes, "n3")])
        assert ("n3 has an empty disk" in problems(now), now.late) == (True, ())
        assert any("is replaced in 30 min" in line for line in warning_lines(now.newest))
        assert {"state": "down", "empty_disk": True}.items() <= status_json(now)["members"][2].items()
        member = member_name("n1", "0" * 12, "")
        code, error = await nodes.http("n3", f"/v1/groups/g/members/{member}/ack", {"batch": 1})
        assert (code, error["error"]) == (503, NoOwner.code), "the member on n1 is not gone"

        await swap(nodes, "n3", away="new", back="old")
        await nodes.shows("n1", lambda view: view["nodes"][2]["was_empty"])
        assert node_rows(await status_of(nodes, "n1"))[2][1] == "down, disk was empty"
        await nodes.start("n3")
        await nodes.ready()
        await nodes.shows("n1", lambda view: view["nodes"][2]["state"] == "up")
        await until(lambda: not controller_of(nodes, "n1").watch.wiped())
        assert (await nodes.http("n3", "/v1/cluster/map"))[1] == before


async def test_1_and_2_two_empty_disks_of_three_are_shown_and_wait_for_an_old_directory(tmp_path):
    async with three_nodes(tmp_path, reassign_after_ms=1000) as nodes:
        for node in ("n2", "n3"):
            await swap(nodes, node, away=f"old {node}")
        await nodes.start("n2", "n3")
        for node in ("n2", "n3"):
            await nodes.shows("n1", warns(f"{node} runs on an empty data directory, and is not replaced"))
        await swap(nodes, "n2", away="new", back="old n2")
        await nodes.start("n2")
        await nodes.ready("n3")


@pytest.mark.long
async def test_2_and_3_the_node_is_replaced_and_its_old_directory_is_refused(tmp_path, monkeypatch):
    async with three_nodes(tmp_path, reassign_after_ms=1000) as nodes:
        await swap(nodes, "n3", away="old")
        await _cordon(nodes.settings, "cordon", "n3", waits=True)
        await nodes.start("n3")
        await nodes.shows("n1", warns("cordoned"))
        with monkeypatch.context() as patch:
            patch.setattr(nodes.running["n3"].parts._empty_disks, "_reserve", 1 << 60)
            patch.setattr(RocksStorage, "replica_bytes", lambda _: dict.fromkeys(range(8), 100 << 20))
            for node in ("n1", "n2"):
                watch = controller_of(nodes, node).watch
                await until(lambda w=watch: w.inventory().large and w._empty_disks()["n3"].space.is_tight)
            await _cordon(nodes.settings, "uncordon", "n3", waits=True)
            await nodes.shows("n1", warns("too little free space"))
        await nodes.ready("n3")
        await nodes.shows("n1", lambda view: view["nodes"][2]["membership"] == "member")
        async with nodes.client("n1") as client:
            recorded = set()
            while "replace n3" not in recorded:
                await asyncio.sleep(0.01)
                with suppress(NotFound):
                    recorded = {event.json()["what"] async for event in client.stream("$audit")}

        await swap(nodes, "n3", away="new", back="old")
        refusals = []
        nodes.running["n3"] = await start_node(
            nodes.settings, "n3", structlog.get_logger(), left=refusals.append
        )
        await until(lambda: refusals)
        assert "another one replaces it as node n3" in refusals[0]
        await append_to_all(nodes)

        await swap(nodes, "n3", away="old", back="new")
        await nodes.start("n3")
        await nodes.ready("n3")
        await nodes.stop("n1")
        async with nodes.client("n3") as client:
            for stream in STREAMS:
                assert [event.json() async for event in client.stream(stream)] == [stream] * 2


async def test_2_a_node_that_could_not_join_is_not_replaced(tmp_path):
    async with three_nodes(tmp_path, reassign_after_ms=1000) as nodes:
        await swap(nodes, "n3", away="old")
        mistaken = replace(nodes.settings, partitions=4)
        nodes.running["n3"] = await start_node(mistaken, "n3", structlog.get_logger())
        watch = controller_of(nodes, "n1").watch
        await until(lambda: any(disk.running_us > 3 * 10**6 for disk in watch._empty_disks().values()))
        await nodes.shows("n1", warns("requests to join fail"))
        await swap(nodes, "n3", away="new", back="old")
        await nodes.start("n3")
        await nodes.ready()


@pytest.mark.parametrize("dead", [False, True])
async def test_a_wiped_node_that_is_removed_stays_out_until_it_is_added_again(tmp_path, dead):
    async with three_nodes(tmp_path) as nodes, ClusterApi(nodes.settings) as api:
        await swap(nodes, "n3", away="old")
        reasons = []
        for start in (1, 2, 3):
            if start == 3:  # as in a container without its volume
                shutil.rmtree(nodes.settings.node("n3").data_dir)
            nodes.running["n3"] = await start_node(
                nodes.settings, "n3", structlog.get_logger(), left=reasons.append
            )
            if start == 1:
                await nodes.shows("n1", warns("will be replaced"))
                await _commit_unplanned(api, "remove", {"node": "n3", "dead": dead})
            await until(lambda: reasons)
            await nodes.stop("n3")
            reasons.clear()
            assert (await api.map()).member("n3") is None

        await controller_of(nodes, "n1").change(lambda now: apply(now, members_of(nodes.settings), 3))
        await nodes.start("n3")
        await nodes.ready("n3")
        assert (await api.map()).barred == ()


async def test_no_report_calls_a_wiped_node_down(tmp_path):
    async with three_nodes(tmp_path) as nodes, nodes.client("n1") as client:
        await swap(nodes, "n3", away="old")
        await nodes.start("n3")
        await nodes.shows("n1", warns("will be replaced"))
        _, load = await nodes.http("n1", "/v1/cluster/top")
        assert load["nodes"][2]["error"] == "it has an empty disk"
        await append_to_all(nodes)
        await client.erase(STREAMS[0])
        receipt = str(await client.erasure_receipt())
        assert "it has an empty disk" in receipt
        assert "start it" not in receipt
        member = nodes.running["n1"].parts.participation.member
        reasons = member.monitors.moves._unavailable(controller_of(nodes, "n1").map)
        assert reasons == {"n3": "has an empty disk"}


@pytest.mark.parametrize("is_up", [True, False])
async def test_3_a_replacement_that_is_no_longer_due_changes_nothing(tmp_path, is_up):
    async with three_nodes(tmp_path) as nodes:
        controller = controller_of(nodes, "n1")
        await until(lambda: "n3" in controller.living())
        before, decision = controller.map, Decision(Action.REPLACE, "n3", {})
        if is_up:
            controller.watch.due = lambda: decision  # from before the node's first heartbeat
        else:
            await nodes.stop("n3")
            await until(lambda: "n3" not in controller.living())
        await controller._take(decision, before.version)
        assert controller.map == before


def test_a_report_counts_until_the_next_attempt_to_connect_or_for_a_few_seconds():
    now = [0]
    disks = EmptyDisks(object(), 1, lambda: now[0])
    report = ProtocolError("identity_changed", "")
    report.empty_peer = EmptyPeer("new", disks.own(True))
    for outcome in (None, ConnectionRefusedError(), ProtocolError("identity_changed", "")):
        disks.dialled("n3", report)
        disks.dialled("n3", outcome)
        assert disks.of_peers() == {}
    disks.dialled("n3", report)
    now[0] = KNOWN_FOR_US
    assert list(disks.of_peers()) == ["n3"]
    now[0] += 1
    assert disks.of_peers() == {}
