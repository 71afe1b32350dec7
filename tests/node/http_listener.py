"""An in-process HTTP listener on real sockets, for tests that send what no client library would."""

import asyncio
from collections.abc import Callable

from structlog.typing import EventDict

from allsource.cluster.transport.certificates import NodeCertificates
from allsource.config.schema import Limits
from allsource.node.http.app import Health, make_app
from allsource.node.http.listener import ListenerLimits
from allsource.node.http.server import HttpServer
from tests.toy_service import ToyService


class RecordingListener:
    """An in-process HTTP listener that records its response statuses and log lines."""

    def __init__(
        self,
        listener_limits: ListenerLimits | None = None,
        limits: Limits | None = None,
        certificates: NodeCertificates | None = None,
    ) -> None:
        self.service = ToyService()
        self.told: list[int] = []
        self.render: Callable[[], tuple[bytes, str]] = lambda: (b"", "text/plain")
        self.logged: list[EventDict] = []
        app = make_app(
            self.service,
            limits=limits or Limits(),
            health=Health(metrics_render=lambda: self.render(), readiness=list, answered=self.told.append),
        )
        self.server = HttpServer(app, "127.0.0.1", 0, limits=listener_limits, certificates=certificates)

    async def send(self, raw: bytes) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        reader, writer = await asyncio.open_connection("127.0.0.1", self.server.port)
        writer.write(raw)
        return reader, writer

    async def answer(self, raw: bytes) -> tuple[int, dict[str, str], bytes]:
        """The status, headers and body of the only response, after which the listener must close the
        connection."""
        reader, writer = await self.send(raw)
        found = await reader.read()
        writer.close()
        head, _, body = found.partition(b"\r\n\r\n")
        first, *lines = head.decode().split("\r\n")
        return int(first.split()[1]), dict(line.split(": ", 1) for line in lines), body


def post(body: bytes, *headers: str, length: int | None = None, close: bool = True) -> bytes:
    said = [f"Content-Length: {len(body) if length is None else length}", *headers]
    if not any(header.startswith("Content-Type") for header in headers):
        said.append("Content-Type: application/json")
    if close:
        said.append("Connection: close")
    head = "\r\n".join(["POST /v1/streams/s/events HTTP/1.1", "Host: localhost", *said])
    return head.encode() + b"\r\n\r\n" + body
