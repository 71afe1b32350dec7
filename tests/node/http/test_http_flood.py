"""Floods of hostile connections: the HTTP listener bounds its connection slots, its memory and its work per
loop iteration.
"""

import asyncio
import gc
import json
import socket
import ssl
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from structlog.testing import capture_logs

from allsource.cluster.protocol.certificate_names import CertificateSubject
from allsource.cluster.protocol.requests import AppendPart, AppendRequest
from allsource.cluster.sockets.tls import trusting
from allsource.cluster.transport.certificates import NodeCertificates
from allsource.config.schema import Limits
from allsource.node.http import json_bodies
from allsource.node.http import responses as answers
from allsource.node.http.connection import PIPELINED_BYTES_MAX, HttpConnection
from allsource.node.http.listener import PACKETS_PER_TURN, ListenerLimits
from allsource.node.http.timeouts import Timeouts
from allsource.storage.model.chunks import pack_events
from allsource.storage.model.events import BINARY, NewEvent
from tests.cluster.certificates import CLUSTER, CertificateAuthorities
from tests.node.http_listener import RecordingListener, post
from tests.toy_service import ToyService
from tests.waiting import until

pytestmark = pytest.mark.long

KIB, MIB = 1 << 10, 1 << 20
BODY = json.dumps({"events": [{"type": "T", "data": 1}]}).encode()
GET = b"GET /v1/streams/s/events HTTP/1.1\r\nHost: localhost\r\n\r\n"
HASTY = Timeouts(head_s=0.1, idle_s=0.1, window_s=0.05, closing_s=0.1, poll_s=0.02)
"""Timeouts that drop every slow client. Only tests that wait for the disconnect use them."""
CALM = Timeouts(*[600.0] * 3, 0, 600.0, 0.02)


@asynccontextmanager
async def open_listener(
    limits: ListenerLimits, of_appends: Limits | None = None, certificates: NodeCertificates | None = None
) -> AsyncIterator[RecordingListener]:
    with capture_logs() as logged:
        listener = RecordingListener(limits, of_appends, certificates)
        listener.logged = logged
        await listener.server.start()
        try:
            yield listener
        finally:
            await listener.server.stop()
        assert listener.server.held_bytes == 0


Connections = list[tuple[asyncio.StreamReader, asyncio.StreamWriter]]


def hang_up(*connections: tuple[asyncio.StreamReader, asyncio.StreamWriter]) -> None:
    for _, writer in connections:
        writer.transport.abort()


async def ended(listener: RecordingListener, connections: Connections) -> None:
    """Check that the listener closed all these connections, and holds nothing for them."""
    await until(lambda: not listener.server.connections)
    assert listener.server.held_bytes == 0
    hang_up(*connections)


# -- time


@pytest.mark.parametrize("head", [b"", b"GET / HT", b"GET / HTTP/1.1\r\nX-A: "])
async def test_endless_headers_are_dropped_although_bytes_keep_arriving(head: bytes) -> None:
    async with open_listener(ListenerLimits(timeouts=HASTY)) as listener:
        connections = [await listener.send(head) for _ in range(20)]

        async def drip() -> None:
            while True:
                for _, writer in connections if head else []:
                    writer.write(b"x")
                await asyncio.sleep(0.01)

        dripping = asyncio.create_task(drip())
        await until(lambda: not listener.server.connections)
        dripping.cancel()
        await ended(listener, connections)


async def test_stalled_bodies_are_dropped_and_their_memory_is_freed() -> None:
    async with open_listener(ListenerLimits(timeouts=HASTY)) as listener:
        connections = [await listener.send(post(b" " * 64 * KIB, length=MIB)) for _ in range(20)]
        await ended(listener, connections)
        assert listener.service.seen == []


async def test_clients_that_do_not_read_are_dropped_and_their_memory_is_freed() -> None:
    async with open_listener(ListenerLimits(timeouts=HASTY)) as listener:
        fill(listener.service, MIB, 4)
        connections = []
        for _ in range(10):
            reader, writer = await listener.send(b"")
            writer.transport.pause_reading()  # type: ignore[attr-defined]
            writer.write(GET * 20)
            connections.append((reader, writer))
        await ended(listener, connections)


async def test_idle_connections_are_closed_in_time() -> None:
    async with open_listener(ListenerLimits(timeouts=HASTY)) as listener:
        connections = [await listener.send(post(BODY, close=False)) for _ in range(5)]
        await until(lambda: listener.told == [201] * 5)
        await ended(listener, connections)


