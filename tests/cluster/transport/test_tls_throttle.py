"""The TLS throttle delivers all data, and a flood of small records cannot block the loop."""

import asyncio
import random
import socket
import ssl
from collections.abc import Callable
from pathlib import Path
from typing import cast

import pytest
import uvloop

from allsource.cluster.protocol.certificate_names import CertificateSubject
from allsource.cluster.sockets.tls import trusting
from allsource.cluster.transport.accept_budget import AcceptBudget
from allsource.cluster.transport.certificates import NodeCertificates
from allsource.cluster.transport.tls_throttle import (
    FULL_BYTES,
    PIECE_BYTES,
    IterationBudgets,
    Records,
    encrypt,
)
from tests.cluster.certificates import CLUSTER, CertificateAuthorities

SMALL, LARGE = 20_000, 4 << 20
RECORD_BYTES_MIN = 23
"""The size of a record with one byte of data: a 5-byte header, its type, and a 16-byte tag."""


@pytest.mark.long
def test_records_are_counted_wherever_the_bytes_are_split() -> None:
    chance = random.Random(12)
    sizes = [chance.choice((0, 1, 22, 300, 16_401)) for _ in range(200)]
    said = b"".join(b"\x17\x03\x03" + size.to_bytes(2, "big") + bytes(size) for size in sizes)
    for longest in (1, 7, 100, 70_000):
        records, at, found = Records(), 0, 0
        while at < len(said):
            end = at + chance.randint(1, longest)
            found += records.count(memoryview(said)[at:end])
            at = end
        assert found == len(sizes)


def turns() -> IterationBudgets:
    return IterationBudgets(*[AcceptBudget(1, asyncio.get_running_loop()) for _ in range(2)])


class Reader(asyncio.Protocol):
    """Reads until it has the expected number of bytes, with occasional pauses."""

    def __init__(self, most: int) -> None:
        self._loop = asyncio.get_running_loop()
        self._most = most
        self.got = bytearray()
        self.times = self.most_at_once = 0
        self.has_all = self._loop.create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        self.got += data
        self.times += 1
        self.most_at_once = max(self.most_at_once, len(data))
        if self.times % 10 == 1:
            self.transport.pause_reading()
            self._rest(20)
        if len(self.got) >= self._most:
            self.has_all.set_result(None)

    def _rest(self, turns: int) -> None:
        if turns:
            self._loop.call_soon(self._rest, turns - 1)
        else:
            self.transport.resume_reading()


def say(connection: socket.socket, trust: ssl.SSLContext, pieces: list[bytes]) -> None:
    """Send the pieces all at once, each in its own record."""
    from_server, to_server = ssl.MemoryBIO(), ssl.MemoryBIO()
    talking = trust.wrap_bio(from_server, to_server, server_hostname="localhost")
    while True:
        try:
            talking.do_handshake()
            break
        except ssl.SSLWantReadError:
            connection.sendall(to_server.read())
            from_server.write(connection.recv(1 << 16))
    for piece in pieces:
        talking.write(piece)
    connection.sendall(to_server.read())


@pytest.mark.long
@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop])
def test_small_records_are_throttled_and_large_ones_are_not(
    tmp_path: Path, new_loop: Callable[[], asyncio.AbstractEventLoop]
) -> None:
    """OpenSSL may need 40 us for a 27-byte record, so an unthrottled burst could block the loop for a
    second."""
    authorities = CertificateAuthorities(tmp_path)
    held = NodeCertificates(authorities.files("n1"), CertificateSubject(CLUSTER, "node", "n1")).now
    trust = trusting(authorities.place / "nodes-ca.pem")

    async def read(pieces: list[bytes]) -> Reader:
        """Return the reader once it has read all the pieces."""
        ours, theirs = socket.socketpair()
        ours.setblocking(False)
        readers: list[Reader] = []
        said = b"".join(pieces)

        def make() -> Reader:
            readers.append(Reader(len(said)))
            return readers[0]

        saying = asyncio.create_task(asyncio.to_thread(say, theirs, trust, pieces))
        await encrypt(ours, make, held.peer_port, turns(), 30.0)
        await asyncio.wait_for(readers[0].has_all, 60)
        await saying
        assert readers[0].got == said
        readers[0].transport.abort()
        theirs.close()
        return readers[0]

    async def run() -> None:
        small = [bytes([i % 256]) for i in range(SMALL)]
        assert (await read(small)).most_at_once <= (FULL_BYTES + PIECE_BYTES) // RECORD_BYTES_MIN
        assert (await read([random.Random(1).randbytes(LARGE)])).times < LARGE // PIECE_BYTES // 4

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(run())


async def test_a_chain_of_a_hundred_certificates_is_rejected(tmp_path: Path) -> None:
    """Each takes a third of a millisecond to check, even if one would have been enough."""
    authorities = CertificateAuthorities(tmp_path)
    held = NodeCertificates(authorities.files("n1"), CertificateSubject(CLUSTER, "node", "n1")).now
    cert, key = authorities.certify(CertificateSubject(CLUSTER, "user", "orders"), by=authorities.clients)
    trust = trusting(authorities.place / "nodes-ca.pem")
    made: list[Reader] = []

    async def connect(timeout_s: float) -> None:
        trust.load_cert_chain(cert, key)
        ours, theirs = socket.socketpair()
        ours.setblocking(False)
        saying = asyncio.create_task(asyncio.to_thread(say, theirs, trust, []))

        def make() -> Reader:
            made.append(Reader(1))
            return made[-1]

        try:
            await encrypt(ours, make, held.peer_port, turns(), timeout_s)
        finally:
            await saying
            theirs.close()

    await connect(30.0)
    [accepted] = made
    accepted.transport.abort()
    cert.write_bytes(cert.read_bytes() + (authorities.place / "clients-ca.pem").read_bytes() * 100)
    with pytest.raises(ConnectionAbortedError):
        await connect(0.5)
    assert len(made) == 1
