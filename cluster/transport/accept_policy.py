"""Who comes in at the peer port: everybody, and whoever has been a stranger for too long goes."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import Protocol

from allsource.cluster.budgets.unauthenticated import UnauthenticatedConnections, origin_of
from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.transport.listener import PendingHandshake


class Unauthenticated(Hashable, Protocol):
    """A connection that has proved nothing yet."""

    def drop(self, error: ProtocolError) -> None:
        """End it at once."""
        ...


class AcceptPolicy:
    """See the module's page, and `listener.Door`."""

    is_full = False

    def __init__(self, strangers_max: int, on_trouble: Callable[[str, str], None]) -> None:
        """`on_trouble` is told what went wrong, and from where it came."""
        self.on_place: Callable[[], None] = lambda: None
        self._strangers: UnauthenticatedConnections[Unauthenticated] = UnauthenticatedConnections(
            strangers_max
        )
        self._on_trouble = on_trouble

    def came(self, stranger: Unauthenticated, origin: str) -> None:
        """One more; if there are too many, the one that has had the most time is put out."""
        put_out = self._strangers.add(stranger, origin)
        if put_out is not None:
            put_out.drop(ProtocolError("too_many_connections", "too many at a time showed nothing yet"))

    def known(self, stranger: Unauthenticated) -> None:
        """It has shown who it is, or is gone."""
        self._strangers.remove(stranger)

    # -- called by the listener

    def take_place(self) -> bool:
        """There is always one."""
        return True

    def give_place(self) -> None:
        """None was taken."""

    def greet(self, guest: PendingHandshake) -> None:
        """A TLS handshake begins: this is a stranger like any other."""
        self.came(guest, origin_of(guest.peername))

    def greeted(self, guest: PendingHandshake, refusal: str) -> None:
        """It is over."""
        self.known(guest)
        if refusal:
            self._on_trouble(refusal, origin_of(guest.peername))

    def cannot_accept(self, error: OSError) -> None:
        """The system refused to accept a connection."""
        self._on_trouble(f"a connection could not be accepted: {error.strerror or error}", "")
