"""Three nodes from one config file, used over HTTP: any node can serve any request."""

import subprocess
import sys
import uuid
from typing import Any

import pytest

from allsource.cli.control.cluster import ClusterProcess
from allsource.cli.control.ports import free_ports
from integration.harness import CROWDED_SUSPICION, Clusters, append_body, ask, wait_for


@pytest.fixture
async def three(clusters: Clusters) -> ClusterProcess:
    return await clusters.start(3)


async def test_append_conflict_retry_read_and_map_through_each_node(three: ClusterProcess) -> None:
    for number, node_id in enumerate(three.ids):
        stream = f"story-{number}"
        path = f"/v1/streams/{stream}/events"
        event_id = str(uuid.uuid4())
        body = append_body("first", id=event_id, expected_version="no_stream")

        status, first = await ask(three, node_id, path, body)
        assert (status, first["first_version"], first["last_version"]) == (201, 1, 1)

        status, conflict = await ask(
            three, node_id, path, append_body("other", expected_version="no_stream")
        )
        assert (status, conflict["error"], conflict["actual"]) == (409, "wrong_expected_version", 1)
        assert conflict["definite"] is True

        for other in three.ids:  # every node gives the same response
            assert await ask(three, other, path, body) == (200, first)
        for other in three.ids:
            status, page = await ask(three, other, path)
            assert status == 200
            assert [event["id"] for event in page["events"]] == [event_id]
            assert page["current_version"] == 1


async def test_the_map_is_the_same_at_every_node(three: ClusterProcess) -> None:
    owners = tuple(group[0] for group in three.replicas())
    for node_id in three.ids:

        async def sees_all(node_id: str = node_id) -> bool:
            status = await three.status(node_id)
            assert status is not None
            assert status.durability == "fsync"
            assert [node.id for node in status.nodes] == three.ids
            return status.owners() == owners and {node.state for node in status.nodes} == {"up"}

        await wait_for(three, sees_all, f"{node_id} to see every node up and every owner in its place")


async def test_an_append_to_several_streams_is_all_or_nothing(three: ClusterProcess) -> None:
    def both(expected: Any) -> dict[str, Any]:
        events = [{"type": "Moved", "data": 1}]
        return {
            "streams": [
                {"stream": "{pair}-from", "expected_version": "any", "events": events},
                {"stream": "{pair}-to", "expected_version": expected, "events": events},
            ]
        }

    assert (await ask(three, "n1", "/v1/append", both("no_stream")))[0] == 201
    assert (await ask(three, "n2", "/v1/append", both("no_stream")))[0] == 409
    for node_id in three.ids:
        assert (await ask(three, node_id, "/v1/streams/%7Bpair%7D-from"))[1]["current_version"] == 1


async def test_a_token_lets_a_local_read_see_the_write(three: ClusterProcess) -> None:
    for number in range(20):
        path = f"/v1/streams/token-{number}/events"
        _, written = await ask(three, three.ids[number % 3], path, append_body())
        for node_id in three.ids:
            query = f"{path}?consistency=local&token={written['token']}"
            status, page = await ask(three, node_id, query)
            assert (status, page["current_version"]) == (200, 1)


@pytest.mark.parametrize(
    ("path", "body", "status", "error"),
    [
        ("/v1/streams/x/events", b"{not json", 400, "invalid"),
        ("/v1/streams/%20x/events", append_body(), 400, "invalid"),
        ("/v1/streams/x/events", {"expected_version": "some", "events": [{"type": "T"}]}, 400, "invalid"),
        ("/v1/streams/x/events", {"expected_version": -3, "events": [{"type": "T"}]}, 400, "invalid"),
        ("/v1/streams/x/events", {"expected_version": "any", "events": []}, 400, "invalid"),
        ("/v1/streams/x/events", {"events": [{"type": "T" * 300, "data": 1}]}, 400, "invalid"),
        ("/v1/streams/x/events", append_body("x" * 2_000_000), 413, "too_large"),
        ("/v1/partitions/32/events", None, 400, "invalid"),
        ("/v1/streams/never-written/events", None, 404, "not_found"),
        (
            "/v1/append",
            {"streams": [{"stream": s, "events": [{"type": "T", "data": 1}]} for s in ("a", "b", "c")]},
            400,
            "invalid",
        ),
    ],
)
async def test_bad_input_is_rejected_and_changes_nothing(
    one: ClusterProcess, path: str, body: Any, status: int, error: str
) -> None:
    answer_status, answer = await ask(one, "n1", path, body)
    assert (answer_status, answer["error"], answer["definite"]) == (status, error, True)
    assert answer["message"]
    for partition in range(32):
        _, page = await ask(one, "n1", f"/v1/partitions/{partition}/events")
        assert page["events"] == []


@pytest.fixture
async def one(clusters: Clusters) -> ClusterProcess:
    return await clusters.start(1, partitions=32, storage={"backend": "memory"})


@pytest.mark.parametrize(
    ("nodes", "each"),
    [(1, [32]), (2, [16, 16]), (4, [8] * 4), pytest.param(8, [4] * 8, marks=pytest.mark.alone)],
)
async def test_leaders_are_spread_evenly(clusters: Clusters, nodes: int, each: list[int]) -> None:
    cluster = await clusters.start(nodes, partitions=32, suspicion_timeout=CROWDED_SUSPICION)
    for node_id in cluster.ids:

        async def sees_them(node_id: str = node_id) -> bool:
            status = await cluster.status(node_id)
            return status is not None and [len(status.owned_by(one)) for one in cluster.ids] == each

        await wait_for(cluster, sees_them, f"{node_id} to see {each} partitions with the nodes")


def test_free_ports_are_different_and_free() -> None:
    ports = free_ports(16)
    assert len(set(ports)) == 16


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has the abstract socket namespace")
def test_another_process_is_not_given_a_port_whose_node_has_yet_to_start() -> None:
    (mine,) = free_ports(1)
    program = f"""
import itertools, random
from allsource.cli.control.ports import free_ports
candidates = itertools.chain([{mine}], itertools.count(10_000))
random.SystemRandom.randint = lambda *_: next(candidates)
print(*free_ports(1))
"""
    assert int(subprocess.check_output([sys.executable, "-c", program])) != mine
