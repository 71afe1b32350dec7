"""Clusters for integration tests, with real processes, sockets, signals and disks, on free loopback ports.

The harness reuses the drill's code (`allsource.cli`), so the tests exercise what users run. A test starts a
cluster with the `clusters` fixture, injects faults, and observes it through HTTP and the client library.
"""

import asyncio
import io
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from allsource.cli.control.cluster import ClusterProcess, write_config
from allsource.cli.control.processes import NodeProcess, stop_all, until
from allsource.cli.drill.checks import Fault, judge
from allsource.cli.drill.history import History
from allsource.cli.drill.readback import read_back
from allsource.cli.drill.writers import Clock, Writers
from allsource.cli.web import trust_of
from allsource.client import Client

SECRET = "integration-secret"
CLIENT_SECRET = "integration-secret-of-clients"
PATIENCE_S = 90.0
"""Far longer than any step takes. A test that reaches this timeout fails."""
DEADLINE_S = 2 * PATIENCE_S
"""The deadline of every request. A request that waits for it fails the test, however fast the machine is.
Any other request finishes in time, however busy the machine is."""
PARTITIONS = 8
"""A quarter of the default, and so a quarter of the writers. Each of three nodes leads two or three."""
POLL_S = 0.05
"""Longer than in a drill, because the polls of waiting tests take CPU time from the others."""
SUSPICION = "3s"
"""Long, so that a busy machine deposes no leader. Peers notice a killed node at once, by its sockets."""
QUICK_SUSPICION = "500ms"
"""The product's default, for the tests of failure detection."""
CROWDED_SUSPICION = "10s"
"""The suspicion timeout for a large cluster that has no faults. When eight nodes share a busy machine, one
of them is always late for the default, so the leaders never settle."""

Answer = tuple[int, Any]
"""The status and the JSON body of a response."""

needs_curl = pytest.mark.skipif(shutil.which("curl") is None, reason="needs curl")


class Clusters:
    """Starts clusters for one test and stops them when it ends."""

    def __init__(self, directory: Path, stack: AsyncExitStack) -> None:
        self._directory = directory
        self._stack = stack
        self.pids: set[int] = set()

    def config(self, nodes: int, name: str = "stories", **settings: Any) -> Path:
        """Write a config file for nodes `n1`, `n2`, ... in its own directory."""
        directory = self._directory / name
        directory.mkdir()
        settings.setdefault("limits", {"request_timeout": f"{int(DEADLINE_S)}s"})
        settings.setdefault("suspicion_timeout", SUSPICION)
        settings.setdefault("partitions", PARTITIONS)
        settings.setdefault("insecure", True)  # without users, HTTP then needs no credential
        ids = [f"n{number}" for number in range(1, nodes + 1)]
        return write_config(
            directory, ids, cluster_name=name, secret=SECRET, client_secret=CLIENT_SECRET, **settings
        )

    async def adopt(self, config: Path) -> ClusterProcess:
        """The cluster of a config file, not started yet. Its processes are stopped when the test ends."""
        return await self._stack.enter_async_context(ClusterProcess(config, poll_s=POLL_S))

    async def start(self, nodes: int, name: str = "stories", **settings: Any) -> ClusterProcess:
        """Start a cluster and wait until it is healthy."""
        cluster = await self.adopt(self.config(nodes, name, **settings))
        await cluster.start_all()
        return cluster


async def ask(cluster: ClusterProcess, node_id: str, path: str, body: Any = None) -> Answer:
    """Send one HTTP request to one node: a POST if there is a body."""
    raw = body if isinstance(body, bytes) else json.dumps(body).encode()
    data = None if body is None else io.BytesIO(raw)  # aiohttp warns of large bodies as bytes
    url = cluster.url(node_id, path)
    method, headers = ("GET", None) if body is None else ("POST", {"Content-Type": "application/json"})
    timeouts = aiohttp.ClientTimeout(total=PATIENCE_S)
    async with cluster.http.request(method, url, data=data, headers=headers, timeout=timeouts) as response:
        return response.status, await response.json()


