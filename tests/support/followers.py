"""A node with an HTTP session, and readers of its server-sent events."""

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, NamedTuple

import aiohttp
import pytest

from tests.support.http_servers import Servers
from tests.support.nodes import Nodes, settings_in

PATIENCE_S = 60.0


class ServerSentEvent(NamedTuple):
    """One Server-Sent Event. `kind` is empty if it carried only a cursor."""

    kind: str
    id: str
    data: Any


class Follower:
    """Reads Server-Sent Events as browsers do."""

    def __init__(self, answer: aiohttp.ClientResponse) -> None:
        self.answer = answer
        self.last_id = ""

    async def next(self) -> ServerSentEvent:
        fields: dict[str, str] = {}
        async with asyncio.timeout(PATIENCE_S):
            while line := (await self.answer.content.readline()).decode().rstrip("\n"):
                name, _, value = line.partition(": ")
                fields[name] = value
        self.last_id = fields.get("id", self.last_id)
        return ServerSentEvent(
            fields.get("event", ""), fields.get("id", ""), json.loads(fields.get("data", "null"))
        )

    async def events(self, count: int) -> list[Any]:
        """Return the data of the given number of next events."""
        found: list[Any] = []
        while len(found) < count:
            said = await self.next()
            if said.kind == "event":
                found.append(said.data["data"])
        return found


@pytest.fixture
async def node(servers: Servers, tmp_path: Path) -> AsyncIterator[Nodes]:
    async with servers.in_loop(settings_in(tmp_path, 1)) as node:
        yield node


@pytest.fixture
async def http(node: Nodes) -> AsyncIterator[aiohttp.ClientSession]:
    async with aiohttp.ClientSession(f"http://127.0.0.1:{node.settings.nodes[0].http_port}") as session:
        yield session


async def append(http: aiohttp.ClientSession, stream: str, *values: Any, type: str = "T") -> None:
    body = {"expected_version": "any", "events": [{"type": type, "data": value} for value in values]}
    async with http.post(f"/v1/streams/{stream}/events", json=body) as answer:
        assert answer.status == 201, await answer.text()


async def messages(http, **query):
    """The messages up to `caught-up` or `end`."""
    found = []
    async with http.get("/v1/subscribe", params=query) as answer:
        assert answer.status == 200, await answer.text()
        follower = Follower(answer)
        while not found or found[-1].kind not in ("caught-up", "end"):
            if (message := await follower.next()).kind:
                found.append(message)
    return found
