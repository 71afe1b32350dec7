"""The state of one lifecycle run, which the steps change and the oracle judges."""

import asyncio
import json
from collections import Counter
from collections.abc import Awaitable, Callable
from copy import deepcopy
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

from tests.lifecycle.applications import GROUPS, SUBSCRIBERS, Group, Subscriber
from tests.lifecycle.cluster import TIMEOUT_S, Cluster, WatchedClient
from tests.lifecycle.machines import Machines, Output
from tests.lifecycle.model import Model
from tests.storage.postgres_server import PostgresServer


class Violation(AssertionError):
    """The product has broken a promise."""


class NotYet(Violation):
    """A violation only if it lasts."""


def require(condition: object, complaint: str) -> None:
    if not condition:
        raise Violation(complaint)


def expect(condition: object, complaint: str) -> None:
    if not condition:
        raise NotYet(complaint)


class Moment(NamedTuple):
    """The model at a time when nothing was in progress."""

    time_us: int
    model: Model


class Backup(NamedTuple):
    """A complete backup that was not pruned."""

    id: str
    directory: Path
    moment: Moment
    earlier: list[Moment]
    """The points in time that it covers."""


class World:
    """The current cluster with its model, and what outlives a cluster: applications, backups and clocks."""

    cluster: Cluster
    client: WatchedClient

    def __init__(
        self, machines: Machines, directory: Path, postgres: PostgresServer | None, seed: int, patience: int
    ) -> None:
        """`patience`: how often a check is repeated."""
        self.machines = machines
        self.now_us = machines.clocks.now_us
        self.directory = directory
        self.postgres = postgres
        self.random = Random(seed)
        """For ids and data."""
        self.step = 0
        self.moved_at = 0
        """The step that has moved the store to a cluster, if any."""
        self.model = Model()
        self.groups = {name: Group(name, lambda: self.cluster.urls()) for name in GROUPS}
        self.subscribers = {name: Subscriber() for name in SUBSCRIBERS}
        self.moments: list[Moment] = []
        """One after each step on this cluster."""
        self.backups: list[Backup] = []
        self.wrong_clock = ""
        """The node whose clock is wrong, if any."""
        self.seen: Counter[str] = Counter()
        """How often each situation of interest has occurred."""
        self.clusters: list[Cluster] = []
        self._patience = patience
        self.tokens: dict[str, str] = {}
        """The users that steps have added. All but the last have been removed."""

    def new_cluster(self, *, on_rocksdb: bool = False) -> Cluster:
        directory = self.directory / f"cluster-{len(self.clusters) + 1}"
        self.clusters.append(Cluster(self.machines, directory, None if on_rocksdb else self.postgres))
        return self.clusters[-1]

    async def enter(self, cluster: Cluster) -> None:
        """Start a cluster, and use it from now on."""
        self.cluster, self.moments = cluster, []
        await cluster.found()
        self.client = cluster.client()
        await self.client.open()

    async def leave(self) -> None:
        """Stop the applications and all nodes."""
        await asyncio.gather(*[group.stop(abruptly=True) for group in self.groups.values()])
        if hasattr(self, "client"):
            await self.client.close()
        for cluster in self.clusters:
            await cluster.remove()

    def moment(self) -> Moment:
        self.model.done = {name: self.groups[name].done for name in self.model.filters}
        return Moment(self.now_us(), deepcopy(self.model))

    async def run(
        self, *words: object, may_fail: bool = False, connects: bool = True, user: str = ""
    ) -> Output:
        """Run an `allsource` command, by default against the current cluster."""
        named = self.cluster.target_of(user) if user else self.cluster.target
        target = (*named, "--timeout", TIMEOUT_S) if connects else ()
        output = await self.machines.command(*map(str, (*words, *target)))
        with (self.directory / "commands.log").open("a") as log:
            print("$ allsource", *words, f"\n{output.text}exit status {output.status}", file=log)
        failed = f"`{' '.join(map(str, words))}` exits with {output.status}: {output.text.strip()}"
        require(output.status in ((0, 1, 2) if may_fail else (0,)), failed)
        return output

    async def json(self, *words: object, **options: Any) -> Any:
        return json.loads((await self.run(*words, "--json", **options)).stdout)

    async def heartbeats(self, count: int) -> None:
        """Give the nodes time to exchange heartbeats, even if this process is stalled meanwhile."""
        for _ in range(count):
            await asyncio.sleep(self.machines.heartbeat_s)

    async def eventually(self, check: Callable[[], Awaitable[object]]) -> None:
        """Repeat a check while it raises `NotYet`. Attempts are counted, not seconds, to allow for load."""
        for attempt in range(self._patience):
            try:
                await check()
            except NotYet:
                await asyncio.sleep(self.machines.heartbeat_s * min(2, (attempt + 1) / 2))
            else:
                return
        await check()
