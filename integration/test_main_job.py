"""The job that the features do together, as an operator runs it, with real processes."""

import asyncio
import json
import os
import signal
import sqlite3
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, closing
from pathlib import Path

from allsource.cli.control.cluster import ClusterProcess
from allsource.cli.control.processes import NodeProcess, kill_all
from allsource.client import Backoff, Client, Context, Event, NewEvent, SqliteTable
from allsource.testing.node import MemoryNode
from integration.harness import CLIENT_SECRET, PATIENCE_S, Clusters, shell

ORDERS = [f"order-{number}" for number in range(20)]


async def exported_orders(directory: Path) -> set[tuple[str, int, int]]:
    """Export another cluster, in which one stream is truncated. Returns the events that it holds."""
    with MemoryNode(partitions=2) as node:
        async with node.client() as client:
            for number, stream in enumerate(ORDERS):
                await client.append(stream, [NewEvent.json("Paid", 10 * number + n) for n in range(5)])
            await client.truncate("order-3", before=3)
            await shell(
                f"allsource export orders.jsonl.zst --node {node.address}",
                directory,
                ALLSOURCE_SECRET=node.secret,
            )
            return {
                (event.stream, event.version, event.json()) async for event in client.scan(prefix="order-")
            }


@asynccontextmanager
async def launched(config: Path) -> AsyncIterator[Client]:
    """Run `allsource launch`, and at the end kill its nodes with SIGKILL."""
    command = [sys.executable, "-m", "allsource", "launch", str(config)]
    launch = NodeProcess("launch", command, output=config.with_name("launch.log"))
    launch.start()
    try:
        async with ClusterProcess(config, nodes={}) as cluster:
            for node in cluster.ids:
                await until(lambda node=node: cluster.is_ready(node))
            pids = [(await cluster.status(node)).pid for node in cluster.ids]
        async with Client(cluster.addresses, secret=CLIENT_SECRET, timeout_s=PATIENCE_S) as client:
            yield client
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
    finally:
        kill_all([launch])


@asynccontextmanager
async def projecting(
    client: Client, database: sqlite3.Connection, failing: set[str]
) -> AsyncIterator[None]:
    """Copy the payments into the database, and park those of the `failing` streams."""
    table = SqliteTable(database)

    # The input has a truncated stream.
    @client.consumer(
        "ledger", prefix="order-", table=table, poison="park", retry=Backoff(1), on_deleted="skip"
    )
    async def project(event: Event, context: Context) -> None:
        if event.stream in failing:
            raise RuntimeError("a bug in the handler")
        with database:
            database.execute(
                "INSERT INTO payments VALUES (?, ?, ?)", (event.stream, event.version, event.json())
            )
            table.advance(context)

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(project.run())
        yield
        project.stop()


async def until(condition: Callable[[], Awaitable[bool]]) -> None:
    async with asyncio.timeout(PATIENCE_S):
        while not await condition():  # noqa: ASYNC110
            await asyncio.sleep(0.05)


async def test_a_table_equals_the_events_after_import_parking_retention_and_restore(
    clusters: Clusters, tmp_path: Path
) -> None:
    old, new = clusters.config(3, "old", partitions=4), clusters.config(3, "new", partitions=4)
    events, failing = await exported_orders(tmp_path), {"order-7", "order-8"}

    async def allsource(words: str, config: Path) -> str:
        return await shell(f"allsource {words}", tmp_path, ALLSOURCE_CONFIG=str(config))

    def rows() -> list[tuple[str, int, int]]:
        return sorted(database.execute("SELECT * FROM payments"))

    async def has_settled() -> bool:
        """Whether the events of the failing streams are parked, and all others are in the table once."""
        parked = sorted((one.stream, one.version) for one in await client.group("ledger").parked())
        expected = sorted(event for event in events if event[0] not in failing)
        return rows() == expected and parked == sorted(e[:2] for e in events if e[0] in failing)

    async def has_expired(stream: str) -> bool:
        return len((await client.read_stream(stream)).events) == 2

    with closing(sqlite3.connect(tmp_path / "ledger.db")) as database:
        database.execute("CREATE TABLE payments (stream, version, amount)")
        async with launched(old) as client, projecting(client, database, failing):
            await allsource("import orders.jsonl.zst --new-times", old)
            await until(has_settled)
            await allsource("retention set order- --max-count 2 --yes", old)
            await until(lambda: has_expired("order-0"))
            await allsource("backup backups", old)
            failing.remove("order-7")  # the restore undoes this replay, but not its effects
            await allsource("groups replay ledger --stream order-7", old)
            await until(has_settled)

        assert json.loads(await allsource("restore backups --json", new))["consistent_cut"]
        async with launched(new) as client, projecting(client, database, failing):
            await allsource("retention resume --yes", new)
            for stream in ORDERS:
                await client.append(stream, NewEvent.json("Paid", 1), expected_version=5)
                events.add((stream, 6, 1))
            await until(has_settled)
            failing.clear()
            await allsource("groups replay ledger", new)
            await until(has_settled)
            await until(lambda: has_expired("order-8"))
        assert rows() == sorted(events)
