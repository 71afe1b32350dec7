"""Clients and peers connect over slow paths, and past the dead addresses of a name."""

import asyncio
import errno
from contextlib import asynccontextmanager

import pytest

from allsource.client import Client, ConnectionRefused, NewEvent, NoOwner, Unavailable, opening
from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.protocol.redial import error_of_round
from allsource.cluster.sockets import dialling
from allsource.cluster.transport.peers import PeerLinks
from tests.client.fake_node import SECRET, FakeCluster
from tests.cluster.live import Recorder, serve
from tests.cluster.protocol.wire_samples import dialler
from tests.waiting import until

EVENT = NewEvent.json("T", 1)


@pytest.fixture(autouse=True)
def _quickly_overdue(monkeypatch):
    monkeypatch.setattr(dialling, "LOOKUP_OVERDUE_S", 0.03)
    monkeypatch.setattr(dialling, "HANDSHAKE_OVERDUE_S", 0.05)
    monkeypatch.setattr(dialling, "STAGGER_S", 0.01)
    monkeypatch.setattr(opening, "OTHERS_S", 0.01)


@pytest.fixture
async def cluster():
    made = await FakeCluster("n1").start()
    yield made
    await made.stop()


@pytest.fixture
def port(cluster):
    return cluster.addresses["n1"][1]


@pytest.fixture
async def peer():
    server = await serve(Recorder())
    yield server
    await server.close()


@asynccontextmanager
async def linked(host, port):
    told = Recorder()
    links = PeerLinks({"n2": (host, port)}, dialler(), told, lambda: 0.5, connect_timeout_s=0.02)
    links.start()
    try:
        yield told
    finally:
        await links.close()


async def append_at(*addresses, secret=SECRET):
    async with Client(addresses, secret=secret, timeout_s=25) as client:
        assert not (await client.append("s", EVENT)).duplicate


# -- the client


async def test_a_client_waits_for_a_slow_lookup_although_another_seed_is_not_a_node(names, impostors, port):
    names.addresses["a.test"] = ["127.0.0.1"]
    names.hold()
    other = await impostors.garbage("127.0.0.1")
    appending = asyncio.create_task(append_at(f"127.0.0.1:{other}", f"a.test:{port}"))
    await until(lambda: impostors.accepted > 1)
    names.release()
    await appending


async def test_a_client_waits_for_a_slow_handshake(impostors, port):
    await append_at(f"127.0.0.1:{await impostors.slow('127.0.0.1', 0, port, 0.2)}")
    assert impostors.accepted > 1, "newer attempts ran beside the slow one"


async def test_a_slow_rejection_reaches_the_client(impostors, port):
    with pytest.raises(ConnectionRefused) as raised:
        await append_at(f"127.0.0.1:{await impostors.slow('127.0.0.1', 0, port, 0.2)}", secret="wrong")
    assert raised.value.details["reason"] == "wrong_secret"


async def test_a_client_tries_every_address_of_a_name(names, impostors, port):
    await impostors.silent("127.0.0.2", port)
    await impostors.garbage("127.0.0.3", port)
    names.addresses["a.test"] = ["::1", "127.0.0.2", "127.0.0.3", "127.0.0.4", "127.0.0.1"]
    await append_at(f"a.test:{port}")


async def test_the_error_names_each_address_and_its_reason(names, impostors):
    port = await impostors.silent("127.0.0.2")
    names.addresses |= {"a.test": ["127.0.0.2", "127.0.0.3"], "hung.test": []}
    names.hold("hung.test")
    with pytest.raises(Unavailable) as raised:
        await Client([f"a.test:{port}", "hung.test:1", "none.test:1"], secret=SECRET, timeout_s=1).open()
    for fact in (
        "handshake at 127.0.0.2",
        "refused at 127.0.0.3",
        "hung.test:1: the name lookup has not finished",
        "none.test:1: the name lookup failed: unknown name",
    ):
        assert fact in raised.value.message


