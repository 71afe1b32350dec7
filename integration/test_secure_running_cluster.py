"""Follows docs/operating/secure-running-cluster.md, and its way back, under native and HTTP load."""

import asyncio
import itertools
import json
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from uuid import uuid4

import aiohttp
import pytest
import yaml

from allsource.cli.control.cluster import ClusterProcess
from allsource.cli.control.processes import until
from allsource.client import Client, ConnectionRefused, NewEvent, tls_context
from integration.harness import CLIENT_SECRET, DEADLINE_S, PATIENCE_S, Clusters, end, shell
from tests.examples import README, fenced

PAGE = (README.parent / "docs/operating/secure-running-cluster.md").read_text()
PREPARE, STATUS, CHECK = fenced(PAGE, "sh")
ACCEPT, PREFER, REQUIRE = map(yaml.safe_load, fenced(PAGE, "yaml"))
STREAMS = 8


class Application:
    """A native writer, an HTTP writer and a subscriber. Each continues where it was when the application
    gets other credentials. An exception in any of them fails the test."""

    def __init__(self, cluster: ClusterProcess) -> None:
        self.cluster = cluster
        self.acknowledged: dict[str, list[int]] = {"native": [], "http": []}
        self.received: list[tuple[str, int]] = []
        self._cursor = ""
        self._is_stopping = False

    @asynccontextmanager
    async def running(self, tls: ssl.SSLContext | None = None, token: str = "") -> AsyncIterator[None]:
        client = Client(
            self.cluster.addresses, secret=token or CLIENT_SECRET, tls=tls, timeout_s=DEADLINE_S
        )
        http = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(ssl=tls or True, force_close=True),
            headers={"Authorization": f"Bearer {token}"} if token else {},
        )
        self._is_stopping = False
        async with client, http, asyncio.TaskGroup() as tasks:
            subscriber = tasks.create_task(self._subscribe(client))
            writers = [
                tasks.create_task(self._write_native(client)),
                tasks.create_task(self._write_http(http, "https" if tls else "http")),
            ]
            await self.progresses()
            yield
            await self.progresses()
            self._is_stopping = True
            await asyncio.wait(writers)
            await until(lambda: len(self.received) >= len(self.written), PATIENCE_S, "the last events")
            subscriber.cancel()

    @property
    def written(self) -> list[tuple[str, int]]:
        return [(writer, number) for writer, numbers in self.acknowledged.items() for number in numbers]

    async def progresses(self) -> None:
        """Wait until each writer has appended to all its streams again, and the subscriber has seen it."""
        goals = {(writer, len(numbers) + STREAMS) for writer, numbers in self.acknowledged.items()}
        await until(lambda: goals <= set(self.received), PATIENCE_S, "more events")

    async def _write_native(self, client: Client) -> None:
        numbers = self.acknowledged["native"]
        while not self._is_stopping:
            number = len(numbers)
            await client.append(f"order-native-{number % STREAMS}", NewEvent.json("native", number))
            numbers.append(number)
            await asyncio.sleep(0.02)

    async def _write_http(self, http: aiohttp.ClientSession, scheme: str) -> None:
        """Like a load balancer, skips a node that is stopping or down. It does not try any node twice."""
        numbers, nodes = self.acknowledged["http"], self.cluster.settings.nodes
        ports = itertools.cycle(node.http_port for node in nodes)
        while not self._is_stopping:
            number = len(numbers)
            event = {"type": "http", "data": number, "id": str(uuid4())}
            for port in itertools.islice(ports, len(nodes)):
                url = f"{scheme}://127.0.0.1:{port}/v1/streams/order-http-{number % STREAMS}/events"
                if await is_stored(http, url, {"expected_version": "any", "events": [event]}):
                    break
            else:
                pytest.fail(f"no node accepted HTTP append {number}")
            numbers.append(number)
            await asyncio.sleep(0.02)

    async def _subscribe(self, client: Client) -> None:
        async with client.subscribe(prefix="order-", after=self._cursor) as events:
            async for event in events:
                self.received.append((event.type, json.loads(event.data)))
                self._cursor = events.cursor

    async def check_nothing_is_lost(self, tls: ssl.SSLContext | None) -> None:
        assert sorted(self.received) == sorted(self.written)
        async with Client(
            self.cluster.addresses, secret=CLIENT_SECRET, tls=tls, timeout_s=DEADLINE_S
        ) as client:
            for (writer, numbers), stream in itertools.product(self.acknowledged.items(), range(STREAMS)):
                page = await client.read_stream(f"order-{writer}-{stream}", limit=10_000)
                assert [json.loads(event.data) for event in page.events] == numbers[stream::STREAMS]


async def is_stored(http: aiohttp.ClientSession, url: str, body: Any) -> bool:
    try:
        async with http.post(url, json=body) as response:
            assert response.status in (200, 201, 503), await response.text()
            return response.status != 503
    except aiohttp.ClientSSLError:
        raise
    except aiohttp.ClientConnectionError:
        return False


