"""The server's admission and backpressure. A bad connection harms only itself."""

import asyncio
import copy
import socket
import sys
from types import SimpleNamespace
from typing import Any, cast

import msgpack
import pytest

from allsource.cluster.budgets import request_inbox
from allsource.cluster.budgets.fair_share import FIRST
from allsource.cluster.consensus.validation import ProtocolViolation
from allsource.cluster.protocol.codec import encode_request
from allsource.cluster.protocol.frames import ProtocolError, encode_frame
from allsource.cluster.protocol.handshake import DiallerConfig, WireLimits
from allsource.cluster.protocol.handshake_frames import Challenge
from allsource.cluster.protocol.kinds import Kind
from allsource.cluster.protocol.node_session import PeerSession
from allsource.cluster.protocol.requests import (
    AppendPart,
    AppendRequest,
    ClusterView,
    DescribeCluster,
    OnBehalf,
    PartitionPage,
    PassOn,
    ReadPartition,
    ReadStream,
    TagPage,
)
from allsource.cluster.sockets import connection as connection_module
from allsource.cluster.transport import server_connection
from allsource.cluster.transport.server import CannotListen, Server
from allsource.node.admission.pipeline import Admission
from allsource.node.native.handler import NativeHandler
from allsource.storage.model.chunks import PLAIN, Chunk
from allsource.storage.model.errors import (
    AllsourceError,
    InvalidRequest,
    NotFound,
    Overloaded,
    UpgradeRequired,
)
from tests.cluster.live import _OPENED, Caller, Recorder, ended, serve, until
from tests.cluster.protocol.wire_samples import (
    BEAT,
    CLIENT_SECRET,
    MESSAGES,
    RUN,
    acceptor,
    client,
    dialler,
)

pytestmark = pytest.mark.usefixtures("hang_up")


@pytest.fixture
def handler() -> Recorder:
    return Recorder()


async def test_a_client_request_gets_a_response(handler: Recorder) -> None:
    server = await serve(handler)
    caller = await Caller(client()).connect(server.port)
    assert await caller.ask(1, DescribeCluster()) == ClusterView({"up": True})
    handler.answer = lambda _: NotFound("no stream 's'")
    assert isinstance(await caller.ask(2, DescribeCluster()), NotFound)
    assert handler.questions[0] == (1, DescribeCluster(), False)
    assert 0 < handler.asked[0][1] <= 5000, "what is left of its time"
    await server.close()
    assert await caller.refusal() == ""
    caller.close()


async def test_many_requests_are_answered_in_any_order(handler: Recorder) -> None:
    handler.answer = lambda _: None
    server = await serve(handler)
    caller = await Caller(client()).connect(server.port)
    for number in range(2000):
        caller.session.request(number, 5000, DescribeCluster())
    caller.flush()
    await until(lambda: len(handler.waiting) == 2000)
    for connection, request_id, _ in reversed(handler.waiting):
        connection.reply(request_id, ClusterView({"n": request_id}))
    for number in range(2000):
        assert await caller.answer(number) == ClusterView({"n": number})
    caller.close()
    await server.close()


async def test_a_peers_requests_and_messages_reach_the_handler(handler: Recorder) -> None:
    server = await serve(handler)
    data = await Caller(dialler()).connect(server.port)
    beats = await Caller(dialler(channel="beat")).connect(server.port)
    data.session.messages(MESSAGES)
    await data.ask(1, DescribeCluster())
    assert handler.questions == [(1, DescribeCluster(), True)]
    assert handler.messages_of == {"n1": MESSAGES}
    beats.session.beat(BEAT)
    beats.flush()
    await until(lambda: handler.beats_of == {"n1": [BEAT]})
    data.close()
    await until(lambda: handler.news == [("lost", "n1")])
    beats.close()
    await server.close()


async def test_the_received_bytes_of_a_peers_partial_frame_are_reported(handler: Recorder) -> None:
    server = await serve(handler)
    assert server.arriving_bytes("n1") == 0
    peer = await Caller(dialler()).connect(server.port)
    peer.writer.write(encode_frame(bytes(100_000))[:50_000])
    await until(lambda: server.arriving_bytes("n1") > 40_000)
    peer.close()
    await server.close()


