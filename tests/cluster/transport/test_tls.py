"""TLS between nodes: authentication by certificate, reloading, and limits on unauthenticated
connections."""

import asyncio
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import NoReturn

import pytest

from allsource.cluster.protocol.certificate_names import CertificateSubject
from allsource.cluster.protocol.requests import ClusterView, DescribeCluster
from allsource.cluster.sockets.tls import trusting
from allsource.cluster.transport import certificates as certificates_module
from allsource.cluster.transport import listener
from allsource.cluster.transport.certificates import (
    BadCertificates,
    CertificateFiles,
    NodeCertificates,
)
from allsource.cluster.transport.peers import PeerLinks
from tests.cluster.certificates import CLUSTER, EXPIRED, CertificateAuthorities
from tests.cluster.live import Caller, Recorder, ended, serve, until
from tests.cluster.protocol.wire_samples import client, dialler
from tests.support.tls import certificates, connect_raw, forged, rejection_reason

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("hang_up")]


@pytest.fixture
def authorities(tmp_path: Path) -> CertificateAuthorities:
    return CertificateAuthorities(tmp_path / "papers")


@asynccontextmanager
async def tls_pair(
    server: NodeCertificates | None, dials: NodeCertificates | None
) -> AsyncIterator[tuple[Recorder, Recorder]]:
    """n1 dials n2 until the test ends. Records the events of n2's handler and of n1's listener."""
    handler, told = Recorder(), Recorder()
    running = await serve(handler, certificates=server)
    links = PeerLinks({"n2": ("127.0.0.1", running.port)}, dialler(), told, lambda: 0.5, certificates=dials)
    links.start()
    try:
        yield handler, told
    finally:
        await links.close()
        await running.close()


async def test_nodes_with_certificates_connect(authorities: CertificateAuthorities) -> None:
    n1, n2 = certificates(authorities.files("n1")), certificates(authorities.files("n2"))
    async with tls_pair(n2, n1) as (handler, told):
        await until(lambda: told.told("connected"))
        assert handler.beats_of == {}
    async with tls_pair(n2, n1) as (handler, told):
        await until(lambda: told.told("connected"))


async def test_a_slow_tls_handshake_succeeds_after_dead_addresses(
    authorities, names, impostors, monkeypatch
):
    monkeypatch.setattr("allsource.cluster.sockets.dialling.HANDSHAKE_OVERDUE_S", 0.03)
    n1, n2 = certificates(authorities.files("n1")), certificates(authorities.files("n2"))
    running, told = await serve(Recorder(), certificates=n2), Recorder()
    await impostors.silent("127.0.0.2", running.port)
    await impostors.garbage("127.0.0.3", running.port)
    await impostors.slow("127.0.0.4", running.port, running.port, 0.15)
    names.addresses["n2.test"] = ["127.0.0.2", "127.0.0.3", "127.0.0.4"]
    links = PeerLinks({"n2": ("n2.test", running.port)}, dialler(), told, lambda: 0.5, certificates=n1)
    links.start()
    try:
        await until(lambda: told.news)
        assert told.news[0][0] == "connected"
    finally:
        await links.close()
        await running.close()


async def refusal(server: NodeCertificates | None, dials: NodeCertificates | None) -> str | None:
    async with tls_pair(server, dials) as (handler, told):
        await until(lambda: rejection_reason(told))
        assert not told.told("connected")
        assert handler.beats_of == {}
        assert handler.messages_of == {}
        return rejection_reason(told)


async def test_a_nodes_identity_must_match_its_certificate(authorities: CertificateAuthorities) -> None:
    n2 = certificates(authorities.files("n2"))
    assert await refusal(n2, certificates(authorities.files("n3"))) == "wrong_certificate"


async def test_the_dialler_verifies_which_node_it_reached(authorities: CertificateAuthorities) -> None:
    n1 = certificates(authorities.files("n1"))
    assert await refusal(certificates(authorities.files("n3")), n1) == "wrong_certificate"


async def test_a_client_ca_cannot_certify_a_node(
    authorities: CertificateAuthorities, monkeypatch: pytest.MonkeyPatch
) -> None:
    n2 = certificates(authorities.files("n2"))
    impostor = forged(monkeypatch, authorities.files("n1", by=authorities.clients))
    assert await refusal(n2, impostor) == "wrong_certificate"
    assert await refusal(impostor, n2) == "tls"


async def test_an_expired_certificate_is_rejected(
    authorities: CertificateAuthorities, monkeypatch: pytest.MonkeyPatch
) -> None:
    n1 = certificates(authorities.files("n1"))
    assert await refusal(forged(monkeypatch, authorities.files("n2", period=EXPIRED)), n1) == "tls"


async def test_a_node_without_tls_is_told_that_it_is_needed(authorities: CertificateAuthorities) -> None:
    assert await refusal(certificates(authorities.files("n2")), None) == "tls_needed"


async def test_a_node_with_tls_never_falls_back_to_plaintext(authorities: CertificateAuthorities) -> None:
    assert await refusal(None, certificates(authorities.files("n1"))) == "tls"


