"""Redis: a stream key for each stream, on a primary with two replicas.

The client is a thin protocol on hiredis, the C codec that redis-py also uses, without that library's
per-command overhead.
"""

import asyncio
import os
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack
from itertools import chain
from pathlib import Path
from typing import Any

from allsource.cli.control.ports import LOOPBACK, free_ports
from scripts.benchmarks.peers.system import (
    SERVERS,
    WORKERS_MAX,
    Conflict,
    Servers,
    System,
    find_program,
    require_library,
    version_of,
)

_APPEND = """
local version = redis.call('XLEN', KEYS[1])
if version ~= tonumber(ARGV[1]) then return -1 end
for at = 3, #ARGV, 2 do
    version = version + 1
    redis.call('XADD', KEYS[1], version .. '-0', 'id', ARGV[2], 'type', ARGV[at], 'data', ARGV[at + 1])
end
return version
"""
_SETTINGS = {
    "bind": LOOPBACK,
    "appendonly": "yes",
    "appendfsync": "always",
    "save": "",  # snapshots and rewrites would only cost time: nothing is ever overwritten
    "auto-aof-rewrite-percentage": "0",
    "repl-diskless-sync-delay": "0",
    "client-output-buffer-limit": "replica 0 0 0",
}
_WAIT = ("WAIT", 1, 30_000)
"""Not `WAITAOF`: in Redis 8.8 it takes a second for each append of a lone writer."""
_SCAN_KEYS = 50

Command = tuple[str | bytes | int, ...]


class Connection(asyncio.Protocol):
    """Sends the queued commands as one pipeline, followed by one `WAIT` if any of them writes. Commands
    that are queued before the last response arrives form the next pipeline."""

    def __init__(self, shared: bool) -> None:
        """If it is `shared`, the connection sends only after the other tasks have had a chance to queue."""
        import hiredis

        self._pack, self._reader = hiredis.pack_command, hiredis.Reader()
        self._wait, self._shared = self._pack(_WAIT), shared
        self._loop = asyncio.get_running_loop()
        self._commands: list[bytes] = []
        self._queued: list[asyncio.Future[Any]] = []
        self._sent: list[asyncio.Future[Any]] = []
        self._replies: list[Any] = []
        self._writes = self._waits = False

    def connection_made(self, transport: Any) -> None:
        self.transport = transport

    def call(self, command: Command, *, writes: bool = False) -> asyncio.Future[Any]:
        if self.transport.is_closing():
            raise ConnectionError("Redis closed the connection")
        self._queued.append(future := self._loop.create_future())
        self._commands.append(self._pack(command))
        self._writes |= writes
        if not self._shared:
            self._send()
        elif len(self._queued) == 1 and not self._sent:
            self._loop.call_soon(self._send)
        return future

    def _send(self) -> None:
        if self._queued and not self._sent and not self.transport.is_closing():
            self.transport.write(b"".join(self._commands) + (self._wait if self._writes else b""))
            self._sent, self._waits = self._queued, self._writes
            self._commands, self._queued, self._writes = [], [], False

    def data_received(self, data: bytes) -> None:
        self._reader.feed(data)
        while (reply := self._reader.gets()) is not False:
            self._replies.append(reply)
        if len(self._replies) < len(self._sent) + self._waits:
            return
        sent, replies, self._sent, self._replies = self._sent, self._replies, [], []
        if self._waits and (replicas := replies.pop()) not in range(1, SERVERS):
            replies = [RuntimeError(f"no replica confirmed the append: WAIT returned {replicas}")] * len(
                sent
            )
        _resolve(sent, replies)
        if self._queued:
            self._loop.call_soon(self._send)

    def connection_lost(self, error: Exception | None) -> None:
        waiting = self._sent + self._queued
        _resolve(waiting, [ConnectionError("Redis closed the connection")] * len(waiting))


def _resolve(futures: list[asyncio.Future[Any]], replies: list[Any]) -> None:
    for future, reply in zip(futures, replies, strict=True):
        if not future.done():
            (future.set_exception if isinstance(reply, Exception) else future.set_result)(reply)


