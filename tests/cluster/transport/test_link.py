"""A link whose path was cut silently is up again soon after the path recovers, without waiting for TCP."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest

from allsource.cluster.protocol.redial import STEADY_AFTER_S
from allsource.cluster.protocol.requests import (
    AppendPart,
    AppendRequest,
    AppendResult,
    ClusterView,
    DescribeCluster,
    Result,
)
from allsource.cluster.sockets import dialling
from allsource.cluster.transport.link import LinkConnection
from allsource.cluster.transport.peers import PeerLinks
from allsource.cluster.transport.server import Server
from allsource.storage.model.chunks import pack_events
from allsource.storage.model.errors import AllsourceError, OutcomeUnknown, Overloaded
from allsource.storage.model.events import BINARY, NewEvent
from tests.addresses import NameServer
from tests.cluster.live import Recorder, Route, serve, until
from tests.cluster.protocol.wire_samples import BEAT, dialler

pytestmark = pytest.mark.usefixtures("hang_up")


class Cut:
    """n1's links to n2, over a route that can be cut."""

    def __init__(self, links: PeerLinks, told: Recorder, route: Route, server: Server) -> None:
        self.links = links
        self.told = told
        self.route = route
        self.server = server
        self.dialled = 0

    @property
    def connections(self) -> list[LinkConnection | None]:
        return [self.links._data["n2"].connection, self.links._beat["n2"].connection]


@asynccontextmanager
async def linked(
    handler: Recorder, monkeypatch: pytest.MonkeyPatch, host: str = "127.0.0.1"
) -> AsyncIterator[Cut]:
    """While the route is cut, connection attempts get no response, because the first packet is lost too."""
    server = await serve(handler)
    route = await Route(server.port).open()
    told = Recorder()
    links = PeerLinks({"n2": (host, route.port)}, dialler(), told, lambda: 0.5, connect_timeout_s=0.02)
    cut = Cut(links, told, route, server)
    original = dialling.connect

    async def connect(
        loop: Any, make: Callable[[], Any], found: Any, address: Any, dial_options: dialling.DialOptions
    ) -> None:
        cut.dialled += 1
        if route.is_cut:
            await asyncio.sleep(dial_options.connect_timeout_s)
            raise TimeoutError
        await original(loop, make, found, address, dial_options)

    monkeypatch.setattr(dialling, "connect", connect)
    links.start()
    await until(lambda: told.told("connected"))
    try:
        yield cut
    finally:
        await links.close()
        await route.close()
        await server.close()


