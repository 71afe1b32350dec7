"""Keeps one connection to every node, and redials when one closes.

Dialling works as between nodes (`cluster.sockets.dialling`). An attempt may take the client's whole
timeout.
"""

import asyncio
import random
import ssl
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace

from allsource.client.cluster_map import Address
from allsource.client.connection import AlreadyConnected, ConnectionObserver, NodeConnection
from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.protocol.handshake import DiallerConfig
from allsource.cluster.sockets.dialling import LIMIT_S, Dialling, DialOptions, reason_of
from allsource.config.addresses import written_address

CONNECT_TIMEOUT_S = 1.0
"""How long a TCP connect may take before another is started beside it."""


class Dialler:
    """Dials addresses until it is closed. `failures` has the reason why each address is unreachable, and
    `on_failure` is called for each new failure."""

    def __init__(
        self,
        config: DiallerConfig,
        listener: ConnectionObserver,
        on_failure: Callable[[], None],
        tls: ssl.SSLContext | None = None,
        timeout_s: float = 0.0,
    ) -> None:
        """`tls`: the context for every connection; None for plain TCP. `timeout_s`: the client's."""
        self.config = config
        self.listener = listener
        self._on_failure = on_failure
        self.dial_options = DialOptions(
            random.random, CONNECT_TIMEOUT_S, None if tls is None else lambda: tls, max(LIMIT_S, timeout_s)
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

    def reasons(self, addresses: Iterable[Address] | None = None) -> str:
        """Each of these addresses, by default all, with the reason why it is not connected."""
        reasons = []
        for address in self._lines if addresses is None else addresses:
            line, failure = self._lines.get(address), self.failures.get(address)
            reason = (line.reasons() if line else "") or (reason_of(failure) if failure else "no response")
            reasons.append(f"{written_address(*address)}: {reason}")
        return "; ".join(reasons)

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
        self._uses_previous_secret = False
        self._gone = asyncio.Event()
        self._connection: NodeConnection | None = None
        self.limit_s = dialler.dial_options.limit_s
        self._dialling = Dialling(address, self._make, self._failed, dialler.dial_options)
        self.reasons = self._dialling.reasons
        self._dialling.dial()

    @property
    def node_id(self) -> str:
        """The connected node's id; empty if there is none."""
        return self._connection.node_id if self._connection is not None else ""

    async def close(self) -> None:
        """Disconnect and stop dialling. Returns when the socket is closed."""
        self._closed = True
        await self._dialling.stop()
        if self._connection is not None:
            self._connection.drop()
            await self._gone.wait()

    def _make(self) -> NodeConnection:
        config = self._dialler.config
        if self._uses_previous_secret:
            config = replace(config, secret=config.previous_secret)
        return NodeConnection(config, self._dialler.listener, self)

    def _failed(self, why: Exception) -> None:
        """During a rotation, a node has rejected the client only when it has rejected both secrets."""
        has_another = bool(self._dialler.config.previous_secret) and not self._uses_previous_secret
        self._uses_previous_secret = (
            has_another and isinstance(why, ProtocolError) and why.code == "wrong_secret"
        )
        if self._uses_previous_secret:
            self._dialling.dial_now()
        else:
            self._dialler.failed(self._address, why)

    # -- called by the connection

    def advanced(self, connection: NodeConnection) -> None:
        self._dialling.advanced(connection)

    def established(self, connection: NodeConnection) -> None:
        self._connection, self._opened_at = connection, self._loop.time()
        self._uses_previous_secret = False  # the node may restart with the new secret
        self._dialling.established(connection)

    def ended(self, connection: NodeConnection, why: Exception) -> None:
        if connection is not self._connection:
            self._dialling.ended(connection, why)
            return
        self._connection = None
        if self._closed:
            self._gone.set()
        if not isinstance(why, AlreadyConnected):
            self._dialling.redial.lost(self._loop.time() - self._opened_at, why)
            self._dialling.retry()
        self._dialler.failed(self._address, why)
