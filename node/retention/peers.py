"""Asks the other nodes for their part of a preview, if this node lacks a current replica of a partition."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable, Mapping

import aiohttp
import msgspec

from allsource.cluster.sockets.http import connector, why_no_response
from allsource.cluster.transport.certificates import NodeCertificates
from allsource.config.admin_key import signed_headers

TIMEOUT = aiohttp.ClientTimeout(total=600, connect=5)


class _Error(msgspec.Struct):
    message: str


class PeerRequests:
    """Sends a request, signed with the cluster secret, to the HTTP port of every peer that is up."""

    def __init__(
        self,
        addresses: Callable[[], Mapping[str, str]],
        secret: str,
        certificates: NodeCertificates | None,
    ) -> None:
        """`addresses` returns `host:port` of those peers, by node id."""
        self._addresses = addresses
        self._secret = secret
        self._certificates = certificates

    async def ask(self, method: str, target: str, body: bytes, etag: str) -> tuple[list[bytes], list[str]]:
        """The bodies of the successful responses, and a description of each failure."""
        bodies: list[bytes] = []
        failures: list[str] = []
        headers = {**signed_headers(self._secret, method, target, body), "If-Match": etag}
        scheme = "http" if self._certificates is None else "https"

        async def ask_one(node: str, address: str) -> None:
            url = f"{scheme}://{address}{target}"
            try:
                async with http.request(method, url, data=body, headers=headers) as response:
                    content = await response.read()
                if response.status == 200:
                    bodies.append(content)
                else:
                    failures.append(f"{node}: {msgspec.json.decode(content, type=_Error).message}")
            except (aiohttp.ClientError, OSError, msgspec.DecodeError) as error:
                failures.append(f"{node}: {why_no_response(error)}")

        async with aiohttp.ClientSession(connector=connector(self._trust), timeout=TIMEOUT) as http:
            await asyncio.gather(*(ask_one(*peer) for peer in self._addresses().items()))
        return bodies, sorted(failures)

    def _trust(self) -> ssl.SSLContext | None:
        return None if self._certificates is None else self._certificates.now.asking
