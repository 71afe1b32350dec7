"""An older copy of a data directory must not vote, because it lacks entries that it acknowledged (rule 33).

The first test guards against this loss of an acknowledged event: the copy counts up to the original's
incarnation and votes with the node that never had the event. The node that has the event then returns to a
log that contradicts its own. Peers prevent this by remembering each other's starts.
"""

import shutil
from pathlib import Path

import pytest

from allsource.cli.control.cluster import ClusterProcess
from allsource.node.replica.exit import EXIT_STORAGE
from integration.harness import Clusters, append_body, ask, end, wait_for

STREAM = "/v1/streams/s/events"


async def put_back(cluster: ClusterProcess, node_id: str, copy: Path) -> Path:
    """Replace a node's directory with a copy of another. Return where the original was moved."""
    store = cluster.settings.node(node_id).data_dir
    newest = store.with_name(f"{node_id}-newest")
    store.rename(newest)
    shutil.copytree(copy, store)
    return newest


async def stop(cluster: ClusterProcess, *node_ids: str) -> None:
    for node_id in node_ids:
        assert await end(cluster, node_id) == 0


async def texts(cluster: ClusterProcess, node_id: str) -> list[str]:
    status, page = await ask(cluster, node_id, STREAM)
    assert status == 200
    return [event["data"]["text"] for event in page["events"]]


async def ends_as_an_older_copy(cluster: ClusterProcess, node_id: str) -> None:
    await wait_for(cluster, lambda: _has_ended(cluster, node_id), f"{node_id} to end")
    assert cluster.nodes[node_id].exit_status == EXIT_STORAGE
    assert "older copy" in cluster.log(node_id).splitlines()[-1]
    assert "put back the newest directory" in cluster.log(node_id)


async def _has_ended(cluster: ClusterProcess, node_id: str) -> bool:
    return not cluster.nodes[node_id].running


@pytest.mark.parametrize("alone", [0, 2], ids=["started once", "started before, by itself"])
async def test_a_restored_directory_cannot_vote_to_lose_an_acknowledged_event(
    clusters: Clusters, tmp_path: Path, alone: int
) -> None:
    """`alone` is the number of times that the copy starts before its peers are up. Its incarnation is then
    higher than any that they have seen, although its data is as stale as before."""
    cluster = await clusters.start(3)
    assert (await ask(cluster, "n1", STREAM, append_body("before")))[0] == 201
    await cluster.caught_up("n3")
    await stop(cluster, "n1", "n2", "n3")
    copy = tmp_path / "copy"
    shutil.copytree(cluster.settings.node("n3").data_dir, copy)
    cluster.start()
    await cluster.settled()
    await stop(cluster, "n1")
    await cluster.ready("n2", "n3")
    assert (await ask(cluster, "n2", STREAM, append_body("acknowledged by n2 and n3")))[0] == 201
    await stop(cluster, "n2", "n3")

    newest = await put_back(cluster, "n3", copy)
    for _ in range(alone):
        cluster.start("n3")
        await wait_for(cluster, lambda: _serves_http(cluster, "n3"), "the copy to be started")
        await stop(cluster, "n3")
    cluster.start("n1", "n3")
    await ends_as_an_older_copy(cluster, "n3")
    assert (await ask(cluster, "n1", STREAM, append_body("on a majority of forgetful ones")))[0] == 503

    cluster.start("n2")
    await cluster.ready("n1", "n2")
    assert await texts(cluster, "n1") == ["before", "acknowledged by n2 and n3"]

    cluster.start("n3")  # second start: the node has recorded the rejection, and exits at once
    await wait_for(cluster, lambda: _serves_http(cluster, "n3"), "n3 to say why it waits")
    status, answer = await ask(cluster, "n3", "/health/ready")
    assert status == 503
    assert "older copy" in answer["message"]
    assert cluster.nodes["n3"].running
    await stop(cluster, "n3")

    shutil.rmtree(cluster.settings.node("n3").data_dir)
    newest.rename(cluster.settings.node("n3").data_dir)
    cluster.start("n3")
    await cluster.ready("n1", "n2", "n3")
    await cluster.caught_up("n3")
    assert await texts(cluster, "n3") == ["before", "acknowledged by n2 and n3"]


async def _serves_http(cluster: ClusterProcess, node_id: str) -> bool:
    return await cluster.get(node_id, "/health/live") is not None


async def test_a_leader_detects_a_stale_copy_from_the_same_incarnation(
    clusters: Clusters, tmp_path: Path
) -> None:
    """The copy is from the latest start, so only the surviving leader knows what was acknowledged since."""
    cluster = await clusters.start(3)
    assert (await ask(cluster, "n1", STREAM, append_body("before")))[0] == 201
    await cluster.caught_up("n3")
    await stop(cluster, "n3")
    copy = tmp_path / "copy"
    shutil.copytree(cluster.settings.node("n3").data_dir, copy)
    cluster.start("n3")
    await cluster.ready("n3")
    for number in range(40):  # covers every leader
        path = f"/v1/streams/on-{number}/events"
        assert (await ask(cluster, "n1", path, append_body("acknowledged")))[0] == 201
    await cluster.caught_up("n3")
    cluster.kill("n3")
    # Its recorded starts would give the copy away. Give it the original's start, as a copy of a running
    # node's files would have, but none of the events appended since.
    await put_back(cluster, "n3", copy)
    await adopt_start(cluster, "n3")
    cluster.start("n3")
    await ends_as_an_older_copy(cluster, "n3")
    assert "acknowledged entry" in cluster.log("n3")


async def adopt_start(cluster: ClusterProcess, node_id: str) -> None:
    """Copy the latest start record from the original directory into its replacement."""
    from allsource.storage.files.directory import claim_existing
    from allsource.storage.rocksdb import keys
    from allsource.storage.rocksdb.storage import RocksStorage

    store = cluster.settings.node(node_id).data_dir
    newest = RocksStorage(claim_existing(store.with_name(f"{node_id}-newest")))
    number = newest.identity.incarnation - 1  # of_claimed is a start, too
    nonce = newest.get_meta(f"start/{number}")
    newest.close()
    assert nonce is not None
    older = RocksStorage(claim_existing(store))
    older.put_meta({f"start/{number}": nonce})
    older._database.put_meta({keys.INCARNATION: keys.pack_incarnation(number, older.identity.replica_id)})
    older.sync()
    older.close()
