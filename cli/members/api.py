"""Asking a cluster about its members, and to change them, through the HTTP doors of its nodes."""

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

LOOK_TIMEOUT_S = 2.0
CHANGE_TIMEOUT_S = 15.0
_VIEW = "/v1/cluster"


class Silence(click.ClickException):
    """No node answers, now."""


class ClusterApi:
    """A context: inside it, all nodes that are known can be asked. Whom the file names is known at first,
    then the other members, at the addresses that the cluster reports.
    All of them must have one founding id."""

    def __init__(self, settings: Settings, founding_id: str = "") -> None:
        """`founding_id`: that of the cluster which an earlier step of the command reached."""
        self.founding_id = founding_id
        self._settings = settings
        self._web = web_of(settings).speaking_for(given_secret())
        self._addresses = {node.id: written_address(node.host, node.http_port) for node in settings.nodes}

    async def __aenter__(self) -> ClusterApi:
        self._http = self._web.session()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._http.close()

    async def map(self) -> ClusterMap:
        """The newest cluster map that any node knows. Raises a `ClickException` if it is another's
        or two clusters answer, and `Silence` if there is none."""
        pictures = await self.pictures()  # maps do not say which founding they belong to
        found: list[ClusterMap] = []
        for body in await self._ask_all("/v1/cluster/map"):
            try:
                found.append(ClusterMap.decode(body))
            except Corrupt:  # another program at that port
                continue
        if not found:
            raise Silence(f"no node of the cluster answers; asked {self._asked()}")
        for one in found:
            _check_same(one, self._settings)
        newest = max(found, key=lambda one: one.version)
        known = {one.id: written_address(one.host, one.http_port) for one in newest.members}
        known |= {node: written_address(at.host, at.http_port) for node, at in listening(pictures).items()}
        answered = {one.node for one in pictures}.intersection(self._addresses)
        self._addresses |= {node: address for node, address in known.items() if node not in answered}
        return newest

    async def pictures(self) -> list[ClusterStatus]:
        """The cluster as each node that answers sees it. Raises a `ClickException` if two clusters do."""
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

    async def change(self, name: str, wish: Mapping[str, Any]) -> ClusterMap:
        """Have one node change the map. Raises a `ClickException` with what the cluster said against it."""
        path, body = f"/v1/cluster/{name}", json.dumps(wish).encode()
        headers = {"Content-Type": "application/json", **only_for(self.founding_id)}
        timeout = aiohttp.ClientTimeout(total=CHANGE_TIMEOUT_S, sock_connect=LOOK_TIMEOUT_S)
        refusal = f"no node of the cluster answers; asked {self._asked()}"
        for address in self._addresses.values():
            url = self._web.url(address, path)
            try:
                async with self._http.post(url, data=body, headers=headers, timeout=timeout) as answer:
                    said = await answer.read()
            except aiohttp.ClientConnectorError:
                continue
            except (aiohttp.ClientError, TimeoutError) as error:
                reason = str(error) or type(error).__name__
                raise click.ClickException(
                    f"no answer from {address} ({reason}): it may have been done all the same."
                    " `allsource cluster status` shows it, and to repeat the command is safe"
                ) from None
            if answer.ok:
                return ClusterMap.decode(said)
            refusal = _refusal(said, answer.status)
            if answer.status != 503:  # else another node may be able to
                break
        raise click.ClickException(refusal)

    def _asked(self) -> str:
        return ", ".join(self._addresses.values())

    async def _ask_all(self, path: str) -> list[bytes]:
        """The bodies of the answers of all nodes that give one."""
        headers = {} if path == _VIEW else only_for(self.founding_id)  # a view says its founding id
        asked = [self._ask(self._web.url(address, path), headers) for address in self._addresses.values()]
        return [body for body in await asyncio.gather(*asked) if body is not None]

    async def _ask(self, url: str, headers: Mapping[str, str]) -> bytes | None:
        try:
            async with self._http.get(
                url, headers=headers, timeout=aiohttp.ClientTimeout(total=LOOK_TIMEOUT_S)
            ) as answer:
                said = await answer.read()
                if answer.status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.PRECONDITION_FAILED):
                    raise click.ClickException(_refusal(said, answer.status))
                return said if answer.ok else None
        except (aiohttp.ClientError, TimeoutError, OSError):
            return None


def _check_same(now: ClusterMap, settings: Settings) -> None:
    """Addresses and keys do not tell clusters apart: one may stand where another stood."""
    if settings.cluster_id != now.cluster_id:
        raise click.ClickException(
            f"the file describes another cluster, {settings.cluster_name!r}, whose id is"
            f" {settings.cluster_id}: the one that answers has the id {now.cluster_id}"
        )
    if settings.partitions != now.partitions:
        raise click.ClickException(
            f"the cluster has {now.partitions} partitions for its life, not {settings.partitions}"
        )


def _refusal(said: bytes, status: int) -> str:
    try:
        body = json.loads(said)
        return f"{body['message']} [{body['error']}]"
    except (ValueError, KeyError, TypeError):
        return f"the node answered with HTTP status {status}"
