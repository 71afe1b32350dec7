"""The part of `allsource status` that guides a cluster's move to TLS and users.

Each node counts only its own plain and anonymous callers, so every member is asked.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any, NamedTuple

from allsource.cli.admin import AdminClient, AdminError
from allsource.cli.control.status import NodeStatus
from allsource.cli.output import echo_table, say
from allsource.cli.web import Web

RECENT_S = 60
"""A caller that was seen this recently counts as still present."""

_CALLERS = {
    "plain_peer": "nodes without TLS",
    "plain_native": "native clients without TLS",
    "plain_http": "HTTP without TLS",
    "anonymous_http": "HTTP without a token",
}


class NodeSecurity(NamedTuple):
    """One node's modes and insecure calls, as in `GET /v1/cluster`."""

    node: str
    tls_mode: str = ""
    auth_mode: str = ""
    insecure_calls: Sequence[dict[str, Any]] = ()
    error: str = ""
    """Why the node's figures are unknown; empty if they are known."""


async def ask_members(web: Web, members: Sequence[NodeStatus], timeout_s: float) -> list[NodeSecurity]:
    """Ask every member for its modes and its insecure calls."""

    async def ask(member: NodeStatus) -> NodeSecurity:
        try:
            return _read(member.id, await admin.request_json("GET", member.http_address, "/v1/cluster"))
        except AdminError as error:
            return NodeSecurity(member.id, error=error.reason)

    async with AdminClient(web, timeout_s) as admin:
        return await asyncio.gather(*map(ask, members))


def _read(node: str, view: object) -> NodeSecurity:
    match view:
        case {"node": str(other)} if other != node:
            return NodeSecurity(node, error=f"{other} responds at its address")
        case {"tls_mode": str(tls), "auth_mode": str(auth), "insecure_calls": list(calls)}:
            return NodeSecurity(node, tls, auth, calls)
        case {"tls_mode": str(tls), "auth_mode": str(auth)}:
            return NodeSecurity(node, tls, auth, error="its callers are shown only with the role ops")
    return NodeSecurity(node, error="its version has no transitional modes; upgrade it first")


def next_steps(nodes: Sequence[NodeSecurity]) -> list[str]:
    """What the operator can do next, or must wait for."""
    if unknown := [one.node for one in nodes if one.error]:
        return [f"wait: the callers of {', '.join(unknown)} are unknown"]
    if len({(one.tls_mode, one.auth_mode) for one in nodes}) > 1:
        return ["wait: the nodes are in different modes; finish the rolling restart"]
    steps = []
    if nodes[0].tls_mode == "allow":
        steps.append("next: every node accepts TLS; set `tls.mode: prefer`")
    elif nodes[0].tls_mode == "prefer":
        steps.append(_when_gone(nodes, "plain", "`tls.mode: require`"))
    if nodes[0].auth_mode == "optional":
        steps.append(_when_gone(nodes, "anonymous", "`auth.anonymous: refuse`"))
    return steps


def _when_gone(nodes: Sequence[NodeSecurity], callers: str, setting: str) -> str:
    calls = [calls for one in nodes for calls in one.insecure_calls if calls["kind"].startswith(callers)]
    quiet_s = min((one["quiet_s"] for one in calls if one["total"]), default=None)
    if quiet_s is not None and quiet_s < RECENT_S:
        return f"wait: {callers} callers were seen in the last {RECENT_S} s; {setting} would reject them"
    since = "since the nodes started" if quiet_s is None else f"for {quiet_s} s"
    return f"next: no {callers} caller {since}; if that covers your rarest job, set {setting}"


def security_json(nodes: Sequence[NodeSecurity]) -> dict[str, Any]:
    """The same as `echo_security` prints, as JSON."""
    return {"nodes": [one._asdict() for one in nodes], "next_steps": next_steps(nodes)}


def echo_security(nodes: Sequence[NodeSecurity]) -> None:
    """Print each node's modes, the callers that a stricter mode would reject, and the next step."""
    modes = [[one.node, one.tls_mode or "?", one.auth_mode or "?", one.error] for one in nodes]
    echo_table("", ("node", "tls", "auth", ""), modes)
    rows = [
        [
            one.node,
            _CALLERS.get(calls["kind"], calls["kind"]),
            str(calls["open"]),
            str(calls["total"]),
            "now" if calls["open"] else f"{calls['quiet_s']} s ago",
            ", ".join(calls["sources"]),
        ]
        for one in nodes
        for calls in one.insecure_calls
        if calls["total"]
    ]
    if rows:
        echo_table("", ("node", "insecure callers", "open", "total", "last seen", "from"), rows)
    for step in next_steps(nodes):
        say(step)