@pytest.mark.long
async def test_forwarded_users_are_queued_separately(handler: Recorder) -> None:
    """A forwarded flood delays neither other forwarded users nor local ones. A relayed request never waits
    for a slot, or two nodes could deadlock."""
    handler.answer = lambda _: None
    server = await serve(handler)
    peer = await Caller(dialler()).connect(server.port)
    numbers = iter(range(10_000))

    def ask(user: str, count: int = 1, *, passes_on: bool = False) -> None:
        read = ReadStream(user)
        for _ in range(count):
            request = OnBehalf(user, PassOn(read) if passes_on else read)
            peer.session.request(next(numbers), 60_000, request)
        peer.flush()

    def begun(user: str) -> int:
        return [request for _, request, _ in handler.questions].count(OnBehalf(user, ReadStream(user)))

    ask("modest")
    ask("greedy", 1000)
    ask("modest")
    await until(lambda: begun("modest") == 2)
    assert begun("greedy") <= FIRST
    before = len(handler.asked)
    ask("greedy", 1000, passes_on=True)
    await until(lambda: len(handler.asked) == before + 1000)
    while begun("greedy") < 1000 or handler.waiting:
        waiting, handler.waiting = handler.waiting, []
        for caller, request_id, _ in waiting:
            caller.reply(request_id, NotFound("no such stream"))
        await asyncio.sleep(0)
    assert isinstance(await peer.answer(1001), NotFound)
    peer.close()
    await until(lambda: not server.connections)
    assert handler.eased_count == 3, "the connection has ended, and with it both users"
    await server.close()