def edit(config: Path, sections: dict[str, Any]) -> None:
    """Merge keys into the sections of a config file. None deletes a section."""
    values = yaml.safe_load(config.read_text())
    for name, keys in sections.items():
        values[name] = keys and {**values.get(name, {}), **keys}
    config.write_text(yaml.safe_dump({key: value for key, value in values.items() if value is not None}))


async def security(cluster: ClusterProcess, command: str) -> dict[str, Any]:
    told: dict[str, Any] = json.loads(await shell(f"{command.strip()} --json", cluster.config.parent))
    return told["security"]


def modes(told: dict[str, Any]) -> list[tuple[str, str]]:
    return [(node["tls_mode"], node["auth_mode"]) for node in told["nodes"]]


def calls(told: dict[str, Any], figure: str) -> dict[str, int]:
    """A figure of the insecure calls by kind, summed over the nodes. Zeros are left out."""
    found: dict[str, int] = {}
    for one in (one for node in told["nodes"] for one in node["insecure_calls"] if one[figure]):
        found[one["kind"]] = found.get(one["kind"], 0) + one[figure]
    return found


async def roll(application: Application, sections: dict[str, Any], expected: tuple[str, str]) -> None:
    """Change the config file and restart each node. Probes and commands use the new file throughout."""
    cluster = application.cluster
    edit(cluster.config, sections)
    async with ClusterProcess(cluster.config, nodes=cluster.nodes, poll_s=0.1) as observer:
        for node_id in cluster.ids:
            assert await end(cluster, node_id) == 0
            cluster.start(node_id)
            await observer.settled(PATIENCE_S)
            await application.progresses()
            if node_id == cluster.ids[0]:
                first, second, third = modes(await security(cluster, CHECK))
                assert first == expected != second == third


async def prepared(cluster: ClusterProcess) -> tuple[ssl.SSLContext, str]:
    """Create the certificates and the user. Returns what a secure caller needs."""
    directory = cluster.config.parent
    await shell(f"set -e\n{PREPARE}", directory)
    return tls_context(directory / "certs/shop/nodes-ca.pem"), (
        directory / "orders.token"
    ).read_text().strip()


async def http_error(url: str, tls: ssl.SSLContext) -> str:
    async with aiohttp.ClientSession() as http, http.get(url, ssl=tls) as response:
        code: str = (await response.json()).get("error", "")
        return code


async def test_tls_and_users_are_turned_on_without_a_failed_append(clusters: Clusters) -> None:
    cluster = await clusters.start(3, "shop", partitions=6)
    application = Application(cluster)
    async with application.running():
        tls, token = await prepared(cluster)
        await roll(application, ACCEPT, ("allow", "optional"))
        await roll(application, PREFER, ("prefer", "optional"))
        told = await security(cluster, STATUS)
        assert "plain_native" in calls(told, "open")
        assert "plain_peer" not in calls(told, "open")
        assert {"plain_http", "anonymous_http"} <= calls(told, "total").keys()
        assert [step.split(":")[0] for step in told["next_steps"]] == ["wait", "wait"]

    async with application.running(tls, token):
        before = await security(cluster, STATUS)
        await application.progresses()
        after = await security(cluster, STATUS)
        assert calls(after, "open") == {}
        assert calls(after, "total") == calls(before, "total")
        await roll(application, REQUIRE, ("require", "required"))

    assert modes(await security(cluster, CHECK)) == [("require", "required")] * 3
    await application.check_nothing_is_lost(tls)
    for node in cluster.settings.nodes:
        assert cluster.log(node.id).count("in a transitional mode") == 2
        at = f"127.0.0.1:{node.http_port}"
        assert await http_error(f"http://{at}/health/ready", tls) == "tls_needed"
        assert await http_error(f"https://{at}/health/ready", tls) == ""
        assert await http_error(f"https://{at}/v1/streams/order-http-0/events", tls) == "unauthorized"
        with pytest.raises(ConnectionRefused, match="TLS"):
            async with Client(f"127.0.0.1:{node.port}", secret=token):
                pass


async def test_the_way_back_fails_no_append(clusters: Clusters) -> None:
    cluster = await clusters.adopt(clusters.config(3, "shop", partitions=6))
    tls, token = await prepared(cluster)
    edit(cluster.config, ACCEPT)
    edit(cluster.config, REQUIRE)
    cluster = await clusters.adopt(cluster.config)
    await cluster.start_all()
    application = Application(cluster)
    async with application.running(tls, token):
        await roll(application, {**PREFER, "auth": {"anonymous": "allow"}}, ("prefer", "optional"))
    async with application.running():
        await roll(application, {"tls": {"mode": "allow"}}, ("allow", "optional"))
        await roll(application, {"tls": None, "auth": None}, ("off", "off"))
    await application.check_nothing_is_lost(None)
