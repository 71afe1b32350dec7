"""Polls the nodes' status through the public HTTP API.

Another process may respond at a child's address: one started by hand after our child exited, or one from
another launch of the same file that already holds the ports. Its cluster status is valid, but it does not
show that our child is healthy.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from pathlib import Path

import aiohttp

from allsource.cli.control.status import ClusterStatus, NodeStatus, founding_conflict, together
from allsource.cli.launch.lines import unlaunched
from allsource.cli.launch.overview import ChildState, NodeSample
from allsource.cli.launch.supervisor import Child, Display
from allsource.cli.web import Web

_UNTIL_READY_S = 0.1
_AFTERWARDS_S = 0.5
_TIMEOUT = aiohttp.ClientTimeout(total=2)


async def watch(children: Sequence[Child], display: Display, web: Web, config: Path) -> None:
    """Refresh the children's states until cancelled, and report once when all are ready. `config` is their
    config file."""
    begun, announced, reported = time.monotonic(), False, ""
    async with web.session(_TIMEOUT) as http:
        while True:
            await asyncio.gather(*[_poll(child, http) for child in children])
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

    def __init__(self, children: Sequence[Child], web: Web) -> None:
        self._children = children
        self._web = web
        self._known: list[NodeStatus] = []
        self.samples: list[NodeSample] = []

    async def watch(self) -> None:
        """Refresh `samples` until cancelled."""
        async with self._web.session(_TIMEOUT) as http:
            while True:
                self.samples = await asyncio.gather(*[self._sample(one, http) for one in self._members()])
                await asyncio.sleep(_AFTERWARDS_S)

    def _members(self) -> list[NodeStatus]:
        """The members according to the nodes that respond. If none does, the last known ones."""
        nodes: list[Child | NodeSample] = [*self._children, *self.samples]
        status = together([one.status for one in nodes if one.status is not None])
        if status is not None:
            launched = {child.id for child in self._children}
            self._known = [one for one in status.nodes if one.id not in launched]
        return self._known

    async def _sample(self, member: NodeStatus, http: aiohttp.ClientSession) -> NodeSample:
        url = self._web.url(member.http_address)
        ready, status = await _ask(member.id, url, http)
        return NodeSample(
            member.id,
            member.address,
            url,
            ChildState.UNLAUNCHED,
            pid=None if status is None else status.pid,
            by_hand=True,
            is_ready=ready,
            status=status,
        )


def _members(children: Sequence[Child]) -> list[str]:
    """The children that are members. A removed node may serve briefly until it learns of its removal."""
    status = together([child.status for child in children if child.status is not None])
    members = {node.id for node in status.nodes} if status is not None else set()
    return [child.id for child in children if child.id in members]


async def _poll(child: Child, http: aiohttp.ClientSession) -> None:
    """Poll the node at a child's address and record the result."""
    starts = child.starts
    ready, status = await _ask(child.id, child.http_url, http)
    if child.starts != starts or not starts:
        return  # the response may come from before a restart
    if status is not None and status.pid == child.node.pid and not child.is_up:
        ready, status = False, None  # it has ended since
    child.seen(is_ready=ready, status=status)


async def _ask(node_id: str, url: str, http: aiohttp.ClientSession) -> tuple[bool, ClusterStatus | None]:
    """Return the readiness and status of the node at the address, if it is the expected node."""
    try:
        async with http.get(f"{url}/health/ready") as response:
            ready = response.status == 200
        async with http.get(f"{url}/v1/cluster") as response:
            status = ClusterStatus.read(await response.json()) if response.status == 200 else None
    except (aiohttp.ClientError, TimeoutError, OSError, ValueError, KeyError, TypeError):
        return False, None  # the last three: not a node of ours
    if status is None or status.node != node_id:
        return False, None
    return ready, status
