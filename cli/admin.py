"""The commands' client for the nodes' HTTP API. It turns every way in which a request can fail into one
error, `AdminError`, so that a command only decides what a failure means for its task."""

import json
from collections.abc import Mapping
from typing import Any
from uuid import uuid4

import aiohttp
import click
from aiohttp import ClientTimeout

from allsource.cli.web import Web
from allsource.cluster.membership.status import ClusterView
from allsource.cluster.protocol.origin import FOUNDING_HEADER
from allsource.cluster.sockets.http import why_no_response

UNREACHABLE = "unreachable"
"""The code of a request that was not sent, because there was no connection."""
NO_ANSWER = "no_answer"
"""The code of a request that got no response from a node, and may have taken effect."""

_NOT_A_NODE = "the response is not from a node's HTTP port"


class AdminError(click.ClickException):
    """A request that a node rejected, or that no node answered."""

    def __init__(self, code: str, reason: str, status: int = 0, details: Mapping[str, Any] = {}) -> None:
        """`status` is the HTTP status of a node's rejection, and 0 without one. `details` is its body."""
        super().__init__(f"{reason} [{code}]" if status else reason)
        self.code, self.reason, self.status, self.details = code, reason, status, details


class AdminClient:
    """An async context manager that sends requests to the HTTP ports of nodes."""

    def __init__(
        self, web: Web, timeout: float | ClientTimeout, cluster: ClusterView | None = None
    ) -> None:
        """`timeout` applies to requests without one of their own; a number is the total in seconds. With
        the status of a `cluster`, only its nodes serve the requests, and not those that it refuses."""
        self.web = web
        self.founding_id = cluster.founding_id if cluster else ""
        """Unless it is empty, nodes with another founding id reject the requests."""
        self._refused = {node.http_address: node.refused for node in (cluster.nodes if cluster else ())}
        self._timeout = timeout
        self._http = web.session()

    async def __aenter__(self) -> AdminClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    async def aclose(self) -> None:
        """Close the connections."""
        await self._http.close()

    async def request(
        self,
        method: str,
        address: str,
        path: str,
        body: Mapping[str, Any] | bytes | None = None,
        timeout_s: float | ClientTimeout | None = None,
    ) -> bytes:
        """The body of a successful response. `address` is `host:port`, and `body` is JSON. Raises
        `AdminError`."""
        if reason := self._refused.get(address):
            raise AdminError(UNREACHABLE, reason)
        headers = {FOUNDING_HEADER: self.founding_id} if self.founding_id else {}
        if method != "GET":  # a proxy may send it twice
            headers["X-Allsource-Request-Key"] = str(uuid4())
        if body is not None:
            headers["Content-Type"] = "application/json"
        limit = self._timeout if timeout_s is None else timeout_s
        try:
            async with self._http.request(
                method,
                self.web.url(address, path),
                data=json.dumps(body).encode() if isinstance(body, Mapping) else body,
                headers=headers,
                timeout=limit if isinstance(limit, ClientTimeout) else ClientTimeout(total=limit),
            ) as response:
                content = await response.read()
        except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError) as error:
            raise AdminError(UNREACHABLE, why_no_response(error)) from None
        except (aiohttp.ClientError, OSError) as error:  # including `TimeoutError`
            raise AdminError(NO_ANSWER, why_no_response(error)) from None
        if response.ok:
            return content
        match details := _decode(content):
            case {"error": str(code), "message": str(message)}:
                raise AdminError(code, message, response.status, details)
        raise AdminError(NO_ANSWER, f"{_NOT_A_NODE} (HTTP status {response.status})")

    async def request_json(
        self,
        method: str,
        address: str,
        path: str,
        body: Mapping[str, Any] | bytes | None = None,
        timeout_s: float | ClientTimeout | None = None,
    ) -> dict[str, Any]:
        """Like `request`, for a response that is a JSON object."""
        document = _decode(await self.request(method, address, path, body, timeout_s))
        if not isinstance(document, dict):
            raise AdminError(NO_ANSWER, _NOT_A_NODE)
        return document


def _decode(content: bytes) -> Any:
    try:
        return json.loads(content)
    except ValueError:
        return None
