"""`GET /v1/openapi.json` matches the HTTP API: every route, parameter, limit and example."""

import json
import re
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from urllib.parse import quote

import aiohttp
import jsonschema
import pytest
from aiohttp.test_utils import TestClient, TestServer
from openapi_spec_validator import validate

from allsource.config.schema import Limits
from allsource.node.http.app import Health, make_app
from allsource.node.http.openapi.document import document
from allsource.node.http.operations import Operation
from allsource.node.http.queries import milliseconds
from allsource.node.http.schemas import TIMEOUT
from allsource.node.http.shapes import Removed
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.stream_names.groups import CREATED, PARKED, parked_stream
from tests.support.http_app import closed, http_app
from tests.support.http_servers import Servers
from tests.support.nodes import settings_in
from tests.toy_service import ToyService

VARIES = {"created_at", "path", "size_bytes", "taken", "timestamp", "token", "updated_at"}
"""Response keys whose values differ from run to run."""
OPERATIONS: dict[str, Operation] = {
    route.handler.operation.route: route.handler.operation for route in http_app().router.routes()
}


def described(limits: Limits | None = None, partitions: int = 32) -> dict[str, Any]:
    return document(list(OPERATIONS.values()), limits or Limits(), partitions)


@pytest.mark.completeness
def test_the_document_has_every_route_and_no_other() -> None:
    routes = {
        f"{route.method} {route.resource.canonical}"
        for route in http_app().router.routes()
        if route.method not in ("HEAD", "QUERY") and route.resource.canonical != "/v1/"
    }
    paths = described()["paths"]
    assert {f"{method.upper()} {path}" for path in paths for method in paths[path]} == routes


@pytest.mark.completeness
def test_every_operation_has_a_summary_and_a_name_of_its_own() -> None:
    assert all(operation.summary for operation in OPERATIONS.values())
    assert len({operation.name for operation in OPERATIONS.values()}) == len(OPERATIONS)


def test_the_document_is_valid() -> None:
    validate(described())


def test_no_two_types_have_one_name() -> None:
    """Both would get their module's name as a prefix, which renames a class of every generated client."""
    assert [name for name in described()["components"]["schemas"] if "__" in name or "." in name] == []


def test_the_document_has_the_limits_of_its_node() -> None:
    limits = Limits(append_events_max=7, read_events_max=11, request_timeout_ms=1234)
    found = described(limits, partitions=5)
    schemas = found["components"]["schemas"]
    assert schemas["AppendToStream"]["properties"]["events"]["maxItems"] == 7
    assert schemas["StreamAppend"]["properties"]["events"]["maxItems"] == 7
    [partition, *_] = found["paths"]["/v1/partitions/{partition}/events"]["get"]["parameters"]
    assert partition["schema"]["maximum"] == 4
    assert schemas["Append"]["properties"]["partition"]["maximum"] == 4
    told = found["info"]["description"]
    assert "at most 11 events" in told
    assert "1234 ms" in told


async def test_a_node_describes_the_routes_that_it_has() -> None:
    app = make_app(
        ToyService(),
        limits=Limits(),
        health=Health(metrics_render=lambda: (b"", "text/plain"), readiness=list),
    )
    async with TestClient(TestServer(app)) as client:
        index = await (await client.get("/v1")).json()
        answer = await client.get(index["openapi"])
        assert answer.content_type == "application/json"
        told = await answer.json()
    assert {path for path in told["paths"] if path.startswith("/v1/")} == {
        route.partition(" ")[2] for route in index["routes"]
    }
    assert "/v1/checkpoints" not in told["paths"]


def url_of(route: str, operation: Operation) -> str:
    """The route's path with the examples of its parameters."""
    url = route.partition(" ")[2]
    query = []
    for one in operation.parameters:
        if one.place == "path":
            url = url.replace(f"{{{one.name}}}", quote(str(one.example), safe=""))
        elif one.example is not None:
            values = one.example if isinstance(one.example, list) else [one.example]
            query += [f"{one.name}={quote(str(value), safe='')}" for value in values]
    return f"{url}?{'&'.join(query)}"


@pytest.mark.parametrize("route", [route for route in OPERATIONS if " /v1" in route])
@pytest.mark.completeness
async def test_every_query_parameter_of_a_route_is_described(route: str) -> None:
    """The error for an unknown parameter lists the known ones."""
    operation = OPERATIONS[route]
    async with TestClient(TestServer(http_app())) as http:
        url = url_of(route, operation).partition("?")[0]
        answer = await http.request(route.partition(" ")[0], url, params={"nonsense": "1"})
        message = (await answer.json())["message"]
    assert answer.status == 400, message
    known = message.partition("known here: ")[2].split(", ")
    assert {one.name for one in operation.parameters if one.place == "query"} == set(known)


