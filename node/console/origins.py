"""The web origins (RFC 6454) under which a browser reaches the members of a cluster."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable

from allsource.config.schema import TlsSettings

_LOOPBACK = ("127.0.0.1", "[::1]", "localhost")
"""The names that people use interchangeably for a node on their own machine."""
_WILDCARDS = ("0.0.0.0", "[::]")
_DEFAULT_PORTS = {"http": 80, "https": 443}


def schemes_of(tls: TlsSettings) -> tuple[str, ...]:
    """The URL schemes that the HTTP port accepts."""
    if tls.is_optional:
        return ("http", "https")
    return ("https",) if tls.is_on else ("http",)


def origins_of(addresses: Iterable[tuple[str, int]], schemes: tuple[str, ...]) -> frozenset[str]:
    """The origins of these hosts and HTTP ports, exactly as a browser writes them in `Origin`."""
    return frozenset(
        f"{scheme}://{name}" if port == _DEFAULT_PORTS[scheme] else f"{scheme}://{name}:{port}"
        for host, port in addresses
        for name in _names_of(host)
        for scheme in schemes
    )


def _names_of(host: str) -> tuple[str, ...]:
    try:
        name = f"[{ipaddress.IPv6Address(host).compressed}]"
    except ValueError:
        name = host.lower()
    if name in _WILDCARDS:
        return ()
    return _LOOPBACK if name in _LOOPBACK else (name,)
