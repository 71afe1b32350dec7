"""The routes that change the cluster's membership: signed, planned for one map version, and typed."""

import json
from collections.abc import AsyncIterator
from typing import Any

import msgpack
import pytest
import structlog
from aiohttp.test_utils import TestClient, TestServer

from allsource.cluster.membership.cluster_map import ClusterMap, MemberState
from allsource.config.admin_key import SIGNATURE_HEADER, signature, signed_headers
from allsource.node.http.cluster import CHANGE_BYTES_MAX, Change
from allsource.node.observe.audit import Audit
from tests.support.cluster_routes import SECRET, ToyController, http_app

Http = TestClient[Any, Any]


@pytest.fixture
def controller() -> ToyController:
    return ToyController()


@pytest.fixture
async def http(controller: ToyController) -> AsyncIterator[Http]:
    async with TestClient(TestServer(http_app(lambda: controller))) as client:
        yield client


async def ask(http: Http, name: str, wish: Any, secret: str = SECRET) -> tuple[int, dict[str, Any]]:
    path, body = f"/v1/cluster/{name}", json.dumps(wish).encode()
    answer = await http.post(path, data=body, headers=signed_headers(secret, "POST", path, body))
    return answer.status, await answer.json()


def node(number: int, **more: Any) -> dict[str, Any]:
    return {
        "id": f"n{number}",
        "host": "10.0.0.1",
        "port": 7000 + number,
        "http_port": 8000 + number,
        **more,
    }


NEWCOMER = node(4, replica_id="disk-4", partitions=32, replication_factor=3)


async def test_a_joining_node_is_added_to_the_map(http: Http, controller: ToyController) -> None:
    status, body = await ask(http, "join", NEWCOMER)
    assert status == 200
    assert ClusterMap.decode(json.dumps(body).encode()) == controller.map
    assert controller.map.version == 1
    joined = controller.map.member("n4")
    assert joined is not None
    assert joined.replica_id == "disk-4"
    assert await (await http.get("/v1/cluster/map")).json() == body
    assert await ask(http, "join", NEWCOMER) == (200, body), "to join twice changes nothing"


@pytest.mark.parametrize("key", ["id", "host"])
async def test_a_member_without_an_id_or_a_host_is_rejected(http, controller, key):
    status, body = await ask(http, "join", {**NEWCOMER, key: ""})
    assert (status, body["error"], controller.map.version) == (400, "invalid", 0)


async def test_members_are_set_from_a_config_file(http: Http, controller: ToyController) -> None:
    wish = {
        "map_version": 0,
        "members": [node(i, zone=f"z{i}") for i in (2, 3, 4)],
        "replication_factor": 3,
    }
    status, _ = await ask(http, "apply", wish)
    assert status == 200
    states = {member.id: member.state for member in controller.map.members}
    assert states == {
        "n1": MemberState.LEAVING,
        "n2": MemberState.MEMBER,
        "n3": MemberState.MEMBER,
        "n4": MemberState.JOINING,
    }
    status, body = await ask(http, "apply", wish)
    assert (status, body["error"], body["map_version"]) == (409, "map_changed", 1), "a replay is refused"


async def test_members_are_replaced_and_leave(http: Http, controller: ToyController) -> None:
    status, body = await ask(http, "replace", {"map_version": 0, "node": "n2"})
    assert (status, body["message"][:8]) == (400, "n2 is up")
    controller.down = {"n2"}
    assert (await ask(http, "replace", {"map_version": 0, "node": "n2"}))[0] == 200
    assert controller.map.generation_at(0, "n2") == 1
    assert (await ask(http, "remove", {"map_version": 1, "node": "n2", "dead": True}))[0] == 200
    assert controller.map.member("n2") is None
    assert (await ask(http, "remove", {"map_version": 2, "node": "n3"}))[0] == 200
    assert controller.map.nodes_of(0) == ("n1",)


async def test_the_data_of_a_needed_member_is_not_discarded(http: Http, controller: ToyController) -> None:
    controller.down = controller.needed = {"n2"}
    for name, more in (("replace", {}), ("remove", {"dead": True})):
        status, body = await ask(http, name, {"map_version": 0, "node": "n2", **more})
        assert (status, body["message"]) == (400, "n2 is needed still")
    assert controller.map.version == 0
    assert (await ask(http, "remove", {"map_version": 0, "node": "n2"}))[0] == 200, "it takes its time"


