"""What `allsource status` reads from the nodes' HTTP ports, with the user's credentials or not at all.

Only a node itself knows its certificates, its callers and the connections that it has refused. The HTTP
port has a connection limit of its own, so it responds while the native port refuses clients. aiohttp takes
long to load, so each function imports it before its first request, and only if it sends one.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from msgspec import to_builtins

from allsource.cli.control.status import (
    ClusterStatus,
    merge_warnings,
    with_expired_members,
    with_stop_reasons,
)
from allsource.cli.web import Web
from allsource.cluster.membership.liveness import DOWN
from allsource.cluster.membership.status import NodeView
from allsource.config.version import is_too_old, too_old

_DOWN_S = 0.5
"""The timeout for a member that is down. It may still run, with a certificate that its peers reject."""


class MemberView(NamedTuple):
    """A member's response to `GET /v1/cluster`."""

    node: str
    view: dict[str, Any]
    error: str = ""
    """Why the view is empty."""


async def ask_members(web: Web, members: Sequence[NodeView], timeout_s: float) -> list[MemberView]:
    """Ask each member for its view."""
    if not members:
        return []
    from allsource.cli.admin import AdminClient, AdminError

    async def ask(member: NodeView) -> MemberView:
        limit_s = _DOWN_S if member.state == DOWN else None
        try:
            view = await admin.request_json("GET", member.http_address, "/v1/cluster", None, limit_s)
        except AdminError as error:
            return MemberView(member.id, {}, error.reason)
        if (other := view.get("node", member.id)) != member.id:
            return MemberView(member.id, {}, f"{other} responds at its address")
        if is_too_old(version := view.get("version")):
            return MemberView(member.id, {}, too_old(member.id, version))
        return MemberView(member.id, view)

    async with AdminClient(web, timeout_s) as admin:
        return await asyncio.gather(*map(ask, members))


def with_warnings_of_members(view: dict[str, Any], answers: Sequence[MemberView]) -> dict[str, Any]:
    """One node's view, with the warnings of all members, and the reasons not to stop each."""
    status = ClusterStatus.read(view)
    statuses = [with_expired_members(status, {answer.node: answer.error for answer in answers})]
    for answer in answers:
        with suppress(ValueError):  # no response, or not from a node
            theirs = ClusterStatus.read(answer.view)
            if theirs.cluster_id == status.cluster_id and theirs.node != status.node:
                statuses.append(theirs)
    reasons = {node.id: node.stop_waits_for for node in with_stop_reasons(status.nodes, statuses)}
    view = {**view, "nodes": [{**node, "stop_waits_for": reasons[node["id"]]} for node in view["nodes"]]}
    warnings = merge_warnings(statuses)
    return {**view, "warnings": to_builtins(list(warnings))} if warnings else view


async def view_over_http(addresses: Sequence[str], web: Web, timeout_s: float) -> dict[str, Any] | None:
    """The view of the first of these nodes that responds; None if none does."""
    from allsource.cli.admin import AdminClient, AdminError

    async with AdminClient(web, timeout_s) as admin:
        for address in addresses:
            try:
                return await admin.request_json("GET", address, "/v1/cluster")
            except AdminError:
                continue
    return None
