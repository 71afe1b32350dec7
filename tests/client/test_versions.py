"""A client works with nodes of the previous release or later, and refuses older ones."""

from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from allsource import Client, ConnectionRefused, NewEvent
from allsource.cli.control.cluster import ClusterProcess
from allsource.cluster.protocol.handshake_frames import Profile
from allsource.config.load import load_settings
from allsource.config.version import VERSION, too_old
from tests.client.fake_node import SECRET
from tests.node.users import token_of
from tests.releases.builds import PREVIOUS, RELEASE_0_12, build_of
from tests.releases.stores import config_with_users, reach
from tests.waiting import until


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
    async with clients_of(RELEASE_0_12, tmp_path) as clients:
        for client in clients:
            with pytest.raises(ConnectionRefused) as refused:
                await client.open()
            assert refused.value.details == {"reason": "version"}
            assert too_old("a", None) in refused.value.message


@pytest.mark.process
@pytest.mark.parametrize("commit", [PREVIOUS, None], ids=["previous", "today"])
async def test_every_user_connects_to_a_later_node(commit, tmp_path):
    async with clients_of(commit, tmp_path) as clients:
        for client in clients:
            async with client:
                await client.append("branch-1", NewEvent.json("T"))


def report_version(node, version, monkeypatch):
    config = replace(node.acceptor(), profile=Profile(version, 0, {}))
    monkeypatch.setattr(node, "acceptor", lambda: config)
    node.hang_up()


async def test_an_old_node_is_left_out_until_it_is_upgraded_and_the_others_serve(cluster, monkeypatch):
    report_version(cluster["n2"], "0.11.0", monkeypatch)
    addresses = [node.address for node in cluster.nodes.values()]
    async with Client(addresses, secret=SECRET, timeout_s=60) as client:
        connected = client._dispatcher.routes.open
        await until(lambda: "0.11.0" in client._dialler.reasons() and len(connected) == 2)
        await client.cluster()
        assert not cluster["n2"].requests
        report_version(cluster["n2"], VERSION, monkeypatch)
        await until(lambda: "n2" in connected)
