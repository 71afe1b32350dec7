"""Hostile clients on the HTTP port, over real sockets: disconnects, broken framing, and non-HTTP input.

Bad input costs at most its own connection, and the listener keeps serving. The log gets an occasional short
line, never a traceback, a body or a header.
"""

import gzip
import json
from collections.abc import AsyncIterator
from typing import Any

import pytest
from structlog.testing import LogCapture, capture_logs

from allsource.node.http.error_log import QUIET_S, ClientErrorLog
from tests.node.http_listener import RecordingListener, post
from tests.waiting import until

MARK = "s3cret-of-a-client"
BODY = json.dumps({"events": [{"type": "T", "data": MARK}]}).encode()


@pytest.fixture
async def listener() -> AsyncIterator[RecordingListener]:
    with capture_logs() as logged:
        listener = RecordingListener()
        listener.logged = logged
        await listener.server.start()
        yield listener
        await listener.server.stop()
    assert not [line for line in logged if "exc_info" in line]
    assert MARK not in repr(logged)


async def test_a_client_that_hangs_up_in_mid_body_is_a_quiet_400(listener: RecordingListener) -> None:
    for _ in range(20):
        _, writer = await listener.send(post(BODY, length=1 << 20))
        await writer.drain()
        writer.transport.abort()
    await until(lambda: listener.told == [400] * 20)
    assert listener.service.seen == []
    assert listener.logged == []


@pytest.mark.parametrize("encoding", ["gzip", "deflate", "br", "x", "gzip, identity"])
@pytest.mark.parametrize("packed", [True, False])
async def test_a_compressed_body_is_not_decompressed(
    listener: RecordingListener, encoding: str, packed: bool
) -> None:
    body = gzip.compress(BODY) if packed else BODY
    status, _, answer = await listener.answer(post(body, f"Content-Encoding: {encoding}"))
    assert (status, json.loads(answer)["error"]) == (415, "unsupported_body")
    assert listener.logged == []


async def test_the_identity_content_encoding_is_accepted(listener: RecordingListener) -> None:
    status, _, _ = await listener.answer(post(BODY, "Content-Encoding: identity"))
    assert status == 201


CHUNKED = (
    b"POST /v1/streams/s/events HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
    b"Transfer-Encoding: chunked\r\n\r\n"
)


@pytest.mark.parametrize(
    "rest",
    [
        b"zz\r\n" + MARK.encode(),
        b"5\r\nabcdefgh\r\n0\r\n\r\n",
        b"-1\r\n\r\n",
        b"ffffffffffffffffff\r\n",
    ],
)
async def test_broken_chunks_are_a_quiet_400(listener: RecordingListener, rest: bytes) -> None:
    status, _, body = await listener.answer(CHUNKED + rest)
    assert status == 400
    assert json.loads(body)["definite"] is True
    assert MARK.encode() not in body
    assert all(len(repr(line)) < 600 for line in listener.logged)


@pytest.mark.parametrize(
    "raw",
    [
        MARK.encode() + b"\r\n\r\n",
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + MARK.encode() + b"\r\n\r\n",
        b"GET /" + MARK.encode() + b" HTTP/9.9\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost localhost " + MARK.encode() + b"\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: a\r\nX: " + MARK.encode() * 1000 + b"\r\n\r\n",
        b"GET http://[::1" + MARK.encode() + b" HTTP/1.1\r\nHost: a\r\n\r\n",
        b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: " + MARK.encode() + b"\r\n\r\n",
    ],
)
async def test_non_http_input_gets_our_error_format_and_is_not_echoed(
    listener: RecordingListener, raw: bytes
) -> None:
    status, headers, body = await listener.answer(raw)
    assert status in (400, 404)
    assert headers["Content-Type"].startswith("application/json")
    assert json.loads(body)["definite"] is True
    if status == 400:
        assert MARK.encode() not in body


async def test_an_unknown_expect_header_is_not_echoed(listener: RecordingListener) -> None:
    status, headers, body = await listener.answer(post(BODY, f"Expect: {MARK}"))
    assert status == 417
    assert headers["Content-Type"].startswith("application/json")
    assert MARK.encode() not in body


async def test_a_flood_of_malformed_requests_logs_one_line(listener: RecordingListener) -> None:
    for _ in range(50):
        await listener.answer(MARK.encode() + b"\r\n\r\n")
    [line] = listener.logged
    assert (line["event"], line["peer"]) == ("HTTP: a client sent a request that is not HTTP", "127.0.0.1")


async def test_a_flood_of_internal_errors_logs_one_line_without_variable_values(
    listener: RecordingListener,
) -> None:
    def broken(*_: Any) -> None:
        raise ZeroDivisionError("x" * 10_000)

    listener.service.meet = broken
    for _ in range(50):
        status, _, _ = await listener.answer(post(BODY))
        assert status == 500
    [line] = listener.logged
    assert "test_http_hostile.py" in line["where"]
    assert len(repr(line)) < 1000


async def test_an_error_in_handling_a_packet_closes_only_its_connection(
    listener: RecordingListener, monkeypatch: pytest.MonkeyPatch
) -> None:
    reader, writer = await listener.send(b"")
    await until(lambda: len(listener.server.connections) == 1)
    [connection] = listener.server.connections

    def broken(data: bytes) -> None:
        raise RuntimeError("of the parser")

    monkeypatch.setattr(connection, "_parser", type("Broken", (), {"feed_data": staticmethod(broken)})())
    connection.data_received(b"GET")
    assert await reader.read() == b""
    writer.close()
    [line] = listener.logged
    assert (line["error"], line["reason"]) == ("RuntimeError", "of the parser")
    assert (await listener.answer(post(BODY)))[0] == 201


def test_each_kind_of_client_error_is_throttled_in_the_log_and_counted() -> None:
    now, heard = [100.0], LogCapture()
    import structlog

    error_log = ClientErrorLog(structlog.wrap_logger(None, processors=[heard]), lambda: now[0])
    for _ in range(5):
        error_log.client("one")
        error_log.client("other", peer="p")
    now[0] += QUIET_S
    error_log.client("one")
    assert [(e["event"], e.get("more_since_the_last_line")) for e in heard.entries] == [
        ("one", None),
        ("other", None),
        ("one", 4),
    ]
