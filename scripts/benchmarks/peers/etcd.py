"""etcd: a key for each event, written by a transaction that checks the neighbouring keys."""

import os
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

from allsource.cli.control.ports import LOOPBACK, free_ports
from scripts.benchmarks.peers.system import (
    PEER_TOOLS,
    SERVERS,
    Conflict,
    Servers,
    System,
    find_program,
    require_library,
    version_of,
)
from scripts.benchmarks.peers.workloads import BATCH

_ID_BYTES = 16
_PAGE = 5000
_CHANNEL = [("grpc.enable_http_proxy", 0), ("grpc.max_receive_message_length", -1)]


def _key(stream: str, version: int) -> bytes:
    return b"%b/%010d" % (stream.encode(), version)


class Etcd(System):
    name = "etcd"

    def __init__(self) -> None:
        self._program = find_program("etcd", PEER_TOOLS)
        require_library("aetcd", "aetcd")
        major, minor = version_of(self._program)
        self.description = (
            f"etcd {major}.{minor}, three members with the default timeouts. A majority fsyncs each append,"
            " and reads are linearizable. A transaction checks the version and puts a key for each event."
            " The client is grpcio with the stubs of aetcd, connected to the leader,"
            " and its CPU time limits the rates too. etcd does not deduplicate."
        )

    async def start(self, directory: Path, stack: AsyncExitStack) -> None:
        import grpc
        from aetcd import rpc

        self._rpc, self._servers, self._channels = rpc, Servers(directory, stack), {}
        addresses = [f"{LOOPBACK}:{port}" for port in free_ports(2 * SERVERS)]
        peers = {f"etcd{number}": f"http://{addresses.pop()}" for number in range(SERVERS)}
        for (name, peer), address in zip(peers.items(), addresses, strict=True):
            flags = {
                "name": name,
                "data-dir": directory / name,
                "listen-client-urls": f"http://{address}",
                "advertise-client-urls": f"http://{address}",
                "listen-peer-urls": peer,
                "initial-advertise-peer-urls": peer,
                "initial-cluster": ",".join(map("=".join, peers.items())),
                "max-txn-ops": BATCH,
            }
            self._servers.start(
                name, self._program, *[f"--{flag}={value}" for flag, value in flags.items()]
            )
            self._channels[name] = await stack.enter_async_context(
                grpc.aio.insecure_channel(address, _CHANNEL)
            )
        self._kv = rpc.KVStub(self._channels[await self._servers.until(self._leader, "a leader")])

    async def _leader(self) -> str:
        for name, channel in self._channels.items():
            status = await self._rpc.MaintenanceStub(channel).Status(self._rpc.StatusRequest(), timeout=5)
            if status.leader == status.header.member_id:
                return name
        return ""

    async def append(self, worker: int, stream: str, version: int, kind: str, data: bytes) -> int:
        return await self.append_batch(worker, stream, version, [kind], [data])

    async def append_batch(
        self, worker: int, stream: str, version: int, kinds: Sequence[str], data: Sequence[bytes]
    ) -> int:
        request = self._rpc.TxnRequest()
        request.compare.add(key=_key(stream, version + 1), version=0)  # a key's version counts its writes
        if version:
            request.compare.add(key=_key(stream, version), version=1)
        for number, (kind, body) in enumerate(zip(kinds, data, strict=True), version + 1):
            put = request.success.add().request_put
            put.key = _key(stream, number)
            put.value = b"%b%b %b" % (os.urandom(_ID_BYTES), kind.encode(), body)
        if not (await self._kv.Txn(request)).succeeded:
            raise Conflict(stream)
        return version + len(data)

    def _range(self, stream: str, **options: int) -> Any:
        end = f"{stream}/~".encode()
        return self._kv.Range(self._rpc.RangeRequest(key=_key(stream, 1), range_end=end, **options))

    async def read(self, worker: int, stream: str, limit: int) -> Sequence[Any]:
        return (await self._range(stream, limit=limit)).kvs

    async def read_without_quorum(self, worker: int, stream: str, limit: int) -> Sequence[Any]:
        return (await self._range(stream, limit=limit, serializable=True)).kvs

    def data_of(self, event: Any) -> bytes:
        return event.value[_ID_BYTES:].partition(b" ")[2]

    async def scan(self) -> AsyncIterator[int]:
        request = self._rpc.RangeRequest(key=b"\0", range_end=b"\0", limit=_PAGE)
        while page := (await self._kv.Range(request)).kvs:
            yield len(page)
            request.key = page[-1].key + b"\0"

    async def version(self, stream: str) -> int:
        return (await self._range(stream, count_only=True)).count

    async def kill_leader(self) -> None:
        leader = await self._leader()
        self._servers.processes[leader].kill()
        del self._channels[leader]
        self._kv = self._rpc.KVStub(next(iter(self._channels.values())))  # it forwards to the next leader
