"""Checkpoints of every node of a cluster under write load, and their uses."""

import json
import shutil
from collections.abc import Awaitable, Callable
from pathlib import Path

from allsource import open_repository
from allsource.cli.control.cluster import ClusterProcess
from allsource.cli.drill.history import ACKNOWLEDGED, History
from allsource.node.replica.exit import EXIT_STORAGE
from integration.harness import Clusters, append_body, ask, end, faults, wait_for, written_to
from tests.support.checkpoint_commands import allsource, copy_of
from tests.support.store_names import after_store_names

SEED = 20261123


async def events_in(copy: Path) -> list[list[bytes]]:
    """The ids of all events in a checkpoint, by partition and position."""
    async with open_repository(f"rocksdb://{copy}") as events:
        found = []
        for partition in range(events.partition_count):
            page = await events.read_partition(partition, limit=None)
            assert [event.position for event in page] == list(range(1, len(page) + 1))
            found.append([event.id for event in page])
        return found


async def test_every_node_is_checkpointed_under_load(clusters: Clusters) -> None:
    cluster = await clusters.start(3)
    async with written_to(cluster, SEED) as writers:
        acknowledged = _acknowledged(writers.history)
        made = await allsource("checkpoint", "--config", cluster.config, "first", "--json")
        assert made.returncode == 0, made.stdout + made.stderr
    assert [(one["node"], one["ok"]) for one in json.loads(made.stdout)["nodes"]] == [
        (node_id, True) for node_id in cluster.ids
    ]
    assert await faults(cluster, writers.history) == []  # the cluster was not affected

    attempted = {event.id for attempt in writers.history.attempts for event in attempt.events}
    copies = []
    for node_id in cluster.ids:
        path = copy_of(cluster, node_id, "first")
        checked = await allsource("verify", "--data-dir", path)
        assert checked.returncode == 0, checked.stdout + checked.stderr
        found = await events_in(path)
        owned = {p for p, group in enumerate(cluster.replicas()) if group[0] == node_id}
        assert len(owned) >= 2
        for partition in owned:
            assert acknowledged[partition] <= set(found[partition]), (node_id, partition)
        assert set().union(*found) <= attempted
        copies.append(found)
    for partition, logs in enumerate(zip(*copies, strict=True)):
        longest = max(logs, key=len)
        assert all(log == longest[: len(log)] for log in logs), f"the copies of {partition} disagree"


def _acknowledged(history: History) -> dict[int, set[bytes]]:
    """The events acknowledged so far, by partition, with at least one in each."""
    found: dict[int, set[bytes]] = {}
    for attempt in history.attempts:
        if attempt.outcome == ACKNOWLEDGED:
            found.setdefault(attempt.partition, set()).update(event.id for event in attempt.events)
    return found


async def test_a_node_starts_from_its_own_directory_only(clusters: Clusters) -> None:
    cluster = await clusters.start(3)
    assert (await ask(cluster, "n1", "/v1/streams/s/events", append_body()))[0] == 201
    await cluster.caught_up("n1")
    status, facts = await ask(cluster, "n1", "/v1/checkpoints", {"name": "old"})
    assert (status, facts["path"]) == (201, str(copy_of(cluster, "n1", "old")))
    store = cluster.settings.node("n1").data_dir

    assert await end(cluster, "n1") == 0
    others = await allsource("checkpoint", "--config", cluster.config, "while-down", "--json")
    answers = {one["node"]: one for one in json.loads(others.stdout)["nodes"]}
    assert others.returncode == 1
    assert {node_id: one["ok"] for node_id, one in answers.items()} == {"n1": False, "n2": True, "n3": True}
    assert answers["n1"]["error"] == "unreachable"
    two = await allsource("checkpoint", "--config", cluster.config, "again", "--on", "n2", "--on", "n3")
    assert (two.returncode, after_store_names(two.stderr), len(two.stdout.splitlines())) == (0, "", 3)

    kept = store.with_name("kept")
    store.rename(kept)
    shutil.copytree(kept / "checkpoints" / "old", store)
    cluster.start("n1")
    await wait_for(cluster, _ended(cluster, "n1"), "n1 to refuse to start")
    assert cluster.nodes["n1"].exit_status == EXIT_STORAGE
    assert "is a checkpoint of node 'n1'" in cluster.log("n1").splitlines()[-1]

    shutil.rmtree(store)
    kept.rename(store)
    cluster.start("n1")
    await cluster.ready("n1")
    listed = await allsource("checkpoint", "--config", cluster.config, "--json")
    names = {
        one["node"]: [info["name"] for info in one["checkpoints"]]
        for one in json.loads(listed.stdout)["nodes"]
    }
    assert names == {"n1": ["old"], "n2": ["again", "while-down"], "n3": ["again", "while-down"]}
    assert [len(ids) for ids in await events_in(store / "checkpoints" / "old") if ids] == [1]


def _ended(cluster: ClusterProcess, node_id: str) -> Callable[[], Awaitable[bool]]:
    async def condition() -> bool:
        return not cluster.nodes[node_id].running

    return condition


async def test_a_hung_node_does_not_block_checkpoints_of_the_others(clusters: Clusters) -> None:
    cluster = await clusters.start(3)
    cluster.nodes["n1"].pause()
    for wish in (["monday"], [], ["remove", "monday"]):
        asked = await allsource("checkpoint", "--config", cluster.config, *wish, "--json", "--timeout", 5)
        answers = {one["node"]: one for one in json.loads(asked.stdout)["nodes"]}
        assert [answers[node_id]["ok"] for node_id in cluster.ids] == [False, True, True]
        assert answers["n1"]["error"] == "no_answer"
    cluster.nodes["n1"].resume()
    await cluster.settled()