async def test_membership_changes_require_the_cluster_secret(http: Http, controller: ToyController) -> None:
    path, body = "/v1/cluster/remove", b'{"map_version": 0, "node": "n3"}'
    good = signature(SECRET, "POST", path, body)
    json_type = {"Content-Type": "application/json"}
    for seal, text in (
        (None, body),
        ("", body),
        ("ü", body),
        (good[:-1], body),
        (signature("the clients' key", "POST", path, body), body),
        (signature(SECRET, "POST", "/v1/cluster/replace", body), body),
        (good, body.replace(b"n3", b"n2")),
    ):
        headers = json_type if seal is None else {**json_type, SIGNATURE_HEADER: seal}
        answer = await http.post(path, data=text, headers=headers)
        assert (answer.status, (await answer.json())["error"]) == (403, "not_signed"), seal
    assert controller.map.version == 0


@pytest.mark.parametrize(
    ("name", "wish", "message"),
    [
        ("remove", {"map_version": 0}, "required field `node`"),
        ("remove", {"map_version": 0, "node": "n1", "force": True}, "unknown field `force`"),
        ("remove", {"map_version": "0", "node": "n1"}, "Expected `int`"),
        ("remove", [], "Expected `object`"),
        ("remove", {"map_version": 0, "node": "n9"}, "no member 'n9'"),
        ("join", {**NEWCOMER, "partitions": 64}, "has 32 partitions, not 64"),
        ("join", {**NEWCOMER, "port": 0}, "port: found '0'; allowed: a whole number from 1 to 65535"),
        ("join", {**NEWCOMER, "id": "a/b"}, "id: found 'a/b'; allowed: 1 to 64 letters"),
        ("apply", {"map_version": 0, "members": [], "replication_factor": 3}, "at least one member"),
        ("apply", {"map_version": 0, "members": [node(1)], "replication_factor": 0}, ">= 1"),
    ],
)
async def test_invalid_changes_are_rejected(
    http: Http, controller: ToyController, name: str, wish: Any, message: str
) -> None:
    status, body = await ask(http, name, wish)
    assert status == 400
    assert message in body["message"]
    assert controller.map.version == 0


async def test_bodies_are_bounded_and_may_be_msgpack(http: Http, controller: ToyController) -> None:
    status, _ = await ask(http, "remove", {"map_version": 0, "node": "n" * CHANGE_BYTES_MAX})
    assert status == 413
    path, body = "/v1/cluster/remove", msgpack.packb({"map_version": 0, "node": "n3"})
    headers = {
        **signed_headers(SECRET, "POST", path, body),
        "Content-Type": "application/msgpack",
        "Accept": "application/msgpack",
    }
    answer = await http.post(path, data=body, headers=headers)
    assert msgpack.unpackb(await answer.read())["version"] == 1


async def test_a_node_that_has_not_joined_says_so() -> None:
    async with TestClient(TestServer(http_app(lambda: None))) as http:
        assert (await http.get("/v1/cluster/map")).status == 503
        assert (await ask(http, "join", NEWCOMER))[0] == 503


async def test_each_change_is_audited_and_repeated_failed_joins_are_throttled(
    controller: ToyController,
) -> None:
    kept: list[tuple[str, Any]] = []
    audit = Audit(structlog.get_logger(), lambda kind, facts: kept.append((kind, facts["what"])))
    async with TestClient(TestServer(http_app(lambda: controller, audit))) as http:
        for _ in range(3):
            assert (await ask(http, "join", {**NEWCOMER, "partitions": 8}))[0] == 400
            assert (await ask(http, "remove", {"map_version": 0, "node": "n9"}))[0] == 400
        assert (await ask(http, "join", NEWCOMER))[0] == 200
    failed = ("ActFailed", "remove n9")
    assert kept == [("TurnedAway", "join n4"), failed, failed, failed, ("ActDone", "join n4")]


async def test_an_action_that_ends_in_an_internal_error_is_audited(controller: ToyController) -> None:
    """The action may have taken partial effect."""
    kept: list[tuple[str, object]] = []
    audit = Audit(structlog.get_logger(), lambda kind, facts: kept.append((kind, facts["result"])))

    async def fails(make: Change, expected: int | None = None) -> ClusterMap:
        raise ValueError("a bug")

    controller.change = fails  # type: ignore[method-assign]
    async with TestClient(TestServer(http_app(lambda: controller, audit))) as http:
        status, _ = await ask(http, "remove", {"map_version": 0, "node": "n3"})
    assert status == 500
    assert kept == [("ActFailed", "internal")]