@pytest.mark.pure
async def test_the_queue_of_a_forwarded_user_is_bounded(
    handler: Recorder, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The bound covers the count and the event bytes, because the other node forgets requests that it has
    abandoned."""
    handler.answer = lambda _: None
    server = await serve(handler)
    peer = await Caller(dialler()).connect(server.port)
    append = AppendRequest((AppendPart("s", -1, (Chunk(1, 1000, PLAIN, bytes(1000)),)),))
    monkeypatch.setattr(request_inbox, "WAITING_MAX", 100)
    peer.session.request(0, 60_000, OnBehalf("modest", append))
    for number in range(1, 1000):
        peer.session.request(number, 60_000, OnBehalf("greedy", append))
    peer.flush()
    refused = await peer.answer(999)
    assert isinstance(refused, Overloaded)
    assert "try again shortly" in refused.message
    assert len(peer.results) == 999 - FIRST - 100
    monkeypatch.setattr(request_inbox, "WAITING_MAX", 1000)
    monkeypatch.setattr(request_inbox, "WAITING_BYTES_MAX", 10_000)
    for number in range(1000, 1200):
        peer.session.request(number, 60_000, OnBehalf("third", append))
    peer.flush()
    assert isinstance(await peer.answer(1199), Overloaded)
    peer.close()
    await server.close()


async def test_a_client_gets_no_slots_on_behalf_of_other_users(handler: Recorder) -> None:
    """Only nodes may act for users, even if the requests arrive with the last handshake frame."""
    handler.answer = lambda _: None
    server = await serve(handler)
    caller = Caller(client())
    caller.reader, caller.writer = await asyncio.open_connection("127.0.0.1", server.port)
    _OPENED.append(caller.writer)
    caller.flush()
    assert not [*caller.session.receive(await caller.reader.read(1 << 16))], "the challenge"
    asked = [
        encode_request(number, 60_000, OnBehalf(f"user {number}", ReadStream("s"))) for number in range(9)
    ]
    frame = encode_frame(msgpack.packb([Kind.REQUESTS, [msgpack.unpackb(item) for item in asked]]))
    caller.writer.write(b"".join([*caller.session.take(), frame]))
    await until(lambda: len(handler.waiting) == len(asked))
    assert {connection for connection, _, _ in handler.waiting} == {
        one.caller for one in server.connections
    }
    caller.close()
    await server.close()


async def test_a_client_disconnect_is_not_reported(handler: Recorder) -> None:
    server = await serve(handler)
    caller = await Caller(client()).connect(server.port)
    caller.close()
    await until(lambda: not server.connections)
    assert handler.news == []
    await server.close()


async def test_a_peers_protocol_violation_closes_its_connection_and_is_reported(handler: Recorder) -> None:
    """A protocol violation, or a frame that is not a message, closes the connection that sent it."""
    told: list[tuple[str, str]] = []

    def senseless(peer: str, _messages: list[object]) -> None:
        raise ProtocolViolation("partition 0: term 9223372036854775807 follows 3 by no number of elections")

    handler.messages = senseless  # type: ignore[method-assign]
    server = await serve(handler, on_violation=lambda peer, error: told.append((peer, error.code)))
    peer = await Caller(dialler()).connect(server.port)
    beats = await Caller(dialler(channel="beat")).connect(server.port)
    peer.session.messages(MESSAGES)
    peer.flush()
    assert await peer.refusal() == "nonsense"
    beats.session.messages(MESSAGES)  # not on this channel
    beats.flush()
    assert await beats.refusal() == "malformed"
    peer.close()
    beats.close()
    await until(lambda: sorted(told) == [("n1", "malformed"), ("n1", "nonsense")])
    other = await Caller(client()).connect(server.port)
    assert await other.ask(1, DescribeCluster()) == ClusterView({"up": True})
    other.close()
    await server.close()


async def test_a_reconnecting_peer_replaces_its_old_connection(handler: Recorder) -> None:
    heard: list[tuple[str, bool]] = []
    server = await serve(handler, on_peer=lambda hello, again: heard.append((hello.node_id, again)))
    old = await Caller(dialler()).connect(server.port)
    new = await Caller(dialler()).connect(server.port)
    assert await old.refusal() == "superseded"
    await until(lambda: len(server.connections) == 1)
    assert handler.news == [], "the peer was never gone"
    assert await new.ask(1, DescribeCluster()) == ClusterView({"up": True})
    assert heard == [("n1", False), ("n1", True)]
    old.close()
    new.close()
    await server.close()


@pytest.mark.parametrize(
    ("config", "code"),
    [
        (DiallerConfig.client("wrong"), "wrong_secret"),
        (DiallerConfig.client(CLIENT_SECRET, cluster_id="other"), "wrong_cluster"),
        (dialler(expected_node="n3"), "wrong_node"),
    ],
)
async def test_a_rejection_reaches_the_caller(handler: Recorder, config: DiallerConfig, code: str) -> None:
    server = await serve(handler)
    with pytest.raises(ProtocolError) as caught:
        await Caller(config).connect(server.port)
    assert caught.value.code == code
    await server.close()


async def test_a_bad_frame_closes_only_its_own_connection(handler: Recorder) -> None:
    server = await serve(handler)
    good, bad = await Caller(client()).connect(server.port), await Caller(client()).connect(server.port)
    bad.writer.write(encode_frame(b"\xc1"))
    assert await bad.refusal() == "malformed"
    assert await good.ask(1, DescribeCluster()) == ClusterView({"up": True})
    bad.close()
    good.close()
    await server.close()


async def test_the_error_arrives_while_the_caller_is_still_sending(handler: Recorder) -> None:
    """Closing with unread input resets the connection, and the reset can discard the error frame."""
    server = await serve(handler, accept=acceptor(limits=WireLimits(frame_bytes_max=100_000)))
    caller = await Caller(client()).connect(server.port)
    caller.writer.write(encode_frame(b"x" * 3_000_000))
    assert await caller.refusal() == "frame_too_large"
    caller.close()
    await server.close()


async def test_a_rejected_caller_may_finish_sending(handler: Recorder) -> None:
    """The server only half-closes, so that data in flight causes no reset."""
    server = await serve(handler)
    loop = asyncio.get_running_loop()
    with socket.create_connection(("127.0.0.1", server.port)) as caller:
        caller.setblocking(False)
        await loop.sock_sendall(caller, encode_frame(b"\xc1"))
        said = b""
        while piece := await loop.sock_recv(caller, 1000):
            said += piece
        assert b"malformed" in said, "and then the server's end is closed"
        for _ in range(5):  # on a fully closed socket, the second write would fail
            await loop.sock_sendall(caller, b"more")
            await asyncio.sleep(0)
    await server.close()


async def test_a_connection_without_a_handshake_is_closed(
    handler: Recorder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection_module, "HANDSHAKE_TIMEOUT_S", 0.05)
    server = await serve(handler)
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
    assert b"timeout" in await ended(reader)
    writer.close()
    await server.close()


async def test_an_idle_client_is_disconnected_and_a_busy_one_is_not(handler: Recorder) -> None:
    handler.answer = lambda _: None
    server = await serve(handler, client_idle_s=0.05)
    waits, idles = await Caller(client()).connect(server.port), await Caller(client()).connect(server.port)
    waits.session.request(1, 5000, DescribeCluster())
    waits.flush()
    assert await idles.refusal() == "idle"
    (connection, request_id, _) = handler.waiting[0]
    connection.reply(request_id, ClusterView({}))
    assert await waits.answer(1) == ClusterView({})
    idles.close()
    waits.close()
    await server.close()


async def test_the_client_limit_does_not_apply_to_peers(handler: Recorder) -> None:
    server = await serve(handler, connections_max=2)
    callers = [await Caller(client()).connect(server.port) for _ in range(2)]
    third = Caller(client())
    with pytest.raises(ProtocolError) as caught:
        await (await third.connect(server.port)).ask(1, DescribeCluster())
    assert caught.value.code == "too_many_connections"
    peer = await Caller(dialler()).connect(server.port)
    assert await peer.ask(1, DescribeCluster()) == ClusterView({"up": True})
    for caller in (*callers, third, peer):
        caller.close()
    await server.close()


async def test_an_invalid_request_gets_an_error_and_the_others_still_get_responses(
    handler: Recorder,
) -> None:
    server = await serve(handler)
    for config in (client(), dialler()):
        caller = await Caller(config).connect(server.port)
        items = [
            [1, 60_000, 2, "s", -1, 9, True, False, ""],
            [2, 60_000, 4],
            [3, 2**60, 4],
            [4, 60_000, 99],
        ]
        caller.writer.write(encode_frame(msgpack.packb([Kind.REQUESTS, items])))
        assert await caller.answer(2) == ClusterView({"up": True})
        for bad, error in ((1, InvalidRequest), (3, InvalidRequest), (4, UpgradeRequired)):
            assert type(await caller.answer(bad)) is error
        assert await caller.ask(5, DescribeCluster()) == ClusterView({"up": True})
        caller.close()
    await server.close()


async def test_a_handler_that_raises_fails_one_request_and_no_connection() -> None:
    def submit(request, *, reply, **_):
        if isinstance(request, ReadPartition):
            raise RuntimeError("a bug of ours")
        reply(ClusterView({"up": True}))

    node: Any = SimpleNamespace(member=None, submit=submit, on_drain=id)
    met: list[Exception] = []

    def on_fault(error: Exception) -> AllsourceError:
        met.append(error)
        return AllsourceError("ours")

    server = await serve(cast(Recorder, NativeHandler(node, Admission(), on_fault=on_fault)))
    peer = await Caller(dialler()).connect(server.port)
    peer.session.request(1, 5000, ReadPartition(0))
    assert (await peer.ask(2, DescribeCluster())) == ClusterView({"up": True})
    error = await peer.answer(1)
    assert isinstance(error, AllsourceError)
    assert error.code == "internal"
    assert [str(one) for one in met] == ["a bug of ours"]
    peer.close()
    await server.close()


# backpressure


async def test_a_clients_requests_in_flight_are_limited(handler: Recorder) -> None:
    handler.answer = lambda _: None
    limits = WireLimits(inflight_requests_max=10)
    server = await serve(handler, accept=acceptor(limits=limits))
    caller = await Caller(client()).connect(server.port)
    other = await Caller(client()).connect(server.port)
    for number in range(100):
        caller.session.request(number, 5000, DescribeCluster())
    caller.flush()
    await until(lambda: len(handler.waiting) == 10)
    for number in range(100):  # enough loop iterations for an eleventh to slip through
        other.session.request(number, 5000, DescribeCluster())
    other.flush()
    await until(lambda: len(handler.waiting) == 20)
    assert [request_id for _, request_id, _ in handler.waiting[:10]] == list(range(10))
    for done in range(200):
        await until(lambda at=done: len(handler.waiting) > at)  # type: ignore[misc]
        connection, request_id, _ = handler.waiting[done]
        connection.reply(request_id, ClusterView({"n": request_id}))
        assert len(handler.waiting) <= done + 21
    for number in range(100):
        assert await caller.answer(number) == ClusterView({"n": number})
        assert await other.answer(number) == ClusterView({"n": number})
    caller.close()
    other.close()
    await server.close()


@pytest.mark.long
async def test_a_client_that_does_not_read_is_not_read_either(handler: Recorder) -> None:
    """Its pages are rejected while its output buffer is too large. It gets its responses once it reads."""
    page = PartitionPage(
        0, 1, 2, True, (copy.replace(RUN, chunk=Chunk(1, 1_000_000, PLAIN, b"x" * 1_000_000)),)
    )
    handler.answer = lambda _: page
    server = await serve(handler, outgoing_bytes_max=8 << 20)
    caller = await Caller(client()).connect(server.port)
    caller.writer.transport.pause_reading()  # type: ignore[attr-defined]
    for number in range(300):
        caller.session.request(number, 5000, ReadPartition(0))
        if number % 10 == 9:
            caller.flush()
            await asyncio.sleep(0)
    (connection,) = server.connections
    await until(lambda: connection.write_paused)
    assert connection.outgoing_bytes() < 8 << 20
    caller.writer.transport.resume_reading()  # type: ignore[attr-defined]
    results = [await caller.answer(number) for number in range(300)]
    refused = [result for result in results if isinstance(result, Overloaded)]
    assert [result for result in results if not isinstance(result, Overloaded)] == [page] * (
        300 - len(refused)
    )
    assert len(refused) < 300
    caller.close()
    await server.close()


@pytest.mark.parametrize(
    "page", [PartitionPage(0, 1, 2, True, ()), TagPage("t", 0, 1, 0, True, ())], ids=repr
)
async def test_pages_for_a_client_with_a_large_backlog_are_rejected(
    handler: Recorder, page: PartitionPage | TagPage
) -> None:
    """Other nodes deliver these pages at any time, so they are not a reason to disconnect the client."""
    page = page._replace(slices=(copy.replace(RUN, chunk=Chunk(1, 1_000_000, PLAIN, b"x" * 1_000_000)),))
    handler.answer = lambda _: None
    server = await serve(handler, outgoing_bytes_max=8 << 20)
    caller = await Caller(client()).connect(server.port)
    for number in range(50):
        caller.session.request(number, 5000, DescribeCluster())
    caller.flush()
    await until(lambda: len(handler.waiting) == 50)
    for connection, request_id, _ in handler.waiting:
        connection.reply(request_id, page)
    results = [await caller.answer(number) for number in range(50)]
    assert results[0] == page
    assert isinstance(results[-1], Overloaded)
    caller.close()
    await server.close()


async def test_the_last_pending_response_is_written_immediately(handler: Recorder) -> None:
    """Otherwise a light user would wait for all other work in the same loop iteration."""
    handler.answer = lambda _: None
    server = await serve(handler)
    caller = await Caller(client()).connect(server.port)
    (connection,) = server.connections
    for number in range(2):
        caller.session.request(number, 5000, DescribeCluster())
    caller.flush()
    await until(lambda: len(handler.waiting) == 2)
    connection.caller.reply(0, ClusterView({}))
    assert connection._session.queued_bytes, "the other one may share its frame"
    await caller.answer(0)
    connection.caller.reply(1, ClusterView({}))
    assert not connection._session.queued_bytes
    await caller.answer(1)
    caller.close()
    await server.close()


async def test_a_client_that_never_reads_is_dropped(handler: Recorder) -> None:
    view = ClusterView({"much": "x" * 1_000_000})
    handler.answer = lambda _: view
    server = await serve(handler, outgoing_bytes_max=4 << 20)
    peer = await Caller(dialler()).connect(server.port)
    peer.writer.transport.pause_reading()  # type: ignore[attr-defined]
    for number in range(100):
        peer.session.request(number, 5000, DescribeCluster())
    (connection,) = server.connections
    peer.flush()
    await until(lambda: handler.news == [("lost", "n1")])
    assert connection.error is not None, "not merely lost to the kernel's patience, ten seconds later"
    assert connection.error.code == "slow_reader"
    assert len(server.connections) == 0
    peer.close()
    await server.close()


async def test_a_frame_of_a_thousand_requests_is_processed_over_many_loop_iterations(
    handler: Recorder,
) -> None:
    """Each request takes a millisecond, so a time slice holds ten to sixteen. A caller with one request is
    served in between, and so is a peer."""
    clock = [0]

    def answer(_: object) -> ClusterView:
        clock[0] += 1000
        return ClusterView({"up": True})

    handler.answer = answer
    server = await serve(handler, now_us=lambda: clock[0])
    greedy, modest = (
        await Caller(client()).connect(server.port),
        await Caller(client()).connect(server.port),
    )
    peer = await Caller(dialler()).connect(server.port)
    per_turn: list[int] = []
    loop = asyncio.get_running_loop()

    def count(before: int) -> None:
        per_turn.append(len(handler.asked) - before)
        if len(handler.asked) < 2050:
            loop.call_soon(count, len(handler.asked))

    for number in range(1024):
        greedy.session.request(number, 5000, ReadPartition(1))
        peer.session.request(number, 5000, ReadPartition(2))
    loop.call_soon(count, 0)
    greedy.flush()
    peer.flush()
    await until(lambda: len(handler.asked) > 20)
    for caller in (modest, peer):
        caller.session.request(9999, 5000, ReadPartition(3))
        caller.flush()
    await until(lambda: len(handler.asked) == 2050)
    assert max(per_turn) <= 10 + 2 * 16
    asked = [request for _, _, request, _ in handler.asked]
    assert asked.index(ReadPartition(3)) < 1000, "it did not wait for all that came before it"
    for caller in (greedy, modest, peer):
        caller.close()
    await server.close()


async def test_queueing_time_counts_against_a_requests_timeout(handler: Recorder) -> None:
    clock = [0]

    def answer(_: object) -> ClusterView:
        clock[0] += 1000
        return ClusterView({"up": True})

    handler.answer = answer
    server = await serve(handler, now_us=lambda: clock[0])
    for config in (client(), dialler()):
        handler.asked.clear()
        caller = await Caller(config).connect(server.port)
        for number in range(400):
            caller.session.request(number, 200, ReadPartition(1))
        caller.flush()
        results = [await caller.answer(number) for number in range(400)]
        late = [result for result in results if isinstance(result, Overloaded)]
        assert 150 <= len(late) <= 250, "who waits 200 ms is told so, and not served"
        assert all(timeout_ms <= 200 for _, timeout_ms, _, _ in handler.asked)
        assert min(timeout_ms for _, timeout_ms, _, _ in handler.asked) < 50
        caller.close()
    await server.close()


@pytest.mark.long
async def test_what_clients_do_not_read_is_bounded_in_sum(handler: Recorder) -> None:
    """The clients with the largest buffers are dropped, and those that read are still served."""
    page = PartitionPage(
        0, 1, 2, True, (copy.replace(RUN, chunk=Chunk(1, 1_000_000, PLAIN, b"x" * 1_000_000)),)
    )
    handler.answer = lambda _: page
    server = await serve(handler, held_bytes_max=16 << 20)
    deaf = []
    for _ in range(30):
        caller = await Caller(client()).connect(server.port)
        caller.writer.transport.pause_reading()  # type: ignore[attr-defined]
        for number in range(20):
            caller.session.request(number, 5000, DescribeCluster())
        caller.flush()
        deaf.append(caller)
    await until(lambda: server.memory.total > 1 << 20)
    await until(lambda: len(server.connections) < 30)
    assert server.memory.total <= 16 << 20
    honest = await Caller(client()).connect(server.port)
    for number in range(20):
        assert await honest.ask(number, ReadPartition(0)) == page
        assert sum(connection.held_bytes() for connection in server.connections) <= 20 << 20
    for caller in (*deaf, honest):
        caller.close()
    await server.close()


@pytest.mark.pure
async def test_a_client_that_drained_its_buffer_resumes_under_memory_pressure(
    handler: Recorder, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A transport does not report that its buffer is empty. A client that waited for that would not be read
    again, and would be dropped as stalled."""
    server = await serve(handler)
    caller = await Caller(client()).connect(server.port)
    (connection,) = server.connections
    unread = [100]
    monkeypatch.setattr(connection, "outgoing_bytes", lambda: unread[0])
    server.memory.is_under_pressure = True
    caller.session.request(1, 5000, ReadPartition(0))
    caller.flush()
    await until(lambda: connection._waits_for_drain)
    assert handler.asked == []
    unread[0] = 0
    assert connection.accepts_responses(), "whoever else asks first"
    assert await caller.answer(1) == ClusterView({"up": True})
    caller.close()
    await server.close()


async def test_the_total_size_of_incomplete_frames_is_bounded(handler: Recorder) -> None:
    server = await serve(handler, held_bytes_max=4 << 20)
    honest = await Caller(client()).connect(server.port)
    greedy = []
    for _ in range(10):
        caller = await Caller(client()).connect(server.port)
        caller.writer.write((10 << 20).to_bytes(4, "big") + b"x" * (1 << 20))
        greedy.append(caller)
    await until(lambda: len(server.connections) <= 5)
    assert server.memory.total <= 4 << 20
    assert await honest.ask(1, DescribeCluster()) == ClusterView({"up": True})
    for caller in (*greedy, honest):
        caller.close()
    await server.close()


async def test_stalled_readers_and_writers_are_disconnected(
    handler: Recorder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server_connection, "STALLED_S", 0.3)
    view = ClusterView({"much": "x" * 1_000_000})
    handler.answer = lambda _: view
    server = await serve(handler)
    deaf, slow = await Caller(client()).connect(server.port), await Caller(client()).connect(server.port)
    deaf.writer.transport.pause_reading()  # type: ignore[attr-defined]
    for number in range(40):
        deaf.session.request(number, 5000, DescribeCluster())
    deaf.flush()
    slow.writer.write((10 << 20).to_bytes(4, "big") + b"x" * 100_000)
    await until(lambda: not server.connections)
    for caller in (deaf, slow):
        caller.close()
    await server.close()


async def test_a_client_that_waits_for_a_response_is_not_considered_stalled(handler: Recorder) -> None:
    """A partition may have no quorum for a minute. A client at its in-flight limit is not read
    meanwhile."""
    handler.answer = lambda _: None
    server = await serve(handler, accept=acceptor(limits=WireLimits(inflight_requests_max=1)))
    caller = await Caller(client()).connect(server.port)
    (connection,) = server.connections
    append = AppendRequest((AppendPart("s", -1, (Chunk(1, 100_000, PLAIN, bytes(100_000)),)),))
    for number in range(2):
        caller.session.request(number, 60_000, append)
    caller.flush()
    await until(lambda: server.memory.total >= 100_000)
    now = asyncio.get_running_loop().time()
    for minutes in range(3):
        connection.look_if_stalled(now + 60 * minutes)
    assert not connection.closing
    caller.close()
    await server.close()


async def test_a_response_after_the_connection_closed_has_no_effect(handler: Recorder) -> None:
    handler.answer = lambda _: None
    server = await serve(handler)
    caller = await Caller(client()).connect(server.port)
    caller.session.request(1, 5000, AppendRequest((AppendPart("s", -1, ()),)))
    caller.flush()
    await until(lambda: handler.waiting)
    caller.close()
    await until(lambda: not server.connections)
    connection, request_id, _ = handler.waiting[0]
    connection.reply(request_id, ClusterView({}))
    await server.close()


# -- listening


async def test_a_port_in_use_gives_a_clear_error(handler: Recorder) -> None:
    server = await serve(handler)
    with pytest.raises(CannotListen, match="the port is in use: is the node running already"):
        await Server(handler, acceptor(), "127.0.0.1", server.port).start()
    await server.close()


@pytest.mark.parametrize(
    ("host", "advice"),
    [("192.0.2.1", "does not have that address"), ("no-such-host.invalid", "host name has no address")],
)
async def test_a_non_local_address_gives_a_clear_error(handler: Recorder, host: str, advice: str) -> None:
    with pytest.raises(CannotListen, match=advice):
        await Server(handler, acceptor(), host, 0).start()


@pytest.mark.parametrize(
    ("config", "patience_s"),
    [(client(), server_connection.STALLED_S), (dialler(), connection_module.DEAD_AFTER_MS / 1000)],
    ids=["client", "peer"],
)
async def test_sockets_use_nodelay_and_detect_dead_connections(
    handler: Recorder, config: DiallerConfig, patience_s: float
) -> None:
    """The kernel treats a peer that reads nothing like a dead one. A busy client must get thirty seconds,
    not ten."""
    server = await serve(handler)
    caller = await Caller(config).connect(server.port)
    (connection,) = server.connections
    assert connection._transport is not None
    sock = connection._transport.get_extra_info("socket")
    assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY) != 0
    assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE) != 0
    if sys.platform == "linux":
        assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == patience_s * 1000
    caller.close()
    await server.close()


