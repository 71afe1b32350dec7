"""Reads every partition back from its leader and from each replica.

The client library chooses the node for a read. A drill must choose it, so these reads use a direct
connection to each node, with the same protocol.
"""

import asyncio
import os
import ssl
import time
from collections.abc import Mapping
from contextlib import AsyncExitStack
from types import TracebackType
from typing import NamedTuple

from allsource.cli.control.cluster import ClusterFault, ClusterProcess
from allsource.cli.drill.checks import Fault, Log, compare
from allsource.cli.web import trust_of
from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.protocol.handshake import DiallerConfig
from allsource.cluster.protocol.requests import PartitionPage, ReadPartition, Result
from allsource.cluster.protocol.session import ClientSession, Established, Results
from allsource.storage.model.errors import AllsourceError
from allsource.storage.model.events import Event

_PAGE = 5_000
_TIMEOUT_MS = 10_000
_CHUNK = 1 << 18
_CATCH_UP_S, _POLL_S = 5.0, 0.05


class DirectReader:
    """Sends one request at a time to one node. An async context manager."""

    def __init__(
        self, host: str, port: int, secret: str, cluster_id: str, tls: ssl.SSLContext | None = None
    ) -> None:
        self._address = (host, port)
        self._tls = tls
        self._session = ClientSession(DiallerConfig.client(secret, cluster_id=cluster_id), os.urandom(32))
        self._asked = 0

    async def __aenter__(self) -> DirectReader:
        self._reader, self._writer = await asyncio.open_connection(*self._address, ssl=self._tls)
        try:
            while not any(isinstance(event, Established) for event in await self._exchange()):
                pass
        except BaseException:
            self._writer.close()
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._writer.close()
        await self._writer.wait_closed()

    async def log(self, partition: int, *, local: bool) -> list[Event]:
        """All events of a partition, from this node's replica (`local`) or from the leader."""
        events: list[Event] = []
        position = 1
        while True:
            page = await self._ask(ReadPartition(partition, position, _PAGE, local=local))
            assert isinstance(page, PartitionPage)
            events += page.events()
            if page.next_from > page.last_position:
                return events
            position = page.next_from

    async def _ask(self, request: ReadPartition) -> Result:
        self._asked += 1
        self._session.request(self._asked, _TIMEOUT_MS, request)
        while True:
            for event in await self._exchange():
                if isinstance(event, Results):
                    ((_, result),) = event.items
                    if isinstance(result, AllsourceError):
                        raise result
                    return result

    async def _exchange(self) -> list[object]:
        """Send what is queued, and take what comes next."""
        self._writer.writelines(self._session.take())
        async with asyncio.timeout(_TIMEOUT_MS / 1000):
            data = await self._reader.read(_CHUNK)
        if not data:
            raise ClusterFault(f"{self._address[0]}:{self._address[1]} closed the connection")
        return list(self._session.receive(data))


class ReadBackResult(NamedTuple):
    """The result of reading back."""

    logs: Mapping[int, Log]
    """The events of each partition, from its leader."""
    compared: int
    """How many logs were compared."""
    faults: list[Fault]
    """The differences between them."""


async def log_up_to(reader: DirectReader, partition: int, last: int, timeout_s: float = _CATCH_UP_S) -> Log:
    """A replica's events up to a position. A replica that does not reach it in time gives what it has."""
    deadline = time.monotonic() + timeout_s
    while True:
        log = await reader.log(partition, local=True)
        if (log[-1].position if log else 0) >= last or time.monotonic() >= deadline:
            return [event for event in log if event.position <= last]
        await asyncio.sleep(_POLL_S)


async def _open_reader(cluster: ClusterProcess, node: str, closing: AsyncExitStack) -> DirectReader:
    settings = cluster.settings

    async def open_with(secret: str) -> DirectReader:
        reader = DirectReader(*cluster.address_of(node), secret, settings.cluster_id, trust_of(settings))
        return await closing.enter_async_context(reader)

    try:
        return await open_with(settings.client_secret)
    except ProtocolError as error:
        if error.code != "wrong_secret" or not settings.previous_client_secret:
            raise
    return await open_with(settings.previous_client_secret)  # it has not restarted since a rotation began


async def read_back(cluster: ClusterProcess, *, others_write: bool = False) -> ReadBackResult:
    """Read every partition linearizably and from each replica, and compare the results.

    Writes must have stopped, and all replicas that are not permanently lost must have caught up. With
    `others_write`, other clients may still append, so the comparison ends at the leader's last event.
    """
    readers = {}
    async with AsyncExitStack() as closing:
        for node in cluster.present:
            readers[node] = await _open_reader(cluster, node, closing)
        logs: dict[int, Log] = {}
        faults: list[Fault] = []
        compared = 0
        for partition, replicas in enumerate(cluster.replicas()):
            group = [node for node in replicas if node in readers]
            logs[partition] = await readers[group[0]].log(partition, local=False)
            if others_write:
                last = max((event.position for event in logs[partition]), default=0)
                copies = {node: await log_up_to(readers[node], partition, last) for node in group}
            else:
                copies = {node: await readers[node].log(partition, local=True) for node in group}
            faults += compare(partition, {"the owner": logs[partition], **copies})
            compared += len(copies) + 1
        return ReadBackResult(logs, compared, faults)
