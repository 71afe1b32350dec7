"""A real cluster with a blocking interface, for tests that use Playwright's synchronous API."""

import asyncio
import json
import secrets
import threading
from collections.abc import Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, contextmanager
from pathlib import Path
from typing import Any, TypeVar
from urllib.parse import quote

import aiohttp
import yaml

from allsource.cli.consumers.groups import states_of_groups
from allsource.cli.control.cluster import ClusterProcess, write_config
from allsource.cli.web import trust_of
from allsource.client import Client
from allsource.cluster.protocol.user_proof import SECRET_BYTES, AccessToken
from integration.harness import CLIENT_SECRET, PARTITIONS, PATIENCE_S, SECRET, Answer, enable_tls, wait_for
from tests.support.cluster_files import found_with

T = TypeVar("T")
USERS_FILE = "users.yaml"
SUSPICION_TIMEOUT = "3s"
"""Long enough that a node which competes with the browser for the CPU keeps its partitions."""


class Nodes:
    """The nodes `n1`, `n2`, ... Their `ClusterProcess` lives on an event loop in another thread."""

    def __init__(self, process: ClusterProcess, loop: asyncio.AbstractEventLoop) -> None:
        self.process = process
        self._loop = loop
        self._users: dict[str, dict[str, Any]] = {}
        self._paused: set[str] = set()

    def spawn(self, coroutine: Coroutine[Any, Any, T]) -> Any:
        """Start a coroutine on the cluster's loop, and return its `concurrent.futures.Future`."""
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop)

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the cluster's loop, such as one that uses a `Client` or `process`."""
        result: T = self.spawn(coroutine).result()
        return result

    def url(self, route: str = "/", node: str = "n1") -> str:
        """The address of a console route, such as `/stream?id=order-1`."""
        return self.process.url(node, f"/ui/#{route}")

    def call(self, method: str, path: str, body: Any = None, node: str = "n1", **headers: str) -> Answer:
        """Send a request that is signed with the cluster secret. A body of bytes is sent as it is."""

        async def send() -> Answer:
            async with self.process.http.request(
                method,
                self.process.url(node, path),
                data=body if body is None or isinstance(body, bytes) else json.dumps(body).encode(),
                headers=headers if body is None else {"Content-Type": "application/json", **headers},
                timeout=aiohttp.ClientTimeout(total=PATIENCE_S),
            ) as response:
                return response.status, await response.json()

        return self.run(send())

    def append(self, stream: str, *events: dict[str, Any], node: str = "n1") -> Any:
        """Append events such as `{"type": "Placed", "data": {}}`, and return the response."""
        path = f"/v1/streams/{quote(stream, safe='')}/events"
        status, body = self.call("POST", path, {"events": events}, node)
        assert status == 201, body
        return body

    def kill(self, *nodes: str) -> None:
        """`kill -9` these nodes, or all."""
        self.process.kill(*nodes)
        self.run(self.process.ended(*nodes or self.process.ids))

    def pause(self, node: str) -> None:
        """Stop a node's process, so that it accepts connections and never responds."""
        self._paused.add(node)
        self.process.nodes[node].pause()

    def restore(self) -> None:
        """Resume or start the nodes that are not running, and wait until the cluster has settled."""
        while self._paused:
            self.process.nodes[self._paused.pop()].resume()
        for node in self.process.present:
            if not self.process.nodes[node].running:
                self.process.start(node)
        self.run(self.process.settled(PATIENCE_S))

    def delete_groups(self) -> None:
        """Delete every consumer group."""

        async def delete() -> None:
            async with Client(self.process.addresses, secret=CLIENT_SECRET, timeout_s=PATIENCE_S) as client:
                for state in await states_of_groups(client):
                    await client.group(state.name).delete()

        self.run(delete())

    def add_user(self, name: str, *grants: dict[str, list[str]]) -> str:
        """Add or replace a user with grants such as `{"roles": ["read"], "streams": ["order-*"]}`. Returns
        its token once every node accepts it."""
        token = AccessToken(name, secrets.token_bytes(SECRET_BYTES))
        self._users[name] = {"name": name, "tokens": [f"sha256:{token.digest}"], "grants": list(grants)}
        write_users(self.process.config.parent, list(self._users.values()))

        trust = trust_of(self.process.settings) or True

        async def is_accepted() -> bool:
            async with aiohttp.ClientSession(headers={"Authorization": f"Bearer {token.text}"}) as http:
                for node in self.process.ids:
                    async with http.get(self.process.url(node, "/v1/cluster"), ssl=trust) as response:
                        if response.status != 200:
                            return False
            return True

        self.run(wait_for(self.process, is_accepted, f"the nodes to accept {name}"))
        return token.text

    def add_namespace(self, name: str, **declared: Any) -> None:
        """Declare a namespace, by default with the prefix `NAME-`. The next `add_user` writes it."""
        self._users[f"namespace {name}"] = {"namespace": name, "prefixes": [f"{name}-"], **declared}

    def set_grants(self, name: str, *grants: dict[str, list[str]]) -> None:
        """Replace a user's grants, and keep its token. The nodes notice within a second or two."""
        self._users[name]["grants"] = list(grants)
        write_users(self.process.config.parent, list(self._users.values()))

    def remove_user(self, name: str) -> None:
        """Remove a user. The nodes notice within a second or two."""
        del self._users[name]
        write_users(self.process.config.parent, list(self._users.values()))


def write_users(directory: Path, users: list[dict[str, Any]]) -> None:
    draft = directory / f"{USERS_FILE}.new"
    draft.touch(mode=0o600)
    draft.write_text(yaml.safe_dump(users))
    draft.replace(directory / USERS_FILE)


@contextmanager
def running(
    directory: Path, count: int, *, founders: int = 0, uses_tls: bool = False, **settings: Any
) -> Iterator[Nodes]:
    """A settled cluster, of all nodes or of the first `founders`. With `auth={"users_file": USERS_FILE}` it
    has a users file, at first empty."""
    if "auth" in settings:
        write_users(directory, [])
    ids = [f"n{number}" for number in range(1, count + 1)]
    settings = {"cluster_name": "console", "secret": SECRET, "client_secret": CLIENT_SECRET, **settings}
    settings.setdefault("partitions", PARTITIONS)
    settings.setdefault("insecure", True)  # without users, the console needs no token
    config = write_config(directory, ids, suspicion_timeout=SUSPICION_TIMEOUT, **settings)
    if uses_tls:
        with ThreadPoolExecutor() as pool:  # Playwright occupies this thread's event loop
            pool.submit(asyncio.run, enable_tls(config)).result()
    loop, stack = asyncio.new_event_loop(), AsyncExitStack()
    nodes = Nodes(ClusterProcess(config, poll_s=0.1), loop)
    if founders:
        found_with(nodes.process, ids[:founders])
    thread = threading.Thread(target=loop.run_forever, daemon=True)
    thread.start()
    try:
        nodes.run(stack.enter_async_context(nodes.process))
        nodes.restore()
        yield nodes
    finally:
        nodes.run(stack.aclose())
        nodes.run(loop.shutdown_default_executor())
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()