class Redis(System):
    name = "Redis"
    syncs_on_majority = False
    unsupported = ("failover",)
    connections = WORKERS_MAX

    def __init__(self) -> None:
        self._program = find_program(
            "redis-server", "apt install redis-server, or micromamba install -c conda-forge redis-server"
        )
        require_library("hiredis", "hiredis")
        major, minor = version_of(self._program)
        self.description = (
            f"Version {major}.{minor}, a primary and two replicas with `appendfsync always`. A Lua script"
            " checks the version and adds the events. The same round trip carries `WAIT 1`, which promises"
            " that one replica has received the append, but not its fsync. Each worker has a connection, on"
            " hiredis. All data is in memory. The primary serves reads without a quorum check, and retries"
            " are not deduplicated. Failover needs Sentinel."
        )

    async def start(self, directory: Path, stack: AsyncExitStack) -> None:
        servers, ports = Servers(directory, stack), free_ports(SERVERS)
        for number, port in enumerate(ports):
            (place := directory / f"redis{number}").mkdir()
            settings = {**_SETTINGS, "port": port, "dir": place}
            options = chain.from_iterable((f"--{name}", value) for name, value in settings.items())
            follows = ("--replicaof", LOOPBACK, ports[0]) if number else ()
            servers.start(place.name, self._program, *options, *follows)
        self._port, self._stack = ports[0], stack
        self._admin = await servers.until(lambda: self._connect(shared=True), "the primary")

        async def replicating() -> bool:
            return (await self._admin.call(("INFO", "replication"))).count(b"state=online") == SERVERS - 1

        await servers.until(replicating, "the replicas")
        await self._admin.call(("PUBLISH", "ready", ""), writes=True)
        self._script = await self._admin.call(("SCRIPT", "LOAD", _APPEND))
        shared = self.connections < WORKERS_MAX
        self._connections = [await self._connect(shared=shared) for _ in range(self.connections)]

    async def _connect(self, *, shared: bool) -> Connection:
        transport, connection = await asyncio.get_running_loop().create_connection(
            lambda: Connection(shared), LOOPBACK, self._port
        )
        self._stack.callback(transport.abort)
        return connection

    def _call(self, worker: int, command: Command, *, writes: bool = False) -> asyncio.Future[Any]:
        return self._connections[worker % self.connections].call(command, writes=writes)

    async def append(self, worker: int, stream: str, version: int, kind: str, data: bytes) -> int:
        return await self.append_batch(worker, stream, version, (kind,), (data,))

    async def append_batch(
        self, worker: int, stream: str, version: int, kinds: Sequence[str], data: Sequence[bytes]
    ) -> int:
        events = chain.from_iterable(zip(kinds, data, strict=True))
        command = ("EVALSHA", self._script, 1, stream, version, os.urandom(16), *events)
        if (version := await self._call(worker, command, writes=True)) < 0:
            raise Conflict(stream)
        return version

    async def read(self, worker: int, stream: str, limit: int) -> Sequence[Any]:
        return await self._call(worker, ("XRANGE", stream, "-", "+", "COUNT", limit))

    def data_of(self, event: Any) -> bytes:
        return event[1][-1]

    async def scan(self) -> AsyncIterator[int]:
        """Redis has no order across keys, so this lists them. `SCAN` may return a key twice."""
        cursor, seen = None, set[bytes]()
        while cursor != b"0":
            cursor, keys = await self._admin.call(("SCAN", cursor or 0, "COUNT", _SCAN_KEYS))
            pages = [self._admin.call(("XRANGE", key, "-", "+")) for key in set(keys) - seen]
            seen.update(keys)
            yield sum(map(len, await asyncio.gather(*pages)))


class MultiplexedRedis(Redis):
    name = "Redis, multiplexed"
    connections = 2

    def __init__(self) -> None:
        super().__init__()
        self.description = (
            f"The same servers and guarantees as Redis. All workers share {self.connections}"
            " connections. Concurrent commands travel in one pipeline with one wait for the replicas,"
            " much as allsource's client batches its requests."
        )
