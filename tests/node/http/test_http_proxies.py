"""Behind a reverse proxy: links work under a path prefix, and forwarding headers count only if trusted."""

from contextlib import asynccontextmanager
from dataclasses import replace
from urllib.parse import urljoin

import aiohttp
import pytest
from aiohttp.test_utils import TestClient, TestServer

from allsource.config.schema import HttpSettings, Limits
from allsource.config.values import Networks
from allsource.node.http.app import Access, Health, make_app
from allsource.node.http.guards import Hosts
from allsource.node.http.proxies import Proxies
from tests.support.nodes import settings_in
from tests.toy_service import ToyService

PUBLIC = "https://events.example.org/store"
"""Where a proxy serves the node's root."""


@asynccontextmanager
async def serving(*trusted):
    app = make_app(
        ToyService(),
        limits=Limits(),
        health=Health(metrics_render=lambda: (b"", "text/plain"), readiness=list),
        access=Access(hosts=Hosts(["events.example.org"]), proxies=Proxies(trusted)),
    )
    async with TestClient(TestServer(app)) as client:
        yield client


async def outcome(http, headers):
    return (await (await http.get("/v1", headers=headers)).json()).get("error", "served")


def target_of(link):
    return link.partition(">")[0].removeprefix("<")


@pytest.mark.parametrize("root", [PUBLIC, "http://localhost:8101"])
async def test_relative_links_keep_a_prefix_that_the_node_does_not_know(root):
    async with serving() as http:
        [server] = (await (await http.get("/v1/openapi.json")).json())["servers"]
        assert urljoin(f"{root}/v1/openapi.json", server["url"]) == f"{root}/"
        for index in ("/v1", "/v1/"):
            link = (await http.get(index)).headers["Link"]
            assert urljoin(root + index, target_of(link)) == f"{root}/v1/openapi.json"
        await http.post("/v1/streams/a%2Fb/events", json={"events": [{"type": "T", "data": 1}] * 2})
        page = "/v1/streams/a%2Fb/events?limit=1"
        link = (await http.get(page, headers={"Accept": "application/cloudevents-batch+json"})).headers[
            "Link"
        ]
        assert urljoin(root + page, target_of(link)) == f"{root}{page}&from=2"


@pytest.mark.parametrize(
    ("trusted", "sent", "prefix"),
    [
        (["127.0.0.1"], "/store", "/store"),
        (["10.0.0.1", "127.0.0.0/8"], "store/", "/store"),
        (["*"], "/outer, /a%20b/", "/outer/a%20b"),
        (["*"], "/", ""),
        (["10.0.0.0/8", "::1"], "/store", ""),
        ([], "/store", ""),
    ],
)
async def test_the_descriptions_have_the_prefix_of_a_trusted_proxy(trusted, sent, prefix):
    async with serving(*trusted) as http:
        index, openapi, asyncapi = [
            await (await http.get(path, headers={"X-Forwarded-Prefix": sent})).json()
            for path in ("/v1", "/v1/openapi.json", "/v1/asyncapi.json")
        ]
        assert (await (await http.get("/v1/openapi.json")).json())["servers"] == [{"url": ".."}]
    assert index["openapi"] == f"{prefix}/v1/openapi.json"
    assert index["asyncapi"] == f"{prefix}/v1/asyncapi.json"
    assert f"POST {prefix}/v1/append" in index["routes"]
    assert openapi["servers"] == [{"url": prefix or ".."}]
    assert asyncapi["channels"]["subscription"]["address"] == f"{prefix}/v1/subscribe"


@pytest.mark.parametrize("prefix", ["https://other.example", "/a/../b", "/a b", "/a?b", "/\\a", "/a" * 600])
async def test_a_prefix_must_be_a_path(prefix):
    async with serving("*") as http:
        assert await outcome(http, {"X-Forwarded-Prefix": prefix}) == "invalid"


@pytest.mark.parametrize(
    "form", ["X-Forwarded-Host: {}", 'Forwarded: for=192.0.2.1;Host="{}"'], ids=["x-forwarded", "forwarded"]
)
@pytest.mark.parametrize(
    ("host", "others", "if_trusted", "otherwise"),
    [
        ("events.example.org", {"Host": "upstream"}, "served", "host_refused"),
        ("other.example", {}, "host_refused", "served"),
        ("events.example.org", {"Origin": "https://events.example.org"}, "served", "cross_site"),
        ("events.example.org:8443", {"Origin": "https://events.example.org:8443"}, "served", "cross_site"),
        ("events.example.org", {"Origin": "http://localhost", "Host": "localhost"}, "cross_site", "served"),
    ],
)
async def test_only_a_trusted_proxy_replaces_the_host(form, host, others, if_trusted, otherwise):
    name, _, value = form.format(host).partition(": ")
    for trusted, expected in (("127.0.0.1", if_trusted), ("192.0.2.0/24", otherwise)):
        async with serving(trusted) as http:
            assert await outcome(http, {name: value, **others}) == expected


@pytest.mark.parametrize(
    ("headers", "expected"),
    [
        ({"X-Forwarded-Host": "localhost, other.example"}, "host_refused"),
        ({"X-Forwarded-Host": "localhost", "Forwarded": "host=other.example"}, "host_refused"),
        ({"X-Forwarded-Host": "localhost, 10.0.0.1", "Origin": "http://localhost"}, "served"),
        ({"Forwarded": "host=localhost;proto=https", "Origin": "http://localhost"}, "cross_site"),
        ({"Host": "localhost", "X-Forwarded-Proto": "https", "Origin": "http://localhost"}, "cross_site"),
        ({"Host": "localhost", "X-Forwarded-Proto": "wss", "Origin": "https://localhost"}, "served"),
        ({"Host": "localhost", "X-Forwarded-Proto": "http", "Origin": "https://localhost"}, "served"),
    ],
)
async def test_chains_of_proxies_and_schemes(headers, expected):
    async with serving("*") as http:
        assert await outcome(http, headers) == expected


async def test_a_rejection_names_the_setting_that_trusts_a_proxy():
    async with serving() as http:
        answer = await http.get("/v1", headers={"Host": "upstream", "X-Forwarded-Host": "localhost"})
        assert "http.trusted_proxies" in (await answer.json())["message"]


@pytest.mark.parametrize("text", ["proxy.internal", "10.0.0.1/8", "10.0.0.1:80", "10.0.0.1,"])
def test_the_setting_takes_only_addresses_and_networks(text):
    assert Networks().parse("10.0.0.0/8, ::1,*") == ("10.0.0.0/8", "::1", "*")
    with pytest.raises(ValueError):
        Networks().parse(text)


async def test_a_node_trusts_the_proxies_in_its_settings(servers, tmp_path):
    nodes = servers.in_loop(
        replace(settings_in(tmp_path, 1), http=HttpSettings(trusted_proxies=("127.0.0.1",)))
    )
    await nodes.start()
    try:
        url = f"http://127.0.0.1:{nodes.settings.nodes[0].http_port}/v1"
        async with aiohttp.request("GET", url, headers={"X-Forwarded-Prefix": "/store"}) as answer:
            assert (await answer.json())["openapi"] == "/store/v1/openapi.json"
    finally:
        await nodes.stop()
