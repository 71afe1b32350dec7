"""What the rows of one checkout share. Each store and file is made when a row first needs it."""

import asyncio
import gc
from collections import Counter
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Iterable
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import count
from pathlib import Path
from random import Random
from typing import Any, Literal, NamedTuple

from allsource import BlockingClient, BlockingRepository, Client, open_repository
from allsource.cli.control.scratch import Scratch
from scripts.benchmarks.interfaces.rows import expect
from scripts.benchmarks.interfaces.samples import SHORT, Sample, make_samples
from scripts.benchmarks.shared import ONE_NODE, THREE_NODES, configure, running
from tests.storage.postgres_server import PostgresServer

type Kind = Literal["node", "database", "rocksdb", "memory", "directory", "memory_client"]
"""A repository opens `rocksdb` and `memory`. The last two are the same stores, opened by a `Client`."""

_NUMBERS = count()
_POSTGRES_DEFAULTS = {"shared_buffers": "128MB", "full_page_writes": "on", "deadlock_timeout": "1s"}


def unique() -> str:
    """A new name, which is not the prefix of another."""
    return f"u{next(_NUMBERS)}_"


class Store(NamedTuple):
    address: str
    pids: tuple[int, ...] = ()
    """The servers' processes. An embedded store has none."""
    secret: str | None = None
    config: Path | None = None
    url: str = ""
    is_repository: bool = False

    def client(self, served: Any = Client, embedded: Any = open_repository) -> Any:
        if self.is_repository:
            return embedded(self.address)
        return served(self.address, secret=self.secret, timeout_s=60)

    def blocking_client(self) -> Any:
        return self.client(BlockingClient, BlockingRepository)


class Setup(AsyncExitStack):
    """It stops its servers on exit. The caller removes the directory."""

    def __init__(self, checkout: Path, directory: Path, seed: int, scale: float) -> None:
        super().__init__()
        self.checkout, self.directory, self.seed, self.scale = checkout, directory, seed, scale
        self._samples: dict[int, list[Sample]] = {}
        self._made: dict[object, Any] = {}

    def samples(self, n: int) -> list[Sample]:
        if n not in self._samples:
            self._samples[n] = make_samples(self.seed, n)
            gc.freeze()  # or they would slow the product's collections
        return self._samples[n]

    def lengths(self, n: int) -> Counter[str]:
        """The number of samples in each stream."""
        return Counter(sample.stream for sample in self.samples(n))

    def events_in(self, n: int, streams: Iterable[str]) -> int:
        return sum(map(self.lengths(n).get, streams))

    def short_streams(self, n: int) -> list[str]:
        """300 streams to read, whatever the size of the store."""
        names = [name for name in self.lengths(n) if name.startswith(SHORT)]
        return Random(self.seed).choices(names, k=300)

    def new_path(self, suffix: str = "") -> Path:
        return self.directory / f"{unique()}{suffix}"

    async def once[T](self, key: object, make: Callable[[], Awaitable[T]]) -> T:
        if key not in self._made:
            self._made[key] = await make()
        return self._made[key]

    def new_config(self, source: Path = ONE_NODE) -> Scratch:
        """From the checkout's own file, because another release may have other settings."""
        scratch = Scratch(self.checkout / "config" / source.name, "bench", within=self.directory)
        configure(scratch.config, suspicion_timeout="3s")  # a node that waits for a core has not failed
        return scratch

    @asynccontextmanager
    async def nodes(self, three: bool = False) -> AsyncIterator[Store]:
        with self.new_config(THREE_NODES if three else ONE_NODE) as scratch:
            async with running(scratch.config) as (cluster, client):
                await client.close()
                pids, secret = (
                    tuple(node.pid for node in cluster.nodes.values()),
                    cluster.settings.client_secret,
                )
                yield Store(cluster.addresses[0], pids, secret, scratch.config, cluster.url(cluster.ids[0]))

    async def _start_postgres(self) -> PostgresServer:
        return self.enter_context(PostgresServer(**_POSTGRES_DEFAULTS))

    async def empty(self, kind: Kind) -> Store:
        if kind == "node":
            return await self.enter_async_context(self.nodes())
        if kind != "database":
            address = "memory://" if kind.startswith("memory") else f"rocksdb://{self.new_path()}"
            return Store(address, is_repository=kind in ("rocksdb", "memory"))
        server, name = await self.once("postgres", self._start_postgres), unique()
        server.psql(f"CREATE DATABASE {name}")
        pid = int((server.directory / "data/postmaster.pid").read_text().split()[0])
        return Store(server.dsn.replace("/postgres?", f"/{name}?"), (pid,))

    async def writable(self, kind: Kind = "node") -> Store:
        """The store of the rows that append. Each run has a prefix of its own."""
        return await self.once(kind, lambda: self.empty(kind))

    async def loaded(self, n: int, kind: Kind = "node") -> Store:
        """The store of the rows that read. It has `samples(n)`, each from an append of its own."""

        async def load() -> Store:
            store = await self.empty(kind)
            async with store.client() as client:
                await append_each(client, self.samples(n))
            return store

        return await self.once((kind, n), load)


async def each[T](items: Iterable[T], call: Callable[[T], Awaitable[Any]], callers: int = 64) -> None:
    remaining = iter(items)

    async def work() -> None:
        for item in remaining:
            await call(item)

    await asyncio.gather(*(work() for _ in range(callers)))


async def append_each(client: Client, samples: list[Sample], prefix: str = "", callers: int = 64) -> None:
    await each(samples, lambda s: client.append(prefix + s.stream, s.event(), labels=s.labels), callers)


async def take(events: AsyncIterable[object], expected: int) -> None:
    """Read this many events. There must be as many."""
    seen = 0
    async for _ in events:
        if (seen := seen + 1) == expected:
            break
    expect(seen, expected)


async def expect_events(store: Store | Any, prefix: str, expected: int) -> None:
    """Check the number of events that a store, or a client's store, has under a prefix."""
    if isinstance(store, Store):
        async with store.client() as client:
            return await expect_events(client, prefix, expected)
    streams = await store.list_streams(prefix=prefix, limit=None)
    return expect(sum(one.current_version for one in streams if one.stream[0] != "$"), expected)
