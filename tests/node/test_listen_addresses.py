"""Nodes that listen on one address and are reached on another, and names that change."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import replace
from functools import partial

import aiohttp
import pytest
import structlog
from structlog.testing import capture_logs

from allsource.cli.control.ports import free_ports
from allsource.client import Client, NewEvent
from allsource.cluster.membership.changes import founding_map
from allsource.node.observe import loopback_watch
from allsource.node.observe.loopback_watch import loopback_hosts, warn_about_loopback
from tests.addresses import names
from tests.node.members import until
from tests.support.nodes import Nodes, _quiet, settings_in

__all__ = ["_quiet", "names"]


def with_nodes(settings, *changes):
    nodes = tuple(replace(node, **one) for node, one in zip(settings.nodes, changes, strict=True))
    return replace(settings, nodes=nodes)


def named(settings):
    return with_nodes(settings, *[{"host": f"{node.id}.test"} for node in settings.nodes])


@asynccontextmanager
async def running(settings, *node_ids):
    nodes = Nodes(settings)
    try:
        await nodes.start(*node_ids)
        yield nodes
    finally:
        await nodes.stop()


def all_up(view):
    return {one["state"] for one in view["nodes"]} == {"up"}


async def pipe(reader, writer):
    with suppress(OSError):
        while data := await reader.read(65536):
            writer.write(data)
    writer.close()


async def forward(port, reader, writer):
    try:
        from_node, to_node = await asyncio.open_connection("127.0.0.1", port)
    except OSError:
        writer.close()
        return
    await asyncio.gather(pipe(reader, to_node), pipe(from_node, writer))


async def test_three_nodes_behind_the_mapped_ports_of_one_host(tmp_path):
    ports = free_ports(12)
    outside = with_nodes(
        settings_in(tmp_path, 3), *[{"port": ports.pop(), "http_port": ports.pop()} for _ in range(3)]
    )
    inside = {port: ports.pop() for node in outside.nodes for port in (node.port, node.http_port)}
    async with AsyncExitStack() as stack:
        for port, target in inside.items():
            mapping = await asyncio.start_server(partial(forward, target), "127.0.0.1", port)
            await stack.enter_async_context(mapping)
        nodes = Nodes(outside)
        stack.push_async_callback(nodes.stop)
        for me in outside.nodes:  # each file has only the listen settings of its own node
            own = {"listen": f"127.0.0.1:{inside[me.port]}", "http_listen": f":{inside[me.http_port]}"}
            nodes.settings = with_nodes(outside, *[own if one is me else {} for one in outside.nodes])
            assert founding_map(nodes.settings) == founding_map(outside)
            await nodes.start(me.id)
        await nodes.ready()
        await nodes.shows("n1", all_up)
        _, view = await nodes.http("n1", "/v1/cluster")
        assert [one["address"] for one in view["nodes"]] == [
            f"127.0.0.1:{one.port}" for one in outside.nodes
        ]
        async with nodes.client("n2") as client:
            await client.append("s", [NewEvent.json("T", 1)])
            assert len((await client.read_stream("s")).events) == 1


@pytest.mark.long
async def test_names_may_resolve_late_and_change(tmp_path, names):
    settings = replace(named(settings_in(tmp_path, 3)), listen="127.0.0.1")
    async with running(settings) as nodes:
        assert (await nodes.http("n1", "/health/ready"))[0] == 503
        names.addresses = {node.host: ["127.0.0.1"] for node in settings.nodes}
        await nodes.ready()
        await nodes.stop("n3")
        await nodes.shows("n1", lambda view: not all_up(view))
        nodes.settings = replace(settings, listen="127.0.0.3", http_listen="127.0.0.1")
        await nodes.start("n3")
        names.addresses["n3.test"] = ["127.0.0.3"]
        await nodes.ready()
        for node in settings.nodes:
            await nodes.shows(node.id, all_up)


@pytest.mark.long
async def test_a_client_that_reaches_only_its_seed_uses_every_partition(tmp_path, names):
    settings = replace(named(settings_in(tmp_path, 4)), listen="127.0.0.1", replication_factor=3)
    names.addresses = {node.host: ["127.0.0.1"] for node in settings.nodes}
    async with running(settings) as nodes:
        await nodes.ready()
        names.addresses = {}  # the nodes keep their connections
        seed = f"127.0.0.1:{settings.nodes[0].port}"
        streams = [f"s-{number}" for number in range(40)]
        async with Client([seed], secret=settings.client_secret, timeout_s=30) as client:
            for stream in streams:
                token = (await client.append(stream, [NewEvent.json("T", stream)])).token
                for how in ({}, {"consistency": "local", "token": token}):
                    assert [one.json() for one in (await client.read_stream(stream, **how)).events] == [
                        stream
                    ]
            followed = set()
            async with client.subscribe() as subscription:
                async for event in subscription:
                    followed.add(event.stream)
                    if followed >= set(streams):
                        break
            handled = set()

            @client.consumer("group")
            async def handle(event, context):
                handled.add(event.stream)

            consuming = asyncio.create_task(handle.run())
            await until(lambda: handled >= set(streams), "the consumer group")
            consuming.cancel()
            await asyncio.wait([consuming])


async def test_the_name_of_the_http_listener_is_an_allowed_host(tmp_path, names):
    names.addresses = {"inside.test": ["127.0.0.1"]}
    settings = replace(settings_in(tmp_path, 1), http_listen="inside.test")
    url = f"http://127.0.0.1:{settings.nodes[0].http_port}/v1/cluster"
    async with running(settings), aiohttp.ClientSession() as http:
        for host, status in (("inside.test", 200), ("other.test", 403)):
            async with http.get(url, headers={"Host": host}) as response:
                assert response.status == status


LOCAL, REMOTE = ["127.0.1.1"], ["192.0.2.1"]


@pytest.mark.parametrize(
    ("listen", "found", "reported"),
    [
        ("", (LOCAL, REMOTE, REMOTE), ["n1"]),
        ("", (LOCAL + REMOTE, REMOTE, REMOTE), []),
        ("0.0.0.0", (LOCAL, REMOTE, REMOTE), []),
        ("127.0.0.1", (REMOTE, REMOTE, REMOTE), []),
        ("0.0.0.0", (REMOTE, LOCAL, REMOTE), ["n2"]),
        ("", (LOCAL, LOCAL, LOCAL), []),
        ("", (LOCAL, None, None), []),
    ],
)
def test_loopback_is_reported_only_where_it_separates_nodes(tmp_path, listen, found, reported):
    settings = replace(named(settings_in(tmp_path, 3)), listen=listen)
    addresses = {node.host: ips for node, ips in zip(settings.nodes, found, strict=True) if ips}
    assert [one.node for one in loopback_hosts(settings, "n1", {listen: [listen], **addresses})] == reported


async def test_the_warning_waits_for_late_names_and_is_logged_once(tmp_path, names, monkeypatch):
    monkeypatch.setattr(loopback_watch, "LOOKUP_RETRY_S", 0.02)
    names.addresses = {"n1.test": LOCAL}
    with capture_logs() as lines:
        watch = warn_about_loopback(named(settings_in(tmp_path, 3)), "n1", structlog.get_logger())
        task = asyncio.create_task(watch)
        asyncio.get_running_loop().call_later(0.05, names.addresses.update, {"n2.test": REMOTE})
        await until(lambda: bool(lines), "the warning")
        names.addresses["n3.test"] = REMOTE
        await task
    assert [(one["host"], one["address"]) for one in lines] == [("n1.test", "127.0.1.1")]


async def test_a_starting_node_warns_about_its_own_name(tmp_path, names, monkeypatch):
    class RemotePeers:
        """Only the check learns the remote address, so that nothing dials it."""

        async def resolve(self, host):
            return names.addresses.get(host, REMOTE)

    monkeypatch.setattr(loopback_watch, "Resolver", RemotePeers)
    names.addresses = {"n1.test": LOCAL}
    with capture_logs() as lines:
        async with running(named(settings_in(tmp_path, 3)), "n1"):
            await until(lambda: any(one.get("address") == "127.0.1.1" for one in lines), "the warning")
