"""Nodes whose addresses changed while they were stopped reconnect, and advertise working addresses."""

import asyncio
from dataclasses import replace

import click
import pytest

from allsource.cli.control.ports import free_ports
from allsource.cli.members.api import ClusterApi
from allsource.client import NewEvent
from allsource.cluster.membership import changes
from allsource.cluster.membership.addresses import Endpoint
from tests.node.members import until
from tests.support.nodes import apply, running

pytestmark = pytest.mark.long


def moved(settings, *node_ids):
    """The settings in which these nodes have other ports."""
    used = {port for node in settings.nodes for port in (node.port, node.http_port)}
    ports = [port for port in free_ports(4 * len(settings.nodes)) if port not in used]
    return replace(
        settings,
        nodes=tuple(
            replace(node, port=ports.pop(), http_port=ports.pop()) if node.id in node_ids else node
            for node in settings.nodes
        ),
    )


async def restart(nodes, settings, *node_ids):
    """Start these nodes with another config file. The other nodes keep theirs."""
    await nodes.stop(*node_ids)
    nodes.settings = settings
    await nodes.start(*node_ids)


async def check_met(nodes):
    """Every node sees all others, and clients and commands that know one node reach them all."""
    listed = nodes.settings.nodes
    right = [("up", f"{one.host}:{one.port}", f"{one.host}:{one.http_port}") for one in listed]
    for node in listed:
        await nodes.shows(
            node.id,
            lambda view: (
                [(one["state"], one["address"], one["http_address"]) for one in view["nodes"]] == right
            ),
        )
    await nodes.ready()
    async with nodes.client("n1") as client:
        await until(lambda: len(client._dispatcher.routes.open) == len(listed), "all connections")
        assert len((await client.read_stream("before")).events) == 1
        await asyncio.gather(*[client.append(f"s-{i}", [NewEvent.json("T", i)]) for i in range(16)])
    async with ClusterApi(replace(nodes.settings, nodes=listed[:1])) as api:
        await api.map()
        assert {one.node for one in await api.statuses()} == {one.id for one in listed}


async def check_applied(nodes):
    found = (await apply(nodes.settings)).members
    assert list(map(Endpoint.of, found)) == list(map(Endpoint.of, changes.members_of(nodes.settings)))


@pytest.mark.parametrize(
    ("size", "movers"),
    [(1, "n1"), (2, "n2"), (3, "n3"), (3, "n2 n3"), (3, "n1 n2 n3")],
)
async def test_moved_nodes_reconnect(tmp_path, size, movers):
    async with running(tmp_path, size) as nodes:
        await restart(nodes, moved(nodes.settings, *movers.split()), *movers.split())
        await check_met(nodes)
        await check_applied(nodes)


async def test_two_nodes_swap_their_addresses(tmp_path):
    async with running(tmp_path, 3) as nodes:
        n1, n2, n3 = nodes.settings.nodes
        swapped = (
            n1,
            replace(n2, port=n3.port, http_port=n3.http_port),
            replace(n3, port=n2.port, http_port=n2.http_port),
        )
        await restart(nodes, replace(nodes.settings, nodes=swapped), "n2", "n3")
        await check_met(nodes)
        await check_applied(nodes)


async def test_a_node_with_a_stale_map_and_a_stale_file_is_found_by_the_others(tmp_path):
    async with running(tmp_path, 3) as nodes:
        old, new = nodes.settings, moved(nodes.settings, "n2", "n3")
        await nodes.stop("n1")
        await restart(nodes, new, "n2", "n3")
        await nodes.ready()
        await check_applied(nodes)
        nodes.settings = old
        await nodes.start("n1")
        nodes.settings = new
        await check_met(nodes)
        await nodes.shows("n1", lambda view: view["map_version"] == 2)


async def test_the_server_refuses_to_cut_off_a_majority_and_survives_one_wrong_address(tmp_path):
    async with running(tmp_path, 3) as nodes:
        await check_met(nodes)
        with pytest.raises(click.ClickException, match=r"\[invalid\]"):
            await apply(moved(nodes.settings, "n2", "n3"))
        assert (await apply(moved(nodes.settings, "n3"))).version == 2
        await restart(nodes, nodes.settings, "n1", "n2", "n3")
        await check_met(nodes)
        await check_applied(nodes)
