"""Stand-ins for a name server, and for addresses that are slow, silent or run another program."""

import asyncio
import socket
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import suppress

import pytest

from allsource.config.addresses import is_ip_address


class NameServer:
    """Replaces `getaddrinfo`. It knows only the names in `addresses`, and never asks the system."""

    def __init__(self) -> None:
        self.addresses: dict[str, list[str]] = {}
        self.waiting: list[threading.Thread] = []
        """The threads whose lookup was held."""
        self._held: set[str] = set()
        self._released = threading.Event()
        self._numeric = socket.getaddrinfo

    def hold(self, *hosts: str) -> None:
        """Block the lookups of these names, by default of all known ones, until `release`."""
        self._held = set(hosts or self.addresses)
        self._released = threading.Event()

    def answer_new_lookups(self) -> None:
        self._held = set()

    def release(self) -> None:
        self._held = set()
        self._released.set()

    def __call__(self, host, port, *arguments, **options):
        if is_ip_address(host):
            return self._numeric(host, port, *arguments, **options)
        if host in self._held:
            self.waiting.append(threading.current_thread())
            self._released.wait()
        if host not in self.addresses:
            raise socket.gaierror(socket.EAI_NONAME, "unknown name")
        return [
            (socket.AF_INET6, socket.SOCK_STREAM, 0, "", (ip, port, 0, 0))
            if ":" in ip
            else (socket.AF_INET, socket.SOCK_STREAM, 0, "", (ip, port))
            for ip in self.addresses[host]
        ]


@pytest.fixture
def names(monkeypatch: pytest.MonkeyPatch) -> Iterator[NameServer]:
    server = NameServer()
    monkeypatch.setattr(socket, "getaddrinfo", server)
    yield server
    server.release()
    for thread in server.waiting:
        thread.join()


Handler = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


class Impostors:
    """Listeners on further loopback addresses. `accepted` counts their connections."""

    def __init__(self) -> None:
        self.accepted = 0
        self._servers: list[asyncio.Server] = []
        self._tasks: set[asyncio.Task] = set()

    async def silent(self, ip: str, port: int = 0) -> int:
        """Accept connections and never respond. Returns the port."""

        async def handle(reader, writer):
            await reader.read()

        return await self._listen(handle, ip, port)

    async def garbage(self, ip: str, port: int = 0) -> int:
        """Respond in another protocol."""

        async def handle(reader, writer):
            writer.write(b"SSH-2.0-other\r\n\r\n")
            await reader.read()

        return await self._listen(handle, ip, port)

    async def slow(self, ip: str, port: int, target: int, delay_s: float) -> int:
        """Relay to the port `target` of 127.0.0.1, and delay each of its responses."""

        async def relay(reader, writer, delay_s):
            with suppress(OSError):
                while data := await reader.read(1 << 16):
                    await asyncio.sleep(delay_s)
                    writer.write(data)
            writer.close()

        async def handle(reader, writer):
            from_target, to_target = await asyncio.open_connection("127.0.0.1", target)
            try:
                await asyncio.gather(relay(reader, to_target, 0), relay(from_target, writer, delay_s))
            finally:
                to_target.transport.abort()

        return await self._listen(handle, ip, port)

    async def _listen(self, handle: Handler, ip: str, port: int) -> int:
        async def serve(reader, writer):
            self.accepted += 1
            self._tasks.add(asyncio.current_task())
            with suppress(OSError, asyncio.CancelledError):
                await handle(reader, writer)
            writer.transport.abort()

        self._servers.append(await asyncio.start_server(serve, ip, port))
        return self._servers[-1].sockets[0].getsockname()[1]

    async def close(self) -> None:
        for server in self._servers:
            server.close()
        for _ in range(5):  # connections that were accepted last start their tasks
            await asyncio.sleep(0)
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await asyncio.sleep(0)


@pytest.fixture
async def impostors() -> AsyncIterator[Impostors]:
    made = Impostors()
    yield made
    await made.close()
