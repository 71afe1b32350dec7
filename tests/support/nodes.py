"""Complete nodes that run in the test process and listen on loopback."""

import asyncio
import time
from collections.abc import Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, Self

import aiohttp
import pytest
import structlog

from allsource.cli.control.ports import free_ports
from allsource.cli.members.api import ClusterApi
from allsource.client import Client
from allsource.config.schema import NodeSettings, Settings, StorageSettings
from allsource.node.running import (
    RunningNode,
    start_node,
)
from allsource.storage.model.events import NewEvent
from tests.node.members import settings_for
from tests.support.background import until_settled

DEADLINE_S = 60.0
"""Wall-clock time limit, enough for three complete in-process nodes on a busy machine."""
SUSPICION_TIMEOUT_MS = 3000
"""Long, so that a busy machine deposes no leader. A test of failure detection sets its own."""
HEARTBEAT_INTERVAL_MS = 50
"""A node runs all its monitors once in each interval, so a shorter one makes waiting tests costly."""


def settings_in(directory: Path, nodes: int, **others: Any) -> Settings:
    ports = free_ports(2 * nodes)
    others.setdefault("suspicion_timeout_ms", SUSPICION_TIMEOUT_MS)
    others.setdefault("heartbeat_interval_ms", HEARTBEAT_INTERVAL_MS)
    return replace(
        settings_for(nodes),
        storage=StorageSettings(backend="rocksdb", write_buffer_bytes=1 << 20),
        nodes=tuple(
            NodeSettings(f"n{i}", "127.0.0.1", ports.pop(), ports.pop(), directory / f"n{i}")
            for i in range(1, nodes + 1)
        ),
        **others,
    )


class Nodes:
    """Nodes that run in this process. `async with` starts all of them, and waits until they are ready."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.running: dict[str, RunningNode] = {}
        discard_logs()

    async def __aenter__(self) -> Self:
        try:
            await self.start()
            await self.ready()
        except BaseException:
            await self.stop()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    async def start(self, *node_ids: str) -> None:
        for node_id in node_ids or [node.id for node in self.settings.nodes]:
            self.running[node_id] = await start_node(self.settings, node_id, structlog.get_logger())

    async def stop(self, *node_ids: str) -> None:
        for node_id in node_ids or list(self.running):
            await self.running.pop(node_id).stop()

    async def http(self, node_id: str, path: str, body: Any = None) -> tuple[int, Any]:
        node = self.settings.node(node_id)
        url = f"http://127.0.0.1:{node.http_port}{path}"
        async with (
            aiohttp.ClientSession() as session,
            session.request("POST" if body else "GET", url, json=body) as answer,
        ):
            return answer.status, await answer.json()

    async def ready(self, *node_ids: str) -> None:
        for node_id in node_ids or list(self.running):
            end = time.monotonic() + DEADLINE_S
            while (await self.http(node_id, "/health/ready"))[0] != 200:
                assert time.monotonic() < end, await self.http(node_id, "/health/ready")
                await asyncio.sleep(0.01)

    async def settled(self) -> None:
        """Wait until the nodes are ready, and the writes of their start are done."""
        await self.ready()
        await until_settled([node.parts.participation.member for node in self.running.values()])

    async def shows(self, node_id: str, condition: Callable[[dict[str, Any]], bool]) -> None:
        """Wait until the node's cluster status meets the condition."""
        end = time.monotonic() + DEADLINE_S
        while not condition(view := (await self.http(node_id, "/v1/cluster"))[1]):
            assert time.monotonic() < end, view
            await asyncio.sleep(0.01)

    def client(self, *node_ids: str) -> Client:
        chosen = [self.settings.node(node_id) for node_id in node_ids] or list(self.settings.nodes)
        return Client.connect(
            [f"{node.host}:{node.port}" for node in chosen],
            secret=self.settings.client_secret,
            timeout_s=10,
        )


def discard_logs() -> None:
    """pytest closes its capture before the last node stops."""
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())


@pytest.fixture(autouse=True)
def _quiet() -> None:
    discard_logs()


async def until_caught_up(subscription):
    """The events and the number of deleted events up to the current end."""
    events, deleted = [], 0
    async with asyncio.timeout(30):
        async for batch in subscription.batches():
            found, _, caught_up = batch
            events += found
            deleted += batch.deleted
            if caught_up:
                break
    return events, deleted


@asynccontextmanager
async def running(directory, size, **settings):
    """A cluster that has written its first map and one event."""
    async with Nodes(settings_in(directory, size, **settings)) as nodes:
        await nodes.settled()
        async with nodes.client() as client:
            await client.append("before", [NewEvent.json("T", 1)])
        yield nodes


async def apply(settings):
    wanted = [
        {"id": node.id, "host": node.host, "port": node.port, "http_port": node.http_port}
        for node in settings.nodes
    ]
    async with ClusterApi(settings) as api:
        version = (await api.map()).version
        wish = {
            "map_version": version,
            "members": wanted,
            "replication_factor": settings.replication_factor,
        }
        return await api.change("apply", wish)
