"""The accept policy of the native port: accept every connection, and evict the oldest unauthenticated
ones."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import Protocol

from allsource.cluster.budgets.unauthenticated import UnauthenticatedConnections, origin_of
from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.transport.listener import PendingHandshake


class Unauthenticated(Hashable, Protocol):
    """A connection that has not authenticated yet."""

    def drop(self, error: ProtocolError) -> None:
        """Abort the connection."""
        ...


class AcceptPolicy:
    """The `listener.Acceptor` of the native port. It is never full, and evicts connections instead."""

    is_full = False

    def __init__(self, unauthenticated_max: int, on_error: Callable[[str, str], None]) -> None:
        """`on_error` is called with the reason for a failed connection and its source."""
        self.on_slot: Callable[[], None] = lambda: None
        self._unauthenticated: UnauthenticatedConnections[Unauthenticated] = UnauthenticatedConnections(
            unauthenticated_max
        )
        self._on_error = on_error

    def track_connection(self, connection: Unauthenticated, origin: str) -> None:
        """Track a new connection, and evict an old one if there are too many."""
        evicted = self._unauthenticated.add(connection, origin)
        if evicted is not None:
            evicted.drop(
                ProtocolError("too_many_connections", "too many unauthenticated connections; connect again")
            )

    def known(self, connection: Unauthenticated) -> None:
        """The connection has authenticated or ended."""
        self._unauthenticated.remove(connection)

    # -- called by the listener

    def take_slot(self) -> bool:
        """Always succeeds."""
        return True

    def release_slot(self) -> None:
        """Nothing to release: this policy does not count slots."""

    def tls_started(self, pending: PendingHandshake) -> None:
        """A TLS handshake begins. It counts as an unauthenticated connection."""
        self.track_connection(pending, origin_of(pending.peername))

    def tls_ended(self, pending: PendingHandshake, refusal: str) -> None:
        """The TLS handshake has ended."""
        self.known(pending)
        if refusal:
            self._on_error(refusal, origin_of(pending.peername))

    def cannot_accept(self, error: OSError) -> None:
        """The system's `accept` call failed."""
        self._on_error(f"a connection could not be accepted: {error.strerror or error}", "")
