"""Each event takes effect exactly once while consumer group workers and leaders are killed."""

import asyncio
import os
import signal
import sqlite3
import sys
from collections import Counter
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path
from random import Random
from typing import Any

import pytest

from allsource.cli.control.cluster import ClusterProcess
from allsource.client import Client, NewEvent
from integration.harness import CLIENT_SECRET, DEADLINE_S, Clusters, wait_for
from tests.client.consuming.members import until_state
from tests.support.example_programs import EXAMPLES
from tests.support.read_model import ReadModel, names_of, write_chains

SEED = 20261218
WRITERS = 20
ACCOUNTS = 40
PROJECTION = (EXAMPLES / "projection.py", "--worker")


class Workers:
    """Processes of a program, which share one database."""

    def __init__(
        self, cluster: ClusterProcess, database: Path, program: tuple[Any, ...] = PROJECTION
    ) -> None:
        self._command = [sys.executable, *program, database, *cluster.addresses]
        self._running: list[asyncio.subprocess.Process] = []

    async def __aenter__(self) -> Workers:
        return self

    async def __aexit__(self, *ended: object) -> None:
        for process in self._running:
            if process.returncode is None:
                process.kill()
            await process.wait()

    async def start(self) -> None:
        environment = {**os.environ, "ALLSOURCE_SECRET": CLIENT_SECRET}
        self._running.append(
            await asyncio.create_subprocess_exec(*self._command, env=environment, cwd=EXAMPLES.parent)
        )

    def number_of(self, member: str) -> int:
        """The worker that is this member, whose name has its process id."""
        return [process.pid for process in self._running].index(int(member.split("-")[-2]))

    async def kill(self, number: int) -> None:
        """Kill a worker with SIGKILL. It must be alive."""
        process = self._running[number]
        process.kill()
        assert await process.wait() == -signal.SIGKILL


@asynccontextmanager
async def running(work: Coroutine[Any, Any, None]) -> AsyncIterator[asyncio.Task[None]]:
    """Run a task in the background."""
    task = asyncio.create_task(work)
    try:
        yield task
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


class Follower:
    """A concurrent subscription to everything. It must see each event once and no gap in any stream."""

    def __init__(self) -> None:
        self.versions: Counter[str] = Counter()
        self.count = 0

    async def follow(self, client: Client) -> None:
        async with client.subscribe(prefix="account-") as subscription:
            async for batch in subscription.batches():
                for event in batch.events:
                    self.versions[event.stream] += 1
                    assert event.version == self.versions[event.stream], event
                self.count += len(batch.events)


@pytest.mark.parametrize(
    ("events", "at_once"), [(2000, 1), pytest.param(1_000_000, 250, marks=pytest.mark.slow)]
)
async def test_effects_are_exactly_once_while_workers_and_leaders_die(
    clusters: Clusters, tmp_path: Path, events: int, at_once: int
) -> None:
    cluster = await clusters.start(3)
    random, expected = Random(SEED), Counter[str]()
    path, follower = tmp_path / "bank.db", Follower()
    async with (
        Workers(cluster, path) as workers,
        Client(cluster.addresses, secret=CLIENT_SECRET, timeout_s=DEADLINE_S) as client,
        running(follower.follow(client)) as following,
    ):
        for _ in range(3):
            await workers.start()

        async def deposit(first: int) -> None:
            account = f"account-{random.randrange(ACCOUNTS)}"
            cents = range(first, first + at_once)
            expected[account] += sum(cents)
            await client.append(account, [NewEvent.json("Deposited", {"cents": one}) for one in cents])

        rounds = events // (WRITERS * at_once)
        for number in range(rounds):
            first = number * WRITERS * at_once
            await asyncio.gather(*[deposit(first + one * at_once) for one in range(WRITERS)])
            if number == rounds // 4:
                await workers.kill(0)
            elif number == rounds // 2:
                cluster.kill("n2")
            elif number == rounds * 3 // 4:
                await workers.kill(1)
                await workers.start()
                cluster.start("n2")

        database = sqlite3.connect(path, timeout=60)

        async def is_complete() -> bool:
            assert not following.done(), following
            if not database.execute("SELECT 1 FROM sqlite_master WHERE name = 'accounts'").fetchall():
                return False  # no worker has finished starting
            balances = dict(database.execute("SELECT id, balance FROM accounts"))
            return balances == expected and follower.count == events

        await wait_for(cluster, is_complete, "every deposit to be counted once, and seen once")
        database.close()


async def test_foreign_keys_hold_while_the_ordered_member_and_a_node_die(
    clusters: Clusters, tmp_path: Path
) -> None:
    """An effect before its cause, or a repeated event, would end the second worker."""
    cluster, path = await clusters.start(3), tmp_path / "things.db"
    async with (
        Workers(cluster, path, ("-m", "tests.support.read_model")) as workers,
        Client(cluster.addresses, secret=CLIENT_SECRET, timeout_s=DEADLINE_S) as client,
    ):

        async def write(first: int) -> None:
            await asyncio.gather(
                *[write_chains(client, range(at, at + 10)) for at in range(first, first + 50, 10)]
            )

        async def handled(count: int) -> None:
            async def has_them() -> bool:
                return len(model.names) >= count

            await wait_for(cluster, has_them, f"{count} rows in the read model")

        with closing(ReadModel(path)) as model:
            await write(0)
            await workers.start()
            await handled(1)
            await workers.start()
            async with running(write(50)) as writing:
                await handled(160)
                cluster.kill("n2")
                await writing
            async with running(write(100)) as writing:
                await handled(310)
                [active] = (await until_state(client, lambda state: state.members)).members
                await workers.kill(workers.number_of(active))
                await writing
            await write(150)
            await handled(600)
            assert model.names == names_of(range(200))