async def test_closing_flushes_pending_responses(handler: Recorder) -> None:
    handler.answer = lambda _: None
    server = await serve(handler)
    caller = await Caller(client()).connect(server.port)
    caller.session.request(1, 5000, DescribeCluster())
    caller.flush()
    await until(lambda: handler.waiting)
    connection, request_id, _ = handler.waiting[0]
    connection.reply(request_id, ClusterView({"last": "words"}))
    await server.close()
    assert await caller.answer(1) == ClusterView({"last": "words"})
    caller.close()


# unauthenticated connections


async def connect_raw(
    port: int, host: str = "127.0.0.1"
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Open a connection that sends nothing, from a local address."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port, local_addr=(host, 0))
    _OPENED.append(writer)
    return reader, writer


async def test_silent_sockets_do_not_lock_out_other_callers(handler: Recorder) -> None:
    """Silent sockets must not take all slots and lock out peers and clients."""
    server = await serve(handler, unauthenticated_max=4)
    for _ in range(50):
        await connect_raw(server.port)
    for config in (client(), dialler(), dialler(channel="beat")):
        caller = await Caller(config).connect(server.port)
        assert caller.session.welcome is not None
    await until(lambda: len(server.connections) <= 4 + 3, "few of the mute ones are left")
    await server.close()


async def test_the_oldest_connection_of_the_busiest_address_is_evicted(handler: Recorder) -> None:
    """A flood does not evict a slow handshake from another address."""
    server = await serve(handler, unauthenticated_max=4)
    slow, _ = await connect_raw(server.port, "127.0.0.2")
    crowd = [await connect_raw(server.port) for _ in range(30)]
    await until(lambda: len(server.connections) == 4)
    for reader, _ in crowd[:-3]:
        assert await ended(reader) == b""
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0):
            await slow.read()
    origins = sorted(connection.origin for connection in server.connections)
    assert origins == ["127.0.0.1"] * 3 + ["127.0.0.2"]
    await server.close()


