"""An operator watches, cancels and speeds up the moves of real nodes: "Changes of the membership"."""

import asyncio
import json
from dataclasses import replace
from random import Random

import aiohttp
import pytest

from allsource import BINARY, NewEvent
from allsource.cli.members import command
from allsource.cluster.consensus.progress import SendBudget
from allsource.storage.model.partition import AUDIT_STREAM
from tests.node.members import streams_in
from tests.support.nodes import Nodes, _quiet, running, settings_in

__all__ = ["_quiet"]

MIB = 1 << 20
CRAWL = 1024
"""A rate at which no copy of the test can finish."""


@pytest.fixture
def cluster_command(monkeypatch, capsys, tmp_path):
    """Runs `allsource cluster ...` with these settings as its file, and returns the output."""
    monkeypatch.setattr(command, "POLL_INTERVAL_S", 0.05)
    monkeypatch.setattr(command, "run_loop", asyncio.run)
    (file := tmp_path / "unread.yaml").touch()

    async def run(settings, line):
        monkeypatch.setattr(command, "load_settings", lambda *_, **__: settings)
        words = [*line.split(), "--config", str(file)]
        assert await asyncio.to_thread(command.cluster.main, words, standalone_mode=False) == 0
        return capsys.readouterr().out

    return run


async def test_a_removal_is_shown_cancelled_and_sped_up(tmp_path, cluster_command):
    file = settings_in(tmp_path, 4, partitions=2)
    async with Nodes(replace(file, storage=replace(file.storage, catch_up_bytes_per_s=CRAWL))) as nodes:
        async with nodes.client() as client:
            for stream in streams_in(0, 12, partitions=2):
                await client.append(stream, NewEvent("T", Random(0).randbytes(MIB // 4), encoding=BINARY))
        await cluster_command(file, "rate 2MiB")
        await nodes.stop()  # the limit applies to entries that are not in memory
        await nodes.start()
        await nodes.ready()
        plan = await cluster_command(file, "remove n3 --dry-run")
        assert ("up to 2.0M/s" in plan, "cluster rate 32MiB" in plan) == (True, True), plan
        await cluster_command(file, "rate default")

        await cluster_command(file, "remove n3 --yes --no-wait")
        for node in nodes.running:
            await nodes.shows(node, lambda view: view["rebalance"]["bytes_left"] > MIB // 8)
        status = json.loads(await cluster_command(file, "status --json"))
        assert status["rebalance"]["moves"][0]["state"] == "copying"
        assert not any(move["waiting"] for move in status["moves"])
        assert "still leaves" in await cluster_command(file, "remove n2 --dry-run")

        plan = json.loads(await cluster_command(file, "cancel --yes --json --no-wait"))
        assert {"kind": "removal", "node": "n3", "continues": False} in plan["unfinished"]
        assert 0 not in [move["partition"] for move in plan["moves"]]
        await nodes.shows("n3", lambda view: {node["membership"] for node in view["nodes"]} == {"member"})
        assert "nothing to cancel" in await cluster_command(file, "cancel")

        more = replace(file, replication_factor=4)
        await cluster_command(more, "apply --yes --no-wait")
        await nodes.shows("n1", lambda view: 0 in view["rebalance"]["under_replicated"])
        await cluster_command(file, "rate 1GiB")
        await nodes.shows("n1", lambda view: not view["rebalance"]["under_replicated"])


async def test_a_node_that_never_starts_blocks_its_moves_until_cancel(tmp_path, cluster_command):
    async with running(tmp_path, 1) as nodes:
        one = nodes.settings
        two = replace(one, nodes=(*one.nodes, settings_in(tmp_path, 2).nodes[1]), replication_factor=2)
        await cluster_command(two, "apply --yes --no-wait")
        await cluster_command(one, "rate 8MiB")
        status = await cluster_command(one, "status")
        assert "8 partitions (0-7) and the cluster map cannot move yet: n2" in status
        assert json.loads(await cluster_command(one, "cancel --yes --json"))["moves"] == []
        view = (await nodes.http("n1", "/v1/cluster"))[1]
        assert (len(view["nodes"]), view["replication_factor"], view["rebalance"]["moves"]) == (1, 1, [])


@pytest.mark.long
async def test_apply_waits_for_a_new_node_that_is_lost_until_it_starts(
    tmp_path, cluster_command, monkeypatch
):
    four, shown = (
        settings_in(tmp_path, 4, partitions=4, reassign_after_ms=1000),
        [],
    )
    monkeypatch.setattr(command._Screen, "show", lambda _, now, **__: shown.append(now))
    nodes, late = Nodes(replace(four, nodes=four.nodes[:3])), Nodes(four)
    try:
        await nodes.start()
        await nodes.ready()
        applying = asyncio.create_task(cluster_command(four, "apply --yes"))
        async with asyncio.timeout(60):
            while not (shown and shown[-1].newest.nodes[3].lost):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        awaited = shown[-1].awaited
        await late.start("n4")
        await applying
        assert (awaited, len(shown[-1].newest.owned_by("n4"))) == (["n4"], 1)
    finally:
        await late.stop()
        await nodes.stop()


@pytest.mark.long
async def test_the_reports_during_a_repair_do_not_count_on_the_lost_node(tmp_path, cluster_command):
    file = settings_in(tmp_path, 4, partitions=1, reassign_after_ms=1000)
    async with Nodes(replace(file, storage=replace(file.storage, catch_up_bytes_per_s=CRAWL))) as nodes:
        async with nodes.client() as client:
            for _ in range(12):
                await client.append("a", NewEvent("T", Random(0).randbytes(MIB // 4), encoding=BINARY))
        await nodes.stop()
        await nodes.start("n1", "n2", "n4")
        await nodes.shows("n1", lambda view: "replicas of n3" in str(view["nodes"][0]["stop_waits_for"]))
        assert json.loads(await cluster_command(file, "status --json"))["lost"] == ["n3"]
        status = await cluster_command(file, "status")
        assert ("remove n3 --dead" in status, "n3 is up" in status) == (True, False), status
        assert "warning: n3 is down" in await cluster_command(file, "remove n2 --dry-run")
        assert "warning" not in await cluster_command(file, "replace n3 --dry-run")


async def test_a_pause_holds_a_removal_across_a_restart_and_a_cordon_still_ends(tmp_path, cluster_command):
    async def status():
        return json.loads(await cluster_command(nodes.settings, "status --json"))

    async with running(tmp_path, 4, partitions=4) as nodes:
        await cluster_command(nodes.settings, "pause")
        assert "cluster resume" in await cluster_command(nodes.settings, "remove n3 --yes --no-wait")
        await nodes.stop()
        await nodes.start()
        await nodes.ready()
        await cluster_command(nodes.settings, "cordon n2")
        paused = await status()
        assert (paused["paused"], paused["settled"]) == (True, False)
        assert "paused" in [warning["kind"] for warning in paused["warnings"]]
        moves = [move for move in paused["rebalance"]["moves"] if move["partition"] < 4]
        assert {(move["state"], "n3" in move["holders"]) for move in moves} == {("blocked", True)}
        async with aiohttp.request(
            "GET", f"http://127.0.0.1:{nodes.settings.node('n1').http_port}/metrics"
        ) as scrape:
            assert "allsource_cluster_paused 1" in await scrape.text()
        await cluster_command(nodes.settings, "resume")
        await nodes.shows("n1", lambda view: len(view["nodes"]) == 3)
        assert not (await status())["paused"]
        async with nodes.client("n1") as client:
            records = [bytes(event.data) for event in (await client.read_stream(AUDIT_STREAM)).events]
        assert all(any(verb in record for record in records) for verb in (b"pause at", b"resume at"))


def test_a_lower_rate_applies_to_the_next_entries():
    budget = SendBudget(1024 * MIB, 0)
    budget.set_rate(MIB)
    budget.sent(10 * MIB, from_disk=True)
    assert budget.opens_at(1_000_000, from_disk=True) == pytest.approx(10_000_000, rel=0.1)
