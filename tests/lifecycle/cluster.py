"""One cluster of a lifecycle run: its config file, its members and its files."""

import asyncio
import os
import shutil
from collections.abc import Iterator
from contextlib import suppress
from itertools import cycle
from pathlib import Path
from typing import Any
from uuid import uuid4

import aiohttp
import asyncpg
import yaml

from allsource.cli.control.cluster import ClusterProcess
from allsource.cli.control.ports import free_ports
from allsource.client import Client
from allsource.storage.model.stream_names.namespaces import Namespace
from tests.lifecycle.machines import Kill, Machines
from tests.node.users import grant, listed, token_of, write_users
from tests.storage.postgres_server import PostgresServer

PARTITIONS, FOUNDERS = 3, 3
TIMEOUT_S = 60
"""The timeout of every request. It is reached only when something is wrong."""
SECRET = "lifecycle-clients"
TENANT, QUOTA_BYTES = "tenant", 1500
"""A user, and its `tag_bytes`."""
NAMESPACES = Namespace("orders", ("order-",)), Namespace("logs", ("log-",))
_PORTS = cycle(free_ports(200, span=2))


class WatchedClient(Client):
    @property
    def has_given_up_a_timestamp(self) -> bool:
        return self._clock._ignored_us > 0


class Cluster:
    """Nodes on RocksDB, or in a database of their own on `postgres`."""

    founders = FOUNDERS

    def __init__(self, machines: Machines, directory: Path, postgres: PostgresServer | None) -> None:
        directory.mkdir()
        self.directory = directory
        self.config = directory / "cluster.yaml"
        self.backups = directory / "backups"
        self.export = directory / "export.jsonl"
        self.postgres = postgres
        self.members: dict[str, dict[str, Any]] = {}
        self.running: dict[str, Kill] = {}
        self._machines = machines
        self._id = uuid4()
        self._database = f"lifecycle_{self._id.hex}"
        self._dsn = postgres and postgres.dsn.replace("/postgres?", f"/{self._database}?")
        self._added = 0
        tenant = listed(TENANT, [grant("append", streams="order-*", tags="shop")])
        tenant["limits"] = {"tag_bytes": QUOTA_BYTES}
        namespaces = [{"namespace": each.name, "prefixes": list(each.prefixes)} for each in NAMESPACES]
        roles = ["read", "append", "consume", "delete"]
        teams = [
            listed(each.name, []) | {"grants": [{"roles": roles, "namespace": each.name}]}
            for each in NAMESPACES
        ]
        self._users = write_users(directory / "users.yaml", tenant, *namespaces, *teams)
        for _ in range(self.founders):
            self.add_member()

    @property
    def is_complete(self) -> bool:
        return self.running.keys() == self.members.keys()

    @property
    def target(self) -> tuple[str, object]:
        """The option that names this store in a command."""
        return "--config", self.config

    def target_of(self, user: str) -> tuple[object, ...]:
        """The options of a user who has only a token and an address."""
        (file := self.directory / f"{user}.token").touch(0o600)
        file.write_text(token_of(user).text)
        node = self.members[min(self.running)]
        return "--node", f"{node['host']}:{node['port']}", "--secret-file", file

    def add_member(self) -> str:
        """Add a node to the config file, and return its id."""
        self._added += 1
        node, port, http_port = f"n{self._added}", next(_PORTS), next(_PORTS)
        # An address for each run, so that no other one takes the ports of a node that is down.
        host = ".".join(map(str, (127, *os.getpid().to_bytes(3))))
        self.members[node] = {"id": node, "host": host, "port": port, "http_port": http_port}
        self.members[node]["data_dir"] = str(self.directory / node)
        self.write_config()
        return node

    def add_process(self) -> str:
        """Give the first machine a second process in the config file, and return its id."""
        first = self.members[min(self.members)]
        node = f"{first['id']}-2"
        self.members[node] = first | {"id": node, "port": first["port"] + 1}
        self.write_config()
        return node

    @property
    def second_processes(self) -> list[str]:
        return [node for node in self.members if node.endswith("-2")]

    async def discard(self, node: str) -> None:
        """Stop a node that the cluster has removed, and delete its data."""
        await self.kill(node)
        if self.postgres:
            await self._sql(f'DROP SCHEMA "allsource_{node}" CASCADE', self._dsn)
        if (self.directory / node).exists():
            shutil.rmtree(self.directory / node)

    def write_config(self) -> None:
        settings = {
            "cluster_name": "lifecycle",
            "cluster_id": str(self._id),
            "secret": "lifecycle-nodes",
            "client_secret": SECRET,
            "auth": {"users_file": str(self._users), "anonymous": "allow"},
            "partitions": PARTITIONS,
            "heartbeat_interval": f"{self._machines.heartbeat_s}s",
            "suspicion_timeout": "2s",
            "reassign_after": "3s",
            "limits": {"request_timeout": f"{TIMEOUT_S}s"},
            "storage": {"backend": "postgres", "dsn": self._dsn}
            if self._dsn
            else {"write_buffer_bytes": "1MiB", "copy_bytes_min": 0},
            "scavenge": {"deduplication_window": "30m"},
            "nodes": [
                entry | ({"processes": 2} if f"{node}-2" in self.members else {})
                for node, entry in self.members.items()
                if node not in self.second_processes
            ],
        }
        self.config.touch(mode=0o600)
        self.config.write_text(yaml.safe_dump(settings))

    def client(self, user: str = "") -> WatchedClient:
        """A client that does not compress, so that a search of the files finds the events' data."""
        addresses = [f"{node['host']}:{node['port']}" for node in self.members.values()]
        secret = token_of(user).text if user else SECRET
        return WatchedClient(addresses, secret=secret, timeout_s=TIMEOUT_S, compression=False)

    def urls(self) -> list[str]:
        """The HTTP address of each machine's first node, whether it runs or not."""
        firsts = [node for name, node in self.members.items() if name not in self.second_processes]
        return [f"http://{node['host']}:{node['http_port']}" for node in firsts]

    def running_url(self) -> str:
        node = self.members[min(self.running.keys() - self.second_processes)]
        return f"http://{node['host']}:{node['http_port']}"

    async def status(self) -> dict[str, Any]:
        async with (
            aiohttp.ClientSession() as http,
            http.get(f"{self.running_url()}/v1/cluster") as response,
        ):
            return await response.json()

    async def found(self) -> None:
        """Start all nodes for the first time, on empty or restored stores."""
        if self.postgres:
            await self._sql(f"CREATE DATABASE {self._database}")
        await self.start(*self.members)

    async def start(self, *nodes: str) -> None:
        """Start these nodes, and wait until every member is ready."""
        for node in nodes:
            self.running[node] = await self._machines.start(self.config, node)
        async with ClusterProcess(self.config, nodes={}) as observer:

            async def are_ready() -> bool:
                return all([await observer.is_ready(node) for node in self.running])

            await observer.until(are_ready, "the nodes to be ready")

    async def kill(self, *nodes: str) -> None:
        await asyncio.gather(*[self.running.pop(node)() for node in nodes])

    async def stored_bytes(self) -> dict[Path, bytes]:
        """The files of the members' stores, with their checkpoints."""
        if self.postgres:
            await self._sql("CHECKPOINT")
            number = await self._sql(f"SELECT oid FROM pg_database WHERE datname = '{self._database}'")
            return dict(files_in(self.postgres.directory / "data" / "base" / str(number)))
        return {path: data for node in self.members for path, data in files_in(self.directory / node)}

    async def remove(self) -> None:
        """Stop all nodes for good. The backups stay."""
        await self.kill(*self.running)
        if self.postgres:
            await self._sql(f"DROP DATABASE IF EXISTS {self._database} WITH (FORCE)")

    async def _sql(self, statement: str, dsn: str = "") -> Any:
        connection = await asyncpg.connect(dsn or self.postgres.dsn)
        try:
            return await connection.fetchval(statement)
        finally:
            await connection.close()


def files_in(directory: Path) -> Iterator[tuple[Path, bytes]]:
    for path in directory.rglob("*"):
        with suppress(FileNotFoundError, IsADirectoryError):  # a compaction may have replaced it
            yield path, path.read_bytes()
