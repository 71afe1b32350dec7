"""Queries and changes a cluster's membership through the nodes' HTTP API."""

from __future__ import annotations

import asyncio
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
from allsource.cli.web import only_for, web_of
from allsource.cluster.membership.cluster_map import ClusterMap
from allsource.config.schema import Settings
from allsource.config.values import written_address
from allsource.storage.model.errors import Corrupt

POLL_TIMEOUT_S = 2.0
CHANGE_TIMEOUT_S = 15.0
_VIEW = "/v1/cluster"


class NoResponse(click.ClickException):
    """No node responds at the moment."""


class ClusterApi:
    """An async context manager that sends requests to all known nodes. It starts with the nodes in the
    config file and adds the members that the cluster reports. All must have the same founding id."""

    def __init__(self, settings: Settings, founding_id: str = "") -> None:
        """`founding_id`: that of the cluster which an earlier step of the command reached."""
        self.founding_id = founding_id
        self._settings = settings
        self._web = web_of(settings).with_credential(given_secret())
        self._addresses = {node.id: written_address(node.host, node.http_port) for node in settings.nodes}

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
        for body in await self._ask_all("/v1/cluster/map"):
            try:
                found.append(ClusterMap.decode(body))
            except Corrupt:  # another program at that port
                continue
        if not found:
            raise NoResponse(f"no node of the cluster responds; tried {self._address_list()}")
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
        """Ask one node to change the map. Raises `ClickException` with the reason if it is rejected."""
        path, body = f"/v1/cluster/{name}", json.dumps(request).encode()
        headers = {"Content-Type": "application/json", **only_for(self.founding_id)}
        timeout = aiohttp.ClientTimeout(total=CHANGE_TIMEOUT_S, sock_connect=POLL_TIMEOUT_S)
        refusal = f"no node of the cluster responds; tried {self._address_list()}"
        for address in self._addresses.values():
            url = self._web.url(address, path)
            try:
                async with self._http.post(url, data=body, headers=headers, timeout=timeout) as response:
                    content = await response.read()
            except aiohttp.ClientConnectorError:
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
            if response.status != 503:  # after a 503, another node may succeed
                break
        raise click.ClickException(refusal)

    def _address_list(self) -> str:
        return ", ".join(self._addresses.values())

    async def _ask_all(self, path: str) -> list[bytes]:
        """The response bodies of all nodes that respond successfully."""
        headers = {} if path == _VIEW else only_for(self.founding_id)  # a view says its founding id
        asked = [self._ask(self._web.url(address, path), headers) for address in self._addresses.values()]
        return [body for body in await asyncio.gather(*asked) if body is not None]

    async def _ask(self, url: str, headers: Mapping[str, str]) -> bytes | None:
        try:
            async with self._http.get(
                url, headers=headers, timeout=aiohttp.ClientTimeout(total=POLL_TIMEOUT_S)
            ) as response:
                content = await response.read()
                if response.status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.PRECONDITION_FAILED):
                    raise click.ClickException(_refusal(content, response.status))
                return content if response.ok else None
        except (aiohttp.ClientError, TimeoutError, OSError):
            return None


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
