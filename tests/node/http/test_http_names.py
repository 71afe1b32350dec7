"""Names with characters that mean something in a URL."""

from dataclasses import replace
from urllib.parse import quote, urljoin

import aiohttp
import pytest
from aiohttp.test_utils import TestClient, TestServer

from allsource.client import InvalidRequest, NewEvent
from tests.support.http_app import http_app
from tests.support.nodes import settings_in

BODY = {"events": [{"type": "T", "data": 1}]}


@pytest.fixture
async def node(servers, tmp_path):
    """A node that allows reserved names."""
    settings = settings_in(tmp_path, 1)
    async with servers.in_loop(
        replace(settings, limits=replace(settings.limits, reserved_streams="allow"))
    ) as nodes:
        yield nodes


async def test_every_name_can_stand_in_the_query_and_most_in_the_path(node):
    async def found(route, name, key):
        encoded = quote(name, safe="")
        urls = [f"{route.format('-')}?id={encoded}"] + [route.format(encoded)] * (name not in (".", ".."))
        return {(await node.http("n1", url))[1].get(key) for url in urls}

    for name in (".", "..", "-", "...", "a/../b", "a/events", "a%2Fb", "5%", "a?b&c", "#a", "a+b", "a b"):
        assert (await node.http("n1", f"/v1/streams/-/events?id={quote(name)}", BODY))[0] == 201
        assert await found("/v1/streams/{}/events", name, "stream") == {name}
        assert await found("/v1/streams/{}", name, "current_version") == {1}
        assert await found("/v1/tags/{}/events", name, "tag") == {name}
        assert await found("/v1/partitions/0/marks/{}", name, "name") == {name}


@pytest.mark.parametrize("url", ["/v1/streams/s?id=t", "/v1/streams/-?id=", "/v1/tags/-/events?id=%7D"])
async def test_an_invalid_id_is_rejected(url):
    async with TestClient(TestServer(http_app())) as http:
        assert (await http.get(url)).status == 400


@pytest.mark.regression
async def test_a_dot_stream_is_not_created_but_an_existing_one_stays_usable(servers, node):
    assert (await node.http("n1", "/v1/streams/-/events?id=..", BODY))[0] == 201
    await node.stop()
    node.settings = replace(node.settings, limits=replace(node.settings.limits, reserved_streams="refuse"))
    await node.start()
    await node.ready()

    async with node.client() as client:
        if servers.are_nodes:  # the client of a database does not know the server's settings
            with pytest.raises(InvalidRequest, match="reserved_streams"):
                await client.append(".", NewEvent.json("T", 1))
        await client.append("..", NewEvent.json("T", 2))
    assert (await node.http("n1", "/v1/append", {"streams": [{"stream": ".", **BODY}]}))[0] == 400
    assert (await node.http("n1", "/v1/streams/-/events?id=..", BODY))[1]["last_version"] == 3
    assert [one["stream"] for one in (await node.http("n1", "/v1/streams"))[1]["streams"]] == [".."]

    url = f"http://127.0.0.1:{node.settings.nodes[0].http_port}/v1/streams/-/events?id=..&limit=2"
    async with aiohttp.ClientSession(headers={"Accept": "application/cloudevents-batch+json"}) as http:
        first = await http.get(url)
        following = urljoin(url, first.headers["Link"].partition(">")[0][1:])
        [last] = await (await http.get(following)).json(content_type=None)
    assert (await node.http("n1", last["source"]))[1]["stream"] == ".."


async def test_a_plus_is_itself_in_a_path_and_a_space_in_a_query(node):
    for name in ("a+b", "a%20b"):
        await node.http("n1", f"/v1/streams/{name}/events", BODY)
    for prefix, name in (("a+", "a b"), ("a%2B", "a+b")):
        listed = (await node.http("n1", f"/v1/streams?prefix={prefix}"))[1]["streams"]
        assert [one["stream"] for one in listed] == [name]