async def test_an_authenticated_connection_frees_its_handshake_slot(handler: Recorder) -> None:
    server = await serve(handler, unauthenticated_max=2)
    callers = [await Caller(client()).connect(server.port) for _ in range(5)]
    for _ in range(10):
        await connect_raw(server.port)
    for caller in callers:
        assert await caller.ask(1, DescribeCluster()) == ClusterView({"up": True})
    await server.close()


async def test_unauthenticated_connections_use_no_client_slots(handler: Recorder) -> None:
    server = await serve(handler, connections_max=2, unauthenticated_max=3)
    for _ in range(3):
        await connect_raw(server.port)
    callers = [await Caller(client()).connect(server.port) for _ in range(2)]
    for caller in callers:
        assert await caller.ask(1, DescribeCluster()) == ClusterView({"up": True})
    await server.close()


CHALLENGE_BYTES = len(Challenge(1, bytes(32)).pack())


@pytest.mark.long
@pytest.mark.parametrize("frames", [1, 2])
async def test_a_handshake_that_stalls_half_way_is_closed(
    handler: Recorder, monkeypatch: pytest.MonkeyPatch, frames: int
) -> None:
    """After HELLO, and after proving the cluster secret: the secret alone does not hold a slot forever."""
    monkeypatch.setattr(connection_module, "HANDSHAKE_TIMEOUT_S", 0.2)
    server = await serve(handler)
    session = PeerSession(dialler(), b"n" * 32)
    reader, writer = await connect_raw(server.port)
    for number in range(frames):
        writer.writelines(session.take())
        if number + 1 < frames:
            assert not list(session.receive(await reader.readexactly(4 + CHALLENGE_BYTES)))
    assert b"timeout" in await ended(reader)
    assert handler.news == []
    await server.close()


async def test_a_peer_must_send_its_identity_before_anything_else(handler: Recorder) -> None:
    """A peer with the cluster secret but no IDENTITY may be running on a stale data directory."""
    server = await serve(handler)
    session = PeerSession(dialler(), b"n" * 32)
    reader, writer = await connect_raw(server.port)
    writer.writelines(session.take())
    list(session.receive(await reader.readexactly(4 + CHALLENGE_BYTES)))
    writer.writelines(session.take())
    session.messages(MESSAGES)
    writer.writelines(session.take())
    assert b"malformed" in await ended(reader)
    assert handler.messages_of == {}
    await server.close()
