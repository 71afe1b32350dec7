"""A node's requests to the HTTP ports of its peers: for their part of a retention preview, and to forward
the requests of a worker whose group member runs there."""

import asyncio
import ssl
from collections.abc import Callable, Mapping, Sequence
from http import HTTPStatus

import aiohttp
import msgspec
from yarl import URL

from allsource.cluster.sockets.http import connector, why_no_response
from allsource.cluster.sockets.long_requests import while_alive
from allsource.cluster.transport.certificates import NodeCertificates
from allsource.config.admin_key import signed_headers

TIMEOUT = aiohttp.ClientTimeout(total=600, connect=5)


class _Error(msgspec.Struct):
    message: str


class PeerRequests:
    """Sends requests, signed with the cluster secret, to the peers that are up."""

    def __init__(
        self,
        addresses: Callable[[], Mapping[str, str]],
        secrets: Sequence[str],
        certificates: NodeCertificates | None,
    ) -> None:
        """`addresses` returns `host:port` of those peers, by node id. `secrets`: the cluster secret, and
        the previous one or an empty string."""
        self._addresses = addresses
        self._secrets = [secret for secret in secrets if secret]
        self._accepted: dict[str, str] = {}
        """By peer, the secret that it accepted last."""
        self._certificates = certificates
        self._sessions: dict[ssl.SSLContext | None, aiohttp.ClientSession] = {}
        """The connections that `send` keeps open. New certificates start a new session."""

    def is_up(self, node: str) -> bool:
        """Whether this is a peer that is up."""
        return node in self._addresses()

    async def send(
        self, node: str, method: str, target: str, body: bytes, headers: Mapping[str, str]
    ) -> tuple[aiohttp.ClientResponse, bytes] | None:
        """One peer's response and its body; None if the peer is not up or cannot be reached, so that it got
        nothing. Raises `aiohttp.ClientError` and `OSError` if it may have got the request."""
        if (address := self._addresses().get(node)) is None:
            return None
        if (http := self._sessions.get(trust := self._trust())) is None:
            pool = connector(self._trust, connections_max=0)  # long polls must not wait for each other
            http = self._sessions[trust] = aiohttp.ClientSession(connector=pool, timeout=TIMEOUT)
        try:
            return await self._request(http, node, address, method, target, body, headers)
        except aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError:
            return None

    async def _request(
        self,
        http: aiohttp.ClientSession,
        node: str,
        address: str,
        method: str,
        target: str,
        body: bytes,
        headers: Mapping[str, str],
    ) -> tuple[aiohttp.ClientResponse, bytes]:
        """During a rotation, a peer may know either secret alone. A request that it does not authenticate
        has no effect, and is repeated with the other secret."""
        url = URL(f"{self._scheme}://{address}{target}", encoded=True)
        for secret in sorted(self._secrets, key=lambda secret: secret != self._accepted.get(node)):
            signed = {**signed_headers(secret, method, target, body), **headers}
            async with http.request(method, url, data=body, headers=signed) as response:
                content = await response.read()
            if response.status != HTTPStatus.UNAUTHORIZED:
                self._accepted[node] = secret
                break
        return response, content

    async def close(self) -> None:
        """Close the connections of `send`."""
        while self._sessions:
            await self._sessions.popitem()[1].close()

    async def ask(self, method: str, target: str, body: bytes, etag: str) -> tuple[list[bytes], list[str]]:
        """Ask every peer, and wait while it is up. Returns the successful responses' bodies, and a
        description of each failure."""
        bodies: list[bytes] = []
        failures: list[str] = []
        headers = {"If-Match": etag}

        async def ask_one(node: str, address: str) -> None:
            async def is_up() -> bool:
                return self.is_up(node)

            try:
                request = self._request(http, node, address, method, target, body, headers)
                response, content = await while_alive(request, is_up)
                if response.status == 200:
                    bodies.append(content)
                else:
                    failures.append(f"{node}: {msgspec.json.decode(content, type=_Error).message}")
            except (aiohttp.ClientError, OSError, msgspec.DecodeError) as error:
                failures.append(f"{node}: {why_no_response(error)}")

        timeout = aiohttp.ClientTimeout(connect=TIMEOUT.connect)
        async with aiohttp.ClientSession(connector=connector(self._trust), timeout=timeout) as http:
            await asyncio.gather(*(ask_one(*peer) for peer in self._addresses().items()))
        return bodies, sorted(failures)

    @property
    def _scheme(self) -> str:
        return "http" if self._certificates is None else "https"

    def _trust(self) -> ssl.SSLContext | None:
        return None if self._certificates is None else self._certificates.now.asking