async def test_a_silent_link_is_redialled_until_a_new_connection_is_established(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """After a cut of some seconds the old connection would have stayed silent for seconds more."""
    handler = Recorder()
    async with linked(handler, monkeypatch) as cut:
        old, dialled = cut.connections, cut.dialled
        cut.route.cut()
        cut.links.renew("n2")
        await until(lambda: cut.dialled >= dialled + 6, "an attempt after the other")
        assert cut.connections == old, "and the silent ones are still there: they may be good"
        cut.links.renew("n2")  # however often this is called, each connection has one attempt at a time
        assert cut.told.news == [("connected", "n2", "replica-2")]
        cut.route.heal()
        await until(lambda: not set(cut.connections) & set(old), "new connections in the place of both")
        assert cut.told.told("lost") == 0
        assert cut.told.told("connected") >= 2, "told again: what was under way is lost"
        cut.links.send_beat("n2", BEAT)
        await until(lambda: handler.beats_of == {"n1": [BEAT]})
        assert all(one is not None and one.closing for one in old), "the silent ones are ended"
        assert handler.news == [], "and the peer did not take their end for ours"
        assert len(cut.server._peers) == 2


async def test_dialling_stops_when_a_new_connection_is_established(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with linked(Recorder(), monkeypatch) as cut:
        old = cut.connections
        cut.links.renew("n2")
        await until(lambda: not set(cut.connections) & set(old))
        dialled = cut.dialled
        answers: list[Result | AllsourceError] = []
        cut.links.request("n2", DescribeCluster(), 5000, answers.append)
        await until(lambda: answers)
        assert answers == [ClusterView({"up": True})]
        assert cut.dialled == dialled >= 4  # on a busy machine, more than once for each


async def test_requests_on_a_silent_connection_are_answered_when_it_is_replaced(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with linked(Recorder(), monkeypatch) as cut:
        cut.route.cut()
        answers: list[Result | AllsourceError] = []
        cut.links.request("n2", DescribeCluster(), 60_000, answers.append)
        cut.route.heal()
        cut.links.renew("n2")
        await until(lambda: answers, "it is not waited for until its deadline")
        assert isinstance(answers[0], OutcomeUnknown)


async def test_requests_that_would_overflow_the_connection_are_rejected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Otherwise a dozen concurrent appends of megabytes would overflow the connection, on every retry."""
    async with linked(Recorder(), monkeypatch) as cut:
        before = cut.connections
        cut.links._data["n2"].outgoing_bytes_max = 4 << 20
        chunks = pack_events([NewEvent("T", bytes(1 << 20), encoding=BINARY)], compress=False)
        answers: list[Result | AllsourceError] = []
        for _ in range(8):
            cut.links.request("n2", AppendRequest((AppendPart("s", -1, chunks),)), 60_000, answers.append)
        await until(lambda: len(answers) == 8)
        assert [type(answer) for answer in answers] == [Overloaded] * 6 + [AppendResult] * 2
        assert cut.connections == before


async def test_a_peer_that_died_during_the_cut_is_lost_and_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its FIN never arrives on the silent connection, but the refusal of a new one does."""
    async with linked(Recorder(), monkeypatch) as cut:
        cut.route.cut()
        await cut.route.close()
        cut.route.heal()
        cut.links.renew("n2")
        await until(lambda: cut.told.told("refused"))
        assert [news[0] for news in cut.told.news][:3] == ["connected", "lost", "refused"]
        await cut.route.open()  # to be closed once more


async def test_a_peer_that_replaces_an_old_connection_is_redialled(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The cut affected both directions, and the peer noticed it first. A recent connection is kept, or two
    nodes would trigger each other's renewals forever."""
    async with linked(Recorder(), monkeypatch) as cut:
        young = cut.connections
        both = (cut.links._data["n2"], cut.links._beat["n2"])
        for one in both:
            one._up_since = asyncio.get_running_loop().time()  # however long a busy machine took
        cut.links.peer_dialled_in("n2", again=True)
        await asyncio.sleep(0)
        assert cut.connections == young
        assert cut.dialled == 2
        for one in both:
            one._up_since -= STEADY_AFTER_S
        cut.links.peer_dialled_in("n2")
        assert cut.dialled == 2, "a first connection says nothing of ours"
        cut.links.peer_dialled_in("n2", again=True)
        await until(lambda: not set(cut.connections) & set(young))


async def test_a_failed_name_lookup_does_not_delay_a_renewal(
    monkeypatch: pytest.MonkeyPatch, names: NameServer
) -> None:
    """The same cut may make the name server unreachable, so its last result is used."""
    names.addresses["n2.test"] = ["127.0.0.1"]
    async with linked(Recorder(), monkeypatch, "n2.test") as cut:
        old = cut.connections
        names.hold()
        monkeypatch.setattr(dialling, "LOOKUP_OVERDUE_S", 10_000.0)
        cut.links.renew("n2")
        await until(lambda: not set(cut.connections) & set(old))
        assert names.waiting


async def test_closing_ends_a_renewal_too(monkeypatch: pytest.MonkeyPatch) -> None:
    for turns in range(20):
        async with linked(Recorder(), monkeypatch) as cut:
            cut.links.renew("n2")
            for _ in range(turns):
                await asyncio.sleep(0)
        assert not cut.server.connections