async def test_a_client_that_is_quick_enough_is_left_alone() -> None:
    async with open_listener(ListenerLimits(timeouts=CALM)) as listener:
        reader, writer = await listener.send(b"")
        for version in range(1, 4):
            for byte in post(BODY, close=False):
                writer.write(bytes((byte,)))
                await writer.drain()
            head = await reader.readuntil(b"\r\n\r\n")
            length = int(head.lower().partition(b"content-length: ")[2].split()[0])
            assert json.loads(await reader.readexactly(length))["last_version"] == version
        hang_up((reader, writer))


# -- bytes


def fill(service: ToyService, size: int, events: int) -> None:
    made = [NewEvent("T", b"x" * (size // events), encoding=BINARY) for _ in range(events)]
    service.store.append(AppendRequest((AppendPart("s", -1, pack_events(made)),)))


async def test_bodies_beyond_the_budget_are_503_before_they_are_read() -> None:
    async with open_listener(ListenerLimits(held_bytes_max=MIB, timeouts=CALM)) as listener:
        stalled = await listener.send(post(b" " * 900 * KIB, length=1000 * KIB))
        await until(lambda: listener.server.held_bytes > 900 * KIB)
        status, headers, body = await listener.answer(post(b"", length=512 * KIB, close=False))
        assert (status, headers["Retry-After"]) == (503, "1")
        answer = json.loads(body)
        assert (answer["error"], answer["definite"]) == ("overloaded", True)
        assert (await listener.answer(post(BODY)))[0] == 201
        hang_up(stalled)
        await until(lambda: listener.server.held_bytes == 0)
        assert (await listener.answer(post(BODY.ljust(512 * KIB))))[0] == 201


async def test_bodies_without_a_length_are_503_when_the_budget_is_used_up() -> None:
    async with open_listener(ListenerLimits(held_bytes_max=MIB, timeouts=CALM)) as listener:
        head = post(b"").replace(b"Content-Length: 0", b"Transfer-Encoding: chunked")
        chunk = b"10000\r\n" + b" " * 64 * KIB + b"\r\n"
        peak = 0

        async def one() -> bytes:
            nonlocal peak
            reader, writer = await listener.send(head)
            try:
                for _ in range(40):
                    writer.write(chunk)
                    await writer.drain()
                    peak = max(peak, listener.server.held_bytes)
                    await asyncio.sleep(0)
                return await reader.readline()
            except ConnectionError:
                return b""
            finally:
                writer.transport.abort()

        answers = await asyncio.gather(*[one() for _ in range(10)])
        assert peak <= MIB
        assert all(b" 503 " in answer or not answer for answer in answers)
        await until(lambda: not listener.server.connections)
        assert (await listener.answer(post(BODY)))[0] == 201


async def test_unread_responses_never_exceed_the_budget() -> None:
    limits = ListenerLimits(held_bytes_max=8 * MIB, timeouts=CALM)
    async with open_listener(limits) as listener:
        fill(listener.service, MIB, 4)
        connections = []
        for _ in range(30):
            reader, writer = await listener.send(b"")
            writer.transport.pause_reading()  # type: ignore[attr-defined]
            writer.write(GET * 10)
            connections.append((reader, writer))
        await until(lambda: 503 in listener.told)
        assert listener.server.held_bytes <= 8 * MIB
        hang_up(*connections)
        await until(lambda: listener.server.held_bytes == 0)
        assert (await listener.answer(GET.replace(b"\r\n\r\n", b"\r\nConnection: close\r\n\r\n")))[0] == 200


async def test_one_unread_response_above_the_budget_leaves_room_for_requests() -> None:
    async with open_listener(ListenerLimits(held_bytes_max=MIB, timeouts=CALM)) as listener:
        fill(listener.service, 3 * MIB, 4)
        reader, writer = await listener.send(GET)
        await reader.readuntil(b"\r\n\r\n")
        assert (await listener.answer(post(BODY)))[0] == 201
        assert (await listener.answer(GET.replace(b"\r\n\r\n", b"\r\nConnection: close\r\n\r\n")))[0] == 503
        assert MIB // 2 < listener.server.held_bytes < MIB
        hang_up((reader, writer))


async def test_only_one_response_at_a_time_is_charged_less_than_its_size() -> None:
    """A response can be much larger than the page for which it was admitted."""
    async with open_listener(ListenerLimits(held_bytes_max=MIB, timeouts=CALM)) as listener:
        clients = [await listener.send(b"") for _ in range(2)]
        await until(lambda: len(listener.server.connections) == 2)
        first, second = listener.server.connections
        first.on_response_start(2 * MIB)
        second.on_response_start(3 * MIB)
        assert listener.server.held_bytes > 3 * MIB
        first.on_response_end(is_last=False)
        await until(lambda: MIB // 2 < listener.server.held_bytes < MIB)
        hang_up(*clients)


async def test_the_pages_of_one_request_are_charged_in_full() -> None:
    async with open_listener(ListenerLimits(held_bytes_max=MIB, timeouts=CALM)) as listener:
        client = await listener.send(b"")
        await until(lambda: listener.server.connections)
        (connection,) = listener.server.connections
        connection.on_request_start(has_body=False)
        assert [connection.hold_page(MIB // 4) for _ in range(5)] == [True] * 4 + [False]
        hang_up(client)


async def test_pipelined_input_is_bounded() -> None:
    async with open_listener(ListenerLimits(timeouts=CALM)) as listener:
        listener.service.meet = lambda request, reply: ToyService.SWALLOW
        reader, writer = await listener.send(GET)
        await until(lambda: len(listener.service.seen) == 1)
        writer.write(GET * (2 * PIPELINED_BYTES_MAX // len(GET)))
        with suppress(ConnectionError):
            assert await reader.read() == b""
        await until(lambda: listener.server.held_bytes == 0)
        hang_up((reader, writer))


# -- connection slots


async def test_idle_connections_are_evicted_for_new_ones_within_the_limit() -> None:
    async with open_listener(ListenerLimits(connections_max=20, timeouts=CALM)) as listener:
        connections: Connections = []
        for number in range(100):
            connections.append(await listener.send(b"G" if number % 2 else b""))
            assert len(listener.server.connections) <= 20
        for _ in range(5):
            assert (await listener.answer(post(BODY)))[0] == 201
            assert len(listener.server.connections) <= 20
        hang_up(*connections)
        await until(lambda: not listener.server.connections)


async def test_one_new_connection_evicts_only_one_idle_connection() -> None:
    """Guards against freeing a second slot before it is known whether a connection waits for it."""
    async with open_listener(ListenerLimits(connections_max=5, timeouts=CALM)) as listener:
        idle = [await listener.send(post(BODY, close=False)) for _ in range(5)]
        for reader, _ in idle:
            await reader.readuntil(b"}\n")
        reader, writer = await listener.send(post(BODY, close=False))
        await reader.readuntil(b"}\n")
        assert await idle[0][0].read() == b"", "the one that was idle for longest"
        await asyncio.sleep(0)
        assert len(listener.server.connections) == 5
        hang_up(*idle, (reader, writer))


async def test_a_client_that_withholds_the_tls_shutdown_is_evicted(tmp_path: Path) -> None:
    """Both sides must confirm a TLS shutdown. A silent client must not hold a slot for ten seconds."""
    authorities = CertificateAuthorities(tmp_path)
    certificates = NodeCertificates(authorities.files("n1"), CertificateSubject(CLUSTER, "node", "n1"))
    trust = trusting(authorities.place / "nodes-ca.pem")

    def ask(port: int) -> ssl.SSLSocket:
        """Use a blocking socket, which receives and answers nothing unless the test reads from it."""
        connection = trust.wrap_socket(
            socket.create_connection(("127.0.0.1", port), 30), server_hostname="localhost"
        )
        connection.sendall(GET.replace(b"\r\n\r\n", b"\r\nConnection: close\r\n\r\n"))
        assert connection.recv(9) == b"HTTP/1.1 "
        return connection

    limits = ListenerLimits(connections_max=3, timeouts=CALM)
    async with open_listener(limits, certificates=certificates) as listener:
        for connection in [await asyncio.to_thread(ask, listener.server.port) for _ in range(8)]:
            connection.close()


@pytest.mark.parametrize("encrypted", [False, True])
async def test_a_slow_reader_gets_all_of_its_last_response(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, encrypted: bool
) -> None:
    """The TLS layer accepts the whole response at once, which does not mean that it has been sent."""
    authorities = CertificateAuthorities(tmp_path)
    certificates = NodeCertificates(authorities.files("n1"), CertificateSubject(CLUSTER, "node", "n1"))
    trust = trusting(authorities.place / "nodes-ca.pem")
    looks: list[float] = []
    check_timeout = HttpConnection.check_timeout

    def counted(connection: HttpConnection, now: float) -> None:
        looks.append(now)
        check_timeout(connection, now)

    def ask(port: int) -> socket.socket:
        connection = socket.socket()
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 * KIB)
        connection.settimeout(30)
        connection.connect(("127.0.0.1", port))
        if encrypted:
            connection = trust.wrap_socket(connection, server_hostname="localhost")
        connection.sendall(GET.replace(b"\r\n\r\n", b"\r\nConnection: close\r\n\r\n"))
        return connection

    def read(connection: socket.socket) -> bytes:
        with connection, connection.makefile("rb") as answer:
            length = next(int(line[15:]) for line in answer if line.startswith(b"Content-Length:"))
            while answer.readline().strip():
                pass
            return answer.read(length)

    timeouts = CALM._replace(closing_s=0.1, idle_s=0.1)
    async with open_listener(
        ListenerLimits(timeouts=timeouts), certificates=certificates if encrypted else None
    ) as listener:
        fill(listener.service, 7 * MIB, 16)
        connection = await asyncio.to_thread(ask, listener.server.port)
        await until(lambda: listener.told == [200])
        sent_at = asyncio.get_running_loop().time()
        monkeypatch.setattr(HttpConnection, "check_timeout", counted)
        await until(
            lambda: not listener.server.connections or looks[-1:] > [sent_at + 3 * timeouts.closing_s]
        )
        assert json.loads(await asyncio.to_thread(read, connection))["current_version"] == 16


async def test_the_progress_of_a_slow_reader_is_detected() -> None:
    """The kernel can accept megabytes of a response at once, and then nothing while the client reads them.
    A client that needs more than a few seconds for that must not be treated as stalled.
    """
    async with open_listener(ListenerLimits(timeouts=CALM)) as listener:
        fill(listener.service, 7 * MIB, 16)
        with socket.socket() as reader:
            reader.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 * KIB)
            reader.setblocking(False)
            loop = asyncio.get_running_loop()
            await loop.sock_connect(reader, ("127.0.0.1", listener.server.port))
            await loop.sock_sendall(reader, GET)
            await until(lambda: listener.told == [200])
            (connection,) = listener.server.connections
            assert connection.transport is not None
            unsent = connection.transport.get_write_buffer_size
            for _ in range(8):
                before, taken = unsent(), 0
                while taken < 256 * KIB:
                    taken += len(await loop.sock_recv(reader, 16 * KIB))
                await until(lambda: unsent() < before)  # noqa: B023 (awaited here)


async def test_requests_in_flight_are_not_closed_and_new_connections_wait_for_a_slot() -> None:
    async with open_listener(ListenerLimits(connections_max=5, timeouts=CALM)) as listener:
        replies = []

        def later(request: object, reply: object) -> object:
            replies.append((request, reply))
            return ToyService.SWALLOW

        listener.service.meet = later  # type: ignore[assignment]
        busy = [asyncio.create_task(listener.answer(post(BODY))) for _ in range(5)]
        await until(lambda: len(replies) == 5)
        waits = [asyncio.create_task(listener.answer(post(BODY))) for _ in range(3)]
        listener.service.meet = lambda request, reply: ToyService.PASS
        for request, reply in replies:
            reply(listener.service.store.answer(request))  # type: ignore[operator, arg-type]
        assert [status for status, _, _ in await asyncio.gather(*busy, *waits)] == [201] * 8


# -- loop iterations


async def test_a_thousand_simultaneous_requests_are_spread_over_loop_iterations() -> None:
    """Measured in loop iterations, because a heartbeat waits for all the work of one iteration."""
    async with open_listener(ListenerLimits(timeouts=CALM)) as listener:
        loop, turn = asyncio.get_running_loop(), [0]
        is_over = False

        def each_turn() -> None:
            turn[0] += 1
            if not is_over:
                loop.call_soon(each_turn)

        served: list[int] = []

        def count(request: object, reply: object) -> object:
            served.append(turn[0])
            return ToyService.PASS

        listener.service.meet = count  # type: ignore[assignment]
        connections = [await listener.send(b"") for _ in range(300)]
        await until(lambda: len(listener.server.connections) == 300)
        each_turn()
        for _, writer in connections:
            writer.write(post(BODY, close=False))
        await until(lambda: len(listener.told) == 300)
        is_over = True
        assert max(served.count(one) for one in set(served)) <= PACKETS_PER_TURN
        hang_up(*connections)


async def test_large_bodies_are_parsed_off_the_loop_and_small_ones_on_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Parsing or rendering 10,000 events takes a tenth of a second: too long for one loop iteration."""
    threads: list[tuple[str, bool]] = []
    loop_thread = threading.get_ident()

    def watched(name: str, original: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any, **others: Any) -> Any:
            threads.append((name, threading.get_ident() == loop_thread))
            return original(*arguments, **others)

        return call

    monkeypatch.setattr(json_bodies, "one_stream", watched("parse", json_bodies.one_stream))
    monkeypatch.setattr(answers, "page_body", watched("show", answers.page_body))
    get = GET.replace(b"/events", b"/events?limit=10000")
    get = get.replace(b"\r\n\r\n", b"\r\nConnection: close\r\n\r\n")
    async with open_listener(ListenerLimits(timeouts=CALM)) as listener:
        for count, is_on_loop in ((1, True), (300, False)):
            threads.clear()
            events = b",".join([b'{"type":"T","data":"%b"}' % (b"x" * 300)] * count)
            assert (await listener.answer(post(b'{"events":[' + events + b"]}")))[0] == 201
            status, _, body = await listener.answer(get)
            assert (status, len(json.loads(body)["events"])) == (200, count if is_on_loop else count + 1)
            assert threads == [("parse", is_on_loop), ("show", is_on_loop)]


@pytest.mark.parametrize(
    ("event", "count", "status", "is_on_loop"),
    [
        (b'{"type":"T","data":"%b"}' % (b"x" * 300), 100, 201, True),
        (b'{"type":"","data":"%b"}' % (b"x" * 300), 100, 400, True),
        (b'{"type":"T","data":"%b\\ud800"}' % (b"x" * 300), 100, 201, False),
        (b'{"type":"T","data":1,"data":"%b"}' % (b"x" * 300), 100, 400, False),
        (b'{"type":"T","data":1}', 2000, 201, False),
    ],
    ids=["usual", "bad type", "lone surrogate", "duplicate key", "many events"],
)
async def test_a_body_of_medium_size_is_parsed_on_the_loop_only_if_it_is_usual(
    monkeypatch: pytest.MonkeyPatch, event: bytes, count: int, status: int, is_on_loop: bool
) -> None:
    threads, one_stream = [], json_bodies.one_stream

    def watched(body: bytes, events_max: int) -> Any:
        threads.append(threading.current_thread())
        return one_stream(body, events_max)

    monkeypatch.setattr(json_bodies, "one_stream", watched)
    async with open_listener(ListenerLimits(timeouts=CALM)) as listener:
        assert (await listener.answer(post(b'{"events":[%b]}' % b",".join([event] * count))))[0] == status
    assert len(threads) == (0 if is_on_loop else 1)
    assert threading.current_thread() not in threads


async def test_a_connection_lost_as_its_request_arrives_logs_no_error() -> None:
    error_log: list[dict[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: error_log.append(context))
    async with open_listener(ListenerLimits(timeouts=CALM)) as listener:
        for _ in range(5):
            connections = [await listener.send(b"") for _ in range(20)]
            await until(lambda: len(listener.server.connections) == 20)
            for connection in listener.server.connections:
                connection.data_received(GET)
                connection.drop("the test wants it")
            await until(lambda: not listener.server.connections)
            hang_up(*connections)
        gc.collect()
        assert error_log == []
        assert {line["event"] for line in listener.logged} == {"the test wants it"}


async def test_concurrent_metrics_requests_are_queued() -> None:
    async with open_listener(ListenerLimits(timeouts=CALM)) as listener:
        loop, turn, rendered, is_over = asyncio.get_running_loop(), [0], list[int](), False

        def each_turn() -> None:
            turn[0] += 1
            if not is_over:
                loop.call_soon(each_turn)

        def render() -> tuple[bytes, str]:
            rendered.append(turn[0])
            return b"", "text/plain"

        listener.render = render
        connections = [await listener.send(b"") for _ in range(60)]
        await until(lambda: len(listener.server.connections) == 60)
        each_turn()
        for _, writer in connections:
            writer.write(GET.replace(b"/v1/streams/s/events", b"/metrics"))
        await until(lambda: len(rendered) == 60)
        is_over = True
        assert max(rendered.count(one) for one in set(rendered)) <= 2
        hang_up(*connections)
