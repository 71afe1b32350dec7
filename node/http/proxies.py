"""What a reverse proxy reports about the URL that its client used.

`X-Forwarded-Host`, `X-Forwarded-Proto`, `X-Forwarded-Prefix` and `Forwarded` (RFC 7239) are ordinary
headers that anyone can send. They count only on a connection from an address in `http.trusted_proxies`.
"""

import ipaddress
import re
from collections.abc import Iterable
from functools import lru_cache
from typing import NamedTuple

from aiohttp import web

from allsource.storage.model.errors import InvalidRequest

_PREFIX = re.compile(r"(/(?!\.\.?(/|$))([A-Za-z0-9._~!$&'()*+=:@-]|%[0-9A-Fa-f]{2})+)*")
_PREFIX_MAX = 1024
_SCHEMES = {"http": "http", "ws": "http", "https": "https", "wss": "https"}


class Forwarded(NamedTuple):
    """The parts of the client's URL. A part is empty unless a trusted proxy has reported it."""

    hosts: tuple[str, ...] = ()
    """Every reported `Host`. Each proxy of a chain may add one, so the first is the client's."""
    scheme: str = ""
    prefix: str = ""
    """The path that the proxy has removed, without a trailing slash."""


_NOTHING = Forwarded()


class Proxies:
    """The trusted proxies: IP addresses and networks, or `*` for any address."""

    def __init__(self, trusted: Iterable[str] = ()) -> None:
        trusted = tuple(trusted)
        self._any = "*" in trusted
        self._networks = [ipaddress.ip_network(network) for network in trusted if network != "*"]
        self._trusts = lru_cache(maxsize=256)(self._is_trusted)

    def forwarded(self, request: web.BaseRequest) -> Forwarded:
        """What the request's proxy reports. Raises `InvalidRequest` for a prefix that is not a path."""
        if not (self._any or (self._networks and self._trusts(request.remote or ""))):
            return _NOTHING
        hosts = _values(request, "X-Forwarded-Host", "host")
        schemes = _values(request, "X-Forwarded-Proto", "proto")
        scheme = _SCHEMES.get(schemes[0].lower(), "") if schemes else ""
        return Forwarded(tuple(hosts), scheme, _prefix(_values(request, "X-Forwarded-Prefix")))

    def _is_trusted(self, remote: str) -> bool:
        try:
            address = ipaddress.ip_address(remote)
        except ValueError:
            return False
        address = getattr(address, "ipv4_mapped", None) or address
        return any(address in network for network in self._networks)


def _values(request: web.BaseRequest, header: str, parameter: str = "") -> list[str]:
    """The elements of a header, followed by the values of a parameter of `Forwarded`."""
    values = [value.strip() for line in request.headers.getall(header, ()) for value in line.split(",")]
    if parameter:
        values += [element.get(parameter, "") for element in request.forwarded]
    return [value for value in values if value]


def _prefix(parts: Iterable[str]) -> str:
    """Join the prefixes that the proxies of a chain have removed."""
    prefix = "".join(f"/{path}" for part in parts if (path := part.strip("/")))
    if len(prefix) > _PREFIX_MAX or not _PREFIX.fullmatch(prefix):
        raise InvalidRequest(
            f"X-Forwarded-Prefix must be a path like /events, not {prefix[:100]!r}; correct the proxy's "
            "configuration"
        )
    return prefix
