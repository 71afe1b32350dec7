"""What `allsource status` reads from the nodes' HTTP ports.

Only a node itself knows its certificates and the connections that it has refused. The HTTP port also has a
connection limit of its own, so it responds while the native port refuses clients.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

from msgspec import to_builtins

from allsource.cli.admin import AdminClient, AdminError
from allsource.cli.control.status import ClusterStatus
from allsource.cli.web import Web
from allsource.cluster.membership.liveness import DOWN
from allsource.cluster.membership.status import ClusterWarning, NodeView

_OF_ONE_NODE = ("certificate", "connections")
"""The kinds of warning that only the affected node reports."""
_DOWN_S = 0.5
"""The timeout for a member that is down. It may still run, with a certificate that its peers reject."""


async def with_warnings_of_members(view: dict[str, Any], web: Web, timeout_s: float) -> dict[str, Any]:
    """One node's view, with the warnings that the other members have about themselves."""
    status = ClusterStatus.read(view)

    async def ask(member: NodeView) -> list[ClusterWarning]:
        limit_s = _DOWN_S if member.state == DOWN else None
        try:
            answer = await admin.request_json("GET", member.http_address, "/v1/cluster", None, limit_s)
            theirs = ClusterStatus.read(answer)
        except AdminError as error:
            if "certificate has expired" not in error.reason:
                return []
            message = f"{member.id} cannot be asked: {error.reason}"
            advice = "Run `allsource certs check` on its machine."
            return [ClusterWarning(kind="certificate", message=message, advice=advice, fails_check=True)]
        except ValueError:  # not a node
            return []
        is_member = (theirs.node, theirs.cluster_id) == (member.id, status.cluster_id)
        return [warning for warning in theirs.warnings if is_member and warning.kind in _OF_ONE_NODE]

    async with _client(web, timeout_s) as admin:
        found = await asyncio.gather(*(ask(member) for member in status.nodes if member.id != status.node))
    more = [to_builtins(warning) for warnings in found for warning in warnings]
    return {**view, "warnings": [*view.get("warnings", ()), *more]} if more else view


async def view_over_http(addresses: Sequence[str], web: Web, timeout_s: float) -> dict[str, Any] | None:
    """The view of the first of these nodes that responds; None if none does."""
    async with _client(web, timeout_s) as admin:
        for address in addresses:
            try:
                return await admin.request_json("GET", address, "/v1/cluster")
            except AdminError:
                continue
    return None


def _client(web: Web, timeout_s: float) -> AdminClient:
    """The native handshake never reveals a token, so these unrequested calls send none without TLS."""
    return AdminClient(web._replace(token="") if web.tls is None else web, timeout_s)
