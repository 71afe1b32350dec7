"""Keeps one connection to every node, and redials when one closes.

Dialling works as between nodes (`cluster.sockets.dialling`), but with a longer timeout, because clients may
be far away.
"""

from __future__ import annotations

import asyncio
import random
import ssl
from collections.abc import Callable, Iterable, Mapping

from allsource.client.cluster_map import Address
from allsource.client.connection import AlreadyConnected, Listener, NodeConnection
from allsource.cluster.protocol.handshake import DiallerConfig
from allsource.cluster.sockets.dialling import Dialling, DialOptions

CONNECT_TIMEOUT_S = 5.0


class Dialler:
    """Dials addresses until it is closed. `failures` has the reason why each address is unreachable, and
    `on_failure` is called for each new failure."""

    def __init__(
        self,
        config: DiallerConfig,
        listener: Listener,
        on_failure: Callable[[], None],
        tls: ssl.SSLContext | None = None,
    ) -> None:
        """`tls`: the context for every connection; None for plain TCP."""
        self.config = config
        self.listener = listener
        self._on_failure = on_failure
        self.dial_options = DialOptions(
            random.random, CONNECT_TIMEOUT_S, None if tls is None else lambda: tls
        )
        self._lines: dict[Address, _AddressDialler] = {}
        self.failures: dict[Address, Exception] = {}

    def dial(self, addresses: Iterable[Address]) -> None:
        """Keep a connection to each of these addresses too."""
        for address in addresses:
            if address not in self._lines:
                self._lines[address] = _AddressDialler(self, address)

    def dial_members(self, addresses: Mapping[str, Address]) -> None:
        """Dial the members that are not yet connected under any address."""
        connected = {line.node_id for line in self._lines.values()}
        self.dial(address for node_id, address in addresses.items() if node_id not in connected)

    def is_connected(self, address: Address) -> bool:
        """Whether a handshake at this address has succeeded, and its connection is still open."""
        line = self._lines.get(address)
        return line is not None and bool(line.node_id)

    async def close(self) -> None:
        """Close every connection and stop dialling."""
        await asyncio.gather(*[line.close() for line in self._lines.values()])
        self._lines.clear()

    # -- called by `_AddressDialler`

    def failed(self, address: Address, why: Exception) -> None:
        """Record that an attempt failed or a connection closed."""
        self.failures[address] = why
        if isinstance(why, AlreadyConnected):
            self._lines.pop(address, None)
        self._on_failure()


class _AddressDialler:
    """One address, and the connection to it while there is one."""

    def __init__(self, dialler: Dialler, address: Address) -> None:
        self._dialler = dialler
        self._address = address
        self._loop = asyncio.get_running_loop()
        self._opened_at = 0.0
        self._closed = False
        self._gone = asyncio.Event()
        self._dialling: Dialling[NodeConnection] = Dialling(
            address, self._make, self._failed, dialler.dial_options
        )
        self._dialling.dial()

    @property
    def node_id(self) -> str:
        """The connected node's id; empty if there is none."""
        connection = self._dialling.trying
        return connection.node_id if connection is not None else ""

    async def close(self) -> None:
        """Disconnect and stop dialling. Returns when the socket is closed."""
        self._closed = True
        await self._dialling.stop()
        if self._dialling.trying is not None:
            self._dialling.trying.drop()
            await self._gone.wait()

    def _make(self) -> NodeConnection:
        return NodeConnection(self._dialler.config, self._dialler.listener, self)

    def _failed(self, why: Exception) -> None:
        self._dialler.failed(self._address, why)

    # -- called by the connection

    def opened(self, connection: NodeConnection) -> None:
        self._opened_at = self._loop.time()
        self._dialling.opened(connection)

    def ended(self, connection: NodeConnection, why: Exception) -> None:
        if not self._dialling.over(connection):
            return
        if self._closed:
            self._gone.set()
        if connection.welcome is None:
            self._dialling.failed(why)
            return
        if not isinstance(why, AlreadyConnected):
            self._dialling.redial.lost(self._loop.time() - self._opened_at, why)
            self._dialling.retry()
        self._dialler.failed(self._address, why)
