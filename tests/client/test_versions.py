"""A client works with nodes of the previous release or later, and refuses older ones."""

from contextlib import asynccontextmanager

import pytest

from allsource import Client, ConnectionRefused, NewEvent
from allsource.cli.control.cluster import ClusterProcess
from allsource.cluster.protocol.requests import ClusterView, DescribeCluster
from allsource.config.load import load_settings
from allsource.config.version import too_old
from tests.client.fake_node import SECRET
from tests.node.users import token_of
from tests.releases.builds import PREVIOUS, RELEASE_0_11, build_of
from tests.releases.stores import config_with_users, reach
from tests.toy_service import ToyService
from tests.waiting import until


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    """The status arrives in time, even on a busy machine."""
    monkeypatch.setattr("allsource.client.monitor._REFRESH_TIMEOUT_S", 60.0)


@asynccontextmanager
async def clients_of(commit, directory):
    """For a node of this commit (None: today's), a client with the secret, and one without `ops`."""
    config = config_with_users(directory)
    _, address, secret = reach(load_settings(config))
    async with ClusterProcess(config) as cluster:
        if commit:
            build_of(commit).put_into(cluster)
        await cluster.start_all()
        yield [Client(address, secret=each, timeout_s=60) for each in (secret, token_of("branch").text)]


@pytest.mark.process
async def test_a_node_before_the_previous_release_is_refused(tmp_path):
    async with clients_of(RELEASE_0_11, tmp_path) as clients:
        for client in clients:
            with pytest.raises(ConnectionRefused) as refused:
                await client.open()
            assert refused.value.details == {"reason": "version"}
            assert refused.value.message == too_old("a", "0.11.0")


@pytest.mark.process
@pytest.mark.parametrize("commit", [PREVIOUS, None], ids=["previous", "today"])
async def test_every_user_connects_to_a_later_node(commit, tmp_path):
    async with clients_of(commit, tmp_path) as clients:
        for client in clients:
            async with client:
                await client.append("branch-1", NewEvent.json("T"))


def report_version(node, version):
    view = ClusterView({**node.service.store.view, "node": node.node_id, "version": version})
    node.service.meet = lambda request, _: view if isinstance(request, DescribeCluster) else ToyService.PASS


async def test_one_old_node_among_the_addresses_is_enough(cluster, monkeypatch):
    monkeypatch.setattr("allsource.client.opening.COMPARE_S", 60.0)
    report_version(cluster["n3"], "0.11.0")
    with pytest.raises(ConnectionRefused, match="n3"):
        await Client([node.address for node in cluster.nodes.values()], secret=SECRET).open()


async def test_an_open_client_refuses_calls_only_while_an_old_node_is_connected(cluster, client):
    def is_refused():
        try:
            client._open_dispatcher()
        except ConnectionRefused:
            return True
        return False

    report_version(cluster["n2"], "0.11.0")
    cluster["n2"].hang_up()
    await until(is_refused)
    with pytest.raises(ConnectionRefused, match="n2"):
        await client.append("s", NewEvent.json("T"))
    report_version(cluster["n2"], "0.12.0")
    cluster["n2"].hang_up()
    await until(lambda: not is_refused())
    await client.append("s", NewEvent.json("T"))
