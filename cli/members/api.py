"""Queries and changes a cluster's membership through the nodes' HTTP API."""

import json
from collections.abc import Mapping, Sequence
from http import HTTPStatus
from typing import Any

import aiohttp
import click
import msgspec

from allsource.cli.admin import NO_ANSWER, UNREACHABLE, AdminClient, AdminError
from allsource.cli.control.status import ClusterStatus, NodeTooOld, founding_conflict, with_expired_members
from allsource.cli.members.progress import listening
from allsource.cli.targets import given_secret
from allsource.cli.web import ask_together, web_of
from allsource.cluster.membership.cluster_map import ClusterMap
from allsource.cluster.membership.founding import FounderStatus
from allsource.config.schema import Settings
from allsource.config.values import written_address
from allsource.storage.model.errors import Corrupt, MapChanged
from allsource.storage.model.printable import pluralize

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
        self._too_old: dict[str, NodeTooOld] = {}
        """By address, the nodes whose latest status was too old. They get no other request."""
        self._is_silent = False
        """Whether no node responded to the latest query, not even with an error."""
        self._is_refused = False
        """Whether some node responded to it with an error."""

    async def __aenter__(self) -> ClusterApi:
        self._admin = AdminClient(self._web, FIRST_RESPONSE_S)
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._admin.aclose()

    async def map(self) -> ClusterMap:
        """The newest cluster map that any node knows. Raises `ClickException` if it belongs to another
        cluster or two clusters respond, and `NoResponse` if no node responds."""
        statuses = await self.statuses()  # maps do not say which founding they belong to
        maps: list[ClusterMap] = []
        for body in [] if self._is_silent else (await self._ask_all("/v1/cluster/map")).values():
            try:
                maps.append(ClusterMap.decode(body))
            except Corrupt:  # another program at that port
                continue
        if not maps:
            raise NoResponse(self.why_no_result())
        for reported in maps:
            _check_same(reported, self._settings)
        newest = max(maps, key=lambda cluster_map: cluster_map.version)
        known = {member.id: written_address(member.host, member.http_port) for member in newest.members}
        known |= {node: written_address(at.host, at.http_port) for node, at in listening(statuses).items()}
        answered = {status.node for status in statuses}.intersection(self._addresses)
        self._addresses |= {node: address for node, address in known.items() if node not in answered}
        return newest

    async def map_before_change(self) -> ClusterMap:
        """The map before the unfinished joins and departures. Call `map` first."""
        if bodies := await self._ask_all("/v1/cluster/map/before-change"):
            return max(map(ClusterMap.decode, bodies.values()), key=lambda cluster_map: cluster_map.version)
        raise click.ClickException(f"{self.why_no_result()}. Nothing was changed")

    async def statuses(self) -> list[ClusterStatus]:
        """The status from each node that responds. Raises `ClickException` if two clusters respond."""
        statuses: list[ClusterStatus] = []
        self._too_old = {}
        for address, body in (await self._ask_all(_VIEW)).items():
            try:
                statuses.append(ClusterStatus.read(json.loads(body)))
            except NodeTooOld as error:  # its peers refuse it, so it counts as down
                self._too_old[address], self._failures[address] = error, error.message
            except ValueError, KeyError, TypeError:
                continue
        if self._too_old and not statuses:
            raise next(iter(self._too_old.values()))
        if conflict := founding_conflict(statuses, self.founding_id):
            raise click.ClickException(conflict)
        self.founding_id = next(
            (status.founding_id for status in statuses if status.founding_id),
            self.founding_id,
        )
        failures = {node: self._failures.get(address, "") for node, address in self._addresses.items()}
        return [with_expired_members(status, failures) for status in statuses]

    async def change(self, name: str, request: Mapping[str, Any]) -> ClusterMap:
        """Ask one node to change the map, preferably one that has responded. Raises `ClickException` with
        the reason if it is rejected, which may be `OutdatedPlan`."""
        self._admin.founding_id = self.founding_id
        timeout = aiohttp.ClientTimeout(total=FIRST_RESPONSE_S + CHANGE_TIMEOUT_S, connect=FIRST_RESPONSE_S)
        rejection = None
        for address in sorted(self._usable(), key=self._failures.__contains__):
            try:
                body = await self._admin.request("POST", address, f"/v1/cluster/{name}", request, timeout)
                return ClusterMap.decode(body)
            except AdminError as error:
                if error.code == UNREACHABLE:
                    self._failures[address] = error.reason
                elif error.code == NO_ANSWER:
                    raise click.ClickException(
                        f"no response from {address} ({error.reason}); the change may have been applied."
                        " Check with `allsource cluster status`. It is safe to repeat the command"
                    ) from None
                elif error.code == MapChanged.code:
                    raise OutdatedPlan(error.message) from None
                elif error.status == HTTPStatus.SERVICE_UNAVAILABLE:  # another node may succeed
                    rejection = error
                else:
                    raise
        raise rejection or click.ClickException(self.why_no_result())

    async def found(self, node: str, without: Sequence[str], replica_id: str = "") -> FounderStatus:
        """Have a node agree to found the cluster without some others; without its `replica_id`, only ask
        whether it could. Raises `AdminError`."""
        request = {"without": without, "replica_id": replica_id}
        status = await self._admin.request_json("POST", self._addresses[node], "/v1/cluster/found", request)
        return msgspec.convert(status, FounderStatus)

    def why_no_result(self) -> str:
        """The message for a query that no node has served, with each node's reason."""
        tried = (
            f"{address} ({self._failures.get(address, 'not a node')})"
            for address in self._addresses.values()
        )
        outcome = "accepts the request" if self._is_refused else "responds"
        return f"no node of the cluster {outcome}; tried {', '.join(tried)}"

    async def _ask_all(self, path: str) -> dict[str, bytes]:
        """By address, the response bodies of all nodes that respond successfully."""
        self._admin.founding_id = "" if path == _VIEW else self.founding_id  # a view says its founding id
        addresses = self._usable()
        bodies: dict[str, bytes] = {}
        self._failures, self._is_silent = dict.fromkeys(addresses, "no response in time"), True
        self._is_refused = False

        async def ask(address: str) -> None:
            try:
                bodies[address] = await self._admin.request("GET", address, path)
            except AdminError as error:
                if error.status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.PRECONDITION_FAILED):
                    raise
                self._failures[address] = error.message
                self._is_silent &= not error.status
                self._is_refused |= bool(error.status)
            else:
                self._failures.pop(address, None)
                self._is_silent = False

        await ask_together(map(ask, addresses), lambda: bool(bodies), OTHERS_S)
        return {address: bodies[address] for address in addresses if address in bodies}

    def _usable(self) -> list[str]:
        return [address for address in self._addresses.values() if address not in self._too_old]


def _check_same(now: ClusterMap, settings: Settings) -> None:
    """Check the cluster's identity. Addresses and secrets are not enough: a new cluster may reuse them."""
    if settings.cluster_id != now.cluster_id:
        raise click.ClickException(
            f"the config file describes another cluster: {settings.cluster_name!r} has the id"
            f" {settings.cluster_id}, but the responding cluster has the id {now.cluster_id}"
        )
    if settings.partitions != now.partitions:
        raise click.ClickException(
            f"the cluster has {pluralize(now.partitions, 'partition')}, not {settings.partitions};"
            " the number cannot change"
        )