async def test_a_call_says_why_no_node_is_connected(cluster, port):
    async with Client(f"127.0.0.1:{port}", secret=SECRET) as client:
        await cluster["n1"].kill()
        await until(lambda: client._dialler.failures)
        with pytest.raises(NoOwner, match=f"127.0.0.1:{port}: Connection refused"):
            await client.append("s", EVENT, timeout_s=0.3)


# -- peers


async def test_a_peer_behind_a_slow_tcp_connect_is_reached(peer, monkeypatch):
    connected = dialling._connected

    async def slowly(*arguments):
        await asyncio.sleep(0.2)
        return await connected(*arguments)

    monkeypatch.setattr(dialling, "_connected", slowly)
    async with linked("127.0.0.1", peer.port) as told:
        await until(lambda: told.told("connected"))


async def test_two_slow_addresses_of_one_peer_do_not_close_each_other(names, impostors, peer):
    for ip in ("127.0.0.2", "127.0.0.3"):
        await impostors.slow(ip, peer.port, peer.port, 0.15)
    names.addresses["n2.test"] = ["127.0.0.2", "127.0.0.3"]
    async with linked("n2.test", peer.port) as told:
        await until(lambda: told.told("connected"))
        await until(lambda: len(peer.connections) == 2)
        assert [news[0] for news in told.news] == ["connected"]


async def test_a_peer_is_found_when_its_name_appears_and_when_it_moves(names, peer):
    async with linked("n2.test", peer.port) as told:
        await asyncio.sleep(0.05)
        names.addresses["n2.test"] = ["127.0.0.1"]
        await until(lambda: told.told("connected"))
        moved = await serve(Recorder(), "127.0.0.2", peer.port)
        names.hold()
        names.addresses["n2.test"] = ["127.0.0.2"]
        await peer.close()
        await until(lambda: told.told("refused"), "the last address is tried while the lookup hangs")
        names.release()
        await until(lambda: told.told("connected") == 2)
    await moved.close()


@pytest.mark.parametrize("found", [["127.0.0.2", "127.0.0.3"], ["127.0.0.3", "127.0.0.2"]])
async def test_a_peer_is_not_down_while_one_of_its_addresses_is_silent(names, impostors, found):
    names.addresses["n2.test"] = found
    async with linked("n2.test", await impostors.silent("127.0.0.2")) as told:
        await until(lambda: impostors.accepted > 6)
        assert told.news == []


async def test_an_unexpected_exception_does_not_end_the_dialling(peer, monkeypatch):
    faults, connect = [RuntimeError("once")], dialling.connect

    async def failing(*arguments):
        if faults:
            raise faults.pop()
        await connect(*arguments)

    monkeypatch.setattr(dialling, "connect", failing)
    async with linked("127.0.0.1", peer.port) as told:
        await until(lambda: told.told("connected"))


REFUSED, SILENT = ConnectionRefusedError(), TimeoutError()
UNREACHABLE, NO_IPV6 = OSError(errno.EHOSTUNREACH, ""), OSError(errno.EADDRNOTAVAIL, "")
GARBAGE, REJECTED = ProtocolError("malformed", ""), ProtocolError("wrong_secret", "", by_peer=True)


@pytest.mark.parametrize(
    ("at_ipv6", "at_ipv4", "expected"),
    [
        (REFUSED, REFUSED, REFUSED),
        (NO_IPV6, REFUSED, REFUSED),
        (UNREACHABLE, REFUSED, UNREACHABLE),
        (REFUSED, SILENT, SILENT),
        (GARBAGE, SILENT, SILENT),
        (REFUSED, GARBAGE, GARBAGE),
        (SILENT, REJECTED, REJECTED),
    ],
)
def test_the_error_of_a_name_with_two_addresses(at_ipv6, at_ipv4, expected):
    assert error_of_round({"::1": at_ipv6, "127.0.0.1": at_ipv4}) is expected
