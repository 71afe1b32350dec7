"""A client that follows PROTOCOL.md, and uses none of our protocol code, gets what the page says."""

import ast
import hmac
import itertools
import json
import re
import socket
import uuid
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgpack
import pytest

from allsource.cluster.protocol.handshake_frames import Profile
from allsource.cluster.protocol.node_session import ServerSession
from allsource.testing.node import MemoryNode
from tests.cluster.protocol.wire_samples import acceptor
from tests.examples import fenced
from tests.support.server_fixtures import memory_node

PAGE = (Path(__file__).parents[3] / "cluster" / "protocol" / "PROTOCOL.md").read_text()
INDEX_BITS = 42


def conversation() -> list[tuple[str, bytes]]:
    """The page's frames: the text of each, and its bytes."""
    (block,) = fenced(PAGE, "text")
    found = re.findall(r"^[<>] (.+)\n((?: +[0-9a-f ]+\n)+)", block, re.MULTILINE)
    return [(text, bytes.fromhex(digits)) for text, digits in found]


def framed(payload: bytes) -> bytes:
    return len(payload).to_bytes(4) + payload


def decoded(frame: bytes) -> Any:
    assert frame == framed(frame[4:])
    return msgpack.unpackb(frame[4:])


def sealed(key: str, earlier_frames: bytes, body: list[Any]) -> bytes:
    kind, packed = body[0], msgpack.packb(body)
    mac = hmac.digest(
        key.encode(), bytes([kind]) + b"allsource\0" + earlier_frames + framed(packed), "sha256"
    )
    return framed(msgpack.packb([kind, mac, packed]))


class PageClient:
    def __init__(self, connection: socket.socket, key: str) -> None:
        self._connection = connection
        hello = framed(msgpack.packb([1, "allsource", 3, 3, "", "client", "data", bytes(32)]))
        self.exchange(sealed(key, hello + self.exchange(hello), [3, ""]))

    def exchange(self, frame: bytes) -> bytes:
        self._connection.sendall(frame)
        with self._connection.makefile("rb") as reader:
            return framed(reader.read(int.from_bytes(reader.read(4))))

    def call(self, *request: Any) -> Any:
        """The result, without its id."""
        _, (result,) = decoded(self.exchange(framed(msgpack.packb([32, [[1, 30_000, *request]]]))))
        return result[1:]

    def append(self, stream: str, kind: str, data: bytes, encoding: int = 0, expected: int = -1) -> Any:
        events = msgpack.packb([[uuid.uuid4().bytes, kind, data, b"", encoding]])
        return self.call(1, [[stream, expected, [[1, len(events), 0, events]]]], -1, [], -1)

    def read(self, stream: str) -> Any:
        """The data of the stream's events, or the error's code."""
        page = self.call(2, stream, 0, 100, True, [], [], 0, False, "", False)
        if page[0] == 0:
            return page[1]
        return [
            event[2]
            for *_, skip, take, chunk in page[8]
            for event in msgpack.unpackb(chunk[3])[skip:][:take]
        ]


node = memory_node()


@pytest.fixture
def client(node: MemoryNode) -> Iterator[PageClient]:
    host, port = node.address.split(":")
    with socket.create_connection((host, int(port)), timeout=60) as connection:
        yield PageClient(connection, node.secret)


def test_the_text_of_each_frame_gives_its_bytes() -> None:
    names = {
        "true": True,
        "false": False,
        "client_nonce": b"\x11" * 32,
        "node_nonce": b"\x22" * 32,
        "events": msgpack.packb([[b"\x33" * 16, "Placed", b"{}", b"", 0]]),
    }
    earlier = b""
    for text, frame in conversation():
        if text.startswith("sealed "):
            assert frame == sealed(
                "example-secret", earlier, ast.literal_eval(text.removeprefix("sealed "))
            )
        else:
            assert decoded(frame) == eval(text, names)
        earlier += frame


def test_a_node_with_the_same_nonce_sends_the_handshake_byte_for_byte() -> None:
    hello, challenge, proof, welcome, *_ = (frame for _, frame in conversation())
    config = acceptor(
        client_secret="example-secret",
        addresses={"n2": ("db2", 7101)},
        log_format=5,
        profile=Profile("1.2.3", 100, {}),
    )
    session = ServerSession(config, b"\x22" * 32)
    for sent, expected in ((hello, challenge), (proof, welcome)):
        list(session.receive(sent))
        assert b"".join(session.take()) == expected


def stable(value: Any) -> Any:
    """A result without what may vary: timestamps, an index with its history, and a message."""
    if isinstance(value, str) and " " in value:
        return "varies"
    if isinstance(value, list):
        return [stable(each) for each in value]
    return "varies" if isinstance(value, int) and value >> INDEX_BITS else value


def test_a_node_responds_to_the_requests_as_shown(client: PageClient) -> None:
    frames = [frame for _, frame in conversation()[4:]]
    assert len(frames) == 6
    for request, response in zip(frames[::2], frames[1::2], strict=True):
        assert stable(decoded(client.exchange(request))) == stable(decoded(response))


def test_each_deletion_of_the_table_has_its_effect(client: PageClient) -> None:
    for data in (b"1", b"2", b"3"):
        client.append("order-1", "Noted", data)
    partition = zlib.crc32(b"order-1") % 32
    names = (f"$deletions/{partition}-{number}" for number in itertools.count())
    stream = next(name for name in names if zlib.crc32(name.encode()) % 32 == partition)
    assert f"`{stream}`" in PAGE
    left = {}
    for kind, command in re.findall(r"^\| `(\$\w+)` \| `(\{.+?\})` \|", PAGE, re.MULTILINE):
        client.append(stream, kind, command.encode())
        left[json.loads(command)["operation"]] = client.read("order-1")
    assert left == {"truncate": [b"2", b"3"], "erase": [b"", b"3"], "delete": "not_found"}


def test_only_empty_json_data_reads_as_erased(node: MemoryNode, client: PageClient) -> None:
    for data, encoding in ((b"", 0), (b"null", 0), (b"", 1)):
        client.append("order-1", "Noted", data, encoding)
    with node.blocking_client() as reader:
        assert [event.erased for event in reader.stream("order-1")] == [True, False, False]


def test_conflicts_and_names_follow_the_page(client: PageClient) -> None:
    client.append("order-1", "Noted", b"1")
    for stream, expected in (("order-1", 0), ("order-2", -2)):
        details = client.append(stream, "Noted", b"1", expected=expected)[3]
        assert f'`"{details["expected"]}"` for {expected}' in PAGE
    limits = dict(re.findall(r"(name|`type`) has 1 to (\d+) bytes", PAGE))
    name, kind = "x" * int(limits["name"]), "x" * int(limits["`type`"])
    assert client.append(name, kind, b"1")[0] == 1
    for invalid in ((name + "x", kind), (name, kind + "x"), (" x", kind), ("x\nx", kind)):
        assert client.append(*invalid, b"1")[1] == "invalid"
