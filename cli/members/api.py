"""Queries and changes a cluster's membership through the nodes' HTTP API."""

from __future__ import annotations

import json
from collections.abc import Mapping
from http import HTTPStatus
from types import TracebackType
from typing import Any

import aiohttp
import click

from allsource.cli.control.status import ClusterStatus, founding_conflict
from allsource.cli.members.progress import listening
from allsource.cli.targets import given_secret
from allsource.cli.web import ask_together, only_for, web_of
from allsource.cluster.membership.cluster_map import ClusterMap
from allsource.cluster.sockets.http import why_no_response
from allsource.config.schema import Settings
from allsource.config.values import written_address
from allsource.storage.model.errors import Corrupt, MapChanged

FIRST_RESPONSE_S = 15.0
"""How long to wait for any node, including the name lookup and the handshakes."""
OTHERS_S = 2.0
"""How long to wait for the other nodes after the first response."""
CHANGE_TIMEOUT_S = 15.0
_VIEW = "/v1/cluster"


class NoResponse(click.ClickException):
    """No node responds at the moment."""


class OutdatedPlan(click.ClickException):
    """The cluster map has a newer version than the change was planned for. Nothing was changed."""


class ClusterApi:
    """An async context manager that sends requests to all known nodes. It starts with the nodes in the
    config file and adds the members that the cluster reports. All must have the same founding id."""

    def __init__(self, settings: Settings, founding_id: str = "") -> None:
        """`founding_id`: that of the cluster which an earlier step of the command reached."""
        self.founding_id = founding_id
        self._settings = settings
        self._web = web_of(settings).with_credential(given_secret())
        self._addresses = {node.id: written_address(node.host, node.http_port) for node in settings.nodes}
        self._failures: dict[str, str] = {}
        """By address, why the latest query got no valid response."""
        self._is_silent = False
        """Whether no node responded to the latest query, not even with an error."""

    async def __aenter__(self) -> ClusterApi:
        self._http = self._web.session()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._http.close()

    async def map(self) -> ClusterMap:
        """The newest cluster map that any node knows. Raises `ClickException` if it belongs to another
        cluster or two clusters respond, and `NoResponse` if no node responds."""
        statuses = await self.statuses()  # maps do not say which founding they belong to
        found: list[ClusterMap] = []
        for body in [] if self._is_silent else await self._ask_all("/v1/cluster/map"):
            try:
                found.append(ClusterMap.decode(body))
            except Corrupt:  # another program at that port
                continue
        if not found:
            raise NoResponse(self._no_response())
        for one in found:
            _check_same(one, self._settings)
        newest = max(found, key=lambda one: one.version)
        known = {one.id: written_address(one.host, one.http_port) for one in newest.members}
        known |= {node: written_address(at.host, at.http_port) for node, at in listening(statuses).items()}
        answered = {one.node for one in statuses}.intersection(self._addresses)
        self._addresses |= {node: address for node, address in known.items() if node not in answered}
        return newest

    async def statuses(self) -> list[ClusterStatus]:
        """The status from each node that responds. Raises `ClickException` if two clusters respond."""
        found: list[ClusterStatus] = []
        for body in await self._ask_all(_VIEW):
            try:
                found.append(ClusterStatus.read(json.loads(body)))
            except (ValueError, KeyError, TypeError):
                continue
        if conflict := founding_conflict(found, self.founding_id):
            raise click.ClickException(conflict)
        self.founding_id = next((one.founding_id for one in found if one.founding_id), self.founding_id)
        return found

    async def change(self, name: str, request: Mapping[str, Any]) -> ClusterMap:
        """Ask one node to change the map. Raises `ClickException` with the reason if it is rejected,
        which may be `OutdatedPlan`."""
        path, body = f"/v1/cluster/{name}", json.dumps(request).encode()
        headers = {"Content-Type": "application/json", **only_for(self.founding_id)}
        timeout = aiohttp.ClientTimeout(total=FIRST_RESPONSE_S + CHANGE_TIMEOUT_S, connect=FIRST_RESPONSE_S)
        refusal = ""
        for address in sorted(self._addresses.values(), key=self._failures.__contains__):
            url = self._web.url(address, path)
            try:
                async with self._http.post(url, data=body, headers=headers, timeout=timeout) as response:
                    content = await response.read()
            except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError) as error:
                self._failures[address] = why_no_response(error)  # nothing was sent
                continue
            except (aiohttp.ClientError, TimeoutError) as error:
                reason = str(error) or type(error).__name__
                raise click.ClickException(
                    f"no response from {address} ({reason}); the change may have been applied. Check with"
                    " `allsource cluster status`. It is safe to repeat the command"
                ) from None
            if response.ok:
                return ClusterMap.decode(content)
            refusal = _refusal(content, response.status)
            if refusal.endswith(f"[{MapChanged.code}]"):
                raise OutdatedPlan(refusal)
            if response.status != 503:  # after a 503, another node may succeed
                break
        raise click.ClickException(refusal or self._no_response())

    def _no_response(self) -> str:
        tried = (f"{one} ({self._failures.get(one, 'not a node')})" for one in self._addresses.values())
        return f"no node of the cluster responds; tried {', '.join(tried)}"

    async def _ask_all(self, path: str) -> list[bytes]:
        """The response bodies of all nodes that respond successfully."""
        headers = {} if path == _VIEW else only_for(self.founding_id)  # a view says its founding id
        timeout = aiohttp.ClientTimeout(total=FIRST_RESPONSE_S)
        addresses = list(self._addresses.values())
        bodies: dict[str, bytes] = {}
        self._failures, self._is_silent = dict.fromkeys(addresses, "no response in time"), True

        async def ask(address: str) -> None:
            url = self._web.url(address, path)
            try:
                async with self._http.get(url, headers=headers, timeout=timeout) as response:
                    content = await response.read()
            except (aiohttp.ClientError, OSError) as error:
                self._failures[address] = why_no_response(error)
                return
            self._is_silent = False
            if response.status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.PRECONDITION_FAILED):
                raise click.ClickException(_refusal(content, response.status))
            if response.ok:
                bodies[address] = content
                self._failures.pop(address, None)
            else:
                self._failures[address] = _refusal(content, response.status)

        await ask_together(map(ask, addresses), lambda: bool(bodies), OTHERS_S)
        return [bodies[address] for address in addresses if address in bodies]


def _check_same(now: ClusterMap, settings: Settings) -> None:
    """Check the cluster's identity. Addresses and secrets are not enough: a new cluster may reuse them."""
    if settings.cluster_id != now.cluster_id:
        raise click.ClickException(
            f"the config file describes another cluster: {settings.cluster_name!r} has the id"
            f" {settings.cluster_id}, but the responding cluster has the id {now.cluster_id}"
        )
    if settings.partitions != now.partitions:
        raise click.ClickException(
            f"the cluster has {now.partitions} partitions, not {settings.partitions}; the number cannot"
            " change"
        )


def _refusal(content: bytes, status: int) -> str:
    try:
        body = json.loads(content)
        return f"{body['message']} [{body['error']}]"
    except (ValueError, KeyError, TypeError):
        return f"the node responded with HTTP status {status}"
