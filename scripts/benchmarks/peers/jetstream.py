"""NATS JetStream: a subject for each stream, in one file-backed JetStream stream with three replicas."""

import asyncio
import json
import os
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any

from allsource.cli.control.ports import LOOPBACK, free_ports
from scripts.benchmarks.peers.system import (
    SERVERS,
    Conflict,
    Servers,
    System,
    Unavailable,
    find_program,
    require_library,
    version_of,
)

_STREAM = "EVENTS"
_WRONG_LAST_SEQUENCE = 10071
_SUBJECT_BUSY = 10164
"""The server is still applying an append to the subject, which it may have acknowledged already."""
_ATTEMPTS_MAX = 10_000
_ID_BYTES = 16
_TIMEOUT_S = 30
_INSTALL = "run `scripts/deploy-tools --all`, and put .tools/bin first on the PATH"


class JetStream(System):
    name = "NATS"
    batch_periods = 20

    def __init__(self) -> None:
        self._program = find_program("nats-server", _INSTALL, Path("/usr/sbin"))
        require_library("nats", "nats-py")
        major, minor = version_of(self._program)
        if (major, minor) < (2, 10):
            raise Unavailable(
                f"{self._program} has version {major}.{minor}, and an fsync for each append needs 2.10 or"
                f" later: {_INSTALL}"
            )
        self._has_batches = (major, minor) >= (2, 12)
        self.unsupported = () if self._has_batches else ("batches", "readers", "local-readers")
        self.description = (
            f"JetStream {major}.{minor}, three servers and one stream with three replicas."
            " `sync_interval: always` makes the servers fsync each append, which is not the default. A"
            " header checks the subject's last sequence number. The client is nats-py, connected to the"
            " leader. It sends atomic batches, and reads a subject with one batched direct get, without a"
            " quorum check; those rows need 2.12. Deduplication is off."
        )

    async def start(self, directory: Path, stack: AsyncExitStack) -> None:
        import nats

        self._api_error = nats.js.errors.APIError
        self._servers = servers = Servers(directory, stack)
        ports = free_ports(2 * SERVERS)
        urls = {f"nats{number}": f"nats://{LOOPBACK}:{ports[number]}" for number in range(SERVERS)}
        routes = [f"nats://{LOOPBACK}:{port}" for port in ports[SERVERS:]]
        for name, port, route_port in zip(urls, ports, ports[SERVERS:], strict=False):
            config = {
                "server_name": name,
                "listen": f"{LOOPBACK}:{port}",
                "jetstream": {"store_dir": str(directory / name), "sync_interval": "always"},
                "cluster": {"name": "bench", "listen": f"{LOOPBACK}:{route_port}", "routes": routes},
            }
            (path := directory / f"{name}.conf").write_text(json.dumps(config, indent=2))
            servers.start(name, self._program, "-c", path)

        async def ignore(error: Exception) -> None:
            """The library would log each failed attempt to connect."""

        async def connect(first: str) -> Any:
            connection = await nats.connect(
                sorted(urls.values(), key=lambda url: url != urls[first]),
                dont_randomize=True,
                reconnect_time_wait=0.05,
                max_reconnect_attempts=200,
                error_cb=ignore,
            )
            stack.push_async_callback(_close, connection)
            self._connection = connection
            return connection.jetstream(timeout=1)

        self._js = await connect("nats0")
        settings = {
            "name": _STREAM,
            "subjects": ["events.>"],
            "num_replicas": SERVERS,
            "allow_direct": True,
            **({"allow_atomic": True} if self._has_batches else {}),
        }
        await servers.until(lambda: self._js.add_stream(**settings), "the stream")
        self._js = await connect(await servers.until(self._leader, "the stream's leader"))
        self._inbox, self._requests = self._connection.new_inbox(), 0
        self._reads: dict[str, tuple[list[Any], asyncio.Event]] = {}
        await self._connection.subscribe(f"{self._inbox}.*", cb=self._receive)

    async def _leader(self) -> str:
        return (await self._js.stream_info(_STREAM)).cluster.leader

    async def append(self, worker: int, stream: str, version: int, kind: str, data: bytes) -> int:
        payload = _payload(kind, data)
        expected = {"Nats-Expected-Last-Subject-Sequence": str(version)}
        subject = f"events.{stream}"
        for _ in range(_ATTEMPTS_MAX):
            try:
                return (await self._js.publish(subject, payload, _TIMEOUT_S, headers=expected)).seq
            except self._api_error as error:
                if error.err_code == _WRONG_LAST_SEQUENCE:
                    raise Conflict(stream) from error
                if error.err_code != _SUBJECT_BUSY:
                    raise
        raise TimeoutError(f"{subject} is still busy after {_ATTEMPTS_MAX} attempts")

    async def append_batch(
        self, worker: int, stream: str, version: int, kinds: Sequence[str], data: Sequence[bytes]
    ) -> int:
        subject, batch, payloads = (
            f"events.{stream}",
            os.urandom(8).hex(),
            list(map(_payload, kinds, data, strict=False)),
        )
        headers = [
            {"Nats-Batch-Id": batch, "Nats-Batch-Sequence": str(row + 1)} for row in range(len(payloads))
        ]
        headers[0]["Nats-Expected-Last-Subject-Sequence"] = str(version)
        headers[-1]["Nats-Batch-Commit"] = "1"
        for payload, own in zip(payloads[:-1], headers, strict=False):
            await self._connection.publish(subject, payload, headers=own)
        return (await self._js.publish(subject, payloads[-1], _TIMEOUT_S, headers=headers[-1])).seq

    async def read(self, worker: int, stream: str, limit: int) -> Sequence[Any]:
        if not self._has_batches:
            return await self._read_singly(stream, limit)
        self._requests += 1
        reply = f"{self._inbox}.{self._requests}"
        events, done = self._reads[reply] = [], asyncio.Event()
        request = json.dumps({"seq": 1, "next_by_subj": f"events.{stream}", "batch": limit}).encode()
        await self._connection.publish(f"$JS.API.DIRECT.GET.{_STREAM}", request, reply)
        async with asyncio.timeout(_TIMEOUT_S):
            await done.wait()
        return events

    async def _receive(self, message: Any) -> None:
        """A message without data ends the response to a read."""
        if message.data:
            self._reads[message.subject][0].append(message)
        else:
            self._reads.pop(message.subject)[1].set()

    async def _read_singly(self, stream: str, limit: int) -> Sequence[Any]:
        from nats.js.errors import NotFoundError

        events: list[Any] = []
        with suppress(NotFoundError):
            while len(events) < limit:
                first = events[-1].seq + 1 if events else 1
                events.append(
                    await self._js.get_msg(_STREAM, first, f"events.{stream}", direct=True, next=True)
                )
        return events

    def data_of(self, event: Any) -> bytes:
        return event.data[_ID_BYTES:].partition(b" ")[2]

    async def scan(self) -> AsyncIterator[int]:
        total, seen, done = (await self._js.stream_info(_STREAM)).state.messages, 0, asyncio.Event()

        async def count(message: Any) -> None:
            nonlocal seen
            seen += 1
            if seen == total:
                done.set()

        subscription = await self._js.subscribe("events.>", stream=_STREAM, cb=count, ordered_consumer=True)
        await done.wait()
        await subscription.unsubscribe()
        yield seen

    async def version(self, stream: str) -> int:
        return (await self._js.get_last_msg(_STREAM, f"events.{stream}")).seq

    async def kill_leader(self) -> None:
        self._servers.processes[await self._leader()].kill()


def _payload(kind: str, data: bytes) -> bytes:
    return b"%b%b %b" % (os.urandom(_ID_BYTES), kind.encode(), data)  # cheaper than more headers


async def _close(connection: Any) -> None:
    with suppress(Exception):  # it flushes, which fails if its server was killed
        await asyncio.wait_for(connection.close(), 2)
