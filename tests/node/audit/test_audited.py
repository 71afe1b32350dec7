"""`$audit` on real nodes: authorized users can read an action on one node from every node."""

import json
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from allsource.client import AccessDenied, Client, ConnectionRefused, InvalidRequest, NewEvent
from allsource.testing.node import MemoryNode
from tests.node.users import grant, listed, token_of, write_users
from tests.support.nodes import Nodes, settings_in
from tests.support.server_fixtures import ready_nodes

AUDIT = "/v1/streams/$audit/events"
PATIENCE_S = 60.0


three = ready_nodes(3)


def audit_rows(page: dict[str, Any]) -> list[tuple[str, ...]]:
    return [
        (event["type"], *(event["data"][key] for key in ("node", "address", "what", "result")))
        for event in page["events"]
    ]


@pytest.mark.long
async def test_an_action_is_readable_on_all_nodes_and_outlives_its_node(three: Nodes) -> None:
    assert (await three.http("n2", "/v1/checkpoints", {"name": "daily"}))[0] == 201
    assert (await three.http("n2", "/v1/checkpoints", {"name": "daily"}))[0] == 409
    await three.running["n2"].parts.trail.flush(PATIENCE_S)
    expected = [
        ("ActDone", "n2", "127.0.0.1", "make checkpoint daily", "done"),
        ("ActFailed", "n2", "127.0.0.1", "make checkpoint daily", "checkpoint_exists"),
    ]
    for node in ("n1", "n2", "n3"):
        assert audit_rows((await three.http(node, AUDIT))[1]) == expected
    async with three.client("n1") as client:
        assert "$audit" in [info.stream for info in await client.list_streams(prefix="$")]
        assert await client.list_streams() == []
    listed = (await three.http("n1", "/v1/streams?prefix=$a"))[1]["streams"]
    assert [info["stream"] for info in listed] == ["$audit"]
    await three.stop("n2")
    assert audit_rows((await three.http("n3", AUDIT))[1]) == expected


async def test_a_graceful_shutdown_stores_the_last_records(tmp_path: Path) -> None:
    nodes = Nodes(settings_in(tmp_path, 1))
    await nodes.start()
    await nodes.ready()
    nodes.running["n1"].parts.trail.take("ActDone", {"what": "the last thing"})
    await nodes.running["n1"].leave(PATIENCE_S)
    await nodes.stop()
    await nodes.start()
    await nodes.ready()
    page = (await nodes.http("n1", AUDIT))[1]
    assert [event["data"]["what"] for event in page["events"]] == ["the last thing"]
    await nodes.stop()


async def test_operators_can_read_failed_authentications(tmp_path: Path) -> None:
    users = write_users(
        tmp_path / "users.yaml",
        listed("operator", [grant("ops")]),
        listed("reader", [grant("read", streams="*")]),
    )
    stranger, operator, reader = (token_of(one).text for one in ("stranger", "operator", "reader"))
    with MemoryNode(users_file=users) as node:
        with pytest.raises(ConnectionRefused):
            async with Client(node.address, secret=stranger) as client:
                await client.append("s", NewEvent.json("T"))
        async with Client(node.address, secret=operator) as client:
            found: list[Any] = []
            async with client.subscribe(stream="$audit") as events:
                async for event in events:
                    found.append(event)
                    break
        assert found[0].type == "TurnedAway"
        assert found[0].json()["what"] == "connect"
        async with Client(node.address, secret=reader) as client:
            with pytest.raises(AccessDenied):
                await client.read_stream("$audit")
        async with node.client() as client:
            with pytest.raises(InvalidRequest, match="are reserved"):
                await client.append("$audit", NewEvent.json("ActDone"))
        assert [await _status(node, token) for token in (operator, reader, stranger)] == [200, 403, 401]


async def _status(node: MemoryNode, token: str) -> int:
    headers = {"Authorization": f"Bearer {token}"}
    async with aiohttp.ClientSession(headers=headers) as http, http.get(node.http + AUDIT) as answer:
        json.loads(await answer.read())
        return answer.status
