"""Requests of the command line to the nodes' HTTP doors: over TLS where the cluster speaks it; with
the token of the user who asks, or sealed with the nodes' key where the cluster's file is at hand."""

from __future__ import annotations

import ssl
from typing import NamedTuple

import aiohttp
from aiohttp import ClientHandlerType, ClientRequest, ClientResponse

from allsource.cli.trust import trust_of
from allsource.cluster.protocol.access_token import read_access_token
from allsource.cluster.protocol.origin import FOUNDING_HEADER
from allsource.config.admin_key import SIGNATURE_HEADER, signature
from allsource.config.schema import Settings

PATIENT = aiohttp.ClientTimeout()
"""For requests that say their own time."""


class Web(NamedTuple):
    """How to ask the nodes of a cluster."""

    tls: ssl.SSLContext | None = None
    """None: nothing is encrypted."""
    secret: str = ""
    """The nodes' key, to seal each request with (`config.admin_key`); empty: unknown here."""
    token: str = ""
    """What to show instead: a user's token, or the clients' key."""

    def speaking_for(self, given: str) -> Web:
        """With what a person gave to be known by. A user's token comes before the nodes' key: what is done
        with it is written down under the user's name."""
        if given and (not self.secret or read_access_token(given)):
            return self._replace(secret="", token=given)
        return self

    def url(self, address: str, path: str = "") -> str:
        """Something behind the HTTP door at `host:port`."""
        return f"{'http' if self.tls is None else 'https'}://{address}{path}"

    def session(
        self, timeout: aiohttp.ClientTimeout = PATIENT, founding_id: str = ""
    ) -> aiohttp.ClientSession:
        """A session, to be entered. Nodes with another `founding_id` than a given one refuse it."""
        bearer = {"Authorization": f"Bearer {self.token}"} if self.token else {}
        return aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(ssl=True if self.tls is None else self.tls),
            headers={**bearer, **only_for(founding_id)},
            middlewares=(self._seal,) if self.secret else (),
            timeout=timeout,
        )

    async def _seal(self, request: ClientRequest, send: ClientHandlerType) -> ClientResponse:
        body = await request.body.as_bytes() if request.body else b""
        request.headers[SIGNATURE_HEADER] = signature(
            self.secret, request.method, request.url.raw_path_qs, body
        )
        answer = await send(request)
        if answer.status in _REDIRECTS:  # followed, it would have us seal whatever the other side likes
            answer.close()
            raise aiohttp.ClientConnectionError(
                f"{request.url.host} responded with a redirect, so it is not a node"
            )
        return answer


_REDIRECTS = (301, 302, 303, 307, 308)

PLAIN = Web()
"""Without TLS, and without the nodes' key."""


def only_for(founding_id: str) -> dict[str, str]:
    """Request headers that make nodes with another founding id refuse; none if the id is empty."""
    return {FOUNDING_HEADER: founding_id} if founding_id else {}


def web_of(settings: Settings) -> Web:
    """How to ask the nodes of the cluster with these settings."""
    return Web(trust_of(settings), settings.secret)
