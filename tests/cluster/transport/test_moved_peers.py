"""A link finds a peer at any of its candidate addresses."""

import socket
from contextlib import asynccontextmanager, closing

import pytest

from allsource.cluster.protocol.handshake import DiallerConfig
from allsource.cluster.transport.peers import PeerLinks
from allsource.storage.model.identity import Identity
from tests.cluster.live import Recorder, serve, until
from tests.cluster.protocol.wire_samples import CLUSTER, N1, SECRET, START_1, Memory, acceptor

pytestmark = pytest.mark.usefixtures("hang_up")


def at(port):
    return "127.0.0.1", port


@pytest.fixture
def unused():
    """A port that refuses connections."""
    with closing(socket.socket()) as held:
        held.bind(at(0))
        yield held.getsockname()[1]


@asynccontextmanager
async def linked(in_map, others, **config):
    """Links of n1 to n2, which has the port `in_map` and may have one of `others`."""
    told = Recorder()
    dial = DiallerConfig(**{"secret": SECRET, "identity": N1, "memory": Memory(START_1), **config})
    links = PeerLinks(
        {"n2": at(in_map)}, dial, told, lambda: 0.5, alternatives=lambda peer: list(map(at, others))
    )
    links.start()
    try:
        yield links, told
    finally:
        await links.close()


async def test_a_peer_is_found_at_an_alternative_address_and_its_loss_is_reported(unused):
    server = await serve(Recorder())
    async with linked(unused, [server.port]) as (links, told):
        await until(lambda: links.reached_at("n2") == at(server.port))
        refused = told.told("refused")
        await server.close()
        await until(lambda: told.told("refused") > refused)
        assert links.reached_at("n2") is None


async def test_another_member_at_the_old_address_is_skipped():
    other = await serve(Recorder(), accept=acceptor(identity=Identity(CLUSTER, "n3", "replica-3", 1)))
    server = await serve(Recorder())
    async with linked(other.port, [server.port]) as (links, _):
        await until(lambda: links.reached_at("n2") == at(server.port))
    await server.close()
    await other.close()


async def test_a_wrong_address_in_a_new_map_does_not_end_a_connection_that_works(unused):
    handler = Recorder()
    server = await serve(handler)
    async with linked(server.port, [server.port]) as (links, told):
        await until(lambda: told.told("connected"))
        links.set_members({"n2": at(unused)})
        links.renew("n2")
        await until(lambda: told.told("connected") >= 2)
        assert (told.told("lost"), told.told("refused")) == (0, 0)
    await server.close()


async def test_an_announced_address_is_dialled(unused):
    server, others = await serve(Recorder()), []
    async with linked(unused, others) as (links, told):
        await until(lambda: told.told("refused"))
        others.append(server.port)
        links.announced("n2", at(server.port))
        await until(lambda: links.reached_at("n2") == at(server.port))
    await server.close()


async def test_a_wrong_secret_at_an_alternative_address_is_reported(unused):
    server = await serve(Recorder())
    async with linked(unused, [server.port], secret="another secret of some length") as (_, told):
        await until(lambda: "wrong_secret" in repr(told.news))
    await server.close()


@pytest.mark.parametrize("listens_at", [("db-1", 7101, 8101), None])
async def test_the_acceptor_learns_where_the_dialler_listens(listens_at):
    heard = []
    server = await serve(Recorder(), on_peer=lambda hello, again: heard.append(hello.listens_at))
    async with linked(server.port, [], listens_at=listens_at):
        await until(lambda: heard)
    assert heard[0] == listens_at
    await server.close()
