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

    def __init__(self, strangers_max: int, on_trouble: Callable[[str, str], None]) -> None:
        """`on_trouble` is called with the reason for a failed connection and its source."""
        self.on_place: Callable[[], None] = lambda: None
        self._strangers: UnauthenticatedConnections[Unauthenticated] = UnauthenticatedConnections(
            strangers_max
        )
        self._on_trouble = on_trouble

    def came(self, stranger: Unauthenticated, origin: str) -> None:
        """Track a new connection, and evict an old one if there are too many."""
        put_out = self._strangers.add(stranger, origin)
        if put_out is not None:
            put_out.drop(
                ProtocolError("too_many_connections", "too many unauthenticated connections; connect again")
            )

    def known(self, stranger: Unauthenticated) -> None:
        """The connection has authenticated or ended."""
        self._strangers.remove(stranger)

    # -- called by the listener

    def take_place(self) -> bool:
        """Always succeeds."""
        return True

    def give_place(self) -> None:
        """Nothing to release: this policy does not count slots."""

    def greet(self, guest: PendingHandshake) -> None:
        """A TLS handshake begins. It counts as an unauthenticated connection."""
        self.came(guest, origin_of(guest.peername))

    def greeted(self, guest: PendingHandshake, refusal: str) -> None:
        """The TLS handshake has ended."""
        self.known(guest)
        if refusal:
            self._on_trouble(refusal, origin_of(guest.peername))

    def cannot_accept(self, error: OSError) -> None:
        """The system's `accept` call failed."""
        self._on_trouble(f"a connection could not be accepted: {error.strerror or error}", "")
