"""Polls the nodes' status through the public HTTP API.

Another process may respond at a child's address: one started by hand after our child exited, or one from
another launch of the same file that already holds the ports. Its cluster status is valid, but it does not
show that our child is healthy.

A restarted node reads the config file again, so the polling follows that file's secrets and `tls`.
"""

import asyncio
import time
from collections.abc import Sequence
from contextlib import aclosing, suppress
from pathlib import Path

from allsource.cli.admin import AdminClient, AdminError
from allsource.cli.control.status import ClusterStatus, NodeTooOld, founding_conflict, merge_statuses
from allsource.cli.launch.lines import unlaunched
from allsource.cli.launch.overview import ChildState, NodeSample
from allsource.cli.launch.supervisor import Child, Display
from allsource.cli.web import Web, web_of
from allsource.cluster.membership.status import NodeView
from allsource.config.load import ConfigFault, load_unfinished
from allsource.storage.model.errors import AllsourceError, UpgradeRequired

_UNTIL_READY_S = 0.1
_AFTERWARDS_S = 0.5
_TIMEOUT_S = 2.0


class _Session:
    """An HTTP client that uses the TLS settings and secrets of the current config file."""

    def __init__(self, web: Web, config: Path | None) -> None:
        self.admin = AdminClient(web, _TIMEOUT_S)
        self._config = config
        self._text = b""

    async def follow_config(self) -> None:
        """Apply a changed config file. While it is invalid or names a missing file, nothing changes."""
        if self._config is None:
            return
        with suppress(OSError, ConfigFault, AllsourceError):
            if (text := self._config.read_bytes()) != self._text:
                web, known = web_of(load_unfinished(self._config)), self.admin.web
                older = known.previous_secret if known.secret == web.secret else known.secret
                web = web._replace(previous_secret=web.previous_secret or older)  # until the nodes restart
                old, self.admin, self._text = self.admin, AdminClient(web, _TIMEOUT_S), text
                await old.aclose()

    async def aclose(self) -> None:
        await self.admin.aclose()


async def watch(children: Sequence[Child], display: Display, web: Web, config: Path) -> None:
    """Refresh the children's states until cancelled, and report once when all are ready. `config` is their
    config file."""
    begun, announced, reported = time.monotonic(), False, ""
    async with aclosing(_Session(web, config)) as session:
        while True:
            await session.follow_config()
            await asyncio.gather(*[_poll(child, session) for child in children])
            here = [child for child in children if not child.has_left]
            conflict = founding_conflict(child.status for child in here)
            if conflict and conflict != reported:
                display.advise(reported := conflict)
            if not announced and not conflict and here and all(child.serves for child in here):
                announced = True
                display.ready(time.monotonic() - begun, _members(here))
                if advice := unlaunched(children, config):
                    display.advise(advice)
            await asyncio.sleep(_AFTERWARDS_S if announced else _UNTIL_READY_S)


class Unlaunched:
    """The members that the config file does not list, such as a node that has joined since the launch."""

    def __init__(self, children: Sequence[Child], web: Web, config: Path | None = None) -> None:
        self._children = children
        self._config = config
        self._web = web
        self._known: list[NodeView] = []
        self.samples: list[NodeSample] = []

    async def watch(self) -> None:
        """Refresh `samples` until cancelled."""
        async with aclosing(_Session(self._web, self._config)) as session:
            while True:
                await session.follow_config()
                self.samples = await asyncio.gather(
                    *[self._sample(member, session) for member in self._members()]
                )
                await asyncio.sleep(_AFTERWARDS_S)

    def _members(self) -> list[NodeView]:
        """The members according to the nodes that respond. If none does, the last known ones."""
        nodes: list[Child | NodeSample] = [*self._children, *self.samples]
        status = merge_statuses([node.status for node in nodes if node.status is not None])
        if status is not None:
            launched = {child.id for child in self._children}
            self._known = [node for node in status.nodes if node.id not in launched]
        return self._known

    async def _sample(self, member: NodeView, session: _Session) -> NodeSample:
        ready, status, refusal = await _ask(member.id, member.http_address, session.admin)
        return NodeSample(
            member.id,
            member.address,
            session.admin.web.url(member.http_address),
            ChildState.UNLAUNCHED,
            pid=None if status is None else status.pid,
            by_hand=True,
            is_ready=ready,
            status=status,
            refusal=refusal,
        )


def _members(children: Sequence[Child]) -> list[str]:
    """The children that are members. A removed node may serve briefly until it learns of its removal."""
    status = merge_statuses([child.status for child in children if child.status is not None])
    members = {node.id for node in status.nodes} if status is not None else set()
    return [child.id for child in children if child.id in members]


async def _poll(child: Child, session: _Session) -> None:
    """Poll the node at a child's address and record the result."""
    starts = child.starts
    address = child.http_url.partition("://")[2]
    child.http_url = session.admin.web.url(address)
    ready, status, refusal = await _ask(child.id, address, session.admin)
    if child.starts != starts or not starts:
        return  # the response may come from before a restart
    if status is not None and status.pid == child.node.pid and not child.is_up:
        ready, status = False, None  # it has ended since
    child.refusal = refusal
    child.seen(is_ready=ready, status=status)


async def _ask(node_id: str, address: str, admin: AdminClient) -> tuple[bool, ClusterStatus | None, str]:
    """Return the readiness and status of the node at the address, if it is the expected node, and the
    error code if it refuses to give its status."""
    try:
        await admin.request("GET", address, "/health/ready")
        ready = True
    except AdminError as error:
        if not error.status:
            return False, None, ""
        ready = False
    try:
        status = ClusterStatus.read(await admin.request_json("GET", address, "/v1/cluster"))
    except AdminError as error:
        return False, None, error.code if error.status else ""
    except NodeTooOld:  # the launcher must go on supervising the other nodes
        return False, None, UpgradeRequired.code
    except ValueError, KeyError, TypeError:  # not a node of ours
        return False, None, ""
    return (ready, status, "") if status.node == node_id else (False, None, "")
