"""Connects HTTP clients (commands, and a node that asks to join) as reliably as the native protocol does.

aiohttp resolves names in the event loop's thread pool, and stays with the first address that accepts a TCP
connection, even if it then never responds. Here `resolver` does the lookups, and a name with several
addresses resolves to the first one that responds to a probe.
"""

import asyncio
import socket
import ssl
from collections.abc import Callable, Coroutine, Iterable
from typing import Any

import aiohttp
from aiohttp.abc import AbstractResolver, ResolveResult

from allsource.cluster.sockets.dialling import LIMIT_S, STAGGER_S, explain, reason_of
from allsource.cluster.sockets.resolver import Resolver

_HTTP = b"HTTP/"


def connector(tls: Callable[[], ssl.SSLContext | None], connections_max: int = 100) -> aiohttp.TCPConnector:
    """A connector that resolves the name for every new connection. `tls` returns the context, or None.
    `connections_max` 0 means no limit."""
    return aiohttp.TCPConnector(
        ssl=tls() or True, resolver=_ProbingResolver(tls), use_dns_cache=False, limit=connections_max
    )


def why_no_response(error: Exception) -> str:
    """Why a request got no response, in a few words."""
    if isinstance(error, aiohttp.ClientConnectorError):
        return reason_of(error.os_error)
    if isinstance(error, aiohttp.ConnectionTimeoutError):
        return "no connection in time"
    if isinstance(error, aiohttp.ClientResponseError):
        return "the response is not from a node's HTTP port"
    return "no response in time" if isinstance(error, TimeoutError) else reason_of(error)


async def first_result[Key, Result](
    keys: Iterable[Key], ask: Callable[[Key], Coroutine[Any, Any, Result | None]], stagger_s: float
) -> Result | None:
    """The first result of `ask` that is not None, or None if there is none. The next key is asked when a
    call returns None, or after `stagger_s`; the earlier calls continue."""
    untried = list(keys)
    running: set[asyncio.Task[Result | None]] = set()
    try:
        while untried or running:
            if untried:
                running.add(asyncio.create_task(ask(untried.pop(0))))
            done, running = await asyncio.wait(
                running, timeout=stagger_s if untried else None, return_when=asyncio.FIRST_COMPLETED
            )
            for task in done:
                if (result := task.result()) is not None:
                    return result
        return None
    finally:
        for task in running:
            task.cancel()
        await asyncio.gather(*running, return_exceptions=True)


class _ProbingResolver(AbstractResolver):
    """Resolves a name to one address."""

    def __init__(self, tls: Callable[[], ssl.SSLContext | None]) -> None:
        self._tls = tls
        self._resolver = Resolver()

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        addresses = await self._resolver.resolve(host)
        ip = addresses[0] if len(addresses) == 1 else await self._responding(host, port, addresses)
        family = socket.AF_INET6 if ":" in ip else socket.AF_INET
        flags = socket.AI_NUMERICHOST | socket.AI_NUMERICSERV
        return [ResolveResult(hostname=host, host=ip, port=port, family=family, proto=0, flags=flags)]

    async def close(self) -> None:
        """Nothing is held open."""

    async def _responding(self, host: str, port: int, addresses: list[str]) -> str:
        """The first address that responds in HTTP. Raises `OSError` with the reason for each."""
        errors: dict[str, Exception] = {}

        async def probe(ip: str) -> str | None:
            try:
                await _probe(host, ip, port, self._tls())
            except OSError as error:
                errors[ip] = error
                return None
            return ip

        chosen = await first_result(addresses, probe, STAGGER_S)
        if chosen is None:
            raise OSError(explain(host, errors))
        return chosen


async def _probe(host: str, ip: str, port: int, tls: ssl.SSLContext | None) -> None:
    """Send a request without credentials. Raises `OSError` unless an HTTP response begins."""
    options: dict[str, Any] = {"ssl": tls, "server_hostname": host, "ssl_handshake_timeout": LIMIT_S}
    reader, writer = await asyncio.open_connection(ip, port, **(options if tls else {}))
    try:
        writer.write(f"GET /health/live HTTP/1.1\r\nHost: {host}:{port}\r\n\r\n".encode())
        if await reader.readexactly(len(_HTTP)) != _HTTP:
            raise OSError("the response is not HTTP")
    except asyncio.IncompleteReadError:
        raise OSError("the connection was closed without a response") from None
    finally:
        writer.transport.abort()
