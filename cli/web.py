"""HTTP sessions for commands. They use TLS if the cluster does, and authenticate with the user's token or
by signing each request with the cluster secret."""

import asyncio
import ssl
import time
from collections.abc import Callable, Coroutine, Iterable
from typing import TYPE_CHECKING, Any, NamedTuple

from allsource.client import tls_context
from allsource.cluster.protocol.user_proof import read_access_token
from allsource.config.admin_key import SIGNATURE_HEADER, rejects_secret, signature
from allsource.config.listening import local_http_address
from allsource.config.schema import Settings
from allsource.config.sign_in import LIFETIME_S, sign_in_token
from allsource.config.values import file_of, written_address

# The commands for events and groups use only the native port, and aiohttp is slow to import.
if TYPE_CHECKING:
    import aiohttp
    from aiohttp import ClientHandlerType, ClientRequest, ClientResponse


class Web(NamedTuple):
    """The TLS settings and credentials for a cluster's HTTP API."""

    tls: ssl.SSLContext | None = None
    """None: nothing is encrypted."""
    secret: str = ""
    """The cluster secret, which signs each request (`config.admin_key`); empty if unknown."""
    token: str = ""
    """A bearer credential to use instead: an access token or the client secret."""
    previous_secret: str = ""
    """During a rotation, it stands in for `secret` at the nodes that have not restarted yet."""

    def __repr__(self) -> str:
        return f"<Web {'with' if self.tls else 'without'} TLS>"

    def with_credential(self, given: str) -> Web:
        """A copy that uses the given credential. An access token takes precedence over the cluster secret,
        so that the audit log names the user."""
        if given and (not self.secret or read_access_token(given)):
            return self._replace(secret="", token=given)
        return self

    @property
    def reveals_credential(self) -> bool:
        """Whether a request would carry the credential in plaintext. The native protocol never does."""
        return bool(self.token) and self.tls is None

    def url(self, address: str, path: str = "") -> str:
        """The URL of `path` on the HTTP listener at `host:port`."""
        return f"{'http' if self.tls is None else 'https'}://{address}{path}"

    def session(self, timeout: aiohttp.ClientTimeout | None = None) -> aiohttp.ClientSession:
        """A new session, by default without a timeout. Commands use it through `admin.AdminClient`."""
        import aiohttp

        from allsource.cluster.sockets.http import connector

        return aiohttp.ClientSession(
            connector=connector(lambda: self.tls),
            headers={"Authorization": f"Bearer {self.token}"} if self.token else {},
            middlewares=(_Signer(self.secret, self.previous_secret),) if self.secret else (),
            timeout=timeout or aiohttp.ClientTimeout(),
        )


class _Signer:
    """A middleware that signs each request with the secret that its node knows."""

    def __init__(self, *secrets: str) -> None:
        self._secrets = [secret for secret in secrets if secret]
        self._accepted: dict[str, str] = {}
        """By address, the secret to try first. A node audits each rejection."""

    async def __call__(self, request: ClientRequest, send: ClientHandlerType) -> ClientResponse:
        address = request.url.raw_authority
        for secret in sorted(self._secrets, key=lambda secret: secret != self._accepted.get(address)):
            response = await self._send(secret, request, send)
            if response.ok or not rejects_secret(response.status, await response.read()):
                self._accepted[address] = secret
                break
        return response

    async def _send(self, secret: str, request: ClientRequest, send: ClientHandlerType) -> ClientResponse:
        body = await request.body.as_bytes() if request.body else b""
        request.headers[SIGNATURE_HEADER] = signature(secret, request.method, request.url.raw_path_qs, body)
        response = await send(request)
        if response.status in _REDIRECTS:  # following it would sign a request that the server chose
            from aiohttp import ClientConnectionError

            response.close()
            raise ClientConnectionError(
                f"{request.url.host} responded with a redirect, so it is not a node"
            )
        return response


_REDIRECTS = (301, 302, 303, 307, 308)

PLAIN = Web()
"""No TLS and no credentials."""


async def ask_together(
    requests: Iterable[Coroutine[Any, Any, None]], has_enough: Callable[[], bool], grace_s: float
) -> None:
    """Run requests concurrently. Once `has_enough` holds, the others have `grace_s` to finish, so a slow
    cluster gets all the time of its requests, and one silent node does not."""
    tasks = [asyncio.create_task(request) for request in requests]
    running, end = set(tasks), None
    loop = asyncio.get_running_loop()
    try:
        while running and (end is None or loop.time() < end):
            left_s = None if end is None else end - loop.time()
            done, running = await asyncio.wait(running, timeout=left_s, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()
            if end is None and has_enough():
                end = loop.time() + grace_s
    finally:
        for task in running:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def console_link(url: str, token: str = "") -> str:
    """The link to the console at `url`, which signs in with `token`. A browser sends no fragment, so no
    proxy logs it."""
    return f"{url.removesuffix('/')}/ui/{f'#token={token}' if token else ''}"


def operator_token(settings: Settings) -> str:
    """The token of a link with every role. Empty if none is needed, or people have their own tokens."""
    if settings.allows_anonymous or settings.auth.users_file:
        return ""
    return sign_in_token(settings.secret, int(time.time()) + LIFETIME_S)


def local_url(settings: Settings, node_id: str) -> str:
    """The URL of a node's HTTP API on the node's own machine."""
    return (
        f"{settings.http_scheme}://{written_address(*local_http_address(settings, settings.node(node_id)))}"
    )


def web_of(settings: Settings) -> Web:
    """The HTTP settings for the cluster with this configuration."""
    return Web(trust_of(settings), settings.secret, previous_secret=settings.previous_secret)


def trust_of(settings: Settings) -> ssl.SSLContext | None:
    """The TLS context for connecting to this cluster, or None if some node may not accept TLS yet. Raises
    `InvalidRequest`."""
    if not settings.tls.is_dialled:
        return None
    return tls_context(file_of(settings.tls.peer_ca, settings.nodes[0].id))