async def test_new_files_are_reloaded_and_invalid_ones_are_reported_once(
    authorities: CertificateAuthorities,
) -> None:
    now, changes = [0.0], []
    files = authorities.files("n1")
    held = NodeCertificates(
        files, CertificateSubject(CLUSTER, "node", "n1"), on_change=changes.append, clock=lambda: now[0]
    )
    before = held.now

    def look() -> object:
        now[0] += 2
        return held.now

    assert look() is before
    files.key.write_text("half a key")
    assert look() is before, "the old ones stay in use"
    assert look() is before
    assert [type(change) for change in changes] == [BadCertificates]
    authorities.files("n1")
    after = look()
    assert after is not before
    assert changes[1:] == [None]


async def test_invalid_files_are_retried_even_if_unchanged(
    authorities: CertificateAuthorities, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`chown` changes neither the files' time nor their size, so the node must retry without seeing a
    change."""
    now, changes = [0.0], []
    files = authorities.files("n1")
    held = NodeCertificates(
        files, CertificateSubject(CLUSTER, "node", "n1"), on_change=changes.append, clock=lambda: now[0]
    )
    before = held.now
    authorities.files("n1")

    def may_not(_: CertificateFiles) -> NoReturn:
        raise BadCertificates("n1.key cannot be read: Permission denied")

    with monkeypatch.context() as patch:
        patch.setattr(certificates_module, "read_contexts", may_not)
        for _ in range(3):
            now[0] += 2
            assert held.now is before
    now[0] += 2
    assert held.now is not before
    assert [type(change) for change in changes] == [BadCertificates, type(None)]


async def test_a_ca_is_rotated_while_nodes_stay_connected(authorities: CertificateAuthorities) -> None:
    """Trust both CAs, then present the new CA's certificates, then remove the old CA."""
    now = [0.0]
    old, new = authorities.nodes, CertificateAuthorities(authorities.place / "new").nodes

    def node(name: str) -> NodeCertificates:
        return certificates(authorities.files(name), lambda: now[0])

    n1, n2 = node("n1"), node("n2")
    steps: list[Callable[[], object]] = [
        lambda: authorities.write("nodes-ca.pem", old, new),
        lambda: authorities.files("n1", by=new),
        lambda: authorities.files("n2", by=new),
        lambda: authorities.write("nodes-ca.pem", new),
    ]
    for step in steps:
        step()
        now[0] += 2
        async with tls_pair(n2, n1) as (_, told):
            await until(lambda told=told: told.told("connected"))
            assert rejection_reason(told) is None
    with pytest.raises(BadCertificates, match="refused"):
        certificates(authorities.files("n1", by=old))


def test_every_connection_presents_a_certificate(authorities: CertificateAuthorities) -> None:
    """A resumed session has no chain that identifies the issuing CA."""
    held, talks = certificates(authorities.files("n1")).now, trusting(authorities.place / "nodes-ca.pem")
    for port in (held.peer_port, held.http):
        first = connect_in_memory(port, talks, None)
        assert not connect_in_memory(port, talks, first.session).session_reused


def connect_in_memory(
    server: ssl.SSLContext, client: ssl.SSLContext, session: ssl.SSLSession | None
) -> ssl.SSLObject:
    """An in-memory connection. The client has read some data, and therefore all session tickets."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    accepting = server.wrap_bio(to_server, to_client, server_side=True)
    talking = client.wrap_bio(to_client, to_server, server_hostname="localhost", session=session)
    for side in (talking, accepting, talking, accepting):
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    accepting.write(b"x")
    assert talking.read(1) == b"x"
    return talking


def test_an_invalid_file_gives_a_specific_error(authorities: CertificateAuthorities) -> None:
    files = authorities.files("n1")
    with pytest.raises(BadCertificates, match=r"none\.pem.*cannot be read"):
        certificates(files._replace(peer_ca=authorities.place / "none.pem"))
    other = authorities.files("n2")
    with pytest.raises(BadCertificates, match="certs check"):
        certificates(files._replace(key=other.key))


# unauthenticated connections


async def test_pending_handshakes_evict_only_each_other(authorities: CertificateAuthorities) -> None:
    handler, told = Recorder(), Recorder()
    server = await serve(handler, certificates=certificates(authorities.files("n2")), unauthenticated_max=4)
    links = PeerLinks(
        {"n2": ("127.0.0.1", server.port)},
        dialler(),
        told,
        lambda: 0.5,
        certificates=certificates(authorities.files("n1")),
    )
    silent = [await connect_raw(server) for _ in range(12)]
    links.start()
    try:
        await until(lambda: told.told("connected"))
        ends = await asyncio.gather(*[reader.read() for reader, _ in silent[:8]])
        assert ends == [b""] * 8
    finally:
        for _, writer in silent:
            writer.close()
        await links.close()
        await server.close()


async def test_a_new_connection_does_not_evict_itself(authorities: CertificateAuthorities) -> None:
    """If its handshake and its connection both counted, a finished handshake could evict its own
    connection."""
    server = await serve(
        Recorder(), certificates=certificates(authorities.files("n2")), unauthenticated_max=1
    )
    caller = await Caller(client()).connect(server.port, trusting(authorities.place / "nodes-ca.pem"))
    assert await caller.ask(1, DescribeCluster()) == ClusterView({"up": True})
    caller.close()
    await server.close()


async def test_an_evicted_connection_does_not_wait_for_its_handshake(
    authorities: CertificateAuthorities, monkeypatch: pytest.MonkeyPatch
) -> None:
    """More connections are accepted per iteration than handshakes start. If evicted ones kept their
    descriptors while queued, a flood would leave none for the database."""
    monkeypatch.setattr(listener, "HANDSHAKES_PER_ITERATION", 0)
    server = await serve(
        Recorder(), certificates=certificates(authorities.files("n2")), unauthenticated_max=4
    )
    listening = server._listener
    assert listening is not None
    flood = []
    for _ in range(40):
        reader, writer = await connect_raw(server)
        writer.write(b"\x16")
        flood.append((reader, writer))
    for reader, _ in flood[:-4]:
        assert await ended(reader) == b""
    await until(lambda: len(listening._tasks) == 4)
    for _, writer in flood:
        writer.close()
    await server.close()


async def test_unread_tls_output_counts_towards_the_memory_budget(
    authorities: CertificateAuthorities,
) -> None:
    """TLS does not count what it has passed to the socket, so a thousand clients that read nothing could
    hold gigabytes outside the budget."""
    handler = Recorder()
    handler.answer = lambda _: ClusterView({"much": "x" * 12_000_000})
    server = await serve(handler, certificates=certificates(authorities.files("n2")))
    deaf = await Caller(client()).connect(server.port, trusting(authorities.place / "nodes-ca.pem"))
    deaf.writer.transport.pause_reading()  # type: ignore[attr-defined]
    deaf.session.request(1, 5000, DescribeCluster())
    deaf.flush()
    await until(lambda: server.memory.total > 1 << 20)
    deaf.writer.transport.resume_reading()  # type: ignore[attr-defined]
    assert isinstance(await deaf.answer(1), ClusterView)
    await until(lambda: server.memory.total == 0)
    deaf.close()
    await server.close()


async def test_a_stalled_handshake_times_out(
    authorities: CertificateAuthorities, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listener, "HANDSHAKE_TIMEOUT_S", 0.05)
    troubles: list[str] = []
    server = await serve(
        Recorder(),
        certificates=certificates(authorities.files("n2")),
        on_error=lambda why, _origin: troubles.append(why),
    )
    for beginning in (b"", b"\x16", b"\x16\x03\x01\x02\x00\x01"):
        reader, writer = await connect_raw(server)
        writer.write(beginning)
        with suppress(ConnectionError):
            assert await reader.read() == b""
        writer.close()
    await until(lambda: len(troubles) == 3)
    await server.close()


async def test_old_versions_of_tls_are_rejected(authorities: CertificateAuthorities) -> None:
    server = await serve(Recorder(), certificates=certificates(authorities.files("n2")))
    context = ssl.create_default_context(cafile=authorities.place / "nodes-ca.pem")
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    with pytest.raises((ssl.SSLError, ConnectionError)):
        await asyncio.open_connection("127.0.0.1", server.port, ssl=context)
    await server.close()


async def test_rejected_handshakes_are_logged(
    authorities: CertificateAuthorities, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With a foreign CA or an expired certificate, the caller never gets to send a frame."""
    troubles: list[tuple[str, str]] = []
    handler, told = Recorder(), Recorder()
    server = await serve(
        handler,
        certificates=certificates(authorities.files("n2")),
        on_error=lambda *what: troubles.append(what),
    )
    foreign = CertificateAuthorities(authorities.place / "foreign")
    for files, reason in (
        (foreign.files("n1")._replace(peer_ca=authorities.place / "nodes-ca.pem"), "local issuer"),
        (authorities.files("n1", period=EXPIRED), "expired"),
    ):
        links = PeerLinks(
            {"n2": ("127.0.0.1", server.port)},
            dialler(),
            told,
            lambda: 0.5,
            certificates=forged(monkeypatch, files),
        )
        links.start()
        await until(lambda reason=reason: any(reason in why for why, _ in troubles))
        await links.close()
    assert {origin for _, origin in troubles} == {"127.0.0.1"}
    assert told.news == handler.news == []
    await server.close()


async def test_a_user_is_not_a_node(
    authorities: CertificateAuthorities, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This holds even for a user certificate from the node CA, which should never issue one."""
    files = authorities.files("n1")
    cert, key = authorities.certify(CertificateSubject(CLUSTER, "user", "impostor"))
    dials = forged(monkeypatch, files._replace(cert=cert, key=key))
    assert await refusal(certificates(authorities.files("n2")), dials) == "wrong_certificate"