def append_body(text: str = "hello", **more: Any) -> dict[str, Any]:
    """The body of an append of one event; `expected_version` and `id` may be given."""
    event = {"type": "Greeted", "data": {"text": text}}
    if "id" in more:
        event["id"] = more.pop("id")
    return {"expected_version": "any", "events": [event], **more}


def words_of(line: str) -> list[str] | None:
    """The arguments of one `allsource` command, or None if the line needs a shell."""
    plain = re.fullmatch(r"allsource((?:[\w ./:=,@+-]|'[^']*')*)( #.*)?", line.strip())
    return shlex.split(plain[1]) if plain else None


async def shell(line: str, directory: Path, **environment: str) -> str:
    """Run a shell command with `allsource` on its `PATH`, and return its output. It must succeed."""
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    words = words_of(line)  # without a shell, the command can be forked
    command = ["sh", "-c", line] if words is None else [sys.executable, "-m", "allsource", *words]
    done = await asyncio.to_thread(
        subprocess.run, command, cwd=directory, capture_output=True, text=True, timeout=280,
        check=False, env={**os.environ, "PATH": path, "TMPDIR": str(directory), **environment},
    )  # fmt: skip
    assert done.returncode == 0, f"{line}\n{done.stdout}{done.stderr}"
    return done.stdout


async def enable_tls(config: Path) -> Path:
    """Enable TLS in a config file by adding the lines that `allsource certs init` prints."""
    told = await shell(f"allsource certs init {config.name}", config.parent)
    with config.open("a") as file:
        file.write("\ntls:\n" + told.partition("\ntls:\n")[2])
    return config


async def wait_for(cluster: ClusterProcess, condition: Callable[[], Any], what: str) -> None:
    """Wait for an asynchronous condition."""
    await cluster.until(condition, what, PATIENCE_S)


async def end(cluster: ClusterProcess, node_id: str) -> int:
    """Send SIGTERM to a node, and return its exit status."""
    node = cluster.nodes[node_id]
    node.terminate()
    await until(lambda: not node.running, PATIENCE_S, f"{node_id} to end")
    assert isinstance(node, NodeProcess)
    assert node.exit_status is not None
    return node.exit_status


@asynccontextmanager
async def written_to(
    cluster: ClusterProcess, seed: int = 1, pause_s: float = 0.4, secret: str = ""
) -> AsyncIterator[Writers]:
    """Run the drill's writers on every partition. No append reaches its deadline, so an unknown outcome
    means a lost connection. `secret` is a user's access token; the default is the client secret.

    Each partition has four writers, so the default pause makes 80 appends a second on 8 partitions. That
    leaves CPU time for the commands and restarts that a test waits for."""
    client = Client(
        cluster.addresses,
        secret=secret or cluster.settings.client_secret,
        cluster_id=cluster.settings.cluster_id,
        timeout_s=DEADLINE_S,
        tls=trust_of(cluster.settings),
    )
    async with client:
        writers = Writers(
            client,
            partitions=cluster.settings.partitions,
            run=f"story-{seed}",
            seed=seed,
            clock=Clock(),
            pause_s=pause_s,
        )
        writers.start()
        assert await writers.all_accept(-1.0, PATIENCE_S) == []
        try:
            yield writers
        finally:
            await writers.stop()


async def faults(cluster: ClusterProcess, history: History) -> list[Fault]:
    """Read everything back from every replica, and compare it with the responses that the writers got."""
    for node_id in cluster.present:
        await cluster.caught_up(node_id, PATIENCE_S)
    copies = await read_back(cluster)
    assert sum(map(len, copies.logs.values())) > 0
    return [*copies.faults, *judge(history, copies.logs)]


__all__ = [
    "CLIENT_SECRET",
    "CROWDED_SUSPICION",
    "DEADLINE_S",
    "PARTITIONS",
    "PATIENCE_S",
    "QUICK_SUSPICION",
    "Clusters",
    "append_body",
    "ask",
    "enable_tls",
    "end",
    "faults",
    "needs_curl",
    "shell",
    "stop_all",
    "wait_for",
    "written_to",
]
