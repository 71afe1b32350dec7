"""A running node whose files disappear exits, and keeps what can be kept."""

from allsource.node.replica.exit import EXIT_DAMAGED, EXIT_STORAGE
from integration.harness import Clusters, append_body, ask
from tests.waiting import DEADLINE_S

STREAM = "/v1/streams/s/events"


async def test_a_single_node_loses_no_event_to_a_log_cleanup_or_a_moved_directory(
    clusters: Clusters,
) -> None:
    cluster = await clusters.start(1)
    data = cluster.settings.node("n1").data_dir

    assert (await ask(cluster, "n1", STREAM, append_body("before the cleanup")))[0] == 201
    for log in list(data.rglob("*.log")):
        log.unlink()
    await cluster.ended("n1", timeout_s=DEADLINE_S)
    assert cluster.nodes["n1"].exit_status == EXIT_DAMAGED
    cluster.start("n1")
    await cluster.ready()

    assert (await ask(cluster, "n1", STREAM, append_body("before the move")))[0] == 201
    moved = data.rename(data.with_name("moved"))
    await cluster.ended("n1", timeout_s=DEADLINE_S)
    assert cluster.nodes["n1"].exit_status == EXIT_STORAGE
    assert str(data) in cluster.log("n1").splitlines()[-1]
    moved.rename(data)
    cluster.start("n1")
    await cluster.ready()

    _, page = await ask(cluster, "n1", STREAM)
    assert [event["data"]["text"] for event in page["events"]] == ["before the cleanup", "before the move"]