@pytest.mark.parametrize("route", [route for route, one in OPERATIONS.items() if one.body is not None])
async def test_a_body_is_required_exactly_where_the_document_says_so(route: str) -> None:
    method, _, path = route.partition(" ")
    async with TestClient(TestServer(http_app())) as http:
        answer = await http.request(method, url_of(route, OPERATIONS[route]))
    assert described()["paths"][path][method.lower()]["requestBody"]["required"] == (not answer.ok)


def test_the_timeout_schema_matches_the_enforced_rule() -> None:
    numbers = [*range(1100), 9_999, 10_000, 59_999, 60_000, 60_001, 99_999, 100_000]
    texts = [
        "",
        "01",
        " 1",
        "1.5s",
        "-1",
        *(f"{one}{unit}" for one in numbers for unit in ("", "ms", "s", "m")),
    ]
    allowed = [text for text in texts if re.search(TIMEOUT["pattern"], text)]
    assert allowed == [text for text in texts if is_timeout(text)]


def is_timeout(text: str) -> bool:
    try:
        return milliseconds(text) > 0
    except InvalidRequest:
        return False


# -- what a real node answers


@pytest.fixture
async def node(servers: Servers, tmp_path: Path) -> AsyncIterator[str]:
    """The address of a new node."""
    async with servers.in_loop(settings_in(tmp_path, 1, partitions=32)) as nodes:
        yield f"http://127.0.0.1:{nodes.settings.nodes[0].http_port}"


def same(shown: Any, answered: Any) -> bool:
    """Whether a response equals the example, apart from values that differ from run to run."""
    if isinstance(shown, dict) and isinstance(answered, dict):
        return shown.keys() == answered.keys() and all(
            key in VARIES or same(value, answered[key]) for key, value in shown.items()
        )
    if isinstance(shown, list) and isinstance(answered, list):
        return len(shown) == len(answered) and all(map(same, shown, answered, strict=False))
    return bool(shown == answered)


def rank(operation: Operation) -> int:
    """Removals run after the reads, and then the routes of members, whose groups append events."""
    if "/members" in operation.route:
        return 2
    return any(response.shape is Removed for response in operation.responses.values())


async def member_with_a_batch(http: aiohttp.ClientSession, operation: Operation) -> str:
    """The path of a member of a new group that has fetched its first batch."""
    path = f"/groups/{operation.name}/members"
    await http.post("/v1/streams/order-2/events", json={"events": [{"type": "T", "data": 1}]})
    path += "/" + (await (await http.post(f"/v1{path}", json={})).json())["member"]
    while not (await (await http.post(f"/v1{path}/fetch")).json())["batch"]:
        pass
    return path


async def test_the_examples_match_real_responses(servers: Servers, node: str) -> None:
    """The examples run in the order of the routes, because later ones read what earlier ones append."""
    compared = 0
    async with aiohttp.ClientSession(node) as http:
        told = await (await http.get("/v1/openapi.json")).json()
        for route, operation in sorted(OPERATIONS.items(), key=lambda item: rank(item[1])):
            if operation.is_signed or any(
                isinstance(one.shape, str) for one in operation.responses.values()
            ):
                continue
            method, _, path = route.partition(" ")
            if path == "/v1/groups":  # as the group's first member would
                created = {"events": [{"type": CREATED, "data": None}]}
                assert (
                    await http.post("/v1/streams/%24group%2Fbilling/events", json=created)
                ).status == 201
            if path.endswith("/discard"):  # as a member whose handler has failed would
                link = {
                    "position": 1,
                    "stream": "order-1",
                    "version": 1,
                    "type": "T",
                    "attempts": 1,
                    "error": "no",
                }
                links = quote(parked_stream("billing", 0, 32), safe="")
                await http.post(
                    f"/v1/streams/{links}/events", json={"events": [{"type": PARKED, "data": link}]}
                )
            example = operation.example
            if path.endswith("/wait"):  # as a member that has handled the append would
                mark = {"name": "group/billing", "position": 2, "generation": 1}
                moved = await http.post("/v1/append", json={"partition": 8, "marks": [mark]})
                example = {**example, "token": (await moved.json())["token"]}
            url = url_of(route, operation)
            if "{member}" in path:
                url = re.sub(r"/groups/.*/members/[^/?]+", await member_with_a_batch(http, operation), url)
            answer = await http.request(method, url, json=example)
            status, body = answer.status, await answer.json()
            if path.endswith("/members"):
                await http.delete(f"/v1/groups/billing/members/{body['member']}")
            if not servers.are_nodes and path not in told["paths"]:
                assert (status, body["error"]) == (501, "needs_nodes"), route
                continue
            assert status in operation.responses, (route, body)
            content = told["paths"][path][method.lower()]["responses"][str(status)]["content"]
            schema = content["application/json"]["schema"]
            jsonschema.validate(body, closed({**schema, "components": told["components"]}))
            if not servers.are_nodes and path == "/v1/cluster":  # the example is the status of a cluster
                continue
            if shown := operation.responses[status].example:
                compared += 1
                assert same(shown, body), (route, json.dumps(body))
    assert compared > 10
