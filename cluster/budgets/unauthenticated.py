"""Limits the connections that have not authenticated yet.

Anyone can open sockets and send nothing. If those kept their slots, they would soon hold all of them and
lock out clients and returning peers. A new connection therefore always gets a slot, and above the limit the
oldest one is evicted; a legitimate handshake takes only a few round trips. The victim is the oldest
connection of the source address with the most, so a flood from one machine evicts only its own.
"""

import ipaddress
from collections.abc import Hashable

UNAUTHENTICATED_MAX = 256


class UnauthenticatedConnections[T: Hashable]:
    """At most `count_max` unauthenticated connections, grouped by source, in arrival order."""

    def __init__(self, count_max: int = UNAUTHENTICATED_MAX) -> None:
        self._count_max = count_max
        self._by_origin: dict[str, dict[T, None]] = {}
        self._origin_of: dict[T, str] = {}

    def __len__(self) -> int:
        return len(self._origin_of)

    def add(self, connection: T, origin: str) -> T | None:
        """Add a connection. Returns the one that was evicted to make room, if any, for the caller to
        close."""
        self._origin_of[connection] = origin
        self._by_origin.setdefault(origin, {})[connection] = None
        if len(self) <= self._count_max:
            return None
        group = max(self._by_origin.values(), key=len)
        oldest = next(iter(group))
        self.remove(oldest)
        return oldest

    def remove(self, connection: T) -> None:
        """Remove a connection that has authenticated or ended. An unknown one is ignored."""
        origin = self._origin_of.pop(connection, None)
        if origin is not None:
            group = self._by_origin[origin]
            del group[connection]
            if not group:
                del self._by_origin[origin]


def origin_of(peername: object) -> str:
    """The source that a connection counts against: an IPv4 address, or an IPv6 /64 network, because one
    machine may own all the addresses of such a network."""
    match peername:
        case (str(host), *_):
            try:
                address = ipaddress.ip_address(host.partition("%")[0])
            except ValueError:
                return host
            if isinstance(address, ipaddress.IPv6Address):
                return str(address.ipv4_mapped or int(address) >> 64)
            return host
    return ""
